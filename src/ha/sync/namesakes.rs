//! PostgreSQL knows a synchronous standby only by its `application_name`, so any WAL receiver with a member's name
//! confirms commits that the member may lack: a standby of another site, a subscription, a started copy of a host.
//! While there is such a namesake, the name does not count.

use std::ops::ControlFlow;

use crate::context::{Context, Flow};
use pgherd_cluster::{ClusterView, Member, MemberReport, Monitor, Names, StandbyNames, WalSender, as_ms};

use super::{bar_other_members, set_names};

/// A name does not count for this long after its namesake has gone. A standby whose connection has ended tries
/// again after 5 seconds.
const DISTRUST_MS: u64 = 10_000;

/// Updates the names that do not count. If commits wait for one of them, no standby is known to have all commits: it
/// first leaves only this member in `/sync`, and then removes the name. The others return when they have confirmed.
/// `Continue(true)`: the server has yet to use the new names.
pub(super) fn exclude(cx: &mut Context<'_>, view: &ClusterView, present: &StandbyNames) -> ControlFlow<Flow, bool> {
    find(cx, view);
    let names: Names = present.names.iter().filter(|it| !cx.memory.sync.namesakes.contains_key(*it)).cloned().collect();
    if names == present.names {
        return ControlFlow::Continue(false);
    }
    let sync = &mut cx.memory.sync;
    sync.was_off &= !sync.is_settled;
    (sync.is_settled, sync.names_since_ms) = (false, cx.seen.now_ms);
    sync.ready.clear();
    bar_other_members(cx, view)?;
    let number = present.number.min(names.len()).max(usize::from(cx.settings().synchronous_mode_strict));
    let blocks = names.is_empty() && number > 0;
    set_names(cx, &StandbyNames { is_quorum: present.is_quorum, number, names, blocks })?;
    ControlFlow::Continue(true)
}

fn find(cx: &mut Context<'_>, view: &ClusterView) {
    let Some(monitor) = cx.monitor() else { return };
    let (me, now) = (cx.me(), cx.now());
    let is_member = |name: &String| view.members.iter().any(|member| member.name.matches(name));
    let sync = &mut cx.memory.sync;
    sync.on_own_slot.retain(|name| cx.seen.settings.use_slots && is_member(name));
    sync.denied_since_ms.retain(|name, _| is_member(name));
    sync.namesakes.retain(|_, gone_ms| now < *gone_ms.get_or_insert(now) + DISTRUST_MS);
    for member in view.members.iter().filter(|member| member.name != *me) {
        let Some(evidence) = evidence(cx, monitor, member) else { continue };
        let name = &member.name;
        cx.warn(format!(
            "{name} does not count as a synchronous standby, because another WAL receiver uses its name: {evidence}. \
             Stop that receiver, or give it another application_name"
        ));
        cx.memory.sync.namesakes.insert(name.to_lowercase(), None);
    }
    // While the namesake is connected, its end starts a cycle.
    let ends = cx.memory.sync.namesakes.values().flatten().min().map(|gone_ms| gone_ms + DISTRUST_MS);
    cx.awaits(ends);
}

/// What shows that a WAL receiver with this member's name is not the member.
fn evidence(cx: &mut Context<'_>, monitor: &Monitor, member: &Member) -> Option<String> {
    let (name, slot) = (member.name.to_lowercase(), member.name.slot_name());
    // A receiver that reports no flushed position confirms nothing.
    let is_named = |sender: &&WalSender| member.name.matches(&sender.application_name) && sender.flush_lsn.is_some();
    let senders: Vec<&WalSender> = monitor.senders.iter().filter(is_named).collect();
    let is_on_slot = |sender: &&WalSender| sender.slot.as_ref() == Some(&slot);
    let sync = &mut cx.memory.sync;
    // A member's own settings may keep it from using its slot, so only a slot that was in use proves something. A new
    // agent or leader has not seen that, and relies on the member's word.
    if cx.seen.settings.use_slots && senders.iter().any(is_on_slot) {
        sync.on_own_slot.insert(name.clone());
    }
    let says_so = cx.seen.settings.use_slots && MemberReport::of(&member.data).uses_slot;
    // The member's key may be out of date, but not for longer than `ttl`.
    let denies = !senders.is_empty() && (!member.is_running() || member.connecting_since().is_some());
    let denied_ms = if denies {
        cx.seen.now_ms.saturating_sub(*sync.denied_since_ms.entry(name.clone()).or_insert(cx.seen.now_ms))
    } else {
        sync.denied_since_ms.remove(&name);
        0
    };
    let addresses: Vec<&str> = senders.iter().map(|it| it.address.as_deref().unwrap_or("this host")).collect();
    let from = addresses.join(" and ");
    match senders.as_slice() {
        [] => None,
        [only] if !is_on_slot(only) && (says_so || sync.on_own_slot.contains(&name)) => {
            Some(format!("the one from {from} does not use the replication slot {slot}"))
        }
        [_] => (denied_ms > as_ms(cx.seen.settings.ttl))
            .then(|| format!("one streams from {from}, while the member reports that it does not")),
        [..] => Some(format!("{} are connected, from {from}", senders.len())),
    }
}
