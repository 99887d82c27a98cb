//! Generated configuration files: known values are filled in, the others are marked with `#FIXME`. The layout is that
//! of Patroni's `--generate-config`, so that tools that process its output work with ours, and so are the values,
//! except for those that `REASONS` explains: a new cluster should begin with everything that keeps its data safe.

use serde_json::{Map, Value, json};

use super::dcs::DCS_SECTIONS;
use super::parameters::CONTROLLED;
use super::{merge, secret_settings, yaml};

/// Marks a value that the operator has to fill in.
pub const FILL_IN: &str = "#FIXME";

/// Top-level sections before those of the DCS, in order.
const BEFORE: [&str; 8] = ["scope", "namespace", "name", "site", "log", "restapi", "ctl", "citus"];
/// Top-level sections after `bootstrap`, in order.
const AFTER: [&str; 3] = ["postgresql", "watchdog", "tags"];

const ABOUT_BOOTSTRAP: &str = "
# Read only when this member creates the cluster. Once there is one, changes below `bootstrap` have no effect.
bootstrap:";
const ABOUT_DCS: &str =
    "  # Becomes the configuration of the whole cluster, kept in the DCS under /<namespace>/<scope>/config.
  # Later changes are made there, with `pgherdctl edit-config`, and reach every member.
  dcs:";

/// The setting whose comment says how to keep passwords out of the file.
const ABOUT_PASSWORDS: &str = "postgresql.authentication";

/// Comments above settings that an operator should know before changing them.
pub(super) const REASONS: [(&str, &str); 8] = [
    (
        "restapi.authentication",
        "Commands need this login. Without it, everyone who reaches the port can stop the server.",
    ),
    (
        "bootstrap.dcs.ttl",
        "Without fast failover, a lost host is replaced after this time. If lower, a short DCS outage could stop writes.",
    ),
    ("bootstrap.dcs.failsafe_mode", "If the DCS fails, the primary continues as long as all other members agree."),
    (
        "bootstrap.dcs.synchronous_mode",
        "With `quorum`, commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.",
    ),
    ("bootstrap.dcs.postgresql.use_slots", "The primary keeps the WAL that an absent standby needs."),
    ("bootstrap.dcs.postgresql.use_pg_rewind", "A former primary follows the new one without a new copy of all data."),
    ("bootstrap.initdb", "With checksums, PostgreSQL reports damaged pages instead of returning them."),
    (ABOUT_PASSWORDS, "With `password_file: PATH` instead of `password`, this file contains no secrets."),
];

/// The name of this host, and the address at which others can reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Host name.
    pub name: String,
    /// IP address.
    pub address: String,
}

impl Host {
    /// Marks both values with [`FILL_IN`].
    pub fn unknown() -> Self {
        Self { name: FILL_IN.to_owned(), address: FILL_IN.to_owned() }
    }
}

/// `ttl`, `loop_wait` and `retry_timeout` of a new cluster in seconds, for the DCS of this document.
///
/// `ttl` is the lowest value with which a short outage of the DCS does not stop the primary: after `retry_timeout`, in
/// which the lease could not be renewed, the members still have time to agree in failsafe mode. While Patroni runs a
/// member, all members use 20 seconds or more.
pub(super) fn timing(document: &Map<String, Value>) -> [u64; 3] {
    match DCS_SECTIONS.into_iter().find(|section| document.contains_key(*section)) {
        // By default, Consul keeps the key of a dead leader for at least 20 seconds.
        Some("consul") => [20, 5, 5],
        // Kubernetes uses the same time for its own controllers. A lower value causes more writes to the API server.
        Some("kubernetes") => [15, 3, 6],
        // When the leader of etcd or ZooKeeper dies, the election of the next one takes up to 3 seconds.
        _ => [10, 2, 4],
    }
}

/// The dynamic configuration of every new cluster with the DCS of this document, without PostgreSQL's settings.
pub(super) fn dynamic_settings(document: &Map<String, Value>) -> Map<String, Value> {
    let [ttl, loop_wait, retry_timeout] = timing(document).map(Value::from);
    let settings = [("ttl", ttl), ("loop_wait", loop_wait), ("retry_timeout", retry_timeout)];
    let settings = settings.into_iter().chain([("failsafe_mode", true.into())]);
    settings.map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Lets a new cluster begin in quorum mode, and so with fast failover, unless the document names a mode. A translation
/// of existing settings, of a running server or of Spilo, keeps its kind of replication.
pub(super) fn wait_for_a_standby(document: &mut Map<String, Value>) {
    map_at(document, &["bootstrap", "dcs"]).entry("synchronous_mode").or_insert_with(|| "quorum".into());
}

/// The base of every generated configuration, merged with the settings from environment variables.
pub fn template(host: &Host, variables: &Map<String, Value>) -> Map<String, Value> {
    let address = |port: u16| format!("{}:{port}", host.address);
    let Value::Object(mut document) = json!({
        "scope": FILL_IN,
        "name": host.name,
        "restapi": {
            "connect_address": address(8008),
            "listen": address(8008),
            "authentication": {"username": "operator", "password": FILL_IN},
        },
        "log": {
            "type": "plain",
            "level": "INFO",
            "traceback_level": "ERROR",
            "format": "%(asctime)s %(levelname)s: %(message)s",
            "max_queue_size": 1000,
        },
        "postgresql": {
            "data_dir": FILL_IN,
            "connect_address": address(5432),
            "listen": address(5432),
            "bin_dir": "",
            "authentication": {
                "superuser": {"username": "postgres", "password": FILL_IN},
                "replication": {"username": "replicator", "password": FILL_IN},
            },
        },
        "tags": {
            "failover_priority": 1,
            "sync_priority": 1,
            "noloadbalance": false,
            "clonefrom": true,
            "nosync": false,
            "nostream": false,
        },
        "bootstrap": {
            "dcs": dynamic_settings(variables),
        },
    }) else {
        return Map::new();
    };
    let postgres = json!({"use_slots": true, "parameters": shared_parameters()});
    map_at(&mut document, &["bootstrap", "dcs"]).insert("postgresql".to_owned(), postgres);
    secret_settings::drop_replaced(&mut document, variables);
    merge::patch(&mut document, variables);
    document
}

/// The controlled parameters with their defaults, without `wal_keep_*`, which depends on the version of the server.
fn shared_parameters() -> Map<String, Value> {
    let known = CONTROLLED.iter().filter(|parameter| !parameter.name.starts_with("wal_keep_"));
    let pair = |name: &str, default: &str| {
        let value = default.parse::<i64>().map_or_else(|_| Value::from(default), Value::from);
        (name.to_owned(), value)
    };
    known.filter_map(|parameter| Some(pair(parameter.name, parameter.default?))).collect()
}

/// Completes the template for a server of this version (`server_version_num`).
pub fn complete_sample(document: &mut Map<String, Value>, version: u32) {
    let method = if version >= 100_000 { "scram-sha-256" } else { "md5" };
    let wal_keep = if version < 130_000 { ("wal_keep_segments", json!(8)) } else { ("wal_keep_size", json!("128MB")) };
    let parameters = map_at(document, &["bootstrap", "dcs", "postgresql", "parameters"]);
    parameters.insert(wal_keep.0.to_owned(), wal_keep.1);
    let wal_level = if version < 90_600 { "hot_standby" } else { "replica" };
    parameters.insert("wal_level".to_owned(), json!(wal_level));
    let hints = parameters.get("wal_log_hints").is_some_and(|value| value == "on");
    map_at(document, &["bootstrap", "dcs", "postgresql"]).insert("use_pg_rewind".to_owned(), json!(hints));

    map_at(document, &["bootstrap"]).insert("initdb".to_owned(), json!(["data-checksums", {"encoding": "UTF8"}]));
    allow_usual_locks(document, version);
    protect_consumers(document, version);
    wait_for_a_standby(document);

    let section = map_at(document, &["postgresql"]);
    let user = section.get("authentication").and_then(|users| users.get("replication")?.get("username"));
    let user = user.and_then(Value::as_str).unwrap_or("replicator").to_owned();
    section.insert("parameters".to_owned(), json!({"password_encryption": method}));
    let lines = [format!("host all all all {method}"), format!("host replication {user} all {method}")];
    section.insert("pg_hba".to_owned(), json!(lines));
    if version >= 110_000 {
        let user = map_at(document, &["postgresql", "authentication", "rewind"]);
        user.entry("username").or_insert_with(|| json!("rewind_user"));
        if !user.contains_key("password_file") {
            user.entry("password").or_insert_with(|| json!(FILL_IN));
        }
    }
}

/// Lets a new cluster hold as many locks as with earlier versions. From 19 on, the lock table has half the room for
/// the same `max_locks_per_transaction`, and PostgreSQL's own default is 128. Without this setting, the agents use 64,
/// as Patroni does: a standby must not have less than its primary.
pub fn allow_usual_locks(document: &mut Map<String, Value>, version: u32) {
    if version >= 190_000 {
        let parameters = map_at(document, &["bootstrap", "dcs", "postgresql", "parameters"]);
        parameters.insert("max_locks_per_transaction".to_owned(), json!(128));
    }
}

/// From PostgreSQL 17 on, lets the logical slots with the option `failover` survive one: standbys copy them, and their
/// consumers get only what the standbys have.
pub fn protect_consumers(document: &mut Map<String, Value>, version: u32) {
    if version >= 170_000 {
        let dynamic = map_at(document, &["bootstrap", "dcs"]);
        dynamic.insert("manage_synchronized_standby_slots".to_owned(), true.into());
        let needed = [("wal_level", "logical"), ("sync_replication_slots", "on"), ("hot_standby_feedback", "on")];
        map_at(dynamic, &["postgresql", "parameters"]).extend(needed.map(|(name, it)| (name.to_owned(), it.into())));
    }
}

/// The mapping at `path`. Creates missing mappings, and replaces other values on the way.
pub fn map_at<'a>(document: &'a mut Map<String, Value>, path: &[&str]) -> &'a mut Map<String, Value> {
    let mut map = document;
    for step in path {
        let entry = map.entry(*step).or_insert_with(|| json!({}));
        if !entry.is_object() {
            *entry = json!({});
        }
        map = entry.as_object_mut().expect("made a mapping just now");
    }
    map
}

/// The document as YAML: sections in a fixed order with a blank line before each, sorted keys, comments, and no final
/// newline.
pub fn layout(document: &Map<String, Value>) -> String {
    let mut blocks = Vec::new();
    let add = |blocks: &mut Vec<String>, names: &[&str]| {
        for name in names {
            let Some(value) = document.get(*name) else { continue };
            if value.is_object() {
                blocks.push(String::new());
            }
            blocks.push(block(name, value, ""));
        }
    };
    add(&mut blocks, &BEFORE);
    add(&mut blocks, &DCS_SECTIONS);
    if let Some(bootstrap) = document.get("bootstrap") {
        blocks.push(ABOUT_BOOTSTRAP.to_owned());
        if let Some(Value::Object(dcs)) = bootstrap.get("dcs") {
            blocks.push(ABOUT_DCS.to_owned());
            let first = ["loop_wait", "retry_timeout", "ttl"];
            let timing = first.into_iter().filter_map(|name| Some((name, dcs.get(name)?)));
            let others =
                dcs.iter().map(|(name, value)| (name.as_str(), value)).filter(|(name, _)| !first.contains(name));
            blocks.extend(timing.chain(others).map(|(name, value)| block(name, value, "    ")));
        }
        let others = bootstrap.as_object().into_iter().flatten().filter(|(name, _)| *name != "dcs");
        blocks.extend(others.map(|(name, value)| block(name, value, "  ")));
    }
    add(&mut blocks, &AFTER);
    let placed = [&BEFORE[..], &DCS_SECTIONS, &["bootstrap"], &AFTER].concat();
    add(&mut blocks, &document.keys().map(String::as_str).filter(|name| !placed.contains(name)).collect::<Vec<_>>());
    let mut reasons = REASONS.to_vec();
    if !secret_settings::has_secret(document) {
        reasons.retain(|(setting, _)| *setting != ABOUT_PASSWORDS);
    }
    with_reasons(&blocks.join("\n"), &reasons)
}

/// Inserts a comment above each setting in `reasons`, which are pairs of setting and comment.
pub(super) fn with_reasons(text: &str, reasons: &[(&str, &str)]) -> String {
    let mut lines = Vec::new();
    // Indentation and key of each mapping that contains the line.
    let mut keys: Vec<(usize, &str)> = Vec::new();
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        if let Some((key, _)) = line.trim_start().split_once(':').filter(|(key, _)| !key.starts_with(['#', '-'])) {
            keys.retain(|(outer, _)| *outer < indent);
            keys.push((indent, key));
            let path: Vec<&str> = keys.iter().map(|(_, key)| *key).collect();
            let reason = reasons.iter().find(|(setting, _)| *setting == path.join("."));
            lines.extend(reason.map(|(_, reason)| format!("{}# {reason}", " ".repeat(indent))));
        }
        lines.push(line.to_owned());
    }
    lines.join("\n")
}

fn block(name: &str, value: &Value, indent: &str) -> String {
    let text = yaml::write(&json!({name: value}), true);
    let lines: Vec<String> = text.trim_end().lines().map(|line| format!("{indent}{line}")).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recommended::weaknesses;
    use crate::{Dynamic, LocalConfig, PostgresConfig};

    fn sample(version: u32) -> Map<String, Value> {
        let host = Host { name: "db1".into(), address: "10.0.0.1".into() };
        let Value::Object(variables) = json!({"etcd3": {"host": "e:2379"}, "scope": "demo"}) else { panic!("a map") };
        let mut document = template(&host, &variables);
        complete_sample(&mut document, version);
        document
    }

    #[test]
    fn generated_text_reads_back() {
        let document = sample(150_000);
        let text = layout(&document);
        assert_eq!(yaml::read(&text).unwrap(), Value::Object(document));
        assert!(text.starts_with("scope: demo\nname: db1\n\nlog:\n  format: "), "{text}");
        assert!(text.contains("\n\netcd3:\n  host: e:2379\n\n# Read only when"), "{text}");
        assert!(text.contains("  dcs:\n    loop_wait: 2\n    retry_timeout: 4\n    # Without"), "{text}");
        for (setting, reason) in REASONS {
            let line = text.lines().skip_while(|line| line.trim_start() != format!("# {reason}")).nth(1);
            let key = setting.rsplit('.').next().unwrap();
            assert!(line.is_some_and(|line| line.trim_start().starts_with(&format!("{key}:"))), "{setting}: {text}");
        }
        assert!(text.ends_with("nosync: false\n  sync_priority: 1"), "{text}");
    }

    #[test]
    fn no_setting_is_left_out() {
        let mut document = sample(150_000);
        map_at(&mut document, &["bootstrap"]).insert("post_bootstrap".to_owned(), json!("/bin/setup"));
        assert_eq!(yaml::read(&layout(&document)).unwrap(), Value::Object(document));
    }

    #[test]
    fn a_sample_has_no_weakness() {
        let mut document = sample(150_000);
        let host = json!({"data_dir": "/data"});
        merge::patch(map_at(&mut document, &["postgresql"]), host.as_object().unwrap());
        let (local, findings) = LocalConfig::from_document(document).unwrap();
        assert_eq!(findings, []);
        let dynamic = &local.bootstrap.as_ref().unwrap().dcs;
        let (postgres, findings) = PostgresConfig::build(&local, dynamic).unwrap();
        assert_eq!(findings, []);
        let (settings, findings) = Dynamic::from_document(dynamic);
        assert_eq!((findings, weaknesses(&local, &postgres, &settings)), (vec![], vec![]));
        assert!(settings.is_synchronous() && settings.wants_witnesses());
    }

    /// After a failed renewal, failsafe mode has a sixth of `ttl` until the deadline stops the server. That is another
    /// sixth of `ttl` before the end of the lease.
    #[test]
    fn a_short_outage_of_any_dcs_ends_no_lease() {
        for section in DCS_SECTIONS {
            let [ttl, loop_wait, retry_timeout] = timing(&Map::from_iter([(section.to_owned(), json!({}))]));
            let document = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
            assert_eq!(Dynamic::from_document(document.as_object().unwrap()).1, [], "{section}");
            assert!(loop_wait + retry_timeout <= ttl - ttl.div_ceil(3), "{section}");
        }
    }

    #[test]
    fn settings_depend_on_the_server_version() {
        let new = layout(&sample(150_000));
        assert!(new.contains("wal_keep_size: 128MB") && new.contains("scram-sha-256") && new.contains("rewind_user"));
        let old = layout(&sample(90_600));
        assert!(old.contains("wal_keep_segments: 8") && old.contains(" md5") && !old.contains("rewind_user"));
        let locks = |version| layout(&sample(version)).contains("max_locks_per_transaction: 128");
        assert_eq!([locks(180_000), locks(190_000)], [false, true]);
    }
}
