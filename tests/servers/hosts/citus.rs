//! `init --citus` and `join --group`. The first test also runs with the stub of Citus.

mod chapter;
mod life;
mod rotation;

use std::fs;
use std::process::Output;

use crate::hosts::lab::{CLUSTER, Lab, join_arguments, run, text};
use crate::support::citus::{install_stub, real_citus};
use crate::support::harness::pg_bin;
use crate::support::network::address;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The output of `pgherdctl` with these words, which must succeed.
fn ctl(lab: &Lab, host: usize, line: &str) -> String {
    let output = lab.ctl(host, &words(line));
    assert!(output.status.success(), "{line}: {}{}", text(&output), lab.logs());
    println!("$ pgherdctl {line}\n{}", text(&output));
    text(&output)
}

fn sql(lab: &Lab, group: &str, statement: &str) -> String {
    lab.succeeds(0, &["psql", "--group", group, "-d", "app", "--", "-XAtqc", statement]).trim().to_owned()
}

fn psql(lab: &Lab, host: usize, login: &str, statement: &str) -> Output {
    lab.on(host, pg_bin().join("psql").to_str().unwrap()).args([login, "-wXAtqc", statement]).output().unwrap()
}

/// `pgherd` must refuse these arguments, and write nothing on a new host.
fn assert_refused(lab: &Lab, host: usize, line: &str, code: i32, expected: &str) {
    let (was_set_up, output) = (lab.dir(host).exists(), lab.set_up(host, &words(line)));
    assert!(output.status.code() == Some(code) && text(&output).contains(expected), "{line}: {output:?}");
    assert_eq!(lab.dir(host).exists(), was_set_up, "{line}");
}

/// `join`: the arguments of an invitation.
fn refuse_other_versions(lab: &mut Lab, join: &str) {
    let other = install_stub(&lab.programs.with_file_name("other"));
    let shared = text(&lab.on(2, other.join("pg_config").to_str().unwrap()).arg("--sharedir").output().unwrap());
    let (control, usual) = (format!("{}/extension/citus.control", shared.trim()), lab.postgres.replace(other));
    let lines = ["init demo --citus app".to_owned(), format!("{join} --group 2")];
    fs::write(&control, "default_version = '12.0-1'").unwrap();
    lines.iter().for_each(|line| assert_refused(lab, 2, line, 1, "on this host has 12.0-1"));
    fs::remove_file(control).unwrap();
    lines.iter().for_each(|line| assert_refused(lab, 2, line, 1, "on this host has none"));
    lab.postgres = usual;
}

/// The coordinator is on host 0, a worker on host 1, and an arbiter on host 2.
fn check_logins(lab: &Lab) {
    let create = "SET citus.enable_ddl_propagation = off; CREATE USER ann PASSWORD 'secret'";
    ["0", "1"].into_iter().for_each(|group| drop(sql(lab, group, create)));
    let member = sql(lab, "0", "SHOW citus.node_conninfo");
    assert!(member.contains("tcp_user_timeout=10000"), "{member}");
    let (arbiter, coordinator, worker) = (member.replace("/host1/", "/host3/"), &*address(0), &*address(1));
    let cases = [
        (worker, "app", "ann", &*member, "is in"),
        (worker, "shop", "ann", &member, "is in"),
        (worker, "postgres", "ann", &member, "no password supplied"),
        (worker, "app", "postgres", &member, "no password supplied"),
        (worker, "app", "replicator", &member, "no password supplied"),
        (worker, "app", "ann", "password=secret", "requires a valid client certificate"),
        (worker, "app", "ann", &arbiter, "SSL"),
        (coordinator, "app", "ann", "password=secret", "is in"),
        (coordinator, "app", "ann", &member, "no password supplied"),
        ("127.0.0.1", "app", "ann", &member, "is in"),
        ("127.0.0.1", "app", "ann", "", "requires a valid client certificate"),
    ];
    for (server, database, user, proof, expected) in cases {
        let login = format!("host={server} dbname={database} user={user} {proof}");
        let output = psql(lab, 0, &login, "SELECT 'is in'");
        assert!(text(&output).contains(expected), "{login}: {output:?}");
    }
}

#[test]
fn hosts_join_their_groups_and_leave_with_them() {
    run(|lab| {
        lab.postgres = Some(real_citus().unwrap_or_else(|| install_stub(&lab.programs.with_file_name("stub"))));
        lab.start(0, &["init", CLUSTER, "--citus", "app", "--citus", "shop", "--address", &address(0)]);
        let said = lab.output(0).replace(" --dir DIR", "");
        let printed = join_arguments(said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap()).join(" ");
        ctl(lab, 0, "edit-config -y -p work_mem=7MB");
        lab.start(1, &words(&printed));
        println!("{said}{}", lab.output(1));
        assert_eq!(sql(lab, "0", "SELECT nodename FROM pg_dist_node WHERE groupid = 1"), address(1));
        assert_eq!(sql(lab, "1", "SHOW work_mem"), "7MB");

        // The worker invites, and answers.
        let join = lab.invitation(1, &[]).join(" ").replace(&address(0), &address(1));
        assert_refused(lab, 2, &join, 2, "add --group 2");
        assert_refused(lab, 2, &format!("{join} --group 2 --name host1"), 1, "name of a member that runs");
        assert_refused(lab, 2, &format!("{join} --group 1 --restore"), 1, "leave out --restore");
        assert_refused(lab, 1, &format!("{join} --group 2"), 2, "set up without this --group");
        refuse_other_versions(lab, &join);
        lab.start(3, &words(&format!("{join} --group 2")));
        lab.start(2, &words(&format!("{join} --arbiter")));
        assert!(ctl(lab, 0, "invite --list").contains("host4"));
        check_logins(lab);
        ctl(lab, 1, "wait --for healthy");
        let haproxy = ctl(lab, 1, "generate haproxy");
        assert!(haproxy.contains(&address(0)) && !haproxy.contains(&address(1)));
        let list = lab.on(2, "pgherdctl").arg("-c").arg(lab.dir(2).join("witness.yml")).arg("list").output().unwrap();
        assert!(["host1", "host2", "host4"].iter().all(|name| text(&list).contains(name)), "{list:?}");

        // The arbiter gets the seat.
        assert!(ctl(lab, 1, "group drain --group 2 --yes").contains("etcd does without host4"));
        lab.wait_end(3);
        ctl(lab, 1, "wait --for healthy");
        lab.wait("third server", |lab| lab.etcd_servers(0) == 3);
        assert_refused(lab, 3, &join, 1, "was drained");
    });
}
