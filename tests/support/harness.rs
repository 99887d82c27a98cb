//! A cluster of real processes: etcd or the embedded store, agents (ours or Patroni's), PostgreSQL. Dropping the
//! [`Cluster`] ends all of them, also when a test panics.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgherd::postgres::processes::process_tree;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::etcd::Server;
use super::network;
use super::wait::Wait;

mod hosts;
mod requests;
mod safety;

/// The unprivileged user that PostgreSQL runs as when the tests run as root.
const USER: &str = "postgres";

pub const PASSWORD: &str = "secret";

/// The program that runs a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentKind {
    Pgherd,
    Patroni,
}

/// The DCS that holds the cluster's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    Etcd,
    Embedded,
    /// The test starts the servers itself and writes their addresses into the members' files.
    External,
}

pub struct TestMember {
    pub name: String,
    pub kind: AgentKind,
    pub api_port: u16,
    pub pg_port: u16,
    /// See [`Cluster::move_to_hosts`].
    host: Option<usize>,
    agent: Option<Child>,
}

pub struct Cluster {
    pub members: Vec<TestMember>,
    pub scope: String,
    pub store_port: u16,
    /// The client for REST requests over TLS. `None`: the REST API speaks plain HTTP.
    pub over_tls: Option<reqwest::Client>,
    /// Environment variables of the agents and of the commands.
    pub environment: Vec<(String, String)>,
    /// Connect to PostgreSQL through the Unix socket in the cluster's directory instead of TCP.
    pub through_socket: bool,
    /// More keywords for the test's own connections.
    pub(super) dsn_suffix: &'static str,
    store: Option<Server>,
    dir: TempDir,
    dynamic: Value,
}

pub use super::prerequisites::free_port;

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// A command that runs as the unprivileged user when the tests run as root.
pub fn as_user(program: &Path) -> Command {
    if !is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid", USER, "--regid", USER, "--init-groups", "--"]).arg(program);
    command
}

fn set_owner(path: &Path) {
    if is_root() {
        let user = nix::unistd::User::from_name(USER).unwrap().expect("user postgres exists");
        chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
    }
}

/// A script of the Python environment, by a path that the user `postgres` can follow.
pub fn venv(program: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/venv/bin").join(program);
    path.canonicalize().unwrap_or_else(|_| panic!("{} is missing: run .ci/setup test", path.display()))
}

pub fn pg_bin() -> PathBuf {
    super::prerequisites::postgres_programs().expect("PostgreSQL is installed: run .ci/setup test")
}

impl Cluster {
    /// A running store and configured members. No agent runs yet. If the leader must not change, `dynamic` needs a
    /// `retry_timeout` of at least five seconds: the disk may stand still that long, and a primary stops when the store
    /// does not answer in this time. For the same reason, there are witnesses only if `dynamic` asks for them, or
    /// `PGHERD_TEST_FAST_FAILOVER`.
    pub fn new(store: Store, kinds: &[AgentKind], dynamic: Value) -> Self {
        Self::new_in("/tmp", store, kinds, dynamic)
    }

    /// Like [`Self::new`], with the members' files below another directory.
    pub fn new_in(parent: &str, store: Store, kinds: &[AgentKind], mut dynamic: Value) -> Self {
        if !dynamic["synchronous_mode"].is_null() && dynamic["fast_failover"].is_null() {
            dynamic["fast_failover"] = json!(std::env::var("PGHERD_TEST_FAST_FAILOVER").as_deref().unwrap_or("off"));
        }
        let dir = tempfile::Builder::new().prefix("pgherd-test-").tempdir_in(parent).unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        set_owner(dir.path());
        let store = match store {
            Store::Etcd => Some(Server::etcd(&[])),
            Store::Embedded => Some(Server::embedded(&program_path("pgherd"))),
            Store::External => None,
        };
        let mut cluster = Self {
            members: Vec::new(),
            scope: "e2e".into(),
            store_port: store.as_ref().map_or_else(free_port, |store| store.port),
            over_tls: None,
            environment: Vec::new(),
            through_socket: false,
            dsn_suffix: "",
            store,
            dir,
            dynamic,
        };
        // The unprivileged user may have no right to read the checkout.
        for program in ["pgherd", "pgherdctl"] {
            let to = cluster.path(program);
            fs::copy(program_path(program), &to).unwrap();
            fs::set_permissions(&to, fs::Permissions::from_mode(0o755)).unwrap();
        }
        symlink("pgherdctl", cluster.path("patronictl")).unwrap();
        for (i, kind) in kinds.iter().enumerate() {
            cluster.configure(&format!("n{i}"), *kind);
        }
        cluster
            .write("ctl.yml", &format!("scope: {}\netcd3:\n  host: 127.0.0.1:{}\n", cluster.scope, cluster.store_port));
        cluster
    }

    /// A running, healthy cluster.
    pub async fn healthy(store: Store, kinds: &[AgentKind], dynamic: Value) -> Self {
        let mut cluster = Self::new(store, kinds, dynamic);
        for i in 0..kinds.len() {
            cluster.start(i);
        }
        cluster.wait_healthy(Duration::from_secs(90)).await;
        cluster
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::write(&path, text).unwrap();
        set_owner(&path);
    }

    /// Writes a script that the members can execute, and returns its path. In the script, `BIN/` stands for the
    /// directory of PostgreSQL's programs, and `DIR/` for that of the cluster.
    pub fn write_script(&self, name: &str, text: &str) -> PathBuf {
        let text = text.replace("BIN/", &format!("{}/", pg_bin().display()));
        self.write(name, &text.replace("DIR/", &format!("{}/", self.dir.path().display())));
        let path = self.path(name);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// Makes a member start its server by this script, which has to execute `BIN/postgres`.
    pub fn start_server_by(&self, i: usize, script: &str) {
        let programs = self.wrap_program(&pg_bin(), &format!("bin-{}", self.members[i].name), "postgres", script);
        self.reconfigure(i, |document| document["postgresql"]["bin_dir"] = json!(programs));
    }

    /// Creates a directory with the programs of `source`, of which one is replaced by a script. Returns its path.
    pub fn wrap_program(&self, source: &Path, directory: &str, program: &str, script: &str) -> PathBuf {
        self.make_dir(directory);
        let programs = self.path(directory);
        for entry in fs::read_dir(source).unwrap().map(|entry| entry.unwrap()) {
            if entry.file_name() != program {
                symlink(entry.path(), programs.join(entry.file_name())).unwrap();
            }
        }
        self.write_script(&format!("{directory}/{program}"), script);
        programs
    }

    /// Creates a directory that the members may write to.
    pub fn make_dir(&self, name: &str) {
        fs::create_dir_all(self.path(name)).unwrap();
        set_owner(&self.path(name));
    }

    /// Restarts the store on its old port and data.
    pub fn start_store(&mut self) {
        self.store.as_mut().expect("the harness runs the store").restart();
    }

    pub fn stop_store(&mut self) {
        self.store.as_mut().expect("the harness runs the store").kill();
    }

    /// Copies the store's data for [`Self::restore_store`].
    pub fn back_up_store(&self) {
        self.store.as_ref().expect("the harness runs the store").back_up();
    }

    pub fn restore_store(&mut self) {
        self.store.as_mut().expect("the harness runs the store").restore();
    }

    pub fn freeze_store(&self, frozen: bool) {
        let store = self.store.as_ref().expect("the harness runs the store");
        if frozen { store.freeze() } else { store.thaw() }
    }

    /// Runs `etcdctl`, which must succeed, and returns its output.
    pub fn etcdctl(&self, args: &[&str]) -> String {
        let mut command = Command::new("/usr/bin/etcdctl");
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints=127.0.0.1:{}", self.store_port)).args(args);
        let output = command.output().expect("etcdctl runs");
        assert!(output.status.success(), "etcdctl {args:?}: {}", stderr(&output));
        stdout(&output)
    }

    /// The full path of one of the cluster's keys in etcd.
    pub fn key(&self, name: &str) -> String {
        format!("/service/{}/{name}", self.scope)
    }

    /// A key in etcd with its revisions and its lease. `None`: the key does not exist.
    pub fn key_in_etcd(&self, name: &str) -> Option<Value> {
        let response = self.etcdctl(&["get", &self.key(name), "-w", "json"]);
        let mut response: Value = serde_json::from_str(&response).expect("etcdctl prints JSON");
        Some(response["kvs"].get_mut(0)?.take())
    }

    /// All keys of the cluster with their values.
    pub fn keys(&self) -> Vec<(String, String)> {
        let text = self.etcdctl(&["get", "--prefix", &format!("/service/{}/", self.scope)]);
        let lines: Vec<&str> = text.lines().collect();
        lines.chunks(2).map(|pair| (pair[0].to_owned(), pair.get(1).copied().unwrap_or_default().to_owned())).collect()
    }

    /// Writes a key without a lease.
    pub fn put_key(&self, key: &str, value: &str) {
        self.etcdctl(&["put", key, "--", value]);
    }

    /// The lease of the leader key in etcd, with the seconds that are left (`ttl`) and its length (`granted-ttl`).
    pub fn leader_lease(&self) -> Option<Value> {
        let lease = self.key_in_etcd("leader")?["lease"].as_i64()?;
        let response = self.etcdctl(&["lease", "timetolive", &format!("{lease:x}"), "-w", "json"]);
        Some(serde_json::from_str(&response).expect("etcdctl prints JSON"))
    }

    /// Revokes the lease of the leader key in etcd, as if its TTL had expired.
    pub fn expire_leader_key(&self) {
        if let Some(lease) = self.key_in_etcd("leader").and_then(|key| key["lease"].as_i64()) {
            self.etcdctl(&["lease", "revoke", &format!("{lease:x}")]);
        }
    }

    /// Adds a member and writes its configuration file. Its agent does not run yet.
    pub fn configure(&mut self, name: &str, kind: AgentKind) {
        let member = TestMember {
            name: name.into(),
            kind,
            api_port: free_port(),
            pg_port: free_port(),
            host: None,
            agent: None,
        };
        let data_dir = self.path(&format!("data-{name}"));
        let text = json!({
            "scope": self.scope,
            "name": name,
            "restapi": {
                "listen": format!("127.0.0.1:{}", member.api_port),
                "connect_address": format!("127.0.0.1:{}", member.api_port),
            },
            "etcd3": {"host": format!("127.0.0.1:{}", self.store_port)},
            "bootstrap": {
                "dcs": self.dynamic,
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "data-checksums"],
            },
            "postgresql": {
                "listen": format!("127.0.0.1:{}", member.pg_port),
                "connect_address": format!("127.0.0.1:{}", member.pg_port),
                "data_dir": data_dir,
                "bin_dir": pg_bin(),
                "pgpass": self.path(&format!("pgpass-{name}")),
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": "rep-pass"},
                    "rewind": {"username": "rewinder", "password": "rewind-pass"},
                },
                "parameters": {
                    "unix_socket_directories": self.dir.path(),
                    "shared_buffers": "16MB",
                },
                "pg_hba": [
                    "local all all scram-sha-256",
                    "host all all 127.0.0.1/32 scram-sha-256",
                    "host replication replicator 127.0.0.1/32 scram-sha-256",
                ],
            },
        });
        self.write(&format!("{name}.yml"), &serde_json::to_string_pretty(&text).unwrap());
        self.members.push(member);
    }

    /// Changes a member's configuration file.
    pub fn reconfigure(&self, i: usize, change: impl FnOnce(&mut Value)) {
        let file = format!("{}.yml", self.members[i].name);
        let mut document: Value = serde_json::from_str(&fs::read_to_string(self.path(&file)).unwrap()).unwrap();
        change(&mut document);
        self.write(&file, &serde_json::to_string_pretty(&document).unwrap());
    }

    pub fn start(&mut self, i: usize) {
        self.start_with(i, &[]);
    }

    /// Starts an agent with additional environment variables.
    pub fn start_with(&mut self, i: usize, environment: &[(&str, &str)]) {
        let (name, kind) = (self.members[i].name.clone(), self.members[i].kind);
        let program = match kind {
            AgentKind::Pgherd => other_version(&name).unwrap_or_else(|| self.path("pgherd")),
            AgentKind::Patroni => venv("patroni"),
        };
        let log = fs::File::options().create(true).append(true).open(self.path(&format!("{name}.log"))).unwrap();
        let mut command = self.members[i].on_host(as_user(&program));
        command.arg(self.path(&format!("{name}.yml"))).current_dir(self.dir.path()).env("HOME", self.dir.path());
        command.env_remove("RUST_LOG").stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.envs(self.environment.iter().cloned()).envs(environment.iter().copied());
        self.members[i].agent = Some(command.spawn().expect("the agent starts"));
    }

    /// Changes the program that runs a member. Its agent must not be running.
    pub fn set_kind(&mut self, i: usize, kind: AgentKind) {
        self.members[i].kind = kind;
    }

    /// The process ID of a running agent.
    pub fn agent(&self, i: usize) -> u32 {
        self.members[i].agent.as_ref().expect("the agent runs").id()
    }

    /// Sends a signal to the agent (`TERM`, `KILL`, `STOP`, `CONT`, `HUP`).
    pub fn signal_agent(&self, i: usize, name: &str) {
        signal(self.agent(i), name);
    }

    pub fn kill_agent(&mut self, i: usize) {
        if let Some(mut agent) = self.members[i].agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
    }

    /// Sends SIGTERM to the agent and waits until it has ended.
    pub fn terminate_agent(&mut self, i: usize, limit: Duration) {
        if let Some(mut agent) = self.members[i].agent.take() {
            signal(agent.id(), "TERM");
            let mut wait = Wait::at_most(limit);
            while agent.try_wait().unwrap().is_none() {
                if !wait.pause_thread() {
                    let _ = agent.kill();
                    panic!("{} did not end within {limit:?}:\n{}", self.members[i].name, self.log(i));
                }
            }
        }
    }

    /// Whether the agent was started, and not ended by the test.
    pub fn runs(&self, i: usize) -> bool {
        self.members[i].agent.is_some()
    }

    pub fn agent_has_ended(&mut self, i: usize) -> bool {
        self.members[i].agent.as_mut().is_none_or(|agent| agent.try_wait().unwrap().is_some())
    }

    /// The process ID of the guard of one of our agents, found by its command line.
    pub fn guard(&self, i: usize) -> Option<u32> {
        let data_dir = self.path(&format!("data-{}", self.members[i].name));
        let is_guard = |pid: i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let args: Vec<_> = line.split(|byte| *byte == 0).map(String::from_utf8_lossy).collect();
            args.iter().any(|arg| arg == "guard") && args.iter().any(|arg| **arg == *data_dir.to_string_lossy())
        };
        let found = process_tree::processes().into_iter().find(|process| is_guard(process.pid));
        found.map(|process| process.pid.cast_unsigned())
    }

    pub fn postmaster(&self, i: usize) -> Option<u32> {
        let file = self.path(&format!("data-{}/postmaster.pid", self.members[i].name));
        fs::read_to_string(file).ok()?.lines().next()?.trim().parse().ok()
    }

    /// The process IDs of the postmaster and its children.
    pub fn server_processes(&self, i: usize) -> Vec<u32> {
        let Some(postmaster) = self.postmaster(i) else { return Vec::new() };
        let children = fs::read_to_string(format!("/proc/{postmaster}/task/{postmaster}/children"));
        let children = children.unwrap_or_default();
        std::iter::once(postmaster).chain(children.split_whitespace().filter_map(|pid| pid.parse().ok())).collect()
    }

    pub fn kill_postmaster(&self, i: usize) {
        signal(self.postmaster(i).expect("a postmaster runs"), "KILL");
    }

    pub fn log(&self, i: usize) -> String {
        self.log_of(&self.members[i].name)
    }

    pub fn log_of(&self, name: &str) -> String {
        let text = self.whole_log_of(name);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(200)..].join("\n")
    }

    fn whole_log_of(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    /// The end of every member's log and the output of `list`, for the message of a failed test.
    pub fn dump(&self) -> String {
        let mut text = String::new();
        for i in 0..self.members.len() {
            text += &format!("==== {} ====\n{}\n", self.members[i].name, self.log(i));
        }
        text + &format!("==== list ====\n{}", stdout(&self.ctl(&["list", "-e"])))
    }

    // ---- commands ----

    fn tool(&self, program: PathBuf, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.arg("-c").arg(self.path("ctl.yml")).args(args).env("COLUMNS", "200").stdin(Stdio::null());
        command.env("XDG_CACHE_HOME", self.path("cache")).envs(self.environment.iter().cloned());
        command
    }

    /// `pgherdctl` with these arguments, for tests that do something while it runs.
    pub fn ctl_command(&self, args: &[&str]) -> Command {
        self.tool(self.path("pgherdctl"), args)
    }

    /// Runs `pgherdctl`.
    pub fn ctl(&self, args: &[&str]) -> Output {
        self.ctl_command(args).output().expect("the command runs")
    }

    /// Runs `pgherdctl`, which must succeed. Returns its stdout.
    pub fn run_ctl(&self, args: &[&str]) -> String {
        self.run_ctl_with_stderr(args).0
    }

    /// Runs `pgherdctl`, which must succeed. Returns its stdout and its stderr.
    pub fn run_ctl_with_stderr(&self, args: &[&str]) -> (String, String) {
        let output = self.ctl(args);
        let (out, err) = (stdout(&output), stderr(&output));
        assert!(output.status.success(), "{args:?}: {}\n{out}\n{err}\n{}", output.status, self.dump());
        (out, err)
    }

    /// Runs our CLI under the name `patronictl`.
    pub fn as_patronictl(&self, args: &[&str]) -> Output {
        self.tool(self.path("patronictl"), args).output().expect("the command runs")
    }

    /// Runs Patroni's own `patronictl`.
    pub fn patronictl(&self, args: &[&str]) -> Output {
        self.tool(venv("patronictl"), args).output().expect("the command runs")
    }

    // ---- SQL ----

    pub fn dsn(&self, i: usize) -> String {
        let host = if self.through_socket { self.dir.path().display().to_string() } else { self.members[i].address() };
        format!(
            "host={host} port={} user=postgres password={PASSWORD} dbname=postgres connect_timeout=2{}",
            self.members[i].pg_port, self.dsn_suffix
        )
    }

    pub async fn sql(&self, i: usize, query: &str) -> Result<Vec<Vec<Option<String>>>, String> {
        self.sql_within(Duration::from_secs(10), i, query).await
    }

    /// Like [`Self::sql`], for a statement that may take long.
    pub async fn sql_within(&self, limit: Duration, i: usize, query: &str) -> Result<Vec<Vec<Option<String>>>, String> {
        let work = async {
            let (client, connection) =
                tokio_postgres::connect(&self.dsn(i), tokio_postgres::NoTls).await.map_err(|e| e.to_string())?;
            tokio::spawn(connection);
            let messages = client.simple_query(query).await.map_err(|e| e.to_string())?;
            Ok(messages
                .into_iter()
                .filter_map(|message| match message {
                    tokio_postgres::SimpleQueryMessage::Row(row) => {
                        Some((0..row.len()).map(|c| row.get(c).map(str::to_owned)).collect())
                    }
                    _ => None,
                })
                .collect())
        };
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err("timed out".into()))
    }

    /// Whether a member's server is a standby. `None`: it does not answer.
    pub async fn is_standby(&self, i: usize) -> Option<bool> {
        let rows = self.sql(i, "SELECT pg_is_in_recovery()").await.ok()?;
        Some(rows[0][0].as_deref() == Some("t"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // With `PGHERD_TEST_KEEP` the directory of a failed test is kept for inspection.
        if std::thread::panicking() && std::env::var_os("PGHERD_TEST_KEEP").is_some() {
            let _ = Command::new("cp").arg("-r").arg(self.dir.path()).arg("/var/tmp/pgherd-test-kept").status();
        }
        for member in &mut self.members {
            if let Some(mut agent) = member.agent.take() {
                signal(agent.id(), "CONT");
                let _ = agent.kill();
                let _ = agent.wait();
            }
        }
        // A killed server would leave its shared memory behind, so each gets some time for an immediate stop.
        let servers: Vec<u32> = (0..self.members.len()).filter_map(|i| self.postmaster(i)).collect();
        for i in 0..self.members.len() {
            self.server_processes(i).into_iter().for_each(|pid| signal(pid, "CONT"));
        }
        servers.iter().for_each(|pid| signal(*pid, "QUIT"));
        let mut wait = Wait::at_most(Duration::from_secs(3));
        while servers.iter().any(|pid| is_running(*pid)) && wait.pause_thread() {}
        drop(self.store.take());
        // Processes that still use the directory (a running base backup, an orphaned backend) are killed as well. While
        // one of them writes there, the directory cannot be removed.
        let mut wait = Wait::at_most(Duration::from_secs(10));
        while wait.pause_thread() {
            let left = processes_in(self.dir.path());
            if left.is_empty() {
                break;
            }
            left.into_iter().for_each(|pid| signal(pid, "KILL"));
        }
    }
}

/// The processes whose command line or working directory contains this directory. The command line of a backend does
/// not.
fn processes_in(dir: &Path) -> Vec<u32> {
    let uses_it = |pid: i32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command).contains(&*dir.to_string_lossy())
            || fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(dir))
    };
    let all = process_tree::processes().into_iter().map(|process| process.pid);
    all.filter(|pid| uses_it(*pid)).map(i32::cast_unsigned).collect()
}

/// With `PGHERD_TEST_OTHER_VERSION`, the member `n1` runs that program, beside members of this version.
fn other_version(member: &str) -> Option<PathBuf> {
    std::env::var_os("PGHERD_TEST_OTHER_VERSION").filter(|_| member == "n1").map(PathBuf::from)
}

/// `PGHERD_TEST_PROGRAMS` names a directory with another build of the programs.
pub fn program_path(program: &str) -> String {
    let own = match program {
        "pgherd" => env!("CARGO_BIN_EXE_pgherd"),
        _ => env!("CARGO_BIN_EXE_pgherdctl"),
    };
    std::env::var("PGHERD_TEST_PROGRAMS").map_or_else(|_| own.to_owned(), |directory| format!("{directory}/{program}"))
}

/// Sends a signal (`TERM`, `KILL`, `STOP`, …) to a process, which may have ended already.
pub fn signal(pid: u32, name: &str) {
    let signal: Signal = format!("SIG{name}").parse().expect("the name of a signal");
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
}

/// Whether a process exists and is no zombie.
pub fn is_running(pid: u32) -> bool {
    process_tree::process(pid.cast_signed()).is_some_and(|process| !process.is_zombie)
}

/// Changes a process's limit for a resource, such as `nofile`. `None`: the highest that it may have.
pub fn set_limit(pid: u32, resource: &str, limit: Option<u32>) {
    let (pid, option) = (pid.to_string(), format!("--{resource}"));
    let prlimit = |args: &[&str]| {
        let output = as_user(Path::new("prlimit")).args(["--pid", &pid]).args(args).output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        stdout(&output).trim().to_owned()
    };
    let most = prlimit(&[&option, "--noheadings", "--output", "HARD"]);
    let limit = limit.map_or_else(|| most.clone(), |limit| limit.to_string());
    prlimit(&[&format!("{option}={limit}:{most}")]);
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Sends an HTTP request and returns status and body. `None`: no response within three seconds.
pub async fn http(method: &str, port: u16, path: &str, body: Option<String>) -> Option<(u16, String)> {
    http_within(Duration::from_secs(3), method, port, path, body).await
}

/// Like [`http`], with another timeout.
pub async fn http_within(
    limit: Duration,
    method: &str,
    port: u16,
    path: &str,
    body: Option<String>,
) -> Option<(u16, String)> {
    http_to(("127.0.0.1", port), limit, method, path, body).await
}

async fn http_to(
    address: (&str, u16),
    limit: Duration,
    method: &str,
    path: &str,
    body: Option<String>,
) -> Option<(u16, String)> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let work = async {
        let mut socket = tokio::net::TcpStream::connect(address).await.ok()?;
        let body = body.unwrap_or_default();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes()).await.ok()?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).await.ok()?;
        let text = String::from_utf8_lossy(&response).into_owned();
        let (head, body) = text.split_once("\r\n\r\n")?;
        let code = head.split(' ').nth(1)?.parse().ok()?;
        Some((code, body.to_owned()))
    };
    tokio::time::timeout(limit, work).await.ok()?
}
