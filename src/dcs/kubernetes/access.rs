//! The API servers, and which of them is in use.
//!
//! The file with the token is read again once per minute, as all Kubernetes clients do. The kubelet replaces it long
//! before it expires. If a server rejects the credentials earlier, the files are read at once, or the login program
//! runs again.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher as _;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use kube::Config;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::client::ApiClient;
use super::kubeconfig;
use super::login::{Login, ProofSource};
use super::requested_pause::RequestedPause;
use crate::DcsError;
use pgherd_config::KubernetesConfig;

/// The time until the addresses of the API servers are requested again after the server has denied this.
const DENIED_PAUSE: Duration = Duration::from_secs(60);

/// An API server, or the service in front of them, with the client that has its connections.
struct ApiServer {
    url: String,
    config: Config,
    runtime: Handle,
    login: Arc<Login>,
    client: ApiClient,
    requested_pause: RequestedPause,
}

impl ApiServer {
    fn open(config: Config, login: Arc<Login>, runtime: Handle) -> Result<Self, String> {
        let requested_pause = RequestedPause::default();
        let client = ApiClient::new(&config, &login, &requested_pause, &runtime)?;
        let url = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        Ok(Self { url, config, runtime, login, client, requested_pause })
    }

    /// Replaces the client by one without connections, which reads the files with certificates again. `false`: the
    /// client stays as it was.
    fn reconnect(&mut self) -> bool {
        // The library would run the provider's program, and block this thread.
        if self.config.auth_info.auth_provider.as_ref().is_some_and(|it| it.config.contains_key("cmd-path")) {
            return false;
        }
        match ApiClient::new(&self.config, &self.login, &self.requested_pause, &self.runtime) {
            Ok(client) => self.client = client,
            Err(error) => {
                tracing::debug!(%error, "the connections to {} are kept", self.url);
                return false;
            }
        }
        true
    }
}

/// Clients for all known API servers.
pub(super) struct ApiServers {
    /// The configured address, usually a load balancer.
    service: ApiServer,
    /// The API servers behind it if `bypass_api_service` is set, in the order in which this process tries them.
    direct: Vec<ApiServer>,
    is_bypassing: bool,
    /// When the addresses of the servers behind the service are requested next. `None`: they never were.
    next_discovery: Option<Instant>,
    /// Whether the last request for these addresses was denied.
    is_discovery_denied: bool,
    /// The server in use. The service comes after the last direct one.
    current_index: usize,
    /// Additional status codes after which a request is repeated.
    pub(super) retriable_codes: Vec<u16>,
}

impl ApiServers {
    /// Creates the clients. No request is sent yet.
    pub(super) fn open(config: &KubernetesConfig) -> Result<Self, DcsError> {
        let service = kubeconfig::find(config).and_then(|mut access| {
            let login = Login::take_from(&mut access.auth_info)?;
            ApiServer::open(access, login, Handle::try_current().map_err(|error| error.to_string())?)
        });
        Ok(Self {
            service: service.map_err(|problem| DcsError::Config(format!("section `kubernetes`: {problem}")))?,
            direct: Vec::new(),
            is_bypassing: config.bypass_api_service,
            next_discovery: None,
            is_discovery_denied: false,
            current_index: 0,
            retriable_codes: config.retriable_http_codes.clone(),
        })
    }

    /// The configured address.
    pub(super) fn address(&self) -> String {
        self.service.url.clone()
    }

    /// Number of addresses that can be tried.
    pub(super) fn count(&self) -> usize {
        self.direct.len() + 1
    }

    fn in_use(&mut self) -> &mut ApiServer {
        self.direct.get_mut(self.current_index).unwrap_or(&mut self.service)
    }

    /// The client for the server in use.
    pub(super) fn current(&mut self) -> ApiClient {
        self.in_use().client.clone()
    }

    /// For how long the server in use wants no further request.
    pub(super) fn requested_pause(&mut self) -> Duration {
        self.in_use().requested_pause.left()
    }

    /// Switches to the next server, because this one has not responded. Its connections are not used again: behind a
    /// load balancer, they may all lead to the same server that hangs.
    pub(super) fn switch_server(&mut self) {
        self.in_use().reconnect();
        if self.direct.is_empty() {
            return;
        }
        let left = self.in_use().url.clone();
        self.current_index = (self.current_index + 1) % self.count();
        let next = &self.in_use().url;
        tracing::info!("no usable response from the API server {left}; {next} is used");
    }

    /// Obtains the credentials again, because the server in use has rejected them. `false`: they cannot have changed.
    pub(super) fn reload_credentials(&mut self) -> bool {
        self.service.login.forget_proof();
        let has_certificate = self.service.config.auth_info.client_certificate.is_some() && self.in_use().reconnect();
        has_certificate || !matches!(self.service.login.source, ProofSource::Kubeconfig)
    }

    /// What an operator can do if all servers reject the credentials.
    pub(super) fn credentials_advice(&self) -> String {
        let file = match &self.service.login.source {
            ProofSource::Program(_) => {
                return "the credentials that the kubeconfig's login program prints are rejected; log in again as for \
                        kubectl, a restart is not necessary"
                    .to_owned();
            }
            ProofSource::TokenFile(file) => Some(file),
            ProofSource::Kubeconfig => self.service.config.auth_info.client_certificate.as_ref(),
        };
        match file {
            Some(file) => format!(
                "the credentials in {file} have expired or were revoked; replace this file, a restart is not necessary \
                 (in a pod, the kubelet replaces it: see the kubelet's log, or delete the pod)"
            ),
            None => "the credentials in the kubeconfig have expired or were revoked; renew them there, and reload the \
                     configuration"
                .to_owned(),
        }
    }

    /// Whether the servers behind the service must be requested now. The caller then does so.
    pub(super) fn is_discovery_due(&mut self, period: Duration) -> bool {
        let now = Instant::now();
        let is_due = self.is_bypassing && self.next_discovery.is_none_or(|next_discovery| next_discovery <= now);
        if is_due {
            self.next_discovery = Some(now + period);
        }
        is_due
    }

    /// Continues with the known servers, because the request for the addresses was denied. A server that has just
    /// started denies everything for a moment, so the request is repeated later. Returns whether this denial is the
    /// first one in a row.
    pub(super) fn postpone_discovery(&mut self) -> bool {
        self.next_discovery = Some(Instant::now() + DENIED_PAUSE);
        !mem::replace(&mut self.is_discovery_denied, true)
    }

    /// Sets the servers that the Endpoints `kubernetes` name. Returns whether another server is in use now.
    pub(super) fn set_addresses(&mut self, endpoints: &Value) -> bool {
        self.is_discovery_denied = false;
        let urls = urls(endpoints);
        let is_known = |url: &String| self.direct.iter().any(|server| server.url == *url);
        if urls.is_empty() || (urls.len() == self.direct.len() && urls.iter().all(is_known)) {
            return false;
        }
        let in_use = self.in_use().url.clone();
        let mut known = mem::take(&mut self.direct);
        for url in urls {
            let server = match known.iter().position(|server| server.url == url) {
                Some(index) => Some(known.swap_remove(index)),
                None => self.open_direct(url),
            };
            self.direct.extend(server);
        }
        // The server in use stays in use. Otherwise each process begins with another one, to distribute the load.
        let kept = self.direct.iter().position(|server| server.url == in_use);
        let first = kept.unwrap_or_else(|| RandomState::new().hash_one(()) as usize % self.direct.len().max(1));
        self.direct.rotate_left(first);
        self.current_index = 0;
        kept.is_none()
    }

    /// Creates the client for a server behind the service. Its certificate must be valid for the name of the service.
    fn open_direct(&self, url: String) -> Option<ApiServer> {
        let mut config = self.service.config.clone();
        let name = config.cluster_url.host().map(|host| host.trim_matches(['[', ']']).to_owned());
        config.tls_server_name = config.tls_server_name.or(name);
        config.cluster_url = url.parse().ok()?;
        ApiServer::open(config, Arc::clone(&self.service.login), self.service.runtime.clone()).ok()
    }
}

fn urls(endpoints: &Value) -> Vec<String> {
    let list = |value: &Value, key: &str| value.get(key).and_then(Value::as_array).cloned().unwrap_or_default();
    let mut urls = Vec::new();
    for subset in list(endpoints, "subsets") {
        let ports = list(&subset, "ports");
        let is_https = |port: &&Value| port.get("name").and_then(Value::as_str) == Some("https");
        let port = ports.iter().find(is_https).or(ports.first());
        let port = port.and_then(|port| port.get("port")?.as_u64()).unwrap_or(443);
        for address in list(&subset, "addresses") {
            match address.get("ip").and_then(Value::as_str) {
                Some(ip) if ip.contains(':') => urls.push(format!("https://[{ip}]:{port}")),
                Some(ip) => urls.push(format!("https://{ip}:{port}")),
                None => {}
            }
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_servers_behind_the_service_are_parsed() {
        let endpoints = json!({"subsets": [
            {"addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}], "ports": [{"name": "https", "port": 6443}]},
            {"notReadyAddresses": [{"ip": "10.0.0.9"}]},
        ]});
        assert_eq!(urls(&endpoints), ["https://10.0.0.1:6443", "https://[fd00::1]:6443"]);
        assert!(urls(&json!({})).is_empty());
    }

    #[tokio::test]
    async fn the_server_in_use_stays_in_use_when_the_list_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config").display().to_string();
        let file = json!({
            "clusters": [{"name": "a", "cluster": {"server": "https://service"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "u"}}],
            "users": [{"name": "u", "user": {"token": "x"}}], "current-context": "a",
        });
        std::fs::write(&path, file.to_string()).unwrap();
        let cacert = dir.path().join("ca.pem").display().to_string();
        let certificate = rcgen::generate_simple_self_signed(["service".to_owned()]).unwrap();
        std::fs::write(&cacert, certificate.cert.pem()).unwrap();
        let config = KubernetesConfig { kubeconfig: Some(path), cacert: Some(cacert), ..KubernetesConfig::default() };
        let mut servers = ApiServers::open(&config).unwrap();
        let endpoints = |count: u8| {
            let addresses: Vec<Value> = (1..=count).map(|last| json!({"ip": format!("10.0.0.{last}")})).collect();
            json!({"subsets": [{"addresses": addresses, "ports": [{"name": "https", "port": 6443}]}]})
        };
        assert!(servers.set_addresses(&endpoints(2)) && !servers.set_addresses(&endpoints(2)));
        servers.switch_server();
        let used = servers.in_use().url.clone();
        assert!(!servers.set_addresses(&endpoints(3)));
        assert_eq!(servers.in_use().url, used);

        // Each server is tried once, and then the service.
        let mut tried = vec![used];
        for _ in 0..3 {
            servers.switch_server();
            tried.push(servers.in_use().url.clone());
        }
        assert_eq!(tried.pop(), Some(servers.address()));
        tried.sort();
        assert_eq!(tried, ["https://10.0.0.1:6443", "https://10.0.0.2:6443", "https://10.0.0.3:6443"]);
    }
}
