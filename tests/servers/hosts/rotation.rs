//! `rotate authority`: afterwards the files of a removed host open nothing, and no client has noticed it.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use hmac::{Hmac, KeyInit as _, Mac as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::lab::{self, CLUSTER, Lab, name, text};
use super::logins::{as_login, issue};
use super::{assert_nothing_lost, create};
use crate::support::network::address;
use crate::support::prerequisites::postgres_version;
use crate::support::processes::processes_of;
use crate::support::writer::Writer;
use crate::support::writer::clients::psql;

/// The host that is lost with all its files.
const STOLEN: usize = 2;

/// The hosts that stay. The last is an arbiter.
const MEMBERS: [usize; 2] = [0, 1];
const ARBITER: usize = 3;

const APP_PASSWORD: &str = "of the application";

fn stolen(lab: &Lab, file: &str) -> String {
    lab.dir(STOLEN).join(file).display().to_string()
}

fn stolen_password(lab: &Lab, section: &str) -> String {
    fs::read_to_string(stolen(lab, &format!("secrets/{CLUSTER}/{section}"))).unwrap().trim().to_owned()
}

/// Tries the stolen files at every port of every host. Returns each try, and whether it was let in.
fn doors(lab: &Lab) -> Vec<(String, bool)> {
    let mut tries: Vec<(String, Command)> = Vec::new();
    let curl = |options: &[&str], url: String| {
        let mut curl = lab.on(STOLEN, "/usr/bin/curl");
        curl.args(["--silent", "--http1.1", "--insecure", "--fail", "--max-time", "10"]).args(options).arg(&url);
        (url, curl)
    };
    for host in MEMBERS.map(address) {
        for (section, login) in [
            ("superuser", "user=postgres"),
            ("replication", "user=replicator replication=true"),
            ("rewind", "user=rewind_user"),
        ] {
            let mut psql = lab.on(STOLEN, "/usr/bin/psql");
            let target = format!("host={host} dbname=postgres {login}");
            psql.args(["-Xwc", "SHOW port", &target]).env("PGPASSWORD", stolen_password(lab, section));
            tries.push((target, psql));
        }
        let login = format!("operator:{}", stolen_password(lab, "restapi"));
        tries.push(curl(&["--user", &login], format!("https://{host}:8008/logins")));
    }
    let identity = ["--cert", &stolen(lab, "tls/node.pem"), "--key", &stolen(lab, "tls/node.key")];
    for host in [MEMBERS[0], MEMBERS[1], ARBITER].map(address) {
        tries.extend([2379, 2380].map(|port| curl(&identity, format!("https://{host}:{port}/version"))));
    }
    tries.into_iter().map(|(door, mut command)| (door, command.output().unwrap().status.success())).collect()
}

/// Sends each member a datagram of fast failover that is signed with the stolen password.
fn send_datagrams(lab: &Lab) {
    let first = Sha256::digest(format!("pgherd witnesses\0{CLUSTER}\0{}", stolen_password(lab, "replication")));
    let key = (0..8_192).fold(first, |hash, _| Sha256::digest(hash));
    for host in MEMBERS {
        let text = json!({"from": name(STOLEN), "to": name(host), "message": {"ping": {"sent_ms": 1}}}).to_string();
        let mac = Hmac::<Sha256>::new_from_slice(&key).unwrap().chain_update(&text).finalize().into_bytes();
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.send_to(&[&mac[..], text.as_bytes()].concat(), (address(host), 8008)).unwrap();
    }
}

fn members_that_refused_a_datagram(lab: &Lab) -> usize {
    let log = |host: &usize| fs::read_to_string(lab.dir(*host).join("pgherd.log")).unwrap();
    MEMBERS.iter().filter(|host| log(host).contains("have a wrong signature")).count()
}

/// Two members and an arbiter, and a host that is forgotten and whose files still open everything.
fn lose_a_host(lab: &mut Lab) -> Writer {
    create(lab);
    lab.join(ARBITER, 0, &["--arbiter"]);
    let user = format!("CREATE USER app PASSWORD '{APP_PASSWORD}'; GRANT CREATE ON SCHEMA public TO app");
    lab.succeeds(0, &["query", "-c", &user]);
    issue(lab, "known", "administer");
    issue(lab, "kept", "look");
    lab.power_off(STOLEN);
    let said = text(&lab.ctl(0, &["forget", CLUSTER, &name(STOLEN), "--yes"]));
    assert!(said.contains("pgherdctl rotate authority demo"), "{said}");
    lab.wait("3 etcd servers", |lab| lab.etcd_servers(0) == 3);
    lab.wait_healthy(0);
    assert_eq!(Vec::from_iter(doors(lab).into_iter().filter(|(_, is_open)| !is_open)), []);
    send_datagrams(lab);
    Writer::on_hosts_as(MEMBERS.len(), "app", APP_PASSWORD)
}

fn assert_shut_out(lab: &mut Lab) {
    let open: Vec<String> = doors(lab).into_iter().filter_map(|(door, is_open)| is_open.then_some(door)).collect();
    lab.assert_safe(open.is_empty(), &format!("the old files open {open:?}"));
    assert_eq!(members_that_refused_a_datagram(lab), 0, "{}", lab.logs());
    lab.wait("refusal of a datagram", |lab| {
        send_datagrams(lab);
        members_that_refused_a_datagram(lab) == MEMBERS.len()
    });
    assert_eq!(as_login(lab, "known", "op list").status.code(), Some(4));
    assert!(as_login(lab, "kept", "op list").status.success());
    lab.wait_healthy(0);
}

/// Connects anew for each row until `is_over`, and verifies the server with the old `ca.pem`. Returns the errors.
fn write_with_old_authority(ca: &str, is_over: &AtomicBool) -> Vec<String> {
    let hosts = MEMBERS.map(address).join(",");
    let target = format!("host={hosts} user=app dbname=postgres target_session_attrs=read-write sslmode=verify-full");
    let mut errors = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let mut psql = Command::new("psql");
        psql.args(["-Xqwc", "INSERT INTO written VALUES (-1)", &target]);
        let output = psql.env("PGPASSWORD", APP_PASSWORD).env("PGSSLROOTCERT", ca).output().unwrap();
        errors.extend((!output.status.success()).then(|| text(&output)));
    }
    errors
}

#[test]
fn the_files_of_a_removed_host_open_nothing() {
    lab::run(|lab| {
        let mut writer = lose_a_host(lab);
        let mut session = lab.on(STOLEN, "/usr/bin/psql");
        session.args(["-Xwc", "SELECT pg_sleep(600)", &format!("host={} user=postgres", address(0))]);
        let mut session = session.env("PGPASSWORD", stolen_password(lab, "superuser")).spawn().unwrap();
        let invitation = lab.invitation(0, &[]);
        let (ca, is_over) = (stolen(lab, "tls/ca.pem"), AtomicBool::new(false));
        let (rotated, errors) = std::thread::scope(|scope| {
            let client = scope.spawn(|| write_with_old_authority(&ca, &is_over));
            let rotated = lab.ctl(1, &["rotate", "authority", CLUSTER, "--keep-login", "kept", "--yes", "--wait"]);
            is_over.store(true, Ordering::Relaxed);
            (rotated, client.join().unwrap())
        });
        println!("{}", text(&rotated));
        assert!(rotated.status.success() && text(&rotated).contains("give applications the new"), "{}", lab.logs());
        assert_eq!((errors, writer.interruptions()), (Vec::new(), 0), "{}", lab.logs());
        lab.wait("end of the stolen session", |_| session.try_wait().unwrap().is_some());
        assert_shut_out(lab);
        let invitation: Vec<&str> = invitation.iter().map(String::as_str).collect();
        assert_eq!(lab.set_up(4, &invitation).status.code(), Some(4));
        assert!(!lab.dir(ARBITER).join("tls/ca.key").exists() && !lab.dir(ARBITER).join("secrets").exists());

        // The new secrets serve a new host and a failover with a rewind.
        lab.join(4, 1, &[]);
        lab.power_off(0);
        lab.wait("other leader", |lab| lab.leader(1).is_some_and(|leader| leader != 0));
        lab.start(0, &["init", CLUSTER]);
        lab.wait_healthy(1);
        writer.stop();
        assert_nothing_lost(lab, &writer, 1, "the rotation");
    });
}

/// Kills the agent of a host, which its command starts again.
pub(super) fn kill_agent(lab: &mut Lab, host: usize) {
    let is_agent = |line: &str| line.split(' ').nth(1).is_some_and(|file| file.ends_with(&format!("{CLUSTER}.yml")));
    lab.wait("agent", |lab| {
        let agent = processes_of(&lab.dir(host)).into_iter().find(|(_, line)| is_agent(line));
        agent.is_some_and(|(pid, _)| kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).is_ok())
    });
}

/// What the log of the leader's agent says at the beginning of each phase.
pub(super) const PHASES: [&str; 6] = [
    "making a new authority",
    "sending them",
    "replacing the certificates",
    "replacing ca.pem",
    "changing the passwords",
    "ending the old passwords",
];

/// In each phase, the agent that carries it out is killed, and the other one a moment later.
#[test]
fn a_rotation_goes_on_after_the_death_of_agents() {
    lab::run(|lab| {
        let mut writer = lose_a_host(lab);
        let order = ["rotate", "authority", CLUSTER, "--keep-login", "kept", "--yes", "--no-wait", "-f", "json"];
        let accepted: Value = serde_json::from_str(&lab.succeeds(1, &order)).unwrap();
        for phase in PHASES {
            lab.catch(phase, |lab| fs::read_to_string(lab.dir(0).join("pgherd.log")).unwrap().contains(phase));
            MEMBERS.into_iter().for_each(|host| kill_agent(lab, host));
        }
        let said = lab.succeeds(1, &["op", "attach", accepted["operation"].as_str().unwrap()]);
        println!("{said}");
        assert_shut_out(lab);
        assert_eq!(writer.interruptions(), 0, "{}", lab.logs());
        writer.stop();
        assert_nothing_lost(lab, &writer, 1, "the rotation");
    });
}

#[test]
fn the_way_back_from_an_upgrade_gets_the_present_passwords() {
    lab::run(|lab| {
        lab.postgres = postgres_version(14);
        lab.start(0, &["init", "demo", "--address", &address(0)]);
        lab.join(1, 0, &[]);
        lab.wait_healthy(0);
        lab.succeeds(0, &["upgrade", "demo", "--to", "15", "--without-rehearsal", "--confirm", "demo"]);
        let old_password = lab.password(0);
        lab.succeeds(0, &["rotate", "authority", "--yes"]);
        let said = lab.ctl(0, &["upgrade", "demo", "--back", "--confirm", "demo"]);
        assert!(said.status.success() && !lab::text(&said).contains("will not follow"), "{said:?}{}", lab.logs());
        let version =
            |password: &str| lab::text(&psql(1, password).args(["-c", "SHOW server_version_num"]).output().unwrap());
        assert!(version(&lab.password(0)).starts_with("14"), "{}", lab.logs());
        assert_eq!(version(&old_password), "");
        lab.wait_healthy(0);
    });
}
