//! The steps of a long operation, in its record and in `GET /upgrade`.

use serde::{Deserialize, Serialize};

/// Something that a run has begun or reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStep {
    /// The time since the order was accepted.
    pub after_ms: u64,
    /// One line.
    pub text: String,
}
