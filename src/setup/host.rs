//! What is known of this host before anything is set up: its name, address, free ports and PostgreSQL's programs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};

use crate::agent::cli::HostArgs;
use crate::agent::generate::this_host;
use crate::agent::host_probe::server_version;
use crate::config::new_member::HostSettings;
use crate::io::failure::Failure;
use crate::postgres::installation;

use super::places::Places;

/// The user that runs PostgreSQL, etcd and the agent as services.
pub(super) const SERVICE_USER: &str = "postgres";

/// `server_version_num` of a major version: 150018 is 15.18.
pub(super) const MAJOR: u32 = 10_000;

/// How many ports after the default one are tried for a cluster below one directory.
const PORTS: u16 = 100;

/// The name, address and ports of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) api_port: u16,
    /// etcd's port for clients. Its servers reach each other at the next one.
    pub(super) etcd_port: u16,
    pub(super) kind: HostKind,
}

/// What runs on a host. The ports of the other programs are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostKind {
    /// A member and an etcd server.
    Both,
    /// Only a member: the DCS is an external one.
    Member,
    /// Only an etcd server.
    Witness,
}

/// PostgreSQL's programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Programs {
    pub(super) major: u32,
    /// `None`: the agent finds them.
    pub(super) bin_dir: Option<PathBuf>,
}

impl Host {
    /// Chooses what the options leave open. `address`: that of the connection to the cluster, if there is one.
    pub(super) fn choose(args: &HostArgs, address: Option<IpAddr>, kind: HostKind) -> Result<Self, Failure> {
        let found = this_host();
        let local: IpAddr = Ipv4Addr::LOCALHOST.into();
        let is_dir = args.dir.is_some();
        let address = match (args.address, address) {
            (Some(address), _) | (None, Some(address)) => address,
            (None, None) if is_dir => local,
            (None, None) => found.address.parse().map_err(|_| {
                Failure::new("the address of this host is unknown; name one that the others reach with --address")
            })?,
        };
        if address.is_loopback() && !is_dir {
            return Err(Failure::new(format!(
                "{address} is only valid on this host; name an address that the others reach with --address"
            )));
        }
        TcpListener::bind((address, 0)).map_err(|error| {
            Failure::new(format!("{address} is no address of this host; choose another one with --address"))
                .because(error)
        })?;
        let name = args.name.clone().unwrap_or_else(|| short(&found.name));
        check_name("name", &name).map_err(|error| match args.name {
            Some(_) => error,
            None => Failure::new("the name of this host cannot be used; choose one with --name").because(error),
        })?;
        let port = |given: Option<u16>, default: u16, option: &str, count: u16| match given {
            None if is_dir => free_port(address, default, count),
            given => {
                let port = given.unwrap_or(default);
                let taken = (port..port.saturating_add(count)).find(|port| !is_free(address, *port));
                taken.map_or(Ok(port), |taken| {
                    Err(Failure::new(format!(
                        "another program uses port {taken} of this host; choose another one with {option}{}",
                        unused_service(default)
                    )))
                })
            }
        };
        let is_witness = kind == HostKind::Witness;
        Ok(Self {
            port: if is_witness { 0 } else { port(args.port, 5432, "--port", 1)? },
            api_port: if is_witness { 0 } else { port(args.api_port, 8008, "--api-port", 1)? },
            etcd_port: if kind == HostKind::Member { 0 } else { port(args.etcd_port, 2379, "--etcd-port", 2)? },
            name,
            address,
            kind,
        })
    }

    /// The ports in the order of the options.
    pub(super) fn ports(&self) -> Vec<u16> {
        let (member, etcd) = ([self.port, self.api_port], [self.etcd_port, self.etcd_port + 1]);
        match self.kind {
            HostKind::Both => [member, etcd].concat(),
            HostKind::Member => member.into(),
            HostKind::Witness => etcd.into(),
        }
    }

    /// The settings of the member on this host.
    pub(super) fn member(&self, places: &Places, data_dir: &Path, programs: &Programs) -> HostSettings {
        let listen: IpAddr = match self.address {
            // A cluster on one machine is not open to others.
            address if address.is_loopback() => address,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        HostSettings {
            name: self.name.clone(),
            address: self.address.to_string(),
            listen: listen.to_string(),
            port: self.port,
            api_port: self.api_port,
            data_dir: data_dir.display().to_string(),
            bin_dir: programs.bin_dir.as_ref().map(|dir| dir.display().to_string()),
            socket_dir: places.sockets(),
            pgpass: places.pgpass().map(|path| path.display().to_string()),
        }
    }
}

/// How to stop the server that Debian's package starts by itself at this port.
fn unused_service(port: u16) -> String {
    let running = std::fs::read_dir("/run/postgresql").into_iter().flatten().flatten();
    let names = running.filter_map(|file| file.file_name().into_string().ok());
    let version = names.filter_map(|name| name.strip_suffix("-main.pid").map(str::to_owned)).next();
    match (port, version) {
        (5432, Some(version)) => format!(
            ". If nobody uses the server that Debian's package has created: pg_ctlcluster {version} main stop, and write \
             `manual` to /etc/postgresql/{version}/main/start.conf"
        ),
        (2379, _) if Path::new("/etc/default/etcd").exists() => {
            ". If nobody uses the etcd that Debian's package has started: systemctl disable --now etcd".to_owned()
        }
        _ => String::new(),
    }
}

/// The host name without its domain.
fn short(name: &str) -> String {
    name.split('.').next().unwrap_or_default().to_owned()
}

/// Names become file names, names of services and of replication slots.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Failure> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
        && name.len() <= 63;
    if is_valid {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{name:?} cannot be the {what}: use up to 63 letters, digits, `.`, `-` and `_`, and begin with a letter or digit"
    )))
}

fn is_free(address: IpAddr, port: u16) -> bool {
    TcpListener::bind((address, port)).is_ok()
}

/// The first of `count` free ports in a row.
fn free_port(address: IpAddr, default: u16, count: u16) -> Result<u16, Failure> {
    let mut candidates = (default..default + PORTS).step_by(count.into());
    let found = candidates.find(|first| (*first..first + count).all(|port| is_free(address, port)));
    found.ok_or_else(|| Failure::new(format!("all ports of {address} from {default} on are in use")))
}

impl Programs {
    /// Finds the programs of this major version; `None`: those that the agent would use.
    pub(super) fn find(major: Option<u32>) -> Result<Self, Failure> {
        let missing = |wanted: String| {
            let package = major.map_or_else(|| "postgresql".to_owned(), |major| format!("postgresql-{major}"));
            Failure::new(format!("{wanted}; on Debian and Ubuntu: apt install {package}"))
        };
        let usual = server_version("postgres", None).ok().map(|found| found / MAJOR);
        let Some(major) = major else {
            let major = usual.ok_or_else(|| missing("PostgreSQL is not installed".to_owned()))?;
            return Ok(Self { major, bin_dir: None });
        };
        if usual == Some(major) {
            return Ok(Self { major, bin_dir: None });
        }
        let dir = installation::server_programs(major * MAJOR).filter(|dir| {
            let found = server_version("postgres", dir.to_str());
            found.is_ok_and(|found| found / MAJOR == major)
        });
        let has = usual.map_or_else(|| "none".to_owned(), |found| found.to_string());
        let dir =
            dir.ok_or_else(|| missing(format!("the cluster needs PostgreSQL {major}, and this host has {has}")))?;
        Ok(Self { major, bin_dir: Some(dir) })
    }
}

/// Services need root, and a cluster below one directory an ordinary user, because PostgreSQL refuses to run as root.
/// Returns the user of the services.
pub(super) fn user(places: &Places) -> Result<Option<User>, Failure> {
    match (&places.dir, geteuid().is_root()) {
        (Some(_), false) => Ok(None),
        (Some(dir), true) => Err(Failure::new(format!(
            "PostgreSQL must not run as root; run the same command as another user, to whom {} belongs",
            dir.display()
        ))),
        (None, true) if !Path::new("/run/systemd/system").exists() => Err(Failure::new(
            "systemd does not run here, so there can be no services; use --dir DIR, with which the command itself runs the \
             member",
        )),
        (None, true) => match User::from_name(SERVICE_USER) {
            Ok(Some(user)) => Ok(Some(user)),
            Ok(None) | Err(_) => Err(Failure::new(format!(
                "there is no user {SERVICE_USER}; install PostgreSQL, on Debian and Ubuntu: apt install postgresql"
            ))),
        },
        (None, false) => {
            Err(Failure::new("only root can set up services; use sudo, or --dir DIR for a cluster of your own"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_everywhere() {
        for name in ["node1", "node-1", "NODE_1", "1a", "a.b"] {
            assert!(check_name("name", name).is_ok(), "{name}");
        }
        for name in ["", "-a", ".a", "a/b", "a b", "ä", "a\n", &"a".repeat(64)] {
            assert!(check_name("name", name).is_err(), "{name}");
        }
        assert_eq!(short("node-1.example.com"), "node-1");
    }

    #[test]
    fn a_taken_port_is_replaced_only_below_a_directory() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let args = HostArgs { name: Some("a".to_owned()), dir: Some("/d".into()), ..HostArgs::default() };
        let chosen = Host::choose(&args, None, HostKind::Both).unwrap();
        assert_eq!(chosen.address, IpAddr::from([127, 0, 0, 1]));
        let error =
            Host::choose(&HostArgs { api_port: Some(port), ..args }, None, HostKind::Both).unwrap_err().to_string();
        assert!(error.contains(&port.to_string()) && error.contains("--api-port"), "{error}");
        assert_ne!(free_port([127, 0, 0, 1].into(), port, 1).unwrap(), port);
    }
}
