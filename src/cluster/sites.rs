//! Two sites, each a cluster with a DCS of its own: one accepts writes, and the other is its standby cluster.
//!
//! The record is a part of the dynamic configuration, so that one conditional write changes it together with
//! `standby_cluster`. `docs/two_sites_details.md` has the rules and their guarantees.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::lsn::Lsn;
use super::member::{Member, PGHERD_VERSION, parse_conn_url};
use super::names::MemberName;
use super::role::Role;
use super::timeline::Timeline;
use super::view::ClusterView;

pub mod conditions;
pub mod contact;

/// The name of the record in the dynamic configuration.
pub const SITES: &str = "sites";

const STANDBY: &str = "standby_cluster";

/// The keys for permanent slots. The first one that is not empty counts.
pub const SLOT_KEYS: [&str; 3] = ["permanent_replication_slots", "permanent_slots", "slots"];

/// So many promotions of a site that is cut off do not reach the timeline of the site that has taken over.
const SKIPPED_TIMELINES: u32 = 100;

/// How many changes of the writer are recorded.
const KEPT_CHANGES: usize = 5;

/// What one site has stored about both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    /// The same random text in both sites. A site that was forgotten cannot pass for a later one of its name.
    pub id: String,
    /// The name of this site.
    pub here: String,
    /// The slot from which this site streams while the other one writes.
    pub slot: String,
    /// As its leader has last described it.
    pub other: OtherSite,
    /// The part on which both sites agree.
    #[serde(flatten)]
    pub agreed: SiteTerm,
    /// The leader that has begun a switchover. Its decision may still be on the way to the DCS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handing_over: Option<MemberName>,
    /// The leader that has begun a takeover. While this field is set, the site confirms no term.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taking_over: Option<MemberName>,
    /// The member that led when this site learned of a takeover. It is not rewound without a copy of its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<MemberName>,
}

/// The site with the other DCS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherSite {
    /// It differs from the `site` of each member here.
    pub name: String,
    /// The slot from which it streams while this site writes.
    pub slot: String,
    /// Its `ttl` in seconds.
    pub ttl: u64,
    /// Its last known leader.
    pub leader: MemberName,
    /// Also absent ones, for as long as that site expects them.
    pub members: BTreeMap<MemberName, SiteAddresses>,
}

/// Where a member is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteAddresses {
    /// Its REST API.
    pub api_url: String,
    /// Its server.
    pub conn_url: String,
}

/// Which site writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTerm {
    /// Rises by one exactly when the writer changes, so equal terms name the same writer.
    pub term: u64,
    /// The site that may have a primary.
    pub writer: String,
    /// The shutdown checkpoint of the last writer, if this term has begun with a switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<LastCheckpoint>,
    /// The last takeover has left the timelines up to this one to the site that was silent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<Timeline>,
    /// The last changes of the writer, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<SiteChange>,
}

/// The last record of a primary that was shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastCheckpoint {
    /// That of the primary.
    pub timeline: Timeline,
    /// Where the record begins.
    pub lsn: Lsn,
}

impl LastCheckpoint {
    /// Whether WAL that ends there contains the checkpoint.
    pub fn is_within(self, timeline: Option<Timeline>, position: Option<Lsn>) -> bool {
        (timeline, position) > (Some(self.timeline), Some(self.lsn))
    }
}

/// A change of the writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteChange {
    /// In milliseconds since the epoch.
    pub at_ms: i64,
    /// The new writer.
    pub to: String,
    /// It did not wait for the last WAL of the old one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_takeover: bool,
    /// `None`: the old writer has not been rewound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<KeptCommits>,
}

/// The commits that only the old writer had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCommits {
    /// Their number.
    pub commits: u64,
    /// The member that had most of them.
    pub member: MemberName,
    /// The copy of its data; `None`: it has made none.
    pub place: Option<String>,
}

impl SiteTerm {
    /// The next term, in which `writer` has all WAL up to `end`.
    pub fn after_switchover(&self, writer: &str, end: LastCheckpoint, at_ms: i64) -> Self {
        Self { end: Some(end), ..self.changed(writer, false, at_ms) }
    }

    /// The term in which `writer` goes on from timeline `own`, without the WAL that it lacks.
    pub fn after_takeover(&self, writer: &str, own: Timeline, at_ms: i64) -> Self {
        let base = self.last_foreign_timeline().map_or(own, |last| last.max(own));
        // A site that has not heard of the switchover to it may take over from the same timeline.
        let has_rival = self.writer != writer && self.end.is_some_and(|end| own <= end.timeline);
        let skipped = Timeline(base.0.saturating_add(SKIPPED_TIMELINES * if has_rival { 2 } else { 1 }));
        Self { end: None, skipped: Some(skipped), ..self.changed(writer, true, at_ms) }
    }

    fn changed(&self, writer: &str, is_takeover: bool, at_ms: i64) -> Self {
        let mut next = Self { writer: writer.to_owned(), ..self.clone() };
        if writer == self.writer {
            next.changes.pop();
        } else {
            next.term = self.term.saturating_add(1);
        }
        next.changes.push(SiteChange { at_ms, to: writer.to_owned(), is_takeover, kept: None });
        next.changes.drain(..next.changes.len().saturating_sub(KEPT_CHANGES));
        next
    }

    /// Whether this replaces `other`. Within a term, a takeover replaces a switchover whose end was not heard.
    pub fn is_after(&self, other: &Self) -> bool {
        (self.term, self.skipped) > (other.term, other.skipped)
    }

    /// The timelines of the present writer come after this one.
    pub fn last_foreign_timeline(&self) -> Option<Timeline> {
        self.end.map(|end| end.timeline).max(self.skipped)
    }

    /// Whether the last takeover has left this timeline to the old writer. Earlier ones belong to earlier takeovers.
    pub fn is_given_up(&self, timeline: Timeline) -> bool {
        let before = self.skipped.and_then(|last| last.0.checked_sub(timeline.0));
        self.end.is_none() && before.is_some_and(|count| count <= SKIPPED_TIMELINES)
    }

    /// Notes what a member had beyond the takeover of this term, unless another one had more.
    pub fn note_kept(&mut self, kept: &KeptCommits) {
        let rank = |kept: &KeptCommits| (kept.commits, kept.place.is_some());
        let last = self.changes.last_mut().filter(|change| change.is_takeover);
        if let Some(change) = last.filter(|change| change.kept.as_ref().map(rank) < Some(rank(kept))) {
            change.kept = Some(kept.clone());
        }
    }
}

impl OtherSite {
    /// A cluster as the site of this name.
    pub fn of(name: &str, view: &ClusterView, ttl: u64) -> Self {
        let members = view.members.iter().filter_map(|member| Some((member.name.clone(), SiteAddresses::of(member)?)));
        Self {
            name: name.to_owned(),
            slot: MemberName::from(format!("site_{name}").as_str()).slot_name(),
            ttl,
            leader: view.leader_name().cloned().unwrap_or_default(),
            members: members.collect(),
        }
    }

    /// Host and port of its leader's server.
    pub fn address(&self) -> Option<(String, u16)> {
        parse_conn_url(&self.members.get(&self.leader)?.conn_url).map(|(host, port, _)| (host, port))
    }

    /// Its members as their keys would name them, without any state.
    fn as_members(&self) -> impl Iterator<Item = Member> {
        self.members.iter().map(|(name, SiteAddresses { api_url, conn_url })| {
            let fields =
                [("api_url", &**api_url), ("conn_url", conn_url), ("site", &self.name), (PGHERD_VERSION, "unknown")];
            let data = fields.into_iter().map(|(key, text)| (key.to_owned(), text.into())).collect();
            Member { data, ..Member::unknown(name.clone()) }
        })
    }
}

impl SiteAddresses {
    /// Those that a member publishes.
    pub fn of(member: &Member) -> Option<Self> {
        Some(Self { api_url: member.api_url()?.to_owned(), conn_url: member.conn_url()?.to_string() })
    }
}

impl SiteRecord {
    /// The first records of the site that writes, and of the one that follows.
    pub fn pair(id: &str, writer: OtherSite, standby: OtherSite) -> [Self; 2] {
        let agreed = SiteTerm { term: 1, writer: writer.name.clone(), ..SiteTerm::default() };
        [(writer.clone(), standby.clone()), (standby, writer)].map(|(own, other)| Self {
            id: id.to_owned(),
            here: own.name,
            slot: own.slot,
            other,
            agreed: agreed.clone(),
            ..Self::default()
        })
    }

    /// The record in a dynamic configuration; `None`: there is none, or it is damaged.
    pub fn read(document: &Map<String, Value>) -> Option<Self> {
        let record = Self::deserialize(document.get(SITES)?).ok()?;
        (record.writes() != (record.agreed.writer == record.other.name)).then_some(record)
    }

    /// The record of this cluster.
    pub fn of(view: &ClusterView) -> Option<Self> {
        Self::read(view.config_document()?)
    }

    /// Whether this site is the writer.
    pub fn writes(&self) -> bool {
        self.agreed.writer == self.here
    }

    /// The record with this term, and without a change that was begun.
    pub fn with_term(&self, agreed: SiteTerm) -> Self {
        Self { agreed, handing_over: None, taking_over: None, ..self.clone() }
    }

    /// A dynamic configuration with this record, and with the slot and the section `standby_cluster` that follow.
    pub fn applied_to(&self, document: &Map<String, Value>) -> Map<String, Value> {
        let mut document = document.clone();
        document.insert(SITES.to_owned(), json!(self));
        let slots = slots_key(&document);
        set(&mut document, slots, &self.other.slot, json!({"type": "physical", "cluster_type": "primary"}));
        if self.writes() {
            document.shift_remove(STANDBY);
            return document;
        }
        // A port alone makes a standby cluster, too.
        let (host, port) = self.other.address().unzip();
        let fields = [("host", json!(host)), ("port", json!(port.unwrap_or(5432)))];
        for (key, value) in fields.into_iter().chain([("primary_slot_name", json!(self.slot))]) {
            set(&mut document, STANDBY, key, value);
        }
        document
    }

    /// A dynamic configuration without the record and the slots. A standby site stays a standby cluster.
    pub fn removed_from(&self, document: &Map<String, Value>) -> Map<String, Value> {
        let mut document = document.clone();
        document.shift_remove(SITES);
        for (section, key) in [(slots_key(&document), &*self.other.slot), (STANDBY, "primary_slot_name")] {
            let Some(Value::Object(entries)) = document.get_mut(section) else { continue };
            entries.shift_remove(key);
            if entries.is_empty() {
                document.shift_remove(section);
            }
        }
        document
    }
}

impl ClusterView {
    /// These keys, and the members of the other site as if they had keys here.
    pub fn with_other_site(&self) -> Self {
        let mut both = self.clone();
        SiteRecord::of(self).iter().for_each(|record| both.members.extend(record.other.as_members()));
        both
    }

    /// Whether `new` differs from this cluster's configuration as `invite`, `leave` and `forget` with `--site` change
    /// it: the record comes or goes, and the cluster accepts writes afterwards only if it does so now.
    pub fn is_pairing_step(&self, new: &Map<String, Value>) -> bool {
        let Some(old) = self.config_document() else { return false };
        match (SiteRecord::read(old), SiteRecord::read(new)) {
            (Some(record), None) => {
                // Without its record, a closed site would begin to write.
                let has_primary = self.leader_member().is_some_and(|leader| leader.role() == Some(Role::Primary));
                let is_open = has_primary && record.handing_over.is_none();
                record.removed_from(old) == *new && (is_open || !record.writes())
            }
            (before, Some(record)) => {
                let is_standby = old.get(STANDBY).is_some_and(super::tags::is_truthy);
                let is_new = before.is_none_or(|before| !before.writes() && before.id != record.id);
                record.applied_to(old) == *new && is_new && record.writes() != is_standby
            }
            (None, None) => false,
        }
    }
}

/// Why an operator may not replace the dynamic configuration `old` by `new`.
pub fn refusal_of_edit(old: &Map<String, Value>, new: &Map<String, Value>) -> Option<String> {
    let Some(record) = SiteRecord::read(old) else {
        let is_added = new.get(SITES).is_some_and(|added| old.get(SITES) != Some(added));
        return is_added.then(|| "pgherd writes `sites` itself; see: pgherdctl invite --help".to_owned());
    };
    (record.applied_to(new) != *new).then(|| {
        format!(
            "`sites`, the slot {} and the upstream in `standby_cluster` belong to the sites {} and {}; only \
             `switchover`, `failover`, `leave` and `forget` with --site change them",
            record.other.slot, record.here, record.other.name
        )
    })
}

fn slots_key(document: &Map<String, Value>) -> &'static str {
    SLOT_KEYS.into_iter().find(|key| document.get(*key).is_some_and(super::tags::is_truthy)).unwrap_or("slots")
}

fn set(document: &mut Map<String, Value>, section: &str, key: &str, value: Value) {
    match document.entry(section).or_insert(Value::Null) {
        Value::Object(entries) => drop(entries.insert(key.to_owned(), value)),
        other => *other = json!({key: value}),
    }
}

#[cfg(test)]
pub(crate) mod tests;
