//! The generated references of the REST API: the guide's pages of all routes and all metrics, and an OpenAPI document.
//!
//! Methods, paths and roles come from [`ROUTES`], and the metrics from the code that writes them. The texts about the
//! routes are in [`endpoints`], and describe the handlers.

mod bodies;
mod endpoints;
mod health_checks;
mod metric_list;
mod openapi;
mod route_list;

use super::permissions::{Endpoint, Needs, ROUTES, Route};

/// Returns the generated files: the path in the repository, and the content.
pub fn files() -> Vec<(&'static str, String)> {
    let routes = documented_routes();
    vec![
        ("docs/reference/routes.md", route_list::page(&routes)),
        ("docs/reference/openapi.json", format!("{:#}\n", openapi::document(&routes))),
        ("docs/reference/metrics.md", metric_list::page()),
    ]
}

/// Returns the health checks, and then the rows of [`ROUTES`].
fn documented_routes() -> Vec<DocumentedRoute> {
    let checks = health_checks::CHECKS.iter().map(|check| DocumentedRoute {
        route: Route { method: "GET", path: check.path, endpoint: Endpoint::Health, needs: Needs::Nothing },
        text: check.describe(),
    });
    let rows = ROUTES.iter().map(|route| DocumentedRoute { route: *route, text: endpoints::describe(route.endpoint) });
    checks.chain(rows).collect()
}

/// Status codes with their meanings.
type Statuses = &'static [(u16, &'static str)];

/// The status codes of all routes that need a role.
const ACCESS_STATUSES: Statuses = &[
    (401, "The login is missing or wrong."),
    (403, "The role is too low, a certificate is missing, or the address or the website is not allowed."),
    (503, "A named login cannot be checked now, or there is no result in time. What was begun may go on."),
];

/// The status codes of all routes that read a body.
const BODY_STATUSES: Statuses = &[
    (400, "The body is no JSON object, or a required body is empty."),
    (408, "The body has not arrived in time."),
    (411, "The header `Content-Length` is missing. A chunked body is not accepted."),
    (413, "The body is too large."),
];

/// A route with its description.
struct DocumentedRoute {
    route: Route,
    text: RouteText,
}

impl DocumentedRoute {
    /// The path with its parameter, such as `/members/{name}`.
    fn path(&self) -> String {
        match self.text.segment {
            Some(segment) => format!("{}/{{{}}}", self.route.path.trim_end_matches("/ID"), segment.name),
            None => self.route.path.to_owned(),
        }
    }

    /// What a client must have, in one word.
    fn needs(&self) -> &'static str {
        match self.route.needs {
            Needs::Nothing => "nothing",
            Needs::Invitation => "invitation",
            Needs::Role(role) => role.word(),
        }
    }
}

/// The part of the reference in which a route is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RouteGroup {
    Health,
    Information,
    Commands,
    #[default]
    Internal,
}

impl RouteGroup {
    const ALL: [Self; 4] = [Self::Health, Self::Information, Self::Commands, Self::Internal];

    fn title(self) -> &'static str {
        match self {
            Self::Health => "Health checks",
            Self::Information => "Information",
            Self::Commands => "Commands",
            Self::Internal => "Internal",
        }
    }
}

/// The description of a route. Its texts are Markdown without links, because OpenAPI shows them, too.
#[derive(Debug, Default)]
struct RouteText {
    group: RouteGroup,
    /// One sentence.
    summary: &'static str,
    details: String,
    /// The parameter at the end of the path.
    segment: Option<ApiField>,
    query: &'static [ApiField],
    body: Vec<ApiField>,
    needs_body: bool,
    /// The media type of a successful response; `None`: it is a message, or has no body.
    media_type: Option<&'static str>,
    /// The main fields of a successful response.
    response: &'static [ApiField],
    statuses: Statuses,
    /// A page of the guide that says more: its title and its file.
    guide: Option<(&'static str, &'static str)>,
}

impl RouteText {
    fn new(group: RouteGroup, summary: &'static str) -> Self {
        Self { group, summary, ..Self::default() }
    }

    fn details(self, details: impl Into<String>) -> Self {
        Self { details: details.into(), ..self }
    }

    fn segment(self, name: &'static str, meaning: &'static str) -> Self {
        Self { segment: Some(ApiField::required(name, FieldType::Text, meaning)), ..self }
    }

    fn query(self, query: &'static [ApiField]) -> Self {
        Self { query, ..self }
    }

    fn body(self, parts: &[&[ApiField]]) -> Self {
        Self { needs_body: true, ..self.optional_body(parts) }
    }

    fn optional_body(self, parts: &[&[ApiField]]) -> Self {
        Self { body: parts.concat(), ..self }
    }

    fn returns(self, media_type: &'static str) -> Self {
        Self { media_type: Some(media_type), ..self }
    }

    fn json(self, response: &'static [ApiField]) -> Self {
        Self { response, ..self.returns("application/json") }
    }

    fn statuses(self, statuses: Statuses) -> Self {
        Self { statuses, ..self }
    }

    fn see(self, title: &'static str, file: &'static str) -> Self {
        Self { guide: Some((title, file)), ..self }
    }
}

/// A parameter of a request, or a field of a body.
#[derive(Clone, Copy, Debug)]
struct ApiField {
    name: &'static str,
    kind: FieldType,
    is_required: bool,
    meaning: &'static str,
}

impl ApiField {
    const fn new(name: &'static str, kind: FieldType, meaning: &'static str) -> Self {
        Self { name, kind, is_required: false, meaning }
    }

    const fn required(name: &'static str, kind: FieldType, meaning: &'static str) -> Self {
        Self { name, kind, is_required: true, meaning }
    }
}

/// The type of an [`ApiField`].
#[derive(Clone, Copy, Debug)]
enum FieldType {
    Text,
    Integer,
    TextOrInteger,
    Flag,
    OneOf(&'static [&'static str]),
    Texts,
    Object,
    Objects,
}

/// Returns a row of a Markdown table.
fn table_row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Returns the head of a Markdown table, after an empty line.
fn table_head(titles: &[&str]) -> String {
    format!("\n{}{}|\n", table_row(titles), "|---".repeat(titles.len()))
}

/// Returns words as code, separated by commas.
fn code_list<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    words.into_iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
