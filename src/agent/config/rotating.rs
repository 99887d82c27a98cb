//! The passwords that this member accepts beside the configured ones while `rotate authority` replaces them.

use pgherd_config::Secret;

/// Empty unless a rotation is under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct RotatingPasswords {
    /// The old and the new one of the REST API.
    pub(crate) restapi: Vec<Secret>,
    /// Those of the user for replication, which sign the datagrams of witnesses.
    pub(crate) replication: Vec<Secret>,
    /// The last password of the REST API that a rotation has made. It stays when that has ended: the one before it
    /// must not be accepted or sent for the usual minutes.
    pub(crate) rotated: Option<Secret>,
}
