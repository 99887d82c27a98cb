//! `pgherd init` and `pgherd join`: three members on this machine, each below its own directory, with the cluster's own
//! etcd servers.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::harness::program_path;
use crate::support::processes::{kill_processes_of, processes_of};
use crate::support::wait::Wait;
use crate::support::{prerequisites, unprivileged};

const LIMIT: Duration = Duration::from_secs(90);

/// The last line that the commands print while they run a member.
const RUNS: &str = "Ctrl-C stops this member";

/// A machine with several members.
struct Machine {
    dir: tempfile::TempDir,
    members: Vec<Member>,
}

/// A command that runs a member.
struct Member {
    dir: PathBuf,
    process: Child,
}

impl Member {
    fn output(&self) -> String {
        fs::read_to_string(self.dir.join("output")).unwrap_or_default()
    }

    /// What the command has printed, and the end of the logs, for failures.
    fn report(&self) -> String {
        let tail = |name: &str| {
            let text = fs::read_to_string(self.dir.join(name)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            format!("\n{name}:\n{}", lines[lines.len().saturating_sub(30)..].join("\n"))
        };
        self.output() + &tail("etcd.log") + &tail("pgherd.log")
    }

    fn wait_for(&mut self, text: &str) {
        let mut wait = Wait::at_most(LIMIT);
        while !self.output().contains(text) {
            let ended = self.process.try_wait().unwrap();
            assert!(ended.is_none() && wait.pause_thread(), "no {text:?}: {ended:?}\n{}", self.report());
        }
    }

    /// Ctrl-C.
    fn stop(&mut self) {
        send(self.process.id(), Signal::SIGINT);
        let mut wait = Wait::at_most(LIMIT);
        while self.process.try_wait().unwrap().is_none() {
            assert!(wait.pause_thread(), "the member does not stop:\n{}", self.output());
        }
    }
}

fn send(pid: u32, signal: Signal) {
    let pid = nix::unistd::Pid::from_raw(pid.cast_signed());
    let _ = nix::sys::signal::kill(pid, signal);
}

impl Drop for Machine {
    /// The programs get SIGTERM when the command that runs them dies. What is left after a failure is killed.
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.process.kill();
            let _ = member.process.wait();
        }
        kill_processes_of(self.dir.path());
    }
}

impl Machine {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), members: Vec::new() }
    }

    fn dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(member.to_string())
    }

    /// Starts `pgherd init` or `pgherd join` below the directory of this member. The last call for it is repeated if
    /// `args` is empty.
    fn start(&mut self, member: usize, args: &[&str]) -> &mut Member {
        let dir = self.dir(member);
        fs::create_dir_all(&dir).unwrap();
        let output = File::create(dir.join("output")).unwrap();
        let process = command(args).arg("--dir").arg(&dir).stdout(output.try_clone().unwrap()).stderr(output).spawn();
        self.members.push(Member { dir, process: process.unwrap() });
        self.members.last_mut().unwrap()
    }

    fn ctl(&self, member: usize, args: &[&str]) -> Output {
        let config = self.dir(member).join("demo.yml");
        let mut command = Command::new(program_path("pgherdctl"));
        command.arg("-c").arg(config).args(args).stdin(Stdio::null()).output().unwrap()
    }

    fn succeeds(&self, member: usize, args: &[&str]) -> String {
        let output = self.ctl(member, args);
        assert!(output.status.success(), "{args:?}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(program_path("pgherd"));
    command.args(args).stdin(Stdio::null());
    command
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Options with ports that no other test uses.
fn ports() -> [String; 3] {
    // etcd needs two in a row.
    let pairs = std::iter::repeat_with(|| [prerequisites::free_port(), prerequisites::free_port()]);
    let [etcd, _] = pairs.into_iter().find(|[first, second]| first + 1 == *second).unwrap();
    let [port, api] = [prerequisites::free_port(), prerequisites::free_port()];
    [format!("--port={port}"), format!("--api-port={api}"), format!("--etcd-port={etcd}")]
}

fn with_ports<'a>(args: &[&'a str], ports: &'a [String; 3]) -> Vec<&'a str> {
    args.iter().copied().chain(ports.iter().map(String::as_str)).collect()
}

#[test]
fn an_interrupted_start_leaves_nothing_running() {
    unprivileged::run(async {
        let mut machine = Machine::new();
        let member = machine.start(1, &with_ports(&["init", "demo"], &ports()));
        member.wait_for("PostgreSQL");
        let dir = member.dir.clone();
        let mut wait = Wait::at_most(LIMIT).every(Duration::from_millis(5));
        while !processes_of(&dir).iter().any(|(_, line)| line.contains("-D ") || line.starts_with("postgres")) {
            assert!(wait.pause_thread(), "PostgreSQL does not start:\n{}", machine.members[0].report());
        }
        machine.members[0].stop();
        assert!(machine.members[0].output().contains("interrupted"), "{}", machine.members[0].output());
        assert_eq!(processes_of(&dir), []);
    });
}

#[test]
fn three_members_join_lose_one_and_return() {
    unprivileged::run(async { three_members() });
}

fn three_members() {
    let mut machine = Machine::new();
    let first = machine.start(1, &with_ports(&["init", "demo", "--name", "node1", "--site", "dc1"], &ports()));
    first.wait_for(RUNS);
    let output = first.output();
    assert!(output.contains("node1 leads cluster demo"), "{output}");
    let (address, token) = invitation(&output);
    let (address, token) = (address.as_str(), token.as_str());

    // Another CA: the secret is not sent.
    let wrong = if token.starts_with('A') { token.replacen('A', "B", 1) } else { format!("A{}", &token[1..]) };
    let dir = machine.dir(9).display().to_string();
    let refused = command(&["join", address, "--token", &wrong, "--dir", &dir]).output().unwrap();
    assert!(!refused.status.success() && text(&refused).contains("is not the cluster of this token"), "{refused:?}");
    the_certificate_of_the_authority_proves_nothing(&machine, token);

    for (member, name) in [(2, "node2"), (3, "node3")] {
        let joined = machine.start(member, &with_ports(&["join", address, "--token", token, "--name", name], &ports()));
        joined.wait_for(&format!("{name} follows the leader of cluster demo"));
    }
    machine.members[2].wait_for("etcd has 3 servers");
    machine.succeeds(1, &["wait", "demo", "--for", "healthy"]);
    let in_site = text(&machine.ctl(1, &["list", "demo", "--site", "dc1", "-f", "name"]));
    assert_eq!(in_site.trim(), "node1", "a host that joins does not get the site of another one");
    machine.succeeds(3, &["query", "-c", "CREATE TABLE kept AS SELECT 1 AS one"]);
    let uri = follow_steps_for_an_application(&output);

    overrides_are_named(&machine);

    // A host is lost: the others elect a leader, because two of three etcd servers are left.
    kill_processes_of(&machine.dir(1));
    let _ = machine.members.remove(0).process.wait();
    let insert = ["query", "demo", "-U", "postgres", "-c", "INSERT INTO kept VALUES (2)"];
    let mut wait = Wait::at_most(LIMIT);
    while !machine.ctl(2, &insert).status.success() {
        assert!(wait.pause_thread(), "{}", text(&machine.ctl(2, &insert)));
    }

    let mut psql = Command::new(prerequisites::postgres_programs().unwrap().join("psql"));
    let uri = format!("{uri}&sslmode=verify-full&sslrootcert={}", machine.dir(1).join("tls/ca.pem").display());
    let written = psql.args([&uri, "-Xc", "CREATE TABLE orders ()"]).env("PGPASSWORD", "secret").output().unwrap();
    assert!(written.status.success(), "{}", text(&written));
    let other_user = machine.ctl(2, &["query", "-U", "app", "-c", "SELECT 1"]);
    assert!(text(&other_user).contains("no password supplied"), "{}", text(&other_user));

    // The same commands start the members again; those that have joined need no token.
    machine.members.iter_mut().for_each(Member::stop);
    machine.members.clear();
    machine.start(1, &["init", "demo"]);
    machine.start(2, &["join", address]);
    machine.start(3, &["join", address]);
    machine.members.iter_mut().for_each(|member| member.wait_for(RUNS));
    machine.succeeds(2, &["wait", "demo", "--for", "healthy"]);
    // The lost member was rewound. Otherwise its data would have been replaced.
    let files = fs::read_dir(machine.dir(1)).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    assert_eq!(files.filter(|name| name.contains(".failed-")).collect::<Vec<_>>(), [""; 0]);
    let rows = machine
        .succeeds(1, &["query", "demo", "-U", "postgres", "-c", "SELECT count(*) FROM kept", "--format", "json"]);
    let rows: Value = serde_json::from_str(&rows).unwrap();
    assert!(rows.to_string().contains('2'), "{rows}");
}

/// Every server can present it beside a certificate of its own.
fn the_certificate_of_the_authority_proves_nothing(machine: &Machine, token: &str) {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = machine.dir.path().join("impostor.pem");
    fs::write(&file, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
    let address = format!("127.0.0.1:{}", prerequisites::free_port());
    let mut server = Command::new("openssl");
    server.args(["s_server", "-quiet", "-www", "-accept", &address, "-cert"]).arg(&file);
    let mut server = server.arg("-cert_chain").arg(machine.dir(1).join("tls/ca.pem")).spawn().unwrap();
    let mut wait = Wait::at_most(LIMIT);
    while std::net::TcpStream::connect(&address).is_err() && wait.pause_thread() {}
    let mut join = command(&with_ports(&["join", &address], &ports()));
    let refused = join.arg("--dir").arg(machine.dir(9)).env("PGHERD_TOKEN", token).output().unwrap();
    server.kill().and_then(|()| server.wait()).unwrap();
    let is_told = text(&refused).contains("is not the cluster of this token") && text(&refused).contains("certificate");
    assert!(refused.status.code() == Some(4) && is_told, "{refused:?}");
}

/// `edit-config` says what keeps a setting from being in force, and its advice ends that.
fn overrides_are_named(machine: &Machine) {
    let sql = |statement: &str| machine.succeeds(1, &["psql", "--", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement]);
    let edit = |setting: &str| text(&machine.ctl(1, &["edit-config", "-s", setting, "--dry-run"]));
    for (statement, parameter, origin) in [
        ("ALTER SYSTEM SET work_mem = '5MB'", "work_mem=9MB", "on node1 by ALTER SYSTEM"),
        ("ALTER ROLE app SET timezone = 'UTC'", "TimeZone=CET", "node3 by ALTER ROLE app;"),
        ("ALTER DATABASE app SET jit = off", "jit=on", "by ALTER ROLE ALL IN DATABASE app;"),
        ("ALTER ROLE app IN DATABASE app SET my.flag = 1", "my.flag=2", "by ALTER ROLE app IN DATABASE app;"),
    ] {
        let setting = format!("postgresql.parameters.{parameter}");
        let until = |is_done: &dyn Fn(&str) -> bool| {
            let found = (0..100).map(|_| edit(&setting)).find(|said| is_done(said));
            found.unwrap_or_else(|| panic!("{statement}: {}", edit(&setting)))
        };
        sql(statement);
        let said = until(&|said| said.contains(origin));
        let (_, removal) = said.lines().find_map(|line| line.split_once("to remove that: ")).unwrap();
        shell(&format!("export PATRONICTL_CONFIG_FILE={}; {removal}", machine.dir(1).join("demo.yml").display()));
        until(&|said| !said.contains("overrid"));
    }
    let of_file = edit("postgresql.parameters.password_encryption=md5");
    assert!(of_file.contains("on node2 by /") && of_file.contains("demo.yml; delete it there"), "{of_file}");
    assert!(edit("postgresql.max_connections=300").contains("did you mean `postgresql.parameters.max_connections`"));
    let rules = "[local all all scram-sha-256, hostssl all all 10.0.0.0/33 reject]";
    let wrong = machine.ctl(1, &["edit-config", "-s", &format!("postgresql.pg_hba={rules}"), "--force"]);
    assert!(wrong.status.code() == Some(9) && text(&wrong).contains("invalid CIDR mask"), "{}", text(&wrong));
    assert_eq!(machine.ctl(1, &["check", "--only", "settings"]).status.code(), Some(2));
    machine.succeeds(1, &["edit-config", "--undo", "--yes"]);
    machine.succeeds(1, &["check", "--only", "settings"]);
}

/// Runs the commands that `init` has printed, with the password `secret`. Returns the output of the last one.
fn follow_steps_for_an_application(output: &str) -> String {
    let steps: Vec<&str> = output.lines().filter(|line| line.starts_with("pgherdctl ")).collect();
    shell(&format!("yes secret | {}", steps.join("\n"))).lines().last().unwrap().to_owned()
}

/// Runs a script without a terminal, so that psql reads a password from its input.
fn shell(script: &str) -> String {
    let programs = Path::new(&program_path("pgherdctl")).with_file_name("");
    let script = format!("PATH={}:$PATH; {script}", programs.display());
    let ran = Command::new("setsid").args(["--wait", "sh", "-ec", &script]).stdin(Stdio::null()).output().unwrap();
    assert!(ran.status.success(), "{script}: {}", text(&ran));
    String::from_utf8(ran.stdout).unwrap()
}

/// The address and the token in the line that invites other hosts.
fn invitation(output: &str) -> (String, String) {
    let line = output.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
    let words: Vec<&str> = line.split([' ', '=']).collect();
    (words[4].to_owned(), words[1].to_owned())
}

#[test]
fn backups_need_a_pgbackrest_that_knows_the_server() {
    unprivileged::run(async {
        let machine = Machine::new();
        let (programs, dir) = (machine.dir.path(), machine.dir(1));
        fs::write(programs.join("pgbackrest"), "#!/bin/sh\necho pgBackRest 2.45\n").unwrap();
        fs::set_permissions(programs.join("pgbackrest"), PermissionsExt::from_mode(0o755)).unwrap();
        let (server, usual) = (prerequisites::postgres_version(17).unwrap(), std::env::var("PATH").unwrap());
        let mut init = command(&with_ports(&["init", "demo", "--dry-run"], &ports()));
        init.env("PATH", format!("{}:{}:{usual}", programs.display(), server.display()));
        let output = init.arg("--backup").arg(programs).arg("--dir").arg(&dir).output().unwrap();
        assert!(!output.status.success() && text(&output).contains("install pgBackRest 2.52"), "{}", text(&output));
    });
}

#[test]
fn hosts_join_at_once_with_another_dcs_and_backups() {
    unprivileged::run(async { with_another_dcs() });
}

fn with_another_dcs() {
    let mut machine = Machine::new();
    let (listen, backups) = (format!("127.0.0.1:{}", prerequisites::free_port()), machine.dir(7));
    let (url, other_dir) = (format!("etcd3://{listen}/ours"), machine.dir(9).display().to_string());
    let refusal = |args: &[&str]| {
        let output = command(args).args(["--dir", &other_dir]).output().unwrap();
        assert!(!output.status.success() && !Path::new(&other_dir).exists(), "{output:?}");
        text(&output)
    };
    let mut store = command(&["dcs", "--listen", &listen, "--data-dir"]);
    let process = store.arg(machine.dir(8)).stderr(Stdio::null()).spawn().unwrap();
    machine.members.push(Member { dir: machine.dir(8), process });
    let init = ["init", "demo", "--name", "node1", "--dcs", &url, "--backup", backups.to_str().unwrap()];
    assert!(refusal(&init).contains("it is no directory"));
    fs::create_dir(&backups).unwrap();
    let [port, api_port, _] = ports();
    machine.start(1, &[&init[..], &[&port, &api_port]].concat()).wait_for(RUNS);
    assert!(refusal(&init).contains("the DCS has a cluster demo already"));

    let (address, revoked) = invitation(&machine.members[1].output());
    let (_, expired) = invitation(&machine.succeeds(1, &["invite", "--for", "1s"]));
    machine.succeeds(1, &["invite", "--revoke"]);
    assert!(refusal(&["join", &address, "--token", &revoked]).contains("was revoked"));
    // Each refusal takes a second.
    assert!((0..5).any(|_| refusal(&["join", &address, "--token", &expired]).contains("not valid any more")));
    let (_, token) = invitation(&machine.succeeds(1, &["invite", "--uses", "3"]));
    assert!(refusal(&["join", &address, "--token", &token, "--name", "node1"]).contains("a member that runs"));
    assert!(refusal(&["join", &address, "--token", &token, "--name", "Node1"]).contains("from that of node1"));
    // The DCS has the port that etcd would get.
    let taken = format!("--etcd-port={}", listen.rsplit(':').next().unwrap());
    for (member, name) in [(2, "node2"), (3, "node3")] {
        let [port, api_port, _] = ports();
        machine.start(member, &["join", &address, "--token", &token, "--name", name, &port, &api_port, &taken]);
    }
    machine.members[2..].iter_mut().for_each(|member| member.wait_for(RUNS));
    machine.succeeds(2, &["wait", "demo", "--for", "healthy"]);
    let open = machine.succeeds(3, &["invite", "--list"]);
    assert!(open.lines().count() == 2 && open.contains("2 of 3") && open.contains("node2 (127.0.0.1)"), "{open}");
    assert!((1..=3).all(|member| !machine.dir(member).join("etcd.yml").exists()));
    machine.succeeds(3, &["switchover", "demo", "--candidate", "node3", "--yes"]);
    machine.succeeds(3, &["backup", "create", "demo"]);
    assert!(backups.join("backup/demo/latest").exists());
    assert_eq!(machine.succeeds(2, &["psql", "--", "-XAtc", "SHOW archive_timeout"]), "1min\n");
    assert!(
        refusal(&["init", "demo", "--backup", backups.to_str().unwrap()]).contains("has backups of another cluster")
    );
    let restore = ["init", "demo", "--restore", "--backup", backups.to_str().unwrap()];
    assert!(refusal(&restore).contains("demo still runs on node"));
    for (option, words) in [("--data-dir=/usr/new", "/usr/new"), ("--data-dir=/usr", "such as --data-dir /usr/data")] {
        assert!(refusal(&["init", "demo", option]).contains(words), "{option}");
    }
    let [port, ..] = ports();
    assert!(refusal(&["init", "demo", &port, &port.replace("--", "--api-")]).contains("two programs would use port"));
    assert!(refusal(&["init", "demo", "--backup", "/usr"]).contains("cannot write there"));
    machine.succeeds(2, &["edit-config", "-p", "synchronous_commit=local", "--yes"]);
    let outdated = "CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en' COLLATION_VERSION '1'";
    machine.succeeds(2, &["query", "-c", outdated]);
    let is_named = |found: String| found.contains("by synchronous_commit") && found.contains("now: shop on node1");
    assert!((0..30).any(|_| is_named(text(&machine.ctl(2, &["doctor"])))), "{}", text(&machine.ctl(2, &["doctor"])));
    a_restore_does_not_bring_old_passwords_back(&machine);
}

fn a_restore_does_not_bring_old_passwords_back(machine: &Machine) {
    let old = fs::read_to_string(machine.dir(1).join("secrets/demo/superuser")).unwrap();
    let uri = machine.succeeds(1, &["dsn", "--uri", "--user", "postgres", "--database", "postgres"]);
    let opens = || {
        let mut psql = Command::new(prerequisites::postgres_programs().unwrap().join("psql"));
        psql.args([uri.trim(), "-Xwc", "SELECT"]).env("PGPASSWORD", old.trim()).output().unwrap().status.success()
    };
    machine.succeeds(1, &["restore-point", "before"]);
    assert!(opens());
    what_would_stay_open_stops_a_rotation(machine);
    let done = machine.succeeds(1, &["rotate", "authority", "--yes"]);
    assert!(done.contains("until you change the access to the DCS"), "{done}");
    assert!(!opens());
    machine.succeeds(2, &["restore", "demo", "--to-name", "before", "--yes", "--wait"]);
    assert!(!opens());
}

/// Each of these settings of a standby is named until it is taken back.
fn what_would_stay_open_stops_a_rotation(machine: &Machine) {
    let (file, copy) = (machine.dir(2).join("demo.yml"), machine.dir(2).join("copy.pem"));
    fs::copy(machine.dir(2).join("tls/ca.pem"), &copy).unwrap();
    let original = fs::read_to_string(&file).unwrap();
    let reload = |document: &str, is_applied: &dyn Fn(&Output) -> bool| {
        fs::write(&file, document).unwrap();
        machine.succeeds(1, &["reload", "demo", "node2", "--yes"]);
        let (mut wait, plan) = (Wait::at_most(LIMIT), || machine.ctl(1, &["rotate", "authority", "--dry-run"]));
        while !is_applied(&plan()) {
            assert!(wait.pause_thread(), "{document}: {}", text(&plan()));
        }
    };
    for (path, value) in [
        (&["restapi", "cafile"][..], copy.to_str().unwrap()),
        (&["postgresql", "parameters", "ssl_ca_file"], copy.to_str().unwrap()),
        (&["postgresql", "recovery_conf", "recovery_min_apply_delay"], "1h"),
    ] {
        let mut document = serde_json::json!(pgherd::config::yaml::read(&original).unwrap());
        *path.iter().fold(&mut document, |place, key| &mut place[key]) = value.into();
        reload(&document.to_string(), &|plan| !plan.status.success() && text(plan).contains(path[path.len() - 1]));
    }
    reload(&original, &|plan| plan.status.success());
}

#[test]
fn a_server_that_was_started_by_hand_is_taken_over() {
    unprivileged::run(async {
        let mut machine = Machine::new();
        let (data, bin) = (machine.dir(5), prerequisites::postgres_programs().unwrap());
        let run = |program: &str, args: &[&str]| {
            let output = Command::new(bin.join(program)).args(args).env("PGDATA", &data).output().unwrap();
            assert!(output.status.success(), "{program}: {}", text(&output));
            text(&output)
        };
        let (port, [_, api_port, etcd_port]) = (prerequisites::free_port().to_string(), ports());
        let sql =
            |sql: &str| run("psql", &["-XAt", "-h", "127.0.0.1", "-p", &port, "-U", "dba", "postgres", "-c", sql]);
        run("initdb", &["--no-sync", "--username=dba", "--auth=trust"]);
        let options = format!("-p {port} -k '' -c work_mem=9MB -c max_prepared_transactions=3");
        run("pg_ctl", &["start", "-o", &options, "-l", data.join("log").to_str().unwrap()]);
        sql("CREATE TABLE kept AS SELECT 7 AS id; BEGIN; CREATE TABLE prepared (); PREPARE TRANSACTION 'open'");
        sql("ALTER SYSTEM SET synchronous_standby_names = 'made_by_hand'");

        let init = ["init", "demo", "--yes", "--data-dir", data.to_str().unwrap(), &api_port, &etcd_port];
        machine.start(1, &init).wait_for(RUNS);
        assert_eq!(sql("SHOW synchronous_standby_names"), "\n");
        sql("COMMIT PREPARED 'open'");
        assert_eq!(sql("SELECT id, current_setting('work_mem') FROM kept"), "7|9MB\n");
        assert!(fs::read_to_string(data.join("postgresql.conf.before-pgherd")).unwrap().contains("#work_mem"));
    });
}
