//! Random faults in a fleet, in two sites and in a Citus cluster, each as the manual sets it up. `make campaign` runs
//! these tests after the campaign for plain clusters, whose variables `PGHERD_CAMPAIGN_FAULTS` (here 100), `_FIRST`,
//! `_SEED` and `_RESULTS` they share.
//!
//! A round has one fault, two faults at once, a fault during an operation, or a loss that needs the platform or an
//! operator. After each round, the cluster must become whole without help, and every member must have every
//! acknowledged row. That also finds a second writer: the rows of one of two writers are lost.

mod citus;
mod faults;
mod fleet;
mod rows;
mod two_sites;

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

use pgherd::ctl::Exit;
use pgherd_testing::rng::SeededRng;

use super::lab::{self, Lab, name, text};
use crate::support::network;
use crate::support::wait::Wait;
use faults::Fault;
use rows::Rows;

/// How long a cluster may need to become whole, and a command to end. The machine may run several campaigns at once.
const LIMIT: Duration = Duration::from_secs(420);

/// The rounds whose numbers are multiples of this have a loss.
const LOSS_INTERVAL: u64 = 12;

/// What differs between the kinds of clusters.
trait Kind {
    /// The sets of hosts that have the same rows. One host of each set accepts writes.
    fn groups(&self) -> Vec<Vec<usize>>;

    /// Starts the member of a host that has its disk.
    fn boot(&self, lab: &mut Lab, host: usize) {
        lab.begin(host, &["join", &network::address(host)]);
    }

    /// Makes the backup repository unreachable, or reachable again.
    fn cut_store(&self, lab: &Lab, is_cut: bool);

    /// Cuts or repairs the line between two sites. Other kinds have none.
    fn cut_line(&self, _is_cut: bool) {}

    /// The faults that can strike this kind.
    fn faults(&self) -> Vec<Fault> {
        faults::EVERYWHERE.to_vec()
    }

    /// The commands of `pgherdctl` that succeed in a whole cluster, each with its host.
    fn checks(&self) -> Vec<(usize, &'static str)>;

    /// Prepares an operation. Returns the host and the words of its command.
    fn operation(&self, lab: &Lab, rows: &Rows, rng: &mut SeededRng) -> (usize, String);

    /// Causes a loss that needs the platform or an operator, and does their part. The losses of a kind take
    /// turns. Returns a description.
    fn loss(&self, lab: &mut Lab, rows: &mut Rows, turn: u64, rng: &mut SeededRng) -> String;

    /// Fails if the whole cluster has broken a promise of its kind, other than that of the rows.
    fn judge(&mut self, _lab: &mut Lab) {}
}

/// The operations that every kind of cluster has.
const OPERATIONS: [&str; 5] = [
    "switchover --yes",
    "roll --yes --before true",
    "backup create",
    "rotate authority --yes",
    "restore-point campaign",
];

fn setting(name: &str, default: u64) -> u64 {
    let name = format!("PGHERD_CAMPAIGN_{name}");
    std::env::var(&name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Asks once a second until nothing is lacking any more.
fn until(mut look: impl FnMut() -> Result<(), String>) {
    let mut wait = Wait::at_most(LIMIT).every(Duration::from_secs(1));
    while let Err(lack) = look() {
        assert!(wait.pause_thread(), "after {LIMIT:?}: {lack}");
    }
}

/// Runs `pgherdctl`. The error has its output.
fn ctl(lab: &Lab, host: usize, line: &str) -> Result<String, String> {
    let output = lab.ctl(host, &words(line));
    let said = text(&output);
    if output.status.success() { Ok(said) } else { Err(format!("`pgherdctl {line}` on {}:\n{said}", name(host))) }
}

/// Waits until the cluster is whole, and judges it.
fn settle(lab: &mut Lab, kind: &mut dyn Kind, rows: &mut Rows) {
    let checks = kind.checks();
    until(|| checks.iter().try_for_each(|(host, line)| ctl(lab, *host, line).map(drop)));
    rows.assert_on_all_members();
    kind.judge(lab);
}

/// A command of `pgherdctl` that runs during a fault.
struct Operation {
    host: usize,
    line: String,
    command: Child,
}

impl Operation {
    fn start(lab: &Lab, host: usize, line: String) -> Self {
        let output = File::create(lab.programs.with_file_name("operation.output")).unwrap();
        let mut command = lab.ctl_command(host, &words(&line));
        Self { command: command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap(), host, line }
    }

    /// The command may fail, but must end. If it is partly done, the operator repeats it, as it advises.
    fn end(mut self, lab: &Lab) -> String {
        until(|| self.command.try_wait().unwrap().map(drop).ok_or_else(|| format!("`{}` does not end", self.line)));
        let status = self.command.wait().unwrap();
        if status.code() == Some(Exit::Partly.code().into()) {
            until(|| ctl(lab, self.host, &self.line).map(drop));
        }
        format!(" during `{}` ({status})", self.line)
    }
}

/// Does one round up to the end of its faults. Returns a description.
fn strike(lab: &mut Lab, kind: &dyn Kind, rows: &mut Rows, round: u64, rng: &mut SeededRng) -> String {
    if round.is_multiple_of(LOSS_INTERVAL) {
        return kind.loss(lab, rows, round / LOSS_INTERVAL, rng);
    }
    let (count, operation) = match rng.below(100) {
        0..42 => (1, None),
        42..68 => (2, None),
        _ => {
            let (host, line) = kind.operation(lab, rows, rng);
            let operation = Operation::start(lab, host, line);
            std::thread::sleep(Duration::from_millis(rng.below(4_000)));
            (1, Some(operation))
        }
    };
    let chosen = faults::choose(kind, rows, count, rng);
    let what = faults::run(lab, kind, &chosen, Duration::from_millis(rng.between(500, 20_000)));
    what + &operation.map(|operation| operation.end(lab)).unwrap_or_default()
}

/// Copies the logs of all hosts out of the directory that ends with the test.
fn keep_logs(lab: &Lab, place: &str) -> PathBuf {
    let results = std::env::var("PGHERD_CAMPAIGN_RESULTS").unwrap_or_else(|_| "/tmp/pgherd-campaigns".to_owned());
    let place = PathBuf::from(results).join(place);
    fs::create_dir_all(&place).unwrap();
    let logs = r"find . -name '*.log' -o -name '*.output' -o -name '*.events' -o -name '*.yml'";
    let (from, to) = (lab.programs.parent().unwrap().display(), place.display());
    network::shell(&format!("cd {from}; {logs} | xargs cp --parents -t {to} || true"));
    place
}

fn run<K: Kind>(title: &str, create: impl FnOnce(&mut Lab) -> K) {
    lab::run(|lab| {
        let (seed, first) = (setting("SEED", 1), setting("FIRST", 1));
        let mut kind = create(lab);
        let mut rows = Rows::start(lab, kind.groups());
        settle(lab, &mut kind, &mut rows);
        let mut times = Vec::new();
        for round in first..first + setting("FAULTS", 100) {
            let mut rng = SeededRng::new(seed << 32 | round);
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                let (now, what) = (jiff::Timestamp::now(), strike(lab, &kind, &mut rows, round, &mut rng));
                println!("{title} {round:>3} at {now:.0}: {what}");
                let ended = Instant::now();
                settle(lab, &mut kind, &mut rows);
                times.push(ended.elapsed());
            }));
            if let Err(failure) = outcome {
                let logs = keep_logs(lab, &format!("{title}-{seed}-{round}"));
                println!("FAILED: {title}, seed {seed}, round {round}; logs: {}", logs.display());
                resume_unwind(failure);
            }
        }
        times.sort();
        let [median, worst] = [times[times.len() / 2], times[times.len() - 1]];
        println!("{title}: {} rounds, {rows}; whole after {median:.0?} (median), {worst:.0?} (worst)", times.len());
    });
}

#[test]
#[ignore = "release: takes an hour"]
fn fleet_in_an_object_store() {
    run("fleet", fleet::Fleet::create);
}

#[test]
#[ignore = "release: takes an hour"]
fn sites_with_three_hosts_each() {
    run("sites", two_sites::TwoSites::create);
}

#[test]
#[ignore = "release: needs Citus"]
fn citus_with_transfers_between_groups() {
    run("citus", citus::Citus::create);
}
