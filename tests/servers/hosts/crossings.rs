//! The columns of the table of crossings whose clusters run on hosts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use pgherd::generated::crossings::{ClusterKind, Operation};
use serde_json::{Value, json};

use super::fleet::platform::Platform;
use super::lab::{self, CLUSTER, Lab};
use super::two_sites::fixture::{EAST, HOSTS, WEST, create_site};
use crate::crossings::{Source, Stage, Target, output_of, until, walk};
use crate::support::citus::real_citus;
use crate::support::harness::{pg_bin, venv};
use crate::support::network::{self, address};
use crate::support::prerequisites::postgres_version;
use crate::support::processes::kill_processes_of;

/// The host of the source for links, and of an external DCS.
const OFFICE: usize = 6;

/// The database that is linked throughout the column "With a link".
const LINKED: &str = "standing";

struct Hosts<'a> {
    lab: &'a mut Lab,
    kind: ClusterKind,
    /// The first host of the cluster.
    first: usize,
    /// The rows that the source has written to [`LINKED`].
    linked_rows: usize,
}

fn settings(lab: &Lab, host: usize) -> Option<Value> {
    pgherd::config::yaml::read(&fs::read_to_string(lab.dir(host).join("demo.yml")).ok()?).ok()
}

fn name(lab: &Lab, host: usize) -> Option<String> {
    Some(settings(lab, host)?["name"].as_str()?.to_owned())
}

impl Hosts<'_> {
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..OFFICE).filter(|host| self.lab.runs(*host))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.lab.programs.with_file_name(name)
    }

    fn ctl(&self, line: &str) -> Result<String, String> {
        output_of(self.pgherdctl(Target::Own).args(line.split_whitespace()))
    }

    fn at_source(&mut self, database: &str, statement: &str) {
        let source = self.source();
        output_of((source.psql)().args([&format!("{}/{database}", source.uri), "-XAtqc", statement])).unwrap();
    }

    fn create_link(&mut self) -> Result<String, String> {
        let (uri, password) = (self.source().uri, self.file("source", "unused"));
        self.ctl(&format!("link create {LINKED} --from {uri}/{LINKED} --password-file {password} --yes"))
    }

    /// A new row of the source must arrive.
    fn check_link(&mut self) -> Result<(), String> {
        self.linked_rows += 1;
        self.at_source(LINKED, &format!("INSERT INTO items VALUES ({})", self.linked_rows));
        until(|| {
            let mut psql = self.pgherdctl(Target::Own);
            let rows = output_of(psql.args(["psql", "-d", LINKED, "--", "-XAtc", "SELECT count(*) FROM items"]))?;
            let lack = || format!("{rows} linked rows, not {}: {:?}", self.linked_rows, self.ctl("link list"));
            (rows == self.linked_rows.to_string()).then_some(()).ok_or_else(lack)
        })
    }
}

impl Stage for Hosts<'_> {
    fn pgherdctl(&self, target: Target) -> Command {
        let host = if target == Target::Own { self.first } else { 0 };
        let mut command = self.lab.ctl_command(host, &[]);
        // `rotate` logs in with the variables of libpq.
        command.env("PGUSER", "postgres").env("PGPASSWORD", self.lab.password(host).trim());
        command
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path = self.path(name).display().to_string();
        network::shell(&format!("printf %s '{text}' >{path}; chown postgres {path}; chmod 600 {path}"));
        path
    }

    fn home(&self) -> String {
        name(self.lab, self.first).unwrap()
    }

    fn hand_out_password(&self, password: &str) {
        self.running()
            .for_each(|host| fs::write(self.lab.dir(host).join("secrets/demo/replication"), password).unwrap());
    }

    fn lose(&mut self, member: &str) {
        let host = (0..OFFICE).find(|host| name(self.lab, *host).as_deref() == Some(member)).unwrap();
        if self.lab.runs(host) { self.lab.power_off(host) } else { kill_processes_of(&self.lab.dir(host)) }
    }

    fn source(&mut self) -> Source {
        let (uri, data) = (format!("postgresql://postgres@{}", address(OFFICE)), self.path("source.data"));
        let psql = || Command::new(pg_bin().join("psql"));
        if !data.exists() {
            let mut server = self.lab.on(OFFICE, "/bin/sh");
            server.args(["-c", Source::SCRIPT]).arg(data).arg(self.lab.postgres.clone().unwrap());
            self.lab.keep(server);
            until(|| output_of(psql().args([&uri, "-c", "SELECT"]))).unwrap();
        }
        Source { uri, psql: Box::new(psql) }
    }

    fn standby_cluster(&mut self, is_real: bool) -> String {
        if is_real && !self.lab.runs(HOSTS) {
            create_west(self.lab, 1);
            until(|| self.ctl("leave --site west --yes")).unwrap();
        }
        format!("https://{}:8008", address(HOSTS))
    }

    fn lose_west(&mut self) {
        self.lab.power_off(HOSTS);
    }

    fn follow_up(&mut self, operation: Operation) -> Result<(), String> {
        if self.kind != ClusterKind::Linked {
            return Ok(());
        }
        // What turns time back stops the link, which must say so.
        if matches!(operation, Operation::Restore | Operation::UpgradeBack) && self.ctl("link list").is_ok() {
            return Err("`link list` finds nothing wrong".to_owned());
        }
        if operation == Operation::Restore {
            self.ctl(&format!("link refresh {LINKED} --yes"))?;
            if !self.ctl("link list").is_err_and(|said| said.contains("has gone back in time")) {
                return Err("`link list` has forgotten the restore".to_owned());
            }
            let (source, file) = (address(OFFICE), format!("{}/restored.jsonl", self.home()));
            self.ctl(&format!("link repair {LINKED} --keep {source} --save {file} --yes"))?;
            self.ctl("link list")?;
        }
        if operation == Operation::UpgradeBack {
            self.ctl(&format!("link drop {LINKED} --force"))?;
            output_of(self.pgherdctl(Target::Own).args(["psql", "--", "-c", &format!("DROP DATABASE {LINKED}")]))?;
            self.ctl("edit-config --force -p max_logical_replication_workers=null")?;
            self.ctl("restart --force")?;
            self.create_link()?;
        }
        self.check_link()
    }
}

fn create_east(lab: &mut Lab, size: usize, options: &[&str]) {
    let address = address(0);
    let args = [&["init", CLUSTER, "--address", &address], options].concat();
    create_site(lab, EAST, size, true, &Vec::from_iter(args.into_iter().map(str::to_owned)));
}

fn create_west(lab: &mut Lab, size: usize) {
    let invitation = lab.invitation(0, &["--site", "west", "--here", "east"]);
    create_site(lab, WEST, size, true, &invitation);
}

/// `create` returns the first host of the cluster.
fn run(kind: ClusterKind, create: impl FnOnce(&mut Lab) -> usize) {
    lab::run(|lab| {
        lab.postgres = postgres_version(14);
        let first = create(lab);
        let mut hosts = Hosts { lab, kind, first, linked_rows: 0 };
        if kind == ClusterKind::Linked {
            hosts.at_source("postgres", &format!("CREATE DATABASE {LINKED}"));
            hosts.at_source(LINKED, "CREATE TABLE items (id int PRIMARY KEY)");
            hosts.create_link().unwrap();
        }
        let differences = walk(&mut hosts, kind);
        assert!(differences.is_empty(), "{}{}", differences.join("\n\n"), lab.logs());
    });
}

fn plain(lab: &mut Lab) -> usize {
    create_east(lab, HOSTS, &[]);
    0
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_in_a_plain_cluster() {
    run(ClusterKind::Plain, plain);
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_with_a_link() {
    run(ClusterKind::Linked, |lab| {
        // Earlier versions lose subscriptions in an upgrade, so a rehearsal names those as an obstacle.
        lab.use_later_postgres(postgres_version(17).unwrap());
        plain(lab)
    });
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_in_the_writing_site() {
    run(ClusterKind::WritingSite, |lab| {
        create_east(lab, HOSTS, &[]);
        create_west(lab, 1);
        0
    });
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_in_the_standby_site() {
    run(ClusterKind::StandbySite, |lab| {
        create_east(lab, 1, &[]);
        create_west(lab, HOSTS);
        HOSTS
    });
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_in_a_standby_cluster() {
    run(ClusterKind::StandbyCluster, |lab| {
        create_east(lab, 1, &[]);
        create_west(lab, HOSTS);
        lab.wait("removal of the site", |lab| lab.ctl(0, &["leave", "--site", "west", "--yes"]).status.success());
        HOSTS
    });
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_in_a_fleet() {
    run(ClusterKind::Fleet, |lab| {
        let mut platform = Platform::describe(lab, "fleet", "size: 3");
        platform.succeeds(&["create"]);
        platform.start_writing(&[0, 1, 2]).stop();
        0
    });
}

#[test]
#[ignore = "release: needs Citus"]
fn every_operation_with_citus() {
    run(ClusterKind::Citus, |lab| {
        lab.use_later_postgres(real_citus().expect("PGHERD_TEST_CITUS is set"));
        create_east(lab, 1, &["--citus", "app"]);
        [(1, "0"), (2, "0"), (3, "1"), (4, "2")]
            .into_iter()
            .for_each(|(host, group)| lab.join(host, 0, &["--group", group]));
        lab.wait("backups", |lab| lab.ctl(0, &["backup", "create", "--group", "all"]).status.success());
        0
    });
}

#[test]
#[ignore = "release: takes ten minutes"]
fn every_operation_beside_patroni() {
    run(ClusterKind::Mixed, |lab| {
        let (url, mut etcd) = (format!("http://{}:2379", address(OFFICE)), lab.on(OFFICE, "/usr/bin/env"));
        etcd.args(["etcd", "--listen-client-urls", &url, "--advertise-client-urls", &url, "--data-dir"]);
        etcd.arg(lab.dir(OFFICE));
        lab.keep(etcd);
        create_east(lab, HOSTS, &["--dcs", &url.replace("http", "etcd3")]);
        lab.succeeds(0, &["edit-config", "--yes", "-s", "ttl=20"]);
        // The last member is forgotten, and the one in the middle stays until it leaves.
        lab.stop(1);
        let mut member = settings(lab, 1).unwrap();
        let users = ["superuser", "replication", "rewind"].map(|user| format!("/postgresql/authentication/{user}"));
        for place in users.iter().map(String::as_str).chain(["/restapi/authentication"]) {
            let login = member.pointer_mut(place).unwrap().as_object_mut().unwrap();
            let file = lab.dir(1).join(login.remove("password_file").unwrap().as_str().unwrap());
            login.insert("password".to_owned(), json!(fs::read_to_string(file).unwrap().trim()));
        }
        let file = lab.dir(1).join("patroni.yml");
        fs::write(&file, member.to_string()).unwrap();
        let mut patroni = lab.on(1, venv("patroni").to_str().unwrap());
        patroni.arg(file);
        lab.keep(patroni);
        lab.wait("Patroni", |lab| lab.succeeds(0, &["list"]).contains("Patroni"));
        0
    });
}
