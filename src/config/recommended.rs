//! Settings that generated configurations have and that an operator's file may lack. Such a file is valid, but the
//! cluster survives less.

use serde_json::Value;

use super::address::split_host_port;
use super::dynamic::Dynamic;
use super::finding::Finding;
use super::local::{GuardMode, LocalConfig};
use super::postgresql::PostgresConfig;

/// Reports each setting that is weaker than in a generated configuration, with the consequence and the better value.
/// `dynamic` is the configuration that this member gives to a new cluster.
pub fn weaknesses(local: &LocalConfig, postgres: &PostgresConfig, dynamic: &Dynamic) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |path: &str, text: &str| found.push(Finding::warning(path, format!("{path}: {text}")));
    if let Some(bootstrap) = &local.bootstrap {
        if !dynamic.failsafe_mode {
            add(
                "bootstrap.dcs.failsafe_mode",
                "if the DCS fails, the primary stops; set it to true, and it continues while all members agree",
            );
        }
        if !dynamic.use_slots {
            add(
                "bootstrap.dcs.postgresql.use_slots",
                "the primary may remove WAL that a standby still needs; set it to true",
            );
        }
        if !postgres.use_pg_rewind {
            add(
                "bootstrap.dcs.postgresql.use_pg_rewind",
                "a former primary with rows of its own needs a new copy of all data; set it to true",
            );
        }
        if bootstrap.method == "initdb" && !has_checksums(&bootstrap.initdb) {
            add("bootstrap.initdb", "PostgreSQL before 18 does not detect damaged pages; add `data-checksums`");
        }
    }
    let is_local =
        |host: &str| host == "localhost" || host.parse::<core::net::IpAddr>().is_ok_and(|it| it.is_loopback());
    let published = split_host_port(&postgres.connect_address, 0).filter(|(host, _)| !is_local(host));
    if published.is_some() && postgres.listen_addresses.split(',').all(is_local) {
        add(
            "postgresql.listen",
            "only this host reaches the server, so nobody could use it as the leader; add its connect_address",
        );
    }
    if local.watchdog.guard == GuardMode::Off {
        add("watchdog.guard", "a primary whose agent is suspended continues beside the next one; set it to on");
    }
    found
}

fn has_checksums(options: &Value) -> bool {
    let is_on = |name: &str| name == "data-checksums" || name == "k";
    match options {
        Value::Array(options) => {
            options.iter().any(|option| option.as_str().is_some_and(is_on) || has_checksums(option))
        }
        Value::Object(options) => options.iter().any(|(name, value)| is_on(name) && *value != Value::Bool(false)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const STRONG: &str = "
scope: demo
name: n1
restapi: {listen: '127.0.0.1:8008'}
bootstrap:
  dcs: {failsafe_mode: true, postgresql: {use_pg_rewind: true}}
  initdb: [{encoding: UTF8}, data-checksums]
postgresql:
  listen: 127.0.0.1:5432
  data_dir: /data
";

    fn found(text: &str) -> Vec<String> {
        let (local, _) = LocalConfig::build(&[("n.yml".to_owned(), text.to_owned())], &BTreeMap::new()).unwrap();
        let document = local.bootstrap.as_ref().map(|bootstrap| bootstrap.dcs.clone()).unwrap_or_default();
        let (postgres, _) = PostgresConfig::build(&local, &document).unwrap();
        weaknesses(&local, &postgres, &Dynamic::from_document(&document).0)
            .into_iter()
            .map(|found| found.path)
            .collect()
    }

    #[test]
    fn each_weakness_is_reported_by_its_setting() {
        assert_eq!(found(STRONG), Vec::<String>::new());
        for (strong, weak, path) in [
            ("failsafe_mode: true", "failsafe_mode: false", "bootstrap.dcs.failsafe_mode"),
            ("use_pg_rewind: true", "use_pg_rewind: false", "bootstrap.dcs.postgresql.use_pg_rewind"),
            ("use_pg_rewind: true", "use_pg_rewind: true, use_slots: false", "bootstrap.dcs.postgresql.use_slots"),
            (", data-checksums", "", "bootstrap.initdb"),
            ("postgresql:\n", "watchdog: {guard: off}\npostgresql:\n", "watchdog.guard"),
        ] {
            assert_eq!(found(&STRONG.replace(strong, weak)), [path]);
        }
        let joins = STRONG.replace("bootstrap:", "other:");
        assert_eq!(found(&joins), Vec::<String>::new(), "a member that creates no cluster only joins one");
    }
}
