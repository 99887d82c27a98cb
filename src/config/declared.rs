//! Reads `postgresql.declared`. An entry with a mistake is left out as a whole, and the others stay. No message repeats
//! a value, which might be a misplaced password.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use pgherd_cluster::declared::{Declaration, DeclaredDatabase, DeclaredRole};
use pgherd_cluster::tags::as_boolish;

use super::finding::Finding;

/// The path of the setting.
pub const DECLARED: &str = "postgresql.declared";

/// PostgreSQL cuts longer names, so the agent would never find what it has created.
const MAX_NAME_BYTES: usize = 63;

/// Their members can make themselves superusers.
const LIKE_SUPERUSERS: [&str; 3] = ["pg_execute_server_program", "pg_read_server_files", "pg_write_server_files"];

/// Reads the value of the setting. `agents`: the users of `postgresql.authentication`.
pub fn read(value: &Value, agents: &[&str]) -> Declaration {
    let mut refused = BTreeMap::new();
    refused.extend(check_keys(value, &["roles", "databases"]).err().map(|why| (DECLARED.to_owned(), why)));
    let roles = entries(value, "roles", &mut refused, |name, entry| role(name, entry, agents));
    let databases = entries(value, "databases", &mut refused, database);
    Declaration { roles, databases, refused }
}

/// Refuses every declaration on a member of a Citus cluster, because all groups would need the same objects.
pub(super) fn read_with_citus(value: &Value) -> Declaration {
    let why = "has no effect in a Citus cluster; use SQL on the coordinator";
    let refused = (!read(value, &[]).is_empty()).then(|| (DECLARED.to_owned(), why.to_owned()));
    Declaration { refused: refused.into_iter().collect(), ..Declaration::default() }
}

/// One finding for each refused entry.
pub fn findings(declaration: &Declaration) -> Vec<Finding> {
    declaration.refused.iter().map(|(path, why)| Finding::error(path, format!("`{path}` {why}"))).collect()
}

/// The paths of all password files in a member's file, also in `bootstrap.dcs`.
pub(super) fn password_paths(document: &mut Map<String, Value>) -> impl Iterator<Item = &mut Value> {
    let roles = document.iter_mut().filter_map(|(key, section)| match key.as_str() {
        "postgresql" => section.pointer_mut("/declared/roles"),
        "bootstrap" => section.pointer_mut("/dcs/postgresql/declared/roles"),
        _ => None,
    });
    roles.filter_map(Value::as_object_mut).flat_map(Map::values_mut).filter_map(|role| role.get_mut("password_file"))
}

fn entries<T>(
    section: &Value,
    key: &str,
    refused: &mut BTreeMap<String, String>,
    read: impl Fn(&str, &Value) -> Result<T, String>,
) -> BTreeMap<String, T> {
    let (value, mut usable) = (&section[key], BTreeMap::new());
    if !value.is_object() && !value.is_null() {
        refused.insert(format!("{DECLARED}.{key}"), "is not a mapping; write a line `NAME: {}` for each".to_owned());
    }
    for (name, entry) in value.as_object().into_iter().flatten() {
        let wrong_name = || Err(format!("needs a name of 1 to {MAX_NAME_BYTES} bytes without control characters"));
        match if is_name(name) { read(name, entry) } else { wrong_name() } {
            Ok(entry) => drop(usable.insert(name.clone(), entry)),
            Err(why) => drop(refused.insert(format!("{DECLARED}.{key}.{}", name.escape_debug()), why)),
        }
    }
    usable
}

fn role(name: &str, entry: &Value, agents: &[&str]) -> Result<DeclaredRole, String> {
    if entry.get("password").is_some() {
        return Err("has a `password`, which others could read here; name a `password_file`".to_owned());
    }
    check_keys(entry, &["login", "password_file", "member_of"])?;
    let is_agents = |name: &str| name.starts_with("pgherd") || agents.contains(&name);
    if is_agents(name) || name.starts_with("pg_") || ["public", "none"].contains(&name) {
        return Err("is a role of PostgreSQL or of the agents; choose another name".to_owned());
    }
    let member_of = names(entry, "member_of")?;
    if let Some(group) = member_of.iter().find(|it| is_agents(it) || LIKE_SUPERUSERS.contains(&it.as_str())) {
        return Err(format!("would get the rights of {group}; grant those with SQL"));
    }
    let path = |value: &Value| value.as_str().filter(|path| path.starts_with('/')).map(str::to_owned);
    Ok(DeclaredRole {
        login: field(entry, "login", "true or false", as_boolish)?.unwrap_or(true),
        password_file: field(entry, "password_file", "an absolute path", path)?,
        member_of,
    })
}

fn database(name: &str, entry: &Value) -> Result<DeclaredDatabase, String> {
    check_keys(entry, &["owner", "extensions"])?;
    if name == "template0" {
        return Err("must stay as it is; choose another name".to_owned());
    }
    Ok(DeclaredDatabase { owner: field(entry, "owner", "a name", as_name)?, extensions: names(entry, "extensions")? })
}

fn check_keys(value: &Value, known: &[&str]) -> Result<(), String> {
    let problem = match value.as_object().map(|map| map.keys().find(|key| !known.contains(&key.as_str()))) {
        Some(Some(key)) => format!("has the unknown key `{}`", key.escape_debug()),
        None if !value.is_null() => "is not a mapping".to_owned(),
        Some(None) | None => return Ok(()),
    };
    Err(format!("{problem}; its keys are {}", known.join(", ")))
}

fn field<T>(entry: &Value, key: &str, wanted: &str, read: impl Fn(&Value) -> Option<T>) -> Result<Option<T>, String> {
    let value = entry.get(key).filter(|value| !value.is_null());
    value.map(|value| read(value).ok_or_else(|| format!("needs {wanted} as `{key}`"))).transpose()
}

/// A single name counts as a list.
fn names(entry: &Value, key: &str) -> Result<BTreeSet<String>, String> {
    let read = |value: &Value| {
        value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().map(as_name).collect()
    };
    field(entry, key, "a list of names", read).map(Option::unwrap_or_default)
}

fn as_name(value: &Value) -> Option<String> {
    value.as_str().filter(|name| is_name(name)).map(str::to_owned)
}

fn is_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{merge, yaml};

    fn usable() -> Value {
        let text = "roles: {a: {password_file: /a, member_of: pg_monitor}, b: {login: no}}\ndatabases: {c: }";
        yaml::read(text).unwrap()
    }

    #[test]
    fn entries_have_defaults_and_citus_has_none() {
        let roles = json!({
            "a": {"login": true, "password_file": "/a", "member_of": ["pg_monitor"]},
            "b": {"login": false, "password_file": null, "member_of": []},
        });
        let expected = json!({"roles": roles, "databases": {"c": {"owner": null, "extensions": []}}, "refused": {}});
        assert_eq!(json!(read(&usable(), &[])), expected);
        let of_citus = read_with_citus(&usable());
        assert_eq!((of_citus.roles.len(), of_citus.databases.len(), of_citus.refused.len()), (0, 0, 1));
        assert!(read(&Value::Null, &[]).is_empty() && read_with_citus(&Value::Null).is_empty());
        assert!(findings(&read(&json!({"roles": ["a"]}), &[]))[0].message.contains("roles` is not a mapping"));
    }

    #[test]
    fn a_mistake_costs_only_its_entry_and_shows_no_value() {
        for (mistake, said) in [
            ("users: {x: hidden}", "unknown key `users`"),
            ("roles: {x: hidden}", "roles.x` is not a mapping"),
            ("roles: {x: {password: hidden}}", "name a `password_file`"),
            ("roles: {x: {password_file: hidden}}", "an absolute path"),
            ("roles: {x: {superuser: true}}", "unknown key `superuser`"),
            ("roles: {x: {login: hidden}}", "true or false"),
            ("roles: {x: {member_of: [[hidden]]}}", "a list of names"),
            ("roles: {x: {member_of: [rep]}}", "the rights of rep"),
            ("roles: {x: {member_of: [pg_write_server_files]}}", "the rights of pg_write"),
            ("roles: {rep: {}}", "another name"),
            ("roles: {pg_x: {}}", "another name"),
            ("roles: {pgherd_x: {}}", "another name"),
            ("roles: {public: {}}", "another name"),
            ("roles: {'': {}}", "1 to 63 bytes"),
            (&format!("databases: {{{}: {{}}}}", "ä".repeat(32)), "1 to 63 bytes"),
            ("databases: {template0: {}}", "another name"),
            ("databases: {x: {owner: [hidden]}}", "a name as `owner`"),
            ("databases: {x: {extension: [a]}}", "its keys are owner, extensions"),
        ] {
            let mut value = usable();
            merge::patch(value.as_object_mut().unwrap(), yaml::read(mistake).unwrap().as_object().unwrap());
            let declaration = read(&value, &["rep"]);
            let [Finding { message, .. }] = &findings(&declaration)[..] else { panic!("{mistake}: {declaration:?}") };
            assert!(message.contains(said) && !message.contains("hidden"), "{mistake}: {message}");
            assert!(declaration.asks_same_as(&read(&usable(), &[])), "{mistake}");
        }
    }
}
