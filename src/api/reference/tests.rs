use std::collections::BTreeSet;

use hyper::Method;
use serde_json::Value;

use super::health_checks::CHECKS;
use super::*;
use crate::permissions::route;

/// The operations of the OpenAPI document: method, path and content.
fn operations() -> Vec<(Method, String, Value)> {
    let document = openapi::document(&documented_routes());
    let mut found = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            found.push((method.to_uppercase().parse::<Method>().unwrap(), path.clone(), operation.clone()));
        }
    }
    found
}

/// The path with a value in the place of its parameter.
fn filled(path: &str) -> String {
    path.split_once('{').map_or_else(|| path.to_owned(), |(before, _)| format!("{before}example"))
}

/// The texts in quotes that are one word or one path.
fn quoted_words(source: &str) -> BTreeSet<&str> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == '-';
    let words = source.split('"').map(|text| text.trim_start_matches('/'));
    words.filter(|word| word.starts_with(|c: char| c.is_ascii_lowercase()) && word.chars().all(is_plain)).collect()
}

#[test]
fn the_openapi_document_has_every_route_and_health_check() {
    let operations = operations();
    let reached: Vec<Route> = operations.iter().filter_map(|(method, path, _)| route(method, &filled(path))).collect();
    for row in ROUTES {
        assert!(reached.contains(row), "{row:?}");
    }
    for check in CHECKS {
        assert!(operations.iter().any(|it| it.0 == Method::GET && it.1 == check.path), "{}", check.path);
    }
    assert_eq!(operations.len(), ROUTES.len() + CHECKS.len());
}

#[test]
fn documented_requests_reach_their_endpoint_and_need_their_role() {
    for documented in documented_routes() {
        let (wanted, path) = (documented.route, filled(&documented.path()));
        let found = route(&wanted.method.parse::<Method>().unwrap(), &path).unwrap();
        assert_eq!((found.endpoint, found.needs), (wanted.endpoint, wanted.needs), "{} {path}", wanted.method);
    }
}

#[test]
fn operation_ids_are_unique() {
    let operations = operations();
    let ids: BTreeSet<&str> = operations.iter().map(|it| it.2["operationId"].as_str().unwrap()).collect();
    assert_eq!(ids.len(), operations.len());
}

#[test]
fn public_routes_have_status_codes_and_no_field_twice() {
    for DocumentedRoute { route, text } in documented_routes() {
        assert_eq!(text.statuses.is_empty(), text.group == RouteGroup::Internal, "{route:?}");
        let names: BTreeSet<&str> = text.body.iter().map(|field| field.name).collect();
        assert_eq!(names.len(), text.body.len(), "{route:?}");
    }
}

#[test]
fn the_health_checks_are_those_of_the_handler() {
    let source = include_str!("../health.rs").split_once("fn evaluate(").unwrap().1.split_once("\n}\n").unwrap().0;
    let paths = CHECKS.iter().flat_map(|check| check.aliases.iter().copied().chain([check.path]));
    let names: BTreeSet<&str> = paths.map(|path| &path[1..]).filter(|name| !name.is_empty()).collect();
    assert_eq!(names, quoted_words(source));
}

#[test]
fn every_metric_in_the_source_is_on_the_page() {
    let page = metric_list::page();
    let names_state = |line: &str| line.trim_start().starts_with("PostgresState::");
    let source: String = include_str!("../metrics.rs").lines().filter(|line| !names_state(line)).collect();
    let mut words = quoted_words(&source);
    words.retain(|word| !["gauge", "counter", "patroni_", "streaming"].contains(word));
    assert!(words.len() > 40, "the names were not found");
    for word in words {
        // A word without a prefix is a whole name, or a label.
        let has_row = |prefix: &str| page.contains(&format!("\n| `{prefix}{word}` |"));
        assert!(["", "patroni_", "pgherd_", "pgherd_backup_"].into_iter().any(has_row), "{word}");
    }
    assert!(page.contains("| `pgherd_commits_wait` | gauge | `scope`, `name`, `cause` | The commits"), "{page}");
}
