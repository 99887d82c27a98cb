//! Two writers whose conflicts the link decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgherd::ctl::conditions::logical::SUBSCRIPTION_FAILS;
use pgherd_testing::rng::SeededRng;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::clusters::{await_survival, concurrently, lose_leader, on_hosts, start, start_on_hosts, write};
use super::moving::WATCHFUL;
use super::{Database, LONG, configure, link};
use crate::support::harness::{Cluster, PASSWORD, pg_bin};
use crate::support::network;
use crate::views::wait_named;

const CREATE: &str = "create shop --from-context west --both-ways --last-wins --yes";

/// The values of `odd` do not survive a conversion to JSON, and `long` is stored outside of its row.
const ITEMS: &str = "CREATE TABLE items (id int, kind citext DEFAULT 'k', note text, long text, odd json DEFAULT 'null', \
      bounds float8[] DEFAULT '[2:3]={-0,NULL}', day date DEFAULT '2020-02-03', number int GENERATED ALWAYS AS IDENTITY, \
      twice int GENERATED ALWAYS AS (2 * id) STORED, PRIMARY KEY (id, kind)); \
    ALTER TABLE items ALTER long SET STORAGE EXTERNAL; CREATE INDEX ON items (checked(id)); \
    INSERT INTO items (id, note, long) SELECT i, 'old', repeat('x', 9999) FROM generate_series(1, 20) i; \
    CREATE TABLE parts (id int PRIMARY KEY, note text) PARTITION BY HASH (id); \
    CREATE TABLE part PARTITION OF parts FOR VALUES WITH (MODULUS 1, REMAINDER 0); \
    CREATE TYPE letter AS ENUM ('a'); CREATE DOMAIN mark AS letter; CREATE DOMAIN entry AS mark; \
    CREATE TABLE audit (it entry PRIMARY KEY); REVOKE UPDATE, DELETE ON audit FROM app; \
    CREATE FUNCTION touch(int) RETURNS text LANGUAGE sql AS $$ UPDATE items SET note = 'inner' WHERE id = 11 AND $1 = 12 RETURNING '' $$";

/// The earlier change, the later one, the note that stays for the ID, and the notes of the kept rows.
const CONFLICTS: [(&str, &str, &str, &str); 10] = [
    ("UPDATE items SET note = 'early' WHERE id = ID", "UPDATE items SET note = 'late' WHERE id = ID", "late", "early"),
    ("UPDATE items SET note = 'early' WHERE id = ID", "DELETE FROM items WHERE id = ID", "", "early"),
    ("DELETE FROM items WHERE id = ID", "UPDATE items SET note = 'late' WHERE id = ID", "late", "none"),
    ("DELETE FROM items WHERE id = ID", "DELETE FROM items WHERE id = ID", "", ""),
    (
        "UPDATE items SET long = repeat('y', 9999) WHERE id = ID",
        "UPDATE items SET note = 'late' WHERE id = ID",
        "late",
        "old",
    ),
    ("UPDATE items SET id = -id WHERE id = ID", "UPDATE items SET note = 'late' WHERE id = ID", "late", "none"),
    (
        "UPDATE items SET note = 'early' WHERE id = ID",
        "INSERT INTO items (id) VALUES (ID) ON CONFLICT DO NOTHING",
        "early",
        "",
    ),
    (
        "DELETE FROM items WHERE id = ID; INSERT INTO items (id, note) VALUES (ID, 'early')",
        "SET datestyle = 'SQL, DMY'; DELETE FROM items WHERE id = ID; INSERT INTO items (id, note) VALUES (ID, 'late')",
        "late",
        "early",
    ),
    ("INSERT INTO parts VALUES (ID, 'early')", "INSERT INTO parts VALUES (ID, 'late')", "old", "early"),
    ("SELECT", "UPDATE items SET note = 'late' WHERE id = ID", "late", ""),
];

async fn until_equal(demo: &Cluster, sides: &[Database; 2], table: &str) {
    demo.until("equal rows", LONG, async || sides[0].digest(table) == sides[1].digest(table)).await;
}

async fn decide_each_conflict(demo: &Cluster, sides: &[Database; 2]) {
    // The odd IDs have their earlier change on the source, and the others on the target.
    for first in [0, 1] {
        let cases = || CONFLICTS.iter().zip(1..).filter(|(_, id)| id % 2 != first);
        let [early, late] = [0, 1].map(|turn| {
            String::from_iter(cases().map(|(it, id)| [it.0, it.1][turn].replace("ID", &id.to_string()) + ";"))
        });
        concurrently(demo, &[sides[first].clone(), sides[1 - first].clone()], [&early, &late]).await;
        link(demo, "compare shop", 0, &[]);
        for ((earlier, _, stays, kept), id) in cases() {
            let query = format!(
                "SELECT (SELECT note FROM items WHERE id = {id}), string_agg(DISTINCT lost_row ->> 'note', ''), count(*) \
                 FROM pgherd_conflicts.app WHERE key ->> 'id' = '{id}'"
            );
            for side in sides {
                let found = side.with("user=app").sql(&query);
                let expected = format!("{stays}|{}|", kept.replace("none", ""));
                assert!(found.starts_with(&expected) && found.ends_with("|0") == kept.is_empty(), "{earlier}: {found}");
            }
        }
    }
    link(demo, "list", 0, &["west keeps", "TABLE pgherd_conflicts.app"]);
    for side in sides {
        assert_eq!(side.sql("SELECT count(*) FROM pgherd_link.versions_app"), "0");
        let granted = "SELECT count(*) FROM pg_class, aclexplode(relacl) WHERE relnamespace::regnamespace::text ~ '^pgherd' \
                       AND grantee = 'clerk'::regrole";
        assert_eq!(side.sql(granted), "0", "default privileges do not apply to the link's objects");
        let stranger = side.with("user=clerk").attempt("TABLE pgherd_conflicts.app");
        assert!(stranger.unwrap_err().contains("permission denied"));
        assert_eq!(side.sql("SET ROLE pg_read_all_data; SELECT count(*) FROM pgherd_conflicts.app"), "0");
    }
}

async fn carry_each_change(demo: &Cluster, sides: &[Database; 2]) {
    let app = sides[0].with("user=app");
    app.sql("SET enable_seqscan = off; UPDATE items SET note = concat('outer', touch(id)) WHERE id IN (11, 12)");
    sides[1].sql("SET session_replication_role = replica; SET ROLE app; UPDATE items SET note = 'bulk' WHERE id = 13");
    sides[1].with("user=clerk").sql("INSERT INTO items (id) VALUES (99)");
    assert!(app.attempt("TRUNCATE items").unwrap_err().contains("Use DELETE"));
    // Each state of these rows is valid only at its own place in the transaction.
    app.sql(
        "UPDATE orders SET note = '' WHERE id < 3; UPDATE orders SET code = 'none' WHERE id = 1; \
         UPDATE orders SET code = 'c1' WHERE id = 2; UPDATE orders SET code = 'c2' WHERE id = 1; INSERT INTO audit VALUES ('a')",
    );
    let serializable = |id| {
        format!("BEGIN ISOLATION LEVEL SERIALIZABLE; SET CONSTRAINTS ALL IMMEDIATE; INSERT INTO parts VALUES ({id})")
    };
    let second = format!(
        "\\! {} -Xqd '{}' -c '{}; INSERT INTO parts VALUES (53); COMMIT'",
        pg_bin().join("psql").display(),
        app.0,
        serializable(51)
    );
    let both = app
        .psql(&serializable(50))
        .args(["-c", &second, "-c", "INSERT INTO parts VALUES (52); COMMIT"])
        .output()
        .unwrap();
    assert_eq!(app.sql("SELECT count(*) FROM parts WHERE id >= 50"), "4", "{}", super::text(&both));
    // The commit decides, not the statement.
    let mut slow =
        app.psql("UPDATE items SET note = 'committed last' WHERE id = 14; SELECT pg_sleep(3)").spawn().unwrap();
    let sleeps = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    demo.until("an open transaction", LONG, async || sides[0].sql(sleeps) == "1").await;
    sides[1].sql("UPDATE items SET note = 'changed last' WHERE id = 14");
    assert!(slow.wait().unwrap().success());
    until_equal(demo, sides, "items").await;
    let notes = sides[1].sql("SELECT note FROM items WHERE id BETWEEN 11 AND 14 ORDER BY id");
    link(demo, "compare shop", 0, &[]);
    assert_eq!(notes, "inner\nouter\nbulk\ncommitted last");
}

async fn name_what_differs(demo: &Cluster, sides: &[Database; 2]) {
    concurrently(demo, sides, ["INSERT INTO orders (code) VALUES ('same'), (pg_backend_pid() || 'west')"; 2]).await;
    link(demo, "list", 1, &["streaming", "has left out a row"]);
    wait_named(demo, SUBSCRIPTION_FAILS, "database shop");
    link(demo, "compare shop", 1, &["public.orders: 2 different"]);
    link(demo, "repair shop --keep west --yes", 0, &[]);
    link(demo, "list", 0, &[]);
    for (table, rows) in [("items", "id = 15"), ("audit", "true")] {
        let delete = format!("DELETE FROM {table} WHERE {rows}");
        sides[0]
            .sql(&format!("ALTER TABLE {table} DISABLE TRIGGER ALL; {delete}; ALTER TABLE {table} ENABLE TRIGGER ALL"));
    }
    link(demo, "list", 1, &["trigger is missing, disabled or outdated on", "public.audit", "public.items"]);
    link(demo, "refresh shop --yes", 0, &["may have different rows"]);
    link(demo, "repair shop --keep west --yes", 0, &["Repaired 2 rows"]);
    assert!(sides[1].with("user=app").attempt("DELETE FROM audit").unwrap_err().contains("permission denied"));
    sides.iter().for_each(|side| drop(side.sql("ALTER TABLE part OWNER TO clerk")));
    sides[0].sql("INSERT INTO part VALUES (60)");
    let advice = "role app applies this change, so it needs the rights to read and write public.part";
    demo.until("the role that lacks rights", LONG, async || (0..2).any(|i| demo.count_in_log(i, advice) > 0)).await;
    sides.iter().for_each(|side| drop(side.sql("ALTER TABLE part OWNER TO app")));
    until_equal(demo, sides, "part").await;
}

async fn follow_the_schema(demo: &Cluster, sides: &[Database; 2]) {
    for side in sides.iter().rev() {
        side.sql("ALTER TABLE items ADD more int; CREATE TABLE later (id int NOT NULL UNIQUE, note text)");
        side.sql("CREATE TABLE tenants (id int PRIMARY KEY, note text); ALTER TABLE later OWNER TO clerk");
        side.sql("ALTER TABLE tenants ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO clerk");
    }
    sides[0]
        .sql("INSERT INTO later VALUES (1), (2); UPDATE items SET more = 1; CREATE POLICY own ON tenants USING (true)");
    // This change is on its way when its table begins to force row security.
    sides
        .iter()
        .for_each(|side| drop(side.sql("ALTER TABLE orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")));
    sides[0].sql("DELETE FROM orders WHERE id = 9");
    link(demo, "refresh shop --yes", 1, &["--accept code", "2 obstacles"]);
    link(demo, "refresh shop --yes --accept code --exclude parts", 0, &["USING INDEX later_id_key"]);
    sides[0].sql("TRUNCATE parts");
    let change = "UPDATE later SET note = 'SIDE' WHERE id = 1; INSERT INTO tenants VALUES (1, 'SIDE')";
    sides.iter().for_each(|side| drop(side.sql("GRANT ALL ON later, tenants TO app")));
    sides[1].sql("CREATE POLICY own ON tenants USING (true)");
    concurrently(demo, sides, [&change.replace("SIDE", "early"), &change.replace("SIDE", "late")]).await;
    link(demo, "compare shop", 0, &[]);
    for side in sides {
        assert_eq!(side.sql("SELECT string_agg(note, ' ') FROM (TABLE later UNION ALL TABLE tenants) it"), "late late");
        assert_eq!(side.with("user=clerk").sql("SELECT table_name FROM pgherd_conflicts.clerk"), "public.later");
        side.sql("REASSIGN OWNED BY clerk TO app");
    }
    sides[0].with("user=app").sql("DELETE FROM later");
    until_equal(demo, sides, "later").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_commit_wins_and_the_other_row_is_kept() {
    let (Some(west), Some(demo)) = (configure("west", 2, 17), configure("demo", 2, 18)) else { return };
    let mut clusters = [west, demo];
    let (sides, [_, demo]) = (start(&mut clusters).await, &clusters);
    sides[0].sql(&format!(
        "CREATE EXTENSION citext; CREATE ROLE clerk LOGIN PASSWORD '{PASSWORD}'; SET ROLE app; {WATCHFUL}; {ITEMS}; \
         GRANT INSERT ON items TO clerk; RESET ROLE; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO clerk; \
         ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO clerk"
    ));
    link(demo, CREATE, 0, &["follow each other"]);
    decide_each_conflict(demo, &sides).await;
    carry_each_change(demo, &sides).await;
    name_what_differs(demo, &sides).await;
    sides.iter().for_each(|side| drop(side.sql("DROP FUNCTION checked CASCADE")));
    follow_the_schema(demo, &sides).await;
    sides[0].with("dbname=postgres").sql("CREATE TABLE restored (); GRANT SELECT ON restored TO pgherd_shop");
    let said = ["from conflicts in pgherd_conflicts.app", "west keeps the role pgherd_shop", "Both sides are open"];
    link(demo, "drop shop --yes", 0, &said);
    sides[0].with("dbname=postgres").sql("DROP TABLE restored; DROP ROLE pgherd_shop");
    for side in &sides {
        side.with("user=app").sql("TRUNCATE items; DELETE FROM pgherd_conflicts.app");
        side.sql("DROP SCHEMA pgherd_conflicts CASCADE");
        side.assert_no_link();
    }
}

/// Random changes of a few keys. Each returns its new value, or 0, and notes the value that it has replaced.
fn changes(side: usize) -> impl FnMut() -> String {
    let mut rng = SeededRng::new(u64::try_from(side).unwrap());
    move || {
        let (id, value) = (rng.below(12), "nextval('orders_id_seq')");
        let change = match rng.below(3) {
            0 => format!("DELETE FROM hot WHERE id = {id}"),
            1 => format!("UPDATE hot SET value = {value} WHERE id = {id}"),
            _ => {
                format!("INSERT INTO hot VALUES ({id}, {value}) ON CONFLICT (id) DO UPDATE SET value = excluded.value")
            }
        };
        format!(
            "WITH changed AS ({change} RETURNING old.value AS before, new.value AS after), \
             noted AS (INSERT INTO replaced (value) SELECT before FROM changed WHERE before IS NOT NULL) \
             SELECT coalesce(max(after), 0) FROM changed"
        )
    }
}

async fn partition(clusters: &[Cluster; 2], time: Duration) {
    for host in 0..6 {
        let port = clusters[host / 3].members[host % 3].pg_port;
        (0..6).filter(|from| from / 3 != host / 3).for_each(|from| network::close_port(host, port, from));
    }
    sleep(time).await;
    (0..6).for_each(network::unblock);
}

#[test]
fn two_writers_converge_through_partitions_and_lost_leaders() {
    on_hosts(async {
        let Some((mut clusters, sides)) = start_on_hosts().await else { return };
        sides[0].sql("SET ROLE app; CREATE TABLE hot (id int PRIMARY KEY, value int)");
        sides[0].sql("SET ROLE app; CREATE TABLE replaced (id serial PRIMARY KEY, value int)");
        link(&clusters[1], CREATE, 0, &[]);
        let acknowledged = Arc::<Mutex<BTreeSet<i32>>>::default();
        let writers = [0, 1, 2, 3].map(|writer| {
            let work = write(sides[writer % 2].clone(), changes(writer), Arc::clone(&acknowledged));
            AbortOnDropHandle::new(tokio::spawn(work))
        });
        let rounds = std::env::var("PGHERD_ROUNDS").map_or(1, |text| text.parse().unwrap());
        for side in [0, 1].repeat(rounds) {
            await_survival(&clusters, &sides, side).await;
            partition(&clusters, Duration::from_secs(10)).await;
            lose_leader(&mut clusters[side], 3 * side, &sides[1 - side], &[true; 2]).await;
            // It forgets versions while both sides write. Rows that keep changing stay undecided.
            let compared = super::shell(&clusters[1], "pgherdctl link compare shop").output().unwrap();
            assert!(matches!(compared.status.code(), Some(0 | 6)), "{}", super::text(&compared));
        }
        drop(writers);
        let calm = Instant::now();
        link(&clusters[1], "compare shop", 0, &[]);
        let known = "SELECT value FROM hot UNION SELECT value FROM replaced UNION SELECT 0 \
                     UNION SELECT (lost_row ->> 'value')::int FROM pgherd_conflicts.app WHERE lost_row IS NOT NULL";
        let known = BTreeSet::from_iter(
            sides.iter().flat_map(|it| Vec::from_iter(it.sql(known).lines().map(|id| id.parse().unwrap()))),
        );
        let (acknowledged, conflicts) =
            (acknowledged.lock(), sides[0].sql("SELECT count(*) FROM pgherd_conflicts.app"));
        println!("{} values, {conflicts} conflicts; equal after {:.1?}", acknowledged.len(), calm.elapsed());
        clusters[1].assert_rows(sides[0].digest("hot"), sides[1].digest("hot"));
        clusters[1].assert_safe(acknowledged.is_subset(&known), "an acknowledged value is nowhere");
        assert!(acknowledged.len() > 100 && conflicts != "0");
    });
}
