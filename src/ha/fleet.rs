//! The rules of a fleet: what `pgherd up` does next on its machine. Each step is chosen from the present state, so a
//! crash at any point needs no repair.
//!
//! Only a conditional write in the record begins a generation, and only its founder creates or restores a cluster.
//! A host writes its report before it reads the record, and a founder reads the reports after its claim. So either
//! the host sees the new generation and does not start, or the founder sees the host and waits until it has stopped.
//! The other hosts cannot tell a dead host from one that runs, but neither writes reports nor answers. So a new
//! generation needs the owner's consent: `recover_after`, or `pgherdctl fleet recover`.
//!
//! Elsewhere: `cluster/fleet.rs` has the record, `setup/up` executes the steps, and `etcd/step.rs` moves the servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgherd_cluster::fleet::{DataOrigin, FleetRecord, FleetState, Generation, HostPhase, HostReport};
use pgherd_config::fleet::FleetPolicy;

mod handover;
mod reason;
mod silence;

pub use handover::{ShutdownStep, at_shutdown, keeps_server};
pub use reason::WaitReason;
pub use silence::Silences;

/// After so many generations in a row without a leader, the next one needs the owner's order. Each attempt sets data
/// aside, and may go back further than the one before.
const MAX_FAILED_GENERATIONS: u64 = 3;

/// All that a decision may read.
#[derive(Clone, Copy, Debug)]
pub struct FleetSight<'a> {
    /// The size and the waiting times.
    pub policy: &'a FleetPolicy,
    /// The name of this host.
    pub name: &'a str,
    /// What it has written before it has read the record.
    pub report: &'a HostReport,
    /// What else it knows of itself.
    pub own: &'a OwnFacts,
    /// The record; or for how long it could not be read.
    pub record: Result<&'a FleetRecord, Duration>,
    /// What it has measured of the others.
    pub silences: &'a Silences,
}

/// What a host does not report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnFacts {
    /// Its programs were started, and not stopped since.
    pub is_started: bool,
    /// The system identifier of this host's data directory.
    pub system_id: Option<String>,
    /// By the wall clock, which outlasts a boot: how long ago the record last had this host's generation as the
    /// latest. `None`: it has had a later one.
    pub confirmed: Option<Duration>,
    /// A majority of the DCS of this host's generation answers, and counts this host as one of its own.
    pub is_vouched_for: bool,
    /// If it leads: what the record should have.
    pub state: Option<FleetState>,
    /// The hosts for which its invitation was made.
    pub invited: BTreeSet<String>,
    /// This host's certificate authority is not the one in the record: a rotation is replacing it.
    pub has_other_authority: bool,
    /// The authority in the record has replaced that of this host: the host was forgotten before a rotation.
    pub is_shut_out: bool,
    /// By name: the REST API of each member in its DCS.
    pub members: BTreeMap<String, String>,
}

/// What a machine does next.
#[derive(Clone, Debug, PartialEq)]
pub enum FleetStep {
    /// Look again after a beat.
    Wait(WaitReason),
    /// Start its programs.
    Start,
    /// Stop PostgreSQL and etcd, because there is a later generation.
    GiveWay,
    /// Stop them, and note that the cluster has forgotten this host.
    Withdraw,
    /// Race for this generation.
    Claim(Generation),
    /// Count its data as those of the latest generation.
    Enter,
    /// Set earlier files aside, and write those of the first member of an empty cluster.
    Create,
    /// The same for a member that restores the backups.
    Restore,
    /// Let its member lead the generation, by the procedure in `operations/generation.rs`.
    Recover,
    /// Set the files of another generation aside, and join.
    Join {
        /// The address of the leader's REST API.
        api: String,
        /// Of the invitation.
        token: String,
    },
    /// Give the record the key that follows from the new certificate authority.
    ReplaceKey,
    /// Encrypt the rest of the record with that key.
    EndEarlierKey,
    /// Write the state.
    Publish(FleetState),
    /// Write a report in the place of a member that has none.
    Enlist {
        /// Of the member.
        name: String,
        /// The address of its REST API.
        api: String,
    },
    /// Make an invitation for these hosts.
    Invite(BTreeSet<String>),
    /// Remove these hosts from the cluster and from the record, at once: etcd then gives no seat to one of them.
    Forget(Vec<String>),
}

/// Returns the next step of a machine.
#[must_use]
pub fn decide(sight: &FleetSight<'_>) -> FleetStep {
    let step = match sight.record {
        Ok(record) => Rules { sight, record }.next(),
        Err(unread) => without_record(sight, unread),
    };
    let lacks_dcs =
        matches!(sight.report.phase, HostPhase::NotReady | HostPhase::Streams) && !sight.report.has_majority;
    let is_idle = matches!(step, FleetStep::Wait(WaitReason::Content | WaitReason::Election));
    if lacks_dcs && is_idle { FleetStep::Wait(WaitReason::Dcs) } else { step }
}

/// An outage of the repository stops no member. After a boot, a host waits for it a while, and then starts only beside
/// a leader of its own generation. `fleet recover` may have begun a later one a minute after the host went off.
fn without_record(sight: &FleetSight<'_>, unread: Duration) -> FleetStep {
    let FleetSight { policy, own, report, .. } = sight;
    let has_waited = report.phase == HostPhase::NotReady && !own.is_started && unread >= policy.patience();
    if !has_waited || own.confirmed.is_none() {
        FleetStep::Wait(WaitReason::NoRecord)
    } else if own.is_vouched_for && report.sees_leader {
        FleetStep::Start
    } else {
        FleetStep::Wait(WaitReason::GenerationUnknown)
    }
}

fn needs_invitation(report: &HostReport) -> bool {
    matches!(report.phase, HostPhase::New | HostPhase::Superseded | HostPhase::Forgotten)
}

struct Rules<'a> {
    sight: &'a FleetSight<'a>,
    record: &'a FleetRecord,
}

impl<'a> Rules<'a> {
    /// The first rule that matches decides.
    fn next(&self) -> FleetStep {
        let FleetSight { report, own, .. } = self.sight;
        let (latest, founding) = (self.record.number(), self.own_founding());
        let has_member = report.api.is_some();
        match report.generation {
            None if has_member => return self.adopt(),
            Some(number) if number < latest && founding == Some(&DataOrigin::Survivor) => return FleetStep::Enter,
            Some(number) if number < latest && has_member && report.phase != HostPhase::Superseded => {
                return FleetStep::GiveWay;
            }
            Some(_) | None => {}
        }
        if report.phase == HostPhase::Left {
            return FleetStep::Wait(WaitReason::Left);
        }
        // An external DCS still admits such a host. As the leader, it would bring the old key of the record back.
        if own.is_shut_out && !needs_invitation(report) {
            return FleetStep::Withdraw;
        }
        if let Some(name) = self.unsettled(self.sight.policy.patience(), latest).filter(|_| founding.is_some()) {
            return FleetStep::Wait(WaitReason::Unsettled(name.to_owned()));
        }
        if needs_invitation(report) {
            return founding.map_or_else(|| self.join(), |origin| self.found(origin));
        }
        match (report.phase, founding) {
            _ if !own.is_started => FleetStep::Start,
            // The repository is older than this host. It must not replace what a later one has written there.
            _ if report.generation > Some(latest) => FleetStep::Wait(WaitReason::Content),
            (HostPhase::Leads, Some(DataOrigin::Survivor | DataOrigin::Backups)) if report.recovered.is_none() => {
                FleetStep::Recover
            }
            (HostPhase::Leads, _) => self.lead(),
            (HostPhase::NotReady, None) if !report.has_majority && self.is_dropped() => FleetStep::Withdraw,
            (_, Some(DataOrigin::Survivor)) => FleetStep::Recover,
            (_, Some(DataOrigin::New | DataOrigin::Backups | DataOrigin::Adopted { .. })) => {
                FleetStep::Wait(WaitReason::OwnMember)
            }
            (HostPhase::NotReady, None) if report.sees_leader && self.record.is_paused() => {
                FleetStep::Wait(WaitReason::Resume)
            }
            (_, None) if report.sees_leader => FleetStep::Wait(WaitReason::Content),
            (_, None) => self.without_leader(),
        }
    }

    /// The origin of the latest generation, if this host has won it and has not yet led it.
    fn own_founding(&self) -> Option<&'a DataOrigin> {
        let generation = self.record.generation.as_ref().filter(|it| it.founder == self.sight.name)?;
        Some(&generation.origin)
            .filter(|origin| !self.record.is_established() && !matches!(origin, DataOrigin::Adopted { .. }))
    }

    fn others(&self) -> impl Iterator<Item = (&'a str, &'a HostReport)> {
        self.record.hosts.iter().map(|(name, report)| (&**name, report)).filter(|(name, _)| *name != self.sight.name)
    }

    /// This host, and the others that write their reports.
    fn present(&self) -> impl Iterator<Item = (&'a str, &'a HostReport)> {
        let is_present = |(name, report): &(&str, &HostReport)| {
            self.sight.silences.is_present(name) && report.phase != HostPhase::Farewell
        };
        self.others().filter(is_present).chain([(self.sight.name, self.sight.report)])
    }

    /// Another host that may run a member of a generation before `number`, and has not been silent for this time.
    fn unsettled(&self, limit: Duration, number: u64) -> Option<&'a str> {
        let may_run = |report: &HostReport| {
            let has_stopped = matches!(report.phase, HostPhase::New | HostPhase::Superseded);
            report.generation.is_some_and(|its| its < number) && !has_stopped
        };
        self.others()
            .find(|(name, report)| may_run(report) && self.sight.silences.of(name) < limit)
            .map(|(name, _)| name)
    }

    /// A host that was off for long may reach none of the etcd servers that it knows, so none can tell it.
    fn is_dropped(&self) -> bool {
        let is_listed = |state: &FleetState| state.hosts.iter().any(|name| name == self.sight.name);
        let has_leader =
            self.present().any(|(_, report)| self.record.is_ready(report) && report.phase == HostPhase::Leads);
        let has_list = self.sight.policy.has_own_etcd && self.record.is_established();
        has_leader && has_list && !self.record.state.as_ref().is_some_and(is_listed)
    }

    /// A member from before this record belongs to the fleet only if it ran when that was created.
    fn adopt(&self) -> FleetStep {
        let FleetSight { name, own, .. } = self.sight;
        match self.record.generation.as_ref().map(|generation| &generation.origin) {
            Some(DataOrigin::Adopted { system_id, members })
                if own.system_id.as_ref() == Some(system_id) && members.iter().any(|member| member == name) =>
            {
                FleetStep::Enter
            }
            Some(_) | None => FleetStep::Wait(WaitReason::Foreign),
        }
    }

    /// The only way to an empty cluster.
    fn found(&self, origin: &DataOrigin) -> FleetStep {
        match origin {
            _ if self.record.has_backup => FleetStep::Restore,
            DataOrigin::New => FleetStep::Create,
            DataOrigin::Backups | DataOrigin::Survivor | DataOrigin::Adopted { .. } => {
                FleetStep::Wait(WaitReason::NoBackup)
            }
        }
    }

    fn join(&self) -> FleetStep {
        let is_current = |report: &&HostReport| report.generation == Some(self.record.number());
        let members = || self.present().map(|(_, report)| report).filter(is_current);
        let leaders = members().filter(|report| report.phase == HostPhase::Leads);
        match leaders.filter_map(|report| report.api.clone().zip(report.invitation.clone())).next() {
            Some((api, token)) => FleetStep::Join { api, token },
            None if self.record.is_established() && members().any(|report| report.sees_leader) => {
                FleetStep::Wait(WaitReason::Invitation)
            }
            None => self.without_leader(),
        }
    }

    /// The leader's host writes the state, invites and forgets. It invites no host to a new cluster before the first
    /// backup: until the state is written, another founder would create the cluster again.
    fn lead(&self) -> FleetStep {
        let Some(state) = &self.sight.own.state else { return FleetStep::Wait(WaitReason::OwnMember) };
        if self.own_founding() == Some(&DataOrigin::New) && !self.record.has_backup {
            return FleetStep::Wait(WaitReason::FirstBackup);
        }
        if self.record.has_earlier_key {
            return FleetStep::EndEarlierKey;
        }
        // The hosts that `rotate authority` shuts out have the present key, so that must not open the new secrets.
        let is_rotated = self.record.state.as_ref().is_some_and(|old| old.authority_key() != state.authority_key());
        if is_rotated && !self.record.has_key_of_authority {
            return FleetStep::ReplaceKey;
        }
        if self.record.state.as_ref() != Some(state) {
            return FleetStep::Publish(state.clone());
        }
        if let Some((name, api)) =
            self.sight.own.members.iter().find(|(name, _)| !self.record.hosts.contains_key(*name))
        {
            return FleetStep::Enlist { name: name.clone(), api: api.clone() };
        }
        let waiting = self.present().filter(|(_, report)| needs_invitation(report));
        let waiting: BTreeSet<String> = waiting.map(|(name, _)| name.to_owned()).collect();
        // An invitation by the new authority would outlast the rotation, and the hosts that it shuts out could read it.
        if !waiting.is_subset(&self.sight.own.invited) && !self.sight.own.has_other_authority {
            return FleetStep::Invite(waiting);
        }
        if state.is_paused() { FleetStep::Wait(WaitReason::Content) } else { self.forget() }
    }

    fn forget(&self) -> FleetStep {
        let FleetSight { policy, silences, .. } = self.sight;
        let is_whole =
            self.present().filter(|(_, it)| self.record.is_ready(it) && !it.is_leaving).count() >= policy.size;
        let (mut due, mut waiting) = (Vec::new(), WaitReason::Content);
        for (name, report) in self.others() {
            let (silence, has_gone) = (silences.of(name), report.phase == HostPhase::Farewell);
            if silence.is_zero() && !has_gone {
                continue;
            }
            let is_replaced = report.api.is_some() && self.present().any(|(_, other)| other.api == report.api);
            let is_over = has_gone || silence >= policy.forget_after;
            if is_replaced || (is_over && (is_whole || report.api.is_none())) {
                due.push(name.to_owned());
            } else if is_over {
                waiting = WaitReason::Replacement(name.to_owned());
            } else {
                waiting = WaitReason::Silent(name.to_owned(), policy.forget_after - silence);
            }
        }
        if due.is_empty() { FleetStep::Wait(waiting) } else { FleetStep::Forget(due) }
    }

    fn without_leader(&self) -> FleetStep {
        let origin = match &self.record.generation {
            None => Ok(DataOrigin::New),
            Some(last) if self.record.state.is_none() && last.origin == DataOrigin::New => {
                self.after_first_founder(last)
            }
            Some(last) => self.may_recover(last).and_then(|()| self.source()),
        };
        let (number, founder) = (self.record.number() + 1, self.sight.name.to_owned());
        let has_cluster = |(_, report): (&str, &HostReport)| report.generation >= Some(number) || report.sees_leader;
        match origin {
            // The record has lost files, or a member is not the fleet's.
            Ok(_) if self.present().any(has_cluster) => FleetStep::Wait(WaitReason::Election),
            Ok(origin) => FleetStep::Claim(Generation { number, founder, origin }),
            Err(reason) => FleetStep::Wait(reason),
        }
    }

    /// No client has had the passwords of a cluster that never had a state, so its founder is replaced without consent.
    fn after_first_founder(&self, last: &Generation) -> Result<DataOrigin, WaitReason> {
        let limit = 2 * self.sight.policy.patience();
        let is_lost = |name: &str| self.sight.silences.of(name) >= limit;
        let mut members = self.record.hosts.iter().filter(|(_, report)| report.generation == Some(last.number));
        match is_lost(&last.founder) && members.all(|(name, _)| is_lost(name)) {
            true => Ok(DataOrigin::New),
            false => Err(WaitReason::Founder(last.founder.clone())),
        }
    }

    /// For how long the last generation has lacked the hosts without which it cannot have a leader.
    fn lost_for(&self, last: &Generation) -> Duration {
        let silences = self.sight.silences;
        // A host without `pgherd up` writes no report, so only the owner can know that it is lost.
        let silence = |name: &String| match self.record.hosts.contains_key(name) || !silences.is_ordered() {
            true => silences.of(name),
            false => silences.leaderless(),
        };
        let Some(state) = self.record.state.as_ref().filter(|_| self.record.is_established()) else {
            return silence(&last.founder).min(silences.leaderless());
        };
        // The voters may have changed after the last state, so the members count, too. On request, any one does.
        let members = self.record.hosts.iter().filter(|(_, report)| report.generation == Some(last.number));
        let groups =
            [Vec::from_iter(state.voters.iter().map(silence)), members.map(|(name, _)| silence(name)).collect()];
        let of_half = |mut times: Vec<Duration>| {
            times.sort_unstable();
            (if silences.is_ordered() { times.last() } else { times.get(times.len() / 2) }).copied()
        };
        groups.into_iter().filter_map(of_half).max().unwrap_or_default().min(silences.leaderless())
    }

    /// Whether the last generation is over.
    fn may_recover(&self, last: &Generation) -> Result<(), WaitReason> {
        let FleetSight { policy, silences, .. } = self.sight;
        let (is_ordered, lost_for) = (silences.is_ordered(), self.lost_for(last));
        let may_go_on =
            |(_, report): (&str, &HostReport)| policy.may_get_leader(report) && report.generation == Some(last.number);
        if lost_for.is_zero() || self.present().any(may_go_on) {
            let is_founded = self.record.is_established() || last.founder == self.sight.name;
            return Err(if is_founded { WaitReason::Election } else { WaitReason::Founder(last.founder.clone()) });
        }
        let (machines, limit) = (self.present().count(), policy.recover_after);
        let failed = self.record.state.as_ref().map_or(0, |state| last.number.saturating_sub(state.generation));
        let limit = match limit {
            _ if is_ordered => policy.patience(),
            None => return Err(WaitReason::Order),
            Some(_) if self.record.is_paused() => return Err(WaitReason::Paused),
            Some(_) if failed >= MAX_FAILED_GENERATIONS => return Err(WaitReason::FailedRecoveries(failed)),
            Some(limit) if lost_for >= limit && 2 * machines <= policy.size => {
                return Err(WaitReason::Machines(machines));
            }
            Some(limit) => limit,
        };
        if lost_for < limit {
            return Err(WaitReason::Recovery(limit - lost_for));
        }
        // It may have the most WAL, and it could not learn of a new generation.
        let is_in_doubt = |(name, report): &(&str, &HostReport)| {
            report.wal.is_some() && !silences.is_present(name) && silences.of(name) < limit
        };
        self.others().find(is_in_doubt).map_or(Ok(()), |(name, _)| Err(WaitReason::Unsettled(name.to_owned())))
    }

    /// The survivor with the most WAL founds the next generation. Without one, any machine restores the backups.
    /// A survivor replays the archive, but one that is a timeline behind may have diverged from it, and one that is far
    /// behind may need WAL that has expired.
    fn source(&self) -> Result<DataOrigin, WaitReason> {
        let written = self.record.state.as_ref().map_or(1, |state| state.generation);
        let has_data = |report: &HostReport| {
            let is_member = !matches!(report.phase, HostPhase::Forgotten | HostPhase::Left);
            // A timeline of 0 is an unknown one.
            let positions = report.wal.zip(self.record.archived).filter(|_| self.record.has_backup);
            let is_outdated = positions.is_some_and(|(own @ (timeline, end), archived)| match timeline.0 {
                0 => end < archived.1,
                1.. => own < archived,
            });
            report.wal.is_some() && report.generation >= Some(written) && is_member && !is_outdated
        };
        let survivors = self.present().filter(|(_, report)| has_data(report));
        match survivors.max_by_key(|(name, report)| (report.wal, Reverse(*name))) {
            Some((name, _)) if name == self.sight.name => Ok(DataOrigin::Survivor),
            Some((name, _)) => Err(WaitReason::Founder(name.to_owned())),
            None if self.record.has_backup => Ok(DataOrigin::Backups),
            None => Err(WaitReason::NoBackup),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: FleetPolicy =
        FleetPolicy { size: 3, forget_after: Duration::from_secs(600), recover_after: None, has_own_etcd: true };

    fn step(name: &str, report: &HostReport, own: &OwnFacts, record: &FleetRecord) -> FleetStep {
        decide(&FleetSight { policy: &POLICY, name, report, own, record: Ok(record), silences: &Silences::default() })
    }

    #[test]
    fn a_member_says_what_holds_it_up() {
        for (phase, is_paused, has_majority, reason) in [
            (HostPhase::NotReady, true, true, WaitReason::Resume),
            (HostPhase::NotReady, false, true, WaitReason::Content),
            (HostPhase::Streams, true, true, WaitReason::Content),
            (HostPhase::NotReady, false, false, WaitReason::Dcs),
            (HostPhase::Streams, false, false, WaitReason::Dcs),
        ] {
            let config = [("pause".to_owned(), is_paused.into())].into_iter().collect();
            let record =
                FleetRecord { state: Some(FleetState { config, ..FleetState::default() }), ..FleetRecord::default() };
            let report =
                HostReport { generation: Some(0), phase, has_majority, sees_leader: true, ..HostReport::default() };
            let own = OwnFacts { is_started: true, ..OwnFacts::default() };
            assert_eq!(step("a", &report, &own, &record), FleetStep::Wait(reason), "{phase:?} {is_paused}");
        }
    }

    #[test]
    fn a_member_without_reports_is_enlisted_and_holds_up_a_recovery() {
        let state = FleetState {
            generation: 1,
            voters: vec!["a".to_owned(), "b".to_owned(), "c".to_owned()],
            ..FleetState::default()
        };
        let generation = Some(Generation { number: 1, founder: "a".to_owned(), origin: DataOrigin::New });
        let mut record =
            FleetRecord { generation, state: Some(state.clone()), has_backup: true, ..FleetRecord::default() };
        let leader = HostReport {
            counter: 1,
            beat_ms: 1000,
            generation: Some(1),
            phase: HostPhase::Leads,
            ..HostReport::default()
        };
        record.hosts = ["a", "b"].map(|name| (name.to_owned(), leader.clone())).into();
        let members = ["a", "b", "c"].map(|name| (name.to_owned(), format!("{name}:8008"))).into();
        let own = OwnFacts { is_started: true, state: Some(state), members, ..OwnFacts::default() };
        assert_eq!(
            step("a", &leader, &own, &record),
            FleetStep::Enlist { name: "c".to_owned(), api: "c:8008".to_owned() }
        );

        record.hosts.insert("c".to_owned(), HostReport::in_place_of_host("c:8008", 1, Duration::from_secs(1), 0));
        let claim = Generation { number: 2, founder: "new".to_owned(), origin: DataOrigin::Backups };
        for (answering, expected) in
            [("c", FleetStep::Wait(WaitReason::Unsettled("c".to_owned()))), ("", FleetStep::Claim(claim))]
        {
            let mut silences = Silences::default();
            for counter in 0..3 {
                record.order = Some(counter);
                silences.observe(&record, &[answering.to_owned()].into(), POLICY.forget_after);
            }
            let (report, own) = (&HostReport::default(), &OwnFacts::default());
            let sight =
                FleetSight { policy: &POLICY, name: "new", report, own, record: Ok(&record), silences: &silences };
            assert_eq!(decide(&sight), expected, "{answering}");
        }
    }

    #[test]
    fn only_the_authority_in_the_record_invites() {
        let state = Some(FleetState { generation: 1, ..FleetState::default() });
        let leader = HostReport { generation: Some(1), phase: HostPhase::Leads, ..HostReport::default() };
        let generation = Some(Generation { number: 1, founder: "a".to_owned(), origin: DataOrigin::New });
        let mut record = FleetRecord { generation, state: state.clone(), ..FleetRecord::default() };
        for phase in [HostPhase::New, HostPhase::Superseded, HostPhase::Forgotten] {
            let mut silences = Silences::default();
            for counter in 1..3 {
                record.hosts.insert("b".to_owned(), HostReport { counter, beat_ms: 1000, phase, ..Default::default() });
                silences.observe(&record, &BTreeSet::new(), Duration::from_secs(1));
            }
            for (has_other_authority, expected) in
                [(false, FleetStep::Invite(["b".to_owned()].into())), (true, FleetStep::Wait(WaitReason::Content))]
            {
                let own =
                    &OwnFacts { is_started: true, state: state.clone(), has_other_authority, ..Default::default() };
                let (report, silences) = (&leader, &silences);
                let sight = FleetSight { policy: &POLICY, name: "a", report, own, record: Ok(&record), silences };
                assert_eq!(decide(&sight), expected, "{phase:?}");
            }
        }
    }

    #[test]
    fn recoveries_that_keep_failing_need_an_order() {
        let policy = &FleetPolicy { size: 1, recover_after: Some(Duration::from_secs(60)), ..POLICY };
        for (number, is_ordered, is_claimed) in [(2, false, true), (3, false, true), (4, false, false), (4, true, true)]
        {
            let mut record = FleetRecord {
                generation: Some(Generation { number, founder: "lost".to_owned(), origin: DataOrigin::Backups }),
                state: Some(FleetState { generation: 1, ..FleetState::default() }),
                hosts: [("lost".to_owned(), HostReport::in_place_of_host("a:8008", number, policy.beat(), 0))].into(),
                has_backup: true,
                ..FleetRecord::default()
            };
            let mut silences = Silences::default();
            for counter in 0..3 {
                record.order = is_ordered.then_some(counter);
                silences.observe(&record, &BTreeSet::new(), policy.forget_after);
            }
            let (report, own) = (&HostReport::default(), &OwnFacts::default());
            let step =
                decide(&FleetSight { policy, name: "new", report, own, record: Ok(&record), silences: &silences });
            let claim = Generation { number: number + 1, founder: "new".to_owned(), origin: DataOrigin::Backups };
            let expected =
                if is_claimed { FleetStep::Claim(claim) } else { FleetStep::Wait(WaitReason::FailedRecoveries(3)) };
            assert_eq!(step, expected, "generation {number}, ordered: {is_ordered}");
        }
    }

    #[test]
    fn a_survivor_founds_a_generation_unless_the_archive_is_ahead() {
        use pgherd_cluster::{Lsn, Timeline};
        for (timeline, archived, has_backup, origin) in [
            (2, (1, 1 << 32), true, DataOrigin::Survivor),
            (2, (2, 0), true, DataOrigin::Survivor),
            (2, (2, 1 << 32), true, DataOrigin::Backups),
            (2, (3, 0), true, DataOrigin::Backups),
            (2, (3, 0), false, DataOrigin::Survivor),
            (0, (2, 0), true, DataOrigin::Survivor),
            (0, (2, 1 << 32), true, DataOrigin::Backups),
        ] {
            let wal = Some((Timeline(timeline), Lsn(9)));
            let report = &HostReport { generation: Some(1), wal, ..HostReport::default() };
            let archived = Some((Timeline(archived.0), Lsn(archived.1)));
            let record = &FleetRecord { has_backup, archived, ..FleetRecord::default() };
            let (own, silences) = (&OwnFacts::default(), &Silences::default());
            let sight = &FleetSight { policy: &POLICY, name: "a", report, own, record: Ok(record), silences };
            assert_eq!(Rules { sight, record }.source(), Ok(origin), "{wal:?}, {archived:?}");
        }
    }

    #[test]
    fn only_the_members_that_ran_are_adopted() {
        let adopted = DataOrigin::Adopted { system_id: "7".to_owned(), members: vec!["a".to_owned()] };
        for (origin, name, system_id, is_adopted) in [
            (Some(adopted.clone()), "a", Some("7"), true),
            (Some(adopted.clone()), "lost", Some("7"), false),
            (Some(adopted.clone()), "a", Some("8"), false),
            (Some(adopted), "a", None, false),
            (Some(DataOrigin::New), "a", Some("7"), false),
            (Some(DataOrigin::Survivor), "a", Some("7"), false),
            (None, "a", Some("7"), false),
        ] {
            let generation = origin.map(|origin| Generation { number: 1, founder: "a".to_owned(), origin });
            let record = &FleetRecord { generation, ..FleetRecord::default() };
            let report = &HostReport { api: Some(String::new()), phase: HostPhase::NotReady, ..HostReport::default() };
            let own = &OwnFacts { system_id: system_id.map(str::to_owned), ..OwnFacts::default() };
            let expected = if is_adopted { FleetStep::Enter } else { FleetStep::Wait(WaitReason::Foreign) };
            assert_eq!(step(name, report, own, record), expected, "{name} {system_id:?} {record:?}");
        }
    }
}
