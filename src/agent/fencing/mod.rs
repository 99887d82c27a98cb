//! What keeps a former primary from writing, also while the loop stands still. Begin with [`lease`].

pub(super) mod copied_host;
pub(super) mod failsafe_term;
pub mod guard;
pub(super) mod lease;
pub(super) mod promise;
pub(super) mod promise_record;
pub(super) mod watchdog;
pub(super) mod witnesses;
