//! Why a member whose data may be from the past does not act yet.

use std::fmt;

use serde::{Deserialize, Serialize};

use pgherd_cluster::{Lsn, MemberName, Timeline};

/// The end of a member's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalEnd {
    /// Its position.
    pub position: Lsn,
    /// Its timeline; `None`: not known.
    pub timeline: Option<Timeline>,
}

/// A member that has WAL which this one lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ahead {
    /// Its name.
    pub name: MemberName,
    /// The end of its WAL.
    pub end: WalEnd,
    /// Its server runs as a standby, so the WAL can be fetched from it.
    pub is_running: bool,
    /// A manual failover to it is possible.
    pub may_lead: bool,
    /// `/sync` does not name it, so a failover to it must be forced.
    #[serde(default)]
    pub needs_force: bool,
}

/// What keeps a member from writing or leading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Doubt {
    /// The end of the local WAL is not known yet.
    ReadingWal,
    /// `/history` does not show yet where the leader has left the local timeline.
    AwaitingHistory,
    /// These members have not said how much WAL they have.
    Unanswered {
        /// Their names.
        members: Vec<MemberName>,
        /// The end of the wait, after the start of the agent.
        limit_seconds: u64,
    },
    /// Another member's server is a primary.
    OtherPrimary(MemberName),
    /// The local data lack WAL that exists or has existed.
    Behind {
        /// Name of the cluster.
        scope: String,
        /// This member's name.
        me: MemberName,
        /// The end of the local WAL.
        own: WalEnd,
        /// The members that have more, the furthest first.
        ahead: Vec<Ahead>,
        /// How far this member once was, according to the DCS.
        published: Option<Lsn>,
    },
}

impl Doubt {
    /// Whether it can last until an operator acts.
    pub fn needs_operator(&self) -> bool {
        match self {
            Self::ReadingWal | Self::AwaitingHistory | Self::Unanswered { .. } => false,
            Self::OtherPrimary(_) | Self::Behind { .. } => true,
        }
    }
}

impl fmt::Display for WalEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.position)?;
        self.timeline.map_or(Ok(()), |timeline| write!(f, " on timeline {timeline}"))
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReadingWal => f.write_str("reading the local WAL to find its end"),
            Self::AwaitingHistory => f.write_str("waiting for the history of the next leader's timeline"),
            Self::Unanswered { members, limit_seconds } => {
                let names = members.iter().map(MemberName::as_str).collect::<Vec<_>>().join(", ");
                write!(
                    f,
                    "waiting for the WAL position of {names}, at most until {limit_seconds} s after the start of this \
                     agent: the local data may be from an image or a backup"
                )
            }
            Self::OtherPrimary(name) => write!(
                f,
                "not leading because PostgreSQL of {name} is a primary. If it stays one, {name} uses another DCS than \
                 this member: configure the same one here"
            ),
            Self::Behind { scope, me, own, ahead, published } => {
                write!(f, "not leading because the local data lack WAL, as those of an image or a backup do: ")?;
                write!(f, "{me} has WAL up to {own}")?;
                if let Some(published) = published {
                    write!(f, ", and had it up to {published} according to the DCS")?;
                }
                ahead.iter().try_for_each(|other| write!(f, "; {} has it up to {}", other.name, other.end))?;
                match ahead.first() {
                    Some(best) if best.may_lead => {
                        let force = if best.needs_force { " --force" } else { "" };
                        write!(f, ". To keep that WAL: `pgherdctl failover {scope} --candidate {}{force}`", best.name)?;
                    }
                    Some(best) if !best.is_running => {
                        write!(f, ". To keep that WAL, make PostgreSQL of {} start", best.name)?;
                    }
                    Some(best) => write!(f, ". This member leads when it has received the rest from {}", best.name)?,
                    None => write!(f, ". To keep that WAL, start a member that has it")?,
                }
                write!(f, ". To give it up: `pgherdctl failover {scope} --candidate {me}`")
            }
        }
    }
}
