//! Whole objects of a namespace, for the hook of the Helm chart. It uses the client and the retries of the DCS.

use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use super::access::ApiServers;
use super::api::{Api, ApiOperation, RetryPolicy, if_exists};
use super::client::{ApiRequest, Detail};
use super::objects::ObjectNames;
use crate::DcsError;
use pgherd_config::KubernetesConfig;

/// Time limit of a request with its retries.
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// The kinds of objects that the hook uses.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names are those of Kubernetes")]
pub enum ObjectKind {
    Claim,
    ConfigMap,
    Deployment,
    Pod,
    StatefulSet,
}

/// A namespace, as the service account of this pod sees it.
pub struct KubernetesNamespace(Api);

impl KubernetesNamespace {
    /// Reads the credentials. No request is sent yet.
    pub fn open(namespace: &str) -> Result<Self, DcsError> {
        let config = KubernetesConfig { namespace: namespace.to_owned(), ..KubernetesConfig::default() };
        Ok(Self(Api::new(ObjectNames::new(&config, "", None), ApiServers::open(&config)?)))
    }

    /// Reads an object. `None`: it does not exist.
    pub async fn get(&self, kind: ObjectKind, name: &str) -> Result<Option<Value>, DcsError> {
        self.send(self.request(Method::GET, kind, name)).await
    }

    /// Lists the objects that have all labels of this mapping.
    pub async fn list(&self, kind: ObjectKind, labels: &Value) -> Result<Value, DcsError> {
        let labels = labels.as_object().into_iter().flatten();
        let labels = Vec::from_iter(labels.filter_map(|(name, value)| Some(format!("{name}={}", value.as_str()?))));
        let query = vec![("labelSelector", labels.join(","))];
        self.send(ApiRequest { query, ..self.request(Method::GET, kind, "") }).await.map(Option::unwrap_or_default)
    }

    /// Applies a JSON merge patch to an object, if it exists.
    pub async fn patch(&self, kind: ObjectKind, name: &str, patch: &Value) -> Result<(), DcsError> {
        self.send(self.request(Method::PATCH, kind, name).with_body(patch)).await.map(drop)
    }

    /// Fails if the server would refuse this patch. It stores nothing.
    pub async fn try_patch(&self, kind: ObjectKind, name: &str, patch: &Value) -> Result<(), DcsError> {
        let query = vec![("dryRun", "All".to_owned())];
        self.send(ApiRequest { query, ..self.request(Method::PATCH, kind, name).with_body(patch) }).await.map(drop)
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, kind: ObjectKind, name: &str) -> Result<(), DcsError> {
        self.send(self.request(Method::DELETE, kind, name)).await.map(drop)
    }

    /// An empty name stands for all objects of the kind.
    fn request(&self, method: Method, kind: ObjectKind, name: &str) -> ApiRequest {
        let (group, resource) = match kind {
            ObjectKind::Claim => ("api", "persistentvolumeclaims"),
            ObjectKind::ConfigMap => ("api", "configmaps"),
            ObjectKind::Deployment => ("apis/apps", "deployments"),
            ObjectKind::Pod => ("api", "pods"),
            ObjectKind::StatefulSet => ("apis/apps", "statefulsets"),
        };
        let path = format!("/{group}/v1/namespaces/{}/{resource}/{name}", self.0.names.namespace);
        ApiRequest::new(method, path.trim_end_matches('/').to_owned(), Detail::Whole)
    }

    async fn send(&self, request: ApiRequest) -> Result<Option<Value>, DcsError> {
        let operation = ApiOperation::new("the hook's request", TIME_LIMIT, RetryPolicy::NoResponse);
        if_exists(self.0.send(&operation, request).await, &operation)
    }
}
