//! What to restore, and the place of the copy.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use crate::data::data_dir_removal::{link_target, with_suffix};
use pgherd_cluster::Timeline;
use pgherd_cluster::citus::origin::RestorePart;
use pgherd_cluster::restore::RestoreTarget;

/// Suffix of the copy's directory.
const SUFFIX: &str = ".restored";

/// What to restore.
#[derive(Clone, Debug)]
pub struct RestoreRequest {
    /// The name of the backup to start from.
    pub backup: String,
    /// From its start to its end, in seconds since the epoch.
    pub backup_time: RangeInclusive<i64>,
    /// Its size.
    pub size_bytes: u64,
    /// Where WAL replay ends.
    pub target: RestoreTarget,
    /// The timeline to follow. `None`: the one of the backup.
    pub timeline: Option<Timeline>,
    /// `true`: the copy will replace the data directory. `false`: it is only tested.
    pub replaces_data_dir: bool,
    /// The copy is that of one group within the restore of all.
    pub part: Option<RestorePart>,
}

/// The directory of the copy.
pub fn directory(data_dir: &Path) -> PathBuf {
    with_suffix(&link_target(data_dir), SUFFIX)
}

/// The directory in which this copy is upgraded to another major version.
pub fn upgraded_copy(copy: &Path) -> PathBuf {
    with_suffix(copy, ".upgraded")
}

/// Whether there is a copy. If the agent did not create it in this run, an earlier agent ended before the restore was
/// complete.
pub fn exists(data_dir: &Path) -> bool {
    directory(data_dir).exists()
}

/// The directory for the copy's tablespaces that will not replace any, because the cluster uses the original ones.
pub(super) fn other_tablespaces(copy: &Path) -> PathBuf {
    with_suffix(copy, ".tablespaces")
}
