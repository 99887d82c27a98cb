//! A cluster in pods with its application, and the checks that follow every step of a story.

use std::fs;
use std::time::{Duration, Instant};

use super::application::Application;
use super::nodes::{file, sh, try_sh, until};
use crate::container::image::{IMAGE, REPOSITORY};

/// The values of most releases, apart from the image. [`put_secret`] makes their Secret.
pub(super) const DECLARED: &str = "
secret: passwords
config:
  postgresql:
    declared:
      roles: {app: {password_file: /etc/pgherd-secrets/app}}
      databases: {app: {owner: app}}
";

/// The options of the URI for clusters that have no notes with one.
const OPTIONS: &str =
    "connect_timeout=3&target_session_attrs=read-write&tcp_user_timeout=5000&keepalives_idle=2&keepalives_interval=1";

/// After a longer pause, a step prints the application's errors. It does not fail, because the machine may be busy.
const EXPECTED_PAUSE: Duration = Duration::from_secs(3);

/// `PGHERD_TEST_CHART` names the directory of another chart.
pub(super) fn chart() -> String {
    let named = std::env::var("PGHERD_TEST_CHART").map(|it| fs::canonicalize(it).unwrap().display().to_string());
    named.unwrap_or_else(|_| format!("{REPOSITORY}/deploy/kubernetes/chart"))
}

/// Creates or changes a Secret, and its namespace. Each password is `KEY-VERSION`, for example `app-1`.
pub(super) fn put_secret(name: &str, version: u32) {
    let keys = ["superuser", "replication", "rewind", "restapi", "app"];
    let keys = keys.map(|key| format!("--from-literal={key}={key}-{version}")).join(" ");
    for object in ["namespace databases", &format!("secret generic {name} {keys}")] {
        sh(&format!("kubectl create {object} --dry-run=client -o yaml | kubectl apply -f -"));
    }
}

/// The first URI in the notes of the release `shop`.
pub(super) fn uri_of_notes() -> String {
    let notes = sh("helm get notes shop");
    let uri = notes.lines().find(|line| line.starts_with("  postgresql://"));
    uri.unwrap_or_else(|| panic!("the notes have no URI: {notes}"))
        .trim()
        .replace("USER", "app")
        .replace("DATABASE", "app")
}

/// What a person passes to Helm for the release `shop`.
pub(super) struct Helm {
    pub(super) program: String,
    pub(super) chart: String,
    /// The texts of the values files. Later ones override earlier ones.
    pub(super) values: Vec<String>,
}

impl Helm {
    pub(super) fn new(values: &[&str]) -> Self {
        let values = [format!("image: {IMAGE}")].into_iter().chain(values.iter().map(|&text| text.to_owned()));
        Self { program: "helm".to_owned(), chart: chart(), values: values.collect() }
    }

    /// Writes the values files, and returns the command line for `install`, `upgrade` or `template`.
    pub(super) fn command(&self, verb: &str) -> String {
        let mut line = format!("{} {verb} shop '{}' --timeout 12m", self.program, self.chart);
        for (index, text) in self.values.iter().enumerate() {
            fs::write(file(&format!("values-{index}.yaml")), text).unwrap();
            line += &format!(" -f values-{index}.yaml");
        }
        line
    }

    /// Upgrades with further values, which later commands keep.
    pub(super) fn upgrade(&mut self, values: &str) {
        self.values.push(values.to_owned());
        sh(&self.command("upgrade"));
    }
}

pub(super) struct Release {
    name: &'static str,
    /// The number of members that the checks expect.
    pub(super) size: usize,
    pub(super) application: Application,
}

impl Release {
    /// Installs `shop` with [`DECLARED`] and these values.
    pub(super) fn install(values: &str) -> (Self, Helm) {
        let helm = Helm::new(&[DECLARED, values]);
        put_secret("passwords", 1);
        sh(&helm.command("install"));
        (Self::watch("shop", &uri_of_notes(), "app-1"), helm)
    }

    /// Starts the application on a new cluster of three members.
    pub(super) fn watch(name: &'static str, uri: &str, password: &str) -> Self {
        let release = Self { name, size: 3, application: Application::start(uri, password) };
        release.wait_until_whole();
        println!("{name} serves its application at {uri}");
        release
    }

    /// Like [`Self::watch`], without notes and declared roles.
    pub(super) fn watch_as_superuser(name: &'static str) -> Self {
        Self::watch(name, &format!("postgresql://postgres@{name}.databases:5432/postgres?{OPTIONS}"), "superuser-1")
    }

    /// Does something, after which the cluster must become whole, serve the application, and have all rows. The leader
    /// may change so many times.
    pub(super) fn step(&mut self, what: &str, most_changes: u32, action: impl FnOnce(&mut Self)) {
        println!("{what} ...");
        let (timeline, began) = (self.timeline(), Instant::now());
        fs::write(file("application.log"), "").unwrap();
        action(self);
        self.wait_until_whole();
        self.application.wait_for_writes();
        self.application.assert_nothing_lost();
        let changes = self.timeline().checked_sub(timeline).expect("the timeline does not go back");
        let pause = self.application.longest_pause(began);
        println!("{what}: {:.0?}, longest pause {pause:.1?}, changes of the leader: {changes}", began.elapsed());
        if pause > EXPECTED_PAUSE {
            println!("{}", sh("uniq application.log | tail"));
        }
        assert!(changes <= most_changes, "{what}: the leader has changed {changes} times, not {most_changes} at most");
    }

    fn timeline(&self) -> u32 {
        let segment = self.application.sql("SELECT pg_walfile_name(pg_current_wal_lsn())");
        u32::from_str_radix(&segment[..8], 16).unwrap()
    }

    fn pods(&self) -> Vec<String> {
        (0..self.size).map(|index| format!("{}-{index}", self.name)).collect()
    }

    /// The ready pods behind the Service whose name has this suffix.
    fn behind(&self, suffix: &str) -> Vec<String> {
        let selector = format!("kubernetes.io/service-name={}{suffix}", self.name);
        let names =
            "{{range .items}}{{range .endpoints}}{{if .conditions.ready}}{{.targetRef.name}} {{end}}{{end}}{{end}}";
        let names = sh(&format!("kubectl get endpointslices -l {selector} -o 'go-template={names}'"));
        names.split_whitespace().map(str::to_owned).collect()
    }

    /// Waits until each member is behind the Service of its role, the standbys stream, and the leader counts on them.
    /// Returns the leader.
    pub(super) fn wait_until_whole(&self) -> String {
        until("a leader and its synchronous standbys behind their Services", || {
            let (leaders, replicas) = (self.behind(""), self.behind("-replicas"));
            let mut all = [&leaders[..], &replicas].concat();
            all.sort();
            if leaders.len() != 1 || all != self.pods() {
                return Err(format!("leaders: {leaders:?}, replicas: {replicas:?}"));
            }
            let query = "SELECT state, sync_state FROM pg_stat_replication";
            let standbys = try_sh(&format!("pod={}; sql '{query}'", leaders[0]))?;
            let all_stream = standbys.matches("streaming").count() == replicas.len();
            // A standby on the leader's node need not be a synchronous one.
            let is_whole = all_stream && (self.size < 3 || standbys.contains("quorum"));
            if is_whole { Ok(leaders[0].clone()) } else { Err(format!("{query}: {standbys}")) }
        })
    }

    /// Runs commands with the leader as `$pod`.
    pub(super) fn on_leader(&self, commands: &str) -> String {
        sh(&format!("pod={}; {commands}", self.wait_until_whole()))
    }

    /// Runs commands with each member as `$pod`, without waiting for anything.
    pub(super) fn on_each(&self, commands: &str) -> Vec<String> {
        self.pods().iter().map(|pod| sh(&format!("pod={pod}; {commands}"))).collect()
    }

    #[track_caller]
    pub(super) fn assert_each(&self, commands: &str, expected: &str) {
        assert_eq!(self.on_each(commands), vec![expected; self.size], "{commands}");
    }

    /// Makes the last pod the leader. It is the first to go in an update, and when the cluster shrinks.
    pub(super) fn lead_from_last_pod(&self) {
        let last = self.pods().pop().unwrap();
        until(&format!("{last} leads"), || {
            if self.wait_until_whole() == last {
                return Ok(());
            }
            Err(try_sh(&format!("pod={last}; inside pgherdctl switchover --candidate $pod --force"))?)
        });
        self.application.wait_for_writes();
    }

    pub(super) fn delete_leader(&mut self) {
        self.step("the leader's pod is deleted", 1, |release| drop(release.on_leader("kubectl delete pod $pod")));
    }

    /// Waits until the pods from this number on have ended.
    pub(super) fn wait_for_end_of_pods(&self, first: usize) {
        let pods = format!("$(seq -f {}-%g {first} 9)", self.name);
        until("the removed pods end", || {
            let left = sh(&format!("kubectl get pods --ignore-not-found {pods}"));
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
    }
}
