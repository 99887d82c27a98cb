//! A move weakens no protection, and a closed side takes no write unnoticed.

use super::{LONG, Move, OLD, ORDERS, advised};
use crate::support::harness::PASSWORD;

/// `app` owns the table, and sees only the rows of its tenant.
const TENANTS: &str = "CREATE TABLE notes (id int PRIMARY KEY, tenant text); INSERT INTO notes VALUES (1, 'a'), (2, 'b'); \
    ALTER TABLE notes ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY own ON notes USING (tenant = 'a')";

#[tokio::test(flavor = "multi_thread")]
async fn forced_row_security_stays_in_force_on_both_sides() {
    for (major, attributes) in [(15, "SUPERUSER"), (16, "BYPASSRLS")] {
        let Some(it) = Move::start(major, 1, attributes, &format!("SET ROLE app; {TENANTS}")).await else { return };
        let visible = |side: &super::Database| side.with("user=app").sql("SELECT count(*) FROM notes");
        if attributes == "BYPASSRLS" {
            for command in ["create shop SOURCE --yes", "cutover shop --dry-run --accept rows,logins"] {
                advised(&it.link(command, 1, &[])).iter().for_each(|statement| drop(it.old.sql(statement)));
                it.link(command, 0, &[]);
            }
            it.new.sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
        } else {
            it.link("create shop SOURCE --yes", 0, &[]);
        }
        it.new.sql("DELETE FROM notes WHERE tenant = 'b'");
        it.link("compare shop", 1, &["(id)=(2)"]);
        it.link(&format!("repair shop --keep {OLD} --yes"), 0, &["Repaired 1 row."]);
        assert_eq!(visible(&it.old), "1");
        it.link("cutover shop --yes", 0, &[]);
        it.new.sql("INSERT INTO notes VALUES (3, 'b')");
        assert_eq!(visible(&it.new), "1");
        it.link("cutover shop --yes --back", 0, &[]);
        it.link("drop shop --yes", 0, &[]);
        assert_eq!((visible(&it.old), it.old.sql("SELECT count(*) FROM notes")), ("1".to_owned(), "3".to_owned()));
        [&it.old, &it.new].into_iter().for_each(super::Database::assert_no_link);
    }
}

/// Gives the source a `postgres` that is no superuser, as cloud services have, and members of the cluster's role `hr`.
const CLOUD: &str = "ALTER ROLE postgres RENAME TO provider; CREATE ROLE postgres LOGIN CREATEROLE; \
    CREATE FUNCTION is_mighty() RETURNS bool SECURITY DEFINER LANGUAGE sql \
      AS 'SELECT rolsuper FROM pg_roles WHERE rolname = current_user'; ALTER FUNCTION is_mighty OWNER TO postgres; \
    CREATE ROLE hr; GRANT SELECT ON orders TO hr; CREATE ROLE report LOGIN CREATEDB PASSWORD 'secret' IN ROLE hr; \
    CREATE ROLE batch LOGIN; GRANT SELECT ON orders TO batch; \
    GRANT SELECT ON pg_authid TO report; GRANT EXECUTE ON FUNCTION pg_read_file(text) TO report";

/// Each way in which a superuser lends its rights, and the object that the warning names.
const LENT: [(&str, &str); 6] = [
    (
        "CREATE VIEW hidden AS TABLE pg_shadow; CREATE VIEW shadow AS TABLE hidden; GRANT SELECT (passwd) ON shadow TO batch",
        "view lent.shadow",
    ),
    (
        "CREATE EXTENSION dblink; GRANT EXECUTE ON FUNCTION dblink_connect_u(text) TO batch",
        "dblink_connect_u(pg_catalog.text)",
    ),
    (
        "CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
         CREATE FOREIGN TABLE file (line text) SERVER files OPTIONS (filename 'PG_VERSION'); ALTER TABLE file OWNER TO batch",
        "foreign table lent.file",
    ),
    (
        "CREATE TABLE ruled (id int PRIMARY KEY); GRANT INSERT ON ruled TO batch;
         CREATE RULE shows AS ON INSERT TO ruled DO INSTEAD SELECT rolpassword FROM pg_authid",
        "table lent.ruled",
    ),
    (
        "CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN RETURN new; END';
         REVOKE ALL ON FUNCTION fires FROM PUBLIC; CREATE TRIGGER fires BEFORE INSERT ON ruled FOR EACH ROW EXECUTE FUNCTION fires()",
        "function lent.fires()",
    ),
    ("CREATE FUNCTION one() RETURNS int LANGUAGE sql SECURITY DEFINER RETURN 1", "function lent.one()"),
];

fn assert_lent_rights_are_named(it: &Move) {
    it.old.sql("CREATE SCHEMA lent; CREATE EXTENSION pg_stat_statements SCHEMA lent");
    it.old.sql("GRANT SELECT ON lent.pg_stat_statements TO batch");
    LENT.iter().for_each(|(statements, _)| drop(it.old.sql(&format!("SET search_path = lent; {statements}"))));
    let printed = it.link("create shop SOURCE --dry-run --accept schema", 0, &[]);
    let warnings = Vec::from_iter(printed.lines().filter_map(|line| Some(line.split_once(" may give other roles")?.0)));
    assert!(LENT.iter().all(|(_, name)| warnings.iter().any(|warning| warning.ends_with(name))), "{printed}");
    assert_eq!(warnings.len(), LENT.len(), "{printed}");
    it.old.sql("DROP SCHEMA lent CASCADE");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_gains_rights_in_the_cluster() {
    let Some(mut it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    it.old = it
        .old
        .with(&format!("user=admin password='{}'", super::ADMIN_PASSWORD.replace('\\', r"\\").replace('\'', r"\'")));
    it.old.sql(CLOUD);
    let (server, staff) = (it.new.with("dbname=postgres"), it.new.with("dbname=staff"));
    server.sql("CREATE ROLE hr");
    server.sql("CREATE DATABASE staff OWNER hr");
    staff.sql("SET ROLE hr; CREATE TABLE salaries ()");
    let refused = it.link("create shop SOURCE --yes", 1, &["the code of role postgres would get its special rights"]);
    advised(&refused).iter().for_each(|statement| drop(it.old.sql(statement)));
    let said = [
        "GRANT SELECT ON TABLE pg_catalog.pg_authid TO report",
        "has already: GRANT hr TO report",
        "ALTER ROLE report CREATEDB",
        "ON DATABASE \"staff\" FROM PUBLIC",
    ];
    assert_lent_rights_are_named(&it);
    it.link("create shop SOURCE --yes", 0, &said);
    it.link("compare shop", 0, &[]);
    let said =
        ["role batch uses the database, and has no password", "elsewhere on demo: GRANT hr TO report", "4 obstacles"];
    assert_eq!(advised(&it.link("cutover shop --yes", 1, &said)), [""; 0]);
    it.link("cutover shop --yes --accept logins,access", 0, &["accepted: demo: role report is no member of hr"]);
    assert_eq!(it.new.with("user=app").sql("SELECT is_mighty()"), "f");
    let report = staff.with("user=report password=secret");
    for statement in ["TABLE salaries", "CREATE DATABASE more"] {
        assert!(report.attempt(statement).unwrap_err().contains("permission denied"), "{statement}");
    }
    for statement in ["TABLE pg_authid", "SELECT pg_read_file('PG_VERSION')"] {
        assert!(
            report.with("dbname=shop").attempt(statement).unwrap_err().contains("permission denied"),
            "{statement}"
        );
    }
    let password = || it.old.sql(r"SELECT substring(subconninfo FROM 'password=''?(\w+)') FROM pg_subscription");
    let reader = it.new.with(&format!("user=pgherd_shop password={}", password()));
    reader.sql("SELECT");
    it.link("refresh shop --yes", 0, &[]);
    assert!(reader.attempt("SELECT").unwrap_err().contains("password authentication failed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superuser_cannot_write_to_a_closed_side_unnoticed() {
    let objects = format!("{ORDERS}; CREATE TABLE codes (code text PRIMARY KEY)");
    let Some(it) = Move::start(17, 1, "SUPERUSER", &objects).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("compare shop", 0, &[]);
    let insist = |side: &super::Database, insert: &str| side.sql(&format!("BEGIN READ WRITE; {insert}; COMMIT"));
    for (option, closed, writer, label) in [("", &it.old, &it.new, "demo"), ("--back", &it.new, &it.old, OLD)] {
        it.link(&format!("cutover shop --yes {option}"), 0, &[]);
        assert!(closed.attempt("INSERT INTO orders DEFAULT VALUES").unwrap_err().contains("read-only transaction"));
        writer.sql("INSERT INTO codes VALUES (random())");
        it.link("list", 0, &[]);
        insist(closed, "INSERT INTO codes VALUES ('stray')");
        it.link("drop shop --yes", 1, &["is closed, but has other rows in public.codes"]);
        insist(closed, "INSERT INTO orders DEFAULT VALUES");
        it.link("list", 1, &["seems to have taken writes", "orders_id_seq"]);
        it.link(&format!("repair shop --keep {label} --yes --save stray{option}"), 0, &["Repaired 2 rows"]);
        it.link("list", 0, &[]);
    }
    it.link("cutover shop --yes --no-way-back", 0, &[]);
    it.link("list", 0, &["ended"]);
    insist(&it.old, "DELETE FROM codes");
    let is_named = async || !super::shell(&it.cluster, "pgherdctl link list").output().unwrap().status.success();
    it.cluster.until("the statistics", LONG, is_named).await;
    it.link("drop shop --yes", 1, &["rows have changed there", "--force"]);
    it.old.sql(super::opening(&it.link("drop shop --force", 0, &[])));
    it.old.with("user=app").sql("INSERT INTO codes VALUES ('open')");
}

/// The owner's check has arrived while the owner applied the changes, and is gone on the source.
#[tokio::test(flavor = "multi_thread")]
async fn later_row_security_lets_no_superuser_run_the_code_of_the_copy() {
    let check = "CREATE FUNCTION fine(int) RETURNS bool IMMUTABLE RETURN true; \
                 ALTER TABLE orders ADD CONSTRAINT own CHECK (fine(id))";
    let Some(it) = Move::start(17, 1, "SUPERUSER", &format!("{ORDERS}; {check}")).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    let force = "ALTER TABLE orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    it.old.sql(&format!("{force}, DROP CONSTRAINT own"));
    it.link("refresh shop --yes", 0, &[]);
    it.new.sql(force);
    let refused = super::shell(&it.cluster, "pgherdctl link refresh shop --yes").output().unwrap();
    assert!(super::text(&refused).contains("demo: table public.orders can run the code"), "{refused:?}");
    assert_eq!(it.new.sql("SELECT subrunasowner FROM pg_subscription"), "f");
    it.new.sql("ALTER TABLE orders DROP CONSTRAINT own");
    it.link("refresh shop --yes", 0, &[]);
    it.old.sql("INSERT INTO orders DEFAULT VALUES");
    it.wait_equal("orders").await;
}

/// PostgreSQL 15 and 18 write the name of this function in different ways.
const DELEGATED: &str = "RESET ROLE; CREATE ROLE lead; CREATE ROLE staff; SET ROLE app; \
    CREATE FUNCTION private(json) RETURNS int RETURN 1; REVOKE ALL ON FUNCTION private FROM PUBLIC; \
    GRANT SELECT, INSERT ON orders TO lead WITH GRANT OPTION; SET ROLE lead; GRANT SELECT, INSERT ON orders TO staff";

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_gives_each_right_its_grantor() {
    let Some(it) = Move::start(15, 1, "SUPERUSER", &format!("{ORDERS}; {DELEGATED}")).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("cutover shop --dry-run --accept rows", 0, &[]);
    let rights = "SELECT ARRAY(SELECT it FROM unnest(relacl::text[]) it WHERE it ~ '^(lead|staff)' ORDER BY 1) \
                  FROM pg_class WHERE relname = 'orders'";
    for change in [
        "REVOKE GRANT OPTION FOR SELECT ON orders FROM lead CASCADE",
        "SET ROLE lead; REVOKE INSERT ON orders FROM staff",
        "GRANT DELETE ON orders TO lead WITH GRANT OPTION; SET ROLE lead; GRANT DELETE ON orders TO staff",
        "REVOKE ALL ON orders FROM lead CASCADE; GRANT DELETE ON orders TO staff",
    ] {
        it.old.sql(change);
        let refused = it.link("cutover shop --dry-run --accept rows", 1, &[]);
        advised(&refused).iter().for_each(|statement| drop(it.new.sql(statement)));
        assert_eq!(it.new.sql(rights), it.old.sql(rights), "{change}: {refused}");
        it.link("cutover shop --dry-run --accept rows", 0, &[]);
    }
}

/// An object, a change of one of its properties, and its name in the refusal.
const PROPERTIES: [(&str, &str, &str); 8] = [
    (
        "CREATE TABLE lines (id int PRIMARY KEY REFERENCES orders)",
        "ALTER TABLE lines DISABLE TRIGGER ALL",
        "lines_id_fkey",
    ),
    ("CREATE RULE kept AS ON DELETE TO orders DO INSTEAD NOTHING", "ALTER TABLE orders DISABLE RULE kept", "rule kept"),
    (
        "CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
         CREATE EVENT TRIGGER watch ON sql_drop EXECUTE FUNCTION watch()",
        "ALTER EVENT TRIGGER watch DISABLE",
        "event trigger watch",
    ),
    (
        "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER far FOREIGN DATA WRAPPER w",
        "ALTER SERVER far OPTIONS (a 'b')",
        "server far",
    ),
    ("CREATE FOREIGN TABLE remote () SERVER far", "ALTER FOREIGN TABLE remote OPTIONS (a 'b')", "table public.remote"),
    ("CREATE DOMAIN amount AS int DEFAULT 1", "ALTER DOMAIN amount SET DEFAULT 9", "type public.amount"),
    (
        "CREATE VIEW codes AS SELECT code FROM orders",
        "ALTER VIEW codes ALTER code SET DEFAULT 'z'",
        "public.codes.code",
    ),
    ("", "ALTER SEQUENCE orders_id_seq OWNED BY NONE", "sequence public.orders_id_seq"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_names_each_changed_property() {
    let objects = format!("{ORDERS}; RESET ROLE; {}", PROPERTIES.map(|(object, ..)| object).join("; "));
    let Some(it) = Move::start(15, 1, "SUPERUSER", &objects).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("cutover shop --dry-run --accept rows", 0, &[]);
    let changes = PROPERTIES.map(|(_, change, _)| change).join("; ");
    it.new.sql(&changes);
    it.link("cutover shop --dry-run --accept rows", 1, &PROPERTIES.map(|(.., name)| name));
    it.old.sql(&changes);
    it.link("cutover shop --dry-run --accept rows", 0, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_that_fails_vouches_for_nothing() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", "SELECT").await else { return };
    let server = it.old.with("dbname=postgres");
    server.sql("DROP DATABASE shop");
    server.sql("CREATE DATABASE shop OWNER app ENCODING SQL_ASCII TEMPLATE template0");
    it.old.sql("SET ROLE app; CREATE TABLE names (name text PRIMARY KEY)");
    let insert = r"BEGIN READ WRITE; INSERT INTO names VALUES (convert_from('\xe9', 'SQL_ASCII')); COMMIT";
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("compare shop", 0, &[]);
    it.new.sql(insert);
    it.link("compare shop", 1, &["cannot compare table public.names", "copy it by hand"]);
    it.link("cutover shop --yes", 1, &["link compare"]);
    it.new.sql("BEGIN READ WRITE; DELETE FROM names; COMMIT");
    it.link("compare shop", 0, &[]);
    it.old.sql("ALTER PUBLICATION pgherd_shop DROP TABLE names; ALTER PUBLICATION pgherd_shop ADD TABLE names");
    it.link("cutover shop --yes", 1, &["the publication has changed"]);
    it.old.sql("ALTER PUBLICATION pgherd_shop SET (publish = 'insert, update')");
    it.old.sql(&advised(&it.link("list", 1, &["leaves out some kinds of changes"]))[0]);
    it.link("compare shop", 0, &[]);
    it.link("cutover shop --yes", 0, &[]);
    it.old.sql(insert);
    let said = ["it is unknown whether 127.0.0.1 has rows of its own", "--force"];
    it.link("drop shop --yes", 1, &said);
    // What a restore of the source leaves, and a session that is older than the advice.
    let open = "ALTER DATABASE shop CONNECTION LIMIT -1; ALTER DATABASE shop RESET default_transaction_read_only";
    for change in [
        "ALTER SUBSCRIPTION pgherd_shop DISABLE",
        "ALTER SUBSCRIPTION pgherd_shop SET (slot_name = NONE); DROP SUBSCRIPTION pgherd_shop",
    ] {
        it.old.sql(&format!("BEGIN READ WRITE; {open}; {change}; COMMIT"));
        it.link("drop shop --yes", 1, &said);
    }
    let mut session = it.old.with("user=app").psql("SELECT pg_sleep(99)").spawn().unwrap();
    let sleeps = async || it.old.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "1";
    it.cluster.until("a session", LONG, sleeps).await;
    let listed = it.link("list", 1, &["is open, although", "link drop demo shop --force"]);
    assert!(!listed.contains("link compare"), "{listed}");
    it.old.sql(&advised(&listed)[0]);
    assert!(!session.wait().unwrap().success() && !it.old.is_open());
}
