//! Waits until the servers, the volumes and PgBouncer have what the values ask for.

use std::sync::Arc;

use serde_json::Value;

use super::{Convergence, Direction};
use crate::chart::values::{MemberSettings, ParameterLack, lack};
use crate::chart::waiting::{Seen, until};
use crate::cluster::{ClusterView, Member, Role};
use crate::config::by_role::SettingsRole;
use crate::io::failure::Failure;
use pgherd_answers::answers::servers::{wrong_access_rules, wrong_parameters};
use pgherd_answers::conditions::{Facts, Health};
use pgherd_answers::view::{self, Groups, ServerReport, ServerReports};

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
        let cluster = &self.values.name;
        until(self.values.patience(), async || {
            let view = self.members.view().await?;
            let reports = self.reports(&view).await;
            // Until an agent has applied its settings, it reports the mistakes of the earlier ones.
            let is_applying = |member: &&Member| {
                reports.get(&member.name).into_iter().flatten().any(|it| it.health.is_applying(&view, member))
            };
            if let Some(member) = view.members.iter().find(is_applying) {
                return Ok(Seen::NotYet(format!("{} applies its settings", member.name)));
            }
            let wrong = wrong_access_rules(cluster, &reports).or_else(|| wrong_parameters(cluster, &reports, |_| true));
            match (wrong, self.direction) {
                (Some(wrong), Direction::Forward) => return Err(Failure::new(wrong.text)),
                // The restored pods may have an agent that does not tell when it has applied its settings.
                (Some(wrong), Direction::Back { .. }) => return Ok(Seen::NotYet(wrong.text)),
                (None, _) => {}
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
                return Ok(Seen::NotYet(format!("{name}: {why}")));
            }
            Ok(Seen::Done(view))
        })
        .await
    }

    /// Waits for the declared objects, the passwords, the standbys' logins, the volumes and PgBouncer.
    pub(super) async fn wait_for_the_rest(&self, set: &Value) -> Result<(), Failure> {
        until(self.values.patience(), async || {
            if let Some(claim) = self.objects.grow_claims(set).await? {
                return Ok(Seen::NotYet(format!("a volume has not grown; see `kubectl describe pvc {claim}`")));
            }
            if self.values.has_pgbouncer && !self.objects.is_pgbouncer_ready().await? {
                let pods = format!("--selector pgherd/pgbouncer={}", self.values.name);
                return Ok(Seen::NotYet(format!("PgBouncer is not ready; see `kubectl logs {pods}`")));
            }
            let view = self.members.view().await?;
            for pod in self.objects.pods().await? {
                let problem = match view.member(&pod.name) {
                    _ if pod.obstacle.is_some() => pod.obstacle,
                    None => Some(format!("{} is no member of the cluster", pod.name)),
                    Some(_) if view.has_lock(&pod.name) => None,
                    Some(standby) => self.members.replication_problem(standby).await,
                };
                if let Some(problem) = problem {
                    return Ok(Seen::NotYet(problem));
                }
            }
            Ok(Seen::unless(self.undeclared(&view).await))
        })
        .await
    }

    /// Why the roles, databases and extensions are not as declared.
    async fn undeclared(&self, view: &ClusterView) -> Option<String> {
        let mut reports = self.reports(view).await;
        // A standby cluster has the objects of its source, but its agents need the passwords of that source.
        if view.leader_member().and_then(Member::role) == Some(Role::StandbyLeader) {
            reports.values_mut().flatten().for_each(|report| report.health.declared = None);
        }
        let (name, _) = reports.iter().find(|(_, it)| !it.as_ref().is_ok_and(|it| it.health.is_as_declared()))?;
        let shown = view::members(&self.values.name, Groups::Plain, view, false);
        let health = Health::of(&Facts { servers: Some(&reports), ..Facts::of(&shown, 0) });
        let cause = health.present().find(|condition| condition.kind.topic == "declared");
        let Some(cause) = cause else { return Some(format!("{name} is not as declared")) };
        Some(cause.advice.first().map_or_else(|| cause.text.clone(), |step| format!("{}; {step}", cause.text)))
    }
}
