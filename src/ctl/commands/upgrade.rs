//! `upgrade`: upgrades a cluster to another major version of PostgreSQL, rehearses that, or takes it back.

use std::ops::ControlFlow;
use std::time::Duration;

use serde::Deserialize as _;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::change::confirm::confirm_by_name;
use crate::change::follow::Follower;
use crate::change::member_request::{MemberRequest, fields};
use crate::change::operation::{self, FollowedRun};
use crate::change::pooler::{PoolerArgs, Poolers};
use crate::change::{backups, claims};
use crate::gather::operations::upgrade_state;
use crate::gather::server_health;
use crate::plan::upgrade::{UpgradeInput, refusals, side_effects};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{bytes, find, pause, server_version};
use pgherd_api::Client;
use pgherd_cluster::backup::BackupSummary;
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::upgrade::{
    AcceptedUpgrade, Rehearsal, UpgradeObstacle, UpgradeOrder, UpgradeOutcome, UpgradeReport, UpgradeState,
};
use pgherd_cluster::{ClusterView, MemberName};

mod first_backup;
mod replicas;
mod way_back;

/// Without a renewal, a pause of PgBouncer lasts for twice the rehearsed pause and this time.
const HOLD_MARGIN: Duration = Duration::from_secs(30);

/// The same limit without a rehearsal.
const UNREHEARSED_HOLD: Duration = Duration::from_secs(300);

/// Arguments of `upgrade`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::ClusterName), after_help = "\
With --rehearse, the leader copies its data, upgrades the copy, tests it, and
deletes it, while the cluster continues to run. The output names everything that
must be solved before the upgrade (exit code 1), and how long the upgrade
interrupts writes.

The upgrade itself stops the leader, runs pg_upgrade, and starts the new version.
If pg_upgrade fails, the old version continues. The replicas follow with their
own files, except one: it copies the new data and keeps the old ones. With these,
--back returns to the moment before the upgrade, until --finish deletes them.

Examples:
  pgherdctl upgrade demo --to 18 --rehearse
  pgherdctl upgrade demo --to 18 --drop-extension adminpack
  pgherdctl upgrade demo --back
  pgherdctl upgrade demo --finish")]
pub struct UpgradeArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The new major version of PostgreSQL
    #[arg(long, value_name = "MAJOR", required_unless_present_any = ["cancel", "back", "finish"])]
    #[arg(value_parser = pgherd_config::parameters::major_of_option)]
    pub to: Option<u32>,
    /// Only try the upgrade, on a copy of the data
    #[arg(long, conflicts_with_all = ["confirm", "without_rehearsal", "pooler", "no_pooler"])]
    pub rehearse: bool,
    /// Drop this extension first, in every database; repeatable
    #[arg(long = "drop-extension", value_name = "NAME")]
    pub drop_extensions: Vec<String>,
    /// Drop this logical replication slot first; repeatable
    #[arg(long = "drop-slot", value_name = "NAME")]
    pub drop_slots: Vec<String>,
    /// Accept the loss of this object or setting, which a rehearsal has named; repeatable
    #[arg(long = "accept-loss", value_name = "NAME", requires = "to")]
    pub accepted_losses: Vec<String>,
    /// Upgrade although that was not rehearsed
    #[arg(long)]
    pub without_rehearsal: bool,
    /// The replica that keeps its old data as the way back, or `none`; the last one by name by default
    #[arg(long, value_name = "MEMBER", requires = "to", add = Completion::Member)]
    pub keep_old_data: Option<String>,
    /// Return to the old version and its data; everything written since the upgrade is lost
    #[arg(long, conflicts_with_all = ["to", "rehearse", "drop_extensions", "drop_slots", "pooler", "cancel", "finish"])]
    pub back: bool,
    /// Delete the old data, and give the way back up
    #[arg(long, conflicts_with_all = ["to", "rehearse", "drop_extensions", "drop_slots", "pooler", "cancel", "confirm"])]
    pub finish: bool,
    /// Confirm the upgrade or --back: the cluster's name again
    #[arg(long, value_name = "NAME")]
    pub confirm: Option<String>,
    /// PgBouncers whose clients wait.
    #[command(flatten)]
    pub poolers: PoolerArgs,
    /// Cancel the running rehearsal or upgrade, except while the server is stopped for it
    #[arg(long, hide = true, conflicts_with_all = ["to", "rehearse", "drop_extensions", "drop_slots", "confirm"])]
    pub cancel: bool,
}

impl UpgradeArgs {
    pub(super) fn mode(&self) -> &'static str {
        let modes = [
            (self.rehearse, " --rehearse"),
            (self.back, " --back"),
            (self.finish, " --finish"),
            (self.cancel, " --cancel"),
        ];
        modes.into_iter().find(|(is_given, _)| *is_given).map_or("", |(_, option)| option)
    }

    fn order(&self) -> UpgradeOrder {
        let (drop_extensions, drop_slots) = (self.drop_extensions.clone(), self.drop_slots.clone());
        let (to, rehearse) = (self.to.unwrap_or_default(), self.rehearse);
        let accepted_losses = self.accepted_losses.clone();
        UpgradeOrder { to, rehearse, drop_extensions, drop_slots, accepted_losses, ..UpgradeOrder::default() }
    }

    /// The replicas that keep their old data.
    fn keepers(&self, view: &ClusterView) -> Vec<MemberName> {
        match self.keep_old_data.as_deref() {
            Some("none") => Vec::new(),
            Some(name) => vec![name.into()],
            None => view.last_replica().into_iter().cloned().collect(),
        }
    }
}

/// The request with this body.
fn request(order: &UpgradeOrder) -> MemberRequest {
    MemberRequest::Upgrade(fields(order))
}

/// Runs `upgrade`.
pub(super) async fn run(context: &Context<'_>, args: &UpgradeArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, name, context.default_group())?;
    let view = session.load_known().await?;
    if args.back {
        // It may be the way out of an upgrade that is still open.
        claims::check_leader(&session, true).await?;
        return way_back::back(context, args, &session, &view).await;
    }
    if args.finish {
        return way_back::finish(context, &session, &view).await;
    }
    let leader = view.leader_name().ok_or_else(|| {
        CtlError::new("there is no leader, which would be upgraded").next(format!("pgherdctl explain {name}"))
    })?;
    let upgrade = Upgrade { context, args, session: &session, view: &view, client: session.client()?, leader };
    if args.cancel {
        let is_meant = |order: &Order| matches!(order, Order::Upgrade(_));
        return operation::cancel_present(&session, &view, leader, is_meant, MemberRequest::CancelUpgrade).await;
    }
    if args.rehearse { upgrade.rehearse().await } else { upgrade.run().await }
}

struct Upgrade<'a> {
    context: &'a Context<'a>,
    args: &'a UpgradeArgs,
    session: &'a ClusterSession<'a>,
    view: &'a ClusterView,
    client: Client,
    leader: &'a MemberName,
}

impl Upgrade<'_> {
    fn accepted(&self, run: &FollowedRun<'_>) -> Result<AcceptedUpgrade, CtlError> {
        AcceptedUpgrade::deserialize(&run.state.run.plan).map_err(|why| {
            let error = CtlError::new(format!("{} has accepted the request, with an unexpected answer", self.leader));
            error.because(why).with_exit(Exit::Unknown).next(format!("pgherdctl op list {}", self.session.cluster))
        })
    }

    async fn rehearse(&self) -> Result<Exit, CtlError> {
        let order = Order::Upgrade(self.args.order());
        let run = match operation::submit(self.session, self.view, self.leader, &order, OrderTerms::default()).await? {
            ControlFlow::Continue(run) => run,
            ControlFlow::Break(end) => return Ok(end),
        };
        let accepted = self.accepted(&run)?;
        let free = accepted.free_bytes.map_or("unknown".to_owned(), bytes);
        self.session.message(&format!(
            "{} copies its data ({}; free: {free}) and upgrades the copy from PostgreSQL {} to {}. The cluster continues \
             to run.",
            self.leader,
            bytes(accepted.size_bytes),
            server_version(accepted.from_version),
            server_version(accepted.to_version),
        ))?;
        let ended = run.until_end().await?;
        let Ok(mut found) = Rehearsal::deserialize(&ended.report) else {
            CtlError::unless_done(&ended.outcome)?;
            let error = CtlError::new("what the rehearsal has found is lost, because its agent has ended");
            return Err(error.with_exit(Exit::Unknown).next("repeat the command"));
        };
        found.obstacles.extend(replicas::obstacles(self.session, &self.client, self.view, &self.args.order()).await?);
        report(self.session, &found)
    }

    async fn run(&self) -> Result<Exit, CtlError> {
        let Self { context, session, view, client, .. } = self;
        let (name, keepers) = (session.cluster, self.args.keepers(view));
        let order = UpgradeOrder { keepers: Some(keepers.clone()), ..self.args.order() };
        let confirmed = context.typed_name(self.args.cluster.given(), self.args.confirm.as_deref())?;
        let reports = server_health::ask(context, view).await?;
        let is_of_replica =
            |last: &UpgradeState| matches!(&last.outcome, Some(UpgradeOutcome::Rehearsed(it)) if it.is_only_start);
        let last = upgrade_state(client, view, self.leader).await.ok().filter(|last| !is_of_replica(last));
        let found = refusals(&UpgradeInput {
            cluster: name,
            view,
            order: &order,
            reports: &reports,
            rehearsal: last.as_ref(),
            is_unrehearsed: self.args.without_rehearsal,
            now_ms: context.ui.timestamp().as_millisecond(),
        });
        if !found.is_empty() {
            found.iter().try_for_each(|it| session.problem(&it.why, Some(&it.next)))?;
            return Ok(Exit::Failed);
        }
        let expected = last.and_then(|last| match last.outcome {
            Some(UpgradeOutcome::Rehearsed(rehearsal)) => Some(rehearsal.pause_ms),
            Some(UpgradeOutcome::Upgraded | UpgradeOutcome::Failed(_)) | None => None,
        });
        session.message(&announcement(name, order.to, expected, keepers.first()))?;
        side_effects(view, &order).iter().try_for_each(|effect| session.warn(effect))?;
        let poolers = self.args.poolers.addresses(view);
        // Fails before anything has changed if a PgBouncer cannot be paused.
        Poolers::find(context, session, view, &poolers).await?;
        if operation::dry_run(session, self.leader, &Order::Upgrade(order.clone()))? {
            return Ok(Exit::Done);
        }
        confirm_by_name(context, name, confirmed, "upgrade").await?;
        let obstacles = replicas::obstacles(session, client, view, &order).await?;
        if !obstacles.is_empty() {
            print_obstacles(session, "Nothing was changed. To be solved before the upgrade:", &obstacles)?;
            return Ok(Exit::Failed);
        }
        self.create_restore_point(order.to).await?;
        let terms = OrderTerms { hold: !poolers.is_empty(), ..OrderTerms::default() };
        let run = match operation::submit(session, view, self.leader, &Order::Upgrade(order), terms).await? {
            ControlFlow::Continue(run) => run,
            ControlFlow::Break(end) => return Ok(end),
        };
        let hold = expected.map_or(UNREHEARSED_HOLD, |ms| Duration::from_millis(ms).saturating_mul(2) + HOLD_MARGIN);
        self.follow(run, &poolers, hold).await
    }

    /// Follows the upgrade to its end, and says what is not done. `hold`: how long clients of `poolers` may wait.
    async fn follow(&self, mut run: FollowedRun<'_>, poolers: &[String], hold: Duration) -> Result<Exit, CtlError> {
        let Self { session, view, .. } = *self;
        let name = session.cluster;
        let accepted = self.accepted(&run)?;
        let mut follower = Follower::new(session, view);
        let shows_writes =
            |report: &serde_json::Value| UpgradeReport::deserialize(report).is_ok_and(|it| it.pause_ms.is_some());
        run.through_pause(poolers, hold, shows_writes).await?;
        // The first step is the end of the preparation.
        let prepared_ms = run.state.run.steps.first().map_or(0, |step| step.after_ms);
        let is_observed = !run.is_of_earlier_agent();
        let ended = run.until_end().await?;
        let UpgradeReport { pause_ms, remaining, .. } = UpgradeReport::deserialize(&ended.report).unwrap_or_default();
        let verdict = match CtlError::unless_done(&ended.outcome) {
            Err(error) if error.exit() != Exit::Partly || remaining.is_none() => return Err(error),
            verdict => verdict,
        };
        let mut remaining = remaining.unwrap_or_default();
        session.result(&format!("Cluster {name} has PostgreSQL {}", server_version(accepted.to_version)))?;
        if let Some(ms) = pause_ms {
            session.result(&format!("No server accepted writes for {} at most", pause(ms)))?;
        }
        follower.report(session, &session.load().await?)?;
        let major = accepted.to_version / 10_000;
        let behind = match (is_observed, &verdict) {
            (true, Ok(())) => Vec::new(),
            (true, Err(_)) => replicas::behind(&self.client, view, major).await,
            (false, _) => replicas::until_followed(session, view, major).await?,
        };
        if behind.is_empty() {
            follower.until_whole(session).await?;
        }
        if !is_observed && self.has_backups() {
            let since = accepted.accepted_ms.saturating_add_unsigned(prepared_ms) / 1000;
            remaining.extend(first_backup::wait(session, &self.client, since).await?);
        }
        if !self.args.keepers(view).is_empty() {
            session
                .message(&format!("To go back: pgherdctl upgrade {name} --back. To delete the old data: --finish"))?;
        }
        print_obstacles(session, "Still to be done:", &remaining)?;
        replicas::report_behind(session, &behind, "new")?;
        verdict.map(|()| if remaining.is_empty() && behind.is_empty() { Exit::Done } else { Exit::Partly })
    }

    fn has_backups(&self) -> bool {
        find(self.view, self.leader).and_then(|leader| BackupSummary::of(&leader.data)).is_some()
    }

    /// With backups, the cluster can be restored to the moment before the upgrade.
    async fn create_restore_point(&self, to: u32) -> Result<(), CtlError> {
        if !self.has_backups() {
            return Ok(());
        }
        let time = self.context.ui.timestamp().strftime("%Y%m%dT%H%M%SZ").to_string();
        let name = format!("before-upgrade-{to}-{time}");
        let request = backups::restore_point(&name);
        let answer = self.session.ask_member(&self.client, self.view, self.leader, "upgrade", &request).await?;
        match answer.is_success() {
            true => self.session.message(&format!("Restore point {name} is created")),
            false => {
                Err(CtlError::new("no restore point could be created, so nothing was changed").because(answer.text))
            }
        }
    }
}

/// What the operator confirms.
fn announcement(cluster: &str, to: u32, pause_ms: Option<u64>, keeper: Option<&MemberName>) -> String {
    let pause = pause_ms.map_or("the time that pg_upgrade takes".to_owned(), |ms| format!("about {}", pause(ms)));
    let way_back = match keeper {
        Some(name) => format!("{name} copies the new data, and keeps the old ones as the way back"),
        None => "No member keeps the old data, so only a backup leads back".to_owned(),
    };
    format!(
        "Cluster {cluster} will have PostgreSQL {to}. No server accepts writes for {pause}. If the leader's host is lost \
         in this time, no other member takes over by itself. {way_back}."
    )
}

fn place(database: Option<&str>) -> String {
    database.map(|name| format!("{name}: ")).unwrap_or_default()
}

/// Prints nothing if there are none.
fn print_obstacles(session: &ClusterSession<'_>, heading: &str, obstacles: &[UpgradeObstacle]) -> Result<(), CtlError> {
    if !obstacles.is_empty() {
        session.result(heading)?;
    }
    for obstacle in obstacles {
        session.result(&format!("  {}{}", place(obstacle.database.as_deref()), obstacle.what))?;
        obstacle.solution.iter().try_for_each(|solution| session.result(&format!("    -> {solution}")))?;
    }
    Ok(())
}

/// Prints what the rehearsal has found.
fn report(session: &ClusterSession<'_>, found: &Rehearsal) -> Result<Exit, CtlError> {
    if !found.changes.is_empty() {
        session.result("The upgrade also has these effects:")?;
        found
            .changes
            .iter()
            .try_for_each(|it| session.result(&format!("  {}{}", place(it.database.as_deref()), it.what)))?;
    }
    print_obstacles(session, "To be solved before the upgrade:", &found.obstacles)?;
    session.result(&format!("The upgrade will interrupt writes for about {}", pause(found.pause_ms)))?;
    Ok(if found.obstacles.is_empty() { Exit::Done } else { Exit::Failed })
}
