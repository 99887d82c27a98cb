//! `pgherd up` on hosts that a script starts and ends, as a platform does. `make test-fleet` runs all of it.

mod balancer;
pub(super) mod platform;
mod stores;

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use pgherd::ctl::Exit;
use serde_json::Value;

use super::assert_nothing_lost;
use super::lab::{self, CLUSTER, Lab, text};
use crate::support::network::{self, Cut, address};
use crate::support::writer::clients::psql;
use balancer::Balancer;
use platform::{OFFICE, Platform, WAITING};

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
            wrong.edit(own.to_str().unwrap(), &repository);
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

#[test]
fn a_damaged_record_is_reported_and_the_advice_mends_it() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 1, "never");
        platform.launch(&[0]);
        platform.wait_whole(&[0]);
        platform.until("whole fleet", |it| it.command(&["status", "--check"]).status.success());
        platform.sql(0, "CREATE TABLE early AS SELECT 7 AS number");
        fs::remove_file(platform.dir.join("backups/pgherd/demo/fleet")).unwrap();
        let is_reported = |lab: &Lab| text(&lab.ctl(0, &["check", "-f", "json"])).contains("FLEET_CANNOT_HEAL");
        platform.until("condition", |it| is_reported(it.lab));
        assert_eq!(["/readiness", "/liveness", "/primary"].map(|path| health(0, path)), ["503", "200", "200"]);
        assert!(text(&platform.command(&["create"])).contains("has lost the file"));
        let said = Vec::from_iter(text(&platform.command(&["status"])).split_whitespace()).join(" ");
        let advice = |start: &str| said.split('`').find(|part| part.starts_with(start)).expect(&said);
        network::shell(advice("mv "));
        assert!(text(&platform.command(&["create"])).contains("has backups of a cluster demo"), "a second cluster");
        platform.lab.succeeds(0, &Vec::from_iter(advice("pgherdctl fleet create").split(' ').skip(1)));
        platform.until("end of the condition", |it| !is_reported(it.lab) && health(0, "/readiness") == "200");
        platform.launch(&[1]);
        platform.wait_whole(&[0, 1]);
        assert_eq!(platform.sql(1, "TABLE early"), "7");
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
    assert_eq!(platform.command(&["status", "--check"]).status.code(), Some(1), "their last reports are new");
    platform.launch(new);
    order(platform);
    platform.wait_whole(new);
    let events = platform.lab.succeeds(new[0], &["events", "--format", "tsv"]);
    assert!(events.contains("has the commits of the backups up to 2"), "{events}");
    let found =
        psql(new[0], &password).args(["-c", "SELECT number, current_setting('work_mem') FROM late"]).output().unwrap();
    assert_eq!(text(&found), "7|7MB\n", "rows, settings and passwords{}", platform.lab.logs());
    assert_eq!(fs::read(platform.lab.dir(new[0]).join("tls/ca.pem")).unwrap(), ca);
}

/// Runs `rotate authority`, after which only the members have the key, and lets the operator fetch that.
fn rotate(platform: &mut Platform<'_>, hosts: &[usize]) {
    let key = |file: std::path::PathBuf| fs::read_to_string(file.with_file_name("fleet.key")).unwrap();
    let said = platform.lab.succeeds(hosts[0], &["rotate", "authority", "--yes"]);
    let (old, new) = (key(platform.dir.join("fleet.yml")), key(platform.file_of(hosts[0])));
    assert!(old != new && hosts.iter().all(|host| key(platform.file_of(*host)) == new), "{said}");
    assert!(text(&platform.command(&["status"])).contains("this key does not open"));
    let advice = said.split_once("on a member: pgherdctl ").and_then(|(_, rest)| rest.lines().next()).unwrap();
    assert!(platform.lab.succeeds(hosts[0], &Vec::from_iter(advice.split(' '))).contains(new.trim()));
    fs::write(platform.dir.join("fleet.key"), new).unwrap();
}

#[test]
fn a_rotation_shuts_a_former_machine_out_of_the_record() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "never");
        let writer = platform.start_writing(&[0, 1, 2, 3]);
        platform.cut_power(&[3]);
        platform.wait_whole(&[0, 1, 2]);
        platform.until("state without it", |it| it.command(&["status", "--check"]).status.success());
        // Without the repository, the key stays, and the command says so.
        let backups = platform.dir.join("backups/pgherd").display().to_string();
        network::shell(&format!("mv {backups} {backups}.away"));
        for (code, said) in [(Exit::Partly, "certificates and passwords are new"), (Exit::Failed, "earlier rotation")] {
            let output = platform.lab.ctl(0, &["rotate", "authority", "--yes", "--within", "3"]);
            assert!(output.status.code() == Some(code.code().into()) && text(&output).contains(said), "{output:?}");
        }
        network::shell(&format!("mv {backups}.away {backups}"));
        rotate(&mut platform, &[0, 1, 2]);
        let began = Instant::now();
        platform.boot(&[3]);
        platform.lab.wait_for(3, "this key does not open");
        platform.until("end of all waiting times", |_| began.elapsed().as_secs() > WAITING);
        platform.lab.assert_safe(!platform.lab.output(3).contains("starts its member"), "a start with the old key");
        platform.hand_out(3);
        platform.wait_whole(&[0, 1, 2, 3]);
        assert!(platform.lab.output(3).contains("The earlier data are kept in"));
        assert_nothing_lost(platform.lab, &writer, 0, "the rotations");
    });
}

#[test]
fn a_machine_with_the_old_key_gets_no_invitation_during_a_rotation() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "never");
        platform.start_writing(&[0, 1, 2]).stop();
        let authority = |lab: &lab::Lab| fs::read(lab.dir(0).join("tls/ca.pem")).unwrap();
        let old = authority(platform.lab);
        let mut rotation = platform.lab.ctl_command(0, &["rotate", "authority", "--yes"]).spawn().unwrap();
        platform.lab.catch("new authority", |lab| authority(lab) != old);
        platform.launch(&[3]);
        assert!(rotation.wait().unwrap().success(), "{}", platform.lab.logs());
        platform.lab.wait_for(3, "this key does not open");
        // A member says this only to a host whose invitation it accepts, and admits that host after the rotation.
        let is_invited = platform.lab.output(3).contains("a rotation of the authority is not complete");
        let has_secrets = platform.lab.dir(3).join("tls/ca.pem").exists();
        platform.lab.assert_safe(!is_invited && !has_secrets, "the old key leads to the new secrets");
    });
}

#[test]
fn in_maintenance_mode_the_advice_recovers_the_primary_that_is_left() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "never");
        let writer = platform.start_writing(&[0, 1, 2]);
        platform.lab.succeeds(0, &["pause", "--wait"]);
        // The leader's host writes the state in its next round.
        let since = Instant::now();
        platform.until("some beats", |_| since.elapsed() > Duration::from_secs(3));
        platform.cut_power(&[1, 2]);
        platform.launch(&[3, 4]);
        platform.until("advice", |it| text(&it.command(&["recover", "--yes"])).contains("pgherdctl dcs recover demo"));
        let asked = text(&platform.lab.ctl(0, &["dcs", "recover", CLUSTER, "--yes"]));
        let lost = asked.split_once("--lost ").and_then(|(_, rest)| rest.split_whitespace().next()).expect(&asked);
        platform.lab.succeeds(0, &["dcs", "recover", CLUSTER, "--lost", lost]);
        platform.lab.succeeds(0, &["resume", CLUSTER]);
        platform.wait_whole(&[0, 3, 4]);
        platform.wait_for_write(&writer);
        assert_nothing_lost(platform.lab, &writer, 0, "the recovery in maintenance mode");
    });
}

#[test]
fn a_lost_host_can_be_forgotten_by_the_name_of_its_slot() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 2, "never");
        platform.start_writing(&[0, 1]).stop();
        let name = platform.lab.output(1).split(' ').next().unwrap().to_owned();
        platform.cut_power(&[1]);
        platform.until("end of its key", |it| !it.lab.succeeds(0, &["list", "--format", "name"]).contains(&name));
        platform.lab.succeeds(0, &["forget", &name.replace('-', "_"), "--yes"]);
        platform
            .until("end of its host", |it| !fs::read_to_string(it.lab.dir(0).join("servers")).unwrap().contains(&name));
    });
}

#[test]
fn a_lost_cluster_returns_from_its_backups_on_request() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 1, "never");
        platform.launch(&[0]);
        platform.wait_whole(&[0]);
        platform.until("state", |it| it.dir.join("backups/pgherd/demo/state/1").exists());
        assert!(text(&platform.command(&["recover", "--yes"])).contains("nothing to recover"));
        platform.until("whole fleet", |it| it.command(&["status", "--check"]).status.success());
        rotate(&mut platform, &[0]);
        lose_all(&mut platform, &[0], &[1], |platform| {
            platform.lab.wait_for(1, "a new generation needs `pgherdctl fleet recover`");
            let said = platform.succeeds(&["recover", "--yes"]);
            assert!(said.contains("in generation 2") && said.contains("commits of the backups up to 2"), "{said}");
        });
        let balancer = Balancer::start(&mut platform, 1);
        balancer.leads_to(&mut platform, &[1], 5000, 1);
        platform.boot(&[0]);
        platform.wait_whole(&[0, 1]);
        balancer.leads_to(&mut platform, &[0, 1], 5001, 0);
        balancer.leads_to(&mut platform, &[0, 1], 5000, 1);
        let said = platform.lab.output(0);
        platform.lab.assert_safe(!said.contains("leads cluster"), "the lost host has led again");
        assert!(said.contains("The earlier data are kept in"), "{said}");
    });
}

#[test]
fn a_fleet_gets_its_declared_database() {
    lab::run(|lab| {
        let mut platform = Platform::describe(lab, "fleet", "size: 2");
        let declared = "roles: {app: {password: fleet.app}}, databases: {app: {owner: app, extensions: [pg_trgm]}}";
        platform.edit("backup:", &format!("postgresql: {{declared: {{{declared}}}}}\nbackup:"));
        let refused = platform.command(&["create"]);
        assert!(!refused.status.success() && text(&refused).contains("`password_file`"), "{}", text(&refused));
        platform.edit("password:", "password_file:");
        fs::write(platform.dir.join("fleet.app"), "of-the-fleet\n").unwrap();
        platform.succeeds(&["create"]);
        let mut generate = platform.lab.on(0, "pgherdctl");
        generate.args(["generate", "cloud-init"]).arg(platform.dir.join("fleet.yml"));
        let user_data = text(&generate.output().unwrap());
        assert!(user_data.contains("/etc/pgherd/fleet.app") && user_data.contains("of-the-fleet"), "{user_data}");
        platform.launch(&[0, 1]);
        platform.wait_whole(&[0, 1]);
        let query = ["query", CLUSTER, "-U", "app", "-d", "app", "-c", "SELECT public.similarity('a', 'b') INTO t"];
        platform.until("first table", |it| {
            it.lab.ctl_command(0, &query).env("PGPASSWORD", "of-the-fleet").output().unwrap().status.success()
        });
        assert!(!platform.lab.succeeds(0, &["show-config", CLUSTER]).contains("memory"), "under --dir");
    });
}

#[test]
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
                platform.lab.catch(line, |lab| founder(lab).is_some());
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
        platform.until("a member that is not ready", |_| health(0, "/readiness") == "503");
        platform.launch(&[3]);
        platform.until("new name", |it| it.lab.output(3).contains("follows the leader"));
        platform.launch(&[4, 5]);
        hosts.extend([4, 5]);
        platform.wait_whole(&hosts);
        platform.until("ready members", |_| hosts.iter().all(|host| health(*host, "/readiness") == "200"));
        let mut leader = None;
        platform.until("leader", |it| {
            leader = it.lab.leader(4);
            leader.is_some()
        });
        let leader = leader.unwrap();
        let leaving = [leader, if leader == 5 { 4 } else { 5 }];
        let began = Instant::now();
        leaving.iter().for_each(|host| platform.lab.terminate(*host));
        leaving.iter().for_each(|host| platform.lab.wait_end(*host));
        hosts.retain(|host| !leaving.contains(host));
        platform.wait_whole(&hosts);
        platform.lab.record("from five machines to three", 30, began.elapsed());
        platform.lab.record("pause while two shut down", 3, writer.longest_pause_since(began));
        platform.until("2 slots", |it| it.sql(hosts[0], "SELECT count(*) FROM pg_replication_slots") == "2");
        platform.until("3 etcd servers", |it| it.lab.etcd_servers(hosts[0]) == 3);
        // It was only a reboot.
        platform.boot(&leaving);
        hosts.extend(leaving);
        platform.wait_whole(&hosts);
        assert!(leaving.iter().all(|host| !platform.lab.output(*host).contains("earlier data")));
        assert_nothing_lost(platform.lab, &writer, hosts[0], "all changes");
    });
}

#[test]
fn two_of_four_machines_shut_down_and_leave_a_majority() {
    lab::run(|lab| {
        let (mut platform, all) = (Platform::create(lab, 3, "never"), [0, 1, 2, 3]);
        let writer = platform.start_writing(&all);
        let has_server = |host: &usize| platform.lab.dir(*host).join("etcd/data").exists();
        let leaving = [0, (1..4).find(has_server).unwrap()];
        leaving.iter().for_each(|host| platform.lab.terminate(*host));
        leaving.iter().for_each(|host| platform.lab.wait_end(*host));
        platform.wait_for_write(&writer);
        platform.launch(&[4]);
        let hosts = Vec::from_iter((0..5).filter(|host| !leaving.contains(host)));
        platform.wait_whole(&hosts);
        assert_eq!(platform.status()["generation"], 1);
        assert_nothing_lost(platform.lab, &writer, hosts[0], "the shutdowns");
    });
}

#[test]
fn all_machines_shut_down_and_the_archive_has_every_commit() {
    lab::run(|lab| {
        let (mut platform, all) = (Platform::create(lab, 3, "never"), [0, 1, 2]);
        let writer = platform.start_writing(&all);
        platform.until("whole fleet", |it| it.command(&["status", "--check"]).status.success());
        all.iter().for_each(|host| platform.lab.terminate(*host));
        all.iter().for_each(|host| platform.lab.wait_end(*host));
        platform.launch(&[3]);
        platform.lab.wait_for(3, "a new generation needs `pgherdctl fleet recover`");
        platform.succeeds(&["recover", "--yes"]);
        platform.wait_for_write(&writer);
        assert_nothing_lost(platform.lab, &writer, 3, "the shutdown of all");
    });
}

#[test]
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
        let events = platform.lab.succeeds(3, &["events", "--format", "tsv"]);
        assert!(events.lines().any(|line| line.contains("the commits of host3") && line.contains("UTC")), "{events}");
        // They have a majority of the earlier etcd.
        let returned = Instant::now();
        platform.boot(&[0, 1]);
        platform.wait_whole(&[2, 3, 4, 0, 1]);
        platform
            .lab
            .assert_safe(writer.rows_since(returned).iter().all(|row| row.host == 2), "a lost host has written");
        writer.stop();
        let timeline: u32 = platform
            .sql(2, "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int")
            .parse()
            .unwrap();
        lose_all(&mut platform, &[0, 1, 2, 3, 4], &[5, 0, 1], |platform| {
            let began = Instant::now();
            // A second primary has left a later timeline, which does not come from the fleet's.
            let archive = fs::read_dir(platform.dir.join("backups/archive/demo")).unwrap().flatten();
            let archive = archive.map(|entry| entry.path()).find(|path| path.is_dir()).unwrap();
            fs::write(archive.join(format!("{:08X}.history", timeline + 1)), "1\t0/FF000000\tno target\n").unwrap();
            platform.until("new leader", |it| it.status()["generation"] == 3 && it.status()["leader"].is_string());
            platform.lab.record("writes after the loss of all", WAITING + 60, began.elapsed());
        });
    });
}

#[test]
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
        assert!(platform.succeeds(&["status"]).contains("host1 has never reported"));
        let refused = platform.command(&["recover", "--yes"]);
        assert!(refused.status.code() == Some(1) && platform.status()["generation"] == 1, "{}", text(&refused));
        assert!(!platform.lab.output(1).contains("misses most hosts"), "host1 has answered all the time");
        platform.lab.stop(0);
        platform.hand_out(0);
        platform.boot(&[0]);
        platform.wait_whole(&[0, 1]);
        assert_eq!((platform.sql(1, "TABLE early"), &platform.status()["generation"]), ("7".to_owned(), &1.into()));

        // The operator replaces a lost key as the book says. The fleet refuses a host that was off during these steps.
        platform.launch(&[2]);
        platform.wait_whole(&[0, 1, 2]);
        platform.cut_power(&[2]);
        let leader = platform.lab.leader(0).unwrap();
        platform.until("end of its key", |it| !it.lab.succeeds(0, &["list", "--format", "json"]).contains(&address(2)));
        network::shell(&format!("cd {}; mkdir old; mv fleet.key backups/pgherd old", platform.dir.display()));
        platform.lab.succeeds(leader, &["fleet", "create", file.to_str().unwrap()]);
        let began = Instant::now();
        (0..2).for_each(|host| platform.hand_out(host));
        platform.boot(&[2]);
        platform.lab.wait_for(2, "this key does not open");
        platform.until("end of all waiting times", |_| began.elapsed().as_secs() > 2 * WAITING);
        platform.lab.assert_safe(!platform.lab.output(2).contains("starts its member"), "a start with the old key");
        platform.hand_out(2);
        platform.lab.wait_for(2, "has a member that is not the fleet's");
        platform.until("adopted members", |it| it.status()["ready"] == 2);
        assert!(!platform.lab.output(2).contains("starts its member"));
    });
}

#[test]
fn without_the_record_a_host_starts_only_beside_a_leader_of_its_generation() {
    lab::run(|lab| {
        let mut platform = Platform::create(lab, 3, "never");
        let writer = platform.start_writing(&[0, 1, 2]);
        let (here, away) = (platform.dir.join("backups"), platform.dir.join("away"));
        platform.cut_power(&[1]);
        fs::rename(&here, &away).unwrap();
        platform.boot(&[1]);
        platform.until("return of a replica", |_| health(1, "/replica") == "200");
        fs::rename(&away, &here).unwrap();
        platform.wait_whole(&[0, 1, 2]);

        platform.cut_power(&[0, 1]);
        platform.succeeds(&["recover", "--yes"]);
        fs::rename(&here, &away).unwrap();
        platform.boot(&[0, 1]);
        for host in [0, 1] {
            platform.lab.wait_for(host, "keeps its member off");
        }
        platform.wait_for_write(&writer);
        assert_eq!([0, 1].map(|host| health(host, "/health")), ["503", "503"]);
        fs::rename(&away, &here).unwrap();
        platform.wait_whole(&[2, 0, 1]);
    });
}
