//! The faults of hosts, processes and the network.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::clients::{Clients, connect};
use crate::hosts::{Hosts, signal};
use crate::support::network::{self, Cut};
use pgherd_testing::rng::SeededRng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    // Processes of one host.
    AgentKilled,
    AgentFrozen,
    PostmasterKilled,
    ServerFrozen,
    /// The agent and its server.
    BothKilled,
    BothFrozen,
    // Whole hosts.
    PowerCut,
    /// All hosts lose power, and start one after the other.
    PowerFailure,
    Suspended,
    /// A suspended host is cut off when it resumes.
    ResumedIsolated,
    DiskFull,
    // etcd.
    EtcdLeaderKilled,
    EtcdLeaderFrozen,
    /// Two of the three members are killed, so there is no quorum.
    EtcdWithoutQuorum,
    // The network.
    CablePulled,
    NoIncoming,
    NoOutgoing,
    /// The host cannot reach the other hosts. Clients can still reach it.
    CutFromPeers,
    CutFromEtcd,
    CutFromPostgres,
    CutFromRest,
    PacketLoss,
    // An agent is killed during a task.
    KilledInRewind,
    KilledInClone,
    KilledInPromotion,
    KilledInRestart,
    // Planned switchovers.
    Switchover,
    /// To a replica that receives no WAL.
    SwitchoverToCutOff,
    /// From a leader with a backend that does not react.
    SwitchoverFromFrozen,
}

pub const FAULTS: [Fault; 29] = [
    Fault::AgentKilled,
    Fault::AgentFrozen,
    Fault::PostmasterKilled,
    Fault::ServerFrozen,
    Fault::BothKilled,
    Fault::BothFrozen,
    Fault::PowerCut,
    Fault::PowerFailure,
    Fault::Suspended,
    Fault::ResumedIsolated,
    Fault::DiskFull,
    Fault::EtcdLeaderKilled,
    Fault::EtcdLeaderFrozen,
    Fault::EtcdWithoutQuorum,
    Fault::CablePulled,
    Fault::NoIncoming,
    Fault::NoOutgoing,
    Fault::CutFromPeers,
    Fault::CutFromEtcd,
    Fault::CutFromPostgres,
    Fault::CutFromRest,
    Fault::PacketLoss,
    Fault::KilledInRewind,
    Fault::KilledInClone,
    Fault::KilledInPromotion,
    Fault::KilledInRestart,
    Fault::Switchover,
    Fault::SwitchoverToCutOff,
    Fault::SwitchoverFromFrozen,
];

impl Fault {
    /// Whether the fault is a switchover, which must never lose rows.
    pub fn is_planned(self) -> bool {
        matches!(self, Self::Switchover | Self::SwitchoverToCutOff | Self::SwitchoverFromFrozen)
    }

    /// Whether no row may be lost in asynchronous mode either: after a power failure, every host returns with its rows.
    pub fn keeps_rows(self) -> bool {
        self.is_planned() || self == Self::PowerFailure
    }

    /// Whether the agent of the member that leads afterwards may end before it knows the time without writes.
    pub fn may_end_new_leaders_agent(self) -> bool {
        [Self::PowerFailure, Self::PowerCut, Self::BothKilled, Self::AgentKilled, Self::KilledInPromotion]
            .contains(&self)
    }

    /// Whether clients may not reach a server that accepts writes.
    pub fn hides_server(self) -> bool {
        match self {
            Self::Suspended
            | Self::ResumedIsolated
            | Self::CablePulled
            | Self::NoIncoming
            | Self::NoOutgoing
            | Self::PacketLoss
            // The suspended backend may be the client's.
            | Self::SwitchoverFromFrozen => true,
            Self::AgentKilled
            | Self::AgentFrozen
            | Self::PostmasterKilled
            | Self::ServerFrozen
            | Self::BothKilled
            | Self::BothFrozen
            | Self::PowerCut
            | Self::PowerFailure
            | Self::DiskFull
            | Self::EtcdLeaderKilled
            | Self::EtcdLeaderFrozen
            | Self::EtcdWithoutQuorum
            | Self::CutFromPeers
            | Self::CutFromEtcd
            | Self::CutFromPostgres
            | Self::CutFromRest
            | Self::KilledInRewind
            | Self::KilledInClone
            | Self::KilledInPromotion
            | Self::KilledInRestart
            | Self::Switchover
            | Self::SwitchoverToCutOff => false,
        }
    }

    /// The causes that pgherd may name for a change of the leader.
    pub fn causes(self) -> &'static [&'static str] {
        match self {
            Self::AgentKilled | Self::BothKilled => &["agent"],
            // The other members get no answer, as from a host that has failed. An agent that continues before they have
            // a record reports that its lease has ended.
            Self::AgentFrozen | Self::BothFrozen => &["agent", "host", "lease"],
            Self::PostmasterKilled | Self::ServerFrozen => &["server"],
            // The writes that fill it keep the machine busy on which etcd runs, too.
            Self::DiskFull => &["server", "dcs"],
            // A host that continues before its key has expired has a guard that finds the agent late, and releases the
            // key.
            Self::Suspended | Self::ResumedIsolated => &["host", "lease", "dcs", "agent"],
            // The kernel of the test goes on, and refuses connections.
            Self::PowerCut | Self::PowerFailure => &["host", "agent"],
            Self::CablePulled | Self::NoIncoming | Self::NoOutgoing | Self::CutFromPeers => &["host", "dcs"],
            Self::EtcdLeaderKilled | Self::EtcdLeaderFrozen | Self::EtcdWithoutQuorum | Self::CutFromEtcd => &["dcs"],
            Self::CutFromRest => &["dcs", "host", "lease"],
            Self::CutFromPostgres | Self::PacketLoss => &["dcs", "host", "lease", "network"],
            Self::KilledInRewind => &["host", "dcs"],
            Self::KilledInClone | Self::KilledInPromotion => &["operator", "agent"],
            Self::KilledInRestart => &["server", "agent", "operator"],
            Self::Switchover | Self::SwitchoverToCutOff | Self::SwitchoverFromFrozen => &["operator"],
        }
    }
}

/// A fault with its random parameters, which do not depend on the state of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Injection {
    pub fault: Fault,
    pub on_leader: bool,
    /// Which of the two replicas.
    pub which: usize,
    /// The longest duration.
    length: Duration,
    /// How long the fault continues after clients can write without its host.
    after_takeover: Duration,
    /// Time until an agent is killed during a short task.
    delay: Duration,
}

/// Where a fault happens.
pub struct Scene<'a> {
    pub hosts: &'a mut Hosts,
    pub clients: &'a Clients,
    pub leader: usize,
    /// The host with the fault.
    pub target: usize,
    pub began: Instant,
}

impl Injection {
    pub fn new(seed: u64, round: u64, ttl: u64, kinds: &[Fault]) -> Self {
        let mut rng = SeededRng::new(seed << 32 | round);
        let (fault, on_leader, which) = (*rng.pick(kinds), rng.below(3) > 0, usize::from(rng.one_in(2)));
        let length = Duration::from_millis(200 + rng.below(ttl * 1_500));
        // One fault in four lasts for its full length: member keys and slots of a host expire only after some time.
        let after_takeover = if rng.one_in(4) { length } else { Duration::from_millis(rng.below(2_000)) };
        Self { fault, on_leader, which, length, after_takeover, delay: Duration::from_millis(rng.below(800)) }
    }

    /// Injects the fault and ends it: restarts what was killed, resumes what was suspended, restores the network.
    /// Returns details for the log.
    pub async fn run(&self, scene: &mut Scene<'_>) -> String {
        let target = scene.target;
        match self.fault {
            Fault::AgentKilled | Fault::BothKilled => {
                scene.hosts.kill_agent(target);
                if self.fault == Fault::BothKilled {
                    signal(&scene.hosts.postmaster(target), Signal::SIGKILL);
                }
                self.wait(scene).await;
                scene.hosts.start_agent(target);
            }
            Fault::PostmasterKilled => signal(&scene.hosts.postmaster(target), Signal::SIGKILL),
            Fault::AgentFrozen => self.freeze(scene, scene.hosts.agent(target)).await,
            Fault::ServerFrozen => self.freeze(scene, scene.hosts.running(target, "postgres")).await,
            Fault::BothFrozen => {
                let both = [scene.hosts.running(target, "postgres"), scene.hosts.agent(target)].concat();
                self.freeze(scene, both).await;
            }
            Fault::Suspended => self.freeze(scene, scene.hosts.processes(target)).await,
            Fault::PowerCut => {
                scene.hosts.power_off(target);
                self.wait(scene).await;
                scene.hosts.start_etcd(target);
                scene.hosts.start_agent(target);
            }
            Fault::PowerFailure => return self.fail_everywhere(scene).await,
            Fault::ResumedIsolated => self.resume_isolated(scene).await,
            Fault::DiskFull => return self.fill(scene).await,
            Fault::EtcdLeaderKilled | Fault::EtcdLeaderFrozen | Fault::EtcdWithoutQuorum => {
                return self.disturb_etcd(scene).await;
            }
            Fault::KilledInRewind | Fault::KilledInClone | Fault::KilledInPromotion | Fault::KilledInRestart => {
                return self.kill_during_task(scene).await;
            }
            Fault::Switchover | Fault::SwitchoverToCutOff | Fault::SwitchoverFromFrozen => {
                return self.switch_over(scene.hosts, scene.leader).await;
            }
            Fault::CablePulled => self.cut(scene, Cut::Cable).await,
            Fault::NoIncoming => self.cut(scene, Cut::NoIncoming).await,
            Fault::NoOutgoing => self.cut(scene, Cut::NoOutgoing).await,
            Fault::CutFromPeers => self.cut(scene, Cut::Peers).await,
            Fault::CutFromEtcd => self.cut(scene, Cut::Etcd).await,
            Fault::CutFromPostgres => self.cut(scene, Cut::Postgres).await,
            Fault::CutFromRest => self.cut(scene, Cut::Rest).await,
            Fault::PacketLoss => self.cut(scene, Cut::Loss).await,
        }
        String::new()
    }

    /// Waits until the fault is to end: after its length, or earlier when clients have written for some time without
    /// the host. A longer fault would change little.
    async fn wait(&self, scene: &Scene<'_>) {
        let end = Instant::now() + self.length;
        while Instant::now() < end && !scene.clients.have_written_without(scene.target, scene.began) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        tokio::time::sleep_until(end.min(Instant::now() + self.after_takeover).into()).await;
    }

    async fn freeze(&self, scene: &Scene<'_>, processes: Vec<Pid>) {
        signal(&processes, Signal::SIGSTOP);
        self.wait(scene).await;
        signal(&processes, Signal::SIGCONT);
    }

    async fn cut(&self, scene: &Scene<'_>, how: Cut) {
        network::cut(scene.target, how);
        self.wait(scene).await;
        network::restore(scene.target);
    }

    async fn fail_everywhere(&self, scene: &mut Scene<'_>) -> String {
        let count = scene.hosts.count();
        (0..count).for_each(|i| scene.hosts.power_off(i));
        tokio::time::sleep(self.length).await;
        for i in (0..count).map(|i| (scene.target + self.which + i) % count) {
            scene.hosts.start_etcd(i);
            scene.hosts.start_agent(i);
            tokio::time::sleep(self.delay).await;
        }
        format!(", all were off for {:.1?}", self.length)
    }

    async fn resume_isolated(&self, scene: &Scene<'_>) {
        let processes = scene.hosts.processes(scene.target);
        signal(&processes, Signal::SIGSTOP);
        self.wait(scene).await;
        network::cut(scene.target, Cut::Peers);
        signal(&processes, Signal::SIGCONT);
        self.wait(scene).await;
        network::restore(scene.target);
    }

    /// Clients write until the disk for the WAL is full, on the leader or on a replica.
    async fn fill(&self, scene: &Scene<'_>) -> String {
        // The other disks must have room for the WAL that a full replica does not receive.
        scene.hosts.delete_old_copies();
        scene.hosts.fill_disk(scene.target);
        let mut messages = 0;
        if let Some(client) = connect(&scene.hosts.host(scene.leader).address).await {
            // As usual, a WAL record is shorter than a segment.
            let write = "SELECT pg_logical_emit_message(false, 'ballast', repeat('x', 1000000))";
            while messages < 240 && is_done_in_time(&client, write).await {
                messages += 1;
            }
        }
        self.wait(scene).await;
        scene.hosts.empty_disk(scene.target);
        format!(", {messages} large writes")
    }

    async fn disturb_etcd(&self, scene: &mut Scene<'_>) -> String {
        let leader = scene.hosts.etcd_leader().unwrap_or(scene.target);
        if self.fault == Fault::EtcdLeaderFrozen {
            self.freeze(scene, scene.hosts.etcd(leader)).await;
        } else if self.fault == Fault::EtcdLeaderKilled {
            scene.hosts.kill_etcd(leader);
            self.wait(scene).await;
            scene.hosts.start_etcd(leader);
        } else {
            let killed = [leader, (leader + 1 + self.which) % scene.hosts.count()];
            killed.iter().for_each(|i| scene.hosts.kill_etcd(*i));
            // Clients can write until the lease of the leader ends.
            tokio::time::sleep(self.length).await;
            killed.iter().for_each(|i| scene.hosts.start_etcd(*i));
        }
        format!(", etcd's leader was on {}", scene.hosts.host(leader).name)
    }

    /// Starts a task of an agent and kills the agent before the task is done.
    async fn kill_during_task(&self, scene: &mut Scene<'_>) -> String {
        let (hosts, leader, target) = (&mut *scene.hosts, scene.leader, scene.target);
        let replica = self.candidate(hosts, leader).await;
        let (who, program) = match self.fault {
            Fault::KilledInRewind => {
                // The isolated leader still accepts writes, so it has diverged when it returns. By then another member
                // leads.
                network::cut(leader, Cut::Peers);
                let give_up = Instant::now() + Duration::from_secs(60);
                while Instant::now() < give_up && !self.is_led_by_another(hosts, leader).await {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                network::restore(leader);
                (leader, Some("pg_rewind"))
            }
            Fault::KilledInClone => {
                hosts.request("POST", replica, "/reinitialize", "{}").await;
                (replica, Some("pg_basebackup"))
            }
            Fault::KilledInRestart => {
                // The response arrives when the server has restarted.
                let _ = tokio::time::timeout(self.delay, hosts.request("POST", target, "/restart", "{}")).await;
                (target, None)
            }
            _ => {
                let _ = tokio::time::timeout(self.delay, hosts.request_switchover(leader, replica)).await;
                (replica, None)
            }
        };
        let is_seen = match program {
            Some(program) => wait_for_program(hosts, who, program).await,
            None => true,
        };
        hosts.kill_agent(who);
        tokio::time::sleep(self.length.min(Duration::from_secs(2))).await;
        hosts.start_agent(who);
        let name = &hosts.host(who).name;
        if is_seen {
            format!(", killed on {name}")
        } else {
            format!(", {} was not seen on {name}", program.unwrap_or(""))
        }
    }

    async fn is_led_by_another(&self, hosts: &Hosts, old: usize) -> bool {
        let statuses = hosts.statuses().await;
        (0..statuses.len()).any(|i| i != old && statuses[i]["role"] == "primary" && statuses[i]["state"] == "running")
    }

    /// A replica that can be the target of a switchover. In a synchronous mode it is a synchronous one.
    async fn candidate(&self, hosts: &Hosts, leader: usize) -> usize {
        let drawn = (leader + 1 + self.which) % hosts.count();
        let synchronous = hosts.synchronous(leader).await;
        if synchronous.contains(&drawn) { drawn } else { synchronous.first().copied().unwrap_or(drawn) }
    }

    async fn switch_over(&self, hosts: &Hosts, leader: usize) -> String {
        let candidate = self.candidate(hosts, leader).await;
        let mut frozen = Vec::new();
        if self.fault == Fault::SwitchoverToCutOff {
            network::cut(candidate, Cut::Postgres);
            tokio::time::sleep(self.length.min(Duration::from_secs(2))).await;
        }
        if self.fault == Fault::SwitchoverFromFrozen {
            let backend = hosts.running(leader, "postgres").into_iter().find(|pid| is_client(*pid));
            frozen.extend(backend);
            signal(&frozen, Signal::SIGSTOP);
        }
        let answer = hosts.request_switchover(leader, candidate);
        let answer = tokio::time::timeout(self.length.max(Duration::from_secs(15)), answer).await;
        if self.fault == Fault::SwitchoverToCutOff {
            network::restore(candidate);
        }
        signal(&frozen, Signal::SIGCONT);
        let response = match answer {
            Ok(Some((code, text))) => format!("{code} {}", text.trim()),
            Ok(None) => "no answer".to_owned(),
            Err(_) => "no answer in time".to_owned(),
        };
        format!(", to {}: {response}", hosts.host(candidate).name)
    }
}

/// Whether the process is the backend of one of the test's clients.
fn is_client(process: Pid) -> bool {
    let title = std::fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&title).contains("postgres postgres 10.")
}

/// Executes a statement. `false`: it failed, or took longer than two seconds because a synchronous standby has no disk
/// space.
async fn is_done_in_time(client: &tokio_postgres::Client, statement: &str) -> bool {
    tokio::time::timeout(Duration::from_secs(2), client.simple_query(statement)).await.is_ok_and(|done| done.is_ok())
}

/// Waits until the host runs a program. `false`: not within 15 seconds.
async fn wait_for_program(hosts: &Hosts, host: usize, program: &str) -> bool {
    let give_up = Instant::now() + Duration::from_secs(15);
    while Instant::now() < give_up {
        if !hosts.running(host, program).is_empty() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}
