//! Keeps the data that `reinit` replaces until the new copy is complete. They may be the only ones beside the leader's.

use std::fs;
use std::path::Path;

use super::{RetentionLimits, failed_copies, lost_wal, obstacle_to_keeping, set_aside};

/// The file in such a copy. It contains the copy's path, so it means nothing in data that an operator has put back.
const MARKER: &str = "pgherd.replaced";

/// Sets the data aside if that leaves room for the new ones. Otherwise they stay where they are.
pub(crate) fn keep(data_dir: &Path) {
    if let Some(why) = obstacle_to_keeping(data_dir) {
        return tracing::warn!("the old data are not kept until the new copy is complete: {why}");
    }
    let earlier = failed_copies(data_dir);
    // This copy displaces no other one.
    if let Err(error) = set_aside(data_dir, RetentionLimits { copies: usize::MAX, ..RetentionLimits::default() }) {
        return tracing::warn!("the old data may not be kept until the new copy is complete: {error}");
    }
    if let Some(copy) = failed_copies(data_dir).into_iter().find(|copy| !earlier.contains(copy))
        && let Err(error) = fs::write(copy.join(MARKER), copy.display().to_string())
    {
        tracing::warn!("{} will stay when the new copy is complete: {error}", copy.display());
    }
}

/// Deletes what [`keep`] has set aside, unless it has commits that a later leader lacks.
pub(crate) fn delete(data_dir: &Path) {
    for copy in failed_copies(data_dir) {
        if fs::read_to_string(copy.join(MARKER)).is_ok_and(|path| copy == Path::new(&path))
            && !lost_wal::has_commits(&copy)
        {
            tracing::info!("deleting {}, because the new copy is complete", copy.display());
            failed_copies::delete(&copy);
        }
    }
}
