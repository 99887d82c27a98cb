//! Deliberate faults in the rules for two sites, as in `sabotage`.

use pgherd::cluster::Lsn;
use pgherd::ha::{Decision, Memory, Observation, Step, Task, decide};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SiteFault {
    /// A promotion leaves a switchover in the record.
    PromoteWithoutWrite,
    /// A member is promoted without the last WAL of the other site.
    IgnoreEnd,
    /// A switchover is decided before the other site has that WAL.
    DecideEarly,
    /// The old leader starts its primary again after the decision.
    StartAfterDecision,
    /// A site that returns writes without asking.
    NeverAsk,
    /// A later term is not heard.
    IgnoreTerm,
    /// A takeover uses the next timeline.
    SkipNoTimeline,
    /// The former leader is rewound without a copy.
    KeepNothing,
    /// What a rewind removes is not recorded.
    CountNothing,
}

impl SiteFault {
    pub(crate) fn decide(self, seen: &Observation, memory: &Memory) -> Decision {
        let mut seen = seen.clone();
        if let (Some(record), Some(contact)) = (&mut seen.settings.sites, &mut seen.other_site) {
            let is_standby = seen.instance.is_primary() == Some(false);
            let server = contact.leader.as_mut().and_then(|(message, _)| message.server.as_mut());
            match self {
                Self::PromoteWithoutWrite
                    if record.handing_over.as_ref().is_some_and(|name| *name != seen.node.name) =>
                {
                    seen.done.sites = Some(true);
                }
                Self::IgnoreEnd if is_standby => record.agreed.end.iter_mut().for_each(|end| end.lsn = Lsn(0)),
                Self::DecideEarly => server.into_iter().for_each(|server| server.replayed = Lsn(u64::MAX)),
                Self::NeverAsk => contact.confirmed_ago_ms = Some(0),
                Self::IgnoreTerm => contact.latest = record.agreed.clone(),
                Self::StartAfterDecision if memory.switchover.to_site.is_some() && !record.writes() => {
                    (seen.settings.sites, seen.settings.standby_cluster) = (None, None);
                }
                Self::CountNothing => seen.instance.lost_commits = None,
                Self::PromoteWithoutWrite
                | Self::IgnoreEnd
                | Self::StartAfterDecision
                | Self::SkipNoTimeline
                | Self::KeepNothing => {}
            }
        }
        let mut decision = decide(&seen, memory);
        for step in &mut decision.steps {
            if let (Self::SkipNoTimeline, Step::Begin(Task::Promote { reserved_timelines, .. })) = (self, &mut *step) {
                reserved_timelines.clear();
            }
            if let (Self::KeepNothing, Step::Begin(Task::Rewind { leader })) = (self, step) {
                leader.has_taken_over = false;
            }
        }
        decision
    }
}
