//! The book's page on roles, databases and memory, on hosts that differ in their extensions and their memory.

use super::reader::{OPERATOR, type_in};
use super::{ALL, Machines, create};
use crate::hosts::lab::{self, name, text};
use crate::support::pages::section;

fn wait_said(hosts: &Machines, line: &str, said: &str) {
    hosts.until_seen(OPERATOR, line, |output| text(output).contains(said));
}

fn only_the_extension_that_a_replica_lacks_waits(hosts: &Machines) {
    let install = "umask 022; for d in /usr/share/postgresql/*/extension; do \
                   echo 'default_version = 1' >$d/own.control; touch $d/own--1.sql; done";
    (0..2).for_each(|host| drop(hosts.succeeds(host, install)));
    hosts.succeeds(0, "pgherdctl edit-config -y -s 'postgresql.declared.databases.app.extensions=[own, seg]'");
    let created = "pgherdctl psql -d app -- -Atc \"SELECT array_agg(extname ORDER BY extname) FROM pg_extension\"";
    wait_said(hosts, created, "{pg_trgm,plpgsql,seg}");
    wait_said(hosts, "pgherdctl check", "host3 lacks extension own");
    hosts.succeeds(2, install);
    wait_said(hosts, created, "{own,pg_trgm,plpgsql,seg}");
}

fn each_start_fits_the_host(hosts: &Machines) {
    let buffers = |host: usize| format!("pgherdctl psql --member {} -- -Atc 'SHOW shared_buffers'", name(host));
    for (host, kilobytes, expected) in [(0, 2 << 20, "512MB"), (1, 2 << 20, "512MB"), (2, 1 << 20, "256MB")] {
        let shrink =
            format!("umask 022; echo 'MemTotal: {kilobytes} kB' >/run/meminfo; mount -B /run/meminfo /proc/meminfo");
        hosts.succeeds(host, &format!("{shrink}; systemctl restart pgherd@demo"));
        wait_said(hosts, &buffers(host), expected);
        hosts.wait_healthy(0);
    }
    wait_said(hosts, "pgherdctl doctor", "host3 would lead with 1024 MB of memory, and the leader has 2048 MB");
    assert!(type_in(hosts, &section("declared", "Memory")).contains("`pgherdctl roll demo`: postgresql.memory"));
    hosts.until(OPERATOR, "pgherdctl list -e | grep shared_buffers");
    hosts.succeeds(OPERATOR, "pgherdctl roll --yes");
    ALL.into_iter().zip(["256MB", "256MB", "128MB"]).for_each(|(host, size)| wait_said(hosts, &buffers(host), size));
}

#[test]
fn the_page_leads_to_a_database_on_sized_hosts() {
    lab::run(|lab| {
        let hosts = Machines::new(lab, 3);
        create(&hosts, "");
        assert!(type_in(&hosts, &section("declared", "Declare a database")).contains("CREATE TABLE"));
        type_in(&hosts, &section("declared", "Change a password"));
        lab.step("a new password", 60, |_| {
            hosts.until(OPERATOR, ". /run/variables; PGPASSWORD=second-example psql \"$URI\" -c 'TABLE customers'");
        });
        hosts.succeeds(0, "pgherdctl leave host3 --yes");
        hosts.until(2, "pgherd reset --yes; rm /etc/pgherd/app.password");
        hosts.succeeds(0, "pgherdctl edit-config -y -s postgresql.declared.roles.b.password_file=/etc/pgherd/none");
        hosts.join(2, 0);
        assert_eq!(hosts.succeeds(2, "runuser -u postgres cat /etc/pgherd/app.password"), "second-example\n");
        hosts.succeeds(0, "pgherdctl edit-config -y --undo");
        only_the_extension_that_a_replica_lacks_waits(&hosts);
        each_start_fits_the_host(&hosts);
    });
}
