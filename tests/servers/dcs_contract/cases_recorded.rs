//! A recorded cluster looks the same in every store: our program prints what `patronictl` printed at that time.

use std::process::Stdio;
use std::time::Duration;

use pgherd::dcs::layout::keys_from_dump;
use tokio::process::Command;
use tokio::time::timeout;

use crate::dcs_contract::backend::TestCluster;

/// The cluster of the recordings.
const SCOPE: &str = "demo";

/// Time limit for a command on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Recorded keys, the transcript of that time, and the commands in it. `tests/programs/cli` compares all others.
const RECORDED: [(&str, &str, &[&str]); 3] = [
    (
        include_str!("../../fixtures/sync.etcd.json"),
        include_str!("../../fixtures/transcripts/list_sync.txt"),
        &["list", "topology"],
    ),
    (
        include_str!("../../fixtures/history.etcd.json"),
        include_str!("../../fixtures/transcripts/history.txt"),
        &["history"],
    ),
    (
        include_str!("../../fixtures/pending_restart.etcd.json"),
        include_str!("../../fixtures/transcripts/list_pending_restart.txt"),
        &["list"],
    ),
];

pub(crate) async fn a_recorded_cluster_looks_the_same(cluster: &TestCluster) {
    let cluster = TestCluster::new(cluster.backend.clone(), SCOPE);
    let Some(mut document) = cluster.backend.section(SCOPE).await else { return };
    document["scope"] = SCOPE.into();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ctl.yml");
    std::fs::write(&file, document.to_string()).unwrap();
    for (keys, transcript, commands) in RECORDED {
        cluster.operator().await.delete_cluster().await.unwrap();
        for kv in keys_from_dump(keys).unwrap().1 {
            cluster.backend.put(&kv.key, &kv.value).await;
        }
        for command in commands {
            let mut program = Command::new(env!("CARGO_BIN_EXE_pgherdctl"));
            program.arg("-c").arg(&file).arg(command).stdin(Stdio::null()).kill_on_drop(true);
            program.env_clear().env("HOME", dir.path()).env("TZ", "UTC").env("PGHERDCTL_PERSONA", "patronictl");
            let output = timeout(LIMIT, program.output()).await.unwrap().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            let run = format!("$ patronictl -c ctl.yml {command}\n[stdout]\n{stdout}[exit] 0\n");
            assert!(transcript.contains(&run), "{command}: {output:?}");
        }
    }
}
