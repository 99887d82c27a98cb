//! Reads what has happened in a cluster, for `events`, `incident` and `explain --at`.
//!
//! The sources are the event logs of all agents that answer, and the DCS: the keys `history` and `operations`, and from
//! the second read on the changes between two reads. So clusters of Patroni have events, too, and the loss of any
//! member or of the DCS loses few events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pgherd_cluster::event::{changes, timelines};
use pgherd_cluster::{ClusterView, Event, EventKind, Operations};
use pgherd_dcs::{Dcs, DcsError};

use super::member_events::MemberEvents;
use crate::change::waiter::Waiter;
use crate::gather::member_cache::{CachedMember, MemberCache};
use crate::gather::members_fallback::read_keys;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::events::{EventMerger, operation_events};
use pgherd_answers::view::Groups;

/// The source of events that this program finds in the DCS itself; no member has this name.
const DCS_SOURCE: &str = "";

/// Reads the events of one cluster. Each read returns those since the last one.
pub(crate) struct EventReader<'a> {
    context: &'a Context<'a>,
    cluster: &'a str,
    groups: Groups,
    dcs: Arc<dyn Dcs>,
    merger: EventMerger,
    /// The cluster at the last read; `None` if the DCS has not answered yet.
    pub view: Option<ClusterView>,
    /// Why the DCS did not answer the last read.
    pub dcs_problem: Option<String>,
    /// The event logs of its members.
    pub members: MemberEvents,
    /// The events of the key `operations` that were returned.
    known_operations: BTreeSet<(i64, String)>,
    /// The problems that the operator knows.
    reported: BTreeSet<String>,
}

impl<'a> EventReader<'a> {
    /// Connects to nothing yet.
    pub(crate) fn new(context: &'a Context<'a>, cluster: &'a str) -> Result<Self, CtlError> {
        let groups = context.default_group();
        Ok(Self {
            context,
            cluster,
            groups,
            dcs: context.dcs(cluster, groups)?,
            merger: EventMerger::default(),
            view: None,
            dcs_problem: None,
            members: MemberEvents::new(context)?,
            known_operations: BTreeSet::new(),
            reported: BTreeSet::new(),
        })
    }

    /// Returns the events since the last read, oldest first; at the first read, all that are known.
    pub(crate) async fn read(&mut self) -> Result<Vec<Event>, CtlError> {
        let is_first = self.view.is_none();
        let mut events = self.read_dcs().await?;
        let mut sources = self.members.read().await;
        // A new leader records its timeline and its operation with the time of its own clock. Timelines that begin
        // between two reads have the time of this machine.
        for event in events.iter_mut().filter(|event| is_first || event.kind == EventKind::Operation) {
            let correction = event.member.as_ref().map_or(0, |name| self.members.correction(name));
            event.at_ms = event.at_ms.saturating_add(correction);
        }
        sources.insert(0, (DCS_SOURCE.to_owned(), events));
        Ok(self.merger.merge(sources))
    }

    /// Looks again after each change in the DCS, and at this interval.
    pub(crate) fn waiter(&self, period: Duration) -> Waiter {
        Waiter::every(period).and_after(self.dcs.changes())
    }

    /// The events that are missing, one sentence each.
    pub(crate) fn missing(&self) -> Vec<String> {
        let mut texts = self.members.missing();
        texts.extend(self.dcs_problem.iter().map(|why| format!("the DCS does not answer: {why}")));
        texts
    }

    /// Warns the operator that events are missing, once for each reason.
    pub(crate) fn report_problems(&mut self) -> Result<(), CtlError> {
        for text in self.missing() {
            if self.reported.insert(text.clone()) {
                self.context.ui.warn(&text)?;
            }
        }
        Ok(())
    }

    fn now_ms(&self) -> i64 {
        self.context.ui.timestamp().as_millisecond()
    }

    async fn read_dcs(&mut self) -> Result<Vec<Event>, CtlError> {
        let what = format!("could not read cluster {}", self.cluster);
        let both = async {
            let (view, (operations, _)) = futures::try_join!(self.dcs.load(), self.dcs.read_operations())?;
            Ok::<_, DcsError>((Arc::unwrap_or_clone(view), operations))
        };
        let (view, operations) = match self.context.call_dcs(what, both).await {
            Ok(read) => read,
            Err(error) => {
                self.dcs_problem = Some(error.causes().join(": "));
                self.members.add_cached(self.cached_members(), &[]);
                let goes_on = error.exit() == Exit::Unreachable && !self.members.is_empty();
                return if goes_on { Ok(Vec::new()) } else { Err(error) };
            }
        };
        self.dcs_problem = None;
        let view = self.groups.part(view);
        let mut events = match &self.view {
            Some(before) => changes(Some(before), &view, self.now_ms()),
            None => {
                if let Err(unknown) = self.context.check_known(self.cluster, &view) {
                    // The DCS may have lost the keys of members that run.
                    let read = Box::pin(read_keys(self.context, self.cluster, self.groups)).await;
                    let mut members = read.map_err(|_| unknown)?.0.members;
                    members.retain(|member| member.runs_pgherd());
                    self.members.add(&members);
                }
                self.members.add_cached(self.cached_members(), &view.members);
                timelines(&view)
            }
        };
        events.extend(self.new_operation_events(&operations));
        self.members.add(&view.members);
        self.view = Some(view);
        Ok(events)
    }

    fn cached_members(&self) -> Vec<CachedMember> {
        MemberCache::new(self.context.environment, &self.context.settings, self.cluster).load()
    }

    fn new_operation_events(&mut self, operations: &Operations) -> Vec<Event> {
        let events = operations.iter().flat_map(operation_events);
        events.filter(|event| self.known_operations.insert((event.at_ms, event.text.clone()))).collect()
    }
}
