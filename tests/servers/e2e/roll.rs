//! `roll` with a command of the operator instead of each restart, and with a new program of the agents.
//! `load_balancers` covers changed settings and the clients of a PgBouncer.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(60);

/// When the server of each member was started.
async fn starts(cluster: &Cluster) -> [Value; 2] {
    let mut starts = [Value::Null, Value::Null];
    for (i, start) in starts.iter_mut().enumerate() {
        *start = cluster.status(i).await.unwrap()["postmaster_start_time"].clone();
    }
    starts
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_is_rebooted_once_and_the_leader_hands_over_before() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd; 2], settings).await;
    let leader = cluster.settled_leader(LONG).await;
    let before = starts(&cluster).await;
    let result = cluster.run_ctl(&["roll", "e2e", "--yes"]);
    assert!(result.contains("No member of cluster e2e needs a restart"), "{result}");

    // A command that fails comes before the restart.
    let failed = cluster.ctl(&["roll", "e2e", "--before", "sh -c 'echo no space for {member} >&2; exit 7'", "--yes"]);
    let text = stderr(&failed);
    assert!(!failed.status.success() && text.contains("no space for n"), "{text}");
    assert_eq!(starts(&cluster).await, before);

    let restart = cluster.ctl_command(&["restart", "e2e", "{member}", "--force"]);
    let words = [restart.get_program()].into_iter().chain(restart.get_args());
    let restart: Vec<String> = words.map(|word| format!("'{}'", word.to_str().unwrap())).collect();
    let log = cluster.path("rebooted");
    let reboot = format!("sh -c 'echo {{member}} at {{host}} >> {}; \"$@\"' - {}", log.display(), restart.join(" "));
    let rolled = cluster.ctl(&["roll", "e2e", "--reboot", &reboot, "--yes"]);
    let text = stdout(&rolled) + &stderr(&rolled);
    assert!(rolled.status.success() && text.contains("needs no further restart"), "{text}\n{}", cluster.dump());
    let expected = format!("n{} at 127.0.0.1\nn{leader} at 127.0.0.1\n", 1 - leader);
    assert_eq!(fs::read_to_string(log).unwrap(), expected, "{text}");
    assert_eq!(cluster.settled_leader(LONG).await, 1 - leader, "{text}");
    let after = starts(&cluster).await;
    assert!((0..2).all(|i| before[i] != after[i]), "{before:?} {after:?}");

    a_new_program_runs_in_the_same_processes(&cluster).await;
}

/// The agents' program is replaced as a package does it: first by one that does not run.
async fn a_new_program_runs_in_the_same_processes(cluster: &Cluster) {
    let (program, working) = (cluster.path("pgherd"), cluster.path("working"));
    fs::copy(&program, &working).unwrap();
    fs::rename(cluster.write_script("broken", "#!/bin/sh\nexit 1\n"), &program).unwrap();
    let (code, text) = cluster.request("POST", 0, "/restart", &json!({"agent": true})).await.unwrap();
    assert!(code == 409 && text.contains("does not run"), "{code} {text}");

    fs::rename(working, &program).unwrap();
    let (out, err) = cluster.run_ctl_with_stderr(&["roll", "e2e", "--yes"]);
    assert!(err.contains("n0, n1: a new program of pgherd") && out.contains("no further restart"), "{out}{err}");
    for i in 0..2 {
        assert_eq!(fs::read_link(format!("/proc/{}/exe", cluster.agent(i))).unwrap(), program, "{}", cluster.dump());
    }
    assert!(cluster.run_ctl(&["roll", "e2e", "--yes"]).contains("No member of cluster e2e needs a restart"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_replica_holds_up_a_rotation_but_no_roll() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5, "synchronous_mode": "quorum"});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings);
    cluster.reconfigure(2, |file| {
        file["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": "1h"});
        file["tags"] = json!({"nofailover": true});
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |now| now == 0).await;
    cluster.start(1);
    cluster.start(2);
    cluster.wait_healthy(LONG).await;
    cluster.sql(0, "CREATE TABLE t AS SELECT generate_series(1, 100000)").await.unwrap();
    cluster.sql(0, "INSERT INTO t SELECT * FROM t").await.unwrap();
    cluster.run_ctl(&["edit-config", "e2e", "-p", "max_files_per_process=900", "--yes"]);
    for i in 0..3 {
        let is_pending = async || cluster.status(i).await.is_some_and(|status| status["pending_restart"] == true);
        cluster.until("a pending restart", LONG, is_pending).await;
    }
    cluster.run_ctl(&["wait", "e2e", "--for", "healthy"]);

    let result = cluster.run_ctl(&["roll", "e2e", "--yes", "--timeout", "60"]);
    assert!(result.contains("needs no further restart"), "{result}\n{}", cluster.dump());
    for i in 0..3 {
        let shown = cluster.sql(i, "SHOW max_files_per_process").await.unwrap();
        assert_eq!(shown[0][0].as_deref(), Some("900"), "n{i}\n{}", cluster.dump());
    }
    cluster.run_ctl(&["wait", "e2e", "--for", "healthy", "--for", "streaming"]);
    let list = cluster.run_ctl(&["list", "e2e", "--check"]);
    assert!(list.contains("late (recovery_min_apply_delay)"), "{list}");

    // The members' files have these passwords, so only the replay is missing.
    cluster.environment = vec![("PGUSER".into(), "postgres".into()), ("PGPASSWORD".into(), PASSWORD.into())];
    let file = cluster.path("new-password").display().to_string();
    for (user, password) in [("replication", "rep-pass"), ("rewind", "rewind-pass"), ("superuser", PASSWORD)] {
        std::fs::write(&file, password).unwrap();
        let said = cluster.ctl(&["rotate", user, "--force", "--within", "2", "--new-password-file", &file]);
        assert!(said.status.code() == Some(9) && stderr(&said).contains("n2 has not replayed"), "{user}: {said:?}");
    }
}
