//! What the agents of two sites tell each other, and what an agent makes of it for its rules and for operators.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{OtherSite, SiteAddresses, SiteRecord, SiteTerm};
use crate::lsn::Lsn;
use crate::names::MemberName;
use crate::timeline::Timeline;

/// The route of the exchange, and of [`SiteState`].
pub const SITE_PATH: &str = "/site";

/// A leader that was not heard for so long is silent. It sends a message each second.
pub const SILENT_AFTER_MS: u64 = 3_000;

/// Request and answer of `POST /site`. Times are durations, so no clocks are compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteMessage {
    /// See [`SiteRecord::id`].
    pub id: String,
    /// The sender's site.
    pub site: String,
    /// The sender.
    pub member: MemberName,
    /// It holds the leader key of its site, and its lease is valid.
    pub leads: bool,
    /// The latest term that it knows.
    pub agreed: SiteTerm,
    /// Its site has begun a switchover or a takeover.
    pub is_changing: bool,
    /// Its site is in maintenance mode.
    pub is_paused: bool,
    /// The `ttl` of its site in seconds.
    pub ttl: u64,
    /// How long ago its site had a primary, as far as it knows.
    pub primary_ago_ms: Option<u64>,
    /// `None`: its server does not answer.
    pub server: Option<SiteServer>,
    /// How long ago it has looked at its server.
    pub server_ago_ms: u64,
    /// The members of its site that have a key.
    pub members: Vec<SiteMember>,
    /// The names, or the names of the slots, of those that its site expects back.
    pub absent: Vec<String>,
}

/// The server of a message's sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteServer {
    /// It is out of recovery.
    pub is_primary: bool,
    /// It receives WAL from its upstream.
    pub is_streaming: bool,
    /// That of its WAL's end.
    pub timeline: Option<Timeline>,
    /// The end of its WAL.
    pub position: Lsn,
    /// Up to here, a standby has flushed and replayed whole records.
    pub replayed: Lsn,
    /// The time of the last commit that a standby has replayed, by the primary's clock.
    pub last_commit: Option<String>,
}

/// A member, as its key describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteMember {
    /// It is unique in both sites.
    pub name: MemberName,
    /// Where it is reached.
    pub addresses: SiteAddresses,
    /// As in `list`, such as `streaming`.
    pub state: String,
}

impl SiteMessage {
    /// Whether the sender's server accepts writes.
    pub fn is_primary(&self) -> bool {
        self.server.as_ref().is_some_and(|server| server.is_primary)
    }

    /// Whether it receives WAL.
    pub fn is_streaming(&self) -> bool {
        self.server.as_ref().is_some_and(|server| server.is_streaming)
    }

    /// The site of this leader; `known` supplies the addresses of absent members.
    pub fn site_after(&self, known: &OtherSite) -> OtherSite {
        let is_expected = |name: &MemberName| self.absent.iter().any(|it| name.matches(it) || name.slot_name() == *it);
        let mut members = known.members.clone();
        members.retain(|name, _| is_expected(name) || *name == self.member);
        members.extend(self.members.iter().map(|member| (member.name.clone(), member.addresses.clone())));
        match members.contains_key(&self.member) {
            true => OtherSite { ttl: self.ttl, leader: self.member.clone(), members, ..known.clone() },
            false => known.clone(),
        }
    }
}

/// What an agent has heard since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteContact {
    /// The latest term, from any member of either site.
    pub latest: SiteTerm,
    /// The last message of the other site's leader, and how long ago it came.
    pub leader: Option<(SiteMessage, u64)>,
    /// The time since that message, or since the election of this member if that is shorter.
    pub silent_ms: u64,
    /// The signs of life of the other site while its leader was silent, and how long ago each was last seen.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub life_signs: BTreeMap<LifeSign, u64>,
    /// How long ago this leader asked, if the other one has answered with the term of the record.
    pub confirmed_ago_ms: Option<u64>,
    /// How long ago this site had a primary.
    pub primary_ago_ms: Option<u64>,
    /// The order of an operator, for one `ttl`. It ends with this agent, so none is carried out days later.
    pub order: Option<SiteOrder>,
}

impl SiteContact {
    /// The last message of the other site's leader, unless that is silent.
    pub fn present_leader(&self) -> Option<&SiteMessage> {
        self.leader.as_ref().filter(|(_, ago_ms)| *ago_ms < SILENT_AFTER_MS).map(|(message, _)| message)
    }

    /// What shows at present that the other site may accept writes, although its leader is silent.
    pub fn life_sign(&self) -> Option<LifeSign> {
        let present = self.life_signs.iter().find(|(_, ago_ms)| **ago_ms < SILENT_AFTER_MS);
        present.map(|(sign, _)| *sign).filter(|_| self.present_leader().is_none())
    }
}

/// A channel on which the other site shows that it may accept writes. The steadiest ones come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LifeSign {
    /// An agent there that does not lead knows of a primary.
    Agent,
    /// A server there answers at its port, and is not known to be a standby.
    Server,
    /// New WAL arrives.
    Wal,
}

impl LifeSign {
    /// A sentence about the site `other`, without a full stop.
    pub fn text(self, other: &str) -> String {
        let sign = match self {
            Self::Agent => "one of its agents knows of a primary",
            Self::Server => "a server there answers that may be a primary",
            Self::Wal => "its WAL arrives",
        };
        format!("site {other} is alive, although its leader's agent is not heard: {sign}")
    }
}

/// What a procedure wants of the leader's loop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteOrder {
    /// The ID of its operation.
    pub id: String,
    /// The term in which it was given.
    pub term: u64,
    /// The change.
    pub kind: SiteOrderKind,
}

/// The changes of the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteOrderKind {
    /// The other site shall write, with all rows.
    HandOver,
    /// This site shall write.
    TakeOver {
        /// Wait neither for three `ttl` of silence, nor for the WAL of the last switchover.
        at_once: bool,
    },
}

/// The answer to `GET /site`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteState {
    /// As the member has last read it.
    pub record: SiteRecord,
    /// What it tells the other site.
    pub own: SiteMessage,
    /// What it has heard.
    pub contact: SiteContact,
    /// The same for operators.
    pub report: SiteReport,
    /// The ID of the last switchover that its loop has not carried out, and why.
    pub refusal: Option<(String, String)>,
    /// From the stop of its primary for the last switchover until it heard of the new one.
    pub pause_ms: Option<u64>,
}

/// What a leader publishes about the two sites. It does not change while both are idle.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReport {
    /// The name of its site.
    pub here: String,
    /// The name of the other one.
    pub other: String,
    /// The site that may have a primary.
    pub writer: String,
    /// The writer's leader has one, at the last news.
    pub has_primary: bool,
    /// The standby site's leader streams, at the last news.
    pub is_streaming: bool,
    /// Why this leader is not promoted.
    pub closed: Option<Closed>,
    /// When this agent last heard the other leader, or was started, in seconds since the epoch. `None`: it hears it.
    pub silent_since: Option<i64>,
    /// See [`SiteContact::life_sign`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub life_sign: Option<LifeSign>,
    /// Why the last request to that leader has failed.
    pub failure: Option<String>,
    /// The other site answers that it has no record of this one.
    pub is_disowned: bool,
    /// The WAL that the standby site is known to lack; `None`: nothing is known.
    pub lag_bytes: Option<u64>,
    /// For how long it has lacked the oldest of it.
    pub lag_ms: u64,
    /// The WAL that the slot for the other site keeps here, while that does not stream.
    pub retained_bytes: Option<u64>,
    /// This leader has given up WAL that the other site needs, to spare its disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_wal_given_up: bool,
    /// The last known leader of the other site.
    pub leader: MemberName,
    /// The members there, each with its state.
    pub members: Vec<(MemberName, String)>,
}

impl SiteReport {
    /// The site that follows.
    pub fn standby(&self) -> &String {
        if self.writer == self.here { &self.other } else { &self.here }
    }
}

/// Why no primary may begin in the site that its record names as the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Closed {
    /// It has had none for a while, and the other site may have taken over.
    Unconfirmed,
    /// Its leader lacks WAL of the site that has handed over.
    LacksWal,
}

impl Closed {
    /// The command that opens the site.
    pub fn command(self, cluster: &str, here: &str) -> String {
        format!("pgherdctl failover {cluster} --site {here}{}", if self == Self::LacksWal { " --force" } else { "" })
    }

    /// A sentence without a full stop.
    pub fn text(self, here: &str, other: &str) -> String {
        match self {
            Self::Unconfirmed => format!(
                "site {here} is closed and serves only reads: the leader of site {other} has not confirmed that {other} \
                 did not take over"
            ),
            Self::LacksWal => {
                format!("site {here} is closed and serves only reads until it has the last WAL of site {other}")
            }
        }
    }
}
