//! The versions of etcd's program, and which of them may follow each other.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::process::PROGRAM;

/// How long the program may take to print its version.
const PRINT_LIMIT: Duration = Duration::from_secs(5);

/// Major, minor and patch version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EtcdVersion(u32, u32, u32);

/// The first version of 3.5 that records the promotion of a learner where 3.6 reads it.
const READY_FOR_3_6: EtcdVersion = EtcdVersion(3, 5, 26);

impl EtcdVersion {
    /// Reads `3.5.16` or `3.6.0-rc.1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??, numbers.next()??))
    }

    /// Why this version must not start with data of the other one, or beside servers that run it.
    pub(super) fn obstacle(self, before: Self) -> Option<String> {
        let Self(major, minor, _) = before;
        let first = if (self.0, self.1) > (major, minor.saturating_add(1)) {
            format!("{major}.{}", minor.saturating_add(1))
        } else if (self.0, self.1) == (3, 6) && before < READY_FOR_3_6 {
            format!("{READY_FOR_3_6} or a later version of 3.5")
        } else {
            return None;
        };
        Some(format!("etcd {self} cannot follow {before}; install {first} on all hosts first"))
    }

    /// Why this version cannot join servers whose oldest one has the other version.
    pub(super) fn obstacle_to_join(self, oldest: Self) -> Option<String> {
        let Self(major, minor, _) = oldest;
        let too_old =
            || format!("the cluster's etcd is {major}.{minor}, which {self} cannot join; install a newer one");
        ((self.0, self.1) < (major, minor)).then(too_old).or_else(|| self.obstacle(oldest))
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// The version of the program on `PATH`. The program is asked again only when its file has changed.
#[derive(Default)]
pub(super) struct InstalledVersion(Option<((u64, i64, u64), EtcdVersion)>);

impl InstalledVersion {
    /// `None`: there is no such program, or it is just being replaced.
    pub(super) async fn read(&mut self) -> Option<EtcdVersion> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let file = std::env::split_paths(&path).find_map(|directory| fs::metadata(directory.join(PROGRAM)).ok())?;
        let file = (file.ino(), file.ctime(), file.len());
        if self.0.is_none_or(|(known, _)| known != file) {
            let printed = timeout(PRINT_LIMIT, Command::new(PROGRAM).arg("--version").kill_on_drop(true).output());
            let printed = String::from_utf8(printed.await.ok()?.ok()?.stdout).ok()?;
            let version = printed.lines().find_map(|line| EtcdVersion::parse(line.strip_prefix("etcd Version:")?))?;
            self.0 = Some((file, version));
        }
        self.0.map(|(_, version)| version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_minor_version_is_skipped_and_3_6_needs_a_late_3_5() {
        let obstacle = |before, new| EtcdVersion::parse(new).unwrap().obstacle(EtcdVersion::parse(before).unwrap());
        for (before, new) in [("3.4.23", "3.5.16"), ("3.5.16", "3.5.2"), ("3.5.26", "3.6.0-rc.1"), ("3.6.1", "3.6.2")] {
            assert_eq!(obstacle(before, new), None, "{before} {new}");
        }
        assert_eq!(
            obstacle("3.4.23", "3.6.1").unwrap(),
            "etcd 3.6.1 cannot follow 3.4.23; install 3.5 on all hosts first"
        );
        assert!(obstacle("3.5.25", "3.6.1").unwrap().contains("install 3.5.26 or a later"));
        assert_eq!(EtcdVersion::parse("3.5"), None);
    }

    #[test]
    fn only_the_same_and_the_next_minor_version_can_join() {
        let joins = |own: &str| EtcdVersion::parse(own).unwrap().obstacle_to_join(EtcdVersion(3, 5, 30)).is_none();
        assert_eq!(["3.4.23", "3.5.16", "3.6.1", "3.7.0"].map(joins), [false, true, true, false]);
    }
}
