//! A link copies one database by logical replication. Its state is in the databases, so it follows every failover.

use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The beginning of the names of a link's publication, slot, subscription and role.
pub const PREFIX: &str = "pgherd_";

/// The `application_name` of the superuser's sessions that a cut-over tolerates, because they change no user's data.
pub const APPLICATION: &str = "pgherdctl link";

/// The longest part of such a name that comes from the database's, in bytes. PostgreSQL allows 63 in all.
const MAX_NAME: usize = 40;

/// That name for a database. A slot's name may only have small letters, digits and `_`.
pub fn object_name(database: &str) -> String {
    let is_allowed = |c: &char| c.is_ascii_lowercase() || c.is_ascii_digit() || *c == '_';
    let plain: String = database.to_ascii_lowercase().chars().filter(is_allowed).take(MAX_NAME).collect();
    if plain == database {
        return format!("{PREFIX}{plain}");
    }
    let digest: String = Sha256::digest(database).iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    format!("{PREFIX}{plain}_{digest}")
}

/// A side keeps its name when the direction changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkSide {
    /// It had the database first.
    Source,
    /// The cluster in which the link was created. It has the state.
    Target,
}

impl LinkSide {
    /// In the order of the arrays that a side is an index of.
    pub const BOTH: [Self; 2] = [Self::Source, Self::Target];

    /// The opposite side.
    #[must_use]
    pub fn other(self) -> Self {
        [Self::Target, Self::Source][self]
    }

    /// As it is stored.
    pub fn word(self) -> &'static str {
        ["source", "target"][self]
    }
}

impl<T> Index<LinkSide> for [T; 2] {
    type Output = T;
    fn index(&self, side: LinkSide) -> &T {
        &self[side as usize]
    }
}

impl<T> IndexMut<LinkSide> for [T; 2] {
    fn index_mut(&mut self, side: LinkSide) -> &mut T {
        &mut self[side as usize]
    }
}

/// How far a link has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkPhase {
    /// The target gets the schema. The source is unchanged.
    Creating,
    /// The target gets the rows.
    Copying,
    /// No change of the link is going on.
    Streaming,
    /// A cut-over has begun, and may have closed the writer.
    Closing,
    /// That cut-over is given up, and the writer may still be closed.
    Reopening,
    /// A cut-over has decided on the writer, which may still be closed.
    CutOver,
}

/// The part of a link's state that decides which side may be open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkTurn {
    /// Grows with each change. A side refuses the orders of a lower number than it has seen.
    pub number: u64,
    /// How far the link has come.
    pub phase: LinkPhase,
    /// With writes on both sides, the source.
    pub writer: LinkSide,
    /// The LSN in the writer's WAL before which all changes came from the other side.
    pub position: Option<String>,
}

impl LinkTurn {
    /// That of a new link.
    pub const FIRST: Self = Self { number: 0, phase: LinkPhase::Creating, writer: LinkSide::Source, position: None };

    /// The following turn, with the same writer.
    #[must_use]
    pub fn then(&self, phase: LinkPhase) -> Self {
        Self { number: self.number + 1, phase, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_database_gets_a_name_of_its_own_that_suits_a_slot() {
        let names = ["shop", "Shop", "sh-op", "лавка", "", &"x".repeat(62), &"x".repeat(63)].map(object_name);
        assert_eq!(names[0], "pgherd_shop");
        assert_eq!(std::collections::BTreeSet::from_iter(&names).len(), names.len());
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        assert!(names.iter().all(|name| name.len() <= 63 && name.bytes().all(is_allowed)), "{names:?}");
    }
}
