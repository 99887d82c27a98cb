//! Links between two clusters: conflicts, and lost leaders.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Database, LONG, ORDERS, configure, context_of, link, shell, shop_of, text};
use crate::support::harness::Cluster;
use crate::support::network;

/// Starts the source `west` with its database, and the target `demo`.
pub(super) async fn start(clusters: &mut [Cluster; 2]) -> [Database; 2] {
    let contexts = json!({"west": context_of(&clusters[0]), "demo": context_of(&clusters[1])});
    for cluster in clusters.iter_mut() {
        cluster.write("ctl.yml", &json!({"current-context": cluster.scope, "contexts": contexts}).to_string());
        (0..cluster.members.len()).for_each(|i| cluster.start(i));
    }
    for cluster in clusters.iter() {
        cluster.wait_healthy(LONG).await;
        cluster.until("a synchronous standby", LONG, async || cluster.has_synchronous().await).await;
    }
    shop_of(&clusters[0]).create_shop(ORDERS);
    clusters.each_ref().map(shop_of)
}

/// Runs a statement on each side before either gets the other's.
pub(super) async fn concurrently(demo: &Cluster, sides: &[Database; 2], statements: [&str; 2]) {
    for side in sides {
        side.sql("ALTER SUBSCRIPTION pgherd_shop DISABLE");
        demo.until("no worker", LONG, async || side.sql("SELECT count(pid) FROM pg_stat_subscription") == "0").await;
    }
    sides.iter().zip(statements).for_each(|(side, statement)| drop(side.with("user=app").sql(statement)));
    sides.iter().for_each(|side| drop(side.sql("ALTER SUBSCRIPTION pgherd_shop ENABLE")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_keeps_one_side_and_the_other_rows_of_both_transactions() {
    let (Some(west), Some(demo)) = (configure("west", 2, 17), configure("demo", 2, 18)) else { return };
    let mut clusters = [west, demo];
    let (sides, [west, demo]) = (start(&mut clusters).await, &clusters);
    sides[0].sql("CREATE SEQUENCE down INCREMENT -1; CREATE SEQUENCE blocks INCREMENT 50; SELECT lo_create(1)");
    link(
        demo,
        "create shop --from-context west --both-ways --yes",
        1,
        &["public.down cycles, descends", "public.blocks cycles", "carries no large objects"],
    );
    link(
        demo,
        "create shop --from-context west --both-ways --yes --accept sequences --accept large-objects",
        0,
        &["the unique index public.orders_code_key"],
    );
    link(demo, "list", 0, &["west <-> demo", "demo: yes; west: yes"]);
    link(west, "drop shop --yes", 1, &["is the source of a link to demo"]);
    assert_eq!(sides.each_ref().map(|side| side.sql("SELECT nextval('orders_id_seq') % 2")), ["1", "0"]);
    // The change on both sides, what is said, the kept side, and whose value remains. Two updates swap their values.
    let conflicts = [
        ("UPDATE orders SET note = 'SIDE', code = 'CODE' WHERE id = 1", "(id)=(1) differs", "west", "demo"),
        ("INSERT INTO orders VALUES (9000, 'CODE', 'SIDE')", "(id)=(9000) of table public.orders", "west", "west"),
        ("INSERT INTO orders VALUES (9001, 'CODE', 'same')", "(id)=(9001) of table public.orders", "demo", "same"),
        ("INSERT INTO orders (code, note) VALUES ('CODE', 'SIDE')", "has a unique value", "demo", "demo"),
    ];
    for (round, (change, said, keep, remains)) in conflicts.into_iter().enumerate() {
        let transaction =
            format!("INSERT INTO orders (note) VALUES ('beside'); {change}").replace("CODE", &round.to_string());
        concurrently(demo, &sides, [&transaction.replace("SIDE", "west"), &transaction.replace("SIDE", "demo")]).await;
        link(demo, "compare shop", 1, &[said, "pgherdctl link repair demo shop --keep west"]);
        link(demo, &format!("repair shop --keep {keep} --yes"), 0, &["The removed rows are in"]);
        demo.assert_rows(sides[0].digest("orders"), sides[1].digest("orders"));
        let found = format!(
            "SELECT note, (SELECT count(*) FROM orders WHERE note = 'beside') FROM orders WHERE code = '{round}'"
        );
        demo.assert_rows(sides[0].sql(&found), format!("{remains}|{}", 2 * round + 2));
    }
    add_tables(demo, &sides).await;
    lose_slot(demo, &sides).await;
}

/// A link with two writers that has lost a slot can only be dropped by force, and says so.
async fn lose_slot(demo: &Cluster, sides: &[Database; 2]) {
    sides[1].with("dbname=postgres").sql("DROP DATABASE shop WITH (FORCE)");
    link(demo, "create shop --from-context west --both-ways --yes --accept sequences --accept large-objects", 0, &[]);
    sides[1].sql("ALTER SUBSCRIPTION pgherd_shop DISABLE");
    let drop_slot = "SELECT pg_drop_replication_slot('pgherd_shop')";
    demo.until("an unused slot", LONG, async || sides[0].attempt(drop_slot).is_ok()).await;
    link(demo, "list", 1, &["west has lost the slot", "link drop demo shop --force"]);
    link(demo, "drop shop --force", 0, &["on one side only"]);
}

/// New tables with rows on either side, and a conflict in one that the other refers to.
async fn add_tables(demo: &Cluster, sides: &[Database; 2]) {
    for (side, filled) in sides.iter().zip(["a", "b"]) {
        side.sql("SET ROLE app; CREATE TABLE a (id serial PRIMARY KEY, u int UNIQUE)");
        side.sql("SET ROLE app; CREATE TABLE b (id serial PRIMARY KEY, a int REFERENCES a)");
        side.sql(&format!("INSERT INTO {filled} SELECT FROM generate_series(1, 9)"));
    }
    link(demo, "list", 1, &["are not carried", "may take the same values"]);
    link(demo, "refresh shop --fast --yes", 0, &["with --fast", "--safe"]);
    concurrently(demo, sides, ["INSERT INTO a (u) VALUES (1); INSERT INTO b (a) VALUES (currval('a_id_seq'))"; 2])
        .await;
    link(demo, "drop shop --yes", 1, &["has a unique value"]);
    link(demo, "repair shop --keep west --yes", 6, &["b_a_fkey of table public.b is violated by 1 row"]);
    link(demo, "drop shop --yes", 0, &["Both sides are open"]);
    for (side, first) in sides.iter().zip(["1", "2"]) {
        assert_eq!(side.sql("SELECT (SELECT count(*) FROM a), count(*) FROM b"), "10|11");
        assert_eq!(side.sql("TRUNCATE b RESTART IDENTITY; SELECT nextval('b_id_seq')"), first);
        side.assert_no_link();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn older_clusters_get_permanent_slots() {
    let (Some(west), Some(demo)) = (configure("west", 2, 15), configure("demo", 2, 15)) else { return };
    let mut clusters = [west, demo];
    let (sides, [west, demo]) = (start(&mut clusters).await, &clusters);
    link(demo, "create shop --from-context west --both-ways --yes", 1, &["west would not survive a failover"]);
    link(demo, "create shop --from-context west --yes", 0, &["before PostgreSQL 17"]);
    link(demo, "compare shop", 0, &[]);
    let switches = async || {
        sides[0].sql("INSERT INTO orders DEFAULT VALUES; CHECKPOINT");
        west.ctl(&["switchover", "--yes", "--wait"]).status.success()
    };
    west.until("a switchover with the slot", LONG, switches).await;
    link(demo, "cutover shop --yes", 1, &["has changed its leader"]);
    link(demo, "compare shop", 0, &[]);
    for (words, writer) in [("cutover shop --yes", 1), ("cutover shop --yes --back", 0)] {
        link(demo, words, 0, &["will restart to get the slot"]);
        assert!(clusters[writer].has_synchronous().await);
        let copied =
            sides[writer].with("target_session_attrs=standby").sql("SELECT slot_name FROM pg_replication_slots");
        assert!(copied.contains("pgherd_shop"), "{copied}");
        sides[writer].with("user=app").sql("INSERT INTO orders DEFAULT VALUES");
        link(demo, "compare shop", 0, &[]);
    }
    link(demo, "drop shop --yes", 0, &[]);
    for (cluster, side) in clusters.iter().zip(&sides) {
        cluster.wait_dcs_read(&[0, 1], LONG).await;
        assert!(!cluster.run_ctl(&["show-config"]).contains("pgherd_shop"));
        side.assert_no_link();
    }
}

/// Runs statements for ever, and notes the numbers that the acknowledged ones return.
pub(super) async fn write(
    database: Database,
    mut statement: impl FnMut() -> String,
    acknowledged: Arc<Mutex<BTreeSet<i32>>>,
) {
    loop {
        sleep(Duration::from_millis(200)).await;
        // Unlike libpq, this client keeps a repeated host.
        let dsn = database.0.splitn(3, ' ').nth(2).unwrap().replace("=primary", "=read-write");
        let opened = timeout(Duration::from_secs(8), tokio_postgres::connect(&dsn, tokio_postgres::NoTls)).await;
        let Ok(Ok((client, connection))) = opened else { continue };
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        while let Ok(Ok(row)) = timeout(Duration::from_secs(3), client.query_typed_one(&statement(), &[])).await {
            acknowledged.lock().insert(row.get(0));
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Returns how long after the next leader the changes of all `writers` arrive again.
pub(super) async fn lose_leader(
    cluster: &mut Cluster,
    first_host: usize,
    other: &Database,
    writers: &[bool; 2],
) -> Duration {
    let lost = cluster.settled_leader(LONG).await;
    cluster.lose_host(lost);
    cluster.expire_leader_key();
    let mut leader = lost;
    let is_promoted = async || {
        leader = (0..3).find(|i| ![lost, leader].contains(i)).unwrap();
        cluster.is_standby(leader).await == Some(false)
    };
    cluster.until("the next leader", LONG, is_promoted).await;
    let (began, own) = (Instant::now(), Database(format!("{} dbname=shop", cluster.dsn(leader))));
    for ([from, to], _) in [[&own, other], [other, &own]].into_iter().zip(writers).filter(|(_, writes)| **writes) {
        let row =
            format!("SELECT 1 FROM orders WHERE id = {}", from.sql("INSERT INTO orders DEFAULT VALUES RETURNING id"));
        cluster.until("a new row on the other side", LONG, async || to.sql(&row) == "1").await;
    }
    let took = began.elapsed();
    network::restore(first_host + lost);
    cluster.start(lost);
    cluster.wait_healthy(LONG).await;
    took
}

/// Like [`start`], with three hosts for each cluster.
pub(super) async fn start_on_hosts() -> Option<([Cluster; 2], [Database; 2])> {
    let mut clusters = [configure("west", 3, 18)?, configure("demo", 3, 18)?];
    clusters[0].move_to_hosts(0);
    clusters[1].move_to_hosts(3);
    let sides = start(&mut clusters).await;
    Some((clusters, sides))
}

pub(super) async fn await_survival(clusters: &[Cluster; 2], sides: &[Database; 2], side: usize) {
    let survives = async || {
        sides[side].sql("SELECT pg_log_standby_snapshot(), pg_sleep(1)");
        let listed = text(&shell(&clusters[1], "pgherdctl link list").output().unwrap());
        listed.contains(&format!("{}: yes", clusters[side].scope))
    };
    clusters[side].until("a side that survives a failover", LONG, survives).await;
}

async fn lose_leaders(is_both_ways: bool) {
    let (Some((mut clusters, sides)), acknowledged) = (start_on_hosts().await, Arc::default()) else { return };
    let insert = || "INSERT INTO orders DEFAULT VALUES RETURNING id".to_owned();
    let start_writer = |side: usize| {
        AbortOnDropHandle::new(tokio::spawn(write(sides[side].clone(), insert, Arc::clone(&acknowledged))))
    };
    let (mut writers, writes) = (vec![start_writer(0)], [true, is_both_ways]);
    let option = if is_both_ways { "--both-ways" } else { "" };
    link(&clusters[1], &format!("create shop --from-context west --yes {option}"), 0, &[]);
    writers.extend(is_both_ways.then(|| start_writer(1)));
    let rounds = std::env::var("PGHERD_ROUNDS").map_or(5, |text| text.parse().unwrap());
    for side in [0, 1].repeat(rounds) {
        await_survival(&clusters, &sides, side).await;
        let took =
            lose_leader(&mut clusters[side], 3 * side, &sides[1 - side], &[writes[side], writes[1 - side]]).await;
        println!("{} {option}: changes arrive {took:.1?} after the next leader", clusters[side].scope);
    }
    drop(writers);
    link(&clusters[1], "compare shop", 0, &[]);
    let ids = sides
        .each_ref()
        .map(|it| BTreeSet::from_iter(it.sql("SELECT id FROM orders").lines().map(|id| id.parse().unwrap())));
    let acknowledged = acknowledged.lock();
    println!("{} acknowledged rows", acknowledged.len());
    clusters[1].assert_safe(ids[0] == ids[1] && acknowledged.is_subset(&ids[0]), "a row is missing or extra");
    assert!(acknowledged.len() > 100);
}

pub(super) fn on_hosts(test: impl Future<Output = ()>) {
    network::run_test(|| {
        network::build(6);
        tokio::runtime::Runtime::new().unwrap().block_on(test);
    });
}

#[test]
fn lost_leaders_leave_a_one_way_link_exact() {
    on_hosts(lose_leaders(false));
}

#[test]
fn lost_leaders_leave_a_two_way_link_exact() {
    on_hosts(lose_leaders(true));
}

#[test]
fn a_lost_leader_of_the_following_side_leaves_the_link_in_doubt() {
    on_hosts(async {
        let Some(([_west, mut demo], _)) = start_on_hosts().await else { return };
        link(&demo, "create shop --from-context west --yes", 0, &[]);
        link(&demo, "compare shop", 0, &[]);
        let lost = demo.settled_leader(LONG).await;
        demo.lose_host(lost);
        let is_recorded = async || text(&demo.ctl(&["history", "-f", "json"])).contains(r#""cause": "host""#);
        demo.until("the record of a lost host", LONG, is_recorded).await;
        link(&demo, "list", 1, &["demo has failed over after a crash or the loss of a host", "link compare"]);
        link(&demo, "cutover shop --yes", 1, &[]);
        link(&demo, "compare shop", 0, &[]);
        link(&demo, "list", 0, &[]);
    });
}
