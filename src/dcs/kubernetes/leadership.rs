//! The methods for members: they update the member's pod and the leader's record. [`super`] explains why two members
//! never lead at the same time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::access::ApiServers;
use super::api::{ApiError, ApiOperation};
use super::objects::{self, LeaderRecord, Object, ObjectNames, Resource, StateDocument};
use super::{ExpectedVersion, Kubernetes, TRIES, pod};
use crate::changed::{ChangedSetting, changed_settings};
use crate::layout::{read, write};
use crate::{DcsError, Epochs, Leadership, Timing};
use pgherd_cluster::{MemberName, Status, SyncState, Version};
use pgherd_config::{DcsConfig, KubernetesConfig};
use pgherd_io::clock;

impl Kubernetes {
    /// Writes this member as the leader into the object as it was read. `None`: the object has changed since, or the
    /// write has changed nothing.
    async fn write_leader_record(
        &self,
        operation: &ApiOperation,
        seen: Option<&Object>,
        status: Option<&Status>,
        is_confirmed: bool,
    ) -> Result<Option<Object>, DcsError> {
        let me = self.me(operation.what)?;
        let subsets = self.subsets(operation, me).await;
        let before = seen.map(LeaderRecord::of).unwrap_or_default();
        let is_mine = before.leader() == Some(me);
        let now = objects::time(clock::local_now().timestamp());
        let begin = Instant::now();
        let (ttl, acquired) = {
            let mut own = self.own.lock();
            let is_attached = is_mine && before.acquired.is_some() && before.acquired == own.acquired;
            let acquired = own.acquired.take().filter(|_| is_attached).unwrap_or_else(|| now.clone());
            own.acquired = Some(acquired.clone());
            own.unconfirmed = (!is_confirmed).then(|| acquired.clone());
            let left = own.renewed.map_or(Duration::ZERO, |(at, ttl)| (at + ttl).saturating_duration_since(begin));
            (self.ttl().max(Duration::from_secs(left.as_secs_f64().ceil() as u64)), acquired)
        };
        let transitions = before.transitions(seen.is_some() && !is_mine);
        let mut annotations = status.map(objects::status).unwrap_or_default();
        for (name, value) in [
            ("leader", me.to_string()),
            ("ttl", ttl.as_secs().to_string()),
            ("renewTime", now),
            ("acquireTime", acquired),
            ("transitions", transitions.to_string()),
        ] {
            annotations.insert(name.to_owned(), value.into());
        }
        let version = seen.map(Object::version);
        let written = self
            .write_with(operation, StateDocument::Leader, &annotations, ExpectedVersion::At(version), subsets)
            .await?;
        let written = written.filter(|object| Some(object.version()) != version);
        if written.is_some() {
            self.own.lock().renewed = Some((begin, ttl));
        }
        Ok(written)
    }

    /// The `subsets` of the Endpoints while this member leads. `None`: ConfigMaps are used, or the pod's address is
    /// unknown.
    async fn subsets(&self, operation: &ApiOperation, me: &MemberName) -> Option<Value> {
        if !self.api.names.is_endpoints {
            return None;
        }
        let known = self.own.lock().subsets.clone();
        if known.is_some() {
            return known;
        }
        let pod = self.api.read_whole(operation, Resource::Pods, me).await.ok().flatten().unwrap_or_default();
        let subsets = pod::subsets(&self.config.lock(), me, &pod);
        self.own.lock().subsets.clone_from(&subsets);
        subsets
    }

    /// Removes the leader's name from the record if `is_expected` accepts it. `false`: it does not, or there is no
    /// leader.
    async fn clear_leader(
        &self,
        operation: &ApiOperation,
        status: Option<&Status>,
        is_expected: impl Fn(&LeaderRecord) -> bool + Send,
    ) -> Result<bool, DcsError> {
        let mut annotations = status.map(objects::status).unwrap_or_default();
        annotations.insert("leader".to_owned(), Value::Null);
        let mut seen = self.own.lock().leader.take().filter(|object| is_expected(&LeaderRecord::of(object)));
        for _ in 0..TRIES {
            if seen.is_none() {
                seen = self.read(operation, StateDocument::Leader).await?;
            }
            let Some(object) = seen.take() else { return Ok(false) };
            let record = LeaderRecord::of(&object);
            if record.leader().is_none() || !is_expected(&record) {
                return Ok(false);
            }
            let expected = ExpectedVersion::At(Some(object.version()));
            if self
                .write_with(operation, StateDocument::Leader, &annotations, expected, Some(json!([])))
                .await?
                .is_some()
            {
                return Ok(true);
            }
        }
        Err(contended(operation))
    }

    /// Removes the leader's label from pods whose agents have not done so although this member leads. A pod that has
    /// changed since it was read is skipped.
    async fn unlabel_others(&self, operation: &ApiOperation, role_label: &str) {
        let mislabelled = std::mem::take(&mut self.own.lock().mislabelled);
        for pod in mislabelled {
            let version = pod.version().to_string();
            let body = json!({"metadata": {"resourceVersion": version, "labels": {role_label: null}}});
            match self.api.patch(operation, Resource::Pods, pod.name(), &body).await {
                Ok(_) => tracing::info!(pod = pod.name(), "the pod had the leader's label; it was removed"),
                Err(failed) => tracing::debug!(?failed, pod = pod.name(), "the pod keeps the leader's label"),
            }
        }
    }
}

fn contended(operation: &ApiOperation) -> DcsError {
    DcsError::unavailable(format!("{}: the leader's object changes all the time", operation.what))
}

#[async_trait]
impl Leadership for Kubernetes {
    fn set_timing(&self, timing: Timing) {
        self.timing.send_replace(timing);
    }

    fn lease_duration(&self) -> Duration {
        self.own.lock().renewed.map_or_else(|| self.ttl(), |(_, ttl)| ttl)
    }

    fn epochs(&self) -> Option<&dyn Epochs> {
        Some(self)
    }

    fn reconfigure(&self, config: &DcsConfig) -> Result<Vec<ChangedSetting>, DcsError> {
        let DcsConfig::Kubernetes(new) = config else { return Ok(Vec::new()) };
        let old = Arc::clone(&self.config.lock());
        let object_names = |config: &KubernetesConfig| ObjectNames::new(config, "", None);
        if object_names(&old) != object_names(new) {
            return Err(DcsError::Config(
                "`namespace`, `labels`, `scope_label` and `use_endpoints` of the section `kubernetes` say where the \
                 cluster's state is; stop all members to change them"
                    .to_owned(),
            ));
        }
        *self.api.servers.lock() = ApiServers::open(new)?;
        *self.config.lock() = Arc::new((**new).clone());
        self.own.lock().subsets = None;
        self.restarts.send_modify(|count| *count += 1);
        Ok(changed_settings([
            ("kubernetes.role_label", old.role_label != new.role_label),
            ("kubernetes.leader_label_value", old.leader_label_value != new.leader_label_value),
            ("kubernetes.follower_label_value", old.follower_label_value != new.follower_label_value),
            ("kubernetes.standby_leader_label_value", old.standby_leader_label_value != new.standby_leader_label_value),
            ("kubernetes.tmp_role_label", old.tmp_role_label != new.tmp_role_label),
            ("kubernetes.bootstrap_labels", old.bootstrap_labels != new.bootstrap_labels),
            ("kubernetes.pod_ip", old.pod_ip != new.pod_ip),
            ("kubernetes.ports", old.ports != new.ports),
            ("kubernetes.cacert", old.cacert != new.cacert),
            ("kubernetes.context", old.context != new.context),
            ("kubernetes.kubeconfig", old.kubeconfig != new.kubeconfig),
            ("kubernetes.retriable_http_codes", old.retriable_http_codes != new.retriable_http_codes),
            ("kubernetes.bypass_api_service", old.bypass_api_service != new.bypass_api_service),
        ]))
    }

    async fn touch_member(&self, value: &Map<String, Value>) -> Result<(), DcsError> {
        let operation = self.operation("writing the member key", true);
        let me = self.me(operation.what)?;
        let config = Arc::clone(&self.config.lock());
        self.unlabel_others(&operation, &config.role_label).await;
        let labels = pod::labels(&config, self.leader().as_deref() == Some(me), value);
        let is_current = |pod: &Object| {
            let status = pod.annotation("status").map(|text| read::member(text.as_bytes()));
            status.is_some_and(|status| write::is_same(&status, value))
                && labels.iter().all(|(name, value)| pod.label(name) == value.as_deref())
        };
        if self.own.lock().pod.as_ref().is_some_and(is_current) {
            return Ok(());
        }
        self.own.lock().pod = None;
        let annotations = objects::annotation("status", Some(write::object(value)));
        let body = json!({"metadata": {"labels": labels, "annotations": annotations}});
        let refused = |why: String| DcsError::Refused { what: operation.what.to_owned(), source: Some(why.into()) };
        let pod = match self.api.patch(&operation, Resource::Pods, me, &body).await {
            Ok(pod) => pod,
            Err(ApiError::Absent) => {
                let namespace = &config.namespace;
                return Err(refused(format!(
                    "there is no pod `{me}` in namespace `{namespace}`; `name` must be the pod's name, and \
                     `kubernetes.namespace` its namespace"
                )));
            }
            Err(failed) => return Err(failed.into_error(operation.what)),
        };
        if let Some(label) = self.api.names.missing_label(&pod) {
            return Err(refused(format!(
                "the pod `{me}` lacks the label `{label}`, without which the other members do not find it"
            )));
        }
        self.min_pods_version.fetch_max(pod.version(), Ordering::Relaxed);
        self.own.lock().pod = Some(pod);
        Ok(())
    }

    async fn withdraw_member(&self) -> Result<(), DcsError> {
        Ok(())
    }

    async fn acquire_leader(&self, sync: Option<&SyncState>) -> Result<bool, DcsError> {
        let operation = self.operation("taking the leader key", true);
        self.me(operation.what)?;
        for _ in 0..TRIES {
            let seen = self.read(&operation, StateDocument::Leader).await?;
            if self.leader().is_some() {
                return Ok(false);
            }
            if self.write_leader_record(&operation, seen.as_ref(), None, sync.is_none()).await?.is_none() {
                continue;
            }
            let Some(read) = sync else { return Ok(true) };
            if StateDocument::Sync.version(self.read(&operation, StateDocument::Sync).await?.as_ref()) == read.version {
                self.own.lock().unconfirmed = None;
                return Ok(true);
            }
            let own = self.own.lock().acquired.clone();
            self.clear_leader(&operation, None, |record| record.acquired == own).await?;
            return Ok(false);
        }
        Err(contended(&operation))
    }

    async fn holds_leader_key(&self) -> Result<bool, DcsError> {
        let operation = self.operation("reading the leader key", true);
        let me = self.me(operation.what)?;
        let found = self.read(&operation, StateDocument::Leader).await?;
        Ok(found.is_some_and(|object| LeaderRecord::of(&object).leader() == Some(me)))
    }

    async fn renew_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let operation = self.operation("renewing the leader key", true);
        let me = self.me(operation.what)?;
        // If the renewal fails, the next cycle must notice that the server does not respond. Otherwise the watch
        // reports the renewal.
        self.distrust_watches();
        let mut seen = self.own.lock().leader.take();
        for _ in 0..TRIES {
            if seen.is_none() {
                seen = self.read(&operation, StateDocument::Leader).await?;
            }
            let record = seen.as_ref().map(LeaderRecord::of).unwrap_or_default();
            if record
                .leader()
                .map_or_else(|| self.leaves_key_absent.load(Ordering::Acquire), |name| name != me.as_str())
            {
                return Ok(false);
            }
            if self.own.lock().is_unconfirmed(&record) {
                self.clear_leader(&operation, None, |found| found.acquired == record.acquired).await?;
                return Ok(false);
            }
            if self.write_leader_record(&operation, seen.as_ref(), status, true).await?.is_some() {
                return Ok(true);
            }
            seen = None;
        }
        Err(contended(&operation))
    }

    async fn take_leader(&self) -> Result<(), DcsError> {
        let operation = self.operation("taking the leader key", true);
        for _ in 0..TRIES {
            let seen = self.read(&operation, StateDocument::Leader).await?;
            if self.write_leader_record(&operation, seen.as_ref(), None, true).await?.is_some() {
                return Ok(());
            }
        }
        Err(contended(&operation))
    }

    async fn release_leader(&self, status: Option<&Status>) -> Result<bool, DcsError> {
        let operation = self.operation("releasing the leader key", true);
        let me = self.me(operation.what)?;
        let is_released = self.clear_leader(&operation, status, |record| record.leader() == Some(me)).await?;
        if let Some(status) = status.filter(|_| !is_released) {
            self.write(&operation, StateDocument::Leader, &objects::status(status), ExpectedVersion::Any).await?;
        }
        Ok(is_released)
    }

    async fn release_dead_leader(&self, seen: Version) -> Result<bool, DcsError> {
        let operation = self.operation("releasing the leader key of a dead member", true);
        self.clear_leader(&operation, None, |record| record.version() == seen).await
    }
}
