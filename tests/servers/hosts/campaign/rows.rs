//! An application that writes to every host, and the judge of its rows.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use super::until;
use crate::hosts::lab::{Lab, name, text};
use crate::support::writer::clients::{psql, psql_as};
use crate::support::writer::{Row, Writer, missing};

/// The application's role. A rotation leaves its password alone.
pub const USER: &str = "ann";
pub const PASSWORD: &str = "secret";

/// The pause between two rows on one host. A shorter one would take the processors from the members.
const PAUSE: Duration = Duration::from_millis(150);

pub struct Rows {
    writer: Writer,
    groups: Vec<Vec<usize>>,
    /// When all members last had all rows.
    checked_at: Instant,
    /// An operator has accepted the loss of the rows from `checked_at` until this time.
    may_lose_until: Option<Instant>,
    /// The rows that such losses have cost.
    given_up: BTreeSet<u64>,
}

impl Rows {
    /// The first host of each group must lead.
    pub fn start(lab: &Lab, groups: Vec<Vec<usize>>) -> Self {
        let create = format!(
            "DO $$BEGIN IF to_regrole('{USER}') IS NULL THEN CREATE USER {USER} PASSWORD '{PASSWORD}'; END IF; END$$;
             CREATE TABLE written (id bigint); GRANT ALL ON written TO {USER}"
        );
        for group in &groups {
            let created = psql(group[0], lab.password(group[0]).trim()).args(["-c", &create]).status().unwrap();
            assert!(created.success(), "{} does not create the table", name(group[0]));
        }
        let writer = Writer::on_hosts_every(PAUSE, groups.concat().len(), USER, PASSWORD);
        Self { writer, groups, checked_at: Instant::now(), may_lose_until: None, given_up: BTreeSet::new() }
    }

    fn of(&self, group: &[usize]) -> Vec<Row> {
        self.writer.rows().into_iter().filter(|row| group.contains(&row.host)).collect()
    }

    /// The host that has acknowledged the last row of a group.
    pub fn leader(&self, group: usize) -> usize {
        self.of(&self.groups[group]).last().unwrap().host
    }

    /// The hosts with the newest rows are off, and an operator goes on without them.
    pub fn accept_loss(&mut self) {
        // An acknowledgement may still be on its way to the client.
        std::thread::sleep(Duration::from_secs(1));
        self.may_lose_until = Some(Instant::now());
    }

    /// Waits until each member has a new row. It must then have all earlier ones.
    pub fn assert_on_all_members(&mut self) {
        let now = Instant::now();
        for group in self.groups.clone() {
            until(|| self.of(&group).iter().any(|row| row.sent > now).then_some(()).ok_or("no write".to_owned()));
            let rows = self.of(&group);
            for host in &group {
                let lost = missing(rows.iter().map(|row| row.id), &table_with(*host, rows[rows.len() - 1].id));
                let lost = rows.iter().filter(|row| lost.contains(&row.id) && !self.given_up.contains(&row.id));
                let is_accepted = |row: &&Row| row.at > self.checked_at && Some(row.at) < self.may_lose_until;
                let (accepted, lost): (Vec<&Row>, Vec<&Row>) = lost.partition(is_accepted);
                let lost = Vec::from_iter(lost.iter().map(|row| (row.id, name(row.host), row.at.elapsed())));
                assert!(lost.is_empty(), "safety: FAILED: {} lacks rows (ID, host, age): {lost:?}", name(*host));
                self.given_up.extend(accepted.iter().map(|row| row.id));
            }
        }
        (self.checked_at, self.may_lose_until) = (now, None);
    }
}

/// Waits until a host has the row with this ID, and returns all its rows.
fn table_with(host: usize, id: u64) -> String {
    let mut table = String::new();
    until(|| {
        table = text(&psql_as(host, USER, PASSWORD).args(["-c", "TABLE written"]).output().unwrap());
        missing([id], &table).is_empty().then_some(()).ok_or_else(|| format!("{} lacks row {id}", name(host)))
    });
    table
}

impl fmt::Display for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, given_up) = (self.writer.rows().len(), self.given_up.len());
        write!(f, "{all} rows, of which {given_up} were lost with an operator's consent")
    }
}
