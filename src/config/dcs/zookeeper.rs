//! The settings of section `zookeeper`, and of `exhibitor`, a service that knows the servers of a ZooKeeper ensemble.

use std::collections::BTreeMap;

use crate::address::{join_host_port, split_host_port, split_list};
use crate::reader::Section;
use crate::secret::Secret;

const PORT: u16 = 2181;
const EXHIBITOR_PORT: u16 = 8181;

/// Section `zookeeper` or `exhibitor`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ZooKeeperConfig {
    /// `host:port` of each server.
    pub hosts: Vec<String>,
    /// Prefix of all paths, from `hosts: a:2181,b:2181/PATH`. Empty, or with a leading slash.
    pub chroot: String,
    /// The service that supplies the list of servers, instead of `hosts`.
    pub exhibitor: Option<ExhibitorConfig>,
    /// Use TLS.
    pub use_ssl: bool,
    /// CA certificate file.
    pub cacert: Option<String>,
    /// Client certificate file.
    pub cert: Option<String>,
    /// Key file of `cert`. `None`: the key is in `cert`.
    pub key: Option<String>,
    /// Password of the key.
    pub key_password: Option<Secret>,
    /// Verify the server's certificate.
    pub verify: bool,
    /// Permissions (`CREATE`, `READ`, …) of each principal on all nodes that the agent creates.
    pub set_acls: BTreeMap<String, Vec<String>>,
    /// Credentials by authentication scheme, for example `digest: user:password`.
    pub auth_data: BTreeMap<String, Secret>,
}

/// Section `exhibitor`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExhibitorConfig {
    /// Hosts of Exhibitor, tried in order.
    pub hosts: Vec<String>,
    /// Port of Exhibitor.
    pub port: u16,
    /// Time between two requests for the list of servers, in seconds.
    pub poll_interval: u64,
}

impl ZooKeeperConfig {
    pub(super) fn read(section: &Section<'_>) -> Self {
        let texts = section.texts("hosts").unwrap_or_default().join(",");
        // The path follows the last host and applies to all.
        let (hosts, chroot) = texts.split_once('/').unwrap_or((&texts, ""));
        let host = |text: &str| {
            let split = split_host_port(text, PORT);
            if split.is_none() {
                section
                    .warn("hosts", format!("{}: '{text}' is not host:port and is ignored", section.path_of("hosts")));
            }
            split.map(|(host, port)| join_host_port(&host, port))
        };
        let chroot = chroot.trim_matches('/');
        Self {
            hosts: split_list(hosts).filter_map(host).collect(),
            chroot: if chroot.is_empty() { String::new() } else { format!("/{chroot}") },
            ..Self::read_access(section)
        }
    }

    pub(super) fn read_exhibitor(section: &Section<'_>) -> Self {
        let hosts = section.addresses("hosts").unwrap_or_default();
        let poll_interval = section.within("poll_interval", 1, i64::MAX).map_or(300, i64::unsigned_abs);
        let port = section.port("port").unwrap_or(EXHIBITOR_PORT);
        Self { exhibitor: Some(ExhibitorConfig { hosts, port, poll_interval }), ..Self::read_access(section) }
    }

    fn read_access(section: &Section<'_>) -> Self {
        let permissions = section.section("set_acls");
        let names = permissions.map().into_iter().flat_map(serde_json::Map::keys);
        Self {
            use_ssl: section.flag("use_ssl", false),
            cacert: section.text("cacert"),
            cert: section.text("cert"),
            key: section.text("key"),
            key_password: section.secret("key_password"),
            verify: section.flag("verify", true),
            set_acls: names.map(|name| (name.clone(), permissions.texts(name).unwrap_or_default())).collect(),
            auth_data: section
                .text_map("auth_data")
                .into_iter()
                .map(|(scheme, text)| (scheme, Secret::new(text)))
                .collect(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::Findings;
    use serde_json::{Value, json};

    fn read(section: Value) -> ZooKeeperConfig {
        let findings = Findings::default();
        let document = json!({"it": section});
        let section = Section::top(document.as_object().unwrap(), &findings).section("it");
        if section.value("port").is_some() {
            ZooKeeperConfig::read_exhibitor(&section)
        } else {
            ZooKeeperConfig::read(&section)
        }
    }

    #[test]
    fn hosts_with_ports_and_a_path() {
        for hosts in [json!("a, b:1/x/y/"), json!(["a", "b:1/x/y"])] {
            let config = read(json!({"hosts": hosts}));
            assert_eq!((config.hosts, config.chroot.as_str()), (vec!["a:2181".to_owned(), "b:1".to_owned()], "/x/y"));
        }
        assert_eq!(read(json!({"hosts": "a:b,c"})).hosts, ["c:2181"]);
    }

    #[test]
    fn permissions_and_credentials() {
        let config =
            read(json!({"hosts": "a", "set_acls": {"CN=a": ["ALL"], "b": "READ"}, "auth_data": {"digest": "u:p"}}));
        assert_eq!(config.set_acls["CN=a"], ["ALL"]);
        assert_eq!(config.set_acls["b"], ["READ"]);
        assert_eq!(config.auth_data["digest"].reveal(), "u:p");
        assert!(!format!("{config:?}").contains("u:p"));
    }

    #[test]
    fn exhibitor_replaces_the_list_of_hosts() {
        let config = read(json!({"hosts": ["a", "b"], "port": 8080}));
        let exhibitor = ExhibitorConfig { hosts: vec!["a".into(), "b".into()], port: 8080, poll_interval: 300 };
        assert_eq!((config.hosts, config.exhibitor), (Vec::new(), Some(exhibitor)));
    }
}
