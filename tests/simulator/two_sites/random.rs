//! Random faults around switchovers and takeovers. `PAIR=7` plays one seed, `PAIRS=0..20000` a range.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::link::Firewall;
use super::{Pair, PairResult, TTL};
use crate::seeds::{chosen, in_paused_time};
use crate::servers::PendingKill;
use pgherd_testing::rng::SeededRng;

fn up_to(rng: &mut SeededRng, most: Duration) -> Duration {
    Duration::from_millis(rng.below(u64::try_from(most.as_millis()).unwrap()))
}

impl Pair {
    /// Ends all faults. Both sites must then become healthy without an operator.
    pub(super) async fn repair(&mut self) -> PairResult {
        self.end_faults();
        let began = Instant::now();
        self.run_until("the repair", 10 * TTL, |pair| pair.is_healthy() || began.elapsed() >= 9 * TTL).await?;
        // Only a leader confirms a term, and members that need pg_rewind elect none. The operator opens the writer.
        let (writer, standby) = (self.writer(), &self.sites[1 - self.writer()]);
        let is_closed = !self.writes(writer) && standby.leader().is_none();
        if is_closed {
            self.take_over(writer, false);
        }
        self.run_until("two healthy sites", 9 * TTL * u32::from(is_closed), Self::is_healthy).await.map(drop)
    }

    pub(super) fn end_faults(&mut self) {
        self.cut(false);
        for site in 0..2 {
            let sim = &self.sites[site];
            for member in 0..sim.len() {
                sim.set_dcs_reachable(member, true);
                sim.members[member].freeze_agent(false);
            }
            let mut state = sim.servers.state();
            state.cancel_pending_kills();
            state.receives_no_wal.fill(false);
            (state.delay_ms, state.loss_percent) = (2, 0);
            drop(state);
            self.far(site).disks.lock().lack_room = false;
            *self.far(site).firewall.lock() = Firewall::default();
            self.power_on(site);
        }
    }

    fn random_fault(&mut self, rng: &mut SeededRng) {
        let (site, kind) = (rng.index(2), rng.below(14));
        let term = self.record(site).agreed.term;
        let sim = &mut self.sites[site];
        let member = sim.leader().filter(|_| rng.percent(80)).unwrap_or_else(|| rng.index(sim.len()));
        sim.log(format!("fault {kind} at {}", sim.name(member)));
        match kind {
            0 => sim.members[member].power_off(),
            1 => sim.servers.kill(member),
            2 => sim.members[member].freeze_agent(true),
            3 => sim.members[member].terminate(),
            4 => sim.set_dcs_reachable(member, false),
            5 => sim.servers.state().receives_no_wal[member] = true,
            6 => {
                let mut state = sim.servers.state();
                (state.delay_ms, state.loss_percent) = (rng.below(300), rng.below(20));
            }
            7 => *self.far(site).late_decision.lock() = Some((term, up_to(rng, 2 * TTL))),
            8 => self.cut_from(site, true),
            9 => self.cut(true),
            10 => self.power_off(site),
            11 => self.block_agents(),
            _ => {
                let (steps_before, with_machine, restart_after) = (rng.index(5), rng.one_in(2), up_to(rng, 2 * TTL));
                let kill = PendingKill { steps_before, with_machine, restart_after, has_begun: false };
                sim.servers.state().pending_kills[member].get_or_insert(kill);
            }
        }
    }

    async fn random_faults(&mut self, rng: &mut SeededRng) -> PairResult {
        for _ in 0..rng.between(1, 3) {
            let most = Duration::from_millis(*rng.pick(&[100, 800, 1_500, 12_000]));
            self.run_for(up_to(rng, most)).await?;
            self.random_fault(rng);
        }
        self.run_for(up_to(rng, 2 * TTL)).await
    }

    async fn random_switchover(&mut self, rng: &mut SeededRng) -> PairResult {
        self.switch_over();
        self.random_faults(rng).await?;
        if rng.one_in(4) {
            self.take_over(rng.index(2), rng.one_in(2));
            self.random_faults(rng).await?;
        }
        Ok(())
    }

    /// The writer is cut off, loses power, or both. It returns around the moment of the takeover.
    async fn random_takeover(&mut self, rng: &mut SeededRng) -> PairResult {
        let (old, loss, at_once) = (self.writer(), rng.below(4), rng.one_in(3));
        self.far(old).disks.lock().lack_room = rng.one_in(3);
        self.cut_from(old, loss > 0);
        self.cut_from(1 - old, loss > 0 && !rng.one_in(4));
        self.run_for(up_to(rng, TTL / 5)).await?;
        if loss < 2 {
            self.power_off(old);
        }
        self.take_over(1 - old, at_once);
        self.run_for(if at_once { TTL / 5 } else { TTL * 5 / 2 + up_to(rng, TTL / 2) }).await?;
        if rng.one_in(2) {
            self.power_on(old);
        }
        self.random_faults(rng).await?;
        self.power_on(old);
        self.cut(rng.one_in(3));
        self.random_faults(rng).await
    }
}

async fn play(seed: u64) -> PairResult {
    let rng = &mut SeededRng::new(seed);
    let mode = rng.pick(&[json!(false), json!(true), json!("quorum")]).clone();
    let settings = json!({"synchronous_mode": mode, "failsafe_mode": rng.one_in(3)});
    let mut pair = Pair::new(seed, 2 + rng.index(2), &settings, None).await?;
    for _ in 0..=usize::from(rng.one_in(3)) {
        pair.run_for(TTL / 10).await?;
        if rng.percent(60) {
            pair.random_switchover(rng).await?
        } else {
            pair.random_takeover(rng).await?
        }
        pair.repair().await?;
    }
    Ok(())
}

#[allow(clippy::print_stderr, reason = "a long run shows each failure at once")]
fn play_half(remainder: u64) {
    let seeds = chosen("PAIR", "PAIRS", 0..24).filter(|seed| seed % 2 == remainder);
    let failures = seeds.filter_map(|seed| Some(format!("PAIR={seed}: {}", in_paused_time(play(seed)).err()?)));
    let shown = failures.inspect(|failure| eprintln!("{}", failure.lines().next().unwrap_or_default()));
    if let Some(first) = shown.reduce(|first, _| first) {
        panic!("{first}");
    }
}

#[test]
fn even_seeds() {
    play_half(0);
}

#[test]
fn odd_seeds() {
    play_half(1);
}

/// A site returns from a power failure, and loses the writer while its members wait for their rewinds.
#[test]
fn no_standby_streams_after_its_recovery_in_single_user_mode() {
    for seed in [2_979, 9_805] {
        in_paused_time(play(seed)).unwrap_or_else(|failure| panic!("PAIR={seed}: {failure}"));
    }
}
