//! Creates the points to which all groups can be restored: one each minute, and on request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::cycle::task::chain;
use crate::serving::gateway::Gateway;
use crate::shared_state::SharedState;
use pgherd_cluster::citus::points::{ConsistentPoint, LEAD, MINUTE, Points, point_name, utc};
use pgherd_dcs::update_points;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_postgres::Server;
use pgherd_postgres::citus::CitusSession;

/// After so many minutes without a point, `doctor` says why.
const TOLERATED_FAILURES: u32 = 5;

/// How often a requested point is tried. It gives way to every transaction that holds a lock for long.
const TRIES: usize = 5;

pub(super) struct PointMaker {
    server: Arc<Server>,
    shared: Arc<SharedState>,
    gateway: Arc<Gateway>,
    /// Why the last regular points are missing.
    failure: parking_lot::Mutex<Option<String>>,
}

/// In seconds since the epoch.
pub(super) fn now() -> i64 {
    SystemClock.now_ms() / 1000
}

async fn sleep_until(second: i64) {
    sleep(Duration::from_millis((second * 1000 + 1 - SystemClock.now_ms()).try_into().unwrap_or(0))).await;
}

impl PointMaker {
    pub(super) fn new(server: &Arc<Server>, shared: &Arc<SharedState>, gateway: &Arc<Gateway>) -> Self {
        let (server, shared, gateway) = (Arc::clone(server), Arc::clone(shared), Arc::clone(gateway));
        Self { server, shared, gateway, failure: parking_lot::Mutex::default() }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Runs until the task is dropped.
    pub(super) async fn run(&self) {
        let mut failures = 0;
        loop {
            let minute = ((now() + LEAD) / MINUTE + 1) * MINUTE;
            sleep_until(minute - LEAD).await;
            let is_due = self.shared.leads_as_primary() && self.server.installation().config().backup.is_some();
            let failure = if is_due { self.make_regular(minute).await.err() } else { None };
            failures = if failure.is_some() { failures + 1 } else { 0 };
            match (&failure, failures) {
                (Some(why), 1) => info!("Citus: there is no consistent point for {}: {why}", utc(minute)),
                (Some(why), TOLERATED_FAILURES) => warn!("Citus: no consistent point for {failures} minutes: {why}"),
                _ => {}
            }
            *self.failure.lock() = failure.filter(|_| failures >= TOLERATED_FAILURES);
        }
    }

    async fn make_regular(&self, minute: i64) -> Result<(), String> {
        self.begin(minute).await?;
        let point = self.create(minute).await?;
        if point.until > minute {
            return Err(format!("it took more than {LEAD} s"));
        }
        self.update(|points| points.add(ConsistentPoint { until: minute, ..point.clone() })).await
    }

    /// Creates and records a point now.
    pub(super) async fn make(&self, label: Option<&str>) -> Result<ConsistentPoint, String> {
        if let Some(label) = label {
            self.update(|points| points.check_label(label)).await??;
        }
        let mut made = Err(String::new());
        for _ in 0..TRIES {
            made = async { self.create(self.next_second().await?).await }.await;
            if made.is_ok() {
                break;
            }
        }
        let made = made.map_err(|why| format!("no point could be created in all groups: {why}"))?;
        let point = ConsistentPoint { label: label.map(str::to_owned), ..made };
        self.update(|points| points.add(point.clone())).await?;
        Ok(point)
    }

    /// Takes a second for a requested point, and returns when it has begun: a backup must end in an earlier one.
    pub(super) async fn next_second(&self) -> Result<i64, String> {
        let mut second = now() + 1;
        // These belong to a regular point.
        while (second + LEAD) % MINUTE <= LEAD {
            second += 1;
        }
        sleep_until(second).await;
        self.begin(second).await.map(|()| second)
    }

    async fn begin(&self, second: i64) -> Result<(), String> {
        match self.update(|points| (points.begin(second), points.begun)).await? {
            (true, _) => Ok(()),
            (false, begun) => Err(format!("there was one for {}, and this host's clock is not past that", utc(begun))),
        }
    }

    /// Reads or changes the key.
    pub(super) async fn update<T: Send>(&self, change: impl Fn(&mut Points) -> T + Send + Sync) -> Result<T, String> {
        async { update_points(&*self.gateway.dcs().await?, change).await }.await.map_err(|error| chain(&error))
    }

    async fn create(&self, second: i64) -> Result<ConsistentPoint, String> {
        // Commits would wait for a lost group.
        let problems = self.shared.read(|state| state.groups.clone()).unwrap_or_default().problems;
        if let Some(outage) = problems.into_iter().find(|problem| problem.is_outage) {
            return Err(outage.text);
        }
        let installation = self.server.installation();
        let names = installation.config().citus.as_ref().map(|citus| citus.databases.clone()).unwrap_or_default();
        let sessions = try_join_all(names.iter().map(|name| CitusSession::open(installation, name))).await?;
        let (first, others) = sessions.split_first().ok_or("no database is configured")?;
        let before = first.metadata().await?;
        if before.is_detached() {
            return Err("the coordinator is detached from the groups".to_owned());
        }
        try_join_all(others.iter().map(CitusSession::hold_commits)).await?;
        first.create_point(&point_name(second)).await?;
        let until = now() + 1;
        // This fails if a lock has not lasted.
        try_join_all(others.iter().map(CitusSession::resume)).await?;
        let groups: BTreeSet<u32> = before.groups();
        for session in &sessions {
            if session.metadata().await?.groups() != groups || groups.is_empty() {
                return Err("not all databases have the same groups registered; see `pgherdctl group list`".to_owned());
            }
        }
        for row in before.nodes.iter().filter(|row| row.is_primary) {
            first.secure_points(row.group, &row.address).await?;
        }
        Ok(ConsistentPoint { second, until, groups, ..ConsistentPoint::default() })
    }
}
