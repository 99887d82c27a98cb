//! The kind of DCS and how to connect to it.

use super::address::{Url, join_host_port, split_host_port};
use super::reader::Section;
use super::secret::Secret;

mod consul;
mod kubernetes;
mod zookeeper;

pub use consul::{Consistency, ConsulConfig};
pub use kubernetes::{KubernetesConfig, ServicePort};
pub use zookeeper::{ExhibitorConfig, ZooKeeperConfig};

/// The DCS section that is used.
#[derive(Clone, Debug, PartialEq)]
pub enum DcsConfig {
    /// `consul`.
    Consul(Box<ConsulConfig>),
    /// `etcd`, through its v2 API.
    Etcd(Etcd3Config),
    /// `etcd3`, through its v3 API.
    Etcd3(Etcd3Config),
    /// `kubernetes`.
    Kubernetes(Box<KubernetesConfig>),
    /// `zookeeper` or `exhibitor`.
    ZooKeeper(Box<ZooKeeperConfig>),
    /// A section without a backend in this build. Contains its name, for the error message.
    Unsupported(&'static str),
    /// There is no DCS section.
    Missing,
}

/// `etcd3`, or `etcd`, which has the same settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Etcd3Config {
    /// `host:port` of each configured endpoint, in order.
    pub hosts: Vec<String>,
    /// A file with further endpoints, one per line.
    pub hosts_file: Option<String>,
    /// The generation of the servers in that file, once it is read: see [`super::etcd_servers::ServerList`].
    pub generation: u64,
    /// Domain for discovery by DNS SRV records.
    pub srv: Option<String>,
    /// Suffix of the SRV service name.
    pub srv_suffix: Option<String>,
    /// Connect only to `hosts`, not to the members that the servers report.
    pub use_proxies: bool,
    /// Use TLS.
    pub is_https: bool,
    /// User name in etcd.
    pub username: Option<String>,
    /// Password of `username`.
    pub password: Option<Secret>,
    /// CA certificate file.
    pub cacert: Option<String>,
    /// Client certificate file.
    pub cert: Option<String>,
    /// Key file of `cert`. `None`: the key is in `cert`.
    pub key: Option<String>,
}

/// The sections that configure a DCS, in the order in which Patroni searches for them.
pub const DCS_SECTIONS: [&str; 7] = ["consul", "etcd", "etcd3", "exhibitor", "kubernetes", "raft", "zookeeper"];

/// The kinds of DCS that `--dcs-url` may name, with their default ports. A URL without a scheme means the first kind
/// with its port, or else `etcd`.
pub(super) const URL_SCHEMES: [(&str, u16); 5] =
    [("zookeeper", 2181), ("exhibitor", 8181), ("consul", 8500), ("etcd", ETCD_PORT), ("etcd3", ETCD_PORT)];

const ETCD_PORT: u16 = 2379;

/// Whether the setting with these keys, which begin with a DCS section, contains a secret.
pub(super) fn is_secret(keys: &[&str]) -> bool {
    matches!(
        keys,
        ["etcd" | "etcd3", "password"]
            | ["consul", "token"]
            | ["zookeeper" | "exhibitor", "key_password"]
            | ["zookeeper" | "exhibitor", "auth_data", _]
    )
}

impl DcsConfig {
    /// The first supported section of `top`, in the order of [`DCS_SECTIONS`]; else the first unsupported one.
    pub(super) fn read(top: &Section<'_>) -> Self {
        let present = || DCS_SECTIONS.into_iter().filter(|name| top.value(name).is_some());
        let usable = present().find_map(|name| Self::read_one(name, &top.section(name)));
        usable.or_else(|| Some(Self::Unsupported(present().next()?))).unwrap_or(Self::Missing)
    }

    fn read_one(name: &str, section: &Section<'_>) -> Option<Self> {
        match name {
            "consul" => Some(Self::Consul(Box::new(ConsulConfig::read(section)))),
            "etcd" => Some(Self::Etcd(Etcd3Config::read(section))),
            "etcd3" => Some(Self::Etcd3(Etcd3Config::read(section))),
            "exhibitor" => Some(Self::ZooKeeper(Box::new(ZooKeeperConfig::read_exhibitor(section)))),
            "kubernetes" => Some(Self::Kubernetes(Box::new(KubernetesConfig::read(section)))),
            "zookeeper" => Some(Self::ZooKeeper(Box::new(ZooKeeperConfig::read(section)))),
            _ => None,
        }
    }

    /// The name of the section; empty when there is none.
    pub fn section(&self) -> &'static str {
        match self {
            Self::Consul(_) => "consul",
            Self::Etcd(_) => "etcd",
            Self::Etcd3(_) => "etcd3",
            Self::Kubernetes(_) => "kubernetes",
            Self::ZooKeeper(config) if config.exhibitor.is_some() => "exhibitor",
            Self::ZooKeeper(_) => "zookeeper",
            Self::Unsupported(section) => section,
            Self::Missing => "",
        }
    }
}

impl Etcd3Config {
    fn read(section: &Section<'_>) -> Self {
        let mut config = Self {
            hosts_file: section.text("hosts_file"),
            srv: section.text("srv").or_else(|| section.text("discovery_srv")).or_else(|| section.text("srv_domain")),
            srv_suffix: section.text("srv_suffix"),
            use_proxies: section.flag("use_proxies", false),
            is_https: section.word("protocol", &["http", "https"]) == "https",
            username: section.text("username"),
            password: section.secret("password"),
            cacert: section.text("cacert"),
            cert: section.text("cert"),
            key: section.text("key"),
            ..Self::default()
        };
        let default_port = section.port("port").unwrap_or(ETCD_PORT);
        let proxy = section.text("proxy");
        config.use_proxies |= proxy.is_some();
        if let Some(url) = proxy.or_else(|| section.text("url")) {
            config.take_url(&url, section);
        } else if let Some((key, hosts)) = ["hosts", "host"].iter().find_map(|key| Some((key, section.addresses(key)?)))
        {
            config.hosts = hosts.iter().filter_map(|host| endpoint(key, host, default_port, section)).collect();
        }
        config
    }

    /// The endpoints in a file: one `host:port` or URL per line. Other lines, such as comments, are left out.
    pub fn read_hosts(text: &str) -> Vec<String> {
        let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']).map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let host = |line: &str| match line.contains("://") {
            true => Some(line.to_owned()),
            false => split_host_port(line, ETCD_PORT).map(|(host, port)| join_host_port(&host, port)),
        };
        lines.filter_map(host).collect()
    }

    /// Reads servers and credentials from a URL. Without credentials in it, those of the section stay in use; Patroni
    /// drops them.
    fn take_url(&mut self, text: &str, section: &Section<'_>) {
        let Some(url) = Url::parse(text).filter(|url| !url.host.is_empty()) else {
            // The text may contain a password.
            section.warn("url", format!("{} names no server", section.path_of("url")));
            return;
        };
        self.is_https = if url.scheme.is_empty() { self.is_https } else { url.scheme == "https" };
        self.hosts = vec![join_host_port(&url.host, url.port.unwrap_or(ETCD_PORT))];
        if url.username.is_some() {
            self.username = url.username;
            self.password = url.password.map(Secret::new);
        }
    }
}

fn endpoint(key: &str, text: &str, default_port: u16, section: &Section<'_>) -> Option<String> {
    if text.contains("://") {
        // Patroni does not document URLs in `hosts`, but the backend supports them. Split at the colon, this one would
        // become a host named `http`.
        return Some(text.to_owned());
    }
    let split = split_host_port(text, default_port);
    if split.is_none() {
        section.warn(key, format!("{}: '{text}' is not host:port and is ignored", section.path_of(key)));
    }
    split.map(|(host, port)| join_host_port(&host, port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::Findings;
    use serde_json::{Value, json};

    fn read(document: Value) -> DcsConfig {
        let findings = Findings::default();
        DcsConfig::read(&Section::top(document.as_object().unwrap(), &findings))
    }

    fn etcd3(section: Value) -> Etcd3Config {
        match read(json!({"etcd3": section})) {
            DcsConfig::Etcd3(config) => config,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_first_supported_section_is_used() {
        assert_eq!(read(json!({})), DcsConfig::Missing);
        assert_eq!(read(json!({"raft": {}})), DcsConfig::Unsupported("raft"));
        for (document, section) in [
            (json!({"zookeeper": {}, "consul": {}}), "consul"),
            (json!({"raft": {}, "etcd3": {"host": "a"}}), "etcd3"),
            (json!({"etcd3": {"host": "a"}, "etcd": {"host": "a"}}), "etcd"),
            (json!({"zookeeper": {}, "exhibitor": {}, "kubernetes": null}), "exhibitor"),
        ] {
            assert_eq!(read(document).section(), section);
        }
    }

    #[test]
    fn hosts_in_every_spelling() {
        assert_eq!(etcd3(json!({"hosts": "a:1, b"})).hosts, ["a:1", "b:2379"]);
        assert_eq!(etcd3(json!({"hosts": ["a:1", "[::1]:2"]})).hosts, ["a:1", "[::1]:2"]);
        assert_eq!(etcd3(json!({"hosts": ["a", "b"], "port": 7})).hosts, ["a:7", "b:7"]);
        assert_eq!(etcd3(json!({"host": "a"})).hosts, ["a:2379"]);
        assert_eq!(etcd3(json!({"host": "a:b"})).hosts, Vec::<String>::new());
    }

    #[test]
    fn the_password_of_an_invalid_url_is_not_shown() {
        for section in ["etcd", "etcd3", "consul"] {
            let findings = Findings::default();
            let document = json!({section: {"url": "https://root:SECRET@host:port"}});
            DcsConfig::read(&Section::top(document.as_object().unwrap(), &findings));
            let message = &findings.into_vec()[0].message;
            assert!(message.contains("names no server") && !message.contains("SECRET"), "{message}");
        }
    }

    #[test]
    fn urls_contain_scheme_and_credentials() {
        let config = etcd3(json!({"url": "https://u:p@a", "username": "x", "password": "y"}));
        assert_eq!(config.hosts, ["a:2379"]);
        assert!(config.is_https && !config.use_proxies);
        assert_eq!((config.username.as_deref(), config.password), (Some("u"), Some(Secret::new("p"))));
        let config = etcd3(json!({"proxy": "http://a:1", "username": "x", "protocol": "https"}));
        assert!(config.use_proxies && !config.is_https);
        assert_eq!(config.username.as_deref(), Some("x"));
    }
}
