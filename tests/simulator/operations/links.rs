//! The model of a link whose target is the simulated cluster. Its source never fails, and it has no rows.

use std::time::Duration;

use parking_lot::Mutex;
use pgherd::cluster::link::{LinkPhase, LinkSide, LinkTurn};
use pgherd::operations::link::LinkPorts;
use pgherd::operations::link::copy::{CopyPhase, CopySeen};
use pgherd::operations::link::cutover::{CutoverPhase, CutoverSeen};
use pgherd::operations::link::repair::RepairPhase;
use pgherd::operations::link::turns::{self, TurnStore};
use pgherd::operations::record::RunRecord;
use tokio::time::{Instant, sleep};

use super::client::{DELAY, ModelClient};
use super::replicated::Replicated;
use crate::server::Server;

const COPY_TIME: Duration = Duration::from_secs(4);

/// The connection limit of a side, and the last turn that has set it.
#[derive(Clone, Copy)]
struct Door {
    is_open: bool,
    turn: u64,
}

impl Door {
    fn set(&mut self, is_open: bool, turn: &LinkTurn) -> Result<(), String> {
        if turn.number < self.turn {
            return Err("a later turn has begun".to_owned());
        }
        *self = Self { is_open, turn: turn.number };
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct Target {
    has_schema: bool,
    subscribed_at: Option<Instant>,
    pub(super) is_analyzed: bool,
    turn: LinkTurn,
    door: Door,
    pub(super) has_wrong_rows: bool,
}

impl Default for Target {
    fn default() -> Self {
        Self {
            has_schema: false,
            subscribed_at: None,
            is_analyzed: false,
            turn: LinkTurn::FIRST.then(LinkPhase::Streaming),
            door: Door { is_open: false, turn: 0 },
            has_wrong_rows: true,
        }
    }
}

pub(super) struct Link {
    pub(super) target: Replicated<Target>,
    source: Mutex<Door>,
    /// The last pass of a repair has found no difference.
    was_equal: Mutex<bool>,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            target: Replicated::default(),
            source: Mutex::new(Door { is_open: true, turn: 0 }),
            was_equal: false.into(),
        }
    }
}

impl Link {
    /// Whether the source is open, and whether the target is on this server.
    pub(super) fn doors(&self, server: &Server) -> [bool; 2] {
        [self.source.lock().is_open, self.target.on(server).door.is_open]
    }
}

impl ModelClient {
    async fn change_target<R>(&self, change: impl FnOnce(&mut Target) -> R) -> Result<R, String> {
        self.models.link.target.change(&self.servers, |target| Ok(change(target))).await
    }
}

impl LinkPorts<CopyPhase, CopySeen> for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<CopySeen, String> {
        Ok(match self.models.link.target.read(&self.servers).await {
            Err(text) => CopySeen::Copying { text, has_advanced: false },
            Ok(Target { has_schema: false, .. }) => CopySeen::NoSchema,
            Ok(Target { subscribed_at: Some(at), .. }) if at.elapsed() > COPY_TIME => CopySeen::Copied,
            Ok(Target { subscribed_at, .. }) => {
                CopySeen::Copying { text: "copying".to_owned(), has_advanced: subscribed_at.is_some() }
            }
        })
    }

    async fn take(&mut self, phase: CopyPhase, _: &RunRecord) -> Result<(), String> {
        sleep(DELAY / 4).await;
        let change = |target: &mut Target| match phase {
            CopyPhase::Schema => target.has_schema = true,
            CopyPhase::Subscribe => _ = target.subscribed_at.get_or_insert_with(Instant::now),
            CopyPhase::Finish => target.is_analyzed = true,
        };
        self.change_target(change).await
    }
}

impl TurnStore for ModelClient {
    type Error = String;

    async fn read(&self) -> Result<LinkTurn, String> {
        Ok(self.models.link.target.read(&self.servers).await?.turn)
    }

    async fn store(&self, turn: &LinkTurn) -> Result<(), String> {
        let store = |target: &mut Target| (target.turn.number + 1 == turn.number).then(|| target.turn = turn.clone());
        self.change_target(store).await?.ok_or_else(|| "another command has begun".to_owned())
    }

    async fn set_open(&self, side: LinkSide, is_open: bool, turn: &LinkTurn) -> Result<(), String> {
        match side {
            LinkSide::Source => self.models.link.source.lock().set(is_open, turn),
            LinkSide::Target => self.change_target(|target| target.door.set(is_open, turn)).await?,
        }
    }
}

impl LinkPorts<CutoverPhase, CutoverSeen> for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<CutoverSeen, String> {
        let Target { turn, door, .. } = self.models.link.target.read(&self.servers).await?;
        Ok(CutoverSeen { turn, is_open: [Some(self.models.link.source.lock().is_open), Some(door.is_open)] })
    }

    async fn take(&mut self, phase: CutoverPhase, _: &RunRecord) -> Result<(), String> {
        let turn = TurnStore::read(self).await?;
        match phase {
            CutoverPhase::Reopen => turns::reopen(self, u64::MAX).await,
            CutoverPhase::Prepare => self.change_target(|_| ()).await,
            CutoverPhase::Switch => turns::decide(self, &turns::close(self, &turn).await?, String::new()).await,
            CutoverPhase::Open => turns::open(self, &turn).await,
            CutoverPhase::Follow => turns::complete(self, &turn).await,
        }
    }
}

impl LinkPorts<RepairPhase, bool> for ModelClient {
    type Error = String;

    async fn look(&mut self) -> Result<bool, String> {
        Ok(*self.models.link.was_equal.lock())
    }

    async fn take(&mut self, phase: RepairPhase, _: &RunRecord) -> Result<(), String> {
        *self.models.link.was_equal.lock() = false;
        let pass = |target: &mut Target| match phase {
            RepairPhase::Unblock => false,
            RepairPhase::Overwrite => !std::mem::take(&mut target.has_wrong_rows),
        };
        let is_equal = self.change_target(pass).await?;
        *self.models.link.was_equal.lock() = is_equal;
        Ok(())
    }
}
