//! The programs of `tests/fixtures/applications` on a host of their own, and what they have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Event;
use crate::hosts::lab::Lab;
use crate::support::harness::venv;
use crate::support::services::Service;
use crate::support::writer::missing;

/// After a failover, a sequence could give the id of a lost row to another one.
pub const SCHEMA: &str = "CREATE USER app PASSWORD 'app'; CREATE TABLE orders (id int8 DEFAULT random() * 1e15); \
                          GRANT ALL ON orders TO app";

/// The applications' host.
pub const HOST: usize = 3;

/// Each application has so many workers, each with one connection.
pub const WORKERS: usize = 2;

/// Where `.ci/setup drivers` installs.
const DRIVERS: &str = "/var/cache/pgherd/drivers";

const JAVA: [&str; 3] = [
    "-Dcom.zaxxer.hikari.aliveBypassWindowMs=0",
    "-cp",
    "/usr/share/java/HikariCP.jar:/usr/share/java/postgresql.jar:/usr/share/java/slf4j-api.jar",
];

pub struct Application {
    pub options: &'static str,
    pub has_proxy: bool,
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

/// The arguments of `pgherdctl` that print an application's string.
pub fn dsn(options: &str) -> Vec<&str> {
    ["dsn", "--user", "app"].into_iter().chain(options.split(' ')).collect()
}

impl Application {
    /// `uri`: what `dsn` prints with these options.
    pub fn start(lab: &Lab, options: &'static str, uri: &str) -> Self {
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
    pub fn lines(&self, start: &str, since: Instant) -> Vec<(Instant, String)> {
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
pub fn wait_for_writes(lab: &mut Lab, applications: &[Application], error_limit: usize) {
    let now = Instant::now();
    for application in applications {
        lab.wait(&format!("write with `dsn {}`", application.options), |_| {
            let errors = application.lines("error ", now);
            assert!(errors.len() < error_limit, "{}: {:?}", application.options, errors.last());
            (0..WORKERS).all(|worker| !application.lines(&format!("ok {worker} "), now).is_empty())
        });
    }
}

/// Runs HAProxy on the applications' host.
pub fn haproxy(lab: &Lab, configuration: &str) -> Service {
    fs::create_dir_all(lab.dir(HOST)).unwrap();
    let file = lab.dir(HOST).join("haproxy.cfg");
    fs::write(&file, configuration).unwrap();
    Service(lab.on(HOST, "/usr/sbin/haproxy").args(["-q", "-db", "-f"]).arg(file).spawn().unwrap())
}

/// The ids that were acknowledged since then, and are not in the table.
pub fn lost_rows(applications: &[Application], since: Instant, table: impl FnOnce() -> String) -> BTreeSet<u64> {
    let acknowledged = Vec::from_iter(applications.iter().flat_map(|application| application.lines("ok ", since)));
    let ids = acknowledged.iter().map(|(_, line)| line.split_once(' ').unwrap().1.parse().unwrap());
    missing(ids, &table())
}

/// For each event and application: the number of errors, and the longest pause of each repetition.
#[derive(Default)]
pub struct Figures(BTreeMap<(Event, &'static str), (usize, Vec<Duration>)>);

impl Figures {
    pub fn add(&mut self, event: Event, applications: &[Application], since: Instant) {
        for application in applications {
            let (errors, pauses) = self.0.entry((event, application.options)).or_default();
            *errors += application.lines("error ", since).len();
            pauses.push(application.longest_pause(since));
        }
    }

    pub fn print(self) {
        for ((event, options), (errors, mut pauses)) in self.0 {
            pauses.sort();
            let (count, median, longest) = (pauses.len(), pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
            println!(
                "{count} x {event:?}, {options}: {errors} errors; pause {median:.1?} (median), {longest:.1?} (longest)"
            );
        }
    }
}
