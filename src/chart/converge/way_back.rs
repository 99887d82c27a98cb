//! Restarts what a failed upgrade has left in the way. `roll` needs all members, but a standby does not become ready
//! while it or its leader runs with the failed settings.

use std::collections::BTreeSet;

use super::Convergence;
use crate::chart::pods::MemberPod;
use crate::chart::waiting::say;
use crate::cluster::{ClusterView, Member, MemberReport};
use crate::io::failure::Failure;
use pgherd_answers::view::Mode;

impl Convergence<'_> {
    /// Acts only if no standby is ready, and one has waited long for WAL. `done`: the members that it has restarted.
    pub(super) async fn restart_unreachable(
        &self,
        pods: &[MemberPod],
        view: &ClusterView,
        reloaded: &BTreeSet<String>,
        done: &mut BTreeSet<String>,
    ) -> Result<(), Failure> {
        let Some(leader) = pods.iter().find(|pod| view.has_lock(&pod.name)) else { return Ok(()) };
        let waits = |member: &Member| MemberReport::of(&member.data).connecting_since.is_some();
        let is_alone = pods.iter().all(|pod| pod == leader || pod.obstacle.is_some()) && view.members.iter().any(waits);
        let Some(member) = view.leader_member().filter(|_| is_alone && !done.contains(&leader.name)) else {
            return Ok(());
        };
        if leader.is_current {
            // Before the reload, a pending restart would put the failed settings in force.
            let is_applied = reloaded.contains(&leader.name)
                && self.members.health(member).await.is_ok_and(|it| !it.is_applying(view, member));
            if is_applied && member.pending_restart() {
                done.insert(leader.name.clone());
                // The command also fails if the standbys still need their own restarts.
                let _ = self.members.ctl("restart", &[&leader.name, "--force"]).await;
            }
            return Ok(());
        }
        // The standbys may lack commits. So the leader's data must outlast its pod, and only a standby with
        // all acknowledged commits may take over.
        let has_volume = !self.objects.stateful_set().await?["spec"]["volumeClaimTemplates"].is_null();
        done.insert(leader.name.clone());
        if has_volume && Mode::of(view.config_document()).is_synchronous {
            say(&format!("Replacing {}, from which no standby gets WAL", leader.name));
            return self.objects.delete(leader).await;
        }
        say(&format!("No standby gets WAL from {}. Deleting its pod may cure that, but can lose commits", leader.name));
        Ok(())
    }
}
