//! Backups of PostgreSQL 18 in an encrypted repository in an object store: S3 by SeaweedFS, with TLS.

use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::{backups, count};
use crate::e2e::repositories::{ObjectStore, SECRET_KEY};
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::prerequisites::{cache, found_or_skip};

const LONG: Duration = Duration::from_secs(90);

/// The secret key for the object store, and the passphrase of the repository.
const SECRETS: [&str; 2] = [SECRET_KEY, "passphrase-of-the-repository"];

/// The command lines of the processes that work with the first member's repository. A zero byte ends each word.
pub fn engine_calls(cluster: &Cluster) -> Vec<String> {
    let config = cluster.path("data-n0.pgbackrest").display().to_string();
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = processes.map(|process| std::fs::read(process.path().join("cmdline")).unwrap_or_default());
    lines.map(|line| String::from_utf8_lossy(&line).into_owned()).filter(|line| line.contains(&config)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_store_keeps_encrypted_backups_of_postgresql_18() {
    let engine = Some(cache().join("pgbackrest")).filter(|path| path.exists());
    let engine = found_or_skip(engine, "pgBackRest for PostgreSQL 18", "pgbackrest; or run .ci/setup test");
    let (Some(postgresql), Some(engine)) = (programs(18), engine) else { return };
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    let Some(store) = ObjectStore::start(&cluster).await else { return };
    let [_, passphrase] = SECRETS;
    for (file, text) in [("key-n0", passphrase), ("key-n1", "another passphrase")] {
        cluster.write(file, text);
    }
    for i in 0..2 {
        let key = cluster.path(&format!("key-{}", cluster.members[i].name));
        cluster.reconfigure(i, |config| {
            config["postgresql"]["bin_dir"] = json!(postgresql);
            config["postgresql"]["create_replica_methods"] = json!(["backup"]);
            config["backup"] = json!({
                "engine": "pgbackrest", "program": engine, "encryption_key_file": key,
                "repository": store.for_pgbackrest(&cluster),
                "options": {"repo1-bundle": "y"},
            });
        });
    }

    // The agent makes the first backup. Other users of the host can read the command lines.
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    let mut calls = Vec::new();
    let has_backup = async || {
        calls.extend(engine_calls(&cluster));
        backups(&cluster, 0).await.len() == 1
    };
    cluster.until("the first backup", LONG, has_backup).await;
    let is_secret = |call: &String| SECRETS.iter().any(|secret| call.contains(secret));
    assert!(!calls.is_empty() && !calls.iter().any(is_secret), "{calls:?}");
    cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id").await.unwrap();

    // The other member has a wrong key at first. Then its replica is created from the backup.
    cluster.start(1);
    cluster.wait_log(1, "the repository cannot be decrypted; set backup.encryption_key_file", LONG).await;
    cluster.write("key-n1", passphrase);
    cluster.wait_log(1, "replica has been created using backup", LONG).await;
    cluster.wait_healthy(LONG).await;
    cluster.until("the rows on the replica", LONG, async || count(&cluster, 1).await == "1000").await;

    // The cluster is restored to a point between two changes.
    cluster.sql(0, "INSERT INTO t VALUES (1001)").await.unwrap();
    cluster.run_ctl(&["restore-point", "between"]);
    cluster.sql(0, "INSERT INTO t VALUES (1002)").await.unwrap();
    cluster.run_ctl(&["restore", "e2e", "--to-name", "between", "--confirm", "e2e"]);
    let is_restored = async || count(&cluster, 0).await == "1001" && count(&cluster, 1).await == "1001";
    cluster.until("the earlier rows on both members", LONG, is_restored).await;
    cluster.wait_healthy(LONG).await;
}
