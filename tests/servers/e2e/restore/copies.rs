//! Copies of a subscriber leave its publisher and its archive alone.

use serde_json::{Value, json};

use super::{LONG, ctl};
use crate::support::harness::{AgentKind, Cluster, Store, as_user, pg_bin, stderr, stdout};

/// What a publisher logs when a second subscriber wants a slot.
const SLOT_IN_USE: &str = "is active for PID";

const SUBSCRIPTION: &str = "SELECT subenabled || ' ' || coalesce(subslotname, 'none') FROM pg_subscription";

async fn value(cluster: &Cluster, i: usize, query: &str) -> Option<String> {
    cluster.sql(i, query).await.ok()?.first()?[0].clone()
}

async fn wait_rows(cluster: &Cluster, count: &str) {
    let has_rows = async || value(cluster, 0, "SELECT count(*) FROM t").await.as_deref() == Some(count);
    cluster.until(&format!("{count} rows on the subscriber"), LONG, has_rows).await;
}

/// A publisher with one row in `t`, and a cluster whose first member is configured by `change` and subscribes to it.
async fn subscribed(change: impl FnOnce(&Cluster) -> Option<()>) -> Option<(Cluster, Cluster)> {
    let parameters = json!({"wal_level": "logical"});
    let settings = json!({
        "ttl": 30, "loop_wait": 1, "retry_timeout": 10, "postgresql": {"parameters": parameters},
        "ignore_slots": [{"type": "logical"}],
    });
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings.clone());
    change(&cluster)?;
    cluster.start(0);
    let publisher = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings).await;
    publisher.sql(0, "CREATE TABLE t AS SELECT 1 AS id; CREATE PUBLICATION p FOR TABLE t").await.unwrap();
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.sql(0, "CREATE TABLE t (id int)").await.unwrap();
    cluster.sql(0, &format!("CREATE SUBSCRIPTION s CONNECTION '{}' PUBLICATION p", publisher.dsn(0))).await.unwrap();
    let is_copied =
        async || value(&cluster, 0, "SELECT srsubstate FROM pg_subscription_rel").await.as_deref() == Some("r");
    cluster.until("the initial copy", LONG, is_copied).await;
    Some((publisher, cluster))
}

#[tokio::test(flavor = "multi_thread")]
async fn clones_and_restored_copies_leave_publisher_and_archive_alone() {
    let with_backups = |cluster: &Cluster| {
        cluster.make_dir("repository");
        let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
        (0..2).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
        Some(())
    };
    let (publisher, mut cluster) = subscribed(with_backups).await.unwrap();
    let has_backup = async || {
        let listed: Value =
            serde_json::from_str(&stdout(&cluster.ctl(&["backup", "list", "-f", "json"]))).unwrap_or_default();
        listed["backups"][0]["type"] == "full" && listed["running"].is_null()
    };
    cluster.until("the first backup", LONG, has_backup).await;
    ctl(&cluster, &["restore-point", "one-row"]);
    ctl(&cluster, &["backup", "drill"]);
    assert_eq!(publisher.count_in_log(0, SLOT_IN_USE), 0, "{}", publisher.dump());

    // A copy of a server that has its settings in `postgresql.auto.conf`.
    cluster.make_dir("archive");
    let (copy, archive) = (cluster.path("copy"), cluster.path("archive"));
    let connection = format!("host=127.0.0.1 port={} user=replicator password=rep-pass", cluster.members[0].pg_port);
    let mut basebackup = as_user(&pg_bin().join("pg_basebackup"));
    let taken = basebackup.args(["-c", "fast", "-d", &connection, "-D"]).arg(&copy).output().unwrap();
    assert!(taken.status.success(), "{}", stderr(&taken));
    let auto = format!(
        "archive_mode = on\narchive_command = 'cp %p {}/%f'\nmax_logical_replication_workers = 4\n",
        archive.display()
    );
    std::fs::write(copy.join("postgresql.auto.conf"), auto).unwrap();

    // While the original is down, its slot is free.
    cluster.terminate_agent(0, LONG);
    publisher.sql(0, "INSERT INTO t VALUES (2)").await.unwrap();
    let command = format!("cp -a {}/. {}", copy.display(), cluster.path("data-n2").display());
    for (i, method, section) in [
        (1, "backup", json!({"stanza": "e2e", "to_name": "one-row"})),
        (2, "copy", json!({"command": command, "no_params": true})),
    ] {
        cluster.reconfigure(i, |config| {
            config["scope"] = format!("clone{i}").into();
            config["bootstrap"]["method"] = method.into();
            config["bootstrap"][method] = section;
        });
        cluster.start(i);
        cluster.wait_log(i, "initialized a new cluster", LONG).await;
        assert_eq!(value(&cluster, i, SUBSCRIPTION).await.as_deref(), Some("false none"), "{method}");
        let rows = value(&cluster, i, "SELECT count(*) FROM t").await;
        cluster.assert_safe(rows.as_deref() == Some("1"), "the clone has taken no row of the original");
        assert!(cluster.log(i).contains("SET (slot_name = 's'); ALTER SUBSCRIPTION \"s\" ENABLE"), "{method}");
        cluster.sql(i, "DROP SUBSCRIPTION s").await.unwrap();
        let command = value(&cluster, i, "SHOW archive_command").await.unwrap();
        assert!(!command.contains(archive.to_str().unwrap()) && !command.contains("--stanza=e2e"), "{command}");
        cluster.terminate_agent(i, LONG);
    }
    assert_eq!(std::fs::read_dir(&archive).unwrap().count(), 0);
    cluster.start(0);
    wait_rows(&cluster, "2").await;

    // The cluster itself goes back in time. It keeps its slot, and continues only when it is told to.
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    // `/primary` can answer before the agent's loop has seen the promotion.
    let is_planned = async || cluster.ctl(&["restore", "e2e", "--to-name", "one-row", "--dry-run"]).status.success();
    cluster.until("a plan for the restore", LONG, is_planned).await;
    ctl(&cluster, &["restore", "e2e", "--to-name", "one-row", "--confirm", "e2e"]);
    assert_eq!(value(&cluster, 0, SUBSCRIPTION).await.as_deref(), Some("false s"));
    publisher.sql(0, "INSERT INTO t VALUES (3)").await.unwrap();
    cluster.sql(0, "ALTER SUBSCRIPTION \"s\" ENABLE").await.unwrap();
    let continues = async || value(&cluster, 0, "SELECT max(id) FROM t").await.as_deref() == Some("3");
    cluster.until("the row after the restore", LONG, continues).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_of_a_rehearsal_does_not_connect_to_the_publisher() {
    let Some((publisher, cluster)) = subscribed(|cluster| crate::e2e::upgrade::install(cluster, &[15, 18])).await
    else {
        return;
    };
    // The subscription is an obstacle, but only after both versions have run on the copy.
    let output = cluster.ctl(&["upgrade", "--to", "18", "--rehearse"]);
    let said = crate::support::harness::stdout(&output) + &crate::support::harness::stderr(&output);
    assert!(said.contains("the copy was tested") && said.contains("DROP SUBSCRIPTION"), "{said}");
    assert_eq!(publisher.count_in_log(0, SLOT_IN_USE), 0, "{}", publisher.dump());
}
