//! Switchovers between the sites: under load, and with a crash or a cut at each step.

use std::fs;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use serde_json::Value;

use super::fixture::{EAST, NAMES, Sites, WEST, with_sites};
use crate::hosts::lab::{CLUSTER, text};
use crate::support::harness::pg_bin;
use crate::support::network::{address, shell};
use crate::support::processes::processes_of;
use crate::support::services::Service;

/// Time between two looks for the moment of a fault. A message needs 15 ms to the other site.
const MOMENT: Duration = Duration::from_millis(2);

impl Sites<'_> {
    /// HAProxy and PgBouncer on the site's first host, as `generate` configures them.
    fn start_pooler(&mut self, site: usize) {
        let host = self.host(site);
        let write = |name: &str, text: String| {
            let path = self.lab.dir(host).join(name);
            fs::write(&path, text).map(|()| path.display().to_string()).unwrap()
        };
        let balancer =
            write("haproxy.cfg", format!("global\nmaxconn 99\n{}", self.succeeds(site, &["generate", "haproxy"])));
        let users = write("users", format!("\"postgres\" \"{}\"\n", self.lab.password(host).trim()));
        let settings = self.succeeds(site, &["generate", "pgbouncer"]).replace("/etc/pgbouncer/userlist.txt", &users);
        let more = "\nadmin_users = postgres\nlisten_addr = *\n";
        let pooler = write("pgbouncer.ini", settings + more);
        for (program, args) in
            [("/usr/sbin/haproxy", vec!["-db", "-f", &balancer]), ("/usr/sbin/pgbouncer", vec![&pooler])]
        {
            let mut command = self.lab.on(host, program);
            command.args(args);
            self.lab.keep(command);
        }
        self.succeeds(site, &["edit-config", "--yes", "-s", &format!("poolers=[\"{}:6432/postgres\"]", address(host))]);
        let writes = || self.pgbench(site).args(["-p", "5000", "-C", "-t", "6"]).output().unwrap().status.success();
        self.until("leader behind HAProxy", MOMENT, writes);
    }

    /// Runs an HAProxy that knows only the hosts of the first site.
    fn assert_refusal_with_outdated_haproxy(&self) {
        let (generated, file) = (self.succeeds(EAST, &["generate", "haproxy"]), self.lab.dir(0).join("outdated.cfg"));
        let is_known = |line: &&str| !(3..6).any(|host| line.contains(&format!("{}:", address(host))));
        fs::write(&file, String::from_iter(generated.split_inclusive('\n').filter(is_known))).unwrap();
        let haproxy = Service(self.lab.on(6, "/usr/sbin/haproxy").args(["-q", "-db", "-f"]).arg(file).spawn().unwrap());
        let warning = format!("the load balancer at {} does not check", address(6));
        let attempt = || self.begin(EAST, &["switchover", "--dry-run"], WEST).wait_with_output().unwrap();
        let is_refused = || Some(attempt()).is_some_and(|it| !it.status.success() && text(&it).contains(&warning));
        self.until("refusal for the load balancer", Duration::from_millis(500), is_refused);
        drop(haproxy);
        self.until("end of the refusal", Duration::from_millis(500), || attempt().status.success());
    }

    fn pgbench(&self, site: usize) -> std::process::Command {
        let (host, script) = (self.host(site), self.lab.dir(self.host(site)).join("insert.sql"));
        fs::write(&script, "INSERT INTO written VALUES (-1);").unwrap();
        let mut command = self.lab.on(host, pg_bin().join("pgbench").to_str().unwrap());
        command.args(["-n", "-h", "127.0.0.1", "-f"]).arg(script).env("PGPASSWORD", self.lab.password(host).trim());
        command
    }

    /// Starts a command in the site `at` that makes the site `to` the writer.
    fn begin(&self, at: usize, command: &[&str], to: usize) -> Child {
        let mut command = self.lab.ctl_command(self.host(at), &[command, &[CLUSTER, "--site", NAMES[to]]].concat());
        command.env("PGUSER", "postgres").env("PGPASSWORD", self.lab.password(0).trim());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// The term in the copy of the dynamic configuration, which an agent writes in the cycle that reads it.
    fn term_at(&self, host: usize) -> impl Fn() -> Option<u64> + use<> {
        let path = self.data_dir(host).join("patroni.dynamic.json");
        move || serde_json::from_slice::<Value>(&fs::read(&path).ok()?).ok()?["sites"]["term"].as_u64()
    }

    /// Begins a command, and returns when the first agent of the site `at` has read the next term. The leader is not
    /// always the first: after a handover, its cycle compares timelines with the other site, which takes 0.7 s.
    fn until_decision(&self, at: usize, command: &[&str], to: usize) -> Child {
        let terms = Vec::from_iter(self.hosts(at).map(|host| self.term_at(host)));
        let term = || terms.iter().filter_map(|term| term()).max();
        let (before, command) = (term(), self.begin(at, command, to));
        self.until("decision", MOMENT, || term() > before);
        command
    }

    /// Begins a command, and powers off the leader of the site `to` at the decision. Returns its host if that is
    /// still off. No member may succeed a leader that has written `/sync` and has no synchronous standby yet, so
    /// SIGSTOP comes first. If the leader was faster even so, its host returns.
    fn lose_leader_at_decision(&mut self, at: usize, command: &[&str], to: usize) -> (Child, Option<usize>) {
        let leader = self.leader(to);
        let processes = processes_of(&self.lab.dir(leader));
        let command = self.until_decision(at, command, to);
        for (pid, _) in processes {
            // The process of a session may have ended.
            let _ = signal::kill(Pid::from_raw(pid.cast_signed()), Signal::SIGSTOP);
        }
        self.power_off([leader]);
        let (other, mut keys) = (self.host(to), String::new());
        self.until("keys of the DCS", MOMENT, || {
            let script = format!("{} get --prefix --keys-only /", self.lab.etcdctl(other));
            keys = text(&self.lab.on(other, "/bin/sh").args(["-c", &script]).output().unwrap());
            keys.contains("/config\n")
        });
        let has_barred_others = keys.contains("/sync\n");
        println!("the lost leader had written /sync: {has_barred_others}");
        self.power_on(has_barred_others.then_some(leader));
        (command, (!has_barred_others).then_some(leader))
    }

    /// Begins a switchover, and returns when the leader begins to stop its primary.
    fn until_stop(&self, from: usize) -> Child {
        let leader = self.leader(from);
        let stops = || self.log(leader).matches("Demoting self (site)").count();
        let (before, command) = (stops(), self.begin(from, &SWITCH, 1 - from));
        self.until("stop of the primary", MOMENT, || stops() > before);
        command
    }
}

const SWITCH: [&str; 2] = ["switchover", "--yes"];

fn kill(mut command: Child) {
    let _ = command.kill();
    command.wait().unwrap();
}

#[test]
fn no_transaction_fails_through_pgbouncer() {
    with_sites(3, false, |sites| {
        [EAST, WEST].into_iter().for_each(|site| sites.start_pooler(site));
        sites.assert_refusal_with_outdated_haproxy();
        static IS_OVER: AtomicBool = AtomicBool::new(false);
        let clients = [EAST, WEST].map(|site| {
            let mut pgbench = sites.pgbench(site);
            pgbench.args(["-p", "6432", "-c", "2", "-R", "20", "-T", "10"]);
            let runs =
                std::iter::from_fn(move || (!IS_OVER.load(Ordering::Relaxed)).then(|| pgbench.output().unwrap()));
            std::thread::spawn(|| runs.filter(|run| !run.status.success()).map(|run| text(&run)).next())
        });
        for round in 0..std::env::var("PGHERD_ROUNDS").map_or(20, |rounds| rounds.parse().unwrap()) {
            // The command runs in the old writer, and in the new one.
            let (to, began) = (1 - round % 2, Instant::now());
            let output = sites.begin(round / 2 % 2, &SWITCH, to).wait_with_output().unwrap();
            assert!(output.status.success(), "{}{}", text(&output), sites.lab.logs());
            sites.wait_for_write(to);
            sites.lab.record_ms("pause of a switchover", 2_000, sites.writer.longest_pause_since(began));
            let said = text(&output);
            let (_, waited) = said.split_once("waited for up to ").unwrap();
            let seconds = waited.split_once(' ').unwrap().0.parse().unwrap();
            sites.lab.record_ms("wait of PgBouncer's clients", 2_000, Duration::from_secs_f64(seconds));
            sites.settle();
        }
        IS_OVER.store(true, Ordering::Relaxed);
        assert_eq!(clients.map(|client| client.join().unwrap()), [None, None]);
        let from = sites.writing_site();
        kill(sites.until_stop(from));
        sites.wait_for_write(1 - from);
        let is_resumed = || sites.pgbench(from).args(["-p", "6432", "-t", "1"]).output().unwrap().status.success();
        sites.until("client after the death of the command", MOMENT, is_resumed);
        sites.assert_all_rows();
        assert!((0..6).all(|host| !sites.log(host).contains("running pg_rewind")), "{}", sites.lab.logs());
    });
}

#[test]
fn no_crash_or_cut_loses_a_row() {
    with_sites(3, false, |sites| {
        for loses_leader in [false, true] {
            println!("the last WAL does not arrive; the old leader is lost: {loses_leader}");
            let (old, receiver) =
                (sites.leader(EAST), sites.query(sites.leader(WEST), "SELECT pid FROM pg_stat_wal_receiver"));
            let command = sites.until_stop(EAST);
            shell(&format!("kill -STOP {receiver}"));
            if loses_leader {
                kill(command);
                sites.power_off([old]);
            } else {
                let output = command.wait_with_output().unwrap();
                assert!(text(&output).contains("site east accepts writes as before"), "{}", text(&output));
                assert_eq!(output.status.code(), Some(1));
            }
            sites.wait_for_write(EAST);
            shell(&format!("kill -CONT {} || true", receiver.trim()));
            sites.power_on(loses_leader.then_some(old));
            sites.assert_all_rows();
        }

        println!("the new leader is lost after the decision");
        let (command, new) = sites.lose_leader_at_decision(EAST, &["switchover", "--force"], WEST);
        let output = command.wait_with_output().unwrap();
        assert!(output.status.success(), "{}{}", text(&output), sites.lab.logs());
        sites.power_on(new);
        sites.assert_all_rows();

        println!("the link is cut after the decision");
        let command = sites.until_decision(WEST, &SWITCH, EAST);
        sites.line.cut(true);
        kill(command);
        sites.succeeds(EAST, &["failover", "--site", "east", "--yes"]);
        sites.line.cut(false);
        sites.assert_all_rows();
        assert_eq!([0, 3].map(|host| sites.term_at(host)()), [Some(3); 2]);

        println!("the leader is lost during a takeover");
        sites.lose_east_with_rows();
        let (command, leader) = sites.lose_leader_at_decision(WEST, &["failover", "--force"], WEST);
        kill(command);
        sites.succeeds(WEST, &["failover", "--site", "west", "--yes"]);
        sites.line.cut(false);
        sites.power_on(sites.hosts(EAST).chain(leader));
        sites.assert_kept();
        assert_eq!([0, 3].map(|host| sites.term_at(host)()), [Some(4); 2]);
    });
}
