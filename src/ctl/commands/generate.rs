//! `generate`: prints configuration files of other programs, made from the cluster's members or from a member's file.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::database::member_login::server_authority;
use crate::plan::targets;
use crate::{Context, CtlError, Exit, settings};
use pgherd_answers::documents::GeneratedFile;
use pgherd_answers::render::pgherdctl;
use pgherd_answers::render::services::cloud_init::{self, MachineFile};
use pgherd_answers::render::services::{haproxy, keepalived, kubernetes, pgbouncer, prometheus, systemd, vip_manager};
use pgherd_answers::view::{self, Endpoint, endpoints};
use pgherd_cluster::ClusterView;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::tags::as_integer;
use pgherd_config::LocalConfig;
use pgherd_config::address::split_host_port;
use pgherd_config::fleet::{FLEET_FILE, FleetConfig};
use pgherd_config::secret_files::FileSetting;
use pgherd_dcs::layout::Layout;
use pgherd_io::failure::chain;
use pgherd_io::files;
use pgherd_io::record::{self, FleetKey};

/// PostgreSQL's default for `max_connections`.
const MAX_CONNECTIONS: u64 = 100;

/// Where the Debian package installs the agent.
const AGENT: &str = "/usr/bin/pgherd";

/// Subcommands of `generate`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl generate haproxy demo > /etc/haproxy/demo.cfg
  pgherdctl generate alerts > /etc/prometheus/pgherd.yml")]
pub enum GenerateCommand {
    /// HAProxy: one port for the leader, one for the replicas
    Haproxy(HaproxyArgs),
    /// PgBouncer: connection pools in front of HAProxy
    Pgbouncer(PgbouncerArgs),
    /// keepalived: a virtual IP address for the leader's host
    #[command(after_help = "Examples:\n  pgherdctl generate keepalived demo --address 10.0.0.100/24 --interface eth0")]
    Keepalived(VirtualAddressArgs),
    /// vip-manager: a virtual IP address for the leader's host
    #[command(after_help = "Examples:\n  pgherdctl generate vip-manager demo --address 10.0.0.100/24 --interface eth0")]
    VipManager(VirtualAddressArgs),
    /// systemd: the unit of an agent
    Systemd(SystemdArgs),
    /// cloud-init: the user data of a fleet's machines, with its key
    CloudInit(CloudInitArgs),
    /// Kubernetes: the manifests of a new cluster
    Kubernetes(KubernetesArgs),
    /// Prometheus: read the metrics of all members
    Prometheus(PrometheusArgs),
    /// Prometheus: alert rules
    #[command(after_help = "Examples:\n  pgherdctl generate alerts > /etc/prometheus/pgherd.yml")]
    Alerts(FileArgs),
    /// Grafana: a dashboard
    #[command(after_help = "Examples:\n  pgherdctl generate dashboard > pgherd.json")]
    Dashboard(FileArgs),
}

/// Arguments of `generate haproxy`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate haproxy demo --listen 127.0.0.1 > /etc/haproxy/demo.cfg
  pgherdctl generate haproxy demo --dns db.example.com")]
pub struct HaproxyArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// IP address to listen on; * means all
    #[arg(long, value_name = "ADDRESS", default_value = "*", value_parser = listen_address)]
    pub listen: String,
    /// Port that leads to the leader
    #[arg(long, value_name = "PORT", default_value_t = haproxy::PRIMARY_PORT)]
    pub port: u16,
    /// Port that leads to the replicas
    #[arg(long, value_name = "PORT", default_value_t = haproxy::REPLICA_PORT)]
    pub replica_port: u16,
    /// Follow the addresses of this DNS name, instead of naming the present members
    #[arg(long, value_name = "NAME", value_parser = dns_name)]
    pub dns: Option<String>,
}

impl HaproxyArgs {
    /// HAProxy would accept one port for both, and share the writers between the leader and the replicas.
    fn addresses(&self) -> Result<haproxy::Listen, CtlError> {
        let (primary, replicas) = (self.port, self.replica_port);
        if primary == replicas || primary.min(replicas) == 0 {
            let error = CtlError::usage(format!(
                "HAProxy cannot use port {primary} for the leader and {replicas} for the replicas"
            ));
            return Err(error.next("name two different ports above 0 with --port and --replica-port"));
        }
        Ok(haproxy::Listen { address: self.listen.clone(), primary, replicas })
    }
}

/// Arguments of `generate pgbouncer`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate pgbouncer demo > /etc/pgbouncer/pgbouncer.ini")]
pub struct PgbouncerArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Address that leads to the leader, for example HAProxy's
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:5000", value_parser = server_address)]
    pub server: (String, u16),
}

/// Arguments of `generate keepalived` and `generate vip-manager`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only())]
pub struct VirtualAddressArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The virtual IP address with its prefix length, for example 10.0.0.100/24
    #[arg(long, value_name = "ADDRESS/BITS", value_parser = virtual_address)]
    pub address: (IpAddr, u8),
    /// Network interface of the host
    #[arg(long, value_name = "NAME", value_parser = interface)]
    pub interface: String,
    /// Member on the host; by default the one of the configuration file
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
}

/// Arguments of `generate systemd`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate systemd /etc/pgherd/demo.yml > /etc/systemd/system/pgherd.service")]
pub struct SystemdArgs {
    /// The member's configuration file, or a directory of such files
    #[arg(value_name = "FILE", required = true, add = Completion::Files)]
    pub file: PathBuf,
}

/// Arguments of `generate cloud-init`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate cloud-init fleet.yml > user-data")]
pub struct CloudInitArgs {
    /// The file of the fleet
    #[arg(value_name = "FILE", required = true, add = Completion::Files)]
    pub file: PathBuf,
}

/// Arguments of `generate kubernetes`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate kubernetes --image registry.example/pgherd:0.1 > cluster.yml")]
pub struct KubernetesArgs {
    /// Container image with pgherd and PostgreSQL, which the nodes can pull
    #[arg(long, value_name = "NAME", value_parser = image)]
    pub image: String,
}

/// Arguments of `generate prometheus`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl generate prometheus demo")]
pub struct PrometheusArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `generate alerts` and `generate dashboard`, which print the same for every cluster.
#[derive(Clone, Copy, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only())]
pub struct FileArgs {}

/// Runs `generate`.
pub(super) async fn run(context: &Context<'_>, command: &GenerateCommand) -> Result<Exit, CtlError> {
    let ctl = &context.settings.ctl;
    let (program, cluster, text) = match command {
        GenerateCommand::Haproxy(args) => {
            let listen = args.addresses()?;
            let mut cluster = Cluster::load(context, args.cluster.given()).await?;
            (cluster.members, _) = endpoints(&cluster.view.with_other_site());
            args.dns.iter().try_for_each(|_| cluster.check_alike())?;
            let (dns, has_other_site) = (args.dns.as_deref(), SiteRecord::of(&cluster.view).is_some());
            let text = haproxy::configuration(&cluster.name, &cluster.members, dns, &listen, ctl, has_other_site);
            ("haproxy", Some(cluster.name), text)
        }
        GenerateCommand::Pgbouncer(args) => {
            let cluster = Cluster::load(context, args.cluster.given()).await?;
            let server = (args.server.0.as_str(), args.server.1);
            let text = pgbouncer::configuration(&cluster.name, server, max_connections(&cluster.view));
            (
                "pgbouncer",
                Some(cluster.name),
                text + &pgbouncer::server_tls(server_authority(context, None)?.as_deref()),
            )
        }
        GenerateCommand::Keepalived(args) => {
            let cluster = Cluster::load(context, args.cluster.given()).await?;
            let member = cluster.member(context, args.member.as_deref())?;
            let address = format!("{}/{}", args.address.0, args.address.1);
            let text =
                keepalived::configuration(&cluster.name, member, &cluster.members, &address, &args.interface, ctl);
            ("keepalived", Some(cluster.name), text)
        }
        GenerateCommand::VipManager(args) => {
            let cluster = Cluster::load(context, args.cluster.given()).await?;
            let member = cluster.member(context, args.member.as_deref())?;
            let (address, bits) = (args.address.0.to_string(), args.address.1);
            let group = context.settings.citus.as_ref().map(|citus| citus.group);
            let key = Layout::new(&context.settings.namespace, &cluster.name, group).key("leader");
            let dcs = &context.settings.dcs;
            let text = vip_manager::configuration(dcs, &key, &member.name, (&address, bits), &args.interface);
            let text = text.ok_or_else(|| {
                let error = CtlError::usage(format!("vip-manager cannot read the section `{}`", dcs.section()));
                error.next("use `generate keepalived`, which works with every DCS")
            })?;
            ("vip-manager", Some(cluster.name), text)
        }
        GenerateCommand::Systemd(args) => {
            let (cluster, text) = unit(&args.file)?;
            ("systemd", Some(cluster), text)
        }
        GenerateCommand::CloudInit(args) => {
            let (cluster, text) = user_data(&args.file)?;
            ("cloud-init", Some(cluster), text)
        }
        GenerateCommand::Kubernetes(args) => ("kubernetes", None, kubernetes::configuration(&args.image)),
        GenerateCommand::Prometheus(args) => {
            let cluster = Cluster::load(context, args.cluster.given()).await?;
            let text =
                prometheus::configuration_of_group(&cluster.name, context.default_group(), &cluster.members, ctl);
            ("prometheus", Some(cluster.name), text)
        }
        GenerateCommand::Alerts(_) => ("prometheus", None, prometheus::ALERTS.trim_end().to_owned()),
        GenerateCommand::Dashboard(_) => ("grafana", None, prometheus::DASHBOARD.trim_end().to_owned()),
    };
    let file = GeneratedFile { cluster, program: program.to_owned(), text };
    context.ui.data(&pgherdctl::generated_file(file, context.extended.format))?;
    Ok(Exit::Done)
}

/// A cluster with the addresses of its members.
struct Cluster {
    name: String,
    view: ClusterView,
    members: Vec<Endpoint>,
}

impl Cluster {
    /// Reads the cluster. Prints a warning for each member that the file will not contain.
    async fn load(context: &Context<'_>, name: Option<&str>) -> Result<Self, CtlError> {
        let (name, groups) = (context.cluster_name(name)?.to_owned(), context.default_group());
        let view = context.load_known(&name, groups).await?;
        let (members, without) = endpoints(&view);
        let missing = view::members(&name, groups, &view, false).parts.into_iter().flat_map(|part| part.missing);
        for member in without.into_iter().chain(missing.map(|missing| missing.name)) {
            let message = format!(
                "{member} publishes no valid addresses, so the configuration does not contain it; run the command again \
                 when its agent runs"
            );
            context.ui.warn(&message)?;
        }
        if members.is_empty() {
            let error = CtlError::new(format!("no member of cluster {name} publishes valid addresses"));
            return Err(error.with_exit(Exit::Unreachable).next("start the agents; `list` shows the members"));
        }
        Ok(Self { name, view, members })
    }

    /// Fails unless only their addresses tell the members apart.
    fn check_alike(&self) -> Result<(), CtlError> {
        let kind = |member: &Endpoint| (member.port, member.api_port, member.is_https, member.is_pgherd);
        let Some([one, other]) = self.members.windows(2).find(|pair| kind(&pair[0]) != kind(&pair[1])) else {
            return Ok(());
        };
        let error = CtlError::new(format!("{} and {} differ in their ports, TLS or agent", one.name, other.name));
        Err(error.next("a DNS name has only addresses; make the members alike, or leave out --dns"))
    }

    /// The member with this name, by default the one whose configuration file is used.
    fn member(&self, context: &Context<'_>, name: Option<&str>) -> Result<&Endpoint, CtlError> {
        let own = context.settings.document.get("name").and_then(|name| name.as_str());
        let Some(name) = name.or(own) else {
            let error = CtlError::usage("the configuration depends on the host, and no member was named");
            return Err(error.next("add --member, or name the member's configuration file with -c"));
        };
        let found = self.members.iter().find(|member| member.name == name);
        found.ok_or_else(|| targets::no_suitable_member(&self.view, Some(name)))
    }
}

/// `max_connections` of the dynamic configuration.
fn max_connections(view: &ClusterView) -> u64 {
    let parameters = view.config_document().and_then(|document| document.get("postgresql")?.get("parameters"));
    let configured = parameters.and_then(|parameters| as_integer(parameters.get("max_connections")?));
    configured.and_then(|number| u64::try_from(number).ok()).unwrap_or(MAX_CONNECTIONS)
}

/// Returns the cluster's name and the unit of the agent with this configuration.
fn unit(file: &Path) -> Result<(String, String), CtlError> {
    let cannot = |error: Box<dyn std::error::Error + Send + Sync>| {
        let error =
            CtlError::usage(format!("{} is not a usable configuration of a member", file.display())).because(error);
        error.next("correct it; `pgherd --validate-config` checks the whole file")
    };
    let texts = settings::texts(file).map_err(|error| cannot(error.into()))?;
    let (config, _) = LocalConfig::build(&texts, &Default::default()).map_err(|error| cannot(error.into()))?;
    let path = std::path::absolute(file).map_err(|error| cannot(error.into()))?;
    let data_dir = config.document.get("postgresql").and_then(|section| section.get("data_dir")?.as_str());
    let owner =
        data_dir.and_then(|path| std::fs::metadata(path).ok()).map(|data| nix::unistd::Uid::from_raw(data.uid()));
    let owner = owner.filter(|owner| !owner.is_root()).and_then(|owner| nix::unistd::User::from_uid(owner).ok()?);
    let beside = std::env::current_exe().ok().map(|program| program.with_file_name("pgherd"));
    let program = beside.filter(|program| program.is_file()).unwrap_or_else(|| AGENT.into());
    let text = systemd::configuration(&systemd::Unit {
        cluster: &config.scope,
        member: config.name.as_str(),
        user: owner.as_ref().map_or("postgres", |owner| &owner.name),
        program: &program.to_string_lossy(),
        config: &path.to_string_lossy(),
    });
    Ok((config.scope, text))
}

/// Returns the cluster's name, and user data with the fleet's file and all files that it names.
fn user_data(file: &Path) -> Result<(String, String), CtlError> {
    let cannot = |why: String| CtlError::usage("the user data cannot be made").because(why);
    let here = record::read_config(file).map_err(|error| cannot(chain(&error)))?;
    here.mistakes().map_or(Ok(()), Err).map_err(cannot)?;
    FleetKey::read(&here.key_file).map_err(cannot)?;
    let read = |path: &Path| files::read_small(path).map_err(|error| cannot(format!("{}: {error}", path.display())));
    let text = read(file)?;
    // Relative paths lead elsewhere there.
    let there = FleetConfig::build(FLEET_FILE, &text, &mut |_| Ok(Some("*".to_owned())));
    let there = there.map_err(|error| cannot(error.to_string()))?;
    let mut files = vec![MachineFile { path: FLEET_FILE.to_owned(), text, is_for_services: false }];
    for (here, FileSetting { path, .. }) in here.files.iter().zip(there.files) {
        files.push(MachineFile { text: read(here.path.as_ref())?, is_for_services: path != there.key_file, path });
    }
    Ok((here.scope, cloud_init::configuration(&files)))
}

fn listen_address(text: &str) -> Result<String, String> {
    let is_valid = text == "*" || text.parse::<IpAddr>().is_ok();
    if is_valid { Ok(text.to_owned()) } else { Err("is neither an IP address nor *".to_owned()) }
}

fn dns_name(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && label.len() < 64
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_valid = name.split('.').all(is_label) && name.parse::<IpAddr>().is_err();
    if is_valid { Ok(name.to_owned()) } else { Err("is not a DNS name, such as db.example.com".to_owned()) }
}

fn server_address(text: &str) -> Result<(String, u16), String> {
    let is_host =
        |host: &str| !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c));
    split_host_port(text, 5432).filter(|(host, _)| is_host(host)).ok_or_else(|| "is not HOST:PORT".to_owned())
}

fn virtual_address(text: &str) -> Result<(IpAddr, u8), String> {
    let parse = |text: &str| {
        let (address, bits) = text.split_once('/')?;
        let (address, bits) = (address.parse::<IpAddr>().ok()?, bits.parse::<u8>().ok()?);
        (bits <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, bits))
    };
    parse(text).ok_or_else(|| "is not an IP address with a prefix length, such as 10.0.0.100/24".to_owned())
}

fn interface(text: &str) -> Result<String, String> {
    let is_valid =
        !text.is_empty() && text.len() < 16 && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    if is_valid { Ok(text.to_owned()) } else { Err("is not the name of a network interface".to_owned()) }
}

fn image(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/@".contains(c));
    if is_valid { Ok(text.to_owned()) } else { Err("is not the name of an image".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_would_break_the_file_are_refused() {
        assert_eq!(virtual_address("10.0.0.100/24").unwrap().1, 24);
        assert_eq!(server_address("[::1]:5000").unwrap(), ("::1".to_owned(), 5000));
        assert!(image("registry.example:5000/pgherd@sha256:12ab").is_ok());
        assert!(listen_address("::").is_ok() && interface("enp0s3.12").is_ok());
        for text in ["", "x y", "a\nb", "1.2.3.4", "1.2.3.4/33", "eth0;reboot"] {
            assert!(virtual_address(text).is_err(), "{text}");
        }
        for text in ["", "x y", "a\nb", "eth0;reboot", "a=1"] {
            assert!(
                listen_address(text).is_err() && interface(text).is_err() && server_address(text).is_err(),
                "{text}"
            );
            assert!(image(text).is_err(), "{text}");
        }
    }
}
