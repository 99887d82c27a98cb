//! What the agent writes down: the log, the events, and the journal of its decisions.

pub(super) mod decision_log;
pub(super) mod event_log;
pub(super) mod journal;
pub(super) mod logging;
