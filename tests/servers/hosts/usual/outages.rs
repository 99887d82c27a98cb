//! The times without writes, their parts, and the time until the cluster is as before.
//!
//! `PGHERD_ROUNDS` is the number of rounds (3), `PGHERD_BENCH_SECONDS` the time of load before an event (20),
//! `PGHERD_BENCH_SCALE` the scale of pgbench (67, which is 1 GB), `PGHERD_BENCH_CONNECTIONS` the number of further
//! sessions (0), and `PGHERD_BENCH_LOGS` a directory for the members' logs.

use std::fs;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::Signal;

use super::{Usual, setting};
use crate::hosts::lab::{self, CLUSTER, name};
use crate::support::services::Service;
use crate::support::writer::missing;

/// A throughput that is not back after this time is reported as infinite.
const THROUGHPUT_LIMIT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    IdleSwitchover,
    BusySwitchover,
    /// `kill -9` of the postmaster.
    BusyCrash,
}

const EVENTS: [Event; 3] = [Event::IdleSwitchover, Event::BusySwitchover, Event::BusyCrash];

const COLUMNS: &str =
    "no writes | until the promotion | promotion | first commit | 90 % of the throughput | all stream";

/// Seconds, in the order of [`COLUMNS`]. NaN: it does not apply.
type Measurement = [f64; 6];

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn print_row(who: &str, event: Event, rounds: &[Measurement]) {
    let cell = |column: usize| format!("{:.2}", median(rounds.iter().map(|round| round[column]).collect()));
    println!("| {who} | {event:?} | {} |", [0, 1, 2, 3, 4, 5].map(cell).join(" | ").replace("NaN", ""));
}

/// The settings of both programs. Patroni accepts no lower `ttl`.
fn changes() -> String {
    let connections = 100 + setting("PGHERD_BENCH_CONNECTIONS", 0);
    format!(
        "-s ttl=20 -p shared_buffers=2GB -p max_wal_size=4GB -p checkpoint_timeout=15min -p max_connections={connections}"
    )
}

impl Usual<'_> {
    /// The transactions of each second since the load began.
    fn rates(&self) -> Vec<f64> {
        let printed = fs::read_to_string(self.lab.programs.with_file_name("busy")).unwrap();
        // progress: 1.0 s, 1234.5 tps, lat …
        printed.lines().filter_map(|line| line.strip_prefix("progress: ")?.split(' ').nth(2)?.parse().ok()).collect()
    }

    /// Begins with a checkpoint everywhere, and runs the load of an event. Returns it, and its transactions per second.
    fn prepare(&self, event: Event, leader: usize) -> (Vec<Service>, Option<f64>) {
        let is_behind = "SELECT FROM pg_stat_replication WHERE replay_lag > '1s' \
                         UNION SELECT FROM pg_ls_archive_statusdir() WHERE name ~ 'ready$' OFFSET 0";
        self.until("rest", || self.sql(leader, &format!("SELECT NOT EXISTS ({is_behind})")) == "t");
        (0..3).for_each(|step| drop(self.sql((leader + step) % 3, "CHECKPOINT")));
        let (connections, mut load) = (setting("PGHERD_BENCH_CONNECTIONS", 0), Vec::new());
        if connections > 0 {
            load.push(self.start_load(leader, &format!("-S -R 20 -c {connections}"), "idle"));
            let sessions =
                format!("SELECT count(*) >= {connections} FROM pg_stat_activity WHERE application_name = 'pgbench'");
            self.until("sessions", || self.sql(leader, &sessions) == "t");
        }
        if event == Event::IdleSwitchover {
            // After a change of the leader, `/sync` needs some seconds until it stays as it is.
            sleep(Duration::from_secs(4));
            return (load, None);
        }
        load.push(self.start_load(leader, "-c 8", "busy"));
        sleep(Duration::from_secs(setting("PGHERD_BENCH_SECONDS", 20)));
        let rates = self.rates();
        (load, Some(median(rates[rates.len() / 2..].to_vec())))
    }

    /// When PostgreSQL has first logged this text after a time, on any host.
    fn logged(&self, text: &str, since: Instant) -> Option<Instant> {
        let (now, wall) = (Instant::now(), SystemTime::now());
        let time = |line: &str| {
            let civil: jiff::civil::DateTime = line.get(..23)?.parse().ok()?;
            let logged =
                SystemTime::try_from(civil.to_zoned_datetime(jiff::tz::TimeZone::system()).ok()?.timestamp()).ok()?;
            now.checked_sub(wall.duration_since(logged).ok()?)
        };
        let logs =
            String::from_iter((0..3).map(|host| fs::read_to_string(self.lab.dir(host).join("pgherd.log")).unwrap()));
        logs.lines().filter(|line| line.ends_with(text)).filter_map(time).filter(|at| *at > since).min()
    }

    /// Causes an outage, and waits for its end. Returns its start, and the first four columns.
    fn interrupt(&mut self, cause: impl FnOnce(&mut Self)) -> (Instant, [f64; 4]) {
        let (began, interruptions) = (Instant::now(), self.writer.interruptions());
        cause(self);
        self.until("outage", || self.writer.interruptions() > interruptions);
        let interrupted = Instant::now();
        self.writing_host();
        let promoting = self.logged("received promote request", began);
        // Patroni restarts a crashed server without a promotion.
        let (stopped, resumed) =
            promoting.map_or_else(|| self.writer.gap_around(began, interrupted), |at| self.writer.outage_around(at));
        let ready = self.logged("is ready to accept connections", stopped).map(|at| at.min(resumed));
        let (stopped_at, resumed) = (Some(stopped), Some(resumed));
        let spans = [(stopped_at, resumed), (stopped_at, promoting), (promoting, ready), (ready, resumed)];
        (stopped, spans.map(|(from, to)| from.zip(to).map_or(f64::NAN, |(from, to)| (to - from).as_secs_f64())))
    }

    fn measure(&mut self, event: Event) -> Measurement {
        let leader = self.settle();
        let ((load, rate), mut request) = (self.prepare(event, leader), None);
        let (stopped, [outage, stop, promotion, commit]) = self.interrupt(|it| match event {
            Event::IdleSwitchover | Event::BusySwitchover => {
                let candidate = name((leader + 1) % 3);
                let mut command =
                    it.lab.ctl_command(leader, &["switchover", CLUSTER, "--candidate", &candidate, "--force"]);
                request = Some(Service(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()));
            }
            Event::BusyCrash => it.signal_postmaster(leader, Signal::SIGKILL),
        });
        drop(load);
        let new = self.writer.rows_since(stopped).last().unwrap().host;
        let (load, since) = (rate.map(|_| self.start_load(new, "-c 8", "busy")), stopped.elapsed().as_secs_f64());
        let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        self.until("two standbys", || self.sql(new, streams) == "2");
        let streaming = stopped.elapsed().as_secs_f64();
        let throughput = rate.zip(load).map_or(f64::NAN, |(rate, mut load)| {
            let second = || self.rates().iter().position(|reached| *reached >= 0.9 * rate);
            self.until("throughput", || second().is_some() || stopped.elapsed() > THROUGHPUT_LIMIT);
            self.assert_runs(&mut load, "busy");
            println!("transactions of each second until {rate:.0}: {:.0?}", self.rates());
            second().map_or(f64::INFINITY, |second| since + second as f64)
        });
        request.iter_mut().for_each(|request| drop(request.0.wait()));
        self.save_logs();
        [outage, stop, promotion, commit, throughput, streaming]
    }

    fn print_rows(&mut self, who: &str, events: &[Event]) {
        for event in events {
            let rounds = Vec::from_iter((0..setting("PGHERD_ROUNDS", 3)).map(|_| self.measure(*event)));
            println!("{rounds:.2?}");
            print_row(who, *event, &rounds);
        }
        let (acknowledged, leader) = (self.writer.acknowledged(), self.writing_host());
        let lost = missing(acknowledged, &self.sql(leader, "TABLE written"));
        self.lab.assert_safe(lost.is_empty(), &format!("{who} has lost {lost:?}"));
    }

    fn save_logs(&self) {
        let Some(directory) = std::env::var_os("PGHERD_BENCH_LOGS").map(std::path::PathBuf::from) else { return };
        for host in 0..3 {
            fs::copy(self.lab.dir(host).join("pgherd.log"), directory.join(name(host) + ".log")).unwrap();
        }
    }
}

fn run(has_backups: bool, test: impl FnOnce(&mut Usual)) {
    lab::run(|lab| {
        let mut cluster = Usual::create(lab, has_backups, &changes());
        cluster.create_tables(setting("PGHERD_BENCH_SCALE", 67));
        println!("| Agents | Event | {COLUMNS} |");
        test(&mut cluster);
    });
}

#[test]
#[ignore = "tool: a benchmark"]
fn beside_patroni() {
    run(true, |cluster| {
        cluster.print_rows("pgherd", &EVENTS);
        let _agents = cluster.change_to_patroni();
        cluster.print_rows("Patroni", &EVENTS);
    });
}

/// For other sizes and numbers of connections.
#[test]
#[ignore = "tool: a benchmark"]
fn at_other_sizes() {
    run(true, |cluster| cluster.print_rows("pgherd", &EVENTS));
}

/// The script cannot bring a crashed server back, so the crash is its last event, and is measured once.
#[test]
#[ignore = "tool: a benchmark"]
fn without_backups_and_by_a_script() {
    run(false, |cluster| {
        cluster.print_rows("pgherd without backups", &EVENTS[..2]);
        let mut pair = cluster.change_to_script();
        for event in EVENTS {
            let is_crash = event == Event::BusyCrash;
            let once = |_| {
                let load = cluster.prepare(event, pair[0]);
                let stop = if is_crash { Signal::SIGKILL } else { Signal::SIGINT };
                let (_, [outage, stop, promotion, commit]) = cluster.interrupt(|it| it.switch_by_script(pair, stop));
                drop(load);
                if !is_crash {
                    cluster.follow_by_script(pair);
                }
                pair.reverse();
                [outage, stop, promotion, commit, f64::NAN, f64::NAN]
            };
            let rounds = Vec::from_iter((0..if is_crash { 1 } else { setting("PGHERD_ROUNDS", 3) }).map(once));
            print_row("script", event, &rounds);
        }
    });
}
