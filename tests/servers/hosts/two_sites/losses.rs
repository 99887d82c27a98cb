//! Lost hosts, a lost site, and a cut link.

use std::time::{Duration, Instant};

use super::fixture::{EAST, NAMES, Sites, WEST, with_sites};

/// That of `pgherd init`.
const TTL: Duration = Duration::from_secs(10);

const TAKE_OVER: [&str; 4] = ["failover", "--site", "west", "--yes"];

impl Sites<'_> {
    /// The pauses of a switchover within the east, and of the loss of its leader's host.
    fn local_pauses(&mut self) -> [Duration; 2] {
        [false, true].map(|is_lost| {
            self.succeeds(EAST, &["wait", "--for", "healthy"]);
            let (leader, began) = (self.leader(EAST), Instant::now());
            if is_lost {
                self.power_off([leader])
            } else {
                drop(self.succeeds(EAST, &["switchover", "--yes"]))
            }
            self.wait_for_write(EAST);
            let pause = self.writer.longest_pause_since(began);
            self.power_on(is_lost.then_some(leader));
            self.lab.wait_for(leader, "Ctrl-C");
            pause
        })
    }
}

#[test]
fn each_site_fails_over_within_itself() {
    with_sites(3, false, |sites| {
        for site in [WEST, EAST] {
            let (leader, began) = (sites.leader(site), Instant::now());
            sites.power_off([leader]);
            sites.wait_for_replication(EAST);
            sites.lab.record(
                &format!("replication after the loss of the leader in the {}", NAMES[site]),
                30,
                began.elapsed(),
            );
            sites.power_on([leader]);
            sites.assert_all_rows();
        }
        sites.power_off(sites.hosts(WEST));
        let with_site = sites.local_pauses();

        sites.power_off(sites.hosts(EAST));
        let lost_at = Instant::now();
        sites.power_on(sites.hosts(EAST));
        sites.wait_for_text(EAST, &["list"], "site east is closed");
        assert!(!sites.lab.ctl(0, &["forget", "--site", "west", "--yes"]).status.success());
        sites.assert_no_writes(EAST, lost_at);
        sites.follow(
            EAST,
            "data-centre-returns",
            "It is closed, and the other site is down",
            "Site east accepts writes",
        );
        sites.follow(EAST, "data-centre-returns", "Proof", "CREATE TABLE");

        sites.succeeds(EAST, &["forget", "demo", "--site", "west", "--yes"]);
        for ((what, with), without) in ["switchover", "failover"].into_iter().zip(with_site).zip(sites.local_pauses()) {
            let name = format!("local {what} while the other site is off; without sites {without:.2?}");
            sites.lab.record_ms(&name, (without + TTL).as_millis().try_into().unwrap(), with);
        }
    });
}

#[test]
fn a_site_that_had_no_power_follows_and_the_new_writer_has_backups() {
    with_sites(3, true, |sites| {
        for stays_cut in [false, true] {
            sites.succeeds(EAST, &["switchover", "--site", "east", "--yes"]);
            sites.settle();
            sites.lose_east_with_rows();
            let lost_at = Instant::now();
            sites.succeeds(WEST, &TAKE_OVER);
            sites.line.cut(stays_cut);
            sites.power_on(sites.hosts(EAST));
            if stays_cut {
                sites.wait_for_text(EAST, &["list"], "site east is closed");
                // That takes a minute, which is longer than every time limit of the rules.
                let leader = sites.leader(EAST);
                sites.lab.wait_for(leader, "neither writes nor streams");
                sites.line.cut(false);
            }
            let began = Instant::now();
            sites.wait_for_replication(WEST);
            sites.lab.record("the old site follows", 60, began.elapsed());
            sites.assert_no_writes(EAST, lost_at);
            sites.assert_kept();
        }
        let full_backups = || sites.succeeds(WEST, &["backup", "list"]).matches("full").count() >= 2;
        sites.until("full backup after each takeover", TTL / 10, full_backups);
        sites.writer.stop();
        let leader = sites.leader(WEST);
        let all = "SELECT count(*), sum(id) FROM written";
        let before = sites.query(leader, all);
        sites.succeeds(WEST, &["restore-point", "whole"]);
        sites.query(leader, "DELETE FROM written");
        sites.succeeds(WEST, &["restore", "demo", "--to-name", "whole", "--confirm=demo"]);
        (0..6).for_each(|host| sites.until("restored rows", TTL / 10, || sites.query(host, all) == before));
    });
}

#[test]
fn a_site_that_was_cut_off_stops_and_keeps_its_commits() {
    with_sites(3, false, |sites| {
        sites.line.cut(true);
        sites.wait_for_text(WEST, &["list"], "site east has been silent");
        sites.type_in(WEST, "two_sites", "Take over", "Site west accepts writes");
        let leader = sites.leader(EAST);
        sites.power_off([leader]);
        sites.wait_for_write(EAST);
        sites.power_on([leader]);
        sites.lab.wait_for(leader, "Ctrl-C");
        sites.line.cut(false);
        let healed = Instant::now();
        sites.wait_for_replication(WEST);
        let last = sites.writer.rows().into_iter().rfind(|row| sites.hosts(EAST).contains(&row.host)).unwrap();
        sites.lab.record("the old writer stops", 2, last.at.saturating_duration_since(healed));
        sites.assert_kept();
    });
}

#[test]
fn neither_a_query_nor_a_slow_archive_keeps_a_site_from_writing() {
    with_sites(1, false, |sites| {
        let (east, west) = (sites.host(EAST), sites.host(WEST));
        let until_true =
            |sites: &Sites<'_>, query: &str| sites.until(query, TTL / 20, || sites.query(west, query).trim() == "t");
        sites.succeeds(WEST, &["edit-config", "-p", "max_standby_streaming_delay=-1", "--yes"]);
        sites.query(east, "CREATE TABLE held ()");
        until_true(sites, "SELECT to_regclass('held') IS NOT NULL");
        let report = sites.lab.ctl_command(west, &["psql", "--", "-c", "TABLE held; SELECT pg_sleep(600)"]);
        sites.lab.keep(report);
        until_true(sites, "SELECT bool_or(wait_event = 'PgSleep') FROM pg_stat_activity");
        sites.query(east, "DROP TABLE held");
        until_true(sites, "SELECT bool_or(NOT granted) FROM pg_locks");
        sites.succeeds(EAST, &["switchover", "--site", "west", "--yes"]);
        sites.settle();

        // A takeover skips a hundred timelines, and PostgreSQL asks twice for each.
        sites.succeeds(
            EAST,
            &["edit-config", "-s", "postgresql.recovery_conf.restore_command=sleep 0.15; false", "--yes"],
        );
        sites.until("slow archive", TTL / 20, || sites.query(east, "SHOW restore_command").contains("sleep"));
        sites.power_off([west]);
        sites.succeeds(EAST, &["failover", "--site", "east", "--yes"]);
        sites.wait_for_write(EAST);
    });
}
