//! Health check: the state of the servers and the permissions of this user.

use std::time::Duration;

use async_trait::async_trait;
use etcd_client::proto::{PbLeaseGrantRequest, PbMember, PbMemberListRequest, PbStatusRequest};
use futures::future::join_all;
use tokio::time::Instant;

use super::Etcd3;
use super::connection::EtcdError;
use crate::DcsError;
use crate::divergence::{Applied, ROUNDS, contradicting};
use crate::health::{HealthCheck, RequiredPermission, StoreHealth, StoreServer, is_granted};

/// Time limit for the status of one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Etcd3 {
    async fn diverged(&self, members: &[PbMember]) -> Vec<String> {
        let mut found: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        for _ in 0..ROUNDS {
            let requests = members.iter().map(|member| async move {
                let (url, deadline) = (member.client_ur_ls.first()?, Instant::now() + SERVER_TIMEOUT);
                let status = self.pool.send_to(url, &PbStatusRequest {}, deadline).await.ok()?;
                Some((member.name.as_str(), Applied::new(status.raft_applied_index, status.header?.revision)?))
            });
            let now = contradicting(&Vec::from_iter(join_all(requests).await.into_iter().flatten()));
            found.retain(|name| now.contains(name));
            if found.is_empty() {
                break;
            }
        }
        found.into_iter().map(str::to_owned).collect()
    }
}

#[async_trait]
impl HealthCheck for Etcd3 {
    async fn check_health(&self) -> Result<StoreHealth, DcsError> {
        let operation = self.operation("looking at the servers", true);
        let members = self.call(&PbMemberListRequest { linearizable: true }, &operation).await?.response.members;
        let (learners, voters): (Vec<&PbMember>, Vec<&PbMember>) = members.iter().partition(|it| it.is_learner);
        let learner = |member: &PbMember| format!("The learner at {} has no vote.", member.peer_ur_ls.join(", "));
        let remarks = learners.into_iter().map(learner).collect();
        let requests = voters.into_iter().map(|member| async move {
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
        let (servers, diverged) = tokio::join!(join_all(requests), self.diverged(&members));
        let what = format!("read and write below {}", self.layout.prefix());
        let permission =
            RequiredPermission { what, is_granted: is_granted(self.pool.check_permissions(&operation).await)? };
        // This lease has no keys and expires by itself.
        let ttl = i64::try_from(self.timing.borrow().ttl.as_secs()).unwrap_or(i64::MAX);
        let granted = self.call(&PbLeaseGrantRequest { ttl, id: 0 }, &operation).await?.response.ttl;
        let lease_duration = Duration::from_secs(granted.unsigned_abs());
        let permissions = vec![permission];
        Ok(StoreHealth { servers, permissions, lease_duration, diverged, remarks, ..StoreHealth::default() })
    }
}
