//! Hours under load. No row is lost, no leader changes without a cause, and nothing grows for ever.
//!
//! `PGHERD_SOAK_MINUTES` shortens a soak, and `PGHERD_SOAK_CHANGES` sets the number of changes of the leader (200).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::{Usual, setting};
use crate::hosts::lab::{self, CLUSTER, Lab, text};
use crate::support::network::{self, Cut};
use crate::support::processes::processes_of;
use crate::support::services::Service;

/// A backup every three minutes, and little WAL, so that its limits are reached early.
const CHANGES: [&str; 2] = [
    "-p shared_buffers=256MB -p max_wal_size=256MB",
    r#"backup={"schedule": [{"cron": "*/9 * * * *", "type": "full"}, {"cron": "*/3 * * * *", "type": "incremental"}]}"#,
];

/// Transactions per second. The load leaves time for backups and rewinds.
const LOAD: &str = "-c 4 -R 100";

/// What must level off, each with the growth that does not count: an amount, and a percentage. Sizes are in KiB.
const AMOUNTS: [(&str, u64, u64); 6] = [
    // With each change of the leader, the allocator keeps a little more freed memory.
    ("memory of an agent", 1_024, 0),
    ("descriptors of an agent", 4, 0),
    ("documents in the DCS", 16, 20),
    ("etcd's database", 1_024, 20),
    ("WAL", 131_072, 20),
    ("files beside the data", 65_536, 20),
];

/// The largest value of each of the [`AMOUNTS`] on any host.
type Sample = [u64; 6];

/// How another member becomes the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Switchover,
    Shutdown,
    Partition,
    LostHost,
}

fn number(script: &str) -> u64 {
    let output = Command::new("sh").args(["-c", script]).env("ETCDCTL_API", "3").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    printed.trim().parse().unwrap_or_else(|_| panic!("{script}: {printed}"))
}

fn sample_host(lab: &Lab, host: usize) -> Sample {
    let dir = lab.dir(host).display().to_string();
    let is_agent = |(_, line): &(u32, String)| line.ends_with(&format!("pgherd {dir}/demo.yml "));
    let (pid, _) = processes_of(&lab.dir(host)).into_iter().find(is_agent).unwrap();
    let size = |what: &str| number(&format!("du -sck {what} 2>/dev/null | tail -1 | cut -f1"));
    [
        number(&format!("awk '/RssAnon/ {{ print $2 }}' /proc/{pid}/status")),
        fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64,
        number(&format!("{} get --prefix / | wc -c", lab.etcdctl(host))) / 1_024,
        size(&format!("$(find {dir}/etcd -name db)")),
        size(&format!("{dir}/data/pg_wal")),
        size(&format!("{dir}/data.*")),
    ]
}

fn sample(lab: &Lab) -> Sample {
    let hosts = [0, 1, 2].map(|host| sample_host(lab, host));
    std::array::from_fn(|amount| hosts.iter().map(|host| host[amount]).max().unwrap())
}

/// Compares the last quarter with the quarter before it.
fn assert_level(samples: &[Sample]) {
    let mut growing = Vec::<&str>::new();
    for (index, (amount, slack, percent)) in AMOUNTS.iter().enumerate() {
        let quarter = |number: usize| &samples[samples.len() * number / 4..samples.len() * (number + 1) / 4];
        let most = [0, 1, 2, 3].map(|number| quarter(number).iter().map(|it| it[index]).max().unwrap());
        println!("{amount}, the most in each quarter: {most:?}");
        growing.extend((most[3] > most[2] + most[2] * percent / 100 + slack).then_some(*amount));
    }
    assert!(growing.is_empty(), "still growing: {growing:?}");
}

fn create(lab: &mut Lab) -> Usual<'_> {
    let cluster = Usual::create(lab, true, CHANGES[0]);
    cluster.lab.succeeds(0, &["edit-config", "--yes", "-s", CHANGES[1]]);
    cluster.create_tables(10);
    cluster
}

impl Usual<'_> {
    fn timeline(&self) -> u32 {
        let name = self.sql(self.writing_host(), "SELECT pg_walfile_name(pg_current_wal_lsn())");
        u32::from_str_radix(&name[..8], 16).unwrap()
    }

    /// The names of the backups that the repository has now.
    fn backups(&self, host: usize) -> Vec<String> {
        let list = text(&self.lab.ctl(host, &["backup", "list"]));
        let names = list.lines().filter_map(|line| line.split(' ').next());
        names.filter(|name| name.ends_with(['F', 'I'])).map(str::to_owned).collect()
    }

    fn change_leader(&mut self, leader: usize, way: Way) {
        let lose = |it: &mut Self| it.until("other leader", || it.writing_host() != leader);
        match way {
            Way::Switchover => drop(self.lab.succeeds(leader, &["switchover", CLUSTER, "--yes"])),
            Way::Shutdown => {
                self.lab.stop(leader);
                lose(self);
                self.lab.begin(leader, &["join", "unused"]);
            }
            Way::Partition => {
                network::cut(leader, Cut::Peers);
                lose(self);
                network::restore(leader);
            }
            Way::LostHost => {
                self.lose_host(leader);
                lose(self);
                self.boot(leader);
            }
        }
    }
}

#[test]
#[ignore = "release: takes two hours"]
fn with_changes_of_the_leader() {
    change_leaders(&[Way::Switchover, Way::Shutdown, Way::Partition, Way::LostHost], 120);
}

/// A restart of the agent would hide the memory and the descriptors that each change leaves behind.
#[test]
#[ignore = "release: takes half an hour"]
fn with_agents_that_never_restart() {
    change_leaders(&[Way::Switchover, Way::Switchover, Way::Switchover, Way::Partition], 30);
}

fn change_leaders(ways: &[Way], minutes: u64) {
    lab::run(|lab| {
        let mut cluster = create(lab);
        let count = setting("PGHERD_SOAK_CHANGES", 200);
        let period = Duration::from_secs(60 * setting("PGHERD_SOAK_MINUTES", minutes) / count);
        let (mut samples, mut pauses) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let mut backups = BTreeSet::new();
        for (turn, &way) in (0..count).zip(ways.iter().cycle()) {
            let (began, timeline) = (Instant::now(), cluster.timeline());
            let leader = cluster.settle();
            let mut load = cluster.start_load(leader, LOAD, "load");
            sleep(period / 2);
            cluster.assert_runs(&mut load, "load");
            samples.push(sample(cluster.lab));
            backups.extend(cluster.backups(leader));
            assert_eq!(cluster.timeline(), timeline, "a failover without a cause{}", cluster.lab.logs());
            let struck = Instant::now();
            cluster.change_leader(leader, way);
            let _load = cluster.start_load(cluster.writing_host(), LOAD, "load");
            cluster.settle();
            let pause = cluster.writer.longest_pause_since(struck);
            println!(
                "{turn} {way:?}: no writes for {pause:.1?}, whole after {:.0?}; {:?}",
                struck.elapsed(),
                samples.last()
            );
            pauses.entry(way).or_default().push(pause);
            assert_eq!(cluster.timeline(), timeline + 1, "two failovers for one cause{}", cluster.lab.logs());
            sleep(period.saturating_sub(began.elapsed()));
        }
        for (way, pauses) in &mut pauses {
            pauses.sort();
            println!("{way:?}: median {:.1?}, worst {:.1?}", pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
        }
        println!("backups: {}", backups.len());
        // The schedule has one for every three minutes. One that fails is repeated after five.
        assert!(backups.len() as u64 > period.as_secs() * count / 360, "{backups:?}{}", cluster.lab.logs());
        cluster.assert_restorable();
        assert_level(&samples);
        for host in 0..3 {
            let log = fs::read_to_string(cluster.lab.dir(host).join("pgherd.log")).unwrap();
            assert!(
                !log.contains("which this cluster is not on"),
                "a successor's timeline was taken for a foreign one"
            );
        }
    });
}

#[test]
#[ignore = "release: takes an hour"]
fn beside_starved_processors_and_a_slow_disk() {
    lab::run(|lab| {
        let mut cluster = create(lab);
        let (leader, timeline) = (cluster.settle(), cluster.timeline());
        let (began, interruptions, mut load) =
            (Instant::now(), cluster.writer.interruptions(), cluster.start_load(leader, LOAD, "load"));
        let hog = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).current_dir(cluster.lab.programs.parent().unwrap()).stderr(Stdio::null());
            Service(command.spawn().unwrap())
        };
        let cores = std::thread::available_parallelism().unwrap().get();
        let mut hogs = Vec::from_iter((0..5 * cores).map(|_| hog("while :; do :; done")));
        hogs.push(hog("while :; do dd if=/dev/zero of=ballast bs=1M count=500 conv=fsync; done"));
        let (length, mut samples) = (Duration::from_secs(60 * setting("PGHERD_SOAK_MINUTES", 60)), Vec::new());
        while began.elapsed() < length {
            sleep(length / 40);
            cluster.assert_runs(&mut load, "load");
            samples.push(sample(cluster.lab));
            let now = (cluster.writing_host(), cluster.timeline(), cluster.writer.interruptions());
            assert_eq!(now, (leader, timeline, interruptions), "writes were interrupted{}", cluster.lab.logs());
        }
        println!("longest pause of writes: {:.1?}", cluster.writer.longest_pause_since(began));
        drop(hogs);
        cluster.assert_restorable();
        assert_level(&samples);
    });
}
