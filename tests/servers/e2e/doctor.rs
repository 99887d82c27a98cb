//! `doctor` finds what is wrong with a badly configured cluster, a damaged server, and a slow DCS without a leader.
//! Tests of other subjects cause the remaining findings.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use pgherd::ctl::conditions::damage::PAGES_DAMAGED;
use serde_json::{Value, json};

use crate::e2e::tls::{make_certificate, text};
use crate::support::harness::{AgentKind, Cluster, Store, as_user, pg_bin, signal, stderr, stdout};
use crate::support::wait::Wait;
use crate::views::wait_named_by;

const LONG: Duration = Duration::from_secs(60);

/// The password of the user for `pg_rewind`, as the harness sets it.
const REWIND_PASSWORD: &str = "rewind-pass";

/// A library with which a process sees a wall clock that is five seconds ahead.
const FAST_CLOCK: &str = "
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *at) {
    int result = syscall(SYS_clock_gettime, id, at);
    at->tv_sec += id == CLOCK_REALTIME ? 5 : 0;
    return result;
}
";

/// A finding: its topic, its severity, and words of its text.
type Finding<'a> = (&'a str, &'a str, &'a str);

/// The expected findings that the output of `doctor -f json` does not contain.
fn missing<'a>(diagnosis: &Value, expected: &[Finding<'a>]) -> Vec<Finding<'a>> {
    let findings = diagnosis["findings"].as_array().cloned().unwrap_or_default();
    let is_missing = |(topic, severity, words): &Finding<'a>| {
        !findings.iter().any(|finding| {
            finding["topic"] == *topic
                && finding["severity"] == *severity
                && finding["text"].as_str().is_some_and(|text| text.contains(words))
        })
    };
    expected.iter().copied().filter(is_missing).collect()
}

/// Waits until `doctor` reports all of these findings.
pub async fn wait_findings(cluster: &Cluster, expected: &[Finding<'_>]) {
    let mut wait = Wait::at_most(LONG);
    loop {
        let output = cluster.ctl(&["doctor", "-f", "json"]);
        let missing = missing(&serde_json::from_str(&stdout(&output)).unwrap_or_default(), expected);
        if missing.is_empty() {
            return;
        }
        let (out, err) = (stdout(&output), stderr(&output));
        assert!(wait.pause().await, "not reported: {missing:?}\n{out}\n{err}\n{}", cluster.dump());
    }
}

fn run(mut command: Command) {
    let output = command.current_dir("/").stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}{}", stdout(&output), stderr(&output));
}

/// Two members with many mistakes in their files. The first one leads.
async fn badly_configured() -> Cluster {
    let dynamic = json!({
        "ttl": 20, "loop_wait": 1, "retry_timeout": 3, "synchronous_mode": true,
        "slots": {"forgotten": {"type": "physical"}},
        "postgresql": {"parameters": {"wal_log_hints": "off"}},
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], dynamic);
    // The certificate is valid for two days.
    make_certificate(&cluster, "server");
    cluster.write("rewind-password", REWIND_PASSWORD);
    // The agent may not write to its device.
    cluster.write("watchdog", "");
    fs::set_permissions(cluster.path("watchdog"), Permissions::from_mode(0o400)).unwrap();
    cluster.reconfigure(0, |document| {
        document["watchdog"] = json!({"mode": "automatic", "device": text(&cluster, "watchdog")});
        document["bootstrap"]["initdb"].as_array_mut().unwrap().retain(|option| option != "data-checksums");
        let rewind = document["postgresql"]["authentication"]["rewind"].as_object_mut().unwrap();
        rewind.remove("password");
        rewind.insert("password_file".to_owned(), text(&cluster, "rewind-password").into());
        let parameters = &mut document["postgresql"]["parameters"];
        parameters["ssl"] = "on".into();
        parameters["ssl_cert_file"] = text(&cluster, "server.pem").into();
        parameters["ssl_key_file"] = text(&cluster, "server.key").into();
    });
    cluster.reconfigure(1, |document| {
        document["tags"] = json!({"nosync": true});
        document["postgresql"]["parameters"]["work_mem"] = "5MB".into();
    });
    cluster.write("clock.c", FAST_CLOCK);
    let [source, library] = ["clock.c", "clock.so"].map(|name| text(&cluster, name));
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o", &library, &source]);
    run(compiler);

    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.start_with(1, &[("LD_PRELOAD", &library)]);
    cluster.wait_healthy(LONG).await;
    cluster
}

async fn mistakes_are_found(cluster: &Cluster) {
    // The agent would end `pg_wal_replay_pause()` in its next cycle.
    let replay = cluster.sql(1, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'").await.unwrap();
    let replay: u32 = replay[0][0].as_deref().unwrap().parse().unwrap();
    signal(replay, "STOP");
    cluster.sql(0, "CREATE TABLE large AS SELECT generate_series(1, 100000) AS id").await.unwrap();
    cluster.write("rewind-password", "");
    let expected = [
        ("candidates", "warning", "(0 of 1 wanted)"),
        ("certificates", "critical", "postgresql.parameters.ssl_cert_file of n0 expires in 1 day"),
        ("checksums", "unknown", "no checksums on n0 and n1"),
        ("clock", "warning", "the clock of n1 is "),
        ("hints", "warning", "pg_rewind cannot work on n0 and n1"),
        ("lag", "warning", "n1 is "),
        ("secrets", "warning", "rewind.password_file of n0"),
        ("settings", "warning", "work_mem"),
        ("slots", "warning", "have no client: forgotten"),
        ("sync", "warning", "no standby is"),
        ("watchdog", "warning", "the watchdog device of n0"),
    ];
    wait_findings(cluster, &expected).await;
    signal(replay, "CONT");
    cluster.write("rewind-password", REWIND_PASSWORD);
}

/// The first member gets checksums, as `doctor` recommends. Then its server has executed a billion transactions and
/// written 4 GB of WAL since the creation of an unused slot, and one of its pages is damaged.
async fn damage_is_found(cluster: &mut Cluster) {
    let query = "SELECT pg_walfile_name(restart_lsn) FROM pg_replication_slots WHERE slot_name = 'forgotten'";
    let segment = cluster.sql(0, query).await.unwrap()[0][0].clone().unwrap();
    cluster.terminate_agent(1, LONG);
    cluster.terminate_agent(0, LONG);
    let data = text(cluster, "data-n0");
    for (program, args) in [
        ("pg_checksums", &["--enable", "--no-sync"][..]),
        // PostgreSQL creates the first file of transaction states if this number is a multiple of 0x100000.
        ("pg_resetwal", &["-x", "0x44c00000", "-l", "000000010000000100000000"]),
        // After `pg_resetwal`, a server must run once before it can start as a standby, as the agent does it.
        ("postgres", &["--single"]),
    ] {
        let mut command = as_user(&pg_bin().join(program));
        command.args(args).args(["-D", &data]).args((program == "postgres").then_some("postgres"));
        run(command);
    }
    // `pg_resetwal` has deleted the segment that the slot needs. It was written a minute ago.
    let segment = format!("data-n0/pg_wal/{segment}");
    cluster.write(&segment, "");
    let file = File::options().write(true).open(cluster.path(&segment)).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();

    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.sql(0, "CREATE TABLE damaged AS SELECT 1 AS id").await.unwrap();
    let table = cluster.sql(0, "SELECT pg_relation_filepath('damaged')").await.unwrap()[0][0].clone().unwrap();
    let mut table = File::options().append(true).open(cluster.path("data-n0").join(table)).unwrap();
    table.write_all(&[0x5a; 8192]).unwrap();
    assert!(cluster.sql(0, "SELECT count(*) FROM damaged").await.is_err(), "the damaged page was read");
    let expected = [
        ("checksums", "critical", "n0 ("),
        ("takeover", "critical", ""),
        ("wal", "critical", "enough for about "),
        ("wraparound", "warning", "1153 million transactions ago"),
    ];
    wait_findings(cluster, &expected).await;
    wait_named_by(cluster, &["doctor"], PAGES_DAMAGED, "n0");
}

/// Runs `doctor` while etcd is suspended for 150 ms again and again.
fn diagnosis_with_slow_store(cluster: &Cluster) -> Value {
    let mut doctor = cluster.ctl_command(&["doctor", "-f", "json"]).stdout(Stdio::piped()).spawn().unwrap();
    while doctor.try_wait().unwrap().is_none() {
        for (is_frozen, ms) in [(true, 150), (false, 10)] {
            cluster.freeze_store(is_frozen);
            std::thread::sleep(Duration::from_millis(ms));
        }
    }
    serde_json::from_str(&stdout(&doctor.wait_with_output().unwrap())).unwrap()
}

/// No agent runs, so the keys stay as they are written here.
fn problems_in_the_store_are_found(cluster: &Cluster) {
    let change = ["edit-config", "e2e", "-s", "failsafe_mode=true", "-s", "retry_timeout=1", "--force"];
    cluster.run_ctl(&change);
    cluster.etcdctl(&["del", &cluster.key("members/n1")]);
    for (name, version) in [("n8", "0.0.1"), ("n9", "0.0.2")] {
        let value = json!({
            "api_url": "http://127.0.0.1:1/patroni", "conn_url": "postgres://127.0.0.1:1/postgres", "role": "replica",
            "state": "stopped", "version": "4.1.5", "pgherd": version, "api_open": name == "n9",
        });
        cluster.put_key(&cluster.key(&format!("members/{name}")), &value.to_string());
    }
    cluster.put_key(&cluster.key("failsafe"), &json!({"n8": "http://127.0.0.1:1/patroni"}).to_string());
    // More than a tenth of `retry_timeout` is a warning. On a busy machine, it can be more than half.
    let is_slow = |diagnosis: &Value| {
        ["warning", "critical"].into_iter().any(|severity| missing(diagnosis, &[("dcs", severity, "")]).is_empty())
    };
    // All requests of a run can be between two suspensions.
    let diagnosis = (0..10).map(|_| diagnosis_with_slow_store(cluster)).find(is_slow).expect("a slow request");
    let expected = [
        ("access", "critical", "REST API of n9"),
        ("failsafe", "warning", "the leader would not ask "),
        ("leader", "critical", "there is no leader"),
        ("members", "warning", "n1"),
        ("replication", "critical", "n8 is stopped"),
        ("rest", "warning", "no answer from the REST API of "),
        ("versions", "warning", "pgherd (0.0.1, 0.0.2"),
    ];
    let missing = missing(&diagnosis, &expected);
    assert!(missing.is_empty(), "not reported: {missing:?}\n{diagnosis:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_mistakes_damage_and_a_slow_store() {
    let mut cluster = badly_configured().await;
    mistakes_are_found(&cluster).await;
    damage_is_found(&mut cluster).await;
    cluster.terminate_agent(0, LONG);
    problems_in_the_store_are_found(&cluster);
}
