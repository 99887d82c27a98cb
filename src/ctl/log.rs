//! What the running command has done, as one list of events.
//!
//! A command adds each event once. The list has four readers: [`terminal`] prints an event at once, [`document`] writes
//! the outcome for `-f json` and the like, [`interrupt`] says after Ctrl-C what is done and what goes on, and
//! [`record`] keeps the operation in the DCS.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use pgherd_answers::exit::Exit;
use pgherd_api::client::OperationTag;
use pgherd_cluster::{MemberName, Operation};
use pgherd_dcs::Dcs;
use pgherd_operations::record::RunRecord;

pub(super) mod document;
pub(super) mod interrupt;
pub(super) mod record;
pub(super) mod terminal;

/// Something that a command has seen or done.
#[derive(Clone)]
pub(super) enum CommandEvent {
    /// The command begins to change this cluster.
    Begins(String),
    /// The same command continues where it was interrupted.
    Repeatable,
    /// The DCS names this leader.
    Leader(Option<MemberName>),
    /// The command is recorded as this operation in this DCS.
    Recorded(Box<Operation>, Arc<dyn Dcs>),
    /// Whether an agent is carrying the operation out, so that the command does not know its outcome.
    Delegated(bool),
    /// The command carries this run out; `None`: that has ended.
    Runs(Option<Arc<RunRecord>>),
    /// The recorded operation changes these members, too.
    Affects(Vec<MemberName>),
    /// This was requested, and goes on if the command is interrupted.
    Requested(String),
    /// What was requested last has ended.
    Ended { is_success: bool },
    /// One of several things that were requested together has completed.
    Completed(String),
    /// These members have not been asked yet.
    Remaining(Vec<MemberName>),
    /// For how many milliseconds no server accepted writes.
    WritePause(u64),
    /// The operator is told something.
    Tells(Told),
}

/// What a command tells the operator.
#[derive(Clone)]
pub(super) enum Told {
    /// A step of the change, with the time since it began.
    Step(Duration, String),
    /// A result, of the command or for one member.
    Result { member: Option<String>, text: String },
    /// The outcome of a command that has no other output.
    Summary(String),
    /// A problem, of the command or with one member, and the next step.
    Problem { member: Option<(String, Exit)>, text: String, next: Option<String> },
}

/// The events of the running command, oldest first.
#[derive(Default)]
pub(super) struct CommandLog {
    events: Mutex<Vec<CommandEvent>>,
    /// The ID under which the command is recorded, for its requests.
    pub(super) operation: OperationTag,
}

impl CommandLog {
    /// Adds an event.
    pub(super) fn add(&self, event: CommandEvent) {
        if let CommandEvent::Recorded(operation, _) = &event {
            self.operation.get_or_init(|| operation.id.clone());
        }
        self.events.lock().push(event);
    }

    /// Adds what a part of the command, which has had a log of its own, has told the operator.
    pub(super) fn adopt(&self, part: &Self) {
        self.events.lock().extend(part.events().into_iter().filter(|event| matches!(event, CommandEvent::Tells(_))));
    }

    /// Adds the leader if it has changed. A command may read the DCS for hours.
    pub(super) fn add_leader(&self, leader: Option<&MemberName>) {
        if self.leaders().last().is_none_or(|last| last.as_ref() != leader) {
            self.add(CommandEvent::Leader(leader.cloned()));
        }
    }

    /// The ID under which the command is recorded, if it has changed something.
    pub(super) fn operation_id(&self) -> Option<String> {
        self.operation.get().cloned()
    }

    /// The run that the command is carrying out.
    pub(super) fn own_run(&self) -> Option<Arc<RunRecord>> {
        self.select(|event| if let CommandEvent::Runs(run) = event { Some(run.clone()) } else { None }).pop()?
    }

    fn is_delegated(&self) -> bool {
        self.select(|event| if let CommandEvent::Delegated(is) = event { Some(*is) } else { None }).pop() == Some(true)
    }

    fn leaders(&self) -> Vec<Option<MemberName>> {
        self.select(|event| if let CommandEvent::Leader(name) = event { Some(name.clone()) } else { None })
    }

    fn select<T>(&self, value: impl FnMut(&CommandEvent) -> Option<T>) -> Vec<T> {
        self.events.lock().iter().filter_map(value).collect()
    }

    fn events(&self) -> Vec<CommandEvent> {
        self.events.lock().clone()
    }
}
