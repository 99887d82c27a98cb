//! `pgherd init --data-dir`: a server that has run without an agent becomes the first member.
//!
//! Everything in the server's directories is read and written as its user, who could otherwise lead root to any file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pgherd_config::new_member::{Inheritance, OWN_ROLES};
use pgherd_io::failure::Failure;
use pgherd_io::secret_file;
use pgherd_postgres::create::adoption::{self, OldSettings};
use pgherd_postgres::data::data_dir::is_recovery_configured;
use pgherd_postgres::version;

use super::debian::DebianServer;
use super::files::Writer;
use super::host::{MAJOR, Programs};
use super::{confirm, output, say};

/// The ending of the copies of files in the data directory that are replaced.
const KEPT: &str = "before-pgherd";

/// A server with its configuration.
pub(super) struct ExistingServer<'a> {
    writer: &'a Writer,
    data_dir: PathBuf,
    pub(super) programs: Programs,
    /// The options with which it has run.
    options: Vec<String>,
    debian: Option<DebianServer>,
    pub(super) port: u16,
    pub(super) is_running: bool,
    /// Without parameters and slots, which are read when it has stopped.
    inheritance: Inheritance,
}

impl<'a> ExistingServer<'a> {
    /// Reads the server in this directory, and changes nothing. `None`: the directory is empty or missing.
    pub(super) fn find(directory: &Path, writer: &'a Writer) -> Result<Option<Self>, Failure> {
        if !std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
            return Ok(None);
        }
        let refused = |why: &str| Failure::new(format!("{} {why}", directory.display()));
        let data_dir = directory.canonicalize().map_err(|error| refused("cannot be used").because(error))?;
        let major = version::of_data_dir(&data_dir).ok_or_else(|| super::host::occupied(directory))?;
        version::check(major).map_err(|error| refused("cannot be taken over").because(error))?;
        if data_dir.join("patroni.dynamic.json").exists() {
            return Err(refused("belongs to a member of Patroni or pgherd; see `pgherdctl migrate check`"));
        }
        if is_recovery_configured(&data_dir) {
            return Err(refused("belongs to a standby; run this command on its primary"));
        }
        let user = writer.user.as_ref().map_or_else(nix::unistd::geteuid, |user| user.uid);
        if !data_dir.metadata().is_ok_and(|found| found.uid() == user.as_raw()) {
            return Err(refused("belongs to another user than the one who would run the member"));
        }
        let (programs, debian) = (Programs::find(Some(major / MAJOR))?, DebianServer::with_data(&data_dir));
        let inheritance = Inheritance::default();
        let mut server =
            Self { writer, data_dir, programs, options: Vec::new(), debian, port: 0, is_running: false, inheritance };
        server.read_configuration()?;
        Ok(Some(server))
    }

    fn read_configuration(&mut self) -> Result<(), Failure> {
        let names_these_data = |server: &Self| {
            Ok::<_, Failure>(
                Path::new(&server.setting("data_directory")?).canonicalize().ok() == Some(server.data_dir.clone()),
            )
        };
        self.options = self.former_options();
        // A copy of a data directory has the options of the original.
        if !names_these_data(self).unwrap_or(false) {
            self.options = vec!["-D".to_owned(), self.data_dir.display().to_string()];
        }
        if !names_these_data(self)? {
            let file = self.data_dir.join("postgresql.conf");
            return Err(Failure::new(format!("{} names another data_directory; delete that line", file.display())));
        }
        self.port = self.setting("port")?.parse().map_err(|error| Failure::new("no valid port").because(error))?;
        self.is_running = self.pg_ctl(&["status"]).is_ok();
        self.inheritance.access_rules = self.entries("hba_file")?;
        self.inheritance.user_maps = self.entries("ident_file")?;
        Ok(())
    }

    /// The options of the last start, or of Debian's next one.
    fn former_options(&self) -> Vec<String> {
        let line = self.read(&self.data_dir.join("postmaster.opts")).unwrap_or_default();
        let mut options = quoted(&line);
        if let Some(debian) = &self.debian {
            options = vec!["-D".to_owned(), debian.config_dir().display().to_string()];
        } else if self.data_dir.join("postgresql.conf").exists() {
            // The directory of the last start may be a relative path.
            options.extend(["-D".to_owned(), self.data_dir.display().to_string()]);
        }
        // An interrupted call has replaced the file already.
        let kept = self.data_dir.join(format!("postgresql.conf.{KEPT}"));
        let is_elsewhere = self.debian.is_some() || options.iter().any(|option| option.contains("config_file="));
        if kept.exists() && !is_elsewhere {
            options.extend(["-c".to_owned(), format!("config_file={}", kept.display())]);
        }
        options
    }

    fn setting(&self, name: &str) -> Result<String, Failure> {
        let mut postgres = self.writer.command(&self.programs.path("postgres"));
        Ok(output(postgres.args(["-C", name]).args(&self.options), "")?.trim_end().to_owned())
    }

    fn pg_ctl(&self, args: &[&str]) -> Result<String, Failure> {
        output(self.writer.command(&self.programs.path("pg_ctl")).args(args).arg("-D").arg(&self.data_dir), "")
    }

    fn read(&self, path: &Path) -> Result<String, Failure> {
        output(self.writer.command(Path::new("cat")).arg("--").arg(path), "")
    }

    /// The entries of the file that this parameter names.
    fn entries(&self, parameter: &str) -> Result<Vec<String>, Failure> {
        let path = PathBuf::from(self.setting(parameter)?);
        let text = if path.exists() { self.read(&path)? } else { String::new() };
        adoption::entries(&text).map_err(|line| {
            Failure::new(format!(
                "{} refers to a file that other members would not have; replace this line by its content: {line}",
                path.display()
            ))
        })
    }

    /// Says what will change, and asks unless `is_confirmed`.
    pub(super) fn confirm(&self, is_confirmed: bool) -> Result<(), Failure> {
        say("The server in this directory becomes the first member. Its data, users, access");
        say("rules and settings stay. It gets the roles pgherd, pgherd_replicator and");
        say("pgherd_rewind, and a new certificate, and it listens for the other hosts.");
        let question = if self.is_running { "Restart it now?" } else { "Start it now?" };
        confirm(is_confirmed || self.writer.is_dry_run, question, "to take the server over with a restart")
    }

    /// Stops the server, creates the roles with the passwords in `secrets`, and moves its settings into the data
    /// directory, where replicas get them.
    pub(super) fn take_over(self, secrets: &Path) -> Result<Inheritance, Failure> {
        if self.writer.is_dry_run {
            say(&format!("would stop the server, and write {}", self.data_dir.join("postgresql.conf").display()));
            return Ok(self.inheritance);
        }
        let password = |(name, _): (&str, &str)| {
            let path = secrets.join(name);
            secret_file::read(&path).map(|it| it.text).map_err(|why| Failure::new(format!("{} {why}", path.display())))
        };
        let passwords = OWN_ROLES.into_iter().map(password).collect::<Result<Vec<String>, Failure>>()?;
        match &self.debian {
            Some(debian) => debian.retire("disabled", self.writer)?,
            None if self.is_running => drop(self.pg_ctl(&["stop", "--mode=fast", "--wait", "--timeout=3600"])?),
            None => {}
        }
        let settings = self.convert(&adoption::script([0, 1, 2].map(|i| (OWN_ROLES[i].1, passwords[i].as_str()))));
        let settings = settings.map_err(|error| {
            let start = self
                .debian
                .as_ref()
                .map(|it| format!(", after writing `auto` to start.conf in {}", it.config_dir().display()));
            let start = start.unwrap_or_default();
            Failure::new(format!("the server is stopped; repeat this command, or start it as before{start}"))
                .because(error)
        })?;
        match &self.debian {
            Some(debian) => say(&format!("Debian no longer starts its server {}: the agent does", debian.title())),
            None => say("If a service starts this server at boot, disable it: the agent does that now"),
        }
        if settings.effective.iter().any(|(name, value)| name == "synchronous_standby_names" && !value.is_empty()) {
            say("synchronous_standby_names was removed: commits wait for the members that join");
        }
        for (name, value) in settings.kept().filter(|(name, it)| it.contains('/') && names_file(name)) {
            say(&format!("Each further host needs what {name} names: {value}"));
        }
        Ok(Inheritance { parameters: settings.effective, slots: settings.slots, ..self.inheritance })
    }

    fn convert(&self, script: &str) -> Result<OldSettings, Failure> {
        for name in ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"] {
            let (path, copy) = (self.data_dir.join(name), self.data_dir.join(format!("{name}.{KEPT}")));
            if path.exists() && !copy.exists() {
                self.writer.replace_as_user(&copy, &self.read(&path)?, "077")?;
            }
        }
        let mut postgres = self.writer.command(&self.programs.path("postgres"));
        let printed = output(postgres.arg("--single").args(&self.options).arg("postgres"), script)?;
        let settings = OldSettings::read(&printed).ok_or_else(|| Failure::new("it has not told its settings"))?;
        self.writer.replace_as_user(&self.data_dir.join("postgresql.conf"), &settings.to_file(), "077")?;
        Ok(settings)
    }
}

/// Whether this parameter names a file or directory. Commands are left out, because they may contain passwords.
fn names_file(name: &str) -> bool {
    ["_file", "_dir", "_directory", "_path", "_keyfile"].iter().any(|end| name.ends_with(end))
}

/// The arguments in `postmaster.opts`, which follow the program in double quotes.
fn quoted(line: &str) -> Vec<String> {
    let arguments = line.trim_end().split_once(" \"").and_then(|(_, rest)| rest.strip_suffix('"'));
    arguments.into_iter().flat_map(|text| text.split("\" \"")).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_the_last_start_are_read() {
        assert_eq!(quoted("/bin/postgres \"-D\" \"/my data\" \"-p\" \"5\"\n"), ["-D", "/my data", "-p", "5"]);
        assert_eq!(quoted("/bin/postgres\n"), [""; 0]);
    }

    #[test]
    fn data_of_others_are_refused() {
        let writer = Writer { user: None, is_dry_run: false };
        for (files, expected) in [
            (&["notes"][..], "neither empty nor a data directory"),
            (&["PG_VERSION", "patroni.dynamic.json"], "pgherdctl migrate check"),
            (&["PG_VERSION", "standby.signal"], "on its primary"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            assert!(ExistingServer::find(dir.path(), &writer).unwrap().is_none());
            files.iter().for_each(|name| std::fs::write(dir.path().join(name), "15\n").unwrap());
            let error = ExistingServer::find(dir.path(), &writer).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
