//! Finds the settings that have no effect because of their name or their place: misspelt ones, misplaced ones, and
//! those that another setting overrules. Wrong values are found where they are read.

pub mod names;

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use pgherd_cluster::slots::PermanentSlot;
use pgherd_cluster::tags::is_truthy;

use super::dcs::DCS_SECTIONS;
use super::difflib::closest;
use super::dynamic::SLOT_KEYS;
use super::finding::Finding;
use super::overlay::{self, EnvVars};
use super::pooler::Pooler;
use super::{by_role, parameters, secret_settings};
use names::{Document, Others};

pub use names::DYNAMIC_SETTINGS;

/// How similar an unknown name must be to a known one, from 0 to 1, to be taken for a misspelt one where other names
/// are allowed.
const MISSPELT: f64 = 0.82;

/// The same for the suggestion in a finding that is made anyway.
const SIMILAR: f64 = 0.6;

/// The same for variables, whose names have long parts in common.
const MISSPELT_VARIABLE: f64 = 0.9;

/// The settings without effect in a member's file, except for those in `bootstrap.dcs`.
pub fn in_file(document: &Map<String, Value>) -> Vec<Finding> {
    let mut found = Vec::new();
    unknown(Document::File, &mut Vec::new(), document, &mut found);
    found.extend(repeated_parameters(document));
    found.extend(overruled(document, "", &Vec::from_iter(DCS_SECTIONS.into_iter().filter(|name| *name != "raft"))));
    for section in ["etcd", "etcd3"] {
        found.extend(overruled(document, section, &["proxy", "url", "hosts", "host"]));
    }
    found.extend(overruled(document, "consul", &["url", "host"]));
    found.extend(overruled(document, "bootstrap", &["post_bootstrap", "post_init"]));
    for (section, name) in [("restapi", "keyfile"), ("restapi", "verify_client"), ("ctl", "keyfile")] {
        let value = |name: &str| document.get(section)?.get(name).filter(|it| is_truthy(it) && *it != "none");
        if value(name).is_some() && value("certfile").is_none() {
            found.push(no_effect(format!("{section}.{name}"), &format!("without `{section}.certfile`")));
        }
    }
    found
}

/// The settings without effect in a dynamic configuration.
pub fn in_dynamic(document: &Map<String, Value>) -> Vec<Finding> {
    let mut found = Vec::new();
    unknown(Document::Dynamic, &mut Vec::new(), document, &mut found);
    found.extend(repeated_parameters(document));
    found.extend(overruled(document, "", &SLOT_KEYS));
    let standby = document.get("standby_cluster").filter(|section| section.is_object() && is_truthy(section));
    if standby.is_some_and(|it| !["host", "port", "restore_command"].iter().any(|name| is_truthy(&it[name]))) {
        found.push(no_effect("standby_cluster".to_owned(), "without `host` or `restore_command`"));
    }
    for key in SLOT_KEYS {
        for (name, slot) in document.get(key).and_then(Value::as_object).into_iter().flatten() {
            let why = match PermanentSlot::read(slot) {
                _ if !PermanentSlot::is_valid_name(name) => "with this name: use up to 63 of a to z, 0 to 9 and _",
                PermanentSlot::Invalid => "without `type: physical`, or `type: logical` with `database` and `plugin`",
                PermanentSlot::Physical | PermanentSlot::Logical { .. } => continue,
            };
            found.push(no_effect(format!("{key}.{name}"), why));
        }
    }
    let is_pooler = |item: &Value| item.as_str().is_some_and(|text| Pooler::parse(text).is_ok());
    let poolers = document.get("poolers").filter(|poolers| is_truthy(poolers));
    if poolers.is_some_and(|poolers| !poolers.as_array().is_some_and(|items| items.iter().all(is_pooler))) {
        let message = "`poolers` is not a list of addresses such as [USER@]HOST[:PORT][/DATABASE]";
        found.push(Finding::warning("poolers", message));
    }
    found
}

/// The variables that look like settings and are not read. Other ones with the prefix may be those of Kubernetes for a
/// service, or of a script.
pub fn in_environment(environment: &EnvVars, has_files: bool) -> Vec<Finding> {
    let is_set = |name: &str| environment.get(name).is_some_and(|value| !value.trim().is_empty());
    let is_replaced = is_set(overlay::WHOLE) && !has_files;
    let read = overlay::variable_names(environment);
    let why = |name: &str| {
        if name == overlay::WHOLE {
            return has_files.then(|| "there is a configuration file".to_owned());
        }
        if read.contains(name) {
            return is_replaced.then(|| format!("{} is the whole configuration", overlay::WHOLE));
        }
        let is_setting = |document| {
            let spelt = |keys: &Vec<&str>| format!("{}{}", overlay::PREFIX, keys.join("_").to_uppercase());
            names::below(document, &[]).iter().any(|keys| spelt(keys) == name)
        };
        if is_setting(Document::File) {
            return Some("this setting can only be in the member's file".to_owned());
        }
        if is_setting(Document::Dynamic) {
            return Some("all members share this setting; set it with `pgherdctl edit-config`".to_owned());
        }
        let meant = closest(name, read.iter().map(String::as_str), MISSPELT_VARIABLE)?;
        Some(format!("did you mean {meant}?"))
    };
    let given = environment.keys().filter(|name| overlay::is_consumed(name) && is_set(name));
    given
        .filter_map(|name| Some(Finding::warning("", format!("the variable {name} is ignored: {}", why(name)?))))
        .collect()
}

fn no_effect(path: String, why: &str) -> Finding {
    let message = format!("`{path}` has no effect {why}");
    Finding::warning(path, message)
}

/// Of these settings of a section, only the first one that is set counts. Returns findings for the others.
fn overruled(document: &Map<String, Value>, section: &str, names: &[&str]) -> Vec<Finding> {
    let map = if section.is_empty() { Some(document) } else { document.get(section).and_then(Value::as_object) };
    let is_set = |name: &&&str| map.and_then(|map| map.get(**name)).is_some_and(is_truthy);
    let mut paths =
        names.iter().filter(is_set).map(|name| format!("{section}.{name}").trim_start_matches('.').to_owned());
    let Some(first) = paths.next() else { return Vec::new() };
    paths.map(|path| no_effect(path, &format!("beside `{first}`"))).collect()
}

/// PostgreSQL ignores the case of a parameter's name. Of several spellings, the last one counts.
fn repeated_parameters(document: &Map<String, Value>) -> Vec<Finding> {
    let of_mapping = |key: String| {
        let parameters = document.get("postgresql").and_then(|section| section.get(&key)?.as_object());
        let mut spellings = BTreeMap::new();
        parameters.into_iter().flat_map(Map::keys).filter_map(move |name| {
            let earlier = spellings.insert(name.to_lowercase(), name)?;
            Some(no_effect(format!("postgresql.{key}.{earlier}"), &format!("beside `{name}`")))
        })
    };
    by_role::with_variants(by_role::PARAMETERS).flat_map(of_mapping).collect()
}

/// Adds findings for the unknown names in a section and below it.
fn unknown<'a>(document: Document, keys: &mut Vec<&'a str>, map: &'a Map<String, Value>, found: &mut Vec<Finding>) {
    let Some((known, others)) = names::known(document, keys) else { return };
    for (name, value) in map.iter().filter(|(_, value)| !value.is_null()) {
        let path = [keys.as_slice(), &[name]].concat().join(".");
        if known.contains(&name.as_str()) {
            keys.push(name);
            value.as_object().into_iter().for_each(|inner| unknown(document, keys, inner, found));
            keys.pop();
        } else if !path.strip_suffix(secret_settings::SUFFIX).is_some_and(secret_settings::has_twin) {
            let stray = Stray { document, section: keys, known: &known, others, name, value };
            found.extend(stray.what_to_say().map(|text| Finding::warning(&path, format!("`{path}` {text}"))));
        }
    }
}

/// A name that its section does not have.
struct Stray<'a> {
    document: Document,
    section: &'a [&'a str],
    known: &'a [&'static str],
    others: Others,
    name: &'a str,
    value: &'a Value,
}

impl Stray<'_> {
    /// The finding, without the setting's name. `None`: the name is allowed.
    fn what_to_say(&self) -> Option<String> {
        const UNKNOWN: &str = "is not a known setting, so it has no effect";
        let meant = |keys: Vec<&str>| format!("{UNKNOWN}; did you mean `{}`?", keys.join("."));
        let similar = |cutoff| {
            let name = closest(&self.name.to_lowercase(), self.known.iter().copied(), cutoff)?;
            Some(meant([self.section, &[name]].concat()))
        };
        let is_allowed = match self.others {
            // A common name in the sections of other tools.
            Others::Anything if self.name == "users" => return None,
            Others::Tags => return similar(MISSPELT),
            Others::Sections if self.value.get("command").is_some() => return None,
            Others::Sections => self.value.is_object() && !self.name.starts_with(by_role::PARAMETERS),
            Others::Anything => true,
            Others::None => false,
        };
        let inside = || self.find(self.document, self.section, if is_allowed { 2 } else { usize::MAX });
        let elsewhere = || self.find(self.document, &[], 1 + usize::from(self.is_general()));
        similar(MISSPELT)
            .or_else(|| self.in_other_document().filter(|_| self.section == ["bootstrap"]))
            .or_else(|| inside().or_else(elsewhere).map(meant))
            .or_else(|| self.in_other_document())
            .or_else(|| self.is_parameter().then(|| meant(vec!["postgresql", "parameters", self.name])))
            .or_else(|| (!is_allowed).then(|| similar(SIMILAR).unwrap_or_else(|| UNKNOWN.to_owned())))
    }

    /// Whether the section is one of those into which settings stray by a wrong indentation.
    fn is_general(&self) -> bool {
        matches!(self.section, [] | ["postgresql" | "bootstrap"])
    }

    /// A setting with this name below a section, with at most so many keys. Where it is in another section, that must
    /// be one whose names are distinctive.
    fn find<'a>(&self, document: Document, section: &[&'a str], max_keys: usize) -> Option<Vec<&'a str>> {
        let is_distinctive =
            |keys: &[&str]| !section.is_empty() || matches!(keys, [_] | ["postgresql" | "tags" | "bootstrap", _]);
        let mut all = names::below(document, section).into_iter();
        all.find(|keys| keys.last() == Some(&self.name) && keys.len() <= max_keys && is_distinctive(keys))
    }

    fn in_other_document(&self) -> Option<String> {
        let (other, text) = match self.document {
            Document::File => (
                Document::Dynamic,
                "has no effect here, because all members share it: set it with `pgherdctl edit-config`, or for a new \
                 cluster in `bootstrap.dcs`",
            ),
            Document::Dynamic => {
                (Document::File, "has no effect here, because it differs between members: write it to their files")
            }
        };
        let in_same_section = || self.find(other, self.section, self.section.len() + 1);
        in_same_section().or_else(|| self.find(other, &[], 1 + usize::from(self.is_general()))).map(|_| text.to_owned())
    }

    fn is_parameter(&self) -> bool {
        let mut names =
            parameters::MAJOR_VERSIONS.flat_map(|major| parameters::known(major * 10_000 + parameters::NEWEST_MINOR));
        self.is_general() && names.any(|name| name.eq_ignore_ascii_case(self.name))
    }
}

#[cfg(test)]
mod tests;
