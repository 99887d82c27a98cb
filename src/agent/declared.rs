//! The leader's task that creates what `postgresql.declared` names. Without a declaration, it opens no connection.

mod agent_passwords;
mod silent_members;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use pgherd_api::RunSelector;
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::declared::password::PasswordState;
use pgherd_cluster::declared::plan::{DeclaredFacts, DeclaredPlan};
use pgherd_cluster::declared::{Declaration, DeclaredObstacle, DeclaredReport};
use pgherd_cluster::event::{EventKind, short};
use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::{ClusterView, Member, Role};
use pgherd_config::LocalConfig;
use pgherd_postgres::client::connection::CONNECT_LIMIT;
use pgherd_postgres::{PgError, Server, declared};

use super::config::password_files::AgentPasswordFiles;
use super::cycle::peers::RestPeers;
use super::operations::AgentOperations;
use super::shared_state::{AgentState, SharedState};
use silent_members::SilentMembers;

/// How often the agent looks at its role and its settings, and the first pause after a round with work left.
const TICK: Duration = Duration::from_secs(1);

/// The longest pause between two rounds. A changed file is in force within a minute.
const PERIOD: Duration = Duration::from_secs(30);

/// How long another member may take for its report.
const REPORT_LIMIT: Duration = Duration::from_secs(5);

/// The work of one member.
pub(super) struct DeclaredObjects {
    pub(super) shared: Arc<SharedState>,
    pub(super) server: Arc<Server>,
    pub(super) peers: Arc<RestPeers>,
    pub(super) operations: Arc<AgentOperations>,
    pub(super) passwords: Arc<AgentPasswordFiles>,
    pub(super) silent: Mutex<SilentMembers>,
}

impl DeclaredObjects {
    /// Runs until the task is dropped.
    pub(super) async fn run(self, reloads: watch::Receiver<Arc<LocalConfig>>) {
        tokio::join!(self.follow_declaration(reloads), self.follow_agent_passwords());
    }

    /// A reload begins a round at once.
    async fn follow_declaration(&self, mut reloads: watch::Receiver<Arc<LocalConfig>>) {
        let (mut last, mut fitted) = (Declaration::default(), BTreeMap::new());
        let (mut due, mut pause, mut comparison_due) = (Instant::now(), TICK, Instant::now());
        loop {
            sleep(TICK).await;
            let declaration = self.server.installation().config().declared.clone();
            // One round follows the removal of the last entry, to forget a database that is gone.
            if declaration.is_empty() && last.is_empty() {
                continue;
            }
            let view = self.view_on_duty();
            if view.is_none() || declaration != last || reloads.borrow_and_update().has_changed() {
                (due, pause) = (Instant::now(), TICK);
            }
            match view {
                None => {
                    self.publish(Vec::new());
                    if Instant::now() >= comparison_due {
                        let has_compared = self.compare_files(declaration, &mut fitted).await.is_ok();
                        comparison_due = Instant::now() + if has_compared { PERIOD } else { REPORT_LIMIT };
                    }
                }
                Some(view) if Instant::now() >= due => {
                    let is_complete = self.round(&declaration, &view, &mut fitted).await;
                    due = Instant::now() + if is_complete { PERIOD } else { pause };
                    pause = if is_complete { TICK } else { PERIOD.min(pause * 2) };
                    last = declaration;
                }
                Some(_) => {}
            }
        }
    }

    /// Notes which passwords a standby's files fit. After a failover, that shows whether a file is newer than the role.
    async fn compare_files(&self, declaration: Declaration, fitted: &mut BTreeMap<String, i64>) -> Result<(), PgError> {
        if declaration.roles.values().any(|role| role.password_file.is_some()) {
            let session = self.server.installation().connect_local(None, "Patroni", CONNECT_LIMIT).await?;
            note_fitting(&declared::inspect(&session, declaration).await?.0, fitted);
        }
        Ok(())
    }

    /// The cluster, if this member may change its data now.
    fn view_on_duty(&self) -> Option<Arc<ClusterView>> {
        let is_free =
            |it: &AgentState| it.role == Role::Primary && !it.settings.pause && !it.settings.is_standby_cluster();
        let may_write = self.shared.leads_as_primary() && self.shared.read(is_free) && !self.replaces_data();
        // The script of a bootstrap comes first, because it may create the same objects.
        self.shared.snapshot().filter(|view| may_write && view.initialize.as_deref() != Some(""))
    }

    /// Whether a restore, a recovery of tables or an upgrade is open.
    fn replaces_data(&self) -> bool {
        let mut runs =
            [RunSelector::Backups, RunSelector::Upgrade].into_iter().filter_map(|it| self.operations.state(&it));
        runs.any(|state| state.run.claims.contains(&Claim::Members))
    }

    /// Returns whether nothing is left to do.
    async fn round(&self, declaration: &Declaration, view: &ClusterView, fitted: &mut BTreeMap<String, i64>) -> bool {
        let mut outcome = self.pass(declaration, view, fitted).await;
        // The second pass fills the new databases.
        if outcome.as_ref().is_ok_and(|done| !done.changes.is_empty()) {
            outcome = self.pass(declaration, view, fitted).await;
        }
        let is_complete =
            outcome.as_ref().is_ok_and(|it| it.changes.is_empty() && it.obstacles.is_empty() && !it.waits);
        if self.view_on_duty().is_some() {
            self.shared.update(|state| state.fulfilled_declaration = is_complete.then(|| declaration.clone()));
            self.publish(
                outcome
                    .map_or_else(|error| vec![failed("read its roles and databases", &error)], |done| done.obstacles),
            );
        }
        is_complete
    }

    /// Looks, decides and acts. In the result, the changes that have failed are obstacles.
    async fn pass(
        &self,
        declaration: &Declaration,
        view: &ClusterView,
        fitted: &mut BTreeMap<String, i64>,
    ) -> Result<DeclaredPlan, PgError> {
        let installation = self.server.installation();
        let session = installation.connect_local(None, "Patroni", CONNECT_LIMIT).await?;
        let (own, files) = declared::inspect(&session, declaration.clone()).await?;
        let mut existing = declared::existing(&session, declaration).await?;
        drop(session);
        let mut failures = Vec::new();
        let with_extensions = declaration.databases.iter().filter(|(_, it)| !it.extensions.is_empty());
        for (name, _) in with_extensions.filter(|(name, _)| existing.databases.contains_key(*name)) {
            match declared::extensions_in(installation, name).await {
                Ok(extensions) => drop(existing.extensions.insert(name.clone(), extensions)),
                Err(error) => failures.push(failed(&format!("read the extensions of {name}"), &error)),
            }
        }
        note_fitting(&own, fitted);
        let facts = DeclaredFacts { own, existing, fitted: fitted.clone(), ..DeclaredFacts::default() };
        let mut plan = self.plan(facts, view).await;
        for change in std::mem::take(&mut plan.changes) {
            if self.view_on_duty().is_none() {
                break;
            }
            match declared::apply(installation, &change, &files).await {
                Ok(()) => {
                    let text = format!("postgresql.declared: {change}");
                    info!("{text}");
                    self.shared.events.own(EventKind::Agent, &text);
                    plan.changes.push(change);
                }
                Err(error) => failures.push(failed(&change.to_string(), &error)),
            }
        }
        plan.obstacles.extend(failures);
        Ok(plan)
    }

    /// Adds the other members to the facts. They are asked only if a change depends on them.
    async fn plan(&self, mut facts: DeclaredFacts, view: &ClusterView) -> DeclaredPlan {
        let me = self.shared.read(|state| state.node.name.clone());
        let others = view.members.iter().filter(|member| member.name != me && member.runs_pgherd());
        let (running, stopped): (Vec<&Member>, Vec<&Member>) = others.partition(|member| member.is_running());
        facts.is_member_away = !stopped.is_empty() || !view.expected_names().is_empty();
        facts.others = running.iter().map(|member| (member.name.to_string(), DeclaredReport::default())).collect();
        if facts.plan().waits {
            let reports = join_all(Vec::from_iter(running.iter().map(|member| self.report_of(member)))).await;
            facts.others.extend(reports.into_iter().flatten());
            for lost in running.iter().filter(|member| self.is_lost(member)) {
                facts.others.remove(lost.name.as_str());
                facts.is_member_away = true;
            }
        }
        facts.plan()
    }

    fn is_lost(&self, member: &Member) -> bool {
        let ttl = self.shared.read(|state| state.settings.ttl);
        self.silent.lock().is_lost(member, ttl)
    }

    async fn report_of(&self, member: &Member) -> Option<(String, DeclaredReport)> {
        Some((member.name.to_string(), self.ask::<ServerHealth>(member, "/server_health").await?.declared?))
    }

    /// The password of the REST API may be changing together with the others.
    async fn ask<T: DeserializeOwned>(&self, member: &Member, path: &str) -> Option<T> {
        for client in [self.peers.client(), self.peers.newest_client()] {
            let response = client.with_timeout(REPORT_LIMIT).get_guarded(member.api_url()?, path).await;
            self.silent.lock().note(&member.name, response.is_ok(), Instant::now());
            let response = response.ok()?;
            if response.status != 401 {
                return serde_json::from_str(&response.text).ok();
            }
        }
        None
    }

    /// Keeps the obstacles for `GET /server_health`, and logs each failure once.
    fn publish(&self, obstacles: Vec<DeclaredObstacle>) {
        let known = self.shared.read(|state| state.declared_obstacles.clone());
        for obstacle in obstacles.iter().filter(|obstacle| !known.contains(obstacle)) {
            if let DeclaredObstacle::Failed { action, error } = obstacle {
                warn!("postgresql.declared: cannot {action}: {error}");
            }
        }
        self.shared.update(|state| state.declared_obstacles = obstacles);
    }
}

fn note_fitting(own: &DeclaredReport, fitted: &mut BTreeMap<String, i64>) {
    for (role, state) in &own.passwords {
        if let PasswordState::Fits { version } = state {
            fitted.insert(role.clone(), *version);
        }
    }
}

fn failed(action: &str, error: &PgError) -> DeclaredObstacle {
    DeclaredObstacle::Failed { action: action.to_owned(), error: short(&error.to_string()) }
}
