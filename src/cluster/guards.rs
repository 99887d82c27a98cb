//! Checks the type, size and depth of each document that a client writes. Every route and command that writes a key
//! calls the guard of that key. `docs/security.md` states the limits.
//!
//! A guard judges only what a write changes, so that a client can still repair a document that another program wrote.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::declared::misplaced_passwords;
use crate::operations::running::Run;
use crate::operations::{MAX_NAME, Operation};
use crate::requests::FailoverKey;
use crate::sites::refusal_of_edit;
use crate::tags::as_boolish;
use crate::{ClusterView, MemberReport};

/// Maximum size of the dynamic configuration in bytes. This is etcd's limit for a value.
pub const MAX_CONFIG_BYTES: usize = 3 << 19;

/// Maximum number of nested lists and objects in a value. The parsers give up at 100 to 128 levels, and they also read
/// the answers and journals that contain a document.
const MAX_DEPTH: usize = 32;

/// Maximum size of one entry in bytes. Kubernetes has 256 KiB for all keys of a cluster.
const MAX_RUN_BYTES: usize = 8 << 10;
const MAX_OPERATION_BYTES: usize = 16 << 10;

/// Maximum number of entries by which one write may lengthen a list. `pgherdctl` adds one.
const MAX_ADDED: usize = 4;

/// Maximum length of the ID of an operation in bytes.
pub const MAX_ID: usize = 40;

/// Why a document is not written. The text names the value and what is allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentRefusal {
    /// A value has the wrong type.
    #[error("{0}")]
    Invalid(String),
    /// A value exceeds a limit of size, depth or number.
    #[error("{0}")]
    TooLarge(String),
    /// The change could give two sites a primary.
    #[error("{0}")]
    OfSites(String),
}

type Checked = Result<(), DocumentRefusal>;

/// Whether a client may choose this ID for an operation.
pub fn is_id(id: &str) -> bool {
    let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_plain && (1..=MAX_ID).contains(&id.len()) && !id.starts_with('-')
}

/// Guards the key `config`. `old`: the document that `new` replaces, if the key has a valid one.
pub fn check_config(old: Option<&Map<String, Value>>, new: &Map<String, Value>) -> Checked {
    for (key, value) in new.iter().filter(|(key, value)| old.and_then(|old| old.get(*key)) != Some(value)) {
        check_depth(&format!("{key:.60}"), value)?;
        match key.as_str() {
            _ if value.is_null() => {}
            "pause" if as_boolish(value).is_none() => return invalid("pause must be true or false"),
            "pause_until" if value.as_str().is_none_or(|text| text.len() > MAX_NAME) => {
                return invalid("pause_until must be a time, such as 2030-01-31T04:00+01:00");
            }
            "postgresql" => check_declared(old.and_then(|old| old.get(key)).cloned(), value.clone())?,
            _ => {}
        }
    }
    let size = |document| serde_json::to_vec(document).map_or(usize::MAX, |text| text.len());
    check_size("the configuration", size(new), old.map_or(0, size).max(MAX_CONFIG_BYTES))?;
    // This check comes last, because the commands that pair and separate sites are exempt from it alone.
    old.and_then(|old| refusal_of_edit(old, new)).map_or(Ok(()), |why| Err(DocumentRefusal::OfSites(why)))
}

/// `GET /config` needs no login. The arguments are the sections `postgresql`.
fn check_declared(mut old: Option<Value>, mut new: Value) -> Checked {
    let known = misplaced_passwords(old.as_mut());
    match misplaced_passwords(Some(&mut new)).iter().all(|password| known.contains(password)) {
        true => Ok(()),
        false => invalid("postgresql.declared has a `password`, which others could read here; name a `password_file`"),
    }
}

/// Guards the key `failover`.
pub fn check_failover(request: &FailoverKey) -> Checked {
    let FailoverKey { version: _, leader, candidate, scheduled_at, site } = request;
    let names = [("leader", leader.as_deref()), ("candidate", candidate.as_deref())];
    for (field, text) in names.into_iter().chain([("site", site.as_deref()), ("scheduled_at", scheduled_at.as_deref())])
    {
        check_size(field, text.map_or(0, str::len), MAX_NAME)?;
    }
    match scheduled_at {
        Some(text) if text.parse::<jiff::Timestamp>().is_err() => invalid("scheduled_at must be a time with an offset"),
        Some(_) if !request.is_switchover() => invalid("scheduled_at needs a leader: a failover cannot be scheduled"),
        Some(_) | None => Ok(()),
    }
}

/// Refuses to change the leader of a closed site. No other member may be promoted there either, and the request would
/// stay in the DCS until the site opens.
pub fn check_open_site(view: &ClusterView) -> Result<(), String> {
    let Some(report) = view.leader_member().and_then(|leader| MemberReport::of(&leader.data).sites) else {
        return Ok(());
    };
    report.closed.map_or(Ok(()), |closed| Err(closed.text(&report.here, &report.other)))
}

/// Guards the key `operations`. [`Operations::accept`](crate::Operations::accept) then checks the client's role.
pub fn check_operations(old: &Value, new: &Value) -> Checked {
    check_entries::<Operation>("operations", old, new, MAX_OPERATION_BYTES)
}

/// Guards the key `runs`. [`Runs::accept`](crate::operations::running::Runs::accept) then checks the client's role.
pub fn check_runs(old: &Value, new: &Value) -> Checked {
    check_entries::<Run>("runs", old, new, MAX_RUN_BYTES)
}

fn check_entries<T: DeserializeOwned>(key: &str, old: &Value, new: &Value, max_bytes: usize) -> Checked {
    let Some(new) = new.as_array() else { return invalid(format!("{key} must be a list")) };
    let old = old.as_array().map_or(&[][..], Vec::as_slice);
    if new.len() > old.len() + MAX_ADDED {
        return Err(DocumentRefusal::TooLarge(format!("one write may add at most {MAX_ADDED} entries to {key}")));
    }
    let what = format!("an entry of {key}");
    for entry in new.iter().filter(|entry| !old.contains(entry)) {
        let known = old.iter().find(|known| known["id"].is_string() && known["id"] == entry["id"]);
        if known.is_none() && !entry["id"].as_str().is_some_and(is_id) {
            return invalid(format!("{what} needs an id of up to {MAX_ID} letters, digits and inner hyphens"));
        }
        check_depth(&what, entry)?;
        // An agent's entry may be larger than the limit.
        let known_bytes = known.map_or(0, |known| known.to_string().len());
        check_size(&what, entry.to_string().len(), max_bytes.max(known_bytes))?;
        T::deserialize(entry).map(drop).or_else(|error| invalid(format!("{what}: {:.200}", error.to_string())))?;
    }
    Ok(())
}

fn invalid(why: impl Into<String>) -> Checked {
    Err(DocumentRefusal::Invalid(why.into()))
}

fn check_size(what: &str, bytes: usize, limit: usize) -> Checked {
    match bytes <= limit {
        true => Ok(()),
        false => Err(DocumentRefusal::TooLarge(format!("{what} has {bytes} bytes; the limit is {limit}"))),
    }
}

fn check_depth(what: &str, value: &Value) -> Checked {
    fn fits(value: &Value, levels: usize) -> bool {
        match value {
            Value::Array(items) => levels > 0 && items.iter().all(|item| fits(item, levels - 1)),
            Value::Object(fields) => levels > 0 && fields.values().all(|field| fits(field, levels - 1)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
        }
    }
    match fits(value, MAX_DEPTH) {
        true => Ok(()),
        false => {
            Err(DocumentRefusal::TooLarge(format!("{what} has more than {MAX_DEPTH} levels of lists and objects")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn nested(levels: usize) -> Value {
        (0..levels).fold(json!(1), |inner, _| json!([inner]))
    }

    #[test]
    fn no_new_password_is_declared() {
        let document = |declared| Map::from_iter([("postgresql".to_owned(), json!({"declared": declared}))]);
        let old = document(json!({"roles": {"a": {"password": "known"}}}));
        for (declared, is_allowed) in [
            (json!({"roles": {"a": {"password": "known"}, "b": {"password_file": "/b"}}}), true),
            (json!({"roles": {"a": {"password": null}, "password": {}}}), true),
            (json!({"roles": {"a": {"password": "new"}}}), false),
            (json!({"roles": [{"name": "a", "Password": 1234}]}), false),
            (json!({"users": {"password": {"password": "new"}}}), false),
        ] {
            assert_eq!(check_config(Some(&old), &document(declared.clone())).is_ok(), is_allowed, "{declared}");
        }
    }

    #[test]
    fn only_changed_settings_are_judged() {
        for (document, is_allowed) in [
            (json!({"pause": "on", "pause_until": null, "a": nested(MAX_DEPTH)}), true),
            (json!({"pause": "perhaps"}), false),
            (json!({"pause_until": [1]}), false),
            (json!({"a": nested(MAX_DEPTH + 1)}), false),
            (json!({"a": "x".repeat(MAX_CONFIG_BYTES)}), false),
        ] {
            let document = document.as_object().unwrap();
            assert_eq!(check_config(None, document).is_ok(), is_allowed, "{:?}", Vec::from_iter(document.keys()));
            assert_eq!(check_config(Some(document), document), Ok(()));
        }
    }

    #[test]
    fn only_changed_entries_are_judged() {
        let old = json!([7, {"id": "large", "plan": "x".repeat(MAX_RUN_BYTES)}]);
        for (added, is_allowed) in [
            (json!({"id": "a", "later": nested(3)}), true),
            (json!({"id": "a b"}), false),
            (json!({"id": "a", "cancel": 3}), false),
            (json!({"id": "a", "later": nested(MAX_DEPTH)}), false),
            (json!({"id": "a", "plan": old[1]["plan"]}), false),
            (json!(8), false),
        ] {
            assert_eq!(check_runs(&old, &json!([old[0], old[1], added])).is_ok(), is_allowed, "{added}");
        }
    }
}
