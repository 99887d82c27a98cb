//! A setting with which PostgreSQL does not start never becomes an outage, and everybody is told the reason.

use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store, stderr, stdout};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn too_much_memory_stops_no_server_and_is_named_as_the_cause() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
    for i in 0..2 {
        cluster.reconfigure(i, |document| {
            document["postgresql"]["parameters"].as_object_mut().unwrap().remove("shared_buffers");
        });
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.start(1);
    cluster.wait_healthy(LONG).await;
    let servers = [0, 1].map(|i| cluster.postmaster(i).unwrap());
    // PostgreSQL 14 has removed the last one.
    for setting in ["superuser_reserved_connections=5000", "operator_precedence_warning=on"] {
        let (name, edited) =
            (setting.split('=').next().unwrap(), cluster.ctl(&["edit-config", "-p", setting, "--yes"]));
        assert!(edited.status.code() == Some(9) && stderr(&edited).contains(name), "{edited:?}");
        assert!(stdout(&cluster.ctl(&["doctor"])).contains(name));
        cluster.run_ctl(&["edit-config", "e2e", "--undo", "--yes"]);
    }
    cluster.run_ctl(&["edit-config", "e2e", "-p", "shared_buffers=8000GB", "--yes"]);
    let is_pending = async || cluster.run_ctl(&["list"]).contains("shared_buffers");
    cluster.until("a pending restart", LONG, is_pending).await;

    // The replica refuses to stop its server, and the leader is not asked.
    let restarted = cluster.ctl(&["restart", "e2e", "--pending", "--yes"]);
    let text = stdout(&restarted) + &stderr(&restarted);
    assert!(!restarted.status.success() && text.contains("shared memory") && text.contains("8000GB"), "{text}");
    assert!(text.contains("nothing was done on n0") && text.contains("edit-config e2e --undo"), "{text}");
    assert_eq!([0, 1].map(|i| cluster.postmaster(i).unwrap()), servers);

    let rolled = cluster.ctl(&["roll", "e2e", "--yes"]);
    let text = stderr(&rolled);
    assert!(!rolled.status.success() && text.contains("restart of n1 has failed") && text.contains("8000GB"), "{text}");
    assert_eq!([0, 1].map(|i| cluster.postmaster(i).unwrap()), servers);

    // A crash makes the replica start with the setting.
    cluster.kill_postmaster(1);
    let is_named = async || {
        let check = cluster.ctl(&["list", "--check"]);
        stderr(&check).contains("n1 could not start") && stderr(&check).contains("shared memory")
    };
    cluster.until("the cause in `list --check`", LONG, is_named).await;
    let explained = cluster.run_ctl(&["explain", "e2e", "n1"]);
    assert!(explained.contains("shared memory") && explained.contains("edit-config e2e --undo"), "{explained}");
    // The agent judges its file without its server.
    for (name, code) in [(json!(null), 1), (json!("n1"), 0)] {
        cluster.reconfigure(1, |document| document["name"] = name.clone());
        assert_eq!(cluster.ctl(&["reload", "e2e", "n1", "--yes"]).status.code(), Some(code));
    }
    cluster.run_ctl(&["edit-config", "e2e", "--undo", "--yes"]);
    cluster.wait_healthy(LONG).await;

    let (server, name) = (cluster.postmaster(1), "unix_socket_directories");
    cluster.reconfigure(1, |document| document["postgresql"]["parameters"][name] = "/usr/sockets".into());
    cluster.signal_agent(1, "HUP");
    cluster.until("a pending restart", LONG, async || cluster.run_ctl(&["list"]).contains(name)).await;
    assert!(stderr(&cluster.ctl(&["roll", "e2e", "--yes"])).contains("/usr/sockets"));
    assert_eq!(cluster.postmaster(1), server);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_the_others_do_not_reach_is_named_and_gets_no_switchover() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 5});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 3], settings);
    let closed = format!("127.0.0.1:{}", crate::support::harness::free_port());
    cluster.reconfigure(1, |document| {
        document["postgresql"]["connect_address"] = closed.as_str().into();
        document["tags"]["failover_priority"] = 2.into();
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    (1..3).for_each(|i| cluster.start(i));
    cluster.wait_healthy(LONG).await;
    let says = async |args: &[&str], code: i32| {
        let is_said = async || {
            let output = cluster.ctl(args);
            output.status.code() == Some(code) && (stdout(&output) + &stderr(&output)).contains(&closed)
        };
        cluster.until(&args.join(" "), LONG, is_said).await;
    };
    says(&["check", "--only", "addresses"], 1).await;
    cluster.wait_dcs_read(&[0], LONG).await;
    says(&["switchover", "--candidate", "n1", "--yes"], 1).await;
    assert!(stdout(&cluster.ctl(&["doctor"])).contains("PostgreSQL of n1 is not reached"));
    cluster.run_ctl(&["switchover", "--yes"]);
    assert_eq!(cluster.leader().await, Some(2));
    cluster.request("POST", 2, "/switchover", &json!({"leader": "n2", "candidate": "n1"})).await;
    says(&["check", "--only", "addresses"], 2).await;
    let said = stdout(&cluster.ctl(&["explain"]));
    assert!(said.contains("has an outage: PostgreSQL of n1 is not reached from"), "{said}");
}
