//! Checks a parameter before any server has seen it.

use serde_json::Value;

use super::{MAJOR_VERSIONS, NEWEST_MINOR, ParameterCheck, check, is_controlled, is_recovery_parameter, known};
use crate::Finding;
use crate::by_role::{PARAMETERS, with_variants};
use crate::difflib::close_match;

/// The problems with all parameters in a member's configuration, except those that the agent controls.
pub fn problems_in_file(document: &Value) -> Vec<Finding> {
    problems_with_server(document, &|_| None)
}

/// Checks the parameters of a file against this host's server. `exists` returns whether the server has a parameter,
/// or `None` if the server does not say.
pub fn problems_with_server(document: &Value, exists: &dyn Fn(&str) -> Option<bool>) -> Vec<Finding> {
    let problem = |name: &str, value: &Value| problem_with(name, value, exists(name));
    let of_section = |section: String| {
        let all = section.split('.').fold(document, |value, key| &value[key]).as_object().into_iter().flatten();
        let free = all.filter(|(name, _)| !is_controlled(name));
        free.filter_map(move |(name, value)| Some(Finding::warning(format!("{section}.{name}"), problem(name, value)?)))
    };
    let sections = |place| with_variants(PARAMETERS).map(move |key| format!("{place}.{key}"));
    ["postgresql", "bootstrap.dcs.postgresql"].into_iter().flat_map(sections).flat_map(of_section).collect()
}

/// The problem with a PostgreSQL parameter; `None` if any supported version accepts it, because the version of the
/// members is not known here.
pub fn problem(name: &str, value: &Value) -> Option<String> {
    problem_with(name, value, None)
}

fn problem_with(name: &str, value: &Value, exists: Option<bool>) -> Option<String> {
    let text = match value {
        Value::Null => return None,
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let results = MAJOR_VERSIONS.rev().map(|major| check(name, &text, major * 10_000 + NEWEST_MINOR));
    let mut warning = None;
    for result in results {
        match result {
            ParameterCheck::Accepted => {
                let lack = || format!("this host's PostgreSQL has no parameter `{name}`, so it is left out here");
                return (exists == Some(false)).then(lack);
            }
            ParameterCheck::Adjusted { warning: text, .. } | ParameterCheck::Removed { warning: text } => {
                warning.get_or_insert(text);
            }
            ParameterCheck::Unknown if is_recovery_parameter(name) => return None,
            ParameterCheck::Unknown => {}
        }
    }
    let newest = MAJOR_VERSIONS.end() * 10_000 + NEWEST_MINOR;
    let unknown = || {
        let names: Vec<String> = known(newest).map(str::to_owned).collect();
        let meant = close_match(name, &names).map(|like| format!("; did you mean `{like}`?")).unwrap_or_default();
        let unless = if exists.is_none() { " unless the members' PostgreSQL has it" } else { "" };
        format!("`postgresql.parameters.{name}` is not a known parameter, so it has no effect{unless}{meant}")
    };
    let has_unit = text.starts_with(|c: char| c.is_ascii_digit()) && text.ends_with(|c: char| c.is_ascii_alphabetic());
    let units = if has_unit { "; PostgreSQL's units are B, kB, MB, GB, TB and us, ms, s, min, h, d" } else { "" };
    warning.map(|warning| warning + units).or_else(|| (exists != Some(true)).then(unknown))
}
