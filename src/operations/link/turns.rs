//! Keeps the two sides of a link from being open at the same time.
//!
//! Several processes may act at once, each delayed for any time: a command, the process that undoes its work, and the
//! next command. So each first stores a new turn on the target, unless another has, and then gives the order of that
//! turn to a side, which refuses it after an order of a later turn.

use pgherd_cluster::link::{LinkPhase, LinkSide, LinkTurn};

/// The turn on the target, and the connection limits of both sides.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait TurnStore {
    /// After an error, the statement may have taken effect, or may still do so.
    type Error;

    /// The present turn.
    async fn read(&self) -> Result<LinkTurn, Self::Error>;

    /// Fails unless the stored turn is the one before.
    async fn store(&self, turn: &LinkTurn) -> Result<(), Self::Error>;

    /// Fails if the side has had an order of a later turn.
    async fn set_open(&self, side: LinkSide, is_open: bool, turn: &LinkTurn) -> Result<(), Self::Error>;
}

/// Closes the writer of a link that streams.
pub async fn close<S: TurnStore>(store: &S, streaming: &LinkTurn) -> Result<LinkTurn, S::Error> {
    let closing = streaming.then(LinkPhase::Closing);
    store.store(&closing).await?;
    store.set_open(closing.writer, false, &closing).await.map(|()| closing)
}

/// Makes the other side the writer, and opens it.
pub async fn decide<S: TurnStore>(store: &S, closing: &LinkTurn, position: String) -> Result<(), S::Error> {
    open(store, &LinkTurn { writer: closing.writer.other(), position: Some(position), ..closing.clone() }).await
}

/// Opens the writer of a cut-over. The decision is stored anew, because one that was only read may be on no standby.
pub async fn open<S: TurnStore>(store: &S, decided: &LinkTurn) -> Result<(), S::Error> {
    let turn = decided.then(LinkPhase::CutOver);
    store.store(&turn).await?;
    store.set_open(turn.writer, true, &turn).await
}

/// Ends a cut-over, whichever way it went. The turn may be that of another process, whose writer is still closed.
pub async fn complete<S: TurnStore>(store: &S, turn: &LinkTurn) -> Result<(), S::Error> {
    store.set_open(turn.writer, true, turn).await?;
    store.store(&turn.then(LinkPhase::Streaming)).await
}

/// Gives up a cut-over that has not decided, and opens its writer. Leaves one alone that began after the turn `latest`.
pub async fn reopen<S: TurnStore>(store: &S, latest: u64) -> Result<(), S::Error> {
    let found = store.read().await?;
    match found.phase {
        LinkPhase::Closing if found.number > latest => Ok(()),
        LinkPhase::Creating | LinkPhase::Copying | LinkPhase::Streaming | LinkPhase::CutOver => Ok(()),
        LinkPhase::Closing | LinkPhase::Reopening => {
            let turn = found.then(LinkPhase::Reopening);
            store.store(&turn).await?;
            complete(store, &turn).await
        }
    }
}
