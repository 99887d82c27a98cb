//! `pgherd demo --script`, also the default without a terminal: runs and checks a fixed list of steps, and prints one
//! line per step.

use std::fmt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::DemoCluster;
use super::observer::topology;
use super::plan::files::{SCOPE, TTL_SECONDS};
use super::programs::Programs;
use super::progress;
use super::scan;
use super::writer::{self, Writer};
use pgherd_io::child::send;
use pgherd_io::failure::{Failure, chain};
use pgherd_io::terminal::print_line;

/// Number of rows that each run inserts.
const ROWS: u64 = 1000;

/// Text of the row that only the killed leader has.
const LOST_NOTE: &str = "waited for no standby";

/// Interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const ALL_MEMBERS: [usize; 3] = [0, 1, 2];

/// The steps, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptStep {
    Start,
    Write,
    Backup,
    Switchover,
    KillPostmaster,
    KillMember,
    Rejoin,
    Restore,
    Count,
}

const STEPS: [ScriptStep; 9] = [
    ScriptStep::Start,
    ScriptStep::Write,
    ScriptStep::Backup,
    ScriptStep::Switchover,
    ScriptStep::KillPostmaster,
    ScriptStep::KillMember,
    ScriptStep::Rejoin,
    ScriptStep::Restore,
    ScriptStep::Count,
];

impl ScriptStep {
    /// Title in the output.
    fn title(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Write => "write rows",
            Self::Switchover => "switchover",
            Self::KillPostmaster => "kill -9 postmaster",
            Self::KillMember => "kill -9 agent and postmaster",
            Self::Rejoin => "rejoin",
            Self::Backup => "backup",
            Self::Restore => "drop the table, restore",
            Self::Count => "count rows",
        }
    }

    /// Time limit of the step. Starting the cluster has a shorter limit of its own, with a more detailed error.
    fn limit(self) -> Duration {
        Duration::from_secs(match self {
            Self::Start => 180,
            Self::Write | Self::Count => 30,
            Self::Switchover | Self::KillPostmaster | Self::Rejoin => 60,
            // pgBackRest gets the processor only after other programs, and a scheduled backup may come first.
            Self::Backup | Self::Restore => 300,
            Self::KillMember => TTL_SECONDS + 60,
        })
    }
}

/// The reason why a step failed.
enum StepFailure {
    /// One sentence. The ends of the logs are printed with it.
    Message(String),
    /// A complete error, printed without logs.
    Error(Failure),
}

impl From<String> for StepFailure {
    fn from(message: String) -> Self {
        Self::Message(message)
    }
}

impl From<Failure> for StepFailure {
    fn from(error: Failure) -> Self {
        Self::Error(error)
    }
}

struct ScriptRun<'a> {
    cluster: &'a mut DemoCluster,
    is_resumed: bool,
    /// Index of the leader after the last step.
    leader: usize,
    /// Index of the member that was killed.
    killed: usize,
    /// Expected number of rows in the table `tour`.
    rows: u64,
    /// The condition that the step waits for, reported if it times out.
    awaited: String,
}

/// Runs all steps. The error of a failed step contains the ends of the logs.
pub(super) async fn run(cluster: &mut DemoCluster, programs: &Programs, is_resumed: bool) -> Result<(), Failure> {
    if !cluster.ctl.exists() {
        return Err(Failure::new(format!(
            "{} is missing; build both programs: cargo build --bins",
            cluster.ctl.display()
        )));
    }
    let dir = cluster.workspace.dir().display().to_string();
    print_line(&format!("pgherd demo: three members of PostgreSQL {} in {dir}\n", programs.version));
    let began = Instant::now();
    let mut run = ScriptRun { cluster, is_resumed, leader: 0, killed: 0, rows: 0, awaited: String::new() };
    for step in STEPS {
        run.step(step).await?;
    }
    if let Ok(view) = run.cluster.observer.view().await {
        print_line(&format!("\n{}\n", topology(&view, None, false)));
    }
    print_line(&format!("all {} steps passed in {}", STEPS.len(), Seconds(began.elapsed())));
    Ok(())
}

impl ScriptRun<'_> {
    async fn step(&mut self, step: ScriptStep) -> Result<(), Failure> {
        let began = Instant::now();
        self.awaited.clear();
        let outcome = match timeout(step.limit(), self.execute(step)).await {
            Ok(outcome) => outcome,
            Err(_) => {
                Err(StepFailure::Message(format!("not done after {} s: {}", step.limit().as_secs(), self.awaited)))
            }
        };
        let line = |mark: &str, text: &str| {
            print_line(&format!("{mark:<4} {:>7}  {}: {text}", Seconds(began.elapsed()).to_string(), step.title()));
        };
        let (why, logs) = match outcome {
            Ok(text) => {
                line("ok", &text);
                return Ok(());
            }
            Err(StepFailure::Message(message)) => (message, self.cluster.tails(15)),
            Err(StepFailure::Error(error)) => (chain(&error), String::new()),
        };
        line("FAIL", why.lines().next().unwrap_or_default());
        let dir = self.cluster.workspace.logs();
        let title = step.title();
        let text = format!("the step \"{title}\" failed: {why}\n{logs}\n  all logs are in {}", dir.display());
        Err(Failure::new(text))
    }

    async fn execute(&mut self, step: ScriptStep) -> Result<String, StepFailure> {
        match step {
            ScriptStep::Start => self.start().await,
            ScriptStep::Write => self.write().await,
            ScriptStep::Switchover => self.switchover().await,
            ScriptStep::KillPostmaster => self.kill_postmaster().await,
            ScriptStep::KillMember => self.kill_member().await,
            ScriptStep::Rejoin => self.rejoin().await,
            ScriptStep::Backup => self.backup().await,
            ScriptStep::Restore => self.restore().await,
            ScriptStep::Count => self.count().await,
        }
    }

    async fn start(&mut self) -> Result<String, StepFailure> {
        self.leader = progress::bring_up(self.cluster).await?;
        let (leader, others) = (self.name(self.leader), self.others());
        let word = if self.is_resumed { "resumed" } else { "bootstrapped" };
        Ok(format!("{word}; {leader} leads, {others} stream from it"))
    }

    async fn write(&mut self) -> Result<String, StepFailure> {
        let create_tables = format!(
            "CREATE TABLE IF NOT EXISTS tour (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, note text NOT NULL);
             CREATE TABLE IF NOT EXISTS {} (at timestamptz NOT NULL DEFAULT clock_timestamp());
             INSERT INTO tour (note) SELECT 'row ' || n FROM generate_series(1, {ROWS}) n",
            writer::TABLE
        );
        self.cluster.observer.sql(self.leader, &create_tables).await?;
        self.rows = self.cluster.observer.number(self.leader, "SELECT count(*) FROM tour").await?;
        self.wait_for_rows(&ALL_MEMBERS).await?;
        let before = self.rows - ROWS;
        let kept = if before > 0 { format!(" (and {before} of earlier tours)") } else { String::new() };
        Ok(format!("{ROWS} rows on {}{kept}, read back from {}", self.name(self.leader), self.others()))
    }

    async fn switchover(&mut self) -> Result<String, StepFailure> {
        let (from, to) = (self.leader, (self.leader + 1) % ALL_MEMBERS.len());
        let writer = Writer::start(self.cluster.observer.target(&ALL_MEMBERS));
        let began = self.wait_for_write(&writer, Instant::now()).await?;
        let args = ["switchover", SCOPE, "--leader", &self.name(from), "--candidate", &self.name(to), "--force"];
        self.ctl(&args).await?;
        let leader = self.wait_until_healthy(&ALL_MEMBERS).await?;
        if leader != to {
            return Err(StepFailure::Message(format!("{} leads instead of {}", self.name(leader), self.name(to))));
        }
        self.leader = leader;
        self.wait_for_write(&writer, Instant::now()).await?;
        let pause = Seconds(writer.longest_pause(began));
        Ok(format!("{} hands over to {}; writes paused for {pause}", self.name(from), self.name(to)))
    }

    async fn kill_postmaster(&mut self) -> Result<String, StepFailure> {
        let name = self.name(self.leader);
        let pid = self.cluster.postmaster(self.leader).ok_or(format!("{name} has no postmaster"))?;
        let writer = Writer::start(self.cluster.observer.target(&ALL_MEMBERS));
        let began = self.wait_for_write(&writer, Instant::now()).await?;
        send(pid, Signal::SIGKILL);
        self.awaited = "waiting for the killed postmaster to end".to_owned();
        while scan::state(pid).is_some_and(|state| state != 'Z') {
            sleep(POLL_INTERVAL).await;
        }
        self.wait_for_write(&writer, Instant::now()).await?;
        let pause = Seconds(writer.longest_pause(began));
        self.leader = self.wait_until_healthy(&ALL_MEMBERS).await?;
        let leader = self.name(self.leader);
        Ok(format!("{name}'s server dies; {leader} writes again after {pause}"))
    }

    /// Kills the leader's agent and server. Before that, it stops the WAL senders and inserts a row, so that the leader
    /// has WAL that no standby has received.
    async fn kill_member(&mut self) -> Result<String, StepFailure> {
        let (old_leader, observer) = (self.leader, self.cluster.observer.clone());
        let name = self.name(old_leader);
        self.wait_for_rows(&ALL_MEMBERS).await?;
        let senders = observer.sql(old_leader, "SELECT pid FROM pg_stat_replication").await?;
        let senders: Vec<i32> = senders.iter().flatten().filter_map(|pid| pid.parse().ok()).collect();
        for pid in &senders {
            send(*pid, Signal::SIGSTOP);
        }
        self.awaited = "waiting for the WAL senders to stop".to_owned();
        while senders.iter().any(|pid| scan::state(*pid).is_some_and(|state| state != 'T')) {
            sleep(POLL_INTERVAL).await;
        }
        // An ordinary commit would wait for a standby.
        let insert = format!("SET synchronous_commit = local; INSERT INTO tour (note) VALUES ('{LOST_NOTE}')");
        observer.sql(old_leader, &insert).await?;
        let killed_at = Instant::now();
        self.cluster.kill_member(old_leader).await;
        for pid in senders {
            send(pid, Signal::SIGKILL);
        }
        self.killed = old_leader;
        let survivors: Vec<usize> = ALL_MEMBERS.into_iter().filter(|i| *i != old_leader).collect();
        let writer = Writer::start(observer.target(&ALL_MEMBERS));
        self.wait_for_write(&writer, killed_at).await?;
        let pause = Seconds(writer.longest_pause(killed_at));
        self.leader = self.wait_until_healthy(&survivors).await?;
        let leader = self.name(self.leader);
        Ok(format!("{name} is gone; {leader} writes after {pause} (ttl {TTL_SECONDS} s)"))
    }

    async fn rejoin(&mut self) -> Result<String, StepFailure> {
        let (observer, killed) = (self.cluster.observer.clone(), self.killed);
        let name = self.name(killed);
        let before = self.cluster.agent(killed).log_end();
        self.cluster.start_agent(killed)?;
        let leader = self.wait_until_healthy(&ALL_MEMBERS).await?;
        if leader != self.leader {
            return Err(StepFailure::Message(format!(
                "{} took the lead from {}",
                self.name(leader),
                self.name(self.leader)
            )));
        }
        let log = self.cluster.agent(killed).log_from(before);
        if !log.contains("running pg_rewind from") || !log.contains("pg_rewind exit code=0") {
            return Err(StepFailure::Message(format!("{name} streams again, but its log shows no pg_rewind")));
        }
        let lost = observer.number(killed, &format!("SELECT count(*) FROM tour WHERE note = '{LOST_NOTE}'")).await?;
        if lost != 0 {
            return Err(StepFailure::Message(format!("{name} still has the row that no other member has")));
        }
        Ok(format!("{name} had a row that waited for no standby; pg_rewind, and it streams from {}", self.name(leader)))
    }

    async fn backup(&mut self) -> Result<String, StepFailure> {
        self.ctl(&["backup", "create", SCOPE]).await?;
        let size = "SELECT pg_size_pretty(sum(pg_database_size(oid))) FROM pg_database";
        let size = self.cluster.observer.sql(self.leader, size).await?.concat().concat();
        Ok(format!("{size} in {}", self.cluster.workspace.backups().display()))
    }

    async fn restore(&mut self) -> Result<String, StepFailure> {
        // The target must be in a later second than the end of the backup.
        sleep(Duration::from_secs(1)).await;
        let target = "SELECT to_char(clock_timestamp(), 'YYYY-MM-DD HH24:MI:SS.USTZH:TZM')";
        let target = self.cluster.observer.sql(self.leader, target).await?.concat().concat();
        self.cluster.observer.sql(self.leader, "DROP TABLE tour").await?;
        let dropped = Instant::now();
        self.ctl(&["restore", SCOPE, "--to", &target, "--confirm", SCOPE]).await?;
        let took = Seconds(dropped.elapsed());
        self.leader = self.wait_until_healthy(&ALL_MEMBERS).await?;
        let leader = self.name(self.leader);
        Ok(format!("as it was at {target}; {leader} writes again after {took}, and {} follow", self.others()))
    }

    async fn count(&mut self) -> Result<String, StepFailure> {
        self.cluster.observer.sql(self.leader, &format!("DROP TABLE {}", writer::TABLE)).await?;
        self.wait_for_rows(&ALL_MEMBERS).await?;
        let names = ALL_MEMBERS.map(|i| self.name(i)).join(", ");
        Ok(format!("{} of {} on each of {names}", self.rows, self.rows))
    }

    /// Waits until these members have the expected number of rows.
    async fn wait_for_rows(&mut self, members: &[usize]) -> Result<(), StepFailure> {
        for i in members {
            loop {
                self.cluster.check()?;
                let found = self.cluster.observer.number(*i, "SELECT count(*) FROM tour").await;
                match found {
                    Ok(count) if count == self.rows => break,
                    Ok(count) => self.awaited = format!("{} has {count} rows of {}", self.name(*i), self.rows),
                    Err(why) => self.awaited = why,
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until one of these members leads and the others stream from it.
    async fn wait_until_healthy(&mut self, members: &[usize]) -> Result<usize, StepFailure> {
        loop {
            self.cluster.check()?;
            match self.cluster.observer.healthy_leader(members).await {
                Ok(leader) => return Ok(leader),
                Err(why) => self.awaited = why,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the writer has inserted a row after `start`. Returns the current time.
    async fn wait_for_write(&mut self, writer: &Writer, start: Instant) -> Result<Instant, StepFailure> {
        self.awaited = "no member takes writes".to_owned();
        while !writer.has_written_since(start) {
            self.cluster.check()?;
            sleep(Duration::from_millis(10)).await;
        }
        Ok(Instant::now())
    }

    /// Runs `pgherdctl` as a user would.
    async fn ctl(&mut self, args: &[&str]) -> Result<(), StepFailure> {
        let shown = format!("pgherdctl {}", args.join(" "));
        self.awaited = format!("{shown} has not ended");
        let mut command = Command::new(&self.cluster.ctl);
        let config: PathBuf = self.cluster.workspace.ctl();
        command.arg("-c").arg(config).args(args).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|error| format!("cannot run {shown}: {error}"))?;
        if output.status.success() {
            return Ok(());
        }
        let output_text = [output.stdout, output.stderr].concat();
        Err(StepFailure::Message(format!("{shown} failed:\n{}", String::from_utf8_lossy(&output_text).trim_end())))
    }

    fn name(&self, i: usize) -> String {
        self.cluster.observer.name(i).to_owned()
    }

    /// Names of all members but the leader.
    fn others(&self) -> String {
        let names = ALL_MEMBERS.into_iter().filter(|i| *i != self.leader).map(|i| self.name(i));
        names.collect::<Vec<_>>().join(" and ")
    }
}

/// Prints a duration as `2.1 s`.
struct Seconds(Duration);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} s", self.0.as_secs_f32())
    }
}
