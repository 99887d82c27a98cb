//! `dsn`: prints the connection parameters of a member, or the connection string for an application.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features, PgherdctlOnly};
use crate::database::member_login::server_authority;
use crate::plan::targets;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::Dsn;
use pgherd_answers::render::services::authority_file;
use pgherd_answers::render::services::drivers::{Connection, Driver, Way, wants_writes};
use pgherd_answers::render::services::haproxy::{PRIMARY_PORT, REPLICA_PORT};
use pgherd_answers::render::{Format, pgherdctl};
use pgherd_answers::view::{RoleFilter, is_plain_host};
use pgherd_cluster::{ClusterView, Member};
use pgherd_config::address::split_host_port;

/// Arguments of `dsn`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  psql \"$(pgherdctl dsn demo)\"
  pgherdctl dsn demo --uri              for libpq: finds the leader also after a failover
  pgherdctl dsn demo --uri -r replica   prefers replicas
  pgherdctl dsn demo --driver jdbc --user app --database app")]
#[command(group = clap::ArgGroup::new("string").multiple(true))]
pub struct DsnArgs {
    /// Address of a member with this role [default: leader]
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Address of this member
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Print a URI with the addresses of all members, from which the client selects one with this role
    #[arg(long, group = "string", conflicts_with = "member", add = PgherdctlOnly)]
    pub uri: bool,
    /// Print the URI for this driver, with verified TLS, and say what its pool needs
    #[arg(long, value_enum, ignore_case = true, group = "string", conflicts_with = "member", add = PgherdctlOnly)]
    pub driver: Option<Driver>,
    /// Let the URI lead through the HAProxy at this address [default: 127.0.0.1:5000, if the driver needs one]
    #[arg(long, value_name = "HOST:PORT", value_parser = proxy_address, requires = "string", add = PgherdctlOnly)]
    pub via: Option<(String, u16)>,
    /// The user in the URI
    #[arg(long, value_name = "NAME", requires = "string", add = PgherdctlOnly)]
    pub user: Option<String>,
    /// The database in the URI [default: postgres]
    #[arg(long, value_name = "NAME", requires = "string", add = PgherdctlOnly)]
    pub database: Option<String>,
}

/// Runs `dsn`.
pub(super) async fn run(context: &Context<'_>, args: &DsnArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let view = context.load_known(name, context.groups()).await?;
    let Some(found) = targets::any_member(&view, args.role, args.member.as_deref())? else {
        return Err(targets::no_suitable_member(&view, args.member.as_deref()));
    };
    let (host, port) = found.address.ok_or_else(|| targets::no_address(&found.name))?;
    if !is_plain_host(&host) {
        // It could contain further connection parameters, such as one that switches TLS off.
        let text =
            format!("the address of {} in the DCS is neither a host name nor an IP address: {host:?}", found.name);
        return Err(CtlError::new(text).next("correct postgresql.connect_address of this member"));
    }
    let dsn = match args.uri || args.driver.is_some() {
        true => uri(context, name, &view, args)?,
        false => format!("host={host} port={port}"),
    };
    let text = match context.extended.format {
        None | Some(Format::Pretty) => pgherdctl::field(&dsn),
        Some(Format::Name) => pgherdctl::field(found.name.as_str()),
        Some(Format::Tsv) => {
            let role = found.role.word();
            let head = "cluster\tmember\trole\thost\tport\tdsn";
            let [member, host, dsn] = [found.name.as_str(), &host, &dsn].map(pgherdctl::field);
            format!("{head}\n{name}\t{member}\t{role}\t{host}\t{port}\t{dsn}")
        }
        Some(format) => {
            let (cluster, member, role) = (name.to_owned(), found.name.to_string(), found.role);
            pgherdctl::document(&Dsn { cluster, member, role, host, port, dsn }, format)
        }
    };
    context.ui.data(&text)?;
    Ok(Exit::Done)
}

/// Returns the URI. For a driver, prints what else the application needs.
fn uri(context: &Context<'_>, cluster: &str, view: &ClusterView, args: &DsnArgs) -> Result<String, CtlError> {
    let role = args.role.unwrap_or(RoleFilter::Leader);
    let local_proxy = ("127.0.0.1".to_owned(), if wants_writes(role) { PRIMARY_PORT } else { REPLICA_PORT });
    let weakness = args.driver.and_then(Driver::weakness);
    let way = match args.via.clone().or(weakness.map(|_| local_proxy.clone())) {
        Some(proxy) => Way::Proxy(proxy),
        None => {
            let view = view.with_other_site();
            Way::Direct(view.members.iter().filter_map(Member::address).filter(|it| is_plain_host(&it.0)).collect())
        }
    };
    let of_rest_apis = authority_file(&context.settings.ctl);
    let ca_file = if args.driver.is_some() { server_authority(context, of_rest_apis)? } else { None };
    let (user, database) = (args.user.as_deref(), args.database.as_deref().unwrap_or("postgres"));
    let connection = Connection { driver: args.driver, way, role, user, database, ca_file: ca_file.as_deref() };
    let Some(driver) = args.driver else { return Ok(connection.uri()) };

    let generate = format!("`pgherdctl generate haproxy {cluster} --listen 127.0.0.1`");
    let (way, names) = match &connection.way {
        Way::Proxy((host, _)) => {
            let why = weakness.map(|why| format!(", because {why}")).unwrap_or_default();
            (format!("through HAProxy{why}. {generate} prints its file for the application's host"), host.as_str())
        }
        Way::Direct(_) => (
            format!(
                "directly. A switchover causes errors, and a COPY ends if the server reads nothing for {} s. To avoid \
                 both, use {generate}, and add --via 127.0.0.1:{}",
                connection.silence_seconds(),
                local_proxy.1
            ),
            "their addresses",
        ),
    };
    let tls = match &ca_file {
        Some(file) => format!("copy {file} to the application's host. The servers' certificates must name {names}"),
        None => "not verified, because no CA is known here. If the servers have certificates, add the parameters \
                 sslmode=verify-full and sslrootcert=FILE"
            .to_owned(),
    };
    for line in [format!("Way: {way}"), format!("TLS: {tls}")] {
        context.ui.message(&line)?;
    }
    format!("Pool: {}", driver.pool_advice()).lines().try_for_each(|line| context.ui.verbatim(line))?;
    Ok(connection.uri())
}

fn proxy_address(text: &str) -> Result<(String, u16), String> {
    split_host_port(text, PRIMARY_PORT).filter(|it| is_plain_host(&it.0)).ok_or_else(|| "is not HOST:PORT".to_owned())
}
