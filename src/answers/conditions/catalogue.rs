//! The list of the files of the catalogue.

use super::facts::Facts;
use super::found::Found;
use super::kind::Kind;
use super::{
    access, addresses, backups, citus, clients, commits, contact, damage, dcs, declared, disk, failover, leader,
    logical, maintenance, members, poolers, quorum, rejoining, replication, settings, two_sites, writes,
};

type Find = fn(&Facts<'_>, &mut Found);

/// Among equally urgent conditions, and among the possible causes of one, the earlier file comes first.
const FILES: &[(&[&Kind], Find)] = &[
    (dcs::KINDS, dcs::find),
    (contact::KINDS, contact::find),
    (rejoining::KINDS, rejoining::find),
    (members::KINDS, members::find),
    (leader::KINDS, leader::find),
    (writes::KINDS, writes::find),
    (commits::KINDS, commits::find),
    (replication::KINDS, replication::find),
    (quorum::KINDS, quorum::find),
    (two_sites::KINDS, two_sites::find),
    (citus::KINDS, citus::find),
    (addresses::KINDS, addresses::find),
    (disk::KINDS, disk::find),
    (backups::KINDS, backups::find),
    (logical::KINDS, logical::find),
    (settings::KINDS, settings::find),
    (damage::KINDS, damage::find),
    (clients::KINDS, clients::find),
    (declared::KINDS, declared::find),
    (maintenance::KINDS, maintenance::find),
    (failover::KINDS, failover::find),
    (access::KINDS, access::find),
    (poolers::KINDS, poolers::find),
];

/// All entries.
pub fn catalogue() -> impl Iterator<Item = &'static Kind> {
    FILES.iter().flat_map(|(kinds, _)| *kinds).copied()
}

pub(super) fn find_all(facts: &Facts<'_>) -> Found {
    let mut found = Found::default();
    FILES.iter().for_each(|(_, find)| find(facts, &mut found));
    found
}
