//! The data directory is empty: create the cluster, or clone another member.

use crate::context::{Context, Flow, PASS, RuleResult};
use crate::decision::{Step, Task};
use crate::memory::{BootstrapStage, DemoteMode};
use crate::reason::{Line, Reason};
use pgherd_cluster::{ClusterView, DataDir, Member, Role, StopMode, Upstream, as_ms};

/// How soon the disk is read again while it is not known whether a server runs.
const RECHECK_MS: u64 = 1_000;

/// Decides while there are no usable data.
pub(crate) fn empty_data_dir(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let problem = match &cx.instance().data_dir {
        DataDir::Present => return PASS,
        DataDir::Empty => None,
        DataDir::Inaccessible(error) => Some(error.clone()),
    };
    if cx.has_lock() && cx.is_alive() {
        // The server may still accept commits, so another member must not lead before it is stopped.
        cx.demote(DemoteMode::Immediate, "demotion");
        return Flow::end(Line::StoppingWithoutData);
    }
    if let (Some(error), true) = (&problem, cx.instance().is_postmaster_unknown) {
        // A primary may run here. Its key is neither released nor renewed, and the deadline of its lease stays armed.
        // If the disk answers soon, the lease can still be renewed in time.
        cx.leave_key_to_expire();
        cx.wake_within(RECHECK_MS);
        return Flow::end(Reason::DataDirInaccessible { error: error.clone() });
    }
    cx.memory.role = Some(Role::Uninitialized);
    if cx.has_lock() {
        cx.release(None);
        let line = if problem.is_some() { Line::ReleasedDataDirInaccessible } else { Line::ReleasedDataDirEmpty };
        return Flow::end(line);
    }
    if cx.is_alive() {
        // A server without its data directory must not continue to run.
        let limit = as_ms(cx.settings().retry_timeout);
        cx.begin(Task::Stop {
            action: "stopping".into(),
            mode: StopMode::Immediate,
            checkpoint: false,
            timeout_ms: Some(limit),
        });
        return Flow::end(Line::StoppingWithoutData);
    }
    if let Some(error) = problem {
        return Flow::end(Reason::DataDirInaccessible { error });
    }
    if cx.is_paused() {
        return Flow::end(Line::RunningWithEmptyDataDir);
    }
    fill(cx, view)
}

fn fill(cx: &mut Context<'_>, view: &ClusterView) -> RuleResult {
    let node = &cx.seen.node;
    let is_uninitialized = view.initialize.is_none() || cx.done().initialize.is_some();
    // The other site has the data of this cluster.
    let is_writer = cx.settings().sites.as_ref().is_some_and(|record| record.writes());
    let may_bootstrap = node.may_bootstrap && !node.tags.nofailover() && !is_writer;
    if view.is_unlocked() && is_uninitialized && may_bootstrap && !has_other_member_data(cx) {
        return match cx.done().initialize {
            None => {
                cx.step(Step::RaceInitialize(String::new()));
                Flow::ask("the DCS for the initialize lock")
            }
            Some(false) => Flow::end(Line::FailedInitializeLock),
            Some(true) => {
                cx.memory.bootstrap = Some(BootstrapStage::Creating);
                if let Some(remote) = cx.remote_upstream() {
                    return standby_leader(cx, remote);
                }
                cx.begin(Task::Bootstrap);
                Flow::end(Line::TryingToBootstrap)
            }
        };
    }
    note_lost_data(cx, view);
    if cx.awaits(cx.memory.start.hold_until_ms) {
        return Flow::end(Line::WaitingForLeaderToBootstrap);
    }
    if !view.is_unlocked()
        && let Some((source, from)) = clone_source(cx, false)
    {
        return clone(cx, Some(source), from);
    }
    if view.system_id().is_some()
        && !awaits_standby_leader(cx)
        && let Some((source, from)) = remote_source(cx)
    {
        return clone(cx, Some(source), from);
    }
    if node.has_leaderless_method && view.initialize.as_deref() != Some("") {
        return clone(cx, None, "(without leader)".to_owned());
    }
    Flow::end(if cx.in_standby_cluster() {
        Line::WaitingForStandbyLeaderToBootstrap
    } else {
        Line::WaitingForLeaderToBootstrap
    })
}

/// Names the ways out if the DCS has outlived the data of all members. A standby cluster copies them again by itself.
fn note_lost_data(cx: &mut Context<'_>, view: &ClusterView) {
    let is_empty = |member: &Member| member.name == *cx.me() || member.role() == Some(Role::Uninitialized);
    if view.is_unlocked() && view.system_id().is_some() && !cx.in_standby_cluster() && view.members.iter().all(is_empty)
    {
        cx.warn(format!(
            "the DCS knows the cluster, but no running member has its data: start a member on the old data. Only if \
             these are lost, run `pgherdctl remove {}`; with `bootstrap.method: backup`, a member then restores, and \
             otherwise it begins empty",
            cx.seen.node.scope
        ));
    }
}

/// Whether another member has data: then the cluster exists, and the DCS has only lost its keys. A second cluster of
/// the same name would make all members of the first one end.
fn has_other_member_data(cx: &Context<'_>) -> bool {
    let has_data = |member: &Member| {
        member.name != *cx.me() && member.is_running() && member.role().is_some_and(|role| role != Role::Uninitialized)
    };
    cx.view().is_some_and(|view| view.members.iter().any(has_data))
}

/// Whether a member with data leads, or may soon. A clone of it spares the link between the clusters.
fn awaits_standby_leader(cx: &Context<'_>) -> bool {
    let Some(since_ms) = cx.memory.cluster.unlocked_since_ms else { return true };
    has_other_member_data(cx) && cx.now().saturating_sub(since_ms) < as_ms(cx.settings().ttl)
}

/// The remote primary as the server to clone from, and its name in status lines. `None`: this is no standby cluster, or
/// one that only reads an archive.
pub(crate) fn remote_source(cx: &Context<'_>) -> Option<(Upstream, String)> {
    let remote = cx.remote_upstream()?;
    let from = format!("from remote member {}", remote.host.as_deref()?);
    Some((remote, from))
}

fn standby_leader(cx: &mut Context<'_>, remote: Upstream) -> RuleResult {
    let from = format!("from remote member {}", remote.host.as_deref().unwrap_or("(archive)"));
    cx.begin(Task::Clone { source: Some(remote), from, basebackup_only: false, instead: None });
    Flow::end(Line::TryingToBootstrapStandbyLeader)
}

fn clone(cx: &mut Context<'_>, source: Option<Upstream>, from: String) -> RuleResult {
    cx.begin(Task::Clone { source, from: from.clone(), basebackup_only: false, instead: None });
    Flow::end(Reason::TryingToClone { from })
}

/// The server to clone from, and its name in status lines: a running member with the tag `clonefrom`, else the leader;
/// first of all one of these in this member's site. If there are several, this member's name selects one, so that new
/// replicas use different sources.
pub(crate) fn clone_source(cx: &Context<'_>, from_leader: bool) -> Option<(Upstream, String)> {
    let view = cx.view()?;
    let me = cx.me();
    // A member in `/sync` may be elected as soon as it runs again, so its clone must contain every acknowledged commit.
    let from_leader = from_leader || (cx.is_sync_active() && view.sync.is_voter(me));
    let offers = |member: &&Member| member.name != *me && !view.has_lock(&member.name) && offers_copies(member);
    let mut offering: Vec<&Member> = view.members.iter().filter(offers).collect();
    let is_near = |member: &Member| member.site().is_some() && member.site() == cx.seen.node.site.as_deref();
    let is_leader_near = view.leader_member().is_some_and(|leader| leader.name != *me && is_near(leader));
    if is_leader_near || offering.iter().any(|member| is_near(member)) {
        offering.retain(|member| is_near(member));
    }
    if !from_leader && !offering.is_empty() {
        let spread = me.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        let member = offering[spread % offering.len()];
        return Some((cx.member_upstream(member)?, format!("from replica '{}'", member.name)));
    }
    let leader = view.leader_member().filter(|leader| leader.name != *me)?;
    Some((cx.member_upstream(leader)?, format!("from leader '{}'", leader.name)))
}

/// Whether new members may copy this one, even if it is not the leader. Its server must work: a member whose server is
/// suspended still publishes `running`, but no position.
pub(super) fn offers_copies(member: &Member) -> bool {
    let is_working = member.is_running() && member.xlog_location().is_some();
    is_working && member.tags().clonefrom() && member.conn_url().is_some()
}
