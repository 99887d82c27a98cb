//! The versions of etcd's program, and which of them may follow each other.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

use super::process::PROGRAM;

/// How long the program may take to print its version.
const PRINT_LIMIT: Duration = Duration::from_secs(5);

/// Major, minor and patch version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EtcdVersion(u32, u32, u32);

/// The first version with learners.
const OLDEST: EtcdVersion = EtcdVersion(3, 4, 0);

/// The next minor version may follow only these patch versions and later ones, by etcd's guides for upgrades. 3.5.26
/// records the promotion of a learner where 3.6 reads it.
const READY_FOR_NEXT: [EtcdVersion; 2] = [EtcdVersion(3, 5, 26), EtcdVersion(3, 6, 11)];

impl EtcdVersion {
    /// Reads `3.5.16` or `3.6.0-rc.1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split(['.', '-', '+']).map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??, numbers.next()??))
    }

    /// The option with which this version accepts a peer from any address, as long as its certificate is of the CA. A
    /// host may send from another address than that at which it listens.
    pub(super) fn any_source_option(self) -> &'static str {
        match self < Self(3, 6, 0) {
            true => "--experimental-peer-skip-client-san-verification",
            false => "--peer-skip-client-san-verification",
        }
    }

    /// Why the service cannot use this version at all.
    pub(super) fn obstacle_to_run(self) -> Option<String> {
        (self < OLDEST).then(|| format!("etcd {self} is too old; install {}.{} or a later version", OLDEST.0, OLDEST.1))
    }

    /// Why this version must not start with data of the other one, or beside servers that run it.
    pub(super) fn obstacle(self, before: Self) -> Option<String> {
        let Self(major, minor, _) = before;
        if (self.0, self.1) < (major, minor) {
            return Some(format!("etcd {self} cannot follow {before}; install {major}.{minor} on this host again"));
        }
        let next = (major, minor.saturating_add(1));
        let first = match READY_FOR_NEXT.into_iter().find(|ready| (ready.0, ready.1) == (major, minor)) {
            Some(ready) if (self.0, self.1) >= next && before < ready => {
                format!("{ready} or a later version of {major}.{minor}")
            }
            Some(_) | None if (self.0, self.1) > next => format!("{}.{}", next.0, next.1),
            Some(_) | None => return None,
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

/// The program on `PATH`.
pub(super) fn installed_program() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|directory| directory.join(PROGRAM)).find(|file| file.exists())
}

/// The version of a program. The program is asked again only when its file has changed.
#[derive(Default)]
pub(super) struct ProgramVersion(Option<((u64, i64, u64), EtcdVersion)>);

impl ProgramVersion {
    /// `None`: there is no such program, or it is just being replaced.
    pub(super) async fn read(&mut self, program: &Path) -> Option<EtcdVersion> {
        let file = fs::metadata(program).ok()?;
        let file = (file.ino(), file.ctime(), file.len());
        if self.0.is_none_or(|(known, _)| known != file) {
            let printed = timeout(PRINT_LIMIT, Command::new(program).arg("--version").kill_on_drop(true).output());
            let printed = String::from_utf8(printed.await.ok()?.ok()?.stdout).ok()?;
            let version = printed.lines().find_map(|line| EtcdVersion::parse(line.strip_prefix("etcd Version:")?))?;
            self.0 = Some((file, version));
        }
        self.0.map(|(_, version)| version)
    }

    /// That of [`installed_program`].
    pub(super) async fn read_installed(&mut self) -> Option<EtcdVersion> {
        self.read(&installed_program()?).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_and_the_next_minor_version_may_follow() {
        for (before, new, advice) in [
            ("3.4.23", "3.5.16", None),
            ("3.5.16", "3.5.2", None),
            ("3.5.26", "3.6.0-rc.1", None),
            ("3.6.1", "3.6.2", None),
            ("3.6.11", "3.7.0", None),
            ("3.4.23", "3.6.1", Some("3.5 on all hosts first")),
            ("3.5.30", "3.7.0", Some("3.6 on all hosts first")),
            ("3.5.25", "3.6.1", Some("3.5.26 or a later version of 3.5 on all hosts first")),
            ("3.6.10", "3.7.0", Some("3.6.11 or a later version of 3.6 on all hosts first")),
            ("3.5.16", "3.4.23", Some("3.5 on this host again")),
            ("3.4.23", "3.3.25", Some("3.4 on this host again")),
        ] {
            let obstacle = EtcdVersion::parse(new).unwrap().obstacle(EtcdVersion::parse(before).unwrap());
            assert_eq!(obstacle, advice.map(|it| format!("etcd {new} cannot follow {before}; install {it}")));
        }
        assert_eq!(EtcdVersion::parse("3.5"), None);
        assert_eq!([EtcdVersion(3, 3, 25), OLDEST].map(|it| it.obstacle_to_run().is_some()), [true, false]);
    }

    #[test]
    fn only_the_same_and_the_next_minor_version_can_join() {
        let joins = |own: &str| EtcdVersion::parse(own).unwrap().obstacle_to_join(EtcdVersion(3, 5, 30)).is_none();
        assert_eq!(["3.4.23", "3.5.16", "3.6.1", "3.7.0"].map(joins), [false, true, true, false]);
    }
}
