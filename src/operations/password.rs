//! `rotate` of one password that all members use.
//!
//! Phases: set the password in PostgreSQL, where open connections continue; wait while the operator replaces the
//! members' files; if no member has got the password, set the old one again. Elsewhere: `ctl/commands/rotate.rs` has
//! the checks before the change, and `ctl/commands/rotate/phases.rs` has the requests.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::procedure::{Next, PhaseEnd, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::MemberName;

/// The time between two checks of the members. PostgreSQL logs each login that fails.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the last look at the stored password is repeated while the leader changes.
const LEADER_LIMIT: Duration = Duration::from_secs(30);

/// A phase of the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PasswordPhase {
    /// Write a generated password into its file, and give the role the password.
    Set,
    /// Wait until all members have the new password.
    AwaitFiles,
    /// Give the role its old password again.
    TakeBack,
}

/// Why a member does not count as having the new password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckFailure {
    /// The member cannot log in.
    NoLogin(String),
    /// It is not known which password the member has.
    Unknown(String),
}

/// What the present leaders have stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredPassword {
    /// The new password, and it works between all groups.
    New,
    /// The new password, but the coordinator cannot log in to a worker, for this reason.
    UnusableInGroups(String),
    /// Another password. A failover to an asynchronous standby may have lost the change.
    Other,
    /// A leader cannot be asked, for this reason.
    Unknown(String),
}

/// PostgreSQL and the members, as `rotate` reaches them.
#[expect(async_fn_in_trait, reason = "as for `Procedure`")]
pub trait PasswordPorts {
    /// Why a change has failed.
    type Error: std::fmt::Display;

    /// Performs [`PasswordPhase::Set`].
    async fn set(&mut self) -> Result<(), Self::Error>;

    /// Performs [`PasswordPhase::TakeBack`].
    async fn take_back(&mut self) -> Result<(), Self::Error>;

    /// Succeeds if this member logs in, at a server that has replayed the change.
    async fn check(&mut self, member: &MemberName) -> Result<(), CheckFailure>;

    /// Asks the present leaders. Only called for the password of a role.
    async fn stored(&mut self) -> StoredPassword;

    /// The other site, if that has become the writer.
    async fn other_writer(&mut self) -> Option<String> {
        None
    }
}

/// What is changed, and the words for the outcome.
#[derive(Clone, Debug, Default)]
pub struct PasswordPlan {
    /// The cluster's name, for advice.
    pub cluster: String,
    /// `None`: the login of the REST API, which is only in the members' files.
    pub role: Option<String>,
    /// The members that run.
    pub members: Vec<MemberName>,
    /// The members that are stopped, and cannot be checked.
    pub absent: Vec<String>,
    /// The setting that names a member's file with the password.
    pub setting: String,
    /// How long the operator has for the files.
    pub within: Duration,
    /// The old password is known to be the same on all leaders.
    pub can_take_back: bool,
    /// The options with which a repeated command goes on.
    pub options_to_continue: String,
}

/// The procedure.
pub struct PasswordChange<'a, P> {
    ports: &'a mut P,
    plan: &'a PasswordPlan,
    /// The members without the new password, as of the last check.
    missing: Vec<(MemberName, CheckFailure)>,
    /// The site that has taken over while this one waited. Only that site can set a password now.
    other_writer: Option<String>,
}

impl<'a, P: PasswordPorts> PasswordChange<'a, P> {
    /// Changes nothing yet.
    pub fn new(ports: &'a mut P, plan: &'a PasswordPlan) -> Self {
        let unchecked = |name: &MemberName| (name.clone(), CheckFailure::Unknown("it was not checked".to_owned()));
        Self { ports, plan, missing: plan.members.iter().map(unchecked).collect(), other_writer: None }
    }

    async fn await_files(&mut self, record: &RunRecord) {
        let began = Instant::now();
        loop {
            for (name, _) in std::mem::take(&mut self.missing) {
                if let Err(failure) = self.ports.check(&name).await {
                    self.missing.push((name, failure));
                }
            }
            let left = self.plan.within.saturating_sub(began.elapsed());
            if self.plan.role.is_some() {
                self.other_writer = self.ports.other_writer().await;
            }
            if self.missing.is_empty() || left.is_zero() || self.other_writer.is_some() {
                return;
            }
            if record.cancellation().run_until_cancelled(sleep(CHECK_INTERVAL.min(left))).await.is_none() {
                return;
            }
        }
    }

    fn refused_logins(&self) -> usize {
        self.missing.iter().filter(|(_, failure)| matches!(failure, CheckFailure::NoLogin(_))).count()
    }

    fn listed_failures(&self) -> String {
        let line = |(name, failure): &(MemberName, CheckFailure)| match failure {
            CheckFailure::NoLogin(why) | CheckFailure::Unknown(why) => format!("{name}: {why}"),
        };
        Vec::from_iter(self.missing.iter().map(line)).join("; ")
    }

    fn incomplete(&self) -> Shortfall {
        let PasswordPlan { setting, options_to_continue, .. } = self.plan;
        let step = match self.refused_logins() {
            0 => format!("wait until they run and have replayed it, and see that their files have it ({setting})"),
            1.. => format!("replace it in their files ({setting})"),
        };
        Shortfall::partly("some members do not have the new password")
            .because(self.listed_failures())
            .next(format!("{step}; the same command with {options_to_continue} checks all members again"))
    }

    /// What remains although all members that run have logged in.
    fn remainder(&self, stored: Option<&StoredPassword>) -> Option<Shortfall> {
        let PasswordPlan { cluster, setting, absent, options_to_continue, .. } = self.plan;
        let again = format!("run the command again with {options_to_continue}");
        Some(match stored {
            Some(StoredPassword::Other) => Shortfall::failed("the leader does not have the new password")
                .because("a failover has lost the change, or somebody has set another password".to_owned())
                .next(again),
            Some(StoredPassword::Unknown(why)) => Shortfall::unknown("it is not known which password the leader has")
                .because(why.clone())
                .next(again)
                .after(LEADER_LIMIT),
            Some(StoredPassword::UnusableInGroups(why)) => {
                Shortfall::partly("the password is changed, but the coordinator cannot log in to all workers")
                    .because(why.clone())
                    .next(format!("pgherdctl doctor {cluster}"))
            }
            Some(StoredPassword::New) | None if absent.is_empty() => return None,
            Some(StoredPassword::New) | None => Shortfall::partly(format!(
                "the members that run have the new password, but these could not be checked: {}",
                absent.join(", ")
            ))
            .next(format!("replace it in their files ({setting}) before they start, or remove them with `forget`")),
        })
    }
}

impl<P: PasswordPorts> Procedure for PasswordChange<'_, P> {
    type Phase = PasswordPhase;
    type Notes = ();
    /// Only asked at the end: a member also logs in if a failover has brought its old password back.
    type Seen = Option<StoredPassword>;
    type Error = P::Error;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Self::Seen, P::Error> {
        let is_due = self.plan.role.is_some() && self.missing.is_empty();
        Ok(if is_due { Some(self.ports.stored().await) } else { None })
    }

    fn next(&self, at: &Position<Self>, _: &Self::Seen) -> Next<PasswordPhase> {
        let is_unused = self.plan.can_take_back && self.refused_logins() == self.plan.members.len();
        match at.last.map(|(phase, _)| phase) {
            None => Next::Do(PasswordPhase::Set),
            Some(PasswordPhase::Set) => Next::Do(PasswordPhase::AwaitFiles),
            Some(PasswordPhase::AwaitFiles) if is_unused && self.other_writer.is_none() => {
                Next::Do(PasswordPhase::TakeBack)
            }
            Some(PasswordPhase::AwaitFiles | PasswordPhase::TakeBack) => Next::Conclude,
        }
    }

    fn describe(&self, phase: &PasswordPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            PasswordPhase::Set => "setting the new password",
            PasswordPhase::AwaitFiles => "waiting until the members' files have the new password",
            PasswordPhase::TakeBack => "setting the old password again",
        })
    }

    async fn perform(&mut self, phase: &PasswordPhase, (): &mut (), record: &RunRecord) -> Result<(), P::Error> {
        match phase {
            PasswordPhase::Set => self.ports.set().await?,
            PasswordPhase::AwaitFiles => self.await_files(record).await,
            PasswordPhase::TakeBack => self.ports.take_back().await?,
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, stored: &Self::Seen) -> Result<String, Shortfall> {
        let PasswordPlan { role, setting, within, options_to_continue, .. } = self.plan;
        if let Some(site) = &self.other_writer {
            return Err(Shortfall::unknown("it is not known here which password the role has")
                .because(format!("site {site} has become the writer"))
                .next(format!("unless that is done, run the command in site {site}, with {options_to_continue}")));
        }
        match (at.last, role) {
            (None | Some((PasswordPhase::Set, PhaseEnd::Open | PhaseEnd::Failed)), _) => {
                Err(Shortfall::failed("the password was not changed"))
            }
            (Some((PasswordPhase::TakeBack, PhaseEnd::Complete)), Some(role)) => {
                let seconds = within.as_secs();
                let text =
                    format!("no member has the new password after {seconds} s, so role {role} has its old one again");
                let next = format!("see whether {setting} names the right file");
                Err(Shortfall::failed(text).because(self.listed_failures()).next(next))
            }
            (Some(_), _) if !self.missing.is_empty() => Err(self.incomplete()),
            (Some(_), _) => match self.remainder(stored.as_ref()) {
                Some(shortfall) => Err(shortfall),
                None => Ok("all members have the new password".to_owned()),
            },
        }
    }
}
