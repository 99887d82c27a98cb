//! The agent as a process: its messages to systemd, reloads, refused starts, and its duties as process number 1.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, Store, as_user, free_port, http, pg_bin, stderr};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

/// The message that an agent sends regularly while its loop works.
const WORKS: &str = "WATCHDOG=1";

/// The test's end of the socket that systemd would read.
struct FakeSystemd(UnixDatagram);

impl FakeSystemd {
    fn new(path: &Path) -> Self {
        let socket = UnixDatagram::bind(path).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
        socket.set_read_timeout(Some(LONG)).unwrap();
        Self(socket)
    }

    /// Receives the next message, which must start with `start`. [`WORKS`] and the status may come in between.
    fn expect_message(&self, start: &str) -> String {
        loop {
            let mut buffer = [0; 1024];
            let length = self.0.recv(&mut buffer).unwrap_or_else(|error| panic!("no {start}: {error}"));
            let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if message.starts_with(start) {
                return message;
            }
            assert!(message == WORKS || message.starts_with("STATUS="), "{message} instead of {start}");
        }
    }
}

fn micros() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).unwrap();
    u64::try_from(now.tv_sec() * 1_000_000 + now.tv_nsec() / 1000).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_notifies_systemd_reloads_its_file_and_refuses_wrong_starts() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 3});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd, AgentKind::Pgherd], settings);
    let logs = cluster.path("logs");
    fs::create_dir(&logs).unwrap();
    fs::set_permissions(&logs, fs::Permissions::from_mode(0o777)).unwrap();
    let log = || fs::read_to_string(logs.join("patroni.log")).unwrap_or_default();
    let env = cluster
        .write_script("env.sh", "#!/bin/sh\nenv > DIR/environment.new\nmv DIR/environment.new DIR/environment\n");
    cluster.reconfigure(0, |document| {
        document["log"] =
            json!({"dir": logs, "type": "json", "mode": 0o640, "format": [{"levelname": "lvl"}, "message"]});
        document["postgresql"]["callbacks"] = json!({"on_start": env});
    });
    let notify = cluster.path("notify");
    let systemd = FakeSystemd::new(&notify);
    let notify = notify.display().to_string();
    let watchdog = ("WATCHDOG_USEC", "20000000");
    cluster.start_with(0, &[("NOTIFY_SOCKET", &notify), watchdog, ("PATRONI_LOG_MAX_QUEUE_SIZE", "5000")]);
    let ready = systemd.expect_message("READY=1\n");
    assert!(ready.contains(&format!("MAINPID={}\n", cluster.agent(0))), "{ready}");
    systemd.expect_message(WORKS);
    cluster.wait_leader(LONG, |leader| leader == 0).await;

    // The log file has the configured mode, and its JSON lines have the renamed fields.
    assert_eq!(fs::metadata(logs.join("patroni.log")).unwrap().permissions().mode() & 0o777, 0o640);
    let lines = log();
    let line: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
    assert!(line["lvl"] == "INFO" && line["message"].as_str().unwrap().starts_with("pgherd "), "{line}");

    // Child processes inherit neither our variables nor systemd's socket.
    let written = || fs::read_to_string(cluster.path("environment")).unwrap_or_default();
    cluster.until("the callback", LONG, async || !written().is_empty()).await;
    let environment = written();
    let postmaster = fs::read_to_string(format!("/proc/{}/environ", cluster.postmaster(0).unwrap())).unwrap();
    for text in [environment, postmaster] {
        assert!(text.contains("HOME=") && !text.contains("PATRONI_") && !text.contains("NOTIFY_SOCKET"), "{text}");
    }

    refuses_a_duplicate_name(&cluster);
    refuses_data_of_another_cluster(&mut cluster).await;
    regains_access_after_a_reload_of_pg_hba(&mut cluster, &systemd).await;
    applies_a_reload(&cluster, &systemd, &log).await;

    cluster.signal_agent(0, "TERM");
    systemd.expect_message("STOPPING=1\n");
    cluster.wait_agent_ended(0, LONG).await;
}

/// An agent does not start while another one with the same name runs.
fn refuses_a_duplicate_name(cluster: &Cluster) {
    let mut twin: Value = serde_json::from_str(&fs::read_to_string(cluster.path("n0.yml")).unwrap()).unwrap();
    twin["restapi"] = json!({"listen": format!("127.0.0.1:{}", free_port())});
    twin["postgresql"]["data_dir"] = json!(cluster.path("data-twin"));
    twin.as_object_mut().unwrap().remove("log");
    let final_message = "CRITICAL: Can't start; there is already a node named 'n0' running";
    let start = |document: &Value| {
        cluster.write("twin.yml", &document.to_string());
        let output = as_user(&cluster.path("pgherd")).arg(cluster.path("twin.yml")).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
        stderr(&output)
    };
    let logged = start(&twin);
    assert_eq!((logged.matches(final_message).count(), logged.matches("already a node").count()), (1, 1), "{logged}");
    // When the log goes to a file, the message is in the file and on stderr.
    fs::create_dir(cluster.path("logs/twin")).unwrap();
    fs::set_permissions(cluster.path("logs/twin"), fs::Permissions::from_mode(0o777)).unwrap();
    twin["log"] = json!({"dir": cluster.path("logs/twin")});
    let logged = start(&twin);
    assert!(logged.contains("already a node named 'n0'"), "{logged}");
    let log = fs::read_to_string(cluster.path("logs/twin/patroni.log")).unwrap();
    assert_eq!(log.matches(final_message).count(), 1, "{log}");

    // A member whose response is not valid HTTPS counts as running.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/patroni", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(b"no certificate of mine\n");
        }
    });
    let key = cluster.key("members/strange");
    cluster.put_key(&key, &json!({"api_url": url, "state": "running"}).to_string());
    twin["name"] = "strange".into();
    let logged = start(&twin);
    assert!(logged.contains("already a node named 'strange' running (it cannot be understood: "), "{logged}");
    cluster.etcdctl(&["del", &key]);
}

/// A member with the data of another cluster does not start. It logs that systemd's socket cannot be reached.
async fn refuses_data_of_another_cluster(cluster: &mut Cluster) {
    let data = cluster.path("data-n1");
    let made = as_user(&pg_bin().join("initdb")).arg("-D").arg(&data).args(["-N", "-U", "postgres"]).output().unwrap();
    assert!(made.status.success(), "{}", stderr(&made));
    cluster.start_with(1, &[("NOTIFY_SOCKET", "/nowhere/notify")]);
    cluster.wait_agent_ended(1, LONG).await;
    let logged = cluster.log(1);
    assert!(logged.contains("systemd cannot be notified: NOTIFY_SOCKET=/nowhere/notify: "), "{logged}");
    assert!(logged.contains("CRITICAL: system ID mismatch, node n1 belongs to a different cluster: "), "{logged}");
    assert!(data.join("PG_VERSION").exists() && cluster.postmaster(1).is_none());
}

/// When `pg_hba` rules lock the agent out, a reload with correct rules restores its access.
async fn regains_access_after_a_reload_of_pg_hba(cluster: &mut Cluster, systemd: &FakeSystemd) {
    let is = async |cluster: &Cluster, state: &str| cluster.status(0).await.is_some_and(|now| now["state"] == state);
    let rules = |cluster: &Cluster, lines: Value| {
        cluster.reconfigure(0, |document| document["postgresql"]["pg_hba"] = lines);
        cluster.signal_agent(0, "HUP");
        for message in ["RELOADING=1\n", "READY=1\n"] {
            systemd.expect_message(message);
        }
    };
    rules(cluster, json!(["local all all trust", "host all all all reject"]));
    let out = async || cluster.sql(0, "SELECT 1").await.is_err();
    cluster.until("all TCP connections are rejected", LONG, out).await;
    cluster.through_socket = true;
    let sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    cluster.sql(0, sessions).await.unwrap();
    cluster.until("the agent has no connection", LONG, async || is(cluster, "unknown").await).await;
    // The warning is logged once, not in every cycle.
    let seen = async || cluster.dcs_last_seen(0).await.unwrap_or_default();
    let began = seen().await;
    cluster.until("three more cycles", LONG, async || seen().await > began + 3).await;
    let log = fs::read_to_string(cluster.path("logs/patroni.log")).unwrap();
    let warnings = log.lines().filter(|line| line.contains("the server is up, but could not be observed: "));
    assert_eq!(warnings.map(|line| line.contains("WARNING")).collect::<Vec<_>>(), [true], "{log}");
    rules(
        cluster,
        json!(["local all all trust", "host all all all scram-sha-256", "host replication all all scram-sha-256"]),
    );
    cluster.through_socket = false;
    cluster.until("the agent is connected", LONG, async || is(cluster, "running").await).await;
    cluster.wait_leader(LONG, |leader| leader == 0).await;
}

/// A reload changes log, tags and REST address. A file or setting that is invalid leaves the old settings in force.
async fn applies_a_reload(cluster: &Cluster, systemd: &FakeSystemd, log: &dyn Fn() -> String) {
    let port = free_port();
    cluster.reconfigure(0, |document| {
        document["log"]["type"] = json!("plain");
        document["log"]["format"] = json!("%(levelname)s <%(name)s> %(message)s");
        document["log"]["level"] = json!("DEBUG");
        document["log"]["loggers"] = json!({"patroni.ha": "INFO"});
        document["log"]["traceback_level"] = json!("DEBUG");
        document["tags"] = json!({"zone": "a"});
        document["restapi"]["listen"] = json!(format!("127.0.0.1:{port}"));
        document["restapi"]["connect_address"] = json!(format!("127.0.0.1:{port}"));
    });
    let before = micros();
    cluster.signal_agent(0, "HUP");
    let reloading = systemd.expect_message("RELOADING=1\nMONOTONIC_USEC=");
    let at: u64 = reloading.split(['=', '\n']).nth(3).unwrap().parse().unwrap();
    assert!(at >= before, "{at} {before}");
    systemd.expect_message("READY=1\n");
    let status = async || {
        let (_, body) = http("GET", port, "/patroni", None).await?;
        serde_json::from_str::<Value>(&body).ok()
    };
    cluster.until("the new address", LONG, async || status().await.is_some_and(|s| s["tags"]["zone"] == "a")).await;
    cluster.until("the end of the old address", LONG, async || cluster.get(0, "/patroni").await.is_none()).await;
    cluster.until("plain lines", LONG, async || log().contains("DEBUG <patroni")).await;

    // A syntax error anywhere in the file: none of its settings are applied.
    let broken = fs::read_to_string(cluster.path("n0.yml")).unwrap().replace("\"zone\": \"a\"", "\"zone\": \"b");
    cluster.write("n0.yml", &broken);
    cluster.signal_agent(0, "HUP");
    systemd.expect_message("RELOADING=1\n");
    systemd.expect_message("READY=1\n");
    cluster.until("the error message", LONG, async || log().contains("the old one stays in force")).await;
    let text = log();
    let mut logged = text.lines().skip_while(|line| !line.contains("stays in force"));
    let message = logged.next().unwrap();
    assert!(message.contains("n0.yml") && message.contains("line "), "{message}");
    assert!(logged.next().is_none_or(|next| !next.starts_with("  at ")), "this logger shows no debug lines");
    assert_eq!(status().await.unwrap()["tags"]["zone"], "a");
    cluster.write("n0.yml", &broken.replace("\"zone\": \"b", "\"zone\": \"a\""));
    cluster.reconfigure(0, |document| document["restapi"]["certfile"] = json!("/nowhere/rest.pem"));
    cluster.signal_agent(0, "HUP");
    let restapi_error = || {
        let text = log();
        let mut logged = text.lines().skip_while(|line| !line.contains("restapi: the old settings stay in force"));
        let (line, place) = (logged.next()?.to_owned(), logged.next()?.to_owned());
        Some((line, place))
    };
    cluster.until("the second error message", LONG, async || restapi_error().is_some()).await;
    let (line, place) = restapi_error().unwrap();
    assert!(
        line.contains("/nowhere/rest.pem") && place.starts_with("  at src/agent/serving/rest.rs:"),
        "{line}\n{place}"
    );
    assert_eq!(status().await.unwrap()["tags"]["zone"], "a");
    for message in ["RELOADING=1\n", "READY=1\n"] {
        systemd.expect_message(message);
    }
}

/// A program that is process number 1 of a process namespace, as in a container.
struct FirstProcess(Child);

impl FirstProcess {
    /// A command that makes its program process number 1. `None`: that is impossible here; a message was printed.
    fn command() -> Option<Command> {
        let new_namespace = || {
            let mut command = Command::new("unshare");
            command.args(["--pid", "--fork", "--kill-child"]).stdin(Stdio::null());
            command
        };
        let can = new_namespace().arg("true").stderr(Stdio::null()).status().is_ok_and(|status| status.success());
        crate::support::prerequisites::found_or_skip(
            can.then(new_namespace),
            "a process namespace (unshare --pid)",
            "util-linux",
        )
    }

    /// Waits until the log is complete.
    async fn wait_for(&mut self, log: impl Fn() -> String, is_complete: impl Fn(&str) -> bool) {
        let mut wait = Wait::at_most(LONG);
        while !is_complete(&log()) {
            assert!(wait.pause().await && self.0.try_wait().unwrap().is_none(), "{}", log());
        }
    }

    /// Sends SIGTERM, and waits for the exit code 0.
    async fn terminate(mut self, log: impl Fn() -> String) {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id())).unwrap();
        let first = nix::unistd::Pid::from_raw(children.trim().parse().unwrap());
        nix::sys::signal::kill(first, nix::sys::signal::Signal::SIGTERM).unwrap();
        let mut wait = Wait::at_most(LONG);
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                assert!(status.success(), "{status}: {}", log());
                return;
            }
            assert!(wait.pause().await, "it did not end: {}", log());
        }
    }
}

impl Drop for FirstProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A directory with a copy of the program that every user can run.
fn directory_with_program() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let program = dir.path().join("pgherd");
    fs::copy(env!("CARGO_BIN_EXE_pgherd"), &program).unwrap();
    (dir, program)
}

#[tokio::test(flavor = "multi_thread")]
async fn process_number_one_reaps_zombies_and_forwards_signals() {
    let Some(mut command) = FirstProcess::command() else { return };
    let (dir, program) = directory_with_program();
    let config = dir.path().join("n.yml");
    let text = json!({
        "scope": "one", "name": "n", "etcd3": {"host": "127.0.0.1:1"},
        "restapi": {"listen": format!("127.0.0.1:{}", free_port())},
        "postgresql": {"listen": "127.0.0.1:1", "data_dir": dir.path().join("data")},
    });
    fs::write(&config, text.to_string()).unwrap();
    let agent = as_user(&program);
    let words: Vec<_> =
        std::iter::once(agent.get_program()).chain(agent.get_args()).map(|w| w.to_str().unwrap()).collect();
    let log = dir.path().join("log");
    command.args(["sh", "-c", &format!("(exit 7) & exec {} {}", words.join(" "), config.display())]);
    command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let mut first = FirstProcess(command.spawn().unwrap());
    let logged = || fs::read_to_string(&log).unwrap();
    let is_complete = |log: &str| log.contains(", exit status=1792") && log.contains("Can not get cluster from dcs");
    first.wait_for(logged, is_complete).await;
    first.terminate(logged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn container_runs_by_spilos_variables_and_logs_json() {
    let Some(mut command) = FirstProcess::command() else { return };
    let (dir, program) = directory_with_program();
    for name in ["run", "volume"] {
        fs::create_dir(dir.path().join(name)).unwrap();
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o777)).unwrap();
    }
    let agent = as_user(&program);
    command.arg(agent.get_program()).args(agent.get_args()).arg("container");
    command.env("RW_DIR", dir.path().join("run")).env("PGROOT", dir.path().join("volume/pgroot"));
    command.env("APIPORT", free_port().to_string()).env("POD_IP", "127.0.0.1").env("ETCD3_HOSTS", "127.0.0.1:1");
    command.envs([("SCOPE", "one"), ("PGPASSWORD_SUPERUSER", "a"), ("PGPASSWORD_STANDBY", "b"), ("CRONTAB", "[]")]);
    let (log, errors) = (dir.path().join("log"), dir.path().join("errors"));
    command.stdout(fs::File::create(&log).unwrap()).stderr(fs::File::create(&errors).unwrap());
    let mut first = FirstProcess(command.spawn().unwrap());
    let logged = || fs::read_to_string(&log).unwrap() + &fs::read_to_string(&errors).unwrap();
    first.wait_for(logged, |log| log.contains("Can not get cluster from dcs")).await;
    first.terminate(logged).await;
    let lines = fs::read_to_string(&log).unwrap();
    let messages: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let is_reported = |line: &Value| line["message"].as_str().unwrap().starts_with("without effect: CRONTAB: ");
    assert!(messages.iter().any(is_reported), "{lines}");
    let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    let modes = ["run/pgherd/pgherd.yml", "run/certs/server.key", "volume/pgroot"].map(mode);
    assert_eq!(modes, [0o600, 0o600, 0o700]);
}
