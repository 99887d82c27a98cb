//! Runs `initdb` and `pg_upgrade` for one pair of data directories.

use std::fs;
use std::path::{Path, PathBuf};

use tokio_util::sync::CancellationToken;

use crate::client::connection::PgSession;
use crate::installation::Installation;
use crate::processes::leftovers::marked;
use crate::processes::programs::{Program, ProgramOutput};
use crate::staging::isolated_server::KEPT_PARAMETERS;
use crate::{PgError, version};

use super::obstacles::report_files;
use super::{failed, programs};

/// The port in the name of the sockets of the servers that `pg_upgrade` starts.
const PORT: &str = "50432";

/// The first version that can flush a whole file system instead of each file.
const SYNCS_FILE_SYSTEMS: u32 = 170_000;

/// What a new, empty cluster must have in common with the old one.
const PROPERTIES: &str = "SELECT (SELECT rolname::text FROM pg_catalog.pg_roles WHERE oid = 10), \
     pg_catalog.pg_encoding_to_char(encoding)::text, datcollate::text, datctype::text \
     FROM pg_catalog.pg_database WHERE datname = 'template0'";

/// What the new cluster gets from the old one.
pub(super) struct ClusterProperties {
    /// The user that `initdb` has created.
    pub user: String,
    encoding: String,
    collate: String,
    ctype: String,
}

impl ClusterProperties {
    pub(super) async fn read(session: &PgSession) -> Result<Self, PgError> {
        let row = session.query_one(PROPERTIES, &[]).await.map_err(failed)?;
        let [user, encoding, collate, ctype] = [0, 1, 2, 3].map(|i| row.get::<_, String>(i));
        Ok(Self { user, encoding, collate, ctype })
    }
}

/// The upgrade of the data in one directory into another one.
pub(super) struct Conversion<'a> {
    pub installation: &'a Installation,
    /// The data of the old version. Their server must be stopped.
    pub old: PathBuf,
    /// The new data directory.
    pub new: PathBuf,
    /// The directory with the programs of the new version.
    pub programs: PathBuf,
    /// The new major version, such as 180000.
    pub to: u32,
    /// The directory for the sockets and the configuration of the servers.
    pub runtime_dir: PathBuf,
    /// The preloaded libraries that the new version does not have.
    pub missing_libraries: Vec<String>,
}

impl Conversion<'_> {
    /// Creates the new, empty cluster.
    pub(super) async fn create(&self, old: &ClusterProperties, cancel: &CancellationToken) -> Result<(), PgError> {
        let report = self.installation.control_report().await?;
        let has_checksums = report.get("Data page checksum version").is_some_and(|version| version != "0");
        let segment = report.wal_segment_size().unwrap_or(16 << 20) >> 20;
        let mut program = marked(Program::new(self.programs.join("initdb")), &self.old)
            .in_c_locale()
            .args(["--no-sync", "--auth=reject", "-U", &old.user, "-E", &old.encoding])
            .arg(format!("--lc-collate={}", old.collate))
            .arg(format!("--lc-ctype={}", old.ctype))
            .arg(format!("--wal-segsize={segment}"))
            .arg(format!("--pgdata={}", self.new.display()));
        if has_checksums {
            program = program.arg("--data-checksums");
        } else if self.to >= 180_000 {
            program = program.arg("--no-data-checksums");
        }
        program.run_ok(cancel).await.map(drop)
    }

    /// Runs `pg_upgrade` with these options. `user`: the one that `initdb` has created.
    pub(super) async fn run(
        &self,
        user: &str,
        options: &[&str],
        cancel: &CancellationToken,
    ) -> Result<ProgramOutput, PgError> {
        let _ = fs::remove_dir_all(self.new.join("pg_upgrade_output.d"));
        let postgres = self.installation.program_path("postgres");
        let old_programs = fs::canonicalize(&postgres).unwrap_or(postgres);
        let old_programs = old_programs.parent().unwrap_or(Path::new(""));
        let [old_programs, programs, old, new, sockets] =
            [old_programs, &self.programs, &self.old, &self.new, &self.runtime_dir].map(|it| it.display().to_string());
        let config = self.installation.config();
        let libraries = config.parameters.get("shared_preload_libraries").cloned().unwrap_or_default();
        let is_there = |name: &&str| !self.missing_libraries.iter().any(|missing| missing == name);
        let libraries: Vec<&str> = libraries.split(',').map(str::trim).filter(is_there).collect();
        let settings = self.server_settings()?;
        let preload = format!("shared_preload_libraries={}", libraries.join(","));
        let new_settings = format!("{settings} -c {}", plain(&preload)?);
        let jobs = std::thread::available_parallelism().map_or(1, usize::from).to_string();
        let sync: &[&str] = if self.to >= SYNCS_FILE_SYSTEMS { &["--sync-method=syncfs"] } else { &[] };
        marked(Program::new(self.programs.join("pg_upgrade")), &self.old)
            .in_c_locale()
            .in_directory(&self.runtime_dir)
            .env("PGOPTIONS", self.installation.unlimited_options())
            .args(["-b", &old_programs, "-B", &programs, "-d", &old, "-D", &new])
            .args(["-s", &sockets, "-U", user, "-p", PORT, "-P", PORT, "-j", &jobs])
            .args(["-o", &settings, "-O", &new_settings])
            .args(sync.iter().chain(options).copied())
            .run(cancel)
            .await
    }

    /// The settings of both servers that `pg_upgrade` starts.
    fn server_settings(&self) -> Result<String, PgError> {
        let config = self.installation.config();
        let file = |name: &str| self.runtime_dir.join(name).display().to_string();
        let files = [("config_file", "postgresql.conf"), ("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")];
        let files = files.map(|(parameter, name)| format!("{parameter}={}", file(name)));
        let kept = KEPT_PARAMETERS.into_iter().chain(["max_replication_slots"]);
        let kept = kept.filter_map(|name| Some(format!("{name}={}", config.parameters.get(name)?)));
        // Before version 17, the servers of `pg_upgrade` run subscriptions. A copy would take the cluster's changes.
        // It also lacks a certificate that is a link.
        let isolated = ["archive_mode=off", "ssl=off", "max_logical_replication_workers=0"].map(str::to_owned);
        let all = files.into_iter().chain(kept).chain(isolated);
        let all = all.map(|setting| Ok(format!("-c {}", plain(&setting)?))).collect::<Result<Vec<_>, PgError>>()?;
        Ok(all.join(" "))
    }

    /// The preloaded library without which the new server did not start. From now on it is left out.
    pub(super) fn find_missing_library(&mut self) -> Option<String> {
        let logs = programs::logs(&[&self.new, &self.runtime_dir], "pg_upgrade_server");
        let mut missing = logs.lines().filter_map(|line| {
            line.split_once("FATAL:")?.1.trim().strip_prefix("could not access file \"")?.split_once('"')
        });
        let (name, _) = missing.next_back()?;
        if self.missing_libraries.iter().any(|known| known == name) {
            return None;
        }
        self.missing_libraries.push(name.to_owned());
        Some(name.to_owned())
    }

    /// Why `pg_upgrade` has failed, in its own words.
    pub(super) fn failure(&self, ended: &ProgramOutput) -> String {
        let files = report_files(&[&self.new, &self.runtime_dir]);
        let listed: Vec<&str> = files.iter().flat_map(|(_, text)| text.lines()).map(str::trim).collect();
        let listed = if listed.is_empty() { String::new() } else { format!(" ({})", listed.join(", ")) };
        let statement = || {
            let logs = programs::logs(&[&self.new, &self.runtime_dir], "pg_upgrade_");
            failed_statement(&logs).or_else(|| failed_dump(&logs))
        };
        // `pg_upgrade` only points to the log of a server that does not start, which is deleted with the new cluster.
        let start = || {
            let logs = programs::logs(&[&self.new, &self.runtime_dir], "pg_upgrade_server");
            let why = logs.lines().rev().find_map(|line| line.split_once("FATAL:"))?.1.trim();
            Some(format!("{}; its server says: {why}", ended.detail()))
        };
        reason(&ended.stdout).or_else(statement).or_else(start).unwrap_or_else(|| ended.detail()) + &listed
    }
}

/// The sentences with which `pg_upgrade` explains its failure. `None`: there are none.
fn reason(output: &str) -> Option<String> {
    let is_first = |line: &&str| line.starts_with("Your installation") || line.starts_with("The source cluster");
    let explained = output.lines().skip_while(|line| !is_first(line));
    let lines: Vec<&str> = explained.take_while(|line| !line.is_empty() && !line.starts_with("Failure")).collect();
    (!lines.is_empty()).then(|| lines.join(" "))
}

/// The statement of the old schema that the new version has refused, with its words and the database. `logs`: those of
/// `pg_restore`, and of `psql` for the roles.
fn failed_statement(logs: &str) -> Option<String> {
    /// The length of the statement in the message, in characters.
    const SHOWN: usize = 300;
    let lines: Vec<&str> = logs.lines().collect();
    // The first one that fails stops the server, so that those of other databases fail with FATAL.
    let is_error =
        |line: &&str| ["pg_restore: error: ", "psql:"].iter().any(|it| line.starts_with(it)) && line.contains("ERROR:");
    let (before, after) = lines.split_at(lines.iter().position(is_error)?);
    let why = after[0].split_once("ERROR:").map_or(after[0], |(_, why)| why).trim();
    let last = |prefix: &str| before.iter().rev().find_map(|line| line.strip_prefix(prefix));
    if after[0].starts_with("psql:") {
        // It prints each statement before it runs it.
        return Some(format!("{why}, in: {}", before.last()?.chars().take(SHOWN).collect::<String>()));
    }
    let database =
        last("pg_restore: creating DATABASE \"").or_else(|| last("pg_restore: connecting to new database \""));
    let database = database.map(|name| format!("database {}: ", name.trim_end_matches('"'))).unwrap_or_default();
    Some(format!("{database}{}: {why}", last("pg_restore: creating ").unwrap_or("its schema")))
}

/// The error with which `pg_dump` has failed to read the old schema.
fn failed_dump(logs: &str) -> Option<String> {
    let why = logs.lines().find_map(|line| line.strip_prefix("pg_dump: error: ")?.split_once("ERROR:"))?.1.trim();
    let step = match why.contains("no equivalent in encoding") {
        true => "; find the database with `\\drds` in psql, and run ALTER DATABASE … RESET client_encoding",
        false => "",
    };
    Some(format!("pg_dump cannot read a schema: {why}{step}"))
}

/// Checks that a shell takes the text as one word. `pg_upgrade` passes settings through two shells.
fn plain(setting: &str) -> Result<&str, PgError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_./@%+=:,-".contains(c);
    if setting.chars().all(is_plain) {
        return Ok(setting);
    }
    let why = format!("pg_upgrade cannot be run with {setting:?}: use only letters, digits and _./@%+=:,-");
    Err(PgError::Refused(why))
}

/// The error for a library that the new version does not have.
pub(super) fn missing_library(name: &str, to: u32) -> String {
    format!("shared_preload_libraries: {name} is not installed for PostgreSQL {}", version::show(to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_of_a_failure_is_one_line() {
        let output = "Checking data type usage      failed\n\nYour installation contains the \"aclitem\" data type in \
                      user tables.\nYou can drop the columns.\n\nA list is in the file:\n    /x.txt\n\nFailure, exiting\n";
        let wanted = "Your installation contains the \"aclitem\" data type in user tables. You can drop the columns.";
        assert_eq!(reason(output).as_deref(), Some(wanted));
        assert_eq!(reason("Checking versions ok\nsomething else\n"), None);
    }

    #[test]
    fn the_statement_that_failed_first_is_named() {
        let logs = "pg_restore: creating DATABASE \"a\"\npg_restore: error: reconnection failed: FATAL:  terminating\n\
                    pg_restore: creating DATABASE \"b\"\npg_restore: creating TABLE \"public.t\"\n\
                    pg_restore: error: could not execute query: ERROR:  no such type\n";
        assert_eq!(failed_statement(logs).unwrap(), "database b: TABLE \"public.t\": no such type");
        let logs = "pg_dump: error: FATAL:  terminating\npg_dump: error: query failed: ERROR:  out of memory\n";
        assert_eq!(failed_dump(logs).unwrap(), "pg_dump cannot read a schema: out of memory");
    }

    #[test]
    fn settings_never_reach_a_shell_as_code() {
        assert!(plain("config_file=/var/lib/postgresql/15/main.pgbackrest/beside/postgresql.conf").is_ok());
        for text in ["hba_file=/my data", "a=$(x)", "a='b'", "a=`x`", "a=b;c", "a=\"", "a=b\\"] {
            assert!(plain(text).unwrap_err().to_string().contains("use only letters"), "{text}");
        }
    }

    #[test]
    fn the_plans_of_releases_open_whole() {
        pgherd_testing::released::assert_opens_as::<super::super::UpgradePlan>(super::super::PLAN_FILE);
    }
}
