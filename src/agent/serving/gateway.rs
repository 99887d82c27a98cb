//! Does in the DCS what clients without access to it ask for. It has a connection of its own, as a command has: that
//! of the loop may answer from a cache. It is opened by the first such request.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::silent_runs::SilentRuns;
use crate::config::configuration::ConfigFiles;
use crate::shared_state::SharedState;
use pgherd_api::gateway::{
    DcsGateway, DcsLatency, DcsRead, DcsWrite, EtcdHosts, KnownLogins, Verified, Versioned, Written,
};
use pgherd_api::invitation::Authority;
use pgherd_api::role_for_order;
use pgherd_cluster::access::Requester;
use pgherd_cluster::guards::{self, DocumentRefusal};
use pgherd_cluster::operations::running::Runs;
use pgherd_cluster::{Operations, printable};
use pgherd_config::LocalConfig;
use pgherd_dcs::{self as dcs, ClusterLocation, Dcs, DcsError, RecordKey, Timing, latency, update_logins};
use pgherd_etcd::OwnEtcd;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::chain;
use pgherd_io::spawn;

/// How long a request is repeated. `pgherdctl` waits a second longer, so that it learns the cause.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request waits for the logins.
const LOGINS_LIMIT: Duration = Duration::from_secs(2);

/// Number of reads and of writes that measure the latency.
const SAMPLES: usize = 10;

/// With the settings for which it was opened. A reload may bring new certificates.
type Connection = (Arc<LocalConfig>, Arc<dyn Dcs>);

/// The agent as a client of the DCS.
pub(crate) struct Gateway {
    files: Arc<ConfigFiles>,
    shared: Arc<SharedState>,
    connection: Mutex<Option<Connection>>,
    /// With the times at which their last read began and ended.
    logins: Mutex<(KnownLogins, Option<[Instant; 2]>)>,
    silent_runs: parking_lot::Mutex<SilentRuns>,
}

fn location(local: &LocalConfig) -> ClusterLocation<'_> {
    let citus_group = local.citus.as_ref().map(|citus| citus.group);
    ClusterLocation { namespace: &local.namespace, scope: &local.scope, citus_group }
}

/// For work that reads files.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DcsError> + Send + 'static,
) -> Result<T, DcsError> {
    spawn::blocking(work).await.map_err(|error| DcsError::unavailable(error.to_string()))?
}

fn written(is_written: bool) -> Written {
    if is_written { Written::Done } else { Written::Conflict("the key has another version".to_owned()) }
}

impl Gateway {
    pub(crate) fn new(files: &Arc<ConfigFiles>, shared: &Arc<SharedState>) -> Self {
        let (files, shared) = (Arc::clone(files), Arc::clone(shared));
        Self { files, shared, connection: Mutex::default(), logins: Mutex::default(), silent_runs: Default::default() }
    }

    pub(crate) async fn dcs(&self) -> Result<Arc<dyn Dcs>, DcsError> {
        let (local, mut connection) = (self.files.local(), self.connection.lock().await);
        if let Some((_, dcs)) = connection.as_ref().filter(|(known, _)| Arc::ptr_eq(known, &local)) {
            return Ok(Arc::clone(dcs));
        }
        let (config, timing) = (Arc::clone(&local), Timing { retry_timeout: RETRY_TIMEOUT, ..Timing::default() });
        let dcs = blocking(move || dcs::connect_as_operator(&config.dcs, &location(&config), timing)).await?;
        *connection = Some((local, Arc::clone(&dcs)));
        Ok(dcs)
    }

    /// A new connection to the keys of another group.
    pub(crate) async fn dcs_of_group(&self, group: u32) -> Result<Arc<dyn Dcs>, DcsError> {
        let (local, timing) = (self.files.local(), Timing { retry_timeout: RETRY_TIMEOUT, ..Timing::default() });
        let connect = move || {
            dcs::connect_as_operator(
                &local.dcs,
                &ClusterLocation { citus_group: Some(group), ..location(&local) },
                timing,
            )
        };
        blocking(connect).await
    }

    /// `None`: the hosts of the cluster do not run its DCS.
    pub(crate) async fn own_etcd(&self) -> Result<Option<OwnEtcd>, String> {
        let local = self.files.local();
        let etcd = spawn::blocking(move || OwnEtcd::open(&local.dcs)).await.map_err(|error| error.to_string())??;
        Ok(etcd.filter(|etcd| etcd.list.own_host.is_some()))
    }

    async fn health(&self) -> Result<Value, DcsError> {
        let (local, ttl) = (self.files.local(), self.shared.read(|state| state.settings.ttl));
        let timing = Timing { ttl, retry_timeout: RETRY_TIMEOUT, ..Timing::default() };
        let check = blocking(move || dcs::open_health_check(&local.dcs, &location(&local), timing)).await?;
        Ok(json!(check.check_health().await?))
    }

    async fn etcd_hosts(&self) -> Result<Option<EtcdHosts>, String> {
        let Some(etcd) = self.own_etcd().await? else { return Ok(None) };
        let (state, has_no_surplus) = tokio::join!(etcd.state(), etcd.has_no_surplus());
        state.map(|state| Some(EtcdHosts { has_units: state.has_units, state, has_no_surplus }))
    }

    async fn read_record(&self, key: RecordKey) -> Result<Value, DcsError> {
        let (bytes, version) = self.dcs().await?.read_record(key).await?;
        if key == RecordKey::Runs {
            self.silent_runs.lock().note(&Runs::read(&bytes));
        }
        Ok(json!(Versioned { value: serde_json::from_slice::<Value>(&bytes).unwrap_or_default(), version }))
    }

    /// The write is always conditional, so that the guard has seen the document that it replaces.
    async fn write_config(&self, new: Versioned<Map<String, Value>>) -> Result<Written, DcsError> {
        let dcs = self.dcs().await?;
        let view = dcs.load().await?;
        let version = view.config.as_ref().map(|config| config.version);
        if new.version.is_some() && new.version != version {
            return Ok(written(false));
        }
        match guards::check_config(view.config_document(), &new.value) {
            Ok(()) => {}
            Err(DocumentRefusal::OfSites(_)) if view.is_pairing_step(&new.value) => {}
            Err(why) => return Ok(Written::Refused(why)),
        }
        dcs.write_config(&new.value, version).await.map(written)
    }

    /// `guard` and `accept` get the present and the proposed value. `accept` returns the new value, and lines for the
    /// log.
    async fn write_record(
        &self,
        key: RecordKey,
        proposed: Versioned<Value>,
        client: &Verified,
        guard: fn(&Value, &Value) -> Result<(), DocumentRefusal>,
        accept: impl FnOnce(&[u8], &[u8]) -> Result<(Vec<u8>, Vec<String>), String>,
    ) -> Result<Written, DcsError> {
        let dcs = self.dcs().await?;
        let (present, version) = dcs.read_record(key).await?;
        if version != proposed.version {
            return Ok(written(false));
        }
        if let Err(why) = guard(&serde_json::from_slice(&present).unwrap_or_default(), &proposed.value) {
            return Ok(Written::Refused(why));
        }
        let (value, said) = match accept(&present, proposed.value.to_string().as_bytes()) {
            Ok(accepted) => accepted,
            Err(why) => return Ok(Written::Forbidden(why)),
        };
        let is_written = dcs.write_record(key, &value, version).await?;
        let by = Requester::describe(Some(&client.requester), None).unwrap_or_default();
        said.iter().filter(|_| is_written).for_each(|text| audit(&self.shared, &format!("{text:.200} by {by}")));
        Ok(written(is_written))
    }

    async fn remove_host(&self, name: &str) -> Result<Written, String> {
        let Some(etcd) = self.own_etcd().await? else {
            return Ok(Written::Absent("the hosts of this cluster run no etcd".to_owned()));
        };
        Ok(match etcd.remove_host(name).await? {
            true => Written::Done,
            false => Written::Conflict(format!("{name} runs a member")),
        })
    }
}

/// Writes a line about an accepted request into the log and the events.
pub(super) fn audit(shared: &SharedState, text: &str) {
    let text = printable::line(text);
    tracing::info!("{text}");
    shared.events.access(&text);
}

#[async_trait]
impl DcsGateway for Gateway {
    async fn read(&self, subject: DcsRead) -> Result<Value, DcsError> {
        match subject {
            DcsRead::Cluster => Ok(json!(self.dcs().await?.load().await?)),
            DcsRead::Operations => self.read_record(RecordKey::Operations).await,
            DcsRead::Runs => self.read_record(RecordKey::Runs).await,
            DcsRead::Health => self.health().await,
            DcsRead::Latency => {
                let (reads, writes) = latency::measure(&*self.dcs().await?, SAMPLES).await?;
                Ok(json!(DcsLatency { reads, writes }))
            }
            DcsRead::Etcd => Ok(json!(self.etcd_hosts().await.map_err(DcsError::unavailable)?)),
        }
    }

    async fn write(&self, change: DcsWrite, client: &Verified) -> Result<Written, DcsError> {
        let (dcs, Verified { requester, role }) = (self.dcs().await?, client);
        match change {
            DcsWrite::Config(new) => self.write_config(new).await,
            DcsWrite::Failover(new) => match guards::check_failover(&new.value) {
                Ok(()) => dcs.write_failover(&new.value, new.version).await.map(written),
                Err(why) => Ok(Written::Refused(why)),
            },
            DcsWrite::Operations(new) => {
                let accept = |present: &[u8], proposed: &[u8]| {
                    let mut all = Operations::read(present);
                    let proposed = Operations::read(proposed);
                    let is_worker = self.files.local().citus.as_ref().is_some_and(|citus| !citus.is_coordinator());
                    if is_worker
                        && proposed
                            .iter()
                            .any(|new| new.command.starts_with("invite") && all.iter().all(|it| it.id != new.id))
                    {
                        return Err("group 0 has the invitations; use a login of that group, or a member".to_owned());
                    }
                    all.accept(&proposed, requester, *role).map(|said| (all.to_bytes(), said))
                };
                self.write_record(RecordKey::Operations, new, client, guards::check_operations, accept).await
            }
            DcsWrite::Runs(new) => {
                let accept = |present: &[u8], proposed: &[u8]| {
                    let (mut all, proposed) = (Runs::read(present), Runs::read(proposed));
                    all.give_up(&proposed, |run| self.silent_runs.lock().contains(run));
                    let said = all.accept(&proposed, requester, *role, role_for_order)?;
                    Ok((all.to_bytes(), said))
                };
                self.write_record(RecordKey::Runs, new, client, guards::check_runs, accept).await
            }
            DcsWrite::RemoveHost(name) => self.remove_host(&name).await.map_err(DcsError::unavailable),
            DcsWrite::IssueLogin(login) => Ok(match &self.files.local().restapi.authentication {
                None => Written::Conflict("this member asks for no password; set restapi.authentication first".into()),
                Some((user, _)) if user.eq_ignore_ascii_case(&login.name) => {
                    Written::Conflict(format!("{user} is the login of the members"))
                }
                Some(_) => {
                    let issued = update_logins(&*dcs, |logins| logins.issue(&login)).await?;
                    issued.map_or_else(Written::Conflict, |()| Written::Done)
                }
            }),
            DcsWrite::RevokeLogin(name) => {
                let revoked = update_logins(&*dcs, |logins| logins.revoke(|other| other == name)).await?;
                Ok(if revoked.is_empty() {
                    Written::Absent(format!("there is no login {name}"))
                } else {
                    Written::Done
                })
            }
        }
    }

    async fn logins(&self, max_age: Duration) -> KnownLogins {
        let arrived = Instant::now();
        let mut guard = self.logins.lock().await;
        let (known, last) = &mut *guard;
        // Requests that have waited for a read share its result, also a failure.
        let is_current = |[began, ended]: [Instant; 2]| {
            began + max_age > arrived || (known.problem.is_some() && ended + max_age > arrived)
        };
        if !last.is_some_and(is_current) {
            let began = Instant::now();
            let read = timeout(LOGINS_LIMIT, async { self.dcs().await?.read_logins().await }).await;
            match read.unwrap_or_else(|_| Err(DcsError::unavailable(format!("no answer within {LOGINS_LIMIT:?}")))) {
                Ok(logins) => *known = KnownLogins { logins: Arc::new(logins), problem: None },
                Err(error) => known.problem = Some(chain(&error)),
            }
            *last = Some([began, Instant::now()]);
        }
        known.clone()
    }

    async fn token(&self, until: u32) -> Result<String, String> {
        let read = async { self.dcs().await?.read_operations().await };
        let (operations, _) = read.await.map_err(|error| chain(&error))?;
        let now = SystemClock.now_ms() / 1000;
        if !operations.invitations().any(|(_, record)| record.until == until && record.is_open(now)) {
            return Err("no open invitation ends at this time".to_owned());
        }
        let local = self.files.local();
        let invite = move || Authority::read(local.ctl.cacert.as_deref()).map(|it| it.invite(&local.scope, until));
        let invitation = spawn::blocking(invite).await.map_err(|error| error.to_string())?;
        invitation.map(|invitation| invitation.to_string()).map_err(|error| chain(&error))
    }
}
