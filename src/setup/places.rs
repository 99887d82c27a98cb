//! Where `init` and `join` put their files: in the places of the packages, or below one directory.

use std::path::{Path, PathBuf};

use nix::unistd::User;

use pgherd_config::backup::shell_quote;
use pgherd_config::etcd_servers::{STATE_DIRECTORY, ServerList};
use pgherd_config::new_member::{ARBITER_SETTINGS, ETCD_SETTINGS};
use pgherd_io::failure::Failure;

use super::files::has_content;

/// The user that runs PostgreSQL, etcd and the agent as services.
pub(super) const SERVICE_USER: &str = "postgres";

/// Its home directory on Debian, and on RHEL and SUSE. The volume for data is usually mounted there.
const HOMES: [&str; 2] = ["/var/lib/postgresql", "/var/lib/pgsql"];

/// The places of one host's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Places {
    /// The directory of the configuration.
    pub(super) config: PathBuf,
    /// The directory of the files that the services write.
    pub(super) state: PathBuf,
    /// `None`: those of the packages, with services of systemd.
    pub(super) dir: Option<PathBuf>,
}

impl Places {
    /// `dir`: the option `--dir`.
    pub(super) fn new(dir: Option<&Path>) -> Result<Self, Failure> {
        let dir = dir.map(std::path::absolute).transpose();
        Ok(match dir.map_err(|error| Failure::new("--dir is no usable path").because(error))? {
            Some(dir) => Self { config: dir.clone(), state: dir.clone(), dir: Some(dir) },
            None => Self { config: "/etc/pgherd".into(), state: STATE_DIRECTORY.into(), dir: None },
        })
    }

    /// The command line that sets these files aside.
    pub(super) fn reset_command(&self) -> String {
        let dir = self.dir.as_ref().map(|dir| format!(" --dir {}", shell_quote(&dir.to_string_lossy())));
        format!("pgherd reset{}", dir.unwrap_or_default())
    }

    /// How a command of `pgherdctl` begins on this host.
    pub(super) fn ctl(&self, cluster: &str) -> String {
        let file = self.dir.as_ref().map(|_| format!(" -c {}", shell_quote(&self.member(cluster).to_string_lossy())));
        format!("pgherdctl{}", file.unwrap_or_default())
    }

    /// The configuration of the member.
    pub(super) fn member(&self, cluster: &str) -> PathBuf {
        self.config.join(format!("{cluster}.yml"))
    }

    /// The clusters for which `init` or `join` has set up a member on this host. The example of the packages has no
    /// directory for its passwords.
    pub(super) fn members(&self) -> Vec<String> {
        let files = std::fs::read_dir(&self.config).into_iter().flatten().flatten();
        let complete = files.filter(|file| has_content(&file.path()));
        let names = complete.filter_map(|file| file.file_name().to_str()?.strip_suffix(".yml").map(str::to_owned));
        names.filter(|name| self.config.join(Self::secrets(name)).is_dir()).collect()
    }

    /// The settings of this host's etcd server.
    pub(super) fn etcd(&self) -> PathBuf {
        self.config.join(ETCD_SETTINGS)
    }

    /// The configuration of `pgherdctl` on a host without PostgreSQL.
    pub(super) fn arbiter(&self) -> PathBuf {
        self.config.join(ARBITER_SETTINGS)
    }

    /// What the service of etcd knows of the cluster's servers and hosts.
    pub(super) fn server_list(&self) -> ServerList {
        ServerList::read(&std::fs::read_to_string(self.servers()).unwrap_or_default())
    }

    /// The directory of the certificates.
    pub(super) fn tls(&self) -> PathBuf {
        self.config.join("tls")
    }

    /// The certificate of the cluster's CA.
    pub(super) fn ca(&self) -> PathBuf {
        self.tls().join("ca.pem")
    }

    /// The directory of the passwords, relative to the configuration.
    pub(super) fn secrets(cluster: &str) -> PathBuf {
        Path::new("secrets").join(cluster)
    }

    /// etcd's data.
    pub(super) fn etcd_data(&self) -> PathBuf {
        self.state.join("etcd")
    }

    /// The list of the cluster's etcd servers.
    pub(super) fn servers(&self) -> PathBuf {
        self.state.join("servers")
    }

    /// The directory of `pgherd up`. As root, that writes nowhere else where the services can.
    pub(super) fn up(&self) -> PathBuf {
        self.dir.as_ref().map_or_else(|| "/var/lib/pgherd-up".into(), |dir| dir.join("up"))
    }

    /// PostgreSQL's data.
    pub(super) fn data(&self, cluster: &str, major: u32) -> PathBuf {
        match &self.dir {
            Some(dir) => dir.join("data"),
            None => {
                let home = User::from_name(SERVICE_USER).ok().flatten().map(|user| user.dir);
                let home = home.filter(|home| HOMES.iter().any(|usual| home == Path::new(usual)));
                home.unwrap_or_else(|| HOMES[0].into()).join(major.to_string()).join(cluster)
            }
        }
    }

    /// The directory of PostgreSQL's sockets; `None`: the usual one. The system limits the length of a socket's path.
    /// If it would be exceeded, there is no socket.
    pub(super) fn sockets(&self) -> Option<String> {
        const LONGEST: usize = 107 - "/.s.PGSQL.65535".len();
        let dir = self.dir.as_ref()?.display().to_string();
        Some(if dir.len() <= LONGEST { dir } else { String::new() })
    }

    /// The file with the passwords for PostgreSQL's programs; `None`: the usual one.
    pub(super) fn pgpass(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join("pgpass"))
    }

    /// The log of a program that runs in the foreground.
    pub(super) fn log(&self, program: &str) -> PathBuf {
        self.state.join(format!("{program}.log"))
    }
}
