//! Quorum mode: commits wait for any of several standbys, and elections count votes. [`quorum`] computes the
//! transitions.

use std::collections::BTreeMap;

use crate::backoff;
use crate::context::{Context, PASS, RuleResult};
use crate::memory::Condition;
use crate::quorum::{self, QuorumState, Transition};
use pgherd_cluster::{ClusterView, MemberName, Names, StandbyNames, SyncState};

use super::{await_confirmed, block_commits, list, set_names, write};

/// Updates `/sync` and `synchronous_standby_names` in quorum mode. `names`: the standbys to use, in lower case.
pub(super) fn by_quorum(cx: &mut Context<'_>, view: &ClusterView, names: Names, present: &StandbyNames) -> RuleResult {
    let me = cx.me().to_lowercase();
    let voters: Names = view.sync.voters.iter().map(|name| name.to_lowercase()).collect();
    let leader = view.sync.leader.as_ref().map(|name| name.to_lowercase()).unwrap_or_default();
    if cx.settings().synchronous_mode_strict && names.is_empty() && leader == me {
        return block_commits(cx, voters, view.sync.quorum as usize, present, true);
    }
    cx.memory.sync.is_strict_warned = false;
    let state = QuorumState {
        leader,
        primary: me,
        quorum: view.sync.quorum as usize,
        voters,
        numsync: present.number,
        sync: present.names.clone(),
        confirmed: names.intersection(&cx.memory.sync.ready).count(),
        active: names,
        wanted: cx.settings().synchronous_node_count.max(1),
    };
    let steps = match quorum::transitions(state.clone()) {
        Ok(steps) => steps,
        Err(error) => {
            cx.warn(error.to_string());
            return PASS;
        }
    };
    let next = match steps.into_iter().next() {
        Some(Transition::Quorum { quorum, voters, .. })
            if quorum::eases_election(&state, quorum, &voters) && !is_acknowledged(cx, &state) =>
        {
            if state.sync.intersection(&state.active).count() >= needed(&state) {
                await_confirmed(cx, &wait_target(&state));
                return PASS;
            }
            // A standby that has to confirm has disconnected: commits would block as long as this waits.
            quorum::fallback(&state)
        }
        next => next,
    };
    match next {
        None if !present.is_quorum && !present.names.is_empty() => {
            set_names(cx, &StandbyNames { is_quorum: true, ..present.clone() })
        }
        // Commits are blocked because there was no standby, and no longer have to be.
        None | Some(Transition::Restart) if state.active.is_empty() && state.voters.is_empty() && present.blocks => {
            set_names(cx, &StandbyNames::default())
        }
        None => {
            await_confirmation(cx, &state);
            PASS
        }
        // None of the standbys that commits wait for has confirmed.
        Some(Transition::Restart) => {
            await_confirmed(cx, &wait_target(&state));
            PASS
        }
        Some(Transition::Sync { numsync, names }) => {
            set_names(cx, &StandbyNames { is_quorum: true, number: numsync, names, blocks: false })
        }
        Some(Transition::Quorum { quorum, voters, .. }) => {
            let names = original_names(cx, &voters);
            let me = cx.me().clone();
            cx.info(format!("Setting leader to {me}, quorum to {quorum} of ({})", join(&names)));
            let quorum = u32::try_from(quorum).unwrap_or(u32::MAX);
            write(cx, view, SyncState { leader: Some(me), quorum, voters: names, version: None })
        }
    }
}

/// While fewer standbys have confirmed than commits wait for, an election needs more votes. As soon as all have
/// confirmed, fewer votes are enough.
pub(super) fn await_confirmation(cx: &mut Context<'_>, state: &QuorumState) {
    let needed = needed(state);
    if state.quorum + needed <= state.sync.len() || state.confirmed >= needed {
        backoff::satisfied(cx, Condition::Confirmation);
    } else {
        await_confirmed(cx, &wait_target(state));
    }
}

/// How many of which standbys must confirm; identifies the wait.
pub(super) fn wait_target(state: &QuorumState) -> String {
    format!("{} of {}", needed(state), list(&state.sync))
}

/// Whether as many standbys have confirmed as commits wait for: then any of them has everything that was acknowledged.
pub(super) fn is_acknowledged(cx: &Context<'_>, state: &QuorumState) -> bool {
    cx.memory.sync.is_settled && state.confirmed >= needed(state)
}

pub(super) fn needed(state: &QuorumState) -> usize {
    state.numsync.min(state.sync.len())
}

/// The names as the members spell them, sorted.
pub(super) fn original_names(cx: &Context<'_>, folded: &Names) -> Vec<MemberName> {
    let view = cx.view();
    let known: BTreeMap<String, MemberName> = view
        .into_iter()
        .flat_map(|view| view.members.iter().map(|member| &member.name).chain(&view.sync.voters))
        .map(|name| (name.to_lowercase(), name.clone()))
        .collect();
    let mut names: Vec<MemberName> =
        folded.iter().map(|name| known.get(name).cloned().unwrap_or_else(|| name.as_str().into())).collect();
    names.sort();
    names
}

pub(super) fn join(names: &[MemberName]) -> String {
    names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ")
}
