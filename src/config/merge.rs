//! Merges one document into another, and compares values.
//!
//! Both follow Patroni (`patch_config` and `deep_compare` in `patroni/utils.py`), and operators notice them: `PATCH
//! /config` with `"20"` where the value is `20` changes nothing, and `null` removes a key.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::yaml::float_repr;

/// Merges `patch` into `target`. Returns whether anything changed.
///
/// For each key, `null` removes it, and a mapping is merged into an existing mapping. Any other value replaces the old
/// one, unless both have the same text. A new key is stored as it is, including nulls inside: `{"slots": {"a": null}}`,
/// merged into a document without `slots`, creates the physical slot `a`.
pub fn patch(target: &mut Map<String, Value>, patch: &Map<String, Value>) -> bool {
    let mut has_changed = false;
    let mut removed = BTreeSet::new();
    for (name, value) in patch {
        has_changed |= match (target.get_mut(name), value) {
            (None, Value::Null) => false,
            (None, value) => {
                target.insert(name.clone(), value.clone());
                true
            }
            (Some(old), Value::Null) => {
                removed.insert(name);
                !old.is_null()
            }
            (Some(Value::Object(old)), Value::Object(new)) => self::patch(old, new),
            (Some(old), new) if new.is_object() || text(old) != text(new) => {
                *old = new.clone();
                true
            }
            _ => false,
        };
    }
    // At once, because the other keys keep their order.
    if !removed.is_empty() {
        target.retain(|name, _| !removed.contains(name));
    }
    has_changed
}

/// Whether two values are equal in Python: numbers by value (`20` equals `20.0`, `true` equals `1`), mappings in any
/// order, strings only with strings.
pub fn equal(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(key, value)| other.get(key).is_some_and(|counterpart| equal(value, counterpart)))
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(a, b)| equal(a, b))
        }
        _ => one == other || number(one).is_some_and(|a| number(other) == Some(a)),
    }
}

/// The text of a value. Scalars look as in Python's `str` (`True`, `None`, `1.0`), lists and mappings are JSON.
/// [`patch`] compares these texts, and log lines taken from Patroni contain them.
pub fn text(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() => float_repr(float),
            _ => number.to_string(),
        },
        Value::String(text) => text.clone(),
        Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Bool(flag) => Some(f64::from(u8::from(*flag))),
        // `equal` has already compared integers exactly; those that a float cannot represent are not converted.
        Value::Number(number) if number.is_f64() => number.as_f64(),
        Value::Number(number) => number.as_f64().filter(|float| float.abs() < 9e15),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml::tests::value;
    use proptest::prelude::*;
    use serde_json::json;

    fn patched(target: Value, with: Value) -> (Value, bool) {
        let (Value::Object(mut target), Value::Object(with)) = (target, with) else { panic!("maps wanted") };
        let has_changed = patch(&mut target, &with);
        (Value::Object(target), has_changed)
    }

    #[test]
    fn null_removes_and_mappings_are_merged() {
        let before = json!({"a": 1, "b": {"c": 2, "d": 3}, "e": 4});
        let (after, has_changed) = patched(before, json!({"a": null, "b": {"c": null, "x": 5}, "y": null}));
        assert!(has_changed);
        assert_eq!(after.to_string(), r#"{"b":{"d":3,"x":5},"e":4}"#);
    }

    #[test]
    fn the_same_text_is_no_change() {
        let before = json!({"ttl": 20, "on": true, "list": [1, "a"]});
        assert_eq!(
            patched(before.clone(), json!({"ttl": "20", "on": "True", "list": [1, "a"]})),
            (before.clone(), false)
        );
        assert_eq!(patched(before.clone(), json!({"gone": null})), (before.clone(), false));
        assert!(patched(before.clone(), json!({"ttl": 20.0})).1, "20.0 has another text");
        assert!(patched(before, json!({"on": "true"})).1);
    }

    #[test]
    fn a_new_key_keeps_the_nulls_inside() {
        assert_eq!(patched(json!({}), json!({"slots": {"a": null}})), (json!({"slots": {"a": null}}), true));
        assert_eq!(patched(json!({"slots": {}}), json!({"slots": {"a": null}})), (json!({"slots": {}}), false));
        assert_eq!(patched(json!({"a": 1}), json!({"a": {"b": null}})), (json!({"a": {"b": null}}), true));
        assert_eq!(patched(json!({"a": {"b": 1}}), json!({"a": 1})), (json!({"a": 1}), true));
    }

    #[test]
    fn equal_compares_numbers_by_value() {
        assert!(equal(&json!({"ttl": 20, "l": [true]}), &json!({"l": [1.0], "ttl": 20.0})));
        assert!(!equal(&json!(20), &json!("20")));
        assert!(!equal(&json!(u64::MAX), &json!(u64::MAX - 1)));
    }

    fn document() -> impl Strategy<Value = Map<String, Value>> {
        prop::collection::btree_map("[a-c]", value(), 0..4).prop_map(Map::from_iter)
    }

    fn without_nulls(value: &Value) -> bool {
        match value {
            Value::Null => false,
            Value::Array(_) => true,
            Value::Object(map) => map.values().all(without_nulls),
            _ => true,
        }
    }

    proptest! {
        #[test]
        fn repeated_patches_change_nothing(target in document(), with in document()) {
            let mut once = target.clone();
            patch(&mut once, &with);
            let mut twice = once.clone();
            let changed_again = patch(&mut twice, &with);
            if with.values().all(|value| value.is_null() || without_nulls(value)) {
                prop_assert!(!changed_again);
                prop_assert_eq!(&once, &twice);
            }
            // The first patch stores a null inside a new key, the second one removes it, the third one changes nothing.
            let mut thrice = twice.clone();
            prop_assert!(!patch(&mut thrice, &with));
            prop_assert_eq!(&twice, &thrice);
        }

        #[test]
        fn a_patch_that_changes_nothing_leaves_the_same(target in document(), with in document()) {
            let mut after = target.clone();
            if !patch(&mut after, &with) {
                let had_nulls = target.values().any(|value| !without_nulls(value));
                prop_assert!(had_nulls || target == after);
            }
        }

        #[test]
        fn equality_is_reflexive_and_symmetric(one in value(), other in value()) {
            prop_assert!(equal(&one, &one));
            prop_assert_eq!(equal(&one, &other), equal(&other, &one));
        }
    }

    #[test]
    fn removing_many_keys_scales() {
        let map =
            |size: usize, value: Value| (0..size).map(|i| (format!("k{i}"), value.clone())).collect::<Map<_, _>>();
        let input = |size: usize| (map(size, json!(1)), map(size, Value::Null));
        pgherd_testing::growth::expect_linear(500, input, |(target, with)| {
            let mut target = target.clone();
            assert!(patch(&mut target, with) && target.is_empty());
        });
    }
}
