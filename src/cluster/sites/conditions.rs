//! When a site may begin a primary, and when the other one may take over.
//!
//! A site that returns cannot tell a dead site from one that has taken over. So a new primary needs a reason that is
//! younger than two `ttl`, and a takeover needs three `ttl` of silence. The leader key is no such reason: a DCS keeps
//! it through a power failure.

use super::contact::{SILENT_AFTER_MS, SiteContact, SiteOrderKind};
use super::{OtherSite, SiteRecord};
use crate::Monitor;

/// The record of a cluster that is one of two sites, and what this member has heard.
#[derive(Clone, Copy)]
pub struct Sites<'a> {
    /// As stored in this site.
    pub record: &'a SiteRecord,
    /// What may not be stored yet.
    pub contact: &'a SiteContact,
    /// The `ttl` of this site in seconds.
    pub ttl: u64,
}

impl Sites<'_> {
    /// The larger `ttl` of the two sites.
    fn ttl_ms(self) -> u64 {
        let heard = self.contact.leader.as_ref().map_or(0, |(message, _)| message.ttl);
        self.ttl.max(self.record.other.ttl).max(heard).saturating_mul(1000)
    }

    /// The other site, by the last message of its leader.
    pub fn other(self) -> OtherSite {
        let known = &self.record.other;
        self.contact.present_leader().map_or_else(|| known.clone(), |leader| leader.site_after(known))
    }

    /// Whether a later term is known than the stored one.
    pub fn is_outdated(self) -> bool {
        self.contact.latest.is_after(&self.record.agreed)
    }

    /// Whether the other site writes in the latest term, or has done so since the stored one.
    pub fn is_deposed(self) -> bool {
        let (latest, stored) = (&self.contact.latest, &self.record.agreed);
        if latest.term > stored.term {
            latest.writer != self.record.here || self.record.writes()
        } else {
            !self.record.writes()
        }
    }

    /// Whether an operator has ordered this site to write, and whether at once.
    pub fn ordered_takeover(self) -> Option<bool> {
        let order = self.contact.order.as_ref()?;
        let raised = self.record.agreed.term.checked_sub(order.term)?;
        match order.kind {
            SiteOrderKind::TakeOver { at_once } => (raised <= u64::from(self.record.writes())).then_some(at_once),
            SiteOrderKind::HandOver => None,
        }
    }

    /// Whether this site is the writer, and the other one cannot have taken over because this one was down.
    pub fn is_open(self) -> bool {
        let is_within = |ago_ms: Option<u64>, ttls| ago_ms.is_some_and(|ms| ms < self.ttl_ms().saturating_mul(ttls));
        let has_reason = is_within(self.contact.primary_ago_ms, 2)
            || is_within(self.contact.confirmed_ago_ms, 1)
            || self.ordered_takeover().is_some();
        self.record.writes() && !self.is_outdated() && has_reason
    }

    /// How much longer the writer must be silent on all channels before a takeover. Even one `at_once` does not begin
    /// beside a primary whose agent is heard.
    pub fn missing_silence_ms(self, at_once: bool) -> u64 {
        if !at_once {
            let silent_ms = self.contact.life_signs.values().copied().fold(self.contact.silent_ms, u64::min);
            return self.ttl_ms().saturating_mul(3).saturating_sub(silent_ms);
        }
        let has_primary = self.contact.leader.as_ref().is_none_or(|(message, _)| message.is_primary());
        if has_primary { SILENT_AFTER_MS.saturating_sub(self.contact.silent_ms) } else { 0 }
    }

    /// Whether this server lacks WAL that the other site wrote before it handed over.
    pub fn lacks_end(self, monitor: Option<&Monitor>) -> bool {
        let (timeline, position) = (monitor.and_then(|it| it.timeline), monitor.map(Monitor::position));
        self.record.writes() && self.record.agreed.end.is_some_and(|end| !end.is_within(timeline, position))
    }
}
