//! Connection settings, and the differences when they change while pgherd runs.

use std::sync::Arc;

use rustls::ClientConfig;

use super::srv::Srv;
use crate::DcsError;
use crate::changed::{ChangedSetting, FileFingerprints, changed_settings};
use crate::hosts_file::with_hosts_file;
use pgherd_config::{Etcd3Config, Secret};
use pgherd_io::tls;

/// Connection settings.
#[derive(Default)]
pub(super) struct Etcd3Access {
    /// The configured endpoints with their scheme.
    pub(super) urls: Vec<String>,
    /// The domain whose DNS records name the endpoints, used without configured ones.
    pub(super) srv: Option<Srv>,
    /// Whether to request further endpoints from the servers.
    pub(super) is_discovering: bool,
    /// TLS settings for endpoints with `https`.
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// User and password.
    pub(super) credentials: Option<(String, Secret)>,
    /// The configuration that these settings come from.
    pub(super) snapshot: ConfigSnapshot,
}

impl Etcd3Access {
    /// Validates the section.
    pub(super) fn new(config: &Etcd3Config) -> Result<Self, DcsError> {
        let config = &*with_hosts_file(config, "etcd3")?;
        let urls = urls(config)?;
        // Read before they are used, so that a later change is detected.
        let snapshot = ConfigSnapshot::of(config);
        let is_tls = config.is_https || urls.iter().any(|url| url.starts_with("https://")) || config.cacert.is_some();
        let srv = config.srv.clone().filter(|_| config.hosts.is_empty()).map(|domain| Srv {
            domain,
            suffix: config.srv_suffix.clone(),
            name_servers: Vec::new(),
        });
        // Endpoints from DNS may need TLS.
        let is_tls = is_tls || srv.is_some();
        let unusable = |error| DcsError::Config(format!("section `etcd3`: {error}"));
        let tls = if is_tls { Some(Arc::new(read_tls(config).map_err(unusable)?)) } else { None };
        let credentials = match (&config.username, &config.password) {
            (Some(name), Some(password)) => Some((name.clone(), password.clone())),
            (None, None) => None,
            _ => {
                return Err(DcsError::Config(
                    "section `etcd3` needs both `username` and `password`, or neither".to_owned(),
                ));
            }
        };
        Ok(Self { urls, srv, is_discovering: !config.use_proxies, tls, credentials, snapshot })
    }

    /// The endpoints that `hosts_file` names now. There are none without a usable file.
    pub(super) fn listed_urls(&self) -> Vec<String> {
        let Etcd3Config { hosts_file, is_https, .. } = &self.snapshot.config;
        let file = Etcd3Config { hosts_file: hosts_file.clone(), is_https: *is_https, ..Etcd3Config::default() };
        with_hosts_file(&file, "etcd3").and_then(|config| urls(&config)).unwrap_or_default()
    }

    /// Whether the endpoints are proxies.
    pub(super) fn is_proxied(&self) -> bool {
        self.snapshot.config.use_proxies
    }
}

fn urls(config: &Etcd3Config) -> Result<Vec<String>, DcsError> {
    if config.hosts.is_empty() && config.srv.is_none() {
        return Err(DcsError::Config(
            "section `etcd3` names no server; add `hosts`, for example `hosts: 127.0.0.1:2379`".to_owned(),
        ));
    }
    let scheme = if config.is_https { "https" } else { "http" };
    let url = |host: &String| match host.contains("://") {
        true => host.trim_end_matches('/').to_owned(),
        false => format!("{scheme}://{host}"),
    };
    Ok(config.hosts.iter().map(url).collect())
}

/// Reads the certificates and keys that the section names.
pub(crate) fn read_tls(config: &Etcd3Config) -> Result<ClientConfig, tls::TlsError> {
    let trust = config.cacert.as_deref().map_or(tls::Trust::System, tls::Trust::File);
    let identity =
        config.cert.as_deref().map(|cert| tls::Identity { cert, key: config.key.as_deref(), password: None });
    let mut tls = tls::client_config(trust, identity)?;
    // etcd uses HTTP/2 only with clients that request it.
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(tls)
}

/// The section, with fingerprints of the files that it names.
#[derive(Clone, Default, PartialEq)]
pub(super) struct ConfigSnapshot {
    config: Etcd3Config,
    files: FileFingerprints,
}

impl ConfigSnapshot {
    pub(super) fn of(config: &Etcd3Config) -> Self {
        let Etcd3Config { cacert, cert, key, .. } = config;
        let files = FileFingerprints::read([("etcd3.cacert", cacert), ("etcd3.cert", cert), ("etcd3.key", key)]);
        Self { config: config.clone(), files }
    }

    /// Returns the settings that differ in `new`.
    pub(super) fn changes(&self, new: &Self) -> Vec<ChangedSetting> {
        let (a, b) = (&self.config, &new.config);
        let settings = changed_settings([
            ("etcd3.hosts", a.hosts != b.hosts),
            ("etcd3.hosts_file", a.generation != b.generation),
            ("etcd3.srv", a.srv != b.srv),
            ("etcd3.srv_suffix", a.srv_suffix != b.srv_suffix),
            ("etcd3.use_proxies", a.use_proxies != b.use_proxies),
            ("etcd3.protocol", a.is_https != b.is_https),
            ("etcd3.username", a.username != b.username),
            ("etcd3.password", a.password != b.password),
        ]);
        [settings, self.files.changed(&new.files)].concat()
    }

    /// Whether existing connections must be replaced because TLS settings or `use_proxies` have changed.
    pub(super) fn needs_reconnect(&self, new: &Self) -> bool {
        let settings = |snapshot: &Self| (snapshot.config.is_https, snapshot.config.use_proxies);
        settings(self) != settings(new) || self.files != new.files
    }

    /// Whether an operator has given the servers up, and the new ones replace them.
    pub(super) fn is_replaced_by(&self, new: &Self) -> bool {
        new.config.generation > self.config.generation
    }

    /// Whether the servers, or the way to find them, have changed.
    pub(super) fn has_other_servers(&self, new: &Self) -> bool {
        let named = |snapshot: &Self| {
            let Etcd3Config { hosts, srv, srv_suffix, use_proxies, is_https, .. } = snapshot.config.clone();
            (hosts, srv, srv_suffix, use_proxies, is_https)
        };
        named(self) != named(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn keys(found: &[ChangedSetting]) -> Vec<(&str, bool)> {
        found.iter().map(|changes| (changes.key, changes.file.is_some())).collect()
    }

    #[test]
    fn the_scheme_of_the_section_is_the_default() {
        let config = Etcd3Config {
            hosts: vec!["a:2379".into(), "http://b:1/".into()],
            is_https: true,
            ..Etcd3Config::default()
        };
        assert_eq!(urls(&config).unwrap(), ["https://a:2379", "http://b:1"]);
    }

    #[test]
    fn a_changed_hosts_file_is_a_change_of_the_servers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("servers");
        let config = Etcd3Config { hosts_file: Some(path.display().to_string()), ..Etcd3Config::default() };
        fs::write(&path, "a:1").unwrap();
        let before = Etcd3Access::new(&config).unwrap();
        fs::write(&path, "b:1\nhttp://a:1").unwrap();
        let after = Etcd3Access::new(&config).unwrap();
        assert_eq!(after.urls, ["http://b:1", "http://a:1"]);
        assert_eq!(keys(&before.snapshot.changes(&after.snapshot)), [("etcd3.hosts", false)]);
        assert!(!before.snapshot.needs_reconnect(&after.snapshot));
    }

    #[test]
    fn changed_settings_and_replaced_files_are_distinguished() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| Some(dir.path().join(name).display().to_string());
        for name in ["ca", "cert", "other"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        let config = Etcd3Config { cacert: path("ca"), cert: path("cert"), ..Etcd3Config::default() };
        let before = ConfigSnapshot::of(&config);
        assert!(before.changes(&ConfigSnapshot::of(&config)).is_empty());
        fs::write(dir.path().join("cert"), "new").unwrap();
        let after = ConfigSnapshot::of(&config);
        assert_eq!(keys(&before.changes(&after)), [("etcd3.cert", true)]);
        assert!(before.needs_reconnect(&after) && !before.has_other_servers(&after));
        let other = Etcd3Config { cacert: path("other"), username: Some("u".into()), ..config.clone() };
        assert_eq!(
            keys(&after.changes(&ConfigSnapshot::of(&other))),
            [("etcd3.username", false), ("etcd3.cacert", false)]
        );
        let user = Etcd3Config { username: Some("u".into()), ..config.clone() };
        assert!(
            !after.needs_reconnect(&ConfigSnapshot::of(&user)) && !after.has_other_servers(&ConfigSnapshot::of(&user))
        );
        let hosts = Etcd3Config { hosts: vec!["a:1".into()], ..config };
        assert!(after.has_other_servers(&ConfigSnapshot::of(&hosts)));
    }
}
