//! The events of a schedule: faults and requests of an operator. Each kind has a file with its effects. Events are
//! generated from a seed (`generator`) or read from a recorded schedule (`schedule`).

mod archive;
mod defect;
mod network;
mod operator;
mod process;
mod remote;
mod standby;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

pub(crate) use archive::Archive;
pub(crate) use defect::Defect;
pub(crate) use network::{Network, OutageKind};
pub(crate) use operator::Operator;
pub(crate) use process::Process;
pub(crate) use remote::Remote;
pub(crate) use standby::Standby;

use crate::schedule::Step;
use crate::simulation::{SimResult, Simulation};

/// Index of a member in the simulation. In files it is a letter from `a` to `e`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "char", try_from = "char")]
pub(crate) struct MemberIndex(pub(crate) usize);

impl From<MemberIndex> for char {
    fn from(member: MemberIndex) -> Self {
        Self::from(b'a' + u8::try_from(member.0).unwrap())
    }
}

impl TryFrom<char> for MemberIndex {
    type Error = String;

    fn try_from(letter: char) -> Result<Self, String> {
        let index = ('a'..='e').position(|known| known == letter);
        index.map(Self).ok_or_else(|| format!("'{letter}' is not a member; members are called a to e"))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Event {
    Process(Process),
    Defect(Defect),
    Network(Network),
    Operator(Operator),
    Remote(Remote),
    Standby(Standby),
    Archive(Archive),
}

macro_rules! kinds {
    ($($kind:ident),*) => {
        $(impl From<$kind> for Event {
            fn from(event: $kind) -> Self {
                Self::$kind(event)
            }
        }

        impl From<$kind> for Step {
            fn from(event: $kind) -> Self {
                Self { after_ms: 0, event: event.into() }
            }
        })*
    };
}

kinds!(Process, Defect, Network, Operator, Remote, Standby, Archive);

impl Simulation {
    /// Records an event and applies it.
    pub(crate) async fn apply(&mut self, event: impl Into<Event>) -> SimResult {
        let event = event.into();
        self.log(json!(event).to_string());
        self.steps.push(Step { after_ms: self.ms_since_last_event(), event: event.clone() });
        let outcome = match event {
            Event::Process(event) => event.apply(self),
            Event::Defect(event) => event.apply(self),
            Event::Network(event) => event.apply(self).await,
            Event::Operator(event) => event.apply(self).await,
            Event::Remote(event) => event.apply(self),
            Event::Archive(event) => event.apply(self),
            Event::Standby(event) => event.apply(self),
        };
        self.last_event = Instant::now();
        outcome
    }

    /// Milliseconds since the last event was complete.
    pub(crate) fn ms_since_last_event(&self) -> u64 {
        u64::try_from(self.last_event.elapsed().as_millis()).unwrap()
    }

    /// Applies several events, each after its delay.
    pub(crate) async fn apply_all(&mut self, steps: impl IntoIterator<Item = Step>) -> SimResult {
        for step in steps {
            self.run_for(Duration::from_millis(step.after_ms)).await?;
            self.apply(step.event).await?;
        }
        Ok(())
    }
}
