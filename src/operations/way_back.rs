//! `upgrade --back`: lets the member with the data from before an upgrade lead.
//!
//! Phases: name that member in the dynamic configuration; if the upgrade is stranded, order a failover to it. The
//! members' loops do the rest (`ha/rules/downgrading.rs`), so a repeated command only waits again. Elsewhere:
//! `ctl/commands/upgrade/way_back.rs` chooses the member, and asks the operator.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::furthest_copies::FurthestCopies;
use pgherd_cluster::upgrade::{UPGRADE, UpgradeRecord};
use pgherd_cluster::{ClusterView, Member, MemberName, Role, Version};
use pgherd_config::Dynamic;
use pgherd_config::generate::map_at;

/// How much longer than `ttl` the old version may take to accept writes, or a replica that copies no data to stream.
const START_MARGIN: Duration = Duration::from_secs(60);

/// With 0, no subscription runs.
pub const SUBSCRIPTION_WORKERS: &str = "max_logical_replication_workers";

/// A phase of the way back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WayBackPhase {
    /// Name the member with the old data in the dynamic configuration.
    Order,
    /// Let that member take over, after the leader of a stranded upgrade has given its key up.
    FailOver,
}

/// The cluster, as `upgrade --back` reaches it.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait WayBackPorts {
    /// Why a write has failed.
    type Error: std::fmt::Display;

    /// Reads the cluster, or says why that is not possible now.
    async fn look(&mut self) -> Result<ClusterView, String>;

    /// Writes the dynamic configuration. Fails if it has another version by now.
    async fn write_config(&mut self, document: &Map<String, Value>, version: Version) -> Result<(), Self::Error>;

    /// Orders a failover to this member.
    async fn fail_over(&mut self, candidate: &MemberName) -> Result<(), Self::Error>;

    /// The major version of a member's server, such as 18, if that leads or streams.
    async fn working_version(&mut self, member: &Member) -> Option<u32>;

    /// Called at each look that finds the old version leading. `behind`: the members that do not follow it.
    fn sees_old_version(&mut self, behind: &[MemberName]);
}

/// What the operator has agreed to.
#[derive(Clone, Debug)]
pub struct WayBackPlan {
    /// The cluster's name, for messages.
    pub cluster: String,
    /// The cluster at the time of the question.
    pub before: ClusterView,
    /// The upgrade to take back.
    pub upgrade: UpgradeRecord,
    /// The member with the old data.
    pub home: MemberName,
    /// An earlier command has given the order.
    pub is_ordered: bool,
}

/// The procedure.
pub struct VersionReturn<'a, P> {
    ports: &'a mut P,
    plan: &'a WayBackPlan,
    furthest: FurthestCopies,
    /// The dynamic configuration of the last look.
    config: Option<(Map<String, Value>, Version)>,
}

/// What a look finds.
pub struct WayBackSeen {
    view: ClusterView,
    /// The members that do not work with the old version; `None`: that version does not lead.
    behind: Option<Vec<MemberName>>,
    is_copying: bool,
}

impl<'a, P: WayBackPorts> VersionReturn<'a, P> {
    /// Changes nothing yet.
    pub fn new(ports: &'a mut P, plan: &'a WayBackPlan) -> Self {
        Self { ports, plan, furthest: FurthestCopies::default(), config: None }
    }

    async fn look(&mut self) -> Result<WayBackSeen, String> {
        let view = self.ports.look().await?;
        self.config = view.config.clone().and_then(|key| Some((key.document?, key.version)));
        let has_old_data = view.system_id().as_ref() == Some(&self.plan.upgrade.from_id);
        let leader =
            view.leader_member().filter(|it| has_old_data && it.is_running() && it.role() == Some(Role::Primary));
        let version = match leader {
            Some(leader) => self.ports.working_version(leader).await,
            None => None,
        };
        if version.is_none() {
            return Ok(WayBackSeen { view, behind: None, is_copying: false });
        }
        let (mut behind, mut is_copying) = (Vec::new(), false);
        for member in &self.plan.before.members {
            if self.ports.working_version(member).await != version {
                behind.push(member.name.clone());
                is_copying |= view.member(&member.name).is_some_and(|now| self.furthest.advances(now));
            }
        }
        self.ports.sees_old_version(&behind);
        Ok(WayBackSeen { view, behind: Some(behind), is_copying })
    }

    /// Whether the question to the operator still describes the cluster. The answer may have taken long.
    fn is_as_before(&self, view: &ClusterView) -> bool {
        let state = |view: &ClusterView| (view.system_id(), UpgradeRecord::of(view).map(|it| (it.to_id, it.back_to)));
        state(view) == state(&self.plan.before)
    }

    fn was_stranded(&self) -> bool {
        UpgradeRecord::stranded(&self.plan.before).is_some()
    }

    /// Whether the leader of a stranded upgrade has returned, and completed the upgrade before the order arrived.
    fn is_overtaken(&self, view: &ClusterView) -> bool {
        self.was_stranded() && view.system_id().as_ref() == Some(&self.plan.upgrade.to_id)
    }

    fn ordering(&self, mut document: Map<String, Value>) -> Map<String, Value> {
        let WayBackPlan { upgrade, home, .. } = self.plan;
        let later = document.get(UPGRADE).and_then(|stored| UpgradeRecord::deserialize(stored).ok()?.later);
        let record = UpgradeRecord {
            back_to: Some(home.clone()),
            is_back_from_stranded: self.was_stranded(),
            later,
            ..upgrade.clone()
        };
        document.insert(UPGRADE.to_owned(), json!(record));
        if !upgrade.subscriptions.is_empty() {
            // The old data cannot be changed before they lead, and then their subscriptions would go on at once.
            map_at(&mut document, &["postgresql", "parameters"]).insert(SUBSCRIPTION_WORKERS.to_owned(), json!(0));
        }
        document
    }

    fn patience(&self) -> Duration {
        Dynamic::from_document(&self.plan.before.config_document().cloned().unwrap_or_default()).0.ttl + START_MARGIN
    }
}

impl<P: WayBackPorts> Procedure for VersionReturn<'_, P> {
    type Phase = WayBackPhase;
    type Notes = ();
    type Seen = Result<WayBackSeen, String>;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, P::Error> {
        Ok(self.look().await)
    }

    fn next(&self, at: &Position<Self>, seen: &Self::Seen) -> Next<WayBackPhase> {
        let wait = || self.postcondition(at, seen).err().map_or(Next::Conclude, Next::Wait);
        let Ok(WayBackSeen { view, .. }) = seen else { return wait() };
        // If `pg_upgrade` is still running and fails, the same member leads with the old version again.
        let awaits_failover = self.was_stranded() && view.is_unlocked() && !self.is_overtaken(view);
        match at.last.map(|(phase, _)| phase) {
            None if !self.plan.is_ordered && self.is_as_before(view) => Next::Do(WayBackPhase::Order),
            Some(WayBackPhase::Order) if awaits_failover => Next::Do(WayBackPhase::FailOver),
            None | Some(WayBackPhase::Order | WayBackPhase::FailOver) => wait(),
        }
    }

    fn describe(&self, phase: &WayBackPhase) -> PhaseFacts {
        let activity = match phase {
            WayBackPhase::Order => "ordering the return to the old version".to_owned(),
            WayBackPhase::FailOver => format!("letting {} take over", self.plan.home),
        };
        PhaseFacts { is_irreversible: true, ..PhaseFacts::of(activity) }
    }

    async fn perform(&mut self, phase: &WayBackPhase, (): &mut (), _: &RunRecord) -> Result<(), P::Error> {
        match phase {
            WayBackPhase::Order => {
                // The plan's upgrade is recorded in that configuration, and `next` has seen that it still is.
                let Some((document, version)) = self.config.take() else { return Ok(()) };
                let document = self.ordering(document);
                self.ports.write_config(&document, version).await
            }
            WayBackPhase::FailOver => self.ports.fail_over(&self.plan.home).await,
        }
    }

    fn postcondition(&self, at: &Position<Self>, seen: &Self::Seen) -> Result<String, Shortfall> {
        let WayBackPlan { cluster, home, is_ordered, .. } = self.plan;
        let patience = match at.last {
            None if !is_ordered => {
                let why = seen.as_ref().err().map_or("the configuration was changed at the same time", String::as_str);
                return Err(Shortfall::failed("nothing was done").because(why.to_owned()).next("try again"));
            }
            Some((_, PhaseEnd::Failed)) => Duration::ZERO,
            None | Some((_, PhaseEnd::Open | PhaseEnd::Complete)) => self.patience(),
        };
        let shortfall = match seen {
            Ok(WayBackSeen { behind: Some(behind), .. }) if behind.is_empty() => {
                return Ok(format!("cluster {cluster} has the data and the version from before its upgrade"));
            }
            Ok(WayBackSeen { behind: Some(behind), is_copying, .. }) => {
                let names = Vec::from_iter(behind.iter().map(MemberName::as_str)).join(", ");
                Shortfall::partly(format!("the old version leads, but these members do not follow it: {names}"))
                    .with_progress(*is_copying)
            }
            Ok(WayBackSeen { view, .. }) if self.is_overtaken(view) => {
                let failed = Shortfall::failed("the new version has begun to accept writes, so nothing was taken back");
                return Err(failed.next(format!("to go back all the same: pgherdctl upgrade {cluster} --back")));
            }
            Ok(WayBackSeen { view, .. }) if UpgradeRecord::of(view).is_none_or(|it| it.back_to.is_none()) => {
                Shortfall::failed("the way back is not ordered, or a failover has ended it")
            }
            Ok(WayBackSeen { .. }) => {
                Shortfall::unknown(format!("the way back is ordered, but {home} does not lead yet"))
            }
            Err(why) => {
                Shortfall::unknown("it is not known how far the members have come on the way back").because(why.clone())
            }
        };
        Err(shortfall.next(format!("pgherdctl explain {cluster}")).after(patience))
    }
}
