//! The real procedure of a fleet's recovery, beside a model of the founder's member. It meets each fault in each phase,
//! and `pgherd up` begins it anew until it is done.

use std::sync::Arc;
use std::time::Duration;

use pgherd::cluster::operations::running::{Run, RunResult};
use pgherd::dcs::memory::MemoryStore;
use pgherd::operations::generation::{FleetRecovery, FounderPorts, FounderState, GenerationPhase, GenerationPlan};
use pgherd::operations::record::{RunOrigin, RunRecord, RunStore};
use pgherd::operations::runner;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::member::SimClock;
use crate::seeds::in_paused_time;

/// The procedure that this file disturbs, for the check that none is missing.
pub(crate) const PROCEDURES: [&str; 1] = ["FleetRecovery"];

const TTL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The request fails.
    Refused,
    /// `pgherd up` is killed.
    Killed,
    /// The machine reboots, so its DCS and its member are away for a while.
    Rebooted,
    /// The member gives the leader key up.
    Demoted,
}

struct Founder {
    plan: GenerationPlan,
    has_dcs: bool,
    /// Until then, the DCS does not answer.
    booted_at: Instant,
    /// Until then, the DCS has the key of a lost leader.
    locked_until: Instant,
    may_lead: bool,
    is_configured: bool,
    is_recorded: bool,
    /// It strikes once: in this phase, and before or after its effect.
    fault: Option<(Fault, GenerationPhase, bool)>,
    killed: CancellationToken,
}

impl Founder {
    fn state(&self) -> FounderState {
        match () {
            () if !self.has_dcs || Instant::now() < self.booted_at => FounderState::WithoutDcs,
            () if Instant::now() < self.locked_until => FounderState::Waiting,
            () if self.may_lead => FounderState::Leads,
            () => FounderState::Candidate,
        }
    }

    async fn strike(&mut self, phase: GenerationPhase, is_after: bool) -> Result<(), String> {
        let Some((fault, ..)) = self.fault.take_if(|(_, at, after)| (*at, *after) == (phase, is_after)) else {
            return Ok(());
        };
        match fault {
            Fault::Refused => return Err("refused".to_owned()),
            Fault::Demoted => {
                self.locked_until = Instant::now() + TTL;
                return Ok(());
            }
            Fault::Rebooted => self.booted_at = Instant::now() + TTL,
            Fault::Killed => {}
        }
        self.killed.cancel();
        std::future::pending().await
    }
}

impl FounderPorts for &mut Founder {
    async fn look(&mut self) -> FounderState {
        self.state()
    }

    async fn take(&mut self, phase: GenerationPhase) -> Result<Option<String>, String> {
        sleep(Duration::from_secs(1)).await;
        self.strike(phase, false).await?;
        match (phase, self.state()) {
            (GenerationPhase::RecoverEtcd, _) => (self.has_dcs, self.locked_until) = (true, Instant::now() + TTL),
            (GenerationPhase::Promote, FounderState::Candidate) => self.may_lead = true,
            (GenerationPhase::Configure, FounderState::Leads) => self.is_configured = true,
            (GenerationPhase::Record, FounderState::Leads) => self.is_recorded = true,
            (GenerationPhase::Promote | GenerationPhase::Configure | GenerationPhase::Record, state) => {
                return Err(format!("the member is {state:?}"));
            }
        }
        self.strike(phase, true).await?;
        Ok((phase == GenerationPhase::Record).then(|| "recorded".to_owned()))
    }
}

/// Returns the founder when a run is done.
async fn recover(plan: GenerationPlan, fault: (Fault, GenerationPhase, bool)) -> Option<Founder> {
    let began = Instant::now();
    let mut founder = Founder {
        plan,
        has_dcs: plan.is_restored || !plan.has_own_etcd,
        booted_at: began,
        locked_until: began + TTL,
        may_lead: plan.is_restored,
        is_configured: false,
        is_recorded: false,
        fault: Some(fault),
        killed: CancellationToken::new(),
    };
    for _ in 0..3 {
        founder.killed = CancellationToken::new();
        let (killed, clock) = (founder.killed.clone(), Arc::new(SimClock { began, off_by_ms: Arc::default() }));
        let store = RunStore { dcs: MemoryStore::new().handle("sim", None), clock, stop: CancellationToken::new() };
        let record = RunRecord::new(store, Run::default(), RunOrigin::Local, false);
        let mut procedure = FleetRecovery { ports: &mut founder, plan };
        let end = killed.run_until_cancelled(runner::run(&mut procedure, &record, || true)).await;
        if end.is_some_and(|end| end.outcome.result == RunResult::Done) {
            return Some(founder);
        }
    }
    None
}

#[test]
fn a_recovery_survives_every_fault_in_every_phase() {
    use GenerationPhase::{Configure, Promote, Record, RecoverEtcd};
    let plans: [(bool, bool, &[GenerationPhase]); 3] = [
        (false, true, &[RecoverEtcd, Promote, Record]),
        (false, false, &[Promote, Record]),
        (true, true, &[Configure, Record]),
    ];
    for (is_restored, has_own_etcd, phases) in plans {
        for fault in [Fault::Refused, Fault::Killed, Fault::Rebooted, Fault::Demoted] {
            for (phase, is_after) in phases.iter().flat_map(|phase| [(*phase, false), (*phase, true)]) {
                let plan = GenerationPlan { is_restored, has_own_etcd };
                let is_whole = in_paused_time(async {
                    recover(plan, (fault, phase, is_after)).await.is_some_and(|it| {
                        let has_settings = it.is_configured == it.plan.is_restored;
                        it.fault.is_none() && it.state() == FounderState::Leads && it.is_recorded && has_settings
                    })
                });
                assert!(is_whole, "{plan:?}: {fault:?} in {phase:?}, after its effect: {is_after}");
            }
        }
    }
}
