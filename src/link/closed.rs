//! Finds the traces of superusers who write to a closed side.

use std::time::Duration;

use super::Link;
use super::error::LinkError;
use super::record::ClosedState;
use super::status::some_of;
use pgherd_cluster::link::{LinkSide, LinkTurn};

/// The number of rows that transactions have changed, also those that were rolled back.
const CHANGES: &str = "SELECT coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::int8 FROM pg_stat_user_tables \
    WHERE schemaname !~ '^(pg_|pgherd_link$)'";

/// Before this version, the statistics of a session that has ended may take [`STATISTICS_DELAY`] to show.
const SHARES_STATISTICS: u32 = 150_000;
const STATISTICS_DELAY: Duration = Duration::from_secs(1);

impl Link<'_> {
    /// The present state of a closed side that follows the other.
    pub(super) async fn closed_state(&self, side: LinkSide) -> Result<ClosedState, LinkError> {
        Ok(ClosedState { sequences: self.used_sequences(side).await?, ..ClosedState::default() })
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
        used.retain(|name, value| ![&before.sequences, &before.arriving].iter().any(|it| it.get(name) == Some(value)));
        let trace = match before.changes {
            Some(count) if self.on(side).value::<u64>(CHANGES).await? > count => "rows have changed there".to_owned(),
            Some(_) | None if used.is_empty() => return Ok(()),
            Some(_) | None => format!("the sequences {} have advanced", some_of(&Vec::from_iter(used.into_keys()))),
        };
        let next = match self.settings().has_no_way_back {
            true => format!("stop the superuser's program, and bring its rows to {}", self.label(turn.writer)),
            false => format!(
                "stop the superuser's program, unless a failover explains it; then: {}",
                self.command("compare")
            ),
        };
        let text =
            format!("{} is closed, but seems to have taken writes that the link does not carry", self.label(side));
        Err(LinkError::new(text).because(trace).next(next))
    }
}
