//! An agent is killed while its `pg_rewind` writes to the data directory: the program is gone before the next agent
//! starts the server.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::e2e::interrupted_bootstrap::copies;
use crate::e2e::rewind::crash_with_extra_wal;
use crate::support::harness::{AgentKind, Cluster, Store, is_running, signal};

const LONG: Duration = Duration::from_secs(90);

/// The number of bytes that the first `pg_rewind` receives before its connection stalls: it has begun to write and is
/// far from its end.
const STALL_AFTER_BYTES: usize = 6 << 20;

/// A proxy to the leader for the first `pg_rewind` of each round. It stalls after [`STALL_AFTER_BYTES`].
struct StallingProxy {
    port: u16,
    leader_port: AtomicU16,
    passed_bytes: AtomicUsize,
    is_open: AtomicBool,
}

impl StallingProxy {
    async fn new() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Arc::new(Self {
            port: listener.local_addr().unwrap().port(),
            leader_port: AtomicU16::new(0),
            passed_bytes: AtomicUsize::new(0),
            is_open: AtomicBool::new(false),
        });
        let this = Arc::clone(&proxy);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let this = Arc::clone(&this);
                tokio::spawn(async move { this.forward(client).await });
            }
        });
        proxy
    }

    async fn forward(&self, mut client: TcpStream) {
        let leader = ("127.0.0.1", self.leader_port.load(Ordering::Relaxed));
        let Ok(mut server) = TcpStream::connect(leader).await else { return };
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();
        let up = tokio::io::copy(&mut from_client, &mut to_server);
        let down = async {
            let mut chunk = vec![0; 1 << 16];
            while let Ok(count @ 1..) = from_server.read(&mut chunk).await {
                self.passed_bytes.fetch_add(count, Ordering::Relaxed);
                while self.is_stalled() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                if to_client.write_all(&chunk[..count]).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! { _ = up => {} () = down => {} }
    }

    fn is_stalled(&self) -> bool {
        self.passed_bytes.load(Ordering::Relaxed) > STALL_AFTER_BYTES && !self.is_open.load(Ordering::Relaxed)
    }
}

/// The first `pg_rewind` after the file `slow` was created connects through the proxy at the port `PROXY`, and writes
/// its process ID to `first`.
const SLOW_REWIND: &str = r#"#!/bin/bash
shopt -s extglob
cd DIR/
if [[ " $* " == *source-server* ]] && rm slow 2>/dev/null; then
  echo $$ > first.new; mv first.new first
  export PGPASSWORD=rewind-pass
  exec BIN/pg_rewind "${@/port=+([0-9])/port=PROXY}"
fi
exec BIN/pg_rewind "$@"
"#;

/// Starts two members with [`SLOW_REWIND`].
async fn members(proxy: &StallingProxy) -> Cluster {
    let settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 1_073_741_824,
        "postgresql": {"use_pg_rewind": true, "parameters": {"wal_keep_size": "64MB"}},
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    let program = cluster.write_script("pg_rewind", &SLOW_REWIND.replace("PROXY", &proxy.port.to_string()));
    for i in 0..2 {
        cluster.reconfigure(i, |document| {
            document["postgresql"]["bin_name"] = json!({"pg_rewind": program});
        });
        cluster.start(i);
    }
    cluster.wait_healthy(LONG).await;
    cluster
}

/// A checksum of the rows of the table `big` on a member.
async fn rows(cluster: &Cluster, i: usize) -> String {
    let query = "SELECT count(*), sum(hashtext(big::text)) FROM big";
    format!("{:?}", cluster.sql(i, query).await.unwrap())
}

/// Creates the tables of the tests.
async fn create_tables(cluster: &Cluster) {
    let leader = cluster.wait_leader(LONG, |_| true).await;
    cluster.sql(leader, "CREATE TABLE extra (id int)").await.unwrap();
    let fill = "CREATE TABLE big AS SELECT id, repeat(md5(id::text), 8) AS text FROM generate_series(1, 60000) id";
    cluster.sql(leader, fill).await.unwrap();
}

/// Makes the leader's server crash with WAL that the other member lacks, and waits until its rewind stalls half-way.
/// Returns the former leader and the process ID of `pg_rewind`.
async fn stall_rewind(cluster: &Cluster, proxy: &StallingProxy) -> (usize, u32) {
    cluster.wait_healthy(LONG).await;
    proxy.passed_bytes.store(0, Ordering::Relaxed);
    proxy.is_open.store(false, Ordering::Relaxed);
    let leader = cluster.wait_leader(LONG, |_| true).await;
    proxy.leader_port.store(cluster.members[1 - leader].pg_port, Ordering::Relaxed);
    cluster.write("slow", "");
    assert_eq!(crash_with_extra_wal(cluster).await, leader);
    cluster.until("a rewind that stalls", LONG, async || proxy.is_stalled()).await;
    (leader, fs::read_to_string(cluster.path("first")).unwrap().trim().parse().unwrap())
}

/// The agent is killed during `pg_rewind`, and the next leader has another timeline. The data may contain changes that
/// it lacks, so they are cloned again, although the configuration does not allow to remove usable data.
#[tokio::test(flavor = "multi_thread")]
async fn half_rewound_data_are_cloned_again_after_a_failover() {
    let proxy = StallingProxy::new().await;
    let mut cluster = members(&proxy).await;
    create_tables(&cluster).await;
    let (former, orphan) = stall_rewind(&cluster, &proxy).await;
    cluster.kill_agent(former);
    cluster.wait_process_ended(orphan, LONG).await;
    proxy.is_open.store(true, Ordering::Relaxed);
    let leader = 1 - former;
    let timeline = cluster.timeline(leader).await;
    cluster.kill_postmaster(leader);
    cluster.until("a new timeline", LONG, async || cluster.timeline(leader).await > timeline).await;
    cluster.start(former);
    cluster.wait_log(former, "the data directory is half rewound. removing...", LONG).await;
    cluster.wait_healthy(LONG).await;
    cluster.assert_rows(rows(&cluster, former).await, rows(&cluster, leader).await);
    // The data with the commits that only this member had, and then the half-rewound data.
    assert_eq!(copies(&cluster, former).len(), 2, "{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_ends_before_the_next_agent_starts_the_server() {
    let proxy = StallingProxy::new().await;
    let mut cluster = members(&proxy).await;
    create_tables(&cluster).await;
    for kills_all in [false, true] {
        let (leader, orphan) = stall_rewind(&cluster, &proxy).await;
        if kills_all {
            // The supervising process, which would end the program with its agent, is killed as well.
            signal(parent(orphan), "KILL");
        }
        cluster.kill_agent(leader);
        if !kills_all {
            cluster.wait_process_ended(orphan, LONG).await;
        }
        let starts = cluster.count_in_log(leader, "postmaster pid=");
        cluster.start(leader);
        let has_started = async || cluster.count_in_log(leader, "postmaster pid=") > starts;
        cluster.until("a start by the next agent", LONG, has_started).await;
        assert!(!is_running(orphan), "a server was started beside the rewind of the killed agent\n{}", cluster.dump());
        let killed = cluster.count_in_log(leader, &format!("killing process {orphan} (pg_rewind)"));
        assert_eq!(killed, usize::from(kills_all), "{}", cluster.dump());
        proxy.is_open.store(true, Ordering::Relaxed);
        cluster.wait_healthy(LONG).await;
        // Restart the server, so that it reads the rows from disk and not from its cache.
        let name = cluster.members[leader].name.clone();
        cluster.run_ctl(&["restart", "e2e", &name, "--force"]);
        cluster.wait_healthy(LONG).await;
        cluster.assert_rows(rows(&cluster, leader).await, rows(&cluster, 1 - leader).await);
    }
}

fn parent(pid: u32) -> u32 {
    pgherd::postgres::processes::process_tree::process(pid.cast_signed()).unwrap().parent.cast_unsigned()
}

/// `pgherd supervise` passes output, exit code and signals of its program through.
#[test]
fn a_supervised_program_ends_as_without_supervision() {
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
    let run = |agent: u32, script: &str| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_pgherd"));
        command.args(["supervise", &agent.to_string(), "sh", "-c", script]).process_group(0);
        command.output().unwrap()
    };
    let me = std::process::id();
    let output = run(me, "echo said; echo complained >&2; exit 3");
    assert_eq!(
        (output.status.code(), &*output.stdout, &*output.stderr),
        (Some(3), &b"said\n"[..], &b"complained\n"[..])
    );
    for signal in [9, 15] {
        assert_eq!(run(me, &format!("kill -{signal} $$")).status.signal(), Some(signal));
    }
    // A SIGTERM to its process group is left to the program.
    assert_eq!(run(me, "trap 'exit 7' TERM; kill -TERM 0; sleep 60 & wait").status.code(), Some(7));
    // The agent does not exist any more: the program and its children are killed, or the children would keep the pipe
    // open.
    assert_eq!(run(1, "sleep 600 & setsid sleep 600 & wait").status.signal(), Some(9));
}
