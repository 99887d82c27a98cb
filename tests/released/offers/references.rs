//! What the schemas and the manual's reference describe. Other tests keep these files equal to the programs.

use std::fs;

use pgherd_testing::ROOT;
use regex_lite::Regex;
use serde_json::Value;

use super::schema::{Author, Schema, entries, items};
use super::{Offer, REQUIRES};

fn text(path: &str) -> String {
    fs::read_to_string(format!("{ROOT}/{path}")).unwrap()
}

fn json(path: &str) -> Value {
    serde_json::from_str(&text(path)).unwrap()
}

/// The parts of a text that are in backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

pub(super) fn documents() -> Offer {
    let mut offer = Offer::default();
    for file in fs::read_dir(format!("{ROOT}/tests/fixtures/schemas")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let schema = json(&format!("tests/fixtures/schemas/{name}"));
        Schema(&schema, Author::Program).add_to(&mut offer, "kind", name.trim_end_matches(".json"));
    }
    offer
}

pub(super) fn chart() -> Offer {
    let mut offer = Offer::default();
    Schema(&json("deploy/kubernetes/chart/values.schema.json"), Author::User).add_to(&mut offer, "chart", "values");
    offer
}

pub(super) fn routes() -> Offer {
    let mut offer = Offer::default();
    for (path, methods) in entries(&json("docs/reference/openapi.json")["paths"]) {
        for (method, route) in entries(methods) {
            let aliases = route["description"].as_str().and_then(|text| text.split_once("Also at "));
            for path in quoted(aliases.unwrap_or_default().1).chain([path.as_str()]) {
                add_route(&mut offer, &format!("{} {path}", method.to_uppercase()), route);
            }
        }
    }
    offer
}

fn add_route(offer: &mut Offer, subject: &str, route: &Value) {
    offer.add(subject, "needs", route["x-needs"].as_str());
    offer.add(subject, "status", entries(&route["responses"]).map(|(code, _)| code));
    for parameter in items(&route["parameters"]) {
        let name = format!("{}.{}", parameter["in"].as_str().unwrap(), parameter["name"].as_str().unwrap());
        Schema(&parameter["schema"], Author::User).add_to(offer, subject, &name);
        offer.add(subject, REQUIRES, (parameter["required"] == true).then_some(name));
    }
    offer.add(subject, REQUIRES, (route["requestBody"]["required"] == true).then_some("body"));
    let responses = entries(&route["responses"]).map(|(code, response)| (code.as_str(), response, Author::Program));
    for (name, message, author) in responses.chain([("body", &route["requestBody"], Author::User)]) {
        for (media_type, content) in entries(&message["content"]) {
            offer.add(subject, name, [media_type]);
            if let Some(schema) = content.get("schema") {
                Schema(schema, author).add_to(offer, subject, name);
            }
        }
    }
}

pub(super) fn metrics() -> Offer {
    let mut offer = Offer::default();
    for row in text("docs/reference/metrics.md").lines().filter_map(|line| line.strip_prefix("| `")) {
        if let [name, kind, labels, _, ..] = Vec::from_iter(row.split(" | "))[..] {
            offer.add(name.trim_end_matches('`'), kind, quoted(labels));
        }
    }
    offer
}

pub(super) fn settings() -> Offer {
    let mut offer = Offer::default();
    for table in text("src/generated/settings/page.txt").split("\n\n").filter_map(|text| text.strip_prefix("@ ")) {
        let (head, rows) = table.split_once('\n').unwrap();
        let (place, sections) = head.split_once(' ').unwrap_or((head, ""));
        let places = if place == "both" { vec!["dynamic", "file"] } else { vec![place] };
        for subject in places.iter().flat_map(|place| sections.split(' ').map(move |it| format!("{place} {it}"))) {
            for cells in rows.lines().map(|row| Vec::from_iter(row.split('|').map(str::trim))) {
                let name = cells[0].trim_end_matches('*');
                offer.add(subject.trim(), name, cells[1].replace('`', "").split(", "));
                offer.add(subject.trim(), REQUIRES, (cells[2] == "required").then_some(name));
            }
        }
    }
    let pages = text("docs/reference/settings.md") + &text("man/pgherdctl.1");
    let variable = r"\b((?:PATRONI|PGHERD)(?:CTL)?_\w*[A-Z])\b";
    for (subject, pattern) in [("variables", variable), ("twins", r"From a file: `([^`]+)`")] {
        Regex::new(pattern).unwrap().captures_iter(&pages).for_each(|found| offer.add(subject, &found[1], [""; 0]));
    }
    offer
}
