//! The file in which `pgherd etcd` lists the servers of a cluster's own etcd. It is the `etcd3.hosts_file` of the
//! member, so everything except the servers is in comments.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::Etcd3Config;
use pgherd_cluster::printable;

/// The directory of the file if systemd runs the service.
pub const STATE_DIRECTORY: &str = "/var/lib/pgherd";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerList {
    /// The client URLs of the voting servers.
    pub servers: Vec<String>,
    /// Increases when `pgherdctl dcs recover` gives the servers up and begins with one of them. Servers of an earlier
    /// generation must not be used any more. 0: that has never happened.
    pub generation: u64,
    /// The name of the host that has this file. `None`: `pgherd etcd` has not written it.
    pub own_host: Option<String>,
    /// All hosts of the cluster, with the client URL that their server has or would have.
    pub hosts: BTreeMap<String, String>,
    /// The hosts whose server joins, and has no vote yet.
    pub learners: BTreeSet<String>,
    /// By host: what its service reports as an obstacle.
    pub problems: BTreeMap<String, String>,
    /// This host was removed from the cluster, so its agents must not run.
    pub is_removed: bool,
}

impl ServerList {
    /// Reads the file. Lines that it does not know are left out.
    pub fn read(text: &str) -> Self {
        let mut list = Self { servers: Etcd3Config::read_hosts(text), ..Self::default() };
        for line in text.trim_start_matches('\u{feff}').split(['\n', '\r']) {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["#", "generation", number] => list.generation = number.parse().unwrap_or_default(),
                ["#", "this-host", name] => list.own_host = Some(name.to_owned()),
                ["#", "host", name, url] => drop(list.hosts.insert(name.to_owned(), url.to_owned())),
                ["#", "learner", name] => drop(list.learners.insert(name.to_owned())),
                ["#", "problem", name, ref words @ ..] => drop(list.problems.insert(name.to_owned(), words.join(" "))),
                ["#", "removed"] => list.is_removed = true,
                _ => {}
            }
        }
        list
    }

    /// Whether this host is one of the cluster's.
    pub fn is_registered(&self) -> bool {
        self.own_host.as_ref().is_some_and(|name| self.hosts.contains_key(name))
    }

    /// The name of a server's host, or else its URL.
    pub fn host_of<'a>(&'a self, server: &'a str) -> &'a str {
        self.hosts.iter().find(|(_, url)| *url == server).map_or(server, |(name, _)| name)
    }
}

impl fmt::Display for ServerList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Names and URLs come from etcd.
        let is_word = |text: &&String| !text.contains(|c: char| c.is_whitespace() || c.is_control());
        self.servers.iter().filter(is_word).try_for_each(|url| writeln!(f, "{url}"))?;
        writeln!(f, "# generation {}", self.generation)?;
        self.own_host.iter().filter(is_word).try_for_each(|name| writeln!(f, "# this-host {name}"))?;
        if self.is_removed {
            writeln!(f, "# removed")?;
        }
        self.learners.iter().filter(is_word).try_for_each(|name| writeln!(f, "# learner {name}"))?;
        let mut problems = self.problems.iter().filter(|(name, _)| is_word(name));
        problems.try_for_each(|(name, text)| writeln!(f, "# problem {name} {}", printable::line(text)))?;
        let mut hosts = self.hosts.iter().filter(|(name, url)| is_word(name) && is_word(url));
        hosts.try_for_each(|(name, url)| writeln!(f, "# host {name} {url}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_read_back_and_names_only_servers_for_the_members() {
        let (a, b) = ("https://10.0.0.1:2379".to_owned(), "https://[fd00::2]:2379".to_owned());
        let hosts = BTreeMap::from([("a".to_owned(), a.clone()), ("b".to_owned(), b.clone())]);
        let own_host = Some("b".to_owned());
        let (learners, problems) = (["b".to_owned()].into(), [("a".to_owned(), "no space, 2 MB".to_owned())].into());
        let servers = vec![a.clone()];
        let mut list = ServerList { servers, generation: 7, own_host, hosts, learners, problems, is_removed: true };
        let text = list.to_string();
        assert_eq!(ServerList::read(&text), list);
        assert_eq!(ServerList::read(&format!("\u{feff}{}", text.replace('\n', " \r\n"))), list);
        assert_eq!((list.host_of(&b), list.host_of("https://c")), ("b", "https://c"));
        list.hosts.insert("c\nhttps://other".to_owned(), b);
        assert_eq!(list.to_string(), text);
        let plain = ServerList { servers: vec![a.clone()], ..ServerList::default() };
        assert_eq!(ServerList::read(&a), plain);
    }
}
