//! Replication between the servers of a simulation, and the commits that wait for it.

use pgherd::cluster::{MemberName, StandbyNames};
use tokio::time::Instant;

use crate::server::{HalfOpen, Receiver};

use super::{RECEIVER_TIMEOUT, STREAM_TIMEOUT, Servers, SimState};

impl SimState {
    /// Advances the replication of one standby: its connection, the WAL it receives and the positions it reports.
    pub(super) fn replicate(&mut self, member: usize, servers: &Servers) {
        let me = &self.servers[member];
        let disk_is_full = self.defects.get(member).is_some_and(|defects| defects.disk_is_full);
        let follows = me.is_up() && me.in_recovery && !me.is_frozen && !disk_is_full;
        if !follows {
            return;
        }
        let followed = me.upstream.as_ref().and_then(|name| servers.index(name)).filter(|up| *up != member);
        let upstream = if me.follows_remote { Some(servers.remote_at(me.remote_host.as_deref())) } else { followed };
        let now = Instant::now();
        let Some(up) = upstream else {
            self.servers[member].receiver = None;
            return;
        };
        let is_connected = me.receiver.is_some_and(|receiver| receiver.from == up);
        if self.receiver_hangs(member) {
            let is_open = is_connected && self.servers[up].is_alive();
            let is_in_time = |receiver: &Receiver| is_open && now < receiver.last_message + RECEIVER_TIMEOUT;
            self.servers[member].receiver = me.receiver.filter(is_in_time);
            return;
        }
        if !is_connected {
            self.try_to_connect(member, up);
        }
        let Some(mut receiver) = self.servers[member].receiver else { return };
        if let Some(status) = receiver.half_open {
            if status == HalfOpen::Streaming && now > receiver.last_message + RECEIVER_TIMEOUT {
                self.servers[member].receiver = None;
            }
            return;
        }
        let (down, back) = (self.replicates(up, member), self.replicates(member, up));
        let is_dead = !self.servers[up].is_alive() && down;
        if is_dead || now > receiver.last_message + STREAM_TIMEOUT {
            self.servers[member].receiver = None;
            return;
        }
        let lags = (self.lag_percent > 0 && self.rng.below(100) < self.lag_percent) || self.receives_no_wal[member];
        let lags = lags || (self.loses_packets.get(up) == Some(&true) && self.rng.percent(70));
        if down && self.servers[up].sends() && !lags {
            let Ok([me, source]) = self.servers.get_disjoint_mut([member, up]) else { return };
            if !me.may_stream_from(source) {
                me.receiver = None;
                return;
            }
            if !me.is_part_of(source) {
                if me.is_on_lost_fork_of(source) {
                    me.receiver = None;
                    return;
                }
                let from = servers.names.get(up).map_or("the remote primary", |name| name.as_str());
                let text = format!("{} streams from {from} although it has diverged", servers.names[member]);
                return self.report_violation(text);
            }
            me.wal.extend_from_slice(&source.wal[me.wal.len()..]);
            me.history.clone_from(&source.history);
            me.has_next_history = false;
            if back {
                receiver.last_message = now;
            }
        }
        if back && !lags {
            receiver.confirmed = self.servers[member].wal.len();
        }
        self.servers[member].receiver = Some(receiver);
    }

    /// Whether packets of replication get from one server to another.
    pub(crate) fn replicates(&self, from: usize, to: usize) -> bool {
        !self.cut[from][to] && [from, to].iter().all(|end| self.is_replication_cut.get(*end) != Some(&true))
    }

    fn try_to_connect(&mut self, member: usize, up: usize) {
        let now = Instant::now();
        self.servers[member].receiver = None;
        if self.servers[member].is_replay_held {
            return;
        }
        let source = &self.servers[up];
        let is_linked = self.can_connect(member, up) && self.replicates(member, up);
        // A standby retries at irregular intervals.
        let connects = source.is_up() && !source.is_frozen && is_linked && self.rng.percent(8);
        let lacks_segment = self.servers[member].lacks_segment;
        let is_same_cluster = self.servers[member].is_upgraded == source.is_upgraded;
        if connects && is_same_cluster && !lacks_segment && self.servers[member].may_stream_from(&self.servers[up]) {
            self.next_pid += 1;
            let pid = self.next_pid;
            self.servers[member].receiver =
                Some(Receiver { from: up, confirmed: 0, last_message: now, pid, half_open: None });
        } else if connects {
            // The standby receives the history files before the upstream refuses to stream.
            self.servers[member].has_next_history = self.servers[up].timeline() > self.servers[member].timeline();
        }
    }

    /// The position in the WAL of this server up to which commits need not wait for standbys any longer.
    /// `namesake`: the member in whose name a stranger confirms everything.
    fn confirmed_position(&self, member: usize, names: &[MemberName], namesake: Option<usize>) -> usize {
        let reached = |wanted: &StandbyNames| {
            if wanted.number == 0 {
                return usize::MAX;
            }
            let is_named = |standby: usize| wanted.names.contains(&names[standby].to_lowercase());
            let position = |standby: usize| {
                let receiver = self.servers[standby].receiver.filter(|receiver| receiver.from == member)?;
                (is_named(standby) && !self.standbys.withholds_replay(standby)).then_some(receiver.confirmed)
            };
            let mut positions: Vec<usize> = (0..names.len()).filter_map(position).collect();
            positions.extend(namesake.filter(|standby| is_named(*standby)).map(|_| usize::MAX));
            positions.sort_unstable();
            positions.len().checked_sub(wanted.number).map_or(0, |at| positions[at])
        };
        let sync_names = &self.servers[member].sync_names;
        let before = sync_names.previous.as_ref().filter(|(_, until)| Instant::now() < *until);
        reached(&sync_names.current).max(before.map_or(0, |(old, _)| reached(old)))
    }

    /// Acknowledges the commits that need not wait any longer.
    pub(super) fn acknowledge(&mut self, names: &[MemberName], is_protected: bool) {
        let positions = |namesake| (0..names.len()).map(|it| self.confirmed_position(it, names, namesake)).collect();
        let confirmed: Vec<usize> = positions(self.standbys.namesake);
        // No leader can prevent that a namesake confirms commits before it is noticed.
        let is_unnoticed = self.standbys.namesake.is_some() && !self.standbys.is_namesake_known;
        let by_members: Option<Vec<usize>> = is_unnoticed.then(|| positions(None));
        // Rows that a machine acknowledges in asynchronous mode between its resumption and the action of the guard are
        // lost, also if synchronous mode was switched on in the meantime. With synchronous standbys, commits wait for
        // them, and they no longer stream from this machine.
        let may_lose_rows =
            |member| self.is_just_resumed(member) && self.servers[member].sync_names.current.number == 0;
        let protected: Vec<bool> = (0..names.len()).map(|member| is_protected && !may_lose_rows(member)).collect();
        let Self { pending_commits, servers, acknowledged, acknowledged_count, last_acknowledged, .. } = self;
        let sorted = acknowledged.len().saturating_sub(1);
        pending_commits.retain(|commit| {
            let server = &servers[commit.member];
            if server.incarnation != commit.incarnation || !server.is_up() {
                return false;
            }
            if server.is_frozen || commit.position > confirmed[commit.member] {
                return true;
            }
            *acknowledged_count += 1;
            last_acknowledged[commit.member] = Some((commit.position, commit.row));
            let is_safe = by_members.as_ref().is_none_or(|reached| commit.position <= reached[commit.member]);
            if protected[commit.member] && is_safe {
                acknowledged.push(commit.row);
            }
            false
        });
        if !acknowledged[sorted..].is_sorted() {
            acknowledged.sort_unstable();
        }
    }
}
