//! The real procedures, runner and queue beside the real loop. [`table`] has the faults in each phase; this file has
//! the orders, what they promise, and how they meet each other.

use std::time::Duration;

use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::cluster::operations::running::RunResult;
use pgherd::ctl::view::{OperationState, is_expected};
use serde_json::{Value, json};

use crate::seeds::in_paused_time;
use crate::simulation::SimResult;

mod client;
mod groups;
mod host;
mod links;
mod password;
mod replicated;
mod rotation;
mod shards;
mod stage;
mod stranded;
mod table;
mod way_back;

use stage::Stage;
use table::Fault;

/// The orders that can meet each other, as [`order`] names them.
const ORDERS: [&str; 11] =
    ["create", "verify", "expire", "drill", "recover", "restore", "upgrade", "roll", "leave", "rotate", "password"];

/// `leave` is for the leader, so that it has all phases.
fn order(name: &str, stage: &Stage) -> Order {
    let body = match name {
        "rotate" => return rotation::order(stage),
        "password" | "unused_password" => return Order::RotatePassword,
        "way_back" => return Order::ReturnToOldVersion,
        "rebalance" => json!({"do": "move_shards"}),
        "drain" => json!({"do": "move_shards", "drain": shards::DRAINED}),
        "create_link" | "cut_over" | "repair_link" => json!({"do": name, "link": "app"}),
        "rehearse" => json!({"do": "upgrade", "to": 18, "rehearse": true}),
        "upgrade" => json!({"do": name, "to": 18}),
        _ => json!({"do": name, "tables": ["t"], "into": "old", "member": stage.sim.name(stage.sim.leader().unwrap())}),
    };
    serde_json::from_value(body).unwrap()
}

/// Whether the cluster has what the order promises.
async fn is_reached(order: &Order, stage: &Stage) -> bool {
    let view = stage.dcs.load().await.unwrap();
    let leader = stage.sim.leader().unwrap();
    let world = stage.world.lock();
    let board = stage.board.lock();
    let servers = &stage.sim.servers.state().servers[..3];
    let stage::Models { password, shards, groups, link } = &*stage.models;
    let has = |record: u64| servers[leader].wal.contains(&record);
    match order {
        Order::Backup { .. } => !world.backups.is_empty(),
        Order::Recover(_) => world.tables.is_some_and(has),
        Order::Restore(_) => !servers[leader].recovery_ends.is_empty() && !world.removed.is_some_and(has),
        Order::Upgrade(order) if order.rehearse => world.effects.contains(&"rehearsal"),
        Order::Upgrade(_) => servers.iter().all(|server| server.is_upgraded),
        Order::Roll => servers.iter().zip(&board.pending).all(|(server, pending)| server.incarnation != *pending),
        Order::Leave { member } | Order::Forget { member } => {
            view.member(member).is_none() && !is_expected(&view, member) && board.is_host_removed
        }
        Order::RotateAuthority(_) => world.files.is_rotated(&servers[leader].wal),
        Order::RotatePassword => password.is_new_on(&servers[leader]) && (0..3).all(|it| password.is_in_file(it)),
        Order::ReturnToOldVersion => servers.iter().all(|server| !server.is_upgraded),
        Order::MoveShards(order) => shards.is_done(order, &servers[leader]),
        Order::RestoreGroups(_) | Order::RestoreGroup(_) => groups.are_restored(&servers[leader]),
        Order::CreateLink { .. } | Order::RefreshLink { .. } => link.target.on(&servers[leader]).is_analyzed,
        Order::CutOver { .. } => link.doors(&servers[leader]) == [false, true],
        Order::RepairLink { .. } => !link.target.on(&servers[leader]).has_wrong_rows,
        Order::SwitchSite { .. } | Order::TakeOver { .. } | Order::AdoptSite { .. } | Order::RemoveSite { .. } => {
            unreachable!("these need a second site; see `two_sites::procedures`")
        }
        Order::Verify | Order::Expire | Order::Drill { .. } => {
            order.facts().work.is_some_and(|work| world.effects.contains(&work.as_str()))
        }
    }
}

/// Waits until all members that have not left work.
async fn settle(stage: &mut Stage) -> SimResult {
    let is_whole = |stage: &Stage| {
        let leader = stage.sim.leader().and_then(|leader| stage.sim.shared_state(leader));
        let left = stage.board.lock().left;
        let servers = &stage.sim.servers.state().servers;
        let works = |index: usize| left == Some(index) || servers[index].is_writable() || servers[index].is_streaming();
        leader.is_some_and(|leader| leader.leads_as_primary()) && (0..3).all(works)
    };
    stage.until("a whole cluster", is_whole).await?;
    stage.run_for(Duration::from_secs(6)).await?;
    stage.until("a whole cluster", is_whole).await
}

fn phase(stage: &Stage, id: &str) -> Value {
    stage.run(id).position["last"][0].clone()
}

/// What becomes of the second order: it runs `b`eside the first, `w`aits, `d`isplaces it, or is `r`efused.
async fn meet(first: &str, second: &str) -> SimResult<char> {
    let mut stage = Stage::new().await?;
    let [first, second] = [first, second].map(|name| order(name, &stage));
    let one = stage.give(&first, OrderTerms::default()).await?.unwrap();
    stage.until("a phase", |stage| !phase(stage, &one).is_null()).await?;
    let Ok(two) = stage.give(&second, OrderTerms::default()).await? else {
        assert_eq!(stage.outcome(&one).await?.0, OperationState::Done, "{first:?}");
        return Ok('r');
    };
    stage.until("its turn", |stage| !phase(stage, &two).is_null() || stage.run(&two).outcome.is_some()).await?;
    Ok(match stage.run(&one).outcome.map(|outcome| outcome.result) {
        None => 'b',
        Some(RunResult::Done) => 'w',
        Some(RunResult::Cancelled) => 'd',
        Some(RunResult::Failed | RunResult::Partly | RunResult::Unknown) => '!',
    })
}

#[test]
fn the_second_order_runs_waits_or_is_refused() {
    let row =
        |first| format!("{first} {}", String::from_iter(ORDERS.map(|it| in_paused_time(meet(first, it)).unwrap())));
    let expected = [
        "create wwwwwdbbbbb",
        "verify wwwwwdbbbbb",
        "expire wwwwwdbbbbb",
        "drill wwwwwdrbbbb",
        "recover wwwwwdrrrrb",
        "restore wwwwwrrrrrr",
        "upgrade bbbrrrrrrrr",
        "roll bbbbrrrrrrb",
        "leave bbbbrrrrrrb",
        "rotate bbbbrrrrrrr",
        "password bbbbbrrbbrr",
    ];
    assert_eq!(ORDERS.map(row), expected);
}

#[tokio::test(start_paused = true)]
async fn work_that_only_says_so_is_not_done() -> SimResult {
    for (name, liar) in [
        ("create", "incremental"),
        ("recover", "tables"),
        ("restore", "replace"),
        ("upgrade", "replace"),
        ("upgrade", "schedule"),
        ("password", "password"),
    ] {
        let mut stage = Stage::new().await?;
        stage.world.lock().liar = Some(liar);
        let id = stage.give(&order(name, &stage), OrderTerms::default()).await?.unwrap();
        assert_ne!(stage.outcome(&id).await?.0, OperationState::Done, "{name}, {liar}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn held_data_are_replaced_only_on_request() -> SimResult {
    for (name, is_continued) in [("restore", true), ("restore", false), ("upgrade", true), ("upgrade", false)] {
        let mut stage = Stage::new().await?;
        let order = order(name, &stage);
        let id = stage.give(&order, OrderTerms { hold: true, ..OrderTerms::default() }).await?.unwrap();
        assert!(!stage.leader_queue().go(|_, _| true), "it is too early");
        stage.until("the pause", |stage| stage.run(&id).awaits_go).await?;
        assert!(!is_continued || stage.leader_queue().go(|_, _| true));
        let (state, text) = stage.outcome(&id).await?;
        assert_eq!([state == OperationState::Done, is_reached(&order, &stage).await], [is_continued; 2], "{text}");
        assert!(is_continued || text.contains("the request to continue did not come"), "{text}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn waiting_orders_are_combined_and_a_restore_comes_first() -> SimResult {
    let mut stage = Stage::new().await?;
    let [verify, create, expire, restore] = ["verify", "create", "expire", "restore"].map(|name| order(name, &stage));
    let full = serde_json::from_value(json!({"do": "create", "type": "full"})).unwrap();
    let mut ids = Vec::new();
    for order in [&verify, &create, &expire, &full, &verify, &restore] {
        ids.push(stage.give(order, OrderTerms::default()).await?.unwrap());
    }
    assert!(stage.cancel(&ids[2]).await);
    let mut words = Vec::new();
    for id in &ids {
        words.push(stage.outcome(id).await?.0.word());
    }
    assert_eq!(words, ["cancelled", "done", "cancelled", "done", "done", "done"]);
    assert_eq!(stage.world.lock().effects, ["stage", "point", "full", "verify"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_move_that_stalls_again_and_again_is_given_up() -> SimResult {
    let mut stage = Stage::new().await?;
    stage.models.shards.worker.lock().loses_every_slot = true;
    let id = stage.give(&order("rebalance", &stage), OrderTerms::default()).await?.unwrap();
    let (state, text) = stage.outcome(&id).await?;
    assert!(state == OperationState::Failed && text.contains("lost its replication slot 3 times"), "{text}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn work_that_kills_its_agent_is_given_up() -> SimResult {
    let mut stage = Stage::new().await?;
    let id = stage.give(&Order::Verify, OrderTerms::default()).await?.unwrap();
    for _ in 0..3 {
        stage.run_for(host::WORK_TIME / 2).await?;
        assert_eq!(stage.run(&id).outcome, None);
        Fault::Agent.inject(&mut stage, &id).await?;
    }
    assert_eq!(stage.outcome(&id).await?.0, OperationState::Failed);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_only_waiting_orders_that_change_no_data_begin() -> SimResult {
    let mut stage = Stage::new().await?;
    let mut ids = Vec::new();
    for name in ["create", "verify", "drill", "recover"] {
        ids.push(stage.give(&order(name, &stage), OrderTerms::default()).await?.unwrap());
    }
    Fault::Agent.inject(&mut stage, &ids[0]).await?;
    for (id, word) in ids.iter().zip(["done", "done", "done", "failed"]) {
        assert_eq!(stage.outcome(id).await?.0.word(), word, "{:?}", stage.run(id));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_that_waits_for_its_backup_is_in_the_way_of_nothing() -> SimResult {
    let mut stage = Stage::new().await?;
    stage.world.lock().liar = Some("schedule");
    let upgrade = stage.give(&order("upgrade", &stage), OrderTerms::default()).await?.unwrap();
    stage.until("the wait", |stage| stage.run(&upgrade).activity.contains("no backup")).await?;
    let drill = stage.give(&order("drill", &stage), OrderTerms::default()).await?.unwrap();
    assert_eq!((stage.outcome(&drill).await?.0, stage.run(&upgrade).outcome), (OperationState::Done, None));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_id_stands_for_one_order() -> SimResult {
    let mut stage = Stage::new().await?;
    let id = stage.give(&order("rehearse", &stage), OrderTerms::default()).await?.unwrap();
    stage.outcome(&id).await?;
    let terms = OrderTerms { id: Some(id), ..OrderTerms::default() };
    let again = async |name| stage.leader_queue().submit(order(name, &stage), terms.clone()).await;
    assert!(again("rehearse").await.is_ok_and(|run| run.outcome.is_some()));
    assert!(again("upgrade").await.is_err_and(|why| why.contains("another order")));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_copy_replaces_no_data_that_have_begun_another_timeline() -> SimResult {
    for is_outage in [false, true] {
        let mut stage = Stage::new().await?;
        let order = order("restore", &stage);
        let id = stage.give(&order, OrderTerms { hold: true, ..OrderTerms::default() }).await?.unwrap();
        stage.until("the pause", |stage| stage.run(&id).awaits_go).await?;
        let leader = stage.sim.leader().unwrap();
        let timeline = |stage: &Stage| stage.sim.servers.state().servers[leader].history.len();
        let before = timeline(&stage);
        if is_outage {
            // The primary demotes itself, and is promoted again before its key expires.
            (0..3).for_each(|member| stage.sim.set_dcs_reachable(member, false));
            let up = stage.sim.servers.state().servers[leader].phase;
            stage.until("the demotion", |stage| stage.sim.servers.state().servers[leader].phase != up).await?;
            stage.sim.set_dcs_reachable(leader, true);
            stage.until("the promotion", |stage| timeline(stage) > before).await?;
            (0..3).for_each(|member| stage.sim.set_dcs_reachable(member, true));
            settle(&mut stage).await?;
        }
        for next in [(leader + 1) % 3, leader].into_iter().filter(|_| !is_outage) {
            let from = stage.sim.name(stage.sim.leader().unwrap());
            stage.sim.request_failover(&json!({"leader": from, "member": stage.sim.name(next)}));
            settle(&mut stage).await?;
        }
        assert!(stage.sim.leader() == Some(leader) && timeline(&stage) > before, "{}", stage.sim.dump());
        stage.leader_queue().go(|_, _| true);
        let (state, text) = stage.outcome(&id).await?;
        assert!(text.contains(if is_outage { "another timeline" } else { "not the leader" }), "{text}");
        assert_eq!((state, is_reached(&order, &stage).await), (OperationState::Failed, false));
    }
    Ok(())
}
