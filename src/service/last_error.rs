//! The error with which an agent has ended, for the commands on its host. An agent that cannot start has neither a key
//! in the DCS nor a REST API, and systemd forgets its status at each new attempt.
//!
//! The file is named after the path of the agent's configuration, because the error may be that this cannot be read.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use pgherd_cluster::{printable, redact};
use pgherd_io::files;

/// PostgreSQL's user may write to this directory, and a boot empties it. Without the directory, no error is kept.
const DIRECTORY: &str = "/run/postgresql";

/// The first line of the file. Root shows no file without this line, whatever the agent's user has put in its place.
const HEADING: &str = "The agent of pgherd has ended with this error:\n";

/// A longer error is cut off after this number of characters.
const MAX_CHARS: usize = 2000;

/// No more of the file is read. This is enough for [`MAX_CHARS`] characters of four bytes.
const MAX_BYTES: u64 = 16 << 10;

/// The file with the last error of one agent.
#[derive(Clone, Debug)]
pub struct LastError(PathBuf);

impl LastError {
    /// Names the file of the agent that has this configuration file or directory.
    pub fn of(config: &Path) -> Self {
        Self::within(Path::new(DIRECTORY), config)
    }

    fn within(directory: &Path, config: &Path) -> Self {
        let config = fs::canonicalize(config).unwrap_or_else(|_| config.to_owned());
        Self(directory.join(format!("pgherd{}.error", config.to_string_lossy().replace('/', "+"))))
    }

    /// Keeps the error without its secrets, for this user and root. A failure is ignored: the log has the error, too.
    pub fn keep(&self, error: &str) {
        let _ = files::replace(&self.0, format!("{HEADING}{:.MAX_CHARS$}", redact::text(error)).as_bytes(), 0o600);
    }

    /// Removes the error, if there is one.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.0);
    }

    /// Returns the error as one printable line. The call follows no link, and waits for no pipe.
    pub fn read(&self) -> Option<String> {
        let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let file = File::options().read(true).custom_flags(flags.bits()).open(&self.0).ok()?;
        let mut text = String::new();
        file.take(MAX_BYTES).read_to_string(&mut text).ok()?;
        let lines = Vec::from_iter(text.strip_prefix(HEADING)?.lines().map(str::trim));
        Some(printable::without_error_numbers(&printable::line(&lines.join(" "))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_line_without_secrets_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let of = |config: &str| LastError::within(dir.path(), &dir.path().join(config));
        fs::write(dir.path().join("a.yml"), "\t").unwrap();
        for (error, expected) in [
            ("cannot read node.key: Permission denied (os error 13)", "cannot read node.key: Permission denied"),
            ("line 3:\n  a tab", "line 3: a tab"),
            ("https://me:hush@etcd is no host", "https://me:***@etcd is no host"),
            (&"ä".repeat(9 * MAX_CHARS), &"ä".repeat(MAX_CHARS)),
        ] {
            of("a.yml").keep(error);
            assert_eq!(of("./a.yml").read().as_deref(), Some(expected));
            assert_eq!(of("b.yml").read(), None);
        }
        of("a.yml").remove();
        assert_eq!(of("a.yml").read(), None);
    }

    #[test]
    fn no_other_file_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let [real, link, pipe, other] = ["real", "link", "pipe", "other"].map(|name| LastError(dir.path().join(name)));
        real.keep("no");
        std::os::unix::fs::symlink(&real.0, &link.0).unwrap();
        nix::unistd::mkfifo(&pipe.0, nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::write(&other.0, "a secret").unwrap();
        for file in [link, pipe, other] {
            assert_eq!(file.read(), None, "{file:?}");
        }
    }
}
