//! Versions of documents and sessions of keys, as the DCS identifies them.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The version of a document in the DCS. Only the backend that created it can interpret the number; other code compares
/// for equality. (etcd: `mod_revision`; Consul: `ModifyIndex`; ZooKeeper: `mzxid`; Kubernetes: `resourceVersion`.)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(u64);

impl Version {
    /// Wraps the backend's number, or one that [`Self::number`] returned.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number, for the backend that created it.
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// The lease or session that a leader or member key belongs to; opaque outside of the backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Session(pub String);

impl Session {
    /// A number that stands for the session where its text, which the DCS chooses, does not fit.
    pub fn digest(&self) -> SessionDigest {
        SessionDigest(Sha256::digest(&self.0).iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }
}

/// The first eight bytes of the SHA-256 of a [`Session`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionDigest(pub u64);
