//! The cluster that users run: that of `init --backup`, with TLS, its own etcd and quorum mode, sized memory, and a
//! bucket that is 50 ms away. `make bench-usual` measures its outages, and `make soak` runs it for hours.

mod elsewhere;
mod outages;
mod peers;
mod soaks;

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::lab::{CLUSTER, Lab, text};
use super::{assert_nothing_lost, bucket};
use crate::support::harness::pg_bin;
use crate::support::long_line::LongLine;
use crate::support::network::{self, Cut, address};
use crate::support::services::Service;
use crate::support::wait::Wait;
use crate::support::writer::Writer;
use crate::support::writer::clients::psql;

/// The host of the bucket.
const STORE: usize = 3;

const ROUND_TRIP: Duration = Duration::from_millis(50);

/// A backup, a crash recovery or a rewind of gigabytes takes minutes on a small machine.
const LONG: Duration = Duration::from_secs(1_800);

/// A number from the environment.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

struct Usual<'a> {
    lab: &'a mut Lab,
    writer: Writer,
    line: Option<LongLine>,
}

impl<'a> Usual<'a> {
    /// `changes`: options of `edit-config`.
    fn create(lab: &'a mut Lab, has_backups: bool, changes: &str) -> Self {
        let line = has_backups.then(|| {
            let line = LongLine::to(STORE..STORE + 1, ROUND_TRIP);
            lab.variables = bucket::start(lab, STORE);
            line
        });
        let backup = if has_backups { "--backup s3://backups/all" } else { "" };
        let init = format!("init {CLUSTER} --address {} {backup}", address(0));
        lab.wait("store", |lab| lab.set_up(0, &words(&format!("{init} --dry-run"))).status.success());
        lab.start(0, &words(&init));
        lab.succeeds(0, &words(&format!("edit-config --yes {changes}")));
        lab.wait("restart", |lab| {
            lab.ctl(0, &words(&format!("restart {CLUSTER} --yes"))).status.success()
                && !lab.succeeds(0, &["list"]).contains("Pending")
        });
        (1..3).for_each(|host| lab.join(host, 0, &[]));
        lab.wait_for(2, "etcd has 3 servers");
        lab.wait("first backup", |lab| !has_backups || lab.succeeds(0, &["list"]).contains("Backup: full"));
        let writer = Writer::on_hosts(3, &lab.password(0));
        Self { lab, writer, line }
    }

    fn until(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        let mut wait = Wait::at_most(LONG).every(Duration::from_millis(200));
        while !is_done() {
            assert!(wait.pause_thread(), "no {what}{}", self.lab.logs());
        }
    }

    /// The result of a statement on a host; empty after an error.
    fn sql(&self, host: usize, statement: &str) -> String {
        text(&psql(host, &self.lab.password(0)).args(["-c", statement]).output().unwrap()).trim().to_owned()
    }

    /// Waits for the next acknowledged row, and returns its host.
    fn writing_host(&self) -> usize {
        let now = Instant::now();
        self.until("write", || !self.writer.rows_since(now).is_empty());
        self.writer.rows_since(now)[0].host
    }

    /// Waits until two standbys stream, and returns the host of the leader.
    fn streaming_leader(&self) -> usize {
        let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
        self.until("two standbys", || self.sql(self.writing_host(), streams) == "2");
        self.writing_host()
    }

    /// Also waits until either standby could take over.
    fn settle(&self) -> usize {
        let leader = self.streaming_leader();
        self.until("two standbys in the quorum", || {
            let list = text(&self.lab.ctl(leader, &["list"]));
            list.matches("Quorum Standby").count() == 2 && !list.contains("Fast failover is off: the leader")
        });
        self.writing_host()
    }

    /// pgbench on a host of its own. It gets only the leader's address, because libpq gives up a list of hosts if a
    /// server that shuts down closes the connection.
    fn pgbench(&self, leader: usize, options: &str) -> Command {
        let target = format!("host={} user=postgres connect_timeout=10", address(leader));
        let mut command = self.lab.on(STORE + 1, pg_bin().join("pgbench").to_str().unwrap());
        command.args(words(options)).arg(target).env("PGPASSWORD", self.lab.password(0).trim());
        command
    }

    /// Starts pgbench, which prints its progress into this file beside the hosts' directories.
    fn start_load(&self, leader: usize, options: &str, file: &str) -> Service {
        let output = File::create(self.lab.programs.with_file_name(file)).unwrap();
        let mut command = self.pgbench(leader, &format!("-n -T 100000 -P 1 {options}"));
        Service(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap())
    }

    /// Fails if the pgbench that prints into this file has ended, because the figures would then be of an idle cluster.
    fn assert_runs(&self, load: &mut Service, file: &str) {
        let printed = || fs::read_to_string(self.lab.programs.with_file_name(file)).unwrap();
        assert!(load.0.try_wait().unwrap().is_none(), "the load has ended: {}{}", printed(), self.lab.logs());
    }

    /// Fills pgbench's tables. A scale of 67 is 1 GB. Rows from the client are frozen at once, which halves the WAL.
    fn create_tables(&self, scale: u64) {
        let output = self.pgbench(self.writing_host(), &format!("-i -q -I dtgvp -s {scale}")).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    }

    /// Sends a signal to the postmaster of a host.
    fn signal_postmaster(&self, host: usize, signal: Signal) {
        let file = fs::read_to_string(self.lab.dir(host).join("data/postmaster.pid")).unwrap();
        kill(Pid::from_raw(file.lines().next().unwrap().parse().unwrap()), signal).unwrap();
    }

    /// The other hosts get no further packet from this one.
    fn lose_host(&mut self, host: usize) {
        self.signal_postmaster(host, Signal::SIGSTOP);
        network::cut(host, Cut::Cable);
        self.lab.power_off(host);
    }

    fn boot(&mut self, host: usize) {
        network::restore(host);
        self.lab.begin(host, &["join", "unused"]);
    }

    fn assert_restorable(&mut self) {
        let leader = self.settle();
        assert_nothing_lost(self.lab, &self.writer, leader, "the faults");
        // A scheduled backup may be running.
        self.until("tested backup", || self.lab.ctl(leader, &words("backup drill")).status.success());
        println!("{}", text(&self.lab.ctl(leader, &words("backup list"))));
    }
}
