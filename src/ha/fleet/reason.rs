//! Why a machine of a fleet does nothing now.

use std::fmt;
use std::time::Duration;

/// What a machine waits for. `Display` continues a sentence that begins with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// Its member runs, and there is nothing to do.
    Content,
    /// The record cannot be read.
    NoRecord,
    /// The record cannot be read, and no running cluster shows that its generation is the latest.
    GenerationUnknown,
    /// It has a member that the fleet does not know.
    Foreign,
    /// An operator has removed its member.
    Left,
    /// The cluster has a leader, whose host is about to invite it.
    Invitation,
    /// This host creates, restores or recovers the cluster.
    Founder(String),
    /// It is the founder, and its member does not lead yet.
    OwnMember,
    /// It is the founder of a new cluster, which has no backup yet.
    FirstBackup,
    /// This host may still run a member of an earlier generation.
    Unsettled(String),
    /// The cluster has no leader, and too few hosts are lost for a new generation.
    Election,
    /// Its member reaches no majority of the servers of the DCS, and no new generation is due.
    Dcs,
    /// Most hosts are lost, and a new generation needs the owner's order.
    Order,
    /// Most hosts are lost, and a new generation begins after this time.
    Recovery(Duration),
    /// The cluster was in maintenance mode.
    Paused,
    /// The cluster is in maintenance mode, and its member does not stream.
    Resume,
    /// Only so many machines are there, which is no majority of `size`.
    Machines(usize),
    /// No host has data, and the repository has no backup.
    NoBackup,
    /// It leads, and forgets this host after this time.
    Silent(String, Duration),
    /// It leads, and keeps this lost host until `size` others are ready.
    Replacement(String),
    /// So many generations in a row have had no leader.
    FailedRecoveries(u64),
}

/// Whole minutes, so that a log gets no line for each beat.
fn minutes(time: Duration) -> u64 {
    time.as_secs().div_ceil(60).max(1)
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ORDER: &str = "a new generation needs `pgherdctl fleet recover`";
        match self {
            Self::Content => Ok(()),
            Self::NoRecord => f.write_str("cannot use the record"),
            Self::GenerationUnknown => f.write_str("keeps its member off, because the fleet may have been recovered without it (see \"Fleets\" in the book), and cannot use the record"),
            Self::Foreign => {
                f.write_str("has a member that is not the fleet's; end this machine, or run `pgherd reset`")
            }
            Self::Left => {
                f.write_str("has left the cluster; end this machine, or run `pgherd reset` to let it join again")
            }
            Self::Invitation => f.write_str("waits for an invitation from the leader's host"),
            Self::Founder(name) => write!(f, "waits for {name}, which sets the cluster up"),
            Self::OwnMember => {
                f.write_str("waits until its member leads; `pgherdctl explain` there says how far it is, and the agent's log what fails")
            }
            Self::FirstBackup => f.write_str("waits for the first backup; `pgherdctl list` there says if it fails"),
            Self::Unsettled(name) => write!(f, "waits until {name} reports that its member has stopped, or is silent; if it lacks `pgherd up`, start that there"),
            Self::Election => f.write_str("waits for a leader; `pgherdctl explain` on a member says why there is none"),
            Self::Dcs => f.write_str("does not reach the DCS; `pgherdctl dcs check` there says why"),
            Self::Order => write!(f, "misses most hosts; unless they return, {ORDER}"),
            Self::Recovery(left) => {
                write!(
                    f,
                    "misses most hosts; unless they return, a new generation begins within {} min",
                    minutes(*left)
                )
            }
            Self::Paused => write!(f, "misses most hosts; the cluster was in maintenance mode, so {ORDER}"),
            Self::Resume => f.write_str("waits for `pgherdctl resume`: in maintenance mode, no member gets data or is started"),
            Self::Machines(count) => write!(f, "misses most hosts; with only {count} of its machines, {ORDER}"),
            Self::FailedRecoveries(count) => write!(f, "has seen {count} recoveries fail in a row; the logs of their machines say why, and {ORDER}"),
            Self::NoBackup => f.write_str("finds neither a host with data nor a backup; put the backups back"),
            Self::Silent(name, left) => write!(f, "forgets {name}, which is silent, within {} min", minutes(*left)),
            Self::Replacement(name) => write!(f, "forgets {name} when another machine has taken its place"),
        }
    }
}
