//! The table of crossings: what each operation does in each kind of cluster. A cell works or is refused; there is no
//! third kind. `tests/servers/crossings.rs` plays every cell on real servers, and the book's page is made from them.

use std::fmt::Write as _;

use pgherd_cluster::operations::order::Order;

macro_rules! rows {
    ($($name:ident: $command:literal,)*) => {
        /// A row of the table.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Operation {
            $(#[doc = $command] $name,)*
        }

        impl Operation {
            /// In an order in which one cluster can go through all of them.
            pub const ALL: [Self; [$($command),*].len()] = [$(Self::$name),*];

            /// The command of `pgherdctl`.
            pub fn command(self) -> &'static str {
                match self {
                    $(Self::$name => $command,)*
                }
            }
        }
    };
}

rows! {
    Pause: "pause",
    Switchover: "switchover",
    Roll: "roll",
    Backup: "backup create",
    Verify: "backup verify",
    Expire: "backup expire",
    Drill: "backup drill",
    Recover: "recover",
    Restore: "restore",
    Rehearse: "upgrade --rehearse",
    Upgrade: "upgrade",
    UpgradeBack: "upgrade --back",
    RotatePassword: "rotate",
    RotateAuthority: "rotate authority",
    MoveShards: "group rebalance",
    CreateLink: "link create",
    RefreshLink: "link refresh",
    RepairLink: "link repair",
    CutOver: "link cutover",
    Demote: "demote-cluster",
    AdoptSite: "invite --standby",
    SwitchSite: "switchover --site",
    TakeOver: "failover --site",
    Forget: "forget",
    Leave: "leave",
    Promote: "promote-cluster",
    LeaveSite: "leave --site",
    ForgetSite: "forget --site",
}

impl Operation {
    /// The row of an order. A new order does not compile until it has one.
    pub fn of(order: &Order) -> Self {
        match order {
            Order::Backup { .. } => Self::Backup,
            Order::Verify => Self::Verify,
            Order::Expire => Self::Expire,
            Order::Drill { .. } => Self::Drill,
            Order::Recover(_) => Self::Recover,
            Order::Restore(_) | Order::RestoreGroups(_) | Order::RestoreGroup(_) => Self::Restore,
            Order::Upgrade(order) if order.rehearse => Self::Rehearse,
            Order::Upgrade(_) => Self::Upgrade,
            Order::ReturnToOldVersion => Self::UpgradeBack,
            Order::RotateAuthority(_) => Self::RotateAuthority,
            Order::RotatePassword => Self::RotatePassword,
            Order::MoveShards(_) => Self::MoveShards,
            Order::SwitchSite { .. } => Self::SwitchSite,
            Order::TakeOver { .. } => Self::TakeOver,
            Order::AdoptSite { .. } => Self::AdoptSite,
            Order::RemoveSite { is_lost: false, .. } => Self::LeaveSite,
            Order::RemoveSite { is_lost: true, .. } => Self::ForgetSite,
            Order::Roll => Self::Roll,
            Order::Leave { .. } => Self::Leave,
            Order::Forget { .. } => Self::Forget,
            Order::CreateLink { .. } => Self::CreateLink,
            Order::RefreshLink { .. } => Self::RefreshLink,
            Order::CutOver { .. } => Self::CutOver,
            Order::RepairLink { .. } => Self::RepairLink,
        }
    }
}

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKind {
    /// As `pgherd init --backup` creates it.
    Plain,
    /// pgherd leads, and Patroni runs another member.
    Mixed,
    /// It follows a cluster that does not know of it.
    StandbyCluster,
    /// The one of two sites that accepts writes.
    WritingSite,
    /// The one of two sites that follows.
    StandbySite,
    /// Its machines run `pgherd up`.
    Fleet,
    /// A coordinator and its workers.
    Citus,
    /// One of its databases is the target of a link.
    Linked,
    /// A release of the Helm chart.
    Kubernetes,
}

impl ClusterKind {
    /// In the order of the book.
    pub const ALL: [Self; 9] = [
        Self::Plain,
        Self::Mixed,
        Self::StandbyCluster,
        Self::WritingSite,
        Self::StandbySite,
        Self::Fleet,
        Self::Citus,
        Self::Linked,
        Self::Kubernetes,
    ];

    /// The heading of the column, and the test that plays its cells.
    fn facts(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("Plain", "every_operation_in_a_plain_cluster"),
            Self::Mixed => ("With Patroni", "every_operation_beside_patroni"),
            Self::StandbyCluster => ("Standby cluster", "every_operation_in_a_standby_cluster"),
            Self::WritingSite => ("Writing site", "every_operation_in_the_writing_site"),
            Self::StandbySite => ("Standby site", "every_operation_in_the_standby_site"),
            Self::Fleet => ("Fleet", "every_operation_in_a_fleet"),
            Self::Citus => ("Citus", "every_operation_with_citus"),
            Self::Linked => ("With a link", "every_operation_with_a_link"),
            Self::Kubernetes => ("Kubernetes", "every_operation_in_pods"),
        }
    }

    /// The test that plays the cells of this column.
    pub fn test(self) -> &'static str {
        self.facts().1
    }
}

/// What an operation does in a kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell {
    /// The test of the column sees it work.
    Works,
    /// This test sees it work, because it needs a state that the test of the column does not reach.
    WorksIn(&'static str),
    /// It ends with an error before anything changes.
    Refused(Refusal),
}

/// A refusal, and the way that works instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Words of the program's message that name the way.
    pub says: &'static str,
    /// The reason and the way, for the book.
    pub way: &'static str,
}

const fn refused(says: &'static str, way: &'static str) -> Cell {
    Cell::Refused(Refusal { says, way })
}

/// The table.
pub fn cell(operation: Operation, kind: ClusterKind) -> Cell {
    use ClusterKind::{Citus, Fleet, Kubernetes, Linked, Mixed, Plain, StandbyCluster, StandbySite, WritingSite};
    use Operation as O;
    match operation {
        O::Leave if kind == Mixed => PATRONI_IS_STOPPED,
        O::Leave if kind == Kubernetes => FEWER_REPLICAS,
        O::Pause | O::Switchover | O::Roll | O::Forget | O::Leave => Cell::Works,
        O::Backup | O::Verify | O::Expire | O::Drill | O::Recover | O::Restore => match kind {
            StandbyCluster | StandbySite => NO_OWN_BACKUPS,
            Citus if operation == O::Recover => TABLES_IN_GROUPS,
            Mixed if operation == O::Restore => PATRONI_IS_LEFT,
            Plain | Mixed | WritingSite | Fleet | Citus | Linked | Kubernetes => Cell::Works,
        },
        O::Rehearse | O::Upgrade => match kind {
            StandbyCluster | StandbySite => STANDBY_IS_COPIED,
            Citus => UPGRADE_BY_HAND,
            Mixed if operation == O::Upgrade => PATRONI_IS_LEFT,
            WritingSite if operation == O::Upgrade => SITE_IS_COPIED,
            Plain | Mixed | WritingSite | Fleet | Linked | Kubernetes => Cell::Works,
        },
        O::UpgradeBack if cell(O::Upgrade, kind) == Cell::Works => Cell::Works,
        O::UpgradeBack => NOT_UPGRADED,
        O::RotatePassword | O::RotateAuthority => match kind {
            StandbySite => IN_THE_WRITER,
            StandbyCluster => PASSWORDS_OF_THE_PRIMARY,
            Mixed => PASSWORDS_BY_HAND,
            Kubernetes if operation == O::RotateAuthority => NO_OWN_AUTHORITY,
            Plain | WritingSite | Fleet | Citus | Linked | Kubernetes => Cell::Works,
        },
        O::MoveShards if kind == Citus => Cell::Works,
        O::MoveShards => NO_GROUPS,
        O::CreateLink | O::RefreshLink | O::RepairLink | O::CutOver => match kind {
            StandbySite => IN_THE_WRITER,
            StandbyCluster => LINK_OF_THE_PRIMARY,
            Citus => NO_LINK,
            Plain | Mixed | WritingSite | Fleet | Linked | Kubernetes => Cell::Works,
        },
        O::Demote => match kind {
            WritingSite | StandbySite => SITES_SWITCH,
            StandbyCluster => FOLLOWS_ALREADY,
            Plain | Mixed | Fleet | Citus | Linked | Kubernetes => Cell::Works,
        },
        O::Promote => match kind {
            WritingSite | StandbySite => SITES_SWITCH,
            StandbyCluster => Cell::Works,
            Plain | Mixed | Fleet | Citus | Linked | Kubernetes => WRITES_ALREADY,
        },
        O::AdoptSite => match kind {
            WritingSite | StandbySite => NO_THIRD_SITE,
            StandbyCluster => ADOPTED_BY_THE_PRIMARY,
            Fleet | Citus => ONE_DCS,
            Mixed => PATRONI_IS_LEFT,
            Plain | Linked | Kubernetes => Cell::Works,
        },
        O::SwitchSite | O::TakeOver | O::LeaveSite | O::ForgetSite => match kind {
            WritingSite if operation == O::TakeOver => Cell::WorksIn("the_advice_opens_a_site_that_has_started_alone"),
            StandbySite if operation == O::TakeOver => {
                Cell::WorksIn("the_runbooks_lead_through_a_cut_link_a_lost_site_and_its_return")
            }
            StandbySite if operation != O::SwitchSite => IN_THE_WRITER,
            WritingSite | StandbySite => Cell::Works,
            Plain | Mixed | StandbyCluster | Fleet | Citus | Linked | Kubernetes => NO_OTHER_SITE,
        },
    }
}

const NO_OWN_BACKUPS: Cell = refused(
    "the cluster that it follows makes the backups",
    "Run it in the cluster that accepts the writes. [`clone`](../restore_details.md#create-a-new-cluster-from-a-backup) reads \
     the backups from the time when this one did.",
);
const TABLES_IN_GROUPS: Cell = refused(
    "pgherdctl clone",
    "The shards of a table are in several groups. Begin a copy of the cluster with `clone`, and take the table from \
     there with `pg_dump`.",
);
const PATRONI_IS_LEFT: Cell = refused("Patroni", "First [change the last member to pgherd](../migration.md).");
const PATRONI_IS_STOPPED: Cell =
    refused("stop the agent's service", "For a member that Patroni runs, stop Patroni first, and repeat the command.");
const FEWER_REPLICAS: Cell = refused(
    "reduce the number of replicas",
    "Kubernetes would start the pod again. [Reduce `replicas`](../kubernetes.md) instead.",
);
const STANDBY_IS_COPIED: Cell = refused(
    "upgrade the cluster that it follows",
    "Upgrade the cluster that accepts the writes, and [create this one again](../two_sites.md#major-upgrades).",
);
const SITE_IS_COPIED: Cell =
    refused("--site west", "[Remove the other site](../two_sites.md#major-upgrades), and create it again afterwards.");
const UPGRADE_BY_HAND: Cell = refused(
    "`Major upgrades`",
    "`pg_upgrade` alone loses the metadata of Citus. Follow [these steps](../citus.md#major-upgrades).",
);
const NOT_UPGRADED: Cell =
    refused("was not upgraded by pgherd", "It takes back only what `upgrade` has done. See the row above.");
const IN_THE_WRITER: Cell = refused("run it in site east", "Run it in the site that writes.");
const PASSWORDS_OF_THE_PRIMARY: Cell = refused(
    "change them there",
    "The passwords come with the data of the primary cluster. Change them there, and replace the files here. For \
     one command that covers both, [make them two sites](../two_sites_details.md#from-a-standby-cluster).",
);
const PASSWORDS_BY_HAND: Cell =
    refused("by hand", "[Change the passwords by hand](../secrets.md#the-server-first), and replace the files.");
const NO_OWN_AUTHORITY: Cell = refused(
    "no authority to replace",
    "A release of the chart has no authority of pgherd. Change [its Secrets](../kubernetes.md) instead.",
);
const NO_GROUPS: Cell = refused("with Citus groups", "Only [a Citus cluster](../citus.md) has shards.");
const LINK_OF_THE_PRIMARY: Cell =
    refused("link the cluster that it follows", "Link the primary cluster; this one then gets the rows, too.");
const NO_LINK: Cell = refused("with pg_dump", "Move the database with `pg_dump`.");
const SITES_SWITCH: Cell =
    refused("switchover --site", "[`switchover --site`](../two_sites.md#switch) changes the roles of both sites.");
const FOLLOWS_ALREADY: Cell = refused(
    "follows another one already",
    "The cluster follows already. `edit-config -s standby_cluster.host=HOST` gives it another source.",
);
const WRITES_ALREADY: Cell =
    refused("nothing to promote", "The cluster accepts writes already. The command works after `demote-cluster`.");
const NO_THIRD_SITE: Cell = refused(
    "a third one is not possible",
    "There is no third site. A further cluster can follow as [a standby cluster](../standby_cluster.md).",
);
const ADOPTED_BY_THE_PRIMARY: Cell = refused(
    "run this in the cluster that it follows",
    "Run it in the primary cluster, to make this one its second site.",
);
const ONE_DCS: Cell = refused(
    "spread the members of this cluster over the sites",
    "Spread the members of this cluster over [the sites](../sites.md), with one DCS.",
);
const NO_OTHER_SITE: Cell = refused(
    "site north",
    "The cluster has no site with another DCS. `invite --standby` adds one. For [sites that share the DCS](../sites.md), \
     `switchover --site` works.",
);

/// The page of the book.
pub(super) fn page() -> String {
    let mut ways: Vec<&str> = Vec::new();
    let headings = ClusterKind::ALL.map(|kind| kind.facts().0).join(" | ");
    let mut text =
        format!("{INTRODUCTION}\n| Command | {headings} |\n|---|{}\n", "---|".repeat(ClusterKind::ALL.len()));
    for operation in Operation::ALL {
        let cells = ClusterKind::ALL.map(|kind| match cell(operation, kind) {
            Cell::Works | Cell::WorksIn(_) => "yes".to_owned(),
            Cell::Refused(Refusal { way, .. }) => {
                if !ways.contains(&way) {
                    ways.push(way);
                }
                format!("no ({})", ways.iter().take_while(|other| **other != way).count() + 1)
            }
        });
        let _ = writeln!(text, "| `{}` | {} |", operation.command(), cells.join(" | "));
    }
    text.push_str("\n## What to do instead\n\n");
    for (number, way) in (1..).zip(ways) {
        let _ = writeln!(text, "{number}. {way}");
    }
    text
}

const INTRODUCTION: &str = "\
# What works in which cluster

Each command either works in a kind of cluster, or is refused before anything changes. A test plays each cell on real servers.
The numbers refer to [the ways that work instead](#what-to-do-instead). `group drain` has the row of `group rebalance`.
`restore` and `upgrade --back` stop [a link](../links.md), which `link list` then says; before PostgreSQL 17, a link is an obstacle to `upgrade`.
";
