//! Health check: the state of the servers and the permissions of this user.

use std::time::Duration;

use etcd_client::proto::{PbLeaseGrantRequest, PbMemberListRequest, PbStatusRequest};
use futures::future::join_all;
use macro_rules_attribute::apply;
use tokio::time::Instant;

use super::Etcd3;
use super::connection::EtcdError;
use crate::dcs::DcsError;
use crate::dcs::health::{HealthCheck, RequiredPermission, StoreHealth, StoreServer, is_granted};
use crate::dyn_async;

/// Time limit for the status of one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

#[apply(dyn_async!)]
impl HealthCheck for Etcd3 {
    async fn check_health(&self) -> Result<StoreHealth, DcsError> {
        let operation = self.operation("looking at the servers", true);
        let members = self.call(&PbMemberListRequest { linearizable: true }, &operation).await?.response.members;
        let requests = members.iter().map(|member| async move {
            let Some(url) = member.client_ur_ls.first() else {
                let state = Err("it has no address for clients".to_owned());
                return StoreServer { address: member.name.clone(), state };
            };
            let state = match self.pool.send_to(url, &PbStatusRequest {}, Instant::now() + SERVER_TIMEOUT).await {
                Ok(status) => {
                    let is_leader = status.leader == member.id;
                    Ok(format!("etcd {}{}", status.version, if is_leader { ", leader" } else { "" }))
                }
                // Some versions report their state only to a user with the role `root`.
                Err(EtcdError::Unauthenticated(_)) => Ok("etcd, version visible only to the role `root`".to_owned()),
                Err(failure) => Err(failure.to_string()),
            };
            StoreServer { address: url.clone(), state }
        });
        let servers = join_all(requests).await;
        let what = format!("read and write below {}", self.layout.prefix());
        let permission =
            RequiredPermission { what, is_granted: is_granted(self.pool.check_permissions(&operation).await)? };
        // This lease has no keys and expires by itself.
        let ttl = i64::try_from(self.timing.borrow().ttl.as_secs()).unwrap_or(i64::MAX);
        let granted = self.call(&PbLeaseGrantRequest { ttl, id: 0 }, &operation).await?.response.ttl;
        let lease_duration = Duration::from_secs(granted.unsigned_abs());
        Ok(StoreHealth { servers, permissions: vec![permission], lease_duration, ..StoreHealth::default() })
    }
}
