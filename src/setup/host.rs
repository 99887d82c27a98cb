//! What is known of this host before anything is set up: its name, address, free ports and PostgreSQL's programs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};

use pgherd_agent::commands::cli::HostArgs;
use pgherd_agent::commands::generate::this_host;
use pgherd_agent::commands::host_probe::server_version;
use pgherd_cluster::printable;
use pgherd_config::LocalConfig;
use pgherd_config::address::split_host_port;
use pgherd_config::backup::shell_quote;
use pgherd_config::new_member::{HostSettings, NAME_RULE, is_name};
use pgherd_etcd::settings::EtcdSettings;
use pgherd_io::distribution::Software;
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::interfaces::{self, is_own};
use pgherd_postgres::installation;

use super::files::Writer;
use super::places::{Places, SERVICE_USER};
use super::{output, written};

/// `server_version_num` of a major version: 150018 is 15.18.
pub(super) const MAJOR: u32 = 10_000;

/// The port of PostgreSQL unless an option names another.
pub(super) const USUAL_PORT: u16 = 5432;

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
    /// The group of its member, if that is set up.
    pub(super) group: Option<u32>,
}

/// What runs on a host. The ports of the other programs are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostKind {
    /// A member and an etcd server.
    Both,
    /// Only a member: the DCS is an external one.
    Member,
    /// Only an etcd server.
    Arbiter,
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
    /// `freed`: the port of a server that will be stopped.
    pub(super) fn choose(
        args: &HostArgs,
        address: Option<IpAddr>,
        kind: HostKind,
        freed: Option<u16>,
    ) -> Result<Self, Failure> {
        let is_dir = args.dir.is_some();
        let address = args.address.or(address).map_or_else(|| usual_address(is_dir), Ok)?;
        check_address(address, is_dir)?;
        let name = args.name.clone().unwrap_or_else(usual_name);
        check_name("name", &name).map_err(|error| match args.name {
            Some(_) => error,
            None => Failure::new("the name of this host cannot be used; choose one with --name").because(error),
        })?;
        // A member with an external DCS gets an arbiter beside it, and an arbiter that returns has its own settings.
        let stopped = if kind == HostKind::Arbiter { BTreeMap::new() } else { configured_ports(args)? };
        let user = |at: IpAddr, port: u16| match stopped.get(&port) {
            _ if Some(port) != freed && !is_free(at, port) => Some("another program".to_owned()),
            cluster => cluster.map(|cluster| format!("the stopped member of {cluster}")),
        };
        let port = |at: IpAddr, given: Option<u16>, default: u16, option: &str, count: u16| match given {
            None if is_dir => free_port(at, default, count, &stopped),
            given => {
                let port = given.unwrap_or(default);
                let taken = (port..port.saturating_add(count)).find_map(|it| Some((it, user(at, it)?)));
                taken.map_or(Ok(port), |(taken, user)| {
                    Err(Failure::new(format!(
                        "{user} uses port {taken} of this host; choose another one with {option}"
                    )))
                })
            }
        };
        let all = listen_address(address);
        let is_arbiter = kind == HostKind::Arbiter;
        let host = Self {
            port: if is_arbiter { 0 } else { port(all, args.port, USUAL_PORT, "--port", 1)? },
            api_port: if is_arbiter { 0 } else { port(all, args.api_port, 8008, "--api-port", 1)? },
            etcd_port: if kind == HostKind::Member {
                0
            } else {
                port(address, args.etcd_port, 2379, "--etcd-port", 2)?
            },
            name,
            address,
            kind,
            group: None,
        };
        host.check_ports().map(|()| host)
    }

    /// Gives the present ports for etcd up, and takes the next free ones.
    pub(super) fn take_next_etcd_ports(&mut self) -> Result<(), Failure> {
        let first = self.etcd_port.checked_add(2).filter(|first| *first < u16::MAX - PORTS - 2);
        let first = first.ok_or_else(|| Failure::new("no ports for etcd are left; name one with --etcd-port"))?;
        self.etcd_port = free_port(self.address, first, 2, &BTreeMap::new())?;
        Ok(())
    }

    /// Refuses ports that are free, and that the programs could not open all the same.
    fn check_ports(&self) -> Result<(), Failure> {
        let ports = self.ports();
        let privileged = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").ok();
        let first = privileged.and_then(|text| text.trim().parse().ok()).unwrap_or(1024).max(1);
        let problem = |(index, port): (usize, &u16)| match port {
            _ if *port < first => Some(format!("the programs do not run as root, so they cannot use port {port}")),
            _ if ports[..index].contains(port) => Some(format!("two programs would use port {port}")),
            _ => None,
        };
        let Some(problem) = ports.iter().enumerate().find_map(problem) else { return Ok(()) };
        let text =
            format!("{problem}; change --port, --api-port or --etcd-port, after which etcd uses the next port, too");
        Err(Failure::new(text).of_kind(FailureKind::Usage))
    }

    /// The host as an earlier call has set it up. `None`: an operator has replaced its address by a name.
    pub(super) fn configured(local: &LocalConfig, places: &Places) -> Option<Self> {
        let (address, api_port) = split_host_port(&local.restapi.connect_address, 8008)?;
        let (_, port) =
            split_host_port(local.document.get("postgresql")?.get("connect_address")?.as_str()?, USUAL_PORT)?;
        let etcd = EtcdSettings::read(&places.etcd()).ok();
        Some(Self {
            name: local.name.to_string(),
            address: address.trim_matches(['[', ']']).parse().ok()?,
            port,
            api_port,
            kind: if etcd.is_some() { HostKind::Both } else { HostKind::Member },
            group: local.citus.as_ref().map(|citus| citus.group),
            etcd_port: etcd.map_or(0, |etcd| etcd.client_port),
        })
    }

    /// Chooses the ports of an etcd server for a host that has this member.
    pub(super) fn beside(args: &HostArgs, local: &LocalConfig, places: &Places) -> Result<Self, Failure> {
        Self::check_repeated(args, local, places)?;
        let address = Self::configured(local, places).map(|host| host.address);
        Self::choose(&HostArgs { name: Some(local.name.to_string()), ..args.clone() }, address, HostKind::Arbiter, None)
    }

    /// Refuses options that differ from the configuration of an earlier call, because they would have no effect.
    pub(super) fn check_repeated(args: &HostArgs, local: &LocalConfig, places: &Places) -> Result<(), Failure> {
        let Some(host) = Self::configured(local, places) else { return Ok(()) };
        let is_other_dir = |dir: &PathBuf| std::path::absolute(dir).is_ok_and(|dir| dir != data_dir(local));
        let options = [
            ("--name", args.name.as_ref().is_some_and(|name| *name != host.name)),
            ("--site", args.site.is_some() && args.site != local.site),
            ("--port", args.port.is_some_and(|port| port != host.port)),
            ("--api-port", args.api_port.is_some_and(|port| port != host.api_port)),
            ("--etcd-port", host.kind == HostKind::Both && args.etcd_port.is_some_and(|port| port != host.etcd_port)),
            ("--data-dir", args.data_dir.as_ref().is_some_and(is_other_dir)),
        ];
        let Some((option, _)) = options.into_iter().find(|(_, differs)| *differs) else { return Ok(()) };
        let file = if option == "--etcd-port" { places.etcd() } else { places.member(&local.scope) };
        let text =
            format!("this host is set up with another {option}; leave the option out, or edit {}", file.display());
        Err(Failure::new(text).of_kind(FailureKind::Usage))
    }

    /// The ports in the order of the options.
    pub(super) fn ports(&self) -> Vec<u16> {
        let (member, etcd) = ([self.port, self.api_port], [self.etcd_port, self.etcd_port.wrapping_add(1)]);
        match self.kind {
            HostKind::Both => [member, etcd].concat(),
            HostKind::Member => member.into(),
            HostKind::Arbiter => etcd.into(),
        }
    }

    /// The settings of the member on this host.
    pub(super) fn member(
        &self,
        args: &HostArgs,
        places: &Places,
        data_dir: &Path,
        programs: &Programs,
    ) -> HostSettings {
        HostSettings {
            name: self.name.clone(),
            site: args.site.clone(),
            address: self.address.to_string(),
            listen: listen_address(self.address).to_string(),
            port: self.port,
            api_port: self.api_port,
            data_dir: data_dir.display().to_string(),
            bin_dir: programs.bin_dir.as_ref().map(|dir| dir.display().to_string()),
            socket_dir: places.sockets(),
            pgpass: places.pgpass().map(|path| path.display().to_string()),
        }
    }
}

/// The address of this host unless an option names one. `is_dir`: the cluster is on this machine.
pub(super) fn usual_address(is_dir: bool) -> Result<IpAddr, Failure> {
    if is_dir {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    this_host().address.parse().map_err(|_| {
        let own = String::from_iter(interfaces::addresses().iter().map(|it| format!("\n  --address {it}")));
        Failure::new(format!("the address of this host is unknown; name one that the others reach with --address{own}"))
            .of_kind(FailureKind::Usage)
    })
}

/// The name of this host's member unless an option names one.
pub(super) fn usual_name() -> String {
    short(&this_host().name)
}

/// Checks that the other hosts can reach this one at this address. `is_dir`: they may be on this machine.
pub(super) fn check_address(address: IpAddr, is_dir: bool) -> Result<(), Failure> {
    if address.is_loopback() && !is_dir {
        return Err(Failure::new(format!(
            "{address} is only valid on this host; name an address that the others reach with --address"
        )));
    }
    let foreign = || Failure::new(format!("{address} is no address of this host; choose another one with --address"));
    // 0.0.0.0 can be bound, and with `ip_nonlocal_bind` every address.
    if !is_own(address) {
        return Err(foreign());
    }
    TcpListener::bind((address, 0)).map(drop).map_err(|error| foreign().because(error))
}

/// Where PostgreSQL and the REST API listen. A cluster on one machine is not open to others.
pub(super) fn listen_address(address: IpAddr) -> IpAddr {
    match address {
        address if address.is_loopback() => address,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// The data directory in a member's configuration.
pub(super) fn data_dir(local: &LocalConfig) -> &Path {
    Path::new(local.document.get("postgresql").and_then(|it| it.get("data_dir")?.as_str()).unwrap_or_default())
}

/// The error for a directory that has other files than those of a server.
pub(super) fn occupied(directory: &Path) -> Failure {
    let names = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let names = Vec::from_iter(names.take(3).map(|entry| entry.file_name().display().to_string())).join(", ");
    Failure::new(format!(
        "{} is neither empty nor a data directory: it has {}. Choose another one, such as --data-dir {}",
        directory.display(),
        printable::line(&names),
        shell_quote(&directory.join("data").to_string_lossy())
    ))
}

/// Checks that the user of the services can create a data directory, or use the empty one that is there.
pub(super) fn check_writable(data_dir: &Path, writer: &Writer) -> Result<(), Failure> {
    let existing = data_dir.ancestors().find(|path| path.exists()).unwrap_or(data_dir);
    let tested = output(writer.command(Path::new("test")).arg("-w").arg(existing).args(["-a", "-d"]).arg(existing), "");
    tested.map(drop).map_err(|_| {
        let user = writer.user.as_ref().map_or("$USER", |user| &user.name);
        let own = shell_quote(&data_dir.to_string_lossy());
        Failure::new(format!(
            "the user of PostgreSQL cannot write to {}. Run `install -d -o {user} {own}`, and add --data-dir {own}/data; \
             or choose a place that this user reaches",
            existing.display()
        ))
    })
}

/// The host name without its domain.
fn short(name: &str) -> String {
    name.split('.').next().unwrap_or_default().to_owned()
}

/// `what`: the thing that has this name.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Failure> {
    is_name(name).then_some(()).ok_or_else(|| Failure::new(format!("{name:?} cannot be the {what}: {NAME_RULE}")))
}

/// The ports in the files of this host's members, each with its cluster.
fn configured_ports(args: &HostArgs) -> Result<BTreeMap<u16, String>, Failure> {
    let (places, mut ports) = (Places::new(args.dir.as_deref())?, BTreeMap::new());
    for cluster in places.members() {
        let host = Host::configured(&written(&places, &cluster)?, &places);
        ports.extend(host.iter().flat_map(Host::ports).map(|port| (port, cluster.clone())));
    }
    Ok(ports)
}

fn is_free(address: IpAddr, port: u16) -> bool {
    TcpListener::bind((address, port)).is_ok()
}

/// The first of `count` free ports in a row.
fn free_port(address: IpAddr, default: u16, count: u16, stopped: &BTreeMap<u16, String>) -> Result<u16, Failure> {
    let mut candidates = (default..default + PORTS).step_by(count.into());
    let found = candidates
        .find(|first| (*first..first + count).all(|port| is_free(address, port) && !stopped.contains_key(&port)));
    found.ok_or_else(|| Failure::new(format!("all ports of {address} from {default} on are in use")))
}

impl Programs {
    /// Finds the programs of this major version; `None`: those that the agent would use.
    pub(super) fn find(major: Option<u32>) -> Result<Self, Failure> {
        let missing = |wanted: String| Failure::new(format!("{wanted}; {}", Software::Postgres(major).advice()));
        let usual = server_version("postgres", None).ok().map(|found| found / MAJOR);
        let major = major.or(usual).ok_or_else(|| missing("PostgreSQL is not installed".to_owned()))?;
        let dir = installation::server_programs(major * MAJOR).filter(|dir| {
            let found = server_version("postgres", dir.to_str());
            found.is_ok_and(|found| found / MAJOR == major)
        });
        if dir.is_none() && usual != Some(major) {
            let has = usual.map_or_else(|| "none".to_owned(), |found| found.to_string());
            return Err(missing(format!("the cluster needs PostgreSQL {major}, and this host has {has}")));
        }
        // The agent of a service does not have the `PATH` of this command.
        let is_found = usual == Some(major) && dir == installation::service_programs();
        Ok(Self { major, bin_dir: dir.filter(|_| !is_found) })
    }

    /// The path of one of them.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        let found = self.bin_dir.as_ref().map(|dir| dir.join(name)).or_else(|| installation::find_program(name));
        found.unwrap_or_else(|| name.into())
    }
}

/// Services need root, and a cluster below one directory an ordinary user, because PostgreSQL refuses to run as root.
/// Returns the user of the services.
pub(super) fn user(places: &Places) -> Result<Option<User>, Failure> {
    let user = match (&places.dir, geteuid().is_root()) {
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
                "there is no user {SERVICE_USER}, whom the package of PostgreSQL creates; {}",
                Software::Postgres(None).advice()
            ))),
        },
        (None, false) => {
            Err(Failure::new("only root can set up services; use sudo, or --dir DIR for a cluster of your own"))
        }
    };
    user.map_err(|failure| failure.of_kind(FailureKind::Usage))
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
        let chosen = Host::choose(&args, None, HostKind::Both, None).unwrap();
        assert_eq!(chosen.address, IpAddr::from([127, 0, 0, 1]));
        let error = Host::choose(&HostArgs { api_port: Some(port), ..args }, None, HostKind::Both, None)
            .unwrap_err()
            .to_string();
        assert!(error.contains(&port.to_string()) && error.contains("--api-port"), "{error}");
        let freed =
            HostArgs { port: Some(port), name: Some("a".to_owned()), dir: Some("/d".into()), ..HostArgs::default() };
        assert_eq!(Host::choose(&freed, None, HostKind::Both, Some(port)).unwrap().port, port);
        assert_ne!(free_port([127, 0, 0, 1].into(), port, 1, &BTreeMap::new()).unwrap(), port);
    }
}
