//! What a simulated server reports to its agent and to other members.

use pgherd::agent::SharedState;
use pgherd::cluster::{
    CONNECTING, ControlData, DataDir, InstanceState, Lsn, Monitor, PeerAnswer, PostgresState, SystemId, Timeline,
    WalOnDisk, WalReceiver, WalSender, as_ms,
};
use tokio::time::Instant;

use crate::commits::Delay;
use crate::postgres::{SYSTEM_ID, SimPostgres, UPGRADED_ID};
use crate::server::{HalfOpen, Phase, Receiver, Server};
use crate::servers::{Servers, SimState};

impl SimPostgres {
    /// The rows of `pg_stat_replication`.
    fn senders(&self, state: &SimState) -> Vec<WalSender> {
        let wanted = &state.servers[self.index].sync_names.current;
        let end = Some(Lsn(state.servers[self.index].lsn()));
        let mut synchronous = 0;
        let mut senders = Vec::new();
        for (member, (name, server)) in self.servers.names.iter().zip(&state.servers).enumerate() {
            let is_ours = |receiver: &Receiver| receiver.from == self.index && receiver.half_open.is_none();
            let Some(receiver) = server.receiver.filter(is_ours) else { continue };
            let named = wanted.names.contains(&name.to_lowercase());
            let sync_state = match (named, wanted.is_quorum) {
                (false, _) => "async",
                (true, true) => "quorum",
                (true, false) if synchronous < wanted.number => {
                    synchronous += 1;
                    "sync"
                }
                (true, false) => "potential",
            };
            let lsn = Some(Lsn(1000 + 10 * receiver.confirmed as u64));
            senders.push(WalSender {
                application_name: name.to_string(),
                sync_state: sync_state.into(),
                write_lsn: lsn,
                flush_lsn: lsn,
                replay_lsn: if state.standbys.delays[member].is_some() { Some(Lsn(1000)) } else { lsn },
                sent_lsn: end,
                pid: Some(receiver.pid),
                slot: Some(name.slot_name()),
                retransmissions: (!state.replicates(self.index, member) || !state.replicates(member, self.index))
                    .then_some(3),
                ..WalSender::default()
            });
        }
        senders.extend(state.standbys.namesake.map(|member| WalSender {
            application_name: self.servers.names[member].to_string(),
            sync_state: if wanted.is_quorum { "quorum" } else { "potential" }.into(),
            write_lsn: end,
            flush_lsn: end,
            replay_lsn: end,
            sent_lsn: end,
            ..WalSender::default()
        }));
        senders
    }

    fn monitor(&self, state: &SimState) -> Option<Monitor> {
        let server = &state.servers[self.index];
        if !server.is_up() || server.is_frozen {
            return None;
        }
        let timeline = Some(Timeline(server.timeline()));
        let standby = Lsn(if server.in_recovery { server.lsn() } else { 0 });
        let waiting = state.pending_commits.iter().filter(|commit| commit.member == self.index);
        let is_delayed = server.in_recovery && state.standbys.delays[self.index] == Some(Delay::Published);
        Some(Monitor {
            in_recovery: server.in_recovery,
            timeline,
            control_timeline: if server.checkpointed { timeline } else { Some(Timeline(0)) },
            flush_lsn: Lsn(if server.in_recovery { 0 } else { server.lsn() }),
            replay_lsn: standby,
            receive_lsn: standby,
            recovery_bytes: state.recovery_bytes.filter(|_| !server.in_recovery),
            senders: self.senders(state),
            synchronous_standby_names: server.sync_names.text.clone(),
            is_checkpointer_busy: !server.sync_names.text.is_empty()
                && server.checkpoint_until.is_some_and(|until| Instant::now() < until),
            are_names_in_force: server.sync_names.seen_from.is_some_and(|from| Instant::now() >= from),
            synchronous_commit: state.standbys.level.of_server().into(),
            waiting_commits: waiting.take(8).map(|commit| commit.row.to_string()).collect(),
            apply_delay_ms: is_delayed.then_some(3_600_000),
            is_replay_held: server.is_replay_held,
            is_archiving: state.archive.is_some(),
            has_restore_command: state.archive.is_some() && server.in_recovery,
            has_next_history: server.has_next_history,
            receiver: server.receiver.filter(|_| server.in_recovery).map(|receiver| WalReceiver {
                pid: Some(receiver.pid),
                status: Some(
                    if receiver.half_open == Some(HalfOpen::Connecting) { CONNECTING } else { "streaming" }.into(),
                ),
                timeline,
                slot_name: Some(self.servers.names[self.index].slot_name()),
                conninfo: self.sender(server).map(|(host, port)| format!("host={host} port={port}")),
                sender: self.sender(server),
                silent_ms: u64::try_from(receiver.last_message.elapsed().as_millis()).ok(),
                ..WalReceiver::default()
            }),
            ..Monitor::default()
        })
    }

    /// The address from which a standby receives WAL.
    fn sender(&self, server: &Server) -> Option<(String, u16)> {
        let name = self.servers.names.get(server.receiver?.from)?;
        Some((name.to_string(), 5432))
    }

    pub(crate) fn instance(&self) -> InstanceState {
        let state = self.servers.state();
        let server = &state.servers[self.index];
        let by_phase = match server.phase {
            Phase::Up => PostgresState::Running,
            Phase::Starting { .. } => PostgresState::Starting,
            Phase::Stopping { .. } => PostgresState::Stopping,
            Phase::Down if server.start_failed => PostgresState::StartFailed,
            Phase::Down if server.crashed => PostgresState::Crashed,
            Phase::Down => PostgresState::Stopped,
        };
        let timeline = (server.timeline() > 0).then(|| Timeline(server.timeline()));
        let cluster_state = match (server.is_clean, server.was_in_recovery) {
            (true, false) => "shut down",
            (true, true) => "shut down in recovery",
            (false, false) => "in production",
            (false, true) => "in archive recovery",
        };
        let is_down = !server.is_alive();
        let system_id = SystemId::parse(if server.is_upgraded { UPGRADED_ID } else { SYSTEM_ID });
        InstanceState {
            data_dir: if server.has_data { DataDir::Present } else { DataDir::Empty },
            unfinished: server.unfinished,
            lost_commits: self.servers.far.get().and_then(|far| far.lost_commits(self.index)),
            state: Some(server.operation.unwrap_or(by_phase)),
            is_postmaster_alive: !is_down,
            accepts_connections: server.is_up() && !server.is_frozen,
            is_restarting_backends: server.is_restarting_backends && !server.in_recovery,
            postmaster_start_time: None,
            monitor: self.monitor(&state),
            control: (is_down && server.has_data).then(|| ControlData {
                cluster_state: cluster_state.into(),
                system_id: system_id.clone(),
                checkpoint: Lsn(server.last_record()),
                checkpoint_timeline: timeline,
                min_recovery: Lsn(if server.was_in_recovery { server.lsn() } else { 0 }),
                min_recovery_timeline: timeline,
                rewindable: true,
            }),
            wal_on_disk: (server.has_data && !server.is_up() && server.unfinished.is_none()).then(|| WalOnDisk {
                end: Some(Lsn(server.lsn())),
                timeline,
                returns: false,
            }),
            system_id: system_id.filter(|_| server.has_data),
            is_recovery_configured: server.has_standby_signal,
            is_promoting: server.promotes_at.is_some(),
            archive_progress: server.archive_request.map(|request| as_ms(request.since.elapsed())),
            server_version: Some(150_018),
            can_rewind: !self.servers.setups[self.index].cannot_rewind,
            new_connections_fail: server.is_up() && state.defects[self.index].new_connections_fail,
            blocked_context_switches: server.is_frozen.then_some(server.incarnation),
            ..InstanceState::default()
        }
    }
}

/// The REST API's answer to another member that compares WAL positions. `agent`: the state of the member's agent.
pub(crate) fn peer_answer(servers: &Servers, member: usize, agent: Option<&SharedState>) -> PeerAnswer {
    let state = servers.state();
    let server = &state.servers[member];
    if !server.is_up() || server.is_frozen {
        let wal = agent.filter(|_| !server.is_frozen).and_then(|agent| agent.state().wal_on_disk);
        return match wal.filter(|wal| wal.returns) {
            Some(wal) => PeerAnswer::Returning { wal, tags: state.tags[member].published() },
            None => PeerAnswer::Unreachable("no WAL position in the answer".into()),
        };
    }
    PeerAnswer::Answered {
        in_recovery: server.in_recovery,
        position: if server.in_recovery { Lsn(server.lsn()) } else { Lsn::ZERO },
        backlog_bytes: 0,
        timeline: Some(Timeline(server.timeline())),
        tags: state.tags[member].published(),
        watchdog_failed: false,
    }
}
