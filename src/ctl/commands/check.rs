//! `check`: checks the health of a cluster, as a plugin for monitoring systems.

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::change::waiter::{Look, Waiter};
use crate::{Context, CtlError, Exit, gather};
use pgherd_answers::answers::check::{of_cluster, of_member};
use pgherd_answers::answers::{consumers, own_etcd, worst};
use pgherd_answers::conditions::{CheckLimits, Facts, Health, SETTLING};
use pgherd_answers::documents::{Check, HealthFinding, Severity};
use pgherd_answers::render::answers;
use pgherd_config::parameters::units;

/// The topics whose findings come from the members, not from the DCS.
const OF_SERVERS: [&str; 4] = ["settings", consumers::TOPIC, "addresses", "disk"];

/// Arguments of `check`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { is_plugin: true, is_remote: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Exit codes are those of monitoring plugins (Nagios, Icinga, Zabbix and others): 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.
Examples:
  pgherdctl check demo --members 3 --lag 16MB --critical-lag 1GB
  pgherdctl check demo --only leader,replication
  pgherdctl check demo --member node2 --only replication    critical unless it is a replica that replicates")]
pub struct CheckArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Check only these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',', value_parser = TOPICS)]
    pub only: Vec<String>,
    /// Check only this member
    #[arg(short = 'm', long, value_name = "NAME", conflicts_with = "members", add = Completion::Member)]
    pub member: Option<String>,
    /// Warn when there are fewer members than this
    #[arg(long, value_name = "NUMBER")]
    pub members: Option<u64>,
    /// Warn when a replica is further behind than this [default: maximum_lag_on_failover]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub lag: Option<u64>,
    /// A replica further behind than this is critical
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub critical_lag: Option<u64>,
}

/// Values of `--only`.
const TOPICS: [&str; 16] = [
    "leader",
    "members",
    "replication",
    "lag",
    "sync",
    "pause",
    "restart",
    "scheduled",
    "archive",
    "backup",
    "dcs",
    "other_site",
    OF_SERVERS[0],
    OF_SERVERS[1],
    OF_SERVERS[2],
    OF_SERVERS[3],
];

/// Parses a size in bytes, with or without a unit.
fn size(text: &str) -> Result<u64, String> {
    let bytes = units::integer(text, Some("B")).and_then(|bytes| u64::try_from(bytes).ok());
    bytes.ok_or_else(|| "write it like 1048576 or 16MB".to_owned())
}

/// Runs `check`.
pub(super) async fn run(context: &Context<'_>, args: &CheckArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    // A planned switchover or a join must not wake anybody up.
    let findings =
        Waiter::every(SETTLING / 10).until(SETTLING, async || Box::pin(look(context, args, cluster)).await).await?;
    report(context, cluster.to_owned(), findings)
}

/// The findings. They are not final if they may be a moment of a planned change.
async fn look(context: &Context<'_>, args: &CheckArgs, cluster: &str) -> Result<Look<Vec<HealthFinding>>, CtlError> {
    let names = [cluster.to_owned()];
    let mut views = match gather::own_etcd::beside(context, gather::clusters(context, &names, context.groups(), false))
        .await
    {
        Err(error) if error.is_about_silent_dcs() => {
            let etcd = gather::own_etcd::read(context).await.filter(|etcd| !etcd.has_majority);
            return Ok(Look::Done(vec![etcd.and_then(|etcd| own_etcd::problem("dcs", &etcd, cluster)).ok_or(error)?]));
        }
        views => views?,
    };
    gather::senders::add(context, &mut views).await;
    let mut view = views.swap_remove(0);
    let survey = match view.source.is_dcs() && !view.is_out_of_reach {
        true => gather::survey::survey(context, cluster, context.default_group()).await.ok(),
        false => None,
    };
    survey.iter().for_each(|survey| survey.complete(&mut view));
    let is_of_servers = args.only.is_empty() || args.only.iter().any(|topic| OF_SERVERS.contains(&topic.as_str()));
    let servers = match survey.as_ref().filter(|_| is_of_servers && args.member.is_none()) {
        Some(survey) => Some(gather::server_health::ask_answering(context, survey).await?),
        None => None,
    };
    let limits = CheckLimits {
        members: args.members,
        lag: args.lag,
        critical_lag: args.critical_lag,
        scheduled: args.only.iter().any(|topic| topic == "scheduled"),
    };
    let now = context.ui.timestamp().as_second();
    let facts = Facts { limits, survey: survey.as_ref(), servers: servers.as_ref(), ..Facts::of(&view, now) };
    let health = Health::of(&facts);
    let mut findings = args.member.as_ref().map_or_else(|| of_cluster(&health), |name| of_member(&facts, name));
    if !args.only.is_empty() {
        findings.retain(|finding| args.only.contains(&finding.topic));
        let is_missing = |topic: &&String| findings.iter().all(|finding| finding.topic != **topic);
        let missing: Vec<_> = args.only.iter().filter(is_missing).map(|topic| missing(topic, cluster, args)).collect();
        findings.extend(missing);
    }
    let may_pass = worst(&findings) != Severity::Ok && health.most_urgent().is_some_and(|it| health.may_pass(it));
    Ok(if may_pass { Look::NotYet(Ok(findings)) } else { Look::Done(findings) })
}

fn report(context: &Context<'_>, cluster: String, findings: Vec<HealthFinding>) -> Result<Exit, CtlError> {
    let check = Check { cluster, severity: worst(&findings), findings };
    context.ui.data(&answers::check(&check, context.extended.format.unwrap_or_default()))?;
    Ok(match check.severity {
        Severity::Ok => Exit::Done,
        Severity::Unknown => Exit::Unknown,
        Severity::Warning => Exit::Warning,
        Severity::Critical => Exit::Failed,
    })
}

/// The finding for a topic that `--only` names and that has no data, or does not fit the role of the member. Without
/// it, the check would report OK.
fn missing(topic: &str, cluster: &str, args: &CheckArgs) -> HealthFinding {
    let (severity, text) = match (topic, &args.member) {
        ("leader", Some(name)) => (Severity::Critical, format!("{name} does not lead")),
        ("replication", Some(name)) => (Severity::Critical, format!("{name} is no replica")),
        (_, Some(name)) => (Severity::Unknown, format!("{name} has no data for the topic {topic}")),
        (_, None) => (Severity::Unknown, format!("nothing is known about the topic {topic}")),
    };
    HealthFinding::new(topic, severity, text).next(format!("pgherdctl doctor {cluster}"))
}

#[cfg(test)]
mod tests {
    use super::size;

    #[test]
    fn sizes_are_parsed_with_units() {
        assert_eq!((size("16MB"), size("7")), (Ok(16 << 20), Ok(7)));
        assert!(size("-1").is_err() && size("5min").is_err() && size("much").is_err());
    }
}
