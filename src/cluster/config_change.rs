//! What an operation has changed in the dynamic configuration, so that it can be undone.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::redact;

/// A setting that an operation has added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    /// The names that lead to the setting, the outermost first.
    pub path: Vec<String>,
    /// The old value; empty if the setting did not exist. An array, because null is a value, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old: Vec<Value>,
    /// The new value; empty if the setting was removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub new: Vec<Value>,
}

impl SettingChange {
    /// The setting as in `edit-config -s`: `postgresql.parameters.work_mem`.
    pub fn name(&self) -> String {
        self.path.join(".")
    }

    /// Whether the old or the new value contains a password, as far as [`redact`] finds it.
    pub fn has_password(&self) -> bool {
        let named = |value: &Value| Value::from_iter([(self.name(), value.clone())]);
        let change = Value::from_iter(self.old.iter().chain(&self.new).map(named));
        let mut redacted = change.clone();
        redact::document(&mut redacted);
        redacted != change
    }
}

/// The changes from one document to the other. Only mappings that exist in both are compared by key.
pub fn changes(before: &Map<String, Value>, after: &Map<String, Value>) -> Vec<SettingChange> {
    let mut found = Vec::new();
    add_changes(&[], before, after, &mut found);
    found
}

fn add_changes(
    outer: &[String],
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    found: &mut Vec<SettingChange>,
) {
    let added = after.keys().filter(|name| !before.contains_key(*name));
    for name in before.keys().chain(added) {
        let path = [outer, std::slice::from_ref(name)].concat();
        let (old, new) = (before.get(name), after.get(name));
        if let (Some(Value::Object(before)), Some(Value::Object(after))) = (old, new) {
            add_changes(&path, before, after, found);
        } else if old != new {
            let to_list = |value: Option<&Value>| value.cloned().into_iter().collect();
            found.push(SettingChange { path, old: to_list(old), new: to_list(new) });
        }
    }
}

/// The document without these changes. Later changes of other settings remain.
///
/// # Errors
///
/// Returns a setting that no longer has its new value.
pub fn undo<'a>(
    changes: &'a [SettingChange],
    document: &Map<String, Value>,
) -> Result<Map<String, Value>, &'a SettingChange> {
    let mut document = document.clone();
    for change in changes {
        let Some((name, outer)) = change.path.split_last() else { return Err(change) };
        let section = outer.iter().try_fold(&mut document, |section, name| section.get_mut(name)?.as_object_mut());
        let section = section.filter(|section| section.get(name) == change.new.first()).ok_or(change)?;
        match change.old.first() {
            Some(old) => drop(section.insert(name.clone(), old.clone())),
            None => drop(section.shift_remove(name)),
        }
    }
    Ok(document)
}

/// Whether the document has the new values of all these changes, or still the old ones; `None`: neither.
pub fn are_made(changes: &[SettingChange], document: &Map<String, Value>) -> Option<bool> {
    let reverse = |change: &SettingChange| SettingChange {
        path: change.path.clone(),
        old: change.new.clone(),
        new: change.old.clone(),
    };
    let reversed: Vec<SettingChange> = changes.iter().map(reverse).collect();
    match undo(changes, document) {
        Ok(_) => Some(true),
        Err(_) => undo(&reversed, document).is_ok().then_some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn map(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap()
    }

    #[test]
    fn changes_are_undone_and_later_ones_remain() {
        let before = map(json!({"ttl": 30, "slots": {"a": null}, "postgresql": {"parameters": {"x": 1, "y": 2}}}));
        let after = map(json!({"ttl": 20, "postgresql": {"parameters": {"y": 2, "z": null}}, "pause": true}));
        let found = changes(&before, &after);
        assert_eq!(
            found.iter().map(SettingChange::name).collect::<Vec<_>>(),
            ["ttl", "slots", "postgresql.parameters.x", "postgresql.parameters.z", "pause"]
        );
        let stored: Vec<SettingChange> = serde_json::from_str(&serde_json::to_string(&found).unwrap()).unwrap();
        assert_eq!(stored, found, "null differs from a missing setting");
        assert_eq!(undo(&stored, &after).unwrap(), before);
        let mut later = after.clone();
        later.insert("loop_wait".to_owned(), json!(5));
        assert_eq!(undo(&found, &later).unwrap().get("loop_wait"), Some(&json!(5)));
        assert_eq!([&after, &before].map(|document| are_made(&found, document)), [Some(true), Some(false)]);
        // The setting or its section has been changed since.
        later.insert("ttl".to_owned(), json!(25));
        assert_eq!(undo(&found, &later).unwrap_err().name(), "ttl");
        assert_eq!(are_made(&found, &later), None);
        later.insert("ttl".to_owned(), json!(20));
        later.insert("postgresql".to_owned(), json!("x"));
        assert_eq!(undo(&found, &later).unwrap_err().name(), "postgresql.parameters.x");
        assert!(changes(&after, &after).is_empty());
    }

    #[test]
    fn changes_with_passwords_are_found() {
        let has_password = |after: Value| changes(&Map::new(), &map(after)).iter().any(SettingChange::has_password);
        assert!(has_password(json!({"a": {"password": "x"}})) && has_password(json!({"a": "host=b password=x"})));
        assert!(!has_password(json!({"password_file": "/a", "app": {"password_file": "/b"}})));
        assert!(has_password(json!({"password_file": "no path"})) && has_password(json!({"password": "/a"})));
        assert!(!has_password(json!({"ttl": 30, "postgresql": {"parameters": {"work_mem": "4MB"}}})));
    }
}
