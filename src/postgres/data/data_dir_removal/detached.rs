//! An operator may start a server on a kept copy, to read its rows. That server must not act as the member: it would
//! take changes from the publishers' slots, write to the archive, and stream from the member's slot.

use std::fs;
use std::path::Path;

use crate::conf::{postgresql, write};
use crate::version;

const SETTINGS: &str = "
# This is a kept copy. An agent that gets these data back writes this file anew.
max_logical_replication_workers = 0
archive_mode = off
synchronous_standby_names = ''
";

/// From PostgreSQL 12 on. The copy may know the timeline that has left its commits behind, and cannot follow that.
const RECOVERY: &str = "primary_conninfo = ''
restore_command = ''
archive_cleanup_command = ''
recovery_target_timeline = 'current'
";

/// Appends the settings to the file that the agent has generated in the copy, if there is one.
pub(super) fn detach(copy: &Path) {
    let path = copy.join("postgresql.conf");
    // A link leads to the file of the member.
    let Some(text) = fs::read_to_string(&path).ok().filter(|_| !path.is_symlink()) else { return };
    if postgresql::main_section(&text).is_empty() || text.contains(SETTINGS) {
        return;
    }
    let recovery = if version::of_data_dir(copy) >= Some(120_000) { RECOVERY } else { "" };
    if let Err(error) = write::replace(&path, &format!("{text}{SETTINGS}{recovery}"), write::mode_for(&path, copy)) {
        tracing::warn!("a server on {} would use the cluster's subscriptions and archive: {error}", copy.display());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio_util::sync::CancellationToken;

    use super::super::{CopyNeed, RetentionLimits, copy_aside, failed_copies, set_aside};
    use super::*;

    #[test]
    fn renamed_and_copied_data_are_detached_and_the_original_is_not() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let parameters = BTreeMap::from([("archive_mode".to_owned(), "on".to_owned())]);
        let document = postgresql::PostgresqlConf {
            include: "postgresql.base.conf",
            parameters: &parameters,
            data_dir: None,
            config_dir: &data,
            recovery: &BTreeMap::new(),
        };
        let text = postgresql::render(&document);
        fs::create_dir(&data).unwrap();
        fs::write(data.join("PG_VERSION"), "15\n").unwrap();
        fs::write(data.join("postgresql.conf"), &text).unwrap();
        let read = |directory: &Path| fs::read_to_string(directory.join("postgresql.conf")).unwrap();
        copy_aside(&data, RetentionLimits::default(), CopyNeed::OnlyWay, &CancellationToken::new()).unwrap().unwrap();
        assert_eq!(read(&data), text);
        set_aside(&data, RetentionLimits::default()).unwrap();
        let copies: Vec<String> = failed_copies(&data).iter().map(|copy| read(copy)).collect();
        assert_eq!(copies, [(); 2].map(|()| format!("{text}{SETTINGS}{RECOVERY}")));
    }
}
