//! Diverged timelines: compare the histories, then rewind or clone again. The rules for a standby that follows and for
//! a server that is down share this module.

use serde_json::json;

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::election::is_recently_unlocked;
use crate::memory::RewindState;
use crate::reason::{Line, Reason};
use crate::timeline_owner;
use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::{
    ClusterView, Member, MemberReport, PostgresState, Role, StopMode, Timeline, UnfinishedJob, Upstream,
};

/// How soon a member checks again whether the member before it is rewound.
const RECHECK_MS: u64 = 2_000;

/// Decides when something must be done before this server may stream.
pub(crate) fn rewinding(cx: &mut Context<'_>) -> RuleResult {
    if cx.memory.rewind == RewindState::Failed {
        return after_failure(cx);
    }
    if timeline_owner::is_duplicate(cx) {
        return leave_duplicate_timeline(cx);
    }
    let Some(upstream) = leader(cx) else { return PASS };
    if cx.memory.rewind == RewindState::Check && cx.done().divergence.is_none() && is_comparable(cx) {
        cx.step(Step::CheckDivergence(upstream));
        return Flow::ask("the leader for its timeline");
    }
    if cx.memory.rewind != RewindState::Need {
        return PASS;
    }
    if cx.instance().can_rewind {
        return rewind(cx, upstream);
    }
    let is_left = cx.has_discarded_data();
    if !(cx.seen.node.remove_on_divergence || is_left) || cx.in_standby_cluster() {
        return PASS;
    }
    let Some((source, from)) = super::empty_data_dir::clone_source(cx, false) else { return PASS };
    if !cx.is_paused() && !is_left {
        if !cx.is_alive() {
            return remove_data_dir(cx, "remove_data_directory_on_diverged_timelines is set", Some(source));
        }
        let action = Line::ReinitializingDiverged.as_str().to_owned();
        cx.begin(Task::Stop { action, mode: StopMode::Immediate, checkpoint: false, timeout_ms: None });
        return Flow::end(Line::ReinitializingDiverged);
    }
    // In maintenance mode an empty directory would not be filled, so removing and cloning are one task.
    replace(cx, source, from)
}

fn replace(cx: &mut Context<'_>, source: Upstream, from: String) -> RuleResult {
    require_source(cx, source.clone())?;
    cx.begin(Task::Clone {
        source: Some(source),
        from,
        basebackup_only: false,
        instead: Some(Line::ReinitializingDiverged.as_str().to_owned()),
    });
    Flow::end(Line::ReinitializingDiverged)
}

fn rewind(cx: &mut Context<'_>, upstream: Upstream) -> RuleResult {
    let leader = upstream.name().to_owned();
    if cx.awaits(cx.memory.start.hold_until_ms) {
        return Flow::end(Line::RewindPostponed);
    }
    let ready = cx.in_standby_cluster()
        || cx.view().and_then(|view| view.leader_member()).is_some_and(|leader| leader.is_ready_for_rewind());
    if !ready {
        cx.info(format!("Waiting for checkpoint on {leader} before rewind"));
        return Flow::end(Reason::WaitingForCheckpoint { leader });
    }
    let in_archive_recovery = !cx.is_alive()
        && cx.instance().control.as_ref().is_some_and(|control| control.cluster_state == "in archive recovery");
    // Data that `pg_rewind` left incomplete must not be recovered on their own.
    let is_half = cx.instance().unfinished.is_some();
    let may_wait = !is_half && !cx.memory.start.has_private_wal;
    if cx.in_standby_cluster() && may_wait && cx.view().is_some_and(|view| awaits_other_member(cx, view)) {
        // The remote primary may be lost before this member's turn.
        cx.memory.rewind = RewindState::Check;
        cx.wake_within(RECHECK_MS);
        if !cx.has_lock() {
            return Flow::end(Line::RewindAwaitsOther);
        }
        // The others may have to copy from this server, so it must run.
        cx.info(Line::RewindAwaitsOther.as_str());
        return PASS;
    }
    if in_archive_recovery && !is_half && cx.memory.start.crash_recovery_tried_ms.is_none() {
        (cx.memory.start.crash_recovery_tried_ms, cx.memory.start.has_private_wal) = (Some(cx.now()), true);
        cx.begin(Task::CrashRecovery);
        return Flow::end(Line::CrashRecovery);
    }
    // The remote primary may be on an earlier timeline than `/history` demands of a candidate.
    let has_history = cx.view().is_some_and(|view| view.timeline_by_history().is_some());
    if cx.in_standby_cluster() && cx.settings().check_timeline && has_history {
        cx.step(Step::WriteHistory(json!([])));
    }
    let (has_taken_over, has_older_backup) = (is_keeper(cx), has_older_backup(cx) == Some(true));
    let is_synchronous = cx.is_sync_mode();
    cx.begin(Task::Rewind { leader: Upstream { has_taken_over, has_older_backup, is_synchronous, ..upstream } });
    Flow::end(Reason::Rewinding { leader })
}

/// Nothing completes a rewind whose remote primary is lost. So one member goes first, and another one keeps whole data
/// with which the cluster can be promoted.
fn awaits_other_member(cx: &Context<'_>, view: &ClusterView) -> bool {
    let others = || view.members.iter().filter(|other| other.name != *cx.me());
    let is_incomplete = |other: &Member| {
        let report = MemberReport::of(&other.data);
        report.is_half_rewound || report.copying.is_some() || other.state() == Some(PostgresState::CreatingReplica)
    };
    let has_followed = |leader: &Member| {
        let has_left_timeline = leader.timeline().is_some_and(|theirs| Some(theirs) != own_timeline(cx));
        leader.is_running()
            && leader.role() == Some(Role::StandbyLeader)
            && (leader.is_streaming() || has_left_timeline)
    };
    let goes_first = |other: &Member| other.is_running() || other.name < *cx.me();
    match view.leader_member() {
        Some(_) if cx.has_lock() => {
            let is_empty = |other: &Member| other.role() == Some(Role::Uninitialized);
            others().next().is_some() && others().all(|other| is_incomplete(other) || is_empty(other))
        }
        Some(leader) => !has_followed(leader),
        None => others().any(|other| is_incomplete(other) || (is_recently_unlocked(cx) && goes_first(other))),
    }
}

fn own_timeline(cx: &Context<'_>) -> Option<Timeline> {
    cx.timeline().or_else(|| cx.instance().control.as_ref()?.checkpoint_timeline)
}

/// Whether the leader reports an intact backup from before the end of this member's timeline. `None`: not known.
fn has_older_backup(cx: &Context<'_>) -> Option<bool> {
    let (view, own) = (cx.view()?, own_timeline(cx)?);
    let summary = BackupSummary::of(&view.leader_member()?.data).filter(|it| it.alarm.is_none())?;
    let end = view.history.as_ref()?.lines().into_iter().find(|line| line.timeline == own)?;
    Some(summary.oldest? < end.timestamp?.parse::<jiff::Timestamp>().ok()?.as_second())
}

/// Whether this member led the site from which the other one has taken over, and still has its data from then.
fn is_keeper(cx: &Context<'_>) -> bool {
    let timeline = own_timeline(cx);
    let sites = cx.settings().sites.as_ref();
    sites.is_some_and(|record| record.keeper.as_ref() == Some(cx.me()) && timeline <= record.agreed.skipped)
}

/// Only a new clone helps. If no setting allows to remove the data, the server stays down.
fn leave_duplicate_timeline(cx: &mut Context<'_>) -> RuleResult {
    let node = &cx.seen.node;
    if cx.is_alive() {
        if cx.is_paused() {
            return Flow::end(Line::DuplicateTimeline);
        }
        cx.begin(Task::Stop { action: "stopping".into(), mode: StopMode::Fast, checkpoint: false, timeout_ms: None });
        return Flow::end(Line::DuplicateTimeline);
    }
    let why = match (node.remove_on_divergence, node.remove_on_rewind_failure) {
        (true, _) => "remove_data_directory_on_diverged_timelines is set",
        (_, true) => "remove_data_directory_on_rewind_failure is set",
        _ => return Flow::end(Line::DuplicateTimeline),
    };
    let Some((source, _)) = super::empty_data_dir::clone_source(cx, false) else {
        return Flow::end(Line::DuplicateTimeline);
    };
    remove_data_dir(
        cx,
        &format!("two leaders have created the same timeline with different WAL, and {why}"),
        Some(source),
    )
}

/// After a failed rewind the data are cloned again, if that is configured and possible. Otherwise the server stays
/// down, because another rewind would fail as well. Half-rewound data are of no use, so they are set aside without a
/// setting.
fn after_failure(cx: &mut Context<'_>) -> RuleResult {
    let node = &cx.seen.node;
    let is_half = cx.instance().unfinished == Some(UnfinishedJob::Rewind) && !cx.is_paused();
    let why = match (node.remove_on_rewind_failure, node.remove_on_divergence) {
        (true, _) => "remove_data_directory_on_rewind_failure is set",
        (_, true) => "remove_data_directory_on_diverged_timelines is set",
        _ if is_half => "the data directory is half rewound",
        _ => "",
    };
    if cx.is_alive() {
        return PASS;
    }
    if cx.has_discarded_data()
        && let Some((source, from)) = super::empty_data_dir::clone_source(cx, false)
    {
        return replace(cx, source, from);
    }
    if why.is_empty() {
        return Flow::end(Line::RewindFailed);
    }
    let source = super::empty_data_dir::clone_source(cx, false).map(|(source, _)| source);
    if source.is_none() && !cx.in_standby_cluster() {
        return if is_half { PASS } else { Flow::end(Line::RewindFailed) };
    }
    remove_data_dir(cx, why, source.or_else(|| leader(cx)))
}

/// Passes if the server from which the data are to be cloned can be reached. Otherwise the local data are kept, because
/// they may be the last ones.
fn require_source(cx: &mut Context<'_>, source: Upstream) -> RuleResult {
    match &cx.done().source {
        Some(Ok(())) => PASS,
        Some(Err(why)) => {
            cx.info(format!("the local data are kept, because {} cannot be reached: {why}", source.name()));
            Flow::end(Line::WaitingForSource)
        }
        None => {
            cx.step(Step::CheckSource(source));
            Flow::ask("the server that the copy is to come from")
        }
    }
}

/// Removes the data directory; the next cycle starts the clone. `source`: where it will come from, unless that is only
/// an archive.
fn remove_data_dir(cx: &mut Context<'_>, why: &str, source: Option<Upstream>) -> RuleResult {
    if let Some(source) = source {
        require_source(cx, source)?;
    }
    cx.warn(format!("{why}. removing..."));
    cx.step(Step::RemoveDataDir);
    cx.memory.rewind = RewindState::Initial;
    cx.memory.cluster.timeline_owner = None;
    cx.memory.start.hold_until_ms = None;
    cx.wake_within(1);
    Flow::end(Line::ReinitializingDiverged)
}

/// The leader as a source.
fn leader(cx: &Context<'_>) -> Option<Upstream> {
    if cx.in_standby_cluster() {
        // A standby cluster that only reads an archive has no server to ask.
        return cx.remote_upstream().filter(|remote| remote.host.is_some());
    }
    cx.member_upstream(cx.view()?.leader_member().filter(|leader| leader.name != *cx.me())?)
}

/// Whether the leader's timeline is final: an ordinary leader reports it only after its promotion.
fn is_comparable(cx: &Context<'_>) -> bool {
    cx.in_standby_cluster()
        || cx.view().and_then(|view| view.leader_member()).is_some_and(|leader| leader.role() == Some(Role::Primary))
}
