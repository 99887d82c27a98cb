//! Checks the configured options of `initdb`, `pg_basebackup` and `pg_rewind` long before these programs are needed.

use serde_json::Value;

use pgherd_config::{BootstrapConfig, Finding, PostgresConfig};

use super::{bootstrap, clone};
use crate::data::rewind;
use crate::processes::programs::{ignored_options, options};

/// An error for each option with which no cluster is created, and a warning for each one that is left out.
pub fn findings(bootstrap: Option<&BootstrapConfig>, config: &PostgresConfig) -> Vec<Finding> {
    let initdb = bootstrap.filter(|it| it.method == "initdb").map_or(&Value::Null, |it| &it.initdb);
    let lists: [(&str, &str, &Value, &[&str]); 3] = [
        ("bootstrap.initdb", "initdb", initdb, &bootstrap::INITDB_FORBIDDEN),
        ("postgresql.basebackup", "basebackup", &config.basebackup, &clone::BASEBACKUP_FORBIDDEN),
        ("postgresql.rewind", "pg_rewind", &config.rewind_options, &rewind::FORBIDDEN),
    ];
    let mut findings = Vec::new();
    for (path, tool, configured, forbidden) in lists {
        for why in options(tool, configured, forbidden).1 {
            findings.push(match tool {
                "initdb" => Finding::error(path, format!("{path}: {why}")),
                _ => Finding::warning(path, format!("{path}: {why}; it is left out")),
            });
        }
        let ignored = ignored_options(tool, configured).into_iter();
        findings.extend(ignored.map(|why| Finding::warning(path, format!("{path}: {why}"))));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
    use pgherd_config::LocalConfig;

    #[test]
    fn each_unusable_option_is_reported() {
        let cases = [
            (json!(["verbose", {"label": "a"}]), 0),
            (json!({"verbose": true, "progress": false}), 0),
            (json!({"verbose": null}), 1),
            (json!([{"verbose": true}]), 1),
            (json!([{"label": "a", "waldir": "b"}]), 1),
            (json!(["version"]), 1),
        ];
        for (section, key) in [("bootstrap", "initdb"), ("postgresql", "basebackup"), ("postgresql", "rewind")] {
            for (options, count) in &cases {
                let mut document = json!({
                    "scope": "demo", "name": "a", "restapi": {"listen": "127.0.0.1:1"}, "etcd3": {"host": "a:1"},
                    "bootstrap": {"dcs": {}}, "postgresql": {"listen": "127.0.0.1:2", "data_dir": "/d"},
                });
                document[section][key] = options.clone();
                let (local, _) = LocalConfig::from_document(document.as_object().unwrap().clone()).unwrap();
                let (config, _) = PostgresConfig::build(&local, &Map::new()).unwrap();
                assert_eq!(findings(local.bootstrap.as_ref(), &config).len(), *count, "{key}: {options}");
            }
        }
    }
}
