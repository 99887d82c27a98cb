//! Emergencies, each repaired with the command that the first screen advises, by its runbook, or once in each way.
//! `ONLY=TEXT,TEXT` selects them by their names, which end with `by advice` or `by runbook NAME`.

use std::collections::BTreeSet;

use clap::ValueEnum;
use pgherd::ctl::view::Runbook;

use super::reader::{self, OPERATOR};
use super::{ALL, Machines, create};
use crate::hosts::lab::{self, name, text};
use crate::support::pages;

/// The lines of a terminal.
const SCREEN: usize = 24;

/// What happens to the hosts. Before each emergency, host 0 leads.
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
    /// The operator takes this runbook: its check until it says that, this section, the steps that the section has
    /// only in words, and its proof.
    Page(&'static str, &'static str, &'static str, &'static [Act]),
    /// The disk of this host has so many MB free.
    Free(usize, u32),
    /// All hosts are lost, and there are new ones without a cluster.
    LoseAll,
    /// The other hosts join host 0.
    JoinAll,
    /// The cluster has backups. Such emergencies come last, because an archive changes the others.
    WithBackups,
}

use Act::{Boot, Follow, Free, JoinAll, LoseAll, Off, On, Page, Replace, WithBackups};

const STOP_AGENT: &str = "systemctl stop pgherd@demo";
const START_AGENT: &str = "systemctl start pgherd@demo";
const RESTART_AGENT: &str = "systemctl restart pgherd@demo";
const STOP_ETCD: &str = "systemctl stop pgherd-etcd";
const START_ETCD: &str = "systemctl start pgherd-etcd";
const KILL_SERVER: &str = "kill -KILL $(head -1 $DATA/postmaster.pid)";
const WRITE_20_MB: &str = "sql 'CREATE TABLE big AS SELECT generate_series(1, 300000); DROP TABLE big'";
const FILL_20_SEGMENTS: &str =
    "for i in $(seq 20); do sql \"SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()\"; done";
const BAR: &str = "printf 'tags:\\n  nofailover: true\\n' >>/etc/pgherd/demo.yml";
const UNBAR: &str = "sed -i '/^tags:/,$d' /etc/pgherd/demo.yml";
const END_CLIENTS: &str = "pkill -x sleep";
const MAKE_SPACE: &str = "install -d -o postgres /srv/space";
const UNDO: &str = "pgherdctl edit-config demo --undo";

#[rustfmt::skip]
const EMERGENCIES: &[(&str, &[Act])] = &[
    ("an agent is stopped", &[
        On(1, STOP_AGENT), Follow("explain", "host2 is missing", START_AGENT),
        Page("member-down", "has no member key", "Its agent is stopped", &[]),
    ]),
    ("an agent cannot read its key", &[
        On(1, "chown root $(find /etc/pgherd -name node.key); systemctl restart pgherd@demo || true"),
        On(2, "until pgherdctl explain | grep 'on that host says why'; do sleep 1; done"),
        On(1, "until pgherdctl explain | grep 'has ended.*node.key'; do sleep 1; done; chown postgres $(find /etc/pgherd -name node.key)"),
        On(1, RESTART_AGENT), On(1, "pgherdctl wait --for healthy"), On(1, STOP_AGENT), Follow("explain", "host2 is missing", START_AGENT),
    ]),
    ("an etcd server is stopped", &[On(1, STOP_ETCD), Follow("explain", "etcd server of host2", START_ETCD)]),
    ("two etcd servers are stopped", &[
        On(0, STOP_ETCD), On(1, STOP_ETCD), Follow("list", "etcd has no majority: 2 of 3", START_ETCD),
        Page("dcs-down", "etcd has no majority", "The servers can be started", &[]),
    ]),
    ("all etcd servers are stopped", &[
        On(0, STOP_ETCD), On(1, STOP_ETCD), On(2, STOP_ETCD), Follow("explain", "no majority: 3 of 3", START_ETCD),
    ]),
    ("a host is gone with its etcd server", &[Off(&[1]), Follow("explain", "host2 is missing", "pgherdctl forget"), Replace(1)]),
    ("a host is gone, and a new one joins", &[Off(&[1]), Page("member-down", "has no member key", "Its host is gone", &[Replace(1)])]),
    ("a host is stolen", &[
        On(1, "cp /etc/pgherd/secrets/demo/superuser /mnt/shared/stolen"), Off(&[1]),
        Page("host-stolen", "host2", "Shut it out", &[]), Replace(1),
        On(2, "PGPASSWORD=$(cat /mnt/shared/stolen) psql -h localhost -U postgres -c '' 2>&1 | grep 'authentication failed'"),
    ]),
    ("the leader and the majority of etcd are gone", &[
        Off(&[0, 1]), On(2, "rm -r ~/.cache/pgherd; until pgherdctl list | grep 'host1.*no answer'; do sleep 1; done"),
        Follow("explain", "etcd has no majority", "pgherdctl dcs recover"),
        Follow("explain", "has no leader", "pgherdctl failover"),
        Page("dcs-down", "etcd has no majority", "Two of three hosts are lost", &[]), Boot(&[0, 1]),
    ]),
    ("maintenance mode was forgotten", &[
        On(0, "pgherdctl pause --wait"), Follow("doctor", "maintenance mode", "pgherdctl resume"),
        Page("no-failover", "no member could take over", "Maintenance mode is on", &[]),
    ]),
    ("no replica may lead", &[
        On(1, BAR), On(2, BAR), On(2, "pgherdctl reload --yes"), Page("no-failover", "NO nofailover", "Tags forbid it", &[]),
        On(1, UNBAR), On(2, UNBAR), On(2, "pgherdctl reload --yes"),
    ]),
    ("a replica is promoted by hand", &[
        On(0, "pgherdctl pause --wait"), On(1, "sql 'SELECT pg_promote()'"),
        Page("two-primaries", "host2 is a primary, too", "Maintenance mode is on", &[]),
    ]),
    ("a server without its agent is promoted by hand", &[
        On(1, STOP_AGENT), On(1, "for step in start promote; do runuser -u postgres -- /usr/lib/postgresql/*/bin/pg_ctl $step -D $DATA -l /tmp/log; done"),
        Page("two-primaries", "host2 is missing", "Its agent is stopped", &[]),
    ]),
    ("the primary dies in maintenance mode", &[
        On(0, "pgherdctl pause --wait"), On(0, KILL_SERVER), Follow("explain", "maintenance mode", "pgherdctl resume"),
        Page("no-leader", "maintenance mode", "Maintenance mode is on", &[]),
    ]),
    ("a setting waits for a restart", &[
        On(0, "pgherdctl edit-config -y -p max_connections=$(($(sql 'SHOW max_connections') + 10))"),
        Follow("doctor", "wait for a restart", "pgherdctl roll"),
        Page("settings", "runbook settings", "A setting waits for a restart", &[]),
    ]),
    ("a library of the cluster's settings is missing", &[
        On(0, "pgherdctl edit-config --force -p shared_preload_libraries=typo && exit 1 || [ $? = 9 ]"),
        On(1, RESTART_AGENT), Follow("explain", "\"typo\"", "pgherdctl edit-config"),
        Page("member-down", "\"typo\"", "A setting prevents the start", &[]),
    ]),
    ("a library of ALTER SYSTEM is missing", &[
        On(1, "sql 'ALTER SYSTEM SET shared_preload_libraries = typo'"), On(1, RESTART_AGENT), Follow("explain", "\"typo\"", "sed "),
    ]),
    ("a name in postgresql.base.conf is misspelt", &[
        On(1, "echo 'Work_Men = 1MB' >>$DATA/postgresql.base.conf"), On(1, RESTART_AGENT), Follow("explain", "Work_Men", "sed "),
    ]),
    ("PostgreSQL rejects a value", &[
        On(0, "pgherdctl edit-config -y -p timezone=Mars && exit 1 || [ $? = 9 ]"), Follow("doctor", "rejects timezone", UNDO),
        Page("settings", "rejects timezone", "PostgreSQL rejects a setting", &[]),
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
        Page("replica-behind", "pg_hba.conf", "The leader refuses it", &[]),
    ]),
    ("the password for replication is changed in PostgreSQL", &[
        On(0, "sql \"ALTER ROLE replicator PASSWORD 'other'\"; sql 'SELECT pg_terminate_backend(pid) FROM pg_stat_replication'"),
        Page("replica-behind", "password authentication failed", "Its password is not accepted", &[]),
    ]),
    ("the superuser's password is changed in PostgreSQL", &[
        On(0, "sql \"ALTER ROLE postgres PASSWORD 'forgotten'\""),
        On(2, "until pgherdctl explain | grep 'runbook connections-refused'; do sleep 1; done"),
        Page("connections-refused", "password authentication failed", "The superuser's password is not accepted", &[]),
    ]),
    ("a query holds up the replay", &[
        On(0, "pgherdctl edit-config -y -p max_standby_streaming_delay=-1; sql 'CREATE TABLE held ()'"),
        On(1, "until sql 'TABLE held'; do sleep 1; done; sql 'TABLE held; SELECT pg_sleep(300)' >/dev/null 2>&1 &"),
        On(1, "until sql 'SELECT wait_event FROM pg_stat_activity' | grep PgSleep; do sleep 1; done"),
        On(0, "sql 'DROP TABLE held'"), On(0, WRITE_20_MB),
        Page("replica-behind", "has not replayed", "A query holds up the replay", &[]), On(0, "pgherdctl edit-config -y --undo"),
    ]),
    ("a file with a password is empty", &[
        On(1, "cd /etc/pgherd/secrets/demo; cp replication /root; : >replication"),
        Page("certificates", "runbook certificates", "A file with a secret is empty or wrong", &[]),
    ]),
    ("an application takes all connections", &[
        On(0, "sql \"CREATE USER greedy PASSWORD 'a'\"; connect_all env PGPASSWORD=a psql -U greedy postgres"),
        On(0, "while PGPASSWORD=a psql -U greedy postgres -c ''; do sleep 1; done"),
        Page("connections-refused", "greedy", "Idle sessions have the connections", &[]),
        On(0, "PGPASSWORD=a psql -U greedy postgres -c ''"), On(0, END_CLIENTS),
    ]),
    ("superusers take all connections", &[
        On(0, "connect_all runuser -u postgres -- psql"),
        Page("connections-refused", "host1 refuses connections", "Not even the superuser gets in", &[]), On(0, END_CLIENTS),
    ]),
    ("other files fill the leader's disk", &[
        Free(0, 400), On(0, "cat /dev/zero >/var/cache/apt/archives/large.deb || true"),
        Page("disk-full", "runbook disk-full", "Other files or tables fill the disk", &[]), Free(0, 8000),
    ]),
    ("a forgotten slot fills the leader's disk", &[
        On(0, "pgherdctl edit-config -y -p max_wal_size=32MB -p min_wal_size=32MB -p wal_keep_size=16MB; sql CHECKPOINT"),
        On(0, "sql \"SELECT pg_create_physical_replication_slot('old_reader', true)\""), Free(0, 450), On(0, FILL_20_SEGMENTS),
        Page("disk-full", "runbook disk-full", "A replication slot keeps the WAL", &[]),
        Free(0, 8000), On(0, "pgherdctl edit-config -y --undo"),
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
        Page("replica-behind", "pgherdctl reinit", "The WAL that it needs is gone", &[]),
    ]),
    ("the files of a replica are damaged", &[
        On(1, STOP_AGENT), On(1, "rm $DATA/pg_wal/0*"), On(1, "rm $DATA/global/pg_filenode.map"), On(1, START_AGENT),
        Follow("explain", "host2", "pgherdctl reinit demo"),
        Page("member-down", "pgherdctl reinit", "Its files are damaged", &[]),
    ]),
    ("commits wait for standbys that return", &[
        On(0, "pgherdctl edit-config -y -s synchronous_mode_strict=true"), On(1, STOP_AGENT), On(2, STOP_AGENT),
        Page("commits-hang", "commits wait", "A standby can return", &[]),
        On(2, START_AGENT), On(0, "pgherdctl edit-config -y -s synchronous_mode_strict=false"),
    ]),
    ("pg_receivewal uses the name of a member", &[
        On(2, "PGPASSWORD=$(cat /etc/pgherd/secrets/demo/replication) PGAPPNAME=host2 \
               pg_receivewal --synchronous -D $(mktemp -d) -U replicator -d \"$(pgherdctl dsn)\" >/dev/null 2>&1 &"),
        Page("commits-hang", "uses the name host2", "Another receiver uses a member's name", &[On(2, "pkill -x pg_receivewal")]),
    ]),
    ("commits wait in strict mode", &[
        On(0, "pgherdctl edit-config -y -s synchronous_mode_strict=true"), On(1, STOP_AGENT), On(2, STOP_AGENT),
        Follow("explain", "commits wait", "pgherdctl edit-config"),
        Page("commits-hang", "commits wait", "No standby can return soon", &[]), On(0, "sql 'INSERT INTO kept VALUES (0)'"),
        On(1, START_AGENT), On(2, START_AGENT),
    ]),
    ("the leader is lost, and the others lag", &[
        On(0, "pgherdctl edit-config -y -s synchronous_mode=off"), On(1, STOP_AGENT), On(2, STOP_AGENT), On(0, WRITE_20_MB),
        On(0, STOP_AGENT), Off(&[0]), On(1, START_AGENT), On(2, START_AGENT),
        Follow("explain", "no member can take over", "pgherdctl failover"),
        Page("no-leader", "pgherdctl failover", "The last leader is gone", &[]), Boot(&[0]),
        On(2, "pgherdctl edit-config -y -s synchronous_mode=quorum"),
    ]),
    ("the leader is stopped after it has led alone", &[
        On(1, STOP_AGENT), On(2, STOP_AGENT), On(0, WRITE_20_MB), On(0, STOP_AGENT), On(1, START_AGENT), On(2, START_AGENT),
        Page("no-leader", "no member can take over", "The last leader can return", &[]),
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
    ("the application's role may not log in, after the agent was restarted", &[
        On(0, "pgherdctl pause --wait; systemctl restart pgherd@demo; pgherdctl resume --wait"),
        On(0, "sql \"CREATE ROLE barred PASSWORD 'x'\""),
        On(0, "systemd-run -u client -E PGPASSWORD=x sh -c 'until psql -h localhost postgres barred; do sleep 1; done'"),
        Follow("explain", "is not permitted to log in", "pgherdctl psql"),
        On(0, "journalctl -u pgherd@demo | grep 'FATAL:  role'; while systemctl is-active client; do sleep 1; done"),
    ]),
    ("a replica lacks the directory of a tablespace", &[
        On(0, MAKE_SPACE), On(2, MAKE_SPACE), On(0, "sql \"CREATE TABLESPACE space LOCATION '/srv/space'\""),
        On(0, "until pgherdctl explain | grep 'next: create that directory on host2'; do sleep 1; done"),
        On(1, MAKE_SPACE), On(0, "sql 'DROP TABLESPACE space'"),
    ]),
    ("all transactions are read-only", &[
        On(0, "pgherdctl edit-config -y -p default_transaction_read_only=on"),
        Follow("doctor", "clients cannot write", "pgherdctl edit-config"), On(0, "sql 'INSERT INTO kept VALUES (0)'"),
    ]),
    ("ALTER SYSTEM overrides a change", &[
        On(1, "sql 'ALTER SYSTEM SET work_mem = 99'; sql 'SELECT pg_reload_conf()'"),
        Follow("edit-config -y -p work_mem=5MB", "by ALTER SYSTEM", "pgherdctl psql"),
    ]),
    ("ALTER SYSTEM raises a limit that all members share", &[
        On(0, "sql 'ALTER SYSTEM SET max_connections = 333'; sql 'SELECT pg_reload_conf()'"),
        On(0, "sleep 10; ! pgherdctl doctor | grep 'wait for a restart'"),
        Follow("doctor", "has no effect on host1", "pgherdctl edit-config"), Follow("doctor", "wait for a restart", "pgherdctl roll"),
        On(0, "sql 'SHOW max_connections' | grep -x 333; sql 'ALTER SYSTEM RESET max_connections'"),
    ]),
    ("the leader's agent is stopped in maintenance mode", &[
        On(0, "pgherdctl pause --wait"), On(0, STOP_AGENT), Follow("explain", "has no leader", START_AGENT),
        Follow("doctor", "maintenance mode", "pgherdctl resume"),
    ]),
    ("the cluster that this one follows is lost", &[
        On(0, "timeout 20 pgherdctl demote-cluster --host 127.0.0.1 --port 1 --force || true"),
        Page("data-centre-lost", "receives nothing", "Promote the standby cluster", &[]),
    ]),
    ("a page of the leader is damaged", &[
        WithBackups, On(0, "sql 'CREATE TABLE torn AS SELECT 1'; pgherdctl restart host1 --yes --wait"),
        On(0, "echo noise | dd of=$DATA/$(sql \"SELECT pg_relation_filepath('torn')\") bs=1 seek=4000 conv=notrunc; ! sql 'TABLE torn'"),
        Page("data-damaged", "runbook data-damaged", "Pages of a member are damaged", &[]), On(0, "sql 'TABLE torn' | grep -x 1"),
    ]),
    ("a table is dropped", &[
        WithBackups, On(2, "pgherdctl backup create; sleep 1; pgherdctl psql -- -c 'CREATE TABLE orders AS SELECT 7'"),
        On(2, "echo \"export BEFORE='$(date '+%F %T.%6N')'\" >>/run/variables; pgherdctl psql -- -c 'DROP TABLE orders'"),
        Page("data-damaged", "restored", "A table or its rows are gone", &[]), On(0, "sql 'TABLE recovered.orders' | grep -x 7"),
    ]),
    ("the repository cannot be written", &[
        WithBackups, On(0, "chown -R root /mnt/backups"), On(0, WRITE_20_MB),
        Page("backups-fail", "archiving is behind", "The repository cannot be written", &[]),
    ]),
    ("the last backup is too old", &[
        WithBackups, On(0, "pgherdctl edit-config -y -s backup.stale_after=1min"),
        Page("backups-fail", "WARNING", "The last backup is old or damaged", &[]), On(0, "pgherdctl edit-config -y --undo"),
    ]),
    ("all hosts are lost", &[
        WithBackups, On(0, "last=$(sql 'SELECT pg_walfile_name(pg_switch_wal())'); until ls /mnt/backups/archive/demo/*/*/$last-*; do sleep 1; done"),
        LoseAll, Page("all-hosts-lost", "backup.info", "Restore the cluster", &[JoinAll]),
    ]),
];

/// Shell functions for [`Act::On`]. `connect_all` lets a program take all connections, and keep them idle.
const TOOLS: &str = r#"
DATA=$(echo /var/lib/postgresql/*/demo)
sql() { runuser -u postgres -- psql -XAtqc "$1"; }
connect_all() { for i in $(seq $(sql 'SHOW max_connections')); do sleep 300 | "$@" & done >/dev/null 2>&1; }
"#;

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
        On(host, line) => drop(hosts.succeeds(*host, &format!("{TOOLS}{line}"))),
        Off(lost) => hosts.cut_power(lost),
        Boot(lost) => hosts.boot(lost),
        Replace(host) => {
            hosts.install(&[*host]);
            hosts.join(*host, OPERATOR);
        }
        Follow(command, says, words) => follow(hosts, command, says, words),
        Page(runbook, says, heading, in_words) => {
            reader::check(hosts, runbook, says);
            reader::type_in(hosts, &pages::section(&format!("runbooks/{runbook}"), heading));
            in_words.iter().for_each(|one| self::act(hosts, one));
            reader::prove(hosts, runbook);
        }
        Free(host, megabytes) => hosts.leave_free(*host, *megabytes),
        LoseAll => {
            hosts.cut_power(&ALL);
            hosts.install(&ALL);
        }
        JoinAll => (1..3).for_each(|host| hosts.join(host, 0)),
        WithBackups => {}
    }
}

/// Each emergency once for each of its repairs, with its name.
fn plays() -> Vec<(String, Vec<&'static Act>)> {
    let mut plays = Vec::new();
    for (what, acts) in EMERGENCIES {
        let without = |is_other: fn(&Act) -> bool| Vec::from_iter(acts.iter().filter(|act| !is_other(act)));
        if acts.iter().any(|act| matches!(act, Follow(..))) {
            plays.push((format!("{what}, by advice"), without(|act| matches!(act, Page(..)))));
        }
        if let Some(Page(runbook, ..)) = acts.iter().find(|act| matches!(act, Page(..))) {
            plays.push((format!("{what}, by runbook {runbook}"), without(|act| matches!(act, Follow(..)))));
        }
    }
    plays
}

#[test]
fn every_repair_of_a_runbook_has_its_emergency() {
    let mut written = BTreeSet::new();
    // `e2e::citus` follows the runbook for groups.
    for runbook in Runbook::value_variants().iter().filter(|it| **it != Runbook::GroupLost).map(|it| it.name()) {
        let sections = pages::sections(&format!("runbooks/{runbook}")).into_iter();
        let repairs = sections.filter(|it| !it.blocks().is_empty() && it.heading != "Check" && it.heading != "Proof");
        written.extend(repairs.map(|section| (runbook, section.heading)));
    }
    let page =
        |act: &Act| if let Page(runbook, _, heading, _) = act { Some((*runbook, (*heading).to_owned())) } else { None };
    let mut followed = BTreeSet::from_iter(EMERGENCIES.iter().flat_map(|(_, acts)| acts.iter().filter_map(page)));
    followed.extend(crate::hosts::two_sites::REPAIRS.map(|(runbook, heading)| (runbook, heading.to_owned())));
    assert_eq!(followed, written);
}

#[test]
#[ignore = "release: causes every emergency in turn, which is too long for a slice"]
fn the_first_screen_and_the_runbook_lead_to_the_repair() {
    lab::run(|lab| {
        let only = std::env::var("ONLY").unwrap_or_default();
        let mut hosts = Machines::new(lab, 3);
        let (mut options, mut number) = (None, 0);
        for (what, acts) in plays().into_iter().filter(|(what, _)| only.split(',').any(|text| what.contains(text))) {
            println!("\n== {what}");
            let wanted = if matches!(acts[0], WithBackups) { "--backup /mnt/backups" } else { "" };
            if options.replace(wanted) != Some(wanted) {
                if number > 0 {
                    act(&mut hosts, &LoseAll);
                }
                create(&hosts, wanted);
                hosts.sql(0, "CREATE TABLE kept (number int)");
                number = 0;
            }
            number += 1;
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
