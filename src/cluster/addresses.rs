//! Finds members whose published address leads others to the wrong server.

use core::net::IpAddr;

use super::member::{Member, parse_conn_url};
use super::names::MemberName;

/// A member that others cannot find by its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressProblem {
    /// The member.
    pub member: String,
    /// The setting of the member's file that determines the address.
    pub setting: &'static str,
    /// A sentence without a full stop that names the member and its address.
    pub text: String,
}

/// The machine that a member reports, or else the host in its address. `None`: the address is one of every host, as in
/// a trial on one computer.
pub fn machine(member: &Member) -> Option<String> {
    let reported = member.data.get("machine").and_then(|name| name.as_str()).filter(|name| !name.is_empty());
    reported.map(str::to_owned).or_else(|| Some(member.address()?.0).filter(|host| !is_of_every_host(host)))
}

/// The other members that would be lost with the machine of this member.
pub fn neighbours(members: &[Member], name: &MemberName) -> Vec<MemberName> {
    let own = members.iter().find(|member| member.name == *name).and_then(machine);
    let is_there = |member: &&Member| member.name != *name && own.is_some() && machine(member) == own;
    members.iter().filter(is_there).map(|member| member.name.clone()).collect()
}

/// Whether every host resolves this address to itself: loopback, "all addresses", or the path of a socket.
pub fn is_of_every_host(host: &str) -> bool {
    let is_own = |ip: IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
    let name = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    let is_name = ["", "*", "localhost", "localhost.localdomain"].contains(&name.as_str());
    is_name || name.starts_with(['/', '@']) || name.parse().is_ok_and(is_own)
}

/// The members whose address another host resolves to itself, and those that have the address of another member.
/// Members on one machine may have different ports of a loopback address.
pub fn address_problems(members: &[Member]) -> Vec<AddressProblem> {
    let mut found = problems(members, "postgresql.connect_address", Member::conn_url);
    found.extend(problems(members, "restapi.connect_address", Member::api_url));
    found
}

fn problems(members: &[Member], setting: &'static str, url: fn(&Member) -> Option<&str>) -> Vec<AddressProblem> {
    // A URL with the path of a socket has no host.
    let address = |url: &str| parse_conn_url(url).map_or((String::new(), 0), |(host, port, _)| (host, port));
    let published: Vec<(&Member, (String, u16))> =
        members.iter().filter_map(|member| Some((member, address(url(member)?)))).collect();
    let elsewhere = published.iter().find(|(_, (host, _))| !is_of_every_host(host));
    let problem = |(member, address): &(&Member, (String, u16))| {
        let (host, port) = address;
        // A member that was renamed leaves its old key for some time.
        let is_same = |(other, theirs): &&(&Member, (String, u16))| {
            other.name != member.name && theirs == address && other.is_running() && member.is_running()
        };
        let shown = if host.is_empty() { "a local socket".to_owned() } else { format!("{host}:{port}") };
        let name = &member.name;
        let text = match (published.iter().find(is_same), elsewhere) {
            (_, Some((other, _))) if is_of_every_host(host) => {
                format!(
                    "{name} has the address {shown}, which leads another host such as that of {} to itself",
                    other.name
                )
            }
            (Some((other, _)), _) => format!("{name} has the same address as {}: {shown}", other.name),
            (None, _) => return None,
        };
        Some(AddressProblem { member: name.to_string(), setting, text })
    };
    published.iter().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::builder::ClusterBuilder;

    fn found(addresses: [&str; 2]) -> Vec<String> {
        let cluster =
            ["a", "b"].into_iter().zip(addresses).fold(ClusterBuilder::new(&["a", "b"]), |all, (name, at)| {
                all.member_field(name, "conn_url", json!(format!("postgres://{at}/postgres")))
            });
        address_problems(&cluster.build().members).into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn addresses_of_every_host() {
        for host in
            ["localhost", "LOCALHOST.", "127.0.1.1", "0.0.0.0", "::", "[::1]", "::ffff:127.0.0.1", "*", "/run/pg"]
        {
            assert!(is_of_every_host(host), "{host}");
        }
        for host in ["10.0.0.1", "db1", "localhost.example", "fd00::1"] {
            assert!(!is_of_every_host(host), "{host}");
        }
    }

    #[test]
    fn one_machine_is_no_problem() {
        for addresses in [["localhost:1", "127.0.0.1:2"], ["[::1]:1", "/run/postgresql:5432"], ["h1:5432", "h2:5432"]] {
            assert_eq!(found(addresses), [""; 0], "{addresses:?}");
        }
    }

    #[test]
    fn an_address_that_leads_to_another_server_is_found() {
        let [local] = found(["localhost:5432", "10.0.0.2:5432"]).try_into().unwrap();
        assert_eq!(local, "a has the address localhost:5432, which leads another host such as that of b to itself");
        let [socket] = found(["10.0.0.2:5432", "/run/postgresql:5432"]).try_into().unwrap();
        assert!(socket.starts_with("b has the address a local socket, which"), "{socket}");
        // Two servers on one machine have different ports.
        for same in ["localhost:5432", "10.0.0.1:5432"] {
            assert_eq!(found([same, same])[0], format!("a has the same address as b: {same}"));
        }
    }
}
