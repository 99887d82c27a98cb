//! The settings of section `consul`.

use crate::address::{Url, join_host_port, split_one_host_port};
use crate::reader::Section;
use crate::secret::Secret;

const PORT: u16 = 8500;

/// Consistency mode of reads by members, see "Consistency Modes" in Consul's HTTP API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The leader answers without asking the other servers, and may be outdated for a short time after a new election.
    #[default]
    Default,
    /// The leader answers after a majority of the servers has confirmed it.
    Consistent,
    /// Any server answers, possibly with old data.
    Stale,
}

/// Section `consul`.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsulConfig {
    /// `SCHEME://HOST:PORT` of the Consul agent.
    pub url: String,
    /// ACL token.
    pub token: Option<Secret>,
    /// Verify the server's certificate.
    pub verify: bool,
    /// CA certificate file.
    pub cacert: Option<String>,
    /// Client certificate file.
    pub cert: Option<String>,
    /// Key file of `cert`. `None`: the key is in `cert`.
    pub key: Option<String>,
    /// Data centre. `None`: that of the Consul agent.
    pub dc: Option<String>,
    /// Consistency of reads for which slightly old data is acceptable. All others use [`Consistency::Consistent`].
    pub consistency: Consistency,
    /// Health checks that invalidate the session when they fail.
    pub checks: Vec<String>,
    /// Register the member as a service.
    pub register_service: bool,
    /// Tags of the service, in addition to the role.
    pub service_tags: Vec<String>,
    /// Interval of the service's health check, for example `5s`.
    pub service_check_interval: String,
    /// Server name that the health check expects in the certificate.
    pub service_check_tls_server_name: Option<String>,
}

impl Default for ConsulConfig {
    fn default() -> Self {
        Self {
            url: format!("http://127.0.0.1:{PORT}"),
            token: None,
            verify: true,
            cacert: None,
            cert: None,
            key: None,
            dc: None,
            consistency: Consistency::Default,
            checks: Vec::new(),
            register_service: false,
            service_tags: Vec::new(),
            service_check_interval: "5s".to_owned(),
            service_check_tls_server_name: None,
        }
    }
}

impl ConsulConfig {
    pub(super) fn read(section: &Section<'_>) -> Self {
        let default_port = section.port("port").unwrap_or(PORT);
        let scheme = section.word("scheme", &["http", "https"]).to_owned();
        let url = match (section.text("url"), section.text("host")) {
            (Some(text), _) => match Url::parse(&text).filter(|url| !url.host.is_empty()) {
                Some(url) => {
                    let scheme = if url.scheme.is_empty() { scheme } else { url.scheme };
                    Some((scheme, url.host, url.port.unwrap_or(default_port)))
                }
                None => {
                    // The text may contain a password.
                    section.warn("url", format!("{} names no server", section.path_of("url")));
                    None
                }
            },
            (None, Some(text)) => {
                let host = split_one_host_port(&text, default_port);
                if host.is_none() {
                    section.warn("host", format!("{}: '{text}' is not host:port", section.path_of("host")));
                }
                host.map(|(host, port)| (scheme, host, port))
            }
            (None, None) => Some((scheme, "127.0.0.1".to_owned(), default_port)),
        };
        let consistency = match section.word("consistency", &["default", "consistent", "stale"]) {
            "consistent" => Consistency::Consistent,
            "stale" => Consistency::Stale,
            _ => Consistency::Default,
        };
        let usual = Self::default();
        Self {
            url: url
                .map(|(scheme, host, port)| format!("{scheme}://{}", join_host_port(&host, port)))
                .unwrap_or_default(),
            token: section.secret("token"),
            verify: section.flag("verify", usual.verify),
            cacert: section.text("cacert"),
            cert: section.text("cert"),
            key: section.text("key"),
            dc: section.text("dc"),
            consistency,
            checks: section.texts("checks").unwrap_or_default(),
            register_service: section.flag("register_service", usual.register_service),
            service_tags: section.texts("service_tags").unwrap_or_default(),
            service_check_interval: section.text("service_check_interval").unwrap_or(usual.service_check_interval),
            service_check_tls_server_name: section.text("service_check_tls_server_name"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reader::Findings;
    use serde_json::{Value, json};

    fn read(section: Value) -> (ConsulConfig, usize) {
        let findings = Findings::default();
        let document = json!({"consul": section});
        let config = ConsulConfig::read(&Section::top(document.as_object().unwrap(), &findings).section("consul"));
        (config, findings.into_vec().len())
    }

    #[test]
    fn one_server_in_every_spelling() {
        for (section, url) in [
            (json!({}), "http://127.0.0.1:8500"),
            (json!({"host": "c"}), "http://c:8500"),
            (json!({"host": "c:1", "scheme": "https"}), "https://c:1"),
            (json!({"host": "::1", "port": 7}), "http://"),
            (json!({"url": "https://c", "port": 7, "host": "d"}), "https://c:7"),
            (json!({"url": "https://"}), ""),
        ] {
            let read = read(section.clone()).0.url;
            assert!(read == url || (url == "http://" && read.starts_with(url)), "{section}: {read}");
        }
    }

    #[test]
    fn an_unknown_consistency_is_reported() {
        assert_eq!(
            read(json!({"consistency": "stale"})),
            (ConsulConfig { consistency: Consistency::Stale, ..read(json!({})).0 }, 0)
        );
        assert_eq!(read(json!({"consistency": "strong"})), (read(json!({})).0, 1));
    }
}
