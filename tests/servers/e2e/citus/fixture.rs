//! A Citus cluster of real processes. `PGHERD_TEST_CITUS` names the programs of a PostgreSQL with Citus; without it,
//! the servers get the stub.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

pub use crate::support::citus::{install_stub, real_citus};
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, signal, stderr, stdout};

pub const LIMIT: Duration = Duration::from_secs(90);

pub const DATABASE: &str = "app";

pub struct Groups {
    pub cluster: Cluster,
    /// The group of each member.
    pub of: Vec<u32>,
    pub databases: Vec<&'static str>,
}

impl Groups {
    /// Configured members; none runs yet. Patroni knows only one database.
    pub fn new(members: &[(u32, AgentKind)], databases: &[&'static str]) -> Self {
        let parameters = json!({"max_worker_processes": 16});
        let postgresql =
            json!({"parameters": parameters, "use_pg_rewind": true, "basebackup": [{"checkpoint": "fast"}]});
        let dynamic = json!({"ttl": 20, "loop_wait": 2, "retry_timeout": 8, "postgresql": postgresql});
        let cluster = Cluster::new(Store::Etcd, &Vec::from_iter(members.iter().map(|(_, kind)| *kind)), dynamic);
        let programs = real_citus().unwrap_or_else(|| install_stub(&cluster.path("stub")));
        for (i, (group, _)) in members.iter().enumerate() {
            cluster.reconfigure(i, |document| {
                document["postgresql"]["bin_dir"] = json!(programs);
                document["bootstrap"]["dcs"]["fast_failover"] = json!("off");
                document["citus"] = match databases {
                    [database] => json!({"group": group, "database": database}),
                    _ => json!({"group": group, "databases": databases}),
                };
            });
        }
        let usual = fs::read_to_string(cluster.path("ctl.yml")).unwrap();
        cluster.write("ctl.yml", &format!("{usual}citus: {{group: 0, database: {DATABASE}}}\n"));
        Self { cluster, of: members.iter().map(|(group, _)| *group).collect(), databases: databases.to_vec() }
    }

    /// Starts these members, and waits until all that run are registered.
    pub async fn start(&mut self, members: impl IntoIterator<Item = usize>) {
        members.into_iter().for_each(|i| self.cluster.start(i));
        self.settle().await;
    }

    pub fn name(&self, i: usize) -> &str {
        &self.cluster.members[i].name
    }

    pub fn dsn(&self, i: usize, database: &str) -> String {
        self.cluster.dsn(i).replace("dbname=postgres", &format!("dbname={database}"))
    }

    /// For clients of the coordinator.
    pub fn coordinator_dsn(&self) -> String {
        let members = self.cluster.members.iter().zip(&self.of).filter(|(_, group)| **group == 0);
        let (hosts, ports): (Vec<_>, Vec<_>) = members.map(|(it, _)| (it.address(), it.pg_port.to_string())).unzip();
        let (hosts, ports) = (hosts.join(","), ports.join(","));
        format!(
            "host={hosts} port={ports} user=postgres password={PASSWORD} dbname={DATABASE} target_session_attrs=read-write"
        )
    }

    /// The first column of all rows.
    pub async fn sql(&self, i: usize, database: &str, statements: &str) -> Result<Vec<String>, String> {
        let work = async {
            let (client, connection) = tokio_postgres::connect(&self.dsn(i, database), NoTls).await?;
            tokio::spawn(connection);
            client.simple_query(statements).await
        };
        let messages =
            tokio::time::timeout(LIMIT, work).await.map_err(|_| "timed out")?.map_err(|it| format!("{it:?}"))?;
        let value =
            |message| if let SimpleQueryMessage::Row(row) = message { row.get(0).map(str::to_owned) } else { None };
        Ok(messages.into_iter().filter_map(value).collect())
    }

    /// Runs statements on the coordinator, which must succeed.
    pub async fn run(&self, statements: &str) -> Vec<String> {
        let result = self.sql(self.leader(0).await.unwrap(), DATABASE, statements).await;
        result.unwrap_or_else(|why| panic!("{statements}: {why}\n{}", self.cluster.dump()))
    }

    /// A session on the leader of this group.
    pub async fn session(&self, group: u32) -> Client {
        let dsn = self.dsn(self.leader(group).await.unwrap(), DATABASE);
        let (session, connection) = tokio_postgres::connect(&dsn, NoTls).await.unwrap();
        tokio::spawn(connection);
        session
    }

    /// Such a version gets only the statements that Citus documents.
    pub async fn pretend_untested_version(&self) {
        let other = "SET citus.enable_ddl_propagation = off; CREATE OR REPLACE FUNCTION pg_catalog.citus_version() \
                     RETURNS text LANGUAGE sql AS $$ SELECT 'Citus 99.1.0' $$";
        self.run(other).await;
    }

    fn members(&self, group: u32) -> impl Iterator<Item = usize> {
        (0..self.of.len()).filter(move |i| self.of[*i] == group)
    }

    pub async fn leader(&self, group: u32) -> Option<usize> {
        for i in self.members(group).filter(|i| self.cluster.runs(*i)) {
            if self.cluster.get(i, "/primary").await.is_some_and(|(status, _)| status == 200) {
                return Some(i);
            }
        }
        None
    }

    pub async fn replica(&self, group: u32) -> usize {
        let leader = self.leader(group).await;
        self.members(group).find(|i| Some(*i) != leader).unwrap()
    }

    /// The rows of `pg_dist_node` on a member, each as `GROUP ROLE PORT`.
    pub async fn rows(&self, i: usize, database: &str) -> Result<Vec<String>, String> {
        self.sql(i, database, "SELECT concat_ws(' ', groupid, noderole, nodeport) FROM pg_dist_node ORDER BY 1").await
    }

    /// Whether the leader and the DCS both count a replica. The replica's own view may be from before a switchover.
    async fn is_synchronous(&self, i: usize) -> Option<bool> {
        let (leader, key) = (self.leader(self.of[i]).await?, self.cluster.key(&format!("{}/sync", self.of[i])));
        let counted = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'quorum'";
        let is_counted = self.sql(leader, "postgres", counted).await.ok()? == [self.name(i)];
        let sync: Value = serde_json::from_str(&self.cluster.etcdctl(&["get", &key, "--print-value-only"])).ok()?;
        Some(is_counted && sync["leader"] == self.name(leader) && sync["sync_standby"] == self.name(i))
    }

    /// Whether each leader has a row for each member that runs, and each replica is synchronous.
    async fn is_settled(&self) -> Option<()> {
        let (mut expected, mut leaders) = (Vec::new(), Vec::new());
        for i in (0..self.of.len()).filter(|i| self.cluster.runs(*i)) {
            let leads = self.leader(self.of[i]).await? == i;
            let (group, port) = (self.of[i], self.cluster.members[i].pg_port);
            expected.push(format!("{group} {} {port}", if leads { "primary" } else { "secondary" }));
            leaders.extend(leads.then_some(i));
            (leads || self.is_synchronous(i).await?).then_some(())?;
        }
        expected.sort();
        for database in &self.databases {
            for i in &leaders {
                (self.rows(*i, database).await.ok()? == expected).then_some(())?;
            }
            let unsynced = "SELECT nodeid FROM pg_dist_node WHERE hasmetadata AND NOT metadatasynced";
            self.sql(self.leader(0).await?, database, unsynced).await.ok()?.is_empty().then_some(())?;
        }
        Some(())
    }

    pub async fn settle(&self) {
        let is_settled = async || {
            // Each look opens many connections.
            tokio::time::sleep(Duration::from_millis(300)).await;
            self.is_settled().await.is_some()
        };
        self.cluster.until("all members are registered everywhere", LIMIT, is_settled).await;
    }

    /// Waits until `list --check` finds nothing.
    pub async fn wait_whole(&self) {
        self.cluster
            .until("no problem is left", LIMIT, async || self.cluster.ctl(&["list", "--check"]).status.success())
            .await;
    }

    /// Runs `pgherdctl` with these words, beside the test's other tasks. Returns the exit code and all output.
    pub async fn ctl(&self, line: &str) -> (i32, String) {
        let mut command = self.cluster.ctl_command(&Vec::from_iter(line.split(' ')));
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        (output.status.code().unwrap(), stdout(&output) + &stderr(&output))
    }

    /// The same, for a command that must end with this code and print these words.
    pub async fn expect(&self, line: &str, code: i32, words: &str) -> String {
        let (ended, text) = self.ctl(line).await;
        let flat = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(ended == code && flat.contains(words), "{line}: {ended}, `{words}`?\n{text}\n{}", self.cluster.dump());
        println!("$ pgherdctl {line}\n{text}");
        text
    }

    /// Types the commands in a section of the runbook. All but those of the check must succeed.
    pub async fn follow_runbook(&self, heading: &str) {
        let section = crate::support::pages::section("runbooks/group-lost", heading);
        for line in section.blocks().concat().lines() {
            let (code, text) = self.ctl(&line.replace("pgherdctl ", "").replace("demo", &self.cluster.scope)).await;
            println!("$ {line}\n{text}");
            assert!(code == 0 || (heading == "Check" && code != 2), "{line}: {code}\n{text}\n{}", self.cluster.dump());
        }
    }

    pub async fn switch_over(&self, group: u32) {
        let (leader, candidate) = (self.leader(group).await.unwrap(), self.replica(group).await);
        let body = json!({"leader": self.name(leader), "candidate": self.name(candidate)}).to_string();
        let answer = self.cluster.send(LIMIT, "POST", leader, "/switchover", Some(body)).await;
        assert!(answer.as_ref().is_some_and(|(status, _)| *status == 200), "{answer:?}\n{}", self.cluster.dump());
        self.settle().await;
    }

    /// Ends the agent and the server at once. The guard releases the leader key.
    pub fn kill(&mut self, i: usize) {
        let server = self.cluster.server_processes(i);
        self.cluster.kill_agent(i);
        server.into_iter().for_each(|pid| signal(pid, "KILL"));
    }

    pub fn group_list(&self) -> Value {
        serde_json::from_str(&self.cluster.run_ctl(&["group", "list", "-f", "json"])).unwrap()
    }
}

/// How often an event is repeated.
pub fn rounds(usual: i64) -> i64 {
    std::env::var("PGHERD_ROUNDS").map_or(usual, |rounds| rounds.parse().unwrap())
}
