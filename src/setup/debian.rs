//! The servers that Debian's and Ubuntu's packages run. Their installation creates one at the usual port.

use std::path::{Path, PathBuf};
use std::process::Command;

use pgherd_io::failure::{Failure, FailureKind};

use super::files::Writer;
use super::{output, say};

/// Counts the objects that users have created in a server. PostgreSQL's own objects have lower OIDs.
const OBJECTS: &str = "SELECT (SELECT count(*) FROM pg_database WHERE datname !~ '^(postgres|template[01])$') \
    + (SELECT count(*) FROM pg_roles WHERE oid >= 16384) + (SELECT count(*) FROM pg_class WHERE oid >= 16384) \
    + (SELECT count(*) FROM pg_proc WHERE oid >= 16384) + (SELECT count(*) FROM pg_largeobject_metadata)";

/// A server that `pg_lsclusters` lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DebianServer {
    version: String,
    name: String,
    pub(super) port: u16,
    is_running: bool,
    data_dir: PathBuf,
}

impl DebianServer {
    /// All servers; none on another system.
    fn all() -> Vec<Self> {
        Self::read(&output(Command::new("pg_lsclusters").arg("--no-header"), "").unwrap_or_default())
    }

    fn read(list: &str) -> Vec<Self> {
        let server = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [version, name, port, status, _owner, data_dir, ..] => Some(Self {
                version: version.to_owned(),
                name: name.to_owned(),
                port: port.parse().ok()?,
                is_running: status.starts_with("online"),
                data_dir: data_dir.into(),
            }),
            _ => None,
        };
        list.lines().filter_map(server).collect()
    }

    /// The server with this data directory.
    pub(super) fn with_data(data_dir: &Path) -> Option<Self> {
        Self::all().into_iter().find(|server| server.data_dir.canonicalize().is_ok_and(|found| found == data_dir))
    }

    /// The server that runs at this port, which may be stopped because it is empty.
    ///
    /// # Errors
    ///
    /// It contains data, or that cannot be found out.
    pub(super) fn unused_at(port: u16, writer: &Writer) -> Result<Option<Self>, Failure> {
        let found = Self::all().into_iter().find(|server| server.is_running && server.port == port);
        // Only root may take the port from a service.
        let Some(server) = found.filter(|_| writer.user.is_some()) else { return Ok(None) };
        let mut psql = writer.command(Path::new("psql"));
        psql.env("PGOPTIONS", pgherd_postgres::client::limits::lifting_options(None));
        let count = output(psql.args(["--cluster", &server.title(), "-XAtwd", "postgres", "-c", OBJECTS]), "");
        if count.as_ref().is_ok_and(|count| count.trim() == "0") {
            return Ok(Some(server));
        }
        let failure = Failure::new(format!(
            "Debian's server {} uses port {port}, and {} data; choose another port with --port, or let a new cluster \
             take the server over with `pgherd init CLUSTER --data-dir {}`",
            server.title(),
            if count.is_ok() { "contains" } else { "may contain" },
            server.data_dir.display()
        ));
        Err(count.err().into_iter().fold(failure.of_kind(FailureKind::Usage), Failure::because))
    }

    /// Its name in Debian's commands: `15/main`.
    pub(super) fn title(&self) -> String {
        format!("{}/{}", self.version, self.name)
    }

    /// The directory of its configuration.
    pub(super) fn config_dir(&self) -> PathBuf {
        Path::new("/etc/postgresql").join(self.title())
    }

    /// Stops the server, also after a boot. `start`: `manual`, or `disabled` if no command may start it.
    pub(super) fn retire(&self, start: &str, writer: &Writer) -> Result<(), Failure> {
        if self.is_running {
            output(Command::new("pg_ctlcluster").args([&self.version, &self.name, "stop"]), "")?;
        }
        writer.replace_as_user(&self.config_dir().join("start.conf"), &format!("{start}\n"), "022")
    }

    /// Retires an empty server. Its data stay.
    pub(super) fn give_way(&self, writer: &Writer) -> Result<(), Failure> {
        let which = format!("Debian's empty server {} at port {}", self.title(), self.port);
        if writer.is_dry_run {
            say(&format!("would stop and disable {which}"));
            return Ok(());
        }
        self.retire("manual", writer)?;
        say(&format!("Stopped and disabled {which}"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_servers_is_read() {
        let list = "15 main 5432 online,recovery postgres /data/a /log/a\n9.6 old 5433 down postgres /data/b log/%Y\n?";
        let servers = DebianServer::read(list);
        let facts: Vec<_> = servers.iter().map(|it| (it.title(), it.port, it.is_running)).collect();
        assert_eq!(facts, [("15/main".to_owned(), 5432, true), ("9.6/old".to_owned(), 5433, false)]);
        assert_eq!(servers[1].data_dir, Path::new("/data/b"));
    }
}
