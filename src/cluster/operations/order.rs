//! What an operator can order that takes long, and which of these orders exclude each other.

use serde::{Deserialize, Serialize};

use crate::access::Requester;
use crate::backup::{BackupKind, BackupWork};
use crate::citus::origin::RestorePart;
use crate::citus::shards::MoveOrder;
use crate::lost_tables::TableSelection;
use crate::names::MemberName;
use crate::restore::RestoreOrder;
use crate::rotation::RotationOrder;
use crate::sites::contact::SiteOrderKind;
use crate::upgrade::UpgradeOrder;

/// A long operation: the body of `POST /operations`. Each has its procedure in `pgherd::operations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Order {
    /// Make a backup.
    #[serde(rename = "create")]
    Backup {
        /// A full one is made instead if there is none to build on.
        #[serde(rename = "type", default)]
        kind: BackupKind,
    },
    /// Compare the checksums in the repository.
    Verify,
    /// Delete the backups that the retention policy does not keep.
    Expire,
    /// Test a backup by restoring it.
    Drill {
        /// `None`: the newest.
        backup: Option<String>,
    },
    /// Copy lost tables from a backup.
    Recover(RecoverOrder),
    /// Return the cluster to an earlier time.
    Restore(RestoreOrder),
    /// Return all groups to a consistent point.
    RestoreGroups(RestoreOrder),
    /// The part of one group in that. Only the coordinator gives this order.
    RestoreGroup(RestorePart),
    /// Change the major version, or rehearse that.
    Upgrade(UpgradeOrder),
    /// Replace the certificate authority, the certificates and the passwords.
    RotateAuthority(RotationOrder),
    /// Spread the shards over the groups, or empty a group and remove it.
    MoveShards(MoveOrder),
    /// Hand the writes over to the site with the other DCS.
    SwitchSite {
        /// Its name.
        site: String,
    },
    /// Let this site write although the other one is silent.
    TakeOver {
        /// The name of this site.
        site: String,
        /// Wait neither for three `ttl` of silence, nor for the WAL of the last switchover.
        #[serde(default)]
        at_once: bool,
    },
    /// Restart the members one after the other.
    Roll,
    /// Change one password that all members use.
    RotatePassword,
    /// Return to the data from before an upgrade.
    ReturnToOldVersion,
    /// Make a standby cluster the second site.
    AdoptSite {
        /// The name that the site gets.
        site: String,
    },
    /// Remove the standby site of two.
    RemoveSite {
        /// The name of the site to remove.
        site: String,
        /// That site does not answer, so it keeps its record.
        is_lost: bool,
    },
    /// Stop a member and remove it.
    Leave {
        /// It has a key in the DCS.
        member: MemberName,
    },
    /// Remove what is left of a member.
    Forget {
        /// It has no key in the DCS.
        member: MemberName,
    },
    /// Copy a database from another server.
    CreateLink {
        /// Its database.
        link: String,
    },
    /// Add the new tables to a link.
    RefreshLink {
        /// Its database.
        link: String,
    },
    /// Make the other side of a link its writer.
    CutOver {
        /// Its database.
        link: String,
    },
    /// Make the rows of a link's sides equal.
    RepairLink {
        /// Its database.
        link: String,
    },
}

/// Which tables to copy, as of when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverOrder {
    /// The backup, and how far WAL is replayed on it.
    #[serde(flatten)]
    pub from: RestoreOrder,
    /// The tables, and where they go.
    #[serde(flatten)]
    pub selection: TableSelection,
}

/// What only one operation can use at a time. Claims keep operators out of each other's way; safety does not depend on
/// them, and a failover never waits for one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Claim {
    /// The backup repository.
    Repository,
    /// The copy beside the leader's data directory.
    StagedData,
    /// The members and their roles: the operation changes them, or a change would destroy its work.
    Members,
    /// The places of the shards.
    Shards,
    /// The passwords that all members use: the operation changes them, or replaces the data that have them.
    Passwords,
    /// One that a later version knows.
    #[serde(untagged)]
    Other(String),
}

/// What becomes of an order while another operation is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precedence {
    /// Both run.
    Beside,
    /// It begins when the other one has ended.
    After,
    /// It comes first, and cancels the other one if that has begun.
    Instead,
    /// It is refused.
    Never,
}

/// What is known of an order without its procedure.
#[derive(Clone, Copy, Debug)]
pub struct OrderFacts {
    /// The command of `pgherdctl` that gives it.
    pub command: &'static str,
    /// What it needs for itself from its beginning.
    pub claims: &'static [Claim],
    /// Its name in `GET /backup`; `None`: it needs no backups.
    pub work: Option<BackupWork>,
    /// `pgherdctl` carries it out, because it must work with Patroni's members, too. Otherwise an agent does.
    pub is_for_client: bool,
}

impl Order {
    /// The table of all orders.
    pub fn facts(&self) -> OrderFacts {
        use Claim::{Members, Passwords, Repository, StagedData};
        let agent = |command, claims, work| OrderFacts { command, claims, work, is_for_client: false };
        let client = |command, claims| OrderFacts { command, claims, work: None, is_for_client: true };
        match self {
            Self::Backup { kind } => agent("backup create", &[Repository], Some(BackupWork::Create(*kind))),
            Self::Verify => agent("backup verify", &[Repository], Some(BackupWork::Verify)),
            Self::Expire => agent("backup expire", &[Repository], Some(BackupWork::Expire)),
            Self::Drill { .. } => agent("backup drill", &[Repository, StagedData], Some(BackupWork::Drill)),
            Self::Recover(_) => agent("recover", &[Repository, StagedData, Members], Some(BackupWork::Drill)),
            Self::RestoreGroups(_) => agent("restore --group all", &[Claim::Shards, Passwords], None),
            Self::RestoreGroup(_) => agent("restore", &[Repository, StagedData, Members], Some(BackupWork::Restore)),
            Self::Restore(_) => {
                agent("restore", &[Repository, StagedData, Members, Passwords], Some(BackupWork::Restore))
            }
            Self::Upgrade(order) if order.rehearse => agent("upgrade --rehearse", &[StagedData, Members], None),
            Self::Upgrade(_) => agent("upgrade", &[StagedData, Members, Passwords], None),
            Self::RotateAuthority(_) => agent("rotate authority", &[Members, Passwords], None),
            // A rotation would wait for the hosts that a drain removes.
            Self::MoveShards(order) if order.drain.is_some() => {
                agent(order.command(), &[Claim::Shards, Passwords], None)
            }
            Self::MoveShards(order) => agent(order.command(), &[Claim::Shards], None),
            // The former writer could not follow with the password that it has.
            Self::SwitchSite { .. } => agent("switchover --site", &[Members, Passwords], None),
            Self::TakeOver { .. } => agent("failover --site", &[], None),
            Self::Roll => client("roll", &[Members]),
            Self::RotatePassword => client("rotate", &[Passwords]),
            // The upgrade that it takes back may still be open.
            Self::ReturnToOldVersion => client("upgrade --back", &[]),
            // A rotation covers the sites that it has found at its beginning.
            Self::AdoptSite { .. } => client("invite --standby", &[Passwords]),
            Self::RemoveSite { is_lost: false, .. } => client("leave --site", &[]),
            Self::RemoveSite { is_lost: true, .. } => client("forget --site", &[]),
            Self::Leave { .. } => client("leave", &[Members]),
            // Another operation may be waiting for the lost member.
            Self::Forget { .. } => client("forget", &[]),
            // A lock in the database keeps these apart. A claim would delay the repetition of a killed cut-over.
            Self::CreateLink { .. } => client("link create", &[]),
            Self::RefreshLink { .. } => client("link refresh", &[]),
            Self::CutOver { .. } => client("link cutover", &[]),
            Self::RepairLink { .. } => client("link repair", &[]),
        }
    }

    /// The site that it makes the writer, and how.
    pub fn writer_change(&self) -> Option<(&str, SiteOrderKind)> {
        if let Self::TakeOver { site, at_once } = self {
            return Some((site, SiteOrderKind::TakeOver { at_once: *at_once }));
        }
        if let Self::SwitchSite { site } = self { Some((site, SiteOrderKind::HandOver)) } else { None }
    }

    /// Whether it concerns only the host of the member that gets it. That need not lead, and records nothing.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Upgrade(order) if order.try_start)
    }

    /// Whether any leader can go on with it, any number of times: its phases need nothing that only one host has.
    pub fn is_portable(&self) -> bool {
        matches!(self, Self::RotateAuthority(_) | Self::MoveShards(_) | Self::RestoreGroups(_))
    }

    /// What becomes of this order beside an open one of the same agent, which still has the claims `held`.
    pub fn precedence(&self, open: &Self, held: &[Claim]) -> Precedence {
        let wanted = self.facts().claims;
        if !wanted.iter().any(|claim| held.contains(claim)) {
            return Precedence::Beside;
        }
        if !(wanted.contains(&Claim::Repository) && held.contains(&Claim::Repository)) {
            return Precedence::Never;
        }
        // Other work in the repository belongs to data that a restore replaces.
        match [self, open].map(|order| matches!(order, Self::Restore(_) | Self::RestoreGroup(_))) {
            [true, true] => Precedence::Never,
            [true, false] => Precedence::Instead,
            [false, _] => Precedence::After,
        }
    }

    /// The order that serves both. Of two kinds of backups, that is the one with more data.
    pub fn combined(&self, other: &Self) -> Option<Self> {
        if let (Self::Backup { kind }, Self::Backup { kind: wanted }) = (self, other) {
            return Some(Self::Backup { kind: (*kind).max(*wanted) });
        }
        let mut other = other.clone();
        // The agent has completed the name of the only database.
        if let (Self::Recover(own), Self::Recover(other)) = (self, &mut other) {
            other.selection.dbname = other.selection.dbname.take().or_else(|| own.selection.dbname.clone());
        }
        (*self == other).then(|| self.clone())
    }
}

/// Who gives an order, and on which terms. In `POST /operations`, these fields stand beside those of the order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderTerms {
    /// The ID that the operation gets; `None`: a random one. A repeated request with it begins nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// As the client reports it; `None`: the agent's schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// What the member has verified of the client. No body can set it.
    #[serde(skip)]
    pub requester: Option<Requester>,
    /// Free text, for `op list`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Before writes are interrupted, wait until the client has paused its PgBouncers and says to continue.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hold: bool,
    /// Disregard the claims of other programs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}
