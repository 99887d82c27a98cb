//! Two running sites, and what tests do to them and ask of them.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::hosts::conditions::OnHosts;
use crate::hosts::lab::{self, CLUSTER, Lab, name, text};
use crate::support::harness::pg_bin;
use crate::support::long_line::LongLine;
use crate::support::wait::Wait;
use crate::support::writer::clients::psql;
use crate::support::writer::{self, Writer};
use crate::support::{network, pages};

pub const EAST: usize = 0;
pub const WEST: usize = 1;
pub const NAMES: [&str; 2] = ["east", "west"];

/// The most hosts of a site.
pub const HOSTS: usize = 3;

/// Time between two runs of a command whose answer is awaited. The hosts need the processors.
const PAUSE: Duration = Duration::from_millis(300);

pub struct Sites<'a> {
    pub lab: &'a mut Lab,
    pub line: LongLine,
    pub writer: Writer,
    size: usize,
    down: BTreeSet<usize>,
    /// The rows that were acknowledged since must all be there.
    checked_at: Instant,
}

/// Creates two sites with `size` hosts each, with one command on each host.
pub fn with_sites(size: usize, has_backups: bool, test: impl FnOnce(&mut Sites<'_>)) {
    with_sites_of(pg_bin(), size, has_backups, test);
}

/// Creates two sites whose servers run the PostgreSQL programs in the directory `postgres`.
pub fn with_sites_of(postgres: PathBuf, size: usize, has_backups: bool, test: impl FnOnce(&mut Sites<'_>)) {
    lab::run(|lab| {
        lab.postgres = Some(postgres);
        let line = line_to_the_west();
        let create = |lab: &mut Lab, site: usize, args: &[String]| create_site(lab, site, size, has_backups, args);
        create(lab, EAST, &["init", CLUSTER, "--address", &network::address(0)].map(str::to_owned));
        let (checked_at, writer) = (Instant::now(), Writer::on_hosts(HOSTS + size, lab.password(0).trim()));
        let page = pages::section("two_sites", "Create the second site");
        let options = page.blocks()[0].strip_prefix("pgherdctl invite demo").unwrap();
        let invitation = lab.invitation(0, &Vec::from_iter(options.split_whitespace()));
        lab.step("create the second site", 120, |lab| create(lab, WEST, &invitation));
        let mut sites = Sites { lab, line, writer, size, down: BTreeSet::new(), checked_at };
        sites.settle();
        test(&mut sites);
        println!("Aims that were missed: {:?}", sites.lab.late_steps());
    });
}

pub fn line_to_the_west() -> LongLine {
    LongLine::to(HOSTS..2 * HOSTS + 1, Duration::from_millis(30))
}

/// The directory for the backups of a site.
pub fn repository(lab: &Lab, site: usize) -> String {
    lab.dir(0).with_file_name(NAMES[site]).display().to_string()
}

/// Starts the first host of a site with these arguments of `pgherd`, and lets the others join.
pub fn create_site(lab: &mut Lab, site: usize, size: usize, has_backups: bool, args: &[String]) {
    let (first, repository) = (site * HOSTS, repository(lab, site));
    network::shell(&format!("install -d -o postgres {repository}"));
    let backup = ["--backup", &repository].into_iter().filter(|_| has_backups);
    lab.start(first, &Vec::from_iter(args.iter().map(String::as_str).chain(backup)));
    (first + 1..first + size).for_each(|host| lab.join(host, first, &[]));
}

impl Sites<'_> {
    pub fn hosts(&self, site: usize) -> Range<usize> {
        site * HOSTS..site * HOSTS + self.size
    }

    pub fn views(&self, site: usize) -> OnHosts<'_> {
        OnHosts(self.lab, self.hosts(site))
    }

    /// A host of the site that runs.
    pub fn host(&self, site: usize) -> usize {
        self.hosts(site).find(|host| !self.down.contains(host)).unwrap()
    }

    pub fn succeeds(&self, site: usize, args: &[&str]) -> String {
        self.lab.succeeds(self.host(site), args)
    }

    pub fn document(&self, site: usize, command: &str) -> Value {
        serde_json::from_slice(&self.lab.ctl(self.host(site), &[command, CLUSTER, "-f", "json"]).stdout).unwrap()
    }

    pub fn leader(&self, site: usize) -> usize {
        let list = self.document(site, "list");
        self.hosts(site).find(|host| list["clusters"][0]["leader"] == name(*host)).unwrap()
    }

    pub fn writing_site(&self) -> usize {
        self.writer.rows().last().unwrap().host / HOSTS
    }

    pub fn data_dir(&self, host: usize) -> PathBuf {
        let file = fs::read_to_string(self.lab.dir(host).join("demo.yml")).unwrap();
        pgherd::config::yaml::read(&file).unwrap()["postgresql"]["data_dir"].as_str().unwrap().into()
    }

    pub fn log(&self, host: usize) -> String {
        fs::read_to_string(self.lab.dir(host).join("pgherd.log")).unwrap()
    }

    pub fn query(&self, host: usize, statement: &str) -> String {
        text(&psql(host, self.lab.password(host).trim()).args(["-c", statement]).output().unwrap())
    }

    pub fn until(&self, what: &str, pause: Duration, mut is_so: impl FnMut() -> bool) {
        let mut wait = Wait::at_most(Duration::from_secs(150)).every(pause);
        while !is_so() {
            let list = |site| text(&self.lab.ctl(site * HOSTS, &["list"]));
            assert!(wait.pause_thread(), "no {what}\n{}{}{}", list(EAST), list(WEST), self.lab.logs());
        }
    }

    pub fn wait_for_text(&self, site: usize, args: &[&str], wanted: &str) {
        self.until(wanted, PAUSE, || text(&self.lab.ctl(self.host(site), args)).contains(wanted));
    }

    /// Waits until a host of the site has acknowledged a new row, and returns its ID.
    pub fn wait_for_write(&self, site: usize) -> u64 {
        let since = Instant::now();
        let find =
            || self.writer.rows_since(since).into_iter().find(|row| row.host / HOSTS == site && row.sent > since);
        self.until("write", PAUSE / 10, || find().is_some());
        find().unwrap().id
    }

    /// Waits until all running members have a row that the site writes from now on.
    pub fn wait_for_replication(&self, site: usize) {
        let statement = format!("SELECT count(*) FROM written WHERE id = {}", self.wait_for_write(site));
        for host in self.hosts(EAST).chain(self.hosts(WEST)).filter(|host| !self.down.contains(host)) {
            self.until(&format!("new row on {}", name(host)), PAUSE, || self.query(host, &statement).trim() == "1");
        }
    }

    /// Waits until both sites are healthy, and one follows the other.
    pub fn settle(&self) {
        for site in [EAST, WEST] {
            let passes = |args: &[&str]| self.lab.ctl(self.host(site), args).status.success();
            self.until("healthy site", PAUSE, || {
                passes(&["list", "--check"]) && passes(&["check", "--only", "other_site"])
            });
        }
        let writer = &self.document(EAST, "list")["clusters"][0]["two_sites"]["writer"];
        self.wait_for_replication(NAMES.iter().position(|name| writer == name).unwrap());
    }

    /// No other host learns that their connections have ended.
    pub fn power_off(&mut self, hosts: impl IntoIterator<Item = usize> + Clone) {
        network::shell(&String::from_iter(hosts.clone().into_iter().map(|host| format!("ip link set v{host} down\n"))));
        for host in hosts {
            self.lab.power_off(host);
            self.down.insert(host);
        }
    }

    pub fn power_on(&mut self, hosts: impl IntoIterator<Item = usize>) {
        for host in hosts {
            network::plug(host, true);
            self.lab.begin(host, &["join", &network::address(host)]);
            self.down.remove(&host);
        }
    }

    /// The link is cut, the east writes some more rows, and loses its power.
    pub fn lose_east_with_rows(&mut self) {
        self.line.cut(true);
        (0..10).for_each(|_| _ = self.wait_for_write(EAST));
        self.power_off(self.hosts(EAST));
    }

    pub fn follow(&self, site: usize, runbook: &str, heading: &str, wanted: &str) {
        self.type_in(site, &format!("runbooks/{runbook}"), heading, wanted);
    }

    /// Runs the commands of a page's section in a terminal, and agrees to their question.
    pub fn type_in(&self, site: usize, page: &str, heading: &str, wanted: &str) {
        let (host, commands) = (self.host(site), pages::section(page, heading).blocks().concat());
        let (program, file) = (self.lab.programs.join("pgherdctl"), self.lab.dir(host).join("demo.yml"));
        let script =
            format!("set -e; pgherdctl() {{ {} -c {} \"$@\"; }}\n{commands}", program.display(), file.display());
        let mut terminal = self.lab.on(host, "/usr/bin/script");
        terminal.args(["-qec", &script, "/dev/null"]).envs([
            ("SHELL", "/bin/bash"),
            ("PAGER", "cat"),
            ("NO_COLOR", "1"),
        ]);
        let mut terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = terminal.stdin.take().unwrap();
        writeln!(input, "{}", if commands.contains("failover") { NAMES[site] } else { "y" }).unwrap();
        let output = terminal.wait_with_output().unwrap();
        let printed = Vec::from_iter(text(&output).split_whitespace()).join(" ");
        assert!(output.status.success() && printed.contains(wanted), "{commands}{}{}", text(&output), self.lab.logs());
    }

    pub fn assert_no_writes(&self, site: usize, since: Instant) {
        let is_closed = self.writer.rows_since(since).iter().all(|row| row.host / HOSTS != site);
        self.lab.assert_safe(is_closed, &format!("site {} has accepted writes", NAMES[site]));
    }

    /// The acknowledged rows since the last check that a member lacks. All members must lack the same.
    fn missing_rows(&mut self) -> BTreeSet<u64> {
        let since = std::mem::replace(&mut self.checked_at, Instant::now());
        let written = BTreeSet::from_iter(self.writer.rows_since(since).iter().map(|row| row.id));
        self.settle();
        let missing = |host| writer::missing(written.clone(), &self.query(host, "TABLE written"));
        let mut all = BTreeSet::from_iter(self.hosts(EAST).chain(self.hosts(WEST)).map(missing));
        self.lab.assert_safe(all.len() == 1, "the members have different rows");
        all.pop_first().unwrap()
    }

    /// No row was lost, so there were no two writers either: the rows of one would be.
    pub fn assert_all_rows(&mut self) {
        let missing = self.missing_rows();
        self.lab.assert_safe(missing.is_empty(), &format!("acknowledged rows are lost: {missing:?}"));
    }

    /// The rows that a takeover has lost are counted, and a server on the named copy has them.
    pub fn assert_kept(&mut self) {
        let missing = self.missing_rows();
        let last = || self.document(WEST, "history")["site_changes"].as_array().unwrap().last().unwrap().clone();
        self.until("count of the commits", PAUSE, || last()["left_commits"].as_u64() >= Some(missing.len() as u64));
        let (change, socket) = (last(), self.lab.dir(0).display().to_string());
        let (copy, bin) = (change["kept_in"].as_str().unwrap(), pg_bin().display().to_string());
        let script = format!(
            "cp -a {copy} {socket}/kept; cd {socket}/kept; rm -f standby.signal; echo 'local all all trust' >pg_hba.conf
             {bin}/pg_ctl start -sD . -l log.txt -o \"-p 5499 -h '' -k {socket} -c hba_file=$PWD/pg_hba.conf -c archive_mode=off\"
             psql -XAth {socket} -p 5499 -c 'TABLE written'; {bin}/pg_ctl stop -sD . -m immediate; rm -r $PWD"
        );
        let output = self.lab.on(0, "/bin/bash").args(["-ec", &script]).output().unwrap();
        assert!(output.status.success() && !missing.is_empty(), "{}", text(&output));
        self.lab.assert_safe(writer::missing(missing.clone(), &text(&output)).is_empty(), "the kept copy lacks rows");
        println!("{} rows were lost, and {} commits are kept", missing.len(), change["left_commits"]);
    }
}
