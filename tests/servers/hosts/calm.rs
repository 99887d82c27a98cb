//! The cluster of `init --backup`, with TLS, its own etcd and quorum mode, while nothing is wrong with it.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::hosts::lab::{self, CLUSTER, Lab, name};
use crate::hosts::{assert_nothing_lost, settle};
use crate::support::network::{self, address};
use crate::support::processes::processes_of;
use crate::support::writer::Writer;

/// The `loop_wait` of a new cluster.
const CYCLE: Duration = Duration::from_secs(2);

/// What a host may send to etcd in a cycle. The agent writes its member key, and the leader its position. The rest are
/// the checks of the service that runs etcd.
const REQUESTS_PER_CYCLE: f64 = 14.0;

fn create(lab: &mut Lab, has_backups: bool) -> Writer {
    let (first, repository) = (address(0), lab.dir(0).with_file_name("backups").display().to_string());
    network::shell(&format!("install -d -o postgres {repository}"));
    let backup = if has_backups { vec!["--backup", &repository] } else { Vec::new() };
    lab.start(0, &[vec!["init", CLUSTER, "--address", &first], backup].concat());
    (1..3).for_each(|host| lab.join(host, 0, &[]));
    lab.wait("first backup", |lab| !has_backups || lab.succeeds(0, &["list"]).contains("Backup: full"));
    let writer = Writer::on_hosts(3, &lab.password(0));
    settle(lab, &writer);
    writer
}

/// The requests that the servers of etcd have received.
fn requests(lab: &Lab) -> f64 {
    let of_server = |host: usize| {
        let mut curl = lab.on(host, "/usr/bin/curl");
        curl.args(["--fail", "--noproxy", "*", "--cacert", "ca.pem", "--cert", "node.pem", "--key", "node.key"]);
        curl.arg(format!("https://{}:2379/metrics", address(host))).current_dir(lab.dir(host).join("tls"));
        let metrics = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        let counts = metrics.lines().filter(|line| line.starts_with("grpc_server_started_total"));
        counts.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum::<f64>()
    };
    (0..3).map(of_server).sum()
}

/// For each agent, the page faults of its children that have ended. Every child process raises that number.
fn ended_children(lab: &Lab) -> [String; 3] {
    [0, 1, 2].map(|host| {
        let command = format!("pgherd {} ", lab.dir(host).join("demo.yml").display());
        let (pid, _) = processes_of(&lab.dir(host)).into_iter().find(|(_, line)| line.ends_with(&command)).unwrap();
        fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().split(' ').nth(10).unwrap().to_owned()
    })
}

/// The lines of the agents and of PostgreSQL that look like errors.
fn complaints(lab: &Lab) -> Vec<String> {
    let logs = (0..3).map(|host| fs::read_to_string(lab.dir(host).join("pgherd.log")).unwrap()).collect::<String>();
    let looks_bad = |line: &&str| ["WARNING", "ERROR", "FATAL", "could not"].iter().any(|word| line.contains(word));
    logs.lines().filter(looks_bad).map(str::to_owned).collect()
}

#[test]
fn a_healthy_cluster_rests_and_logs_no_error() {
    lab::run(|lab| {
        let _writer = create(lab, true);
        // The agents look into the archive every 30 s, with a process. One of three spans is between two such looks.
        let is_childless = |_| {
            let before = ended_children(lab);
            sleep(CYCLE * 4);
            ended_children(lab) == before
        };
        assert!((0..3).any(is_childless), "an agent starts processes in its cycles");
        let (earlier, before, began) = (complaints(lab), requests(lab), Instant::now());
        sleep(CYCLE * 10);
        let per_cycle = (requests(lab) - before) / 3.0 / began.elapsed().div_duration_f64(CYCLE);
        println!("{per_cycle:.1} requests for each host and cycle");
        assert!((1.0..REQUESTS_PER_CYCLE).contains(&per_cycle), "{per_cycle}");
        for command in ["list", "list --check", "check", "doctor", "explain", "forecast", "dcs check"] {
            lab.ctl(1, &Vec::from_iter(command.split(' ')));
            assert_eq!(complaints(lab), earlier, "{command}");
        }
    });
}

/// Prints the pauses of writes with backups and, for `PGHERD_BENCH_PLAIN=1`, without them.
#[test]
#[ignore = "tool: a benchmark"]
fn measure_switchovers() {
    lab::run(|lab| {
        let writer = create(lab, std::env::var_os("PGHERD_BENCH_PLAIN").is_none());
        let switch = |_| {
            let leader = settle(lab, &writer);
            sleep(CYCLE * 2);
            let began = Instant::now();
            lab.succeeds(0, &["switchover", CLUSTER, "--candidate", &name((leader + 1) % 3), "--yes"]);
            settle(lab, &writer);
            writer.longest_pause_since(began)
        };
        let mut pauses = Vec::from_iter((0..7).map(switch));
        pauses.sort();
        println!("median {:.2?} of {pauses:.2?}", pauses[3]);
        assert_nothing_lost(lab, &writer, 0, "switchovers");
    });
}
