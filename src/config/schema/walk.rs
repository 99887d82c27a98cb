//! Applies the schema to a document and collects the problems.

use serde_json::{Map, Value};

use super::checks::{self, CheckInput};
use super::python::shown;
use super::table::{NEEDED_PROGRAMS, SchemaEntry, TOP, ValueRule};
use super::{HostFacts, SchemaProblem, Strictness};

pub(super) struct Walk<'a> {
    input: CheckInput<'a>,
    problems: Vec<SchemaProblem>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(document: &'a Map<String, Value>, host: &'a dyn HostFacts, strictness: Strictness) -> Self {
        Self { input: CheckInput { document, host, strictness }, problems: Vec::new() }
    }

    pub(super) fn into_problems(self) -> Vec<SchemaProblem> {
        self.problems
    }

    pub(super) fn top(&mut self) {
        self.section("", self.input.document, TOP);
    }

    fn section(&mut self, path: &str, map: &Map<String, Value>, entries: &[SchemaEntry]) {
        for entry in entries {
            match entry {
                SchemaEntry::Must(key, rule) => self.key(path, map, key, rule),
                SchemaEntry::May(key, rule) if map.contains_key(*key) => self.key(path, map, key, rule),
                SchemaEntry::May(..) => {}
                SchemaEntry::OrEmpty(key, rule) => {
                    let empty = Value::from("");
                    self.value(&join(path, key), map.get(*key).unwrap_or(&empty), rule);
                }
                SchemaEntry::AnyOf(keys) => {
                    let is_any_there = keys.iter().any(|(key, _)| map.contains_key(*key));
                    for (key, rule) in keys.iter().filter(|(key, _)| !is_any_there || map.contains_key(*key)) {
                        self.key(path, map, key, rule);
                    }
                }
                SchemaEntry::OneAtMost(keys) => {
                    if keys.iter().all(|(key, _)| map.contains_key(*key)) {
                        let [(one, _), (other, _)] = keys;
                        let message = format!("Multiple of ('{one}', '{other}') provided");
                        self.problem(path, String::new(), message, "one of them".to_owned());
                        continue;
                    }
                    for (key, rule) in keys.iter().filter(|(key, _)| map.contains_key(*key)) {
                        self.key(path, map, key, rule);
                    }
                }
            }
        }
    }

    fn key(&mut self, path: &str, map: &Map<String, Value>, key: &str, rule: &ValueRule) {
        let path = join(path, key);
        match map.get(key) {
            Some(value) => self.value(&path, value, rule),
            None => self.problem(&path, String::new(), "is not defined.".to_owned(), rule.wanted()),
        }
    }

    fn value(&mut self, path: &str, value: &Value, rule: &ValueRule) {
        match rule {
            ValueRule::Section(entries) => match value {
                Value::Object(map) => self.section(path, map, entries),
                _ => self.wrong_type(path, value, rule, "a dictionary"),
            },
            ValueRule::List(item) => match value {
                Value::Array(items) => self.items(path, value, items, item),
                _ => self.wrong_type(path, value, rule, "a list"),
            },
            ValueRule::ReachableHosts => match value {
                Value::Array(items) => self.items(path, value, items, &ValueRule::Reachable),
                Value::String(_) => self.scalar(path, value, rule),
                _ => {
                    self.wrong_type(path, value, rule, "a string");
                    self.wrong_type(path, value, rule, "a list");
                }
            },
            ValueRule::NumberOrList => match value {
                Value::Array(items) => self.items(path, value, items, &ValueRule::Number),
                value if checks::is_integer(value) => {}
                _ => {
                    self.wrong_type(path, value, rule, "an integer");
                    self.wrong_type(path, value, rule, "a list");
                }
            },
            ValueRule::Options => match value {
                Value::Array(items) if !items.is_empty() => self.items(path, value, items, &ValueRule::TextOrMapping),
                Value::Array(_) | Value::Object(_) | Value::Null => {}
                _ => self.wrong_type(path, value, rule, "a list"),
            },
            ValueRule::TextOrMapping if !value.is_string() && !value.is_object() => {
                self.wrong_type(path, value, rule, "a string");
                self.wrong_type(path, value, rule, "a dictionary");
            }
            ValueRule::Programs => self.programs(path, value),
            rule => self.scalar(path, value, rule),
        }
    }

    /// Reports problems of list items with the path of the part that is wrong and the value of the whole item, as
    /// Patroni does.
    fn items(&mut self, path: &str, list: &Value, items: &[Value], rule: &ValueRule) {
        if items.is_empty() {
            self.problem(path, shown(path, list), "is an empty list".to_owned(), rule.wanted());
        }
        for (index, item) in items.iter().enumerate() {
            let path = join(path, &index.to_string());
            let before = self.problems.len();
            self.value(&path, item, rule);
            for problem in &mut self.problems[before..] {
                problem.value = shown(&path, item);
            }
        }
    }

    fn scalar(&mut self, path: &str, value: &Value, rule: &ValueRule) {
        for message in checks::scalar(&self.input, value, rule) {
            self.problem(path, shown(path, value), message, rule.wanted());
        }
    }

    fn programs(&mut self, path: &str, value: &Value) {
        let Value::String(dir) = value else { return };
        let messages = checks::directory_of_programs(&self.input, dir, &NEEDED_PROGRAMS);
        for message in messages {
            self.problem(path, String::new(), message, ValueRule::Programs.wanted());
        }
    }

    fn wrong_type(&mut self, path: &str, value: &Value, rule: &ValueRule, wanted: &str) {
        self.problem(path, shown(path, value), format!("is not {wanted}"), rule.wanted());
    }

    fn problem(&mut self, path: &str, value: String, message: String, wanted: String) {
        self.problems.push(SchemaProblem { path: path.to_owned(), value, message, wanted });
    }
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// For the tests: collects keys that occur twice in a section, because their second rule would never apply.
#[cfg(test)]
pub(super) fn repeated_keys(entries: &[SchemaEntry], found: &mut Vec<String>) {
    let mut seen = std::collections::BTreeSet::new();
    for entry in entries {
        let keys: Vec<(&str, &ValueRule)> = match entry {
            SchemaEntry::Must(key, rule) | SchemaEntry::May(key, rule) | SchemaEntry::OrEmpty(key, rule) => {
                vec![(*key, rule)]
            }
            SchemaEntry::AnyOf(keys) => keys.iter().map(|(key, rule)| (*key, rule)).collect(),
            SchemaEntry::OneAtMost(keys) => keys.iter().map(|(key, rule)| (*key, rule)).collect(),
        };
        for (key, rule) in keys {
            if !seen.insert(key) {
                found.push(key.to_owned());
            }
            if let ValueRule::Section(inner) = rule {
                repeated_keys(inner, found);
            }
        }
    }
}
