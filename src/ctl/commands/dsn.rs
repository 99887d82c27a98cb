//! `dsn`: prints the connection parameters of a member.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features, PgherdctlOnly};
use crate::plan::targets;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::Dsn;
use pgherd_answers::render::{Format, pgherdctl};
use pgherd_answers::view::{RoleFilter, is_plain_host};
use pgherd_cluster::{ClusterView, Member};

/// Arguments of `dsn`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  psql \"$(pgherdctl dsn demo)\"
  pgherdctl dsn demo --uri              for applications: finds the leader also after a failover
  pgherdctl dsn demo --uri -r replica   prefers replicas")]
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
    #[arg(long, conflicts_with = "member", add = PgherdctlOnly)]
    pub uri: bool,
    /// The user in the URI
    #[arg(long, value_name = "NAME", requires = "uri", add = PgherdctlOnly)]
    pub user: Option<String>,
    /// The database in the URI [default: postgres]
    #[arg(long, value_name = "NAME", requires = "uri", add = PgherdctlOnly)]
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
    let dsn = match args.uri {
        true => uri(&view.with_other_site(), args).ok_or_else(|| targets::no_address(&found.name))?,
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

/// A URI with the addresses of all members. The client connects to the one that accepts writes or, for a replica, to a
/// standby, and to the leader if there is none. `None`: no member has a valid address.
fn uri(view: &ClusterView, args: &DsnArgs) -> Option<String> {
    let address = |(host, port): (String, u16)| match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    };
    let valid = view.members.iter().filter_map(Member::address).filter(|(host, _)| is_plain_host(host));
    let hosts: Vec<String> = valid.map(address).collect();
    let wanted = match args.role {
        None | Some(RoleFilter::Leader | RoleFilter::Primary) => "read-write",
        Some(RoleFilter::StandbyLeader | RoleFilter::Replica | RoleFilter::Standby) => "prefer-standby",
        Some(RoleFilter::Any) => "any",
    };
    let user = args.user.as_deref().map(|user| encoded(user) + "@").unwrap_or_default();
    let (addresses, database) = (hosts.join(","), encoded(args.database.as_deref().unwrap_or("postgres")));
    // Without a time limit, the client waits long for a host that is lost.
    let uri = || format!("postgresql://{user}{addresses}/{database}?connect_timeout=3&target_session_attrs={wanted}");
    (!hosts.is_empty()).then(uri)
}

/// A name as a part of a URI.
fn encoded(name: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    name.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
