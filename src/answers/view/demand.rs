//! The standbys that commits need, and those that the leader has. Pure.

use serde_json::{Map, Value};

use pgherd_cluster::StandbyNames;
use pgherd_cluster::tags::as_boolish;
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::units;

use super::{Mode, cell_text};

pub(super) const STANDBY_NAMES: &str = "synchronous_standby_names";

/// The standbys without which the dynamic configuration lets commits wait for ever.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Demand {
    /// None: replication is asynchronous, or the leader stops waiting for standbys that are gone.
    #[default]
    Nothing,
    /// Any one standby (`synchronous_mode_strict`). The leader lowers `synchronous_node_count` to those that it has.
    Strict {
        /// When a standby confirms a commit.
        confirmation: Confirmation,
    },
    /// Those of the parameter `synchronous_standby_names`, which counts only without `synchronous_mode`.
    Names {
        /// The parameter.
        wanted: StandbyNames,
        /// As in strict mode.
        confirmation: Confirmation,
    },
}

/// When a standby confirms a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// When it has received it.
    Receipt,
    /// When it has replayed it (`synchronous_commit: remote_apply`).
    Replay,
    /// The same, and the configuration gives every standby a `recovery_min_apply_delay`.
    DelayedReplay,
}

impl Confirmation {
    /// Whether a standby confirms at once. `is_delayed`: it has a delay now.
    pub(super) fn is_prompt(self, is_delayed: bool) -> bool {
        match self {
            Self::Receipt => true,
            Self::Replay => !is_delayed,
            Self::DelayedReplay => false,
        }
    }
}

impl Demand {
    /// Reads a dynamic configuration. What a member's own file sets is not known here.
    pub fn of(document: Option<&Map<String, Value>>) -> Self {
        let mode = Mode::of(document);
        let parameter = |name: &str| SettingsRole::Primary.parameter(document?, name);
        let is_local = |value: &Value| as_boolish(value) == Some(false) || value == "local";
        if mode.is_standby_cluster || parameter("synchronous_commit").is_some_and(is_local) {
            return Self::Nothing;
        }
        let delay = || {
            const NAME: &str = "recovery_min_apply_delay";
            let as_parameter = SettingsRole::Replica.parameter(document?, NAME);
            as_parameter.or_else(|| document?.get("postgresql")?.get("recovery_conf")?.get(NAME))
        };
        let is_delay = |value: &Value| units::integer(&cell_text(&Some(value.clone())), Some("ms")) > Some(0);
        let confirmation = match parameter("synchronous_commit").is_some_and(|value| value == "remote_apply") {
            false => Confirmation::Receipt,
            true if delay().is_some_and(is_delay) => Confirmation::DelayedReplay,
            true => Confirmation::Replay,
        };
        if mode.is_synchronous {
            let is_strict = document.and_then(|document| as_boolish(document.get("synchronous_mode_strict")?));
            return if is_strict == Some(true) { Self::Strict { confirmation } } else { Self::Nothing };
        }
        let wanted = StandbyNames::parse(parameter(STANDBY_NAMES).and_then(Value::as_str).unwrap_or_default());
        if wanted.number == 0 { Self::Nothing } else { Self::Names { wanted, confirmation } }
    }

    /// Whether it is that of strict mode.
    pub fn is_strict(&self) -> bool {
        matches!(self, Self::Strict { .. })
    }
}

/// A standby that streams from the leader, from its `pg_stat_replication`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Its `application_name`.
    pub name: String,
    /// Whether commits count its confirmations.
    pub is_synchronous: bool,
}

impl Sender {
    /// Reads the leader's `GET /patroni`. `None`: its server has not answered as a primary.
    pub fn all_of(status: &Map<String, Value>) -> Option<Vec<Self>> {
        status.get("xlog")?.get("location")?;
        // The field is absent if there are no standbys.
        let senders = status.get("replication").and_then(Value::as_array).into_iter().flatten();
        let sender = |sender: &Value| Self {
            name: sender["application_name"].as_str().unwrap_or_default().to_owned(),
            is_synchronous: matches!(sender["sync_state"].as_str(), Some("sync" | "quorum")),
        };
        Some(senders.filter(|sender| sender["state"] == "streaming").map(sender).collect())
    }
}
