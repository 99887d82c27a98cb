//! The objects of a release in Kubernetes, and the copy of them that lets the hook take an upgrade back.

use std::error::Error as _;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::pods::{MemberPod, bytes, is_observed, is_rolled_out, items};
use super::values::{ChartValues, MemberSettings, SharedSettings};
use super::waiting::{Seen, until};
use crate::dcs::{DcsError, KubernetesNamespace, ObjectKind};
use crate::io::failure::{Failure, chain};

/// The annotation of the StatefulSet that has [`SavedRelease`] while an upgrade is open.
const SAVED: &str = "pgherd/before-upgrade";

/// What the members ran with before the upgrade.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedRelease {
    /// The specification of the StatefulSet.
    pub(super) spec: Value,
    pub(super) settings: MemberSettings,
    /// The old values of the shared settings that the upgrade has changed so far.
    pub(super) shared: SharedSettings,
    /// `managedFields` of the StatefulSet and of the ConfigMap.
    managers: [Value; 2],
}

pub(super) struct ReleaseObjects<'a> {
    api: KubernetesNamespace,
    values: &'a ChartValues,
    /// The name of the ConfigMap with the members' settings.
    config_map: String,
}

fn failed(error: DcsError) -> Failure {
    Failure::new("a request to Kubernetes has failed").because(error)
}

impl<'a> ReleaseObjects<'a> {
    pub(super) fn open(values: &'a ChartValues) -> Result<Self, Failure> {
        let api = KubernetesNamespace::open(&values.namespace).map_err(failed)?;
        Ok(Self { api, values, config_map: format!("{}-settings", values.name) })
    }

    async fn read(&self, kind: ObjectKind, name: &str) -> Result<Value, Failure> {
        let object = self.api.get(kind, name).await.map_err(failed)?;
        object.ok_or_else(|| Failure::new(format!("the {kind:?} {name} is missing: run Helm once with --no-hooks")))
    }

    pub(super) async fn find_stateful_set(&self) -> Result<Option<Value>, Failure> {
        self.api.get(ObjectKind::StatefulSet, &self.values.name).await.map_err(failed)
    }

    /// The StatefulSet, as soon as its controller has seen the last change.
    pub(super) async fn stateful_set(&self) -> Result<Value, Failure> {
        until(self.values.patience(), async || {
            let set = self.read(ObjectKind::StatefulSet, &self.values.name).await?;
            let is_seen = is_observed(&set);
            Ok(if is_seen { Seen::Done(set) } else { Seen::NotYet("Kubernetes has not seen the StatefulSet".into()) })
        })
        .await
    }

    async fn patch_stateful_set(&self, patch: &Value) -> Result<(), Failure> {
        self.api.patch(ObjectKind::StatefulSet, &self.values.name, patch).await.map_err(failed)
    }

    pub(super) async fn settings(&self) -> Result<MemberSettings, Failure> {
        let data = self.read(ObjectKind::ConfigMap, &self.config_map).await?["data"].take();
        serde_json::from_value(data).map_err(|it| Failure::new(format!("{} is empty", self.config_map)).because(it))
    }

    pub(super) async fn pods(&self) -> Result<Vec<MemberPod>, Failure> {
        let set = self.stateful_set().await?;
        let list = self.api.list(ObjectKind::Pod, &set["spec"]["selector"]["matchLabels"]).await.map_err(failed)?;
        Ok(items(&list["items"]).filter_map(|pod| MemberPod::read(&set, pod)).collect())
    }

    pub(super) async fn delete(&self, pod: &MemberPod) -> Result<(), Failure> {
        self.api.delete(ObjectKind::Pod, &pod.name).await.map_err(failed)
    }

    /// Lets the kubelet update the pod's files. It does so after each change of the pod, and otherwise once a minute.
    pub(super) async fn refresh_files(&self, pod: &MemberPod) -> Result<(), Failure> {
        let patch = json!({"metadata": {"annotations": {"pgherd/refreshed": jiff::Timestamp::now().to_string()}}});
        self.api.patch(ObjectKind::Pod, &pod.name, &patch).await.map_err(failed)
    }

    pub(super) async fn is_pgbouncer_ready(&self) -> Result<bool, Failure> {
        Ok(is_rolled_out(&self.read(ObjectKind::Deployment, &format!("{}-pgbouncer", self.values.name)).await?))
    }

    /// `None`: no upgrade is open.
    pub(super) async fn saved(&self) -> Result<Option<SavedRelease>, Failure> {
        let set = self.read(ObjectKind::StatefulSet, &self.values.name).await?;
        set["metadata"]["annotations"][SAVED].as_str().map(serde_json::from_str).transpose().map_err(|error| {
            Failure::new(format!("remove the damaged annotation {SAVED} of the StatefulSet")).because(error)
        })
    }

    /// Saves the objects, and stops Kubernetes from replacing pods. The copy of an interrupted upgrade stays, because
    /// the objects of that upgrade may not work.
    pub(super) async fn hold(&self, set: &Value, settings: &MemberSettings) -> Result<(), Failure> {
        let config_map = self.read(ObjectKind::ConfigMap, &self.config_map).await?;
        let saved = self.saved().await?.unwrap_or_else(|| SavedRelease {
            spec: set["spec"].clone(),
            settings: settings.clone(),
            shared: SharedSettings::new(),
            managers: [set, &config_map].map(|object| object["metadata"]["managedFields"].clone()),
        });
        self.save(&saved).await
    }

    pub(super) async fn save(&self, saved: &SavedRelease) -> Result<(), Failure> {
        let annotations = json!({SAVED: json!(saved).to_string()});
        let spec = json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}});
        self.patch_stateful_set(&json!({"metadata": {"annotations": annotations}, "spec": spec})).await
    }

    /// Closes the upgrade, so that `kubectl rollout restart` replaces pods again.
    pub(super) async fn release(&self) -> Result<(), Failure> {
        let Some(saved) = self.saved().await? else { return Ok(()) };
        let spec = json!({"updateStrategy": saved.spec["updateStrategy"]});
        self.patch_stateful_set(&json!({"metadata": {"annotations": {SAVED: null}}, "spec": spec})).await
    }

    pub(super) async fn scale(&self, set: &Value, replicas: u64) -> Result<(), Failure> {
        let (patch, managers) = (json!({"spec": {"replicas": replicas}}), &set["metadata"]["managedFields"]);
        self.patch_for_helm(ObjectKind::StatefulSet, &self.values.name, &patch, managers).await
    }

    pub(super) async fn restore(&self, saved: &SavedRelease) -> Result<(), Failure> {
        let [of_set, of_config_map] = &saved.managers;
        let data = merge_patch(&json!(self.settings().await?), &json!(saved.settings));
        self.patch_for_helm(ObjectKind::ConfigMap, &self.config_map, &json!({"data": data}), of_config_map).await?;
        let template = merge_patch(&self.stateful_set().await?["spec"]["template"], &saved.spec["template"]);
        let patch = json!({"spec": {"template": template, "replicas": saved.spec["replicas"]}});
        self.patch_for_helm(ObjectKind::StatefulSet, &self.values.name, &patch, of_set).await
    }

    /// Changes fields, and gives them back to their managers. Helm 4 changes and removes only fields that it manages.
    async fn patch_for_helm(
        &self,
        kind: ObjectKind,
        name: &str,
        patch: &Value,
        managers: &Value,
    ) -> Result<(), Failure> {
        self.api.patch(kind, name, patch).await.map_err(failed)?;
        self.api.patch(kind, name, &json!({"metadata": {"managedFields": managers}})).await.map_err(failed)
    }

    /// The claims whose volumes are smaller than `storage.size`, each with the patch that it still needs.
    async fn small_claims(&self, set: &Value) -> Result<Vec<(String, Option<Value>)>, Failure> {
        let ChartValues { name, replicas, storage, .. } = self.values;
        let Some(volume) = set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"].as_str() else {
            return Ok(Vec::new());
        };
        let mut small = Vec::new();
        for name in (0..*replicas).map(|ordinal| format!("{volume}-{name}-{ordinal}")) {
            let claim = self.api.get(ObjectKind::Claim, &name).await.map_err(failed)?.unwrap_or_default();
            // Kubernetes refuses to change a claim that has no volume yet.
            if claim["status"]["phase"] == "Bound" && bytes(&claim["status"]["capacity"]["storage"]) < bytes(storage) {
                let patch = json!({"spec": {"resources": {"requests": {"storage": storage}}}});
                small.push((name, (bytes(requested(&claim)) < bytes(storage)).then_some(patch)));
            }
        }
        Ok(small)
    }

    /// Asks Kubernetes whether the volumes can get their size, and changes nothing.
    pub(super) async fn check_claims(&self, set: &Value) -> Result<(), Failure> {
        let first = requested(&set["spec"]["volumeClaimTemplates"][0]);
        if bytes(&self.values.storage) < bytes(first) {
            return Err(Failure::new(format!("volumes cannot shrink: set storage.size to {first} or more")));
        }
        for (name, patch) in self.small_claims(set).await? {
            let Some(patch) = patch else { continue };
            self.api.try_patch(ObjectKind::Claim, &name, &patch).await.map_err(|why| {
                let next = "keep storage.size, or set allowVolumeExpansion in its storage class";
                Failure::new(format!("the claim {name} cannot grow: {next}"))
                    .because(chain(why.source().unwrap_or(&why)))
            })?;
        }
        Ok(())
    }

    /// Requests the size for all volumes. Returns a claim whose volume does not have it yet.
    pub(super) async fn grow_claims(&self, set: &Value) -> Result<Option<String>, Failure> {
        let small = self.small_claims(set).await?;
        for (name, patch) in &small {
            let Some(patch) = patch else { continue };
            self.api.patch(ObjectKind::Claim, name, patch).await.map_err(failed)?;
        }
        Ok(small.into_iter().next().map(|(name, _)| name))
    }
}

fn requested(claim: &Value) -> &Value {
    &claim["spec"]["resources"]["requests"]["storage"]
}

/// The JSON merge patch (RFC 7386) that turns one value into the other.
fn merge_patch(from: &Value, to: &Value) -> Value {
    let (Some(old), Some(new)) = (from.as_object(), to.as_object()) else { return to.clone() };
    old.keys().chain(new.keys()).map(|key| (key.clone(), merge_patch(&from[key], &to[key]))).collect()
}
