//! The same scenario on every major version of PostgreSQL: a cluster is created, its leader fails with diverged WAL and
//! is rewound, a replica is reinitialised, and logical slots survive, copied by us or by the server.

use std::time::Duration;

use pgherd::config::parameters::{self, ParameterCheck, ParameterEffect};
use serde_json::{Value, json};

use crate::e2e::slots::wait_true;
use crate::support::harness::{AgentKind, Cluster, Store, signal};
pub use crate::support::prerequisites::postgres_version as programs;

const LONG: Duration = Duration::from_secs(60);

/// The first version whose server synchronises logical slots to standbys.
const FAILOVER_SLOTS: u32 = 17;

/// The first version that can create a logical slot on a standby.
const SLOTS_ON_STANDBYS: u32 = 16;

fn settings(major: u32) -> Value {
    let mut settings = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 5,
        "maximum_lag_on_failover": 1_073_741_824,
        "slots": {"feed": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}},
        "ignore_slots": [{"name": "mine", "plugin": "pgoutput"}],
        "postgresql": {"use_pg_rewind": true, "parameters": {
            "wal_level": "logical", "wal_keep_size": "64MB", "wal_retrieve_retry_interval": "200ms"
        }}
    });
    if major >= FAILOVER_SLOTS {
        settings["postgresql"]["parameters"]["sync_replication_slots"] = json!(true);
    }
    settings
}

struct VersionFixture {
    cluster: Cluster,
    rows: usize,
}

impl VersionFixture {
    async fn start(major: u32) -> Option<Self> {
        let programs = programs(major)?;
        let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings(major));
        for i in 0..2 {
            cluster.reconfigure(i, |document| document["postgresql"]["bin_dir"] = json!(programs));
            cluster.start(i);
        }
        cluster.wait_healthy(LONG).await;
        for i in 0..2 {
            let is_shown = async || {
                let version = cluster.status(i).await.and_then(|status| status["server_version"].as_u64());
                version.is_some_and(|version| version / 10_000 == u64::from(major))
            };
            cluster.until("the server's version", LONG, is_shown).await;
        }
        let mut fixture = Self { cluster, rows: 0 };
        let leader = fixture.cluster.settled_leader(LONG).await;
        fixture.run(leader, "CREATE TABLE kept (id int)").await;
        fixture.run(leader, "CREATE PUBLICATION every FOR ALL TABLES").await;
        fixture.insert(leader, 1000).await;
        Some(fixture)
    }

    async fn run(&self, i: usize, statement: &str) {
        let answer = self.cluster.sql(i, statement).await;
        assert!(answer.is_ok(), "{statement}: {answer:?}\n{}", self.cluster.dump());
    }

    async fn insert(&mut self, i: usize, rows: usize) {
        self.run(i, &format!("INSERT INTO kept SELECT generate_series(1, {rows})")).await;
        self.rows += rows;
    }

    /// Waits until both members have exactly the acknowledged rows.
    async fn wait_rows(&self) {
        for i in 0..2 {
            wait_true(&self.cluster, i, &format!("SELECT count(*) = {} FROM kept", self.rows)).await;
        }
    }

    async fn wait_slot(&self, i: usize, name: &str, condition: &str) {
        let query = format!(
            "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = '{name}' AND confirmed_flush_lsn IS NOT \
             NULL AND NOT temporary AND {condition}"
        );
        wait_true(&self.cluster, i, &query).await;
    }

    /// The slot's consumer confirms everything. Before that, the slot may need WAL from before the standby was cloned.
    /// A checkpoint writes the record that lets the slot give up older WAL.
    async fn consume(&self, leader: usize, name: &str) {
        self.run(leader, "CHECKPOINT").await;
        self.run(leader, &format!("SELECT pg_replication_slot_advance('{name}', pg_current_wal_lsn())")).await;
    }

    /// The leader is killed with rows that no standby has received. After its restart it is rewound and loses them.
    async fn failover_and_rewind(&mut self) {
        let former = self.cluster.settled_leader(LONG).await;
        self.wait_slot(former, "feed", "true").await;
        self.consume(former, "feed").await;
        self.wait_slot(1 - former, "feed", "true").await;
        self.wait_rows().await;
        let senders = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walsender'";
        let senders = self.cluster.sql(former, senders).await.unwrap();
        let senders: Vec<u32> = senders.iter().map(|row| row[0].as_deref().unwrap().parse().unwrap()).collect();
        assert!(!senders.is_empty());
        senders.iter().for_each(|pid| signal(*pid, "STOP"));
        self.run(former, "INSERT INTO kept SELECT generate_series(1, 5000)").await;
        self.cluster.kill_agent(former);
        self.cluster.kill_postmaster(former);
        senders.iter().for_each(|pid| signal(*pid, "KILL"));
        self.cluster.expire_leader_key();
        let leader = self.cluster.wait_leader(LONG, |now| now != former).await;
        // The consumer's slot exists on the new leader and can be read.
        self.wait_slot(leader, "feed", "true").await;
        self.insert(leader, 10).await;
        let changes = "SELECT count(*) > 10 FROM pg_logical_slot_peek_binary_changes('feed', NULL, NULL, \
                       'proto_version', '1', 'publication_names', 'every')";
        wait_true(&self.cluster, leader, changes).await;
        self.cluster.start(former);
        self.cluster.wait_healthy(LONG).await;
        self.wait_rows().await;
        self.cluster.wait_log(former, "pg_rewind exit code=0", LONG).await;
    }

    async fn reinit(&mut self) {
        let leader = self.cluster.settled_leader(LONG).await;
        let replica = 1 - leader;
        let before = self.cluster.postmaster(replica);
        let (scope, name) = (&self.cluster.scope, &self.cluster.members[replica].name);
        self.cluster.run_ctl(&["reinit", scope, name, "--force", "--wait"]);
        self.cluster.wait_healthy(LONG).await;
        assert_ne!(self.cluster.postmaster(replica), before);
        self.insert(leader, 10).await;
        self.wait_rows().await;
    }

    /// Slots that were created on the standby itself. One that matches `ignore_slots` is neither dropped nor advanced,
    /// and its consumer can continue when the standby leads. An unknown one is dropped after its grace.
    async fn slots_made_on_the_standby(&mut self) {
        let leader = self.cluster.settled_leader(LONG).await;
        let standby = 1 - leader;
        self.make_slot(standby, "mine").await;
        let position = "SELECT restart_lsn, confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'mine'";
        let made_at = self.cluster.sql(standby, position).await.unwrap();
        self.make_slot(standby, "stray").await;
        self.cluster.patch_config(leader, &json!({"member_slots_ttl": 2})).await;
        self.insert(leader, 50).await;
        wait_true(&self.cluster, standby, "SELECT count(*) = 0 FROM pg_replication_slots WHERE slot_name = 'stray'")
            .await;
        self.cluster.wait_log(standby, "Dropped replication slot 'stray'", LONG).await;
        self.cluster.patch_config(leader, &json!({"member_slots_ttl": null})).await;
        // The standby is restarted to copy another slot.
        self.wait_synchronised(leader, "feed", "true").await;
        self.cluster.wait_healthy(LONG).await;
        assert_eq!(self.cluster.sql(standby, position).await.unwrap(), made_at, "{}", self.cluster.dump());
        let changes = "SELECT count(*) >= 50 FROM pg_logical_slot_peek_binary_changes('mine', NULL, NULL, \
                       'proto_version', '1', 'publication_names', 'every')";
        wait_true(&self.cluster, standby, changes).await;
        self.cluster.switch_to(standby, LONG).await;
        wait_true(&self.cluster, standby, changes).await;
        self.assert_not_logged("Dropped replication slot 'mine'");
        self.run(standby, "SELECT pg_drop_replication_slot('mine')").await;
    }

    /// Creates a logical slot on a standby. The standby waits for a record of running transactions from the primary,
    /// which `pg_log_standby_snapshot` writes.
    async fn make_slot(&self, standby: usize, name: &str) {
        let create = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
        let log_snapshots = async {
            loop {
                let _ = self.cluster.sql(1 - standby, "SELECT pg_log_standby_snapshot()").await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            () = self.run(standby, &create) => {}
            () = log_snapshots => {}
        }
    }

    fn assert_not_logged(&self, text: &str) {
        for i in 0..2 {
            assert_eq!(self.cluster.count_in_log(i, text), 0, "{text}\n{}", self.cluster.dump());
        }
    }

    /// A slot that was created with the failover option: the server synchronises it to the standby, and the agent
    /// leaves it alone. After a switchover it still has all unread changes, and the former leader gets it again.
    async fn failover_slot(&mut self) {
        let former = self.cluster.settled_leader(LONG).await;
        self.run(former, "SELECT pg_create_logical_replication_slot('theirs', 'pgoutput', false, false, true)").await;
        self.wait_synced(former).await;
        let forecast = self.cluster.run_ctl(&["forecast", "e2e"]);
        assert!(!forecast.contains("theirs") && !forecast.contains("not known whether"), "{forecast}");
        self.insert(former, 100).await;
        self.cluster.switch_to(1 - former, LONG).await;
        let leader = self.cluster.settled_leader(LONG).await;
        assert_eq!(leader, 1 - former);
        let changes = "SELECT count(*) >= 100 FROM pg_logical_slot_peek_binary_changes('theirs', NULL, NULL, \
                       'proto_version', '1', 'publication_names', 'every')";
        wait_true(&self.cluster, leader, changes).await;
        self.wait_synced(leader).await;
        self.wait_rows().await;
    }

    /// Waits until the server has synchronised the failover slot to the standby.
    async fn wait_synced(&self, leader: usize) {
        self.wait_synchronised(leader, "theirs", "failover AND synced AND invalidation_reason IS NULL").await;
    }

    /// Waits until the standby has the slot in this state. For that the slot has to advance, and new snapshots have to
    /// be written.
    async fn wait_synchronised(&self, leader: usize, slot: &str, state: &str) {
        let there = format!(
            "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = '{slot}' AND NOT temporary AND \
             confirmed_flush_lsn IS NOT NULL AND {state}"
        );
        let holds = async || {
            self.run(leader, "SELECT pg_log_standby_snapshot()").await;
            self.run(leader, &format!("SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())")).await;
            let answer = self.cluster.sql(1 - leader, &there).await;
            answer.is_ok_and(|rows| rows[0][0].as_deref() == Some("t"))
        };
        self.cluster.until(slot, LONG, holds).await;
    }
}

/// A parameter as `pg_settings` describes it.
struct Parameter {
    name: String,
    vartype: String,
    boot: Option<String>,
    minimum: Option<String>,
    maximum: Option<String>,
    enum_values: Vec<String>,
}

impl Parameter {
    fn of(row: Vec<Option<String>>) -> Self {
        let [name, vartype, boot, minimum, maximum, enum_values] = <[_; 6]>::try_from(row).unwrap();
        let enum_values =
            enum_values.unwrap_or_default().split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect();
        Self { name: name.unwrap(), vartype: vartype.unwrap(), boot, minimum, maximum, enum_values }
    }

    /// Whether our table accepts the values that the server accepts, and none beyond its bounds. `None`: the parameter
    /// is not in our table.
    fn is_in_agreement(&self, version: u32) -> Option<bool> {
        let check = |value: &str| match parameters::is_recovery_parameter(&self.name) {
            true => parameters::check_recovery(&self.name, value, version),
            false => parameters::check(&self.name, value, version),
        };
        if check(self.boot.as_deref().unwrap_or("")) == ParameterCheck::Unknown {
            return None;
        }
        let mut good: Vec<&str> = self.enum_values.iter().map(String::as_str).collect();
        good.extend([&self.boot, &self.minimum, &self.maximum].into_iter().filter_map(Option::as_deref));
        let takes_good = good.into_iter().all(|value| check(value) == ParameterCheck::Accepted);
        let beyond = |bound: &Option<String>, step: i64| Some(bound.as_ref()?.parse::<i64>().ok()? + step);
        let bad: Vec<String> = match self.vartype.as_str() {
            "integer" => [beyond(&self.minimum, -1), beyond(&self.maximum, 1)]
                .into_iter()
                .flatten()
                .map(|n| n.to_string())
                .collect(),
            "enum" | "bool" => vec!["no such word".to_owned()],
            _ => Vec::new(),
        };
        Some(takes_good && bad.iter().all(|value| check(value) != ParameterCheck::Accepted))
    }
}

/// Asserts that our table of parameters agrees with the server's `pg_settings`. Parameters that only Debian's servers
/// have are left out of the query.
async fn parameters_agree(fixture: &VersionFixture) {
    let leader = fixture.cluster.settled_leader(LONG).await;
    let number = fixture.cluster.sql(leader, "SHOW server_version_num").await.unwrap()[0][0].clone().unwrap();
    let version = number.parse().unwrap();
    let query = "SELECT name, vartype, boot_val, min_val, max_val, array_to_string(enumvals, ',') FROM pg_settings \
                 WHERE context <> 'internal' AND name NOT LIKE '%.%' AND name <> \
                 'extension_destdir'";
    let rows = fixture.cluster.sql(leader, query).await.unwrap();
    assert!(rows.len() > 200);
    let (mut wrong, mut unknown) = (Vec::new(), Vec::new());
    for parameter in rows.into_iter().map(Parameter::of) {
        match parameter.is_in_agreement(version) {
            Some(true) => {}
            Some(false) => wrong.push(parameter.name),
            None => unknown.push(parameter.name),
        }
    }
    // The server would not start with a parameter that it does not know.
    let ours: Vec<_> = parameters::known(version).map(|name| format!("('{name}')")).collect();
    let query = format!(
        "SELECT name FROM (VALUES {}) AS ours (name) WHERE current_setting(name, true) IS NULL",
        ours.join(", ")
    );
    let absent: Vec<_> = fixture.cluster.sql(leader, &query).await.unwrap().into_iter().flatten().flatten().collect();
    assert!(absent.is_empty(), "{number}: not there: {absent:?}");
    assert!(wrong.is_empty() && unknown.is_empty(), "{number}: wrong {wrong:?}, unknown {unknown:?}");
}

/// Asserts that the server needs a restart for the same parameters as `edit-config` says.
async fn effects_agree(fixture: &VersionFixture, major: u32) {
    let leader = fixture.cluster.settled_leader(LONG).await;
    let query = "SELECT name, context = 'postmaster' FROM pg_settings WHERE context <> 'internal' \
                 AND name NOT LIKE '%.%' AND name <> 'config_file' AND category <> 'Developer Options'";
    let rows = fixture.cluster.sql(leader, query).await.unwrap();
    assert!(rows.len() > 200);
    let differs = |row: &Vec<Option<String>>| {
        let needs_restart = match parameters::effect(row[0].as_deref().unwrap()) {
            ParameterEffect::Restart => true,
            ParameterEffect::ReloadSince(version) => major < version,
            ParameterEffect::Reload | ParameterEffect::Extension => false,
        };
        needs_restart != (row[1].as_deref() == Some("t"))
    };
    let wrong: Vec<_> = rows.iter().filter(|row| differs(row)).collect();
    assert!(wrong.is_empty(), "{major}: {wrong:?}");
}

async fn run_scenario(major: u32) {
    let Some(mut fixture) = VersionFixture::start(major).await else { return };
    parameters_agree(&fixture).await;
    effects_agree(&fixture, major).await;
    fixture.failover_and_rewind().await;
    fixture.reinit().await;
    if major >= SLOTS_ON_STANDBYS {
        fixture.slots_made_on_the_standby().await;
    }
    if major >= FAILOVER_SLOTS {
        fixture.failover_slot().await;
    }
    fixture.cluster.assert_journals_replay().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_13() {
    run_scenario(13).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_14() {
    run_scenario(14).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_15() {
    run_scenario(15).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_16() {
    run_scenario(16).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_17() {
    run_scenario(17).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_18() {
    run_scenario(18).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs a PostgreSQL that is not released"]
async fn postgresql_19() {
    run_scenario(19).await;
}
