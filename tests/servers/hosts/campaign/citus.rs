//! A coordinator and two workers with two hosts each, and transfers between the workers.

use std::process::Command;

use pgherd_testing::rng::SeededRng;

use super::rows::{PASSWORD, Rows, USER};
use super::{Kind, OPERATIONS, ctl, faults, until};
use crate::hosts::lab::{CLUSTER, Lab, name, text};
use crate::support::citus::real_citus;
use crate::support::harness::pg_bin;
use crate::support::network::{self, address};

const GROUPS: usize = 3;

/// The sum of all balances.
const SUM: u64 = 1_000_000;

/// A script of pgbench. The lower ID comes first, so that no transfers wait for each other in a circle.
const TRANSFER: &str = r"\set a random(1, 500)
\set b random(501, 1000)
\set amount random(-50, 50)
BEGIN;
UPDATE accounts SET balance = balance - :amount, transfers = transfers + 1 WHERE id = :a;
UPDATE accounts SET balance = balance + :amount WHERE id = :b;
COMMIT;
";

/// A transfer holds this lock in shared mode, and the judge alone: Citus has no snapshot across groups.
const LOCK: u32 = 1;

pub struct Citus {
    /// The number of transfers at the last look.
    transfers: u64,
}

fn hosts(group: usize) -> Vec<usize> {
    vec![group, group + GROUPS]
}

fn repository(lab: &Lab) -> String {
    lab.programs.with_file_name("backups").display().to_string()
}

/// How the application reaches the coordinator.
fn login() -> String {
    let hosts = Vec::from_iter(hosts(0).into_iter().map(address)).join(",");
    format!(
        "host={hosts} dbname=app user={USER} password={PASSWORD} target_session_attrs=read-write connect_timeout=2 \
         tcp_user_timeout=3000 keepalives_idle=1 keepalives_interval=1"
    )
}

fn sql(statement: &str) -> Result<String, String> {
    let mut psql = Command::new(pg_bin().join("psql"));
    let output = psql.args([&login(), "-wXAtqc", statement]).env("PGOPTIONS", "-c lock_timeout=10s").output().unwrap();
    if output.status.success() { Ok(text(&output).trim().to_owned()) } else { Err(text(&output)) }
}

impl Citus {
    pub fn create(lab: &mut Lab) -> Self {
        lab.use_later_postgres(real_citus().expect("PGHERD_TEST_CITUS is set"));
        let backups = repository(lab);
        network::shell(&format!("install -d -o postgres {backups}"));
        lab.start(0, &["init", CLUSTER, "--citus", "app", "--address", &address(0), "--backup", &backups]);
        let role = format!("CREATE USER {USER} PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO {USER}");
        lab.succeeds(0, &["psql", "-d", "app", "--", "-c", &role]);
        (1..2 * GROUPS).for_each(|host| lab.join(host, 0, &["--group", &(host % GROUPS).to_string()]));
        sql("CREATE TABLE accounts (id int PRIMARY KEY, balance bigint, transfers bigint)").unwrap();
        sql("SELECT create_distributed_table('accounts', 'id', shard_count => 4)").unwrap();
        sql(&format!("INSERT INTO accounts SELECT id, {SUM} / 1000, 0 FROM generate_series(1, 1000) id")).unwrap();

        let script = lab.programs.with_file_name("transfer.sql");
        let [lock, unlock] = ["lock", "unlock"].map(|verb| format!("SELECT pg_advisory_{verb}_shared({LOCK});\n"));
        std::fs::write(&script, lock + TRANSFER + &unlock).unwrap();
        let mut transfers = Command::new("sh");
        transfers.args(["-c", r#"while sleep 0.5; do "$0" -n -R 8 -L 500 -T 3600 -f "$1" "$2"; done"#]);
        transfers.arg(pg_bin().join("pgbench")).arg(script).arg(login());
        lab.keep(transfers);
        Self { transfers: 0 }
    }
}

impl Kind for Citus {
    fn groups(&self) -> Vec<Vec<usize>> {
        (0..GROUPS).map(hosts).collect()
    }

    fn cut_store(&self, lab: &Lab, is_cut: bool) {
        faults::lock_directory(&repository(lab), is_cut);
    }

    fn checks(&self) -> Vec<(usize, &'static str)> {
        vec![(0, "wait --for healthy --timeout 10")]
    }

    fn operation(&self, lab: &Lab, _: &Rows, rng: &mut SeededRng) -> (usize, String) {
        let host = rng.index(2 * GROUPS);
        if rng.one_in(3) {
            // One worker gets a shard too many, unless it still has that from an interrupted rebalance.
            let unbalance = "SELECT citus_move_shard_placement(shardid, source.nodeid, target.nodeid, 'block_writes')
                FROM pg_dist_placement JOIN pg_dist_node source USING (groupid), pg_dist_node target
                WHERE source.groupid = 1 AND source.noderole = 'primary'
                  AND target.groupid = 2 AND target.noderole = 'primary' LIMIT 1";
            lab.succeeds(host, &["psql", "--group", "0", "-d", "app", "--", "-c", unbalance]);
            return (host, "group rebalance --yes".to_owned());
        }
        let line = *rng.pick(&OPERATIONS);
        let is_for_all = line.starts_with("rotate") || line.starts_with("restore-point");
        (host, if is_for_all { line.to_owned() } else { format!("{line} --group {}", rng.index(GROUPS)) })
    }

    fn loss(&self, lab: &mut Lab, rows: &mut Rows, turn: u64, _: &mut SeededRng) -> String {
        let group = usize::try_from(turn).unwrap() % GROUPS;
        let lost = rows.leader(group);
        let other = (lost + GROUPS) % (2 * GROUPS);
        faults::cut_power(lab, &[lost]);
        until(|| (rows.leader(group) == other).then_some(()).ok_or_else(|| "no failover".to_owned()));
        until(|| ctl(lab, other, &format!("forget {} --group {group} --yes", name(lost))).map(drop));
        std::fs::remove_dir_all(lab.dir(lost)).unwrap();
        network::plug(lost, true);
        // The host's kernel remembers for some seconds that its neighbours were out of reach.
        let others = Vec::from_iter((0..2 * GROUPS).filter(|host| *host != lost).map(address)).join(" ");
        let mut probe = lab.on(lost, "/bin/bash");
        probe.args(["-c", &format!("for host in {others}; do : </dev/tcp/$host/8008 || exit; done")]);
        lab.wait("network", |_| probe.output().unwrap().status.success());
        lab.join(lost, other, &["--group", &group.to_string()]);
        format!("the leader {} is lost, forgotten and replaced", name(lost))
    }

    /// A transfer is visible in only one group while the other one has merely prepared it, so the sum may take a while.
    fn judge(&mut self, _: &mut Lab) {
        until(|| {
            let totals = format!("SELECT pg_advisory_lock({LOCK}); SELECT sum(balance), sum(transfers) FROM accounts");
            let totals = sql(&totals)?;
            let (sum, transfers) = totals.split_once('|').unwrap();
            let transfers: u64 = transfers.parse().unwrap();
            if sum != SUM.to_string() {
                return Err(format!("safety: FAILED: the sum of the balances is {sum}"));
            }
            let has_grown = transfers > std::mem::replace(&mut self.transfers, transfers);
            has_grown.then_some(()).ok_or_else(|| "no transfer succeeds".to_owned())
        });
    }
}
