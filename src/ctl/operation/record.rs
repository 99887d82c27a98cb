//! The operation that the running command has recorded.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::{MemberName, Operation};
use crate::dcs::Dcs;

/// The record of the running command.
#[derive(Default)]
pub struct OperationRecord(pub(super) Mutex<Option<WrittenOperation>>);

/// An operation whose outcome is still to be written.
pub(super) struct WrittenOperation {
    pub(super) dcs: Arc<dyn Dcs>,
    pub(super) operation: Operation,
}

impl OperationRecord {
    /// The ID, if the command has changed something.
    pub fn id(&self) -> Option<String> {
        self.0.lock().as_ref().map(|written| written.operation.id.clone())
    }

    /// Adds a step to the recorded operation, if there is one. The step is written together with the outcome.
    pub fn add_step(&self, step: String) {
        if let Some(written) = self.0.lock().as_mut() {
            written.operation.steps.push(step);
        }
    }

    /// Adds members to an operation that is recorded already; they are written with its outcome. `false`: it is not.
    pub(super) fn add_members(&self, members: &[MemberName]) -> bool {
        let mut written = self.0.lock();
        let Some(written) = written.as_mut() else { return false };
        let known = &mut written.operation.members;
        let new: Vec<MemberName> = members.iter().filter(|name| !known.contains(name)).cloned().collect();
        known.extend(new);
        true
    }
}
