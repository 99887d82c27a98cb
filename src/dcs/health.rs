//! Health check of a store, for `pgherdctl dcs check`.

use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use super::DcsError;

/// One server of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreServer {
    /// Its address.
    pub address: String,
    /// Its version, some stores add its role; or why it does not respond.
    pub state: Result<String, String>,
}

/// A permission that members need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequiredPermission {
    /// The permission in the terms of the store.
    pub what: String,
    /// Whether the store grants it now.
    pub is_granted: bool,
}

/// The result of a health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHealth {
    /// The known servers that count for the majority.
    pub servers: Vec<StoreServer>,
    /// The permissions that members need.
    pub permissions: Vec<RequiredPermission>,
    /// How long the store keeps the leader key after its last renewal, for the `ttl` of this connection.
    pub lease_duration: Duration,
    /// When the token of this connection expires, in seconds since the epoch; `None`: never, or there is no token.
    pub token_expires_at: Option<i64>,
    /// The names of the servers whose keys differ from those of most others. Only etcd shows that.
    pub diverged: Vec<String>,
    /// Further remarks for the operator, as complete sentences.
    pub remarks: Vec<String>,
}

/// Checks the servers of a store and the permissions of members.
#[async_trait]
pub trait HealthCheck: Send + Sync {
    /// Contacts every server and tries the operations of a member. It leaves no keys behind and wakes no member.
    ///
    /// # Errors
    ///
    /// The store does not respond, or it rejects a request for another reason than missing permissions.
    async fn check_health(&self) -> Result<StoreHealth, DcsError>;
}

/// Whether the request that tests a permission succeeded. Errors other than [`DcsError::Denied`] are returned.
pub(super) fn is_granted<T>(answer: Result<T, DcsError>) -> Result<bool, DcsError> {
    match answer {
        Ok(_) => Ok(true),
        Err(DcsError::Denied { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
