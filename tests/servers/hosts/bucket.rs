//! `pgherd init` with backups in an object store.

use std::fs;
use std::path::Path;

use crate::e2e::repositories::{ObjectStore, SECRET_KEY};
use crate::hosts::lab::{self, CLUSTER, Lab, text};
use crate::support::network::{self, address};

/// Starts a store with the bucket `backups`, and returns its port. Its CA is `ca.pem` in the directory.
pub fn start_store(lab: &mut Lab, host: usize, dir: &Path) -> u16 {
    let ports = Vec::from_iter(9000..9009);
    network::shell(&format!("install -d -o postgres {}/store", dir.display()));
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    let (program, arguments) = ObjectStore::prepare(&address(host), &ports, write).unwrap();
    let mut server = lab.on(host, program.to_str().unwrap());
    server.args(arguments).current_dir(dir);
    lab.keep(server);
    let bucket = format!("http://{}:{}/buckets/backups/", address(host), ports[2]);
    lab.wait("bucket", |lab| {
        let mut curl = lab.on(host, "/usr/bin/curl");
        curl.args(["--fail", "--noproxy", "*", "-X", "POST", &bucket]).output().unwrap().status.success()
    });
    ports[1]
}

/// Starts such a store in the directory of a host. Returns the variables with which `init` finds it.
pub fn start(lab: &mut Lab, host: usize) -> Vec<(&'static str, String)> {
    let dir = lab.dir(host);
    vec![
        ("AWS_ENDPOINT_URL", format!("https://{}:{}", address(host), start_store(lab, host, &dir))),
        ("AWS_CA_BUNDLE", dir.join("ca.pem").display().to_string()),
        ("AWS_ACCESS_KEY_ID", "pgherd".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
    ]
}

#[test]
fn a_cluster_returns_from_its_bucket() {
    lab::run(|lab| {
        let variables = start(lab, 3);
        let addresses = [0, 1, 2].map(address);
        let init = |host: usize, options: &[&'static str]| {
            [&["init", CLUSTER, "--backup", "s3://backups/all", "--address", &addresses[host]], options].concat()
        };
        let assert_refused = |lab: &Lab, host: usize, args: &[&str], why: &str| {
            let output = lab.set_up(host, args);
            assert!(!output.status.success() && text(&output).contains(why), "{args:?}: {}", text(&output));
        };
        lab.variables.clone_from(&variables);
        lab.wait("store", |lab| lab.set_up(0, &init(0, &["--dry-run"])).status.success());
        lab.start(0, &init(0, &[]));
        lab.variables.push(("AWS_SECRET_ACCESS_KEY", "wrong".to_owned()));
        assert_refused(lab, 2, &init(2, &[]), "cannot be used for backups");
        lab.variables.clear();
        lab.join(1, 0, &[]);
        lab.wait("backup", |lab| lab.succeeds(0, &["list"]).contains("can be restored to any moment"));
        lab.variables = variables;
        assert_refused(lab, 2, &init(2, &[]), "has backups of another cluster");
        assert_refused(lab, 2, &init(2, &["--restore"]), "still runs on");

        lab.succeeds(0, &["switchover", "--candidate", "host2", "--yes"]);
        lab.succeeds(1, &["psql", "--", "-c", "CREATE TABLE kept AS SELECT 7"]);
        lab.succeeds(1, &["restore-point", "archived"]);
        [0, 1].into_iter().for_each(|host| lab.power_off(host));
        let data = lab.dir(0).join("other").display().to_string();
        assert_refused(
            lab,
            0,
            &["init", "other", "--port", "5432", "--data-dir", &data],
            "the stopped member of demo uses port 5432",
        );
        lab.begin(2, &init(2, &["--restore"]));
        lab.wait("end of the watch", |lab| lab.dir(2).join("demo.yml").exists());
        lab.wait_for(2, "The data are those of the backups");
        assert_eq!(lab.succeeds(2, &["psql", "--", "-XAtqc", "TABLE kept"]), "7\n");
    });
}
