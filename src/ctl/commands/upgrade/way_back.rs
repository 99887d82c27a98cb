//! `upgrade --back` returns to the data from before an upgrade, and `upgrade --finish` deletes them.

use serde_json::{Map, Value, json};

use super::{UpgradeArgs, replicas, request};
use crate::change::cluster_session::ClusterSession;
use crate::change::confirm::confirm_by_name;
use crate::change::follow::Follower;
use crate::change::own_run::{OwnRun, PhaseError};
use crate::gather::server_health;
use crate::plan::upgrade::{WayBack, last_upgrade, way_back, way_out};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Mode, ServerReport, ServerReports, stranded_upgrade, upgrade_record};
use pgherd_api::Client;
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::link::object_name;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::upgrade::{UPGRADE, UpgradeOrder, UpgradeRecord};
use pgherd_cluster::{ClusterView, FailoverKey, Member, MemberName, MemberReport, Version};
use pgherd_config::backup::shell_quote;
use pgherd_operations::way_back::{SUBSCRIPTION_WORKERS, VersionReturn, WayBackPlan, WayBackPorts};

/// What the members go on with after Ctrl-C.
const ORDER: &str = "return to the old version";

/// Says how the stopped subscriptions go on. Each is named as `database: name`.
fn warn_of_subscriptions(session: &ClusterSession<'_>, subscriptions: &[String]) -> Result<(), CtlError> {
    let cluster = session.cluster;
    let repair = |subscription: &String| match subscription.rsplit_once(": ") {
        Some((database, name)) if name == object_name(database) => {
            format!(
                "the link {database} may lack rows; when it runs again: pgherdctl link compare {cluster} {}",
                shell_quote(database)
            )
        }
        Some(_) | None => format!("empty the tables of subscription {subscription}, and create it again"),
    };
    if subscriptions.is_empty() {
        return Ok(());
    }
    subscriptions.iter().try_for_each(|subscription| session.warn(&repair(subscription)))?;
    session.warn(&format!(
        "no subscription runs until: pgherdctl edit-config {cluster} --force -p {SUBSCRIPTION_WORKERS}=null && \
         pgherdctl restart {cluster} --force"
    ))
}

/// Runs `upgrade --back`. Once ordered, the members do everything, so the same command only waits again.
pub(super) async fn back(
    context: &Context<'_>,
    args: &UpgradeArgs,
    session: &ClusterSession<'_>,
    view: &ClusterView,
) -> Result<Exit, CtlError> {
    let (cluster, stranded) = (session.cluster, stranded_upgrade(view));
    let upgrade = match &stranded {
        // No subscription has run with the new version.
        Some(upgrade) => UpgradeRecord { subscriptions: Vec::new(), ..upgrade.clone() },
        None => last_upgrade(cluster, view)?,
    };
    let confirmed = context.typed_name(args.cluster.given(), args.confirm.as_deref())?;
    if Mode::of(view.config_document()).is_paused {
        let error = CtlError::new("in maintenance mode, no agent stops or starts its PostgreSQL");
        return Err(error.next(format!("pgherdctl resume {cluster}")));
    }
    let ordered = upgrade.back_to.clone().filter(|_| stranded.is_none());
    let home = match ordered.clone() {
        Some(home) if context.extended.dry_run => {
            return session.result(&format!("Would wait until {home} leads, as is ordered")).map(|()| Exit::Done);
        }
        Some(home) => home,
        None => {
            let WayBack { home, cost } = match stranded {
                Some(_) => way_out(cluster, view)?,
                None => way_back(cluster, view, &upgrade, &old_data(context, session, view).await?, &context.ui.now())?,
            };
            session.message(&cost)?;
            if context.extended.dry_run {
                session.result(&format!("Would let {home} lead with the data from before the upgrade"))?;
                return Ok(Exit::Done);
            }
            confirm_by_name(context, cluster, confirmed, "downgrade").await?;
            home
        }
    };
    let is_ordered = ordered.is_some();
    carry_out(session, &WayBackPlan { cluster: cluster.to_owned(), before: view.clone(), upgrade, home, is_ordered })
        .await
}

async fn carry_out(session: &ClusterSession<'_>, plan: &WayBackPlan) -> Result<Exit, CtlError> {
    let (client, follower) = (session.client()?, Follower::new(session, &plan.before));
    let mut ports = WayBackRequests { session, client, follower, behind: None };
    let terms = session.terms(&plan.before, Vec::new()).await?;
    let run = OwnRun::open(session, &Order::ReturnToOldVersion, &terms).await?;
    let end = run.carry_out(VersionReturn::new(&mut ports, plan)).await;
    let Some(behind) = ports.behind.take() else { return end };
    if end.is_ok() {
        ports.follower.until_whole(session).await?;
    }
    warn_of_subscriptions(session, &plan.upgrade.subscriptions)?;
    match end {
        Err(error) if error.exit() == Exit::Partly => {
            replicas::report_behind(session, &behind, "old").map(|()| Exit::Partly)
        }
        end => end,
    }
}

struct WayBackRequests<'a> {
    session: &'a ClusterSession<'a>,
    client: Client,
    follower: Follower,
    /// The members that did not follow at the last look; `None`: the old version was never seen to lead.
    behind: Option<Vec<MemberName>>,
}

impl WayBackPorts for WayBackRequests<'_> {
    type Error = PhaseError;

    async fn look(&mut self) -> Result<ClusterView, String> {
        let view = self.session.load().await.map_err(|error| PhaseError::from(error).to_string())?;
        // The wait is more important than a closed stderr.
        let _ = self.follower.report(self.session, &view);
        Ok(view)
    }

    async fn write_config(&mut self, document: &Map<String, Value>, version: Version) -> Result<(), PhaseError> {
        let error =
            || CtlError::new("the configuration was changed at the same time, and nothing was done").next("try again");
        Ok(self.session.write_config(ORDER, document, version).await?.then_some(()).ok_or_else(error)?)
    }

    async fn fail_over(&mut self, candidate: &MemberName) -> Result<(), PhaseError> {
        let request = FailoverKey { candidate: Some(candidate.clone()), ..FailoverKey::default() };
        let error = || CtlError::new("the request for the failover could not be written").next("repeat this command");
        Ok(self.session.write_failover(&request).await?.then_some(()).ok_or_else(error)?)
    }

    async fn working_version(&mut self, member: &Member) -> Option<u32> {
        replicas::working_version(&self.client, member).await
    }

    fn sees_old_version(&mut self, behind: &[MemberName]) {
        if self.behind.replace(behind.to_vec()).is_none() {
            let cluster = self.session.cluster;
            self.session.completed(ORDER);
            // The wait for the replicas is more important than a closed stdout.
            let _ =
                self.session.result(&format!("Cluster {cluster} has the data and the version from before its upgrade"));
        }
    }
}

/// What the members say about their old data. Of one whose PostgreSQL does not run, nothing else is known.
async fn old_data(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
) -> Result<ServerReports, CtlError> {
    let mut reports = server_health::ask(context, view).await?;
    let (client, request) =
        (session.client()?, request(&UpgradeOrder { find_old_data: true, ..UpgradeOrder::default() }));
    for (name, report) in reports.iter_mut().filter(|(_, report)| report.is_err()) {
        let answer = session.ask_member(&client, view, name, "search for old data", &request).await;
        if let Some(old_data) = answer.ok().and_then(|answer| serde_json::from_str(&answer.text).ok()) {
            *report =
                Ok(ServerReport { health: ServerHealth { old_data, ..ServerHealth::default() }, ahead_ms: (0, 0) });
        }
    }
    Ok(reports)
}

/// Runs `upgrade --finish`.
pub(super) async fn finish(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
) -> Result<Exit, CtlError> {
    let cluster = session.cluster;
    if last_upgrade(cluster, view)?.back_to.is_some() {
        return Err(
            CtlError::new("the cluster is returning to the old version").next(format!("pgherdctl explain {cluster}"))
        );
    }
    let (mut keepers, mut end) = (Vec::new(), Exit::Done);
    for (name, report) in old_data(context, session, view).await? {
        match report {
            Ok(report) => keepers.extend(report.health.old_data.filter(|old| old.is_kept).map(|old| (name, old.path))),
            Err(why) => {
                end = Exit::Partly;
                let line = format!("it is not known whether {name} keeps old data: {why}");
                session.member_problem(&name, end, &line, Some("repeat this command when it answers"))?;
            }
        }
    }
    if keepers.is_empty() {
        session.result("No member that answers keeps data from before the upgrade")?;
    }
    let backups = view.leader_member().and_then(|leader| MemberReport::of(&leader.data).backup);
    if backups.is_some_and(|backups| backups.last.is_none()) {
        session.warn(&format!(
            "no backup of the new version is known yet; `pgherdctl backup create {cluster}` makes one"
        ))?;
    }
    let (client, request) = (session.client()?, request(&UpgradeOrder { finish: true, ..UpgradeOrder::default() }));
    for (name, path) in &keepers {
        if session.dry_run(std::slice::from_ref(name), &request)? {
            continue;
        }
        let text = format!("Delete {path} on {name}? Then `upgrade --back` is not possible any more");
        session.context().confirm_step(&text, false, "the old data are kept").await?;
        let answer = session.ask_member(&client, view, name, "removal of the old data", &request).await?;
        if answer.is_success() {
            session.member_result(name, &format!("{name} has deleted {path}"))?;
        } else {
            end = session.report_refusal("removal of the old data", name, &answer)?;
        }
    }
    if end == Exit::Done && !context.extended.dry_run {
        release_old_backups(session, &last_upgrade(cluster, view)?).await?;
    }
    Ok(end)
}

/// Records that no member keeps the old data. From then on, the backups of the old version expire.
async fn release_old_backups(session: &ClusterSession<'_>, finished: &UpgradeRecord) -> Result<(), CtlError> {
    let view = session.load().await?;
    let upgrade =
        upgrade_record(&view).filter(|it| it.to_id == finished.to_id && it.back_to.is_none() && it.has_way_back());
    let config = view.config.and_then(|key| Some((key.version, key.document?)));
    let Some((upgrade, (version, mut document))) = upgrade.zip(config) else { return Ok(()) };
    document.insert(UPGRADE.to_owned(), json!(UpgradeRecord { keepers: Some(Vec::new()), ..upgrade }));
    let what = "end of the upgrade";
    if session.write_config(what, &document, version).await? {
        session.completed(what);
        return Ok(());
    }
    let error = CtlError::new("the old version's backups stay, because the configuration was changed at the same time");
    Err(error.with_exit(Exit::Partly).next("repeat this command"))
}
