//! Reads the event logs of a cluster's agents, and corrects the differences between their clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;

use pgherd_api::{Client, HttpResponse};
use pgherd_cluster::event::EventsHead;
use pgherd_cluster::{Event, Member};
use pgherd_io::clock::{Clock as _, SystemClock};

use crate::gather::member_cache::CachedMember;
use crate::{Context, CtlError};
use pgherd_answers::answers::all_of;
use pgherd_answers::answers::events::clock_corrections;

/// Time limit for the response of a member. It may be half a megabyte.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for the messages of PostgreSQL's log: the member reads its files for them.
const LOG_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of members that are asked at the same time.
const MAX_CONCURRENT: usize = 32;

/// Why there are no events of a member.
const PATRONI_MEMBER: &str = "it runs Patroni, which records no events";

/// The event logs of the members. Each read returns the events since the last one.
pub(crate) struct MemberEvents {
    client: Client,
    members: BTreeMap<String, MemberSource>,
    /// How much was added to the times of each member, in milliseconds.
    corrections: BTreeMap<String, i64>,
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

impl MemberEvents {
    /// Knows no member yet.
    pub(crate) fn new(context: &Context<'_>) -> Result<Self, CtlError> {
        Ok(Self { client: context.api(MEMBER_TIMEOUT)?, members: BTreeMap::new(), corrections: BTreeMap::new() })
    }

    /// Whether no member is known.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Adds the members that have a key in the DCS, or updates their addresses.
    pub(crate) fn add(&mut self, members: &[Member]) {
        for member in members {
            let Some(api_url) = member.api_url() else { continue };
            let source = self.members.entry(member.name.to_string()).or_insert_with(|| MemberSource::new(api_url));
            api_url.clone_into(&mut source.api_url);
            source.problem = (!member.runs_pgherd()).then(|| PATRONI_MEMBER.to_owned());
        }
    }

    /// Adds the members that the last `list` has found. The key of a member disappears when its agent ends. A member
    /// that was renamed is only asked under its new name.
    pub(crate) fn add_cached(&mut self, mut cached: Vec<CachedMember>, present: &[Member]) {
        cached.sort_by_key(|member| member.missing_since.is_some());
        for member in cached {
            let url = member.api_url.as_str();
            let is_present = present.iter().any(|known| known.api_url() == Some(url));
            if !is_present && self.members.values().all(|known| known.api_url != url) {
                self.members.entry(member.name).or_insert_with(|| MemberSource::new(url));
            }
        }
    }

    /// Forgets the members that have no key in the DCS.
    pub(crate) fn retain(&mut self, present: &[Member]) {
        self.members.retain(|name, _| present.iter().any(|member| member.name == name.as_str()));
    }

    /// What is added to the times of a member, in milliseconds.
    pub(crate) fn correction(&self, member: &str) -> i64 {
        self.corrections.get(member).copied().unwrap_or_default()
    }

    /// Whose events are missing, and why; one sentence each.
    pub(crate) fn missing(&self) -> Vec<String> {
        let problems = self.members.iter().filter_map(|(name, member)| Some((name, member.problem.as_deref()?)));
        let (patroni, others): (Vec<_>, Vec<_>) = problems.partition(|(_, problem)| *problem == PATRONI_MEMBER);
        let mut texts: Vec<String> = others.iter().map(|(name, why)| format!("no events from {name}: {why}")).collect();
        if !patroni.is_empty() {
            let names: Vec<&str> = patroni.into_iter().map(|(name, _)| name.as_str()).collect();
            texts
                .push(format!("no events from {}: Patroni records none, only new timelines are known", all_of(&names)));
        }
        texts
    }

    /// Reads the messages about the server from PostgreSQL's log on all members. The second value contains the reasons
    /// why some are missing.
    pub(crate) async fn read_postgres_logs(&self, (since_ms, until_ms): (i64, i64)) -> (Vec<Event>, Vec<String>) {
        let client = self.client.with_timeout(LOG_TIMEOUT);
        let members = self.members.iter().filter(|(_, source)| source.position.is_some());
        let asked = members.map(|(name, source)| {
            let (client, correction) = (&client, self.correction(name));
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

    /// Asks all members at the same time, and corrects the times of their events.
    pub(crate) async fn read(&mut self) -> Vec<(String, Vec<Event>)> {
        let client = &self.client;
        let asked = self.members.iter_mut().filter(|(_, source)| source.problem.as_deref() != Some(PATRONI_MEMBER));
        let asked = asked.map(|(name, source)| async move { (name.clone(), source.read(client).await) });
        let read: Vec<(String, Vec<Event>)> =
            futures::stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(MAX_CONCURRENT).collect().await;
        let ahead = self.members.iter().filter_map(|(name, source)| Some((name.clone(), source.ahead_ms?)));
        self.corrections = clock_corrections(&ahead.collect());
        let corrected = |(name, mut events): (String, Vec<Event>)| {
            let correction = self.correction(&name);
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
    async fn read(&mut self, client: &Client) -> Vec<Event> {
        let mut response = self.request(client, self.position.map(|(_, from)| from)).await;
        let started_ms = self.position.map(|(started_ms, _)| started_ms);
        if let Ok((head, _)) = &response
            && started_ms.is_some_and(|started_ms| started_ms != head.started_ms)
        {
            // The agent was restarted and counts from the beginning.
            response = self.request(client, None).await.map(|(head, mut events)| {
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
    async fn request(&mut self, client: &Client, from: Option<u64>) -> EventsResponse {
        let path = from.map_or_else(|| "/events".to_owned(), |from| format!("/events?from={from}"));
        let (began, began_ms) = (Instant::now(), SystemClock.now_ms());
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
