//! Whether another member could take over from this one.

use crate::context::Context;
use pgherd_cluster::{FailoverKey, Lsn, Member, MemberName, PeerAnswer};

use super::kept_wal::kept;
use super::{DISCARDED, action_name, ask_all_members, is_due, is_outside_topology, limitation};

/// Whether another member can race for the key that this member releases.
pub(crate) fn could_race(cx: &Context<'_>) -> bool {
    let Some(view) = cx.view() else { return true };
    let may_lead = |name: &MemberName| !cx.is_sync_active() || view.sync.matches(name);
    view.members.iter().any(|member| member.name != *cx.me() && !member.tags().nofailover() && may_lead(&member.name))
}

/// Whether another member could take over from this one. `None`: the peers must be asked first. With `position` a
/// candidate must have received WAL up to it; without one the normal lag limit applies.
pub(crate) fn failover_possible(cx: &mut Context<'_>, position: Option<Lsn>, exclude_candidate: bool) -> Option<bool> {
    let view = cx.view()?;
    let request = view.failover_request().cloned();
    let named = request.as_ref().and_then(|request| request.candidate.clone()).filter(|name| !name.is_empty());
    let action = action_name(request.as_ref());
    let site = request.as_ref().filter(|it| !exclude_candidate && is_due(cx, it)).and_then(|it| it.site.as_deref());
    let mut candidates = candidates(cx, request.as_ref(), named.as_ref(), exclude_candidate);
    candidates.retain(|name| {
        let is_there = site.is_none() || view.member(name).and_then(Member::site) == site;
        if !is_there {
            cx.reject(name, "not in the site asked for");
        }
        is_there
    });
    if candidates.is_empty() {
        cx.warn(format!("{action}: candidates list is empty"));
        return Some(false);
    }
    let answers = ask_all_members(cx)?;
    // One member leads and the others vote. A leader whose server has not become a primary returns as a standby, and
    // votes too.
    let is_standby = cx.monitor().is_some_and(|monitor| monitor.in_recovery) && view.sync.matches(cx.me());
    let mut good = if is_standby { 0_i64 } else { -1 };
    let mut found = false;
    for name in candidates {
        if let Some(why) = unfit(cx, &name, answers.get(&name), position) {
            cx.info(why.clone());
            cx.reject(&name, why);
        } else {
            cx.accept(&name);
            (found, good) = (true, good + 1);
        }
    }
    let counts = cx.is_quorum_active() && site.is_none() && (named.is_none() || exclude_candidate);
    let quorum = cx.restorable_sync().unwrap_or(&view.sync).quorum;
    if counts && good < i64::from(quorum) {
        cx.info(format!("Quorum requirement {quorum} can not be reached"));
        return Some(false);
    }
    Some(found)
}

fn candidates(
    cx: &mut Context<'_>,
    request: Option<&FailoverKey>,
    named: Option<&MemberName>,
    exclude_named: bool,
) -> Vec<MemberName> {
    let Some(view) = cx.view() else { return Vec::new() };
    let only_sync = cx.is_sync_active() && request.is_none_or(|request| request.is_switchover());
    let restorable = cx.restorable_sync().cloned();
    let is_synchronous = |name: &MemberName| match &restorable {
        Some(before) => before.matches(name),
        None => view.sync.is_voter(name),
    };
    let mut fit = Vec::new();
    let me = cx.me();
    for member in view.members.iter().filter(|member| member.name != *me) {
        let named_here = named == Some(&member.name);
        let why = if member.api_url().is_none() {
            Some("has no REST address")
        } else if member.tags().nofailover() {
            Some("nofailover")
        } else if only_sync && !is_synchronous(&member.name) {
            Some("not a synchronous standby")
        } else if named.is_some() && named_here == exclude_named {
            Some("not the candidate asked for")
        } else if view.is_unlocked() && is_outside_topology(cx, &member.name) {
            // This member does not race, so waiting for it would never end. A leader lists all members again.
            Some("not in the last leader's failsafe topology")
        } else {
            None
        };
        match why {
            Some(why) => cx.reject(&member.name, why),
            None => fit.push(member.name.clone()),
        }
    }
    fit
}

/// Why this member cannot take over now, as a log line.
fn unfit(cx: &Context<'_>, name: &MemberName, answer: Option<&PeerAnswer>, wanted: Option<Lsn>) -> Option<String> {
    if let Some(why) = limitation(answer) {
        return Some(format!("Member {name} is {why}"));
    }
    let Some(PeerAnswer::Answered { position, timeline, .. }) = answer else { return None };
    if cx.was_discarded(*timeline, *position) {
        return Some(format!("member {name} {DISCARDED}"));
    }
    if let Some(wanted) = wanted {
        let own = cx
            .memory
            .cluster
            .timeline_owner
            .as_ref()
            .filter(|(_, owner)| owner == cx.me())
            .map(|(timeline, _)| *timeline);
        if let (Some(theirs), Some(own)) = (timeline, own)
            && *theirs != own
        {
            return Some(format!("member {name} is on timeline {theirs}, this node on {own}"));
        }
        if *position < wanted {
            let missing = wanted.bytes_since(*position);
            return Some(format!("member {name} has WAL up to {position}, {missing} bytes before {wanted}"));
        }
    } else {
        let last = cx.view().map(|view| view.last_lsn()).unwrap_or_default();
        if last.bytes_since(kept(cx, *timeline, *position)) > cx.settings().maximum_lag_on_failover_bytes {
            return Some(format!("Member {name} exceeds maximum replication lag"));
        }
    }
    if cx.settings().check_timeline && !cx.in_standby_cluster() {
        let cluster = cx.view().and_then(|view| view.timeline())?;
        if timeline.is_none_or(|theirs| theirs < cluster) {
            let theirs = timeline.map_or_else(|| "unknown".to_owned(), |t| t.to_string());
            return Some(format!("Timeline {theirs} of member {name} is behind the cluster timeline {cluster}"));
        }
    }
    None
}
