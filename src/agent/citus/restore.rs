//! Plans the restore or the clone of all groups, and does the work of its procedure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::try_join_all;
use serde_json::{Map, Value, json};

use super::CitusMember;
use super::coordinator::Coordinator;
use super::points::now;
use crate::cycle::task::chain;
use pgherd_cluster::citus::origin::{RestorePart, SUPERSEDED};
use pgherd_cluster::citus::points::{ConsistentPoint, GroupsPlan, point_name};
use pgherd_cluster::citus::{COORDINATOR, NodeAddress};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::operations::refusal::RefusalCode;
use pgherd_cluster::operations::running::Runs;
use pgherd_cluster::restore::{RestoreOrder, RestorePlan};
use pgherd_cluster::{ClusterView, Member};
use pgherd_operations::citus::ShardHost as _;
use pgherd_operations::citus::restore::GroupsHost;
use pgherd_postgres::citus::CitusSession;

/// Time limit for the answer of a group's leader, which may wait two minutes for its archiver.
const ANSWER_LIMIT: Duration = Duration::from_secs(130);

/// What a plan is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlanUse {
    /// To show what a restore would do. No point is created.
    Preview,
    Restore,
    Clone,
}

fn listed(groups: &BTreeSet<u32>) -> String {
    Vec::from_iter(groups.iter().map(ToString::to_string)).join(", ")
}

impl CitusMember {
    fn as_coordinator(&self) -> Result<&Coordinator, &'static str> {
        self.coordinator.as_ref().ok_or("this member belongs to a worker; send the request to the leader of group 0")
    }

    async fn leader(&self, group: u32) -> Result<Member, String> {
        let view = async { self.gateway.dcs().await?.load().await }.await.map_err(|error| chain(&error))?;
        let keys = if group == COORDINATOR { Some(&*view) } else { view.workers.get(&group) };
        Ok(keys.and_then(ClusterView::leader_member).ok_or("it has no leader")?.clone())
    }

    async fn primary(&self, group: u32) -> Result<NodeAddress, String> {
        Ok(NodeAddress::of(&self.leader(group).await?).ok_or("its leader publishes no address")?)
    }

    async fn post(&self, group: u32, path: &str, body: Map<String, Value>) -> Result<String, String> {
        let leader = self.leader(group).await?;
        let api_url = leader.api_url().filter(|_| leader.runs_pgherd());
        let api_url = api_url.ok_or_else(|| format!("its leader {} runs Patroni", leader.name))?;
        let answer = self.peers.client().with_timeout(ANSWER_LIMIT).post(api_url, path, Some(&body.into())).await;
        let answer = answer.map_err(|error| chain(&error))?;
        if answer.is_success() { Ok(answer.text) } else { Err(answer.text) }
    }

    async fn first_database(&self) -> Result<CitusSession, String> {
        self.shards.connect(self.shards.databases().first().ok_or("no database is configured")?).await
    }

    /// The groups that are registered now, if nothing would change them or their shards during a restore.
    async fn present_groups(&self) -> Result<BTreeSet<u32>, String> {
        let scope = self.server.installation().config().scope.clone();
        if self.shared.read(|state| state.settings.pause) {
            return Err(format!("the coordinator is in maintenance mode; end it: pgherdctl resume {scope} --group 0"));
        }
        if let Some(name) = self.shards.unmanaged().await?.first() {
            return Err(format!("database {name} uses Citus, and has no consistent points; add it to citus.databases"));
        }
        let mut groups = BTreeSet::new();
        for name in self.shards.databases() {
            let session = self.shards.connect(&name).await?;
            let metadata = session.metadata().await?;
            if session.job(None).await?.is_some_and(|job| job.is_open()) && !metadata.is_detached() {
                return Err(format!(
                    "shards are moving in database {name}; wait for that: pgherdctl group list {scope}"
                ));
            }
            groups.extend(metadata.groups());
        }
        Ok(groups)
    }

    /// Fails unless each database reaches each group: otherwise a detachment would stop half-way.
    async fn reached_primaries(&self, groups: &BTreeSet<u32>) -> Result<BTreeMap<u32, NodeAddress>, String> {
        let mut primaries = BTreeMap::new();
        for group in groups {
            primaries.insert(*group, self.primary(*group).await.map_err(|why| format!("group {group}: {why}"))?);
        }
        for name in self.shards.databases() {
            let session = self.shards.connect(&name).await?;
            for (group, primary) in &primaries {
                session.origin(*group, primary).await.map_err(|why| {
                    format!("database {name} does not reach group {group}: {why}; see: pgherdctl runbook group-lost")
                })?;
            }
        }
        Ok(primaries)
    }

    /// Asks the leaders. For a clone, they first archive their WAL. `is_new`: every backup is before the point.
    async fn group_plans(
        &self,
        point: &ConsistentPoint,
        is_new: bool,
        is_clone: bool,
    ) -> Result<BTreeMap<u32, RestorePlan>, String> {
        let ask = |group: u32| async move {
            let mut body = Map::from(if is_new { RestoreOrder::to_end(None) } else { point.order_for_backup(group) });
            body.insert("do".to_owned(), if is_clone { "clone" } else { "restore" }.into());
            body.insert("dry_run".to_owned(), true.into());
            let answer = self.post(group, "/backup", body).await;
            let plan = answer.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
            plan.map(|plan| (group, plan)).map_err(|why| format!("group {group}, for {}: {why}", point.name()))
        };
        Ok(try_join_all(point.groups.iter().copied().map(ask)).await?.into_iter().collect())
    }

    /// Chooses the point and the backups. For the end of the WAL, it creates a point.
    pub(crate) async fn plan(&self, order: &RestoreOrder, purpose: PlanUse) -> Result<GroupsPlan, String> {
        let is_clone = purpose == PlanUse::Clone;
        let points = &self.as_coordinator()?.points;
        let chosen = points.update(|points| points.choose(order, now())).await??;
        let metadata = self.first_database().await?.metadata().await?;
        let present = if is_clone { metadata.groups() } else { self.present_groups().await? };
        if !is_clone {
            self.reached_primaries(&present).await?;
        }
        let is_new = chosen.is_none();
        let point = match chosen {
            Some(point) if point.groups.is_empty() => ConsistentPoint { groups: present.clone(), ..point },
            Some(point) => point,
            None if purpose == PlanUse::Preview => {
                ConsistentPoint { second: now(), groups: present.clone(), ..ConsistentPoint::default() }
            }
            None => points.make(None).await?,
        };
        if point.groups != present && !is_clone {
            return Err(format!(
                "at {}, the cluster had the groups {}, and now it has {}; choose a later point, or begin a new \
                 cluster with this one (pgherdctl clone)",
                point.name(),
                listed(&point.groups),
                listed(&present)
            ));
        }
        let remaining = ConsistentPoint { groups: &point.groups & &present, ..point.clone() };
        let groups = self.group_plans(&remaining, is_new, is_clone).await?;
        Ok(GroupsPlan { point, groups, is_mixed: metadata.is_detached() })
    }

    /// Creates a named point in all groups, and says where it is when their archives have it.
    pub(crate) async fn order_point(&self, label: &str) -> Result<String, String> {
        let points = &self.as_coordinator()?.points;
        let point = points.make(Some(label)).await?;
        let place = format!("{} in the groups {}", point_name(point.second), listed(&point.groups));
        match self.group_plans(&point, true, true).await {
            Ok(plans) => describe_point(&place, &plans),
            Err(why) => points.update(|all| all.entries.retain(|it| *it != point)).await.and(Err(why)),
        }
    }

    /// Detached groups commit nothing together, so any moment in each is a consistent point, with all commits.
    async fn mark_way_back(&self, primaries: &BTreeMap<u32, NodeAddress>) -> Result<String, String> {
        let (points, session) = (&self.as_coordinator()?.points, self.first_database().await?);
        let second = points.next_second().await?;
        let (name, mut timelines) = (point_name(second), BTreeMap::new());
        for (group, primary) in primaries {
            timelines.insert(*group, session.create_own_point(*group, primary, &name).await?);
        }
        let (label, groups) = (name.replace("pgherd", "before-restore"), primaries.keys().copied().collect());
        let point = ConsistentPoint { second, until: now() + 1, label: Some(label), groups, timelines };
        let record = points.update(|points| {
            points.leave(&point.timelines);
            points.add(point.clone());
        });
        record.await.map(|()| point.name())
    }
}

#[async_trait]
impl GroupsHost for CitusMember {
    async fn own_origin(&self) -> Result<(u32, Option<String>), String> {
        let installation = self.server.installation();
        let session = CitusSession::open(installation, &installation.config().database).await?;
        Ok((self.group, session.own_origin().await?))
    }

    async fn runs(&self, group: u32) -> Result<Runs, String> {
        let known = self.group_keys.lock().remove(&group);
        let dcs = match known {
            Some(dcs) => dcs,
            None => self.gateway.dcs_of_group(group).await.map_err(|error| chain(&error))?,
        };
        let runs = dcs.read_runs().await.map_err(|error| chain(&error))?;
        self.group_keys.lock().insert(group, Arc::clone(&dcs));
        Ok(runs)
    }

    async fn origin(&self, group: u32) -> Result<Option<String>, String> {
        Ok(self.first_database().await?.origin(group, &self.primary(group).await?).await?)
    }

    async fn order(&self, group: u32, part: &RestorePart, terms: &OrderTerms) -> Result<(), String> {
        let fields = [json!(Order::RestoreGroup(part.clone())), json!(terms)];
        let body = fields.iter().filter_map(Value::as_object).flat_map(Map::clone).collect();
        self.post(group, "/operations", body).await.map(drop)
    }

    async fn detach(&self, plan: &GroupsPlan) -> Result<Option<String>, String> {
        let present = self.present_groups().await?;
        if present != plan.point.groups {
            return Err(format!("the cluster has other groups by now: {}", listed(&present)));
        }
        let primaries = self.reached_primaries(&present).await?;
        self.first_database().await?.change_origin(Some(SUPERSEDED)).await?;
        for name in self.shards.databases() {
            let session = self.shards.connect(&name).await?;
            // The coordinator is the first: it would send its rows to the others again.
            for (group, primary) in &primaries {
                session.detach(*group, primary).await.map_err(|why| format!("group {group}: {why}"))?;
                self.as_coordinator()?.look_again();
            }
        }
        if plan.is_mixed { Ok(None) } else { self.mark_way_back(&primaries).await.map(Some) }
    }

    async fn take_back(&self) -> Result<(), String> {
        Ok(self.first_database().await?.change_origin(None).await?)
    }

    async fn check_attached(&self) -> Result<(), String> {
        for name in self.shards.databases() {
            let session = self.shards.connect(&name).await?;
            let metadata = session.metadata().await?;
            if metadata.is_detached() {
                return Err(format!("database {name} is still detached"));
            }
            for row in metadata.nodes.iter().filter(|row| row.is_primary && row.has_metadata) {
                let answer = session.ask(row.group, &row.address).await?;
                if !(row.is_synced && answer.accepts_writes && answer.digest == metadata.digest) {
                    return Err(format!("in database {name}, the metadata of group {} are out of sync", row.group));
                }
                if answer.overdue > 0 {
                    return Err(format!("in database {name}, group {} still has prepared transactions", row.group));
                }
            }
        }
        Ok(())
    }
}

/// The answer for a new point at `place`, by the plans with which the groups have archived their WAL.
fn describe_point(place: &str, plans: &BTreeMap<u32, RestorePlan>) -> Result<String, String> {
    let doubts =
        plans.iter().filter_map(|(group, plan)| Some((plan.has_unarchived_wal, group, plan.unknown_wal.as_ref()?)));
    match doubts.max() {
        None => Ok(place.to_owned()),
        Some((false, group, why)) => Ok(format!("{place}; the earlier WAL of group {group} was not checked ({why})")),
        Some((true, group, why)) => {
            let text =
                format!("status unknown: the point is at {place}, but group {group} may not have archived it ({why})");
            Err(RefusalCode::OutcomeUnknown.saying(text).into_text())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_succeeds_only_if_each_group_has_archived_it() {
        let usual = serde_json::json!({
            "stanza": "s", "backup": "b", "ended": 0, "timeline": 1, "size_bytes": 0, "free_bytes": 0,
        });
        let plan = |why: Option<&str>, has_unarchived_wal| RestorePlan {
            unknown_wal: why.map(str::to_owned),
            has_unarchived_wal,
            ..serde_json::from_value(usual.clone()).unwrap()
        };
        for (worker, succeeds) in
            [(plan(None, false), true), (plan(Some("no list"), false), true), (plan(Some("late"), true), false)]
        {
            let answer = describe_point("here", &[(1, worker), (2, plan(Some("no list"), false))].into());
            assert_eq!(
                answer.as_ref().err().and_then(|text| RefusalCode::of_text(text)),
                (!succeeds).then_some(RefusalCode::OutcomeUnknown)
            );
            assert_eq!(answer.is_ok(), succeeds);
        }
    }
}
