//! Opens the connection that the configuration describes: one match arm for each kind of DCS.

use std::sync::Arc;

use super::consul::Consul;
use super::etcd2::Etcd2;
use super::etcd3::Etcd3;
use super::keyed::KeyValueDcs;
use super::kubernetes::{self, Kubernetes};
use super::layout::Layout;
use super::zookeeper::ZooKeeper;
use super::{Catalog, ClusterLocation, Dcs, DcsError, HealthCheck, Leadership, Timing};
use pgherd_cluster::MemberName;
use pgherd_config::DcsConfig;
use pgherd_io::tls::TlsError;

/// All traits of a backend. Callers receive only the trait that they need.
pub trait Backend: Leadership + Catalog + HealthCheck {}

impl<T: Leadership + Catalog + HealthCheck> Backend for T {}

/// Opens the connection of a member, with a session. Reads may be served by any server of the store. No request is sent
/// yet.
///
/// # Errors
///
/// [`DcsError::Config`]: the configuration, or a file that it names, is invalid.
pub fn connect_as_member(
    config: &DcsConfig,
    location: &ClusterLocation<'_>,
    name: MemberName,
    timing: Timing,
) -> Result<Arc<dyn Leadership>, DcsError> {
    Ok(open(config, location, Some(name), timing)?)
}

/// Opens the connection of a command, without a session. It reads the state that the majority of the servers has. No
/// request is sent yet.
pub fn connect_as_operator(
    config: &DcsConfig,
    location: &ClusterLocation<'_>,
    timing: Timing,
) -> Result<Arc<dyn Dcs>, DcsError> {
    Ok(open(config, location, None, timing)?)
}

/// Opens the list of all clusters of a namespace. No request is sent yet.
pub fn open_catalog(config: &DcsConfig, namespace: &str, timing: Timing) -> Result<Arc<dyn Catalog>, DcsError> {
    Ok(open(config, &ClusterLocation { namespace, scope: "", citus_group: None }, None, timing)?)
}

/// Opens the store of a cluster for a health check. No request is sent yet.
pub fn open_health_check(
    config: &DcsConfig,
    location: &ClusterLocation<'_>,
    timing: Timing,
) -> Result<Arc<dyn HealthCheck>, DcsError> {
    Ok(open(config, location, None, timing)?)
}

fn open(
    config: &DcsConfig,
    location: &ClusterLocation<'_>,
    me: Option<MemberName>,
    timing: Timing,
) -> Result<Arc<dyn Backend>, DcsError> {
    let layout = Layout::new(location.namespace, location.scope, location.citus_group);
    match config {
        DcsConfig::Etcd(config) => {
            let store = Etcd2::open(config, me.as_ref())?;
            Ok(Arc::new(KeyValueDcs::new(store, layout, me, timing)))
        }
        DcsConfig::Etcd3(config) => Ok(Arc::new(Etcd3::open(config, layout, me, timing)?)),
        DcsConfig::Consul(config) => {
            let store = Consul::open(config, location.scope, layout.read_prefix(), me.as_ref())?;
            Ok(Arc::new(KeyValueDcs::new(store, layout, me, timing)))
        }
        DcsConfig::ZooKeeper(config) => {
            let store = ZooKeeper::open(config, &layout.prefix(), me.as_ref())?;
            Ok(Arc::new(KeyValueDcs::new(store, layout, me, timing)))
        }
        DcsConfig::Kubernetes(config) => Ok(Arc::new(Kubernetes::open(config, location, me, timing)?)),
        DcsConfig::Unsupported(section) => Err(unsupported(section)),
        DcsConfig::Missing => Err(DcsError::Config(
            "the configuration has no section that says where the cluster state is kept; add a section `etcd3`, for \
             example with `hosts: 127.0.0.1:2379`"
                .to_owned(),
        )),
    }
}

fn unsupported(section: &str) -> DcsError {
    let way = match section {
        "raft" => {
            "only members run by Patroni can join its raft, and `pgherdctl dcs migrate` cannot read it; pause the \
             cluster, replace this section by `etcd3` in the configuration of every member, and restart the agents, the \
             primary's first: it writes the keys there"
        }
        _ => "`etcd3`, `etcd`, `consul`, `kubernetes` and `zookeeper` are",
    };
    DcsError::Config(format!("section `{section}` is not supported: {way}"))
}

/// Checks whether this program can use the section. Reads no files and sends no request.
///
/// # Errors
///
/// [`DcsError::Config`]: an agent with this section would not start.
pub fn check_support(config: &DcsConfig) -> Result<(), DcsError> {
    match config {
        DcsConfig::ZooKeeper(config) => ZooKeeper::open(config, "/", None).map(drop),
        DcsConfig::Unsupported(section) => Err(unsupported(section)),
        DcsConfig::Consul(_)
        | DcsConfig::Etcd(_)
        | DcsConfig::Etcd3(_)
        | DcsConfig::Kubernetes(_)
        | DcsConfig::Missing => Ok(()),
    }
}

/// Checks whether the certificates and keys that the configuration names can be read.
///
/// # Errors
///
/// The message names the file and the problem.
pub fn check_tls(config: &DcsConfig) -> Result<(), TlsError> {
    match config {
        DcsConfig::Etcd(config) | DcsConfig::Etcd3(config) => super::etcd3::read_tls(config).map(drop),
        DcsConfig::Consul(config) => super::consul::read_tls(config).map(drop),
        DcsConfig::Kubernetes(config) => kubernetes::check_tls(config),
        DcsConfig::Unsupported(_) | DcsConfig::Missing | DcsConfig::ZooKeeper(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Etcd3Config;

    fn config_error(config: DcsConfig) -> String {
        let location = ClusterLocation { namespace: "service", scope: "demo", citus_group: None };
        match connect_as_operator(&config, &location, Timing::default()).err() {
            Some(DcsError::Config(text)) => text,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn invalid_configuration_is_named() {
        assert!(config_error(DcsConfig::Missing).contains("etcd3"));
        let raft = config_error(DcsConfig::Unsupported("raft"));
        assert!(["`raft`", "`etcd3`", "dcs migrate"].iter().all(|words| raft.contains(words)), "{raft}");
        assert!(config_error(DcsConfig::Etcd3(Etcd3Config::default())).contains("hosts"));
        let hosts = vec!["127.0.0.1:1".to_owned()];
        let half = Etcd3Config { hosts: hosts.clone(), username: Some("root".into()), ..Etcd3Config::default() };
        assert!(config_error(DcsConfig::Etcd3(half)).contains("password"));
        let no_file = Etcd3Config { hosts, cacert: Some("/nowhere/ca.pem".into()), ..Etcd3Config::default() };
        assert!(config_error(DcsConfig::Etcd3(no_file)).contains("/nowhere/ca.pem"));
    }
}
