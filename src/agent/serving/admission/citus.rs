//! The group of a host that joins a Citus cluster. Any member answers for any group.

use super::{blocking, refusal};
use crate::serving::rest_backend::AgentNode;
use pgherd_api::invitation::{JoinAnswer, JoinGroup, JoinRefusal, JoinRequest, WRONG_GROUP};
use pgherd_cluster::ClusterView;
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::citus::joining::{FirstData, GroupState, keys_of};
use pgherd_config::citus::new_member::move_to_group;
use pgherd_postgres::version;

impl AgentNode {
    /// Turns an answer for this member's group into one for that of the request. `all`: the keys of all groups.
    pub(super) async fn for_group(
        &self,
        mut answer: JoinAnswer,
        all: &ClusterView,
        request: &JoinRequest,
    ) -> Result<JoinAnswer, JoinRefusal> {
        let (cluster, wanted) = (&self.scope, request.group.filter(|_| !request.is_arbiter));
        let (citus, group) = match (&self.citus, wanted) {
            (None, None) => return Ok(answer),
            (None, Some(_)) => {
                return Err(refusal(WRONG_GROUP, format!("{cluster} is no Citus cluster; leave out --group")));
            }
            (Some(_), None) if request.is_arbiter => {
                move_to_group(&mut answer.document, COORDINATOR, None);
                return Ok(answer);
            }
            (Some(_), None) => {
                let free = all.workers.keys().max().map_or(1, |last| last.saturating_add(1));
                let next = format!("add --group {free} for a new worker, or the number of a group for a standby in it");
                return Err(refusal(WRONG_GROUP, format!("{cluster} is a Citus cluster; {next}")));
            }
            (Some(citus), Some(group)) => (citus, group),
        };
        // A new host decides by itself, because it knows its data directory.
        let state = GroupState::of(all, group);
        if let Some(why) = state.obstacle(FirstData::Own, cluster, group).filter(|_| request.has_files) {
            return Err(refusal(WRONG_GROUP, why));
        }
        let server = citus.server();
        let installed = move || version::of_extension(&server.installation().program_path("pg_config"), "citus");
        let version =
            blocking(installed).await.map_err(|why| refusal(503, format!("its Citus is not known: {why}")))?;
        move_to_group(&mut answer.document, group, all.config_document());
        let is_own = self.files.local().citus.as_ref().is_some_and(|own| own.group == group);
        Ok(JoinAnswer {
            group: Some(JoinGroup { state, version }),
            system_id: keys_of(all, group).and_then(|keys| keys.initialize.clone()),
            data_bytes: answer.data_bytes.filter(|_| is_own),
            ..answer
        })
    }
}
