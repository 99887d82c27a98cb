//! Replica creation: the configured methods, their order, their options, and the source member.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store};

const LONG: Duration = Duration::from_secs(60);

/// Records its arguments, writes an incomplete data directory, and fails.
const BROKEN: &str = r#"echo "broken $*" >> calls
for a in "$@"; do case "$a" in --datadir=*) d="${a#--datadir=}";; esac; done
mkdir -p "$d/global"; echo 15 > "$d/PG_VERSION"; touch "$d/half"
exit 3
"#;

/// Records its arguments and the contents of the data directory, then makes a base backup. The first call fails like
/// `BROKEN`.
const COPY: &str = r#"for a in "$@"; do case "$a" in
  --datadir=*) d="${a#--datadir=}";; --connstring=*) c="${a#--connstring=}";; esac; done
echo "copy $* there=$(ls "$d" 2>/dev/null | grep -c .) half=$(ls "$d/half" 2>/dev/null | grep -c .)" >> calls
if [ ! -e copied ]; then
  touch copied; mkdir -p "$d/global"; echo 15 > "$d/PG_VERSION"; touch "$d/half"; exit 4
fi
rm -rf "$d"
BIN/pg_basebackup -D "$d" -X stream -c fast -d "$c" || exit 5
rm -rf backup; cp -r "$d" backup
"#;

/// `pg_basebackup` that records its arguments.
const WRAPPED: &str = r#"#!/bin/sh
echo "basebackup $*" >> calls
exec BIN/pg_basebackup "$@"
"#;

/// Records its arguments and restores the copy that `COPY` has made.
const RESTORE: &str = r#"echo "restore $*" >> calls
for d in "$@"; do case "$d" in --to=*) d="${d#--to=}"; break;; esac; done
mkdir -p -m 700 "$d" && cp -r backup/. "$d" && touch "$d/restored"
"#;

struct ReplicasFixture {
    cluster: Cluster,
}

impl ReplicasFixture {
    fn new() -> Self {
        let settings = json!({
            "ttl": 15, "loop_wait": 1, "retry_timeout": 6,
            // A member that is restored from an old copy must still be allowed to lead.
            "maximum_lag_on_failover": 1_073_741_824,
            "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}}
        });
        let fixture = Self { cluster: Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 3], settings) };
        let scripts = [("broken", BROKEN), ("copy", COPY), ("wrapped", WRAPPED), ("restore", RESTORE)];
        for (name, text) in scripts {
            fixture.cluster.write_script(name, text);
        }
        fixture
    }

    /// The recorded arguments of all calls of one script.
    fn calls(&self, of: &str) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.path("calls")).unwrap_or_default();
        text.lines().filter_map(|line| line.strip_prefix(of)).map(|line| line.trim().to_owned()).collect()
    }

    fn data_dir(&self, i: usize) -> std::path::PathBuf {
        self.cluster.path(&format!("data-n{i}"))
    }

    fn port(&self, i: usize) -> String {
        format!("port={}", self.cluster.members[i].pg_port)
    }

    async fn wait_streaming(&self, i: usize) {
        let what = format!("n{i} streams");
        let streams = async || {
            self.cluster
                .status(i)
                .await
                .is_some_and(|status| status["replication_state"] == "streaming" && status["state"] == "running")
        };
        self.cluster.until(&what, LONG, streams).await;
    }

    /// The first method fails, so the next one is used. Its options reach the program.
    async fn a_failing_method_falls_to_the_next(&mut self) {
        let wrapped = self.cluster.path("wrapped").display().to_string();
        self.cluster.reconfigure(1, |document| {
            document["tags"] = json!({"clonefrom": true});
            let postgresql = document["postgresql"].as_object_mut().unwrap();
            postgresql.insert("create_replica_methods".into(), json!(["broken", "basebackup"]));
            postgresql.insert("broken".into(), json!({"command": "sh broken", "level": 7, "quiet": true}));
            postgresql.insert(
                "basebackup".into(),
                json!([{"max-rate": "200M"}, "no-verify-checksums", {"pgdata": "/elsewhere"}]),
            );
            postgresql.insert("bin_name".into(), json!({"pg_basebackup": wrapped}));
        });
        self.cluster.start(1);
        self.wait_streaming(1).await;
        let broken = self.calls("broken");
        assert_eq!(broken.len(), 1, "{broken:?}");
        let expected = "--level=7 --quiet=True --scope=e2e --role=replica --datadir=";
        assert!(broken[0].starts_with(expected), "{broken:?}");
        assert!(broken[0].contains(&self.port(0)) && !broken[0].contains("rep-pass"), "{broken:?}");
        let basebackup = self.calls("basebackup");
        assert_eq!(basebackup.len(), 1, "{basebackup:?}");
        // The agent adds `--checkpoint=fast`, so that the copy does not wait for the next scheduled checkpoint.
        let options = "--max-rate=200M --no-verify-checksums --checkpoint=fast";
        assert!(basebackup[0].ends_with(options), "{basebackup:?}");
        assert!(!self.data_dir(1).join("half").exists(), "the failed method's files were removed");
        for line in [
            "Error creating replica using method broken: sh broken exited with code=3",
            "pgdata option for basebackup is not allowed",
            "replica has been created using basebackup",
            "bootstrapped from leader 'n0'",
        ] {
            self.cluster.wait_log(1, line, LONG).await;
        }
    }

    /// The only method fails once: its files are removed and it is retried. The source is the member with the tag
    /// `clonefrom`.
    async fn a_failing_last_method_is_retried(&mut self) {
        // The new member reads in the DCS which member is the source.
        let is_listed = async || {
            let (_, text) = self.cluster.get(0, "/cluster").await.unwrap_or_default();
            let view: Value = serde_json::from_str(&text).unwrap_or_default();
            view["members"][1]["state"] == "streaming" && view["members"][1]["tags"]["clonefrom"] == true
        };
        self.cluster.until("the source in the DCS", LONG, is_listed).await;
        self.cluster.reconfigure(2, |document| {
            let postgresql = document["postgresql"].as_object_mut().unwrap();
            postgresql.insert("create_replica_methods".into(), json!(["copy"]));
            postgresql.insert("copy".into(), json!({"command": "sh 'copy'", "keep_data": true}));
        });
        self.cluster.start(2);
        self.cluster.wait_log(2, "failed to bootstrap from replica 'n1'", LONG).await;
        self.wait_streaming(2).await;
        let calls = self.calls("copy");
        assert_eq!(calls.len(), 2, "{calls:?}");
        assert!(calls[1].ends_with("there=0 half=0"), "half of a data directory was left: {calls:?}");
        assert!(calls.iter().all(|call| call.contains(&self.port(1))), "not copied from the member with `clonefrom`");
        assert!(calls[0].starts_with("--keep_data=True --scope=e2e --role=replica"), "{calls:?}");
        self.cluster.wait_log(2, "bootstrapped from replica 'n1'", LONG).await;
    }

    /// With `keep_data` the method finds the old data directory.
    async fn a_method_may_keep_the_data(&mut self) {
        self.cluster.run_ctl(&["reinit", "e2e", "n2", "--force"]);
        self.cluster.until("the third copy", LONG, async || self.calls("copy").len() == 3).await;
        self.wait_streaming(2).await;
        assert!(!self.calls("copy")[2].contains("there=0"), "{:?}", self.calls("copy"));
        self.cluster.wait_log(2, "Leaving data directory uncleaned", LONG).await;
    }

    /// Options as a map. `reinit --from-leader` makes a base backup from the leader, even if other methods and
    /// `clonefrom` tags are configured.
    async fn a_copy_from_the_leader(&mut self) {
        self.cluster.reconfigure(2, |document| {
            let postgresql = document["postgresql"].as_object_mut().unwrap();
            let options = json!({"checkpoint": "'fast'", "max-rate": "150M", "no-verify-checksums": true, "label": ""});
            postgresql.insert("basebackup".into(), options);
            let wrapped = self.cluster.path("wrapped").display().to_string();
            postgresql.insert("bin_name".into(), json!({"pg_basebackup": wrapped}));
        });
        let before = self.calls("basebackup").len();
        let reloads = || self.cluster.count_in_log(2, "Reloading PostgreSQL configuration");
        let reloaded = reloads();
        self.cluster.signal_agent(2, "HUP");
        self.cluster.until("a reload", LONG, async || reloads() > reloaded).await;
        self.cluster.run_ctl(&["reinit", "e2e", "n2", "--force", "--from-leader"]);
        self.cluster.until("a base backup", LONG, async || self.calls("basebackup").len() > before).await;
        self.wait_streaming(2).await;
        let call = self.calls("basebackup").pop().unwrap();
        assert!(call.ends_with("--checkpoint=fast --max-rate=150M --no-verify-checksums"), "{call}");
        assert!(call.contains(&self.port(0)), "{call}");
        assert_eq!(self.calls("copy").len(), 3);
    }

    /// There is no leader, and a method with `no_leader` and `no_params` gets only its own parameters.
    async fn without_a_leader(&mut self) {
        for i in [2, 1, 0] {
            self.cluster.terminate_agent(i, LONG);
        }
        // The last agent does not release the leader key, because no other member could receive every row: the key has
        // to expire.
        let leader = self.cluster.key("leader");
        let is_free = async || self.cluster.keys().iter().all(|(key, _)| *key != leader);
        self.cluster.until("a free leader key", LONG, is_free).await;
        fs::remove_dir_all(self.data_dir(2)).unwrap();
        let to = self.data_dir(2).display().to_string();
        self.cluster.reconfigure(2, |document| {
            let postgresql = document["postgresql"].as_object_mut().unwrap();
            postgresql.insert("create_replica_methods".into(), json!(["basebackup", "restore"]));
            postgresql.insert(
                "restore".into(),
                json!({"command": "sh restore", "no_leader": 1, "no_params": true, "keep_data": true, "to": to}),
            );
        });
        self.cluster.start(2);
        self.cluster.wait_log(2, "bootstrapped (without leader)", LONG).await;
        assert_eq!(self.calls("restore"), [format!("--to={to}")]);
        assert_eq!(self.cluster.wait_leader(LONG, |_| true).await, 2);
        let rows = self.cluster.sql(2, "SELECT count(*) FROM t").await.unwrap();
        self.cluster.assert_rows(rows[0][0].as_deref(), Some("100"));
        assert!(self.data_dir(2).join("restored").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_made_by_the_configured_methods() {
    let mut fixture = ReplicasFixture::new();
    fixture.cluster.start(0);
    fixture.cluster.wait_leader(LONG, |_| true).await;
    fixture.cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 100) AS id").await.unwrap();
    fixture.a_failing_method_falls_to_the_next().await;
    fixture.a_failing_last_method_is_retried().await;
    fixture.a_method_may_keep_the_data().await;
    fixture.a_copy_from_the_leader().await;
    fixture.without_a_leader().await;
    for password in [PASSWORD, "rep-pass", "rewind-pass"] {
        let found = [0, 1, 2].map(|i| fixture.cluster.count_in_log(i, password));
        assert_eq!(found, [0; 3], "lines with a password in each log");
    }
}
