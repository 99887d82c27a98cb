//! keepalived: the leader's host has a virtual IP address.

use std::net::IpAddr;

use crate::view::{Endpoint, identifier};
use pgherd_config::CtlConfig;

use super::{ca_file, primary_url};

/// Returns the configuration for the host of `member`. `address` contains the prefix length. A host whose agent is not
/// the leader's is in the state FAULT, so it never takes the address.
pub fn configuration(
    cluster: &str,
    member: &Endpoint,
    members: &[Endpoint],
    address: &str,
    interface: &str,
    ctl: &CtlConfig,
) -> String {
    let (cluster, url) = (identifier(cluster), primary_url(member));
    let options = match ca_file(ctl) {
        _ if !member.is_https => String::new(),
        Some(file) => format!(" --cacert {file}"),
        None if ctl.insecure => " --insecure".to_owned(),
        None => String::new(),
    };
    let id = router_id(&cluster);
    let unicast = unicast(member, members, address.contains(':'));
    format!(
        r#"# keepalived on the host of {name}, written by `pgherdctl generate keepalived`.
# The leader's host has the address {address}. Each host needs its own file.

global_defs {{
    enable_script_security
    script_user nobody
}}

vrrp_script {cluster}_primary {{
    script "/usr/bin/curl --silent --fail --output /dev/null --max-time 1{options} {url}"
    interval 1
    timeout 2
    rise 1
    fall 2
}}

vrrp_instance {cluster} {{
    version 3
    state BACKUP
    interface {interface}
    # Must be unique in this network.
    virtual_router_id {id}
    priority 100
    advert_int 0.5
{unicast}    virtual_ipaddress {{
        {address}
    }}
    track_script {{
        {cluster}_primary
    }}
}}"#,
        name = member.id,
    )
}

/// The hosts send their messages to each other only. keepalived supports this for IP addresses, and ignores a virtual
/// address of another family than theirs. For host names and for mixed families, it uses multicast.
fn unicast(member: &Endpoint, members: &[Endpoint], is_ipv6: bool) -> String {
    let is_suitable = |member: &Endpoint| member.host.parse::<IpAddr>().is_ok_and(|host| host.is_ipv6() == is_ipv6);
    if !members.iter().all(is_suitable) {
        return String::new();
    }
    let peers = members.iter().filter(|other| other.host != member.host);
    let peers: String = peers.map(|other| format!("        {}\n", other.host)).collect();
    format!("    unicast_src_ip {}\n    unicast_peer {{\n{peers}    }}\n", member.host)
}

/// A number from 1 to 255 that all members calculate from the cluster's name.
fn router_id(cluster: &str) -> u32 {
    1 + cluster.bytes().fold(0, |hash: u32, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % 255
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(host: &str) -> Endpoint {
        let (name, host) = (host.to_owned(), host.to_owned());
        let (id, api_host) = (name.clone(), host.clone());
        Endpoint { name, id, host, port: 5432, api_host, api_port: 8008, is_https: false, is_pgherd: true }
    }

    #[test]
    fn unicast_needs_addresses_of_one_family() {
        let uses_unicast = |hosts: [&str; 2], address: &str| {
            let members = hosts.map(endpoint);
            let text = configuration("demo", &members[0], &members, address, "eth0", &CtlConfig::default());
            text.contains("unicast_peer")
        };
        assert!(uses_unicast(["10.0.0.1", "10.0.0.2"], "10.0.0.100/24"));
        assert!(uses_unicast(["fd00::1", "fd00::2"], "fd00::100/64"));
        assert!(!uses_unicast(["10.0.0.1", "10.0.0.2"], "fd00::100/64"), "the virtual address would be ignored");
        assert!(!uses_unicast(["10.0.0.1", "fd00::2"], "10.0.0.100/24"));
        assert!(!uses_unicast(["10.0.0.1", "db2"], "10.0.0.100/24"));
    }
}
