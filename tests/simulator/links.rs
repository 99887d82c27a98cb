//! Cut-overs of a link in both directions at once, with the processes that undo them. Each statement may be delayed,
//! lost, or take effect after its sender has seen an error. Never may both sides be open.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use pgherd::cluster::link::{LinkPhase, LinkSide, LinkTurn};
use pgherd::operations::link::cutover::{CutoverPhase, next_phase};
use pgherd::operations::link::turns::{self, TurnStore};
use tokio::time::sleep;

use pgherd_testing::rng::SeededRng;

/// A deliberate fault, which the invariant must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    NoFence,
    BlindStore,
}

struct Databases {
    turn: LinkTurn,
    fences: [u64; 2],
    is_open: [bool; 2],
    were_both_open: bool,
    flaw: Option<Flaw>,
    /// The share of the statements that fail, in percent.
    failures: u64,
    rng: SeededRng,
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
                    let switch = async { turns::decide(self, &turns::close(self, &turn).await?, String::new()).await };
                    // The second process also acts while the command is only slow.
                    let undo = async {
                        if self.0.lock().failures > 0 {
                            sleep(10 * self.delay()).await;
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
                it.were_both_open |= it.is_open == [true; 2];
            })
        };
        self.send(statement).await
    }
}

/// Returns whether both sides were open, and whether the advised command has left exactly the writer open.
async fn run(seed: u64, flaw: Option<Flaw>) -> (bool, bool) {
    let (turn, rng) = (LinkTurn::FIRST.then(LinkPhase::Streaming), SeededRng::new(seed));
    let start =
        Databases { turn, fences: [0; 2], is_open: [true, false], were_both_open: false, flaw, failures: 5, rng };
    let sides = Sides(Arc::new(Mutex::new(start)));
    let operator = async |first: usize| {
        for to in LinkSide::BOTH.into_iter().cycle().skip(first).take(5) {
            let _ = sides.cut_over(to).await;
        }
    };
    join_all((0..3).map(operator)).await;
    sleep(Duration::from_secs(1)).await;
    sides.0.lock().failures = 0;
    let writer = sides.read().await.unwrap().writer;
    let _ = sides.cut_over(writer).await;
    let end = sides.0.lock();
    (end.were_both_open, end.turn.phase == LinkPhase::Streaming && end.is_open[writer] && !end.is_open[writer.other()])
}

#[tokio::test(start_paused = true)]
async fn both_sides_are_never_open_and_a_repeated_command_opens_one() {
    for seed in 0..2000 {
        assert_eq!(run(seed, None).await, (false, true), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_deliberate_fault_opens_both_sides() {
    for flaw in [Flaw::NoFence, Flaw::BlindStore] {
        let ends = join_all((0..200).map(|seed| run(seed, Some(flaw)))).await;
        assert!(ends.iter().any(|(were_both_open, _)| *were_both_open), "{flaw:?}");
    }
}
