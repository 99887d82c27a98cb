//! The record of a fleet: what its machines tell each other through the backup repository, which outlives all of them.
//!
//! Machines of different versions read one record, so a field keeps its name, and a new one needs a default.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{ClusterView, Lsn, Timeline};

/// A host that has missed so many of its reports counts as absent.
pub const MISSED_BEATS: u32 = 4;

/// The record, as one host has read it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FleetRecord {
    /// The latest generation; `None`: no machine has begun one.
    pub generation: Option<Generation>,
    /// The latest state. It is of an earlier generation until the latest one has had a leader.
    pub state: Option<FleetState>,
    /// By name: the machines that have not been forgotten.
    pub hosts: BTreeMap<String, HostReport>,
    /// The counter that `pgherdctl fleet recover` raises while it runs.
    pub order: Option<u64>,
    /// The repository has a complete backup. Only hosts that could begin or complete a generation look.
    pub has_backup: bool,
    /// The archive reaches at least this far, on [`Self::last_timeline`] or before. The same hosts look.
    pub archived: Option<(Timeline, Lsn)>,
    /// Its key is the one that follows from this host's certificate authority.
    pub has_key_of_authority: bool,
    /// Its key was replaced, and some files may still have the earlier one.
    pub has_earlier_key: bool,
}

impl FleetRecord {
    /// The number of the latest generation; 0 before the first.
    pub fn number(&self) -> u64 {
        self.generation.as_ref().map_or(0, |generation| generation.number)
    }

    /// Whether the host of a report counts for the size of the fleet, unless it is silent.
    pub fn is_ready(&self, report: &HostReport) -> bool {
        report.generation == Some(self.number()) && matches!(report.phase, HostPhase::Leads | HostPhase::Streams)
    }

    /// The latest timeline that a host has reported since the generation of the state.
    pub fn last_timeline(&self) -> Option<Timeline> {
        let since = self.state.as_ref().map(|state| state.generation);
        let reports = self.hosts.values().filter(|report| report.generation >= since.or(Some(1)));
        reports.filter_map(|report| Some(report.wal?.0)).max().filter(|timeline| timeline.0 > 0)
    }

    /// Whether the cluster was in maintenance mode when a leader last wrote the state.
    pub fn is_paused(&self) -> bool {
        self.state.as_ref().is_some_and(FleetState::is_paused)
    }

    /// Whether the latest generation has had a leader, who has written its state.
    pub fn is_established(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.generation == self.number())
    }
}

/// One life of the cluster, from its creation or recovery until the loss of most hosts. It is written only if absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// From 1.
    pub number: u64,
    /// The host that has won the race for it.
    pub founder: String,
    /// Where its data come from.
    pub origin: DataOrigin,
}

/// Where the data of a generation come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataOrigin {
    /// The fleet has never had a cluster. The founder creates one, or restores the backup of a founder that was lost.
    New,
    /// The cluster ran before the fleet was created.
    Adopted {
        /// Of its data.
        system_id: String,
        /// Those that ran then. Hosts from before a recovery have the same system identifier.
        members: Vec<String>,
    },
    /// The founder continues with its own data.
    Survivor,
    /// The founder restores the latest backup and all WAL.
    Backups,
}

/// What a later generation needs besides the backups. The leader's host writes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetState {
    /// The number of the leader's generation.
    pub generation: u64,
    /// Of PostgreSQL's data.
    pub system_id: String,
    /// The major version of PostgreSQL, such as 17.
    pub major: u32,
    /// The hosts that the cluster's own etcd lists; none with an external DCS.
    pub hosts: Vec<String>,
    /// Those whose etcd servers vote.
    pub voters: Vec<String>,
    /// The dynamic configuration.
    pub config: Map<String, Value>,
    /// The CA with its key, and the passwords, by their paths below the directory of the configuration.
    pub files: BTreeMap<String, String>,
}

impl FleetState {
    /// The key of its certificate authority, without white space, which an editor may change.
    pub fn authority_key(&self) -> Option<String> {
        self.files.get("tls/ca.key").map(|text| text.split_whitespace().collect())
    }

    /// Whether the cluster is in maintenance mode.
    pub fn is_paused(&self) -> bool {
        self.config.get("pause").is_some_and(super::tags::is_truthy)
    }
}

/// What a machine says about itself, once per beat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// Differs from that of the report before. 0: see [`Self::in_place_of_host`].
    pub counter: u64,
    /// By the host's clock, in milliseconds since the epoch. It is only shown: no decision depends on it.
    pub at_ms: i64,
    /// The time until the next report, in milliseconds.
    pub beat_ms: u64,
    /// Address and port of its member's REST API; `None`: it has no member.
    pub api: Option<String>,
    /// The generation for which it has files; `None`: it has none, or they are not the fleet's.
    pub generation: Option<u64>,
    /// What its member does.
    pub phase: HostPhase,
    /// The end of its WAL when that was last known; `None`: it has no data, or they have never been in use.
    pub wal: Option<(Timeline, Lsn)>,
    /// A majority of the servers of the DCS answers it.
    pub has_majority: bool,
    /// Its DCS has a leader key, or its own server accepts writes.
    pub sees_leader: bool,
    /// Its machine shuts down, and its member still runs.
    pub is_leaving: bool,
    /// The token with which others join. Only the leader's host has one.
    pub invitation: Option<String>,
    /// If it has recovered the cluster for its generation: up to when commits have survived, as a sentence.
    pub recovered: Option<String>,
    /// For people: what it does or waits for.
    pub activity: String,
}

impl HostReport {
    /// What others write for a member without `pgherd up`. It would not learn of a new generation, so none begins while
    /// it answers at `api`. Its WAL is unknown, and may be the most.
    pub fn in_place_of_host(api: &str, generation: u64, beat: Duration, now_ms: i64) -> Self {
        Self {
            at_ms: now_ms,
            beat_ms: u64::try_from(beat.as_millis()).unwrap_or(u64::MAX),
            api: Some(api.to_owned()),
            generation: Some(generation),
            phase: HostPhase::NotReady,
            wal: Some((Timeline(0), Lsn(0))),
            activity: "has never reported; run `pgherd up` there. While its member answers, no new generation begins"
                .to_owned(),
            ..Self::default()
        }
    }

    /// Whether [`Self::in_place_of_host`] has made it.
    pub fn is_in_place_of_host(&self) -> bool {
        self.counter == 0
    }
}

/// By name: address and port of the REST API of each member.
pub fn apis_of(view: &ClusterView) -> BTreeMap<String, String> {
    let api = |url: &str| Some(url.split_once("://")?.1.split('/').next()?.to_owned());
    view.members.iter().filter_map(|member| Some((member.name.to_string(), api(member.api_url()?)?))).collect()
}

/// What the member of a host does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum HostPhase {
    /// It has none yet.
    #[default]
    New,
    /// It leads.
    Leads,
    /// It receives WAL.
    Streams,
    /// It has stopped for a later generation.
    Superseded,
    /// The cluster has forgotten it.
    Forgotten,
    /// An operator has removed it with `leave`.
    Left,
    /// It has stopped, because the machine shuts down. This is the host's last report.
    Farewell,
    /// It may run, but neither leads nor streams. Phases of later versions count as this one.
    #[serde(other)]
    NotReady,
}

impl HostPhase {
    /// The word for people.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Leads => "leads",
            Self::Streams => "streams",
            Self::Superseded => "superseded",
            Self::Forgotten => "forgotten",
            Self::Left => "left",
            Self::Farewell => "shut down",
            Self::NotReady => "not ready",
        }
    }
}
