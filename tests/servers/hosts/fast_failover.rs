//! A leader with witnesses, on three hosts as `init` sets them up. `make test-witnesses` repeats each fault, and
//! gives three verdicts: safety, the truth of `history`, and speed, which is a figure and fails no test.
//! `PGHERD_ROUNDS` replaces the numbers of repetitions.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::hosts::faults::{raft_leader, signal_etcd, wait_for_servers};
use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::hosts::{assert_nothing_lost, create};
use crate::support::network::{self, Cut, address, namespace};
use crate::support::processes::processes_of;
use crate::support::writer::Writer;
use crate::support::writer::clients::psql;

/// A cluster with clients.
struct Witnessed<'a> {
    lab: &'a mut Lab,
    writer: Writer,
    /// What `history` has got wrong.
    untruths: Vec<String>,
    /// The number of failovers, and of rows that the old leader acknowledged after the first one of its successor.
    counts: (usize, usize),
    /// The client's pause may be longer than that of the cluster.
    is_client_slow: bool,
}

/// How much a pause in `history` may differ from that of the client, which must connect again.
const HISTORY_TOLERANCE: Duration = Duration::from_secs(1);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl<'a> Witnessed<'a> {
    fn new(lab: &'a mut Lab) -> Self {
        create(lab);
        // With little WAL, hundreds of rewinds stay short.
        let settings = "--set=ttl=20 --pg=max_wal_size=64MB --pg=min_wal_size=32MB --pg=wal_keep_size=64MB \
                        --set=postgresql.keep_failed_copies=1";
        lab.succeeds(0, &Vec::from_iter(["edit-config", CLUSTER, "--yes"].into_iter().chain(settings.split(' '))));
        let writer = Writer::on_hosts(3, &lab.password(0));
        Self { lab, writer, untruths: Vec::new(), counts: (0, 0), is_client_slow: false }
    }

    /// The records of `history`, the oldest first.
    fn history(&mut self, seen_by: usize) -> Vec<Value> {
        let mut records = None;
        self.lab.wait("history", |lab| {
            let answer = lab.ctl(seen_by, &["history", CLUSTER, "--format", "json"]);
            records =
                serde_json::from_slice::<Value>(&answer.stdout).ok().and_then(|it| it["history"].as_array().cloned());
            records.is_some()
        });
        records.unwrap()
    }

    /// Compares the last record with a failover and the pause that the clients have seen. An estimate may begin with
    /// the commit before the last one, which was `earlier` by this time: seconds, if packets are lost.
    fn check_record(&mut self, from: usize, to: usize, pause: Duration, earlier: Duration) {
        let record = self.history(to).pop().unwrap_or_default();
        let recorded = record["write_pause_seconds"].as_f64().map(Duration::from_secs_f64);
        // Null says that something is not known, which is no untruth.
        let is_wrong = |key: &str, truths: &[&str]| record[key].as_str().is_some_and(|it| !truths.contains(&it));
        let most = pause + HISTORY_TOLERANCE + if record["write_pause_is_estimate"] == true { earlier } else { ms(0) };
        if record["new_leader"] != name(to)
            || is_wrong("old_leader", &[&name(from)])
            || is_wrong("cause", &["host", "dcs", "network", "unknown"])
            || recorded.is_some_and(|it| it > most || (it + HISTORY_TOLERANCE < pause && !self.is_client_slow))
        {
            self.untruths.push(format!("from {} to {} with a pause of {pause:.2?}: {record}", name(from), name(to)));
        }
    }

    /// Prints the three verdicts. A violation of safety has ended the test before.
    fn judge(mut self) {
        let leader = self.settle();
        assert_nothing_lost(self.lab, &self.writer, leader, "all faults");
        let (rows, (failovers, late_answers)) = (self.writer.rows().len(), self.counts);
        println!("safety: ok: all {rows} acknowledged rows exist; {late_answers} were answered late by an old leader");
        let late = self.lab.late_steps();
        println!("speed: {} figures are above their targets: {late:?}", late.len());
        assert!(self.untruths.is_empty(), "history: FAILED: {:#?}", self.untruths);
        println!("history: ok: the records of {failovers} failovers are true");
    }

    /// Waits until the cluster is whole and has witnesses. Returns the host of the leader.
    fn settle(&mut self) -> usize {
        self.lab.wait("witnesses", |lab| {
            let answer = lab.ctl(0, &["list", CLUSTER, "--check"]);
            let list = text(&answer);
            let is_whole = answer.status.success() && list.matches("Quorum Standby").count() == 2;
            is_whole && list.contains("Fast failover is on")
        });
        let now = Instant::now();
        self.lab.wait("write", |_| !self.writer.rows_since(now).is_empty());
        self.writer.rows_since(now)[0].host
    }

    /// Signals the processes of a host whose command line contains this text. `DIR` is the host's directory.
    fn signal(&self, host: usize, text: &str, signal: Signal) {
        assert_ne!(self.signal_any(host, text, signal), 0, "no process has `{text}`");
    }

    /// The same if there may be none. Returns their number.
    fn signal_any(&self, host: usize, text: &str, signal: Signal) -> usize {
        let text = &text.replace("DIR", &self.lab.dir(host).display().to_string());
        let found = processes_of(&self.lab.dir(host)).into_iter().filter(|(_, line)| line.contains(text));
        found.filter(|(pid, _)| kill(Pid::from_raw(pid.cast_signed()), signal).is_ok()).count()
    }

    /// Causes a fault after which another member must write, and ends it. Returns the time until the first write.
    fn failover(&mut self, begin: impl FnOnce(&mut Self, usize), end: impl FnOnce(&mut Self, usize)) -> Duration {
        let leader = self.settle();
        self.failover_from(leader, begin, end)
    }

    /// Works like [`Self::failover`], but strikes this leader without waiting for a healthy cluster.
    fn failover_from(
        &mut self,
        leader: usize,
        begin: impl FnOnce(&mut Self, usize),
        end: impl FnOnce(&mut Self, usize),
    ) -> Duration {
        let began = Instant::now();
        begin(self, leader);
        let first = |writer: &Writer| writer.rows_since(began).into_iter().find(|row| row.host != leader);
        self.lab.wait("other leader", |_| first(&self.writer).is_some());
        end(self, leader);
        let first = first(&self.writer).unwrap();
        let successor = self.settle();
        // A commit that the standbys have confirmed may be answered late. The new leader must have it.
        assert_nothing_lost(self.lab, &self.writer, successor, "a failover");
        let late = Vec::from_iter(self.writer.rows_since(first.at).into_iter().filter(|row| row.host == leader));
        let has_two = successor != leader && late.iter().any(|row| row.sent > first.at);
        self.lab.assert_safe(!has_two, &format!("the old leader acknowledged {late:?} after {first:?}"));
        self.counts = (self.counts.0 + 1, self.counts.1 + late.len());
        let old = Vec::from_iter(self.writer.rows().into_iter().filter(|row| row.host == leader && row.at < first.at));
        let (before, last) = (&old[old.len().saturating_sub(2)], &old[old.len() - 1]);
        self.check_record(leader, first.host, first.at - last.at, last.at.saturating_duration_since(before.sent));
        if first.at - began > ms(10_000) {
            println!("the lease has decided{}", self.lab.logs());
        }
        first.at - began
    }

    /// Causes a fault that the leader, its server and its clients must survive. Returns the longest pause of writes.
    fn survive(&mut self, fault: impl FnOnce(&mut Self, usize)) -> Duration {
        let leader = self.settle();
        let records = self.history(leader).len();
        let (interruptions, began) = (self.writer.interruptions(), Instant::now());
        fault(self, leader);
        let after = (self.settle(), self.writer.interruptions());
        let pause = self.writer.longest_pause_since(began);
        if after != (leader, interruptions) {
            assert_nothing_lost(self.lab, &self.writer, after.0, "an unexpected interruption");
            panic!("the leader or its connections did not survive{}", self.lab.logs());
        }
        let added = self.history(leader).into_iter().skip(records);
        self.untruths.extend(added.map(|record| format!("without a failover: {record}")));
        pause
    }

    /// Only clients reach the leader's host.
    fn isolate(&mut self) -> Duration {
        self.failover(|_, host| network::cut(host, Cut::Peers), |_, host| network::restore(host))
    }

    /// Returns the longest time without writes. The leader may go on writing for some time before that.
    fn break_half(&mut self, how: Cut) -> Duration {
        self.settle();
        // A leader compares its network only with what it has heard for three seconds.
        sleep(ms(3_000));
        let began = Instant::now();
        // The client also waits for its own packets, which no record can know.
        self.is_client_slow = how == Cut::Loss;
        self.failover(|_, host| network::cut(host, how), |_, host| network::restore(host));
        self.is_client_slow = false;
        self.writer.longest_pause_since(began)
    }

    fn lose_host(&mut self) -> Duration {
        let leader = self.settle();
        self.lose_host_of(leader)
    }

    fn lose_host_of(&mut self, leader: usize) -> Duration {
        let lose = |it: &mut Self, host| {
            network::cut(host, Cut::Cable);
            it.lab.power_off(host);
        };
        self.failover_from(leader, lose, |it, host| {
            network::restore(host);
            it.lab.begin(host, &["join", "unused"]);
            it.lab.wait_for(host, "follows the leader");
        })
    }

    /// Sends SIGSTOP or SIGKILL to the agent or the guard of the leader.
    fn disturb(&mut self, program: &str, signal: Signal) -> Duration {
        self.survive(|it, host| {
            it.signal(host, program, signal);
            sleep(ms(3_000));
            // The agent may just be replacing its guard.
            it.signal_any(host, program, Signal::SIGCONT);
        })
    }

    fn block_datagrams(&mut self, time: Duration) -> Duration {
        self.survive(|it, host| {
            network::cut(host, Cut::Udp);
            sleep(time);
            it.lab.wait("reason", |lab| text(&lab.ctl(0, &["list", CLUSTER])).contains("does not answer on UDP."));
            network::restore(host);
        })
    }

    /// Returns the longest pause of writes after the end of the fault.
    fn cut_off_for(&mut self, time: Duration) -> Duration {
        let mut ended = Instant::now();
        self.survive(|_, host| {
            network::cut_at_bridge(host, time);
            ended = Instant::now();
            // The witnesses and TCP may still react to the fault.
            sleep(ms(1_000));
        });
        self.writer.longest_pause_since(ended)
    }

    fn move_etcd_leader(&mut self) -> Duration {
        self.survive(|it, _| {
            let from = raft_leader(it.lab);
            let (ctl, to) = (it.lab.etcdctl(from), address((from + 1) % 3));
            network::shell(&format!("{ctl} move-leader $({ctl} member list | grep -F {to}: | cut -d, -f1)"));
            it.lab.wait("other leader of etcd", |lab| raft_leader(lab) != from);
            sleep(ms(500));
        })
    }

    fn suspend_etcd_leader(&mut self) -> Duration {
        self.survive(|it, _| {
            let host = raft_leader(it.lab);
            signal_etcd(it.lab, host, Signal::SIGSTOP);
            sleep(ms(3_000));
            signal_etcd(it.lab, host, Signal::SIGCONT);
            wait_for_servers(it.lab, 0);
        })
    }

    /// `init` has switched failsafe mode on.
    fn restart_witnesses_without_etcd(&mut self) -> Duration {
        self.survive(|it, leader| {
            (0..3).for_each(|host| signal_etcd(it.lab, host, Signal::SIGSTOP));
            for host in [leader + 1, leader + 2].map(|host| host % 3) {
                sleep(ms(15_000));
                it.signal(host, AGENT, Signal::SIGKILL);
            }
            sleep(ms(15_000));
            (0..3).for_each(|host| signal_etcd(it.lab, host, Signal::SIGCONT));
        })
    }

    /// No process of this host can write to its disk for two seconds.
    fn stall_disk(&mut self, host: usize) -> Duration {
        let dir = self.lab.dir(host).display().to_string();
        self.survive(|_, _| network::shell(&format!("fsfreeze --freeze {dir}; sleep 2; fsfreeze --unfreeze {dir}")))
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

    /// Repeats a fault, which gets the number of the round, and prints its times. `limit_ms` is the median's target.
    fn measure(&mut self, what: &str, rounds: u64, limit_ms: u64, fault: impl Fn(&mut Self, u64) -> Duration) {
        let rounds = std::env::var("PGHERD_ROUNDS").map_or(rounds, |text| text.parse().unwrap());
        let once = |round| {
            let time = fault(self, round);
            println!("{what}, round {round}: {time:.3?}");
            time
        };
        let mut times: Vec<Duration> = (0..rounds).map(once).collect();
        times.sort();
        let (median, late) = (times[times.len() / 2], times.partition_point(|time| *time <= ms(limit_ms)));
        let (worst, late) = (times[times.len() - 1], &times[late..]);
        println!("{what}: {rounds} times, median {median:.2?}, worst {worst:.2?}, above the limit: {late:.2?}");
        self.lab.record_ms(&format!("median: {what}"), limit_ms, median);
        let leader = self.settle();
        assert_nothing_lost(self.lab, &self.writer, leader, what);
    }

    /// Like [`Self::measure`], for a fault that clients must not notice: the target is that of each round.
    fn measure_pauses(&mut self, what: &str, rounds: u64, fault: impl Fn(&mut Self, u64) -> Duration) {
        self.measure(what, rounds, PAUSE_LIMIT_MS, |it, round| {
            let pause = fault(it, round);
            if pause > ms(PAUSE_LIMIT_MS) {
                it.lab.record_ms(what, PAUSE_LIMIT_MS, pause);
            }
            pause
        });
    }
}

/// The longest time between two rows that does not count as a pause. It includes the client's own 20 ms.
const PAUSE_LIMIT_MS: u64 = 200;

const AGENT: &str = "pgherd DIR/demo.yml";
const GUARD: &str = "pgherd guard";

/// The lease would take more than 15 seconds.
#[test]
fn witnesses_depose_an_isolated_leader_but_not_one_that_reaches_the_dcs() {
    lab::run(|lab| {
        let mut cluster = Witnessed::new(lab);
        cluster.block_datagrams(ms(2_000));
        let took = cluster.isolate();
        assert!(took < ms(12_000), "{took:?}");
        assert_nothing_lost(cluster.lab, &cluster.writer, 0, "a fast failover");
    });
}

/// Runs a test with measurements.
fn run(test: impl FnOnce(&mut Witnessed)) {
    lab::run(|lab| {
        let mut cluster = Witnessed::new(lab);
        test(&mut cluster);
        cluster.judge();
    });
}

#[test]
fn lost_hosts() {
    run(|cluster| {
        cluster.measure("the leader's host is lost", 100, 2_500, |it, _| {
            let leads_etcd = it.settle() == raft_leader(it.lab);
            let took = it.lose_host();
            if !leads_etcd && took > ms(2_500) {
                it.lab.record_ms("the leader's host is lost without etcd's leader", 2_500, took);
            }
            took
        });
    });
}

/// The host is lost as soon as commits wait for a standby again after an event.
#[test]
fn no_event_leaves_a_blind_moment() {
    run(|cluster| {
        for event in ["", "switchover --yes", "restart demo --role primary --yes", "restart demo --role replica --yes"]
        {
            if !event.is_empty() {
                cluster.settle();
                cluster.lab.succeeds(0, &Vec::from_iter(event.split(' ')));
            }
            let now = Instant::now();
            cluster.lab.catch("write", |_| !cluster.writer.rows_since(now).is_empty());
            let took = cluster.lose_host_of(cluster.writer.rows_since(now)[0].host);
            cluster.lab.record_ms(&format!("the leader's host is lost after `{event}`"), 3_000, took);
            assert!(took < ms(12_000), "the lease has decided after `{event}`");
        }
    });
}

#[test]
fn suspended_hosts() {
    run(|cluster| {
        cluster.measure("the leader's host is suspended", 200, 2_500, |it, round| {
            let until = Instant::now() + ms(3_000);
            it.failover(
                |it, host| it.signal(host, "", Signal::SIGSTOP),
                |it, host| {
                    sleep(until.saturating_duration_since(Instant::now()));
                    // Commits that wait for a standby are safe even if the guard is late.
                    if round % 2 == 1 {
                        it.signal(host, "postgres: ", Signal::SIGCONT);
                        sleep(ms(300));
                    }
                    it.signal(host, "", Signal::SIGCONT);
                },
            )
        });
    });
}

#[test]
fn elections_of_etcd() {
    run(|cluster| {
        cluster.measure_pauses("etcd's leadership is moved", 500, |it, _| it.move_etcd_leader());
        cluster.measure_pauses("etcd's leader is suspended for 3 s", 500, |it, _| it.suspend_etcd_leader());
    });
}

/// By default, TCP repeats the packets of replication later and later: after 0.2, 0.4, 0.8 and 1.6 s. With the setting
/// that the guide recommends, it does so every 0.2 s at first. With BBR, that has no effect.
#[test]
fn short_cuts() {
    lab::run(|lab| {
        let route = format!("ip route replace {} dev eth0 congctl cubic", network::network());
        let settings = format!("{route}; echo 1 >/proc/sys/net/ipv4/tcp_thin_linear_timeouts");
        (0..3).for_each(|host| network::shell(&format!("nsenter --net={} sh -ec '{settings}'", namespace(host))));
        let mut cluster = Witnessed::new(lab);
        cluster.measure_pauses("after a cut of 0.2 to 1.0 s", 200, |it, n| it.cut_off_for(ms(200 + n % 9 * 100)));
        cluster.judge();
    });
}

/// TCP has its default settings. During the longer cuts, the server is frozen.
#[test]
fn cuts_with_default_tcp() {
    run(|cluster| {
        cluster.measure("after a cut of 0.2 to 1.0 s", 200, 900, |it, n| it.cut_off_for(ms(200 + n % 9 * 100)));
        cluster.measure("after a cut of 1.2 to 1.6 s", 200, 600, |it, n| it.cut_off_for(ms(1_200 + n % 5 * 100)));
    });
}

#[test]
fn faults_of_links_and_agents() {
    run(|cluster| {
        cluster.measure("only clients reach the leader's host", 5, 2_500, |it, _| it.isolate());
        cluster.measure("the leader's host receives nothing", 5, 4_500, |it, _| {
            it.failover(|_, host| network::cut(host, Cut::NoIncoming), |_, host| network::restore(host))
        });
        cluster.measure_pauses("UDP is blocked for a minute", 1, |it, _| it.block_datagrams(ms(60_000)));
        for program in [AGENT, GUARD] {
            for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
                cluster.measure(&format!("{signal} for `{program}`"), 5, 200, |it, _| it.disturb(program, signal));
            }
        }
        cluster.measure("the witnesses restart without etcd", 1, 200, |it, _| it.restart_witnesses_without_etcd());
    });
}

#[test]
fn a_leader_whose_replication_is_cut_hands_over() {
    lab::run(|lab| {
        let mut cluster = Witnessed::new(lab);
        cluster.break_half(Cut::Postgres);
        assert_eq!(cluster.history(0).last().unwrap()["cause"], "network");
    });
}

#[test]
fn half_broken_networks() {
    run(|cluster| {
        cluster.measure("only the leader's replication is cut", 5, 4_000, |it, _| it.break_half(Cut::Postgres));
        cluster.measure("the leader loses 30 % of its packets", 5, 4_000, |it, _| it.break_half(Cut::Loss));
        cluster.lab.succeeds(0, &["edit-config", CLUSTER, "--yes", "--set=failsafe_mode=false"]);
        cluster.measure("the leader loses only the DCS", 5, 4_000, |it, _| it.break_half(Cut::Etcd));
    });
}

#[test]
fn slow_machines() {
    lab::run(|lab| {
        let dirs = [0, 1, 2].map(|host| lab.dir(host).display().to_string());
        for dir in &dirs {
            network::shell(&format!(
                "truncate -s 2G {dir}.disk; mkfs.ext4 -q {dir}.disk; mkdir {dir}; mount -o loop {dir}.disk {dir}
                 rmdir {dir}/lost+found; chown postgres {dir}"
            ));
        }
        let mut cluster = Witnessed::new(lab);
        cluster.measure("a disk stalls for 2 s", 9, 2_500, |it, round| it.stall_disk(round as usize % 3));
        cluster.measure("20 busy threads per core for 5 s", 5, 1_300, |it, _| it.overload());
        cluster.judge();
        dirs.iter().for_each(|dir| network::shell(&format!("umount --lazy {dir}")));
    });
}

/// After a switchover, the replica's host has the only server of etcd.
#[test]
fn two_hosts() {
    lab::run(|lab| {
        lab.start(0, &["init", CLUSTER, "--address", &address(0)]);
        lab.join(1, 0, &[]);
        let shows =
            |lab: &mut Lab, part: &str| lab.wait(part, |lab| text(&lab.ctl(1, &["list", CLUSTER])).contains(part));
        shows(lab, "Quorum Standby");
        lab.succeeds(0, &["switchover", CLUSTER, "--candidate", &name(1), "--yes"]);
        shows(lab, "Quorum Standby");
        shows(lab, "Fast failover is off: the cluster's own etcd has fewer than three servers.");
        network::cut(0, Cut::Cable);
        lab.power_off(0);
        let (mut last, mut longest, password) = (Instant::now(), Duration::ZERO, lab.password(1));
        lab.wait("read-only server", |_| {
            let answer = psql(1, &password).args(["-c", "SELECT pg_is_in_recovery()"]).output().unwrap();
            if answer.status.success() {
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            }
            sleep(ms(100));
            answer.stdout.starts_with(b"t")
        });
        assert!(!lab.logs().contains("is frozen"), "{}", lab.logs());
        println!("speed: reads have stopped for {longest:.2?}");
    });
}
