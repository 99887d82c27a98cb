//! `link create` and `link refresh`: copy the tables that a link does not carry yet.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::LinkPorts;
use crate::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use crate::record::RunRecord;

/// How long a copy may stand still. A failover of either side is over by then.
const PATIENCE: Duration = Duration::from_secs(180);

/// A phase of the copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyPhase {
    /// Create the database, the roles and the schema on the target.
    Schema,
    /// Publish the tables, and subscribe to them.
    Subscribe,
    /// Build the indexes, copy the large objects, analyze the tables, and see a change arrive.
    Finish,
}

/// What the copy sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopySeen {
    /// The target has no complete schema.
    NoSchema,
    /// PostgreSQL copies rows, or a side does not answer.
    Copying {
        /// How far it has come, with the time left.
        text: String,
        /// It has got further since the last look.
        has_advanced: bool,
    },
    /// PostgreSQL's attempts fail, as this text says.
    Failing(String),
    /// All tables of the subscriptions have their rows.
    Copied,
}

/// The procedure.
pub struct TableCopy<'a, P> {
    /// The databases.
    pub ports: &'a mut P,
    /// What the operator can do if the copy does not end.
    pub advice: String,
}

impl<P: LinkPorts<CopyPhase, CopySeen>> Procedure for TableCopy<'_, P> {
    type Phase = CopyPhase;
    type Notes = ();
    type Seen = CopySeen;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<CopySeen, P::Error> {
        self.ports.look().await
    }

    fn next(&self, at: &Position<Self>, seen: &CopySeen) -> Next<CopyPhase> {
        match (at.last.map(|(phase, _)| phase), seen) {
            (None, CopySeen::NoSchema) => Next::Do(CopyPhase::Schema),
            (None | Some(CopyPhase::Schema), _) => Next::Do(CopyPhase::Subscribe),
            (Some(CopyPhase::Subscribe), CopySeen::Copied) => Next::Do(CopyPhase::Finish),
            (Some(CopyPhase::Subscribe), CopySeen::Copying { text, has_advanced }) => {
                let stands = Shortfall::partly(format!("the copy has stood still for {} s", PATIENCE.as_secs()));
                Next::Wait(stands.because(text.clone()).next(&self.advice).after(PATIENCE).with_progress(*has_advanced))
            }
            (Some(CopyPhase::Subscribe), CopySeen::NoSchema | CopySeen::Failing(_)) | (Some(CopyPhase::Finish), _) => {
                Next::Conclude
            }
        }
    }

    fn describe(&self, phase: &CopyPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            CopyPhase::Schema => "copying the roles and the schema",
            CopyPhase::Subscribe => "subscribing; a new slot waits for all open transactions",
            CopyPhase::Finish => "building the indexes, analyzing the tables, and waiting for the latest changes",
        })
    }

    async fn perform(&mut self, phase: &CopyPhase, (): &mut (), record: &RunRecord) -> Result<(), P::Error> {
        self.ports.take(*phase, record).await
    }

    fn postcondition(&self, at: &Position<Self>, seen: &CopySeen) -> Result<String, Shortfall> {
        let incomplete = Shortfall::partly("the copy is not complete").next(&self.advice);
        match seen {
            CopySeen::Copied if at.last == Some((CopyPhase::Finish, PhaseEnd::Complete)) => {
                Ok("all tables are copied, and changes arrive".to_owned())
            }
            CopySeen::NoSchema => Err(Shortfall::failed("there is no link")),
            CopySeen::Copied => Err(incomplete),
            CopySeen::Copying { text, .. } | CopySeen::Failing(text) => Err(incomplete.because(text.clone())),
        }
    }
}
