//! The rules of a cluster that is one of two sites. [`Sites`] has their conditions.
//!
//! A change of the writer takes two conditional writes of the record. The first names the leader that begins it, and
//! the second decides. A leader that abandons the change first removes the name. That changes the version of the key,
//! so the DCS rejects a delayed second write.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::{DemoteMode, Demotion, RewindState};
use crate::observation::LockOutcome;
use crate::reason::{Line, Reason};
use pgherd_cluster::sites::conditions::Sites;
use pgherd_cluster::sites::contact::{Closed, SiteOrderKind};
use pgherd_cluster::sites::{KeptCommits, LastCheckpoint, SiteRecord};
use pgherd_cluster::{ClusterView, MemberName, StopProgress, Timeline, as_ms};

/// How soon a write of the record is repeated.
const RETRY_MS: u64 = 200;

/// How soon a leader that lacks WAL looks again.
const RECHECK_MS: u64 = 1_000;

/// A later term wins: a primary stops at once, also without the DCS and in maintenance mode.
pub(super) fn deposed(cx: &mut Context<'_>) -> RuleResult {
    let Some(sites) = cx.seen.sites().filter(|sites| sites.is_deposed() && may_write(cx)) else { return PASS };
    cx.step(Step::QuitNow);
    if cx.memory.demotion.is_some() {
        return PASS;
    }
    cx.warn(format!("Stopping the server at once: site {} has become the writer", sites.record.other.name));
    cx.step(Step::CancelTask);
    cx.demote(DemoteMode::Immediate, "demotion");
    Flow::end(Line::StoppedForOtherSite)
}

/// Whether the server accepts writes, or will without another decision.
fn may_write(cx: &Context<'_>) -> bool {
    let is_standby = cx.instance().is_recovery_configured;
    let is_primary = cx.instance().is_primary().unwrap_or(cx.is_alive() && !is_standby);
    match &cx.seen.task {
        _ if cx.memory.bootstrap.is_some() => false,
        Some(running) if running.progress.is_some() => false,
        Some(running) if matches!(running.task, Task::CrashRecovery | Task::Rewind { .. }) => false,
        Some(running) if running.task.may_create_primary(is_standby) => true,
        Some(_) | None => is_primary || cx.instance().is_promoting,
    }
}

/// Stores a later term, and what a rewind has kept. Any member does: a site that returns may have no leader.
pub(super) fn news(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(sites) = cx.seen.sites() else { return PASS };
    let mut record = sites.record.clone();
    if sites.is_outdated() {
        record = SiteRecord { other: sites.other(), ..record.with_term(sites.contact.latest.clone()) };
        record.keeper = (!record.writes()).then(|| last_leader(cx, view));
    } else if let Some(kept) = kept_commits(cx, &record) {
        record.agreed.note_kept(&kept);
    }
    if record == *sites.record {
        return PASS;
    }
    match store(cx, &record) {
        None => ask(),
        Some(true) => Flow::end(Reason::SiteTerm { writer: record.agreed.writer, term: record.agreed.term }),
        Some(false) => PASS,
    }
}

fn last_leader(cx: &Context<'_>, view: &ClusterView) -> MemberName {
    let known = &cx.memory.cluster;
    let named = view.sync.leader.as_ref().or(view.leader_name()).or(known.former_leader.as_ref());
    named.or(known.leader_before_start.as_ref()).unwrap_or(cx.me()).clone()
}

/// What the last rewind has removed here, if it belongs to the last takeover.
fn kept_commits(cx: &Context<'_>, record: &SiteRecord) -> Option<KeptCommits> {
    let lost = cx.instance().lost_commits.as_ref().filter(|_| !record.writes())?;
    let is_of_takeover = record.agreed.is_given_up(lost.timeline);
    is_of_takeover.then(|| KeptCommits { commits: lost.commits, member: cx.me().clone(), place: lost.place.clone() })
}

/// Writes the record unless the configuration has changed since it was read. `None`: the write is ordered.
fn store(cx: &mut Context<'_>, record: &SiteRecord) -> Option<bool> {
    let document = &cx.settings().document;
    let stored = cx.view().and_then(|view| view.config.as_ref()).filter(|it| it.document.as_ref() == Some(document));
    let (None, Some(stored)) = (cx.done().sites, stored) else {
        cx.wake_within(RETRY_MS);
        return Some(cx.done().sites == Some(true));
    };
    cx.step(Step::WriteSites { document: record.applied_to(document), expected: stored.version });
    None
}

fn ask() -> RuleResult {
    Flow::ask("the DCS to store the record of the sites")
}

/// The leader has renewed its lease: it carries out an order, or keeps the record up to date.
pub(super) fn on_the_leader(cx: &mut Context<'_>) -> RuleResult {
    let Some(sites) = cx.seen.sites().filter(|sites| !sites.is_outdated()) else { return PASS };
    if !sites.record.writes() {
        take_over(cx, sites)?;
    } else if cx.is_primary() {
        begin_switchover(cx, sites)?;
    } else {
        // The promotion writes the record.
        return PASS;
    }
    let record = refreshed(sites);
    if record.applied_to(&cx.settings().document) != cx.settings().document {
        store(cx, &record);
    }
    PASS
}

/// The record with the other leader's news, and without a change that was begun.
fn refreshed(sites: Sites<'_>) -> SiteRecord {
    let mut agreed = sites.record.agreed.clone();
    let theirs = sites.contact.present_leader().map(|leader| &leader.agreed).filter(|it| it.term == agreed.term);
    if let Some(kept) = theirs.and_then(|theirs| theirs.changes.last()?.kept.as_ref()) {
        agreed.note_kept(kept);
    }
    SiteRecord { other: sites.other(), ..sites.record.with_term(agreed) }
}

/// The silence counts only after this leader has stopped confirming the old term, which the first write makes it do.
fn take_over(cx: &mut Context<'_>, sites: Sites<'_>) -> RuleResult {
    let is_due = sites.ordered_takeover().is_some_and(|at_once| sites.missing_silence_ms(at_once) == 0);
    if !is_due || cx.is_paused() {
        return PASS;
    }
    if sites.record.taking_over.as_ref() == Some(cx.me()) {
        return decide_takeover(cx, sites.record);
    }
    store(cx, &SiteRecord { taking_over: Some(cx.me().clone()), ..sites.record.clone() });
    Flow::end(Line::TakingOverFromOtherSite)
}

fn decide_takeover(cx: &mut Context<'_>, record: &SiteRecord) -> RuleResult {
    cx.wake_within(RETRY_MS);
    if let Some(own) = cx.timeline() {
        let agreed = record.agreed.after_takeover(&record.here, own, cx.seen.wall_ms);
        store(cx, &SiteRecord { keeper: None, ..record.with_term(agreed) });
    }
    Flow::end(Line::TakingOverFromOtherSite)
}

fn begin_switchover(cx: &mut Context<'_>, sites: Sites<'_>) -> RuleResult {
    let order = sites.contact.order.as_ref().filter(|order| {
        let is_new = cx.memory.switchover.to_site.as_ref().is_none_or(|(begun, _)| *begun != order.id);
        order.kind == SiteOrderKind::HandOver && order.term == sites.record.agreed.term && is_new && !cx.is_paused()
    });
    let (Some(order), Some(timeline)) = (order, cx.timeline()) else { return PASS };
    if sites.record.handing_over.as_ref() != Some(cx.me()) {
        store(cx, &SiteRecord { handing_over: Some(cx.me().clone()), ..sites.record.clone() });
        cx.wake_within(RETRY_MS);
        return Flow::end(Line::HandingOverToOtherSite);
    }
    cx.memory.switchover.to_site = Some((order.id.clone(), timeline));
    cx.demote(DemoteMode::Site, &format!("switchover to site {}", sites.record.other.name));
    Flow::end(Line::HandingOverToOtherSite)
}

/// Decides the switchover if the other leader has the shutdown checkpoint. Returns whether it has.
pub(super) fn decide_switchover(cx: &mut Context<'_>) -> bool {
    let Some(Sites { record, contact, .. }) = cx.seen.sites() else { return false };
    let Some(end) = last_checkpoint(cx).filter(|_| record.handing_over.as_ref() == Some(cx.me())) else {
        return !record.writes();
    };
    let leader = contact.present_leader().filter(|leader| leader.agreed.term == record.agreed.term);
    let server = leader.and_then(|leader| leader.server.as_ref());
    let has_all = server.is_some_and(|server| server.timeline == Some(end.timeline) && server.replayed > end.lsn);
    if has_all {
        store(cx, &record.with_term(record.agreed.after_switchover(&record.other.name, end, cx.seen.wall_ms)));
        cx.wake_within(RETRY_MS);
    }
    has_all
}

fn last_checkpoint(cx: &Context<'_>) -> Option<LastCheckpoint> {
    let lsn = match cx.seen.task.as_ref().map(|running| running.progress) {
        Some(Some(StopProgress::ShutDown { checkpoint, .. })) => checkpoint,
        Some(Some(StopProgress::CutOff { .. }) | None) => return None,
        None => cx.instance().control.as_ref().filter(|control| control.cluster_state == "shut down")?.checkpoint,
    };
    Some(LastCheckpoint { timeline: cx.memory.switchover.to_site.as_ref()?.1, lsn })
}

/// The server has stopped for a switchover. Passes when that is decided or taken back: the server then starts as a
/// standby, and the record says whether it is promoted.
pub(super) fn after_the_stop(cx: &mut Context<'_>, demotion: &Demotion) -> RuleResult {
    let Some(sites) = cx.seen.sites().filter(|sites| sites.record.writes()) else {
        cx.memory.demotion = None;
        return PASS;
    };
    let leads = match cx.has_lock().then(|| cx.renewal()) {
        Some(None) => return Flow::ask("the DCS to renew the lease"),
        renewal => renewal.flatten() == Some(&LockOutcome::Kept),
    };
    let since_ms = demotion.lacking_since_ms.unwrap_or(cx.now());
    let limit_ms = since_ms.saturating_add(as_ms(cx.settings().stop_limit()));
    let why = if !leads {
        "the leader has lost its DCS or its key".to_owned()
    } else if last_checkpoint(cx).is_none() {
        "the server was not shut down cleanly".to_owned()
    } else if decide_switchover(cx) || cx.awaits(Some(limit_ms)) {
        cx.memory.demotion = Some(Demotion { lacking_since_ms: Some(since_ms), ..demotion.clone() });
        return Flow::end(Reason::LockKeptDuring { action: demotion.action.clone() });
    } else {
        format!("the leader of site {} has not confirmed the last WAL in time", sites.record.other.name)
    };
    cx.warn(format!("{} taken back: {why}", demotion.action));
    cx.memory.switchover.site_refusal = cx.memory.switchover.to_site.clone().map(|(id, _)| (id, why));
    // An agent that ends leaves the key only to a member with all rows.
    cx.memory.demotion = cx.seen.is_leaving.then(|| Demotion { mode: DemoteMode::Graceful, ..demotion.clone() });
    cx.wake_within(1);
    Flow::end(Line::SiteSwitchoverTakenBack)
}

/// Passes if this leader may be promoted. Otherwise it keeps the key, and its site serves reads.
pub(super) fn unless_closed(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let Some(sites) = cx.seen.sites() else { return PASS };
    let (record, scope) = (sites.record, cx.seen.node.scope.clone());
    let closed = |why| Reason::SiteClosed { why, scope, here: record.here.clone(), other: record.other.name.clone() };
    if sites.lacks_end(cx.monitor()) {
        if sites.ordered_takeover() == Some(true) && !sites.is_outdated() {
            return decide_takeover(cx, record);
        }
        cx.wake_within(RECHECK_MS);
        return super::following::follow(cx, view, Line::DemotingNotHealthiest.into(), closed(Closed::LacksWal));
    }
    if sites.is_open() {
        return PASS;
    }
    cx.wake_within(if cx.done().acquire.is_some() { 1 } else { RECHECK_MS });
    // The question is asked as soon as this member leads, and takes a round trip.
    let is_asking = sites.contact.silent_ms < RECHECK_MS;
    Flow::end(if is_asking { Line::AskingOtherSite.into() } else { closed(Closed::Unconfirmed) })
}

/// The last step before a promotion. The write proves that the record is the present one, and ends a switchover.
pub(super) fn before_promotion(cx: &mut Context<'_>) -> RuleResult {
    match cx.seen.sites().map(|sites| store(cx, &refreshed(sites))) {
        None | Some(Some(true)) => PASS,
        Some(None) => ask(),
        Some(Some(false)) => Flow::end(Line::PromotionAwaitsRecord),
    }
}

/// The highest timeline that the other site may have.
pub(super) fn highest_timeline(cx: &Context<'_>) -> Option<Timeline> {
    let Sites { record, contact, .. } = cx.seen.sites()?;
    let heard = contact.leader.as_ref().and_then(|(message, _)| message.server.as_ref()?.timeline);
    heard.max(record.agreed.skipped)
}

/// A standby leader that cannot be rewound releases the key, so that the others follow without it.
pub(super) fn unless_stuck(cx: &mut Context<'_>) -> RuleResult {
    let is_postponed = cx.memory.rewind == RewindState::Need && cx.memory.start.hold_until_ms.is_some();
    let is_stuck = is_postponed || cx.memory.rewind == RewindState::Failed;
    if !is_stuck || !cx.has_lock() || cx.seen.sites().is_none_or(|sites| sites.record.writes()) {
        return PASS;
    }
    cx.release(None);
    cx.wake_within(RETRY_MS);
    Flow::end(Line::RemovedLockNotRunning)
}
