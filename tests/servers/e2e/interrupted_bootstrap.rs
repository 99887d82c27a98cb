//! The agent is killed or terminated during a bootstrap or a clone: incomplete data are never used, and the next start
//! begins again as configured. Then the use of `bootstrap.dcs`, and a member that connects to its server only through
//! the Unix socket.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store};

const LONG: Duration = Duration::from_secs(60);

/// Fails at the first call. Then creates a data directory on which PostgreSQL would start, and marks it as incomplete
/// (`half`) until the file `go` exists.
const FILL: &str = r#"echo "fill $$" >> calls
if [ ! -e tried ]; then touch tried; exit 3; fi
for a in "$@"; do case "$a" in --datadir=*) d="${a#--datadir=}";; esac; done
BIN/initdb -U postgres -A trust -N -D "$d" > initdb.log 2>&1 || exit 1
touch "$d/half"
while [ ! -e go ]; do sleep 0.1; done
rm "$d/half"
"#;

/// Records its call and hangs until the file `go-post` exists.
const POST: &str = r#"echo "post $$" >> calls
while [ ! -e go-post ]; do sleep 0.1; done
"#;

/// Creates data of another cluster and hangs until the file `go-copy` exists. Then it makes a base backup.
const COPY: &str = r#"echo "copy $$" >> calls
for a in "$@"; do case "$a" in
  --datadir=*) d="${a#--datadir=}";; --connstring=*) c="${a#--connstring=}";; esac; done
if [ ! -e go-copy ]; then
  BIN/initdb -U postgres -A trust -N -D "$d" > initdb.log 2>&1 || exit 1
  touch "$d/half"
  while [ ! -e go-copy ]; do sleep 0.1; done
fi
exec BIN/pg_basebackup -D "$d" -X stream -c fast -d "$c"
"#;

struct InterruptionFixture {
    cluster: Cluster,
}

impl InterruptionFixture {
    fn new() -> Self {
        let settings = json!({
            "ttl": 10, "loop_wait": 1, "retry_timeout": 3, "maximum_lag_on_failover": 7_654_321,
            "postgresql": {"parameters": {"log_connections": "on", "log_line_prefix": "<%h %u> "}},
        });
        let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
        cluster.through_socket = true;
        let record = "echo \"$*\" >> events\n";
        for (name, text) in [("fill", FILL), ("post", POST), ("copy", COPY), ("record", record)] {
            cluster.write_script(name, text);
        }
        for i in 0..2 {
            cluster.reconfigure(i, |document| {
                document["bootstrap"]["method"] = "slow".into();
                document["bootstrap"]["slow"] = json!({"command": "sh fill"});
                document["bootstrap"]["post_init"] = "sh post".into();
                document["bootstrap"]["users"] = json!({"admin": {"password": "x"}});
                let postgresql = document["postgresql"].as_object_mut().unwrap();
                postgresql.insert("callbacks".into(), json!({"on_start": "sh record", "on_role_change": "sh record"}));
                postgresql.insert("create_replica_methods".into(), json!(["copy"]));
                postgresql.insert("copy".into(), json!({"command": "sh 'copy'"}));
                postgresql.insert("use_unix_socket".into(), true.into());
                postgresql.insert("use_unix_socket_repl".into(), true.into());
                let lines = [
                    "local all all scram-sha-256",
                    "local replication replicator scram-sha-256",
                    "host all postgres all reject",
                    "host all all 127.0.0.1/32 scram-sha-256",
                    "host replication replicator 127.0.0.1/32 scram-sha-256",
                ];
                postgresql.insert("pg_hba".into(), json!(lines));
            });
        }
        Self { cluster }
    }

    fn calls(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.path("calls")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits until exactly these scripts were called, in this order. Returns the process ID of the last one.
    async fn wait_calls(&self, names: &[&str]) -> u32 {
        let what = format!("calls of {names:?}");
        self.cluster.until(&what, LONG, async || self.calls().len() >= names.len()).await;
        let calls = self.calls();
        let called: Vec<_> = calls.iter().map(|line| line.split_once(' ').unwrap().0).collect();
        assert_eq!(called, names, "{}", self.cluster.dump());
        calls.last().unwrap().split_once(' ').unwrap().1.parse().unwrap()
    }

    async fn wait_file(&self, name: &str) {
        self.cluster.until(name, LONG, async || self.cluster.path(name).exists()).await;
    }

    /// Waits until the agent has removed the marker file of an incomplete data directory.
    async fn wait_finished(&self, i: usize) {
        let marker = self.cluster.path(&format!("data-n{i}.unfinished"));
        self.cluster.until("the removal of the marker file", LONG, async || !marker.exists()).await;
    }

    /// The value of the key `initialize`.
    fn initialize(&self) -> Option<String> {
        let key = self.cluster.key("initialize");
        self.cluster.keys().into_iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }

    /// Whether the newest data directory that was set aside contains this file.
    fn kept(&self, file: &str) -> bool {
        copies(&self.cluster, 0).last().is_some_and(|copy| copy.join(file).exists())
    }

    /// The number of server starts of member 0.
    fn starts(&self) -> usize {
        self.cluster.count_in_log(0, "postmaster pid=")
    }

    /// The bootstrap method fails: the agent ends, and the next start may try again.
    async fn a_failing_command(&mut self) {
        self.cluster.start(0);
        self.wait_calls(&["fill"]).await;
        self.cluster.wait_log(0, "Failed to bootstrap cluster", LONG).await;
        self.cluster.wait_agent_ended(0, LONG).await;
        assert_eq!(self.initialize(), None, "{}", self.cluster.dump());
        assert!(self.cluster.log(0).contains("exited with code 3"), "{}", self.cluster.log(0));
        assert!(!self.cluster.path("data-n0.unfinished").exists());
        fs::remove_file(self.cluster.path("calls")).unwrap();
    }

    /// The agent ends while the method runs. After SIGTERM nothing is left behind; after a kill the next agent begins
    /// again.
    async fn interrupted_method(&mut self) {
        self.cluster.start(0);
        let script = self.wait_calls(&["fill"]).await;
        self.wait_file("data-n0/half").await;
        assert_eq!(self.initialize().as_deref(), Some(""));
        self.cluster.terminate_agent(0, LONG);
        self.cluster.wait_process_ended(script, LONG).await;
        assert_eq!(self.initialize(), None, "{}", self.cluster.dump());
        assert!(!self.cluster.path("data-n0").exists() && self.kept("half"));
        assert!(!self.cluster.path("data-n0.unfinished").exists());

        self.cluster.start(0);
        let script = self.wait_calls(&["fill", "fill"]).await;
        self.wait_file("data-n0/half").await;
        self.cluster.kill_agent(0);
        copies(&self.cluster, 0).iter().for_each(|copy| fs::remove_dir_all(copy).unwrap());
        // The script ends with its agent.
        self.cluster.wait_process_ended(script, LONG).await;
        assert_eq!(self.initialize().as_deref(), Some(""));
        assert_eq!(self.starts(), 0);

        self.cluster.start(0);
        self.wait_calls(&["fill", "fill", "fill"]).await;
        self.cluster.wait_process_ended(script, LONG).await;
        assert!(self.kept("half") && self.starts() == 0, "{}", self.cluster.dump());
        self.cluster.wait_log(0, "its data directory is set aside", LONG).await;
    }

    /// The agent is killed while `post_init` runs: a primary exists, but the cluster is not complete.
    async fn interrupted_post_init(&mut self) {
        self.cluster.write("go", "");
        let script = self.wait_calls(&["fill", "fill", "fill", "post"]).await;
        let postmaster = self.cluster.postmaster(0).unwrap();
        self.cluster.kill_agent(0);
        assert_eq!(self.initialize().as_deref(), Some(""));
        self.cluster.start(0);
        self.wait_calls(&["fill", "fill", "fill", "post", "fill", "post"]).await;
        self.cluster.wait_process_ended(script, LONG).await;
        assert!(self.kept("PG_VERSION") && !self.kept("half"), "{}", self.cluster.dump());
        assert_ne!(self.cluster.postmaster(0), Some(postmaster), "{}", self.cluster.dump());
        // Each attempt starts the server twice: at first, nobody else can connect.
        assert_eq!(self.starts(), 4);
        assert!(self.cluster.get(0, "/primary").await.is_none_or(|(code, _)| code == 503));

        self.cluster.write("go-post", "");
        assert_eq!(self.cluster.wait_leader(LONG, |_| true).await, 0);
        let known = self.cluster.status(0).await.unwrap()["database_system_identifier"].clone();
        // The agent leads before it has written the other keys.
        self.cluster.until("the system ID", LONG, async || self.initialize().as_deref() == known.as_str()).await;
        self.wait_finished(0).await;
        let events = || fs::read_to_string(self.cluster.path("events")).unwrap_or_default();
        self.cluster.until("the callback", LONG, async || events().ends_with('\n')).await;
        assert_eq!(events(), "on_start primary e2e\n");
        let message = "User creation is not be supported starting from v4.0.0.";
        assert_eq!(self.cluster.count_in_log(0, message), 1, "{}", self.cluster.dump());
    }

    /// An interrupted clone is discarded, although it looks like a complete data directory.
    async fn interrupted_clone(&mut self) {
        self.cluster.reconfigure(1, |document| document["bootstrap"]["dcs"] = other_settings());
        self.cluster.start(1);
        let script = self.wait_copies(1).await;
        self.wait_file("data-n1/half").await;
        self.cluster.kill_agent(1);
        self.cluster.start(1);
        self.wait_copies(2).await;
        self.cluster.wait_process_ended(script, LONG).await;
        self.wait_file("data-n1/half").await;
        assert_eq!(self.cluster.count_in_log(1, "postmaster pid="), 0);
        assert!(!self.cluster.log(1).contains("system ID mismatch"), "{}", self.cluster.log(1));
        self.cluster.kill_agent(1);
        self.cluster.write("go-copy", "");
        self.cluster.start(1);
        self.cluster.wait_healthy(LONG).await;
        self.wait_finished(1).await;
    }

    async fn wait_copies(&self, count: usize) -> u32 {
        let copies = || self.calls().into_iter().filter(|line| line.starts_with("copy")).collect::<Vec<_>>();
        self.cluster.until("a copy", LONG, async || copies().len() >= count).await;
        copies().last().unwrap().split_once(' ').unwrap().1.parse().unwrap()
    }

    /// `bootstrap.dcs` is written to the DCS once. Later changes of that section have no effect.
    async fn initial_configuration_is_written_once(&mut self) {
        let written = self.cluster.key_in_etcd("config").unwrap();
        let (_, config) = self.cluster.get(0, "/config").await.unwrap();
        let config: Value = serde_json::from_str(&config).unwrap();
        assert_eq!(config["maximum_lag_on_failover"], 7_654_321);
        assert_eq!(config["postgresql"]["parameters"]["log_connections"], "on");
        self.cluster.terminate_agent(0, LONG);
        self.cluster.reconfigure(0, |document| document["bootstrap"]["dcs"] = other_settings());
        self.cluster.start(0);
        self.cluster.wait_healthy(LONG).await;
        self.cluster.signal_agent(0, "HUP");
        self.cluster.wait_log(0, "No local configuration items changed", LONG).await;
        assert_eq!(self.cluster.key_in_etcd("config").unwrap(), written, "{}", self.cluster.dump());
        assert_eq!(self.cluster.sql(0, "SHOW work_mem").await.unwrap()[0][0].as_deref(), Some("4MB"));
    }

    async fn journals_contain_no_passwords(&self) {
        for i in 0..2 {
            let (_, text) = self.cluster.get(i, "/journal").await.unwrap();
            let found = [PASSWORD, "rep-pass", "rewind-pass"].into_iter().find(|password| text.contains(password));
            assert_eq!(found, None, "in the journal of n{i}");
        }
    }

    /// The agent connects through the Unix socket, also for replication. `pg_hba` rejects the superuser over TCP.
    async fn only_the_socket_is_used(&mut self) {
        for i in 0..2 {
            let query = "SELECT bool_and(client_addr IS NULL AND client_port = -1) FROM pg_stat_activity WHERE \
                         application_name LIKE 'Patroni %'";
            let mut answer = None;
            let is_connected = async || {
                answer = self.cluster.sql(i, query).await.ok().and_then(|rows| rows[0][0].clone());
                answer.is_some()
            };
            self.cluster.until("a connection of the agent", LONG, is_connected).await;
            assert_eq!(answer.as_deref(), Some("t"), "{}", self.cluster.dump());
        }
        // The remaining member does not stream: it asks its own server for the timeline over the replication protocol.
        let leader = self.cluster.settled_leader(LONG).await;
        let remaining = 1 - leader;
        self.cluster.kill_agent(leader);
        self.cluster.kill_postmaster(leader);
        let local = "<[local] replicator> LOG:  replication connection authorized";
        self.cluster.wait_log(remaining, local, LONG).await;
        self.cluster.wait_leader(LONG, |now| now == remaining).await;
        let refused = self.cluster.count_in_log(remaining, "<127.0.0.1 postgres>");
        assert_eq!(refused, 0, "{}", self.cluster.dump());
    }
}

/// The data directories of a member that were set aside, the oldest first.
pub fn copies(cluster: &Cluster, i: usize) -> Vec<PathBuf> {
    copies_of(&cluster.path(&format!("data-{}", cluster.members[i].name)))
}

/// The same for any data directory.
pub fn copies_of(directory: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.failed-", directory.file_name().unwrap().to_string_lossy());
    let entries = fs::read_dir(directory.parent().unwrap()).unwrap().map(|entry| entry.unwrap());
    let is_copy = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with(&prefix);
    let mut found: Vec<PathBuf> = entries.filter(is_copy).map(|entry| entry.path()).collect();
    found.sort();
    found
}

/// Settings that must not be applied.
fn other_settings() -> Value {
    json!({"ttl": 77, "loop_wait": 1, "retry_timeout": 3, "postgresql": {"parameters": {"work_mem": "7MB"}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_bootstrap_or_clone_begins_again() {
    let mut fixture = InterruptionFixture::new();
    fixture.a_failing_command().await;
    fixture.interrupted_method().await;
    fixture.interrupted_post_init().await;
    fixture.interrupted_clone().await;
    fixture.initial_configuration_is_written_once().await;
    fixture.cluster.assert_journals_replay().await;
    fixture.journals_contain_no_passwords().await;
    fixture.only_the_socket_is_used().await;
}
