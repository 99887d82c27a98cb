//! What only the applications meet, and the server's log shows.

use std::time::Duration;

use pgherd::ctl::conditions::clients::{CLIENTS_FAIL, SOME_CLIENTS_FAIL};
use pgherd::ctl::conditions::{leader, members, rejoining, writes};
use tokio_postgres::NoTls;
use tokio_util::task::AbortOnDropHandle;

use super::{LONG, application, cluster, run, wait_calm, write};
use crate::support::harness::{Cluster, PASSWORD, set_limit, signal};
use crate::views::{assert_quiet, paste, wait_named};

/// A client that connects to a member for each statement.
fn client(cluster: &Cluster, member: usize, role: &str, statement: &'static str) -> AbortOnDropHandle<()> {
    let dsn = format!("{} user={role} password=app dbname=shop", cluster.dsn(member));
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            if let Ok((session, connection)) = tokio_postgres::connect(&dsn, NoTls).await {
                tokio::spawn(connection);
                _ = session.batch_execute(statement).await;
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_that_an_application_keeps_getting_is_in_every_view() {
    let cluster = cluster().await;
    // Autovacuum's commits would be those of another client.
    cluster.run_ctl(&["edit-config", "--yes", "-p", "autovacuum=off"]);
    let harmless = [client(&cluster, 0, "stranger", ""), client(&cluster, 0, "app", "TABLE pg_authid")];
    let astray = client(&cluster, 1, "app", "DELETE FROM t");
    let has_lasted = async || {
        assert_quiet(&cluster);
        cluster.count_in_log(0, "permission denied for table pg_authid") > 50
    };
    cluster.until("many harmless errors", LONG, has_lasted).await;

    drop(harmless);
    run(&cluster, 0, &["ALTER ROLE app NOLOGIN"]).await;
    paste(&cluster, &wait_named(&cluster, CLIENTS_FAIL, "on n1: role")[0]);
    drop(astray);

    let _application = client(&cluster, 0, "app", "INSERT INTO t DEFAULT VALUES");
    for (mistake, evidence) in [
        ("ALTER ROLE app VALID UNTIL '2001-01-01'", "has an expired password"),
        ("ALTER ROLE app CONNECTION LIMIT 0", "too many connections for role"),
        ("ALTER DATABASE shop ALLOW_CONNECTIONS false", "is not currently accepting"),
    ] {
        run(&cluster, 0, &[mistake]).await;
        paste(&cluster, &wait_named(&cluster, CLIENTS_FAIL, evidence)[0]);
        wait_calm(&cluster).await;
    }
    run(&cluster, 0, &["CREATE USER other PASSWORD 'app'"]).await;
    let other = client(&cluster, 0, "other", "DELETE FROM t");
    wait_named(&cluster, SOME_CLIENTS_FAIL, "permission denied for table t");
    drop(other);

    signal(cluster.postmaster(0).unwrap(), "TERM");
    paste(&cluster, &wait_named(&cluster, leader::LEADER_REFUSES_CONNECTIONS, "is shutting down")[0]);
    wait_calm(&cluster).await;

    cluster.run_ctl(&["pause", "--wait"]);
    set_limit(cluster.postmaster(0).unwrap(), "nproc", Some(1));
    let steps = wait_named(&cluster, CLIENTS_FAIL, "could not fork");
    set_limit(cluster.postmaster(0).unwrap(), "nproc", None);
    assert!(steps[0].contains("allow more processes"), "{steps:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wraparound_a_lost_superuser_and_crashes_are_named() {
    let cluster = cluster().await;
    cluster.run_ctl(&["edit-config", "--yes", "-p", "autovacuum=off"]);
    // Two billion transactions would take hours. The lock keeps the automatic vacuum from repairing the table.
    let old = "((txid_current() + 4294967296 - 2146000000) % 4294967296)::text::xid";
    let age_table = format!("UPDATE pg_class SET relfrozenxid = {old} WHERE relname = 'old'");
    let age_database = format!("UPDATE pg_database SET datfrozenxid = {old} WHERE datname = 'postgres'");
    let lock = "BEGIN; LOCK old IN SHARE UPDATE EXCLUSIVE MODE; PREPARE TRANSACTION 'forgotten'";
    run(&cluster, 0, &["CREATE TABLE old ()", lock, &age_table, &age_database]).await;
    paste(&cluster, "pgherdctl psql -d shop -- -c 'VACUUM FREEZE'");
    let steps = wait_named(&cluster, writes::WRAPAROUND_STOP, "postgres");
    assert!(write(&cluster).await.is_err());
    paste(&cluster, &steps[1]);
    run(&cluster, 0, &["ROLLBACK PREPARED 'forgotten'"]).await;
    paste(&cluster, &steps[0]);
    wait_calm(&cluster).await;

    run(&cluster, 0, &[&format!("CREATE USER dba SUPERUSER PASSWORD '{PASSWORD}'")]).await;
    run(&cluster, 0, &["UPDATE pg_authid SET rolsuper = false WHERE rolname = 'postgres'"]).await;
    paste(&cluster, &wait_named(&cluster, rejoining::SUPERUSER_LOST, "postgres")[0].replace("NAME", "dba"));
    wait_calm(&cluster).await;

    for crashes in 1..=2 {
        let receiver = cluster.sql(1, "SELECT pid FROM pg_stat_wal_receiver").await.unwrap()[0][0].clone().unwrap();
        signal(receiver.parse().unwrap(), "KILL");
        let has_recovered = async || {
            cluster.count_in_log(1, "reinitializing") >= crashes
                && cluster.sql(1, "TABLE pg_stat_wal_receiver").await.is_ok_and(|rows| !rows.is_empty())
        };
        cluster.until("the recovery", LONG, has_recovered).await;
    }
    wait_named(&cluster, members::SERVER_CRASHES, "signal 9");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_pile_up_are_named() {
    let cluster = cluster().await;
    for _ in 0..4 {
        let session = application(&cluster).await.unwrap();
        tokio::spawn(async move { session.batch_execute("-- slow\nINSERT INTO t SELECT FROM pg_sleep(600)").await });
    }
    paste(&cluster, &wait_named(&cluster, writes::WRITES_PILE_UP, "database shop")[0]);
    run(&cluster, 0, &["SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE usename = 'app'"]).await;
    wait_calm(&cluster).await;
}
