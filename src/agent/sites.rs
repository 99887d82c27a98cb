//! What an agent knows of the other site. The loop, the REST API and the exchange share it.
//!
//! A reason to write comes only from the answer to an own question, and counts from before the question: a message may
//! have waited for any time, and only an answer shows that the other leader has heard this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::fencing::lease::LeaderLease;
use lag::LagMeter;
use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::sites::conditions::Sites;
use pgherd_cluster::sites::contact::{
    Closed, LifeSign, SILENT_AFTER_MS, SiteContact, SiteMember, SiteMessage, SiteOrder, SiteOrderKind, SiteReport,
    SiteServer, SiteState,
};
use pgherd_cluster::sites::{SiteAddresses, SiteRecord, SiteTerm};
use pgherd_cluster::{InstanceState, Lsn, Member, MemberName, as_ms};
use pgherd_ha::{DemoteMode, Memory, Observation, Reason};
use pgherd_operations::sites::SiteHost;

pub(super) mod exchange;
mod lag;

/// A member asks its leader each second, which looks at its server as often. A primary that was lost with its agent is
/// older than this when that agent counts as silent.
const RECENT_PRIMARY_MS: u64 = SILENT_AFTER_MS - 1_000;

/// The answer to a site of which this one has no record. Earlier agents know only its text.
fn disowned() -> RequestRefusal {
    RefusalCode::UnknownSite.saying("its cluster has no such second site")
}

/// What one agent knows from its exchange with the other site.
pub struct SiteExchange {
    /// `None`: the cluster is not one of two sites.
    known: Mutex<Option<Box<Known>>>,
    /// A cycle has read the dynamic configuration.
    has_settings: AtomicBool,
    lease: Arc<LeaderLease>,
    wake_loop: Arc<Notify>,
    /// The other site has to be told something at once.
    has_news: Notify,
}

#[derive(Default)]
struct Known {
    record: SiteRecord,
    /// The next message, without its durations. `leads`: by the last snapshot.
    own: SiteMessage,
    /// The leader of this site and its REST API, if that is another member.
    own_leader: Option<(MemberName, String)>,
    elected_at: Option<Instant>,
    server_at: Option<Instant>,
    primary_at: Option<Instant>,
    /// The other leader's last message.
    heard: Option<(SiteMessage, Instant)>,
    /// The same time, or that of the first look, in seconds since the epoch; as of the last cycle before a silence.
    heard_wall: Option<(Option<Instant>, i64)>,
    /// When each sign was last seen while the other leader was silent.
    life_signs: BTreeMap<LifeSign, Instant>,
    /// The end of the received WAL at the last look during that silence.
    received: Option<Lsn>,
    /// The term that it has confirmed, and when it was asked.
    confirmed: Option<(u64, Instant)>,
    failure: Option<String>,
    /// A member has answered [`disowned`] since the other leader was last heard.
    is_disowned: bool,
    order: Option<(SiteOrder, Instant)>,
    refusal: Option<(String, String)>,
    closed: Option<Closed>,
    /// The oldest WAL that the other site's unused slot keeps.
    retained_from: Option<Lsn>,
    is_wal_given_up: bool,
    /// When the primary stopped for a switchover.
    stopped_at: Option<Instant>,
    pause_ms: Option<u64>,
    lag: LagMeter,
}

fn ago_ms(at: Instant) -> u64 {
    as_ms(at.elapsed())
}

fn describe(member: &Member) -> Option<SiteMember> {
    let state = ["replication_state", "state"].into_iter().find_map(|key| member.data.get(key)?.as_str());
    let (name, state) = (member.name.clone(), state.unwrap_or("unknown").to_owned());
    Some(SiteMember { name, addresses: SiteAddresses::of(member)?, state })
}

/// The part of a message whose change cannot wait for the next second or cycle.
fn gist(message: &SiteMessage) -> (MemberName, SiteTerm, Vec<SiteMember>, [bool; 4]) {
    let roles = [message.leads, message.is_changing, message.is_primary(), message.is_streaming()];
    (message.member.clone(), message.agreed.clone(), message.members.clone(), roles)
}

impl SiteExchange {
    pub(super) fn new(lease: Arc<LeaderLease>, wake_loop: Arc<Notify>) -> Self {
        Self {
            known: Mutex::default(),
            has_settings: AtomicBool::new(false),
            lease,
            wake_loop,
            has_news: Notify::new(),
        }
    }

    fn with<T>(&self, work: impl FnOnce(&mut Known) -> T) -> Option<T> {
        self.known.lock().as_deref_mut().map(work)
    }

    /// Takes over what a cycle has read since `began`. Answers show it before the rules act on it.
    pub(super) fn observe(&self, seen: &Observation, memory: &Memory, began: Instant) {
        let mut known = self.known.lock();
        self.has_settings.fetch_or(seen.view().is_some_and(|view| view.config_document().is_some()), Ordering::SeqCst);
        known.take_if(|known| seen.settings.sites.as_ref().is_none_or(|record| record.id != known.record.id));
        let Some(record) = seen.settings.sites.as_deref() else { return };
        let known = known.get_or_insert_default();
        let before = gist(&known.own);
        known.note_cluster(seen, record);
        known.note_server(&seen.instance, began);
        known.elected_at = (known.own.leads && self.lease.leads()).then(|| known.elected_at.unwrap_or(Instant::now()));
        let is_carried_out = seen.instance.is_promoting && known.valid_order().is_some();
        if let Some((_, given_at)) = known.order.as_mut().filter(|_| is_carried_out) {
            // An order lasts while it is carried out, which a slow archive can prolong beyond `ttl`.
            *given_at = Instant::now();
        }
        let slots = seen.instance.monitor.iter().flat_map(|monitor| &monitor.slots);
        let mut unused = slots.filter(|slot| slot.name == record.other.slot && !slot.is_active);
        known.retained_from = unused.find_map(|slot| slot.restart_lsn);
        if memory.demotion.as_ref().is_some_and(|demotion| demotion.mode == DemoteMode::Site) {
            let stopped_at = |ms| Instant::now().checked_sub(Duration::from_millis(ms));
            known.stopped_at = known.stopped_at.or(seen.instance.down_ms.and_then(stopped_at));
        }
        let heard_at = known.heard.as_ref().map(|(_, at)| *at);
        if known.heard_wall.is_none_or(|(noted, _)| noted != heard_at) {
            known.heard_wall =
                Some((heard_at, seen.wall_ms.saturating_sub_unsigned(heard_at.map_or(0, ago_ms)) / 1000));
        }
        if gist(&known.own) != before {
            self.has_news.notify_one();
        }
    }

    /// Takes over what the rules have decided.
    pub(super) fn note_decision(&self, reason: &Reason, memory: &Memory) {
        self.with(|known| {
            known.is_wal_given_up = memory.slots.is_site_wal_given_up;
            known.refusal.clone_from(&memory.switchover.site_refusal);
            if !matches!(reason, Reason::Asking { .. }) {
                known.closed = if let Reason::SiteClosed { why, .. } = reason { Some(*why) } else { None };
            }
        });
    }

    /// The input of the rules.
    pub(super) fn contact(&self) -> Option<Box<SiteContact>> {
        self.with(|known| Box::new(known.contact()))
    }

    /// What this member publishes while it leads.
    pub(super) fn report(&self) -> Option<Box<SiteReport>> {
        self.with(|known| self.lease.leads().then(|| Box::new(known.report())))?
    }

    /// Answers a message of either site.
    ///
    /// # Errors
    ///
    /// The sender does not belong to these two sites.
    pub fn answer(&self, message: SiteMessage) -> Result<SiteMessage, String> {
        self.answer_with_code(message).map_err(|refusal| refusal.text)
    }

    /// Answers as [`Self::answer`] does, with the code of a refusal.
    pub fn answer_with_code(&self, message: SiteMessage) -> Result<SiteMessage, RequestRefusal> {
        let why =
            if self.has_settings.load(Ordering::SeqCst) { disowned() } else { "it has not read its DCS yet".into() };
        let answer = self.with(|known| self.hear(known, message).map(|()| known.message(&self.lease)));
        answer.unwrap_or(Err(why))
    }

    fn hear(&self, known: &mut Known, message: SiteMessage) -> Result<(), RequestRefusal> {
        let is_known = |site: &String| [&known.record.here, &known.record.other.name].contains(&site);
        if message.id != known.record.id || !is_known(&message.site) || !is_known(&message.agreed.writer) {
            return Err(disowned());
        }
        if message.agreed.is_after(&known.own.agreed) {
            known.own.agreed = message.agreed.clone();
            self.wake_loop.notify_one();
            self.has_news.notify_one();
        }
        if message.site == known.record.here {
            return Ok(());
        }
        if !message.leads {
            if message.primary_ago_ms.is_some_and(|ms| ms < RECENT_PRIMARY_MS) {
                known.note_life(LifeSign::Agent);
            }
            return Ok(());
        }
        let before = known.heard.as_ref().map(|(message, _)| message);
        if before.map(gist) != Some(gist(&message)) || known.failure.is_some() {
            self.wake_loop.notify_one();
        }
        if known.own.leads
            && known.record.handing_over.is_some()
            && before.is_some_and(|it| it.server != message.server)
        {
            self.wake_loop.notify_one();
        }
        if message.is_changing && before.is_none_or(|before| !before.is_changing) {
            self.has_news.notify_one();
        }
        known.note_leader(message);
        Ok(())
    }

    /// Takes the answer of `member` to a question that was sent after `asked_at`, by a leader if `has_led`.
    fn note_answer(
        &self,
        member: &MemberName,
        has_led: bool,
        asked_at: Instant,
        answer: Result<SiteMessage, RequestRefusal>,
    ) {
        self.with(|known| {
            let answer = answer.and_then(|answer| self.hear(known, answer.clone()).map(|()| answer));
            known.is_disowned |=
                has_led && answer.as_ref().is_err_and(|why| why.code == Some(RefusalCode::UnknownSite));
            match answer {
                Ok(answer) if answer.site == known.record.here => {
                    let at = answer.primary_ago_ms.and_then(|ms| asked_at.checked_sub(Duration::from_millis(ms)));
                    known.primary_at = known.primary_at.max(at);
                }
                Ok(answer) if answer.leads => {
                    known.failure = None;
                    if has_led && !answer.is_changing {
                        known.confirmed = known.confirmed.max(Some((answer.agreed.term, asked_at)));
                    }
                    if known.record.writes() && !known.own.is_primary() {
                        self.wake_loop.notify_one();
                    }
                }
                Ok(_) if known.last_leader() == member => known.failure = Some(format!("{member} does not lead")),
                Err(why) if known.last_leader() == member => known.failure = Some(format!("{member}: {why:.200}")),
                Ok(_) | Err(_) => {}
            }
        });
    }
}

impl SiteHost for SiteExchange {
    fn state(&self) -> Option<SiteState> {
        self.with(|known| SiteState {
            record: known.record.clone(),
            own: known.message(&self.lease),
            contact: known.contact(),
            report: known.report(),
            refusal: known.refusal.clone(),
            pause_ms: known.pause_ms,
        })
    }

    fn order(&self, order: SiteOrder) {
        self.with(|known| {
            (known.order, known.stopped_at, known.pause_ms) = (Some((order, Instant::now())), None, None)
        });
        self.wake_loop.notify_one();
    }

    fn withdraw(&self, id: &str) {
        self.with(|known| known.order.take_if(|(order, _)| order.id == id));
    }
}

impl Known {
    fn note_cluster(&mut self, seen: &Observation, record: &SiteRecord) {
        if self.record.agreed.term != record.agreed.term {
            self.lag = LagMeter::default();
        }
        self.record.clone_from(record);
        let own = &mut self.own;
        (own.id, own.site, own.member) = (record.id.clone(), record.here.clone(), seen.node.name.clone());
        if !own.agreed.is_after(&record.agreed) {
            own.agreed = record.agreed.clone();
        }
        own.is_changing = record.handing_over.is_some() || record.taking_over.is_some();
        (own.is_paused, own.ttl) = (seen.settings.pause, seen.settings.ttl.as_secs());
        let Some(view) = seen.view() else { return };
        own.leads = view.has_lock(&own.member);
        (own.members, own.absent) = (view.members.iter().filter_map(describe).collect(), view.expected_names());
        // Without a leader key, the last leader may still have a primary: in failsafe or maintenance mode.
        if let Some(leader) = view.leader_member() {
            self.own_leader = leader.api_url().filter(|_| !own.leads).map(|url| (leader.name.clone(), url.to_owned()));
        }
    }

    /// `at`: before the probe.
    fn note_server(&mut self, instance: &InstanceState, at: Instant) {
        if self.server_at > Some(at) {
            return;
        }
        self.server_at = Some(at);
        self.own.server = instance.monitor.as_ref().map(|monitor| SiteServer {
            is_primary: !monitor.in_recovery,
            is_streaming: monitor.is_streaming(),
            timeline: monitor.timeline,
            position: monitor.position(),
            replayed: monitor.replay_lsn,
            last_commit: monitor.replayed_timestamp.clone(),
        });
        self.own.server.iter().for_each(|server| self.lag.note(self.record.writes(), server.position, at));
        let stream = instance.monitor.as_ref().filter(|monitor| monitor.is_streaming() && self.seeks_life());
        let received = stream.map(|monitor| monitor.receive_lsn);
        if std::mem::replace(&mut self.received, received).is_some_and(|before| received > Some(before)) {
            self.note_life(LifeSign::Wal);
        }
        // A primary that is too busy for the probe is one all the same.
        if instance.is_primary().unwrap_or(instance.accepts_connections && !instance.is_recovery_configured) {
            self.primary_at = self.primary_at.max(Some(at));
        }
    }

    /// Whether this member could be ordered to write because it does not hear the other leader.
    fn seeks_life(&self) -> bool {
        let is_silent = self.heard.as_ref().is_none_or(|(_, at)| ago_ms(*at) >= SILENT_AFTER_MS);
        is_silent && self.own.leads && !self.own.is_primary()
    }

    fn note_life(&mut self, sign: LifeSign) {
        if self.seeks_life() {
            self.life_signs.insert(sign, Instant::now());
        }
    }

    fn note_leader(&mut self, message: SiteMessage) {
        let now = Instant::now();
        let at = now.checked_sub(Duration::from_millis(message.server_ago_ms)).unwrap_or(now);
        if let Some(server) = message.server.as_ref().filter(|_| message.agreed.term == self.record.agreed.term) {
            self.lag.note(!self.record.writes(), server.position, at);
        }
        if message.is_primary() {
            self.pause_ms = self.pause_ms.or(self.stopped_at.map(ago_ms));
        }
        (self.heard, self.is_disowned) = (Some((message, now)), false);
        self.life_signs.clear();
    }

    fn last_leader(&self) -> &MemberName {
        self.heard.as_ref().map_or(&self.record.other.leader, |(message, _)| &message.member)
    }

    fn message(&self, lease: &LeaderLease) -> SiteMessage {
        let takes_over = self.order.as_ref().is_some_and(|(order, _)| order.kind != SiteOrderKind::HandOver);
        SiteMessage {
            leads: self.own.leads && lease.leads(),
            // A snapshot may be older than the write that has begun a takeover.
            is_changing: self.own.is_changing || (takes_over && !self.record.writes()),
            primary_ago_ms: self.primary_at.map(ago_ms),
            server_ago_ms: self.server_at.map_or(0, ago_ms),
            ..self.own.clone()
        }
    }

    fn valid_order(&self) -> Option<&SiteOrder> {
        self.order.as_ref().filter(|(_, at)| at.elapsed().as_secs() < self.own.ttl).map(|(order, _)| order)
    }

    fn contact(&self) -> SiteContact {
        let heard_at = self.heard.as_ref().map(|(_, at)| *at);
        SiteContact {
            latest: self.own.agreed.clone(),
            leader: self.heard.as_ref().map(|(message, at)| (message.clone(), ago_ms(*at))),
            silent_ms: self.elected_at.map_or(0, |elected| ago_ms(heard_at.map_or(elected, |at| at.max(elected)))),
            life_signs: self.life_signs.iter().map(|(sign, at)| (*sign, ago_ms(*at))).collect(),
            confirmed_ago_ms: self
                .confirmed
                .filter(|(term, _)| *term == self.record.agreed.term)
                .map(|it| ago_ms(it.1)),
            primary_ago_ms: self.primary_at.map(ago_ms),
            order: self.valid_order().cloned(),
        }
    }

    fn report(&self) -> SiteReport {
        let (record, contact) = (&self.record, &self.contact());
        let (present, heard) = (contact.present_leader(), self.heard.as_ref().map(|(message, _)| message));
        let (writer, standby) = if record.writes() { (Some(&self.own), heard) } else { (heard, Some(&self.own)) };
        let state_of = |name: &MemberName| match present.map(|it| it.members.iter().find(|it| it.name == *name)) {
            Some(Some(member)) => member.state.clone(),
            Some(None) => "missing".to_owned(),
            None => "unknown".to_owned(),
        };
        let other = Sites { record, contact, ttl: self.own.ttl }.other();
        let (lag_bytes, lag_ms) = self.lag.lag(present.is_none()).unzip();
        SiteReport {
            here: record.here.clone(),
            other: other.name,
            writer: record.agreed.writer.clone(),
            has_primary: writer.is_some_and(SiteMessage::is_primary),
            is_streaming: standby.is_some_and(SiteMessage::is_streaming),
            closed: self.closed,
            silent_since: self.heard_wall.filter(|_| present.is_none()).map(|(_, seconds)| seconds),
            life_sign: contact.life_sign(),
            failure: self.failure.clone(),
            is_disowned: self.is_disowned && present.is_none(),
            lag_bytes,
            lag_ms: lag_ms.unwrap_or(0),
            retained_bytes: self
                .own
                .server
                .as_ref()
                .zip(self.retained_from)
                .map(|(it, from)| it.position.bytes_since(from)),
            is_wal_given_up: self.is_wal_given_up,
            leader: other.leader,
            members: other.members.keys().map(|name| (name.clone(), state_of(name))).collect(),
        }
    }
}
