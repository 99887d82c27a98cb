//! Tools for schedules, to be run by hand (`cargo test -p pgherd-simulator NAME -- --ignored --nocapture`):
//!
//! * `SHORTEN=FILE … shorten` removes from a schedule everything that it does not need to fail, and overwrites the
//!   file;
//! * `SABOTAGE=ignore_sync … search` looks for a seed that detects this deliberate fault, and writes its shortened
//!   schedule.

use std::ops::Range;

use serde_json::json;

use crate::replays::play;
use crate::sabotage::Sabotage;
use crate::schedule::Schedule;
use crate::seeds::ClusterKind;
use crate::servers::MemberSetup;

/// The message of a failure without the parts that differ between runs: numbers and member names.
fn normalized(message: &str) -> String {
    message.split(|letter: char| !letter.is_alphabetic()).filter(|word| word.len() > 1).collect()
}

impl Schedule {
    /// Whether the schedule still fails in the same way. With a deliberate fault it must pass without the fault.
    fn still_fails(&self, message: &str) -> bool {
        let failure = play(self, self.sabotage).err();
        let is_same = failure.is_some_and(|failure| normalized(&failure.message) == message);
        is_same && (self.sabotage.is_none() || play(self, None).is_ok())
    }

    fn without(&self, range: Range<usize>) -> Self {
        let mut shorter = self.clone();
        let waited: u64 = shorter.steps.drain(range.clone()).map(|step| step.after_ms).sum();
        if let Some(next) = shorter.steps.get_mut(range.start) {
            next.after_ms += waited;
        }
        shorter
    }

    pub(crate) fn shorten(mut self) -> Self {
        let message =
            normalized(&play(&self, self.sabotage).expect_err("only a schedule that fails can be shortened").message);
        let mut size = self.steps.len().div_ceil(2);
        while size > 0 {
            let mut at = 0;
            while at < self.steps.len() {
                let shorter = self.without(at..(at + size).min(self.steps.len()));
                if shorter.still_fails(&message) { self = shorter } else { at += size }
            }
            size /= 2;
        }
        self.simplify(&message);
        self
    }

    /// Applies a change if the schedule still fails in the same way afterwards.
    fn attempt(&mut self, message: &str, change: impl Fn(&mut Self)) {
        let mut simpler = self.clone();
        change(&mut simpler);
        if simpler != *self && simpler.still_fails(message) {
            *self = simpler;
        }
    }

    fn simplify(&mut self, message: &str) {
        self.attempt(message, |schedule| schedule.cluster.lacks_archive = false);
        self.attempt(message, |schedule| schedule.cluster.drops_claims = false);
        self.attempt(message, |schedule| schedule.cluster.joins_late = None);
        self.attempt(message, |schedule| schedule.cluster.members.fill(MemberSetup::default()));
        for at in 0..self.cluster.members.len() {
            self.attempt(message, |schedule| schedule.cluster.members[at] = MemberSetup::default());
        }
        let settings: Vec<String> = self.cluster.config.as_object().unwrap().keys().cloned().collect();
        for name in settings.iter().filter(|name| !["ttl", "loop_wait", "retry_timeout"].contains(&name.as_str())) {
            self.attempt(message, |schedule| drop(schedule.cluster.config.as_object_mut().unwrap().shift_remove(name)));
        }
        for at in 0..self.steps.len() {
            self.attempt(message, |schedule| schedule.steps[at].after_ms = schedule.steps[at].after_ms.min(1_000));
        }
        for seed in 0..3 {
            self.attempt(message, |schedule| schedule.cluster.seed = schedule.cluster.seed.min(seed));
        }
    }
}

#[test]
#[ignore = "tool: works on fault schedules"]
fn shorten() {
    let path = std::path::PathBuf::from(std::env::var("SHORTEN").expect("SHORTEN names a schedule"));
    std::fs::write(&path, Schedule::read(&path).shorten().to_string()).unwrap();
}

#[test]
#[ignore = "tool: works on fault schedules"]
#[allow(clippy::print_stderr, reason = "the path of the schedule is the result")]
fn search() {
    let name = std::env::var("SABOTAGE").expect("SABOTAGE names a deliberate fault");
    let sabotage: Sabotage = serde_json::from_value(json!(name)).unwrap_or_else(|error| panic!("{error}"));
    let runs = ClusterKind::Normal.seeds().map(|seed| (ClusterKind::Normal, seed));
    let runs = runs.chain(ClusterKind::Standby.seeds().map(|seed| (ClusterKind::Standby, seed)));
    for (kind, seed) in runs {
        let Err(failure) = kind.play(seed, Some(sabotage)) else { continue };
        let path = failure.schedule.save(&name);
        eprintln!("{kind:?} {seed}: {}: {}", failure.message, path.display());
        if sabotage.is_cause_of(&failure) && failure.schedule.still_fails(&normalized(&failure.message)) {
            failure.schedule.shorten().save(&name);
            return;
        }
    }
    panic!("no seed detects {sabotage:?}");
}
