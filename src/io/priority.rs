//! The processor time of this process: its priority, and the limit of its control group.

use std::fs;
use std::path::Path;

use super::cgroup::{GroupLimit, MOUNT, OWN_GROUPS};

/// In thousandths of a core. Without a limit, the quota is `max` or -1.
const QUOTA: GroupLimit = GroupLimit {
    controller: "cpu",
    files: [&["cpu.cfs_quota_us", "cpu.cfs_period_us"], &["cpu.max"]],
    parse: |text| {
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        numbers.next()??.saturating_mul(1_000).checked_div(numbers.next()??)
    },
};

/// Gives the calling thread the highest priority. That needs `CAP_SYS_NICE`, or `LimitNICE=-20` in the agent's systemd
/// unit; otherwise nothing changes.
pub fn raise() {
    let _ = rustix::process::setpriority_process(None, -20);
}

/// The same, except under a CPU limit. There, among hundreds of busy processes, Linux may let a thread with a higher
/// priority wait for seconds, and longer than the others.
pub fn raise_unless_limited() {
    if cpu_limit().is_none() {
        raise();
    }
}

/// The CPU limit of this process, in thousandths of a core.
pub fn cpu_limit() -> Option<u64> {
    QUOTA.lowest(&fs::read_to_string(OWN_GROUPS).ok()?, Path::new(MOUNT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_found_in_both_versions_of_control_groups() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("cpu.max", "max 100000\n"),
            ("db/cpu.max", "200000 100000\n"),
            ("db/small/cpu.max", "25000 50000\n"),
            ("db/large/cpu.max", "800000 100000\n"),
            ("cpu/a/cpu.cfs_quota_us", "150000\n"),
            ("cpu/a/cpu.cfs_period_us", "100000\n"),
            ("cpu/b/cpu.cfs_quota_us", "-1\n"),
            ("cpu/b/cpu.cfs_period_us", "100000\n"),
        ] {
            fs::create_dir_all(mount.path().join(file).parent().unwrap()).unwrap();
            fs::write(mount.path().join(file), text).unwrap();
        }
        for (groups, expected) in [
            ("0::/", None),
            ("0::/other", None),
            ("0::/db/small", Some(500)),
            ("0::/db/large", Some(2_000)),
            ("2:memory:/\n1:cpu,cpuacct:/a/unseen\n0::/", Some(1_500)),
            ("2:cpuset:/a\n1:cpu:/b", None),
        ] {
            assert_eq!(QUOTA.lowest(groups, mount.path()), expected, "{groups}");
        }
        assert_eq!(QUOTA.lowest("0::/", &mount.path().join("db")), Some(2_000), "in a container");
    }
}
