//! A leader with witnesses, on three hosts in quorum mode. `make test-witnesses` repeats each fault, and compares
//! the pauses of writes with limits.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::faults::{raft_leader, signal_etcd, wait_for_servers};
use crate::lab::{self, CLUSTER, Lab, text};
use crate::network::{self, Cut};
use crate::processes::processes_of;
use crate::writer::Writer;
use crate::{assert_nothing_lost, create};

/// A cluster with clients.
struct Witnessed<'a> {
    lab: &'a mut Lab,
    writer: Writer,
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl<'a> Witnessed<'a> {
    fn new(lab: &'a mut Lab) -> Self {
        create(lab);
        let settings = ["synchronous_mode=quorum", "fast_failover=auto", "ttl=20"].map(|it| format!("--set={it}"));
        lab.succeeds(0, &["edit-config", CLUSTER, "--yes", &settings[0], &settings[1], &settings[2]]);
        let writer = Writer::start(3, &lab.password(0));
        Self { lab, writer }
    }

    /// Waits until the cluster is whole and has witnesses. Returns the host of the leader.
    fn settle(&mut self) -> usize {
        self.lab.wait("witnesses", |lab| {
            let list = text(&lab.ctl(0, &["list", CLUSTER]));
            list.contains("Fast failover is on") && list.matches("Quorum Standby").count() == 2
        });
        self.lab.wait_healthy(0);
        let count = self.writer.rows().len();
        self.lab.wait("write", |_| self.writer.rows().len() > count);
        self.lab.leader(0).unwrap()
    }

    fn pause(&mut self, time: Duration) {
        let until = Instant::now() + time;
        self.lab.wait("end of a fault", |_| Instant::now() >= until);
    }

    /// Signals the processes of a host whose command line contains this text.
    fn signal(&self, host: usize, text: &str, signal: Signal) {
        let found = processes_of(&self.lab.dir(host)).into_iter().filter(|(_, line)| line.contains(text));
        assert_ne!(found.filter(|(pid, _)| kill(Pid::from_raw(pid.cast_signed()), signal).is_ok()).count(), 0);
    }

    /// Causes a fault after which another member must write, and ends it. Returns the time until the first write.
    fn failover(&mut self, begin: impl FnOnce(&mut Self, usize), end: impl FnOnce(&mut Self, usize)) -> Duration {
        let leader = self.settle();
        let began = Instant::now();
        begin(self, leader);
        let first = |writer: &Writer| writer.rows().into_iter().find(|row| row.at > began && row.host != leader);
        self.lab.wait("other leader", |_| first(&self.writer).is_some());
        end(self, leader);
        let (first, other) = (first(&self.writer).unwrap(), self.settle());
        assert!(self.writer.rows().iter().all(|row| row.host != leader || row.at < first.at), "two primaries");
        assert_nothing_lost(self.lab, &self.writer, other, "a fast failover");
        first.at - began
    }

    /// Causes a fault that the leader and its server must survive. Returns the longest pause of writes.
    fn survive(&mut self, fault: impl FnOnce(&mut Self, usize)) -> Duration {
        let leader = self.settle();
        let pid_file = self.lab.dir(leader).join("data/postmaster.pid");
        let (server, began) = (std::fs::read_to_string(&pid_file).unwrap(), Instant::now());
        fault(self, leader);
        assert_eq!((self.settle(), std::fs::read_to_string(&pid_file).unwrap()), (leader, server));
        self.writer.longest_pause_since(began)
    }

    /// Only clients reach the leader's host.
    fn isolate(&mut self) -> Duration {
        self.failover(|_, host| network::cut(host, Cut::Peers), |_, host| network::restore(host))
    }

    fn lose_host(&mut self) -> Duration {
        let lose = |it: &mut Self, host| {
            network::cut(host, Cut::Cable);
            it.lab.power_off(host);
        };
        self.failover(lose, |it, host| {
            network::restore(host);
            it.lab.begin(host, &["join", "unused"]);
            it.lab.wait_for(host, "follows the leader");
        })
    }

    /// Sends SIGSTOP or SIGKILL to the agent or the guard of the leader.
    fn disturb(&mut self, program: &str, signal: Signal) -> Duration {
        self.survive(|it, host| {
            let text = program.replace("DIR", &it.lab.dir(host).display().to_string());
            it.signal(host, &text, signal);
            it.pause(ms(3_000));
            it.signal(host, &text, Signal::SIGCONT);
        })
    }

    fn block_datagrams(&mut self) -> Duration {
        self.survive(|it, host| {
            network::cut(host, Cut::Udp);
            it.lab.wait("reason", |lab| text(&lab.ctl(0, &["list", CLUSTER])).contains("does not answer on UDP."));
            it.pause(ms(2_000));
            network::restore(host);
        })
    }

    fn cut_off_for(&mut self, time: Duration) -> Duration {
        self.survive(|it, host| {
            let began = Instant::now();
            network::cut(host, Cut::Cable);
            it.pause(time.saturating_sub(began.elapsed()));
            network::reconnect(host);
            it.pause(ms(1_500));
        })
    }

    /// All hosts share the processors, so all are overloaded at once.
    fn overload(&mut self) -> Duration {
        self.survive(|_, _| {
            let (until, cores) = (Instant::now() + ms(5_000), std::thread::available_parallelism().unwrap().get());
            std::thread::scope(|scope| {
                (0..20 * cores).for_each(|_| drop(scope.spawn(|| while Instant::now() < until {})))
            });
        })
    }

    /// Repeats a fault, and prints its times. The median must keep the limit.
    fn measure(&mut self, what: &str, limit_ms: u64, fault: impl Fn(&mut Self) -> Duration) {
        let rounds = std::env::var("PGHERD_ROUNDS").map_or(5, |text| text.parse().unwrap());
        let mut times: Vec<Duration> = (0..rounds).map(|_| fault(self)).collect();
        times.sort();
        println!("{what}: {times:.2?}");
        self.lab.record_ms(&format!("median: {what}"), limit_ms, times[rounds / 2]);
    }
}

const AGENT: &str = "pgherd DIR/demo.yml";
const GUARD: &str = "pgherd guard";

/// The lease would take more than 15 seconds.
#[test]
fn witnesses_depose_an_isolated_leader_but_not_one_that_reaches_the_dcs() {
    lab::run("fast_failover::witnesses_depose_an_isolated_leader_but_not_one_that_reaches_the_dcs", |lab| {
        let mut cluster = Witnessed::new(lab);
        cluster.block_datagrams();
        let took = cluster.isolate();
        assert!(took < ms(12_000), "{took:?}");
    });
}

#[test]
#[ignore = "`make test-witnesses` runs it"]
fn faults_with_a_failover() {
    lab::run("fast_failover::faults_with_a_failover", |lab| {
        let mut cluster = Witnessed::new(lab);
        cluster.measure("the leader's host is lost", 2_500, Witnessed::lose_host);
        cluster.measure("only clients reach the leader's host", 2_500, Witnessed::isolate);
        cluster.measure("the leader's host is suspended", 2_500, |it| {
            it.failover(
                |it, host| it.signal(host, "", Signal::SIGSTOP),
                |it, host| it.signal(host, "", Signal::SIGCONT),
            )
        });
        cluster.lab.check_limits();
    });
}

#[test]
#[ignore = "`make test-witnesses` runs it"]
fn faults_without_a_failover() {
    lab::run("fast_failover::faults_without_a_failover", |lab| {
        let mut cluster = Witnessed::new(lab);
        cluster.measure("etcd's leader is suspended for 3 s", 200, |it| {
            it.survive(|it, _| {
                let host = raft_leader(it.lab);
                signal_etcd(it.lab, host, Signal::SIGSTOP);
                it.pause(ms(3_000));
                signal_etcd(it.lab, host, Signal::SIGCONT);
                wait_for_servers(it.lab, 0);
            })
        });
        // The pauses of clients include that TCP repeats packets later and later.
        cluster.measure("the leader's cable is pulled for 1.0 s", 2_500, |it| it.cut_off_for(ms(1_000)));
        cluster.measure("the leader's cable is pulled for 1.5 s", 4_000, |it| it.cut_off_for(ms(1_500)));
        cluster.measure("20 busy threads per core for 5 s", 1_300, Witnessed::overload);
        cluster.measure("UDP is blocked", 200, Witnessed::block_datagrams);
        cluster.measure("the leader's agent is suspended for 3 s", 200, |it| it.disturb(AGENT, Signal::SIGSTOP));
        cluster.measure("the leader's agent is killed", 200, |it| it.disturb(AGENT, Signal::SIGKILL));
        cluster.measure("the leader's guard is suspended for 3 s", 200, |it| it.disturb(GUARD, Signal::SIGSTOP));
        cluster.measure("the leader's guard is killed", 200, |it| it.disturb(GUARD, Signal::SIGKILL));
        cluster.lab.check_limits();
    });
}
