//! The crashes and cuts that the design names, each also with the deliberate faults that it must reveal.

use std::time::Duration;

use pgherd::cluster::operations::running::RunResult;
use pgherd::cluster::sites::contact::LifeSign;
use serde_json::json;

use super::faults::SiteFault;
use super::invariants::{DECIDED_EARLY, GOES_ON, HAS_NOT_ASKED, LOSES_ROWS, NOT_KEPT, SAME_TIMELINE, TWO_WRITERS};
use super::{NAMES, Ordered, Pair, PairResult, TTL};
use crate::seeds::in_paused_time;
use crate::servers::PendingKill;
use crate::simulation::{CONFIG, SYNC};

const SECOND: Duration = Duration::from_secs(1);
const NOT_COUNTED: &str = "the count of the commits after the fork";

/// Plays a story without a fault, and with each of these. All end with two healthy sites.
fn play(story: impl AsyncFn(&mut Pair) -> PairResult, faults: &[(SiteFault, &str)]) {
    let run = |fault| {
        in_paused_time(async {
            let mut pair = Pair::new(1, 3, &json!({"synchronous_mode": "quorum"}), fault).await?;
            pair.run_for(2 * SECOND).await?;
            story(&mut pair).await?;
            pair.repair().await
        })
    };
    run(None).unwrap_or_else(|failure| panic!("{failure}"));
    for (fault, violation) in faults {
        let failure = run(Some(*fault)).expect_err(violation);
        assert!(failure.starts_with(violation), "{fault:?} must cause '{violation}', and not: {failure}");
    }
}

impl Pair {
    async fn expect(&mut self, ordered: &Ordered, result: RunResult) -> PairResult {
        let outcome = self.outcome(ordered).await?;
        if outcome.result == result { Ok(()) } else { Err(self.failure(&format!("{outcome:?} is not {result:?}"))) }
    }

    async fn taken_over(&mut self, site: usize) -> PairResult {
        let ordered = self.take_over(site, false);
        self.expect(&ordered, RunResult::Done).await
    }

    /// Leaves one channel on which `site` can notice the other one, and orders it to write.
    async fn refuses_beside(&mut self, site: usize, sign: LifeSign) -> PairResult {
        self.block_agents();
        if sign == LifeSign::Agent {
            self.far(site).firewall.lock().agents = Vec::from_iter(self.sites[1 - site].leader());
        }
        self.far(site).firewall.lock().blocks_servers = sign != LifeSign::Server;
        self.sites[site].servers.state().receives_no_wal.fill(sign != LifeSign::Wal);
        self.cut(false);
        self.run_for(4 * TTL).await?;
        let ordered = self.take_over(site, false);
        let outcome = format!("{:?}", self.outcome(&ordered).await?);
        let is_refused = outcome.contains(&sign.text(NAMES[1 - site])) && !self.writes(site) && self.writes(1 - site);
        if is_refused { Ok(()) } else { Err(self.failure(&format!("{sign:?}: {outcome}"))) }
    }

    fn lose_leader(&mut self, site: usize) {
        let leader = self.sites[site].leader().unwrap();
        self.sites[site].members[leader].power_off();
    }

    async fn decided(&mut self) -> PairResult {
        self.run_until("the decision", 2 * TTL, |pair| pair.writer() == 1).await.map(drop)
    }
}

#[test]
fn switchovers_need_no_rewind_and_pause_writes_briefly() {
    let story = async |pair: &mut Pair| {
        pair.sites.iter().for_each(|sim| sim.servers.state().slow_promotions_percent = 0);
        for from in [0, 1, 0] {
            let ordered = pair.switch_over();
            pair.run_until("the stop", TTL, |pair| !pair.writes(from)).await?;
            pair.run_until("the new primary", SECOND * 3 / 2, |pair| pair.writes(1 - from)).await?;
            pair.expect(&ordered, RunResult::Done).await?;
            assert!(pair.far(from).disks.lock().copies.is_empty());
        }
        Ok(())
    };
    play(story, &[]);
}

#[test]
fn either_leader_may_die_at_each_step_of_a_switchover() {
    for (site, steps_before, with_machine) in (0..20).map(|case| (case % 2, case / 4, case / 2 % 2 == 0)) {
        let story = async |pair: &mut Pair| {
            let (sim, restart_after) = (&pair.sites[site], if with_machine { 2 * TTL } else { SECOND });
            let kill = PendingKill { steps_before, with_machine, restart_after, has_begun: false };
            let leader = sim.leader().unwrap();
            sim.servers.state().pending_kills[leader] = Some(kill);
            pair.switch_over();
            pair.run_for(3 * SECOND).await?;
            pair.run_until("a primary", 3 * TTL, |pair| pair.writes(pair.writer())).await.map(drop)
        };
        play(story, &[]);
    }
}

#[test]
fn a_decision_that_arrives_after_a_failover_fails() {
    let story = async |pair: &mut Pair| {
        *pair.far(0).late_decision.lock() = Some((1, 2 * TTL));
        pair.switch_over();
        pair.run_until("the write", TTL, |pair| pair.far(0).late_decision.lock().is_none()).await?;
        pair.lose_leader(0);
        pair.cut(true);
        pair.run_for(3 * TTL).await?;
        assert!(pair.writes(0));
        Ok(())
    };
    play(story, &[(SiteFault::PromoteWithoutWrite, DECIDED_EARLY)]);
}

#[test]
fn a_lost_answer_to_the_decision_starts_no_primary() {
    let story = async |pair: &mut Pair| {
        *pair.far(0).late_decision.lock() = Some((1, Duration::ZERO));
        let ordered = pair.switch_over();
        pair.expect(&ordered, RunResult::Done).await
    };
    play(story, &[(SiteFault::StartAfterDecision, TWO_WRITERS)]);
}

#[test]
fn a_switchover_whose_wal_does_not_arrive_is_taken_back() {
    let story = async |pair: &mut Pair| {
        pair.sites[1].servers.state().receives_no_wal.fill(true);
        let ordered = pair.switch_over();
        pair.expect(&ordered, RunResult::Failed).await?;
        assert!(pair.writes(0));
        Ok(())
    };
    play(story, &[(SiteFault::DecideEarly, DECIDED_EARLY)]);
}

#[test]
fn after_a_cut_at_the_decision_a_takeover_arrives_at_the_same_term() {
    let story = async |pair: &mut Pair| {
        let ordered = pair.switch_over();
        pair.decided().await?;
        pair.cut(true);
        pair.expect(&ordered, RunResult::Unknown).await?;
        assert!(!pair.writes(0) && !pair.writes(1));
        pair.taken_over(1).await?;
        assert_eq!([0, 1].map(|site| pair.record(site).agreed.term), [2, 2]);
        Ok(())
    };
    play(story, &[]);
}

#[test]
fn the_successor_of_the_new_leader_fetches_the_last_wal() {
    let story = async |pair: &mut Pair| {
        let leader = pair.sites[1].leader();
        pair.sites[1].servers.state().receives_no_wal = (0..3).map(|member| Some(member) != leader).collect();
        let ordered = pair.switch_over();
        pair.decided().await?;
        pair.lose_leader(1);
        pair.sites[1].servers.state().receives_no_wal.fill(false);
        pair.expect(&ordered, RunResult::Done).await
    };
    play(story, &[(SiteFault::IgnoreEnd, LOSES_ROWS)]);
}

#[test]
fn a_takeover_is_repeated_after_the_loss_of_the_leader_at_each_step() {
    for steps_before in 0..4 {
        let story = async |pair: &mut Pair| {
            pair.power_off(0);
            pair.run_for(3 * TTL + SECOND).await?;
            let kill = PendingKill { steps_before, with_machine: true, restart_after: 9 * TTL, has_begun: false };
            let leader = pair.sites[1].leader().unwrap();
            pair.sites[1].servers.state().pending_kills[leader] = Some(kill);
            pair.take_over(1, false);
            pair.run_for(2 * TTL).await?;
            // Once the leader has written `/sync`, the others cannot know that it has acknowledged nothing.
            let west = &mut pair.sites[1];
            if west.leader().is_none() {
                assert!(west.store.get(SYNC).is_some(), "no member has taken over");
                west.request_failover(&json!({"member": west.name((leader + 1) % 3)}));
                pair.run_for(TTL).await?;
            }
            pair.taken_over(1).await?;
            assert_eq!(pair.record(1).agreed.term, 2);
            Ok(())
        };
        play(story, &[]);
    }
}

#[test]
fn a_site_that_returns_is_closed_until_it_has_asked() {
    for is_taken_over in [false, true] {
        let story = async |pair: &mut Pair| {
            pair.cut(true);
            pair.power_off(0);
            pair.run_for(3 * TTL).await?;
            if is_taken_over {
                pair.taken_over(1).await?;
            }
            pair.power_on(0);
            pair.run_for(3 * TTL).await?;
            pair.repair().await?;
            assert_eq!(pair.writer(), usize::from(is_taken_over));
            Ok(())
        };
        play(story, &[(SiteFault::NeverAsk, HAS_NOT_ASKED)]);
    }
}

#[test]
fn a_leader_that_restarts_learns_from_its_replicas_that_it_may_write() {
    for down in [SECOND / 10, TTL / 2, TTL] {
        let story = async |pair: &mut Pair| {
            pair.cut(true);
            pair.run_for(2 * TTL).await?;
            pair.lose_leader(0);
            pair.run_for(down).await?;
            pair.power_on(0);
            pair.run_until("a primary without the other site", 2 * TTL, |pair| pair.writes(0)).await.map(drop)
        };
        play(story, &[]);
    }
}

#[test]
fn an_operator_opens_a_closed_site_without_a_new_term() {
    let story = async |pair: &mut Pair| {
        (0..2).for_each(|site| pair.power_off(site));
        pair.power_on(0);
        pair.run_for(2 * TTL).await?;
        assert!(!pair.writes(0));
        pair.taken_over(0).await?;
        assert_eq!(pair.record(0).agreed.term, 1);
        Ok(())
    };
    play(story, &[]);
}

#[test]
fn no_takeover_begins_beside_a_primary_that_is_heard() {
    let story = async |pair: &mut Pair| {
        for at_once in [false, true] {
            let ordered = pair.take_over(1, at_once);
            pair.expect(&ordered, RunResult::Failed).await?;
        }
        Ok(())
    };
    play(story, &[]);
}

#[test]
fn a_writer_that_was_cut_off_stops_and_its_commits_are_counted() {
    let story = async |pair: &mut Pair| {
        pair.cut(true);
        pair.run_for(2 * TTL).await?;
        pair.lose_leader(0);
        pair.run_until("a failover without the other site", 2 * TTL, |pair| pair.writes(0)).await?;
        pair.taken_over(1).await?;
        pair.cut(false);
        pair.run_for(2 * SECOND).await?;
        let has_stopped = !pair.writes(0);
        pair.repair().await?;
        assert!(has_stopped);
        let wal = pair.sites[1].servers.state().servers[0].wal.clone();
        let lost = pair.checks.forked.iter().filter(|row| wal.binary_search(row).is_err()).count() as u64;
        let is_counted =
            |pair: &Pair| pair.record(1).agreed.changes[0].kept.as_ref().is_some_and(|it| it.commits >= lost);
        assert!(lost > 0);
        pair.run_until(NOT_COUNTED, TTL, is_counted).await.map(drop)
    };
    let faults = [
        (SiteFault::IgnoreTerm, GOES_ON),
        (SiteFault::SkipNoTimeline, SAME_TIMELINE),
        (SiteFault::CountNothing, NOT_COUNTED),
    ];
    play(story, &faults);
}

#[test]
fn a_later_term_stops_a_primary_in_maintenance_mode_and_without_its_dcs() {
    for (setting, has_dcs) in [("pause", true), ("pause", false), ("failsafe_mode", false)] {
        let story = async |pair: &mut Pair| {
            let set = |pair: &Pair, is_on: bool| {
                let mut config = pair.sites[0].config.clone();
                config.insert(setting.to_owned(), is_on.into());
                pair.sites[0].store.put(CONFIG, json!(config).to_string());
            };
            set(pair, true);
            pair.run_for(TTL).await?;
            pair.cut(true);
            (0..3).for_each(|member| pair.sites[0].set_dcs_reachable(member, has_dcs));
            pair.taken_over(1).await?;
            assert!(pair.writes(0));
            pair.cut(false);
            pair.run_until("the stop", 5 * SECOND, |pair| !pair.writes(0)).await?;
            pair.run_for(SECOND).await?;
            set(pair, false);
            Ok(())
        };
        play(story, &[]);
    }
}

#[test]
fn without_room_for_a_copy_the_former_leader_keeps_its_data_and_the_others_follow() {
    let story = async |pair: &mut Pair| {
        pair.far(0).disks.lock().lack_room = true;
        pair.cut(true);
        pair.taken_over(1).await?;
        pair.cut(false);
        pair.run_for(4 * TTL).await?;
        assert_eq!(pair.followers(), 2);
        Ok(())
    };
    play(story, &[(SiteFault::KeepNothing, NOT_KEPT)]);
}

#[test]
fn a_site_keeps_a_leader_when_two_of_its_three_members_stop() {
    for (site, gap_ms) in [(0, 0), (0, 300), (1, 0)] {
        let story = async |pair: &mut Pair| {
            let leader = pair.sites[site].leader().unwrap();
            let (stopped, staying) = ([leader, (leader + 1) % 3], (leader + 2) % 3);
            for member in stopped {
                pair.sites[site].members[member].terminate();
                pair.run_for(Duration::from_millis(gap_ms)).await?;
            }
            let have_ended = |pair: &Pair| stopped.iter().all(|member| pair.sites[site].members[*member].has_exited());
            pair.run_until("the end of the agents", 2 * TTL, have_ended).await?;
            let leads = |pair: &Pair| pair.sites[site].leader() == Some(staying) && pair.writes(0);
            pair.run_until("a leader", 2 * TTL, leads).await.map(drop)
        };
        play(story, &[]);
    }
}

#[test]
fn each_sign_of_life_forbids_a_takeover() {
    for sign in [LifeSign::Agent, LifeSign::Server, LifeSign::Wal] {
        play(async |pair: &mut Pair| pair.refuses_beside(1, sign).await, &[]);
    }
}

#[test]
fn a_closed_site_is_not_opened_beside_a_primary_that_it_reaches() {
    let story = async |pair: &mut Pair| {
        pair.power_off(0);
        pair.taken_over(1).await?;
        pair.block_agents();
        pair.power_on(0);
        pair.refuses_beside(0, LifeSign::Server).await
    };
    play(story, &[]);
}
