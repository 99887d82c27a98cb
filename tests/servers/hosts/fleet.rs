//! `pgherd up` on hosts that a script starts and ends, as a platform does. `make test-fleet` runs all of it.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::lab::{self, CLUSTER, Lab, text};
use super::writer::{Writer, psql};
use super::{assert_nothing_lost, query};
use crate::support::network::{self, Cut, address};

/// The waiting times of these fleets, in seconds.
const WAITING: u64 = 10;

/// The host from which the operator looks at the record.
const OFFICE: usize = 6;

/// A fleet, and the platform that runs its machines.
struct Platform<'a> {
    lab: &'a mut Lab,
    dir: PathBuf,
}

impl<'a> Platform<'a> {
    /// Writes the file. `settings`: of the section `fleet`.
    fn describe(lab: &'a mut Lab, name: &str, settings: &str) -> Self {
        let dir = lab.programs.with_file_name(name);
        network::shell(&format!("install -d -o postgres {0} {0}/backups", dir.display()));
        let backup = format!("backup: {{engine: pgbackrest, repository: {}/backups}}", dir.display());
        fs::write(dir.join("fleet.yml"), format!("scope: {CLUSTER}\nfleet: {{{settings}}}\n{backup}\n")).unwrap();
        Self { lab, dir }
    }

    fn create(lab: &'a mut Lab, size: usize, recover_after: &str) -> Self {
        let settings = format!("size: {size}, forget_after: {WAITING}s, recover_after: {recover_after}");
        let platform = Self::describe(lab, "fleet", &settings);
        platform.succeeds(&["create"]);
        platform
    }

    fn command(&self, args: &[&str]) -> Output {
        self.lab.on(OFFICE, "pgherdctl").arg("fleet").args(args).arg(self.dir.join("fleet.yml")).output().unwrap()
    }

    fn succeeds(&self, args: &[&str]) -> String {
        let output = self.command(args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output), self.lab.logs());
        text(&output)
    }

    fn status(&self) -> Value {
        serde_json::from_slice(&self.command(&["status", "--format", "json"]).stdout).unwrap()
    }

    fn boot(&mut self, hosts: &[usize]) {
        let file = self.dir.join("fleet.yml");
        for host in hosts {
            network::restore(*host);
            self.lab.begin(*host, &["up", file.to_str().unwrap(), "--address", &address(*host)]);
        }
    }

    /// Boots machines with new disks.
    fn launch(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| drop(fs::remove_dir_all(self.lab.dir(*host))));
        self.boot(hosts);
    }

    fn cut_power(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| network::cut(*host, Cut::Cable));
        hosts.iter().for_each(|host| self.lab.power_off(*host));
    }

    fn until(&mut self, what: &str, mut is_done: impl FnMut(&mut Platform<'_>) -> bool) {
        let dir = self.dir.clone();
        self.lab.wait(what, |lab| {
            std::thread::sleep(Duration::from_millis(300));
            is_done(&mut Platform { lab, dir: dir.clone() })
        });
    }

    /// Waits until exactly these hosts are in the record and in the cluster, and all is well.
    fn wait_whole(&mut self, hosts: &[usize]) {
        let mut wanted = Vec::from_iter(hosts.iter().map(|host| format!("{}:8008", address(*host))));
        wanted.sort();
        self.until(&format!("fleet of {hosts:?}"), |platform| {
            let status = platform.status();
            let mut found = Vec::from_iter(status["hosts"].as_array().unwrap().iter().map(|host| host["api"].as_str()));
            found.sort_unstable();
            found.into_iter().eq(wanted.iter().map(|api| Some(&**api))) && status["ready"] == hosts.len()
        });
        self.until("healthy cluster", |it| it.lab.ctl(hosts[0], &["list", "--check"]).status.success());
    }

    /// The first host leads, and a client writes to whichever host does.
    fn start_writing(&mut self, hosts: &[usize]) -> Writer {
        self.launch(&[0]);
        self.lab.wait_for(0, "leads cluster");
        let writer = Writer::start(OFFICE, &self.lab.password(0));
        self.launch(&hosts[1..]);
        self.wait_whole(hosts);
        writer
    }

    fn wait_for_write(&mut self, writer: &Writer) {
        let now = Instant::now();
        self.lab.wait("write", |_| writer.rows_since(now).iter().any(|row| row.sent > now));
    }

    fn sql(&self, host: usize, sql: &str) -> String {
        let output = query(self.lab, host, sql);
        assert!(output.status.success(), "{sql}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap().lines().last().unwrap_or_default().to_owned()
    }
}

/// The status code of a health check.
fn health(host: usize, path: &str) -> String {
    let url = format!("https://{}:8008{path}", address(host));
    text(
        &Command::new("curl")
            .args(["-sk", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", &url])
            .output()
            .unwrap(),
    )
}

#[test]
fn a_wrong_key_an_empty_mount_and_an_unreachable_repository_create_nothing() {
    lab::run(|lab| {
        let real = Platform::create(lab, 1, "never");
        let (dir, again) = (real.dir.clone(), real.command(&["create"]));
        assert!(
            again.status.code() == Some(1) && text(&again).contains("has the record of a fleet already"),
            "{again:?}"
        );
        let key = fs::read_to_string(dir.join("fleet.key")).unwrap();
        let store = format!(
            "{{type: s3, path: /a, bucket: b, endpoint: {}, uri_style: path, region: r, key: k, key_secret: s}}",
            address(OFFICE)
        );
        let here = dir.join("backups").display().to_string();
        for (host, (key, repository, said)) in [
            ("1".repeat(64), here.as_str(), "this key does not open"),
            ("short".to_owned(), here.as_str(), "64 hexadecimal digits"),
            (key.clone(), "OWN", "there is no record"),
            (key.clone(), "OWN/missing", "create or mount the directory"),
            (key.clone(), store.as_str(), "s3://b/a cannot be used"),
        ]
        .into_iter()
        .enumerate()
        {
            let mut wrong = Platform::describe(lab, &format!("wrong{host}"), "size: 1");
            let own = wrong.dir.join("backups");
            let repository = repository.replace("OWN", own.to_str().unwrap());
            let text = fs::read_to_string(wrong.dir.join("fleet.yml")).unwrap();
            fs::write(wrong.dir.join("fleet.yml"), text.replace(own.to_str().unwrap(), &repository)).unwrap();
            fs::write(wrong.dir.join("fleet.key"), key).unwrap();
            wrong.launch(&[host]);
            wrong.lab.wait_for(host, said);
            wrong.until("answer", |_| health(host, "/liveness") == "200");
            assert_eq!(health(host, "/primary"), "503");
            assert!(!wrong.command(&["status"]).status.success());
            wrong.lab.stop(host);
            assert_eq!(fs::read_dir(own).unwrap().count(), 0, "{said}");
            assert_eq!(fs::read_dir(wrong.lab.dir(host)).unwrap().count(), 1, "{said}: only its note");
        }
        let status = Platform { lab, dir }.status();
        assert_eq!((&status["generation"], &status["hosts"]), (&0.into(), &Value::Array(Vec::new())));
    });
}

/// All hosts are lost, and `order` lets new ones go on.
fn lose_all(platform: &mut Platform<'_>, lost: &[usize], new: &[usize], order: impl FnOnce(&mut Platform<'_>)) {
    let (password, ca) =
        (platform.lab.password(lost[0]), fs::read(platform.lab.dir(lost[0]).join("tls/ca.pem")).unwrap());
    platform.lab.succeeds(lost[0], &["edit-config", "-y", "-p", "work_mem=7MB"]);
    platform.sql(lost[0], "CREATE TABLE late AS SELECT 7 AS number");
    let segment = platform.sql(lost[0], "SELECT pg_walfile_name(pg_switch_wal())");
    let is_archived = format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver");
    platform.until("archived WAL", |it| it.sql(lost[0], &is_archived).starts_with(['t', 'T']));
    // The leader's host writes the state in its next round.
    let since = Instant::now();
    platform.until("some beats", |_| since.elapsed() > Duration::from_secs(3));
    platform.cut_power(lost);
    platform.launch(new);
    order(platform);
    platform.wait_whole(new);
    let found =
        psql(new[0], &password).args(["-c", "SELECT number, current_setting('work_mem') FROM late"]).output().unwrap();
    assert_eq!(text(&found), "7|7MB\n", "rows, settings and passwords{}", platform.lab.logs());
    assert_eq!(fs::read(platform.lab.dir(new[0]).join("tls/ca.pem")).unwrap(), ca);
}

#[test]
fn a_lost_cluster_returns_from_its_backups_on_request() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 1, "never");
        platform.launch(&[0]);
        platform.wait_whole(&[0]);
        platform.until("state", |it| it.dir.join("backups/pgherd/demo/state/1").exists());
        assert!(text(&platform.command(&["recover", "--yes"])).contains("nothing to recover"));
        lose_all(&mut platform, &[0], &[1], |platform| {
            platform.lab.wait_for(1, "a new generation needs `pgherdctl fleet recover`");
            assert_eq!(platform.command(&["status", "--check"]).status.code(), Some(1));
            assert!(platform.succeeds(&["recover", "--yes"]).contains("in generation 2"));
        });
        platform.boot(&[0]);
        platform.wait_whole(&[0, 1]);
        let said = platform.lab.output(0);
        platform.lab.assert_safe(!said.contains("leads cluster"), "the lost host has led again");
        assert!(said.contains("The earlier data are kept in"), "{said}");
    });
}

#[test]
#[ignore = "`make test-fleet` runs it"]
fn machines_that_start_at_once_make_one_cluster() {
    lab::run(|lab| {
        let all = [0, 1, 2, 3, 4];
        for round in 0..std::env::var("PGHERD_ROUNDS").map_or(20, |text| text.parse().unwrap()) {
            let mut platform = Platform::describe(lab, &format!("fleet{round}"), "size: 5, forget_after: 10s");
            platform.succeeds(&["create"]);
            let began = Instant::now();
            platform.launch(&all);
            // In three of four rounds the founder is lost: after its claim, with its files, or when it leads.
            if let Some(line) = ["begins generation", "starts its member", "leads cluster"].get((round + 3) % 4) {
                let founder = |lab: &Lab| all.into_iter().find(|host| lab.output(*host).contains(line));
                platform.lab.wait(line, |lab| founder(lab).is_some());
                let founder = founder(platform.lab).unwrap();
                platform.cut_power(&[founder]);
                platform.launch(&[founder]);
            }
            platform.wait_whole(&all);
            platform.lab.record(&format!("round {round}"), if round % 4 == 0 { 60 } else { 90 }, began.elapsed());
            let id =
                |host: usize| fs::read(platform.lab.dir(host).join("data/global/pg_control")).unwrap()[..8].to_vec();
            platform.lab.assert_safe(all.into_iter().all(|host| id(host) == id(0)), "several clusters");
            platform.cut_power(&all);
        }
    });
}

#[test]
#[ignore = "`make test-fleet` runs it"]
fn machines_are_replaced_and_removed_without_a_lost_row() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "never");
        let (writer, mut hosts) = (platform.start_writing(&[0, 1, 2]), vec![0, 1, 2]);
        // First with a new address, then with that of the machine before.
        for (old, new) in [(0, 3), (1, 0), (2, 1)] {
            let began = Instant::now();
            platform.launch(&[new]);
            hosts.push(new);
            platform.wait_whole(&hosts);
            platform.lab.stop(old);
            hosts.retain(|host| *host != old);
            platform.wait_whole(&hosts);
            platform.lab.record(&format!("pause while host {old} is replaced"), 3, writer.longest_pause_since(began));
        }
        platform.cut_power(&[3]);
        platform.launch(&[3]);
        platform.until("new name", |it| it.lab.output(3).contains("follows the leader"));
        platform.launch(&[4, 5]);
        hosts.extend([4, 5]);
        platform.wait_whole(&hosts);
        let leader = platform.lab.leader(4).unwrap();
        let leaving = [leader, if leader == 5 { 4 } else { 5 }];
        let began = Instant::now();
        leaving.iter().for_each(|host| platform.lab.terminate(*host));
        leaving.iter().for_each(|host| platform.lab.wait_end(*host));
        hosts.retain(|host| !leaving.contains(host));
        platform.wait_whole(&hosts);
        platform.lab.record("from five machines to three", 30, began.elapsed());
        assert_eq!(platform.sql(hosts[0], "SELECT count(*) FROM pg_replication_slots"), "2");
        assert_eq!(platform.lab.etcd_servers(hosts[0]), 3);
        // It was only a reboot.
        platform.boot(&leaving);
        hosts.extend(leaving);
        platform.wait_whole(&hosts);
        assert!(leaving.iter().all(|host| !platform.lab.output(*host).contains("earlier data")));
        assert_nothing_lost(platform.lab, &writer, hosts[0], "all changes");
    });
}

#[test]
#[ignore = "`make test-fleet` runs it"]
fn partitions_cause_no_forgetting_and_no_generation() {
    lab::run(|lab| {
        let (mut platform, all) = (Platform::create(lab, 3, "10s"), [0, 1, 2, 3]);
        let writer = platform.start_writing(&all);
        for apart in [&all[3..], &all[..]] {
            let began = Instant::now();
            apart.iter().for_each(|host| network::cut(*host, Cut::Peers));
            platform.until("end of all waiting times", |_| began.elapsed().as_secs() > 3 * WAITING);
            apart.iter().for_each(|host| network::restore(*host));
            platform.wait_whole(&all);
        }
        let said = String::from_iter(all.map(|host| platform.lab.output(host)));
        assert!(!said.contains("forg") && platform.status()["generation"] == 1, "{said}");
        assert_nothing_lost(platform.lab, &writer, 0, "the partitions");
    });
}

#[test]
#[ignore = "`make test-fleet` runs it"]
fn writes_return_after_the_loss_of_most_or_all_machines() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "10s");
        let mut writer = platform.start_writing(&[0, 1, 2]);
        platform.wait_for_write(&writer);
        let began = Instant::now();
        platform.cut_power(&[0, 1]);
        platform.launch(&[3, 4]);
        platform.wait_for_write(&writer);
        platform.lab.record("writes after the loss of two", WAITING + 60, began.elapsed());
        platform.wait_whole(&[2, 3, 4]);
        // They have a majority of the earlier etcd.
        let returned = Instant::now();
        platform.boot(&[0, 1]);
        platform.wait_whole(&[2, 3, 4, 0, 1]);
        platform
            .lab
            .assert_safe(writer.rows_since(returned).iter().all(|row| row.host == 2), "a lost host has written");
        writer.stop();
        lose_all(&mut platform, &[0, 1, 2, 3, 4], &[5, 0, 1], |platform| {
            let began = Instant::now();
            platform.until("new leader", |it| it.status()["generation"] == 3 && it.status()["leader"].is_string());
            platform.lab.record("writes after the loss of all", WAITING + 60, began.elapsed());
        });
    });
}

#[test]
#[ignore = "`make test-fleet` runs it"]
fn a_running_cluster_becomes_a_fleet() {
    lab::run(|lab| {
        let mut platform = Platform::describe(lab, "fleet", "size: 2, forget_after: 10s");
        let (backups, file) = (platform.dir.join("backups"), platform.dir.join("fleet.yml"));
        platform.lab.start(0, &["init", CLUSTER, "--address", &address(0), "--backup", backups.to_str().unwrap()]);
        platform.sql(0, "CREATE TABLE early AS SELECT 7 AS number");
        platform.until("backup", |it| {
            it.lab.ctl(0, &["fleet", "create", "--dry-run", file.to_str().unwrap()]).status.success()
        });
        assert!(text(&platform.command(&["create"])).contains("has backups of a cluster demo"));
        platform.lab.succeeds(0, &["fleet", "create", file.to_str().unwrap()]);
        platform.launch(&[1]);
        platform.lab.wait_for(1, "waits for host1");
        platform.lab.stop(0);
        platform.boot(&[0]);
        platform.wait_whole(&[0, 1]);
        assert_eq!((platform.sql(1, "TABLE early"), &platform.status()["generation"]), ("7".to_owned(), &1.into()));

        // The operator replaces the key as the book says. The fleet refuses a host that was off during these steps.
        platform.launch(&[2]);
        platform.wait_whole(&[0, 1, 2]);
        platform.cut_power(&[2]);
        let leader = platform.lab.leader(0).unwrap();
        platform.until("end of its key", |it| !it.lab.succeeds(0, &["list", "--format", "json"]).contains(&address(2)));
        network::shell(&format!(
            "cd {}; mkdir old; mv fleet.key backups/pgherd old; cp fleet.yml old",
            platform.dir.display()
        ));
        platform.lab.succeeds(leader, &["fleet", "create", file.to_str().unwrap()]);
        let began = Instant::now();
        Platform { lab: platform.lab, dir: platform.dir.join("old") }.boot(&[2]);
        platform.lab.wait_for(2, "this key does not open");
        platform.until("end of all waiting times", |_| began.elapsed().as_secs() > 2 * WAITING);
        platform.lab.assert_safe(!platform.lab.output(2).contains("starts its member"), "a start with the old key");
        platform.lab.stop(2);
        platform.boot(&[2]);
        platform.lab.wait_for(2, "has a member that is not the fleet's");
        platform.until("adopted members", |it| it.status()["ready"] == 2);
        assert!(!platform.lab.output(2).contains("starts its member"));
    });
}
