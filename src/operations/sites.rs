//! The changes of the site that writes. The leader's loop takes every step on which safety depends
//! (`ha::rules::two_sites`); the procedure waits for the right moment, gives the order, and observes the result.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::procedure::{Next, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::sites::conditions::Sites;
use pgherd_cluster::sites::contact::{Closed, SILENT_AFTER_MS, SiteOrder, SiteOrderKind, SiteState};

/// How long a switchover waits for the standby site, while clients are served.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(10);

/// With more WAL to replay, the standby site would keep clients waiting.
const MAX_BACKLOG_BYTES: u64 = 16 << 20;

/// Beyond two `ttl` for an election, how long a site may take to promote, or to follow.
const SETTLE_LIMIT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why there is no [`SiteState`].
pub const NO_SITES: &str = "this cluster has no second site";

/// The agent that runs the procedure.
pub trait SiteHost: Send + Sync {
    /// `None`: the cluster is not one of two sites.
    fn state(&self) -> Option<SiteState>;

    /// Gives the loop an order, in place of any other.
    fn order(&self, order: SiteOrder);

    /// Ends the order with this ID. What the loop has begun goes on.
    fn withdraw(&self, id: &str);
}

/// Why a member in this state cannot make `site` the writer in this way, however long it waits.
pub fn refusal(state: &SiteState, site: &str, kind: SiteOrderKind, cluster: &str) -> Option<String> {
    let SiteState { record, own, contact, report, .. } = state;
    let (here, other) = (&record.here, &record.other.name);
    let leader = contact.present_leader();
    let resume = |site| format!("site {site} is in maintenance mode; first run there: pgherdctl resume {cluster}");
    Some(match kind {
        _ if site != here && site != other => format!("the sites are {here} and {other}"),
        _ if !own.leads => format!("{} no longer leads site {here}; repeat the command", own.member),
        _ if own.is_paused => resume(here),
        SiteOrderKind::HandOver if record.agreed.writer == site => format!("site {site} is the writer already"),
        SiteOrderKind::HandOver if site == here => format!("the order must go to the leader of site {other}"),
        SiteOrderKind::HandOver if leader.is_some_and(|leader| leader.is_paused) => resume(other),
        SiteOrderKind::TakeOver { .. } if site != here => format!("the order must go to the leader of site {other}"),
        SiteOrderKind::TakeOver { .. } if record.handing_over.is_some() && leader.is_some() => {
            format!("site {here} is handing over to site {other}")
        }
        SiteOrderKind::TakeOver { .. } if record.writes() && leader.is_some_and(|leader| leader.is_changing) => {
            format!("site {other} is taking over")
        }
        SiteOrderKind::TakeOver { at_once: false } if report.is_disowned => {
            format!("site {other} has removed site {here}, and may accept writes. Only if it does not, add --force")
        }
        SiteOrderKind::TakeOver { at_once: false } if report.closed == Some(Closed::LacksWal) => format!(
            "{} lacks commits that site {other} made before the last switchover; it fetches them when a member that has \
             them returns. To give them up, add --force",
            own.member
        ),
        SiteOrderKind::TakeOver { at_once: false } => format!(
            "{}. Let {} reach {}, or stop that site. Only if it accepts no writes, add --force",
            contact.life_sign()?.text(other),
            own.member,
            record.other.members.get(&report.leader).map_or("its REST API", |addresses| &addresses.api_url)
        ),
        SiteOrderKind::HandOver | SiteOrderKind::TakeOver { at_once: true } => return None,
    })
}

/// Why a switchover would not succeed at the moment.
pub fn unreadiness(state: &SiteState) -> Option<String> {
    let SiteState { record, own, contact, report, .. } = state;
    let other = &record.other.name;
    let Some(primary) = own.server.as_ref().filter(|server| server.is_primary) else {
        return Some(format!("site {} has no primary", record.here));
    };
    let Some(leader) = contact.present_leader().filter(|_| report.failure.is_none()) else {
        return Some(format!("no leader of site {other} answers"));
    };
    let Some(server) = leader.server.as_ref().filter(|it| it.is_streaming && it.timeline == primary.timeline) else {
        return Some(format!("{}, the leader of site {other}, does not stream", leader.member));
    };
    let is_behind =
        report.lag_ms >= SILENT_AFTER_MS || server.position.bytes_since(server.replayed) > MAX_BACKLOG_BYTES;
    is_behind.then(|| format!("site {other} is too far behind"))
}

/// Why a takeover does not begin while the writer's leader is heard, and what to do instead.
pub fn living_writer(state: &SiteState, cluster: &str) -> (String, String) {
    let (here, other) = (&state.record.here, &state.record.other.name);
    match state.report.has_primary {
        true => (
            format!("site {other} answers and accepts writes"),
            format!("change the writer without a loss: pgherdctl switchover {cluster} --site {here}"),
        ),
        false => (
            format!("site {other} answers, and may have a primary again soon"),
            format!("repair that site, or give it up: pgherdctl failover {cluster} --site {here} --force"),
        ),
    }
}

/// A switchover to the other site, or a takeover by this one.
pub struct WriterChange<'a> {
    host: &'a dyn SiteHost,
    /// The site that shall write.
    site: &'a str,
    kind: SiteOrderKind,
    cluster: String,
    /// The longest silence of the writer that was seen.
    silent_ms: u64,
}

/// The only phase.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ordering {
    term: u64,
}

impl<'a> WriterChange<'a> {
    /// Makes `site` the writer of `cluster`.
    pub fn new(host: &'a dyn SiteHost, site: &'a str, kind: SiteOrderKind, cluster: String) -> Self {
        Self { host, site, kind, cluster, silent_ms: 0 }
    }

    /// Why the order is not given now.
    fn hindrance(&self, state: &SiteState) -> Option<Shortfall> {
        let unchanged = Shortfall::failed("nothing was changed");
        if let Some(why) = refusal(state, self.site, self.kind, &self.cluster) {
            return Some(unchanged.because(why));
        }
        let SiteOrderKind::TakeOver { at_once } = self.kind else {
            return Some(unchanged.because(unreadiness(state)?).next(self.explain()).after(CATCH_UP_LIMIT));
        };
        let SiteState { record, contact, own, .. } = state;
        let missing_ms = Sites { record, contact, ttl: own.ttl }.missing_silence_ms(at_once);
        if record.writes() || missing_ms == 0 {
            return None;
        }
        if contact.silent_ms < self.silent_ms {
            let (why, next) = living_writer(state, &self.cluster);
            return Some(unchanged.because(why).next(next));
        }
        let why = format!("site {} must be silent for another {} s", record.other.name, missing_ms.div_ceil(1000));
        Some(unchanged.because(why).after(CATCH_UP_LIMIT).with_progress(true))
    }

    fn explain(&self) -> String {
        format!("pgherdctl explain {}", self.cluster)
    }

    fn after_switchover(&self, state: &SiteState) -> Result<String, Shortfall> {
        let SiteState { record, own, contact, .. } = state;
        let (Self { site, cluster, .. }, here) = (self, &record.here);
        if record.writes() {
            let has_primary = contact.primary_ago_ms.is_some_and(|ms| ms < SILENT_AFTER_MS && !own.leads);
            return Err(match record.handing_over.is_none() && (own.is_primary() || has_primary) {
                true => Shortfall::failed(format!("site {here} accepts writes as before")).next(self.explain()),
                false => self.patiently(state, Shortfall::unknown("no site is known to accept writes")),
            });
        }
        if !contact.present_leader().is_some_and(|it| it.is_primary() && it.agreed.term == record.agreed.term) {
            let text = format!("site {here} has handed over, and has not heard that site {site} accepts writes");
            let next = format!("if it does not, run in site {site}: pgherdctl failover {cluster} --site {site}");
            return Err(self.patiently(state, Shortfall::unknown(text)).next(next));
        }
        if contact.latest.end.is_none() {
            let text = format!("site {site} accepts writes, but it has taken over without waiting for the last rows");
            return Err(Shortfall::partly(text).next(format!("pgherdctl history {cluster}")));
        }
        let pause =
            state.pause_ms.map(|ms| format!(" after a pause of {:.1} s", Duration::from_millis(ms).as_secs_f64()));
        let done = format!("Site {site} accepts writes{}. No row was lost", pause.unwrap_or_default());
        match own.is_streaming() {
            true => Ok(format!("{done}. Site {here} follows")),
            false => Err(self.patiently(state, Shortfall::partly(format!("{done}, but site {here} does not follow")))),
        }
    }

    fn after_takeover(&self, state: &SiteState) -> Result<String, Shortfall> {
        let (SiteState { record, own, .. }, site) = (state, self.site);
        if own.agreed.writer == site && own.leads && own.is_primary() {
            return Ok(format!("Site {site} accepts writes"));
        }
        let repeat = format!("repeat it: pgherdctl failover {} --site {site}", self.cluster);
        let shortfall = match (record.writes(), &record.taking_over) {
            (true, _) => Shortfall::partly(format!("site {site} is the writer, but {} is no primary", own.member)),
            (false, Some(_)) => Shortfall::unknown(format!("it is not known whether site {site} has taken over")),
            (false, None) => return Err(Shortfall::failed(format!("site {site} has not taken over")).next(repeat)),
        };
        let is_hopeless = state.report.closed.is_some() || !own.leads;
        Err(if is_hopeless { shortfall } else { self.patiently(state, shortfall) }.next(repeat))
    }

    fn patiently(&self, state: &SiteState, shortfall: Shortfall) -> Shortfall {
        let ttl = Duration::from_secs(state.own.ttl.max(state.record.other.ttl));
        shortfall.next(self.explain()).after(ttl.saturating_mul(2).saturating_add(SETTLE_LIMIT))
    }
}

impl Procedure for WriterChange<'_> {
    type Phase = Ordering;
    type Notes = ();
    type Seen = Option<SiteState>;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, String> {
        Ok(self.host.state().inspect(|state| self.silent_ms = self.silent_ms.max(state.contact.silent_ms)))
    }

    fn next(&self, at: &Position<Self>, state: &Self::Seen) -> Next<Ordering> {
        match state.as_ref().filter(|_| at.last.is_none()) {
            None => Next::Conclude,
            Some(state) => {
                self.hindrance(state).map_or(Next::Do(Ordering { term: state.record.agreed.term }), Next::Wait)
            }
        }
    }

    fn describe(&self, _: &Ordering) -> PhaseFacts {
        let facts = PhaseFacts::of(format!("making site {} the writer", self.site));
        PhaseFacts { is_irreversible: true, awaits_go: true, ..facts }
    }

    async fn perform(&mut self, phase: &Ordering, (): &mut (), record: &RunRecord) -> Result<(), String> {
        let id = record.state().run.id;
        self.host.order(SiteOrder { id: id.clone(), term: phase.term, kind: self.kind });
        let result = loop {
            sleep(POLL_INTERVAL).await;
            let Some(SiteState { record, own, contact, refusal, .. }) = self.host.state() else { break Ok(()) };
            let is_done = match self.kind {
                SiteOrderKind::HandOver => !record.writes(),
                SiteOrderKind::TakeOver { .. } => own.is_primary(),
            };
            if let Some((_, why)) = refusal.filter(|(refused, _)| *refused == id) {
                break Err(why);
            }
            if is_done || !own.leads || (contact.order.is_none() && record.handing_over.is_none()) {
                break Ok(());
            }
        };
        self.host.withdraw(&id);
        // The old primary has stopped, or stays: the clients of a PgBouncer may go to the first server that writes.
        record.report(&json!({"is_decided": true}));
        result
    }

    fn postcondition(&self, _: &Position<Self>, state: &Self::Seen) -> Result<String, Shortfall> {
        // A new agent has no state before its first cycle.
        let state = state.as_ref().ok_or_else(|| Shortfall::unknown(NO_SITES).after(SETTLE_LIMIT))?;
        match self.kind {
            SiteOrderKind::HandOver => self.after_switchover(state),
            SiteOrderKind::TakeOver { .. } => self.after_takeover(state),
        }
    }
}
