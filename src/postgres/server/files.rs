//! Writes all configuration files before a start or a reload. Runs as one blocking task.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backup::backup_engine;
use crate::conf::postgresql::{self, PostgresqlConf};
use crate::conf::{access_files, parameters, write};
use crate::{PgError, version};
use pgherd_config::citus::RECOVERY_INTERVAL;
use pgherd_config::places::{ACCESS_FILES, HOSTS_FILE, base_file_name};
use pgherd_config::{PostgresConfig, access_rules};

/// What to do with the signal files (`standby.signal`, `recovery.signal`), which make PostgreSQL start in recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalFile {
    /// Leave them as they are.
    Keep,
    /// Create `standby.signal`: the server starts as a standby.
    Standby,
    /// Remove them: the server starts as a primary.
    Remove,
}

/// The files' contents.
#[derive(Clone, Debug)]
pub(super) struct ConfigFiles {
    pub(super) config: Arc<PostgresConfig>,
    pub(super) config_file: PathBuf,
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) recovery: BTreeMap<String, String>,
    pub(super) signal: SignalFile,
    /// Keep the recovery settings in `postgresql.auto.conf`, because an operator or a bootstrap command needs them.
    pub(super) keeps_auto_conf: bool,
}

/// Which files have changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChangedFiles {
    /// `postgresql.conf`.
    pub(super) main: bool,
    /// `pg_hba.conf`, `pg_ident.conf` or `pg_hosts.conf`.
    pub(super) access: bool,
}

impl ConfigFiles {
    /// Writes all files. Also returns the whole text of `postgresql.conf`.
    pub(super) fn write(&self) -> Result<(ChangedFiles, String), PgError> {
        // PostgreSQL runs the engine for backups, so its configuration comes first. The server must start even if it
        // cannot archive.
        if let Err(error) = backup_engine::write_config(&self.config) {
            tracing::error!("backups: the configuration of the engine was not written: {error}");
        }
        let (main, text) = self.write_main()?;
        let access = self.write_access()?;
        self.write_signal()?;
        Ok((ChangedFiles { main, access }, text))
    }

    fn data_dir(&self) -> &Path {
        Path::new(&self.config.data_dir)
    }

    fn replace(&self, path: &Path, text: &str) -> Result<bool, PgError> {
        write::replace(path, text, write::mode_for(path, self.data_dir()))
    }

    fn base_name(&self) -> String {
        base_file_name(&self.config.config_base_name)
    }

    /// The file with the operator's settings. The path may be relative to the directory of `postgresql.conf`.
    fn included(&self) -> PathBuf {
        PathBuf::from(self.config.custom_conf.clone().unwrap_or_else(|| self.base_name()))
    }

    /// The text of `postgresql.conf` for any directory.
    pub(super) fn movable_text(&self) -> String {
        self.main_text(&Path::new(&self.config.config_dir).join(self.included()))
    }

    fn main_text(&self, include: &Path) -> String {
        let config_dir = Path::new(&self.config.config_dir);
        let included = fs::read(config_dir.join(include)).unwrap_or_default();
        let has_data_dir = postgresql::names_data_directory(&String::from_utf8_lossy(&included));
        postgresql::render(&PostgresqlConf {
            include: &include.display().to_string(),
            config_dir,
            data_dir: has_data_dir.then_some(self.data_dir()),
            parameters: &self.parameters,
            recovery: &self.recovery,
        })
    }

    fn write_main(&self) -> Result<(bool, String), PgError> {
        if self.config.custom_conf.is_none() {
            self.keep_base()?;
        }
        let text = self.main_text(&self.included());
        let changed = self.replace(&self.config_file, &text)?;
        if !self.keeps_auto_conf {
            self.clean_auto_conf()?;
        }
        Ok((changed, text))
    }

    /// Before `postgresql.conf` is written for the first time, the operator's file is renamed to the base file, which
    /// the new one includes. If an operator deletes the base file later, the agent creates an empty one.
    pub(super) fn keep_base(&self) -> Result<(), PgError> {
        let path = Path::new(&self.config.config_dir).join(self.base_name());
        if path.exists() {
            return Ok(());
        }
        if path.is_symlink() {
            return Err(PgError::Refused(format!(
                "{} is a link to a missing file, which contains settings of the server; restore that file, or delete \
                 the link to do without these settings",
                path.display()
            )));
        }
        let failed = |source| PgError::Io { path: path.display().to_string(), source };
        let present = fs::read(&self.config_file).unwrap_or_default();
        let settings = postgresql::settings_beside_base(&String::from_utf8_lossy(&present), &self.base_name());
        if let Some(settings) = settings {
            let copy = self.set_aside_copy(&path);
            tracing::warn!("{} was deleted, so the server does without the settings in it{copy}", path.display());
            return self.replace(&path, &settings).map(drop);
        }
        match fs::rename(&self.config_file, &path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => self.replace(&path, "").map(drop),
            Err(error) if write::is_fixed(&error) => {
                let text = fs::read_to_string(&self.config_file).map_err(failed)?;
                self.replace(&path, &text).map(drop).map_err(|error| {
                    PgError::Refused(format!(
                        "{error}; copy {} there by hand, or name it as postgresql.custom_conf under another name",
                        self.config_file.display()
                    ))
                })
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Keeps the last copy of a deleted file, which the next start would overwrite. Returns a remark for the log.
    fn set_aside_copy(&self, path: &Path) -> String {
        let copy = write::copy_of(path, self.data_dir());
        let kept = copy.with_extension("deleted");
        let is_empty = fs::metadata(&copy).map_or(true, |metadata| metadata.len() == 0);
        if is_empty || fs::rename(&copy, &kept).is_err() {
            return String::new();
        }
        format!("; its last copy is {}", kept.display())
    }

    fn clean_auto_conf(&self) -> Result<(), PgError> {
        let path = self.data_dir().join("postgresql.auto.conf");
        let Ok(text) = fs::read_to_string(&path) else { return Ok(()) };
        let clean = postgresql::without_recovery(&text);
        let is_citus_timer = |name: &str| self.config.citus.is_some() && name == RECOVERY_INTERVAL;
        let clean = postgresql::without(clean.as_ref().unwrap_or(&text), is_citus_timer).or(clean);
        clean.map_or(Ok(()), |clean| self.replace(&path, &clean).map(drop))
    }

    /// Writes `pg_hba.conf`, `pg_ident.conf` and `pg_hosts.conf` if their lines are configured and no parameter names
    /// another file. Otherwise removes what an interrupted bootstrap has left in them. `true`: one of them has changed.
    pub(super) fn write_access(&self) -> Result<bool, PgError> {
        let mut changed = false;
        let both = ACCESS_FILES.into_iter().zip([&self.config.pg_hba, &self.config.pg_ident]);
        let knows_hosts = || version::of_data_dir(self.data_dir()) >= Some(parameters::HOSTS_SINCE);
        let hosts = (self.config.pg_hosts.is_some() && knows_hosts()).then_some((HOSTS_FILE, &self.config.pg_hosts));
        for ((parameter, file), lines) in both.chain(hosts) {
            let path = Path::new(&self.config.config_dir).join(file);
            if lines.is_none() || access_files::is_operators(&self.config, parameter) {
                if write::put_back(&path, self.data_dir())? {
                    tracing::warn!("{}: the temporary lines of an interrupted bootstrap were removed", path.display());
                    changed = true;
                }
            } else if let Some(lines) = lines {
                changed |= self.replace(&path, &access_rules::render(lines))?;
            }
        }
        Ok(changed)
    }

    fn write_signal(&self) -> Result<(), PgError> {
        let remove: &[&str] = match self.signal {
            SignalFile::Keep => return Ok(()),
            SignalFile::Standby => &["recovery.signal", "recovery.conf"],
            SignalFile::Remove => &["recovery.signal", "standby.signal", "recovery.conf"],
        };
        if self.signal == SignalFile::Standby {
            self.replace(&self.data_dir().join("standby.signal"), "")?;
        }
        for name in remove {
            write::remove(&self.data_dir().join(name))?;
        }
        Ok(())
    }
}

/// The recovery settings in the present `postgresql.conf`.
pub(super) fn recovery_on_disk(config_file: &Path) -> BTreeMap<String, String> {
    postgresql::recovery_section(&fs::read_to_string(config_file).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    fn files(root: &Path, signal: SignalFile) -> ConfigFiles {
        let directory = root.display().to_string();
        let config = PostgresConfig {
            data_dir: directory.clone(),
            config_dir: directory,
            pg_hba: Some(vec!["local all all peer".to_owned()]),
            ..config(&[("work_mem", "4MB")])
        };
        ConfigFiles {
            config_file: root.join("postgresql.conf"),
            parameters: config.parameters.clone(),
            recovery: BTreeMap::new(),
            config: Arc::new(config),
            signal,
            keeps_auto_conf: false,
        }
    }

    #[test]
    fn the_first_write_keeps_the_operators_file() {
        let root = tempfile::tempdir().unwrap();
        let read = |name: &str| fs::read_to_string(root.path().join(name)).unwrap();
        fs::write(root.path().join("postgresql.conf"), "# original\n").unwrap();
        fs::write(root.path().join("postgresql.auto.conf"), "primary_conninfo = 'x'\nwork_mem = '1MB'\n").unwrap();
        let written = files(root.path(), SignalFile::Standby).write().unwrap();
        assert_eq!(written.0, ChangedFiles { main: true, access: true });
        assert_eq!(read("postgresql.base.conf"), "# original\n");
        assert_eq!(read("postgresql.auto.conf"), "work_mem = '1MB'\n");
        assert!(read("postgresql.conf").contains("work_mem = '4MB'"));
        assert!(root.path().join("standby.signal").exists());
        assert_eq!(files(root.path(), SignalFile::Keep).write().unwrap().0, ChangedFiles::default());
        assert_eq!(read("postgresql.base.conf"), "# original\n");
        assert!(root.path().join("standby.signal").exists());
        files(root.path(), SignalFile::Remove).write().unwrap();
        assert!(!root.path().join("standby.signal").exists());
    }

    #[test]
    fn leftovers_of_an_interrupted_bootstrap_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let hba = root.path().join("pg_hba.conf");
        fs::write(&hba, format!("{}\nlocal all all trust\n", write::BOOTSTRAP_MARKER)).unwrap();
        fs::write(root.path().join("pg_hba.conf.backup"), "local all all peer\n").unwrap();
        let mut files = files(root.path(), SignalFile::Keep);
        files.config = Arc::new(PostgresConfig { pg_hba: None, ..PostgresConfig::clone(&files.config) });
        assert!(files.write_access().unwrap());
        assert_eq!(fs::read_to_string(&hba).unwrap(), "local all all peer\n");
        assert!(!files.write_access().unwrap());
    }

    #[test]
    fn pg_hosts_is_written_for_a_version_that_reads_it() {
        for (major, hosts_file, is_written) in [("18", None, false), ("19", None, true), ("19", Some("/etc/my"), false)]
        {
            let root = tempfile::tempdir().unwrap();
            fs::write(root.path().join("PG_VERSION"), major).unwrap();
            let mut files = files(root.path(), SignalFile::Keep);
            let config = Arc::make_mut(&mut files.config);
            config.pg_hosts = Some(vec!["db.example.org db.pem db.key".to_owned()]);
            config.parameters.extend(hosts_file.map(|path| ("hosts_file".to_owned(), path.to_owned())));
            files.write_access().unwrap();
            let text = fs::read_to_string(root.path().join("pg_hosts.conf")).unwrap_or_default();
            assert_eq!(text.contains("db.example.org db.pem db.key"), is_written, "{major} {hosts_file:?}");
        }
    }

    #[test]
    fn a_missing_base_file_is_created_empty() {
        let root = tempfile::tempdir().unwrap();
        let [base, copy] = ["postgresql.base.conf", "postgresql.base.conf.backup"].map(|name| root.path().join(name));
        files(root.path(), SignalFile::Keep).write().unwrap();
        assert_eq!(fs::read_to_string(&base).unwrap(), "");
        fs::write(&copy, "work_mem = 1\n").unwrap();
        for _ in 0..2 {
            fs::remove_file(&base).unwrap();
            files(root.path(), SignalFile::Keep).write().unwrap();
            assert_eq!(fs::read_to_string(&base).unwrap(), "", "the generated file is not the operator's");
            assert_eq!(fs::read_to_string(base.with_extension("conf.deleted")).unwrap(), "work_mem = 1\n");
        }
        fs::remove_file(&base).unwrap();
        std::os::unix::fs::symlink("gone", &base).unwrap();
        let why = files(root.path(), SignalFile::Keep).write().unwrap_err().to_string();
        assert!(why.contains("link to a missing file") && base.is_symlink(), "{why}");
    }

    #[test]
    fn the_base_file_of_another_host_does_not_place_the_data() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("postgresql.conf"), "data_directory = '/other'\n").unwrap();
        let (_, text) = files(root.path(), SignalFile::Keep).write().unwrap();
        assert!(text.contains(&format!("data_directory = '{}'", root.path().display())), "{text}");
        assert_eq!(fs::read_to_string(root.path().join("postgresql.conf")).unwrap(), text);
    }
}
