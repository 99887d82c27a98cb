//! Decides whether the local data directory can follow a leader, and runs `pg_rewind` if it cannot.
//!
//! The comparison of histories is pure ([`compare`], [`after_shutdown`]). The other functions query the servers and run
//! the programs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::{ControlData, Divergence, HistoryLine, Lsn, RewindOutcome, Timeline, UnfinishedJob, Upstream};

use super::unfinished;
use crate::PgError;
use crate::blocking;
use crate::client::connection::{CONNECT_LIMIT, in_time};
use crate::client::limits;
use crate::client::pgpass::ConnParams;
use crate::client::replication::{ConnectionTarget, Replication, parse_history};
use crate::configured;
use crate::create::copy_meter::CopyMeter;
use crate::installation::{Installation, describe};
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, ProgramOutput, options};
use crate::wal::archive::archive_ready_segments;
use crate::wal::waldump;

mod branch;
mod kept_wal;
mod left_behind;
mod missing;
mod own_wal;
mod passed_fork;
mod young_timeline;

use kept_wal::OpenSegments;
pub(crate) use left_behind::before_clone;

/// Time limit for each answer to a replication command.
const LIMIT: Duration = Duration::from_secs(5);

/// Time limit for a checkpoint on the leader of another cluster, which may have much to write.
const CHECKPOINT_LIMIT: Duration = Duration::from_secs(300);

/// How long to wait until the leader has flushed its WAL. Its WAL writer runs every 200 ms by default.
const FLUSH_LIMIT: Duration = Duration::from_secs(3);

/// How often the agent checks whether the leader has flushed its WAL.
const FLUSH_TICK: Duration = Duration::from_millis(20);

/// Messages of the operating system about a lack of resources. It may be over soon, so the rewind is tried again.
const SHORTAGES: [&str; 4] =
    ["No space left on device", "Disk quota exceeded", "Cannot allocate memory", "Too many open files"];

/// Messages of libpq and of the server about a connection that has ended. The leader may answer again a moment later.
const DISCONNECTIONS: [&str; 5] = [
    "server closed the connection unexpectedly",
    "SSL SYSCALL error",
    "SSL connection has been closed unexpectedly",
    "could not receive data from server",
    "terminating connection",
];

/// Options of `pg_rewind` that the agent sets itself, or that make no sense here.
pub(crate) const FORBIDDEN: [&str; 10] = [
    "target-pgdata",
    "source-pgdata",
    "source-server",
    "write-recovery-conf",
    "dry-run",
    "restore-target-wal",
    "config-file",
    "no-ensure-shutdown",
    "version",
    "help",
];

/// The position of the local server in its own history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPosition {
    /// `true`: a standby, and `lsn` is the last replayed position. `false`: a stopped primary, and `lsn` is its
    /// shutdown checkpoint.
    pub in_recovery: bool,
    /// The timeline.
    pub timeline: Timeline,
    /// The position on that timeline.
    pub lsn: Lsn,
}

/// The result of comparing two histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The local position is not part of the leader's history.
    Diverged,
    /// The local position is part of the leader's history.
    Consistent,
    /// The local server was a primary and stopped before this position, where the leader's timeline begins. The result
    /// depends on whether its shutdown checkpoint ends exactly there; see [`after_shutdown`].
    ForkedAt(Lsn),
}

/// The position of a stopped server, from its control data. `None`: it was not shut down cleanly.
fn stopped_position(control: &ControlData) -> Option<LocalPosition> {
    let as_primary = || {
        let timeline = control.checkpoint_timeline?;
        Some(LocalPosition { in_recovery: false, timeline, lsn: control.checkpoint })
    };
    match control.cluster_state.as_str() {
        "shut down" => as_primary(),
        "shut down in recovery" | "in archive recovery" => match control.min_recovery_timeline {
            Some(timeline) if control.min_recovery != Lsn::ZERO => {
                Some(LocalPosition { in_recovery: true, timeline, lsn: control.min_recovery })
            }
            // A standby that has not replayed anything after its checkpoint.
            _ => as_primary(),
        },
        _ => None,
    }
}

/// Compares the local position with a leader on timeline `leader`. `history` is the leader's history, and is needed
/// only if the local timeline is older.
pub fn compare(local: &LocalPosition, leader: Timeline, history: &[HistoryLine]) -> Comparison {
    match local.timeline.cmp(&leader) {
        std::cmp::Ordering::Greater => return Comparison::Diverged,
        std::cmp::Ordering::Equal => return Comparison::Consistent,
        std::cmp::Ordering::Less => {}
    }
    // The history is in ascending order. If a later timeline comes first, the local one is no ancestor.
    match history.iter().find(|line| line.timeline >= local.timeline) {
        Some(line) if line.timeline == local.timeline => {
            if local.in_recovery {
                if local.lsn > line.switch { Comparison::Diverged } else { Comparison::Consistent }
            } else if local.lsn >= line.switch {
                Comparison::Diverged
            } else {
                Comparison::ForkedAt(line.switch)
            }
        }
        _ => Comparison::Diverged,
    }
}

/// Whether the local timelines are the leader's, not different ones with the same numbers: a member that did not know a
/// timeline may have used its number again. Every local fork must be in the leader's history.
pub fn is_same_branch(ours: &[HistoryLine], leaders: &[HistoryLine]) -> bool {
    let fork = |line: &HistoryLine| (line.timeline, line.switch);
    ours.len() <= leaders.len() && ours.iter().zip(leaders).all(|(own, theirs)| fork(own) == fork(theirs))
}

/// The forks before this timeline, from the local history file. Empty if the file is missing.
fn own_history(installation: &Installation, timeline: Timeline) -> Vec<HistoryLine> {
    let path = installation.wal_dir().join(timeline.history_file());
    std::fs::read_to_string(path).map(|text| parse_history(&text)).unwrap_or_default()
}

/// The timeline of a stopped standby that PostgreSQL would not start on the timeline `latest`, because it has passed
/// that fork. Blocks.
pub(crate) fn timeline_beyond_fork(wal_dir: &Path, control: &ControlData) -> Option<Timeline> {
    stopped_position(control).filter(|local| !passed_fork::files(wal_dir, local).is_empty()).map(|it| it.timeline)
}

/// Decides the case [`Comparison::ForkedAt`]: a former primary is consistent only if its shutdown checkpoint ends
/// exactly where the leader's timeline begins. Then the leader has all of its WAL. An unknown end counts as diverged.
pub fn after_shutdown(switch: Lsn, checkpoint_end: Option<Lsn>) -> Comparison {
    if checkpoint_end == Some(switch) { Comparison::Consistent } else { Comparison::Diverged }
}

/// Compares the local history with the leader's. If anything is uncertain, the result is [`Divergence::Unknown`], and
/// the agent tries again. Removes the history files that would keep consistent data from following.
pub async fn check_divergence(installation: &Installation, leader: &Upstream) -> Divergence {
    match compare_with_leader(installation, leader).await {
        Ok(Comparison::Consistent) => Divergence::Consistent,
        Ok(Comparison::Diverged | Comparison::ForkedAt(_)) => Divergence::Diverged,
        Err(error) => {
            tracing::info!("divergence from the leader is not known yet: {error}");
            Divergence::Unknown(error.to_string())
        }
    }
}

async fn compare_with_leader(installation: &Installation, leader: &Upstream) -> Result<Comparison, PgError> {
    let local = local_position(installation).await?;
    tracing::info!("Local timeline={} lsn={}", local.timeline, local.lsn);
    check_not_in_recovery(installation, leader).await?;
    let mut connection =
        Replication::connect(&ConnectionTarget::new(&installation.replication_params(leader))?, LIMIT).await?;
    let identity = connection.identify_system().await?;
    tracing::info!("primary_timeline={}", identity.timeline);
    let history = if local.timeline <= identity.timeline && identity.timeline > Timeline(1) {
        connection.timeline_history(identity.timeline).await?
    } else {
        Vec::new()
    };
    if !history.is_empty() {
        tracing::info!("primary: history={}", excerpt(&history, local.timeline));
    }
    if local.timeline <= identity.timeline && !is_same_branch(&own_history(installation, local.timeline), &history) {
        tracing::warn!(
            "the leader's timelines up to {} differ from the local ones, although they have the same numbers",
            local.timeline
        );
        return Ok(Comparison::Diverged);
    }
    let comparison = match compare(&local, identity.timeline, &history) {
        Comparison::ForkedAt(switch) => {
            let end = waldump::checkpoint_end(installation, local.timeline, local.lsn).await;
            after_shutdown(switch, end)
        }
        settled => settled,
    };
    if comparison == Comparison::Consistent {
        let wal_dir = installation.wal_dir();
        blocking(move || passed_fork::remove(&wal_dir, &local)).await?;
    }
    Ok(comparison)
}

/// The local position: from the running standby, or from the control data of a stopped server.
async fn local_position(installation: &Installation) -> Result<LocalPosition, PgError> {
    if installation.is_running() {
        match running_position(installation).await {
            Ok(position) => return Ok(position),
            // While a server replays WAL, its control data lag behind. They are used only if it cannot be queried yet.
            Err(_) if installation.state().0.is_starting() => {
                tracing::info!("PostgreSQL is still starting up, will use pg_controldata as a fallback");
            }
            Err(error) => return Err(error),
        }
    }
    let control = installation.control_data().await?;
    stopped_position(&control).ok_or_else(|| {
        PgError::Refused(format!("the local position is not known while the server is `{}`", control.cluster_state))
    })
}

async fn running_position(installation: &Installation) -> Result<LocalPosition, PgError> {
    let client = installation.connect_local(None, "Patroni", CONNECT_LIMIT).await?;
    let query = "SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.pg_last_wal_replay_lsn()::text";
    let row = in_time("replayed position", client.query_one(query, &[])).await?;
    let lsn: Option<String> = row.get(1);
    let lsn = lsn.and_then(|lsn| lsn.parse().ok()).filter(|lsn| *lsn != Lsn::ZERO);
    let lsn = lsn.filter(|_| row.get(0)).ok_or_else(|| PgError::Query("no replayed position".to_owned()))?;
    let mut connection =
        Replication::connect(&ConnectionTarget::new(&installation.local_replication_params())?, LIMIT).await?;
    let timeline = connection.identify_system().await?.timeline;
    Ok(LocalPosition { in_recovery: true, timeline, lsn })
}

/// Fails if the leader is still in recovery, because it has no history of its own to compare with then.
async fn check_not_in_recovery(installation: &Installation, leader: &Upstream) -> Result<(), PgError> {
    let client = installation.connect(&rewind_params(installation, leader)).await?;
    let row = in_time("role of the leader", client.query_one("SELECT pg_catalog.pg_is_in_recovery()", &[])).await?;
    if row.get(0) {
        tracing::info!("Leader is still in_recovery and therefore can't be used for rewind");
        return Err(PgError::Refused("the leader is still in recovery".to_owned()));
    }
    Ok(())
}

fn rewind_params(installation: &Installation, leader: &Upstream) -> ConnParams {
    let mut params = installation.rewind_params(leader);
    params.extra.push(("target_session_attrs".to_owned(), "read-write".to_owned()));
    params
}

/// The history lines around the local timeline, for the log.
fn excerpt(history: &[HistoryLine], ours: Timeline) -> String {
    let at = history.iter().position(|line| line.timeline >= ours).unwrap_or(history.len().saturating_sub(1));
    let show = |line: &HistoryLine| format!("{}\t{}\t{}", line.timeline, line.switch, line.reason);
    let (first, last) = (at.saturating_sub(3), (at + 2).min(history.len()));
    let mut lines: Vec<String> = history[first..last].iter().map(show).collect();
    if first > 0 {
        lines.insert(0, "...".to_owned());
    }
    if last + 1 < history.len() {
        lines.push("...".to_owned());
    }
    if last < history.len() {
        lines.extend(history.last().map(show));
    }
    lines.join("\n")
}

/// Runs `pg_rewind` on the stopped data directory. Checks the leader again afterwards, to distinguish a real failure
/// from a leader that has become unreachable.
///
/// A `pg_rewind` that was killed may be repeated: it uses the old control file and the old WAL until its end, and fails
/// if it has already overwritten too much of them. After a power failure it must not be repeated: files copied by the
/// first run may not have reached the disk, and the second run would take them for complete. Nor may it be repeated
/// from another leader: the first run may have copied changes that only the old leader had, and the second run replaces
/// only what differs in size or was changed here.
pub async fn rewind(installation: &Installation, leader: &Upstream, cancel: &CancellationToken) -> RewindOutcome {
    let previous = previous_rewind(installation).await;
    match &previous {
        PreviousRewind::Complete => {
            tracing::info!("the pg_rewind of the previous agent was complete");
            return finish(installation, leader, OpenSegments::default(), cancel).await;
        }
        PreviousRewind::Lost => {
            return RewindOutcome::Failed(
                "the machine went down during the last pg_rewind, so the data may be incomplete; reinitialize this \
                 member"
                    .to_owned(),
            );
        }
        PreviousRewind::Absent | PreviousRewind::Half(_) => {}
    }
    let name = leader.name();
    let source = match prepare(installation, leader, cancel).await {
        Ok(source) => source,
        Err(error) => {
            tracing::warn!("Can not use {name} for rewind: {error}");
            return RewindOutcome::SourceLost(error.to_string());
        }
    };
    if let PreviousRewind::Half(before) = &previous
        && before.as_ref() != Some(&source)
    {
        return RewindOutcome::Failed(format!(
            "the last pg_rewind was interrupted while it copied data from {}, which may contain changes that {source} \
             lacks; reinitialize this member",
            before.as_deref().unwrap_or("an unknown server")
        ));
    }
    if let Ok(timeline) = conflicting_timeline(installation, leader).await {
        let why = format!(
            "timeline {timeline} is not the same here and on {name}, but pg_rewind cannot distinguish them and \
             would do nothing: reinitialize this member"
        );
        tracing::error!("Failed to rewind from healthy primary: {name}: {why}");
        return RewindOutcome::Failed(why);
    }
    if previous == PreviousRewind::Absent
        && let Err(refusal) = prepare_data(installation, leader, cancel).await
    {
        return refusal;
    }
    let failure = match run(installation, leader, &source, cancel).await {
        Ok(open) => return finish(installation, leader, open, cancel).await,
        Err(PgError::Cancelled) => return RewindOutcome::SourceLost("cancelled".to_owned()),
        Err(error) => error.to_string(),
    };
    if let Some(outcome) = passing_failure(&failure) {
        return outcome;
    }
    if check_not_in_recovery(installation, leader).await.is_err() {
        tracing::warn!("Failed to rewind because primary {name} become unreachable");
        return RewindOutcome::SourceLost(failure);
    }
    tracing::error!("Failed to rewind from healthy primary: {name}");
    RewindOutcome::Failed(failure)
}

/// Keeps what the data are about to lose, and only then changes them. An error is the outcome of the rewind.
async fn prepare_data(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<(), RewindOutcome> {
    left_behind::before_rewind(installation, leader, cancel).await?;
    young_timeline::write_checkpoint(installation, leader, cancel).await
}

/// The outcome of a `pg_rewind` whose message shows that it is worth repeating.
fn passing_failure(failure: &str) -> Option<RewindOutcome> {
    let has = |messages: &[&str]| messages.iter().any(|message| failure.contains(message));
    if has(&SHORTAGES) {
        return Some(RewindOutcome::Postponed(failure.to_owned()));
    }
    has(&DISCONNECTIONS).then(|| RewindOutcome::SourceLost(failure.to_owned()))
}

/// Waits until the leader has flushed the WAL that it had written when `pg_rewind` ended. The rewound server accepts
/// connections only after replaying it. On an idle leader, the last part stays in memory for up to 15 seconds unless a
/// transaction commits, so this function commits one.
async fn wait_for_flush(installation: &Installation, leader: &Upstream) {
    match timeout(FLUSH_LIMIT, request_flush(installation, leader)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::info!("the leader could not be made to flush its WAL: {error}"),
        Err(_) => tracing::info!("the leader has not flushed its WAL within {FLUSH_LIMIT:?}"),
    }
}

/// Commits a transaction that changes nothing but has a transaction ID. Any user may do that. The commit does not wait
/// for the flush; the WAL writer does it in its next round (`wal_writer_delay`).
async fn request_flush(installation: &Installation, leader: &Upstream) -> Result<(), PgError> {
    const END: &str = "SELECT pg_catalog.pg_current_wal_insert_lsn()::text";
    let client = installation.connect(&rewind_params(installation, leader)).await?;
    let end: String = in_time("position of the leader", client.query_one(END, &[])).await?.get(0);
    let commit = "BEGIN; SET LOCAL synchronous_commit = 'local'; SELECT pg_catalog.txid_current(); COMMIT";
    in_time("commit on the leader", client.batch_execute(commit)).await?;
    let is_flushed = "SELECT pg_catalog.pg_current_wal_flush_lsn() >= $1::text::pg_catalog.pg_lsn";
    while !in_time("flushed position of the leader", client.query_one(is_flushed, &[&end])).await?.get::<_, bool>(0) {
        tokio::time::sleep(FLUSH_TICK).await;
    }
    Ok(())
}

/// The state of an earlier `pg_rewind`, according to the marker beside the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PreviousRewind {
    /// There was none.
    Absent,
    /// It ended while copying from this source: the control file is still the old one.
    Half(Option<String>),
    /// It had written the control file, which is its last step.
    Complete,
    /// The machine has restarted since.
    Lost,
}

async fn previous_rewind(installation: &Installation) -> PreviousRewind {
    let data_dir = installation.data_dir();
    let noted = blocking(move || {
        let is_noted = unfinished::read_marker(&data_dir) == Some(UnfinishedJob::Rewind);
        let has_label = data_dir.join("backup_label").exists();
        Ok((is_noted, has_label, unfinished::is_from_this_boot(&data_dir), unfinished::rewind_source(&data_dir)))
    });
    let Ok((true, has_label, is_from_this_boot, source)) = noted.await else { return PreviousRewind::Absent };
    if !is_from_this_boot {
        return PreviousRewind::Lost;
    }
    // `pg_rewind` starts only on a server that was shut down. It leaves a control file that makes the server recover
    // from `backup_label`.
    let state = installation.control_data().await.map(|control| control.cluster_state);
    let is_complete = has_label && state.is_ok_and(|state| state == "in archive recovery");
    if is_complete { PreviousRewind::Complete } else { PreviousRewind::Half(source) }
}

/// Completes the WAL after a successful `pg_rewind`. `open` is empty if a previous agent has run it.
async fn finish(
    installation: &Installation,
    leader: &Upstream,
    open: OpenSegments,
    cancel: &CancellationToken,
) -> RewindOutcome {
    let completed = async {
        let restore = missing::restore_command(installation, leader, cancel).await?;
        kept_wal::complete(installation, open, restore.as_deref(), cancel).await
    };
    match completed.await {
        Ok(()) => {
            wait_for_flush(installation, leader).await;
            remove_marker(installation).await
        }
        Err(PgError::Cancelled) => RewindOutcome::SourceLost("cancelled".to_owned()),
        Err(PgError::Refused(why)) => RewindOutcome::Failed(why),
        // The data are intact, and the next attempt may succeed.
        Err(error) => RewindOutcome::Postponed(error.to_string()),
    }
}

async fn remove_marker(installation: &Installation) -> RewindOutcome {
    let data_dir = installation.data_dir();
    match blocking(move || unfinished::remove_marker(&data_dir)).await {
        Ok(()) => RewindOutcome::Done,
        Err(error) => RewindOutcome::Postponed(error.to_string()),
    }
}

/// Records that `pg_rewind` begins. `true`: the data directory is already half rewound.
async fn write_marker(installation: &Installation, source: &str) -> Result<bool, PgError> {
    let (data_dir, source) = (installation.data_dir(), source.to_owned());
    let noted = blocking(move || {
        let was_half = unfinished::read_marker(&data_dir) == Some(UnfinishedJob::Rewind);
        unfinished::write_rewind_marker(&data_dir, &source);
        Ok(was_half)
    });
    noted.await
}

/// The timeline number that stands for two different timelines, here and on the leader. Fails if there is no such
/// conflict.
async fn conflicting_timeline(installation: &Installation, leader: &Upstream) -> Result<Timeline, PgError> {
    let local = local_position(installation).await?;
    let mut connection =
        Replication::connect(&ConnectionTarget::new(&installation.replication_params(leader))?, LIMIT).await?;
    let theirs = connection.identify_system().await?.timeline;
    let unlike = theirs == local.timeline
        && theirs > Timeline(1)
        && !is_same_branch(&own_history(installation, local.timeline), &connection.timeline_history(theirs).await?);
    if unlike { Ok(theirs) } else { Err(PgError::Refused("the timelines have different numbers".to_owned())) }
}

/// Checks that `pg_rewind` can copy from the leader. Returns what identifies the leader's data: every new leader begins
/// a timeline.
async fn prepare(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<String, PgError> {
    archive_ready_segments(installation, cancel).await?;
    check_not_in_recovery(installation, leader).await?;
    // Members publish that they have run a checkpoint since their promotion; a server outside of the cluster must be
    // asked to. Until then its control file shows the timeline before the promotion, and `pg_rewind` would find nothing
    // to do.
    if leader.member.is_none() {
        let client = installation.connect(&rewind_params(installation, leader)).await?;
        in_time("SET statement_timeout", limits::lift(&client)).await?;
        let checkpoint = client.batch_execute("CHECKPOINT");
        let done = timeout(CHECKPOINT_LIMIT, checkpoint).await;
        let done = done.map_err(|_| PgError::Timeout(CHECKPOINT_LIMIT, "CHECKPOINT on the leader".to_owned()))?;
        if let Err(error) = done {
            // An ordinary user may not run CHECKPOINT, but can see whether there was one.
            tracing::info!("no CHECKPOINT on the leader: {}", describe(&error));
            check_checkpoint(&client).await?;
        }
    }
    let mut connection =
        Replication::connect(&ConnectionTarget::new(&installation.replication_params(leader))?, LIMIT).await?;
    let timeline = connection.identify_system().await?.timeline;
    Ok(format!("timeline {timeline} of {}", leader.name().escape_debug()))
}

/// Checks that the server has run a checkpoint on its present timeline.
async fn check_checkpoint(client: &tokio_postgres::Client) -> Result<(), PgError> {
    let query = "SELECT timeline_id = ('x' || pg_catalog.substr(pg_catalog.pg_walfile_name(\
                 pg_catalog.pg_current_wal_lsn()), 1, 8))::bit(32)::int4 FROM pg_catalog.pg_control_checkpoint()";
    if in_time("last checkpoint of the leader", client.query_one(query, &[])).await?.get(0) {
        return Ok(());
    }
    Err(PgError::Refused("the leader has not run a checkpoint since its promotion yet".to_owned()))
}

async fn run(
    installation: &Installation,
    leader: &Upstream,
    source: &str,
    cancel: &CancellationToken,
) -> Result<OpenSegments, PgError> {
    let params = rewind_params(installation, leader);
    let meter = installation.measure_copy(CopyMeter::of_server());
    let program = command(installation, &params, cancel).await?.measured_by(Arc::clone(&meter));
    let restore = missing::restore_command(installation, leader, cancel).await?;
    let mut fetched = BTreeSet::new();
    loop {
        let open = OpenSegments::open(installation).await?;
        let was_half = write_marker(installation, source).await?;
        tracing::info!("running pg_rewind from {}", params.text());
        let ran = program.run(cancel).await;
        let is_done = ran.as_ref().is_ok_and(ProgramOutput::is_success);
        if !is_done && !was_half && meter.has_rewound_nothing(ran.is_err()) {
            // The data are as before, and can be rewound from any leader.
            remove_marker(installation).await;
        }
        let finished = ran?;
        tracing::info!("pg_rewind exit code={}", finished.code_text());
        finished.log();
        if finished.is_success() {
            return Ok(open);
        }
        let more = match &restore {
            Some(command) => missing::fetch(installation, &finished.stderr, command, &mut fetched, cancel).await?,
            None => false,
        };
        if !more {
            return Err(PgError::Program { program: "pg_rewind".to_owned(), detail: finished.detail() });
        }
    }
}

async fn command(
    installation: &Installation,
    params: &ConnParams,
    cancel: &CancellationToken,
) -> Result<Program, PgError> {
    let config = installation.config();
    let program = marked(installation.tool("pg_rewind"), &installation.data_dir());
    let secrets = params.write_secrets(&installation.pgpass())?;
    let mut program = program.in_c_locale().env("PGOPTIONS", installation.unlimited_options()).envs(&secrets);
    let is_config_elsewhere = installation.data_dir() != std::path::Path::new(&config.config_dir);
    let version = installation.tools_version().await?;
    let major = version / 10_000;
    // Older versions look for `restore_command` in the data directory only.
    if major >= 15 || (major >= 13 && !is_config_elsewhere) {
        let restore = configured::value(installation, "restore_command", cancel).await?;
        if restore.is_some_and(|command| !command.is_empty()) {
            program = program.arg("--restore-target-wal");
            if is_config_elsewhere {
                program = program.arg(format!("--config-file={}", installation.config_file().display()));
            }
        }
    }
    let (args, refused) = options("pg_rewind", &config.rewind_options, &FORBIDDEN);
    for why in refused {
        tracing::error!("{why}");
    }
    // The output must show when it begins to write.
    let program = program.arg("--progress").arg("-D").arg(installation.data_dir().display().to_string());
    Ok(program.arg("--source-server").arg(params.text_for_copy(version)).args(args))
}

#[cfg(test)]
mod tests;
