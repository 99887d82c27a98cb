//! Contexts: settings for several clusters or DCSs in one configuration file.
//!
//! ```yaml
//! current-context: test
//! ctl: {insecure: true}        # applies to all contexts
//! contexts:
//!   test: {etcd3: {hosts: "10.0.0.1:2379"}, scope: demo}
//!   live: {etcd3: {hosts: "10.1.0.1:2379"}, namespace: /live/}
//! ```
//!
//! A context contains the same settings as a configuration file. Settings outside of `contexts` apply to all contexts.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use pgherd_config::difflib;
use pgherd_config::{merge, yaml};

use super::GlobalArgs;
use super::error::CtlError;

/// Environment variable with the name of the context; `--context` overrides it.
const VARIABLE: &str = "PGHERDCTL_CONTEXT";

/// Replaces the section `contexts` of each file by the settings of the selected context.
pub(super) fn select(
    files: Vec<(String, String)>,
    global: &GlobalArgs,
    environment: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, CtlError> {
    let requested =
        global.extended.context.as_ref().or_else(|| environment.get(VARIABLE)).filter(|name| !name.is_empty());
    let mut is_found = false;
    let mut selected = Vec::with_capacity(files.len());
    for (name, text) in files {
        // A file that is not a mapping is reported where the configuration is parsed.
        match yaml::read(&text) {
            Ok(Value::Object(document)) if document.contains_key("contexts") => {
                is_found = true;
                let document = merge_context(document, requested, &name)?;
                selected.push((name, yaml::write(&Value::Object(document), false)));
            }
            _ => selected.push((name, text)),
        }
    }
    match requested {
        Some(requested) if !is_found => {
            let read = selected.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
            let read = if read.is_empty() {
                "no configuration file was found".to_owned()
            } else {
                format!("{read} has no contexts")
            };
            Err(CtlError::usage(format!("there is no context {requested}: {read}"))
                .next("put contexts into ~/.config/pgherd/pgherdctl.yaml, or name the file with -c"))
        }
        _ => Ok(selected),
    }
}

/// The names of all contexts in the files.
pub(super) fn names(files: &[(String, String)]) -> Vec<String> {
    let contexts = |(_, text): &(String, String)| match yaml::read(text).ok()?.get("contexts")? {
        Value::Object(contexts) => Some(contexts.keys().cloned().collect::<Vec<_>>()),
        _ => None,
    };
    files.iter().filter_map(contexts).flatten().collect()
}

/// Merges the selected context into the other settings of the document.
fn merge_context(
    mut document: Map<String, Value>,
    requested: Option<&String>,
    file: &str,
) -> Result<Map<String, Value>, CtlError> {
    let contexts = match document.shift_remove("contexts") {
        Some(Value::Object(contexts)) => contexts,
        _ => return Err(CtlError::usage(format!("`contexts` in {file} is not a mapping of names to contexts"))),
    };
    let current = document.shift_remove("current-context");
    let names: Vec<String> = contexts.keys().cloned().collect();
    let listed = names.join(", ");
    let only = if let [only] = names.as_slice() { Some(only.as_str()) } else { None };
    let name =
        requested.map(String::as_str).or(current.as_ref().and_then(Value::as_str)).or(only).ok_or_else(|| {
            let error = CtlError::usage(format!("{file} has several contexts and none is the current one"));
            error.next(format!("choose one with --context, or set `current-context`: {listed}"))
        })?;
    match contexts.get(name) {
        Some(Value::Object(context)) => {
            merge::patch(&mut document, context);
            Ok(document)
        }
        Some(_) => Err(CtlError::usage(format!("context {name} in {file} is not a mapping"))),
        None => {
            let meant = difflib::did_you_mean(name, &names).map(|meant| format!("{meant} ")).unwrap_or_default();
            Err(CtlError::usage(format!("there is no context {name} in {file}"))
                .next(format!("{meant}contexts are: {listed}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::extended_args::ExtendedArgs;

    const FILE: &str =
        "namespace: /all/\ncontexts:\n  test: {scope: demo, ctl: {insecure: true}}\n  live: {namespace: /live/}\n";

    fn selected(text: &str, context: Option<&str>) -> Result<String, String> {
        let extended = ExtendedArgs { context: context.map(str::to_owned), ..ExtendedArgs::default() };
        let global = GlobalArgs { extended, ..GlobalArgs::default() };
        let files = vec![("f.yaml".to_owned(), text.to_owned())];
        let selected = select(files, &global, &BTreeMap::new());
        selected
            .map(|files| files[0].1.clone())
            .map_err(|error| format!("{error}: {}", error.hint.as_deref().unwrap_or_default()))
    }

    #[test]
    fn settings_outside_of_the_contexts_apply_to_all() {
        let test = selected(FILE, Some("test")).unwrap();
        assert_eq!(
            yaml::read(&test).unwrap(),
            serde_json::json!({"namespace": "/all/", "scope": "demo", "ctl": {"insecure": true}})
        );
        assert!(selected(FILE, Some("live")).unwrap().contains("/live/"));
        let current = format!("current-context: live\n{FILE}");
        assert!(
            selected(&current, None).unwrap().contains("/live/")
                && !selected(&current, None).unwrap().contains("current")
        );
        assert!(selected("contexts: {one: {scope: x}}", None).unwrap().contains("scope: x"));
        assert_eq!(selected("scope: x", None).unwrap(), "scope: x");
    }

    #[test]
    fn an_unknown_or_ambiguous_context_is_an_error() {
        assert!(selected(FILE, None).unwrap_err().contains("choose one with --context"));
        assert!(selected(FILE, Some("tset")).unwrap_err().contains("did you mean test?"));
        assert!(selected("scope: x", Some("test")).unwrap_err().contains("f.yaml has no contexts"));
        assert!(selected("contexts: [a]", None).unwrap_err().contains("not a mapping"));
        assert!(selected("contexts: {a: 5}", None).unwrap_err().contains("not a mapping"));
    }
}
