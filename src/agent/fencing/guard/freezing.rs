//! What the guard does for a leader with witnesses: it freezes the server, lets it continue, and renumbers the leader
//! key if the agent does not.

use std::io::Read;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};

use pgherd_cluster::{SessionDigest, Version, as_ms};
use pgherd_ha::witness::{Freezer, Renumbered};
use pgherd_io::clock::since_boot;
use pgherd_postgres::processes::freeze::{freeze, keep_frozen, thaw};
use pgherd_postgres::processes::process::{KnownServer, Postmaster};

use super::log::{log, log_as};
use super::{HeldKey, RELEASE_TIMEOUT, key_command};

/// How often a frozen server and a renumbering are checked. A new server needs longer to accept connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How many bytes of a renumbering's output are read.
const MAX_PRINTED: usize = 1024;

/// A process that renumbers the key of an epoch.
struct Renumbering {
    epoch: Version,
    child: Child,
    began: Duration,
}

/// What the process of a renumbering prints. After an update of the package, an older guard reads it: that one knows
/// only the single number, and takes any other line as a failure.
pub fn outcome_line(outcome: Renumbered) -> String {
    match outcome {
        Renumbered::Written(version) => version.number().to_string(),
        Renumbered::Found(version, session) => format!("{} {}", version.number(), session.0),
    }
}

fn parse_outcome(line: &str) -> Option<Renumbered> {
    let numbers: Vec<u64> = line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    match *numbers.as_slice() {
        [version] => Some(Renumbered::Written(Version::new(version))),
        [version, session] => Some(Renumbered::Found(Version::new(version), SessionDigest(session))),
        _ => None,
    }
}

/// What a process that has ended has written into a pipe, as one line. This does not wait for the end of the pipe: a
/// child of that process, such as a login program for Kubernetes, may keep it open.
fn printed(pipe: Option<impl Read + AsFd>) -> String {
    let mut bytes = [0; MAX_PRINTED];
    let pipe = pipe.filter(|pipe| fcntl_setfl(pipe, OFlags::NONBLOCK).is_ok());
    let length = pipe.and_then(|mut pipe| pipe.read(&mut bytes).ok()).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..length]).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The guard's state for the witnesses.
#[derive(Default)]
pub(super) struct Freezing {
    rules: Freezer,
    /// `None`: it has got no deadline yet.
    is_frozen: Option<bool>,
    renumbering: Option<Renumbering>,
    /// Why the last renumbering has failed. Attempts that fail in the same way are logged once.
    failure: Option<String>,
}

impl Freezing {
    /// Takes the agent's latest deadline.
    pub(super) fn bind(&mut self, bond: Option<(Version, u64)>) {
        self.rules.bind(bond);
    }

    /// Takes the agent's leader key.
    pub(super) fn hold(&mut self, key: HeldKey) {
        self.rules.hold(key.version, key.session);
    }

    /// Since when the server has had to stand still; `None`: it may run.
    pub(super) fn frozen_for(&self, now: Duration) -> Option<Duration> {
        now.checked_sub(Duration::from_millis(self.rules.bond()?.1))
    }

    /// Whether the guard has no work for the witnesses.
    pub(super) fn is_idle(&self) -> bool {
        self.rules.bond().is_none() && self.renumbering.is_none()
    }

    /// Whether the leader key is getting another version.
    pub(super) fn is_renumbering(&self) -> bool {
        self.renumbering.is_some()
    }

    /// When [`Self::act`] has to be called next, as time since boot.
    pub(super) fn next_check(&self, now: Duration, has_agent: bool) -> Option<Duration> {
        let due = self.rules.bond().map(|(_, until)| until).into_iter().chain(self.rules.renumbering_ms(has_agent));
        let due = due.min().map(Duration::from_millis);
        if self.is_renumbering() || due.is_some_and(|at| at <= now) { Some(now + CHECK_INTERVAL) } else { due }
    }

    /// Does what is due at this time. Returns the version of the leader key if the guard has renumbered it.
    pub(super) fn act(
        &mut self,
        now: Duration,
        has_agent: bool,
        data_dir: &Path,
        config: Option<&Path>,
        known: KnownServer,
    ) -> Option<Version> {
        let renumbered = self.collect(now, data_dir);
        let must_freeze = self.rules.must_freeze(as_ms(now));
        // Without the agent, a server that was started since belongs to the next one.
        let is_ours = has_agent || known.postmaster.is_some_and(Postmaster::is_alive);
        match (must_freeze, self.is_frozen) {
            (true, Some(true)) if is_ours => keep_frozen(data_dir, known),
            (true, None | Some(false)) => {
                freeze(data_dir, known);
                let why = if has_agent { "no witness of the leader answers" } else { "the agent has ended" };
                log(data_dir, &format!("{why}, and the DCS has not confirmed the leader key: PostgreSQL is frozen"));
            }
            // The guard before this one may have frozen it.
            (false, None) if self.rules.bond().is_some() => thaw(data_dir, known),
            // Only after a new look at the clock: the machine may have been suspended.
            (false, Some(true)) if self.rules.must_freeze(as_ms(since_boot())) => return renumbered,
            (false, Some(true)) => {
                thaw(data_dir, known);
                if known.postmaster.is_some_and(Postmaster::is_alive) {
                    log_as("INFO", data_dir, "this member still leads: PostgreSQL continues");
                }
            }
            (true, Some(true)) | (false, None | Some(false)) => {}
        }
        if self.rules.bond().is_some() || self.is_frozen.is_some() {
            self.is_frozen = Some(must_freeze);
        }
        if is_ours
            && !self.is_renumbering()
            && let Some(epoch) = self.rules.begin_renumbering(as_ms(now), has_agent)
        {
            let mut command = key_command(data_dir, config, "--renumber", epoch);
            match command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn() {
                Ok(child) => self.renumbering = Some(Renumbering { epoch, child, began: now }),
                Err(error) => self.report(data_dir, format!("no process could be started: {error}")),
            }
        }
        renumbered
    }

    /// Takes the outcome of the renumbering, if it has ended.
    fn collect(&mut self, now: Duration, data_dir: &Path) -> Option<Version> {
        let running = self.renumbering.as_mut()?;
        let is_late = now >= running.began + RELEASE_TIMEOUT;
        if is_late {
            let _ = running.child.kill();
        }
        running.child.try_wait().transpose()?.ok();
        let Renumbering { epoch, child, .. } = self.renumbering.take()?;
        let why = match parse_outcome(&printed(child.stdout)).map(|outcome| self.rules.renumbered(epoch, outcome)) {
            Some(Some(version)) => {
                self.failure = None;
                return Some(version);
            }
            Some(None) => "another agent with this name holds it".to_owned(),
            None if is_late => "the DCS did not answer in time".to_owned(),
            None => printed(child.stderr).trim_start_matches("pgherd: ").to_owned(),
        };
        self.report(data_dir, why);
        None
    }

    fn report(&mut self, data_dir: &Path, why: String) {
        if self.failure.as_ref() != Some(&why) {
            log_as("WARNING", data_dir, &format!("the leader key could not be confirmed: {why}"));
            self.failure = Some(why);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_pipe_that_stays_open_does_not_block_the_guard() {
        let long = "x".repeat(2 * MAX_PRINTED);
        for (written, read) in [("", ""), ("no\n  answer\n", "no answer"), (long.as_str(), &long[..MAX_PRINTED])] {
            let (reader, mut writer) = std::io::pipe().unwrap();
            writer.write_all(written.as_bytes()).unwrap();
            assert_eq!(printed(Some(reader)), read);
        }
    }

    #[test]
    fn the_outcome_of_a_renumbering_is_printed_and_parsed() {
        let version = Version::new(8);
        for (outcome, line) in
            [(Renumbered::Written(version), "8"), (Renumbered::Found(version, SessionDigest(5)), "8 5")]
        {
            assert_eq!((outcome_line(outcome).as_str(), parse_outcome(line)), (line, Some(outcome)));
        }
        assert_eq!(["", "8 x", "8 5 1"].map(parse_outcome), [None; 3]);
    }
}
