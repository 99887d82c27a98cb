//! What the simulation of one site has of the other: mirrors of its servers, and the way to its agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::cluster::member::parse_conn_url;
use pgherd::cluster::operations::refusal::RequestRefusal;
use pgherd::cluster::sites::contact::SiteMessage;
use pgherd::cluster::{LostCommits, MemberName, Timeline};
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::faults::SiteFault;
use crate::process::AgentProcess;
use crate::server::{Receiver, Server};
use crate::servers::Servers;
use crate::simulation::Simulation;

pub(super) type Processes = Arc<Mutex<Vec<Arc<AgentProcess>>>>;

/// Half of the round trip between the sites, in milliseconds.
const ONE_WAY_MS: u64 = 15;

pub(crate) struct FarSite {
    names: Vec<MemberName>,
    /// Those of this site, and of the other one.
    processes: [Processes; 2],
    pub(crate) fault: Option<SiteFault>,
    pub(super) disks: Mutex<Disks>,
    pub(super) firewall: Mutex<Firewall>,
    /// The next write of a term after this one gets no answer, and reaches this site's store so much later.
    pub(super) late_decision: Mutex<Option<(u64, Duration)>>,
}

/// The new connections to the other site that get no answer. A stream of WAL goes on.
#[derive(Default)]
pub(super) struct Firewall {
    /// The members whose REST API is blocked.
    pub(super) agents: Vec<usize>,
    pub(super) blocks_servers: bool,
}

/// What the members of this site keep before a rewind.
#[derive(Default)]
pub(super) struct Disks {
    pub(super) lack_room: bool,
    /// The WAL in each copy.
    pub(super) copies: Vec<Vec<u64>>,
    counted: BTreeMap<usize, LostCommits>,
}

pub(super) fn connect(sites: &[Simulation; 2], fault: Option<SiteFault>) {
    let count = Arc::default();
    for (own, other) in [(&sites[0], &sites[1]), (&sites[1], &sites[0])] {
        let (mut state, nodes) = (own.servers.state(), own.servers.remote() + other.len());
        state.servers.resize(nodes, Server { is_in_other_site: true, ..Server::default() });
        (state.cut, state.record_count) = (vec![vec![false; nodes]; nodes], Arc::clone(&count));
        own.servers.far.get_or_init(|| FarSite {
            names: other.servers.names.clone(),
            processes: [own, other].map(|site| Arc::clone(&site.members[0].processes)),
            fault,
            disks: Mutex::default(),
            firewall: Mutex::default(),
            late_decision: Mutex::default(),
        });
    }
}

/// Updates the mirrors that `to` has of the servers of `from`.
pub(super) fn mirror(from: &Simulation, to: &Simulation) {
    let (remote, sources, mut state) = (to.servers.remote(), from.servers.state(), to.servers.state());
    for (mirror, source) in state.servers[remote..].iter_mut().zip(&sources.servers) {
        if !mirror.is_part_of(source) {
            mirror.wal.clear();
        }
        mirror.wal.extend_from_slice(&source.wal[mirror.wal.len()..]);
        mirror.history.clone_from(&source.history);
        mirror.standby_recovery_record = source.standby_recovery_record;
        (mirror.phase, mirror.in_recovery, mirror.is_frozen) = (source.phase, source.in_recovery, source.is_frozen);
        // A shutdown waits for the standby in the other site, too.
        mirror.receiver = source.receiver.and_then(|it| Some(Receiver { from: it.from.checked_sub(remote)?, ..it }));
    }
}

impl FarSite {
    pub(crate) fn index(&self, host: &str) -> Option<usize> {
        self.names.iter().position(|name| *name == *host)
    }

    /// The member whose server gets a new connection to this host.
    pub(crate) fn server_at(&self, host: &str) -> Option<usize> {
        self.index(host).filter(|_| !self.firewall.lock().blocks_servers)
    }

    /// `POST /site` to a member of either site. The answer may get lost although the message has arrived.
    pub(crate) async fn send(
        &self,
        servers: &Servers,
        from: usize,
        api_url: &str,
        message: &SiteMessage,
    ) -> Result<SiteMessage, RequestRefusal> {
        let (host, ..) = parse_conn_url(api_url).unwrap();
        let (site, member, node) = match servers.index(&host) {
            Some(member) => (0, member, member),
            None => (1, self.index(&host).unwrap(), servers.remote_at(Some(&host))),
        };
        let travel = async |from: usize, to: usize| {
            let most = servers.state().delay_ms;
            let delay = servers.state().rng.below(most + 1) + ONE_WAY_MS * site as u64;
            sleep(Duration::from_millis(delay)).await;
            if servers.state().cut[from][to] || (site == 1 && self.firewall.lock().agents.contains(&member)) {
                std::future::pending::<()>().await;
            }
        };
        travel(from, node).await;
        let process = Arc::clone(&self.processes[site].lock()[member]);
        let shared = process.shared.get().filter(|_| !process.is_over()).ok_or("connection refused")?;
        let answer = process.run(async { shared.sites.answer_with_code(message.clone()) }).await;
        travel(node, from).await;
        answer
    }

    /// Counts and keeps what a rewind would remove. Returns whether it may begin.
    pub(crate) fn keep(&self, member: usize, own: &Server, source: &Server, needs_copy: bool) -> bool {
        let mut disks = self.disks.lock();
        if disks.lack_room && needs_copy {
            return false;
        }
        let place = (!disks.lack_room).then(|| "copy".to_owned());
        disks.copies.extend(place.as_ref().map(|_| own.wal.clone()));
        let commits = own.wal.iter().filter(|row| source.wal.binary_search(row).is_err()).count() as u64;
        disks.counted.insert(member, LostCommits { timeline: Timeline(own.timeline()), commits, place });
        true
    }

    pub(crate) fn lost_commits(&self, member: usize) -> Option<LostCommits> {
        self.disks.lock().counted.get(&member).cloned()
    }

    pub(crate) fn delay_of_write(&self, document: &Map<String, Value>) -> Option<Duration> {
        let term = document.get("sites")?["term"].as_u64()?;
        self.late_decision.lock().take_if(|(before, _)| term > *before).map(|(_, delay)| delay)
    }
}
