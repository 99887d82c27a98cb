//! What is known of the server between two calls.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use pgherd_cluster::faulty_setting::FaultySetting;
use pgherd_cluster::symptoms::{LinkFault, WriteObstacle};
use pgherd_cluster::{ArchiveNeed, Archiving, ControlData, Lsn, PendingValue, Role, Timeline, Upstream, WalOnDisk};
use pgherd_config::by_role::SettingsRole;
use pgherd_io::clock::{Clock, SystemClock};

use super::target_timeline::ForeignTimeline;
use super::{custom_bootstrap, probe};
use crate::client::connection::ConnectionFailure;
use crate::client::query::StartupProcess;
use crate::processes::leftovers::UnkillablePrograms;
use crate::processes::process::Postmaster;
use crate::processes::relay::RelayedOutput;

/// Cached facts about the server and its files.
#[derive(Default)]
pub(super) struct ServerFacts {
    /// The role last set by the agent, for callbacks.
    pub(super) role: Option<Role>,
    /// Whether this member leads a standby cluster. `None`: the DCS was not read yet.
    pub(super) is_standby_leader: Option<bool>,
    /// The postmaster that the facts below are about.
    pub(super) postmaster: Option<Postmaster>,
    /// The dead postmaster whose orphaned processes were killed already. Inner `None`: no postmaster was known.
    pub(super) orphans_killed_after: Option<Option<Postmaster>>,
    /// The settings of the running server are known: the agent has started it, or has read them.
    pub(super) is_adopted: bool,
    /// Whether the server was already being promoted when the agent first saw it. `None`: not known yet.
    pub(super) is_promoted_by_others: Option<bool>,
    /// The standby has the settings of a primary, because its promotion follows.
    pub(super) is_to_be_promoted: bool,
    /// What the next promotion expects from the archive.
    pub(super) archive_need: ArchiveNeed,
    /// When the agent first began to prepare the promotion.
    pub(super) promotion_began: Option<Instant>,
    /// When the agent first requested the promotion.
    pub(super) promoting_since: Option<Instant>,
    /// When the promoted server began to accept writes.
    pub(super) writable_since: Option<Instant>,
    /// The timeline that the standby replayed, and the position up to which it had replayed the WAL then.
    pub(super) standby_timeline: Option<(Lsn, Timeline)>,
    /// The timeline of the running server, by the last probe that has found it.
    pub(super) timeline: Option<Timeline>,
    /// The replayed position by the last probe; `None`: the server is no standby.
    pub(super) replayed: Option<Lsn>,
    pub(super) foreign_timeline: Option<ForeignTimeline>,
    /// The highest foreign timeline that pgBackRest has delivered. A repository that fails looks like one without it.
    pub(super) taken_timeline: Option<Timeline>,
    pub(super) start_time: Option<String>,
    pub(super) version: Option<u32>,
    pub(super) is_rewindable: Option<bool>,
    pub(super) pending: BTreeMap<String, PendingValue>,
    /// The parameters last written.
    pub(super) wanted: BTreeMap<String, String>,
    /// The text of `postgresql.conf` as the agent last wrote it.
    pub(super) main_file: Option<String>,
    /// Files were written, and the server was not told to reload them yet.
    pub(super) must_reload: bool,
    /// The recovery settings last written. `None`: read them from the file.
    pub(super) recovery: Option<BTreeMap<String, String>>,
    /// The upstream that the standby should follow, for a restart that keeps its settings.
    pub(super) upstream: Option<Upstream>,
    /// Whether `hot_standby_feedback` is forced to `on`. `None`: not decided yet.
    pub(super) feedback: Option<bool>,
    /// The value of `synchronous_standby_names`, if the agent manages it.
    pub(super) managed: Option<String>,
    /// The value of `synchronous_standby_names` that all processes of the server were seen to use.
    pub(super) names_in_force: Option<String>,
    /// The control data, with modification time and inode of the file they were read from.
    pub(super) control: Option<((SystemTime, u64), ControlData)>,
    /// The WAL of the stopped server, with the control data at that time.
    pub(super) wal_on_disk: Option<(ControlData, WalOnDisk)>,
    /// `pg_waldump` has found the end of that WAL. Otherwise, there may be more.
    pub(super) is_wal_end_found: bool,
    /// The startup process at the last probe, and whether it has replayed the WAL that was there at its start.
    pub(super) replay: Option<(StartupProcess, bool)>,
    pub(super) has_rewind_program: Option<(PathBuf, bool)>,
    /// The server has an `archive_command`.
    pub(super) has_archive: bool,
    /// The last measurement of WAL archiving.
    pub(super) archiving: Option<Archiving>,
    /// The reason, last logged, why the server refused the agent's queries.
    pub(super) refusal: Option<String>,
    /// Why the last new connection failed although the agent's open one works.
    pub(super) new_connection_failure: Option<ConnectionFailure>,
    /// Set while the recovery of a custom bootstrap has not finished.
    pub(super) custom_bootstrap: Option<custom_bootstrap::CustomBootstrap>,
    /// The result of the last successful read of the files.
    pub(super) files: Option<probe::DataDirFacts>,
    pub(super) obstacle: Option<Obstacle>,
    /// Why the server has ended, did not start, or receives no WAL.
    pub(super) failure: Option<String>,
    pub(super) faulty_setting: Option<FaultySetting>,
    /// The upstream has removed the WAL that this standby requests.
    pub(super) lacks_removed_wal: bool,
    /// The logical slots that could not be copied at the last attempt. Each cycle tries again, but the log names a slot
    /// only once.
    pub(super) uncopied_slots: Vec<String>,
    /// The server was not seen to load a removed parameter's default, so it may need a restart that `pending` lacks.
    pub(super) is_reload_unseen: bool,
    /// Why the last clone has failed. It stays during the next attempt.
    pub(super) clone_failure: Option<String>,
    /// Which of the server's file systems has no space left.
    pub(super) full_disk: Option<String>,
    /// See [`pgherd_cluster::InstanceState::is_wal_disk_low`].
    pub(super) is_wal_disk_low: bool,
    /// A start has failed, and the server has not answered since.
    pub(super) is_start_failing: bool,
    /// The copy of the server's output, if that passes a relay.
    pub(super) output: Option<Arc<RelayedOutput>>,
    /// The error with which the server keeps refusing logins as a standby.
    pub(super) refused_logins: Option<WriteObstacle>,
    /// A probe has found the server running as a primary.
    pub(super) is_primary: bool,
    pub(super) write_obstacles: Option<Vec<WriteObstacle>>,
    pub(super) link_faults: Vec<LinkFault>,
    pub(super) size_bytes: Option<u64>,
}

impl ServerFacts {
    /// `None`: this may be a standby leader, and the DCS was not read yet.
    pub(super) fn settings_role(&self, is_standby: bool, in_standby_cluster: bool) -> Option<SettingsRole> {
        match self.is_standby_leader {
            _ if !is_standby || self.is_to_be_promoted || self.custom_bootstrap.is_some() => {
                Some(SettingsRole::Primary)
            }
            Some(true) => Some(SettingsRole::StandbyLeader),
            None if in_standby_cluster => None,
            Some(false) | None => Some(SettingsRole::Replica),
        }
    }

    /// `None`: the server does not archive, or that was not measured yet.
    pub(super) fn archiving(&self) -> Option<Archiving> {
        let foreign_timeline = self.foreign_timeline.as_ref().map(|foreign| foreign.timeline);
        self.archiving.filter(|_| self.has_archive).map(|measured| Archiving { foreign_timeline, ..measured })
    }

    /// Records that a server which this agent promotes accepts writes. `written`: the time of its control file, if that
    /// says `in production`. PostgreSQL writes the file at the end of the recovery, and a busy agent may look seconds
    /// later. A time outside of the promotion is that of another write, or of another clock.
    pub(super) fn note_writable(&mut self, written: Option<SystemTime>) {
        let Some(began) = self.promotion_began else { return };
        let now = Instant::now();
        let age = written.and_then(|at| SystemClock.since_epoch().checked_sub(at.duration_since(UNIX_EPOCH).ok()?));
        let since = age.and_then(|age| now.checked_sub(age)).filter(|since| *since >= began).unwrap_or(now);
        self.writable_since = Some(self.writable_since.map_or(since, |found| found.min(since)));
    }

    /// Sets the postmaster, and forgets what was known about the previous one.
    pub(super) fn set_postmaster(&mut self, postmaster: Option<Postmaster>) {
        self.postmaster = postmaster;
        self.is_adopted = false;
        (self.is_promoted_by_others, self.is_to_be_promoted) = (None, false);
        (self.promotion_began, self.promoting_since, self.writable_since) = (None, None, None);
        (self.start_time, self.version, self.is_rewindable) = (None, None, None);
        (self.has_archive, self.archiving) = (false, None);
        self.archive_need = ArchiveNeed::default();
        (self.standby_timeline, self.timeline, self.replayed) = (None, None, None);
        (self.must_reload, self.names_in_force) = (false, None);
        (self.is_primary, self.write_obstacles, self.link_faults) = (false, None, Vec::new());
        (self.new_connection_failure, self.clone_failure, self.refused_logins) = (None, None, None);
    }
}

/// Why the server cannot be started and the data directory cannot be filled.
pub(super) enum Obstacle {
    /// Programs of an earlier agent cannot be killed.
    Unkillable(UnkillablePrograms),
    /// The old data cannot be moved out of the way.
    Removal(String),
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_control_file_tells_when_a_server_became_writable() {
        let ago = |seconds| Some(UNIX_EPOCH + SystemClock.since_epoch() - Duration::from_secs(seconds));
        for (case, written, writable_seconds) in [
            ("it is noticed late", ago(3), 3),
            ("the file is from before the promotion", ago(6), 0),
            ("the file is from the future", ago(0).map(|now| now + Duration::from_secs(60)), 0),
            ("the file is not known", None, 0),
        ] {
            let promotion_began = Instant::now().checked_sub(Duration::from_secs(5));
            let mut facts = ServerFacts { promotion_began, ..ServerFacts::default() };
            facts.note_writable(written);
            // A checkpoint has written the file again.
            facts.note_writable(ago(0));
            let writable = facts.writable_since.unwrap().elapsed();
            assert_eq!(writable.as_secs_f64().round(), f64::from(writable_seconds), "{case}");
        }
    }
}
