//! Hosts on which the programs run as on a new machine: each has its network, its name and a directory.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{Pid, User};
use pgherd::config::etcd_servers::ServerList;
use serde_json::Value;

use crate::support::harness::{pg_bin, program_path};
use crate::support::network::{self, address, namespace};
use crate::support::prerequisites::cache;
use crate::support::processes::{kill_processes_of, processes_of};
use crate::support::wait::Wait;

/// The name of the cluster.
pub const CLUSTER: &str = "demo";

/// The number of hosts. They are 0 to 6, with the names host1 to host7.
const COUNT: usize = 7;

/// The unprivileged user who runs the programs.
const USER: &str = "postgres";

/// The last line that `init` and `join` print while they run a member.
const RUNS: &str = "Ctrl-C stops this member";

/// No step may take longer, also on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);

/// Runs the body of the calling test in namespaces of its own.
pub fn run(test: impl FnOnce(&mut Lab)) {
    network::run_test(|| test(&mut Lab::new()));
}

/// A step with its duration.
struct Step {
    name: String,
    took: Duration,
    limit: Duration,
}

pub struct Lab {
    /// The environment of the programs that are started from now on.
    pub variables: Vec<(&'static str, String)>,
    dir: tempfile::TempDir,
    /// The directory with `pgherd` and `pgherdctl`.
    pub programs: PathBuf,
    /// PostgreSQL's programs. `None`: those of Debian's package.
    pub postgres: Option<PathBuf>,
    /// Other programs that run on the hosts.
    others: Vec<Child>,
    /// The commands that run members, by host.
    commands: BTreeMap<usize, Child>,
    steps: Vec<Step>,
    began: Instant,
}

impl Drop for Lab {
    fn drop(&mut self) {
        for command in self.commands.values_mut().chain(&mut self.others) {
            let _ = command.kill();
            let _ = command.wait();
        }
        kill_processes_of(self.dir.path());
        // A directory with mounted files cannot be removed.
        for program in fs::read_dir(&self.programs).into_iter().flatten().flatten() {
            let _ = Command::new("umount").arg("--lazy").arg(program.path()).status();
        }
    }
}

pub fn name(host: usize) -> String {
    format!("host{}", host + 1)
}

pub fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The arguments of `pgherd` that do the same as the printed line of an invitation.
pub fn join_arguments(line: &str) -> Vec<String> {
    let (token, args) = line.strip_prefix("PGHERD_TOKEN=").and_then(|rest| rest.split_once(" pgherd ")).unwrap();
    args.split_whitespace().chain(["--token", token]).map(str::to_owned).collect()
}

impl Lab {
    fn new() -> Self {
        network::build(COUNT);
        let dir = tempfile::tempdir().unwrap();
        let user = User::from_name(USER).unwrap().expect("there is a user postgres");
        let programs = dir.path().join("bin");
        fs::create_dir(&programs).unwrap();
        for program in ["pgherd", "pgherdctl"].map(program_path) {
            // The unprivileged user may have no right to read the checkout.
            let here = programs.join(Path::new(&program).file_name().unwrap());
            File::create(&here).unwrap();
            network::shell(&format!("mount --bind {program} {}", here.display()));
        }
        nix::unistd::chown(dir.path(), Some(user.uid), Some(user.gid)).unwrap();
        Self {
            variables: Vec::new(),
            dir,
            programs,
            postgres: Some(pg_bin()),
            others: Vec::new(),
            commands: BTreeMap::new(),
            steps: Vec::new(),
            began: Instant::now(),
        }
    }

    /// Uses this PostgreSQL from now on, and a pgBackRest that knows the versions after 15.
    pub fn use_later_postgres(&mut self, programs: PathBuf) {
        let engine = cache().join("pgbackrest").canonicalize().expect("pgBackRest is installed: run .ci/setup test");
        let path = [programs.as_path(), engine.parent().unwrap()].map(|it| it.display().to_string()).join(":");
        self.variables.push(("PATH", format!("{path}:{}", std::env::var("PATH").unwrap())));
        self.postgres = Some(programs);
    }

    pub fn dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(name(host))
    }

    /// A program on a host, as the unprivileged user. Others than pgherd's need their path.
    pub fn on(&self, host: usize, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        let set_name = "hostname \"$0\" && exec \"$@\"";
        command.arg(format!("--net={}", namespace(host))).args(["unshare", "--uts", "sh", "-c", set_name, &name(host)]);
        command.args(["setpriv", "--reuid", USER, "--regid", USER, "--init-groups", "--pdeathsig", "KILL"]);
        command.arg(self.programs.join(program)).env("HOME", self.dir.path()).env("TMPDIR", self.dir.path());
        if let Some(first) = &self.postgres {
            command.env("PATH", format!("{}:{}", first.display(), std::env::var("PATH").unwrap()));
        }
        // PostgreSQL's programs complain if the user may not enter the working directory, as below /root.
        command.envs(self.variables.clone()).current_dir("/").stdin(Stdio::null());
        command
    }

    /// `pgherd init` or `pgherd join` on a host, with its output.
    pub fn set_up(&self, host: usize, args: &[&str]) -> Output {
        self.on(host, "pgherd").args(args).arg("--dir").arg(self.dir(host)).output().unwrap()
    }

    /// Starts `pgherd init` or `pgherd join` on a host, and waits until the member runs.
    pub fn start(&mut self, host: usize, args: &[&str]) {
        self.begin(host, args);
        self.wait_for(host, RUNS);
    }

    /// Starts `pgherd init` or `pgherd join` on a host.
    pub fn begin(&mut self, host: usize, args: &[&str]) {
        let output = File::create(self.dir.path().join(format!("{}.output", name(host)))).unwrap();
        let mut command = self.on(host, "pgherd");
        command.args(args).arg("--dir").arg(self.dir(host)).stdout(output.try_clone().unwrap()).stderr(output);
        assert!(self.commands.insert(host, command.spawn().unwrap()).is_none(), "a member runs on {}", name(host));
    }

    /// Starts `pgherd` on a host, beside its member. Returns its output when that contains the text.
    pub fn beside(&mut self, host: usize, args: &[&str], text: &str) -> String {
        let path = self.dir.path().join(format!("other{}.output", self.others.len()));
        let output = File::create(&path).unwrap();
        let mut other =
            self.on(host, "pgherd").args(args).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        let read = || fs::read_to_string(&path).unwrap();
        self.wait(text, |_| {
            assert!(other.try_wait().unwrap().is_none(), "{args:?}: {}", read());
            read().contains(text)
        });
        self.others.push(other);
        read()
    }

    /// Starts a program that ends with the test. Its output is in the directory of the hosts.
    pub fn keep(&mut self, mut command: Command) {
        let output = File::create(self.dir.path().join(format!("other{}.output", self.others.len()))).unwrap();
        self.others.push(command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap());
    }

    pub fn output(&self, host: usize) -> String {
        fs::read_to_string(self.dir.path().join(format!("{}.output", name(host)))).unwrap_or_default()
    }

    /// Waits until the command of this host has printed a text.
    pub fn wait_for(&mut self, host: usize, text: &str) {
        self.catch(&format!("{text:?} on {}", name(host)), |lab| {
            let ended = lab.commands.get_mut(&host).and_then(|command| command.try_wait().unwrap());
            let output = lab.output(host);
            let is_there = output.contains(text);
            assert!(ended.is_none() || is_there, "{}: {ended:?}\n{output}{}", name(host), lab.logs());
            is_there
        });
    }

    pub fn wait(&mut self, what: &str, is_done: impl FnMut(&mut Self) -> bool) {
        self.wait_by(Wait::at_most(LIMIT), what, is_done);
    }

    /// Waits for the moment at which a fault is to strike. The check must be cheap.
    pub fn catch(&mut self, what: &str, is_done: impl FnMut(&mut Self) -> bool) {
        self.wait_by(Wait::at_most(LIMIT).every(Duration::from_millis(5)), what, is_done);
    }

    fn wait_by(&mut self, mut wait: Wait, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        while !is_done(self) {
            assert!(wait.pause_thread(), "no {what}{}", self.logs());
        }
    }

    /// For lost rows and two primaries: fails with the logs of all hosts.
    pub fn assert_safe(&self, is_safe: bool, what: &str) {
        assert!(is_safe, "safety: FAILED: {what}{}", self.logs());
    }

    /// The end of each log, for failures.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for host in 0..COUNT {
            let _ = write!(text, "\n\n{} has printed:\n{}", name(host), self.output(host));
            for log in ["pgherd.log", "etcd.log"] {
                let lines = fs::read_to_string(self.dir(host).join(log)).unwrap_or_default();
                let lines: Vec<&str> = lines.lines().collect();
                let _ = write!(text, "\n\n{} {log}:", name(host));
                for line in &lines[lines.len().saturating_sub(40)..] {
                    let _ = write!(text, "\n{}", line.get(..300).unwrap_or(line));
                }
            }
        }
        text
    }

    /// `pgherdctl` on a host with a member.
    pub fn ctl(&self, host: usize, args: &[&str]) -> Output {
        self.ctl_command(host, args).output().unwrap()
    }

    pub fn ctl_command(&self, host: usize, args: &[&str]) -> Command {
        let (file, mut command) = (self.dir(host).join(format!("{CLUSTER}.yml")), self.on(host, "pgherdctl"));
        command.arg("-c").arg(file).args(args);
        command
    }

    /// Runs `pgherdctl`, and kills it after some time. Returns whether it has succeeded before.
    pub fn succeeds_within(&mut self, host: usize, args: &[&str], limit: Duration) -> bool {
        let (mut command, began) =
            (self.ctl_command(host, args).stdout(Stdio::null()).spawn().unwrap(), Instant::now());
        self.catch("end of a command", |_| began.elapsed() > limit || command.try_wait().unwrap().is_some());
        let _ = command.kill();
        command.wait().unwrap().success()
    }

    pub fn password(&self, host: usize) -> String {
        fs::read_to_string(self.dir(host).join("secrets").join(CLUSTER).join("superuser")).unwrap()
    }

    /// The standard output of a command that succeeds.
    pub fn succeeds(&self, host: usize, args: &[&str]) -> String {
        let output = self.ctl(host, args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output), self.logs());
        String::from_utf8(output.stdout).unwrap()
    }

    /// The arguments with which a new host joins.
    pub fn invitation(&self, host: usize, options: &[&str]) -> Vec<String> {
        join_arguments(&self.succeeds(host, &[&["invite", CLUSTER], options].concat()))
    }

    /// Lets a host join with an invitation from another one.
    pub fn join(&mut self, host: usize, from: usize, options: &[&str]) {
        let invitation = self.invitation(from, &[]);
        let args: Vec<&str> = invitation.iter().map(String::as_str).chain(options.iter().copied()).collect();
        self.start(host, &args);
    }

    /// The host of the leader, as another host sees it.
    pub fn leader(&self, seen_by: usize) -> Option<usize> {
        // While etcd elects a leader, there is no answer.
        let answer = self.ctl(seen_by, &["list", CLUSTER, "--format", "json"]);
        let document: Value = serde_json::from_slice(&answer.stdout).unwrap();
        let members = document["clusters"][0]["members"].as_array()?;
        let leader = members.iter().find(|member| member["role"] == "leader")?;
        (0..COUNT).find(|host| leader["host"] == address(*host))
    }

    /// The beginning of a shell command that asks the etcd server of this host.
    pub fn etcdctl(&self, host: usize) -> String {
        let (server, tls) = (address(host), self.dir(host).join("tls").display().to_string());
        format!(
            "etcdctl --endpoints https://{server}:2379 --cacert {tls}/ca.pem --cert {tls}/node.pem --key {tls}/node.key"
        )
    }

    /// The number of etcd servers that a host knows.
    pub fn etcd_servers(&self, host: usize) -> usize {
        ServerList::read(&fs::read_to_string(self.dir(host).join("servers")).unwrap_or_default()).servers.len()
    }

    /// Waits until `list --check` finds nothing wrong.
    pub fn wait_healthy(&mut self, seen_by: usize) {
        self.wait("healthy cluster", |lab| lab.ctl(seen_by, &["list", CLUSTER, "--check"]).status.success());
    }

    /// Waits until the command that runs the member of this host has ended.
    pub fn wait_end(&mut self, host: usize) {
        self.wait(&format!("end on {}", name(host)), |lab| {
            lab.commands.get_mut(&host).is_none_or(|command| command.try_wait().unwrap().is_some())
        });
        self.commands.remove(&host);
    }

    /// Sends SIGTERM to the command of a host and waits until it has ended.
    pub fn stop(&mut self, host: usize) {
        self.terminate(host);
        self.wait_end(host);
    }

    /// Only sends the signal.
    pub fn terminate(&self, host: usize) {
        nix::sys::signal::kill(Pid::from_raw(self.commands[&host].id().cast_signed()), Signal::SIGTERM).unwrap();
    }

    /// Whether the member of this host was started, and neither stopped nor switched off since.
    pub fn runs(&self, host: usize) -> bool {
        self.commands.contains_key(&host)
    }

    /// Kills everything on a host, as the loss of its power does.
    pub fn power_off(&mut self, host: usize) {
        let dir = self.dir(host);
        // A process that is just being started does not have its command line yet, so a single look can miss it.
        self.catch(&format!("end of everything on {}", name(host)), |lab| {
            kill_processes_of(&dir);
            let has_ended = lab.commands.get_mut(&host).unwrap().try_wait().unwrap().is_some();
            has_ended && processes_of(&dir).is_empty()
        });
        self.commands.remove(&host);
    }

    /// Runs `pgherd init` or `pgherd join` again and again. The host loses its power when the command has written the
    /// first file, the second one, and so on, until the member runs.
    pub fn start_with_interruptions(&mut self, host: usize, args: &[&str]) {
        for count in 1.. {
            self.begin(host, args);
            self.catch(&format!("file {count} on {}", name(host)), |lab| {
                let ended = lab.commands.get_mut(&host).unwrap().try_wait().unwrap();
                let what =
                    || format!("{} with {count} files: {ended:?}\n{}{}", name(host), lab.output(host), lab.logs());
                assert!(ended.is_none(), "{}", what());
                lab.files(host) >= count || lab.output(host).contains(RUNS)
            });
            if self.output(host).contains(RUNS) {
                return println!("{} files on {}", count - 1, name(host));
            }
            self.power_off(host);
        }
    }

    /// The number of files in the directory of a host, without those of PostgreSQL and etcd.
    fn files(&self, host: usize) -> usize {
        // A file gets its name when it is complete. Until then, that begins with a dot.
        let is_named = |file: &fs::DirEntry| !file.file_name().to_string_lossy().starts_with('.');
        let count = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().filter(is_named).count();
        let dir = self.dir(host);
        ["", "tls", "secrets/demo"].map(|part| count(dir.join(part))).into_iter().sum()
    }

    /// Does a step and records how long it takes.
    pub fn step(&mut self, name: &str, limit_seconds: u64, step: impl FnOnce(&mut Self)) {
        let began = Instant::now();
        step(self);
        self.record(name, limit_seconds, began.elapsed());
    }

    pub fn record(&mut self, name: &str, limit_seconds: u64, took: Duration) {
        self.record_ms(name, limit_seconds * 1000, took);
    }

    pub fn record_ms(&mut self, name: &str, limit_ms: u64, took: Duration) {
        let (limit, after) = (Duration::from_millis(limit_ms), self.began.elapsed().as_secs_f64());
        println!("{:6.2} s of {:4.1}  {name} (after {after:.1} s)", took.as_secs_f64(), limit.as_secs_f64());
        self.steps.push(Step { name: name.to_owned(), took, limit });
    }

    /// The steps that took longer than their limits.
    pub fn late_steps(&self) -> Vec<&str> {
        self.steps.iter().filter(|step| step.took > step.limit).map(|step| step.name.as_str()).collect()
    }

    /// Names the steps that took longer than their limits. Those hold only on a machine that does nothing else, so only
    /// the targets that run one test at a time fail for them.
    pub fn check_limits(&self) {
        let late = self.late_steps();
        println!("later than their limits: {late:?}");
        assert!(late.is_empty() || std::env::var_os("PGHERD_TEST_ALONE").is_none(), "too late: {}", late.join("; "));
    }
}
