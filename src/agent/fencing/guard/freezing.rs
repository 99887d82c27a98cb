//! What the guard does for a leader with witnesses: it freezes the server, lets it continue, and renumbers the leader
//! key if the agent does not.

use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::cluster::{Version, as_ms};
use crate::ha::witness::Freezer;
use crate::io::clock::since_boot;
use crate::postgres::processes::freeze::{freeze, keep_frozen, thaw};
use crate::postgres::processes::process::{KnownServer, Postmaster};

use super::log::{log, log_as};
use super::{RELEASE_TIMEOUT, key_command};

/// How often a frozen server and a renumbering are checked. A new server needs longer to accept connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A process that renumbers the key of an epoch.
struct Renumbering {
    epoch: Version,
    child: Child,
    began: Duration,
}

/// The guard's state for the witnesses.
#[derive(Default)]
pub(super) struct Freezing {
    rules: Freezer,
    /// `None`: it has got no deadline yet.
    is_frozen: Option<bool>,
    renumbering: Option<Renumbering>,
}

impl Freezing {
    /// Takes the agent's latest deadline.
    pub(super) fn bind(&mut self, bond: Option<(Version, u64)>) {
        self.rules.bind(bond);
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
        let renumbered = self.collect(now);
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
            let child =
                key_command(data_dir, config, "--renumber", epoch).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
            self.renumbering = child.ok().map(|child| Renumbering { epoch, child, began: now });
        }
        renumbered
    }

    /// Takes the outcome of the renumbering, if it has ended. Its process prints the new version.
    fn collect(&mut self, now: Duration) -> Option<Version> {
        let running = self.renumbering.as_mut()?;
        if now >= running.began + RELEASE_TIMEOUT {
            let _ = running.child.kill();
        }
        running.child.try_wait().transpose()?.ok();
        let Renumbering { epoch, child, .. } = self.renumbering.take()?;
        let mut printed = String::new();
        child.stdout?.read_to_string(&mut printed).ok()?;
        let version = Version::new(printed.trim().parse().ok()?);
        self.rules.renumbered(epoch);
        Some(version)
    }
}
