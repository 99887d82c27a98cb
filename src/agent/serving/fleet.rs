//! What the platform of a fleet asks a member beyond the usual checks. In other clusters, this sends no request.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::gateway::Gateway;
use crate::config::configuration::ConfigFiles;
use pgherd_cluster::symptoms::FailingStep;
use pgherd_config::fleet::FleetMarker;
use pgherd_io::spawn;
use pgherd_io::tls::host_files::HostFiles;
use pgherd_postgres::Server;

/// These requests need no password, so they share an answer for this time.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How long the disk may take. Afterwards, the last answer counts.
const DISK_LIMIT: Duration = Duration::from_millis(100);

/// Time between two looks at what `pgherd up` says about the record.
const MARKER_PERIOD: Duration = Duration::from_secs(5);

/// The agent waits this long between two looks if its host belongs to no fleet yet.
const NO_MARKER_PERIOD: Duration = Duration::from_secs(30);

/// Lets the member publish why `pgherd up` cannot use the fleet's record, until the task is dropped.
async fn watch_record(files: Arc<ConfigFiles>, server: Arc<Server>) {
    let mut pause = MARKER_PERIOD;
    loop {
        sleep(pause).await;
        let ca = files.local().ctl.cacert.clone();
        let marker = match ca {
            Some(ca) => spawn::blocking(move || HostFiles::beside(ca.as_ref()).fleet()).await.ok().flatten(),
            None => None,
        };
        pause = if marker.is_some() { MARKER_PERIOD } else { NO_MARKER_PERIOD };
        server.set_step_error(FailingStep::FleetRecord, marker.and_then(|it| it.record_error).as_deref());
    }
}

/// The last answer, and when it came.
#[derive(Default)]
struct SharedAnswer<T>(Mutex<Option<(T, Instant)>>);

impl<T: Clone> SharedAnswer<T> {
    async fn or_ask(&self, ask: impl Future<Output = T>) -> T {
        let mut last = self.0.lock().await;
        match last.as_ref().filter(|(_, at)| at.elapsed() < MAX_AGE) {
            Some((answer, _)) => answer.clone(),
            None => last.insert((ask.await, Instant::now())).0.clone(),
        }
    }
}

/// The checks of one member.
pub(crate) struct FleetChecks {
    files: Arc<ConfigFiles>,
    server: Arc<Server>,
    gateway: Arc<Gateway>,
    processors: u32,
    /// Held until the disk has answered.
    reading: Arc<Mutex<()>>,
    marker: watch::Sender<Option<FleetMarker>>,
    etcd_problem: SharedAnswer<Option<String>>,
    statements: SharedAnswer<Option<u32>>,
    _record_watch: AbortOnDropHandle<()>,
}

impl FleetChecks {
    pub(crate) fn new(files: &Arc<ConfigFiles>, server: &Arc<Server>, gateway: &Arc<Gateway>) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            files: Arc::clone(files),
            server: Arc::clone(server),
            gateway: Arc::clone(gateway),
            processors: u32::try_from(processors).unwrap_or(u32::MAX),
            reading: Arc::default(),
            marker: watch::Sender::default(),
            etcd_problem: SharedAnswer::default(),
            statements: SharedAnswer::default(),
            _record_watch: AbortOnDropHandle::new(spawn::task(watch_record(Arc::clone(files), Arc::clone(server)))),
        }
    }

    /// `None`: the member is no part of a fleet. It can become one while it runs.
    async fn marker(&self) -> Option<FleetMarker> {
        let ca = self.files.local().ctl.cacert.clone()?;
        let marker = self.marker.clone();
        let read = async {
            let turn = Arc::clone(&self.reading).lock_owned().await;
            spawn::blocking(move || {
                let _turn = turn;
                marker.send_replace(HostFiles::beside(ca.as_ref()).fleet());
            })
            .await
        };
        let _ = timeout(DISK_LIMIT, read).await;
        self.marker.borrow().clone()
    }

    /// Why the platform must not end another machine yet: this one cannot use the record in the backup repository, or
    /// the fleet's own etcd lacks a server.
    pub(crate) async fn problem(&self) -> Option<String> {
        if let Some(why) = self.marker().await?.record_error {
            return Some(why);
        }
        let ask = async {
            let Some(etcd) = self.gateway.own_etcd().await? else { return Ok(()) };
            let (state, cluster) = (etcd.state().await?, self.files.local().scope.clone());
            state.outage(&cluster).or_else(|| state.problems(&cluster).pop()).map_or(Ok(()), |it| Err(it.text))
        };
        self.etcd_problem.or_ask(async { ask.await.err() }).await
    }

    /// The running statements of clients per processor.
    pub(crate) async fn read_load(&self) -> Option<f64> {
        self.marker().await?;
        let statements = self.statements.or_ask(self.server.running_statements()).await?;
        Some(f64::from(statements) / f64::from(self.processors))
    }
}
