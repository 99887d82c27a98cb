//! The limits that control groups of both versions put on this process.

use std::fs;
use std::path::Path;

pub(crate) const OWN_GROUPS: &str = "/proc/self/cgroup";
pub(crate) const MOUNT: &str = "/sys/fs/cgroup";

/// Where the groups have one limit.
pub(crate) struct GroupLimit {
    pub(crate) controller: &'static str,
    /// The files in version 1 and in version 2.
    pub(crate) files: [&'static [&'static str]; 2],
    /// Reads their joined texts. `None`: there is no limit.
    pub(crate) parse: fn(&str) -> Option<u64>,
}

impl GroupLimit {
    /// The lowest limit of the groups in the text of [`OWN_GROUPS`] and those above them. A container may see its own
    /// group at the root of the mount.
    pub(crate) fn lowest(&self, groups: &str, mount: &Path) -> Option<u64> {
        let of_line = |line: &str| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            let (mount, files) = match controllers {
                "" => (mount.to_owned(), self.files[1]),
                _ if controllers.split(',').any(|name| name == self.controller) => {
                    (mount.join(self.controller), self.files[0])
                }
                _ => return None,
            };
            let limit = |group: &Path| {
                let read = |file: &&str| fs::read_to_string(mount.join(group).join(file)).ok();
                (self.parse)(&files.iter().map(read).collect::<Option<String>>()?)
            };
            Path::new(group.trim_start_matches('/')).ancestors().filter_map(limit).min()
        };
        groups.lines().filter_map(of_line).min()
    }
}
