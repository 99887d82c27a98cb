//! The fields of a JSON schema by their paths. The names of its definitions are not promised.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Offer, REQUIRES};

/// Who writes the documents of a schema.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Author {
    /// No further field may become required.
    User,
    /// A required field stays required.
    Program,
}

pub(super) struct Schema<'a>(pub &'a Value, pub Author);

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

impl<'a> Schema<'a> {
    pub(super) fn add_to(&self, offer: &mut Offer, subject: &str, name: &str) {
        self.add_field(offer, subject, name, self.0);
    }

    fn add_field(&self, offer: &mut Offer, subject: &str, name: &str, field: &'a Value) {
        let forms = self.forms(field);
        let types = forms.iter().flat_map(|form| items(&form["type"]).chain([&form["type"]]));
        // The types are one fact, because a further one breaks a reader, too.
        let types = Vec::from_iter(BTreeSet::from_iter(types.filter_map(Value::as_str))).join("/");
        offer.add(subject, name, [if types.is_empty() { "any" } else { &types }]);
        let path = format!("{subject} {name}");
        for form in forms {
            offer.add(subject, name, items(&form["enum"]).chain(form.get("const")));
            for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
                if form[keyword].is_object() {
                    self.add_field(offer, subject, &format!("{name}{suffix}"), &form[keyword]);
                }
            }
            entries(&form["properties"]).for_each(|(name, field)| self.add_field(offer, &path, name, field));
            for name in items(&form["required"]).filter_map(Value::as_str) {
                match self.1 {
                    Author::User => offer.add(&path, REQUIRES, [name]),
                    Author::Program => offer.add(&path, name, ["always"]),
                }
            }
        }
    }

    /// A schema, those that it refers to, and its alternatives.
    fn forms(&self, field: &'a Value) -> Vec<&'a Value> {
        let defined = field["$ref"].as_str().map(|pointer| self.0.pointer(&pointer[1..]).unwrap());
        let others = ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|keyword| items(&field[keyword])).chain(defined);
        others.flat_map(|other| self.forms(other)).chain([field]).collect()
    }
}
