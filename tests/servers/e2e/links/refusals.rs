//! Each refusal and each trap names its object, and its advice works.

use super::{LONG, Move, OLD, ORDERS, advised, shell, text};
use crate::support::services::Service;
use crate::views::wait_named;
use pgherd::ctl::conditions::logical::SUBSCRIPTION_FAILS;

/// Objects of the source, and what `link create` says about them.
const OBSTACLES: [(&str, &str); 15] = [
    ("CREATE VIEW bad.v AS SELECT; ALTER VIEW bad.v OWNER TO admin", "CREATE ROLE admin SUPERUSER;"),
    (
        "CREATE COLLATION pg_catalog.rare (LOCALE = 'C'); CREATE TABLE bad.r (t text COLLATE rare)",
        "collation rare is missing",
    ),
    ("CREATE TABLE bad.h AS SELECT 0 AS i; ALTER TABLE bad.h ADD CHECK (i > 0) NOT VALID", "bad.h violate its check"),
    (
        "CREATE TRIGGER t BEFORE UPDATE ON bad.h FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger(); \
         ALTER TABLE bad.h ENABLE ALWAYS TRIGGER t",
        "bad.h has the trigger t",
    ),
    ("ALTER DATABASE shop SET array_nulls = off", "RESET array_nulls;"),
    (
        "CREATE DOMAIN bad.x AS xml; CREATE TABLE bad.fragments (i int PRIMARY KEY, x bad.x[]); \
         ALTER ROLE postgres IN DATABASE shop SET xmloption = document",
        "ALTER ROLE postgres IN DATABASE shop RESET xmloption;",
    ),
    ("CREATE TABLE bad.a (i int)", "bad.a has no key"),
    ("CREATE TABLE bad.b (i int PRIMARY KEY DEFERRABLE)", "bad.b has no key"),
    ("CREATE TABLE bad.c (i int PRIMARY KEY); ALTER TABLE bad.c REPLICA IDENTITY NOTHING", "bad.c has no key"),
    ("CREATE TABLE bad.d (j json); ALTER TABLE bad.d REPLICA IDENTITY FULL", "type json in its column j"),
    (
        "CREATE DOMAIN bad.p AS point; CREATE TABLE bad.e (p bad.p[]); ALTER TABLE bad.e REPLICA IDENTITY FULL",
        "type point",
    ),
    ("CREATE TABLE bad.f (i int, g int GENERATED ALWAYS AS (i) STORED PRIMARY KEY)", "the generated column g"),
    (
        "CREATE FUNCTION bad.f(int) RETURNS int IMMUTABLE RETURN 1; ALTER FUNCTION bad.f OWNER TO app; \
         CREATE TABLE bad.g (i int PRIMARY KEY CHECK (bad.f(i) > 0)); \
         ALTER TABLE bad.g ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO app",
        "because bad.g forces row security",
    ),
    ("CREATE PUBLICATION every FOR ALL TABLES", "publication every has all tables"),
    (
        "SELECT pg_create_physical_replication_slot('s' || i) FROM generate_series(1, 9) i",
        "max_replication_slots is 10",
    ),
];

fn refuse_creation(it: &Move) {
    for (words, code, said) in [
        ("create shop", 2, "needs a source"),
        ("create shop --from postgresql://a:b@127.0.0.1/shop", 2, "contains a password"),
        ("create shop --from nonsense", 2, "is no connection string"),
        ("create shop SOURCE --password-file postgres.txt", 4, "password authentication failed"),
        ("create shop SOURCE --exclude typo", 2, "no table typo"),
        ("create postgres SOURCE", 1, "has a database postgres already"),
        ("compare shop", 3, "has no link shop"),
    ] {
        it.link(words, code, &[said, "next: "]);
    }
    it.old.sql("CREATE SCHEMA bad; CREATE EXTENSION adminpack");
    OBSTACLES.iter().for_each(|(objects, _)| drop(it.old.sql(objects)));
    let refused = it.link("create shop SOURCE --yes", 1, &OBSTACLES.map(|(_, said)| said));
    assert!(refused.contains("extension adminpack is not installed"), "{refused}");
    it.old.sql(
        "DROP SCHEMA bad CASCADE; DROP PUBLICATION every; DROP EXTENSION adminpack; ALTER DATABASE shop RESET ALL",
    );
    it.old.sql("ALTER ROLE postgres IN DATABASE shop RESET xmloption");
    it.old.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
    // PostgreSQL 17 has removed this column.
    it.old.sql("CREATE VIEW outdated AS SELECT checkpoints_timed FROM pg_stat_bgwriter");
    it.link("create shop SOURCE --yes", 1, &["view public.outdated has not arrived", "--accept schema"]);
    it.old.assert_no_link();
    assert!(it.new.attempt("SELECT").unwrap_err().contains("does not exist"));
}

async fn pass_traps(it: &Move) {
    it.old.sql("ALTER TABLE orders ADD extra int; UPDATE orders SET extra = 1");
    let stopped = it.link("list", 1, &["stopped", "demo lacks column extra of table public.orders"]);
    for command in ["pgherdctl check", "pgherdctl doctor"] {
        let warns = async || text(&shell(&it.cluster, command).output().unwrap()).contains("receives no changes");
        it.cluster.until(command, LONG, warns).await;
    }
    let counts = async |number: &str| {
        let page = it.cluster.get(0, "/metrics").await.unwrap_or_default().1;
        page.lines().any(|line| line.starts_with("pgherd_stopped_subscriptions") && line.ends_with(number))
    };
    it.cluster.until("the metric", LONG, async || counts(" 1").await).await;
    it.new.sql(&advised(&stopped)[0]);
    it.cluster.until("the metric", LONG, async || counts(" 0").await).await;
    it.wait_equal("orders").await;
    let table = "CREATE TABLE \"New\" (a text, b date, PRIMARY KEY (b, a)); INSERT INTO \"New\" VALUES ('\"', now())";
    it.old.sql(table);
    for command in ["list", "compare shop", "cutover shop --yes"] {
        it.link(command, 1, &["public.\"New\" on 127.0.0.1 are not carried", "pgherdctl link refresh demo shop"]);
    }
    it.link("refresh shop --yes", 1, &["demo lacks table public.\"New\""]);
    it.new.sql(table);
    it.new.sql(&advised(&it.link("refresh shop --yes", 1, &["has rows on demo"]))[0]);
    it.link("refresh shop --yes", 0, &[]);
    assert_eq!(it.old.digest("\"New\""), it.new.digest("\"New\""));
    it.new.sql("INSERT INTO orders VALUES (900, 'taken')");
    it.old.sql("INSERT INTO orders (code) VALUES ('before'), ('taken'), ('after')");
    it.link("list", 1, &["the row (id)=(900) of table public.orders on demo"]);
    it.link("repair shop --keep demo --yes", 2, &["--keep 127.0.0.1"]);
    it.link(&format!("repair shop --keep {OLD} --yes --save missing/rows"), 1, &["so they stay"]);
    it.link(&format!("repair shop --keep {OLD} --yes --save rows"), 0, &["Repaired 1 row."]);
    assert!(std::fs::read_to_string(it.cluster.path("rows")).unwrap().contains(r#""id":"900""#));
    assert_eq!(it.old.digest("orders"), it.new.digest("orders"));
}

/// Each of these can make rows differ: a statement on the source, one on the target, the command that sees it, and the
/// statement on the target that undoes it.
const DOUBTS: [[&str; 4]; 5] = [
    ["ALTER TABLE orders ADD late int", "ALTER TABLE orders ADD late int", "list", ""],
    ["", "ALTER TABLE orders ALTER late TYPE int USING late + 0", "list", ""],
    ["", "ALTER DATABASE shop CONNECTION LIMIT 1", "list", "ALTER DATABASE shop CONNECTION LIMIT 0"],
    ["", "ALTER SUBSCRIPTION pgherd_shop DISABLE", "refresh shop --yes", ""],
    ["ALTER PUBLICATION pgherd_shop DROP TABLE orders", "TRUNCATE orders", "refresh shop --yes", ""],
];

fn outdate_comparisons(it: &Move) {
    it.old.sql("CREATE ROLE newer LOGIN");
    for [on_source, on_target, command, undo] in DOUBTS {
        it.link("compare shop", 0, &[]);
        it.link("cutover shop --dry-run", 0, &["demo will lack role newer"]);
        it.old.sql(on_source);
        it.new.sql(on_target);
        it.link(command, i32::from(!undo.is_empty()), &[]);
        it.new.sql(undo);
        it.link("cutover shop --yes", 1, &["pgherdctl link compare demo shop", "1 obstacle"]);
    }
    it.link("cutover shop --dry-run --accept rows", 0, &[]);
}

async fn refuse_cutover(it: &Move) {
    it.link("cutover shop --yes --then ./missing", 2, &["./missing is no program"]);
    it.old.sql("CREATE INDEX late ON orders (note); GRANT SELECT ON orders TO PUBLIC");
    it.old.sql("ALTER DATABASE shop SET timezone = 'Asia/Tokyo'");
    it.new.sql("CREATE EXTENSION tcn; UPDATE pg_extension SET extname = 'absent' WHERE extname = 'tcn'");
    it.old.sql("BEGIN; INSERT INTO orders DEFAULT VALUES; PREPARE TRANSACTION 'open'");
    it.new.sql("ALTER ROLE app PASSWORD NULL; ALTER DATABASE shop CONNECTION LIMIT 5");
    let _sessions = ["", "user=app"].map(|who| Service(it.old.with(who).psql("SELECT pg_sleep(99)").spawn().unwrap()));
    let sleep = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    it.cluster.until("two sessions", LONG, async || it.old.sql(sleep) == "2").await;
    let said = [
        "demo lacks index public.late",
        "PUBLIC lacks SELECT on TABLE public.orders",
        "with its settings, has different",
        "extension absent is missing",
        "COMMIT PREPARED 'open'",
        "the superuser postgres",
        "role app uses the database, and has no password",
        "demo is open, although",
    ];
    it.link("cutover shop --yes", 1, &said);
    assert!(it.old.is_open());
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refusal_and_trap_names_its_object_and_the_next_step() {
    let Some(mut it) = Move::start(15, 1, "SUPERUSER", ORDERS).await else { return };
    refuse_creation(&it);
    it.link("create shop SOURCE --yes --accept schema", 0, &["view public.outdated has not arrived"]);
    it.link("create other SOURCE --yes", 1, &["has a link of cluster demo already"]);
    it.link("cutover shop --yes", 1, &["pgherdctl link compare demo shop", "1 obstacle"]);
    pass_traps(&it).await;
    outdate_comparisons(&it);
    refuse_cutover(&it).await;
    it.server = None;
    it.link("list", 1, &["unknown", "cannot log in"]);
    it.link("drop shop --yes", 7, &["--force"]);
    it.link("drop shop --force", 9, &["pg_drop_replication_slot"]);
    it.new.assert_no_link();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_fails_can_be_completed_or_dropped() {
    let objects = format!(
        "{ORDERS}; CREATE TABLE old AS SELECT 0 AS i; ALTER TABLE old ADD PRIMARY KEY (i), ADD CHECK (i > 0 OR version() ~ '^PostgreSQL 17')"
    );
    let Some(it) = Move::start(17, 1, "SUPERUSER", &objects).await else { return };
    it.link("create shop SOURCE --yes", 9, &["fails to copy public.old", "violates check constraint"]);
    wait_named(&it.cluster, SUBSCRIPTION_FAILS, "violates check constraint");
    it.link("cutover shop --yes", 1, &["pgherdctl link create demo shop"]);
    it.link("drop shop --yes", 0, &["lacks some rows"]);
    [&it.old, &it.new].into_iter().for_each(super::Database::assert_no_link);
    it.new.with("dbname=postgres").sql("DROP DATABASE shop");
    it.link("create shop SOURCE --yes", 9, &[]);
    it.old.sql("UPDATE old SET i = 1");
    it.link("create shop --yes", 0, &[]);
    it.link("compare shop", 0, &["2 tables are equal"]);
    // A clone has the state of the original, and a subscription without a slot.
    it.new.sql("UPDATE pgherd_link.side SET cluster = 'original'");
    it.link("cutover shop --yes", 7, &["a copy of a link of cluster original"]);
    it.link("drop shop --force", 0, &[]);
    assert_eq!(it.old.sql("SELECT slot_name FROM pg_replication_slots"), "pgherd_shop");
}
