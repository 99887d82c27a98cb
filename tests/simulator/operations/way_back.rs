//! The model of `upgrade --back`. It writes the real keys, and the real loops change the data.

use pgherd::cluster::upgrade::UpgradeRecord;
use pgherd::cluster::{ClusterView, FailoverKey, Member, MemberName, Version};
use pgherd::operations::way_back::{WayBackPlan, WayBackPorts};
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::client::{DELAY, ModelClient};
use super::host::working_version;

impl ModelClient {
    pub(super) async fn way_back_plan(&self) -> WayBackPlan {
        let before = self.view().await;
        let upgrade = UpgradeRecord::of(&before).unwrap();
        let is_stranded = UpgradeRecord::stranded(&before).is_some();
        let ordered = upgrade.back_to.clone().filter(|_| !is_stranded);
        let keeper = match is_stranded {
            true => self.servers.names.iter().position(|name| before.sync.leader.as_ref() != Some(name)),
            false => self.servers.state().old_data.iter().position(Option::is_some),
        };
        let home = ordered.clone().unwrap_or_else(|| self.servers.names[keeper.unwrap()].clone());
        // The order allows the members to set their data aside.
        self.servers.state().reinit_requested.fill(true);
        WayBackPlan { cluster: "sim".to_owned(), is_ordered: ordered.is_some(), before, upgrade, home }
    }
}

impl WayBackPorts for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<ClusterView, String> {
        Ok(self.view().await)
    }

    async fn write_config(&mut self, document: &Map<String, Value>, version: Version) -> Result<(), String> {
        sleep(DELAY).await;
        let is_written = self.dcs.write_config(document, Some(version)).await.unwrap();
        if is_written { Ok(()) } else { Err("the configuration has changed".to_owned()) }
    }

    async fn fail_over(&mut self, candidate: &MemberName) -> Result<(), String> {
        sleep(DELAY).await;
        let request = FailoverKey { candidate: Some(candidate.clone()), ..FailoverKey::default() };
        self.dcs.write_failover(&request, None).await.map(drop).map_err(|error| error.to_string())
    }

    async fn working_version(&mut self, member: &Member) -> Option<u32> {
        working_version(&self.servers, member)
    }

    fn sees_old_version(&mut self, _: &[MemberName]) {}
}
