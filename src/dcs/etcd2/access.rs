//! Connection settings, and the differences when they change while pgherd runs.

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use crate::DcsError;
use crate::changed::{ChangedSetting, FileFingerprints, changed_settings};
use crate::etcd3::{self, Srv};
use crate::hosts_file::with_hosts_file;
use crate::http;
use pgherd_config::{Etcd3Config, Secret};
use pgherd_io::tls;

/// Time limit for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Connection settings, with the HTTP client that uses them.
pub(super) struct Etcd2Access {
    pub(super) config: Etcd3Config,
    /// The configured servers, each as `SCHEME://HOST:PORT`.
    pub(super) urls: Vec<String>,
    /// The domain whose DNS records name the servers, used without configured servers.
    pub(super) srv: Option<Srv>,
    pub(super) tls: ClientConfig,
    pub(super) http: reqwest::Client,
    pub(super) credentials: Option<(String, Secret)>,
    files: FileFingerprints,
}

impl Etcd2Access {
    /// Validates the section and creates the HTTP client.
    pub(super) fn new(config: &Etcd3Config) -> Result<Self, DcsError> {
        let config = &*with_hosts_file(config, "etcd")?;
        if config.hosts.is_empty() && config.srv.is_none() {
            return Err(DcsError::Config(
                "section `etcd` names no server; add `hosts`, for example `hosts: 127.0.0.1:2379`".to_owned(),
            ));
        }
        let credentials = match (&config.username, &config.password) {
            (Some(name), Some(password)) => Some((name.clone(), password.clone())),
            (None, None) => None,
            _ => {
                let text = "section `etcd` needs both `username` and `password`, or neither";
                return Err(DcsError::Config(text.to_owned()));
            }
        };
        // Read before they are used, so that a later change is detected.
        let Etcd3Config { cacert, cert, key, .. } = config;
        let files = FileFingerprints::read([("etcd.cacert", cacert), ("etcd.cert", cert), ("etcd.key", key)]);
        let unusable = |error: &dyn std::error::Error| DcsError::Config(format!("section `etcd`: {error}"));
        tls::install_provider();
        let mut tls = etcd3::read_tls(config).map_err(|error| unusable(&error))?;
        tls.alpn_protocols.clear();
        let http = http::client(tls.clone(), CONNECT_TIMEOUT).map_err(|error| unusable(&error))?;
        let scheme = if config.is_https { "https" } else { "http" };
        let url = |host: &String| match host.contains("://") {
            true => host.trim_end_matches('/').to_owned(),
            false => format!("{scheme}://{host}"),
        };
        let srv = config.srv.clone().filter(|_| config.hosts.is_empty());
        let srv = srv.map(|domain| Srv { domain, suffix: config.srv_suffix.clone(), name_servers: Vec::new() });
        let urls = config.hosts.iter().map(url).collect();
        Ok(Self { config: config.clone(), urls, srv, tls, http, credentials, files })
    }

    /// The TLS settings for servers that DNS names.
    pub(super) fn tls(&self) -> Arc<ClientConfig> {
        Arc::new(self.tls.clone())
    }

    /// Returns the settings that differ in `new`.
    pub(super) fn changes(&self, new: &Self) -> Vec<ChangedSetting> {
        let (a, b) = (&self.config, &new.config);
        let settings = changed_settings([
            ("etcd.hosts", a.hosts != b.hosts),
            ("etcd.srv", a.srv != b.srv),
            ("etcd.srv_suffix", a.srv_suffix != b.srv_suffix),
            ("etcd.use_proxies", a.use_proxies != b.use_proxies),
            ("etcd.protocol", a.is_https != b.is_https),
            ("etcd.username", a.username != b.username),
            ("etcd.password", a.password != b.password),
        ]);
        [settings, self.files.changed(&new.files)].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_configuration_is_named() {
        let hosts = vec!["a:1".to_owned()];
        for (config, word) in [
            (Etcd3Config::default(), "`hosts`"),
            (Etcd3Config { hosts: hosts.clone(), username: Some("u".into()), ..Etcd3Config::default() }, "`password`"),
            (
                Etcd3Config { hosts, cacert: Some("/nowhere/ca.pem".into()), ..Etcd3Config::default() },
                "/nowhere/ca.pem",
            ),
        ] {
            let error = Etcd2Access::new(&config).err().unwrap().to_string();
            assert!(error.contains(word) && error.contains("`etcd`"), "{error}");
        }
    }

    #[test]
    fn the_scheme_of_the_section_is_the_default() {
        let hosts = vec!["a:2379".to_owned(), "http://b:1/".to_owned()];
        let old = Etcd2Access::new(&Etcd3Config { hosts, is_https: true, ..Etcd3Config::default() }).unwrap();
        assert_eq!(old.urls, ["https://a:2379", "http://b:1"]);
        let new = Etcd2Access::new(&Etcd3Config { is_https: false, ..old.config.clone() }).unwrap();
        assert_eq!(old.changes(&new), [ChangedSetting { key: "etcd.protocol", file: None }]);
    }
}
