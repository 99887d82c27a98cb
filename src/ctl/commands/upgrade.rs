//! `upgrade`: upgrades a cluster to another major version of PostgreSQL, rehearses that, or takes it back.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::api::Client;
use crate::cluster::backup::BackupSummary;
use crate::cluster::upgrade::{
    AcceptedUpgrade, Rehearsal, UpgradeObstacle, UpgradeOrder, UpgradeOutcome, UpgradeState,
};
use crate::cluster::{ClusterView, MemberName};
use crate::ctl::args::features::{Completion, Features};
use crate::ctl::change::cluster_session::ClusterSession;
use crate::ctl::change::confirm::confirm_by_name;
use crate::ctl::change::follow::Follower;
use crate::ctl::change::member_request::MemberRequest;
use crate::ctl::change::pooler::{PoolerArgs, Poolers, during_pause};
use crate::ctl::change::waiter::{Look, Waiter};
use crate::ctl::gather::server_health;
use crate::ctl::plan::upgrade::{UpgradeInput, refusals, side_effects};
use crate::ctl::view::{bytes, copied, find, pause, server_version};
use crate::ctl::{Context, CtlError, Exit};

mod first_backup;
mod replicas;
mod way_back;

/// Time between two requests for the state of the upgrade.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The program gives up when the member has not answered for this time.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);

/// The clients of PgBouncer wait for twice the rehearsed pause and this time at most.
const HOLD_MARGIN: Duration = Duration::from_secs(30);

/// The same limit without a rehearsal.
const UNREHEARSED_HOLD: Duration = Duration::from_secs(300);

/// Arguments of `upgrade`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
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
    /// Cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub cluster: Option<String>,
    /// The new major version of PostgreSQL
    #[arg(long, value_name = "MAJOR", required_unless_present_any = ["cancel", "back", "finish"])]
    #[arg(value_parser = crate::config::parameters::major_of_option)]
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
    /// Cancel the running rehearsal, or the work after the upgrade
    #[arg(long, conflicts_with_all = ["to", "rehearse", "drop_extensions", "drop_slots", "confirm"])]
    pub cancel: bool,
}

impl UpgradeArgs {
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
    let body: Map<String, Value> = json!(order).as_object().cloned().unwrap_or_default();
    MemberRequest::Upgrade(body)
}

/// Runs `upgrade`.
pub(super) async fn run(context: &Context<'_>, args: &UpgradeArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.as_deref())?;
    let session = ClusterSession::new(context, name, context.default_group(None))?;
    let view = session.load_known().await?;
    if args.back {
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
        let request = MemberRequest::CancelUpgrade;
        return match upgrade.ask(&request).await? {
            Answer::Accepted(_) => session.result("Cancelled").map(|()| Exit::Done),
            Answer::Ended(end) => Ok(end),
        };
    }
    if args.rehearse { upgrade.rehearse().await } else { upgrade.run().await }
}

enum Answer {
    /// The member has accepted the request, with this text.
    Accepted(String),
    /// The command is over.
    Ended(Exit),
}

/// How far to follow an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Milestone {
    /// Everything is prepared.
    Prepared,
    /// The new version accepts writes.
    Writable,
    /// Nothing is left to do.
    End,
}

impl Milestone {
    /// What leads to it, for the message after Ctrl-C.
    fn work(self) -> &'static str {
        match self {
            Self::Prepared => "the preparation (alone, it ends after a minute with the old version)",
            Self::Writable => "the change of the version",
            Self::End => "the work after the upgrade",
        }
    }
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
    async fn ask(&self, request: &MemberRequest) -> Result<Answer, CtlError> {
        if self.session.dry_run(std::slice::from_ref(self.leader), request)? {
            return Ok(Answer::Ended(Exit::Done));
        }
        let answer = self.session.ask_member(&self.client, self.view, self.leader, "upgrade", request).await?;
        if answer.is_success() {
            return Ok(Answer::Accepted(answer.text));
        }
        self.session.problem(&format!("{}: {}", self.leader, answer.text), None)?;
        Ok(Answer::Ended(Exit::of_status(answer.status)))
    }

    fn accepted(&self, text: &str) -> Result<AcceptedUpgrade, CtlError> {
        serde_json::from_str(text).map_err(|_| {
            let error = CtlError::new(format!("{} cannot upgrade PostgreSQL", self.leader)).because(text);
            error.next("update pgherd on this member")
        })
    }

    async fn rehearse(&self) -> Result<Exit, CtlError> {
        let accepted = match self.ask(&request(&self.args.order())).await? {
            Answer::Accepted(text) => self.accepted(&text)?,
            Answer::Ended(end) => return Ok(end),
        };
        let free = accepted.free_bytes.map_or("unknown".to_owned(), bytes);
        self.session.message(&format!(
            "{} copies its data ({}; free: {free}) and upgrades the copy from PostgreSQL {} to {}. The cluster continues \
             to run.",
            self.leader,
            bytes(accepted.size_bytes),
            server_version(accepted.from_version),
            server_version(accepted.to_version),
        ))?;
        let ended = self.follow(&accepted, &mut 0, Milestone::End).await?;
        match ended.outcome {
            Some(UpgradeOutcome::Rehearsed(mut found)) => {
                found
                    .obstacles
                    .extend(replicas::obstacles(self.session, &self.client, self.view, &self.args.order()).await?);
                report(self.session, &found)
            }
            Some(UpgradeOutcome::Upgraded | UpgradeOutcome::Failed(_)) | None => Ok(Exit::Unknown),
        }
    }

    async fn run(&self) -> Result<Exit, CtlError> {
        let Self { context, session, view, client, .. } = self;
        let (name, keepers) = (session.cluster, self.args.keepers(view));
        let order = UpgradeOrder { keepers: Some(keepers.clone()), ..self.args.order() };
        let confirmed = context.typed_name(self.args.cluster.as_deref(), self.args.confirm.as_deref())?;
        let reports = server_health::ask(context, view).await?;
        let is_of_replica =
            |last: &UpgradeState| matches!(&last.outcome, Some(UpgradeOutcome::Rehearsed(it)) if it.is_only_start);
        let last = state(client, view, self.leader).await.ok().filter(|last| !is_of_replica(last));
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
        if session.dry_run(std::slice::from_ref(self.leader), &request(&order))? {
            return Ok(Exit::Done);
        }
        confirm_by_name(context, name, confirmed, "upgrade").await?;
        let obstacles = replicas::obstacles(session, client, view, &order).await?;
        if !obstacles.is_empty() {
            print_obstacles(session, "Nothing was changed. To be solved before the upgrade:", &obstacles)?;
            return Ok(Exit::Failed);
        }
        self.create_restore_point(order.to).await?;
        let accepted = match self.ask(&request(&order)).await? {
            Answer::Accepted(text) => self.accepted(&text)?,
            Answer::Ended(end) => return Ok(end),
        };
        let (follower, mut printed) = (Follower::new(session, view), 0);
        self.follow(&accepted, &mut printed, Milestone::Prepared).await?;
        let go = request(&UpgradeOrder { go: true, ..order.clone() });
        let replace = async {
            if let Answer::Ended(end) = self.ask(&go).await? {
                return Err(CtlError::new("the upgrade was prepared and did not continue").with_exit(end));
            }
            self.follow(&accepted, &mut printed, Milestone::Writable).await
        };
        let hold = expected.map_or(UNREHEARSED_HOLD, |ms| Duration::from_millis(ms).saturating_mul(2) + HOLD_MARGIN);
        during_pause((context, session, client), view, (&poolers, hold), replace).await?;
        let ended = self.follow(&accepted, &mut printed, Milestone::End).await?;
        self.conclude(&ended, follower, !keepers.is_empty()).await
    }

    /// Waits for the replicas, and says what is not done. `has_way_back`: one of them keeps its old data.
    async fn conclude(
        &self,
        ended: &UpgradeState,
        mut follower: Follower,
        has_way_back: bool,
    ) -> Result<Exit, CtlError> {
        let (session, view, name, version) = (self.session, self.view, self.session.cluster, ended.accepted.to_version);
        session.result(&format!("Cluster {name} has PostgreSQL {}", server_version(version)))?;
        if let Some(ms) = ended.pause_ms {
            session.result(&format!("No server accepted writes for {} at most", pause(ms)))?;
        }
        follower.report(session, &session.load().await?)?;
        let behind = replicas::until_followed(session, view, version / 10_000).await?;
        if behind.is_empty() {
            follower.until_whole(session).await?;
        }
        let mut remaining = ended.remaining.clone();
        if self.has_backups() {
            // The first step is the end of the preparation.
            let after_ms = ended.steps.first().map_or(0, |step| step.after_ms);
            let stopped_ms = ended.accepted.accepted_ms.saturating_add_unsigned(after_ms);
            remaining.extend(first_backup::wait(session, &self.client, stopped_ms / 1000).await?);
        }
        if has_way_back {
            session
                .message(&format!("To go back: pgherdctl upgrade {name} --back. To delete the old data: --finish"))?;
        }
        print_obstacles(session, "Still to be done:", &remaining)?;
        replicas::report_behind(session, &behind, "new")?;
        Ok(if remaining.is_empty() && behind.is_empty() { Exit::Done } else { Exit::Partly })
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
        let body = json!({"do": "point", "name": name}).as_object().cloned().unwrap_or_default();
        let request = MemberRequest::Backup(body);
        match self.ask(&request).await? {
            Answer::Accepted(_) => self.session.message(&format!("Restore point {name} is created")),
            Answer::Ended(_) => Err(CtlError::new("no restore point could be created, so nothing was changed")),
        }
    }

    /// Prints the steps until the milestone is reached. `printed`: how many are printed already.
    async fn follow(
        &self,
        accepted: &AcceptedUpgrade,
        printed: &mut usize,
        until: Milestone,
    ) -> Result<UpgradeState, CtlError> {
        let Self { session, leader, .. } = self;
        let what = if self.args.rehearse { "rehearsal" } else { "upgrade" };
        let part = if self.args.rehearse { what } else { until.work() };
        session.begin(part);
        let progress = session.progress(&format!("{leader}: {what}"));
        let look = async || {
            let state = match state(&self.client, self.view, leader).await {
                Ok(state) if state.accepted == *accepted => state,
                other => {
                    let why = other.err().unwrap_or_else(|| "it was restarted, or carries out another request".into());
                    let error = CtlError::new(format!("the outcome of the {what} is unknown")).with_exit(Exit::Unknown);
                    let next = format!("pgherdctl explain {}", session.cluster);
                    return Ok(Look::NotYet(Err(error.because(format!("{leader}: {why}")).next(next))));
                }
            };
            for step in state.steps.iter().skip(*printed) {
                session.step(Duration::from_millis(step.after_ms), &step.text)?;
                *printed += 1;
            }
            if let Some(copying) = &state.copying {
                progress.set(&format!("{leader} copies its data: {}", copied(copying)));
            }
            if let Some(UpgradeOutcome::Failed(why)) = &state.outcome {
                session.completed(part);
                if state.is_replaced {
                    let error =
                        CtlError::new(format!("{leader} has the new version, and the cluster accepts no writes"));
                    let back = format!("pgherdctl upgrade {} --back", session.cluster);
                    let next = format!(
                        "correct the cause on {leader}, which then completes the upgrade; for the old version: {back}"
                    );
                    return Err(error.because(why.as_str()).next(next).with_exit(Exit::Partly));
                }
                let error = CtlError::new(format!("the {what} has failed; the cluster has the old version"));
                let next = format!("correct the cause and try again; the log of {leader} has more");
                return Err(error.because(why.as_str()).next(next));
            }
            let is_reached = match until {
                Milestone::Prepared => state.is_prepared,
                Milestone::Writable => state.pause_ms.is_some(),
                Milestone::End => state.outcome.is_some(),
            };
            Ok(if is_reached { Look::Done(state) } else { Look::Progress })
        };
        Waiter::every(POLL_INTERVAL).until(SILENCE_LIMIT, look).await.inspect(|_| session.completed(part))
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

/// The state of the upgrade, as the member reports it.
async fn state(client: &Client, view: &ClusterView, member: &str) -> Result<UpgradeState, String> {
    let api_url = find(view, member).and_then(|member| member.api_url());
    let api_url = api_url.ok_or("it publishes no address of its REST API")?;
    let answer = client.get_guarded(api_url, "/upgrade").await.map_err(|error| error.to_string())?;
    serde_json::from_str(&answer.text).map_err(|_| answer.text)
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
