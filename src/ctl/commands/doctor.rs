//! `doctor`: checks the setup of a cluster.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::change::pooler;
use crate::gather::{self, latency::measure, server_health, survey::survey};
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::check::{self, CheckLimits};
use pgherd_answers::answers::doctor::{Latency, findings, quorum, token};
use pgherd_answers::answers::{database_logins, own_etcd, servers, worst};
use pgherd_answers::documents::{Diagnosis, HealthFinding, Severity};
use pgherd_answers::render::answers;
use pgherd_answers::view::{Groups, MembersView, Survey};
use pgherd_config::DcsConfig;
use pgherd_config::pooler::configured_poolers;

/// Number of reads and of writes that measure the latency of the DCS.
const SAMPLES: usize = 10;

/// Arguments of `doctor`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { is_remote: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Exit code 1: there are critical problems; 6: there are only warnings. Results of `unknown` do not change it.
Examples:
  pgherdctl doctor demo")]
pub struct DoctorArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `doctor`.
pub(super) async fn run(context: &Context<'_>, args: &DoctorArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let groups = context.default_group();
    let names = [name.to_owned()];
    let mut views = gather::own_etcd::beside(context, gather::clusters(context, &names, groups, false)).await?;
    gather::senders::add(context, &mut views).await;
    let now = context.ui.timestamp().as_second();
    let mut findings = match views.iter().find(|view| !view.source.is_dcs()) {
        Some(from_members) => check::findings(from_members, &CheckLimits::default(), now),
        None => from_dcs(context, name, groups, &views, now).await?,
    };
    // The DCS and the servers can both have a finding of one topic.
    let bad: Vec<String> =
        findings.iter().filter(|it| it.severity != Severity::Ok).map(|it| it.topic.clone()).collect();
    findings.retain(|finding| finding.severity != Severity::Ok || !bad.contains(&finding.topic));
    views.iter().for_each(|view| pgherd_answers::answers::citus::name_groups(view, &mut findings));
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let diagnosis = Diagnosis { cluster: name.to_owned(), severity: worst(&findings), findings };
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &answers::diagnosis(&diagnosis, format, context.ui.stdout_style()))?;
    Ok(Exit::of_findings(diagnosis.severity))
}

async fn from_dcs(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    views: &[MembersView],
    now: i64,
) -> Result<Vec<HealthFinding>, CtlError> {
    let etcd = views.first().and_then(|view| view.etcd.clone());
    let survey = Survey { etcd, ..survey(context, name, groups).await? };
    let (reads, writes) = measure(context, name, groups, SAMPLES).await?;
    let latency = latency(&reads, &writes);
    let mut found: Vec<_> = views.iter().flat_map(|view| findings(&survey, view, latency, now)).collect();
    // Only the keys of the coordinator show which groups it can use.
    if matches!(groups, Groups::One(1..)) && context.gateways().is_empty() {
        let all = pgherd_answers::view::members(name, Groups::All, &context.load(name, Groups::All).await?, false);
        found.push(pgherd_answers::answers::citus::groups_or_doubt(&all));
    }
    found.extend(store(context, &survey, groups, now).await);
    let (reports, logins) = tokio::try_join!(
        server_health::ask(context, &survey.view),
        gather::database_logins::at_leader(context, &survey.view)
    )?;
    found.extend(servers::findings(&survey, &reports));
    found.extend(database_logins::refused(name, &logins));
    // A site that cannot be read has its finding already.
    if let Some(record) = &survey.settings.sites
        && let Ok(far) = gather::other_site::FarCluster::of(context, record).await
        && let Some(theirs) = far.view.config_document()
    {
        found.extend(pgherd_answers::answers::two_sites::settings(
            name,
            &record.other.name,
            [&survey.settings.document, theirs],
        ));
    }
    let poolers = survey.view.config_document().map(configured_poolers).unwrap_or_default();
    found.extend(join_all(poolers.iter().map(|it| pooler::finding(context.environment, &survey.view, it))).await);
    Ok(found)
}

/// `reads` and `writes` are sorted.
fn latency(reads: &[Duration], writes: &[Duration]) -> Latency {
    let mut all = [reads, writes].concat();
    all.sort_unstable();
    let longest = |times: &[Duration]| times.last().copied().unwrap_or_default();
    let median = all.get(all.len() / 2).copied().unwrap_or_default();
    Latency { requests: all.len(), median, read: longest(reads), write: longest(writes) }
}

/// Checks the servers of the DCS, and the token for it. No findings for Kubernetes: its servers are behind one address,
/// and the kubelet renews the tokens.
async fn store(context: &Context<'_>, survey: &Survey, groups: Groups, now: i64) -> Vec<HealthFinding> {
    if matches!(context.settings.dcs, DcsConfig::Kubernetes(_)) {
        return Vec::new();
    }
    match context.check_health(&survey.cluster, groups, survey.settings.ttl).await {
        Ok(health) => {
            let own = survey.etcd.as_ref().filter(|_| health.diverged.is_empty());
            let own = own.map(|etcd| own_etcd::quorum(etcd, &survey.cluster));
            own.or_else(|| quorum(&health)).into_iter().chain(token(&health, now)).collect()
        }
        Err(error) => {
            let text = format!("the servers of the DCS are not known: {error}");
            let next = format!("pgherdctl dcs check {}", survey.cluster);
            vec![HealthFinding::new("quorum", Severity::Unknown, text).next(next)]
        }
    }
}
