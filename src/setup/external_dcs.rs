//! `pgherd init --dcs`: an existing DCS instead of the cluster's own etcd.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_cluster::citus::COORDINATOR;
use pgherd_config::secret_files::FileSetting;
use pgherd_config::{DcsConfig, LocalConfig, OperatorConfig};
use pgherd_dcs::{self as dcs, ClusterLocation, Dcs, DcsError, Timing};
use pgherd_io::failure::Failure;
use pgherd_io::{files, secret_file};

/// The time limit for the look at the DCS.
const LIMIT: Duration = Duration::from_secs(5);

/// The settings with which members reach this DCS. `source` is a URL, or a file with its section.
pub(super) async fn settings(source: &str, cluster: &str) -> Result<Map<String, Value>, Failure> {
    let config = read(source)?;
    let unreachable = |error| Failure::new("the DCS of --dcs cannot be used").because(error);
    let mut exists = false;
    for citus_group in [None, Some(COORDINATOR)] {
        let dcs = dcs::connect_as_operator(
            &config.dcs,
            &ClusterLocation { citus_group, ..location(&config, cluster) },
            TIMING,
        );
        let view = dcs.map_err(unreachable)?.load().await.map_err(unreachable)?;
        exists |= view.initialize.is_some() || !view.members.is_empty() || !view.workers.is_empty();
    }
    // The new member would become a part of it, with other passwords.
    if exists {
        return Err(Failure::new(format!(
            "the DCS has a cluster {cluster} already; choose another name, or add this host with `pgherd join`. If \
             Patroni runs it, see `pgherdctl migrate check`"
        )));
    }
    let (section, mut document) = (config.dcs.section(), config.document);
    document.retain(|key, _| key == section || key == "namespace");
    Ok(document)
}

const TIMING: Timing = Timing { ttl: LIMIT.saturating_mul(4), loop_wait: LIMIT, retry_timeout: LIMIT };

/// What belongs to the hosts of all groups is among the keys of the first one.
fn location<'a>(config: &'a OperatorConfig, cluster: &'a str) -> ClusterLocation<'a> {
    ClusterLocation {
        namespace: &config.namespace,
        scope: cluster,
        citus_group: config.citus.as_ref().map(|_| COORDINATOR),
    }
}

/// Opens the DCS of this configuration. No request is sent yet.
pub(super) fn connect(config: &OperatorConfig, cluster: &str) -> Result<Arc<dyn Dcs>, DcsError> {
    dcs::connect_as_operator(&config.dcs, &location(config, cluster), TIMING)
}

/// The same for the configuration in a file.
pub(super) fn open(file: &Path, cluster: &str) -> Result<Arc<dyn Dcs>, Failure> {
    connect(&read(&file.to_string_lossy())?, cluster).map_err(unusable)
}

pub(super) fn unusable(error: DcsError) -> Failure {
    Failure::new("the DCS cannot be used").because(error)
}

/// Deletes the key of a member whose agent and server have stopped. Otherwise it would stay for `ttl`.
pub(super) async fn withdraw(file: &Path, local: &LocalConfig) -> Result<(), Failure> {
    let config = read(&file.to_string_lossy())?;
    let dcs = dcs::connect_as_member(&config.dcs, &location(&config, &local.scope), local.name.clone(), TIMING);
    dcs.map_err(unusable)?.withdraw_member().await.map_err(unusable)
}

/// Reads the DCS from a URL or a file.
pub(super) fn read(source: &str) -> Result<OperatorConfig, Failure> {
    let failed = || Failure::new(format!("--dcs {source} cannot be used"));
    let url = Some(source).filter(|text| text.contains("://"));
    let mut texts = Vec::new();
    if url.is_none() {
        let hint = |error| failed().because(format!("{error}; name a file, or a URL such as etcd3://10.0.0.5:2379"));
        let path = std::path::absolute(source).map_err(hint)?;
        texts.push((path.display().to_string(), files::read_small(&path).map_err(hint)?));
    }
    let mut secret = |FileSetting { path, .. }: &FileSetting| {
        secret_file::read(Path::new(path)).map(|secret| Some(secret.text)).map_err(|problem| problem.to_string())
    };
    let (config, _) =
        OperatorConfig::build(&texts, &BTreeMap::new(), url, &mut secret).map_err(|error| failed().because(error))?;
    if matches!(config.dcs, DcsConfig::Missing) {
        return Err(failed().because("it has no section etcd3, etcd, consul or zookeeper"));
    }
    if matches!(config.dcs, DcsConfig::Kubernetes(_)) {
        return Err(failed().because("in Kubernetes, the chart creates clusters"));
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use pgherd_io::failure::chain;

    #[test]
    fn a_url_or_a_file_names_the_dcs() {
        let config = read("consul://10.0.0.5/ours").unwrap();
        assert_eq!(Value::Object(config.document), json!({"consul": {"host": "10.0.0.5:8500"}, "namespace": "/ours"}));
        let dir = tempfile::tempdir().unwrap();
        let from_file = |text: &str| {
            let path = dir.path().join("dcs.yml");
            std::fs::write(&path, text).unwrap();
            read(path.to_str().unwrap()).map(|config| config.document).map_err(|error| chain(&error))
        };
        std::fs::write(dir.path().join("secret"), "s3cret\n").unwrap();
        let found = from_file("etcd3: {host: a, username: u, password_file: secret}").unwrap();
        assert_eq!(found["etcd3"], json!({"host": "a", "username": "u", "password": "s3cret"}));
        assert!(from_file("scope: demo").unwrap_err().contains("it has no section"));
        assert!(from_file("kubernetes: {labels: {a: b}}").unwrap_err().contains("the chart"));
        assert!(chain(&read("10.0.0.5:2379").unwrap_err()).contains("a URL such as etcd3://"));
    }
}
