//! The steps that bring the members to the StatefulSet and the ConfigMap of their release.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::copies::Copies;
use super::members::Members;
use super::objects::ReleaseObjects;
use super::pods::{MemberPod, replicas};
use super::values::{ChartValues, MemberSettings, SharedSettings, leaves};
use super::waiting::{Seen, say, until};
use crate::cluster::{ClusterView, Member, MemberReport};
use crate::config::Dynamic;
use crate::io::failure::Failure;
use pgherd_answers::view::{self, Groups};

mod in_force;
mod way_back;

/// Whether the objects are those of the upgrade, or the restored ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    /// `has_same_pods`: the upgrade has not changed the pods' template, so the running agents have read its settings.
    Back {
        has_same_pods: bool,
    },
}

pub(super) struct Convergence<'a> {
    values: &'a ChartValues,
    objects: &'a ReleaseObjects<'a>,
    members: Members,
    /// `None`: the release is being installed.
    old: Option<&'a MemberSettings>,
    new: &'a MemberSettings,
    direction: Direction,
}

/// Waits until only the first pods are left.
pub(super) async fn wait_for_removal(
    values: &ChartValues,
    objects: &ReleaseObjects<'_>,
    count: u64,
) -> Result<(), Failure> {
    until(values.patience(), async || {
        let left = objects.pods().await?.into_iter().find(|pod| pod.ordinal >= count);
        Ok(Seen::unless(left.map(|pod| format!("the pod {} has not ended", pod.name))))
    })
    .await
}

/// Fails if this cluster would complete no commit with only one member of the release.
/// `becomes_strict`: the upgrade will set `synchronous_mode_strict`.
pub(super) fn check_single_member(
    values: &ChartValues,
    view: &ClusterView,
    becomes_strict: bool,
) -> Result<(), Failure> {
    let Some((settings, _)) = view.config_document().map(Dynamic::from_document) else { return Ok(()) };
    let is_strict = (settings.synchronous_mode_strict || becomes_strict)
        && settings.is_synchronous()
        && !settings.is_standby_cluster();
    // With an external etcd, the cluster may have members outside of this release.
    if is_strict && view.members.iter().all(|member| member.name.starts_with(&values.name)) {
        return Err(Failure::new(
            "with synchronous_mode_strict, a single member completes no commit; keep two replicas, or set \
             config.bootstrap.dcs.synchronous_mode_strict to false",
        ));
    }
    Ok(())
}

impl<'a> Convergence<'a> {
    pub(super) fn new(
        values: &'a ChartValues,
        objects: &'a ReleaseObjects<'a>,
        old: Option<&'a MemberSettings>,
        new: &'a MemberSettings,
        direction: Direction,
    ) -> Result<Self, Failure> {
        Ok(Self { values, objects, members: Members::open(values, new)?, old, new, direction })
    }

    pub(super) async fn run(&self) -> Result<(), Failure> {
        let set = self.objects.stateful_set().await?;
        wait_for_removal(self.values, self.objects, replicas(&set)).await?;
        self.change_shared_settings().await?;
        if replicas(&set) == 0 {
            return Ok(());
        }
        self.check_strict_mode(&set).await?;
        self.prepare_pods(&set).await?;
        if let Err(error) = self.wait_for_members(&set).await {
            if self.members.view().await.is_ok_and(|view| view.is_unlocked() && !view.members.is_empty()) {
                let _ = self.members.ctl("explain", &[]).await;
            }
            return Err(error);
        }
        // A new cluster has its dynamic configuration only now, which may be that of a backup.
        self.change_shared_settings().await?;
        self.check_strict_mode(&set).await?;
        if self.replace_pods().await? {
            self.wait_for_members(&set).await?;
        }
        let view = self.wait_for_parameters().await?;
        if view.members.iter().any(Member::pending_restart) {
            self.roll(&[]).await?;
        }
        match self.direction {
            Direction::Forward => self.wait_for_the_rest(&set).await,
            Direction::Back { .. } => Ok(()),
        }
    }

    /// Fails if each commit would wait for a standby that will never come.
    async fn check_strict_mode(&self, set: &Value) -> Result<(), Failure> {
        if self.direction != Direction::Forward || replicas(set) != 1 {
            return Ok(());
        }
        check_single_member(self.values, &*self.members.view().await?, false)
    }

    /// Gives the pods their new files. Replaces outdated pods that are not ready: the change may be their cure, and
    /// `roll` needs all members.
    async fn prepare_pods(&self, set: &Value) -> Result<(), Failure> {
        let pods = self.objects.pods().await?;
        let has_data_in_pods =
            set["spec"]["volumeClaimTemplates"].is_null() && self.members.view().await?.system_id().is_some();
        let has_no_copy = replicas(set) == 1 || pods.iter().all(|pod| pod.obstacle.is_some());
        if has_data_in_pods && has_no_copy && pods.iter().any(|pod| !pod.is_current) {
            return Err(Failure::new("with storage.ephemeral, a new pod needs another ready member that has the data"));
        }
        for pod in pods {
            if self.old.is_some() && !pod.is_current && pod.obstacle.is_some() {
                say(&format!("Replacing {}, which is not ready", pod.name));
                self.objects.delete(&pod).await?;
            } else {
                self.objects.refresh_files(&pod).await?;
            }
        }
        Ok(())
    }

    /// Changes the dynamic configuration, and takes back what an interrupted or failed upgrade has changed in it.
    async fn change_shared_settings(&self) -> Result<(), Failure> {
        let Some(present) = self.members.view().await?.config_document().map(|it| leaves(&json!(it))) else {
            return Ok(());
        };
        let present = |path: &String| present.get(path).cloned().unwrap_or_default();
        let saved = self.objects.saved().await?;
        let mut wanted: SharedSettings = saved.iter().flat_map(|saved| saved.shared.clone()).collect();
        if self.direction == Direction::Forward {
            wanted.extend(self.values.shared_settings(self.old.unwrap_or(self.new), self.new));
        }
        wanted.retain(|path, value| present(path) != *value);
        if wanted.is_empty() {
            return Ok(());
        }
        if let Some(mut saved) = saved {
            wanted.keys().for_each(|path| _ = saved.shared.entry(path.clone()).or_insert_with(|| present(path)));
            self.objects.save(&saved).await?;
        }
        let options = Vec::from_iter(wanted.iter().map(|(path, value)| format!("--set={path}={value}")));
        let consent = if self.direction == Direction::Forward { "--yes" } else { "--force" };
        self.members.ctl("edit-config", &Vec::from_iter(options.iter().map(String::as_str).chain([consent]))).await
    }

    /// Waits until all pods are ready, one of them leads, and the agents in current pods have read their files. A
    /// member may need its new settings, a larger volume or the removal of another member to become ready.
    async fn wait_for_members(&self, set: &Value) -> Result<(), Failure> {
        let mut reloaded = BTreeSet::new();
        let mut restarted = BTreeSet::new();
        let mut copies = Copies::default();
        let had = self.objects.saved().await?.and_then(|saved| saved.spec["replicas"].as_u64()).unwrap_or_default();
        let mut added = BTreeSet::from_iter((had..replicas(set)).map(|it| format!("{}-{it}", self.values.name)));
        until(self.values.patience(), async || {
            let (pods, view) = (self.objects.pods().await?, self.members.view().await?);
            // With other settings, an agent that has crashed may start.
            if let Some(broken) = broken(&pods).filter(|_| self.old.is_none_or(|old| old == self.new)) {
                return Err(broken);
            }
            match self.direction {
                Direction::Forward => _ = self.objects.grow_claims(set).await?,
                Direction::Back { .. } => {
                    self.restart_unreachable(&pods, &view, &reloaded, &mut restarted).await?;
                }
            }
            let mut missing = Vec::from_iter(pods.iter().filter_map(|pod| obstacle(pod, &view)));
            if pods.len() as u64 != replicas(set) {
                missing.push(format!("a pod is missing; see `kubectl describe statefulset {}`", self.values.name));
            }
            if pods.iter().any(|pod| pod.obstacle.is_none() && view.has_lock(&pod.name)) {
                missing.extend(self.forget_removed(&view, replicas(set)).await);
                self.renew_stale_data(&view, &mut added).await?;
            } else {
                missing.push("no pod that is ready leads".to_owned());
            }
            // The settings may name files that an outdated pod does not have.
            let must_reload = self.direction != Direction::Back { has_same_pods: false };
            for pod in pods.iter().filter(|pod| must_reload && pod.is_current) {
                let Some(member) = view.member(&pod.name).filter(|_| !reloaded.contains(&pod.name)) else { continue };
                match self.members.reload(member).await? {
                    Some(why) => missing.push(why),
                    None => _ = reloaded.insert(pod.name.clone()),
                }
            }
            // At an installation over the pods of another StatefulSet, Kubernetes replaces them.
            let adopted = pods.iter().find(|pod| self.old.is_none() && !pod.is_current);
            missing.extend(adopted.map(|pod| format!("the pod {} has not been replaced", pod.name)));
            Ok(match view.members.iter().find(|member| copies.advances(member)) {
                Some(member) => Seen::Working(format!("{} gets its data", member.name)),
                None => Seen::unless(missing.into_iter().next()),
            })
        })
        .await
    }

    /// Lets the leader forget the members beyond the first ones. Returns why it still expects one.
    async fn forget_removed(&self, view: &ClusterView, count: u64) -> Option<String> {
        let shown = view::members(&self.values.name, Groups::Plain, view, false);
        // Some members are only known by their slots, in whose names `_` replaces `-`.
        let missing = shown.parts.iter().flat_map(|part| &part.missing);
        let ordinals = missing.filter_map(|member| member.name.rsplit(['-', '_']).next()?.parse::<u64>().ok());
        for name in ordinals.filter(|it| *it >= count).map(|ordinal| format!("{}-{ordinal}", self.values.name)) {
            if view::is_expected(view, &name.as_str().into())
                && let Err(error) = self.members.ctl("forget", &[&name, "--yes"]).await
            {
                return Some(error.to_string());
            }
        }
        None
    }

    /// Gives an added member a new copy, once, if its volume has old data for which the WAL is gone.
    async fn renew_stale_data(&self, view: &ClusterView, added: &mut BTreeSet<String>) -> Result<(), Failure> {
        for member in &view.members {
            let is_stale = added.contains(member.name.as_str())
                && MemberReport::of(&member.data).failure.is_some()
                && self.members.health(member).await.is_ok_and(|health| health.lacks_removed_wal);
            if is_stale {
                added.remove(member.name.as_str());
                self.members.ctl("reinit", &[&member.name, "--yes"]).await?;
            }
        }
        Ok(())
    }

    /// Replaces the outdated pods, that of the leader last. `false`: there are none.
    async fn replace_pods(&self) -> Result<bool, Failure> {
        let (pods, view) = (self.objects.pods().await?, self.members.view().await?);
        let mut outdated = Vec::from_iter(pods.iter().filter(|pod| !pod.is_current).map(|pod| pod.name.as_str()));
        if outdated.is_empty() {
            return Ok(false);
        }
        // Without names, `roll` takes all members. So the next leader has no pending restart.
        if outdated.iter().any(|name| view.has_lock(name)) {
            outdated.clear();
        }
        self.roll(&[&outdated[..], &["--reboot", "pgherd chart-hook restart {member}"]].concat()).await.map(|()| true)
    }

    /// Runs `pgherdctl roll`, and ends it early if a new pod is broken.
    async fn roll(&self, args: &[&str]) -> Result<(), Failure> {
        let limit = format!("--timeout={}s", self.values.patience().as_secs());
        let args = [args, &["--yes", &limit]].concat();
        // `roll` does not begin while a replica lags, although the pod of that replica may be ready.
        until(self.values.patience(), async || self.members.refusal("roll", &args).await.map(Seen::unless)).await?;
        let watch = async {
            loop {
                sleep(Duration::from_secs(2)).await;
                if let Some(broken) = self.objects.pods().await.ok().and_then(|pods| broken(&pods)) {
                    return broken;
                }
            }
        };
        let Err(error) = self.members.ctl_unless("roll", &args, watch).await else {
            return Ok(());
        };
        // The pod and its log are gone when the upgrade has been taken back.
        let view = self.members.view().await?;
        Err(self.objects.pods().await?.iter().find_map(|pod| obstacle(pod, &view)).map_or(error, Failure::new))
    }
}

/// Why a pod is not ready, with the cause that its member publishes.
fn obstacle(pod: &MemberPod, view: &ClusterView) -> Option<String> {
    let (text, member) = (pod.obstacle.as_ref()?, view.member(&pod.name));
    let cause = member.and_then(|member| MemberReport::of(&member.data).failure);
    Some(cause.map_or_else(|| text.clone(), |cause| format!("{text}: {cause}")))
}

/// The failure of a current pod that does not become ready by waiting.
fn broken(pods: &[MemberPod]) -> Option<Failure> {
    pods.iter().filter(|pod| pod.is_current && pod.is_broken).find_map(|pod| pod.obstacle.clone()).map(Failure::new)
}
