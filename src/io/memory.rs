//! The memory of this host or container.

use std::fs;
use std::path::Path;

use super::cgroup::{GroupLimit, MOUNT, OWN_GROUPS};

/// In bytes. Without a limit, the file has `max` or a huge number.
const LIMIT: GroupLimit = GroupLimit {
    controller: "memory",
    files: [&["memory.limit_in_bytes"], &["memory.max"]],
    parse: |text| text.trim().parse().ok().filter(|bytes| *bytes < 1 << 62),
};

/// The memory that this process and its children may use, in megabytes. `None`: it is unknown.
pub fn megabytes() -> Option<u64> {
    let [meminfo, groups] = ["/proc/meminfo", OWN_GROUPS].map(|path| fs::read_to_string(path).unwrap_or_default());
    lowest(&meminfo, &groups, Path::new(MOUNT))
}

fn lowest(meminfo: &str, groups: &str, mount: &Path) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let physical = total.and_then(|text| text.trim().parse::<u64>().ok()).map(|kilobytes| kilobytes >> 10);
    LIMIT.lowest(groups, mount).map(|bytes| bytes >> 20).into_iter().chain(physical).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_of_the_host_and_all_groups_counts() {
        const HOST: &str = "MemTotal:        4194304 kB\nMemFree: 1 kB\n";
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/memory.max", "1073741824\n"),
            ("pod/db/memory.max", "max\n"),
            ("large/memory.max", "8589934592\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/a/memory.limit_in_bytes", "536870912\n"),
        ] {
            fs::create_dir_all(mount.path().join(file).parent().unwrap()).unwrap();
            fs::write(mount.path().join(file), text).unwrap();
        }
        for (meminfo, groups, expected) in [
            (HOST, "0::/", Some(4_096)),
            (HOST, "0::/large", Some(4_096)),
            (HOST, "0::/pod/db", Some(1_024)),
            (HOST, "4:memory:/a/unseen\n0::/", Some(512)),
            (HOST, "4:memory:/\n1:cpu:/a", Some(4_096)),
            ("", "0::/pod", Some(1_024)),
            ("", "4:memory:/", None),
        ] {
            assert_eq!(lowest(meminfo, groups, mount.path()), expected, "{groups}");
        }
        assert!(megabytes() > Some(0));
    }
}
