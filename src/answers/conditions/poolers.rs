//! Whether a planned change could pause each PgBouncer of the setting `poolers`.

use super::facts::{Facts, PoolerTrial, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::all_of;

kinds! {
    /// A PgBouncer of the setting `poolers` cannot be paused from this computer.
    POOLER_NOT_PAUSABLE = Kind::risk("poolers");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let mut pausable = Vec::new();
    for trial in facts.poolers {
        match trial {
            PoolerTrial::Pausable(name) => pausable.push(name.as_str()),
            PoolerTrial::Fails { why, advice } => _ = found.raise(POOLER_NOT_PAUSABLE, why).say(advice),
        }
    }
    if let Some(names) = some(pausable) {
        found.setup("poolers", format!("{} can be paused for planned changes", all_of(&names)));
    }
}
