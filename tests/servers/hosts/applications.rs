//! Real drivers with their pools on a host of their own, with exactly what `dsn` and `generate haproxy` print.
//! `PGHERD_ROUNDS` repeats the events.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::hosts::create;
use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::support::harness::{signal, stdout, venv};
use crate::support::network::{self, Cut};
use crate::support::processes::processes_of;
use crate::support::services::Service;
use crate::support::writer::missing;

/// The applications' host.
const HOST: usize = 3;

/// Each application has so many workers, each with one connection.
const WORKERS: usize = 2;

/// Where `.ci/setup drivers` installs.
const DRIVERS: &str = "/var/cache/pgherd/drivers";

const JAVA: [&str; 3] = [
    "-Dcom.zaxxer.hikari.aliveBypassWindowMs=0",
    "-cp",
    "/usr/share/java/HikariCP.jar:/usr/share/java/postgresql.jar:/usr/share/java/slf4j-api.jar",
];

/// The options of `dsn`.
const IN_PYTHON: [&str; 4] = ["--driver psycopg --via 127.0.0.1:5000", "--driver asyncpg", "--driver psycopg", "--uri"];
const OTHERS: [&str; 3] = ["--driver jdbc", "--driver node-postgres", "--driver pgx"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Switchover,
    Restart,
    Crash,
    LostHost,
}

struct Application {
    options: &'static str,
    has_proxy: bool,
    /// The id of each transaction, or its error.
    results: Arc<Mutex<Vec<(Instant, String)>>>,
    _process: Service,
}

fn program(lab: &Lab, options: &str) -> Command {
    let source = |file: &str| {
        let copy = lab.dir(HOST).join(file);
        if !copy.exists() {
            fs::copy(format!("{}/tests/fixtures/applications/{file}", env!("CARGO_MANIFEST_DIR")), &copy).unwrap();
        }
        copy
    };
    let mut command = lab.on(HOST, "/usr/bin/env");
    match options.split(' ').nth(1).unwrap_or("psycopg") {
        "jdbc" => command.arg("java").args(JAVA).arg(source("Pool.java")),
        "node-postgres" => {
            command.arg("node").arg(source("pool.js")).env("NODE_PATH", format!("{DRIVERS}/node_modules"))
        }
        "pgx" => command.arg(format!("{DRIVERS}/pgx")),
        // Python finds its environment only if its link is not resolved.
        driver => command.arg(venv("patroni").with_file_name("python3")).arg(source("pool.py")).arg(driver),
    };
    command
}

impl Application {
    fn start(lab: &Lab, options: &'static str) -> Self {
        let uri = stdout(&lab.ctl(0, &Vec::from_iter(["dsn", "--user", "app"].into_iter().chain(options.split(' ')))));
        assert!(options == "--uri" || uri.contains("sslmode=verify-full"), "{options}: {uri}");
        let mut command = program(lab, options);
        let mut process = command.arg(uri.trim()).env("PGPASSWORD", "app").stdout(Stdio::piped()).spawn().unwrap();
        let (lines, results) =
            (BufReader::new(process.stdout.take().unwrap()).lines(), Arc::new(Mutex::new(Vec::new())));
        let log = Arc::clone(&results);
        std::thread::spawn(move || {
            lines.map_while(Result::ok).for_each(|line| log.lock().push((Instant::now(), line)))
        });
        Self { options, has_proxy: uri.contains(":5000"), results, _process: Service(process) }
    }

    /// The rest of the lines with this beginning.
    fn lines(&self, start: &str, since: Instant) -> Vec<(Instant, String)> {
        let results = self.results.lock();
        let later = results.iter().filter(|(at, _)| *at > since);
        later.filter_map(|(at, line)| Some((*at, line.strip_prefix(start)?.to_owned()))).collect()
    }

    fn longest_pause(&self, since: Instant) -> Duration {
        let times = Vec::from_iter([since].into_iter().chain(self.lines("ok ", since).into_iter().map(|(at, _)| at)));
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

/// Waits until each worker has written again: one that hangs is not hidden by the other.
fn wait_for_writes(lab: &mut Lab, applications: &[Application]) {
    let now = Instant::now();
    for application in applications {
        lab.wait(&format!("write with `dsn {}`", application.options), |_| {
            let errors = application.lines("error ", now);
            assert!(errors.len() < 100, "{}: {:?}", application.options, errors.last());
            (0..WORKERS).all(|worker| !application.lines(&format!("ok {worker} "), now).is_empty())
        });
    }
}

/// Returns when the cluster has got over the event.
fn cause(lab: &mut Lab, event: Event, leader: usize) {
    let other = (leader + 1) % 3;
    match event {
        Event::Switchover => drop(lab.succeeds(other, &["switchover", "--candidate", &name(other), "--yes"])),
        Event::Restart => drop(lab.succeeds(other, &["restart", CLUSTER, &name(leader), "--yes"])),
        Event::Crash => {
            let started = |lab: &Lab| lab.ctl(other, &["query", "-c", "SELECT pg_postmaster_start_time()"]);
            let before = started(lab).stdout;
            let postmaster = processes_of(&lab.dir(leader)).into_iter().find(|(_, line)| line.contains("postgres -D"));
            signal(postmaster.unwrap().0, "KILL");
            lab.wait("new server", |lab| {
                Some(started(lab)).is_some_and(|it| it.status.success() && it.stdout != before)
            });
        }
        Event::LostHost => {
            network::cut(leader, Cut::Cable);
            lab.wait("other leader", |lab| lab.leader(other).is_some_and(|now| now != leader));
        }
    }
}

fn settled_leader(lab: &mut Lab) -> usize {
    lab.wait("whole cluster", |lab| {
        let list = lab.ctl(0, &["list", "--check"]);
        let said = text(&list);
        list.status.success() && said.matches("Quorum Standby").count() == 2 && said.contains("Fast failover is on")
    });
    lab.leader(0).unwrap()
}

fn survive(lab: &mut Lab, options: &[&'static str], events: &[Event], rounds: usize) {
    create(lab);
    // After a failover, a sequence could give the id of a lost row to another one.
    let schema = "CREATE USER app PASSWORD 'app'; CREATE TABLE orders (id int8 DEFAULT random() * 1e15); \
                  GRANT ALL ON orders TO app";
    lab.succeeds(0, &["query", "-c", schema]);
    fs::create_dir(lab.dir(HOST)).unwrap();
    let (file, mut haproxy) = (lab.dir(HOST).join("haproxy.cfg"), lab.on(HOST, "/usr/sbin/haproxy"));
    fs::write(&file, lab.succeeds(0, &["generate", "haproxy", "--listen", "127.0.0.1"])).unwrap();
    haproxy.args(["-db", "-f"]).arg(file);
    lab.keep(haproxy);
    let first = Instant::now();
    let applications = Vec::from_iter(options.iter().map(|options| Application::start(lab, options)));

    let mut figures = BTreeMap::<_, (usize, Vec<Duration>)>::new();
    for event in events.repeat(rounds) {
        let leader = settled_leader(lab);
        wait_for_writes(lab, &applications);
        let began = Instant::now();
        cause(lab, event, leader);
        wait_for_writes(lab, &applications);
        for application in &applications {
            let errors = application.lines("error ", began);
            errors
                .iter()
                .for_each(|(at, error)| println!("{event:?} +{:.2?}, {}: {error}", *at - began, application.options));
            assert!(errors.iter().all(|(_, error)| !error.contains("read-only transaction")), "a write on a standby");
            // A backend outlives its killed postmaster for a moment, and the agent's answer with it.
            assert!(!application.has_proxy || event == Event::Crash || errors.len() <= WORKERS, "too many errors");
            let figure = figures.entry((event, application.options)).or_default();
            figure.0 += errors.len();
            figure.1.push(application.longest_pause(began));
        }
        network::reconnect(leader);
    }
    for ((event, options), (errors, mut pauses)) in figures {
        pauses.sort();
        let (count, median, longest) = (pauses.len(), pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
        println!(
            "{count} x {event:?}, {options}: {errors} errors; pause {median:.1?} (median), {longest:.1?} (longest)"
        );
    }
    let acknowledged = Vec::from_iter(applications.iter().flat_map(|application| application.lines("ok ", first)));
    let ids = acknowledged.iter().map(|(_, line)| line.split_once(' ').unwrap().1.parse().unwrap());
    let leader = settled_leader(lab);
    let lost = missing(ids, &lab.succeeds(leader, &["query", "-c", "TABLE orders"]));
    lab.assert_safe(lost.is_empty(), &format!("lost rows: {lost:?}"));
}

#[test]
fn pools_survive_a_switchover_and_a_lost_host() {
    lab::run(|lab| survive(lab, &IN_PYTHON, &[Event::Switchover, Event::LostHost], 1));
}

#[test]
#[ignore = "release: needs `.ci/setup drivers`, and takes ten minutes"]
fn every_driver_survives_every_event() {
    let events = [[Event::Switchover, Event::Restart].repeat(5), vec![Event::Crash, Event::LostHost]].concat();
    let rounds = std::env::var("PGHERD_ROUNDS").map_or(10, |text| text.parse().unwrap());
    lab::run(|lab| survive(lab, &[IN_PYTHON.as_slice(), &OTHERS].concat(), &events, rounds));
}
