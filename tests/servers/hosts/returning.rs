//! The return of a former leader that has commits of its own, in a cluster with backups.

use std::fs;
use std::path::PathBuf;

use crate::hosts::lab::{self, Lab, text};
use crate::hosts::{assert_nothing_lost, calm, settle};
use crate::support::network::{self, Cut};
use crate::support::pages;
use crate::support::writer::Writer;
use crate::support::writer::clients::psql;

/// The directories beside the data of a host whose names begin like this.
fn beside_data(lab: &Lab, host: usize, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(lab.dir(host)).unwrap().map(Result::unwrap);
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|it| it.path()).collect()
}

/// Lets the leader commit a row that no standby gets, and waits until it follows its successor. Returns its host.
fn lose_row(lab: &mut Lab, writer: &Writer, id: u32, ballast: &str) -> usize {
    let old = settle(lab, writer);
    network::shell(&format!("fallocate -l {ballast} {}/data/ballast", lab.dir(old).display()));
    network::cut(old, Cut::Postgres);
    let insert = format!("SET synchronous_commit = local; INSERT INTO orders VALUES ({id})");
    assert!(psql(old, &lab.password(0)).args(["-c", &insert]).status().unwrap().success());
    lab.wait("other leader", |lab| lab.leader((old + 1) % 3).is_some_and(|leader| leader != old));
    // The new leader has read the repository when the old one comes back.
    lab.wait("backup", |lab| text(&lab.ctl((old + 1) % 3, &["list"])).contains("Backup: full"));
    network::restore(old);
    settle(lab, writer);
    old
}

#[test]
fn large_data_are_not_copied_and_the_lost_rows_can_be_read() {
    lab::run(|lab| {
        let writer = calm::create(lab);
        lab.succeeds(0, &["psql", "--", "-c", "CREATE TABLE orders (id int PRIMARY KEY)"]);
        let old = lose_row(lab, &writer, 7, "600M");
        assert_eq!(beside_data(lab, old, "data.failed"), [""; 0].map(PathBuf::from), "{}", lab.logs());
        let log = fs::read_to_string(lab.dir(old).join("pgherd.log")).unwrap();
        assert!(log.contains("you need not act"), "{log}");
        let target = log.split_once("Lost commits, with ").unwrap().1.split_once('.').unwrap().0;

        let [lost] = &beside_data(lab, old, "data.lost")[..] else { panic!("{log}") };
        let page = pages::section("lost_commits", "Read the rows from a backup");
        let steps = page.blocks()[0]
            .replace("DATA_DIR.lost-TIME", lost.to_str().unwrap())
            .replace("--timeline TIMELINE --to-lsn LSN", target);
        let steps = steps.replace("DATA_DIR", lab.dir(old).join("data").to_str().unwrap());
        let ctl = format!("{}/pgherdctl -c {}/demo.yml", lab.programs.display(), lab.dir(old).display());
        let output = lab.on(old, "/bin/sh").args(["-ec", &steps.replace("pgherdctl", &ctl)]).output().unwrap();
        assert!(output.status.success(), "{}{}", text(&output), lab.logs());
        let rows = |table: &str| lab.succeeds(0, &["psql", "--", "-XAtqc", &format!("TABLE {table}")]);
        assert_eq!([rows("orders"), rows("recovered.orders")], ["", "7\n"]);

        let old = lose_row(lab, &writer, 8, "1M");
        assert_eq!(beside_data(lab, old, "data.failed").len(), 1, "small data are copied{}", lab.logs());
        // The archive now has the end of an abandoned timeline, which must not mislead a restore.
        lab.succeeds(0, &["backup", "drill"]);
        assert_nothing_lost(lab, &writer, 0, "two failovers");
    });
}
