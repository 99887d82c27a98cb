//! The etcd servers that the hosts of a cluster run themselves: where they are, which of them answer, and what the loss
//! of a host would mean.

use serde::{Deserialize, Serialize};

use super::MemberName;

/// The number of voters for this number of hosts.
pub fn wanted_voters(hosts: usize) -> usize {
    match hosts {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// The cluster's own etcd, as one host sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EtcdState {
    /// Whether a server that answers has a leader, which needs a majority of the voters.
    pub has_majority: bool,
    /// All hosts, sorted by name.
    pub hosts: Vec<EtcdHost>,
    /// Set if etcd has reached its quota, and refuses writes.
    #[serde(skip)]
    pub is_full: bool,
    /// The host that has looked.
    #[serde(skip)]
    pub own_host: Option<String>,
    /// Set if that host no longer has the address of its server: its new one, or a word to be replaced by it.
    #[serde(skip)]
    pub new_address: Option<String>,
    /// Whether systemd runs the services, and not `pgherd init --dir`.
    #[serde(skip)]
    pub has_units: bool,
    /// The file of the fleet, as a word for a shell, if that host belongs to one.
    #[serde(skip)]
    pub fleet_file: Option<String>,
}

/// A host of the cluster's own etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EtcdHost {
    /// Its name; the URL of its server if the host was removed from the cluster.
    pub name: String,
    /// What its server is.
    pub seat: EtcdSeat,
    /// Whether its server has answered.
    pub answers: bool,
    /// The version of its server; null unless it has answered.
    pub version: Option<String>,
    /// What its service has last reported as an obstacle; null if nothing.
    pub problem: Option<String>,
}

/// The part that a host has in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum EtcdSeat {
    /// Its server counts for the majority.
    Voter,
    /// Its server joins, and does not count yet.
    Learner,
    /// It has no server.
    Waiting,
}

/// Something that is wrong with etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdProblem {
    /// A sentence without a full stop.
    pub text: String,
    /// What helps. Each step ends with its command.
    pub next: Vec<String>,
}

impl EtcdState {
    /// The hosts whose servers vote.
    pub fn voters(&self) -> impl Iterator<Item = &EtcdHost> {
        self.hosts.iter().filter(|host| host.seat == EtcdSeat::Voter)
    }

    /// The host whose member has this replication slot. A slot's name lacks `-` and `.`.
    pub fn host_with_slot(&self, slot: &str) -> Option<&str> {
        self.hosts.iter().map(|host| host.name.as_str()).find(|name| MemberName::from(*name).slot_name() == slot)
    }

    /// The voters that do not answer.
    pub fn silent_voters(&self) -> Vec<&str> {
        self.voters().filter(|host| !host.answers).map(|host| host.name.as_str()).collect()
    }

    /// Whether too few voters answer to elect a leader. Without this, a missing leader may be an election.
    pub fn lacks_servers(&self) -> bool {
        !self.has_majority && 2 * self.silent_voters().len() >= self.voters().count()
    }

    /// The hosts of which none may be lost, because the other voters that answer are no majority.
    pub fn needed_hosts(&self) -> Vec<&str> {
        let answering: Vec<&str> = self.voters().filter(|host| host.answers).map(|host| host.name.as_str()).collect();
        let has_spare = 2 * answering.len().saturating_sub(1) > self.voters().count();
        if has_spare { Vec::new() } else { answering }
    }

    /// Why etcd has no majority without this host. `None`: it has one.
    pub fn need_of(&self, host: &str) -> Option<String> {
        self.needed_hosts().contains(&host).then(|| match self.silent_voters().as_slice() {
            [] if self.voters().count() == 1 => format!("{host} has the only etcd server"),
            [] => format!("etcd has {} servers, and needs that of {host}", self.voters().count()),
            silent => format!("etcd needs {host} while it has no answer from {}", silent.join(", ")),
        })
    }

    /// A sentence without a full stop about the hosts that the cluster cannot do without. `None`: there are none, or it
    /// has a single host.
    pub fn dependence(&self) -> Option<String> {
        let needed = self.needed_hosts();
        let why = if self.voters().count() == 1 { "it has the only etcd server" } else { "etcd then has no majority" };
        (!needed.is_empty() && self.hosts.len() > 1)
            .then(|| format!("if {} is lost, no member can take over and writes may stop: {why}", needed.join(" or ")))
    }

    /// That etcd has no majority, and the way out. `None`: it has one.
    pub fn outage(&self, cluster: &str) -> Option<EtcdProblem> {
        let (all, silent) = (self.voters().count(), self.silent_voters());
        if self.has_majority {
            return None;
        }
        if !self.lacks_servers() {
            let text = format!("etcd has no majority: {} of {all} servers run, but have no leader", all - silent.len());
            let next = "unless that is over in seconds, let the hosts reach each other at etcd's second port (2380)";
            return Some(EtcdProblem { text, next: vec![next.to_owned()] });
        }
        let text = match all {
            1 => format!("etcd has no majority: its only server, on {}, does not answer", silent.join(", ")),
            _ => {
                format!("etcd has no majority: {} of {all} servers are silent, on {}", silent.len(), silent.join(", "))
            }
        };
        let is_own = |name: &&str| self.own_host.as_deref() == Some(name);
        let place = self.better_survivor().map(|host| format!(", on {host}")).unwrap_or_default();
        let recover = match silent.iter().all(is_own) {
            true => format!("if it cannot start with its data: pgherdctl dcs recover {cluster}"),
            false => match &self.fleet_file {
                Some(file) => format!("for hosts that are off and will not return: pgherdctl fleet recover {file}"),
                None => format!("for hosts that are off and will not return{place}: pgherdctl dcs recover {cluster}"),
            },
        };
        let mut first = self.move_advice(cluster).unwrap_or_else(|| self.start_advice(&silent));
        let is_alone = self.voters().filter(|host| host.answers).all(|host| is_own(&host.name.as_str()));
        if all > 2 && is_alone && self.fleet_file.is_none() {
            first = format!("if the others run, this host is cut off: ask on one of them. Otherwise {first}");
        }
        Some(EtcdProblem { text, next: vec![first, recover] })
    }

    /// A host whose server still has the keys, if this one has no server.
    pub fn better_survivor(&self) -> Option<&str> {
        let has_server = self.voters().any(|host| Some(&host.name) == self.own_host.as_ref());
        self.voters().find(|host| host.answers && !has_server).map(|host| host.name.as_str())
    }

    /// What is wrong although etcd has a majority.
    pub fn problems(&self, cluster: &str) -> Vec<EtcdProblem> {
        let mut found: Vec<EtcdProblem> = self.hosts.iter().filter_map(|host| self.problem_of(host, cluster)).collect();
        let (voters, wanted) = (self.voters().count(), wanted_voters(self.hosts.len()));
        if found.is_empty() && voters < wanted {
            let others = self.hosts.iter().filter(|host| host.seat != EtcdSeat::Voter);
            let others: Vec<&str> = others.map(|host| host.name.as_str()).collect();
            let next = format!("unless they are just joining, {}", self.start_advice(&others));
            let text = format!("etcd has {voters} of {wanted} voters: {} should have one, too", others.join(" or "));
            found.push(EtcdProblem { text, next: vec![next] });
        }
        found
    }

    fn problem_of(&self, host: &EtcdHost, cluster: &str) -> Option<EtcdProblem> {
        let name = &host.name;
        if let Some(step) = self.move_advice(cluster).filter(|_| self.own_host.as_ref() == Some(name)) {
            return Some(EtcdProblem {
                text: format!("this host no longer has the address of {name}"),
                next: vec![step],
            });
        }
        let log = if self.has_units { "journalctl -u pgherd-etcd" } else { "see etcd.log in its directory" };
        let log = format!("on {name}: {log}");
        let (text, next) = match (host.seat, host.answers, &host.problem) {
            (_, _, Some(problem)) => (format!("the etcd service of {name} reports: {problem}"), vec![log]),
            (EtcdSeat::Voter, false, None) if name.contains("://") => {
                let text = format!("the etcd server at {name} is not removed yet, although its host has left or moved");
                (text, vec![format!("that takes seconds: pgherdctl list {cluster} --check")])
            }
            (EtcdSeat::Voter, false, None) => {
                let forget = format!("if that host is gone: pgherdctl forget {cluster} {name}");
                (format!("the etcd server of {name} does not answer"), vec![self.start_advice(&[name]), forget])
            }
            (EtcdSeat::Learner, false, None) => (format!("the new etcd server of {name} does not run yet"), vec![log]),
            (EtcdSeat::Voter | EtcdSeat::Learner, true, None) | (EtcdSeat::Waiting, _, None) => return None,
        };
        Some(EtcdProblem { text, next })
    }

    /// How this host goes on with another address. `None`: it has its old one.
    pub fn move_advice(&self, cluster: &str) -> Option<String> {
        let address = self.new_address.as_ref()?;
        let command = match self.voters().find(|host| Some(&host.name) != self.own_host.as_ref()) {
            _ if !self.has_units => "repeat its `pgherd init` or `pgherd join` with".to_owned(),
            Some(other) => format!("pgherd join {}", other.name),
            None => format!("pgherd init {cluster}"),
        };
        Some(format!("if this host has got another address: {command} --address {address}"))
    }

    fn start_advice(&self, hosts: &[&str]) -> String {
        let others = Vec::from_iter(hosts.iter().copied().filter(|host| self.own_host.as_deref() != Some(host)));
        match self.has_units {
            // Without a majority, no machine joins.
            _ if self.fleet_file.is_some() && !others.is_empty() => {
                let or = if self.has_majority { ", or let the platform start other machines" } else { "" };
                format!("boot {}{or}", others.join(", "))
            }
            false if self.fleet_file.is_some() => "repeat the `pgherd up` of this host".to_owned(),
            true if others.is_empty() => {
                "on this host: systemctl start pgherd-etcd; if it runs already: journalctl -u pgherd-etcd".to_owned()
            }
            true => format!("boot {}, or run there: systemctl start pgherd-etcd", hosts.join(", ")),
            false => format!("repeat the `pgherd init` or `pgherd join` of {}", hosts.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::etcd_state as state;

    #[test]
    fn only_voters_that_answer_count() {
        for (seats, needed, problem) in [
            ("V", "a", ""),
            ("-V", "b", ""),
            ("VVV", "", ""),
            ("VVV-", "", ""),
            ("VVVVV", "", ""),
            ("VVv", "a b", "the etcd server of c does not answer"),
            ("VVVVv", "", "the etcd server of e does not answer"),
            ("VVVvv", "a b c", "the etcd server of d does not answer"),
            ("Vl-", "a", "the new etcd server of b does not run yet"),
            ("VL-", "a", "etcd has 1 of 3 voters: b or c should have one, too"),
            ("VVL", "a b", "etcd has 2 of 3 voters: c should have one, too"),
        ] {
            let state = state(seats);
            assert_eq!(state.needed_hosts().join(" "), needed, "{seats}");
            assert_eq!(state.problems("demo").first().map_or("", |it| &it.text), problem, "{seats}");
            assert_eq!(state.outage("demo"), None, "{seats}");
            assert_eq!(state.dependence().is_some(), !needed.is_empty() && seats != "V", "{seats}");
        }
    }

    #[test]
    fn an_outage_names_the_silent_hosts_and_the_way_out() {
        for (state, text, last_step) in [
            (state("Vvv"), "2 of 3 servers are silent, on b, c", "will not return: pgherdctl dcs recover demo"),
            (state("VvL"), "1 of 2 servers are silent, on b", "will not return: pgherdctl dcs recover demo"),
            (state("-vvV"), "are silent, on b, c", "will not return, on d: pgherdctl dcs recover demo"),
            (EtcdState { fleet_file: Some("/f".to_owned()), ..state("-vvV") }, "on b, c", "pgherdctl fleet recover /f"),
            (state("-v"), "its only server, on b, does not answer", "will not return: pgherdctl dcs recover demo"),
            (state("v-"), "its only server, on a, does not answer", "with its data: pgherdctl dcs recover demo"),
            (EtcdState { has_majority: false, ..state("VVv") }, "2 of 3 servers run, but have no leader", "(2380)"),
        ] {
            let outage = state.outage("demo").unwrap();
            assert!(outage.text.ends_with(text) && outage.next.last().unwrap().ends_with(last_step), "{outage:?}");
        }
        let is_cut_off = |seats| state(seats).outage("demo").unwrap().next[0].contains("this host is cut off");
        assert_eq!(["Vvv", "VVvvv"].map(is_cut_off), [true, false]);
    }

    #[test]
    fn new_machines_help_only_a_fleet_with_a_majority() {
        for (seats, step) in
            [("VVv", "boot c, or let the platform start other machines"), ("Vvv", "boot b, c"), ("vvv", "boot b, c")]
        {
            let state = EtcdState { fleet_file: Some("/f".to_owned()), ..state(seats) };
            assert_eq!(state.outage("demo").unwrap_or_else(|| state.problems("demo").remove(0)).next[0], step);
        }
    }

    #[test]
    fn a_host_without_its_address_is_told_how_to_move() {
        for (seats, command) in [
            ("vVV", "join b"),
            ("-V", "join b"),
            ("-VVV", "join b"),
            ("vvV", "join b"),
            ("v-", "init demo"),
            ("v", "init demo"),
        ] {
            let state = EtcdState { new_address: Some("10.0.0.9".to_owned()), ..state(seats) };
            let problem = state.outage("demo").unwrap_or_else(|| state.problems("demo").remove(0));
            assert!(problem.next[0].ends_with(&format!(": pgherd {command} --address 10.0.0.9")), "{problem:?}");
        }
    }
}
