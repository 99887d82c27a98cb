//! What a member does when its machine shuts down.
//!
//! A platform ends several machines at once. If the leader handed over to one of them, or a standby stopped during the
//! switchover, writes would pause. So each host reports that it leaves, and then reads the record: of two that leave,
//! at least one knows of the other. Nor may they take etcd's majority with them while other hosts wait for a server.

use super::Silences;
use pgherd_cluster::etcd_state::{EtcdHost, EtcdSeat, EtcdState};
use pgherd_cluster::fleet::{FleetRecord, HostPhase, HostReport};

/// The next step of such a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShutdownStep {
    /// Stop its agent.
    Stop,
    /// Look again: the leader is about to change.
    Wait,
    /// Hand over to this member; `None`: to the one that the members choose.
    SwitchOver(Option<String>),
}

fn leaves(report: &HostReport) -> bool {
    report.is_leaving || report.phase == HostPhase::Farewell
}

/// `leader`: the holder of the leader key. Without the repository, the record is empty.
#[must_use]
pub fn at_shutdown(name: &str, leader: Option<&str>, record: &FleetRecord, silences: &Silences) -> ShutdownStep {
    let others = || record.hosts.iter().filter(|(other, _)| *other != name && silences.is_present(other));
    let staying = others().filter(|(_, report)| record.is_ready(report) && !leaves(report));
    let successor = staying.max_by_key(|(_, report)| report.wal).map(|(other, _)| other.clone());
    match leader {
        None => ShutdownStep::Wait,
        // Nobody could take over, and the last WAL must be archived before the lease ends with the DCS.
        Some(_) if others().next().is_some() && others().all(|(_, report)| leaves(report)) => ShutdownStep::Stop,
        Some(leader) if leader == name => {
            ShutdownStep::SwitchOver(successor.filter(|_| others().any(|(_, it)| leaves(it))))
        }
        Some(leader) if successor.is_some() && others().any(|(other, report)| other == leader && leaves(report)) => {
            ShutdownStep::Wait
        }
        Some(_) => ShutdownStep::Stop,
    }
}

/// Whether this host keeps its etcd server running. Only so many do as the majority needs: the servers of the others
/// fall silent, and so go to the hosts that wait.
#[must_use]
pub fn keeps_server(name: &str, etcd: &EtcdState, record: &FleetRecord, silences: &Silences) -> bool {
    let is_leaving = |host: &&EtcdHost| host.name == name || record.hosts.get(&host.name).is_some_and(leaves);
    let (leaving, staying): (Vec<_>, Vec<_>) = etcd.voters().filter(|host| host.answers).partition(is_leaving);
    let waiting = etcd.hosts.iter().filter(|host| host.seat != EtcdSeat::Voter && silences.is_present(&host.name));
    let needed = (etcd.voters().count() / 2 + 1).saturating_sub(staying.len());
    let is_curable = needed <= leaving.len() && needed <= waiting.filter(|host| !is_leaving(host)).count();
    // A single server keeps its place until its host is forgotten.
    is_curable && etcd.voters().count() > 1 && leaving.iter().rev().take(needed).any(|host| host.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use pgherd_cluster::fixtures::etcd_state as state;
    use pgherd_cluster::{Lsn, Timeline};

    /// The hosts `a`, `b` and so on stream, and a later one has more WAL.
    fn fleet(hosts: usize, leaving: &str) -> (FleetRecord, Silences) {
        let (mut record, mut silences) = (FleetRecord::default(), Silences::default());
        for counter in 0..2 {
            for (end, name) in (0..).zip('a'..).take(hosts) {
                let (wal, is_leaving) = (Some((Timeline(1), Lsn(end))), leaving.contains(name));
                let report = HostReport { counter, beat_ms: 1000, wal, is_leaving, ..HostReport::default() };
                let report = HostReport { generation: Some(0), phase: HostPhase::Streams, ..report };
                record.hosts.insert(name.to_string(), report);
            }
            silences.observe(&record, &BTreeSet::new(), Duration::ZERO);
        }
        (record, silences)
    }

    #[test]
    fn the_majority_stays_until_waiting_hosts_have_its_servers() {
        for (seats, leaving, keeping) in [
            ("VVV-", "a", ""),
            ("VVV-", "ab", "b"),
            ("VVV-", "ad", ""),
            ("VVV-", "abd", ""),
            ("VVV-", "abc", ""),
            ("VVV", "ab", ""),
            // The steps of a replacement, also after the loss of a host.
            ("VvV-", "a", "a"),
            ("vVV-", "ab", "b"),
            ("-VV-", "ab", "b"),
            ("-VVL", "ab", "b"),
            ("-VVV", "ab", ""),
            ("Vvv--", "a", ""),
            ("V-", "a", ""),
            ("VVVVV-", "ab", ""),
            ("VVVVV-", "abc", "c"),
            ("VVVVV--", "abcd", "cd"),
        ] {
            let ((record, silences), etcd) = (fleet(seats.len(), leaving), state(seats));
            let found = leaving.chars().filter(|name| keeps_server(&name.to_string(), &etcd, &record, &silences));
            assert_eq!(String::from_iter(found), keeping, "{seats} {leaving}");
        }
    }

    #[test]
    fn only_a_host_that_stays_gets_the_leadership() {
        let to = |name: &str| ShutdownStep::SwitchOver(Some(name.to_owned()));
        for (leader, leaving, step) in [
            (Some("a"), "", ShutdownStep::SwitchOver(None)),
            (Some("a"), "b", to("d")),
            (Some("a"), "d", to("c")),
            (Some("a"), "bcd", ShutdownStep::Stop),
            (Some("b"), "", ShutdownStep::Stop),
            (Some("b"), "c", ShutdownStep::Stop),
            (Some("b"), "b", ShutdownStep::Wait),
            (Some("b"), "bcd", ShutdownStep::Stop),
            (None, "", ShutdownStep::Wait),
        ] {
            let (record, silences) = fleet(4, leaving);
            assert_eq!(at_shutdown("a", leader, &record, &silences), step, "{leader:?} {leaving}");
        }
    }
}
