//! Decides the next change of the list of etcd servers. The service beside etcd's leader executes it.
//!
//! The number of voters is odd, because with two of them the loss of either host stops all writes. A cluster of one or
//! two hosts has one voter, one of three or four hosts has three, and a larger one has five. A new server joins as a
//! learner. A learner has no vote, so its failure affects no write. Hosts without a server wait, and replace a voter
//! that is lost.

use std::time::Duration;

use pgherd_cluster::etcd_state::wanted_voters;

/// A learner that has not answered for this time is removed: its host has failed while it joined.
const LEARNER_LIMIT: Duration = Duration::from_secs(60);

/// A voter that has not answered for this time loses its place to a host that waits. A restart of etcd takes less, and
/// machines that are replaced one by one follow each other in half a minute.
const VOTER_LIMIT: Duration = Duration::from_secs(15);

/// etcd accepts a further server only when all voters have been connected for 5 s. A learner that makes the number of
/// voters even is connected for longer before it becomes one, so the next one can follow at once.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// How long an even number of voters waits for another host.
const EVEN_LIMIT: Duration = Duration::from_secs(15);

/// What the leader's host sees.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Servers {
    /// All servers in etcd's list.
    pub(super) list: Vec<Server>,
    /// The number of hosts in the cluster.
    pub(super) hosts: usize,
    /// The hosts that run but have no server.
    pub(super) waiting: Vec<String>,
    /// For how long [`Self::stays_even`] has been true.
    pub(super) even_for: Duration,
    /// See [`Replacements::are_suspended`](crate::replacements::Replacements::are_suspended).
    pub(super) keeps_silent_voters: bool,
}

/// One etcd server.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Server {
    pub(super) id: u64,
    /// The name of its host. `None`: the host was removed from the cluster.
    pub(super) host: Option<String>,
    pub(super) is_learner: bool,
    pub(super) is_leader: bool,
    pub(super) contact: Contact,
}

/// Whether a server answers, and since when.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Contact {
    Answers(Duration),
    Silent(Duration),
}

/// A change of the list of servers.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// The host with this name gets a server, at first as a learner.
    Add(String),
    /// The learner becomes a voter.
    Promote(u64),
    /// The server leaves.
    Remove(u64),
    /// The server becomes etcd's leader, so that the present one can leave.
    HandOver(u64),
}

impl Server {
    fn answers(&self) -> bool {
        matches!(self.contact, Contact::Answers(_))
    }

    fn is_silent_for(&self, limit: Duration) -> bool {
        matches!(self.contact, Contact::Silent(time) if time >= limit)
    }

    fn is_settled(&self) -> bool {
        matches!(self.contact, Contact::Answers(time) if time >= SETTLE_TIME)
    }
}

/// Returns the next step; `None`: the servers are as they should be, or nothing can be done now.
pub(super) fn step(servers: &Servers) -> Option<Step> {
    let foreign = || servers.remove_one(|server| server.host.is_none());
    foreign().or_else(|| servers.promote_or_remove_learner()).or_else(|| servers.shrink()).or_else(|| servers.grow())
}

impl Servers {
    /// The voters that count: those whose host is in the cluster.
    fn voters(&self) -> usize {
        self.list.iter().filter(|server| !server.is_learner && server.host.is_some()).count()
    }

    /// Whether the number of voters is even, and no host is there to change that.
    pub(super) fn stays_even(&self) -> bool {
        self.voters().is_multiple_of(2) && self.waiting.is_empty() && !self.list.iter().any(|server| server.is_learner)
    }

    fn wanted(&self) -> usize {
        wanted_voters(self.hosts)
    }

    fn promote_or_remove_learner(&self) -> Option<Step> {
        let learner = self.list.iter().find(|server| server.is_learner)?;
        if learner.is_silent_for(LEARNER_LIMIT) || self.voters() >= self.wanted() {
            return Some(Step::Remove(learner.id));
        }
        let is_next_known = learner.is_settled() && !self.waiting.is_empty();
        let becomes_odd = self.voters().is_multiple_of(2);
        (learner.answers() && (becomes_odd || is_next_known)).then_some(Step::Promote(learner.id))
    }

    /// Removes a voter that is too many, or one that another host can replace.
    fn shrink(&self) -> Option<Step> {
        if self.voters() > self.wanted() || self.even_for >= EVEN_LIMIT {
            return self.remove_one(|server| !server.is_leader);
        }
        self.remove_one(|server| !self.keeps_silent_voters && self.is_replaceable(server))
    }

    /// Whether this server has been silent for so long that a host which waits should get its seat.
    pub(super) fn is_replaceable(&self, server: &Server) -> bool {
        !self.waiting.is_empty() && server.is_silent_for(VOTER_LIMIT)
    }

    /// Adds a server if enough hosts wait for the next odd number.
    fn grow(&self) -> Option<Step> {
        let needed = 1 + self.voters() % 2;
        let has_learner = self.list.iter().any(|server| server.is_learner);
        let is_possible = !has_learner && self.voters() < self.wanted() && self.waiting.len() >= needed;
        self.waiting.iter().min().filter(|_| is_possible).cloned().map(Step::Add)
    }

    /// Removes one of these servers: one that does not answer, else the last by name. It never removes a voter unless a
    /// majority of the others answers.
    fn remove_one(&self, is_meant: impl Fn(&Server) -> bool) -> Option<Step> {
        let mut found: Vec<&Server> = self.list.iter().filter(|server| is_meant(server)).collect();
        found.sort_by_key(|server| (server.answers(), std::cmp::Reverse(&server.host)));
        found.into_iter().find_map(|server| self.remove(server))
    }

    fn remove(&self, server: &Server) -> Option<Step> {
        let others: Vec<&Server> = self.list.iter().filter(|it| !it.is_learner && it.id != server.id).collect();
        let answering: Vec<&&Server> = others.iter().filter(|other| other.answers()).collect();
        if !server.is_learner && 2 * answering.len() <= others.len() {
            return None;
        }
        if !server.is_leader {
            return Some(Step::Remove(server.id));
        }
        answering.iter().find(|other| other.host.is_some()).map(|other| Step::HandOver(other.id))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::replacements::{MEMORY, Replacements, Seat};

    /// A host of the model. Its server answers two seconds after it was added.
    #[derive(Clone, Debug, Default)]
    struct Host {
        is_in_cluster: bool,
        is_down: bool,
        /// When it stopped or began to answer.
        since: u64,
        /// When it got a server, and whether that is a voter.
        server: Option<(u64, bool)>,
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Join(usize),
        Leave(usize),
        Crash(usize),
        Return(usize),
    }

    struct Model {
        hosts: Vec<Host>,
        now: u64,
        leader: usize,
        last_hope: u64,
        replacements: Replacements,
        /// No new server begins to answer.
        is_overloaded: bool,
    }

    impl Model {
        fn new() -> Self {
            let mut hosts = vec![Host::default(); 8];
            hosts[0] = Host { is_in_cluster: true, server: Some((0, true)), ..Host::default() };
            Self { hosts, now: 0, leader: 0, last_hope: 0, replacements: Replacements::default(), is_overloaded: false }
        }

        fn voters(&self) -> Vec<usize> {
            let is_voter = |i: &usize| self.hosts[*i].server.is_some_and(|(_, is_voter)| is_voter);
            (0..self.hosts.len()).filter(is_voter).collect()
        }

        fn has_majority(&self, voters: &[usize]) -> bool {
            2 * voters.iter().filter(|i| !self.hosts[**i].is_down).count() > voters.len()
        }

        fn apply(&mut self, event: Event) {
            let in_cluster = self.hosts.iter().filter(|host| host.is_in_cluster).count();
            let now = self.now;
            match event {
                Event::Join(i) => self.hosts[i].is_in_cluster = true,
                Event::Leave(i) if in_cluster > 1 => self.hosts[i].is_in_cluster = false,
                Event::Leave(_) => {}
                Event::Crash(i) | Event::Return(i) => {
                    let is_down = matches!(event, Event::Crash(_));
                    let host = &mut self.hosts[i];
                    if host.is_down != is_down {
                        (host.is_down, host.since) = (is_down, now);
                    }
                }
            }
        }

        fn observed(&mut self) -> Servers {
            let mut servers = Servers::default();
            for (i, host) in self.hosts.iter().enumerate() {
                let name = || format!("host{i}");
                servers.hosts += usize::from(host.is_in_cluster);
                let Some((added, is_voter)) = host.server else {
                    if host.is_in_cluster && !host.is_down {
                        servers.waiting.push(name());
                    }
                    continue;
                };
                let time = Duration::from_secs(self.now - host.since.max(added));
                let starts = !is_voter && (self.is_overloaded || time < Duration::from_secs(2));
                let contact = if host.is_down || starts { Contact::Silent(time) } else { Contact::Answers(time) };
                servers.list.push(Server {
                    id: i as u64,
                    host: host.is_in_cluster.then(name),
                    is_learner: !is_voter,
                    is_leader: i == self.leader,
                    contact,
                });
            }
            if !servers.stays_even() {
                self.last_hope = self.now;
            }
            servers.even_for = Duration::from_secs(self.now - self.last_hope);
            let seat = |it: &Server| Some(Seat { id: it.id, host: it.host.clone()?, is_learner: it.is_learner });
            let seats = servers.list.iter().filter_map(seat).collect();
            self.replacements.observe(Duration::from_secs(self.now), seats, &servers.waiting);
            servers.keeps_silent_voters = self.replacements.are_suspended(servers.wanted());
            servers
        }

        /// One second. Returns the step.
        fn tick(&mut self) -> Option<Step> {
            self.now += 1;
            let voters = self.voters();
            if !self.has_majority(&voters) {
                return None;
            }
            if self.hosts[self.leader].is_down || !voters.contains(&self.leader) {
                self.leader = *voters.iter().find(|i| !self.hosts[**i].is_down).unwrap();
            }
            let seen = self.observed();
            let step = step(&seen);
            match &step {
                None => {}
                Some(Step::Add(name)) => {
                    let host = &mut self.hosts[name.strip_prefix("host").unwrap().parse::<usize>().unwrap()];
                    assert!(host.server.is_none() && host.is_in_cluster && !host.is_down, "{seen:?}");
                    host.server = Some((self.now, false));
                }
                Some(Step::Promote(id)) => {
                    let host = &mut self.hosts[*id as usize];
                    assert!(!host.is_down, "{seen:?}");
                    host.server = Some((host.server.unwrap().0, true));
                }
                Some(Step::HandOver(id)) => {
                    assert!(voters.contains(&(*id as usize)) && !self.hosts[*id as usize].is_down, "{seen:?}");
                    self.leader = *id as usize;
                }
                Some(Step::Remove(id)) => {
                    let id = *id as usize;
                    assert_ne!(id, self.leader, "{seen:?}");
                    let left: Vec<usize> = voters.iter().copied().filter(|i| *i != id).collect();
                    assert!(!voters.contains(&id) || self.has_majority(&left), "{seen:?}");
                    self.hosts[id].server = None;
                }
            }
            let counted = seen.voters();
            let is_stuck =
                step.is_none() && counted.is_multiple_of(2) && !seen.list.iter().any(|server| server.is_learner);
            assert!(!is_stuck || seen.waiting.is_empty(), "an even number stays although a host waits: {seen:?}");
            step
        }
    }

    fn event() -> impl Strategy<Value = (u64, Event)> {
        let event = (0_usize..8, 0..4).prop_map(|(host, kind)| match kind {
            0 => Event::Join(host),
            1 => Event::Leave(host),
            2 => Event::Crash(host),
            _ => Event::Return(host),
        });
        (prop_oneof![0_u64..12, 0_u64..900], event)
    }

    proptest! {
        #[test]
        fn every_history_ends_with_the_wanted_number(events in prop::collection::vec(event(), 0..30)) {
            let mut model = Model::new();
            for (pause, event) in events {
                (0..pause).for_each(|_| drop(model.tick()));
                model.apply(event);
            }
            (0..8).for_each(|host| model.apply(Event::Return(host)));
            (0..300).for_each(|_| drop(model.tick()));
            for _ in 0..60 {
                prop_assert_eq!(model.tick(), None, "it does not come to rest");
            }
            let seen = model.observed();
            prop_assert!(seen.list.iter().all(|server| !server.is_learner && server.host.is_some()), "{:?}", seen);
            prop_assert_eq!(seen.list.len(), seen.wanted(), "{:?}", seen);
        }
    }

    #[test]
    fn three_hosts_get_three_servers_and_two_voters_exist_for_seconds_only() {
        let mut model = Model::new();
        model.apply(Event::Join(1));
        assert!((0..100).all(|_| model.tick().is_none()), "two hosts have one server");
        model.apply(Event::Join(2));
        let mut steps = Vec::new();
        let mut even = 0;
        for _ in 0..15 {
            steps.extend(model.tick());
            even += u32::from(model.voters().len() == 2);
        }
        let host = |i: u32| format!("host{i}");
        assert_eq!(steps, [Step::Add(host(1)), Step::Promote(1), Step::Add(host(2)), Step::Promote(2)]);
        assert!(even <= 4, "{even}");
    }

    #[test]
    fn a_host_that_waits_replaces_a_lost_voter_within_half_a_minute() {
        let mut model = Model::new();
        (1..4).for_each(|host| model.apply(Event::Join(host)));
        (0..30).for_each(|_| drop(model.tick()));
        assert_eq!(model.voters(), [0, 1, 2]);
        model.apply(Event::Crash(1));
        (0..14).for_each(|_| assert_eq!(model.tick(), None));
        (0..10).for_each(|_| drop(model.tick()));
        assert_eq!(model.voters(), [0, 2, 3]);
    }

    #[test]
    fn replacements_stop_while_they_keep_failing() {
        for (hosts, is_overloaded, least, most_removals) in [(7, true, 3, 2), (7, false, 5, 3), (4, false, 3, 3)] {
            let mut model = Model::new();
            (1..hosts).for_each(|host| model.apply(Event::Join(host)));
            (0..60).for_each(|_| drop(model.tick()));
            let loses_seat = |model: &mut Model| {
                let voter = *model.voters().last().unwrap();
                model.apply(Event::Crash(voter));
                (0..30).for_each(|_| drop(model.tick()));
                let is_removed = !model.voters().contains(&voter);
                model.apply(Event::Return(voter));
                (0..30).for_each(|_| drop(model.tick()));
                is_removed
            };
            model.is_overloaded = is_overloaded;
            let removals = (0..30).filter(|round| (is_overloaded || *round < 9) && loses_seat(&mut model)).count();
            assert_eq!((model.voters().len(), removals), (least, most_removals), "{hosts} {is_overloaded}");
            model.is_overloaded = false;
            (0..MEMORY.as_secs()).for_each(|_| drop(model.tick()));
            assert!(loses_seat(&mut model) && model.voters().len() == wanted_voters(hosts), "after the calm");
        }
    }

    #[test]
    fn two_servers_wait_for_the_host_whose_server_has_resigned() {
        let mut model = Model::new();
        (1..3).for_each(|host| model.apply(Event::Join(host)));
        (0..60).for_each(|_| drop(model.tick()));
        model.apply(Event::Crash(1));
        model.hosts[1].server = None;
        (0..14).for_each(|_| assert_eq!(model.tick(), None));
        assert_eq!(model.tick(), Some(Step::Remove(2)));
    }

    #[test]
    fn the_keys_of_hosts_of_releases_open_whole() {
        pgherd_testing::released::assert_opens_as::<crate::client::HostKey>("/pgherd/hosts");
    }
}
