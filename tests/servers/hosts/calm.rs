//! The cluster of `init --backup`, with TLS, its own etcd and quorum mode, while nothing is wrong with it.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::hosts::lab::{self, CLUSTER, Lab};
use crate::hosts::settle;
use crate::support::network::{self, address};
use crate::support::processes::processes_of;
use crate::support::writer::Writer;

/// The `loop_wait` of a new cluster.
const CYCLE: Duration = Duration::from_secs(2);

/// What a host may send to etcd in a cycle, by the names of the methods. An agent writes its member key, and the leader
/// its position; more writes show that the agents wake each other. The rest are the checks of the service for etcd.
const REQUESTS_PER_CYCLE: [(&str, f64); 2] = [("", 13.0), ("Put|Txn", 1.5)];

pub(super) fn create(lab: &mut Lab) -> Writer {
    let (first, repository) = (address(0), lab.dir(0).with_file_name("backups").display().to_string());
    network::shell(&format!("install -d -o postgres {repository}"));
    lab.start(0, &["init", CLUSTER, "--address", &first, "--backup", &repository]);
    (1..3).for_each(|host| lab.join(host, 0, &[]));
    lab.wait("first backup", |lab| lab.succeeds(0, &["list"]).contains("Backup: full"));
    let writer = Writer::on_hosts(3, &lab.password(0));
    settle(lab, &writer);
    writer
}

/// The requests that the servers of etcd have received. `methods`: parts of their names, separated by `|`.
fn requests(lab: &Lab, methods: &str) -> f64 {
    let of_server = |host: usize| {
        let mut curl = lab.on(host, "/usr/bin/curl");
        curl.args(["--fail", "--noproxy", "*", "--cacert", "ca.pem", "--cert", "node.pem", "--key", "node.key"]);
        curl.arg(format!("https://{}:2379/metrics", address(host))).current_dir(lab.dir(host).join("tls"));
        let metrics = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        let counts = metrics.lines().filter(|line| line.starts_with("grpc_server_started_total"));
        let counts = counts.filter(|line| methods.split('|').any(|method| line.contains(method)));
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
        let _writer = create(lab);
        // The agents look into the archive every 30 s, with a process. One of three spans is between two such looks.
        let is_childless = |_| {
            let before = ended_children(lab);
            sleep(CYCLE * 4);
            ended_children(lab) == before
        };
        assert!((0..3).any(is_childless), "an agent starts processes in its cycles");
        let before = REQUESTS_PER_CYCLE.map(|(methods, _)| requests(lab, methods));
        let (earlier, began) = (complaints(lab), Instant::now());
        sleep(CYCLE * 10);
        for ((methods, limit), before) in REQUESTS_PER_CYCLE.into_iter().zip(before) {
            let per_cycle = (requests(lab, methods) - before) / 3.0 / began.elapsed().div_duration_f64(CYCLE);
            println!("{per_cycle:.1} requests {methods} for each host and cycle");
            assert!((1.0..limit).contains(&per_cycle), "{methods}: {per_cycle}");
        }
        for command in ["list", "list --check", "check", "doctor", "explain", "forecast", "dcs check"] {
            lab.ctl(1, &Vec::from_iter(command.split(' ')));
            assert_eq!(complaints(lab), earlier, "{command}");
        }
    });
}
