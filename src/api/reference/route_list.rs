//! The guide's page of all routes.

use super::{
    ACCESS_STATUSES, ApiField, BODY_STATUSES, DocumentedRoute, FieldType, RouteGroup, Statuses, code_list,
    health_checks, table_head, table_row,
};
use crate::permissions::Endpoint;

const INTRODUCTION: &str = "\
# All routes

Every request that a member answers. This page is generated from the program. Tools can read the same in the
[OpenAPI document](openapi.json). [The REST API](../rest_api.md) is the introduction.

## For all requests

* Each route needs nothing, an invitation, or at least one of the [roles](../security.md#the-roles) `look`, `operate`
  and `administer`.
* The body of a request is a JSON object. Refusals and the results of most commands are a short text, with the content
  type `text/html`.
* The headers `Pgherd-Actor` and `Pgherd-Reason` say who sends a command and why, for `pgherdctl op list`.
* `GET` with an unknown path counts as a health check, and so do `HEAD` and `OPTIONS` with any path. So a wrong path
  gets no 404, but usually 503. Other methods get 501 for a path that does not have them.
";

const INTERNAL: &str = "
These routes are for pgherd's own programs and for Patroni's agents. They are not meant for other clients.
";

/// Returns the page.
pub(super) fn page(routes: &[DocumentedRoute]) -> String {
    let mut page = INTRODUCTION.to_owned();
    page += "\nA route that needs a role can also have these status codes:\n";
    page += &statuses(ACCESS_STATUSES);
    page += "\nA route that reads a body can also have these:\n";
    page += &statuses(BODY_STATUSES);
    for group in RouteGroup::ALL {
        let (checks, rows): (Vec<&DocumentedRoute>, Vec<&DocumentedRoute>) =
            routes.iter().filter(|it| it.text.group == group).partition(|it| it.route.endpoint == Endpoint::Health);
        page += &format!("\n## {}\n", group.title());
        match group {
            RouteGroup::Health => page += &check_table(&checks),
            RouteGroup::Information | RouteGroup::Commands => page += &overview(&rows, link),
            RouteGroup::Internal => page += &format!("{INTERNAL}{}", overview(&rows, request)),
        }
        if group != RouteGroup::Internal {
            page.extend(rows.into_iter().map(section));
        }
    }
    page
}

fn request(route: &DocumentedRoute) -> String {
    format!("`{} {}`", route.route.method, route.path())
}

/// Returns a link to the section of the route.
fn link(route: &DocumentedRoute) -> String {
    let title = request(route);
    let id = title.to_lowercase().replace(' ', "-").replace(['`', '/', '{', '}'], "");
    format!("[{title}](#{id})")
}

fn overview(routes: &[&DocumentedRoute], name: fn(&DocumentedRoute) -> String) -> String {
    let mut table = table_head(&["Request", "Needs", "Purpose"]);
    for route in routes {
        table += &table_row(&[&name(route), route.needs(), route.text.summary]);
    }
    table
}

fn check_table(checks: &[&DocumentedRoute]) -> String {
    let mut text = format!("\nThey need no role. {}\n", health_checks::ABOUT);
    text += &table_head(&["Path", "Condition", "Parameters"]);
    for check in checks {
        let condition = format!("{} {}", check.text.summary, check.text.details);
        let parameters = code_list(check.text.query.iter().map(|field| field.name));
        text += &table_row(&[&format!("`{}`", check.path()), condition.trim_end(), &parameters]);
    }
    text + &fields("Parameter", health_checks::REPLICA_QUERY)
}

fn section(route: &DocumentedRoute) -> String {
    let text = &route.text;
    let about = format!("{} {}", text.summary, text.details);
    let mut section = format!("\n### {}\n\n{}\n\nNeeds: {}.", request(route), about.trim_end(), route.needs());
    section.extend(text.media_type.map(|media_type| format!(" Returns `{media_type}`.")));
    section.extend(text.guide.map(|(title, file)| format!(" See [{title}](../{file}).")));
    section += "\n";
    section += &fields("In the path", text.segment.as_slice());
    section += &fields("Parameter", text.query);
    section += &fields(if text.needs_body { "In the body" } else { "In the optional body" }, &text.body);
    section += &fields("In the response", text.response);
    section + &statuses(text.statuses)
}

/// Returns a table of fields, or nothing if there are none.
fn fields(title: &str, fields: &[ApiField]) -> String {
    if fields.is_empty() {
        return String::new();
    }
    let mut table = table_head(&[title, "Type", "Meaning"]);
    for field in fields {
        let name = format!("`{}`{}", field.name, if field.is_required { " (required)" } else { "" });
        table += &table_row(&[&name, &type_name(field.kind), field.meaning]);
    }
    table
}

fn type_name(kind: FieldType) -> String {
    match kind {
        FieldType::Text => "string".to_owned(),
        FieldType::Integer => "integer".to_owned(),
        FieldType::TextOrInteger => "string or integer".to_owned(),
        FieldType::Flag => "boolean".to_owned(),
        FieldType::OneOf(words) => code_list(words.iter().copied()),
        FieldType::Texts => "array of strings".to_owned(),
        FieldType::Object => "object".to_owned(),
        FieldType::Objects => "array of objects".to_owned(),
    }
}

fn statuses(statuses: Statuses) -> String {
    let mut table = table_head(&["Status", "Meaning"]);
    for &(code, meaning) in statuses {
        table += &table_row(&[&code.to_string(), meaning]);
    }
    table
}
