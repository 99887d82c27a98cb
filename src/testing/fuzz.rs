//! Each fuzz target passes mutated copies of valid inputs to a parser. The parser must end for every input, in a short
//! time and without a panic.
//!
//! Each target is a unit test beside its parser, named `fuzz_…`. In `make test` each reads a few hundred inputs, always
//! the same ones. `make fuzz` goes on with ten million new ones, for an hour at most, and keeps an input that fails in
//! `target/fuzz/TARGET`. Its copy in `tests/fixtures/fuzz/TARGET/` is read first from then on.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::ROOT;
use crate::rng::SeededRng;
use nix::time::{ClockId, clock_gettime};

/// The number of changed inputs in `make test`.
const RUNS: u32 = 300;

/// The number of changed inputs in `make fuzz`.
const LONG_RUNS: u32 = 10_000_000;

/// The environment variable with the time limit of `make fuzz`, in seconds.
const SECONDS: &str = "FUZZ_SECONDS";

/// Longer inputs are cut.
const LONGEST: usize = 64 << 10;

/// Longer inputs do not become examples, because further changes of them would take long.
const LONGEST_EXAMPLE: usize = 4 << 10;

/// The most processor time for one input, in a build without optimization.
const MOST_TIME: Duration = Duration::from_secs(3);

/// The same in `make fuzz`, whose build is optimized.
const MOST_TIME_OPTIMIZED: Duration = Duration::from_millis(500);

/// Texts that parsers may treat in a special way, with blanks between them.
const TOKENS: &str = "0 -1 1e999 65536 4294967296 9223372036854775808 -99999999999999999999 0x . .. % %% \\ \\x \\u ' \" \"\" ` \
    : = == , ; [ ] {} { } - &a *a <<: # \n \r\n \t \0 é \u{feff} \u{202e}";

/// The files in these directories and the named files, as examples. The paths are relative to the repository.
pub fn files(paths: &[&str]) -> Vec<Vec<u8>> {
    let root = Path::new(ROOT);
    let mut files: Vec<PathBuf> = Vec::new();
    for path in paths.iter().map(|path| root.join(path)) {
        match fs::read_dir(&path) {
            Ok(entries) => files.extend(entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file())),
            Err(_) => files.push(path),
        }
    }
    files.sort();
    files.iter().map(|file| fs::read(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))).collect()
}

/// Calls `parse` with changed copies of the examples. It returns what it has read, as a text: an input with an outcome
/// of a new form becomes an example, too.
pub fn run(target: &str, examples: impl IntoIterator<Item = impl Into<Vec<u8>>>, parse: impl Fn(&[u8]) -> String) {
    let root = Path::new(ROOT);
    let kept = root.join("tests/fixtures/fuzz").join(target);
    let known = if kept.exists() { files(&[kept.to_str().unwrap()]) } else { Vec::new() };
    let mut inputs: Vec<Vec<u8>> = known.into_iter().chain(examples.into_iter().map(Into::into)).collect();
    assert!(!inputs.is_empty());
    let seconds = std::env::var(SECONDS).ok().map(|seconds| Duration::from_secs(seconds.parse().unwrap()));
    fs::create_dir_all(root.join("target/fuzz")).unwrap();
    let file = root.join("target/fuzz").join(target);
    let most_time = if seconds.is_some() { MOST_TIME_OPTIMIZED } else { MOST_TIME };
    let mut seen = BTreeSet::new();
    for input in &inputs {
        seen.insert(form(&check(&file, input, most_time, &parse)));
    }
    let mut rng = SeededRng::new(if seconds.is_some() { u64::from(std::process::id()) + now().as_secs() } else { 1 });
    // If the parser kills the process or does not end, this file has the reason. Emptying it each time would be slow.
    let current = seconds.map(|_| fs::File::create(&file).unwrap());
    let (began, mut runs) = (now(), 0);
    let tokens: Vec<&str> = TOKENS.split(' ').collect();
    while seconds.map_or(runs < RUNS, |limit| runs < LONG_RUNS && now() - began < limit) {
        runs += 1;
        let input = changed(&mut rng, &inputs, &tokens);
        if let Some(current) = &current {
            current.write_all_at(&input, 0).unwrap();
            current.set_len(input.len() as u64).unwrap();
        }
        let form = form(&check(&file, &input, most_time, &parse));
        if inputs.len() < 5_000 && input.len() <= LONGEST_EXAMPLE && seen.insert(form) {
            inputs.push(input);
        }
    }
    let _ = fs::remove_file(&file);
    if seconds.is_some() {
        let (seconds, forms) = (processor_time().as_secs(), seen.len());
        println!("{target}: {runs} inputs in {seconds} s of processor time, {forms} forms of outcomes, no failure");
    }
}

/// The time since some moment in the past.
fn now() -> Duration {
    Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap())
}

/// The processor time that this thread has used.
fn processor_time() -> Duration {
    Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap())
}

/// An outcome without its numbers, and without its end.
fn form(outcome: &str) -> String {
    outcome.chars().filter(|c| !c.is_ascii_digit()).take(200).collect()
}

/// Runs the parser, and fails with the path of a copy of the input if the parser panics or takes long.
fn check(file: &Path, input: &[u8], most_time: Duration, parse: &impl Fn(&[u8]) -> String) -> String {
    let before = processor_time();
    let outcome = catch_unwind(AssertUnwindSafe(|| parse(input)));
    let took = processor_time() - before;
    let why = match &outcome {
        Ok(_) if took < most_time => return outcome.unwrap_or_default(),
        Ok(_) => format!("takes {took:?}"),
        Err(_) => "panics".to_owned(),
    };
    fs::write(file, input).unwrap();
    let start = String::from_utf8_lossy(&input[..input.len().min(300)]).into_owned();
    panic!("the parser {why} with the {} bytes in {}: {start:?}", input.len(), file.display());
}

/// A copy of one of the inputs with a few random changes.
fn changed(rng: &mut SeededRng, inputs: &[Vec<u8>], tokens: &[&str]) -> Vec<u8> {
    let mut input = inputs[rng.index(inputs.len())].clone();
    for _ in 0..rng.between(1, 6) {
        let from = rng.index(input.len() + 1);
        let to = (from + rng.index(30)).min(input.len());
        match rng.below(8) {
            0 => drop(input.drain(from..to)),
            1 => input.truncate(from.max(1)),
            2 | 3 => drop(input.splice(from..from, tokens[rng.index(tokens.len())].bytes())),
            4 => drop(input.splice(from..to, tokens[rng.index(tokens.len())].bytes())),
            5 if to > from => input[from] = rng.below(256).to_le_bytes()[0],
            6 => {
                let other = &inputs[rng.index(inputs.len())];
                let start = rng.index(other.len() + 1);
                let part = &other[start..(start + rng.index(60)).min(other.len())];
                drop(input.splice(from..to, part.iter().copied()));
            }
            // Mostly twice, sometimes thousands of times: that shows time that grows faster than the input.
            _ => {
                let times = if rng.below(50) == 0 { LONGEST / (to - from).max(1) } else { 1 };
                let part = input[from..to].repeat(times);
                drop(input.splice(from..from, part));
            }
        }
        input.truncate(LONGEST);
    }
    input
}
