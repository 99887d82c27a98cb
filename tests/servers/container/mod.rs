//! `make test-container`: builds the container image and runs three members of it, without root, capabilities and a
//! writable root file system. A dead container is replaced by an empty one, a stopped leader hands over, and witnesses
//! depose a killed one.
//!
//! The test starts itself again in its own namespaces. When that process exits or is killed, the kernel removes all
//! processes and mounts of the containers. The volumes are in a directory below `target/tmp`, which is
//! removed, too. The logs in `target/tmp/container-logs` are kept until the next run.
//!
//! [`kubernetes`] runs the same image in pods.

#![allow(clippy::print_stdout, reason = "progress and figures")]

mod image;
mod kubernetes;
mod podman;

use std::fs;
use std::time::{Duration, Instant};

use crate::support::prerequisites::free_port;
use crate::support::wait::Wait;
use image::IMAGE;
use podman::{build_image, end_of_log, in_namespaces, limited, log, podman, print_time, run, state};
use serde_json::{Value, json};

const MEMBERS: [&str; 3] = ["a", "b", "c"];
const STORE: &str = "store";
const PASSWORD: &str = "secret";

/// A user ID that the image does not know, as OpenShift assigns them, with the group `root`.
const USER: &str = "1000650000:0";

/// Memory limit of a container in MB.
const MEMORY: u32 = 400;

/// Longest duration of a step. A dead leader's key expires after 10 seconds.
const LIMIT: Duration = Duration::from_secs(90);

/// A leader that is stopped must hand over within this time, before its key would expire.
const HANDOVER_LIMIT: Duration = Duration::from_secs(7);

/// The ports of a member. All containers use the host's network.
struct Ports {
    postgres: u16,
    api: u16,
}

struct Cluster {
    store: u16,
    ports: [Ports; 3],
}

impl Cluster {
    /// Starts the store and the members.
    fn start() -> Self {
        let ports = MEMBERS.map(|_| Ports { postgres: free_port(), api: free_port() });
        let cluster = Self { store: free_port(), ports };
        let config = json!({"scope": "demo", "etcd3": {"host": cluster.store_address()}});
        fs::write(state().join("ctl.yml"), config.to_string()).unwrap();
        let listen = format!("--listen={}", cluster.store_address());
        Self::start_container(STORE, &[], &["dcs", &listen, "--data-dir=/tmp/dcs"]);
        MEMBERS.iter().for_each(|name| cluster.start_member(name));
        cluster
    }

    fn store_address(&self) -> String {
        format!("127.0.0.1:{}", self.store)
    }

    fn ports(&self, name: &str) -> &Ports {
        let index = MEMBERS.iter().position(|member| *member == name).unwrap();
        &self.ports[index]
    }

    /// Starts a container with as few permissions as possible.
    fn start_container(name: &str, options: &[String], arguments: &[&str]) {
        let mut command = limited(120, "podman");
        command.args(["run", "--detach", "--name", name, "--hostname", name, "--network=host", "--ulimit=host"]);
        command.args(["--read-only", "--cap-drop=all", "--security-opt=no-new-privileges", "--user", USER]);
        // The image itself must give a name to this user.
        command.args(["--passwd=false", &format!("--memory={MEMORY}m")]);
        command.arg(format!("--log-opt=path={}", log(name).display()));
        run("podman", command.args(options).arg(IMAGE).args(arguments));
    }

    /// Starts a member with its volume, which is created if it does not exist.
    fn start_member(&self, name: &str) {
        let Ports { postgres, api } = self.ports(name);
        // By default, members listen on all addresses.
        let only_here = json!({
            "restapi": {"listen": format!("127.0.0.1:{api}")},
            "postgresql": {"listen": format!("127.0.0.1:{postgres}")},
        });
        let options = [
            format!("--volume={name}:/home/postgres/pgdata:U"),
            "--env=SCOPE=demo".to_owned(),
            "--env=POD_IP=127.0.0.1".to_owned(),
            format!("--env=ETCD3_HOSTS={}", self.store_address()),
            format!("--env=PGPORT={postgres}"),
            format!("--env=APIPORT={api}"),
            format!("--env=PGPASSWORD_SUPERUSER={PASSWORD}"),
            format!("--env=PGPASSWORD_STANDBY={PASSWORD}"),
            format!("--env=SPILO_CONFIGURATION={only_here}"),
        ];
        Self::start_container(name, &options, &[]);
    }

    /// The members as `pgherdctl list` shows them. Empty if it fails.
    fn members(&self) -> Vec<Value> {
        let mut command = limited(10, env!("CARGO_BIN_EXE_pgherdctl"));
        command.arg("-c").arg(state().join("ctl.yml")).args(["list", "-f", "json"]).env("XDG_CACHE_HOME", state());
        let document: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap_or_default();
        document["clusters"][0]["members"].as_array().cloned().unwrap_or_default()
    }

    /// The name of the leader, if its server runs.
    fn leader(&self) -> Option<String> {
        let members = self.members();
        let leader = members.iter().find(|member| member["role"] == "leader" && member["state"] == "running")?;
        leader["name"].as_str().map(str::to_owned)
    }

    /// Runs a statement on a member. `None`: it failed.
    fn sql(&self, name: &str, statement: &str) -> Option<String> {
        let mut command = limited(10, "psql");
        command.args(["-XAtq", "-h", "127.0.0.1", "-U", "postgres", "-d", "postgres", "-c", statement]);
        command.arg("-p").arg(self.ports(name).postgres.to_string()).env("PGPASSWORD", PASSWORD);
        let output = command.output().unwrap();
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Waits until `attempt` has a result. `what` names it in the panic message.
    fn until<T>(&self, what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        let mut wait = Wait::at_most(LIMIT);
        loop {
            if let Some(result) = attempt() {
                return result;
            }
            let logs = || [STORE].iter().chain(&MEMBERS).map(|name| end_of_log(name)).collect::<String>();
            assert!(wait.pause_thread(), "not within {LIMIT:?}: {what}\n{}{:#?}", logs(), self.members());
        }
    }

    fn wait_until_all_stream(&self) {
        self.until("a leader and two streaming replicas", || {
            let members = self.members();
            let count = |role: &str, state: &str| {
                members.iter().filter(|member| member["role"] == role && member["state"] == state).count()
            };
            (count("leader", "running") == 1 && count("replica", "streaming") == 2).then_some(())
        });
    }

    /// Waits until a member has exactly these rows, separated by spaces.
    fn wait_for_rows(&self, name: &str, rows: &str) {
        // A statement that timed out may have inserted its row, too.
        let query = "SELECT string_agg(DISTINCT n, ' ' ORDER BY n) FROM kept";
        self.until(&format!("the rows {rows} on {name}"), || (self.sql(name, query)? == rows).then_some(()));
    }

    /// Waits until another member than `old` leads and accepts this row.
    fn insert_on_other_leader(&self, old: &str, row: &str) {
        self.until(&format!("another leader than {old}"), || {
            let leader = self.leader().filter(|leader| leader != old)?;
            self.sql(&leader, &format!("INSERT INTO kept VALUES ('{row}')"))
        });
    }
}

/// Memory of a container's processes in MB. Pages that processes share are divided among them.
fn used_memory(container: &str) -> u64 {
    let first = podman(&["inspect", "--format={{.State.Pid}}", container]);
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let own = namespace(&first).unwrap();
    let pids = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let kilobytes = |pid: String| {
        // A process may have ended.
        let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("Pss:"));
        line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or_default()
    };
    pids.filter(|pid| namespace(pid).as_ref() == Some(&own)).map(kilobytes).sum::<u64>() / 1024
}

/// What happens inside the namespaces.
fn story() {
    let began = Instant::now();
    build_image();
    print_time("the image is built", began);
    let size: u64 = podman(&["image", "inspect", "--format={{.Size}}", IMAGE]).parse().unwrap();
    println!("size of the image: {} MB", size / 1_000_000);

    let began = Instant::now();
    let cluster = Cluster::start();
    cluster.wait_until_all_stream();
    print_time("three members are started and stream", began);
    for name in MEMBERS {
        println!("memory of {name}: {} MB", used_memory(name));
    }
    let first = cluster.leader().unwrap();
    let table = podman(&["exec", &first, "pgherdctl", "list"]);
    assert!(MEMBERS.iter().all(|name| table.contains(name)), "{table}");
    // A quarter of the container's memory, not of the host's.
    assert_eq!(cluster.sql(&first, "SHOW shared_buffers"), Some(format!("{}MB", MEMORY / 4)));
    cluster.sql(&first, "CREATE TABLE kept (n text); INSERT INTO kept VALUES ('1')").unwrap();
    MEMBERS.iter().for_each(|name| cluster.wait_for_rows(name, "1"));

    // The container and its data are lost. As an orchestrator does, start an empty one with the same name at once.
    let began = Instant::now();
    podman(&["kill", &first]);
    podman(&["rm", "--force", "--time=0", &first]);
    podman(&["volume", "rm", &first]);
    cluster.start_member(&first);
    cluster.insert_on_other_leader(&first, "2");
    print_time("after SIGKILL of the leader's container, another member accepts writes", began);
    cluster.wait_until_all_stream();
    cluster.wait_for_rows(&first, "1 2");
    print_time("its empty replacement has all rows and streams", began);

    let second = cluster.leader().unwrap();
    let began = Instant::now();
    podman(&["stop", "--time=60", &second]);
    cluster.insert_on_other_leader(&second, "3");
    print_time("after `podman stop` of the leader, another member accepts writes", began);
    assert!(began.elapsed() < HANDOVER_LIMIT, "{}", end_of_log(&second));
    assert_eq!(podman(&["inspect", "--format={{.State.ExitCode}}", &second]), "0", "{}", end_of_log(&second));
    let third = cluster.leader().unwrap();
    cluster.wait_for_rows(&third, "1 2 3");

    podman(&["start", &second]);
    cluster.wait_until_all_stream();
    podman(&["exec", &third, "pgherdctl", "edit-config", "--yes", "--set=synchronous_mode=quorum"]);
    let has_witnesses = || podman(&["exec", &third, "pgherdctl", "list"]).contains("Fast failover is on").then_some(());
    cluster.until("witnesses", has_witnesses);
    let began = Instant::now();
    podman(&["kill", &third]);
    cluster.insert_on_other_leader(&third, "4");
    print_time("with witnesses, after SIGKILL of the leader's container, another member accepts writes", began);
    assert!(began.elapsed() < HANDOVER_LIMIT, "{}", end_of_log(&second));
}

#[test]
#[ignore = "release: needs podman and an optimized build"]
fn members_run_in_containers() {
    in_namespaces(story);
}
