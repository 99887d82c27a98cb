//! Health check: the permissions of members and the version of the API server.

use async_trait::async_trait;
use futures::future::try_join_all;

use super::Kubernetes;
use super::objects::{ObjectList, Resource, StateDocument};
use crate::{DcsError, HealthCheck, RequiredPermission, StoreHealth, StoreServer};

/// The permissions that all members need.
const NEEDED: [(Resource, &[&str]); 2] = [
    (Resource::Documents, &["get", "list", "watch", "create", "patch"]),
    (Resource::Pods, &["list", "watch", "patch"]),
];

/// The additional permissions with Endpoints.
const WITH_ENDPOINTS: [(Resource, &[&str]); 2] = [(Resource::Pods, &["get"]), (Resource::Services, &["create"])];

#[async_trait]
impl HealthCheck for Kubernetes {
    async fn check_health(&self) -> Result<StoreHealth, DcsError> {
        let operation = self.operation("looking at the API server", true);
        let address = self.api.servers.lock().address();
        let state = Ok(format!("Kubernetes {}", self.api.version(&operation).await?));
        let more = WITH_ENDPOINTS.iter().filter(|_| self.api.names.is_endpoints);
        let needed: Vec<(Resource, &str)> = NEEDED
            .iter()
            .chain(more)
            .flat_map(|(resource, verbs)| verbs.iter().map(|verb| (*resource, *verb)))
            .collect();
        let pods = self.api.list(&operation, Resource::Pods).await.map(ObjectList::into_items).unwrap_or_default();
        let mut permissions = Vec::new();
        for (resource, verb) in needed {
            // A role may limit these verbs to some objects.
            let is_limited = ["get", "patch"].contains(&verb);
            let names: Vec<String> = match resource {
                Resource::Documents => StateDocument::ALL.map(|document| self.api.names.document(document)).into(),
                Resource::Pods => pods.iter().map(|pod| pod.name().to_owned()).collect(),
                Resource::Services => Vec::new(),
            };
            let mut names: Vec<Option<String>> = names.into_iter().filter(|_| is_limited).map(Some).collect();
            if names.is_empty() {
                names.push(None);
            }
            let asked = names.iter().map(|name| self.api.is_allowed(&operation, verb, resource, name.as_deref()));
            let is_granted = try_join_all(asked).await?.into_iter().all(|is_allowed| is_allowed);
            let what =
                format!("{verb} {} in namespace {}", self.api.names.resource(resource), self.api.names.namespace);
            permissions.push(RequiredPermission { what, is_granted });
        }
        let remark = "Kubernetes does not report how many servers store its state.".to_owned();
        Ok(StoreHealth {
            servers: vec![StoreServer { address, state }],
            permissions,
            lease_duration: self.ttl(),
            // The kubelet renews the token of a pod.
            token_expires_at: None,
            diverged: Vec::new(),
            remarks: vec![remark],
        })
    }
}
