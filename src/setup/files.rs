//! Writes the files of a new member. An existing file is kept, so that a command can be repeated after a failure.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use nix::sys::stat::{Mode, umask};
use nix::unistd::User;

use pgherd_io::child::as_user;
use pgherd_io::failure::Failure;
use pgherd_io::tls::authority::KeyedCertificate;
use pgherd_io::{files, random};

/// Who may read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Everybody.
    All,
    /// Only the user of the services. Root writes the file.
    Service,
    /// Only the user of the services, to whom it belongs: programs refuse keys that others may read.
    Owner,
}

impl Access {
    /// For a certificate, a key or a password that another host has had.
    pub(super) fn of(path: &Path) -> Self {
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("pem" | "crt") => Self::All,
            Some("key") => Self::Owner,
            _ => Self::Service,
        }
    }
}

/// Whether the file is complete: an interrupted call leaves an empty one.
pub(super) fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.len() > 0)
}

/// Creates files and directories for the services.
pub(super) struct Writer {
    /// `None`: they run as the current user.
    pub(super) user: Option<User>,
    /// Only print the names.
    pub(super) is_dry_run: bool,
}

impl Writer {
    /// For another `user`, this sets the umask of the process: root's may shut that user out of new directories.
    pub(super) fn new(user: Option<User>, is_dry_run: bool) -> Self {
        if user.is_some() {
            umask(Mode::S_IWGRP | Mode::S_IWOTH);
        }
        Self { user, is_dry_run }
    }

    /// Creates a file, unless it exists.
    pub(super) fn create(&self, path: &Path, text: &str, access: Access) -> Result<(), Failure> {
        if has_content(path) {
            return Ok(());
        }
        if self.is_dry_run {
            super::say(&format!("would write {}", path.display()));
            return Ok(());
        }
        self.directory(files::directory_of(path), Access::All)?;
        let failed = |error| Failure::new(format!("cannot write {}", path.display())).because(error);
        let (mode, group) = match access {
            Access::All => (0o644, None),
            Access::Service if self.user.is_some() => (0o640, self.user.as_ref().map(|user| user.gid.as_raw())),
            Access::Service | Access::Owner => (0o600, None),
        };
        if path.is_symlink() && self.user.is_some() {
            // The services' user may have made it, to get a file of root.
            return Err(Failure::new(format!("{} is a link to an empty or missing file; delete it", path.display())));
        }
        let owner = self.user.as_ref().filter(|_| access == Access::Owner);
        // The file gets its content when it has its owner.
        if !path.exists() {
            files::create_private(path, b"").map_err(failed)?;
        }
        chown(path, owner.map(|user| user.uid.as_raw()), group).map_err(failed)?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)?;
        files::replace_content(path, text.as_bytes()).map_err(failed)
    }

    /// Creates a directory and its parents, unless it exists. With `Access::Service`, the services may write to it.
    pub(super) fn directory(&self, path: &Path, access: Access) -> Result<(), Failure> {
        // An interrupted call leaves an empty directory, perhaps with another owner.
        let is_used = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
        if is_used || self.is_dry_run {
            return Ok(());
        }
        let failed = |error| Failure::new(format!("cannot create {}", path.display())).because(error);
        files::create_directory(path).map_err(failed)?;
        if access == Access::All {
            return Ok(());
        }
        let mode = if access == Access::Owner { 0o700 } else { 0o755 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)?;
        let user = self.user.as_ref();
        chown(path, user.map(|user| user.uid.as_raw()), user.map(|user| user.gid.as_raw())).map_err(failed)
    }

    /// Makes the user of the services the owner of a directory. Root must then write there only as that user.
    pub(super) fn give_directory(&self, path: &Path) -> Result<(), Failure> {
        let Some(user) = self.user.as_ref().filter(|_| !self.is_dry_run && path.is_dir()) else { return Ok(()) };
        let failed = |error| Failure::new(format!("cannot give {} to {}", path.display(), user.name)).because(error);
        chown(path, Some(user.uid.as_raw()), None).map_err(failed)
    }

    /// Creates a certificate and its key, unless the certificate exists. It is written last: without it, an interrupted
    /// call begins again.
    pub(super) fn identity(
        &self,
        certificate: &Path,
        key: &Path,
        make: impl FnOnce() -> Result<KeyedCertificate, Failure>,
    ) -> Result<(), Failure> {
        if has_content(certificate) {
            return Ok(());
        }
        let made = if self.is_dry_run { KeyedCertificate::default() } else { make()? };
        if !self.is_dry_run && key.exists() {
            let failed = |error| Failure::new(format!("cannot replace {}", key.display())).because(error);
            fs::remove_file(key).map_err(failed)?;
        }
        self.create(key, &made.key, Access::Owner)?;
        self.create(certificate, &made.certificate, Access::All)
    }

    /// A command that runs as the user of the services.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = self.user.as_ref().map_or_else(|| Command::new("env"), as_user);
        command.arg(program).current_dir("/").envs(self.user.as_ref().map(|user| ("HOME", &user.dir)));
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG")).for_each(|(name, _)| {
            command.env_remove(name);
        });
        command
    }

    /// Replaces a file in a directory of the services' user, with this user's rights.
    pub(super) fn replace_as_user(&self, path: &Path, text: &str, umask: &str) -> Result<(), Failure> {
        const REPLACE: &str =
            r#"umask "$2" && cat >"$1.new" && sync "$1.new" && mv -f "$1.new" "$1" && sync "${1%/*}""#;
        let written =
            super::output(self.command(Path::new("sh")).args(["-c", REPLACE, "sh"]).arg(path).arg(umask), text);
        written.map(drop).map_err(|error| Failure::new(format!("cannot write {}", path.display())).because(error))
    }

    /// Creates a file with a new password.
    pub(super) fn password(&self, path: &Path) -> Result<(), Failure> {
        let password = random::password().map_err(|error| Failure::new("cannot read /dev/urandom").because(error))?;
        self.create(path, &password, Access::Service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let writer = Writer { user: None, is_dry_run: false };
        let path = dir.path().join("a/b");
        // An interrupted call has left it without content.
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(&path, "").unwrap();
        writer.create(&path, "first", Access::Owner).unwrap();
        writer.create(&path, "second", Access::All).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        Writer { is_dry_run: true, ..writer }.create(&dir.path().join("c"), "x", Access::All).unwrap();
        assert!(!dir.path().join("c").exists());
    }
}
