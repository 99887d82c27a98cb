//! Hosts with the directories of other distributions, and operators with other environments.

use super::{ALL, Machines, create};
use crate::hosts::lab::{self, text};

/// Leaves PostgreSQL's programs only in `$BIN`, and gives its user the home that it has on RHEL and SUSE.
const IMITATE: &str = r#"
umask 022
pg_dropcluster --stop "$MAJOR" main
mkdir -p "${BIN%/bin}"
mv "/usr/lib/postgresql/$MAJOR/bin" "$BIN"
ln -s "/usr/lib/postgresql/$MAJOR/lib" "${BIN%/bin}/lib"
find /usr/bin -lname '*pg_wrapper' -delete
rm -rf /var/lib/postgresql
install -d -o postgres -m 700 /var/lib/pgsql
usermod --home /var/lib/pgsql postgres
"#;

#[test]
fn three_distributions_form_a_cluster_that_every_operator_reaches() {
    lab::run(|lab| {
        let hosts = Machines::new(lab, 3);
        for (host, programs) in [(0, "/usr/pgsql-$MAJOR/bin"), (1, "/usr/lib/postgresql$MAJOR/bin")] {
            hosts.succeeds(host, &format!("MAJOR=$(ls /etc/postgresql); BIN={programs}; {IMITATE}"));
        }
        create(&hosts, "");
        for (host, home) in ALL.into_iter().zip(["pgsql", "pgsql", "postgresql"]) {
            hosts.succeeds(
                host,
                &format!("ls /var/lib/{home}/*/demo/PG_VERSION; pgherd --validate-config -i /etc/pgherd/demo.yml"),
            );
        }
        hosts.succeeds(2, "pgherdctl switchover --candidate host2 --yes; pgherdctl reinit demo host1 --yes --wait");
        hosts.wait_healthy(0);

        let mut failed = Vec::new();
        let (both, psql): (&[&str], &[&str]) = (&["query", "psql -- -w"], &["psql -- -w"]);
        for (host, before, commands) in [
            (0, "", both),
            (1, "", both),
            (2, "runuser -u postgres --", both),
            (2, "env -u HOME", both),
            (2, "PGHOST=/run/postgresql PGPORT=1", both),
            (2, "PGUSER=", both),
            (2, "PGPASSWORD=", both),
            // `query` obeys these as libpq does, like that of patronictl.
            (2, "PGHOSTADDR=127.0.0.1", psql),
            (2, "PGSERVICE= PGDATABASE= PGSSLMODE=", psql),
            (2, "echo '*:*:*:*:outdated' >~/.pgpass;", psql),
        ] {
            for command in commands {
                let output = hosts.run(host, &format!("{before} pgherdctl {command} -c 'CREATE TEMP TABLE t ()'"));
                failed.extend(
                    (!output.status.success()).then(|| format!("{host}, {before} {command}: {}", text(&output))),
                );
            }
        }
        assert_eq!(failed, [""; 0]);
    });
}
