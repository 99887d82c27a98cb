//! Simulations with random fault schedules.
//!
//! `SEED=123 cargo test -p pgherd-simulator seeds` runs one seed and prints its log; `SEEDS=0..2000` runs a range.
//! `STANDBY` and `STANDBYS` do the same for standby clusters, `WITNESS` and `WITNESSES` for fast failover, `SITE`
//! and `SITES` for members in several sites, `ARCHIVE` and `ARCHIVES` for a WAL archive. The schedule of a seed that
//! fails is written to a file (see `replays`).

use std::ops::Range;

use crate::generator::{self, archived, standby, witnessed};
use crate::sabotage::Sabotage;
use crate::simulation::{SimFailure, SimResult};

/// The kinds of simulated clusters. Each has its own generator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClusterKind {
    Normal,
    Standby,
    Witnessed,
    InSites,
    Archived,
}

impl ClusterKind {
    /// The environment variables for one seed and for a range, and the default range.
    fn variables(self) -> (&'static str, &'static str, Range<u64>) {
        match self {
            Self::Normal => ("SEED", "SEEDS", 0..200),
            Self::Standby => ("STANDBY", "STANDBYS", 0..70),
            Self::Witnessed => ("WITNESS", "WITNESSES", 0..40),
            Self::InSites => ("SITE", "SITES", 0..16),
            Self::Archived => ("ARCHIVE", "ARCHIVES", 0..60),
        }
    }

    pub(crate) fn seeds(self) -> Range<u64> {
        let (one, many, all) = self.variables();
        chosen(one, many, all)
    }

    /// Runs one seed in its own runtime and returns the log.
    pub(crate) fn play(self, seed: u64, sabotage: Option<Sabotage>) -> SimResult<String> {
        in_paused_time(async move {
            let sim = match self {
                Self::Normal => generator::play(seed, sabotage).await,
                Self::Standby => standby::play(seed, sabotage).await,
                Self::Witnessed => witnessed::play(seed).await,
                Self::InSites => generator::play_in_sites(seed).await,
                Self::Archived => archived::play(seed, sabotage).await,
            };
            sim.map(|sim| sim.log_text())
        })
    }

    /// Runs every seed whose remainder modulo `of` is `part`. Reports all failures, and the log of the first one.
    #[allow(clippy::print_stderr, reason = "a run of one seed prints its log")]
    fn play_part(self, part: u64, of: u64) {
        let (variable, ..) = self.variables();
        let (mut first, mut all): (Option<SimFailure>, _) = (None, String::new());
        for seed in self.seeds().filter(|seed| seed % of == part) {
            match self.play(seed, None) {
                Ok(log) if std::env::var(variable).is_ok() => eprintln!("{log}"),
                Ok(_) => {}
                Err(failure) => {
                    let path = failure.schedule.save(&format!("{variable}-{seed}"));
                    let line = format!("{variable}={seed}: {}; REPLAY={} repeats it", failure.message, path.display());
                    eprintln!("{line}");
                    all += &format!("{line}\n");
                    first.get_or_insert(failure);
                }
            }
        }
        if let Some(failure) = first {
            panic!("{failure:?}\n\nall failures:\n{all}");
        }
    }
}

/// The seeds that the variable `one` or `many` names, or else `all`.
pub(crate) fn chosen(one: &str, many: &str, all: Range<u64>) -> Range<u64> {
    let number = |text: &str| text.trim().parse::<u64>().expect("a seed is a number");
    if let Ok(seed) = std::env::var(one) {
        return number(&seed)..number(&seed) + 1;
    }
    let Ok(range) = std::env::var(many) else { return all };
    let (from, to) = range.split_once("..").unwrap_or_else(|| panic!("{many} is FROM..TO"));
    number(from)..number(to)
}

/// Lowers the priority of this process: simulated time does not depend on the processor, but end-to-end tests that run
/// at the same time do.
fn lower_priority() {
    let _ = rustix::process::nice(19);
}

/// Runs a future in its own runtime with paused time: the clock jumps ahead whenever all tasks wait.
pub(crate) fn in_paused_time<T>(work: impl Future<Output = T>) -> T {
    lower_priority();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(work)
}

macro_rules! parts {
    ($kind:ident of $count:literal: $($name:ident $part:literal),*) => {
        $(#[test]
        fn $name() {
            ClusterKind::$kind.play_part($part, $count);
        })*
    };
}

parts!(Normal of 8: part_0 0, part_1 1, part_2 2, part_3 3, part_4 4, part_5 5, part_6 6, part_7 7);
parts!(Standby of 2: standby_part_0 0, standby_part_1 1);
parts!(Witnessed of 2: witnessed_part_0 0, witnessed_part_1 1);
parts!(InSites of 2: sites_part_0 0, sites_part_1 1);
parts!(Archived of 2: archived_part_0 0, archived_part_1 1);
