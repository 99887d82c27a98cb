//! The faults from which every cluster must recover without help.

use std::fs;
use std::time::{Duration, Instant};

use pgherd_testing::rng::SeededRng;

use super::Kind;
use super::rows::Rows;
use crate::hosts::lab::{CLUSTER, Lab, name};
use crate::support::harness::signal;
use crate::support::network::{self, Cut};
use crate::support::processes::processes_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    AgentKilled,
    PostgresKilled,
    EtcdKilled,
    Suspended,
    /// The host gets a tenth of each second, as with a quota of its control group.
    Starved,
    AllStarved,
    PowerCut,
    /// All hosts lose their power, and boot one after the other.
    PowerFailure,
    CablePulled,
    Blocked(Cut),
    StoreDown,
    /// The line between two sites.
    LineCut,
}

pub const EVERYWHERE: [Fault; 17] = [
    Fault::AgentKilled,
    Fault::PostgresKilled,
    Fault::EtcdKilled,
    Fault::Suspended,
    Fault::Starved,
    Fault::AllStarved,
    Fault::PowerCut,
    Fault::PowerFailure,
    Fault::CablePulled,
    Fault::Blocked(Cut::Peers),
    Fault::Blocked(Cut::NoIncoming),
    Fault::Blocked(Cut::Etcd),
    Fault::Blocked(Cut::Postgres),
    Fault::Blocked(Cut::Rest),
    Fault::Blocked(Cut::Udp),
    Fault::Blocked(Cut::Loss),
    Fault::StoreDown,
];

/// A fault and the hosts that it strikes.
pub struct Strike {
    fault: Fault,
    hosts: Vec<usize>,
    /// For the description.
    target: String,
}

/// Chooses different faults. Two of three strike a leader, and no host is the target of two.
pub fn choose(kind: &dyn Kind, rows: &Rows, count: usize, rng: &mut SeededRng) -> Vec<Strike> {
    let (groups, mut faults) = (kind.groups(), kind.faults());
    let mut free = groups.concat();
    let mut choose_one = || {
        let (fault, leader) = (faults.swap_remove(rng.index(faults.len())), rows.leader(rng.index(groups.len())));
        let host = if rng.one_in(3) || !free.contains(&leader) { *rng.pick(&free) } else { leader };
        if [Fault::AllStarved, Fault::PowerFailure].contains(&fault) {
            let mut hosts = groups.concat();
            hosts.sort_by_cached_key(|_| rng.seed());
            return Strike { fault, hosts, target: String::new() };
        }
        if [Fault::StoreDown, Fault::LineCut].contains(&fault) {
            return Strike { fault, hosts: Vec::new(), target: String::new() };
        }
        free.retain(|other| *other != host);
        let role = if (0..groups.len()).any(|group| rows.leader(group) == host) { "leader" } else { "replica" };
        Strike { fault, hosts: vec![host], target: format!(" on the {role} {}", name(host)) }
    };
    (0..count).map(|_| choose_one()).collect()
}

/// Lets the faults last for this time, and ends them. Returns a description.
pub fn run(lab: &mut Lab, kind: &dyn Kind, strikes: &[Strike], length: Duration) -> String {
    strikes.iter().for_each(|strike| strike.begin(lab, kind));
    let starved = strikes.iter().filter(|strike| [Fault::Starved, Fault::AllStarved].contains(&strike.fault));
    let (starved, end) = (Vec::from_iter(starved.flat_map(|strike| strike.hosts.clone())), Instant::now() + length);
    while Instant::now() < end {
        starved.iter().for_each(|host| signal_host(lab, *host, "STOP"));
        std::thread::sleep(Duration::from_millis(900));
        starved.iter().for_each(|host| signal_host(lab, *host, "CONT"));
        std::thread::sleep(Duration::from_millis(100));
    }
    strikes.iter().for_each(|strike| strike.end(lab, kind));
    let faults = Vec::from_iter(strikes.iter().map(|strike| format!("{:?}{}", strike.fault, strike.target)));
    format!("{} for {length:.0?}", faults.join(" and "))
}

impl Strike {
    fn begin(&self, lab: &mut Lab, kind: &dyn Kind) {
        let hosts = self.hosts.iter().copied();
        match self.fault {
            Fault::AgentKilled => {
                let agent = format!("bin/pgherd {}/{CLUSTER}.yml ", lab.dir(self.hosts[0]).display());
                kill(lab, self.hosts[0], |line| line.ends_with(&agent));
            }
            Fault::PostgresKilled => {
                let file = fs::read_to_string(lab.dir(self.hosts[0]).join(format!("{CLUSTER}.yml"))).unwrap();
                let settings = pgherd::config::yaml::read(&file).unwrap();
                let data = settings["postgresql"]["data_dir"].as_str().unwrap();
                let postmaster = fs::read_to_string(format!("{data}/postmaster.pid")).unwrap_or_default();
                postmaster.lines().take(1).flat_map(str::parse).for_each(|pid| signal(pid, "KILL"));
            }
            Fault::EtcdKilled => kill(lab, self.hosts[0], |line| line.starts_with("etcd ")),
            Fault::Suspended => hosts.for_each(|host| signal_host(lab, host, "STOP")),
            Fault::Starved | Fault::AllStarved => {}
            Fault::PowerCut | Fault::PowerFailure => cut_power(lab, &self.hosts),
            Fault::CablePulled => hosts.for_each(|host| network::plug(host, false)),
            Fault::Blocked(how) => hosts.for_each(|host| network::cut(host, how)),
            Fault::StoreDown => kind.cut_store(lab, true),
            Fault::LineCut => kind.cut_line(true),
        }
    }

    fn end(&self, lab: &mut Lab, kind: &dyn Kind) {
        let hosts = self.hosts.iter().copied();
        match self.fault {
            // What runs the member starts these again.
            Fault::AgentKilled | Fault::PostgresKilled | Fault::EtcdKilled => {}
            Fault::Suspended | Fault::Starved | Fault::AllStarved => {
                hosts.for_each(|host| signal_host(lab, host, "CONT"));
            }
            Fault::PowerCut | Fault::PowerFailure => boot(lab, kind, &self.hosts),
            Fault::CablePulled => hosts.for_each(|host| network::plug(host, true)),
            Fault::Blocked(_) => hosts.for_each(network::unblock),
            Fault::StoreDown => kind.cut_store(lab, false),
            Fault::LineCut => kind.cut_line(false),
        }
    }
}

fn signal_host(lab: &Lab, host: usize, name: &str) {
    processes_of(&lab.dir(host)).into_iter().for_each(|(pid, _)| signal(pid, name));
}

fn kill(lab: &Lab, host: usize, is_meant: impl Fn(&str) -> bool) {
    let meant = processes_of(&lab.dir(host)).into_iter().filter(|(_, line)| is_meant(line));
    meant.for_each(|(pid, _)| signal(pid, "KILL"));
}

/// No other host learns that the connections of these hosts have ended.
pub fn cut_power(lab: &mut Lab, hosts: &[usize]) {
    let running = Vec::from_iter(hosts.iter().copied().filter(|host| lab.runs(*host)));
    running.iter().for_each(|host| network::plug(*host, false));
    running.iter().for_each(|host| lab.power_off(*host));
}

/// Boots those of these hosts that are off, a second apart.
pub fn boot(lab: &mut Lab, kind: &dyn Kind, hosts: &[usize]) {
    for host in hosts {
        if !lab.runs(*host) {
            network::plug(*host, true);
            kind.boot(lab, *host);
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

/// Lets every access to a repository in a directory fail, or succeed again.
pub fn lock_directory(path: &str, is_locked: bool) {
    network::shell(&format!("chmod {} {path}", if is_locked { "0" } else { "750" }));
}
