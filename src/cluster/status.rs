//! The `/status` document: the leader's WAL position and its slots.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::lsn::Lsn;
use super::timeline::Timeline;

/// What the leader last published about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The leader's last WAL position; `None` when it was never written or is invalid.
    pub optime: Option<Lsn>,
    /// Slot name to position (restart LSN of physical, confirmed flush LSN of logical slots).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<BTreeMap<String, Lsn>>,
    /// Slots that are kept for absent members, sorted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_slots: Option<Vec<String>>,
    /// The site of the last leader that had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_site: Option<String>,
    /// The highest timeline that a leader has begun, or is about to begin. Patroni does not write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
}
