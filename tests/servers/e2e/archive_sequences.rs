//! Random sequences of all that changes the archive, while a client writes. Then all hosts are lost, and moments of the
//! range that `backup list` has printed are restored. `PGHERD_SEQUENCES=FROM..TO` selects other seeds.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use pgherd::io::clock::local_now;
use pgherd_testing::rng::SeededRng;
use serde_json::{Value, json};

use crate::e2e::archive::ENGINE;
use crate::e2e::upgrade::install;
use crate::support::harness::{AgentKind, Cluster, Store};
use crate::support::prerequisites::cache;
use crate::support::writer::{Row, Writer, lost};

const LONG: Duration = Duration::from_secs(150);

const STEPS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Step {
    Switchover,
    Failover,
    Backup,
    Expiry,
    Restore,
    Upgrade,
    WayBack,
    Reinit,
    /// Of the repository, until a step needs it.
    Outage,
}

struct Sequence {
    cluster: Cluster,
    writer: Writer,
    rng: SeededRng,
    /// When the upgrade began, while the cluster has the new version.
    upgraded_at: Option<Instant>,
    /// One moment by both clocks.
    origin: (Instant, Timestamp),
    /// The rows that a restore or a way back has given up.
    given_up: BTreeSet<u64>,
}

impl Sequence {
    async fn begin(seed: u64) -> Option<Self> {
        let postgresql = json!({"use_pg_rewind": true});
        let settings =
            json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "synchronous_mode": true, "postgresql": postgresql});
        let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], settings);
        install(&cluster, &[14, 15])?;
        cluster.make_dir("repository");
        // The newer pgBackRest checks more before a restore.
        let program = if seed % 2 == 1 { cache().join("pgbackrest") } else { "pgbackrest".into() };
        cluster.write_script("engine", &ENGINE.replace("pgbackrest", program.to_str().unwrap()));
        for i in 0..2 {
            cluster.reconfigure(i, |config| config["backup"] = section(&cluster));
            cluster.start(i);
        }
        let (origin, writer) = ((Instant::now(), local_now().timestamp()), Writer::start(&cluster).await);
        Some(Self { cluster, writer, rng: SeededRng::new(seed), upgraded_at: None, origin, given_up: BTreeSet::new() })
    }

    fn ctl(&self, command: &str) -> String {
        self.cluster.run_ctl(&Vec::from_iter(command.split(' ')))
    }

    async fn settle(&self) -> usize {
        self.cluster.wait_healthy(LONG).await;
        self.cluster.until("a synchronous standby", LONG, async || self.cluster.has_synchronous().await).await;
        self.writer.wait_acknowledged_after(Instant::now(), LONG).await;
        self.cluster.settled_leader(LONG).await
    }

    /// Ends an outage. Returns the printed range when that has reached the present, in seconds since the epoch.
    async fn range(&self, leader: usize) -> RangeInclusive<u64> {
        let _ = std::fs::remove_file(self.cluster.path("down"));
        let (now, mut range) = (local_now().timestamp().as_second().cast_unsigned(), None);
        let is_printed = async || {
            tokio::time::sleep(Duration::from_secs(2)).await;
            self.cluster.sql(leader, "SELECT pg_switch_wal()").await.unwrap();
            let list: Value =
                serde_json::from_slice(&self.cluster.ctl(&["backup", "list", "-f", "json"]).stdout).unwrap();
            let [since, until] = ["since", "until"].map(|end| list[format!("restorable_{end}_epoch_seconds")].as_u64());
            range = since.zip(until).filter(|(since, until)| now.max(*since) < *until);
            range.is_some() && list["archive_listed"] == true && list["running"].is_null()
        };
        self.cluster.until("a restorable range", LONG, is_printed).await;
        // A recovery needs a commit after its target.
        range.map(|(since, until)| since..=until - 1).unwrap()
    }

    fn moment_in(&mut self, range: &RangeInclusive<u64>) -> Timestamp {
        Timestamp::from_second((range.start() + self.rng.below(range.end() - range.start() + 1)).cast_signed()).unwrap()
    }

    async fn take(&mut self, step: Step) {
        let leader = self.settle().await;
        match step {
            Step::Switchover => self.cluster.switch_to(1 - leader, LONG).await,
            Step::Failover => {
                self.cluster.kill_agent(leader);
                self.cluster.kill_postmaster(leader);
                self.cluster.wait_leader(LONG, |new| new != leader).await;
                self.cluster.start(leader);
            }
            Step::Backup | Step::Expiry => {
                self.range(leader).await;
                let kind = if matches!(step, Step::Expiry) { "full" } else { "incremental" };
                self.ctl(&format!("backup create --type {kind}"));
                self.ctl("backup expire");
            }
            Step::Restore => {
                let range = self.range(leader).await;
                let (moment, rows) = (self.moment_in(&range), self.writer.rows());
                self.ctl(&format!("restore e2e --to {moment} --confirm e2e"));
                self.assert_state_at(moment, &rows, &self.cluster).await;
                self.given_up = lost(&self.cluster, self.writer.acknowledged()).await;
            }
            Step::Upgrade => {
                self.range(leader).await;
                self.upgraded_at = Some(Instant::now());
                self.ctl("upgrade --to 15 --without-rehearsal --confirm e2e");
            }
            Step::WayBack => {
                self.range(leader).await;
                self.ctl("upgrade --back --confirm e2e");
                let later = self.writer.rows_since(self.upgraded_at.take().unwrap());
                self.given_up.extend(lost(&self.cluster, later.iter().map(|row| row.id).collect()).await);
            }
            Step::Reinit => drop(self.ctl(&format!("reinit e2e n{} --force --wait", 1 - leader))),
            Step::Outage => {
                self.cluster.write("down", "");
                self.cluster.sql(leader, "SELECT pg_switch_wal()").await.unwrap();
            }
        }
    }

    /// Of these rows, the cluster has exactly those that the present history had at this moment.
    async fn assert_state_at(&self, moment: Timestamp, rows: &[Row], cluster: &Cluster) {
        let at = self.origin.0 + moment.duration_since(self.origin.1).unsigned_abs();
        let absent = lost(cluster, rows.iter().map(|row| row.id).collect()).await;
        let is_wrong = |row: &&Row| match (absent.contains(&row.id), self.given_up.contains(&row.id)) {
            (true, is_given_up) => row.at < at && !is_given_up,
            (false, is_given_up) => row.sent > at || is_given_up,
        };
        let wrong = Vec::from_iter(rows.iter().filter(is_wrong).map(|row| row.id));
        self.cluster.assert_safe(wrong.is_empty(), &format!("at {moment}, these rows are wrong: {wrong:?}"));
    }

    async fn restore_after_loss(mut self) {
        let leader = self.settle().await;
        let range = self.range(leader).await;
        for i in [1 - leader, leader] {
            self.cluster.kill_agent(i);
            self.cluster.kill_postmaster(i);
        }
        for moment in [self.moment_in(&range), self.moment_in(&(*range.end()..=*range.end()))] {
            let mut copy = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({"backup": {"schedule": []}}));
            install(&copy, &[if self.upgraded_at.is_some() { 15 } else { 14 }]).unwrap();
            copy.reconfigure(0, |config| {
                (config["backup"], config["bootstrap"]["method"]) = (section(&self.cluster), json!("backup"));
                config["backup"]["stanza"] = json!(format!("copy{}", self.rng.seed()));
                config["bootstrap"]["backup"] = json!({"stanza": "e2e", "to": moment.to_string()});
            });
            copy.start(0);
            self.assert_state_at(moment, &self.writer.rows(), &copy).await;
        }
    }
}

fn section(cluster: &Cluster) -> Value {
    json!({
        "engine": "pgbackrest", "program": cluster.path("engine"), "repository": cluster.path("repository"),
        "options": {"compress-type": "lz4"},
    })
}

#[tokio::test(flavor = "multi_thread")]
#[allow(clippy::print_stderr, reason = "the output of a failed test names its steps")]
async fn every_printed_moment_has_the_rows_of_the_writer() {
    use Step::{Backup, Expiry, Failover, Outage, Reinit, Restore, Switchover, Upgrade, WayBack};
    let seeds = std::env::var("PGHERD_SEQUENCES").unwrap_or_else(|_| "1..2".to_owned());
    let (from, to) = seeds.split_once("..").expect("PGHERD_SEQUENCES is FROM..TO");
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        let Some(mut sequence) = Sequence::begin(seed).await else { return };
        let mut rng = SeededRng::new(!seed);
        for _ in 0..STEPS {
            let version = if sequence.upgraded_at.is_some() { WayBack } else { Upgrade };
            let step = *rng.pick(&[Switchover, Failover, Backup, Expiry, Restore, version, version, Reinit, Outage]);
            eprintln!("seed {seed}: {step:?}");
            sequence.take(step).await;
        }
        sequence.restore_after_loss().await;
    }
}
