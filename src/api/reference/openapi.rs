//! The routes as a document of OpenAPI 3.1.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{
    ACCESS_STATUSES, ApiField, BODY_STATUSES, DocumentedRoute, FieldType, RouteGroup, RouteText, health_checks,
};
use crate::permissions::{Endpoint, Needs};
use pgherd_cluster::VERSION;

/// Returns the document.
pub(super) fn document(routes: &[DocumentedRoute]) -> Value {
    let mut paths = json!({});
    for route in routes {
        paths[route.path()][route.route.method.to_lowercase()] = operation(route);
    }
    let tags = RouteGroup::ALL.map(|group| json!({"name": group.title()}));
    let about = "The REST API of a member of a pgherd cluster. `x-needs` is what a client must have at least: nothing, \
                 an invitation, or a role. Routes with `x-internal` are for pgherd's own programs.";
    let variables = json!({
        "scheme": {"default": "https", "enum": ["https", "http"]},
        "address": {"default": "localhost:8008", "description": "The member's `restapi.connect_address`."},
    });
    json!({
        "openapi": "3.1.0",
        "info": {"title": "pgherd", "version": VERSION, "description": about},
        "servers": [{"url": "{scheme}://{address}", "variables": variables}],
        "tags": tags,
        "paths": paths,
        "components": {"securitySchemes": {
            "login": {"type": "http", "scheme": "basic", "description": "`restapi.authentication`, or a named login."},
            "certificate": {"type": "mutualTLS", "description": "With `restapi.verify_client`."},
        }},
    })
}

fn operation(route: &DocumentedRoute) -> Value {
    let text = &route.text;
    let security = match route.route.needs {
        Needs::Nothing | Needs::Invitation => json!([]),
        Needs::Role(role) => json!([{"login": [role.word()]}, {"certificate": [role.word()]}]),
    };
    let mut operation = json!({
        "operationId": operation_id(route),
        "tags": [text.group.title()],
        "summary": text.summary,
        "x-needs": route.needs(),
        "security": security,
    });
    let common = if route.route.endpoint == Endpoint::Health { health_checks::ABOUT } else { "" };
    let description = format!("{common} {}", text.details);
    if !description.trim().is_empty() {
        operation["description"] = description.trim().into();
    }
    if text.group == RouteGroup::Internal {
        operation["x-internal"] = true.into();
    }
    let in_path = text.segment.iter().map(|field| parameter(field, "path"));
    let parameters: Vec<Value> = in_path.chain(text.query.iter().map(|field| parameter(field, "query"))).collect();
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if has_body(text) {
        let content = json!({"application/json": {"schema": object(&text.body)}});
        operation["requestBody"] = json!({"required": text.needs_body, "content": content});
    }
    operation["responses"] = responses(route);
    operation
}

fn has_body(text: &RouteText) -> bool {
    text.needs_body || !text.body.is_empty()
}

/// Returns a name such as `delete_members_name`.
fn operation_id(route: &DocumentedRoute) -> String {
    let line = format!("{}{}", route.route.method, route.path());
    line.to_lowercase().replace(['{', '}'], "").replace(['/', '-'], "_")
}

fn parameter(field: &ApiField, place: &str) -> Value {
    json!({
        "name": field.name,
        "in": place,
        "required": field.is_required,
        "description": field.meaning,
        "schema": schema(field.kind),
    })
}

fn schema(kind: FieldType) -> Value {
    match kind {
        FieldType::Text => json!({"type": "string"}),
        FieldType::Integer => json!({"type": "integer"}),
        FieldType::TextOrInteger => json!({"type": ["string", "integer"]}),
        FieldType::Flag => json!({"type": "boolean"}),
        FieldType::OneOf(words) => json!({"type": "string", "enum": words}),
        FieldType::Texts => json!({"type": "array", "items": {"type": "string"}}),
        FieldType::Object => json!({"type": "object"}),
        FieldType::Objects => json!({"type": "array", "items": {"type": "object"}}),
    }
}

/// Returns the schema of an object that has these fields, and perhaps others.
fn object(fields: &[ApiField]) -> Value {
    let mut object = json!({"type": "object", "additionalProperties": true});
    for field in fields {
        object["properties"][field.name] = schema(field.kind);
        object["properties"][field.name]["description"] = field.meaning.into();
    }
    let required: Vec<&str> = fields.iter().filter(|field| field.is_required).map(|field| field.name).collect();
    if !required.is_empty() {
        object["required"] = required.into();
    }
    object
}

fn responses(route: &DocumentedRoute) -> Value {
    let text = &route.text;
    if text.statuses.is_empty() {
        return json!({"default": {"description": "Not specified."}});
    }
    let mut meanings: BTreeMap<u16, &str> = BTreeMap::new();
    if matches!(route.route.needs, Needs::Role(_)) {
        meanings.extend(ACCESS_STATUSES.iter().copied());
    }
    if has_body(text) {
        meanings.extend(BODY_STATUSES.iter().copied());
    }
    // The route's own meaning of a code replaces the common one.
    meanings.extend(text.statuses.iter().copied());
    let mut responses = Map::new();
    for (code, meaning) in meanings {
        let mut response = json!({"description": meaning});
        if let Some(media_type) = text.media_type.filter(|_| code < 300) {
            let content = if text.response.is_empty() { json!({}) } else { json!({"schema": object(text.response)}) };
            response["content"][media_type] = content;
        }
        responses.insert(code.to_string(), response);
    }
    responses.into()
}
