//! No timeline number is used twice. Two timelines with one number, which may also begin at the same position, look the
//! same to PostgreSQL and to `pg_rewind`: a standby of the lost one would seem to have the commits of the other one.
//!
//! A new primary may be lost before it has told anyone of its timeline. So it writes the number to `/status` first, and
//! later promotions skip that number. If a member of Patroni was promoted, see [`crate::timeline_owner`].

use pgherd_cluster::{ClusterView, Member, MemberReport, Status, Timeline};

use crate::context::Context;
use crate::decision::Step;

/// How many timelines may have been created without a member that is promoted now.
const MAX_RESERVED_TIMELINES: u32 = 1_000;

/// A claim ends with its promotion, or with the leader key: its write may have failed, and then the next leader claims
/// the same number.
pub(super) fn update(cx: &mut Context<'_>) {
    if !cx.has_lock() || cx.is_primary() {
        cx.memory.promotion.claimed_timeline = None;
    }
}

/// Claims the timeline of the promotion that is ordered next. Returns the numbers that this promotion must skip.
/// `other_site` is the highest timeline that another site may have.
pub(super) fn claim(cx: &mut Context<'_>, view: &ClusterView, other_site: Option<Timeline>) -> Vec<Timeline> {
    let Some(own) = cx.timeline() else { return Vec::new() };
    let taken = highest_taken(cx, view, own, other_site);
    let timeline = Some(Timeline(taken.0.saturating_add(1)));
    cx.memory.promotion.claimed_timeline = timeline;
    // The claim includes the status that this cycle would write anyway, so it does not delay the promotion.
    let written = cx.steps.iter().rev().find_map(|step| if let Step::WriteStatus(it) = step { Some(it) } else { None });
    let status = Status { timeline, ..written.unwrap_or(&view.status).clone() };
    cx.steps.retain(|step| !matches!(step, Step::WriteStatus(_)));
    cx.step(Step::ClaimTimeline(status));
    (own.0..taken.0).map(|before| Timeline(before + 1)).collect()
}

/// The highest timeline that exists or was claimed by another promotion; at least `own`.
fn highest_taken(cx: &Context<'_>, view: &ClusterView, own: Timeline, other_site: Option<Timeline>) -> Timeline {
    let members = || view.members.iter().chain(cx.memory.cluster.members.values());
    // The archive may not answer during the promotion.
    let foreign = members().filter_map(|member| MemberReport::of(&member.data).archiving?.foreign_timeline);
    let known = members().filter_map(Member::timeline).chain(foreign).chain(view.timeline()).max();
    // A promotion that is repeated keeps its number, also if the previous agent has ordered it.
    let is_own = view.status.timeline == cx.memory.promotion.claimed_timeline || cx.instance().is_promoting;
    let claimed = view.status.timeline.map(|claim| Timeline(claim.0.saturating_sub(u32::from(is_own))));
    // A larger difference is not plausible: the published value is wrong.
    let is_plausible = |highest: &Timeline| highest.0.saturating_sub(own.0) <= MAX_RESERVED_TIMELINES;
    [known, claimed, other_site].into_iter().flatten().filter(is_plausible).fold(own, Ord::max)
}

/// What the holder of the leader key publishes in `/status`. A primary on timeline 1 has new data, such as those of an
/// upgrade, whose numbers begin again.
pub(super) fn highest(cx: &Context<'_>, view: &ClusterView) -> Option<Timeline> {
    match cx.timeline().filter(|_| cx.is_primary()) {
        Some(Timeline(1)) => None,
        own => own.max(view.status.timeline).max(cx.memory.promotion.claimed_timeline),
    }
}
