//! Who goes first among members with the same WAL, before their priorities count: the one in a requested site, with
//! more slots of logical consumers, in the last leader's site. The order of the sites is Patroni's, so that no two
//! members of a mixed cluster wait for each other.

use std::cmp::Ordering;

use crate::context::Context;
use pgherd_cluster::{ClusterView, Member, MemberName, MemberReport};

use super::action_name;

/// How this member compares with a peer.
pub(super) enum Preference {
    /// The peer goes first, for this reason.
    Theirs(String),
    /// The election prefers this member to the peer, and ignores their `failover_priority`.
    Mine,
    /// The priorities decide.
    Neither,
}

pub(super) fn preference(cx: &Context<'_>, peer: &MemberName) -> Preference {
    let Some(view) = cx.view() else { return Preference::Neither };
    let (mine, theirs) = (cx.seen.node.site.as_deref(), cx.memory.cluster.members.get(peer).and_then(Member::site));
    let sites = rank(view, theirs).cmp(&rank(view, mine));
    let is_by_request = requested(view).is_some() && sites != Ordering::Equal;
    match (synced_slots(view, peer).cmp(&synced_slots(view, cx.me())), sites) {
        (Ordering::Greater, _) if !is_by_request => {
            Preference::Theirs(format!("{peer} has the same WAL, and more slots of logical consumers"))
        }
        (Ordering::Less, _) if !is_by_request => Preference::Mine,
        // A peer without a site may run a program that knows none, and wait for a higher priority here.
        (_, Ordering::Greater) if theirs.is_some() => Preference::Theirs(why(view, mine, theirs)),
        (_, Ordering::Greater | Ordering::Equal) => Preference::Neither,
        (_, Ordering::Less) => Preference::Mine,
    }
}

/// By the member's key, which all members see alike. Beside Patroni, which has another order, slots do not count.
fn synced_slots(view: &ClusterView, name: &MemberName) -> Option<usize> {
    let member = view.member(name).filter(|_| view.members.iter().all(Member::runs_pgherd))?;
    MemberReport::of(&member.data).synced_slots
}

fn requested(view: &ClusterView) -> Option<&str> {
    view.failover.as_ref()?.site.as_deref()
}

/// The highest rank goes first. A request for another site than the last leader's is also one to leave that.
fn rank(view: &ClusterView, site: Option<&str>) -> u8 {
    let is_current = site.is_some() && site == view.status.current_site.as_deref();
    match requested(view) {
        Some(wanted) if site == Some(wanted) => 2,
        Some(_) => u8::from(!is_current),
        None => u8::from(is_current),
    }
}

/// The texts are those of Patroni's log.
fn why(view: &ClusterView, mine: Option<&str>, theirs: Option<&str>) -> String {
    let (action, mine) = (action_name(view.failover_request()), mine.unwrap_or("None"));
    match requested(view) {
        Some(wanted) if theirs == Some(wanted) => {
            format!("Switchover to the requested site {wanted} is possible, while my site is {mine}")
        }
        Some(wanted) => format!(
            "{action} to the requested site {wanted} is not possible, I am in the last leader's site {mine}, prefer \
             failover to a remote site"
        ),
        None => {
            let current = theirs.unwrap_or_default();
            format!("Local {action} in the current site {current} is possible, while my site is {mine}")
        }
    }
}

/// Logs that this member races although it is not in the last leader's site.
pub(super) fn note_change_of_site(cx: &mut Context<'_>) {
    let Some(view) = cx.view().filter(|view| requested(view).is_none()) else { return };
    if view.status.current_site.is_some() && view.status.current_site != cx.seen.node.site {
        let action = action_name(view.failover_request());
        // The spelling is Patroni's.
        cx.info(format!("No members in the curent site. Performing cross-site {action}"));
    }
}
