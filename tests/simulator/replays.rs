//! Runs the recorded schedules in `replays`. Each of them must pass. If it names a deliberate fault (`sabotage`), it
//! must fail with that fault.
//!
//! `REPLAY=FILE cargo test -p pgherd-simulator replays` runs one schedule and prints its log.

use std::path::{Path, PathBuf};

use crate::sabotage::Sabotage;
use crate::schedule::Schedule;
use crate::seeds::in_paused_time;
use crate::simulation::SimResult;

/// Number of other seeds to try. When the rules, the agent or the simulated delays change, a schedule may need another
/// seed to fail.
const SEEDS: u64 = 20;

fn files() -> Vec<PathBuf> {
    if let Ok(file) = std::env::var("REPLAY") {
        return vec![file.into()];
    }
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("replays");
    let mut files: Vec<_> = folder.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

pub(crate) fn play(schedule: &Schedule, sabotage: Option<Sabotage>) -> SimResult<String> {
    in_paused_time(schedule.play(sabotage))
}

#[test]
#[allow(clippy::print_stderr, reason = "REPLAY prints the log")]
fn recorded_schedules_pass() {
    for file in files() {
        let log =
            play(&Schedule::read(&file), None).unwrap_or_else(|failure| panic!("{}: {failure:?}", file.display()));
        if std::env::var("REPLAY").is_ok() {
            eprintln!("{log}");
        }
    }
}

#[test]
fn recorded_schedules_detect_their_sabotage() {
    for file in files() {
        let mut schedule = Schedule::read(&file);
        let Some(sabotage) = schedule.sabotage else { continue };
        let mut seeds = std::iter::once(schedule.cluster.seed).chain(0..SEEDS);
        let found = seeds.find_map(|seed| {
            schedule.cluster.seed = seed;
            play(&schedule, Some(sabotage)).err()
        });
        let Some(failure) = found else { panic!("{}: {sabotage:?} is not detected", file.display()) };
        assert!(
            sabotage.is_cause_of(&failure),
            "{}: {sabotage:?} violates another invariant: {failure:?}",
            file.display()
        );
    }
}
