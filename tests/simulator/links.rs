//! Cut-overs of a link in both directions at once, with the processes that undo them. Each statement may be delayed,
//! lost, or take effect after its sender has seen an error. Never may both sides be open, an open side lack an
//! acknowledged row, or two rows get the same value of a sequence.

mod last_wins;
mod rows;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use pgherd::cluster::link::{LinkPhase, LinkSide, LinkTurn};
use pgherd::operations::link::cutover::{CutoverPhase, next_phase};
use pgherd::operations::link::switch::{SwitchPorts, change_sides};
use pgherd::operations::link::turns::{self, TurnStore};
use tokio::time::sleep;

use pgherd_testing::rng::SeededRng;
use rows::Rows;

/// The time between two steps of the applications and the streams.
const TICK: Duration = Duration::from_millis(20);

/// A deliberate fault, which the invariant must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    NoFence,
    BlindStore,
    SessionsUnseen,
    PreparedUnseen,
    NoWait,
    NoSequences,
    UnfencedSequences,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Harm {
    BothOpen,
    MissingRow,
    DuplicateId,
    /// The advised command has not left exactly the writer open.
    Unfinished,
}

struct Databases {
    turn: LinkTurn,
    fences: [u64; 2],
    is_open: [bool; 2],
    rows: Rows,
    harm: BTreeSet<Harm>,
    flaw: Option<Flaw>,
    /// The share of the statements that fail, in percent.
    failures: u64,
    rng: SeededRng,
}

impl Databases {
    fn judge(&mut self) {
        let lacks_rows = LinkSide::BOTH.into_iter().any(|side| self.is_open[side] && self.rows.lacks_rows(side));
        self.harm.extend((self.is_open == [true; 2]).then_some(Harm::BothOpen));
        self.harm.extend(lacks_rows.then_some(Harm::MissingRow));
        self.harm.extend(self.rows.has_duplicate.then_some(Harm::DuplicateId));
    }

    fn tick(&mut self) {
        LinkSide::BOTH.into_iter().for_each(|side| self.rows.step(side, self.is_open[side], &mut self.rng));
        self.judge();
    }
}

struct Sides(Arc<Mutex<Databases>>);

impl Sides {
    fn delay(&self) -> Duration {
        let rng = &mut self.0.lock().rng;
        let most = if rng.one_in(6) { 400 } else { 4 };
        Duration::from_millis(rng.below(most))
    }

    fn fails(&self) -> bool {
        let Databases { rng, failures, .. } = &mut *self.0.lock();
        rng.percent(*failures)
    }

    async fn send<T: Send + 'static>(
        &self,
        statement: impl FnOnce(&mut Databases) -> Option<T> + Send + 'static,
    ) -> Result<T, ()> {
        let (databases, delay, is_lost) = (Arc::clone(&self.0), self.delay(), self.fails());
        let answer = tokio::spawn(async move {
            sleep(delay).await;
            if is_lost { None } else { statement(&mut databases.lock()) }
        });
        if self.fails() { Err(()) } else { answer.await.unwrap().ok_or(()) }
    }

    async fn cut_over(&self, to: LinkSide) -> Result<(), ()> {
        let (mut turn, mut last) = (self.read().await?, None);
        while let Some(phase) = next_phase(&turn, to, last) {
            match phase {
                CutoverPhase::Reopen => turns::reopen(self, u64::MAX).await?,
                CutoverPhase::Prepare => {}
                CutoverPhase::Switch => {
                    let switch = change_sides(self, self, &turn);
                    // The second process also acts while the command is only slow.
                    let undo = async {
                        if self.0.lock().failures > 0 {
                            sleep(100 * self.delay()).await;
                            let _ = turns::reopen(self, turn.number + 1).await;
                        }
                    };
                    tokio::join!(switch, undo).0?;
                }
                CutoverPhase::Open => turns::open(self, &turn).await?,
                CutoverPhase::Follow => turns::complete(self, &turn).await?,
            }
            (turn, last) = (self.read().await?, Some(phase));
        }
        Ok(())
    }
}

impl TurnStore for Sides {
    type Error = ();

    async fn read(&self) -> Result<LinkTurn, ()> {
        self.send(|it| Some(it.turn.clone())).await
    }

    async fn store(&self, turn: &LinkTurn) -> Result<(), ()> {
        let turn = turn.clone();
        self.send(|it| (it.turn.number + 1 == turn.number || it.flaw == Some(Flaw::BlindStore)).then(|| it.turn = turn))
            .await
    }

    async fn set_open(&self, side: LinkSide, is_open: bool, turn: &LinkTurn) -> Result<(), ()> {
        let number = turn.number;
        let statement = move |it: &mut Databases| {
            (it.fences[side] <= number || it.flaw == Some(Flaw::NoFence)).then(|| {
                (it.fences[side], it.is_open[side]) = (number, is_open);
                it.judge();
            })
        };
        self.send(statement).await
    }
}

impl SwitchPorts for Sides {
    type Error = ();

    async fn end_sessions(&self, side: LinkSide) -> Result<(), ()> {
        self.send(move |it| {
            it.rows.sides[side].has_session &= it.flaw == Some(Flaw::SessionsUnseen);
            Some(())
        })
        .await
    }

    async fn check_silence(&self, side: LinkSide) -> Result<(), ()> {
        self.send(move |it| {
            let has_session = it.rows.sides[side].has_session && it.flaw != Some(Flaw::SessionsUnseen);
            let has_prepared = it.rows.sides[side].prepared.is_some() && it.flaw != Some(Flaw::PreparedUnseen);
            (!has_session && !has_prepared).then_some(())
        })
        .await
    }

    async fn await_changes(&self, from: LinkSide) -> Result<(), ()> {
        let mark = self.send(move |it| Some(it.rows.sides[from].sent + it.rows.sides[from].unsent.len())).await?;
        let has_arrived = |it: &Databases| it.rows.sides[from].sent >= mark || it.flaw == Some(Flaw::NoWait);
        while !has_arrived(&self.0.lock()) {
            sleep(TICK).await;
        }
        Ok(())
    }

    async fn position(&self, _: LinkSide) -> Result<String, ()> {
        Ok(String::new())
    }

    async fn copy_sequences(&self, to: LinkSide, turn: &LinkTurn) -> Result<usize, ()> {
        let (value, number) = (self.send(move |it| Some(it.rows.sides[to.other()].sequence)).await?, turn.number);
        self.send(move |it| {
            (it.fences[to] <= number || it.flaw == Some(Flaw::UnfencedSequences)).then(|| {
                it.fences[to] = it.fences[to].max(number);
                if it.flaw != Some(Flaw::NoSequences) {
                    it.rows.sides[to].sequence = value;
                }
                1
            })
        })
        .await
    }

    /// The schema of the model never changes.
    async fn check_unchanged(&self, _: LinkSide) -> Result<(), ()> {
        Ok(())
    }
}

async fn run(seed: u64, flaw: Option<Flaw>) -> BTreeSet<Harm> {
    let sides = Sides(Arc::new(Mutex::new(Databases {
        turn: LinkTurn::FIRST.then(LinkPhase::Streaming),
        fences: [0; 2],
        is_open: [true, false],
        rows: Rows::default(),
        harm: BTreeSet::new(),
        flaw,
        failures: 5,
        rng: SeededRng::new(seed),
    })));
    let operator = async |first: usize| {
        for to in LinkSide::BOTH.into_iter().cycle().skip(first).take(5) {
            let _ = sides.cut_over(to).await;
        }
    };
    let operators = async {
        join_all((0..3).map(operator)).await;
        sleep(Duration::from_secs(1)).await;
        sides.0.lock().failures = 0;
        let writer = sides.read().await.unwrap().writer;
        let _ = sides.cut_over(writer).await;
        writer
    };
    let applications = async {
        loop {
            sides.0.lock().tick();
            sleep(TICK).await;
        }
    };
    let writer = tokio::select! {
        biased;
        writer = operators => writer,
        never = applications => never,
    };
    let mut end = sides.0.lock();
    let is_finished = end.turn.phase == LinkPhase::Streaming && end.is_open[writer] && !end.is_open[writer.other()];
    end.harm.extend((!is_finished).then_some(Harm::Unfinished));
    end.harm.clone()
}

#[tokio::test(start_paused = true)]
async fn no_cut_over_does_harm_and_a_repeated_command_opens_one_side() {
    for seed in crate::seeds::chosen("LINK", "LINKS", 0..2000) {
        assert_eq!(run(seed, None).await, BTreeSet::new(), "LINK={seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_deliberate_fault_does_its_harm() {
    for (flaw, harm) in [
        (Flaw::NoFence, Harm::BothOpen),
        (Flaw::BlindStore, Harm::BothOpen),
        (Flaw::SessionsUnseen, Harm::MissingRow),
        (Flaw::PreparedUnseen, Harm::MissingRow),
        (Flaw::NoWait, Harm::MissingRow),
        (Flaw::NoSequences, Harm::DuplicateId),
        (Flaw::UnfencedSequences, Harm::DuplicateId),
    ] {
        let mut seeds = 0..2000;
        while !run(seeds.next().unwrap_or_else(|| panic!("{flaw:?} is not found")), Some(flaw)).await.contains(&harm) {}
    }
}
