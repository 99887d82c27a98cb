//! Waits until the servers, the volumes and PgBouncer have what the values ask for.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::{Convergence, Direction};
use crate::chart::values::{MemberSettings, ParameterLack, lack};
use crate::chart::waiting::{Seen, until};
use crate::cluster::{ClusterView, Member, Role};
use crate::config::by_role::SettingsRole;
use crate::io::failure::Failure;
use pgherd_answers::answers::servers::{wrong_access_rules, wrong_parameters};
use pgherd_answers::conditions::{Facts, Health};
use pgherd_answers::view::{self, ClusterTiming, Groups, ServerReport, ServerReports};

/// How long an agent may take to apply its files and to publish a pending restart, besides a cycle.
const SETTLE_TIME: Duration = Duration::from_secs(1);

impl Convergence<'_> {
    async fn reports(&self, view: &ClusterView) -> ServerReports {
        let mut reports = ServerReports::new();
        // With an external etcd, the cluster may have members outside of this release.
        for member in view.members.iter().filter(|member| member.name.starts_with(&self.values.name)) {
            let report = self.members.health(member).await.map(|health| ServerReport { health, ahead_ms: (0, 0) });
            reports.insert(member.name.clone(), report);
        }
        reports
    }

    /// Waits until all servers have loaded the settings. Returns a state of the cluster that shows pending restarts.
    pub(super) async fn wait_for_parameters(&self) -> Result<Arc<ClusterView>, Failure> {
        let new = self.new.document();
        let old = match self.direction {
            Direction::Forward => self.values.tolerated(self.old),
            Direction::Back { .. } => self.old.map(MemberSettings::document).unwrap_or_default(),
        };
        let (cluster, mut since) = (&self.values.name, Instant::now());
        until(self.values.patience(), async || {
            let view = self.members.view().await?;
            let is_settled = since.elapsed() > ClusterTiming::of(&view).loop_wait + SETTLE_TIME;
            let reports = self.reports(&view).await;
            let wrong = wrong_access_rules(cluster, &reports).or_else(|| wrong_parameters(cluster, &reports, |_| true));
            // Until an agent has applied its files, it reports the mistakes of the earlier ones.
            if let Some(wrong) = wrong {
                return if is_settled { Err(Failure::new(wrong.text)) } else { Ok(Seen::NotYet(wrong.text)) };
            }
            for (name, report) in reports {
                let role = view.member(&name).and_then(Member::role).and_then(SettingsRole::of);
                let why = match report.map(|it| lack(role.unwrap_or(SettingsRole::Replica), &old, &new, &it.health)) {
                    Ok(None) => continue,
                    Ok(Some(ParameterLack::Unknown(_) | ParameterLack::Overridden(_)))
                        if self.direction != Direction::Forward =>
                    {
                        continue;
                    }
                    Ok(Some(ParameterLack::Unknown(parameter))) => {
                        return Err(Failure::new(format!("PostgreSQL of {name} has no parameter {parameter}")));
                    }
                    Ok(Some(ParameterLack::Overridden(reset))) => {
                        return Err(Failure::new(format!("{name} overrides a parameter; run there: {reset}")));
                    }
                    Ok(Some(ParameterLack::NotLoaded)) => "PostgreSQL has not loaded its settings".to_owned(),
                    Ok(Some(ParameterLack::Differs(parameter))) => format!("{parameter} does not have its value"),
                    Err(why) => why,
                };
                since = Instant::now();
                return Ok(Seen::NotYet(format!("{name}: {why}")));
            }
            Ok(if is_settled { Seen::Done(view) } else { Seen::NotYet("the members apply their settings".to_owned()) })
        })
        .await
    }

    /// Waits for the declared objects, the passwords, the volumes and PgBouncer.
    pub(super) async fn wait_for_the_rest(&self, set: &Value) -> Result<(), Failure> {
        until(self.values.patience(), async || {
            if let Some(claim) = self.objects.grow_claims(set).await? {
                return Ok(Seen::NotYet(format!("a volume has not grown; see `kubectl describe pvc {claim}`")));
            }
            if self.values.has_pgbouncer && !self.objects.is_pgbouncer_ready().await? {
                let pods = format!("--selector pgherd/pgbouncer={}", self.values.name);
                return Ok(Seen::NotYet(format!("PgBouncer is not ready; see `kubectl logs {pods}`")));
            }
            let unready = self.objects.pods().await?.into_iter().find_map(|pod| pod.obstacle);
            Ok(Seen::unless(unready.or(self.undeclared(&*self.members.view().await?).await)))
        })
        .await
    }

    /// Why the roles, databases and extensions are not as declared.
    async fn undeclared(&self, view: &ClusterView) -> Option<String> {
        // A standby cluster has what its source has.
        if view.leader_member().and_then(Member::role) == Some(Role::StandbyLeader) {
            return None;
        }
        let reports = self.reports(view).await;
        let (name, _) = reports.iter().find(|(_, it)| !it.as_ref().is_ok_and(|it| it.health.is_as_declared()))?;
        let shown = view::members(&self.values.name, Groups::Plain, view, false);
        let health = Health::of(&Facts { servers: Some(&reports), ..Facts::of(&shown, 0) });
        let cause = health.present().find(|condition| condition.kind.topic == "declared");
        Some(cause.map_or_else(|| format!("{name} is not as declared"), |condition| condition.text.clone()))
    }
}
