//! Plays a column of the table of crossings (`src/generated/crossings.rs`) on one running cluster.
//!
//! An operation that works must end with 0 and show its result on the servers. One that is refused must name its way,
//! and change nothing. After both, the cluster must be healthy and have all rows. `ONLY=roll,restore` selects rows.

#![allow(clippy::print_stdout, reason = "progress")]

mod plays;

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use pgherd::ctl::Exit;
use pgherd::generated::crossings::{Cell, ClusterKind, Operation, cell};
use serde_json::Value;

use crate::support::wait::Wait;

/// The longest wait for a result.
const LIMIT: Duration = Duration::from_secs(150);

/// A cluster that `pgherdctl` can be pointed at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The cluster of the column.
    Own,
    /// The cluster that accepts the writes: the same, or the one that it follows.
    Writer,
}

/// A server that a link can copy from. Its superuser `postgres` needs no password.
pub struct Source {
    /// A URI without a database.
    pub uri: String,
    /// A `psql` that reaches it.
    pub psql: Box<dyn Fn() -> Command>,
}

impl Source {
    /// Creates the server and runs it. The arguments are its data directory and the directory of its programs.
    pub const SCRIPT: &str = r#""$1/initdb" -N -A trust -E UTF8 --locale C.UTF-8 "$0" &&
        printf 'host %s all all trust\n' all replication >>"$0/pg_hba.conf" &&
        exec "$1/postgres" -D "$0" -k "$0" -h '*' -c wal_level=logical"#;
}

/// Where a cluster runs.
pub trait Stage {
    /// `pgherdctl`, without arguments.
    fn pgherdctl(&self, target: Target) -> Command;

    /// Writes a file that `pgherdctl` can read, and returns its path.
    fn file(&self, name: &str, text: &str) -> String;

    /// The member beside which `pgherdctl` runs. It must stay.
    fn home(&self) -> String;

    /// Gives all members this new password for replication.
    fn hand_out_password(&self, password: &str);

    /// Ends a member for good.
    fn lose(&mut self, member: &str);

    /// Starts the source for links, unless it runs.
    fn source(&mut self) -> Source;

    /// The name of a site and the REST API of a standby cluster that could become it. Without `is_real`, the cluster
    /// need not exist.
    fn standby_cluster(&mut self, is_real: bool) -> String;

    /// Ends all members of the site `west` for good.
    fn lose_west(&mut self) {}

    /// Does what the manual asks of an operator after this operation, and checks what only this kind promises.
    fn follow_up(&mut self, _operation: Operation) -> Result<(), String> {
        Ok(())
    }
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The standard output of a command that succeeds, or all that it has printed.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() { Ok(printed) } else { Err(format!("{}: {}", output.status, text(&output))) }
}

pub fn until<T>(mut look: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let mut wait = Wait::at_most(LIMIT).every(Duration::from_millis(700));
    loop {
        match look() {
            Err(_) if wait.pause_thread() => {}
            outcome => return outcome,
        }
    }
}

/// Why a play has not shown its operation at work.
enum Miss {
    /// The operation's command has failed. The second text says what it has changed.
    Failed(Output, Option<String>),
    /// A preparation has failed, or the result is not there.
    Unseen(String),
}

impl From<String> for Miss {
    fn from(what: String) -> Self {
        Self::Unseen(what)
    }
}

/// A cluster on its way through the rows.
struct Walk<'a> {
    stage: &'a mut dyn Stage,
    kind: ClusterKind,
    /// The number of rows that the table `steps` must have.
    steps: usize,
    /// The major version with which the cluster began.
    version: u32,
    /// The cluster began as a standby cluster, and accepts the writes itself now.
    is_promoted: bool,
}

impl Walk<'_> {
    fn ctl(&self, target: Target, line: &str) -> Result<String, String> {
        output_of(self.stage.pgherdctl(target).args(line.split_whitespace())).map_err(|said| format!("{line}: {said}"))
    }

    /// `options`: of `pgherdctl psql`.
    fn sql(&self, target: Target, options: &str, statement: &str) -> Result<String, String> {
        let mut psql = self.stage.pgherdctl(target);
        psql.arg("psql").args(options.split_whitespace()).args(["--", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c"]);
        output_of(psql.arg(statement)).map_err(|said| format!("{statement} ({options}): {said}"))
    }

    fn write(&self, statement: &str) -> Result<String, String> {
        self.sql(if self.is_promoted { Target::Own } else { Target::Writer }, "-d postgres", statement)
    }

    /// The option that a command for one group needs. With Citus, the plays use the coordinator.
    fn group(&self) -> &'static str {
        if self.kind == ClusterKind::Citus { "--group 0" } else { "" }
    }

    /// The cluster in the document of `list`.
    fn list(&self) -> Result<Value, String> {
        let listed = self.ctl(Target::Own, &format!("list -f json {}", self.group()))?;
        let document: Value = serde_json::from_str(&listed).unwrap();
        Ok(document["clusters"][0].clone())
    }

    fn members(&self) -> Result<Vec<String>, String> {
        let members = self.list()?["members"].as_array().unwrap().clone();
        let mut names = Vec::from_iter(members.iter().map(|member| member["name"].as_str().unwrap().to_owned()));
        names.sort();
        Ok(names)
    }

    fn on_each(&self, statement: &str) -> Result<Vec<String>, String> {
        let ask = |member: &String| self.sql(Target::Own, &format!("-d postgres --member {member}"), statement);
        self.members()?.iter().map(ask).collect()
    }

    /// Waits until a statement has this result on each member.
    fn expect(&self, statement: &str, wanted: &str) -> Result<(), String> {
        until(|| {
            let found = self.on_each(statement)?;
            let is_there = !found.is_empty() && found.iter().all(|result| result == wanted);
            is_there.then_some(()).ok_or_else(|| format!("{statement}: {found:?}, not {wanted}"))
        })
    }

    /// What a refused command must leave as it is.
    fn state(&self) -> Result<String, String> {
        let server = "SELECT pg_postmaster_start_time(), pg_is_in_recovery(), (SELECT count(*) FROM pg_database),
            (SELECT count(*) FROM pg_namespace), (SELECT md5(string_agg(rolpassword, '' ORDER BY oid)) FROM pg_authid)";
        Ok(format!("{}\n{:?}", self.ctl(Target::Own, "show-config")?, self.on_each(server)?))
    }

    /// Runs the command of the operation, and calls `beside` while that command runs.
    fn order_with(&self, line: &str, beside: impl FnOnce(&mut std::process::Child)) -> Result<String, Miss> {
        use std::process::Stdio;
        let (before, mut command) = (self.state()?, self.stage.pgherdctl(Target::Own));
        command.args(line.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut command = command.spawn().unwrap();
        beside(&mut command);
        let output = command.wait_with_output().unwrap();
        if output.status.success() {
            return Ok(text(&output));
        }
        let after = self.state().unwrap_or_else(|why| why);
        Err(Miss::Failed(output, (after != before).then(|| format!("from\n{before}\nto\n{after}"))))
    }

    fn order(&self, line: &str) -> Result<String, Miss> {
        self.order_with(line, |_| {})
    }

    /// Waits until the cluster is healthy, and each member has the rows of all steps and of one more.
    fn step(&mut self) -> Result<(), String> {
        until(|| self.ctl(Target::Own, "wait --for healthy --timeout 10"))?;
        self.steps += 1;
        until(|| self.write(&format!("INSERT INTO steps VALUES ({}) ON CONFLICT DO NOTHING", self.steps)))?;
        self.expect("SELECT count(*) FROM steps", &self.steps.to_string())
    }

    /// Plays a cell, and says how it differs from the table.
    fn play(&mut self, operation: Operation) -> Result<(), String> {
        let refusal = match cell(operation, self.kind) {
            Cell::Works => None,
            Cell::WorksIn(_) => return Ok(()),
            Cell::Refused(refusal) => Some(refusal),
        };
        match (plays::play(self, operation, refusal.is_none()), refusal) {
            (Ok(()), None) => Ok(()),
            (Ok(()), Some(_)) => Err("it works".to_owned()),
            (Err(Miss::Unseen(what)), _) => Err(what),
            (Err(Miss::Failed(output, Some(change))), _) => Err(format!("{}and changes {change}", text(&output))),
            (Err(Miss::Failed(output, None)), Some(refusal))
                if Vec::from_iter(text(&output).split_whitespace())
                    .join(" ")
                    .to_lowercase()
                    .contains(&refusal.says.to_lowercase())
                    && ![Exit::Unreachable, Exit::Unknown]
                        .map(|exit| Some(exit.code().into()))
                        .contains(&output.status.code()) =>
            {
                Ok(())
            }
            (Err(Miss::Failed(output, None)), _) => Err(format!("{}: {}", output.status, text(&output))),
        }
    }
}

/// Plays all cells of a column. Returns those that differ from the table.
pub fn walk(stage: &mut dyn Stage, kind: ClusterKind) -> Vec<String> {
    assert!(crate::support::processes::test_name().ends_with(kind.test()), "the table names another test");
    let mut walk = Walk { stage, kind, steps: 0, version: 0, is_promoted: false };
    until(|| walk.write("CREATE TABLE steps (id int PRIMARY KEY)")).unwrap();
    walk.version = walk.write(plays::VERSION).unwrap().parse().unwrap();
    walk.step().unwrap();
    plays::return_home(&walk).unwrap();
    let (only, mut differences) = (std::env::var("ONLY").unwrap_or_default(), Vec::new());
    for operation in Operation::ALL.into_iter().filter(|it| only.split(',').any(|text| it.command().contains(text))) {
        let (began, command) = (Instant::now(), operation.command());
        let played = walk.play(operation);
        println!(
            "{kind:?}, {command}: {} ({:.0?})",
            played.as_ref().err().map_or("as stated", |it| it),
            began.elapsed()
        );
        differences.extend(played.err().map(|what| format!("{command}: {what}")));
        if let Err(what) = walk.stage.follow_up(operation).and_then(|()| walk.step()) {
            differences.push(format!("after {command}: {what}"));
            break;
        }
    }
    differences
}

#[test]
fn each_cell_that_works_names_a_test_that_exists() {
    let listed = output_of(Command::new(std::env::current_exe().unwrap()).arg("--list")).unwrap();
    for (operation, kind) in Operation::ALL.into_iter().flat_map(|it| ClusterKind::ALL.map(|kind| (it, kind))) {
        let test = match cell(operation, kind) {
            Cell::WorksIn(test) => test,
            Cell::Works | Cell::Refused(_) => kind.test(),
        };
        assert!(listed.contains(&format!("::{test}: test")), "{operation:?} in {kind:?}: there is no test {test}");
    }
}
