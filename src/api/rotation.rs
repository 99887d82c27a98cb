//! `/authority`: a member's part in `rotate authority`. The agent that carries the operation out sends these requests.

use std::collections::BTreeMap;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use pgherd_cluster::rotation::{HostReport, Stage};
use pgherd_config::Secret;

/// The key of the REST API's password in [`NewSecrets::passwords`]. The others are those of database users.
pub const RESTAPI: &str = "restapi";

/// What replaces the secrets that all members share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecrets {
    /// Two clusters may share the authority, but not the passwords.
    pub scope: String,
    /// The hosts for which they were made.
    pub hosts: Vec<String>,
    /// `ca.pem`.
    pub certificate: String,
    /// `ca.key`.
    pub key: Secret,
    /// `cross.pem`.
    pub cross: String,
    /// By the name of the user's section in the configuration.
    pub passwords: BTreeMap<String, NewPassword>,
}

/// One of these passwords.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPassword {
    /// Whose it is.
    pub user: String,
    /// The content of its file.
    pub password: Secret,
    /// What PostgreSQL stores. It has a random salt, so it is made once, and shows whether a server has the password.
    pub verifier: Secret,
}

/// The body of `POST /authority`. Each can be repeated. All but the first name the authority that they are for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationRequest {
    /// Keep these beside the present ones.
    Prepare(Box<NewSecrets>),
    /// Make a new key and its certificate.
    Certify(String),
    /// Replace `ca.pem` and `ca.key`.
    Trust(String),
    /// Only for the leader: set the passwords in PostgreSQL.
    SetPasswords(String),
    /// Use the passwords.
    Switch(String),
    /// Forget the old ones.
    Finish {
        /// As in the other requests.
        authority: String,
        /// Sessions of the agents' database users from other addresses are ended.
        addresses: Vec<String>,
    },
}

/// The route of [`SiteRotation`].
pub const SITE_ROTATION_PATH: &str = "/site/authority";

/// What the site that writes asks of the other one's leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step", content = "with")]
pub enum SiteRotation {
    /// The names of its hosts.
    Names,
    /// Its hosts with their reports.
    Look,
    /// Bring these arbiters to a stage.
    Arbiters(Stage, Vec<String>),
    /// Revoke the invitations, and all named logins but these.
    Revoke(Vec<String>),
    /// Let the hosts stop reporting.
    End,
}

/// What the REST server needs for these routes.
#[async_trait]
pub trait RotationMember: Send + Sync {
    /// Looks at the files, and asks the programs whether they use them.
    async fn report(&self) -> HostReport;

    /// Takes a step, or says why not.
    async fn take(&self, request: RotationRequest) -> Result<(), String>;

    /// The passwords of the REST API that other members may send during a rotation. Must not block.
    fn other_passwords(&self) -> Vec<Secret>;
}
