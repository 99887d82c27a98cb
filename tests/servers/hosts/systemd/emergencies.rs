//! Emergencies, each repaired with the command that the first screen advises. `ONLY=TEXT` selects them by their names.

use super::{ALL, Machines, create};
use crate::hosts::lab::{self, name, text};

/// The lines of a terminal.
const SCREEN: usize = 24;

/// The host of the operator. Before each emergency, host 0 leads.
const OPERATOR: usize = 2;

/// What happens to the hosts.
enum Act {
    /// A line of bash on this host, in which `$DATA` is the data directory and `sql` runs a statement on its server.
    On(usize, &'static str),
    /// These hosts lose their power.
    Off(&'static [usize]),
    Boot(&'static [usize]),
    /// A new machine takes the place of this host.
    Replace(usize),
    /// The operator runs this subcommand until it says that, and then the advice that begins with these words.
    Follow(&'static str, &'static str, &'static str),
}

use Act::{Boot, Follow, Off, On, Replace};

const STOP_AGENT: &str = "systemctl stop pgherd@demo";
const START_AGENT: &str = "systemctl start pgherd@demo";
const RESTART_AGENT: &str = "systemctl restart pgherd@demo";
const STOP_ETCD: &str = "systemctl stop pgherd-etcd";
const START_ETCD: &str = "systemctl start pgherd-etcd";
const KILL_SERVER: &str = "kill -KILL $(head -1 $DATA/postmaster.pid)";
const WRITE_20_MB: &str = "sql 'CREATE TABLE big AS SELECT generate_series(1, 300000); DROP TABLE big'";
const UNDO: &str = "pgherdctl edit-config demo --undo";

#[rustfmt::skip]
const EMERGENCIES: &[(&str, &[Act])] = &[
    ("an agent is stopped", &[On(1, STOP_AGENT), Follow("explain", "host2 is missing", START_AGENT)]),
    ("an etcd server is stopped", &[On(1, STOP_ETCD), Follow("explain", "etcd server of host2", START_ETCD)]),
    ("two etcd servers are stopped", &[
        On(0, STOP_ETCD), On(1, STOP_ETCD), Follow("list", "etcd has no majority: 2 of 3", START_ETCD),
    ]),
    ("all etcd servers are stopped", &[
        On(0, STOP_ETCD), On(1, STOP_ETCD), On(2, STOP_ETCD), Follow("explain", "no majority: 3 of 3", START_ETCD),
    ]),
    ("a host is gone with its etcd server", &[Off(&[1]), Follow("explain", "host2 is missing", "pgherdctl forget"), Replace(1)]),
    ("the leader and the majority of etcd are gone", &[
        Off(&[0, 1]), On(2, "rm -r ~/.cache/pgherd; until pgherdctl list | grep 'host1.*no answer'; do sleep 1; done"),
        Follow("explain", "etcd has no majority", "pgherdctl dcs recover"),
        Follow("explain", "has no leader", "pgherdctl failover"), Boot(&[0, 1]),
    ]),
    ("maintenance mode was forgotten", &[On(0, "pgherdctl pause --wait"), Follow("doctor", "maintenance mode", "pgherdctl resume")]),
    ("the primary dies in maintenance mode", &[
        On(0, "pgherdctl pause --wait"), On(0, KILL_SERVER), Follow("explain", "maintenance mode", "pgherdctl resume"),
    ]),
    ("a setting waits for a restart", &[
        On(0, "pgherdctl edit-config -y -p max_connections=120"), Follow("doctor", "wait for a restart", "pgherdctl roll"),
    ]),
    ("a library of the cluster's settings is missing", &[
        On(0, "pgherdctl edit-config --force -p shared_preload_libraries=typo && exit 1 || [ $? = 9 ]"),
        On(1, RESTART_AGENT), Follow("explain", "\"typo\"", "pgherdctl edit-config"),
    ]),
    ("a library of ALTER SYSTEM is missing", &[
        On(1, "sql 'ALTER SYSTEM SET shared_preload_libraries = typo'"), On(1, RESTART_AGENT), Follow("explain", "\"typo\"", "sed "),
    ]),
    ("a name in postgresql.base.conf is misspelt", &[
        On(1, "echo 'Work_Men = 1MB' >>$DATA/postgresql.base.conf"), On(1, RESTART_AGENT), Follow("explain", "Work_Men", "sed "),
    ]),
    ("PostgreSQL rejects a value", &[
        On(0, "pgherdctl edit-config -y -p timezone=Mars && exit 1 || [ $? = 9 ]"), Follow("doctor", "rejects timezone", UNDO),
    ]),
    ("a certificate is missing", &[
        On(1, "sql \"ALTER SYSTEM SET ssl_crl_file = 'gone.pem'\""), Follow("doctor", "rejects ssl_crl_file", "sed "),
    ]),
    ("an access rule is wrong", &[
        On(0, "pgherdctl edit-config --force -s 'postgresql.pg_hba=[local all postgres peer, typo]' && exit 1 || [ $? = 9 ]"),
        Follow("doctor", "access rules", UNDO),
    ]),
    ("the access rules shut the standbys out", &[
        On(0, "pgherdctl edit-config --force -s 'postgresql.pg_hba=[local all all peer, hostssl all all all scram-sha-256]'"),
        On(1, RESTART_AGENT), Follow("explain", "pg_hba.conf", UNDO),
    ]),
    // At other times, the agent resumes it.
    ("the replay is paused in maintenance mode", &[
        On(0, "pgherdctl pause --wait"), On(1, "sql 'SELECT pg_wal_replay_pause()'"),
        Follow("explain", "is paused on host2", "pgherdctl psql"),
        On(1, "sql 'SELECT pg_is_wal_replay_paused()' | grep -x f; pgherdctl resume"),
    ]),
    ("the WAL that a replica needs is gone", &[
        On(0, "pgherdctl edit-config -y -p max_slot_wal_keep_size=1MB -p wal_keep_size=16MB"), On(1, STOP_AGENT),
        On(0, "for i in 1 2 3 4 5; do sql \"SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()\"; sql CHECKPOINT; done"),
        On(0, "pgherdctl edit-config -y --undo"), On(1, START_AGENT), Follow("explain", "host2", "pgherdctl reinit demo"),
    ]),
    ("the files of a replica are damaged", &[
        On(1, STOP_AGENT), On(1, "rm $DATA/pg_wal/0*"), On(1, "rm $DATA/global/pg_filenode.map"), On(1, START_AGENT),
        Follow("explain", "host2", "pgherdctl reinit demo"),
    ]),
    ("commits wait in strict mode", &[
        On(0, "pgherdctl edit-config -y -s synchronous_mode_strict=true"), On(1, STOP_AGENT), On(2, STOP_AGENT),
        Follow("explain", "commits wait", "pgherdctl edit-config"), On(0, "sql 'INSERT INTO kept VALUES (0)'"),
        On(1, START_AGENT), On(2, START_AGENT),
    ]),
    ("the leader is lost, and the others lag", &[
        On(0, "pgherdctl edit-config -y -s synchronous_mode=off"), On(1, STOP_AGENT), On(2, STOP_AGENT), On(0, WRITE_20_MB),
        On(0, STOP_AGENT), Off(&[0]), On(1, START_AGENT), On(2, START_AGENT),
        Follow("explain", "no member can take over", "pgherdctl failover"), Boot(&[0]),
        On(2, "pgherdctl edit-config -y -s synchronous_mode=quorum"),
    ]),
    ("the leader is lost after it has led alone", &[
        On(1, STOP_AGENT), On(2, STOP_AGENT),
        On(0, "while curl -sk https://127.0.0.1:8008/failsafe | grep 'host[23]'; do sleep 1; done"),
        Off(&[0]), On(1, START_AGENT), On(2, START_AGENT), Follow("explain", "has no leader", "pgherdctl pause"), Boot(&[0]),
    ]),
    ("commits wait for no standby", &[
        On(0, "pgherdctl edit-config -y -p synchronous_commit=off; pgherdctl forecast | grep synchronous_commit"),
        Follow("doctor", "wait for no standby", "pgherdctl edit-config"),
        On(1, "sql 'SHOW synchronous_commit' | grep -x on"),
    ]),
    ("all transactions are read-only", &[
        On(0, "pgherdctl edit-config -y -p default_transaction_read_only=on"),
        Follow("doctor", "clients cannot write", "pgherdctl edit-config"), On(0, "sql 'INSERT INTO kept VALUES (0)'"),
    ]),
    ("ALTER SYSTEM overrides a change", &[
        On(1, "sql 'ALTER SYSTEM SET work_mem = 99'; sql 'SELECT pg_reload_conf()'"),
        Follow("edit-config -y -p work_mem=5MB", "by ALTER SYSTEM", "pgherdctl psql"),
    ]),
    ("the leader's agent is stopped in maintenance mode", &[
        On(0, "pgherdctl pause --wait"), On(0, STOP_AGENT), Follow("explain", "has no leader", START_AGENT),
        Follow("doctor", "maintenance mode", "pgherdctl resume"),
    ]),
];

/// The advised command that begins with these words, and the hosts on which it is to be run.
fn advice(screen: &str, words: &str) -> Option<(Vec<usize>, String)> {
    let (before, rest) = screen.lines().find_map(|line| line.split_once(words))?;
    let end = ["; ", "   ("].iter().filter_map(|end| rest.find(end)).min().unwrap_or(rest.len());
    let named: Vec<usize> = ALL.into_iter().filter(|host| before.contains(&name(*host))).collect();
    let is_here = words.starts_with("pgherdctl") || named.is_empty();
    Some((if is_here { vec![OPERATOR] } else { named }, format!("{words}{}", &rest[..end])))
}

fn follow(hosts: &Machines, command: &str, says: &str, words: &str) {
    let first = |all: &str| String::from_iter(all.split_inclusive('\n').take(SCREEN));
    let is_complete = |screen: String| screen.contains(says) && advice(&screen, words).is_some();
    let screen =
        first(&hosts.until_seen(OPERATOR, &format!("pgherdctl {command}"), |it| is_complete(first(&text(it)))));
    let (places, advised) = advice(&screen, words).unwrap();
    println!("$ pgherdctl {command}\n{screen}$ {advised}");
    // The operator has a terminal, and types the names of the lost hosts when `dcs recover` asks for them.
    let answer = if advised.contains("dcs recover") { "host1,host2" } else { "y" };
    let typed = format!(
        "cat >/run/advice <<'END'\n{advised}\nEND\necho {answer} | script -qec 'PAGER=cat sh /run/advice' /dev/null"
    );
    // With 9, `dcs recover` leaves the choice of the leader to the next advice.
    let typed = if advised.contains("dcs recover") { format!("{typed} || [ $? = 9 ]") } else { typed };
    places.into_iter().for_each(|host| print!("{}", hosts.succeeds(host, &typed)));
}

fn act(hosts: &mut Machines, act: &Act) {
    match act {
        On(host, line) => {
            let tools = "DATA=$(echo /var/lib/postgresql/*/demo); sql() { runuser -u postgres -- psql -XAtqc \"$1\"; }";
            hosts.succeeds(*host, &format!("{tools}; {line}"));
        }
        Off(lost) => hosts.cut_power(lost),
        Boot(lost) => hosts.boot(lost),
        Replace(host) => {
            hosts.install(&[*host]);
            hosts.join(*host, OPERATOR);
        }
        Follow(command, says, words) => follow(hosts, command, says, words),
    }
}

#[test]
#[ignore = "`make test-systemd` runs it"]
fn the_first_screen_leads_to_the_repair() {
    lab::run(|lab| {
        let only = std::env::var("ONLY").unwrap_or_default();
        let mut hosts = Machines::new(lab, 3);
        create(&hosts, "");
        hosts.sql(0, "CREATE TABLE kept (number int)");
        let selected = EMERGENCIES.iter().filter(|(what, _)| only.split(',').any(|text| what.contains(text)));
        for (number, (what, acts)) in (1..).zip(selected) {
            println!("\n== {what}");
            if hosts.leader(OPERATOR) != 0 {
                hosts.until(OPERATOR, "pgherdctl switchover --candidate host1 --yes");
                hosts.wait_healthy(OPERATOR);
            }
            hosts.sql(OPERATOR, &format!("INSERT INTO kept VALUES ({number})"));
            acts.iter().for_each(|one| act(&mut hosts, one));
            hosts.wait_healthy(OPERATOR);
            let kept = hosts.sql(OPERATOR, "SELECT count(*) FROM kept WHERE number > 0");
            lab.assert_safe(kept.trim() == number.to_string(), &format!("{what}: {kept} of {number} rows are left"));
        }
    });
}
