//! A small client for the replication protocol (PostgreSQL manual, "Streaming Replication Protocol"). It connects,
//! authenticates and sends simple commands.
//!
//! The ordinary client library cannot open a replication connection. This client reads only what a standby needs to
//! know about timelines and slots; it never streams. It trusts no server: an invalid message is an error, never a
//! panic, and every call has a time limit.

use std::time::Duration;

use bytes::BytesMut;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio::time::timeout;

use pgherd_cluster::{HistoryLine, Lsn, SystemId, Timeline};

use super::connection::first_success;
use super::wire::{ServerError, WireConnection, WireError, broken, columns};
use crate::PgError;

pub use super::wire::ConnectionTarget;

/// The response to `IDENTIFY_SYSTEM`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemIdentity {
    /// The system identifier.
    pub system_id: Option<SystemId>,
    /// The current timeline. On a standby, the one that it replays.
    pub timeline: Timeline,
    /// The flushed position. On a standby, the replayed one.
    pub position: Lsn,
}

/// The response to `READ_REPLICATION_SLOT` (PostgreSQL 15 and later).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotPosition {
    /// The oldest WAL that the slot retains.
    pub restart_lsn: Option<Lsn>,
    /// The timeline of that position.
    pub restart_timeline: Option<Timeline>,
}

/// The startup parameters. `replication` makes this a replication connection.
const PARAMETERS: [(&str, &str); 2] = [("replication", "1"), ("application_name", "Patroni")];

/// An open replication connection.
pub struct Replication {
    wire: WireConnection,
    limit: Duration,
}

impl Replication {
    /// Connects and authenticates. `limit` applies to this call and to each later command.
    ///
    /// # Errors
    ///
    /// Fails if no host answers in time, or if the server refuses the connection.
    pub async fn connect(target: &ConnectionTarget, limit: Duration) -> Result<Self, PgError> {
        let attempts: Vec<_> = target.hosts().map(|host| Self::connect_host(host, limit)).collect();
        let no_host = || PgError::Query(format!("no host to connect to is given: `{}`", target.host));
        first_success(attempts).await.map_err(|last| last.unwrap_or_else(no_host))
    }

    /// Tries one host, with and without encryption as `sslmode` allows.
    async fn connect_host(target: ConnectionTarget, limit: Duration) -> Result<Self, PgError> {
        let address = format!("replication connection to {}:{}", target.host, target.port);
        let (mut last, mut before) = (String::new(), String::new());
        for transport in target.transports() {
            match timeout(limit, WireConnection::connect(&target, *transport, &PARAMETERS)).await {
                Ok(Ok(wire)) => return Ok(Self { wire, limit }),
                Ok(Err(error)) => {
                    last = error.with_previous(&before);
                    if !error.allows_other_transport() {
                        break;
                    }
                    before = error.to_string();
                }
                Err(_) => return Err(PgError::Timeout(limit, address)),
            }
        }
        Err(PgError::Query(format!("{address}: {last}")))
    }

    /// Sends one command and returns its rows as text.
    async fn ask(&mut self, command: &str) -> Result<Vec<Vec<Option<String>>>, PgError> {
        let limit = self.limit;
        match timeout(limit, self.ask_unbounded(command)).await {
            Ok(answer) => answer,
            Err(_) => Err(PgError::Timeout(limit, format!("answer to {command}"))),
        }
    }

    async fn ask_unbounded(&mut self, command: &str) -> Result<Vec<Vec<Option<String>>>, PgError> {
        let mut out = BytesMut::new();
        frontend::query(command, &mut out).map_err(broken)?;
        self.wire.send(&out).await?;
        let (mut rows, mut failure) = (Vec::new(), None);
        loop {
            match self.wire.next().await? {
                Message::DataRow(body) => rows.push(columns(&body)?),
                Message::RowDescription(_) | Message::CommandComplete(_) | Message::EmptyQueryResponse => {}
                Message::ErrorResponse(body) => failure = Some(WireError::Server(ServerError::read(&body)).into()),
                Message::ReadyForQuery(_) => return failure.map_or(Ok(rows), Err),
                _ => return Err(broken(format!("the server sent an unexpected message in answer to {command}")).into()),
            }
            if rows.len() > 1000 {
                return Err(broken(format!("the server sent too many rows in response to {command}")).into());
            }
        }
    }

    /// Reads the system identifier, the timeline and the position of the server.
    pub async fn identify_system(&mut self) -> Result<SystemIdentity, PgError> {
        let rows = self.ask("IDENTIFY_SYSTEM").await?;
        let row = rows.first().map(Vec::as_slice).unwrap_or_default();
        let text = |column: usize| row.get(column).and_then(Option::as_deref);
        let timeline = text(1).and_then(|text| text.parse().ok()).filter(|timeline| *timeline > 0);
        let position = text(2).and_then(|text| text.parse().ok());
        match (timeline, position) {
            (Some(timeline), Some(position)) => Ok(SystemIdentity {
                system_id: text(0).and_then(SystemId::parse),
                timeline: Timeline(timeline),
                position,
            }),
            _ => Err(broken(format!("the response to IDENTIFY_SYSTEM is invalid: {row:?}")).into()),
        }
    }

    /// Reads the history of a timeline from the server's history file.
    pub async fn timeline_history(&mut self, timeline: Timeline) -> Result<Vec<HistoryLine>, PgError> {
        let command = format!("TIMELINE_HISTORY {timeline}");
        let rows = self.ask(&command).await?;
        let content = rows.first().and_then(|row| row.get(1)).and_then(Option::as_deref);
        let content = content.ok_or_else(|| broken(format!("the answer to {command} has no content")))?;
        Ok(parse_history(content))
    }

    /// Reads the server's `synchronous_standby_names`.
    pub async fn synchronous_standby_names(&mut self) -> Result<String, PgError> {
        let rows = self.ask("SHOW synchronous_standby_names").await?;
        Ok(rows.into_iter().flatten().flatten().next().unwrap_or_default())
    }

    /// Reads the position of a physical slot. `None`: the slot does not exist.
    pub async fn read_slot(&mut self, slot: &str) -> Result<Option<SlotPosition>, PgError> {
        if slot.is_empty() || !slot.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_') {
            return Err(PgError::Refused(format!("`{slot}` is not the name of a replication slot")));
        }
        let rows = self.ask(&format!("READ_REPLICATION_SLOT {slot}")).await?;
        let row = rows.first().map(Vec::as_slice).unwrap_or_default();
        let text = |column: usize| row.get(column).and_then(Option::as_deref);
        Ok(text(0).map(|_| SlotPosition {
            restart_lsn: text(1).and_then(|text| text.parse().ok()),
            restart_timeline: text(2).and_then(|text| text.parse().ok()).map(Timeline),
        }))
    }
}

/// Parses a history file. Each line contains a timeline, the LSN where it ended, and the reason, separated by tabs.
/// Other lines (comments, empty lines) are ignored, as in PostgreSQL.
pub fn parse_history(content: &str) -> Vec<HistoryLine> {
    let line = |line: &str| {
        let mut fields = line.splitn(3, '\t');
        Some(HistoryLine {
            timeline: Timeline(fields.next()?.trim().parse().ok().filter(|timeline| *timeline > 0)?),
            switch: fields.next()?.trim().parse().ok()?,
            reason: fields.next().unwrap_or_default().trim_end().to_owned(),
            timestamp: None,
            new_leader: None,
        })
    };
    content.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests;
