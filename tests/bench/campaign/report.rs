//! The results of a campaign: lost rows, write outages, and rows that two servers acknowledged at the same time.
//!
//! Each cluster writes a line of JSON after every fault, so that nothing is lost if it ends early.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::clients::{Acknowledged, Clients};
use crate::faults::{Fault, Injection};
use crate::hosts::Hosts;
use crate::past;
use crate::plan::{AgentKind, Mode, Plan, Setup, Shard};

/// The aim for the time from the end of a fault until the cluster is whole again, in seconds.
const RECOVERY_AIM: f64 = 60.0;

/// How long after the cluster is whole a record may still be written or completed: that is done beside the loop.
const RECORD_LIMIT: Duration = Duration::from_secs(5);

/// A fault and its consequences.
#[derive(Clone, Debug)]
pub struct FaultOutcome {
    pub round: u64,
    pub injection: Injection,
    /// The host, its role, and what else is known about the fault.
    pub note: String,
    /// The name of that host.
    pub host: String,
    /// etcd has another term than before the fault.
    pub has_etcd_elected: bool,
    pub began: Instant,
    pub ended: Instant,
    /// Time from the end of the fault until the cluster was whole.
    pub recovery: Duration,
    /// Longest time without an acknowledged write.
    pub gap: Duration,
    /// How often members had to be reinitialized.
    pub repairs: usize,
    pub lost: Vec<Acknowledged>,
    /// Rows that an old primary acknowledged after the first row of the next one.
    pub late: Vec<Acknowledged>,
    /// What the cluster reports wrongly about the changes of its leader.
    pub false_reports: Vec<String>,
}

impl FaultOutcome {
    /// What a cluster must never do. Only asynchronous replication may lose rows, and not by a switchover. An old
    /// primary may answer late for a row that the new one has: nothing can run between a suspension and that answer.
    fn unsafe_results(&self, mode: Mode) -> Vec<String> {
        let is_lost = |row: &&Acknowledged| self.lost.iter().any(|lost| lost.id == row.id);
        let (lost, beside) = (self.lost.len(), self.late.iter().filter(is_lost).count());
        let mut failures = Vec::new();
        if lost > 0 && (mode != Mode::Off || self.injection.fault.keeps_rows()) {
            failures.push(format!("{lost} rows lost"));
        }
        if beside > 0 {
            failures.push(format!("{beside} rows acknowledged by an old primary beside the new one, which lacks them"));
        }
        if self.repairs > 0 {
            failures.push("whole only after members were reinitialized".to_owned());
        }
        failures
    }

    /// One line for the terminal.
    fn line(&self) -> String {
        let Self { round, injection, note, recovery, gap, lost, late, .. } = self;
        format!(
            "{round:>4} {:?} on {note}, for {:.1?}: whole after {recovery:.1?}, longest gap {gap:.1?}, lost {}, late {}",
            injection.fault,
            self.ended - self.began,
            lost.len(),
            late.len(),
        )
    }
}

/// Rows that a server acknowledged after another server had acknowledged a row on the same or on a later timeline.
fn late(rows: &[Acknowledged]) -> Vec<Acknowledged> {
    let mut newest: Option<Acknowledged> = None;
    let mut late = Vec::new();
    for row in rows {
        match newest {
            Some(first) if row.timeline < first.timeline => late.push(*row),
            Some(first) if row.timeline == first.timeline && row.host != first.host => late.push(*row),
            Some(first) if row.timeline == first.timeline => {}
            _ => newest = Some(*row),
        }
    }
    late
}

/// A line of the results.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    Fault(FaultRecord),
    /// Number of rows that were found missing only at the end of a cluster.
    LostLater(usize),
}

/// What remains of a [`FaultOutcome`]. All times are in seconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FaultRecord {
    round: u64,
    fault: Fault,
    note: String,
    lasted: f64,
    whole_after: f64,
    outage: f64,
    repairs: usize,
    /// Rows since the previous fault.
    acknowledged: usize,
    lost: usize,
    late: usize,
    is_unsafe: bool,
    /// Wrong or missing records in `history`.
    false_reports: usize,
    failure: Option<Failure>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Failure {
    what: String,
    logs: PathBuf,
    replay: String,
}

/// The results of one cluster.
pub struct ShardReport<'a> {
    shard: &'a Shard,
    file: fs::File,
    acknowledged: usize,
    /// When the last fault began.
    last_began: Option<Instant>,
    lost: BTreeSet<u64>,
}

impl<'a> ShardReport<'a> {
    pub fn new(shard: &'a Shard) -> Self {
        fs::create_dir_all(&shard.results).unwrap();
        let file = fs::File::create(shard.results.join(format!("{}.jsonl", shard.rounds.start))).unwrap();
        Self { shard, file, acknowledged: 0, last_began: None, lost: BTreeSet::new() }
    }

    /// Determines the late rows since this fault began, and the lost rows since the previous one began: rows that were
    /// acknowledged during the previous fault may be lost only now.
    pub async fn evaluate(&mut self, outcome: &mut FaultOutcome, hosts: &Hosts, clients: &Clients) {
        let from = self.last_began.replace(outcome.began).unwrap_or(outcome.began);
        outcome.lost = clients.lost(hosts, clients.before(from)).await;
        outcome.lost.retain(|row| self.lost.insert(row.id));
        outcome.late = late(&clients.since(outcome.began));
        if self.shard.setup.agent == AgentKind::Pgherd {
            // The last row before the fault belongs to the outage.
            let rows = clients.since(outcome.began - Duration::from_secs(1));
            let give_up = Instant::now() + RECORD_LIMIT;
            loop {
                let changes = hosts.leader_changes().unwrap_or_default();
                outcome.false_reports = past::differences(outcome, &rows, &changes, self.shard.setup.has_load);
                if outcome.false_reports.is_empty() || Instant::now() > give_up {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }

    /// Prints and writes the outcome. Saves the logs of a failure. `lengths`: those of the logs when the fault began.
    pub fn add(&mut self, outcome: FaultOutcome, lengths: &BTreeMap<PathBuf, u64>, clients: &Clients) {
        let (setup, round) = (self.shard.setup, outcome.round);
        println!("{:<21}{}", setup.name(), outcome.line());
        let unsafe_results = outcome.unsafe_results(setup.mode);
        let what = [unsafe_results.as_slice(), &outcome.false_reports].concat().join(", ");
        let failure = Some(what).filter(|what| !what.is_empty()).map(|what| {
            let logs = self.shard.results.join(format!("{round}-{:?}", outcome.injection.fault));
            save_logs(&logs, lengths, clients, &outcome);
            Failure { what, logs, replay: self.shard.replay(round) }
        });
        if let Some(failure) = &failure {
            println!("{}", failure_text(setup, round, failure));
        }
        let acknowledged = clients.count();
        self.write(&Record::Fault(FaultRecord {
            round,
            fault: outcome.injection.fault,
            lasted: (outcome.ended - outcome.began).as_secs_f64(),
            whole_after: outcome.recovery.as_secs_f64(),
            outage: outcome.gap.as_secs_f64(),
            repairs: outcome.repairs,
            acknowledged: acknowledged - self.acknowledged,
            lost: outcome.lost.len(),
            late: outcome.late.len(),
            is_unsafe: !unsafe_results.is_empty(),
            false_reports: outcome.false_reports.len(),
            note: outcome.note,
            failure,
        }));
        self.acknowledged = acknowledged;
    }

    /// `missing`: number of all acknowledged rows that the leader lacks in the end.
    pub fn finish(&mut self, missing: usize) {
        self.write(&Record::LostLater(missing.saturating_sub(self.lost.len())));
    }

    fn write(&mut self, record: &Record) {
        writeln!(self.file, "{}", serde_json::to_string(record).unwrap()).unwrap();
    }
}

fn failure_text(setup: Setup, round: u64, failure: &Failure) -> String {
    let Failure { what, logs, replay } = failure;
    format!("FAILED: {} fault {round}: {what}\n  logs: {}\n  again: {replay}", setup.name(), logs.display())
}

/// Saves the logs since the fault began, and a summary of the clients' rows.
fn save_logs(place: &Path, lengths: &BTreeMap<PathBuf, u64>, clients: &Clients, outcome: &FaultOutcome) {
    fs::create_dir_all(place).unwrap();
    for (log, length) in lengths {
        let host = log.parent().and_then(Path::file_name).unwrap().to_string_lossy();
        let name = log.file_name().unwrap().to_string_lossy();
        let mut text = Vec::new();
        let mut file = fs::File::open(log).unwrap();
        file.seek(SeekFrom::Start(*length)).unwrap();
        file.read_to_end(&mut text).unwrap();
        fs::write(place.join(format!("{host}-{name}")), text).unwrap();
    }
    fs::write(place.join("clients"), clients_view(&clients.since(outcome.began), outcome)).unwrap();
}

/// The clients' rows as text: one line for each sequence of rows on one server.
fn clients_view(rows: &[Acknowledged], outcome: &FaultOutcome) -> String {
    let seconds = |at: Instant| at.duration_since(outcome.began).as_secs_f64();
    let now = (Instant::now(), jiff::Timestamp::now());
    let began = now.1 - jiff::SignedDuration::try_from(now.0 - outcome.began).unwrap();
    let mut text = format!("{}\nthe fault began at {began}\n{:?}\n", outcome.line(), outcome.injection);
    for run in rows.chunk_by(|one, next| (one.host, one.timeline) == (next.host, next.timeline)) {
        let (first, last) = (run[0], run[run.len() - 1]);
        let _ = writeln!(
            text,
            "h{} timeline {}: rows {}..{}, {} of them, acknowledged {:.3} to {:.3} s after the fault began",
            first.host,
            first.timeline,
            first.id,
            last.id,
            run.len(),
            seconds(first.at),
            seconds(last.at)
        );
    }
    for (what, rows) in [("lost", &outcome.lost), ("late", &outcome.late)] {
        for row in rows {
            let _ = writeln!(
                text,
                "{what}: {} on h{}, timeline {}, sent {:.3}, acknowledged {:.3}",
                row.id,
                row.host,
                row.timeline,
                seconds(row.sent),
                seconds(row.at)
            );
        }
    }
    text
}

/// A row of the table. All times are in seconds.
#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    setup: Setup,
    acknowledged: usize,
    lost: usize,
    lost_by_switchovers: usize,
    acknowledged_by_two_primaries: usize,
    whole_after_median: f64,
    whole_after_95_percent: f64,
    whole_after_worst: f64,
    outage_median: f64,
    repairs: usize,
    faults: Vec<FaultRecord>,
}

impl Row {
    /// Reads what the clusters of this row have written.
    fn read(setup: Setup, results: &Path) -> Self {
        let (mut faults, mut lost_later) = (Vec::new(), 0);
        // Without this directory no cluster has had a fault.
        let files = fs::read_dir(results.join(setup.name())).into_iter().flatten().map(|entry| entry.unwrap().path());
        for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "jsonl")) {
            let text = fs::read_to_string(file).unwrap();
            // The last line is incomplete if the cluster was killed while it wrote it.
            for record in text.lines().filter_map(|line| serde_json::from_str::<Record>(line).ok()) {
                match record {
                    Record::Fault(fault) => faults.push(fault),
                    Record::LostLater(rows) => lost_later += rows,
                }
            }
        }
        faults.sort_by_key(|fault: &FaultRecord| fault.round);
        let sum = |of: fn(&FaultRecord) -> usize| faults.iter().map(of).sum::<usize>();
        let share = |of: fn(&FaultRecord) -> f64, percent: usize| {
            let mut values: Vec<f64> = faults.iter().map(of).collect();
            values.sort_by(f64::total_cmp);
            values.get((values.len() * percent / 100).min(values.len().saturating_sub(1))).copied().unwrap_or_default()
        };
        Self {
            setup,
            acknowledged: sum(|fault| fault.acknowledged),
            lost: sum(|fault| fault.lost) + lost_later,
            lost_by_switchovers: sum(|fault| if fault.fault.is_planned() { fault.lost } else { 0 }),
            acknowledged_by_two_primaries: sum(|fault| fault.late),
            whole_after_median: share(|fault| fault.whole_after, 50),
            whole_after_95_percent: share(|fault| fault.whole_after, 95),
            whole_after_worst: share(|fault| fault.whole_after, 100),
            outage_median: share(|fault| fault.outage, 50),
            repairs: sum(|fault| fault.repairs),
            faults,
        }
    }

    fn markdown(&self) -> String {
        let Setup { agent, mode, ttl, has_witnesses, .. } = self.setup;
        let agent = match agent {
            AgentKind::Pgherd => "pgherd",
            AgentKind::Patroni => "Patroni 4.1.6",
        };
        let mode = match mode {
            Mode::Off => "asynchronous",
            Mode::On => "synchronous",
            Mode::Quorum => "quorum",
        };
        let witnesses = if has_witnesses { ", with witnesses" } else { "" };
        format!(
            "| {agent} | {mode}{witnesses} | {ttl} s | {} | {} | {} | {} | {} | {:.1} / {:.1} / {:.1} s | {:.1} s |",
            self.faults.len(),
            self.acknowledged,
            self.lost,
            self.lost_by_switchovers,
            self.acknowledged_by_two_primaries,
            self.whole_after_median,
            self.whole_after_95_percent,
            self.whole_after_worst,
            self.outage_median,
        )
    }

    /// Whether the cluster did what it must not do. Rows that were found missing late count, too.
    fn is_unsafe(&self) -> bool {
        let is_lossy = self.setup.mode != Mode::Off && self.lost > 0;
        is_lossy || self.faults.iter().any(|fault| fault.is_unsafe)
    }
}

/// Prints the three verdicts on pgherd. `false`: one of the first two is bad; speed is only a figure.
fn print_verdicts(rows: &[Row]) -> bool {
    let ours = || rows.iter().filter(|row| row.setup.agent == AgentKind::Pgherd);
    let count =
        |is_meant: fn(&FaultRecord) -> bool| ours().flat_map(|row| &row.faults).filter(|it| is_meant(it)).count();
    let (all, is_safe, untrue) = (count(|_| true), !ours().any(Row::is_unsafe), count(|it| it.false_reports > 0));
    let word = |is_good| if is_good { "ok" } else { "FAILED" };
    println!("\nsafety:  {}, {} of {all} faults were unsafe", word(is_safe), count(|it| it.is_unsafe));
    println!("history: {}, {untrue} of {all} faults have a wrong or missing record", word(untrue == 0));
    println!(
        "speed:   {} of {all} faults took over {RECOVERY_AIM} s to heal",
        count(|it| it.whole_after > RECOVERY_AIM)
    );
    is_safe && untrue == 0
}

/// Prints the table and all failures, and writes `results.json`. `false`: pgherd has failed.
pub fn print(plan: &Plan) -> bool {
    let rows: Vec<Row> = plan.setups.iter().map(|setup| Row::read(*setup, &plan.results)).collect();
    println!();
    for row in &rows {
        for fault in &row.faults {
            if let Some(failure) = &fault.failure {
                println!("{}", failure_text(row.setup, fault.round, failure));
            }
        }
    }
    println!(
        "\n| Program | Replication | `ttl` | Faults | Rows acknowledged | Rows lost | Lost by switchovers | Acknowledged \
         by an old primary beside the new one | Whole again after (median / 95 % / worst) | Write outage (median) |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|");
    rows.iter().for_each(|row| println!("{}", row.markdown()));
    let file = plan.results.join("results.json");
    fs::write(&file, serde_json::to_string_pretty(&rows).unwrap()).unwrap();
    println!("\nall results: {}", file.display());
    print_verdicts(&rows)
}
