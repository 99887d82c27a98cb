//! The steps of a cut-over during which clients wait. Their order keeps every acknowledged row.

use super::turns::{self, TurnStore};
use pgherd_cluster::link::{LinkSide, LinkTurn};

/// The sessions, rows and sequences of both sides.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait SwitchPorts {
    /// After an error, the statement may have taken effect, or may still do so.
    type Error;

    /// Ends the sessions of a closed side, and sees them gone.
    async fn end_sessions(&self, side: LinkSide) -> Result<(), Self::Error>;

    /// Fails if a closed side can still commit: it has a session or a prepared transaction.
    async fn check_silence(&self, side: LinkSide) -> Result<(), Self::Error>;

    /// Waits until the other side has all that this side has committed so far.
    async fn await_changes(&self, from: LinkSide) -> Result<(), Self::Error>;

    /// The end of a side's WAL.
    async fn position(&self, side: LinkSide) -> Result<String, Self::Error>;

    /// Gives a side the values of the other side's sequences, and all else that no subscription carries. Returns the
    /// number of sequences. Fails if the side has had an order of a later turn.
    async fn copy_sequences(&self, to: LinkSide, turn: &LinkTurn) -> Result<usize, Self::Error>;

    /// Fails if the tables or the basis of the comparison have changed since the checks before the pause.
    async fn check_unchanged(&self, from: LinkSide) -> Result<(), Self::Error>;
}

/// Closes the writer of a link that streams, and opens the other side. Returns the number of sequences.
pub async fn change_sides<S: TurnStore>(
    store: &S,
    sides: &impl SwitchPorts<Error = S::Error>,
    streaming: &LinkTurn,
) -> Result<usize, S::Error> {
    let (from, to) = (streaming.writer, streaming.writer.other());
    let closing = turns::close(store, streaming).await?;
    sides.end_sessions(from).await?;
    sides.check_silence(from).await?;
    sides.await_changes(from).await?;
    let position = sides.position(to).await?;
    // This commit also brings all WAL before that position to the standbys.
    let sequences = sides.copy_sequences(to, &closing).await?;
    sides.check_unchanged(from).await?;
    sides.check_silence(from).await?;
    turns::decide(store, &closing, position).await.map(|()| sequences)
}
