//! `doctor`: checks the setup of a cluster.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::change::pooler;
use crate::gather::{self, facts::Inquiry, latency::measure, other_site::FarCluster, survey::survey};
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::{check, worst};
use pgherd_answers::conditions::{CheckLimits, Facts, Health, Latency};
use pgherd_answers::documents::{Diagnosis, HealthFinding};
use pgherd_answers::render::answers;
use pgherd_answers::view::{Groups, MembersView, Survey};
use pgherd_config::DcsConfig;
use pgherd_config::pooler::configured_poolers;
use pgherd_io::failure::chain;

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
    let view = views.swap_remove(0);
    let mut findings = match view.source.is_dcs() {
        true => Box::pin(from_dcs(context, groups, view, now)).await?,
        false => check::findings(&view, &CheckLimits::default(), now),
    };
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let diagnosis = Diagnosis { cluster: name.to_owned(), severity: worst(&findings), findings };
    let format = context.extended.format.unwrap_or_default();
    pager::styled(context, &answers::diagnosis(&diagnosis, format, context.ui.stdout_style()))?;
    Ok(Exit::of_findings(diagnosis.severity))
}

async fn from_dcs(
    context: &Context<'_>,
    groups: Groups,
    mut view: MembersView,
    now: i64,
) -> Result<Vec<HealthFinding>, CtlError> {
    let survey = Survey { etcd: view.etcd.clone(), ..survey(context, &view.cluster, groups).await? };
    survey.complete(&mut view);
    let measured = match measure(context, &view.cluster, groups, SAMPLES).await {
        Ok((reads, writes)) => Ok(latency(&reads, &writes)),
        Err(refusal) if refusal.exit() == Exit::Failed => Err(chain(&refusal)),
        Err(error) => return Err(error),
    };
    // The servers of Kubernetes are behind one address, and the kubelet renews the tokens.
    let store = match matches!(context.settings.dcs, DcsConfig::Kubernetes(_)) {
        true => None,
        false => {
            Some(context.check_health(&view.cluster, groups, survey.settings.ttl).await.map_err(|it| it.to_string()))
        }
    };
    let inquiry = Inquiry::make(context, &survey, true).await?;
    // A site that cannot be read has its condition already.
    let far = match &survey.settings.sites {
        Some(record) => FarCluster::of(context, record).await.ok(),
        None => None,
    };
    let poolers = survey.view.config_document().map(configured_poolers).unwrap_or_default();
    let poolers = join_all(poolers.iter().map(|it| pooler::trial(context.environment, &survey.view, it))).await;
    let facts = Facts {
        poolers: &poolers,
        latency: measured.as_ref().ok().copied(),
        dcs_refusal: measured.as_ref().err().map(String::as_str),
        store: store.as_ref().map(|store| store.as_ref().map_err(String::as_str)),
        other_site: far.as_ref().and_then(|far| far.view.config_document()),
        ..inquiry.facts(&view, &survey, now)
    };
    Ok(Health::of(&facts).all_findings())
}

/// `reads` and `writes` are sorted.
fn latency(reads: &[Duration], writes: &[Duration]) -> Latency {
    let mut all = [reads, writes].concat();
    all.sort_unstable();
    let longest = |times: &[Duration]| times.last().copied().unwrap_or_default();
    let median = all.get(all.len() / 2).copied().unwrap_or_default();
    Latency { requests: all.len(), median, read: longest(reads), write: longest(writes) }
}
