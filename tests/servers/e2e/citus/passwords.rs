//! `rotate` with files that the operator distributes.

use serde_json::json;

use super::clients::Clients;
use super::fixture::{DATABASE, Groups, real_citus};
use crate::support::harness::AgentKind::Pgherd;
use crate::support::harness::PASSWORD;
use crate::support::shadows::MEANINGS;

/// It needs every kind of quoting.
const NEW: &str = r"it's \1 unheard-of";

/// All members read each password from the same file, which has the name of its section.
fn configured() -> Groups {
    let mut groups = Groups::new(&[(0, Pgherd), (1, Pgherd), (1, Pgherd), (2, Pgherd)], &[DATABASE, "shop"]);
    let cluster = &mut groups.cluster;
    for i in 0..4 {
        cluster.reconfigure(i, |document| {
            for (section, login) in document["postgresql"]["authentication"].as_object_mut().unwrap() {
                cluster.write(section, login["password"].as_str().unwrap());
                *login = json!({"username": login["username"], "password_file": cluster.path(section)});
            }
            document["restapi"]["authentication"] = json!({"username": "a", "password_file": cluster.path("restapi")});
            document["postgresql"]["parameters"]["log_statement"] = json!("mod");
        });
    }
    [("restapi", PASSWORD), ("old", PASSWORD), ("new", NEW)].iter().for_each(|(file, text)| cluster.write(file, text));
    let login = json!({"authentication": {"username": "a", "password_file": cluster.path("restapi")}});
    cluster.write("ctl.yml", &format!("{}ctl: {login}\n", std::fs::read_to_string(cluster.path("ctl.yml")).unwrap()));
    groups
}

/// Runs `rotate` as a superuser with this password. `line` ends with the name of a file.
async fn rotate(groups: &mut Groups, password: &str, line: &str, code: i32, words: &str) {
    let (line, file) = line.rsplit_once(' ').unwrap();
    groups.cluster.environment = vec![("PGUSER".into(), "postgres".into()), ("PGPASSWORD".into(), password.into())];
    groups.expect(&format!("rotate {line} {} --yes", groups.cluster.path(file).display()), code, words).await;
}

/// Every group opens new connections to all groups, in both databases.
async fn assert_groups_log_in(groups: &mut Groups, password: &str) {
    groups.cluster.environment = vec![("PGUSER".into(), "postgres".into()), ("PGPASSWORD".into(), password.into())];
    let query = "SELECT 'open: ' || count(*) FROM pg_dist_node, master_run_on_worker(ARRAY[nodename], ARRAY[nodeport], \
                 ARRAY['SELECT 1'], true) WHERE noderole = 'primary' AND success";
    for group in ["0", "1", "2"] {
        for database in &groups.databases {
            let answer = groups.cluster.run_ctl(&["query", "--group", group, "-d", database, "-c", query]);
            assert!(answer.contains("open: 3"), "group {group}, database {database}: {answer}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_function_of_a_user_runs_as_the_superuser() {
    let mut groups = configured();
    groups.start(0..2).await;
    for i in 0..2 {
        if real_citus().is_some() {
            // The guide advises this, for the statements of Citus itself.
            let advice = format!("ALTER ROLE postgres IN DATABASE {DATABASE} SET search_path = pg_catalog");
            groups.sql(i, "postgres", &advice).await.unwrap();
        }
        groups.cluster.shadow(&groups.dsn(i, DATABASE), &MEANINGS);
    }
    groups.expect("group list", 0, "").await;
    groups.cluster.write("superuser", NEW);
    rotate(&mut groups, PASSWORD, "superuser --force --new-password-file new", 0, "All members can log in").await;
    // The pause asks the worker.
    groups.expect("restart e2e n1 --group 1 --yes", 0, "").await;
    groups.cluster.assert_no_shadow_ran();
    groups.wait_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn each_password_changes_in_all_groups() {
    let mut groups = configured();
    groups.start(0..4).await;
    let clients = Clients::start(&groups).await;
    groups.run("UPDATE pg_dist_authinfo SET authinfo = $$sslcert=none password = 'secret' sslkey=none$$").await;
    for kind in ["replication", "rewind", "restapi"] {
        rotate(&mut groups, PASSWORD, &format!("{kind} --generate-into {kind}"), 0, "n3 has the new password").await;
    }
    rotate(&mut groups, PASSWORD, "superuser --within 1 --new-password-file new", 1, "its old one again").await;
    assert_groups_log_in(&mut groups, PASSWORD).await;

    // What an interruption between the commits leaves: only one group has the new password.
    let verifier = postgres_protocol::password::scram_sha_256(NEW.as_bytes());
    groups.sql(3, "postgres", &format!("ALTER ROLE postgres PASSWORD '{verifier}'")).await.unwrap();
    rotate(&mut groups, PASSWORD, "superuser --new-password-file new", 1, "use --force to complete").await;
    for (before, file, after) in [(PASSWORD, "new", NEW), (NEW, "old", PASSWORD)] {
        groups.cluster.write("superuser", after);
        let line = format!("superuser --group all --force --new-password-file {file}");
        rotate(&mut groups, before, &line, 0, "All members can log in as postgres").await;
        assert_groups_log_in(&mut groups, after).await;
    }
    assert_eq!(groups.run("SELECT authinfo FROM pg_dist_authinfo").await, ["password=secret sslcert=none sslkey=none"]);
    let logged = |text| (0..4).map(|i| groups.cluster.count_in_log(i, text)).sum::<usize>();
    assert_eq!((logged("sslcert=none"), logged("unheard-of")), (1, 0), "only the test's own statement is logged");

    groups.wait_whole().await;
    println!("failures: {:?}", clients.take(&groups).await.failures);
    groups.expect("switchover --group 1 --yes", 0, "").await;
    super::assert_undisturbed(&groups, &clients, "a switchover with the new passwords").await;
    groups.settle().await;
    clients.finish(&groups).await;
    groups.cluster.terminate_agent(3, super::fixture::LIMIT);
    rotate(&mut groups, PASSWORD, "superuser --force --new-password-file new", 1, "group 2").await;
    assert_eq!(groups.run("SELECT 'unchanged'").await, ["unchanged"]);
}
