//! HAProxy: one port leads to the leader, another one to the replicas.
//!
//! The checks use `GET /watch/primary`, which reports a change of role at once (see `api::watch`). An agent that does
//! not answer is no reason to disconnect the clients of its server: it may be restarting. So the server is only taken
//! out after some seconds, or when its agent reports `down`. For an agent that cannot report this (Patroni, or a REST
//! API with TLS, which HAProxy's agent check does not support), few failed checks must be enough. Otherwise HAProxy
//! would still connect clients to the old leader when that is a standby.
//!
//! Failed connections of clients (`observe layer4`) do not take a server out: an overloaded server that refuses some
//! clients would lose all others.

use std::fmt::Write as _;
use std::net::IpAddr;

use crate::view::{Endpoint, identifier};
use pgherd_config::CtlConfig;
use pgherd_config::address::join_host_port;

use super::ca_file;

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

/// How many addresses of a DNS name are used.
const DNS_SERVERS: usize = 32;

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
    let server = |member| dns.map_or_else(|| server(member, ctl), |name| server_template(&cluster, name, member, ctl));
    let (members_note, resolvers) = match dns {
        None => ("Write it again after members were added or removed.".to_owned(), String::new()),
        Some(name) => (format!("The members are the addresses of {name}."), resolvers(&cluster)),
    };
    let Listen { address, primary, replicas } = listen;
    let [primary, replicas] = [primary, replicas].map(|port| match address.contains(':') {
        true => join_host_port(address, *port),
        false => format!("{address}:{port}"),
    });
    let has_tls = members.iter().any(|member| member.is_https);
    // The limit also applies to the TLS handshake of a health check, which takes longer on a busy host.
    let connect_ms = match (has_other_site, has_tls) {
        (true, _) => 1000,
        (false, true) => 250,
        (false, false) => 150,
    };
    let key_note = if has_tls { key_note(ctl) } else { String::new() };
    let mut text = format!(
        r#"# HAProxy for the PostgreSQL cluster {cluster}, written by `pgherdctl generate haproxy`.
# {members_note}
# Load it in addition to the main file: haproxy -f /etc/haproxy/haproxy.cfg -f THIS_FILE
# PostgreSQL sees HAProxy's address instead of the clients': pg_hba.conf cannot distinguish them.
{key_note}{resolvers}
defaults
    mode tcp
    log global
    option tcplog
    option tcpka
    # If a server refuses a connection, try another one at once. If there is no other one, the limit is also the pause
    # before the next attempt. More attempts would keep clients waiting while a new leader is elected.
    option redispatch 1
    retries 2
    # It must be longer than a round trip to the servers.
    timeout connect {connect_ms}ms
    timeout check 3s
    # Sessions may be idle, and queries may take long.
    timeout client 24h
    timeout server 24h

# The leader.
listen {cluster}_primary
    bind {primary}
    option httpchk GET /watch/primary
    http-check expect status 200
    default-server init-addr last,libc,none on-marked-down shutdown-sessions rise 1
    # The clients of a server whose agent restarts within 3 s stay connected.
    default-server inter 500ms fastinter 500ms downinter 50ms fall 7
    # The agent reports a change of role at once. It delays its response, so there is about one request per second.
    default-server agent-check agent-inter 50ms agent-send "GET /watch/primary HTTP/1.0\r\n\r\n"
"#
    );
    for member in members {
        let checks = match (member.is_https, member.is_pgherd) {
            (false, true) if dns.is_some() => format!(" agent-port {}", member.api_port),
            (false, true) => agent_check(member),
            (true, true) => " no-agent-check fastinter 100ms fall 2".to_owned(),
            (_, false) => " no-agent-check inter 1s downinter 500ms fall 2".to_owned(),
        };
        let _ = writeln!(text, "{}{checks}", server(member));
    }
    text += &replicas_section(&cluster, &replicas);
    for member in members {
        let _ = writeln!(text, "{}", server(member));
    }
    text.truncate(text.trim_end().len());
    text
}

/// The section for the replicas, without its servers.
fn replicas_section(cluster: &str, bind: &str) -> String {
    format!(
        "
# The replicas, or the leader if there is none.
listen {cluster}_replicas
    bind {bind}
    balance leastconn
    use_backend {cluster}_primary if {{ nbsrv({cluster}_replicas) eq 0 }}
    option httpchk GET /replica
    http-check expect status 200
    default-server init-addr last,libc,none on-marked-down shutdown-sessions rise 1 inter 1s fastinter 500ms fall 3
"
    )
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

/// A server with its health check.
fn server(member: &Endpoint, ctl: &CtlConfig) -> String {
    let mut line = format!("    server {} {} check", member.id, join_host_port(&member.host, member.port));
    if member.api_host != member.host {
        let _ = write!(line, " addr {}", member.api_host);
    }
    let _ = write!(line, " port {}{}", member.api_port, tls(member, ctl));
    // Without this, every certificate of the CA is accepted. HAProxy does not compare IP addresses.
    if member.is_https && !ctl.insecure && member.api_host.parse::<IpAddr>().is_err() {
        let _ = write!(line, " verifyhost {}", member.api_host);
    }
    line
}

/// The servers at the addresses of a DNS name, with the ports of `member`.
fn server_template(cluster: &str, name: &str, member: &Endpoint, ctl: &CtlConfig) -> String {
    let (port, api_port, tls) = (member.port, member.api_port, tls(member, ctl));
    let source = format!("resolvers {cluster}_dns init-addr none");
    format!("    server-template member {DNS_SERVERS} {name}:{port} {source} check port {api_port}{tls}")
}

/// The options of a health check with TLS.
fn tls(member: &Endpoint, ctl: &CtlConfig) -> String {
    let verify = match ca_file(ctl) {
        _ if !member.is_https => return String::new(),
        Some(file) => format!("required ca-file {}", quoted(file)),
        None if ctl.insecure => "none".to_owned(),
        None => "required ca-file @system-ca".to_owned(),
    };
    let certificate = ctl.certfile.as_ref().map(|file| format!(" crt {}", quoted(file)));
    format!(" check-ssl verify {verify}{}", certificate.unwrap_or_default())
}

fn agent_check(member: &Endpoint) -> String {
    let address =
        if member.api_host == member.host { String::new() } else { format!(" agent-addr {}", member.api_host) };
    format!("{address} agent-port {}", member.api_port)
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
