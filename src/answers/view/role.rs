//! Roles of members: as shown to operators, and as selected by `--role`.

use serde::Deserialize;

use pgherd_cluster::{ClusterView, MemberName, Role};

use super::{Mode, parts};

/// A member's role as shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ShownRole {
    /// Holds the leader key.
    Leader,
    /// Holds the leader key of a standby cluster.
    StandbyLeader,
    /// Synchronous standby, named in the key `sync`.
    SyncStandby,
    /// Standby whose confirmation counts for a quorum commit, named in the key `sync`.
    QuorumStandby,
    /// Any other member.
    Replica,
}

impl ShownRole {
    /// The role as patronictl prints it.
    pub fn title(self) -> &'static str {
        match self {
            Self::Leader => "Leader",
            Self::StandbyLeader => "Standby Leader",
            Self::SyncStandby => "Sync Standby",
            Self::QuorumStandby => "Quorum Standby",
            Self::Replica => "Replica",
        }
    }

    /// The word in the documents of `-f json`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::StandbyLeader => "standby_leader",
            Self::SyncStandby => "sync_standby",
            Self::QuorumStandby => "quorum_standby",
            Self::Replica => "replica",
        }
    }

    /// Whether the member holds the leader key.
    pub fn is_leader(self) -> bool {
        matches!(self, Self::Leader | Self::StandbyLeader)
    }
}

/// A member's role, from the keys `leader` and `sync`.
pub fn shown_role(name: &str, cluster: &ClusterView, mode: Mode) -> ShownRole {
    match (cluster.has_lock(name), mode) {
        (true, Mode { is_standby_cluster: true, .. }) => ShownRole::StandbyLeader,
        (true, _) => ShownRole::Leader,
        (false, Mode { is_synchronous: true, is_quorum, .. }) if cluster.sync.is_voter(name) => {
            if is_quorum {
                ShownRole::QuorumStandby
            } else {
                ShownRole::SyncStandby
            }
        }
        (false, _) => ShownRole::Replica,
    }
}

/// `--role`: selects members by the keys `leader` and `members` of the DCS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum RoleFilter {
    /// The holder of the leader key.
    Leader,
    /// The holder of the leader key, unless it leads a standby cluster.
    Primary,
    /// The holder of the leader key, unless it is a primary.
    StandbyLeader,
    /// All members except the holder of the leader key.
    Replica,
    /// The same as `replica`.
    Standby,
    /// All members.
    #[default]
    Any,
}

impl RoleFilter {
    /// The word on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Primary => "primary",
            Self::StandbyLeader => "standby-leader",
            Self::Replica => "replica",
            Self::Standby => "standby",
            Self::Any => "any",
        }
    }

    /// The members with this role in the order of the DCS, those of worker groups last. A leader without a member key
    /// is included if the filter selects leaders.
    pub fn members(self, view: &ClusterView) -> Vec<MemberName> {
        parts(view).flat_map(|part| self.members_of(part)).collect()
    }

    /// Like [`RoleFilter::members`], for one Citus group.
    pub fn members_of(self, view: &ClusterView) -> Vec<MemberName> {
        let leader = view.leader_name();
        let leader_role = view.leader_member().and_then(|member| member.role());
        let is_wanted_leader = match self {
            Self::Leader => true,
            Self::Primary => leader_role != Some(Role::StandbyLeader),
            Self::StandbyLeader => leader_role != Some(Role::Primary),
            Self::Replica | Self::Standby | Self::Any => {
                let keep = |name: &&MemberName| self == Self::Any || leader != Some(*name);
                return view.members.iter().map(|member| &member.name).filter(keep).cloned().collect();
            }
        };
        leader.filter(|_| is_wanted_leader).cloned().into_iter().collect()
    }
}
