//! Hosts return from an image: with earlier data, and with an earlier DCS if that has its only server on them.

use std::time::Duration;

use pgherd::cluster::Tags;
use pgherd::dcs::memory::StoreImage;
use serde_json::{Value, json};

use crate::member::SavedFiles;
use crate::sabotage::Sabotage;
use crate::seeds::in_paused_time;
use crate::server::Server;
use crate::simulation::{ClusterSetup, SimResult, Simulation};
use pgherd_testing::rng::SeededRng;

/// Default number of seeds for each row of the table. The environment variable `RUNS` changes it.
const RUNS: u64 = 1;

const LIMIT: Duration = Duration::from_secs(150);

/// What returns from the past, and what else happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// The leader, with the DCS.
    LeaderWithDcs,
    /// The same, and the other hosts boot later.
    OthersBootLater,
    /// The same, and the first agent on the image is killed while it waits for them.
    AgentRestarts,
    /// The leader with the DCS, and no other member may lead.
    OthersNofailover,
    /// The leader with the DCS, and another member has been promoted since the image.
    SwitchedOverSince,
    /// The leader's data, before its key has expired.
    LeaderWithinTtl,
    /// The leader's data, in maintenance mode and under a running agent.
    LeaderWhilePaused,
    /// The leader's data, and all other members are lost.
    LeaderAlone,
    /// The data of a former leader, while its successor leads.
    FormerLeader,
    /// The data of the first standby after a power failure of all hosts. The leader boots later.
    StandbyBootsFirst,
    /// The data of the first standby, and the leader is lost. Only for three members.
    StandbyWithoutLeader,
    /// Only the DCS, from before a switchover, after a power failure of all hosts. The last leader boots later.
    OnlyDcs,
}

const CASES: [Case; 12] = [
    Case::LeaderWithDcs,
    Case::OthersBootLater,
    Case::AgentRestarts,
    Case::OthersNofailover,
    Case::SwitchedOverSince,
    Case::LeaderWithinTtl,
    Case::LeaderWhilePaused,
    Case::LeaderAlone,
    Case::FormerLeader,
    Case::StandbyBootsFirst,
    Case::StandbyWithoutLeader,
    Case::OnlyDcs,
];

/// The disk of one host, and the DCS, at one moment.
pub(crate) struct Image {
    member: usize,
    server: Server,
    files: SavedFiles,
    dcs: StoreImage,
}

impl Simulation {
    pub(crate) fn image(&self, member: usize) -> Image {
        let mut server = self.servers.state().servers[member].clone();
        // A copy that has not been started yet is no crashed primary: it has a `backup_label`.
        server.in_recovery |= !server.is_alive() && server.was_in_recovery;
        server.end(false);
        Image { member, server, files: self.members[member].saved_files(), dcs: self.store.image() }
    }

    pub(crate) fn restore_data(&mut self, image: &Image) {
        self.log(format!("{} returns from an image", self.name(image.member)));
        let server = &mut self.servers.state().servers[image.member];
        *server = Server { incarnation: server.incarnation + 1, ..image.server.clone() };
        self.members[image.member].restore_files(&image.files);
    }
}

/// A simulation in which every primary must have a certain row.
struct Run {
    sim: Simulation,
    rng: SeededRng,
    leader: usize,
    /// The last row that was written before the fault.
    row: u64,
}

impl Run {
    fn restore_dcs(&mut self, image: &Image) {
        self.sim.log("the DCS returns from an image");
        self.sim.store.restore(&image.dcs);
        self.sim.servers.state().is_dcs_stopped = false;
    }

    fn others(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.sim.len()).filter(move |other| *other != member)
    }

    fn power_off(&mut self, members: impl IntoIterator<Item = usize>) {
        members.into_iter().for_each(|member| self.sim.members[member].power_off());
    }

    async fn switch_over(&mut self) -> SimResult {
        let next = self.standby();
        self.sim.request_failover(&json!({"leader": self.sim.name(self.leader), "member": self.sim.name(next)}));
        self.sim.run_until("switchover", LIMIT, |sim| sim.writable() == Some(next) && sim.is_settled()).await?;
        self.leader = next;
        Ok(())
    }

    /// A standby that may take over.
    fn standby(&self) -> usize {
        self.sim.voters().first().copied().unwrap_or((self.leader + 1) % self.sim.len())
    }

    /// Lets the clients write, until every member has their last row and the leader has published its position.
    async fn write(&mut self) -> SimResult {
        self.sim.run_for(Duration::from_millis(1_000 + self.rng.below(8_000))).await?;
        self.sim.servers.state().are_clients_idle = true;
        self.sim.run_for(Duration::from_secs(6)).await?;
        let mut state = self.sim.servers.state();
        (self.row, state.are_clients_idle) = (*state.servers[self.leader].wal.last().unwrap(), false);
        Ok(())
    }

    fn check(&self) -> SimResult {
        let lacks = |member: &usize| self.sim.servers.state().servers[*member].wal.binary_search(&self.row).is_err();
        let wrong = self.sim.writable().filter(lacks).map(|member| self.sim.name(member));
        wrong.map_or(Ok(()), |name| Err(self.sim.failure(format!("acknowledged rows are lost: {name} lacks them"))))
    }

    /// Advances the simulation by a random time in this range of milliseconds.
    async fn pass(&mut self, ms: std::ops::Range<u64>) -> SimResult {
        for _ in 0..(ms.start + self.rng.below(ms.end - ms.start)) / 20 {
            self.sim.run_for(Duration::from_millis(20)).await?;
            self.check()?;
        }
        Ok(())
    }

    async fn until(&mut self, what: &str, condition: impl Fn(&Simulation) -> bool) -> SimResult {
        let began = tokio::time::Instant::now();
        while !condition(&self.sim) {
            if began.elapsed() > LIMIT {
                return Err(self.sim.failure(format!("{what}: not within {LIMIT:?}")));
            }
            self.pass(20..21).await?;
        }
        Ok(())
    }

    /// The host with the only server of the DCS is lost, and returns from its image.
    async fn return_with_dcs(&mut self, image: &Image, case: Case) -> SimResult {
        self.power_off([image.member]);
        self.sim.servers.state().is_dcs_stopped = true;
        if matches!(case, Case::OthersBootLater | Case::AgentRestarts) {
            self.power_off(self.others(image.member));
        }
        self.pass(25_000..60_000).await?;
        self.sim.restore_data(image);
        self.restore_dcs(image);
        self.sim.start_agent(image.member);
        self.pass(0..12_000).await?;
        if case == Case::AgentRestarts {
            self.sim.kill_agent(image.member);
            self.sim.start_agent(image.member);
            self.pass(0..12_000).await?;
        }
        Ok(())
    }

    /// No member has the rows. The cluster stays without a leader until an operator follows the advice.
    async fn choose_the_image(&mut self, member: usize) -> SimResult {
        self.pass(90_000..90_001).await?;
        let advice = self.sim.shared_state(member).and_then(|shared| shared.state().advice).unwrap_or_default();
        if !advice.ends_with(&format!("`pgherdctl failover sim --candidate {}`", self.sim.name(member))) {
            return Err(self.sim.failure(format!("the advice is '{advice}'")));
        }
        self.sim.request_failover(&json!({"member": self.sim.name(member)}));
        self.sim.run_until("the manual failover", LIMIT, |sim| sim.writable() == Some(member)).await.map(drop)
    }

    async fn play(&mut self, case: Case) -> SimResult {
        let is_standby = matches!(case, Case::StandbyBootsFirst | Case::StandbyWithoutLeader);
        let image = self.sim.image(if is_standby { self.standby() } else { self.leader });
        let member = image.member;
        self.pass(100..2_000).await?;
        if matches!(case, Case::SwitchedOverSince | Case::FormerLeader | Case::OnlyDcs) {
            self.switch_over().await?;
        }
        if case == Case::OnlyDcs {
            self.sim.servers.state().receives_no_wal.fill(self.sim.voters().is_empty());
        }
        self.write().await?;
        match case {
            Case::LeaderWithDcs
            | Case::OthersBootLater
            | Case::AgentRestarts
            | Case::OthersNofailover
            | Case::SwitchedOverSince => self.return_with_dcs(&image, case).await?,
            Case::LeaderWithinTtl | Case::FormerLeader => {
                self.power_off([member]);
                self.pass(0..10_000).await?;
                self.sim.restore_data(&image);
            }
            Case::LeaderWhilePaused => {
                let config = Value::Object(self.sim.config.clone());
                let mut paused = config.clone();
                paused["pause"] = json!(true);
                self.sim.configure(paused);
                self.pass(6_000..7_000).await?;
                self.sim.servers.kill(member);
                self.pass(1_000..9_000).await?;
                self.sim.restore_data(&image);
                self.sim.configure(config);
            }
            Case::LeaderAlone => {
                self.power_off(0..self.sim.len());
                self.pass(0..40_000).await?;
                self.sim.restore_data(&image);
                self.sim.start_agent(member);
                return self.choose_the_image(member).await;
            }
            Case::StandbyBootsFirst | Case::OnlyDcs => {
                self.power_off(0..self.sim.len());
                self.sim.servers.state().receives_no_wal.fill(false);
                self.pass(30_000..60_000).await?;
                if case == Case::OnlyDcs {
                    self.restore_dcs(&image)
                } else {
                    self.sim.restore_data(&image)
                }
                self.sim.start_agent(member);
                self.pass(0..12_000).await?;
            }
            Case::StandbyWithoutLeader => {
                self.power_off([member, self.leader]);
                self.sim.restore_data(&image);
                self.sim.start_agent(member);
                self.until("failover", |sim| sim.writable().is_some()).await?;
            }
        }
        (0..self.sim.len()).for_each(|member| self.sim.ensure_agent(member));
        let row = self.row;
        let is_whole = |server: &Server| server.is_up() && server.wal.binary_search(&row).is_ok();
        let are_whole = |sim: &Simulation| sim.is_settled() && sim.servers.state().servers.iter().all(is_whole);
        self.until("the rows on every member", are_whole).await?;
        self.pass(2_000..2_001).await
    }
}

/// One row of the table.
#[derive(Clone, Debug)]
struct Row {
    case: Case,
    count: usize,
    mode: Value,
}

fn table() -> impl Iterator<Item = Row> {
    let modes = || [json!(false), json!(true), json!("quorum")];
    let rows =
        CASES.into_iter().flat_map(move |case| [2, 3].map(|count| modes().map(|mode| Row { case, count, mode })));
    rows.flatten().filter(|row| row.count == 3 || row.case != Case::StandbyWithoutLeader)
}

async fn play(row: &Row, seed: u64, sabotage: Option<Sabotage>) -> SimResult {
    let mut rng = SeededRng::new(seed);
    let config = json!({
        "ttl": 20, "loop_wait": 1 + rng.below(5), "retry_timeout": 5, "synchronous_mode": row.mode,
        "synchronous_mode_strict": rng.percent(25), "failsafe_mode": rng.percent(50),
        "fast_failover": if rng.percent(50) { "auto" } else { "off" },
    });
    let setup = ClusterSetup::plain(row.count, rng.seed());
    let mut sim = Simulation::new(ClusterSetup { config, sabotage, lacks_archive: rng.percent(50), ..setup });
    sim.log(format!("{row:?}, {}", json!(sim.config)));
    sim.run_until("bootstrap", LIMIT, Simulation::is_settled).await?;
    let leader = sim.leader().unwrap();
    for other in (0..row.count).filter(|other| *other != leader && row.case == Case::OthersNofailover) {
        sim.servers.set_tags(other, Tags(json!({"nofailover": true}).as_object().unwrap().clone()));
        sim.kill_agent(other);
        sim.start_agent(other);
    }
    sim.run_for(Duration::from_secs(10)).await?;
    let first_row = sim.servers.state().servers[leader].wal[0];
    Run { sim, rng, leader, row: first_row }.play(row.case).await
}

#[test]
fn data_from_the_past_lead_only_if_an_operator_chooses_them() {
    let runs = std::env::var("RUNS").ok().and_then(|count| count.parse().ok()).unwrap_or(RUNS);
    let (mut first, mut all) = (None, String::new());
    for (seed, row) in (0..).zip((0..runs).flat_map(|_| table())) {
        if let Err(failure) = in_paused_time(play(&row, seed, None)) {
            all += &format!("{seed}, {row:?}: {}\n", failure.message);
            first.get_or_insert(failure);
        }
    }
    assert!(first.is_none(), "{first:?}\n{all}");
}

/// Each case fails in some mode if the agent trusts its data and the leader key.
#[test]
#[allow(clippy::print_stderr, reason = "the rows that fail show what the rule prevents")]
fn every_case_needs_the_doubt() {
    for case in CASES {
        let fails = |(seed, row): (u64, Row)| {
            let failure = in_paused_time(play(&row, seed, Some(Sabotage::TrustOwnData))).err()?;
            Some(format!("{row:?}: {}", failure.message))
        };
        let failure = (0..).zip(table().filter(|row| row.case == case)).find_map(fails);
        eprintln!("{}", failure.unwrap_or_else(|| panic!("{case:?} passes without the rule")));
    }
}
