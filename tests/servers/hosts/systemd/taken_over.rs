//! A cluster that has begun as Debian's server, whose agents have roles of their own, meets faults and loses all hosts.

use super::{ALL, Machines, create};
use crate::hosts::lab;

const CONDITIONS: &str = "curl -sk https://127.0.0.1:8008/metrics | grep '^pgherd_condition{.*ETCD_DEGRADED'";

#[test]
fn it_repairs_a_promoted_replica_and_returns_from_its_backups() {
    lab::run(|lab| {
        let mut hosts = Machines::new(lab, 3);
        hosts.succeeds(0, "runuser -u postgres -- psql -Xc \"ALTER ROLE postgres PASSWORD 'mine'\"");
        create(&hosts, "--data-dir /var/lib/postgresql/*/main --backup /mnt/backups --yes");
        let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'postgres'";
        let before = hosts.sql(0, verifier);
        hosts.succeeds(0, "pgherdctl backup create; ! pgherdctl op list | grep failover");

        hosts.succeeds(2, "mv /usr/bin/pgbackrest /root; systemctl restart pgherd@demo");
        hosts.until(0, "pgherdctl doctor | grep 'install that program on host3'");
        hosts.succeeds(2, "mv /root/pgbackrest /usr/bin; systemctl restart pgherd@demo");
        hosts.wait_healthy(0);

        // The replica archives a history file before its agent stops it.
        hosts.succeeds(1, "pgherdctl pause --wait; pgherdctl psql -m host2 -- -Xc 'SELECT pg_promote()'");
        hosts.until(1, "ls /mnt/backups/archive/demo/*/00000002.history");
        hosts.sql(0, "CREATE TABLE late AS SELECT 7");
        hosts.succeeds(1, "pgherdctl resume");
        hosts.until(1, "pgherdctl psql -m host2 -- -XAtc 'TABLE late' | grep -x 7");
        hosts.succeeds(0, "pgherdctl restart host2 --yes; pgherdctl switchover --candidate host3 --yes");
        hosts.wait_healthy(0);

        hosts.succeeds(1, "systemctl stop pgherd-etcd");
        hosts.until(0, CONDITIONS);

        hosts.succeeds(0, "pgherdctl backup create");
        hosts.cut_power(&ALL);
        hosts.install(&ALL);
        create(&hosts, "--backup /mnt/backups --restore");
        assert_eq!([hosts.sql(2, "TABLE late"), hosts.sql(2, verifier)], ["7\n".to_owned(), before]);
    });
}
