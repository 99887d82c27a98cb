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
    CREATE ROLE batch LOGIN; GRANT SELECT ON orders TO batch";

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
    let said = ["has already: GRANT hr TO report", "ALTER ROLE report CREATEDB", "ON DATABASE \"staff\" FROM PUBLIC"];
    it.link("create shop SOURCE --yes", 0, &said);
    it.link("compare shop", 0, &[]);
    let said =
        ["role batch uses the database, and has no password", "elsewhere on demo: GRANT hr TO report", "2 obstacles"];
    assert_eq!(advised(&it.link("cutover shop --yes", 1, &said)), [""; 0]);
    it.link("cutover shop --yes --accept logins,access", 0, &["accepted: demo: role report is no member of hr"]);
    assert_eq!(it.new.with("user=app").sql("SELECT is_mighty()"), "f");
    let report = staff.with("user=report password=secret");
    for statement in ["TABLE salaries", "CREATE DATABASE more"] {
        assert!(report.attempt(statement).unwrap_err().contains("permission denied"), "{statement}");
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
