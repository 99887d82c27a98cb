//! The hosts of groups with shards: the work of an ordinary user, other addresses, and losses.

use super::{assert_refused, ctl, psql, sql, words};
use crate::hosts::lab::{CLUSTER, Lab, join_arguments, run, text};
use crate::hosts::life::{other_address, renumber};
use crate::support::citus::real_citus;
use crate::support::network::{self, address};
use crate::support::pages::section;

/// Statements for which Citus opens connections in the user's name: to workers, between them, and to itself.
const WORK: [&str; 8] = [
    "INSERT INTO codes VALUES (0)",
    r"\copy codes FROM PROGRAM 'seq 3'",
    "VACUUM ANALYZE codes, events",
    "CREATE INDEX CONCURRENTLY ON codes (id)",
    "CREATE INDEX ON events (other)",
    "SET citus.enable_repartition_joins = on; SELECT count(*) FROM events a JOIN events b ON a.other = b.id",
    "INSERT INTO events SELECT other, id FROM events ON CONFLICT DO NOTHING",
    "TRUNCATE codes",
];

/// Logs in as an application on this host does.
fn as_user(lab: &Lab, host: usize, statement: &str) -> String {
    let uri = lab.succeeds(host, &words("dsn --uri --user ann --database app"));
    let output = psql(lab, host, &format!("{}&password=secret", uri.trim()), statement);
    assert!(output.status.success() && output.stderr.is_empty(), "{statement}: {}{}", text(&output), lab.logs());
    text(&output)
}

fn assert_works(lab: &Lab, host: usize) {
    ctl(lab, host, "wait --for healthy --timeout 2min");
    WORK.into_iter().for_each(|statement| drop(as_user(lab, host, statement)));
    assert_eq!(as_user(lab, host, "SELECT count(*) FROM events"), "1000\n");
}

/// Creates the groups 0 to 2 on the hosts with these numbers, and the user's tables.
fn create(lab: &mut Lab, options: &[&str]) {
    lab.postgres = Some(real_citus().expect("PGHERD_TEST_CITUS is set"));
    lab.start(0, &[&["init", CLUSTER, "--citus", "app", "--address", &address(0)], options].concat());
    sql(lab, "0", "CREATE USER ann PASSWORD 'secret'; GRANT ALL ON SCHEMA public TO ann");
    for host in [1, 2] {
        lab.join(host, 0, &["--group", &host.to_string()]);
        assert!(!lab.output(host).contains("Warning"), "{}", lab.output(host));
    }
    as_user(lab, 1, "CREATE TABLE codes (id int PRIMARY KEY); CREATE TABLE events (id int PRIMARY KEY, other int)");
    as_user(
        lab,
        1,
        "SELECT create_reference_table('codes'), create_distributed_table('events', 'id', shard_count => 4)",
    );
    as_user(lab, 1, "INSERT INTO events SELECT i, 1001 - i FROM generate_series(1, 1000) i");
    assert_works(lab, 1);
}

#[test]
#[ignore = "release: needs Citus"]
fn hosts_move_leave_and_are_drained() {
    run(|lab| {
        create(lab, &[]);
        let findings = text(&lab.ctl(1, &["doctor"]));
        println!("{findings}");
        assert!(!findings.contains("trust"), "{findings}");
        lab.stop(1);
        renumber(1);
        lab.start(1, &["join", "unused", "--address", &other_address(1)]);
        assert_works(lab, 1);

        lab.join(3, 1, &["--group", "0"]);
        lab.join(4, 1, &["--group", "2"]);
        ctl(lab, 1, "wait --for healthy --timeout 2min");
        assert_refused(lab, 0, "reset --yes", 1, "pgherdctl leave host1");
        ctl(lab, 1, "leave host1 --yes");
        lab.wait_end(0);
        assert_works(lab, 1);

        ctl(lab, 1, "group drain --group 2 --yes");
        [2, 4].into_iter().for_each(|host| lab.wait_end(host));
        assert_works(lab, 1);
        ctl(lab, 1, "remove demo --group 2 --yes");
        assert_refused(lab, 2, &lab.invitation(1, &[]).join(" "), 1, "pgherd reset");
        assert!(lab.set_up(2, &["reset", "--yes"]).status.success());
        lab.join(2, 1, &["--group", "2"]);
        ctl(lab, 1, "group rebalance --yes");
        assert_works(lab, 2);

        // The work above needs the way through the loopback address.
        lab.succeeds(1, &["psql", "-d", "app", "--", "-c", "DELETE FROM pg_dist_poolinfo"]);
        for statement in &WORK[1..3] {
            let said =
                text(&psql(lab, 1, &format!("host={} dbname=app user=ann password=secret", address(3)), statement));
            assert!(said.contains("no password supplied"), "{statement}: {said}");
        }
    });
}

#[test]
#[ignore = "release: needs Citus"]
fn a_lost_group_returns_from_its_backups() {
    run(|lab| {
        let backups = lab.programs.with_file_name("backups");
        network::shell(&format!("install -d -o postgres {}", backups.display()));
        create(lab, &["--backup", backups.to_str().unwrap()]);
        ctl(lab, 0, "backup create --group all");
        assert!((0..3).all(|group| backups.join(format!("backup/demo-{group}/latest")).exists()));
        // The second one archives a commit after the first.
        ["restore-point a", "restore-point b"].into_iter().for_each(|line| drop(ctl(lab, 0, line)));

        // etcd loses its majority, too. Only the host of group 2 returns.
        [1, 2].into_iter().for_each(|host| lab.power_off(host));
        lab.wait("loss of the majority", |lab| text(&lab.ctl(0, &["list"])).contains("etcd has no majority"));
        let recovered = lab.ctl(0, &words("dcs recover --lost host2,host3"));
        println!("{}", text(&recovered));
        assert!(!recovered.status.success() && text(&recovered).contains("no member runs in group 1"), "{recovered:?}");
        lab.begin(2, &["join", "unused"]);
        lab.wait_for(2, "Group 2 is registered");

        let join = lab.invitation(2, &["--group", "1"]).join(" ");
        assert_refused(lab, 3, &join, 1, "pgherdctl remove demo --group 1");
        let follow = |lab: &Lab, heading| {
            let lines = section("runbooks/group-lost", heading).blocks().concat();
            Vec::from_iter(lines.lines().map(|line| ctl(lab, 2, line.trim_start_matches("pgherdctl ")))).pop().unwrap()
        };
        follow(lab, "All its members are gone");
        assert_refused(lab, 3, &join, 1, "add --restore");
        let line = join_arguments(&follow(lab, "Restore it with join")).join(" ");
        lab.start(3, &words(&format!("{line} --restore")));
        follow(lab, "Proof");
        assert_works(lab, 3);
        ctl(lab, 0, "backup create --group 1");

        let warning = lab.output(3);
        let time =
            warning.split_once("restore demo --to '").and_then(|(_, rest)| rest.split_once('\'')).expect(&warning).0;
        lab.succeeds(3, &["restore", CLUSTER, "--to", time, "--yes"]);
        assert_works(lab, 3);
    });
}

#[test]
#[ignore = "release: needs Citus"]
fn all_groups_return_on_new_hosts() {
    run(|lab| {
        let backups = lab.programs.with_file_name("backups").display().to_string();
        network::shell(&format!("install -d -o postgres {backups}"));
        create(lab, &["--backup", &backups]);
        ctl(lab, 0, "backup create --group all");
        let said = ctl(lab, 0, "restore-point last");
        let point = said.split_whitespace().find(|word| word.starts_with("pgherd-")).unwrap();
        // Only one group archives this.
        as_user(lab, 1, "DELETE FROM events");
        ctl(lab, 0, "backup create --group 1");
        (0..3).for_each(|host| lab.power_off(host));

        let init = format!("init demo --address {} --backup {backups} --restore", address(3));
        assert_refused(lab, 3, &init, 2, "add --citus");
        lab.start(3, &words(&format!("{init} --citus app")));
        for (host, group) in [(4, "1"), (5, "2")] {
            lab.join(host, 3, &["--group", group, "--restore"]);
            assert!(lab.output(host).contains("is registered"), "{}", lab.output(host));
        }
        ctl(lab, 4, &format!("restore demo --to-name {point} --yes"));
        assert_works(lab, 5);
    });
}

#[test]
#[ignore = "release: needs Citus"]
fn groups_share_an_external_dcs_and_only_logins_of_the_coordinator_invite() {
    run(|lab| {
        let (url, mut etcd) = (format!("http://{}:2379", address(6)), lab.on(6, "/usr/bin/env"));
        etcd.args(["etcd", "--listen-client-urls", &url, "--advertise-client-urls", &url, "--data-dir"])
            .arg(lab.dir(6));
        lab.keep(etcd);
        let dcs = url.replace("http", "etcd3");
        create(lab, &["--dcs", &dcs]);
        assert_refused(lab, 3, &format!("init demo --dcs {dcs}"), 1, "has a cluster demo already");
        assert_refused(lab, 1, "reset --yes", 1, "runs on host1, host3, too");
        for (host, expected) in [(0, "pgherd join"), (1, "group 0 has the invitations")] {
            let said =
                |line| text(&lab.on(host, "pgherdctl").current_dir(lab.dir(host)).args(words(line)).output().unwrap());
            let said = said("-c demo.yml login create ann --role administer") + &said("-c ann.yml invite --group 3");
            assert!(said.contains(expected), "{said}");
        }
        lab.start(3, &["init", CLUSTER, "--address", &address(3)]);
        assert_refused(lab, 4, &format!("{} --group 1", lab.invitation(3, &[]).join(" ")), 2, "is no Citus cluster");
    });
}
