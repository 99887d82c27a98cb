//! The package on hosts with a real systemd, from `init` to the loss of all hosts. `make test-systemd` runs all of it.

mod declared;
mod emergencies;
mod fleet;
mod kinds;
pub mod machines;
pub mod reader;
mod taken_over;
mod tasks;

use crate::hosts::lab::{self, Lab, name, text};
use crate::support::writer::{Writer, missing};
use machines::Machines;

const ALL: [usize; 3] = [0, 1, 2];

/// The guide's way to three hosts. Returns what `init` has printed.
fn create(hosts: &Machines, options: &str) -> String {
    let said = hosts.succeeds(0, &format!("pgherd init demo {options}"));
    let line = said.lines().find(|line| line.starts_with("PGHERD_TOKEN=")).unwrap();
    (1..3).for_each(|host| drop(hosts.succeeds(host, line)));
    hosts.wait_healthy(0);
    said
}

/// Follows the printed steps on another host. Returns a command of an application that writes a row.
fn connect_application(hosts: &Machines, said: &str) -> String {
    let steps = said.lines().filter(|line| line.starts_with("pgherdctl "));
    let answers: Vec<String> =
        steps.map(|step| hosts.succeeds(1, &format!("printf 'secret\\nsecret\\n' | setsid -w {step}"))).collect();
    let uri = format!("{}&sslmode=verify-full&sslrootcert=/etc/pgherd/tls/ca.pem", answers.last().unwrap().trim());
    let write = format!(
        "PGPASSWORD=secret psql -Xq '{uri}' -c 'CREATE TABLE IF NOT EXISTS t (); INSERT INTO t DEFAULT VALUES'"
    );
    hosts.succeeds(2, &write);
    write
}

fn start_writer(hosts: &Machines) -> Writer {
    Writer::on_hosts(3, hosts.succeeds(0, "cat /etc/pgherd/secrets/demo/superuser").trim())
}

/// Waits until the cluster is whole, and looks for every row that it has acknowledged.
fn assert_nothing_lost(lab: &Lab, hosts: &Machines, writer: &Writer, after: &str) {
    hosts.wait_healthy(0);
    let rows = writer.rows();
    let lost = missing(rows.iter().map(|row| row.id), &hosts.sql(0, "TABLE written"));
    lab.assert_safe(lost.is_empty(), &format!("lost rows after {after}: {lost:?}"));
    println!("{after}: all {} rows are there", rows.len());
}

fn boot_id(hosts: &Machines, host: usize) -> String {
    hosts.until(host, "cat /proc/sys/kernel/random/boot_id")
}

/// Waits until a host has booted again.
fn wait_for_boot(hosts: &Machines, host: usize, before: &str) {
    hosts.until(host, &format!("! grep {} /proc/sys/kernel/random/boot_id", before.trim()));
}

#[test]
fn the_package_leads_to_an_application_that_survives_its_leaders() {
    lab::run(|lab| {
        let mut hosts = Machines::new(lab, 3);
        let write = connect_application(&hosts, &create(&hosts, ""));
        hosts.succeeds(1, "pgherd --validate-config -i /etc/pgherd/demo.yml");
        hosts.succeeds(1, "PATRONI_LOG_LEVEL=INFO PATRONI_NAME= pgherdctl dsn; ! DCS_URL= pgherdctl dsn");
        hosts.until(0, "systemctl status pgherd@demo | grep 'Status: \"primary, running'");
        hosts.succeeds(1, "cd; pgherdctl login create ann --role administer; pgherdctl -c ann.yml rotate authority -y");
        let (writer, before) = (start_writer(&hosts), boot_id(&hosts, 0));
        hosts.run(0, "systemctl reboot");
        wait_for_boot(&hosts, 0, &before);
        assert_nothing_lost(lab, &hosts, &writer, "the leader's reboot");
        let leader = hosts.leader(0);
        assert_ne!(leader, 0, "it has handed over");
        hosts.cut_power(&[leader]);
        hosts.until(0, &write);
        hosts.boot(&[leader]);
        assert_nothing_lost(lab, &hosts, &writer, "the leader's power cut");
    });
}

/// Installs other programs, and then reboots all hosts from that of a replica.
fn update_and_reboot(lab: &Lab, hosts: &Machines, writer: &Writer) {
    for host in ALL {
        assert!(hosts.succeeds(host, "dpkg -i /mnt/shared/*.deb").contains("pgherdctl roll"));
    }
    hosts.succeeds(0, "pgherdctl roll --yes");
    assert_nothing_lost(lab, hosts, writer, "an update of the package");
    ALL.iter().for_each(|host| {
        drop(hosts.until(*host, "! ls -l $(pgrep -x pgherd | sed 's|.*|/proc/&/exe|') | grep deleted"))
    });

    let own = (hosts.leader(0) + 1) % 3;
    let before = ALL.map(|host| boot_id(hosts, host));
    let said = text(&hosts.run(own, "pgherdctl roll --yes --reboot 'touch /mnt/shared/reboot-{member}'"));
    assert!(said.lines().any(|line| line.starts_with("Order: ") && line.ends_with(&name(own))), "{said}");
    ALL.iter().for_each(|host| wait_for_boot(hosts, *host, &before[*host]));
    assert_nothing_lost(lab, hosts, writer, "roll --reboot");
}

/// All hosts are lost, and new ones get the rows and the settings from the backups.
fn restore(hosts: &mut Machines) {
    hosts.succeeds(0, "pgherdctl edit-config -y -s loop_wait=1 -p work_mem=7MB; pgherdctl backup create");
    hosts.sql(0, "CREATE TABLE late AS SELECT 7");
    let segment = hosts.sql(0, "SELECT pg_walfile_name(pg_current_wal_lsn())");
    hosts.until(0, &format!("ls /mnt/shared/backups/archive/demo/*/*/{}-*", segment.trim()));
    let [first, others @ ..] = [1, 2, 3].map(|after| (hosts.leader(0) + after) % 3);
    hosts.cut_power(&[first]);
    hosts.install(&[first]);
    let refusal = text(&hosts.run(first, "pgherd init demo --backup /mnt/shared/backups --restore"));
    assert!(refusal.contains("demo still runs on host"), "{refusal}");
    hosts.cut_power(&others);
    hosts.install(&others);
    let refusal = text(&hosts.run(0, "pgherd init demo --backup /mnt/shared/backups"));
    assert!(refusal.contains("add --restore"), "{refusal}");
    // A segment far behind the last one shows that WAL is missing.
    hosts.succeeds(
        0,
        &format!("cd /mnt/shared/backups/archive/demo/*/{0}; install /dev/null {0}000000FF-0", &segment[..16]),
    );
    let refusal = text(&hosts.run(0, "pgherd init demo --backup /mnt/shared/backups --restore"));
    assert!(refusal.contains("the archive lacks") && refusal.contains("--accept-loss"), "{refusal}");
    create(hosts, "--backup /mnt/shared/backups --restore --accept-loss");
    assert_eq!(hosts.sql(2, "SELECT *, current_setting('work_mem') FROM late"), "7|7MB\n");
    hosts.succeeds(2, "pgherdctl show-config | grep -x 'loop_wait: 1'; pgherdctl backup create");
}

#[test]
fn the_life_of_three_hosts() {
    lab::run(|lab| {
        let mut hosts = Machines::new(lab, 3);
        let write = connect_application(&hosts, &create(&hosts, "--backup /mnt/shared/backups"));
        let mut writer = start_writer(&hosts);
        hosts.cut_power(&ALL);
        hosts.boot(&ALL);
        assert_nothing_lost(lab, &hosts, &writer, "a power cut of all hosts");
        update_and_reboot(lab, &hosts, &writer);

        hosts.succeeds(1, "pgherdctl list");
        hosts.succeeds(0, "pgherdctl leave host3 --yes");
        hosts.until(1, "! pgherdctl list | grep host3");
        hosts.succeeds(2, "pgherd reset --yes; dpkg --purge pgherd; rpm --install --nodeps /mnt/shared/*.rpm");
        hosts.join(2, 0);
        assert_nothing_lost(lab, &hosts, &writer, "leave, reset, and join with the RPM");
        hosts.cut_power(&[1]);
        hosts.until(0, "pgherdctl forget host2 --yes");
        hosts.install(&[1]);
        hosts.join(1, 2);
        assert_nothing_lost(lab, &hosts, &writer, "the replacement of a host");
        writer.stop();

        let leader = hosts.leader(0);
        let lost: Vec<usize> = ALL.into_iter().filter(|host| *host != leader).collect();
        hosts.cut_power(&lost);
        hosts.succeeds(leader, &format!("pgherdctl dcs recover --lost {},{}", name(lost[0]), name(lost[1])));
        hosts.until(leader, &write);
        hosts.boot(&lost);
        assert_nothing_lost(lab, &hosts, &writer, "the loss of the majority");

        restore(&mut hosts);
        hosts.succeeds(1, &write);
        ALL.iter().for_each(|host| drop(hosts.succeeds(*host, "pgherd reset --force --yes")));
        create(&hosts, "");
        assert_eq!(hosts.sql(1, "SELECT to_regclass('late') IS NULL"), "t\n");
    });
}
