//! An application with open connections through a Service, and the record of its acknowledged rows.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::nodes::{client, file, try_sh, until};
use crate::container::image::{FIXTURES, REPOSITORY};
use crate::support::writer::missing;

/// Each connection has its own range of so many IDs.
const IDS: usize = 1_000_000;

/// The IDs of one connection's rows, with the times of their acknowledgements.
type Rows = Arc<Mutex<Vec<(u64, Instant)>>>;

pub(super) struct Application {
    pub(super) uri: String,
    connections: Vec<Rows>,
}

impl Application {
    /// Creates the table, and writes with two connections until the nodes end.
    pub(super) fn start(uri: &str, password: &str) -> Self {
        let mut application = Self { uri: uri.to_owned(), connections: Vec::new() };
        application.use_password(password);
        application.sql("CREATE TABLE IF NOT EXISTS written (id bigint PRIMARY KEY)");
        application.connect(uri);
        application.connect(uri);
        application
    }

    /// New connections use this password.
    pub(super) fn use_password(&self, password: &str) {
        fs::write(file("password"), password).unwrap();
    }

    /// Adds a connection, and waits for its first row.
    pub(super) fn connect(&mut self, uri: &str) {
        let mut command = client(&format!("{REPOSITORY}/target/venv/bin/python3"));
        command.arg(format!("{FIXTURES}/application.py"));
        command.args([uri, "password", &(self.connections.len() * IDS).to_string()]);
        command.stderr(File::options().create(true).append(true).open(file("application.log")).unwrap());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let rows = Rows::default();
        self.connections.push(Arc::clone(&rows));
        std::thread::spawn(move || {
            for line in BufReader::new(child.stdout.take().unwrap()).lines() {
                rows.lock().push((line.unwrap().parse().unwrap(), Instant::now()));
            }
            child.wait()
        });
        self.wait_for_writes();
    }

    /// Repeats a statement with new connections until it succeeds. It must not contain `"` or `$`.
    pub(super) fn sql(&self, statement: &str) -> String {
        let command = format!(r#"PGPASSWORD=$(cat password) timeout 30 psql -XAtq '{}' -c "{statement}""#, self.uri);
        until(statement, || try_sh(&command))
    }

    /// Waits until every connection has written two more rows. The first may have been under way already.
    pub(super) fn wait_for_writes(&self) {
        let counts = || Vec::from_iter(self.connections.iter().map(|rows| rows.lock().len()));
        let before = counts();
        until("every connection of the application writes", || {
            let stuck = counts().iter().zip(&before).position(|(now, before)| *now < before + 2);
            stuck.map_or(Ok(()), |index| Err(format!("connection {index} does not")))
        });
    }

    pub(super) fn assert_nothing_lost(&self) {
        let acknowledged = Vec::from_iter(self.connections.iter().flat_map(|rows| rows.lock().clone()));
        let lost = missing(acknowledged.into_iter().map(|(id, _)| id), &self.sql("TABLE written"));
        assert!(lost.is_empty(), "acknowledged rows are gone: {lost:?}");
    }

    /// The longest time between two rows of one connection, of which the second came after `since`.
    pub(super) fn longest_pause(&self, since: Instant) -> Duration {
        let longest = |rows: &Rows| {
            rows.lock().windows(2).filter(|pair| pair[1].1 > since).map(|pair| pair[1].1 - pair[0].1).max()
        };
        self.connections.iter().filter_map(longest).max().unwrap_or_default()
    }
}
