//! The reference against the code that reads the settings.

use serde_json::{Value, json};

use super::*;
use pgherd_config::dcs::DCS_SECTIONS;
use pgherd_config::ignored::names::{self, Document};
use pgherd_config::{Dynamic, LocalConfig, PostgresConfig, yaml};

/// Settings for which writing the default is not the same as leaving them out.
const MEANINGFUL_WHEN_SET: [&str; 2] = [
    // It keeps a standby from taking over where that is faster than a crash recovery.
    "primary_start_timeout",
    // It makes a standby cluster by itself.
    "standby_cluster.port",
];

fn tables() -> impl Iterator<Item = SettingsTable<'static>> {
    TEXT.split("\n\n").filter_map(SettingsTable::read)
}

/// The path and the default of each setting that the page describes for a document.
fn described(document: Document) -> Vec<(String, &'static str)> {
    let place = match document {
        Document::File => "file",
        Document::Dynamic => "dynamic",
    };
    let mut found = Vec::new();
    for table in tables().filter(|table| [place, "both"].contains(&table.place)) {
        for section in &table.sections {
            found.extend(table.settings.iter().map(|setting| (setting.path(section), setting.default)));
        }
    }
    found
}

/// The value of a default that consists of one text in backticks.
fn literal(default: &str) -> Option<Value> {
    let text = default.strip_prefix('`')?.strip_suffix('`').filter(|text| !text.contains('`'))?;
    Some(yaml::read(&format!("value: {text}")).unwrap()["value"].clone())
}

/// A small file of a member in which the setting is read.
fn member_file(path: &str) -> Value {
    let mut file = json!({
        "scope": "demo", "name": "a", "restapi": {"listen": "127.0.0.1:8008"}, "bootstrap": {},
        "postgresql": {"listen": "127.0.0.1:5432", "data_dir": "/data"},
    });
    let section = path.split('.').next().unwrap();
    if DCS_SECTIONS.contains(&section) {
        file[section] = json!({"hosts": "server"});
    } else if path == "backup.time_limit" {
        let commands = json!({
            "create": "a {data_dir}", "list": "b", "restore": "c {backup} {directory}",
            "archive_push": "d {path}", "archive_get": "e {name} {path}",
        });
        file["backup"] = json!({"engine": "command", "commands": commands});
    } else if section == "citus" {
        file["citus"] = json!({"group": 0, "database": "app"});
    } else if section == "backup" {
        file["backup"] = json!({"engine": "pgbackrest", "repository": "/backups"});
    }
    file
}

/// All that the agent reads from the two documents, without its copies of them. A rejected value also gives the
/// default, so the findings are included.
fn typed(file: &Value, dynamic: &Value) -> String {
    let document = dynamic.as_object().unwrap();
    let (mut local, of_file) = LocalConfig::from_document(file.as_object().unwrap().clone()).unwrap();
    let (mut shared, of_dynamic) = Dynamic::from_document(document);
    let postgresql = PostgresConfig::build(&local, document).unwrap();
    let has_start_timeout = shared.has_start_timeout();
    let tags = std::mem::take(&mut local.tags);
    let switches = [tags.nofailover(), tags.nosync(), tags.noloadbalance(), tags.clonefrom(), tags.nostream()];
    let priorities = [tags.failover_priority(), tags.sync_priority()];
    // The REST server has these two defaults.
    let limits = pgherd_api::ServerLimits::default();
    local.restapi.handshake_timeout.get_or_insert(limits.head);
    local.restapi.request_timeout.get_or_insert(limits.body.time);
    local.document.clear();
    local.bootstrap.as_mut().unwrap().section.clear();
    shared.document.clear();
    format!("{:?}", (local, of_file, shared, of_dynamic, postgresql, has_start_timeout, switches, priorities))
}

#[test]
fn every_row_is_complete() {
    for table in tables() {
        assert!(["file", "dynamic", "both", "keys"].contains(&table.place), "{}", table.place);
        for setting in table.settings {
            let has_four_cells = !setting.effect.replace("\\|", "").contains('|');
            assert!(!setting.kind.is_empty() && setting.effect.ends_with('.') && has_four_cells, "{}", setting.name);
        }
    }
}

#[test]
fn the_described_settings_are_the_known_ones() {
    for document in [Document::File, Document::Dynamic] {
        let known: BTreeSet<String> = names::below(document, &[]).iter().map(|keys| keys.join(".")).collect();
        let mut paths = BTreeSet::new();
        for (path, _) in described(document) {
            // A section needs no row of its own.
            paths.extend(path.match_indices('.').map(|(end, _)| path[..end].to_owned()));
            paths.insert(path);
        }
        let missing: Vec<_> = known.difference(&paths).collect();
        assert!(missing.is_empty(), "{document:?}: describe these in src/generated/settings/page.txt: {missing:?}");
        let unknown: Vec<_> = paths.difference(&known).collect();
        assert!(unknown.is_empty(), "{document:?}: these are described, but are no settings: {unknown:?}");
    }
}

#[test]
fn writing_a_default_changes_nothing() {
    let (mut compared, mut different) = (0, Vec::new());
    for document in [Document::File, Document::Dynamic] {
        for (path, default) in described(document) {
            let Some(value) = literal(default) else { continue };
            let (mut file, mut dynamic) = (member_file(&path), json!({}));
            let without = typed(&file, &dynamic);
            let top = match document {
                Document::File => &mut file,
                Document::Dynamic => &mut dynamic,
            };
            *path.split('.').fold(top, |section, key| &mut section[key]) = value;
            if typed(&file, &dynamic) != without {
                different.push(path);
            }
            compared += 1;
        }
    }
    assert!(compared > 80, "only {compared} defaults were found");
    assert_eq!(different, MEANINGFUL_WHEN_SET);
}

#[test]
fn the_page_names_the_variables_and_the_twins() {
    let page = page();
    // A table for several sections has the variables of the first one. Each DCS accepts those of all others.
    let others = DCS_SECTIONS.into_iter().chain(["replication", "rewind"]);
    let others: Vec<String> = others.map(|section| variable(section) + "_").collect();
    let mut missing = variables();
    missing.retain(|name| !name.ends_with("_FILE") && !others.iter().any(|prefix| name.starts_with(prefix.as_str())));
    missing.retain(|name| !page.contains(&format!("`{name}`")));
    assert!(missing.is_empty(), "{missing:?}");
    assert!(page.contains("From a file: `password_file`. Variable: `PATRONI_ETCD3_PASSWORD`."));
    assert!(page.contains("From a file: `NAME_file`. Variable: `PATRONI_ZOOKEEPER_AUTH_DATA`."));
}
