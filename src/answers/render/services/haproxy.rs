//! HAProxy: one port leads to the leader, another one to the replicas.
//!
//! A server has three states. If its agent answers `GET /watch/route` with 200 (see `api::route_check`), it gets
//! connections. After any other answer, or none, it gets no new ones but keeps its sessions: the agent may be draining,
//! restarting or slow. Only a PostgreSQL port that stays silent or closed ends them. A check cannot tell these failures
//! apart by itself, so it asks the agent through an inner proxy, which turns silence into an HTTP error, and keeps the
//! TLS connection open.
//!
//! The inner proxy also remembers the last member that has answered as the leader. HAProxy counts a server as up until
//! its first check, so a connection that has reached another member is closed. A silent agent fails the check for
//! writes once another member has answered so: the kernel of a frozen host still accepts connections.
//!
//! Failed connections of clients (`observe layer4`) do not take a server out: an overloaded server that refuses some
//! clients would lose all others. There is no `tcp-ut`, which would end a `COPY` that waits for a lock.

use std::fmt::Write as _;
use std::net::IpAddr;

use crate::view::{Endpoint, identifier};
use pgherd_config::CtlConfig;
use pgherd_config::address::join_host_port;

use super::authority_file;

/// The addresses on which HAProxy listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// IP address; `*` means all.
    pub address: String,
    /// Port for the leader.
    pub primary: u16,
    /// Port for the replicas.
    pub replicas: u16,
}

/// The default of [`Listen::primary`].
pub const PRIMARY_PORT: u16 = 5000;

/// The default of [`Listen::replicas`].
pub const REPLICA_PORT: u16 = 5001;

/// How many addresses of a DNS name are used.
const DNS_SERVERS: usize = 32;

/// How long a new connection waits for a server, in seconds.
pub const HOLD_SECONDS: u32 = 30;

/// Returns the configuration. HAProxy must load it after a file with the section `global`. With `dns`, the servers are
/// the addresses of that name, and have the ports of the first member.
pub fn configuration(
    cluster: &str,
    members: &[Endpoint],
    dns: Option<&str>,
    listen: &Listen,
    ctl: &CtlConfig,
    has_other_site: bool,
) -> String {
    let cluster = identifier(cluster);
    let members = if dns.is_some() { &members[..members.len().min(1)] } else { members };
    let members_note = dns.map_or_else(
        || "Write it again after members were added or removed.".to_owned(),
        |name| format!("The members are the addresses of {name}. HAProxy adds no search domain to that name."),
    );
    let resolvers = if dns.is_some() { resolvers(&cluster) } else { String::new() };
    let Listen { address, primary, replicas } = listen;
    // An abstract socket needs no port, and no file in HAProxy's chroot.
    let socket = format!("abns@pgherd-{}-{primary}", identifier(address));
    // Files for other clusters may share the process and its variables.
    let leader = format!("proc.leader_{}_{primary}", address.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
    let member = if dns.is_some() { "bc_dst" } else { "srv_name" };
    let [primary, replicas] = [primary, replicas].map(|port| match address.contains(':') {
        true => join_host_port(address, *port),
        false => format!("{address}:{port}"),
    });
    let (connect_ms, inter_ms) = if has_other_site { (500, 500) } else { (250, 100) };
    let retries = HOLD_SECONDS * 1000 / connect_ms;
    let files = if members.iter().any(|member| member.is_https) { files_note(ctl) } else { String::new() };
    let backend = Backend { cluster: &cluster, members, dns, socket: &socket, member, leader: &leader };
    let (writers, readers) = (backend.checked_servers("primary"), backend.checked_servers("replica?lag=64MB"));
    let agents = backend.agents(ctl);
    format!(
        r"# HAProxy for the PostgreSQL cluster {cluster}, written by `pgherdctl generate haproxy`.
# {members_note}
# Run it on the application's host, after the main file: haproxy -f /etc/haproxy/haproxy.cfg -f THIS_FILE
# After a change, restart HAProxy. A reload leaves open sessions in a process that notices no lost host.
# PostgreSQL sees HAProxy's address instead of the clients': pg_hba.conf cannot distinguish them.
{files}{resolvers}
defaults
    mode tcp
    log global
    option tcplog
    option tcpka
    # `timeout connect` and `inter` must be longer than a round trip to the servers.
    timeout connect {connect_ms}ms
    default-server inter {inter_ms}ms fastinter 400ms rise 1 fall 4
    default-server init-addr last,libc,none on-marked-down shutdown-sessions
    timeout check 6s
    option redispatch 1
    retries {retries}
    # Sessions may be idle, and queries may take long.
    timeout client 24h
    timeout server 24h

# The leader.
listen {cluster}_primary
    bind {primary}
    # A member counts as the leader until its first check, so clients wait, and keep no connection to another.
    tcp-request inspect-delay 2500ms
    tcp-request content accept if {{ nbsrv({cluster}_primary) le 1 }} {{ var({leader}) -m found }}
    tcp-request content reject if WAIT_END {{ nbsrv({cluster}_primary) gt 1 }}
    tcp-response content reject unless {{ {member},strcmp({leader}) eq 0 }}
{writers}    # Without a leader, new connections try this closed port again and again, for {HOLD_SECONDS} s.
    server no:leader 127.0.0.1:1 backup

# The replicas that stream with little lag, or the leader if there is none.
listen {cluster}_replicas
    bind {replicas}
    balance leastconn
    use_backend {cluster}_primary if {{ nbsrv({cluster}_replicas) eq 0 }}
{readers}
{agents}"
    )
}

/// The members, and the way to their agents.
struct Backend<'a> {
    cluster: &'a str,
    members: &'a [Endpoint],
    dns: Option<&'a str>,
    /// The address of the inner proxy.
    socket: &'a str,
    /// The sample that identifies the member of a connection.
    member: &'a str,
    /// The variable with the last member that has answered as the leader.
    leader: &'a str,
}

impl Backend<'_> {
    fn checked_servers(&self, check: &str) -> String {
        let Self { cluster, members, dns, socket, member, .. } = *self;
        let mut text = format!(
            r#"    # Sessions end only if PostgreSQL's port fails, or at 410. The agent decides about new connections.
    option tcp-check
    tcp-check connect linger
    tcp-check set-var(check.member) {member}
    tcp-check connect addr {socket} port 1
    tcp-check send-lf "GET /watch/route/{check} HTTP/1.1\r\nhost: agent\r\nmember: %[var(check.member)]\r\n\r\n"
    tcp-check expect min-recv 12 ! rstring "^HTTP/1.. 410"
    tcp-check expect min-recv 12 error-status L7OKC rstring "^HTTP/1.. 200"
"#
        );
        for Endpoint { id, host, port, is_pgherd, .. } in members {
            let server = match dns {
                None => format!("server {id} {}", join_host_port(host, *port)),
                Some(name) => {
                    format!("server-template member {DNS_SERVERS} {name}:{port} resolvers {cluster}_dns init-addr none")
                }
            };
            // Patroni does not delay its answer.
            let _ = writeln!(text, "    {server} check{}", if *is_pgherd { "" } else { " inter 500ms" });
        }
        text
    }

    /// The inner proxy. Every local user can reach it, so it lends HAProxy's client certificate only to the checks.
    fn agents(&self, ctl: &CtlConfig) -> String {
        let Self { cluster, members, dns, socket, leader, .. } = *self;
        let choice = match dns {
            None => "use-server %[req.hdr(member)] if TRUE",
            Some(_) => "http-request set-dst req.hdr(member)",
        };
        let mut text = format!(
            "defaults
    mode http
    retries 0
    timeout connect 2s
    timeout client 6s
    # An agent delays its answer for up to a second, unless there is a change.
    timeout server 2s
    default-server init-addr last,libc,none

# The checks reach the agents through this proxy, so a silent agent alone ends no session.
listen {cluster}_agents
    bind {socket}
    http-reuse always
    http-request deny unless METH_GET {{ path /watch/route/primary /watch/route/replica }}
    http-request set-var(txn.member) req.hdr(member) if {{ path /watch/route/primary }}
    http-response set-var({leader}) var(txn.member) if {{ status 200 }} {{ var(txn.member) -m found }}
    http-response unset-var(txn.member)
    # The agent has not answered, and another member leads.
    http-after-response set-status 410 if {{ var(txn.member),strcmp({leader}),bool }}
    {choice}"
        );
        for member in members {
            let Endpoint { id, api_host, api_port, .. } = member;
            let _ = match dns {
                // Without a weight, an agent gets no request that names another one.
                None => write!(text, "\n    server {id} {} weight 0", join_host_port(api_host, *api_port)),
                Some(_) => write!(text, "\n    server agent 0.0.0.0:{api_port}"),
            };
            text += &tls(member, ctl);
            // Without this, every certificate of the CA is accepted. HAProxy does not compare IP addresses.
            if dns.is_none() && member.is_https && !ctl.insecure && api_host.parse::<IpAddr>().is_err() {
                let _ = write!(text, " verifyhost {api_host}");
            }
        }
        text
    }
}

fn resolvers(cluster: &str) -> String {
    format!(
        "
resolvers {cluster}_dns
    parse-resolv-conf
    accepted_payload_size 8192
    # Neither an outage of DNS nor one incomplete answer takes a server out. The health checks find those that are lost.
    hold nx 24h
    hold other 24h
    hold refused 24h
    hold timeout 24h
    hold obsolete 1m
"
    )
}

/// How to give HAProxy the key of the client certificate, as a comment. HAProxy has no setting for the key's file, and
/// does not start without the key.
fn key_note(ctl: &CtlConfig) -> String {
    let (Some(certificate), Some(key)) = (&ctl.certfile, &ctl.keyfile) else { return String::new() };
    let expected = format!("{certificate}.key");
    if key == certificate || *key == expected {
        return String::new();
    }
    let (key, expected) = (quoted(key), quoted(&expected));
    format!("# HAProxy needs the key of the client certificate beside it: ln -s {key} {expected}\n")
}

/// The files that HAProxy needs for REST APIs with TLS, as comments.
fn files_note(ctl: &CtlConfig) -> String {
    let files = [(authority_file(ctl), "CA certificate"), (ctl.certfile.as_deref(), "client certificate")];
    let note =
        |(file, what): (Option<&str>, _)| Some(format!("# HAProxy's host needs the {what}: {}\n", quoted(file?)));
    String::from_iter(files.into_iter().filter_map(note)) + &key_note(ctl)
}

/// The options of a connection to an agent with TLS.
fn tls(member: &Endpoint, ctl: &CtlConfig) -> String {
    let verify = match authority_file(ctl) {
        _ if !member.is_https => return String::new(),
        Some(file) => format!("required ca-file {}", quoted(file)),
        None if ctl.insecure => "none".to_owned(),
        None => "required ca-file @system-ca".to_owned(),
    };
    let certificate = ctl.certfile.as_ref().map(|file| format!(" crt {}", quoted(file)));
    format!(" ssl verify {verify}{}", certificate.unwrap_or_default())
}

/// A word in strong quotes, inside which only the quote itself is special.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_a_file_of_its_own_needs_a_link() {
        let note = |key: Option<&str>| {
            let ctl = CtlConfig {
                certfile: Some("/c.pem".to_owned()),
                keyfile: key.map(str::to_owned),
                ..Default::default()
            };
            key_note(&ctl)
        };
        assert!(note(Some("/c.key")).ends_with(": ln -s '/c.key' '/c.pem.key'\n"));
        for found in [None, Some("/c.pem"), Some("/c.pem.key")] {
            assert_eq!(note(found), "", "{found:?}");
        }
    }
}
