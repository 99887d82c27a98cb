//! Configuration files that are bind mounts, as in containers: they cannot be replaced by renaming another file.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::prerequisites::found_or_skip;

const LONG: Duration = Duration::from_secs(60);

/// A file that is mounted on itself. Dropping this unmounts it.
struct Mount(PathBuf);

impl Mount {
    /// `None`: the test has no right to mount; a message was printed.
    fn new(file: PathBuf) -> Option<Self> {
        let done = Command::new("mount").arg("--bind").args([&file, &file]).status();
        let mounted = done.is_ok_and(|status| status.success()).then_some(Self(file));
        found_or_skip(mounted, "the right to mount a file", "mount")
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_are_mounts_are_written_in_place() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 3});
    let cluster = Cluster::healthy(Store::Embedded, &[AgentKind::Pgherd], settings).await;
    let data = cluster.path("data-n0");
    let [Some(_conf), Some(_hba)] = ["postgresql.conf", "pg_hba.conf"].map(|name| Mount::new(data.join(name))) else {
        return;
    };
    for value in ["5MB", "6MB"] {
        let change = json!({"postgresql": {"parameters": {"work_mem": value}}});
        cluster.patch_config(0, &change).await;
        let is_set =
            async || cluster.sql(0, "SHOW work_mem").await.is_ok_and(|rows| rows[0][0].as_deref() == Some(value));
        cluster.until(value, LONG, is_set).await;
    }
    cluster.reconfigure(0, |document| {
        document["postgresql"]["pg_hba"].as_array_mut().unwrap().push("local nobody nobody reject".into());
    });
    cluster.signal_agent(0, "HUP");
    let query = "SELECT FROM pg_hba_file_rules WHERE auth_method = 'reject'";
    cluster.until("the new rule", LONG, async || cluster.sql(0, query).await.is_ok_and(|rows| rows.len() == 1)).await;
    let is_logged = async || cluster.count_in_log(0, "is written in place") == 2;
    cluster.until("one warning for each file", LONG, is_logged).await;
}
