//! What logical replication does not carry arrives, too: large objects, the rows of extensions, and all indexes.

use super::{Database, LONG, Move, ORDERS, advised};
use crate::support::harness::PASSWORD;

/// Objects of no, one and two pieces, and more of them than one transaction takes.
const OBJECTS: &str = "SELECT lo_create(1), lo_from_bytea(2, 'two'), lo_from_bytea(3, decode(repeat('00ff', 2200000), 'hex')); \
    SELECT count(lo_from_bytea(i, int4send(i))) FROM generate_series(1000, 1600) i; \
    GRANT SELECT ON LARGE OBJECT 2 TO PUBLIC; COMMENT ON LARGE OBJECT 2 IS 'it''s two'";

/// Each kind of change, in a form that can be repeated with another number.
const CHANGES: &str = "SELECT lo_put(3, 4200000, 'N'), lo_unlink(100N), lo_from_bytea(200N, 'new'), \
      lo_truncate(lo_open(110N, 131072), 1); \
    REVOKE UPDATE ON LARGE OBJECT 120N FROM app; COMMENT ON LARGE OBJECT 130N IS 'new'";

fn objects(side: &Database) -> String {
    side.digest(
        "(SELECT oid, lomowner::regrole, md5(lo_get(oid)), obj_description(oid, 'pg_largeobject'), \
           ARRAY(SELECT it::text FROM unnest(lomacl) it ORDER BY 1) FROM pg_largeobject_metadata)",
    )
}

/// Runs a cut-over, and a change of the writer between its preparation and its pause. The refresh of a view waits for
/// a lock that long.
async fn cut_over_beside(it: &Move, options: &str, [from, to]: [&Database; 2], change: &str) {
    let hold = "BEGIN READ WRITE; COMMENT ON MATERIALIZED VIEW gate IS NULL; SELECT pg_sleep(99)";
    let mut holder = to.with("application_name='pgherdctl link'").psql(hold).spawn().unwrap();
    let sleeps = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    it.cluster.until("a lock", LONG, async || to.sql(sleeps) == "1").await;
    let mut cutover =
        super::shell(&it.cluster, &format!("pgherdctl link cutover shop --yes {options}")).spawn().unwrap();
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'relation' AND query ~ 'REFRESH'";
    it.cluster.until("a refresh", LONG, async || to.sql(waits) == "1" || cutover.try_wait().unwrap().is_some()).await;
    from.with("user=app").sql(change);
    to.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
    assert!(cutover.wait().unwrap().success() && !holder.wait().unwrap().success());
}

const GATE: &str = "CREATE MATERIALIZED VIEW gate AS SELECT 1";

#[tokio::test(flavor = "multi_thread")]
async fn large_objects_arrive_with_their_last_changes() {
    // With and without exact counters, and with and without the right to read pg_largeobject.
    for (major, attributes) in [(14, "SUPERUSER"), (17, "")] {
        let Some(it) = Move::start(major, 1, attributes, &format!("{ORDERS}; {GATE}; {OBJECTS}")).await else { return };
        if attributes.is_empty() {
            let refused = it.link("create shop SOURCE --yes", 1, &["may not read the large objects of app"]);
            advised(&refused).iter().for_each(|statement| drop(it.old.sql(statement)));
        }
        if major >= 16 {
            it.old.sql("CREATE ROLE granter; GRANT app TO granter WITH ADMIN OPTION");
            it.old.sql("GRANT app TO admin WITH ADMIN TRUE, INHERIT FALSE, SET FALSE GRANTED BY granter");
        }
        it.link("create shop SOURCE --yes", 0, &[]);
        assert_eq!(it.new.sql("SELECT pg_has_role('admin', 'app', 'USAGE')") == "t", major >= 16);
        it.cluster.assert_rows(objects(&it.new), objects(&it.old));
        it.new.with("dbname=postgres").sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
        it.link("compare shop", 0, &[]);
        if attributes.is_empty() {
            advised(&it.link("cutover shop --dry-run", 1, &[]))
                .iter()
                .for_each(|statement| drop(it.old.sql(statement)));
        }
        it.old.with("user=app").sql(&CHANGES.replace("0N", "00").replace("'N'", "'0'"));
        for (number, options, sides) in [(1, "", [&it.old, &it.new]), (2, "--back", [&it.new, &it.old])] {
            let change = CHANGES.replace("0N", &format!("0{number}")).replace("'N'", &format!("'{number}'"));
            cut_over_beside(&it, options, sides, &change).await;
            it.cluster.assert_rows(objects(&it.new), objects(&it.old));
        }
        // An object that a cut-over has left behind exists nowhere else.
        it.old.sql("SET ROLE app; SELECT lo_create(7)");
        it.link("cutover shop --yes --accept large-objects", 0, &["demo will lack large objects"]);
        it.link("cutover shop --yes --back", 1, &["may never have got", "--accept large-objects"]);
        assert_eq!(it.old.sql("SELECT length(lo_get(7))"), "0");
    }
}

const EXTENSION: &str = "CREATE TABLE units (id serial, name text, is_builtin bool DEFAULT false); \
    INSERT INTO units (name, is_builtin) VALUES ('metre', true); GRANT ALL ON units, units_id_seq TO PUBLIC; \
    CREATE TABLE traces (it text); \
    SELECT pg_extension_config_dump('units', 'WHERE NOT units.is_builtin'); \
    SELECT pg_extension_config_dump('units_id_seq', ''); SELECT pg_extension_config_dump('traces', '');";

#[tokio::test(flavor = "multi_thread")]
async fn the_rows_of_extensions_arrive() {
    let Some(it) = Move::start(18, 1, "SUPERUSER", &format!("{ORDERS}; {GATE}")).await else { return };
    std::fs::create_dir(it.cluster.path("extension")).unwrap();
    it.cluster.write("extension/units.control", "default_version = '1'\nrelocatable = true");
    it.cluster.write("extension/units--1.sql", EXTENSION);
    let path = format!("$system:{}", it.cluster.path("").display());
    for side in [&it.old, &it.new.with("dbname=postgres")] {
        side.sql(&format!("ALTER SYSTEM SET extension_control_path = '{path}'"));
        side.sql("SELECT pg_reload_conf()");
        it.cluster.until("the new path", LONG, async || side.sql("SHOW extension_control_path") == path).await;
    }
    it.old.sql(
        "CREATE EXTENSION units; INSERT INTO units (name) VALUES ('foot'), ('ell'); INSERT INTO traces VALUES ('')",
    );
    let printed = it.link("create shop SOURCE --yes --exclude traces", 0, &["your rows in table public.traces"]);
    assert!(!printed.contains("table public.units"), "{printed}");
    it.cluster.assert_rows(it.new.digest("units"), it.old.digest("units"));
    it.link("compare shop", 0, &[]);
    for (options, sides) in [("", [&it.old, &it.new]), ("--back", [&it.new, &it.old])] {
        let change = "INSERT INTO units (name) VALUES ('mile'); UPDATE units SET name = name || 's' WHERE id = 2";
        cut_over_beside(&it, options, sides, change).await;
        it.cluster.assert_rows(it.new.digest("units"), it.old.digest("units"));
    }
    assert_eq!(
        it.old.sql("SELECT string_agg(id || name, ' ' ORDER BY id) FROM units"),
        "1metre 2footss 3ell 4mile 5mile"
    );
    assert_eq!(it.new.sql("SELECT count(*) FROM traces"), "0");
    it.old.sql("ALTER TABLE traces ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON traces USING (false)");
    let said = ["demo lacks the row security of table public.traces", "demo lacks policy own on public.traces"];
    it.link("cutover shop --dry-run", 1, &said);
    // A link of an earlier version has copied no such rows.
    it.new.sql(
        "BEGIN READ WRITE; UPDATE pgherd_link.state SET settings = settings - 'copied_extension_tables'; \
                INSERT INTO units (name) VALUES ('own'); COMMIT",
    );
    it.link("refresh shop --yes", 1, &["which the link has not copied", "--exclude public.units"]);
}

/// Large tables with each kind of index. `checked` fails for a superuser, and `fragile` for a row of the copy.
const INDEXED: &str = "CREATE TABLE large (id int NOT NULL UNIQUE, code text UNIQUE DEFERRABLE, span int4range, \
      EXCLUDE USING gist (span WITH &&)); CREATE INDEX ON large (checked(id)) WHERE id > 5; \
    INSERT INTO large SELECT i, md5(i::text), int4range(i, i + 1) FROM generate_series(1, 20000) i; \
    CREATE TABLE whole (id int PRIMARY KEY, note text) PARTITION BY HASH (id); CREATE INDEX ON whole (note); \
    CREATE TABLE part PARTITION OF whole FOR VALUES WITH (MODULUS 1, REMAINDER 0); \
    INSERT INTO whole SELECT id, code FROM large; \
    CREATE FUNCTION fragile(int) RETURNS int IMMUTABLE LANGUAGE plpgsql \
      AS $$ BEGIN RETURN 1 / (current_setting('work_mem') <> '5MB' OR $1 < 20000)::int; END $$; \
    CREATE INDEX breaks ON large (fragile(id))";

#[tokio::test(flavor = "multi_thread")]
async fn indexes_are_built_after_the_copy_and_a_unique_one_identifies_rows() {
    let objects = format!("SET ROLE app; {}; {INDEXED}", super::moving::WATCHFUL);
    let Some(it) = Move::start(16, 1, "SUPERUSER", &objects).await else { return };
    let identity = "SELECT relreplident FROM pg_class WHERE relname = 'large'";
    it.link("create shop SOURCE --dry-run", 0, &["REPLICA IDENTITY USING INDEX large_id_key"]);
    assert_eq!(it.old.sql(identity), "d");
    it.new.with("dbname=postgres").sql("ALTER ROLE postgres SET work_mem = '5MB'");
    it.link("create shop SOURCE --yes", 1, &["cannot build index public.breaks", "division by zero"]);
    it.new.sql("ALTER ROLE postgres RESET work_mem");
    it.link("create shop --yes", 0, &["Building the deferred indexes"]);
    assert_eq!(it.new.sql("SELECT count(*) FROM pg_index WHERE NOT (indisvalid AND indisready)"), "0");
    it.old.sql("UPDATE large SET code = 'new' WHERE id = 7");
    it.link("compare shop", 0, &[]);
    it.link("cutover shop --yes", 0, &[]);
    for (values, error) in [("0, 'new'", "duplicate key"), ("0, NULL, '[5,9)'", "conflicting key")] {
        let refused = it.new.with("user=app").attempt(&format!("INSERT INTO large VALUES ({values})"));
        assert!(refused.unwrap_err().contains(error), "{values}");
    }
    assert_eq!(it.new.sql("SET enable_seqscan = off; SELECT id FROM whole WHERE note = md5('9')"), "9");
}
