//! The procedures that make two clusters a pair of sites, and that separate them. Each writes the dynamic
//! configurations of both, and chooses its phase from what these have, so a repeated command goes on where another has
//! ended.
//!
//! Elsewhere: `ctl/change/two_sites/pairing.rs` has the checks and the questions.

use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_cluster::sites::contact::SiteState;
use pgherd_cluster::{ClusterView, Member};

pub mod adoption;
pub mod removal;

/// How long the agents may take to act on a new record.
const NOTICE_LIMIT: Duration = Duration::from_secs(15);

/// The time between two questions to a leader.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// One of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteRole {
    /// The cluster in which the command runs.
    Writer,
    /// The cluster that follows the writer.
    Standby,
}

/// Both clusters, as `pgherdctl` reaches them.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait PairingPorts {
    /// Why a request has failed.
    type Error: std::fmt::Display;

    /// Reads the keys of a cluster.
    async fn read(&mut self, site: SiteRole) -> Result<ClusterView, Self::Error>;

    /// Replaces the dynamic configuration of a cluster. Fails if it has changed since `view`.
    async fn write(
        &mut self,
        site: SiteRole,
        view: &ClusterView,
        document: Map<String, Value>,
    ) -> Result<(), Self::Error>;

    /// What a member knows of the two sites; `None`: it has no record of them.
    async fn state(&mut self, member: &Member) -> Result<Option<SiteState>, Self::Error>;

    /// Whether the server of the writer's leader has this replication slot; `None`: it does not answer.
    async fn has_slot(&mut self, writer: &ClusterView, slot: &str) -> Option<bool>;
}

fn settings(view: &ClusterView) -> Map<String, Value> {
    view.config_document().cloned().unwrap_or_default()
}
