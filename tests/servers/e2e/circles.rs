//! Full circles of backups with the real programs: a backup, damage that is found and undone, the test of the backup,
//! and a restore of the cluster. `tests/support/backup_circles.rs` lists the engines and repositories.

use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::backup::{SCRIPT, backups, count};
use crate::e2e::repositories::{ObjectStore, Place, SECRET_KEY, SftpServer};
use crate::support::backup_circles::{Engine, Repository, backup_circles};
use crate::support::harness::{AgentKind, Cluster, Store, stderr};
use crate::support::prerequisites::{cache, found_or_skip, program};

const LONG: Duration = Duration::from_secs(90);

/// This text is in the rows of the table, and so in a backup that is not compressed.
const MARK: &str = "a row of the backup";

macro_rules! tests {
    ($($name:ident: $engine:ident, $repository:ident;)*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            full_circle(Engine::$engine, Repository::$repository).await;
        })*
    };
}
backup_circles!(tests);

async fn full_circle(engine: Engine, repository: Repository) {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    let Some(place) = place(&cluster, repository).await else { return };
    let Some(section) = section(&cluster, engine, &place) else { return };
    cluster.reconfigure(0, |config| config["backup"] = section);
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    // Frozen rows are not written again, so the replay of WAL does not mend them.
    cluster.sql(0, &format!("CREATE TABLE t AS SELECT i, '{MARK}' FROM generate_series(1, 1000) i")).await.unwrap();
    cluster.sql(0, "VACUUM (FREEZE) t").await.unwrap();
    let created = cluster.run_ctl(&["backup", "create", "--type", "full"]);
    assert_eq!(created.contains("size unknown"), engine != Engine::PgBackRest, "{created}");

    let backup = backups(&cluster, 0).await.last().unwrap()["name"].as_str().unwrap().to_owned();
    let (file, content) = place.damage(&backup, MARK);
    let checked = cluster.ctl(&["backup", engine.check()]);
    assert_eq!(checked.status.code(), Some(1), "{}", stderr(&checked));
    let alarm = async || {
        let metrics = cluster.get(0, "/metrics").await.unwrap_or_default().1;
        metrics.contains("\npgherd_backup_alarm{scope=\"e2e\",name=\"n0\"} 1\n")
    };
    cluster.until("the alarm", LONG, alarm).await;

    if engine.check() == "drill" {
        let refused = cluster.ctl(&["restore", "e2e", "--to-end", "--dry-run"]);
        assert!(stderr(&refused).contains("or its last test failed"), "{}", stderr(&refused));
    }

    place.write(&file, &content);
    if engine.check() != "drill" {
        cluster.run_ctl(&["backup", engine.check()]);
    }
    cluster.run_ctl(&["backup", "drill"]);
    cluster.run_ctl(&["restore-point", "complete"]);
    cluster.sql(0, "DELETE FROM t").await.unwrap();
    cluster.run_ctl(&["restore", "e2e", "--to-name", "complete", "--confirm", "e2e"]);
    cluster.until("the deleted rows", LONG, async || count(&cluster, 0).await == "1000").await;
}

/// `None`: the program for this repository is missing.
async fn place(cluster: &Cluster, repository: Repository) -> Option<Place> {
    cluster.make_dir("repository");
    match repository {
        Repository::Directory => Some(Place::Directory(cluster.path("repository"))),
        Repository::S3 => ObjectStore::start(cluster).await.map(Place::S3),
        Repository::Sftp => SftpServer::start(cluster).map(Place::Sftp),
    }
}

/// The section `backup`. `None`: the engine is missing.
fn section(cluster: &Cluster, engine: Engine, place: &Place) -> Option<Value> {
    match engine {
        Engine::PgBackRest => {
            // The version of Debian 12 does not know SFTP.
            let program = Some(cache().join("pgbackrest")).filter(|path| path.exists());
            let program = found_or_skip(program, "pgBackRest with SFTP", "pgbackrest; or run .ci/setup test")?;
            // With one request for each file, a server in another place takes long.
            let bundle = if matches!(place, Place::Directory(_)) { "n" } else { "y" };
            Some(json!({
                "engine": "pgbackrest", "program": program, "repository": place.for_pgbackrest(cluster),
                "options": {"repo1-bundle": bundle},
            }))
        }
        Engine::BarmanCloud => {
            program("barman-cloud-backup", "barman-cli-cloud")?;
            let Place::S3(store) = place else { panic!("barman-cloud needs an object store") };
            let guide = include_str!("../../../docs/backup_details.md");
            let commands = guide.split("```yaml\n").find(|example| example.contains("barman-cloud-backup")).unwrap();
            let commands = commands.split("```").next().unwrap();
            let to_store = format!("--endpoint-url http://127.0.0.1:{} s3://backups", store.plain);
            let mut section = pgherd::config::yaml::read(&commands.replace("s3://backups", &to_store)).unwrap();
            section["engine"] = json!("command");
            section["environment"] = json!({"AWS_ACCESS_KEY_ID": "pgherd", "AWS_SECRET_ACCESS_KEY": SECRET_KEY});
            Some(section)
        }
        Engine::Script => {
            let script = cluster.write_script("backup.sh", SCRIPT);
            let command = |args: &str| format!("sh {} {args}", script.display());
            Some(json!({
                "engine": "command",
                "commands": {
                    "create": command("create"), "list": command("list"), "verify": command("verify"),
                    "restore": command("restore {backup} {directory}"),
                    "archive_push": command("push {path} {name}"), "archive_get": command("get {name} {path}"),
                },
                "environment": {
                    "COPIES": cluster.path("repository"), "PGHOST": "127.0.0.1", "PGUSER": "replicator",
                    "PGPASSWORD": "rep-pass",
                },
            }))
        }
    }
}
