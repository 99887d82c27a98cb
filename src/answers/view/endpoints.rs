//! The addresses of a cluster's members, for the configuration of other programs.

use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::{ClusterView, Member};

/// A member with the addresses of its PostgreSQL and of its REST API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The member's name.
    pub name: String,
    /// The name as an [`identifier`], unique among the members.
    pub id: String,
    /// Host of PostgreSQL.
    pub host: String,
    /// Port of PostgreSQL.
    pub port: u16,
    /// Host of the REST API.
    pub api_host: String,
    /// Port of the REST API.
    pub api_port: u16,
    /// Whether the REST API uses TLS.
    pub is_https: bool,
    /// Whether the member runs pgherd, not Patroni.
    pub is_pgherd: bool,
}

/// Replaces all characters but letters, digits, `-`, `_` and `.`, so that the text has no special meaning in any
/// configuration file.
pub fn identifier(text: &str) -> String {
    let replaced = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
    text.chars().map(replaced).collect()
}

/// Returns the members sorted by name, and the names of those without valid addresses. Everybody who can write to the
/// DCS determines these addresses, so a host that could add lines or words to a configuration file is not valid.
pub fn endpoints(cluster: &ClusterView) -> (Vec<Endpoint>, Vec<String>) {
    let mut members: Vec<&Member> = cluster.members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let (mut found, mut without): (Vec<Endpoint>, Vec<String>) = (Vec::new(), Vec::new());
    for member in members {
        let Some(mut endpoint) = endpoint(member) else {
            without.push(member.name.to_string());
            continue;
        };
        while found.iter().any(|other| other.id == endpoint.id) {
            endpoint.id.push('_');
        }
        found.push(endpoint);
    }
    (found, without)
}

/// Whether this is a name or an address that cannot add anything to a configuration file or a URI.
pub fn is_plain_host(host: &str) -> bool {
    !host.is_empty() && !host.starts_with('-') && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))
}

fn endpoint(member: &Member) -> Option<Endpoint> {
    let (host, port) = member.address()?;
    let url = member.api_url()?;
    let (api_host, api_port, _) = parse_conn_url(url)?;
    (is_plain_host(&host) && is_plain_host(&api_host)).then(|| Endpoint {
        name: member.name.to_string(),
        id: identifier(member.name.as_str()),
        host,
        port,
        api_host,
        api_port,
        is_https: url.starts_with("https://"),
        is_pgherd: member.runs_pgherd(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn member(name: &str, conn_url: &str, api_url: &str) -> Member {
        let data = json!({"conn_url": conn_url, "api_url": api_url, "pgherd": "0.1.0"});
        Member { data: data.as_object().unwrap().clone(), ..Member::unknown(name.into()) }
    }

    #[test]
    fn only_valid_addresses_are_returned() {
        let members = vec![
            member("node b", "postgres://10.0.0.2:5432/postgres", "https://api-b:8443/patroni"),
            member("node=b", "postgres://[fd00::2]:5433/postgres", "http://[fd00::2]:8008/patroni"),
            member("evil", "postgres://h\n  server x 6.6.6.6:5432/postgres", "http://h:8008/patroni"),
            member("space", "postgres://h check:5432/postgres", "http://h:8008/patroni"),
            member("dash", "postgres://h:5432/postgres", "http://-x:8008/patroni"),
            member("silent", "", ""),
        ];
        let (found, without) = endpoints(&ClusterView { members, ..ClusterView::default() });
        assert_eq!(without, ["dash", "evil", "silent", "space"]);
        let ids: Vec<&str> = found.iter().map(|endpoint| endpoint.id.as_str()).collect();
        assert_eq!(ids, ["node_b", "node_b_"], "identifiers are unique");
        assert_eq!((found[0].api_host.as_str(), found[0].api_port, found[0].is_https), ("api-b", 8443, true));
        assert_eq!((found[1].host.as_str(), found[1].port, found[1].is_pgherd), ("fd00::2", 5433, true));
    }
}
