//! What a member that runs pgherd reports about itself beyond Patroni's fields.
//!
//! Its key in the DCS and its `GET /patroni` contain these fields, and `pgherdctl` reads them from both.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::after_crash::AfterCrash;
use super::archiving::Archiving;
use super::backup::BackupSummary;
use super::citus::GroupsReport;
use super::commit_wait::CommitWait;
use super::copying::CopyProgress;
use super::faulty_setting::FaultySetting;
use super::instance::InstanceState;
use super::names::MemberName;
use super::role::Role;
use super::sites::contact::SiteReport;
use super::symptoms::{LinkFault, StepError, WriteObstacle};
use super::timeline::{Timeline, TimelineCreator};
use super::view::ClusterView;

/// The value of [`MemberReport::fast_failover`] while the leader has witnesses.
pub const WITNESSED: &str = "on";

/// Its value while nothing prevents witnesses, and they have not all answered yet.
pub const CHOOSING_WITNESSES: &str = "the witnesses are being chosen";

/// Its value while `/sync` names no standby.
pub const NO_STANDBY: &str = "commits wait for no standby";

/// Its value while the leader's server is down or a standby.
pub const NO_PRIMARY: &str = "there is no primary";

/// Its value while the leader is alone.
pub const NO_OTHER_MEMBER: &str = "there is no other member";

/// Its value while the leader knows of fewer than three voters of the cluster's own etcd.
pub const FEW_ETCD_SERVERS: &str = "the cluster's own etcd has fewer than three servers";

/// The fields of one member. Those that are `None` or `false` are not written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberReport {
    /// Everybody who can reach its REST API may give it commands.
    #[serde(rename = "api_open")]
    pub is_api_open: bool,
    /// Only in the key: the machine below its container or virtual machine, if the agent was told.
    pub machine: Option<String>,
    /// Only in the key: its agent was asked to end.
    #[serde(rename = "leaving")]
    pub is_leaving: bool,
    /// Since when the standby has waited for its upstream, in seconds since the epoch; only after a long wait.
    pub connecting_since: Option<i64>,
    /// The member that it streams from, if that is another one than its tag `replicatefrom` names or, without this tag,
    /// than the leader.
    pub streams_from: Option<String>,
    /// Why its running server refuses the agent's connections, in PostgreSQL's words.
    pub turns_away: Option<String>,
    /// Why its server has ended, did not start or could not be promoted, in PostgreSQL's words.
    #[serde(rename = "server_failure")]
    pub failure: Option<String>,
    /// The parameter that `failure` is about.
    pub faulty_setting: Option<FaultySetting>,
    /// The progress of the copy that it makes, of another member or from a backup.
    pub copying: Option<CopyProgress>,
    /// `pg_rewind` has begun to change its data, and has not completed that.
    #[serde(rename = "half_rewound")]
    pub is_half_rewound: bool,
    /// The state of the cluster's backups, from the member that makes them.
    pub backup: Option<BackupSummary>,
    /// The state of WAL archiving, if its server archives.
    pub archiving: Option<Archiving>,
    /// The major version to which `pg_upgrade` converts its data, while its server is stopped for that.
    pub upgrading_to: Option<u32>,
    /// No guard would stop its server if the agent died, although one is configured.
    #[serde(rename = "guard_missing")]
    pub is_guard_missing: bool,
    /// Only of a leader whose settings ask for witnesses: [`WITNESSED`], or why it has no witnesses.
    pub fast_failover: Option<String>,
    /// Only in the key of a leader whose server works: what a crash of it would cost.
    pub after_crash: Option<AfterCrash>,
    /// Only in the key of a primary: when it has listed its hot pages, in milliseconds since the epoch.
    pub hot_pages: Option<i64>,
    /// Only in the key of a standby: it is still getting ready to lead. It loads the leader's last list of hot pages,
    /// or its server may not use the `synchronous_standby_names` that it needs as a primary.
    #[serde(rename = "warming")]
    pub is_warming: bool,
    /// Only of a primary: its commits wait for standbys that do not confirm them.
    pub commit_wait: Option<CommitWait>,
    /// The standby's `recovery_min_apply_delay`, in milliseconds, if it has one.
    pub apply_delay_ms: Option<u64>,
    /// The standby's replay waits for the transaction of a client.
    #[serde(rename = "replay_held")]
    pub is_replay_held: bool,
    /// Only of a leader in a synchronous mode: the members that do not count as synchronous standbys, because another
    /// WAL receiver uses their name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namesakes: Vec<String>,
    /// Only in the key of a standby in a synchronous mode: it streams from its replication slot, so a WAL receiver with
    /// its name that does not is a namesake.
    pub uses_slot: bool,
    /// Only in the key of a standby that has any: the number of usable logical slots that PostgreSQL has synchronised.
    pub synced_slots: Option<usize>,
    /// Only in the key: who has created the timeline of this standby, or the one before this primary's promotion, if
    /// `/history` does not say the same.
    pub timeline_creator: Option<TimelineCreator>,
    /// Only in the key of the coordinator's leader.
    pub groups: Option<GroupsReport>,
    /// Only of the leader of one of two sites.
    pub sites: Option<Box<SiteReport>>,
    /// Only of a member of one of two sites: its agent obeys their rules.
    pub knows_sites: bool,
    /// Only in the key: the other name under which its data ran before this agent was started.
    pub former_name: Option<MemberName>,
    /// The last error of each step that has not succeeded since, and is still needed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_errors: Vec<StepError>,
    /// What keeps an ordinary role from writing. A standby has only refused logins. `None`: that was not tried.
    pub write_obstacles: Option<Vec<WriteObstacle>>,
    /// Only of the leader: the size of all databases some minutes ago, with two significant digits.
    pub size_bytes: Option<u64>,
    /// Only of a primary: what its databases show of links that do not work.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub link_faults: Vec<LinkFault>,
}

impl MemberReport {
    /// The fields that follow from the state of the server.
    pub fn of_server(instance: &InstanceState) -> Self {
        // The agent does not try to start a server whose control file it cannot open.
        let control_error = instance.control_error.clone().filter(|_| !instance.is_postmaster_alive);
        Self {
            turns_away: instance.turns_away.clone(),
            failure: control_error.or_else(|| instance.failure.clone()),
            last_errors: instance.last_errors.clone(),
            write_obstacles: instance.write_obstacles.clone(),
            size_bytes: instance.size_bytes,
            link_faults: instance.link_faults.clone(),
            faulty_setting: instance.faulty_setting.clone(),
            copying: instance.copying,
            is_half_rewound: instance.unfinished == Some(super::UnfinishedJob::Rewind),
            archiving: instance.archiving,
            commit_wait: instance.commits.wait.clone(),
            apply_delay_ms: instance.monitor.as_ref().and_then(|monitor| monitor.apply_delay_ms),
            is_replay_held: instance.monitor.as_ref().is_some_and(|monitor| monitor.is_replay_held),
            ..Self::default()
        }
    }

    /// Reads a member's value or its `GET /patroni`. A field with a value of another form counts as absent.
    pub fn of(data: &Map<String, Value>) -> Self {
        Self::deserialize(data).unwrap_or_else(|_| {
            let mut usable = data.clone();
            usable.retain(|key, value| Self::deserialize(&json!({key: value})).is_ok());
            Self::deserialize(&usable).unwrap_or_default()
        })
    }

    /// What the leader reports of its witnesses. It writes its key after the others, so a reason that these disprove
    /// is about to end.
    pub fn witnesses_of_leader(view: &ClusterView) -> Option<String> {
        let leader = view.leader_member()?;
        let state = Self::of(&leader.data).fast_failover?;
        let is_outdated = match state.as_str() {
            NO_STANDBY => !view.sync.voters.is_empty(),
            NO_PRIMARY => leader.is_running() && leader.role() == Some(Role::Primary),
            NO_OTHER_MEMBER => view.members.len() > 1,
            _ => false,
        };
        Some(if is_outdated { CHOOSING_WITNESSES.to_owned() } else { state })
    }

    /// The member that [`Self::timeline_creator`] names, if that is about this timeline.
    pub fn creator_of(self, timeline: Timeline) -> Option<MemberName> {
        self.timeline_creator.filter(|it| it.timeline == timeline).map(|it| it.member)
    }

    /// The fields to write.
    pub fn fields(&self) -> Map<String, Value> {
        let Value::Object(mut fields) = json!(self) else { return Map::new() };
        fields.retain(|_, value| !matches!(value, Value::Null | Value::Bool(false)));
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_keep_the_names_of_earlier_versions() {
        let written = json!({
            "api_open": true, "connecting_since": 7, "streams_from": "b", "turns_away": "full", "server_failure": "no",
            "copying": {"percent": 3}, "backup": {"last": 5, "failures": 0}, "guard_missing": true,
            "archiving": {"failures": 1, "failures_in_row": 1, "ready_segments": 2, "is_behind": false},
        });
        assert_eq!(Value::Object(MemberReport::of(written.as_object().unwrap()).fields()), written);
        assert_eq!(MemberReport::default().fields(), Map::new());
    }

    #[test]
    fn a_check_without_obstacles_is_published() {
        let instance = InstanceState { write_obstacles: Some(Vec::new()), ..InstanceState::default() };
        assert_eq!(Value::Object(MemberReport::of_server(&instance).fields()), json!({"write_obstacles": []}));
    }

    #[test]
    fn a_damaged_field_hides_no_other() {
        for damaged in [json!("x"), json!({"ready_segments": -1}), json!(null)] {
            let data = json!({"state": "running", "archiving": damaged, "api_open": 1, "server_failure": "no"});
            let expected = MemberReport { failure: Some("no".to_owned()), ..MemberReport::default() };
            assert_eq!(MemberReport::of(data.as_object().unwrap()), expected);
        }
    }
}
