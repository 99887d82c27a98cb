//! The settings of the `restapi` section as the server uses them, and the checks of where a request comes from.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use hyper::StatusCode;
use hyper::header::{ACCESS_CONTROL_ALLOW_ORIGIN, HeaderName, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use parking_lot::Mutex;
use tokio::time::Instant;

use pgherd_cluster::ClusterView;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{COMPATIBLE_VERSION, VERSION};
use pgherd_config::address::split_host_port;
use pgherd_config::{RestApiConfig, Secret, VerifyClient, ciphers};
use pgherd_io::spawn;
use pgherd_io::tls::{self, ClientAuth, Identity, ServerTls, TlsError};
use pgherd_io::web_page;

use super::identity::LoginRules;
use super::permissions::{Endpoint, Route};
use super::wire::ApiResponse;

/// Timeout for resolving a name of the allowlist or of a member.
const RESOLVE_LIMIT: Duration = Duration::from_secs(2);

/// How long the members' resolved addresses are used for the check of clients.
const RESOLVED_TTL: Duration = Duration::from_secs(2);

/// How often the members' addresses are resolved for [`MemberAddresses`], at most.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Patroni's answer to an address outside of the allowlist.
pub const ADDRESS_DENIED: &str = "Access is denied";

/// A network in CIDR notation, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix: u8,
}

impl Network {
    /// Parses `ADDRESS`, `ADDRESS/BITS` or, for IPv4, `ADDRESS/NETMASK`. Bits after the prefix are ignored. `None`: the
    /// text is none of them.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, size) = text.split_once('/').map_or((text, None), |(address, size)| (address, Some(size)));
        let address: IpAddr = address.parse().ok()?;
        let longest = if address.is_ipv4() { 32 } else { 128 };
        let prefix = match size {
            None => longest,
            Some(size) if size.contains('.') && address.is_ipv4() => netmask_bits(size)?,
            Some(size) => size.parse::<u8>().ok().filter(|bits| *bits <= longest)?,
        };
        // On a socket for both, Patroni sees IPv4 clients at IPv6 addresses, and its allowlists contain
        // `::ffff:10.0.0.0/104` for `10.0.0.0/8`.
        Some(match (address.to_canonical(), prefix.checked_sub(96)) {
            (mapped @ IpAddr::V4(_), Some(prefix)) => Self { address: mapped, prefix },
            _ => Self { address, prefix },
        })
    }

    /// Creates a network that contains one address.
    pub fn host(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self { address, prefix: if address.is_ipv4() { 32 } else { 128 } }
    }

    /// Whether the network contains the address. An IPv4 client of a dual-stack socket must be converted to IPv4
    /// before.
    pub fn contains(&self, other: IpAddr) -> bool {
        match (self.address, other) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                let shift = 32 - u32::from(self.prefix);
                shift == 32 || a.to_bits() >> shift == b.to_bits() >> shift
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                let shift = 128 - u32::from(self.prefix);
                shift == 128 || a.to_bits() >> shift == b.to_bits() >> shift
            }
            _ => false,
        }
    }
}

/// Returns the number of bits in a netmask such as `255.255.0.0`. Like Patroni, also accepts its inverse.
fn netmask_bits(text: &str) -> Option<u8> {
    let mask = text.parse::<Ipv4Addr>().ok()?.to_bits();
    let mask = [mask, !mask].into_iter().find(|mask| mask.leading_ones() + mask.trailing_zeros() == 32)?;
    u8::try_from(mask.leading_ones()).ok()
}

/// The settings of the `restapi` section, prepared for the server. A reload creates new ones.
#[derive(Clone)]
pub struct RestSettings {
    pub(super) tls: Option<ServerTls>,
    pub(super) logins: LoginRules,
    allowlist: Vec<Network>,
    has_allowlist: bool,
    allows_members: bool,
    /// The hosts in `listen` and `connect_address`.
    own_names: Vec<String>,
    members: Arc<tokio::sync::Mutex<ResolvedMembers>>,
    pub(super) extra_headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) server_name: String,
    pub(super) handshake_timeout: Option<Duration>,
    pub(super) request_timeout: Option<Duration>,
}

impl RestSettings {
    /// Reads the certificates and resolves the allowlist. Invalid headers and allowlist entries are logged and ignored.
    pub async fn load(config: &RestApiConfig) -> Result<Self, TlsError> {
        let tls = match config.certfile.clone() {
            None => None,
            Some(cert) => {
                // The disk with the certificates may not answer. It must not block the threads that answer requests.
                let config = config.clone();
                let loaded = spawn::blocking(move || server_tls(&config, &cert)).await;
                Some(loaded.unwrap_or_else(|died| std::panic::resume_unwind(died.into_panic()))?)
            }
        };
        let mut headers = config.http_extra_headers.clone();
        if tls.is_some() {
            headers.extend(config.https_extra_headers.clone());
        }
        let own_hosts = [&config.listen, &config.connect_address].map(|address| split_host_port(address, 0));
        let own_names = own_hosts
            .into_iter()
            .flatten()
            .flat_map(|(hosts, _)| hosts.split(',').map(str::to_owned).collect::<Vec<_>>());
        Ok(Self {
            logins: LoginRules::new(config),
            tls,
            allowlist: allowlist(&config.allowlist).await,
            has_allowlist: !config.allowlist.is_empty(),
            allows_members: config.allowlist_include_members,
            own_names: own_names.collect(),
            members: Arc::default(),
            extra_headers: headers.iter().filter_map(|(name, value)| extra_header(name, value)).collect(),
            server_name: server_name(&config.server_tokens),
            handshake_timeout: config.handshake_timeout,
            request_timeout: config.request_timeout,
        })
    }

    /// Also accepts the credentials of the previous settings for some time.
    #[must_use]
    pub fn with_old_credentials(mut self, before: &Self) -> Self {
        self.logins.keep_old_password(&before.logins);
        self
    }

    /// Checks the client's address, and which website has sent the request.
    pub(super) async fn check_source(
        &self,
        caller: &Caller<'_>,
        view: Option<&ClusterView>,
    ) -> Result<(), ApiResponse> {
        self.check_address(caller, view).await?;
        if let Some(origin) = caller.other_site
            && !self.allows_site(origin, caller.is_command)
        {
            let message = "another website has sent this request; if it may, name it in the header \
                           Access-Control-Allow-Origin of restapi.http_extra_headers";
            return Err(ApiResponse::text(StatusCode::FORBIDDEN, message));
        }
        if let Some(host) = caller.page_host.filter(|_| !self.logins.asks_for_one())
            && !self.is_own_name(web_page::host_name(host))
        {
            let message = "a page at a name that is not one of this member has sent this request; open the page by the \
                           IP address, name the host in restapi.connect_address, or set restapi.authentication";
            return Err(ApiResponse::text(StatusCode::FORBIDDEN, message));
        }
        Ok(())
    }

    /// Whether the operator lets this website use the API. `*` only permits reading: with it, browsers still send
    /// commands of any website, together with the login that they know.
    fn allows_site(&self, origin: &[u8], is_command: bool) -> bool {
        let is_allowed = |value: &HeaderValue| (value == "*" && !is_command) || value.as_bytes() == origin;
        self.extra_headers.iter().any(|(name, value)| *name == ACCESS_CONTROL_ALLOW_ORIGIN && is_allowed(value))
    }

    /// Whether a page with this host can only be this member's own. A website can let its own name lead here (DNS
    /// rebinding), and its pages then have the same origin as the API.
    fn is_own_name(&self, name: &str) -> bool {
        let is_known = |known: &String| known.eq_ignore_ascii_case(name);
        name.parse::<IpAddr>().is_ok() || name.eq_ignore_ascii_case("localhost") || self.own_names.iter().any(is_known)
    }

    async fn check_address(&self, caller: &Caller<'_>, view: Option<&ClusterView>) -> Result<(), ApiResponse> {
        let asks_members = self.allows_members && !caller.is_failsafe;
        if !self.has_allowlist && !asks_members {
            return Ok(());
        }
        let address = caller.address.to_canonical();
        if self.allowlist.iter().any(|network| network.contains(address)) {
            return Ok(());
        }
        if asks_members
            && let Some(view) = view
            && self.members.lock().await.contains(view, address).await
        {
            return Ok(());
        }
        Err(ApiResponse::text(StatusCode::FORBIDDEN, ADDRESS_DENIED))
    }
}

/// What is known of a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller<'a> {
    /// The client's address.
    pub(super) address: IpAddr,
    /// The `Origin` of another website, if a browser sends the request for its page; empty if unknown. An operator's
    /// browser reaches members that the website cannot reach, and adds the credentials that it knows.
    pub(super) other_site: Option<&'a [u8]>,
    /// The header `Host`, if a browser sends the request for a page.
    pub(super) page_host: Option<&'a str>,
    /// The request changes something.
    pub(super) is_command: bool,
    /// The request is `POST /failsafe`, which must work without knowing the members.
    pub(super) is_failsafe: bool,
}

impl<'a> Caller<'a> {
    pub(super) fn of(head: &'a Parts, route: Route, address: IpAddr) -> Self {
        Self {
            address,
            other_site: web_page::is_from_other_site(&head.method, &head.headers)
                .then(|| head.headers.get(ORIGIN).map_or(&b""[..], HeaderValue::as_bytes)),
            page_host: web_page::host_of_page(&head.headers),
            is_command: route.changes_something(),
            is_failsafe: route.endpoint == Endpoint::FailsafeRequest,
        }
    }
}

/// Checks whether the configured certificate, key and CA can be used.
pub fn check_tls(config: &RestApiConfig) -> Result<(), TlsError> {
    config.certfile.as_deref().map_or(Ok(()), |cert| server_tls(config, cert).map(drop))
}

fn server_tls(config: &RestApiConfig, cert: &str) -> Result<ServerTls, TlsError> {
    // The system's certificates are no substitute: everyone can get a certificate from one of those CAs.
    let missing = || TlsError::NoRoots("verify_client needs cafile, the CA of the clients".to_owned());
    let ca = config.cafile.as_deref().ok_or_else(missing);
    let clients = match config.verify_client {
        VerifyClient::None => ClientAuth::None,
        VerifyClient::Optional => ClientAuth::Optional(ca?),
        VerifyClient::Required => ClientAuth::Required(ca?),
    };
    let password = config.keyfile_password.as_ref().map(Secret::reveal);
    // A cipher list without any supported suite was rejected when the configuration was read.
    let suites = config.ciphers.as_deref().and_then(ciphers::allowed);
    let identity = Identity { cert, key: config.keyfile.as_deref(), password };
    tls::server_config(identity, clients, suites.as_deref())
}

fn extra_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_str(value)) {
        (Ok(name), Ok(value)) => Some((name, value)),
        _ => {
            tracing::warn!(header = name, "an extra header of restapi is not a valid one and is left out");
            None
        }
    }
}

fn server_name(tokens: &str) -> String {
    match tokens.to_lowercase().as_str() {
        "productonly" => "Patroni".to_owned(),
        "minimal" => format!("Patroni/{COMPATIBLE_VERSION}"),
        other => {
            if other != "original" {
                tracing::warn!(server_tokens = tokens, "restapi.server_tokens is not known, `original` is used");
            }
            format!("pgherd/{VERSION}")
        }
    }
}

async fn allowlist(entries: &[String]) -> Vec<Network> {
    let mut networks = Vec::new();
    for entry in entries {
        match Network::parse(entry) {
            Some(network) => networks.push(network),
            None => match resolve(entry).await {
                Ok(addresses) => networks.extend(addresses.into_iter().map(Network::host)),
                Err(why) => tracing::warn!(entry, why, "an entry of restapi.allowlist is left out"),
            },
        }
    }
    networks
}

async fn resolve(host: &str) -> Result<Vec<IpAddr>, String> {
    match tokio::time::timeout(RESOLVE_LIMIT, tokio::net::lookup_host((host, 0))).await {
        Ok(Ok(found)) => Ok(found.map(|address| address.ip().to_canonical()).collect()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the name did not resolve in time".to_owned()),
    }
}

/// The members' addresses as last resolved for a client that is not in the allowlist. Any such client causes this
/// check, and a name server that does not answer blocks a thread for each name. So the names are resolved for one
/// client at a time, and the others use the result.
#[derive(Debug, Default)]
struct ResolvedMembers {
    hosts: HashSet<String>,
    at: Option<Instant>,
    addresses: HashSet<IpAddr>,
}

impl ResolvedMembers {
    async fn contains(&mut self, view: &ClusterView, address: IpAddr) -> bool {
        let hosts = member_hosts(view);
        if self.hosts != hosts || self.at.is_none_or(|at| at.elapsed() >= RESOLVED_TTL) {
            self.addresses = resolve_all(hosts.clone()).await;
            (self.hosts, self.at) = (hosts, Some(Instant::now()));
        }
        self.addresses.contains(&address)
    }
}

/// Returns the hosts of the addresses that members publish.
fn member_hosts(view: &ClusterView) -> HashSet<String> {
    let members = view.members.iter().chain(view.workers.values().flat_map(|worker| &worker.members));
    let far = SiteRecord::of(view).into_iter().flat_map(|record| record.other.members.into_values());
    members.filter_map(|member| api_host(member.api_url()?)).chain(far.filter_map(|it| api_host(&it.api_url))).collect()
}

/// Resolves names concurrently. Those that cannot be resolved are left out.
async fn resolve_all(hosts: HashSet<String>) -> HashSet<IpAddr> {
    let asked = futures::stream::iter(hosts).map(|host| async move { resolve(&host).await.unwrap_or_default() });
    asked.buffer_unordered(8).concat().await.into_iter().collect()
}

/// The addresses from which members send requests, as last seen in the DCS. They are kept while the DCS is unreachable,
/// because members depend on each other's answers then.
#[derive(Debug, Default)]
pub(super) struct MemberAddresses {
    addresses: Mutex<(Option<Instant>, HashSet<IpAddr>)>,
}

impl MemberAddresses {
    /// Whether the addresses must be refreshed. Returns `true` once per interval.
    pub(super) fn is_refresh_due(&self) -> bool {
        let (now, mut known) = (Instant::now(), self.addresses.lock());
        let is_due = known.0.is_none_or(|last| now.saturating_duration_since(last) >= REFRESH_INTERVAL);
        if is_due {
            known.0 = Some(now);
        }
        is_due
    }

    pub(super) async fn refresh(&self, view: Option<&ClusterView>) {
        match view {
            Some(view) => {
                let addresses = resolve_all(member_hosts(view)).await;
                self.addresses.lock().1 = addresses;
            }
            // There is no snapshot yet: retry with the next connection.
            None if self.addresses.lock().1.is_empty() => self.addresses.lock().0 = None,
            None => {}
        }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.lock().1.contains(&address.to_canonical())
    }
}

/// Returns the host of an `api_url`, without brackets.
fn api_host(api_url: &str) -> Option<String> {
    pgherd_cluster::member::parse_conn_url(api_url).map(|(host, ..)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks() {
        let inside = |network: &str, address: &str| {
            Network::parse(network).unwrap().contains(address.parse::<IpAddr>().unwrap().to_canonical())
        };
        assert!(inside("10.0.0.0/8", "10.255.0.1"));
        assert!(!inside("10.0.0.0/8", "11.0.0.1"));
        assert!(inside("0.0.0.0/0", "1.2.3.4"));
        assert!(inside("127.0.0.1", "::ffff:127.0.0.1"));
        assert!(inside("fe80::/10", "fe80::1"));
        assert!(!inside("::/0", "1.2.3.4"));
        assert!(inside("::/0", "::1"));
        for network in ["::ffff:10.1.0.0/112", "10.1.0.0/255.255.0.0", "10.1.0.0/0.0.255.255"] {
            assert!(inside(network, "10.1.2.3") && !inside(network, "10.2.0.1"), "{network}");
        }
        assert!(inside("::ffff:10.0.0.1", "10.0.0.1"));
        for text in ["10.0.0.0/33", "host", "10.0.0.0/x", "/8", "", "10.0.0.0/255.0.255.0", "fe80::/255.0.0.0"] {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_names_of_the_members_are_not_resolved_for_each_client() {
        let url = serde_json::json!("http://127.0.0.1:8008/patroni");
        let view = pgherd_cluster::builder::ClusterBuilder::new(&["a"]).member_field("a", "api_url", url).build();
        let (mut members, address) = (ResolvedMembers::default(), IpAddr::from([127, 0, 0, 1]));
        assert!(members.contains(&view, address).await);
        members.addresses.clear();
        assert!(!members.contains(&view, address).await, "looked up again at once");
        tokio::time::advance(RESOLVED_TTL).await;
        assert!(members.contains(&view, address).await);
        assert!(!members.contains(&ClusterView::default(), address).await, "the members have changed");
    }
}
