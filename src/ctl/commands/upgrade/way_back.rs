//! `upgrade --back` returns to the data from before an upgrade, and `upgrade --finish` deletes them.

use std::time::Duration;

use serde_json::json;

use super::{UpgradeArgs, replicas, request};
use crate::change::cluster_session::ClusterSession;
use crate::change::confirm::confirm_by_name;
use crate::change::follow::Follower;
use crate::gather::server_health;
use crate::plan::upgrade::{WayBack, last_upgrade, way_back, way_out};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Mode, ServerReport, ServerReports, stranded_upgrade, upgrade_record};
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::upgrade::{UPGRADE, UpgradeOrder, UpgradeRecord};
use pgherd_cluster::{ClusterView, FailoverKey, MemberName, MemberReport, Role};
use pgherd_config::generate::map_at;

/// How much longer than `ttl` the old version may take to accept writes.
const START_MARGIN: Duration = Duration::from_secs(60);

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
    let follower = Follower::new(session, view);
    if Mode::of(view.config_document()).is_paused {
        let error = CtlError::new("in maintenance mode, no agent stops or starts its PostgreSQL");
        return Err(error.next(format!("pgherdctl resume {cluster}")));
    }
    let home = match upgrade.back_to.clone().filter(|_| stranded.is_none()) {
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
            order(session, view, &upgrade, &home).await?;
            home
        }
    };
    if stranded.is_some() {
        fail_over(session, view, &home).await?;
    }
    conclude(session, view, follower, &upgrade, &home).await
}

const UNKNOWN: &str = "the way back is ordered, and it is not known how far the members have come";

/// Lets a replica with the old version take over, when the member with the new one has given the leader key up.
async fn fail_over(session: &ClusterSession<'_>, view: &ClusterView, home: &MemberName) -> Result<(), CtlError> {
    // If `pg_upgrade` is still running and fails, the same member leads with the old version again.
    let is_decided = |view: &ClusterView| view.is_unlocked() || stranded_upgrade(view).is_none();
    if !session.until(ClusterTiming::of(view).ttl + START_MARGIN, UNKNOWN, is_decided).await?.is_unlocked() {
        return Ok(());
    }
    let request = FailoverKey { candidate: Some(home.clone()), ..FailoverKey::default() };
    let error = || CtlError::new("the request for the failover could not be written").next("repeat this command");
    session.write_failover(&request).await?.then_some(()).ok_or_else(error)
}

/// Waits until all members of `before` have the old version.
async fn conclude(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    mut follower: Follower,
    upgrade: &UpgradeRecord,
    home: &MemberName,
) -> Result<Exit, CtlError> {
    let (cluster, limit) = (session.cluster, ClusterTiming::of(before).ttl + START_MARGIN);
    let leads = |view: &ClusterView| {
        let is_writable = view.leader_member().is_some_and(|it| it.is_running() && it.role() == Some(Role::Primary));
        is_writable && view.system_id().as_ref() == Some(&upgrade.from_id)
    };
    let after = follower.during(session, session.until(limit, UNKNOWN, leads)).await?;
    let version = match after.leader_member().filter(|_| leads(&after)) {
        Some(leader) => replicas::working_version(&session.client()?, leader).await,
        None => None,
    };
    let Some(version) = version else {
        let error = CtlError::new(format!("the way back is ordered, but {home} does not lead yet"));
        return Err(error.with_exit(Exit::Unknown).next(format!("pgherdctl explain {cluster}")));
    };
    session.completed(ORDER);
    session.result(&format!("Cluster {cluster} has the data and the version from before its upgrade"))?;
    let behind = replicas::until_followed(session, before, version).await?;
    if behind.is_empty() {
        follower.until_whole(session).await?;
    }
    if !upgrade.subscriptions.is_empty() {
        session.warn(&format!(
            "no subscription runs. Empty their tables and create them again ({}); then: pgherdctl edit-config {cluster} \
             --force -p {SUBSCRIPTION_WORKERS}=null && pgherdctl restart {cluster} --force",
            upgrade.subscriptions.join(", ")
        ))?;
    }
    replicas::report_behind(session, &behind, "old")?;
    Ok(if behind.is_empty() { Exit::Done } else { Exit::Partly })
}

/// With 0, no subscription runs.
const SUBSCRIPTION_WORKERS: &str = "max_logical_replication_workers";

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

/// What the members go on with after Ctrl-C.
const ORDER: &str = "return to the old version";

/// Names the member with the old data in the dynamic configuration.
async fn order(
    session: &ClusterSession<'_>,
    before: &ClusterView,
    upgrade: &UpgradeRecord,
    home: &MemberName,
) -> Result<(), CtlError> {
    // The operator may have taken long to answer.
    let view = session.load().await?;
    let state = |view: &ClusterView| (view.system_id(), upgrade_record(view).map(|it| (it.to_id, it.back_to)));
    let (is_same, later) = (state(&view) == state(before), upgrade_record(&view).and_then(|it| it.later));
    if let Some((version, mut document)) = view.config.and_then(|key| Some((key.version, key.document?))) {
        document
            .insert(UPGRADE.to_owned(), json!(UpgradeRecord { back_to: Some(home.clone()), later, ..upgrade.clone() }));
        if !upgrade.subscriptions.is_empty() {
            // The old data cannot be changed before they lead, and then their subscriptions would go on at once.
            map_at(&mut document, &["postgresql", "parameters"]).insert(SUBSCRIPTION_WORKERS.to_owned(), json!(0));
        }
        if is_same && session.write_config(ORDER, &document, version).await? {
            return Ok(());
        }
    }
    Err(CtlError::new("the configuration was changed at the same time, and nothing was done").next("try again"))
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
