//! A data directory and a WAL directory that are symbolic links stay links when their contents are replaced.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::e2e::interrupted_bootstrap::copies_of;
use crate::e2e::rewind::crash_with_extra_wal;
use crate::support::harness::{AgentKind, Cluster, Store, as_user};

const LONG: Duration = Duration::from_secs(60);

fn run(program: &str, args: &[&Path]) {
    assert!(as_user(program.as_ref()).args(args).status().unwrap().success(), "{program} {args:?}");
}

/// Asserts that the links exist and have their original targets.
fn assert_links(cluster: &Cluster, i: usize) {
    let name = &cluster.members[i].name;
    let data_dir = cluster.path(&format!("data-{name}"));
    assert_eq!(fs::read_link(&data_dir).unwrap(), cluster.path(&format!("disk-{name}/pg")), "{}", cluster.dump());
    let wal = fs::read_link(data_dir.join("pg_wal"));
    assert_eq!(wal.unwrap(), cluster.path(&format!("wal-{name}")), "{}", cluster.dump());
}

#[tokio::test(flavor = "multi_thread")]
async fn symbolic_links_are_kept_when_the_data_directory_is_recreated() {
    let settings = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "primary_start_timeout": 0,
        "maximum_lag_on_failover": 1_073_741_824,
    });
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], settings);
    for i in 0..2 {
        let name = cluster.members[i].name.clone();
        let (disk, wal) = (cluster.path(&format!("disk-{name}")), cluster.path(&format!("wal-{name}")));
        run("/usr/bin/mkdir", &[&disk]);
        // The link's target does not exist yet.
        run("/usr/bin/ln", &["-s".as_ref(), &disk.join("pg"), &cluster.path(&format!("data-{name}"))]);
        cluster.reconfigure(i, |document| {
            document["bootstrap"]["initdb"].as_array_mut().unwrap().push(json!({"waldir": wal}));
            document["postgresql"]["remove_data_directory_on_diverged_timelines"] = json!(true);
        });
        cluster.start(i);
    }
    let leader = cluster.settled_leader(LONG).await;
    let standby = 1 - leader;
    assert_links(&cluster, leader);
    // An operator moves the standby's WAL to another directory.
    cluster.terminate_agent(standby, LONG);
    let name = cluster.members[standby].name.clone();
    let (inside, wal) = (cluster.path(&format!("data-{name}/pg_wal")), cluster.path(&format!("wal-{name}")));
    run("/usr/bin/mv", &[&inside, &wal]);
    run("/usr/bin/ln", &["-s".as_ref(), &wal, &inside]);
    cluster.start(standby);
    cluster.wait_healthy(LONG).await;
    cluster.run_ctl(&["reinit", "e2e", &name, "--force", "--wait"]);
    cluster.wait_healthy(LONG).await;
    assert_links(&cluster, standby);
    assert!(copies_of(&cluster.path(&format!("disk-{name}/pg"))).is_empty(), "a reinitialisation keeps no copy");

    cluster.sql(leader, "CREATE TABLE extra (id int)").await.unwrap();
    assert_eq!(crash_with_extra_wal(&cluster).await, leader);
    cluster.wait_healthy(LONG).await;
    assert_links(&cluster, leader);
    let copies = copies_of(&cluster.path(&format!("disk-{}/pg", cluster.members[leader].name)));
    assert_eq!(copies.len(), 1, "{}", cluster.dump());
    assert!(copies[0].join("pg_wal/archive_status").is_dir() && copies[0].join("global/pg_control").is_file());
}
