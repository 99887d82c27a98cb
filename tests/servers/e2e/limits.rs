//! Backups, recoveries and upgrades in databases whose owner has limited all sessions.

use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::upgrade::install;
use crate::support::harness::{AgentKind, Cluster, Store, stderr};

const LONG: Duration = Duration::from_secs(90);

const LIMITS: [&str; 6] = [
    "role = app",
    "statement_timeout = 1",
    "lock_timeout = 1",
    "idle_in_transaction_session_timeout = 1",
    "default_transaction_read_only = on",
    "default_transaction_isolation = serializable",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_limit_of_a_database_applies_to_the_agents_work() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], json!({}));
    let Some(()) = install(&cluster, &[14, 15]) else { return };
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    for i in 0..2 {
        cluster.reconfigure(i, |config| config["backup"] = backup.clone());
    }
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    let limits = LIMITS.map(|limit| format!("ALTER DATABASE postgres SET {limit}")).join("; ");
    cluster.sql(0, &format!("CREATE ROLE app; CREATE TABLE t AS SELECT 1; {limits}")).await.unwrap();
    cluster.start(1);
    let mut failures = Vec::new();
    for command in [
        "backup create",
        "restore-point p",
        "backup drill",
        "recover e2e --table t --to-name p",
        "wait e2e --member n1 --for streaming --timeout 60",
        "upgrade e2e --to 15 --without-rehearsal --confirm e2e",
    ] {
        let output = cluster.ctl(&Vec::from_iter(command.split(' ')));
        failures.extend((!output.status.success()).then(|| format!("{command}: {}", stderr(&output))));
    }
    assert!(failures.is_empty(), "{failures:#?}\n{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_transaction_timeout_ends_an_upgrade() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    for statement in ["CREATE DATABASE app", "ALTER DATABASE app SET transaction_timeout = 1"] {
        cluster.sql(0, statement).await.unwrap();
    }
    cluster.run_ctl(&["upgrade", "--to", "18", "--rehearse"]);
    cluster.run_ctl(&["upgrade", "--to", "18", "--confirm", "e2e"]);
}
