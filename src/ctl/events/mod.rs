//! Reads what has happened in a cluster, from the DCS and from its agents.

pub(super) mod event_reader;
pub(super) mod member_events;
pub(super) mod recent_events;
pub(super) mod report;
