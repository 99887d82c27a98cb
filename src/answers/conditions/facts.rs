//! What a diagnosis starts from. A condition whose facts were not read is not raised, and its topic is not called ok.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::view::{MembersView, Part, Row, ServerReports, Survey, Target};
use pgherd_api::NodeStatus;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::MemberName;
use pgherd_dcs::StoreHealth;

/// Limits from the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckLimits {
    /// Fewer members than this cause a warning.
    pub members: Option<u64>,
    /// A larger lag of a replica causes a warning, in bytes. `None` means `maximum_lag_on_failover`.
    pub lag: Option<u64>,
    /// A larger lag of a replica is critical, in bytes.
    pub critical_lag: Option<u64>,
    /// Whether a scheduled switchover or restart causes a warning. An operator has planned it, so it is no problem by
    /// default.
    pub scheduled: bool,
}

/// The response times of the DCS, measured from this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// The number of requests.
    pub requests: usize,
    /// The median of all requests.
    pub median: Duration,
    /// The longest read of the cluster.
    pub read: Duration,
    /// The longest conditional write.
    pub write: Duration,
}

/// What the console of a PgBouncer has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolerTrial {
    /// A planned change could pause the PgBouncer with this name.
    Pausable(String),
    /// A planned change would refuse, or could not pause it.
    Fails {
        /// The error, which names the PgBouncer.
        why: String,
        /// What helps.
        advice: String,
    },
}

/// Everything that was read of one cluster. Only `view` can be about several Citus groups.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    /// What the members have published.
    pub view: &'a MembersView,
    /// The current time, in seconds since the epoch.
    pub now: i64,
    /// The limits of `check`.
    pub limits: CheckLimits,
    /// The present status of each member.
    pub survey: Option<&'a Survey>,
    /// What the members say of their servers and hosts.
    pub servers: Option<&'a ServerReports>,
    /// The reason for the last decision of each agent, by member.
    pub decisions: Option<&'a BTreeMap<String, String>>,
    /// For each member without a key whose address is known, that reason, or why its agent has not answered.
    pub absentees: &'a [(MemberName, Result<String, String>)],
    /// The logins that the standbys have tried at the leader's server.
    pub logins: &'a [(MemberName, DatabaseUser, LoginResult)],
    /// The response times of the DCS.
    pub latency: Option<Latency>,
    /// The error with which the DCS has refused the write of that measurement.
    pub dcs_refusal: Option<&'a str>,
    /// The servers of the DCS, or why they are not known.
    pub store: Option<Result<&'a StoreHealth, &'a str>>,
    /// The dynamic configuration of the other site.
    pub other_site: Option<&'a Map<String, Value>>,
    /// A view with the coordinator's group, if `view` is that of a worker.
    pub coordinator: Option<&'a MembersView>,
    /// One trial for each PgBouncer of the setting `poolers`.
    pub poolers: &'a [PoolerTrial],
}

impl<'a> Facts<'a> {
    /// Only what the members have published. `now` is in seconds since the epoch.
    pub fn of(view: &'a MembersView, now: i64) -> Self {
        Self {
            view,
            now,
            limits: CheckLimits::default(),
            survey: None,
            servers: None,
            decisions: None,
            absentees: &[],
            logins: &[],
            latency: None,
            dcs_refusal: None,
            store: None,
            other_site: None,
            coordinator: None,
            poolers: &[],
        }
    }

    /// Each member with its Citus group.
    pub(super) fn members(&self) -> impl Iterator<Item = (&'a Part, &'a Row)> {
        self.view.parts.iter().flat_map(|part| part.rows.iter().map(move |row| (part, row)))
    }

    /// The Citus group whose members were asked.
    pub(super) fn home(&self) -> Option<&'a Part> {
        let asked = self.survey.and_then(|survey| self.view.part_of(&survey.view.members.first()?.name));
        asked.or(self.view.parts.first())
    }

    /// The leader of that group.
    pub(super) fn leader(&self) -> Option<&'a str> {
        self.home()?.leader.as_deref()
    }

    /// The target of commands for that group.
    pub(crate) fn target(&self) -> Target<'a> {
        let whole = Target { cluster: &self.view.cluster, groups: self.view.groups };
        self.home().map_or(whole, |part| self.view.target(part))
    }

    /// The target of commands for the group of this member.
    pub(super) fn at(&self, member: &str) -> Target<'a> {
        self.view.part_of(member).map_or_else(|| self.target(), |part| self.view.target(part))
    }

    pub(super) fn status(&self, member: &str) -> Option<&'a NodeStatus> {
        self.survey?.status(member)
    }

    pub(crate) fn decision(&self, member: &str) -> Option<&'a str> {
        self.decisions?.get(member).map(String::as_str)
    }

    /// The servers that have answered, by member.
    pub(super) fn healths(&self) -> impl Iterator<Item = (&'a str, &'a ServerHealth)> {
        let reports = self.servers.into_iter().flatten();
        reports.filter_map(|(name, report)| Some((name.as_str(), &report.as_ref().ok()?.health)))
    }

    pub(super) fn health(&self, member: &str) -> Option<&'a ServerHealth> {
        Some(&self.servers?.get(member)?.as_ref().ok()?.health)
    }

    /// The members whose server has this property; `None` if there are none.
    pub(super) fn servers_with(&self, has: impl Fn(&ServerHealth) -> bool) -> Option<Vec<&'a str>> {
        some(self.healths().filter(|(_, health)| has(health)).map(|(name, _)| name))
    }

    /// The members that have published this property; `None` if there are none.
    pub(super) fn members_with(&self, has: impl Fn(&Row) -> bool) -> Option<Vec<&'a str>> {
        some(self.view.rows().filter(|row| has(row)).map(|row| row.name.as_str()))
    }
}

/// The items, unless there are none.
pub(super) fn some<T>(items: impl IntoIterator<Item = T>) -> Option<Vec<T>> {
    Some(Vec::from_iter(items)).filter(|items| !items.is_empty())
}
