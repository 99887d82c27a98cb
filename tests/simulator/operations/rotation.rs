//! The model of the hosts' files for `rotate authority`: the three members and an arbiter. After each step of one host,
//! all must still work together.

use std::time::Duration;

use async_trait::async_trait;
use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::rotation::{HostReport, RotationOrder, Stage as Reached, StagedAuthority};
use pgherd::ctl::view::OperationState;
use pgherd::operations::host::OperationHost as _;
use pgherd::operations::record::RunRecord;
use pgherd::operations::rotate::{RotatingHost, RotationHost};
use tokio::time::sleep;

use super::host::{ModelHost, WORK_TIME};
use super::stage::Stage;
use crate::simulation::SimResult;

const ARBITER: usize = 3;

/// An authority is named by that of its predecessor and a suffix.
const FIRST: &str = "ca";

pub(super) struct HostFiles {
    reports: [HostReport; 4],
    /// The authorities whose secrets each host has got.
    known: [Vec<String>; 4],
    made: u32,
    /// The commits of new passwords, by authority.
    passwords: Vec<(String, u64)>,
    /// The authority that all hosts had when the logins were revoked.
    revoked_at: Option<String>,
    silent: Option<usize>,
    forgotten: Option<usize>,
    /// Another site has taken over.
    is_deposed: bool,
}

impl Default for HostFiles {
    fn default() -> Self {
        let report = HostReport { issuer: FIRST.to_owned(), trusts: FIRST.to_owned(), ..HostReport::default() };
        let (reports, known) = ([(); 4].map(|()| report.clone()), [(); 4].map(|()| vec![FIRST.to_owned()]));
        Self {
            reports,
            known,
            made: 0,
            passwords: Vec::new(),
            revoked_at: None,
            silent: None,
            forgotten: None,
            is_deposed: false,
        }
    }
}

impl HostFiles {
    fn present(&self) -> impl Iterator<Item = (usize, &HostReport)> {
        self.reports.iter().enumerate().filter(|(index, _)| self.forgotten != Some(*index))
    }

    /// Whether nothing opens the cluster that a forgotten host has, or that all had at first. `wal`: the leader's.
    pub(super) fn is_rotated(&self, wal: &[u64]) -> bool {
        let id = &self.present().next().unwrap().1.issuer;
        let has_passwords =
            self.passwords.iter().rfind(|(_, commit)| wal.contains(commit)).is_some_and(|it| it.0 == *id);
        has_passwords
            && self.present().all(|(_, report)| report.stage(id) == Reached::Finished)
            && self.forgotten.is_none_or(|gone| !self.known[gone].contains(id))
            && self.revoked_at.as_ref() == Some(id)
    }

    fn step(&mut self, index: usize, to: Reached, new: &StagedAuthority) {
        let report = &mut self.reports[index];
        match to {
            Reached::Unprepared | Reached::Prepared if index == ARBITER => report.public_key = Some("key".to_owned()),
            Reached::Unprepared | Reached::Prepared => {
                report.staged = Some(new.clone());
                self.known[index].push(new.id.clone());
            }
            Reached::Certified => (report.issuer, report.public_key) = (new.id.clone(), None),
            Reached::Trusting => report.trusts.clone_from(&new.id),
            Reached::Switched => report.uses_passwords = true,
            Reached::Finished => (report.staged, report.uses_passwords) = (None, false),
        }
        for ((_, one), (index, other)) in self.present().flat_map(|one| self.present().map(move |other| (one, other))) {
            assert!(other.issuer.starts_with(&one.trusts), "{one:?} cannot verify {other:?}");
            let accepts = index == ARBITER || self.known[index].contains(&one.issuer);
            assert!(!one.uses_passwords || accepts, "{other:?} refuses the password of {one:?}");
        }
    }
}

impl ModelHost {
    fn host_name(&self, index: usize) -> String {
        if index == ARBITER { "arbiter".to_owned() } else { self.servers.names[index].to_string() }
    }

    fn answers(&self, index: usize) -> bool {
        let is_up = index == ARBITER || self.servers.state().servers[index].is_up();
        is_up && self.world.lock().files.silent != Some(index)
    }
}

#[async_trait]
impl RotationHost for ModelHost {
    async fn look(&self) -> Result<Vec<RotatingHost>, String> {
        if self.other_writer().is_some() {
            return Err("only the writer can set passwords".to_owned());
        }
        let view = self.cluster().await.ok_or("the DCS does not answer")?;
        let leader = view.leader_name().ok_or("the cluster has no leader")?.to_string();
        let present: Vec<_> = self.world.lock().files.present().map(|(index, it)| (index, it.clone())).collect();
        let host = |(index, mut report): (usize, HostReport)| {
            if let Some(staged) = &report.staged {
                let commits = self.world.lock().files.passwords.clone();
                let wal = &self.servers.state().servers[index].wal;
                report.server_lacks_passwords = !commits.iter().any(|(id, at)| *id == staged.id && wal.contains(at));
                report.pending = (report.uses_passwords && report.server_lacks_passwords).then(|| "replay".to_owned());
            }
            let name = self.host_name(index);
            let report = if self.answers(index) { Ok(report) } else { Err("silent".to_owned()) };
            RotatingHost {
                leads: name == leader,
                group: None,
                name,
                report,
                server_trusts: None,
                other_clusters: Vec::new(),
            }
        };
        Ok(present.into_iter().map(host).collect())
    }

    fn other_writer(&self) -> Option<String> {
        self.world.lock().files.is_deposed.then(|| "west".to_owned())
    }

    async fn begin(&self, hosts: &[String]) -> Result<StagedAuthority, String> {
        sleep(WORK_TIME / 2).await;
        let new = {
            let files = &mut self.world.lock().files;
            files.made += 1;
            let id = format!("{}/{}.", files.reports[self.index].trusts, files.made);
            let new = StagedAuthority { id, hosts: hosts.to_vec() };
            files.step(self.index, Reached::Prepared, &new);
            new
        };
        sleep(WORK_TIME / 2).await;
        Ok(new)
    }

    async fn advance(&self, to: Reached, id: &str, _: &RunRecord) -> Result<(), String> {
        let own = self.world.lock().files.reports[self.index].staged.clone().filter(|staged| staged.id == id);
        let named = StagedAuthority { id: id.to_owned(), hosts: Vec::new() };
        let new =
            own.or((to > Reached::Certified).then_some(named)).ok_or("this member has not got the new secrets")?;
        if to == Reached::Switched {
            sleep(WORK_TIME / 4).await;
            let commit =
                self.servers.state().servers.iter().find(|it| it.is_writable()).map(|it| it.wal.last().copied());
            let Some(commit) = commit.flatten() else { return Ok(()) };
            self.world.lock().files.passwords.push((id.to_owned(), commit));
        }
        for index in 0..=ARBITER {
            sleep(WORK_TIME / 4).await;
            let is_reachable = self.cluster().await.is_some() && self.answers(index);
            let files = &mut self.world.lock().files;
            if is_reachable && files.forgotten != Some(index) && files.reports[index].stage(id) < to {
                files.step(index, to, &new);
            }
        }
        Ok(())
    }

    async fn revoke(&self, _: &[String]) -> Result<Vec<String>, String> {
        sleep(WORK_TIME / 2).await;
        self.cluster().await.ok_or("the DCS does not answer")?;
        let issuer = self.world.lock().files.reports[self.index].issuer.clone();
        self.world.lock().files.revoked_at = Some(issuer);
        sleep(WORK_TIME / 2).await;
        Ok(Vec::new())
    }

    async fn end(&self) {}
}

pub(super) fn order(stage: &Stage) -> Order {
    let members = (0..ARBITER).map(|index| stage.sim.name(index).to_string());
    let hosts = members.chain(["arbiter".to_owned()]).collect();
    Order::RotateAuthority(RotationOrder { hosts, ..RotationOrder::default() })
}

/// A standby or the arbiter falls silent in each phase. It returns or is forgotten, before or after the run gives up.
#[test]
fn a_silent_host_is_named_and_waited_for() {
    let (_, phases) = crate::seeds::in_paused_time(super::table::phases("rotate")).unwrap();
    for (phase, _) in &phases[..phases.len() - 1] {
        for case in 0..8 {
            let [is_arbiter, is_forgotten, is_late] = [1, 2, 4].map(|bit| case & bit != 0);
            let lost = lose_a_host(phase, is_arbiter, is_forgotten, is_late);
            crate::seeds::in_paused_time(lost).unwrap_or_else(|why| panic!("{phase}, case {case}: {}", why.message));
        }
    }
}

async fn lose_a_host(phase: &serde_json::Value, is_arbiter: bool, is_forgotten: bool, is_late: bool) -> SimResult {
    let mut stage = Stage::new().await?;
    let order = order(&stage);
    let mut id = stage.give(&order, OrderTerms::default()).await?.unwrap();
    stage.until("the phase", |stage| super::phase(stage, &id) == *phase).await?;
    let lost = if is_arbiter { ARBITER } else { (stage.sim.leader().unwrap() + 1) % ARBITER };
    let name = if is_arbiter { "arbiter".to_owned() } else { stage.sim.name(lost).to_string() };
    stage.world.lock().files.silent = Some(lost);
    stage.run_for(Duration::from_secs(20)).await?;
    assert!(stage.run(&id).activity.contains(&name), "{:?}", stage.run(&id));
    if is_late {
        let (state, text) = stage.outcome(&id).await?;
        assert!(state == OperationState::Failed && text.contains(&name), "{text}");
    }
    stage.world.lock().files.silent = None;
    stage.world.lock().files.forgotten = is_forgotten.then_some(lost);
    if is_late {
        id = stage.give(&order, OrderTerms::default()).await?.unwrap();
    }
    let (state, text) = stage.outcome(&id).await?;
    if state == OperationState::Done && super::is_reached(&order, &stage).await {
        return Ok(());
    }
    Err(stage.sim.failure(format!("{state:?}: {text}; {:?}", stage.world.lock().files.reports)))
}

#[test]
fn a_rotation_ends_when_another_site_has_taken_over() {
    let depose = async |phase: serde_json::Value| {
        let mut stage = Stage::new().await?;
        let id = stage.give(&order(&stage), OrderTerms::default()).await?.unwrap();
        stage.until("the phase", |stage| super::phase(stage, &id) == phase).await?;
        stage.world.lock().files.is_deposed = true;
        stage.run_for(Duration::from_secs(20)).await?;
        let advice = stage.run(&id).outcome.and_then(|outcome| outcome.next);
        assert!(advice.is_some_and(|it| it.contains("in site west")), "{phase}: {:?}", stage.run(&id));
        Ok(())
    };
    for (phase, _) in crate::seeds::in_paused_time(super::table::phases("rotate")).unwrap().1 {
        let ended: SimResult = crate::seeds::in_paused_time(depose(phase));
        ended.unwrap();
    }
}
