//! The operator's files in the data directory, for the new version.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use crate::program_parameters::ProgramParameters;
use crate::{PgError, conf, version};
use pgherd_config::dynamic::CACHE_FILE;
use pgherd_config::parameters::{self, NEWEST_MINOR};

use super::PLAN_FILE;

/// The files and directories that belong to a server. All others are the operator's or the agent's.
const SERVERS_OWN: [&str; 30] = [
    "PG_VERSION",
    "backup_label",
    "backup_label.old",
    "backup_manifest",
    "base",
    "current_logfiles",
    "global",
    "lost+found",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_upgrade_output.d",
    "pg_wal",
    "pg_xact",
    "postmaster.opts",
    "postmaster.pid",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
    "tablespace_map.old",
];

/// Whether this entry of a data directory belongs to its server.
pub(super) fn is_servers_own(name: &OsStr) -> bool {
    SERVERS_OWN.iter().any(|own| name == *own) || name.to_string_lossy().starts_with("pgsql_tmp")
}

/// Copies everything that is not PostgreSQL's own: settings, access rules, certificates, logs, links, the agent's
/// files. Settings that the new version does not have become comments.
pub(super) fn copy(old: &Path, new: &Path, to: u32, program: &ProgramParameters) -> Result<(), PgError> {
    copy_except(old, new, &LostSettings::new(old, to, program), |name| name == PLAN_FILE)
}

/// Like [`copy`], for a replica that has the leader's files. Those of the agent describe the new data, and stay.
pub(super) fn copy_operators_files(old: &Path, new: &Path, program: &ProgramParameters) -> Result<(), PgError> {
    let is_agents = |name: &OsStr| name == CACHE_FILE || name.to_string_lossy().starts_with("pgherd.");
    copy_except(old, new, &LostSettings::new(old, version::of_data_dir(new).unwrap_or_default(), program), is_agents)
}

/// Creates the data directory of a standby from that of a stopped server, without the operator's files.
pub(super) fn copy_for_standby(primary: &Path, standby: &Path) -> Result<(), PgError> {
    fn copy_all(from: &Path, to: &Path, is_wanted: fn(&OsStr) -> bool) -> Result<(), PgError> {
        if !from.is_dir() {
            return fs::copy(from, to).map(drop).map_err(failed(to));
        }
        fs::DirBuilder::new().mode(0o700).create(to).map_err(failed(to))?;
        let mut names = names_in(from)?.into_iter().filter(|name| is_wanted(name));
        names.try_for_each(|name| copy_all(&from.join(&name), &to.join(&name), |_| true))
    }
    copy_all(primary, standby, is_servers_own)?;
    fs::write(standby.join("standby.signal"), "").map_err(failed(standby))
}

fn copy_except(
    old: &Path,
    new: &Path,
    lost: &LostSettings<'_>,
    is_left_out: impl Fn(&OsStr) -> bool,
) -> Result<(), PgError> {
    for name in names_in(old)?.iter().filter(|name| !is_servers_own(name) && !is_left_out(name)) {
        let has_only_parameters = name.to_string_lossy().starts_with("postgresql.");
        copy_entry(&old.join(name), &new.join(name), false, &|text| lost.commented(text, has_only_parameters))?;
    }
    Ok(())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> PgError + '_ {
    |source| PgError::Io { path: path.display().to_string(), source }
}

fn names_in(directory: &Path) -> Result<Vec<std::ffi::OsString>, PgError> {
    let names = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    names.map_err(failed(directory))
}

/// `may_link`: both may share the file. Directories such as `log` can be large, and their files still grow.
fn copy_entry(from: &Path, to: &Path, may_link: bool, convert: &dyn Fn(&str) -> String) -> Result<(), PgError> {
    let metadata = match fs::symlink_metadata(from) {
        // A log was rotated.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found.map_err(failed(from))?,
    };
    match fs::symlink_metadata(to).map(|present| present.is_dir()) {
        Ok(true) if !metadata.is_dir() => fs::remove_dir_all(to).map_err(failed(to))?,
        Ok(false) => fs::remove_file(to).map_err(failed(to))?,
        Ok(true) | Err(_) => {}
    }
    if metadata.is_dir() {
        fs::create_dir_all(to).map_err(failed(to))?;
        names_in(from)?.iter().try_for_each(|name| copy_entry(&from.join(name), &to.join(name), true, convert))?;
        // Nothing could be replaced or deleted in a directory that is write-protected.
        return fs::set_permissions(to, fs::Permissions::from_mode(metadata.permissions().mode() | 0o700))
            .map_err(failed(to));
    }
    let copied = if metadata.is_symlink() {
        fs::read_link(from).and_then(|target| symlink(target, to))
    } else if !metadata.is_file() {
        // Opening a socket fails, and opening a pipe blocks until another process writes to it.
        Ok(())
    } else if from.extension().is_some_and(|it| it == "conf")
        && let Ok(text) = fs::read_to_string(from)
    {
        fs::write(to, convert(&text)).and_then(|()| fs::set_permissions(to, metadata.permissions()))
    } else if may_link && fs::hard_link(from, to).is_ok() {
        Ok(())
    } else {
        fs::copy(from, to).map(drop)
    };
    copied.map_err(failed(from))
}

/// Finds the settings that the new version lacks. Its program decides; the table only if that does not answer.
struct LostSettings<'a> {
    to: u32,
    program: &'a ProgramParameters,
    /// The names in the table for the old and for the new version, in lower case.
    tables: [BTreeSet<String>; 2],
}

impl<'a> LostSettings<'a> {
    fn new(old: &Path, to: u32, program: &'a ProgramParameters) -> Self {
        let table = |major| parameters::known(major + NEWEST_MINOR).map(str::to_lowercase).collect();
        Self { to, program, tables: [version::of_data_dir(old).unwrap_or_default(), to].map(table) }
    }

    /// `has_only_parameters`: the file is known to be for the server. In others, only names in the table count.
    fn commented(&self, text: &str, has_only_parameters: bool) -> String {
        let is_lost = |line: &str| {
            let name = line.trim_start().split(['=', ' ', '\t', '\'', '#']).next().unwrap_or_default().to_lowercase();
            let [is_old, is_new] = self.tables.each_ref().map(|table| table.contains(&name));
            let is_parameter = is_old || (has_only_parameters && !name.is_empty() && !name.starts_with("include"));
            is_parameter && !self.program.has_blocking(&name).unwrap_or(is_new || !is_old)
        };
        let convert = |line: &str| match is_lost(line) {
            true => format!("# not in PostgreSQL {}: {line}\n", version::show(self.to)),
            false => format!("{line}\n"),
        };
        text.lines().map(convert).collect()
    }
}

/// Writes the settings of the running server, which are in the file `settings`, for a server on the data in `new`.
pub(super) fn write_settings(
    settings: &Path,
    (old, new): (&Path, &Path),
    to: u32,
    program: &ProgramParameters,
    file: &Path,
) -> Result<(), PgError> {
    let text = String::from_utf8_lossy(&fs::read(settings).map_err(failed(settings))?).into_owned();
    let directory = settings.parent().filter(|directory| *directory != old).unwrap_or(new);
    // The path of an included file begins in the directory of the file that includes it.
    let prefix = directory.display().to_string().replace('\\', "\\\\").replace('\'', "''");
    let with_directory = |line: &str| match line.strip_prefix("include '").filter(|path| !path.starts_with('/')) {
        Some(path) => format!("include '{prefix}/{path}\n"),
        None => format!("{line}\n"),
    };
    let text: String = LostSettings::new(old, to, program).commented(&text, true).lines().map(with_directory).collect();
    conf::write::replace(file, &text, 0o600).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The installed server plays the new version, and contradicts the table in both directions.
    #[test]
    fn the_new_program_decides_which_settings_are_lost() {
        let directory = crate::version_paths::installed("postgres").into_iter().next();
        let program = ProgramParameters::new(directory.expect("PostgreSQL is installed").1.join("postgres"));
        let tables = [["work_mem", "of_a_later_minor"], ["port", "of_a_later_minor"]];
        let lost =
            LostSettings { to: 180_000, program: &program, tables: tables.map(|it| it.map(str::to_owned).into()) };
        let kept = "work_mem = 8MB\nZero_Damaged_Pages off\ninclude_dir 'x'\n#none = 1\n\nan.extension = 1\n";
        assert_eq!(lost.commented(kept, true), kept);
        for (line, has_only_parameters, is_lost) in
            [("of_a_later_minor = 1", false, true), ("of_a_fork = 1", true, true), ("local all all peer", false, false)]
        {
            assert_eq!(lost.commented(line, has_only_parameters).starts_with('#'), is_lost, "{line}");
        }
    }

    #[test]
    fn settings_are_kept_except_those_that_the_new_version_lacks() {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| root.path().join(name));
        for directory in [old.join("conf.d"), old.join("base/1"), old.join("certs/own"), new.clone()] {
            fs::create_dir_all(directory).unwrap();
        }
        let files = [
            ("PG_VERSION", "15\n"),
            ("postgresql.base.conf", "work_mem = 8MB\nVacuum_Defer_Cleanup_Age=5\n"),
            ("conf.d/a.conf", "promote_trigger_file = 'x'\n"),
            ("pg_hba.conf", "local all all peer\n"),
            ("server.key", "secret"),
            ("certs/own/a.key", "key"),
            ("base/1/2", "rows"),
            ("postmaster.opts", "x"),
        ];
        files.iter().for_each(|(name, text)| fs::write(old.join(name), text).unwrap());
        symlink("certs/own/a.key", old.join("current.key")).unwrap();
        fs::write(new.join("current.key"), "of another member").unwrap();
        (0..2).for_each(|_| copy(&old, &new, 180_000, &ProgramParameters::new(root.path().join("none"))).unwrap());
        assert_eq!(fs::read_link(new.join("current.key")).unwrap(), Path::new("certs/own/a.key"));
        assert_eq!(fs::read_to_string(new.join("current.key")).unwrap(), "key");
        let read = |name: &str| fs::read_to_string(new.join(name)).unwrap_or_else(|_| "(none)".to_owned());
        assert_eq!(
            read("postgresql.base.conf"),
            "work_mem = 8MB\n# not in PostgreSQL 18: Vacuum_Defer_Cleanup_Age=5\n"
        );
        assert_eq!(read("conf.d/a.conf"), "# not in PostgreSQL 18: promote_trigger_file = 'x'\n");
        assert_eq!([read("pg_hba.conf"), read("server.key")], ["local all all peer\n", "secret"]);
        assert_eq!([read("base/1/2"), read("postmaster.opts"), read("PG_VERSION")], ["(none)"; 3]);
    }
}
