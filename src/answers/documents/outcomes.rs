//! The documents of a command that changes a cluster, and of any error.

use serde::Serialize;

use crate::exit::Exit;

use super::Document;

/// The outcome of a command that changes a cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CommandOutcome {
    /// The name of the command.
    pub command: String,
    /// The cluster.
    pub cluster: Option<String>,
    /// The meaning of the exit code.
    pub result: Exit,
    /// The exit code.
    pub exit: u8,
    /// The leader before the command; null if there was none, or if it was not read.
    pub leader_before: Option<String>,
    /// The leader at the last read.
    pub leader: Option<String>,
    /// For how long no server accepted writes; null if the leader did not change, or if it was not measured.
    pub write_pause_seconds: Option<f64>,
    /// After `--no-wait`, the ID of the operation that goes on, and `done` means that it was accepted; else null.
    pub operation: Option<String>,
    /// Messages about the command as a whole.
    pub messages: Vec<String>,
    /// The result for each member, if the command works on members.
    pub members: Vec<MemberOutcome>,
}

impl Document for CommandOutcome {
    const KIND: &'static str = "Outcome";
}

/// The result for one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberOutcome {
    /// Its name.
    pub name: String,
    /// The result for this member alone.
    pub result: Exit,
    /// The message about it.
    pub reason: String,
    /// What to do next; null if there is nothing to do.
    pub next: Option<String>,
}

/// The error of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CommandFailure {
    /// The name of the command; null if the command line contains none.
    pub command: Option<String>,
    /// The cluster.
    pub cluster: Option<String>,
    /// The meaning of the exit code.
    pub result: Exit,
    /// The exit code.
    pub exit: u8,
    /// What failed.
    pub message: String,
    /// The causes, outermost first.
    pub causes: Vec<String>,
    /// What to do next; null if there is no suggestion.
    pub next: Option<String>,
    /// Messages about the results before the error.
    pub messages: Vec<String>,
    /// The results for the members before the error.
    pub members: Vec<MemberOutcome>,
}

impl Document for CommandFailure {
    const KIND: &'static str = "Error";
}
