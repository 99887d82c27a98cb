//! Synchronous mode: commits wait for all chosen standbys.

use crate::backoff;
use crate::context::{Context, PASS, RuleResult};
use crate::memory::Condition;
use pgherd_cluster::{ClusterView, MemberName, Names, StandbyNames, SyncState};

use super::candidates::Candidate;
use super::{await_confirmed, block_commits, list, set_names, write};

/// Updates `/sync` and `synchronous_standby_names` in synchronous mode.
pub(super) fn by_priority(
    cx: &mut Context<'_>,
    view: &ClusterView,
    active: &[&Candidate],
    present: &StandbyNames,
) -> RuleResult {
    let me = cx.me().clone();
    let picked: Names = active.iter().map(|candidate| candidate.name.to_lowercase()).collect();
    let ready = cx.memory.sync.ready.clone();
    let confirmed: Vec<MemberName> = active
        .iter()
        .filter(|candidate| candidate.sync_state == "sync" && ready.contains(&candidate.name.to_lowercase()))
        .map(|candidate| candidate.name.clone())
        .collect();
    let allowed: Names = confirmed.iter().map(|name| name.to_lowercase()).collect();
    let mut voters: Names = view.sync.voters.iter().map(|name| name.to_lowercase()).collect();
    if !view.sync.is_leader(&me) {
        let owner = view.sync.leader.as_ref().map(ToString::to_string).unwrap_or_default();
        cx.warn(format!(
            "Inconsistent state of /sync key detected, leader = {owner} doesn't match {me}, updating synchronous \
             replication key"
        ));
        return write(cx, view, SyncState { leader: Some(me), ..SyncState::default() });
    }
    let strict = cx.settings().synchronous_mode_strict;
    if strict && picked.is_empty() {
        return block_commits(cx, voters, 0, present, false);
    }
    cx.memory.sync.is_strict_warned = false;
    // A standby that is no longer confirmed must first become ineligible, before anything else changes.
    let common: Names = match view.sync.quorum {
        0 => voters.intersection(&allowed).cloned().collect(),
        _ => Names::new(),
    };
    if common != voters {
        let names = view.sync.voters.iter().filter(|name| common.contains(&name.to_lowercase())).cloned().collect();
        cx.info(format!("Updating /sync key temporarily from {voters:?} to {common:?}"));
        return write(cx, view, SyncState { leader: Some(me), voters: names, ..SyncState::default() });
    }
    voters = common;
    let wanted = StandbyNames { is_quorum: false, number: picked.len(), names: picked, blocks: false };
    if *present != wanted {
        return set_names(cx, &wanted);
    }
    if allowed != voters {
        cx.info(format!("Synchronous standby status assigned to {allowed:?}"));
        let mut names = confirmed;
        names.sort();
        return write(cx, view, SyncState { leader: Some(me), voters: names, ..SyncState::default() });
    }
    if wanted.names == allowed {
        backoff::satisfied(cx, Condition::Confirmation);
    } else {
        await_confirmed(cx, &list(&wanted.names));
    }
    PASS
}
