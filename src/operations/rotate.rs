//! `rotate authority`: replaces the certificate authority, all certificates and the shared passwords, so that the files
//! of a removed host open nothing.
//!
//! Each phase brings the hosts to the next [`Stage`], and is chosen from what they report. So any member can go on
//! after a crash, and a later order completes what an earlier one has begun. If a host that got the new secrets has
//! left since, a second round follows. In a fleet, the leader's `pgherd up` then replaces the key of the record, which
//! the run waits for. With groups, the coordinator's leader does all that for the hosts of every group.
//!
//! Elsewhere: `agent/rotation` has a member's part and the requests to the hosts,
//! and `etcd/run/rotation.rs` that of an arbiter.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use super::procedure::{Next, PhaseFacts, Position, Procedure, Shortfall};
use super::record::RunRecord;
use pgherd_cluster::MemberName;
use pgherd_cluster::operations::running::RunResult;
use pgherd_cluster::rotation::{HostReport, RotationOrder, Stage, StagedAuthority, USUAL_WAIT, not_replaced};

/// How often the same phase is performed in a row. A host may restart during one.
const MAX_TRIES: u32 = 8;

/// The least time that programs get to take new files into use. The etcd servers restart one after the other.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);

/// A host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotatingHost {
    /// That of its member, if it has one.
    pub name: String,
    /// The error says why it is absent.
    pub report: Result<HostReport, String>,
    /// The authority with which its etcd server was started; `None`: it runs none.
    pub server_trusts: Option<String>,
    /// Its member has the leader key.
    pub leads: bool,
    /// The group of its member, if there are several. Each has a leader.
    pub group: Option<u32>,
    /// Other clusters with a member on it.
    pub other_clusters: Vec<String>,
}

/// The hosts, as the agent that carries a rotation out reaches them.
#[async_trait]
pub trait RotationHost: Send + Sync {
    /// Asks all hosts, also those that the cluster only expects. Fails if it is not known which these are.
    async fn look(&self) -> Result<Vec<RotatingHost>, String>;

    /// The other site, if that has become the writer.
    fn other_writer(&self) -> Option<String> {
        None
    }

    /// Makes new secrets for these hosts, and stages them on this one.
    async fn begin(&self, hosts: &[String]) -> Result<StagedAuthority, String>;

    /// Brings the hosts that are below a stage to it. One that does not answer is no error.
    async fn advance(&self, to: Stage, authority: &str, record: &RunRecord) -> Result<(), String>;

    /// Revokes all invitations, and the named logins except these. Returns the revoked logins.
    async fn revoke(&self, keep: &[String]) -> Result<Vec<String>, String>;

    /// Lets the hosts stop reporting.
    async fn end(&self);
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RotationPhase {
    Begin(Vec<String>),
    Advance(Stage, StagedAuthority),
    Revoke,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RotationNotes {
    /// The authority that this run has made, or goes on with.
    authority: Option<StagedAuthority>,
    is_revoked: bool,
    /// The stage that was tried last, and how often.
    tries: Option<(Stage, u32)>,
}

pub(super) struct AuthorityRotation<'a> {
    host: &'a dyn RotationHost,
    order: &'a RotationOrder,
    record: &'a RunRecord,
    /// This member, and its cluster.
    own: (MemberName, String),
    /// What the steps of the run have named already.
    told: BTreeSet<String>,
}

type Hosts = Result<Vec<RotatingHost>, String>;

fn reports(hosts: &[RotatingHost]) -> impl Iterator<Item = (&RotatingHost, &HostReport)> {
    hosts.iter().filter_map(|host| Some((host, host.report.as_ref().ok()?)))
}

/// `name: text` for each host that has one.
fn listed(hosts: &[RotatingHost], text: impl Fn(&RotatingHost) -> Option<String>) -> Option<String> {
    let lines: Vec<String> = hosts.iter().filter_map(|host| Some(format!("{}: {}", host.name, text(host)?))).collect();
    Some(lines.join("; ")).filter(|text| !text.is_empty())
}

/// An absent member may be known only by its replication slot.
fn is_among(name: &str, names: impl IntoIterator<Item = impl AsRef<str>>) -> bool {
    let slot = |name: &str| MemberName::from(name).slot_name();
    names.into_iter().any(|other| slot(other.as_ref()) == slot(name))
}

/// Whether no host that got these secrets has left.
fn is_unspoiled(authority: &StagedAuthority, hosts: &[RotatingHost]) -> bool {
    authority.hosts.iter().all(|name| is_among(name, hosts.iter().map(|host| &host.name)))
}

impl<'a> AuthorityRotation<'a> {
    pub(super) fn new(
        host: &'a dyn RotationHost,
        order: &'a RotationOrder,
        record: &'a RunRecord,
        own: (MemberName, String),
    ) -> Self {
        Self { host, order, record, own, told: BTreeSet::new() }
    }

    /// The authority to go on with: one that a host uses already, else that of this run if it can still be used.
    fn current<'b>(&self, notes: &'b RotationNotes, hosts: &'b [RotatingHost]) -> Option<&'b StagedAuthority> {
        let own = reports(hosts).find(|(host, _)| *self.own.0 == *host.name).map(|(_, report)| report);
        let made = notes
            .authority
            .as_ref()
            .filter(|made| is_unspoiled(made, hosts) && own.is_some_and(|own| own.stage(&made.id) > Stage::Unprepared));
        reports(hosts).find_map(|(_, report)| report.begun()).or(made)
    }

    /// What an end at this point means.
    fn shortfall(&self, notes: &RotationNotes, hosts: &[RotatingHost], why: String) -> Shortfall {
        let has_begun = |(_, report): (_, &HostReport)| {
            report.begun().is_some() || notes.authority.as_ref().is_some_and(|made| report.issuer == made.id)
        };
        let shortfall = match reports(hosts).any(has_begun) || notes.tries.is_some_and(|(to, _)| to > Stage::Prepared) {
            true => Shortfall::partly("the rotation is not complete: the cluster works, but old files still open it"),
            false => Shortfall::failed("no certificate and no password was changed"),
        };
        shortfall.because(why).next(format!("repeat it: {}", self.command()))
    }

    /// What it means that the hosts cannot be asked. After a takeover, the new writer may have completed the rotation.
    fn without_hosts(&self, notes: &RotationNotes, why: &str) -> Shortfall {
        match self.host.other_writer() {
            Some(site) => Shortfall::unknown("it is not known here whether old files still open the cluster")
                .because(format!("site {site} has become the writer"))
                .next(format!("unless that is done, repeat it in site {site}: {}", self.command())),
            None => self.shortfall(notes, &[], why.to_owned()).after(SETTLE_LIMIT),
        }
    }

    /// The command that gives this order again.
    fn command(&self) -> String {
        let kept = self.order.keep_logins.iter().map(|name| format!(" --keep-login {name}"));
        format!("pgherdctl rotate authority {}{}", self.own.1, String::from_iter(kept))
    }

    /// Why no host may go on now.
    fn hindrance(&self, notes: &RotationNotes, hosts: &[RotatingHost], trusted: Option<&str>) -> Option<Shortfall> {
        let (cluster, within) = (&self.own.1, Duration::from_secs(self.order.within.unwrap_or(USUAL_WAIT)));
        let stop = |why| self.shortfall(notes, hosts, why);
        let is_new = |host: &RotatingHost| !is_among(&host.name, &self.order.hosts);
        if let Some(why) = listed(hosts, |host| is_new(host).then(|| "it has joined since the order".to_owned())) {
            let next = "a repetition gives it the new secrets, so `forget` a host that you do not know. Then";
            return Some(stop(why).next(format!("{next} repeat it: {}", self.command())));
        }
        if let Some(why) = listed(hosts, |host| host.report.as_ref().ok()?.obstacle.clone()) {
            return Some(stop(why));
        }
        if let Some(why) = listed(hosts, |host| host.report.clone().err()) {
            let absent = hosts.iter().filter(|host| host.report.is_err() && !host.leads && *self.own.0 != *host.name);
            let group = |host: &RotatingHost| host.group.map(|it| format!(" --group {it}")).unwrap_or_default();
            let forget: String =
                absent.map(|host| format!("pgherdctl forget {cluster} {}{} && ", host.name, group(host))).collect();
            let next = format!(
                "correct that on these hosts and repeat it; only if they are lost for good: {forget}{}",
                self.command()
            );
            return Some(if forget.is_empty() { stop(why) } else { stop(why).next(next) }.after(within));
        }
        let pending = |host: &RotatingHost| {
            let is_outdated = trusted.zip(host.server_trusts.as_deref()).is_some_and(|(new, old)| new != old);
            let restart = || is_outdated.then(|| "its etcd server has yet to restart".to_owned());
            host.report.as_ref().ok()?.pending.clone().or_else(restart)
        };
        let limit = if notes.authority.is_some() { within.max(SETTLE_LIMIT) } else { within };
        listed(hosts, pending).map(|why| stop(why).after(limit))
    }

    /// A host derives the next key of its fleet from its authority, so it must not miss one.
    fn old_fleet_key(&self, hosts: &[RotatingHost], shortfall: Shortfall) -> Option<Shortfall> {
        let late = reports(hosts).filter(|(_, report)| report.has_old_fleet_key()).map(|(host, _)| host.name.as_str());
        let late = Some(Vec::from_iter(late).join(", ")).filter(|names| !names.is_empty())?;
        let next = "`pgherd up` replaces it by itself when it runs there and on the leader's host, and reaches the \
                    repository. From then on, only the members have the key. When they do, repeat this command, and \
                    follow what it says about ca.pem and the user data";
        let within = Duration::from_secs(self.order.within.unwrap_or(USUAL_WAIT));
        Some(shortfall.because(format!("the fleet's key is not replaced on {late}")).next(next).after(within))
    }

    fn choose(&self, notes: &RotationNotes, hosts: &[RotatingHost]) -> Next<RotationPhase> {
        let Some(authority) = self.current(notes, hosts) else {
            let begin = || Next::Do(RotationPhase::Begin(hosts.iter().map(|host| host.name.clone()).collect()));
            let earlier = || self.old_fleet_key(hosts, Shortfall::failed("an earlier rotation is not complete"));
            return self.hindrance(notes, hosts, None).or_else(earlier).map_or_else(begin, Next::Wait);
        };
        let advance = |to| Next::Do(RotationPhase::Advance(to, authority.clone()));
        // A new leader may lack the commit with the passwords that its standbys send. That must not wait for a host.
        if reports(hosts).any(|(_, report)| report.stage(&authority.id) == Stage::Switched)
            && reports(hosts).any(|(host, report)| host.leads && report.server_lacks_passwords)
        {
            return advance(Stage::Switched);
        }
        let lowest = reports(hosts).map(|(_, report)| report.stage(&authority.id)).min().unwrap_or(Stage::Unprepared);
        let trusted = (lowest >= Stage::Trusting).then_some(authority.id.as_str());
        if let Some(shortfall) = self.hindrance(notes, hosts, trusted) {
            return Next::Wait(shortfall);
        }
        match lowest {
            Stage::Unprepared => advance(Stage::Prepared),
            Stage::Prepared => advance(Stage::Certified),
            Stage::Certified => advance(Stage::Trusting),
            Stage::Trusting => advance(Stage::Switched),
            Stage::Switched => advance(Stage::Finished),
            // Until here, the old password could issue logins.
            Stage::Finished if !notes.is_revoked => Next::Do(RotationPhase::Revoke),
            Stage::Finished => {
                let partly =
                    Shortfall::partly("the certificates and passwords are new, but the rotation is not complete");
                self.old_fleet_key(hosts, partly).map_or(Next::Conclude, Next::Wait)
            }
        }
    }

    fn tell_once(&mut self, text: String) {
        if self.told.insert(text.clone()) {
            self.record.step(text);
        }
    }
}

impl Procedure for AuthorityRotation<'_> {
    type Phase = RotationPhase;
    type Notes = RotationNotes;
    type Seen = Hosts;
    type Error = String;

    async fn observe(&mut self, _: &Position<Self>) -> Result<Hosts, String> {
        let hosts = self.host.look().await;
        for host in hosts.iter().flatten() {
            if host.report.is_err() {
                self.tell_once(format!("waiting for {}", host.name));
            }
            for other in &host.other_clusters {
                let text = format!("cluster {other} shares the authority and keeps its passwords; afterwards, run");
                self.tell_once(format!("{text}: pgherdctl rotate authority {other}"));
            }
        }
        Ok(hosts)
    }

    fn next(&self, at: &Position<Self>, hosts: &Hosts) -> Next<RotationPhase> {
        match hosts {
            Ok(hosts) => self.choose(&at.notes, hosts),
            Err(why) => Next::Wait(self.without_hosts(&at.notes, why)),
        }
    }

    fn describe(&self, phase: &RotationPhase) -> PhaseFacts {
        PhaseFacts::of(match phase {
            RotationPhase::Begin(_) => "making a new authority and new passwords",
            RotationPhase::Advance(Stage::Unprepared | Stage::Prepared, _) => "sending them to the members",
            RotationPhase::Advance(Stage::Certified, _) => "replacing the certificates",
            RotationPhase::Advance(Stage::Trusting, _) => "replacing ca.pem; own etcd servers then restart in turn",
            RotationPhase::Advance(Stage::Switched, _) => "changing the passwords",
            RotationPhase::Advance(Stage::Finished, _) => "ending the old passwords and their sessions",
            RotationPhase::Revoke => "revoking logins and invitations",
        })
    }

    async fn perform(
        &mut self,
        phase: &RotationPhase,
        notes: &mut RotationNotes,
        record: &RunRecord,
    ) -> Result<(), String> {
        let activity = self.describe(phase).activity;
        match phase {
            RotationPhase::Begin(hosts) => {
                let again = notes.authority.as_ref().map_or("", |_| "beginning again: ");
                record.step(format!("{again}{activity} for {}", hosts.join(", ")));
                *notes = RotationNotes { authority: Some(self.host.begin(hosts).await?), ..RotationNotes::default() };
            }
            RotationPhase::Advance(to, authority) => {
                if notes.authority.as_ref() != Some(authority) {
                    record.step("going on with the secrets of an earlier rotation");
                }
                let tries = notes.tries.filter(|(last, _)| last == to).map_or(1, |(_, tries)| tries + 1);
                *notes =
                    RotationNotes { authority: Some(authority.clone()), is_revoked: false, tries: Some((*to, tries)) };
                match tries {
                    1 => record.step(activity),
                    ..=MAX_TRIES => {}
                    _ => return Err(format!("some hosts answer, and get no further than {activity}")),
                }
                self.host.advance(*to, &authority.id, record).await?;
            }
            RotationPhase::Revoke => {
                let revoked = self.host.revoke(&self.order.keep_logins).await?;
                if !revoked.is_empty() {
                    record.step(format!("revoked logins: {}", revoked.join(", ")));
                }
                notes.is_revoked = true;
            }
        }
        Ok(())
    }

    fn postcondition(&self, at: &Position<Self>, hosts: &Hosts) -> Result<String, Shortfall> {
        let hosts = hosts.as_ref().map_err(|why| self.without_hosts(&at.notes, why).after(Duration::ZERO))?;
        match self.choose(&at.notes, hosts) {
            Next::Conclude => {
                let names = hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(", ");
                let kept = not_replaced(reports(hosts).map(|(_, report)| report)).map(|text| format!("; {text}"));
                let is_fleet = reports(hosts).any(|(_, report)| report.fleet_authority.is_some());
                let key = if is_fleet { ", and the platform the fleet's new key" } else { "" };
                let next = format!("now give applications the new ca.pem{key}{}", kept.unwrap_or_default());
                Ok(format!("{names} accept only new certificates and passwords; {next}"))
            }
            Next::Wait(shortfall) => Err(shortfall.after(Duration::ZERO)),
            Next::Do(phase) => {
                Err(self.shortfall(&at.notes, hosts, format!("next is {}", self.describe(&phase).activity)))
            }
        }
    }

    async fn clean_up(&mut self, _: RunResult) {
        self.host.end().await;
    }
}
