//! Real drivers with their pools on a host of their own, with exactly what `dsn` and `generate haproxy` print.
//! `PGHERD_ROUNDS` repeats the events.

mod benchmark;
mod pools;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::hosts::create;
use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::support::harness::signal;
use crate::support::network::{self, Cut, address};
use crate::support::prerequisites::postgres_version;
use crate::support::processes::processes_of;
use crate::support::services::Service;
use pools::{Application, Figures, HOST, SCHEMA, WORKERS, dsn, lost_rows, wait_for_writes};

/// A wait for writes fails when an application has had this many errors.
const ERROR_LIMIT: usize = 100;

/// The options of `dsn`.
const IN_PYTHON: [&str; 4] = ["--driver psycopg --via 127.0.0.1:5000", "--driver asyncpg", "--driver psycopg", "--uri"];
const OTHERS: [&str; 3] = ["--driver jdbc", "--driver node-postgres", "--driver pgx"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Switchover,
    ScheduledSwitchover,
    Restart,
    /// The leader's host shuts down, and starts again.
    Shutdown,
    Crash,
    LostHost,
    /// The sessions end, and HAProxy finds no leader for 20 s.
    LongHold,
    /// Forty other processes want the processors for half a minute.
    Starvation,
}

/// Returns when the cluster has got over the event.
fn cause(lab: &mut Lab, event: Event, leader: usize) {
    let other = (leader + 1) % 3;
    match event {
        Event::Switchover => drop(lab.succeeds(other, &["switchover", "--candidate", &name(other), "--yes"])),
        Event::Restart => drop(lab.succeeds(other, &["restart", CLUSTER, &name(leader), "--yes"])),
        Event::ScheduledSwitchover => {
            let soon = (jiff::Timestamp::now() + Duration::from_secs(3)).strftime("%FT%T+00:00").to_string();
            lab.succeeds(other, &["switchover", "--candidate", &name(other), "--scheduled", &soon, "--yes"]);
            lab.succeeds(other, &["wait", "--member", &name(other), "--for", "role=leader"]);
        }
        Event::Shutdown => {
            lab.stop(leader);
            lab.start(leader, &["join", &address(other)]);
        }
        Event::LongHold => {
            network::close_port(leader, 8008, HOST);
            // HAProxy gives the agent two seconds.
            std::thread::sleep(Duration::from_secs(4));
            let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
            lab.succeeds(leader, &["query", "-c", end]);
            std::thread::sleep(Duration::from_secs(20));
            network::restore(leader);
        }
        Event::Starvation => {
            let _busy = [(); 40].map(|()| Service(Command::new("yes").stdout(Stdio::null()).spawn().unwrap()));
            std::thread::sleep(Duration::from_secs(30));
        }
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

/// Creates the cluster with the applications' table. Returns their HAProxy.
fn set_up(lab: &mut Lab) -> Service {
    create(lab);
    lab.succeeds(0, &["query", "-c", SCHEMA]);
    pools::haproxy(lab, &lab.succeeds(0, &["generate", "haproxy", "--listen", "127.0.0.1"]))
}

fn survive(lab: &mut Lab, options: &[&'static str], events: &[Event]) {
    let (_haproxy, first) = (set_up(lab), Instant::now());
    let applications = Vec::from_iter(options.iter().map(|options| {
        let uri = lab.succeeds(0, &dsn(options));
        assert!(*options == "--uri" || uri.contains("sslmode=verify-full"), "{options}: {uri}");
        Application::start(lab, options, &uri)
    }));
    let mut figures = Figures::default();
    for &event in events {
        let leader = settled_leader(lab);
        wait_for_writes(lab, &applications, ERROR_LIMIT);
        let began = Instant::now();
        cause(lab, event, leader);
        wait_for_writes(lab, &applications, ERROR_LIMIT);
        for application in &applications {
            let errors = application.lines("error ", began);
            errors
                .iter()
                .for_each(|(at, error)| println!("{event:?} +{:.2?}, {}: {error}", *at - began, application.options));
            assert!(errors.iter().all(|(_, error)| !error.contains("read-only transaction")), "a write on a standby");
            // A backend outlives its killed postmaster for a moment, and the agent's answer with it.
            assert!(!application.has_proxy || event == Event::Crash || errors.len() <= WORKERS, "too many errors");
            assert!(event != Event::Starvation || errors.is_empty(), "a session of a healthy leader has ended");
        }
        figures.add(event, &applications, began);
        network::reconnect(leader);
    }
    figures.print();
    let leader = settled_leader(lab);
    let lost = lost_rows(&applications, first, || lab.succeeds(leader, &["query", "-c", "TABLE orders"]));
    lab.assert_safe(lost.is_empty(), &format!("lost rows: {lost:?}"));
}

fn rounds(usual: usize) -> usize {
    std::env::var("PGHERD_ROUNDS").map_or(usual, |text| text.parse().unwrap())
}

#[test]
fn pools_survive_a_switchover_and_a_lost_host() {
    lab::run(|lab| survive(lab, &IN_PYTHON, &[Event::Switchover, Event::LostHost]));
}

#[test]
#[ignore = "release: needs `.ci/setup drivers`, and takes a quarter of an hour"]
fn every_driver_survives_every_event() {
    let mut round = [Event::Switchover, Event::Restart].repeat(4);
    round.extend([Event::ScheduledSwitchover, Event::Shutdown, Event::Crash, Event::LostHost]);
    let events = [vec![Event::LongHold, Event::Starvation], round.repeat(rounds(10))].concat();
    lab::run(|lab| survive(lab, &[IN_PYTHON.as_slice(), &OTHERS].concat(), &events));
}

#[test]
fn no_statement_of_a_minute_is_cut() {
    // The server reads nothing while the client has more to send.
    const COPY: &str = r"\copy slow FROM PROGRAM 'seq 3000000'";
    const SLOW: &str = "CREATE UNLOGGED TABLE slow (n int CHECK (CASE n WHEN 1 THEN pg_sleep(60)::text = '' END)); \
                        GRANT ALL ON slow TO app";
    lab::run(|lab| {
        let (_haproxy, via) = (set_up(lab), "--driver libpq --via 127.0.0.1:5000");
        lab.succeeds(0, &["query", "-c", SLOW]);
        // The oldest libpq has its own way to verify an address.
        let Some(oldest) = postgres_version(13) else { return };
        let sleep = "SELECT pg_sleep(60)";
        let cases = [("--uri", sleep), ("--driver libpq", sleep), (via, sleep), (via, COPY)];
        let clients = cases.map(|(options, statement)| {
            let mut psql = lab.on(HOST, oldest.join("psql").to_str().unwrap());
            psql.args([lab.succeeds(0, &dsn(options)).trim(), "-Xc", statement]).env("PGPASSWORD", "app");
            Service(psql.spawn().unwrap())
        });
        for (case, mut client) in cases.into_iter().zip(clients) {
            assert!(client.0.wait().unwrap().success(), "{case:?}");
        }
    });
}
