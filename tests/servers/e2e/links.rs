//! `pgherdctl link`, with a plain server or a second cluster as the source.

#![allow(clippy::print_stdout, reason = "`make test-links` shows the times")]

use std::process::{Command, Output};
use std::time::Duration;

use pgherd::config::generate::protect_consumers;
use serde_json::{Value, json};

use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, as_user, free_port, pg_bin, stderr, stdout};
use crate::support::services::Service;
use crate::support::wait::Wait;

mod benchmark;
mod clusters;
mod crashes;
mod judge;
mod last_wins;
mod load;
mod moving;
mod owners;
mod protections;
mod refusals;
mod trials;
mod whole;

const LONG: Duration = Duration::from_secs(180);

/// The name of a plain source in messages.
const OLD: &str = "127.0.0.1";

/// The password of its role `admin`, with characters that need quotes.
const ADMIN_PASSWORD: &str = r"un seen'\$1";

const ORDERS: &str = "SET ROLE app; CREATE TABLE orders (id serial PRIMARY KEY, code text UNIQUE, note text); \
                      INSERT INTO orders (code) SELECT 'c' || i FROM generate_series(1, 100) i";

/// The connection string of a database.
#[derive(Clone)]
struct Database(String);

impl Database {
    fn with(&self, keywords: &str) -> Self {
        Self(format!("{} {keywords}", self.0))
    }

    fn psql(&self, sql: &str) -> Command {
        let mut command = Command::new(pg_bin().join("psql"));
        command.args(["-XqAtw", "-d", &self.0, "-c", sql]).env("PGCLIENTENCODING", "UTF8");
        command
    }

    fn attempt(&self, sql: &str) -> Result<String, String> {
        let output = self.psql(sql).output().unwrap();
        if output.status.success() { Ok(stdout(&output).trim().to_owned()) } else { Err(stderr(&output)) }
    }

    #[track_caller]
    fn sql(&self, sql: &str) -> String {
        self.attempt(sql).map_err(|error| format!("{sql}: {error}")).unwrap()
    }

    /// Whether an application can log in.
    fn is_open(&self) -> bool {
        let found = self.with("user=app").attempt("SELECT");
        assert!(found.as_ref().err().is_none_or(|error| error.contains("too many connections")), "{found:?}");
        found.is_ok()
    }

    fn digest(&self, table: &str) -> String {
        self.sql(&format!(
            "SELECT count(*), md5(string_agg(t::text, '' ORDER BY t::text COLLATE \"C\")) FROM {table} t"
        ))
    }

    fn create_shop(&self, objects: &str) {
        let server = self.with("dbname=postgres");
        server.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        server.sql("CREATE DATABASE shop OWNER app");
        // libpq tries no further host after a standby that does not have the database yet.
        let mut wait = Wait::at_most(LONG);
        while let Err(error) = self.attempt("SELECT") {
            assert!(wait.pause_thread(), "{error}");
        }
        self.sql(objects);
    }

    #[track_caller]
    fn assert_no_link(&self) {
        let names = "SELECT slot_name FROM pg_replication_slots WHERE plugin <> '' UNION SELECT pubname FROM pg_publication \
            UNION SELECT subname FROM pg_subscription UNION SELECT roname FROM pg_replication_origin \
            UNION SELECT rolname FROM pg_roles WHERE rolname ~ 'pgherd' \
            UNION SELECT nspname FROM pg_namespace WHERE nspname ~ 'pgherd' \
            UNION SELECT fdwname FROM pg_foreign_data_wrapper WHERE fdwname ~ 'pgherd'";
        assert_eq!(self.sql(names), "");
    }
}

/// The database `shop` on the leader of a cluster.
fn shop_of(cluster: &Cluster) -> Database {
    let (hosts, ports): (Vec<_>, Vec<_>) =
        cluster.members.iter().map(|it| (it.address(), it.pg_port.to_string())).unzip();
    let servers = format!("host={} port={}", hosts.join(","), ports.join(","));
    Database(format!("{} {servers} dbname=shop target_session_attrs=primary", cluster.dsn(0)))
}

/// A cluster with the settings of a new one. No agent runs yet.
fn configure(scope: &str, count: usize, major: u32) -> Option<Cluster> {
    let programs = programs(major)?;
    let settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": "quorum",
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_level": "logical", "log_statement": "ddl"}},
    });
    let mut file = json!({"bootstrap": {"dcs": settings}});
    protect_consumers(file.as_object_mut().unwrap(), major * 10_000);
    let mut cluster = Cluster::new(Store::Etcd, &vec![AgentKind::Pgherd; count], file["bootstrap"]["dcs"].take());
    scope.clone_into(&mut cluster.scope);
    for i in 0..count {
        cluster.reconfigure(i, |file| (file["scope"], file["postgresql"]["bin_dir"]) = (json!(scope), json!(programs)));
    }
    cluster.write("ctl.yml", &context_of(&cluster).to_string());
    cluster.environment.push(("PATH".to_owned(), format!("/usr/bin:/bin:{}", programs.display())));
    Some(cluster)
}

fn context_of(cluster: &Cluster) -> Value {
    let file: Value = serde_json::from_slice(&std::fs::read(cluster.path("n0.yml")).unwrap()).unwrap();
    let postgresql = json!({"authentication": file["postgresql"]["authentication"]});
    json!({"scope": cluster.scope, "etcd3": file["etcd3"], "postgresql": postgresql})
}

fn text(output: &Output) -> String {
    stdout(output) + &stderr(output)
}

/// A line of a shell, in which `pgherdctl` works on this cluster.
fn shell(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("PATH=$PWD:$PATH; {line}")]).current_dir(cluster.path("")).env_clear();
    command.envs(cluster.environment.clone()).env("HOME", cluster.path("")).env("PATRONICTL_CONFIG_FILE", "ctl.yml");
    command
}

/// Runs `pgherdctl link WORDS`, which must end with this code and print these texts. Returns all that it has printed.
#[track_caller]
fn link(cluster: &Cluster, words: &str, code: i32, texts: &[&str]) -> String {
    let output = shell(cluster, &format!("pgherdctl link {words}")).output().unwrap();
    let printed = text(&output);
    if output.status.code() != Some(code) || !texts.iter().all(|it| printed.contains(it)) {
        let logs = cluster.dump() + &cluster.log_of("postgres");
        let errors = Vec::from_iter(logs.lines().filter(|it| it.contains("ERROR") || it.contains("FATAL")).take(20));
        panic!("link {words}: {}, instead of {code} with {texts:?}\n{printed}\n{}", output.status, errors.join("\n"));
    }
    printed
}

/// The statements in the advice.
fn advised(printed: &str) -> Vec<String> {
    let statement = regex_lite::Regex::new(r#"(?m)^  (?:->|or) (?:.*such as: )?([A-Z]{3}[A-Z ].*)"#).unwrap();
    statement.captures_iter(printed).map(|found| found[1].to_owned()).collect()
}

/// The statements with which `link drop` says to open the closed side.
fn opening(printed: &str) -> &str {
    printed.split_once("To open it: ").unwrap().1.lines().next().unwrap()
}

/// A plain server with the database `shop`, and the cluster `demo`, usually with PostgreSQL 18.
struct Move {
    server: Option<Service>,
    cluster: Cluster,
    port: u16,
    old: Database,
    new: Database,
}

impl Move {
    /// `attributes`: those of the source's role `admin`.
    async fn start(major: u32, members: usize, attributes: &str, objects: &str) -> Option<Self> {
        Self::between([major, 18], members, attributes, objects).await
    }

    /// Like [`Self::start`], with the major versions of the source and of the cluster.
    async fn between([old, new]: [u32; 2], members: usize, attributes: &str, objects: &str) -> Option<Self> {
        let (mut cluster, programs, port) = (configure("demo", members, new)?, programs(old)?, free_port());
        (0..members).for_each(|i| cluster.start(i));
        cluster.write("postgres.txt", PASSWORD);
        cluster.write("admin.txt", &format!("{ADMIN_PASSWORD}\r\n"));
        let initdb = "-D old -N -U postgres -A scram-sha-256 --pwfile postgres.txt -E UTF8 --locale C".split(' ');
        assert!(
            as_user(&programs.join("initdb"))
                .args(initdb)
                .current_dir(cluster.path(""))
                .output()
                .unwrap()
                .status
                .success()
        );
        let options = format!(
            "-D old -p {port} -h {OLD} -k . -c wal_level=logical -c max_prepared_transactions=2 -c log_statement=ddl \
             -c wal_retrieve_retry_interval=500ms"
        );
        let server = Some(Service::start(&cluster, &programs.join("postgres"), &Vec::from_iter(options.split(' '))));
        let old = Database(format!("{} port={port} dbname=shop", cluster.dsn(0)));
        let admin = format!("CREATE ROLE admin LOGIN {attributes} PASSWORD $${ADMIN_PASSWORD}$$");
        cluster.until("the source", LONG, async || old.with("dbname=postgres").attempt(&admin).is_ok()).await;
        old.create_shop(objects);
        cluster.wait_healthy(LONG).await;
        cluster.until("a synchronous standby", LONG, async || members == 1 || cluster.has_synchronous().await).await;
        Some(Self { server, new: shop_of(&cluster), cluster, port, old })
    }

    fn source(&self) -> String {
        format!("--from postgresql://admin@{OLD}:{}/shop --password-file admin.txt", self.port)
    }

    #[track_caller]
    fn link(&self, words: &str, code: i32, texts: &[&str]) -> String {
        link(&self.cluster, &words.replace("SOURCE", &self.source()), code, texts)
    }

    fn open_sides(&self) -> [bool; 2] {
        [self.old.is_open(), self.new.is_open()]
    }

    async fn wait_equal(&self, table: &str) {
        self.cluster.until("equal rows", LONG, async || self.old.digest(table) == self.new.digest(table)).await;
    }
}
