//! The watchdog of a real primary. A FIFO replaces the device, and the test computes when the hardware would reset the
//! machine.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;

use crate::e2e::doctor::wait_findings;
use crate::support::harness::{AgentKind, Cluster, Store, stdout};
use crate::support::wait::Wait;

const LONG: Duration = Duration::from_secs(60);

/// The bytes that the agent wrote to a device, each with its time.
struct FakeWatchdog {
    received: Arc<Mutex<Vec<(Instant, u8)>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Drop for FakeWatchdog {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
    }
}

impl FakeWatchdog {
    /// Creates a FIFO that the agents' user may write to, and reads from it.
    fn new(cluster: &Cluster, name: &str) -> Self {
        let path = cluster.path(name);
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::from_bits_truncate(0o600)).unwrap();
        let owner = std::fs::metadata(path.parent().unwrap()).unwrap();
        let (uid, gid) = { (std::os::unix::fs::MetadataExt::uid(&owner), std::os::unix::fs::MetadataExt::gid(&owner)) };
        chown(&path, Some(uid), Some(gid)).unwrap();
        let flags = nix::fcntl::OFlag::O_NONBLOCK.bits();
        let mut file: File = OpenOptions::new().read(true).custom_flags(flags).open(&path).unwrap();
        let device = Self { received: Arc::default(), is_stopped: Arc::default() };
        let (received, is_stopped) = (Arc::clone(&device.received), Arc::clone(&device.is_stopped));
        std::thread::spawn(move || {
            let mut chunk = [0; 256];
            while !is_stopped.load(Ordering::SeqCst) {
                let n = file.read(&mut chunk).unwrap_or(0);
                let now = Instant::now();
                received.lock().extend(chunk[..n].iter().map(|byte| (now, *byte)));
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        device
    }

    fn text(&self) -> String {
        self.received.lock().iter().map(|(_, byte)| char::from(*byte)).collect()
    }

    /// Waits until the bytes after position `from` contain `needle`. Returns the number of bytes received so far.
    async fn wait_for(&self, from: usize, needle: &str, cluster: &Cluster) -> usize {
        let mut wait = Wait::at_most(LONG);
        loop {
            let text = self.text();
            if text[from..].contains(needle) {
                return text.len();
            }
            assert!(wait.pause().await, "no {needle:?} in {:?}\n{}", &text[from..], cluster.dump());
        }
    }

    /// When the hardware would reset the machine without further writes: the last configured timeout after the last
    /// write. `None`: the device is disarmed.
    fn resets_at(&self) -> Option<Instant> {
        let text = self.text();
        let (last, byte) = *self.received.lock().last()?;
        let timeout = text.rsplit_once("Ctimeout=").unwrap().1.split('\n').next().unwrap().parse().unwrap();
        (byte != b'V').then(|| last + Duration::from_secs(timeout))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watchdog_is_armed_for_a_primary_and_fires_before_another_one_is_promoted() {
    let dynamic = json!({"ttl": 12, "loop_wait": 1, "retry_timeout": 4, "postgresql": {"use_pg_rewind": true}});
    let mut cluster = Cluster::new(Store::Etcd, &[AgentKind::Pgherd; 2], dynamic);
    let devices: Vec<FakeWatchdog> = (0..2).map(|i| FakeWatchdog::new(&cluster, &format!("watchdog-{i}"))).collect();
    for i in 0..2 {
        let path = cluster.path(&format!("watchdog-{i}"));
        cluster.reconfigure(i, |document| {
            document["watchdog"] =
                json!({"mode": "required", "driver": "testing", "device": path, "safety_margin": -1});
        });
        cluster.start(i);
    }

    // The device is armed before the member leads, with a timeout below the TTL, and then kept alive. A replica does
    // not arm it.
    let leader = cluster.settled_leader(LONG).await;
    let device = &devices[leader];
    let at = device.wait_for(0, "11", &cluster).await;
    assert!(device.text().starts_with("Ctimeout=6\n1"), "{:?}", device.text());
    assert_eq!(devices[1 - leader].text(), "", "a standby does not arm its device");
    wait_findings(&cluster, &[("watchdog", "ok", "the watchdog device of n0 and n1 works")]).await;

    // A changed TTL changes the timeout; maintenance mode disarms the device until it ends.
    cluster.patch_config(leader, &json!({"ttl": 16})).await;
    let at = device.wait_for(at, "Ctimeout=8\n", &cluster).await;
    cluster.patch_config(leader, &json!({"pause": true})).await;
    let at = device.wait_for(at, "V", &cluster).await;
    cluster.patch_config(leader, &json!({"pause": null, "ttl": 12})).await;
    device.wait_for(at, "Ctimeout=6\n1", &cluster).await;

    // A member whose device is missing must not lead, and reports that.
    let file = cluster.path(&format!("watchdog-{}", 1 - leader));
    std::fs::rename(&file, file.with_extension("away")).unwrap();
    let is_failed = async || cluster.status(1 - leader).await.is_some_and(|status| status["watchdog_failed"] == true);
    cluster.until("a failed watchdog", LONG, is_failed).await;
    wait_findings(&cluster, &[("watchdog", "critical", "cannot lead")]).await;
    let refused = cluster.ctl(&["switchover", "e2e", "--force"]);
    assert!(!refused.status.success() && cluster.wait_leader(LONG, |_| true).await == leader, "{}", stdout(&refused));
    std::fs::rename(file.with_extension("away"), &file).unwrap();
    let is_well = async || cluster.status(1 - leader).await.is_some_and(|status| status["watchdog_failed"].is_null());
    cluster.until("a working watchdog", LONG, is_well).await;

    // A demoted primary disarms the device as soon as it serves no clients.
    let at = device.text().len();
    cluster.run_ctl(&["switchover", "e2e", "--force"]);
    device.wait_for(at, "V", &cluster).await;
    let (old, leader) = (leader, cluster.settled_leader(LONG).await);
    assert_eq!(leader, 1 - old);
    let device = &devices[leader];
    device.wait_for(0, "1", &cluster).await;

    // A suspended agent does not keep the device alive.
    cluster.signal_agent(leader, "STOP");
    let promoted = cluster.wait_leader(LONG, |i| i == old).await;
    let now = Instant::now();
    let reset_at = device.resets_at().expect("a suspended agent disarms nothing");
    assert!(
        reset_at < now,
        "n{promoted} was promoted {:?} before the device fires\n{}",
        reset_at - now,
        cluster.dump()
    );
    cluster.signal_agent(leader, "CONT");
    device.wait_for(0, "V", &cluster).await;

    // A terminated agent stops its server and disarms the device.
    let leader = cluster.settled_leader(LONG).await;
    let at = devices[leader].text().len();
    cluster.terminate_agent(leader, LONG);
    devices[leader].wait_for(at, "V", &cluster).await;
    assert_eq!(devices[leader].resets_at(), None);
}
