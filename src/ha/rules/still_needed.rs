//! Postpones the shutdown of a member while the remaining members could not elect a leader without it.
//!
//! The other rules keep running during the wait. The member votes in elections, and is promoted if no remaining member
//! takes the leader key.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::Task;
use crate::reason::Reason;
use pgherd_cluster::{ClusterView, DataDir, Member, MemberReport, PeerAnswer, WalSender, as_ms};

/// How long a member waits for an election, and a leader for a standby that can take over. Each takes a few seconds if
/// it happens at all. By default, Docker kills a container 10 seconds after SIGTERM.
const WAIT_MS: u64 = 8_000;

/// How long a standby leaves the free key to the members that stay.
const YIELD_MS: u64 = 1_000;

/// No event reports that a standby has connected, or that another member leaves.
const RECHECK_MS: u64 = 100;

/// Returns what the agent does instead of stopping its server, for one `ttl` at most. `None`: it stops the server.
pub(super) fn postpone_stop(cx: &mut Context<'_>) -> Option<RuleResult> {
    let now = cx.now();
    let waited_ms = now.saturating_sub(*cx.memory.leaving_since_ms.get_or_insert(now));
    let view = cx.view().filter(|_| is_working(cx) && waited_ms < as_ms(cx.settings().ttl))?;
    let heirs = Vec::from_iter(view.members.iter().filter(|member| is_heir(cx, member)));
    let vacant_ms = cx.memory.cluster.unlocked_since_ms.map_or(0, |since| now.saturating_sub(since));
    let is_needed = if cx.has_lock() {
        let Some(is_lacking) = lacks_successor(cx, view, &heirs, waited_ms) else {
            return Some(Flow::ask("the members whether they could take over"));
        };
        is_lacking
    } else {
        let is_election_near = view.leader_member().map_or(vacant_ms < WAIT_MS, is_leaving);
        is_election_near && view.sync.matches(cx.me()) && !cx.is_primary()
    };
    if heirs.is_empty() || !is_needed {
        return None;
    }
    if !std::mem::replace(&mut cx.memory.is_stop_postponed, true) {
        cx.info("The shutdown waits until the members that stay can elect a leader without this one");
    }
    cx.wake_within(RECHECK_MS);
    if !cx.has_lock() {
        cx.memory.sync.nosync_since_ms.get_or_insert(now);
    }
    let yields = view.is_unlocked() && vacant_ms < YIELD_MS && heirs.iter().any(|it| view.sync.matches(&it.name));
    Some(if yields { Flow::end(Reason::InProgress { action: "shutdown".into() }) } else { PASS })
}

/// Whether the server is well or being promoted, in a cluster whose commits depend on it.
fn is_working(cx: &Context<'_>) -> bool {
    let is_well = match &cx.seen.task {
        Some(running) => matches!(running.task, Task::Promote { .. }),
        None => cx.monitor().is_some() && cx.instance().data_dir == DataDir::Present,
    };
    is_well && cx.memory.demotion.is_none() && cx.memory.bootstrap.is_none() && !cx.in_standby_cluster()
}

fn is_leaving(member: &Member) -> bool {
    MemberReport::of(&member.data).is_leaving
}

/// Whether another member stays and may lead. Patroni and earlier agents announce their stop only by `nosync`.
fn is_heir(cx: &Context<'_>, member: &Member) -> bool {
    let tags = member.tags();
    let is_barred = tags.nofailover() || (cx.is_sync_mode() && tags.nosync());
    member.name != *cx.me() && member.is_running() && !is_barred && !is_leaving(member)
}

/// Whether the heirs could not take over from this leader now, but are likely to soon. `None`: the members must be
/// asked first, because the key and the WAL sender of a member outlast its host.
fn lacks_successor(cx: &mut Context<'_>, view: &ClusterView, heirs: &[&Member], waited_ms: u64) -> Option<bool> {
    let Some(monitor) = cx.monitor().filter(|it| !it.in_recovery && cx.seen.task.is_none()) else {
        // The promotion is in progress.
        return Some(true);
    };
    let is_new_primary = cx.memory.promotion.ended_ms.is_some_and(|at| cx.now() < at + WAIT_MS);
    let feeds =
        |sender: &WalSender, it: &Member| it.name.matches(&sender.application_name) && sender.flush_lsn.is_some();
    let streaming = Vec::from_iter(heirs.iter().filter(|heir| monitor.senders.iter().any(|it| feeds(it, heir))));
    if streaming.is_empty() {
        return Some(is_new_primary);
    }
    let others = view.members.iter().filter(|member| member.name != *cx.me());
    let others = others.filter_map(|it| Some((it.name.clone(), it.api_url()?.to_owned()))).collect();
    let answers = cx.ask(others)?;
    let responds = |heir: &Member| !matches!(answers.get(&heir.name), None | Some(PeerAnswer::Unreachable(_)));
    // One heir leads, and the others vote.
    let voters = streaming.iter().filter(|heir| view.sync.is_voter(&heir.name) && responds(heir)).count();
    Some(cx.is_sync_active() && voters <= view.sync.quorum as usize && (is_new_primary || waited_ms < WAIT_MS))
}
