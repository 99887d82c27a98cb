//! Finds PostgreSQL's programs.

use std::ffi::OsStr;
use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgherd_io::distribution::Software;
use pgherd_io::failure::Failure;
use pgherd_postgres::installation::installed_versions;

/// The programs that an agent runs. All must be in one directory. Debian's /usr/bin contains only some of them.
const NEEDED: [&str; 6] = ["postgres", "initdb", "pg_ctl", "pg_basebackup", "pg_rewind", "pg_controldata"];

/// The program that makes the backups.
const ENGINE: &str = "pgbackrest";

/// One installation of PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Programs {
    /// The directory with all programs.
    pub bin_dir: PathBuf,
    /// Version number, such as `15.13`.
    pub version: String,
}

impl Programs {
    /// Uses the `given` directory, else the first directory of `path` (the value of `PATH`) with all programs, else the
    /// newest version in the usual installation directories.
    pub(super) fn find(given: Option<&Path>, path: Option<&OsStr>) -> Result<Self, Failure> {
        let missing = given.map(missing_in).unwrap_or_default();
        if let Some(dir) = given.filter(|_| !missing.is_empty()) {
            let (dir, missing) = (dir.display(), missing.join(", "));
            return Err(Failure::new(format!(
                "--bin-dir {dir} does not hold {missing}; name the directory of postgres"
            )));
        }
        let on_path = || path.map(std::env::split_paths).into_iter().flatten();
        if !on_path().any(|dir| dir.join(ENGINE).is_file()) {
            let advice = Software::Pgbackrest.advice();
            return Err(Failure::new(format!("{ENGINE}, which makes the backups, is not on PATH; {advice}")));
        }
        if let Some(dir) = given {
            return Self::in_dir(dir);
        }
        let versioned = installed_versions("postgres").into_iter().rev().map(|(_, dir)| dir);
        let dir = on_path().filter(|dir| dir.is_absolute()).chain(versioned).find(|dir| missing_in(dir).is_empty());
        let dir = dir.ok_or_else(|| {
            Failure::new(format!(
                "PostgreSQL's server programs are neither on PATH nor where distributions install them; name their \
                 directory with --bin-dir, or {}",
                Software::Postgres(None).advice()
            ))
        })?;
        Self::in_dir(&dir)
    }

    /// The programs in this directory.
    pub(super) fn in_dir(dir: &Path) -> Result<Self, Failure> {
        let bin_dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        let program = bin_dir.join("postgres");
        let failed = |why: String| Failure::new(format!("{} --version failed: {why}", program.display()));
        let output = Command::new(&program).arg("--version").output().map_err(|error| failed(error.to_string()))?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = stdout.split_whitespace().nth(2).map(str::to_owned);
        match version.filter(|_| output.status.success()) {
            Some(version) => Ok(Self { bin_dir, version }),
            None => Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
        }
    }
}

/// The programs that are missing in a directory. Scripts count as missing: they are wrappers that choose a version or
/// a user themselves.
fn missing_in(dir: &Path) -> Vec<&'static str> {
    NEEDED.into_iter().filter(|name| !is_program(&dir.join(name))).collect()
}

fn is_program(path: &Path) -> bool {
    let mut start = [0; 2];
    fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && &start != b"#!"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_wrapper_scripts_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        for name in NEEDED {
            fs::write(dir.path().join(name), "#!/bin/sh\nexit 1\n").unwrap();
        }
        assert_eq!(missing_in(dir.path()), NEEDED);
        for name in NEEDED {
            fs::write(dir.path().join(name), "\x7fELF").unwrap();
        }
        assert!(missing_in(dir.path()).is_empty());
        fs::remove_file(dir.path().join("pg_rewind")).unwrap();
        assert_eq!(missing_in(dir.path()), ["pg_rewind"]);
    }

    #[test]
    fn an_unusable_directory_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let error = Programs::find(Some(dir.path()), None).unwrap_err().to_string();
        assert!(error.contains(&dir.path().display().to_string()) && error.contains("pg_controldata"), "{error}");
    }

    #[test]
    fn the_program_for_backups_is_required_with_every_directory() {
        let dir = tempfile::tempdir().unwrap();
        for name in NEEDED {
            fs::write(dir.path().join(name), "\x7fELF").unwrap();
        }
        let error = Programs::find(Some(dir.path()), Some(dir.path().as_os_str())).unwrap_err().to_string();
        assert!(error.contains("pgbackrest, which makes the backups"), "{error}");
    }
}
