//! On the host of a member, `query` and `psql` log in with the superuser of its configuration.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{Context, CtlError, settings};

/// The settings of the superuser, and libpq's variables for them.
const VARIABLES: [(&str, &str); 9] = [
    ("password", "PGPASSWORD"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("channel_binding", "PGCHANNELBINDING"),
];

/// The file with the CA certificate of the PostgreSQL servers. Only a member's configuration names it; with another
/// one, the result is `assumed`.
pub(crate) fn server_authority(context: &Context<'_>, assumed: Option<&str>) -> Result<Option<String>, CtlError> {
    let superuser = settings::superuser(context.ui, &context.global, context.environment)?;
    let assumed = assumed.filter(|_| superuser.is_empty());
    Ok(superuser.get("sslrootcert").and_then(Value::as_str).or(assumed).map(str::to_owned))
}

/// The environment with which libpq logs in as that superuser. Variables that are set stay. `user`: of the command
/// line. `None`: the configuration has no superuser, or the operator has named another user.
pub(crate) fn member_login(
    context: &Context<'_>,
    user: Option<&str>,
) -> Result<Option<BTreeMap<String, String>>, CtlError> {
    let mut environment = context.postgres_environment();
    environment.retain(|name, value| !name.starts_with("PG") || !value.is_empty());
    if environment.contains_key("PGSERVICE") {
        return Ok(None);
    }
    let superuser = settings::superuser(context.ui, &context.global, context.environment)?;
    let text = |key: &str| match superuser.get(key)? {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_) => None,
    };
    let name = text("username").unwrap_or_else(|| "postgres".to_owned());
    let named = user.or(environment.get("PGUSER").map(String::as_str));
    if superuser.is_empty() || named.is_some_and(|named| named != name) {
        return Ok(None);
    }
    let settings = VARIABLES.into_iter().filter_map(|(key, variable)| Some((variable.to_owned(), text(key)?)));
    let mut login: BTreeMap<String, String> = settings.collect();
    login.insert("PGDATABASE".to_owned(), "postgres".to_owned());
    login.extend(environment);
    login.insert("PGUSER".to_owned(), name);
    // The address comes from the DCS. A user who can write to the DCS must not receive the password.
    if !login.get("PGSSLMODE").is_some_and(|mode| mode.starts_with("verify-")) {
        login.entry("PGREQUIREAUTH".to_owned()).or_insert_with(|| "!password".to_owned());
    }
    Ok(Some(login))
}
