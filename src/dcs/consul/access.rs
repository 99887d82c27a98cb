//! Connection settings for the Consul agent, and the differences when they change while pgherd runs.

use std::time::Duration;

use reqwest::{Method, RequestBuilder, Url};
use rustls::ClientConfig;

use crate::DcsError;
use crate::changed::{ChangedSetting, FileFingerprints, changed_settings};
use crate::http;
use pgherd_config::ConsulConfig;
use pgherd_io::tls::{self, Identity, TlsError, Trust};

/// Time limit for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection settings, with the HTTP client that uses them.
pub(super) struct ConsulAccess {
    pub(super) config: ConsulConfig,
    url: Url,
    http: reqwest::Client,
    files: FileFingerprints,
}

/// Reads the certificates and keys that the section names.
pub(crate) fn read_tls(config: &ConsulConfig) -> Result<ClientConfig, TlsError> {
    let trust = match config.cacert.as_deref() {
        _ if !config.url.starts_with("https://") => return tls::client_config(Trust::Insecure, None),
        Some(path) => Trust::File(path),
        None if config.verify => Trust::System,
        None => Trust::Insecure,
    };
    let identity = config.cert.as_deref().map(|cert| Identity { cert, key: config.key.as_deref(), password: None });
    tls::client_config(trust, identity)
}

impl ConsulAccess {
    /// Validates the section and creates the HTTP client.
    pub(super) fn new(config: &ConsulConfig) -> Result<Self, DcsError> {
        let url = Url::parse(&config.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| {
            DcsError::Config(
                "section `consul` names no agent of Consul; set `host`, for example `host: 127.0.0.1:8500`".to_owned(),
            )
        })?;
        // Read before they are used, so that a later change is detected.
        let ConsulConfig { cacert, cert, key, .. } = config;
        let files = FileFingerprints::read([("consul.cacert", cacert), ("consul.cert", cert), ("consul.key", key)]);
        let unusable = |error: &dyn std::error::Error| DcsError::Config(format!("section `consul`: {error}"));
        tls::install_provider();
        let tls = read_tls(config).map_err(|error| unusable(&error))?;
        let http = http::client(tls, CONNECT_TIMEOUT).map_err(|error| unusable(&error))?;
        Ok(Self { config: config.clone(), url, http, files })
    }

    /// Creates a request to this path with the token. The path segments are not yet escaped.
    pub(super) fn request<'a>(&self, method: Method, path: impl Iterator<Item = &'a str>) -> RequestBuilder {
        let mut url = self.url.clone();
        if let Ok(mut parts) = url.path_segments_mut() {
            parts.clear().push("v1").extend(path);
        }
        let request = self.http.request(method, url);
        match &self.config.token {
            Some(token) => request.header("X-Consul-Token", token.reveal()),
            None => request,
        }
    }

    /// Creates the settings from a newer section, and returns the changes. `url` and `dc` may lead to another store, in
    /// which this cluster has no leader: they stay unchanged until the agent is restarted.
    pub(super) fn renewed(&self, config: &ConsulConfig) -> Result<(Self, Vec<ChangedSetting>), DcsError> {
        let (a, b) = (&self.config, config);
        if (&a.url, &a.dc) != (&b.url, &b.dc) {
            tracing::warn!("a new address or `dc` of Consul is used only after a restart of the agent");
        }
        let new = Self::new(&ConsulConfig { url: a.url.clone(), dc: a.dc.clone(), ..b.clone() })?;
        let settings = changed_settings([
            ("consul.token", a.token != b.token),
            ("consul.consistency", a.consistency != b.consistency),
            ("consul.checks", a.checks != b.checks),
            ("consul.register_service", a.register_service != b.register_service),
            ("consul.service_tags", a.service_tags != b.service_tags),
            ("consul.service_check_interval", a.service_check_interval != b.service_check_interval),
            (
                "consul.service_check_tls_server_name",
                a.service_check_tls_server_name != b.service_check_tls_server_name,
            ),
            ("consul.verify", a.verify != b.verify),
        ]);
        let changed = [settings, self.files.changed(&new.files)].concat();
        Ok((new, changed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Secret;

    #[test]
    fn path_segments_are_escaped() {
        let access = ConsulAccess::new(&ConsulConfig::default()).unwrap();
        let request = access.request(Method::GET, "kv/a b/ü?x/".split('/')).build().unwrap();
        assert_eq!(request.url().as_str(), "http://127.0.0.1:8500/v1/kv/a%20b/%C3%BC%3Fx/");
    }

    #[test]
    fn invalid_configuration_is_named() {
        for (config, word) in [
            (ConsulConfig { url: String::new(), ..ConsulConfig::default() }, "host"),
            (
                ConsulConfig {
                    url: "https://c:1".into(),
                    cacert: Some("/nowhere/ca.pem".into()),
                    ..ConsulConfig::default()
                },
                "/nowhere/ca.pem",
            ),
        ] {
            let error = ConsulAccess::new(&config).err().unwrap().to_string();
            assert!(error.contains(word), "{error}");
        }
    }

    #[test]
    fn another_store_is_ignored_until_restart() {
        let access = ConsulAccess::new(&ConsulConfig::default()).unwrap();
        let other = ConsulConfig {
            url: "http://elsewhere:1".into(),
            dc: Some("other".into()),
            token: Some(Secret::new("t")),
            ..ConsulConfig::default()
        };
        let (new, changed) = access.renewed(&other).unwrap();
        assert_eq!(changed, [ChangedSetting { key: "consul.token", file: None }]);
        assert_eq!((new.config.url, new.config.dc), (ConsulConfig::default().url, None));
    }
}
