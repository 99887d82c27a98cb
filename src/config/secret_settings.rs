//! The settings that contain secrets, and those that name files.
//!
//! Every setting with a secret has a twin with the suffix `_file`, which names a file with the secret: `password_file`
//! instead of `password`, and `PATRONI_SUPERUSER_PASSWORD_FILE` instead of `PATRONI_SUPERUSER_PASSWORD`. Patroni has no
//! such settings.

use serde_json::{Map, Value};

use super::dcs::{self, DCS_SECTIONS};

/// The suffix of a twin's name.
pub(super) const SUFFIX: &str = "_file";

/// The setting that names a file with the servers of etcd. They are no secret.
pub(super) const HOSTS_FILE: &str = "hosts_file";

/// Secrets in `backup.repository`: options of pgBackRest without their prefix.
const REPOSITORY_SECRETS: [&str; 5] = ["key", "key_secret", "token", "sse_customer_key", "private_key_passphrase"];

/// Whether the setting with these keys contains a secret, and so has a twin.
fn is_secret(keys: &[&str]) -> bool {
    match keys {
        ["restapi" | "ctl", "authentication", "password"]
        | ["restapi" | "ctl", "keyfile_password"]
        | ["postgresql", "authentication", _, "password" | "sslpassword"]
        | ["backup", "options" | "environment", _] => true,
        ["backup", "repository", key] => REPOSITORY_SECRETS.contains(&key.replace('-', "_").as_str()),
        _ => dcs::is_secret(keys),
    }
}

/// Whether the setting with these keys names a file that contains no password.
pub(super) fn names_file(keys: &[&str]) -> bool {
    match keys {
        ["restapi", "certfile" | "keyfile" | "cafile"]
        | ["ctl", "certfile" | "keyfile" | "cacert"]
        | ["postgresql", "authentication", _, "sslcert" | "sslkey" | "sslrootcert" | "sslcrl"]
        | ["backup", "encryption_key_file"]
        | ["backup", "server", "certfile" | "keyfile" | "cafile"] => true,
        ["etcd" | "etcd3", HOSTS_FILE] => true,
        [section, "cacert" | "cert" | "key"] => DCS_SECTIONS.contains(section),
        _ => false,
    }
}

/// Whether the setting has a twin. `setting` consists of keys joined by dots.
pub fn has_twin(setting: &str) -> bool {
    is_secret(&setting.split('.').collect::<Vec<_>>())
}

/// Whether the document contains a secret, and not only the name of its file.
pub fn has_secret(document: &Map<String, Value>) -> bool {
    let mut hidden = document.clone();
    hide(&mut hidden);
    hidden != *document
}

/// Replaces every secret in the document, but not the names of their files.
pub(super) fn hide(document: &mut Map<String, Value>) {
    fn hide_below<'a>(map: &'a mut Map<String, Value>, keys: &mut Vec<&'a str>) {
        for (key, value) in map {
            keys.push(key);
            match value {
                Value::Object(inner) => hide_below(inner, keys),
                Value::Null => {}
                Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
                    if is_secret(keys) && secret_of(keys).is_none() {
                        *value = Value::from("***");
                    }
                }
            }
            keys.pop();
        }
    }
    hide_below(document, &mut Vec::new());
}

/// The secret for which the last of these keys names a file: `password` for `password_file`.
pub(super) fn secret_of<'a>(keys: &[&'a str]) -> Option<&'a str> {
    let (last, parents) = keys.split_last()?;
    last.strip_suffix(SUFFIX).filter(|secret| is_secret(&[parents, &[*secret]].concat()))
}

/// Removes the secrets and the twins that `patch` replaces by the other kind, because the later of two documents has
/// priority. Call this before the documents are merged.
pub(super) fn drop_replaced(target: &mut Map<String, Value>, patch: &Map<String, Value>) {
    drop_replaced_below(target, patch, &mut Vec::new());
}

fn drop_replaced_below<'a>(target: &mut Map<String, Value>, patch: &'a Map<String, Value>, keys: &mut Vec<&'a str>) {
    for (key, value) in patch {
        keys.push(key);
        match (target.get_mut(key), value) {
            (Some(Value::Object(inner)), Value::Object(patch)) => drop_replaced_below(inner, patch, keys),
            (_, Value::Null | Value::Object(_)) => {}
            _ => {
                let twin = secret_of(keys).map(str::to_owned);
                if let Some(twin) = twin.or_else(|| is_secret(keys).then(|| format!("{key}{SUFFIX}"))) {
                    target.shift_remove(&twin);
                }
            }
        }
        keys.pop();
    }
}
