//! `rotate authority` for the hosts of all groups.

use std::fs;

use serde_json::Value;

use super::{ctl, psql, sql, words};
use crate::hosts::lab::{CLUSTER, Lab, run, text};
use crate::hosts::logins::as_login;
use crate::hosts::rotation::{PHASES, kill_agent};
use crate::support::citus::real_citus;
use crate::support::network::{self, address};

/// A host without a member. Its directory has a copy of a member's files from before the rotation.
const OUTSIDE: usize = 5;

/// The groups 0 to 2 on the hosts with these numbers, and a standby of group 1.
fn create(lab: &mut Lab) {
    lab.postgres = Some(real_citus().expect("PGHERD_TEST_CITUS is set"));
    lab.start(0, &["init", CLUSTER, "--citus", "app", "--citus", "shop", "--address", &address(0)]);
    for (host, group) in [(1, "1"), (2, "2"), (3, "1")] {
        lab.join(host, 0, &["--group", group]);
    }
    ctl(lab, 0, "wait --for healthy --timeout 2min");
    sql(lab, "0", "CREATE USER ann PASSWORD 'secret'; CREATE TABLE events (id int); GRANT ALL ON events TO ann");
    sql(lab, "0", "SELECT create_distributed_table('events', 'id', shard_count => 4)");
    let file = lab.dir(0).with_file_name("worker.yml");
    ctl(lab, 0, &format!("login create worker --group 1 --role administer --output {}", file.display()));
}

/// Copies the present secrets. Returns the logins that they give at the workers: by certificate, and by password.
fn copy_secrets(lab: &Lab) -> Vec<String> {
    let (from, to) = (lab.dir(2).display().to_string(), lab.dir(OUTSIDE).display().to_string());
    network::shell(&format!("rm -rf {to}; cp -a {from}/tls {to}"));
    let proofs = [
        format!("user=ann sslcert={to}/node.pem sslkey={to}/node.key"),
        format!("user=postgres password={}", lab.password(2).trim()),
    ];
    let at = |host| proofs.clone().map(|proof| format!("host={} dbname=app {proof}", address(host)));
    let logins = [1, 2, 3].map(at).concat();
    assert_eq!(accepted(lab, &logins), logins);
    logins
}

fn accepted(lab: &Lab, logins: &[String]) -> Vec<String> {
    logins.iter().filter(|login| psql(lab, OUTSIDE, login, "SELECT 1").status.success()).cloned().collect()
}

/// A write of an ordinary user to all workers, over new connections. Returns the error.
fn write(lab: &Lab) -> Option<String> {
    let login = format!("host={} dbname=app user=ann password=secret", address(0));
    let output = psql(lab, OUTSIDE, &login, "INSERT INTO events SELECT generate_series(1, 20)");
    (!output.status.success()).then(|| text(&output))
}

fn assert_rotated(lab: &Lab, old: &[String]) {
    let open = accepted(lab, old);
    lab.assert_safe(open.is_empty(), &format!("the old files open {open:?}"));
    let query = "SELECT count(*) FROM run_command_on_all_nodes('SELECT 1') WHERE success";
    for (group, database) in ["0", "1", "2"].into_iter().flat_map(|group| [(group, "app"), (group, "shop")]) {
        let reached = lab.succeeds(0, &["psql", "--group", group, "-d", database, "--", "-XAtqc", query]);
        assert_eq!(reached.trim(), "3", "from group {group}, in database {database}{}", lab.logs());
    }
    ctl(lab, 0, "wait --for healthy --timeout 2min");
    assert_eq!(write(lab), None);
}

fn rotate_under_load(lab: &mut Lab) {
    let old = copy_secrets(lab);
    let mut session = lab.on(OUTSIDE, "/usr/bin/psql").args(["-Xwc", "SELECT pg_sleep(600)", &old[0]]).spawn().unwrap();
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    lab.wait("session with a certificate", |lab| sql(lab, "1", sleeping) == "1");
    let (said, errors) = std::thread::scope(|scope| {
        let command = scope.spawn(|| ctl(lab, 2, "rotate authority --group all --yes --wait"));
        let writes = std::iter::repeat_with(|| write(lab)).take_while(|_| !command.is_finished());
        let errors = Vec::from_iter(writes.flatten());
        (command.join().unwrap(), errors)
    });
    // A connection may read the certificate and the key just between their replacements.
    assert!(errors.len() <= 1 && errors.iter().all(|error| error.contains("private key")), "{errors:?}");
    assert!(said.contains("login create worker demo --group 1 "), "{said}");
    assert_eq!(as_login(lab, "worker", "op list").status.code(), Some(4));
    lab.wait("end of the session", |_| session.try_wait().unwrap().is_some());
    assert_rotated(lab, &old);
}

/// The agents of the coordinator and of a worker die while the passwords change.
fn rotate_with_deaths(lab: &mut Lab) {
    let old = copy_secrets(lab);
    let changes = |lab: &Lab| fs::read_to_string(lab.dir(0).join("pgherd.log")).unwrap().matches(PHASES[4]).count();
    let (before, order) = (changes(lab), lab.succeeds(1, &words("rotate authority --yes --no-wait -f json")));
    lab.catch(PHASES[4], |lab| changes(lab) > before);
    [2, 0].into_iter().for_each(|host| kill_agent(lab, host));
    let order: Value = serde_json::from_str(&order).unwrap();
    ctl(lab, 1, &format!("op attach {} --group 0", order["operation"].as_str().unwrap()));
    assert_rotated(lab, &old);
}

#[test]
#[ignore = "release: needs Citus"]
fn all_groups_get_the_new_authority() {
    run(|lab| {
        create(lab);
        for line in ["rotate authority --yes", "rotate replication --generate unused --yes"] {
            let refused = as_login(lab, "worker", line);
            assert!(!refused.status.success() && text(&refused).contains("all groups share"), "{line}: {refused:?}");
        }
        rotate_under_load(lab);
        rotate_with_deaths(lab);

        // The new secrets serve a new group and another leader.
        lab.join(4, 2, &["--group", "3"]);
        ctl(lab, 0, "switchover --group 1 --yes");
        ctl(lab, 0, "wait --for healthy --timeout 2min");
        assert_eq!(write(lab), None);
        lab.stop(1);
        let said = text(&lab.ctl(2, &words("rotate authority --within 1 --yes")));
        println!("{said}");
        assert!(said.contains("no certificate and no password") && said.contains("forget demo host2"), "{said}");
    });
}
