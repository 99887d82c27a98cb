//! Keeps superusers from writing to a side that a cut-over has closed, and finds the traces of those who still do.

use std::collections::BTreeMap;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::Link;
use super::database::LinkDatabase;
use super::error::LinkError;
use super::status::some_of;
use pgherd_cluster::link::{LinkSide, LinkTurn};

/// Whether the link has made the database read-only. The spelling of the value tells the link's setting from a user's.
pub(super) const IS_LOCKED: &str = "EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
    WHERE datname = current_database() AND setrole = 0 AND 'default_transaction_read_only=YES' = ANY (setconfig))";

/// Whether the link may make it read-only. A user's setting must survive, and a trigger that fires for arriving rows may have to write.
const MAY_LOCK: &str = "NOT EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, \
      unnest(setconfig) it WHERE datname = current_database() AND setrole = 0 \
      AND it ~ '^default_transaction_read_only=' \
    UNION ALL SELECT FROM pg_trigger WHERE tgenabled IN ('A', 'R'))";

/// The number of rows that transactions have changed, also those that were rolled back.
const CHANGES: &str = "SELECT coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::int8 FROM pg_stat_user_tables \
    WHERE schemaname !~ '^(pg_|pgherd_link$)'";

/// Before this version, the statistics of a session that has ended may take [`STATISTICS_DELAY`] to show.
const SHARES_STATISTICS: u32 = 150_000;
const STATISTICS_DELAY: Duration = Duration::from_secs(1);

/// The second lock of a closed side: the default `default_transaction_read_only`. Unlike the connection limit, it also
/// stops a superuser, unless that asks for a transaction with `READ WRITE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteLock {
    On,
    Off,
}

impl WriteLock {
    /// The PL/pgSQL that puts the present database into this state.
    pub(super) fn statement(self) -> String {
        let (condition, change) = match self {
            Self::On => (MAY_LOCK, "SET default_transaction_read_only = ''YES''"),
            Self::Off => (IS_LOCKED, "RESET default_transaction_read_only"),
        };
        format!("IF {condition} THEN EXECUTE format('ALTER DATABASE %I {change}', current_database()); END IF;")
    }

    /// These statements, as an operator can run them.
    pub(super) fn passed_by(self, statements: &str) -> String {
        match self {
            Self::On => format!("BEGIN READ WRITE; {statements}; COMMIT"),
            Self::Off => statements.to_owned(),
        }
    }

    /// The statements with which an operator opens a database.
    pub(super) fn opening(self, dbname: &str, limit: i32) -> String {
        let alter = format!("ALTER DATABASE {}", escape_identifier(dbname));
        let reset = (self == Self::On).then(|| format!("; {alter} RESET default_transaction_read_only"));
        self.passed_by(&format!("{alter} CONNECTION LIMIT {limit}{}", reset.unwrap_or_default()))
    }
}

impl LinkDatabase {
    pub(super) async fn lock(&self) -> Result<WriteLock, LinkError> {
        Ok(if self.value(IS_LOCKED).await? { WriteLock::On } else { WriteLock::Off })
    }
}

/// What stays the same on a closed side while nobody writes there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ClosedState {
    /// The last values of the sequences that were used. Arriving rows do not use any.
    pub(super) sequences: BTreeMap<String, i64>,
    /// See [`CHANGES`]. `None`: the side follows the other, whose changes count, too.
    pub(super) changes: Option<u64>,
}

impl Link<'_> {
    /// The present state of a closed side that follows the other.
    pub(super) async fn closed_state(&self, side: LinkSide) -> Result<ClosedState, LinkError> {
        Ok(ClosedState { sequences: self.used_sequences(side).await?, changes: None })
    }

    /// Records the number of changes on a closed side that gets no further ones.
    pub(super) async fn count_changes(&self, side: LinkSide) -> Result<(), LinkError> {
        let mut state = match self.settings().closed {
            Some(ClosedState { changes: Some(_), .. }) => return Ok(()),
            Some(state) => state,
            None => self.closed_state(side).await?,
        };
        if self.on(side).facts().await?.version < SHARES_STATISTICS {
            tokio::time::sleep(STATISTICS_DELAY).await;
        }
        state.changes = Some(self.on(side).value(CHANGES).await?);
        self.save(|settings| settings.closed = Some(state)).await
    }

    /// Fails if the closed side shows traces of a write. They are no proof: a crash also advances sequences.
    pub(super) async fn check_closed(&self, turn: &LinkTurn) -> Result<(), LinkError> {
        let side = turn.writer.other();
        let Some(before) = self.settings().closed else { return Ok(()) };
        let mut used = self.used_sequences(side).await?;
        used.retain(|name, value| before.sequences.get(name) != Some(value));
        let trace = match before.changes {
            Some(count) if self.on(side).value::<u64>(CHANGES).await? > count => "rows have changed there".to_owned(),
            Some(_) | None if used.is_empty() => return Ok(()),
            Some(_) | None => format!("the sequences {} have advanced", some_of(&Vec::from_iter(used.into_keys()))),
        };
        let next = match self.settings().has_no_way_back {
            true => format!("stop the superuser's program, and bring its rows to {}", self.label(turn.writer)),
            false => format!("stop the superuser's program; then: {}", self.command("compare")),
        };
        let text =
            format!("{} is closed, but seems to have taken writes that the link does not carry", self.label(side));
        Err(LinkError::new(text).because(trace).next(next))
    }
}
