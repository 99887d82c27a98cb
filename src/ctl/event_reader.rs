//! Reads what has happened in a cluster, for `events`, `incident` and `explain --at`.
//!
//! The sources are the event logs of all agents that answer, and the DCS: the keys `history` and `operations`, and from
//! the second read on the changes between two reads. So clusters of Patroni have events, too, and the loss of any
//! member or of the DCS loses few events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::{Client, HttpResponse};
use crate::cluster::event::{EventsHead, changes, timelines};
use crate::cluster::{ClusterView, Event, EventKind, Member, Operations};
use crate::dcs::{Dcs, DcsError};

use super::answers::all_of;
use super::answers::events::{EventMerger, clock_corrections, operation_events};
use super::gather::member_cache::MemberCache;
use super::view::Groups;
use super::{Context, CtlError, Exit};

/// Time limit for the response of a member. It may be half a megabyte.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for the messages of PostgreSQL's log: the member reads its files for them.
const LOG_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of members that are asked at the same time.
const MAX_CONCURRENT: usize = 32;

/// The source of events that this program finds in the DCS itself; no member has this name.
const DCS_SOURCE: &str = "";

/// Why there are no events of a member.
const PATRONI_MEMBER: &str = "it runs Patroni, which records no events";

/// Reads the events of one cluster. Each read returns those since the last one.
pub(super) struct EventReader<'a> {
    context: &'a Context<'a>,
    cluster: &'a str,
    groups: Groups,
    dcs: Arc<dyn Dcs>,
    client: Client,
    changes: Option<watch::Receiver<u64>>,
    merger: EventMerger,
    /// The cluster at the last read; `None` if the DCS has not answered yet.
    pub view: Option<ClusterView>,
    /// Why the DCS did not answer the last read.
    pub dcs_problem: Option<String>,
    members: BTreeMap<String, MemberSource>,
    /// The events of the key `operations` that were returned.
    known_operations: BTreeSet<(i64, String)>,
    /// How much was added to the times of each member, in milliseconds.
    corrections: BTreeMap<String, i64>,
    /// The problems that the operator knows.
    reported: BTreeSet<String>,
}

/// The event log of one member.
#[derive(Debug)]
struct MemberSource {
    api_url: String,
    /// Why it returned no events.
    problem: Option<String>,
    /// When its agent was started, and the number of events that were read since.
    position: Option<(i64, u64)>,
    /// How far its clock is ahead of this machine's, in milliseconds.
    ahead_ms: Option<i64>,
    /// The newest event that was read.
    last_ms: i64,
}

impl<'a> EventReader<'a> {
    /// Connects to nothing yet.
    pub(super) fn new(context: &'a Context<'a>, cluster: &'a str) -> Result<Self, CtlError> {
        let groups = context.default_group(None);
        Ok(Self {
            context,
            cluster,
            groups,
            dcs: context.dcs(cluster, groups)?,
            client: context.api(MEMBER_TIMEOUT)?,
            changes: None,
            merger: EventMerger::default(),
            view: None,
            dcs_problem: None,
            members: BTreeMap::new(),
            known_operations: BTreeSet::new(),
            corrections: BTreeMap::new(),
            reported: BTreeSet::new(),
        })
    }

    /// Returns the events since the last read, oldest first; at the first read, all that are known.
    pub(super) async fn read(&mut self) -> Result<Vec<Event>, CtlError> {
        let is_first = self.view.is_none();
        let mut events = self.read_dcs().await?;
        let mut sources = self.read_members().await;
        // A new leader records its timeline and its operation with the time of its own clock. Timelines that begin
        // between two reads have the time of this machine.
        for event in events.iter_mut().filter(|event| is_first || event.kind == EventKind::Operation) {
            let correction = event.member.as_ref().and_then(|name| self.corrections.get(name.as_str()));
            event.at_ms = event.at_ms.saturating_add(correction.copied().unwrap_or_default());
        }
        sources.insert(0, (DCS_SOURCE.to_owned(), events));
        Ok(self.merger.merge(sources))
    }

    /// Waits until the DCS reports a change, at most for `limit`.
    pub(super) async fn wait(&mut self, limit: Duration) {
        let dcs = &self.dcs;
        let changes = self.changes.get_or_insert_with(|| dcs.changes());
        if let Ok(Err(_)) = tokio::time::timeout(limit, changes.changed()).await {
            tokio::time::sleep(limit).await;
        }
    }

    /// The events that are missing, one sentence each.
    pub(super) fn missing(&self) -> Vec<String> {
        let problems = self.members.iter().filter_map(|(name, member)| Some((name, member.problem.as_deref()?)));
        let (patroni, others): (Vec<_>, Vec<_>) = problems.partition(|(_, problem)| *problem == PATRONI_MEMBER);
        let mut texts: Vec<String> = others.iter().map(|(name, why)| format!("no events from {name}: {why}")).collect();
        if !patroni.is_empty() {
            let names: Vec<&str> = patroni.into_iter().map(|(name, _)| name.as_str()).collect();
            texts
                .push(format!("no events from {}: Patroni records none, only new timelines are known", all_of(&names)));
        }
        texts.extend(self.dcs_problem.iter().map(|why| format!("the DCS does not answer: {why}")));
        texts
    }

    /// Reads the messages about the server from PostgreSQL's log on all members. The second value contains the reasons
    /// why some are missing.
    pub(super) async fn read_postgres_logs(&self, (since_ms, until_ms): (i64, i64)) -> (Vec<Event>, Vec<String>) {
        let client = self.client.with_timeout(LOG_TIMEOUT);
        let members = self.members.iter().filter(|(_, source)| source.position.is_some());
        let asked = members.map(|(name, source)| {
            let (client, correction) = (&client, self.corrections.get(name).copied().unwrap_or_default());
            let [since, until] = [since_ms, until_ms].map(|ms| ms.saturating_sub(correction));
            let path = format!("/postgres_log?since={since}&until={until}");
            async move {
                let response = client.get_guarded(&source.api_url, &path).await.map_err(|error| error.to_string());
                (name, correction, response.and_then(|response| read_response(&response)))
            }
        });
        let (mut events, mut problems) = (Vec::new(), Vec::new());
        for (name, correction, response) in futures::future::join_all(asked).await {
            match response {
                Ok((head, messages)) => {
                    problems.extend(head.problem.map(|why| format!("PostgreSQL's log of {name}: {why}")));
                    let corrected = |event: Event| Event { at_ms: event.at_ms.saturating_add(correction), ..event };
                    events.extend(messages.into_iter().map(corrected));
                }
                Err(why) => problems.push(format!("PostgreSQL's log of {name} is missing: {why}")),
            }
        }
        (events, problems)
    }

    /// Warns the operator that events are missing, once for each reason.
    pub(super) fn report_problems(&mut self) -> Result<(), CtlError> {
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
                self.add_cached_members(&[]);
                let goes_on = error.exit() == Exit::Unreachable && !self.members.is_empty();
                return if goes_on { Ok(Vec::new()) } else { Err(error) };
            }
        };
        self.dcs_problem = None;
        let view = self.groups.part(view);
        let mut events = match &self.view {
            Some(before) => changes(Some(before), &view, self.now_ms()),
            None => {
                self.context.check_known(self.cluster, &view)?;
                self.add_cached_members(&view.members);
                timelines(&view)
            }
        };
        events.extend(self.new_operation_events(&operations));
        for member in &view.members {
            let Some(api_url) = member.api_url() else { continue };
            let source = self.members.entry(member.name.to_string()).or_insert_with(|| MemberSource::new(api_url));
            api_url.clone_into(&mut source.api_url);
            source.problem = (!member.runs_pgherd()).then(|| PATRONI_MEMBER.to_owned());
        }
        self.view = Some(view);
        Ok(events)
    }

    /// Adds the members that the last `list` has found. The key of a member disappears when its agent ends. A member
    /// that was renamed is only asked under its new name.
    fn add_cached_members(&mut self, present: &[Member]) {
        let mut cached = MemberCache::new(self.context.environment, &self.context.settings, self.cluster).load();
        cached.sort_by_key(|member| member.missing_since.is_some());
        for member in cached {
            let url = member.api_url.as_str();
            let is_present = present.iter().any(|known| known.api_url() == Some(url));
            if !is_present && self.members.values().all(|known| known.api_url != url) {
                self.members.entry(member.name).or_insert_with(|| MemberSource::new(url));
            }
        }
    }

    fn new_operation_events(&mut self, operations: &Operations) -> Vec<Event> {
        let events = operations.iter().flat_map(operation_events);
        events.filter(|event| self.known_operations.insert((event.at_ms, event.text.clone()))).collect()
    }

    /// Asks all members at the same time, and corrects the times of their events.
    async fn read_members(&mut self) -> Vec<(String, Vec<Event>)> {
        let (client, context) = (&self.client, self.context);
        let asked = self.members.iter_mut().filter(|(_, source)| source.problem.as_deref() != Some(PATRONI_MEMBER));
        let asked = asked.map(|(name, source)| async move { (name.clone(), source.read(client, context).await) });
        let read: Vec<(String, Vec<Event>)> =
            futures::stream::iter(asked).buffer_unordered(MAX_CONCURRENT).collect().await;
        let ahead = self.members.iter().filter_map(|(name, source)| Some((name.clone(), source.ahead_ms?)));
        self.corrections = clock_corrections(&ahead.collect());
        let corrected = |(name, mut events): (String, Vec<Event>)| {
            let correction = self.corrections.get(&name).copied().unwrap_or_default();
            events.iter_mut().for_each(|event| event.at_ms = event.at_ms.saturating_add(correction));
            (name, events)
        };
        read.into_iter().map(corrected).collect()
    }
}

impl MemberSource {
    fn new(api_url: &str) -> Self {
        Self { api_url: api_url.to_owned(), problem: None, position: None, ahead_ms: None, last_ms: i64::MIN }
    }

    /// Returns the events since the last read. If there are none because of an error, sets `problem`.
    async fn read(&mut self, client: &Client, context: &Context<'_>) -> Vec<Event> {
        let mut response = self.request(client, context, self.position.map(|(_, from)| from)).await;
        let started_ms = self.position.map(|(started_ms, _)| started_ms);
        if let Ok((head, _)) = &response
            && started_ms.is_some_and(|started_ms| started_ms != head.started_ms)
        {
            // The agent was restarted and counts from the beginning.
            response = self.request(client, context, None).await.map(|(head, mut events)| {
                events.retain(|event| event.at_ms > self.last_ms);
                (head, events)
            });
        }
        match response {
            Ok((head, events)) => {
                self.position = Some((head.started_ms, head.next));
                self.last_ms = events.iter().map(|event| event.at_ms).fold(self.last_ms, i64::max);
                self.problem = head.problem;
                events
            }
            Err(problem) => {
                self.problem = Some(problem);
                Vec::new()
            }
        }
    }

    /// Requests the events, and measures how far the member's clock is ahead.
    async fn request(&mut self, client: &Client, context: &Context<'_>, from: Option<u64>) -> EventsResponse {
        let path = from.map_or_else(|| "/events".to_owned(), |from| format!("/events?from={from}"));
        let (began, began_ms) = (Instant::now(), context.ui.timestamp().as_millisecond());
        let response = client.get_guarded(&self.api_url, &path).await.map_err(|error| error.to_string())?;
        let half = i64::try_from(began.elapsed().as_millis() / 2).unwrap_or_default();
        let (head, events) = read_response(&response)?;
        self.ahead_ms = Some(head.now_ms.saturating_sub(began_ms + half));
        Ok((head, events))
    }
}

/// The response of a member: its head, and the events.
type EventsResponse = Result<(EventsHead, Vec<Event>), String>;

/// Parses a response of `GET /events` or `GET /postgres_log`.
fn read_response(response: &HttpResponse) -> EventsResponse {
    if matches!(response.status, 401 | 403) {
        return Err(format!("it denies access ({}): check `ctl.authentication`", response.text.trim()));
    }
    let mut lines = response.text.lines();
    let head = lines.next().and_then(|line| serde_json::from_str(line).ok());
    if head.is_none() && response.status == 503 && !response.text.starts_with(['{', '<']) {
        return Err(response.text.trim().to_owned());
    }
    match head {
        Some(head) => Ok((head, lines.filter_map(|line| serde_json::from_str(line).ok()).collect())),
        // Patroni, and earlier versions of pgherd, answer any unknown path like a health check.
        None => Err("its agent records no events: it runs Patroni or an earlier version of pgherd".to_owned()),
    }
}
