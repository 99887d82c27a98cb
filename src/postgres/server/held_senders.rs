//! Why a WAL sender may hold up a shutdown. The shutdown checkpoint waits until every sender has passed its WAL to the
//! kernel, and without that checkpoint, unlogged tables lose their rows. After it, the postmaster waits until every
//! standby has confirmed the checkpoint. A server that shuts down answers no query, so its process titles are read.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::processes::sockets::{self, Backlog};

/// TCP repeats a packet after 0.2, 0.6 and 1.4 s.
const LOST_AFTER_RETRANSMISSIONS: u32 = 3;

/// What is known against a WAL sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hindrance {
    /// It serves a standby, and has delivered everything.
    None,
    /// It serves a logical consumer or a backup.
    Consumer,
    /// It serves a standby that has not taken everything.
    NotReading,
    /// The host of its client acknowledges nothing.
    Unreachable,
}

/// The WAL senders among these processes, which come with their titles. Blocks.
pub(super) fn among(processes: &[(i32, String)]) -> BTreeMap<i32, Hindrance> {
    let senders = Vec::from_iter(processes.iter().filter(|(_, title)| title.contains(" walsender ")));
    let backlogs = if senders.is_empty() { BTreeMap::new() } else { sockets::backlogs() };
    senders.into_iter().map(|(pid, title)| (*pid, hindrance(title, &backlogs))).collect()
}

fn hindrance(title: &str, backlogs: &BTreeMap<SocketAddr, Backlog>) -> Hindrance {
    let backlog = title.split(' ').rev().find_map(client).and_then(|client| backlogs.get(&client));
    match backlog {
        Some(backlog) if backlog.retransmissions >= LOST_AFTER_RETRANSMISSIONS => Hindrance::Unreachable,
        _ if !title.contains(" streaming ") => Hindrance::Consumer,
        Some(_) => Hindrance::NotReading,
        None => Hindrance::None,
    }
}

/// Parses `10.0.0.2(40000)`. With `log_hostname`, the title has a name instead, and the client is not known.
fn client(word: &str) -> Option<SocketAddr> {
    let (address, port) = word.strip_suffix(')')?.split_once('(')?;
    Some(SocketAddr::new(address.parse::<IpAddr>().ok()?.to_canonical(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn titles_and_sockets_tell_why_a_sender_waits() {
        let backlogs = [("10.0.0.2:1", 3), ("[fd00::2]:1", 5), ("10.0.0.3:1", 2)]
            .map(|(client, retransmissions)| (client.parse().unwrap(), Backlog { bytes: 90, retransmissions }));
        for (rest, expected) in [
            ("10.0.0.2(1) streaming 0/5000148", Hindrance::Unreachable),
            ("shop fd00::2(1) START_REPLICATION", Hindrance::Unreachable),
            ("10.0.0.3(1) streaming 0/5000148", Hindrance::NotReading),
            ("10.0.0.2(2) streaming 0/5000148", Hindrance::None),
            ("db2.example.com(1) streaming 0/5000148", Hindrance::None),
            ("shop [local] START_REPLICATION", Hindrance::Consumer),
        ] {
            let title = format!("postgres: demo: walsender replicator {rest}");
            assert_eq!(hindrance(&title, &backlogs.into()), expected, "{title}");
        }
    }
}
