//! A database moves in, and back.

use super::{Database, LONG, Move, OLD, ORDERS, advised, shell};
use crate::e2e::many_objects::{differences, dump_of};
use crate::e2e::versions::programs;
use crate::support::harness::{PASSWORD, stdout};
use crate::support::pages::sections;
use crate::support::shadows::{MEANINGS, UNAFFECTED};

/// As cloud services do.
async fn require_tls(it: &Move) {
    let own = rcgen::generate_simple_self_signed(["old.example".to_owned()]).unwrap();
    it.cluster.write("old/server.crt", &own.cert.pem());
    it.cluster.write("old/server.key", &own.signing_key.serialize_pem());
    assert!(shell(&it.cluster, "chmod 600 old/server.key").status().unwrap().success());
    it.cluster
        .write("old/pg_hba.conf", "hostssl all admin all scram-sha-256\nhost all postgres,app all scram-sha-256\n");
    it.old.sql("ALTER SYSTEM SET ssl = on");
    it.old.sql("SELECT pg_reload_conf()");
    it.cluster.until("TLS", LONG, async || it.old.with("sslmode=require").attempt("SELECT").is_ok()).await;
}

/// Follows the page, and its advice, with a role that has no rights at first.
#[tokio::test(flavor = "multi_thread")]
async fn the_guide_moves_a_database_in_without_a_superuser() {
    let objects = format!("{ORDERS}; CREATE TABLE log AS SELECT 1");
    let Some(it) = Move::start(16, 1, "", &objects).await else { return };
    it.cluster.write_script("point-clients-at-demo", "#!/bin/sh\ntouch pointed");
    require_tls(&it).await;
    let mut secret = String::new();
    for section in sections("move_in") {
        let commands = section.blocks()[0].replace("old.example", &format!("{OLD}:{}", it.port));
        let output = shell(&it.cluster, &format!("set -e; exec 2>&1; {commands}")).output().unwrap();
        let printed = stdout(&output).replace(OLD, "old.example");
        assert_eq!(output.status.success(), !commands.contains("--dry-run"), "{printed}");
        let shown = section.text.split("```text\n").nth(1).unwrap().split("```").next().unwrap();
        shown.split(['\n', '…']).for_each(|part| assert!(printed.contains(part), "{part:?}: {printed}"));
        advised(&printed).iter().for_each(|statement| drop(it.old.sql(statement)));
        let writer = match section.heading.as_str() {
            "Check" | "End the link" => continue,
            "Cut over" => &it.new,
            _ => &it.old,
        };
        it.new.with("dbname=postgres").sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
        assert_eq!(it.open_sides(), [writer.0 == it.old.0, writer.0 == it.new.0]);
        writer.with("user=app").sql("INSERT INTO orders DEFAULT VALUES");
        it.wait_equal("orders").await;
        assert!(dump_of(&programs(18).unwrap(), &writer.with("user=app").0).contains(&"\\.".to_owned()));
        secret += &it.old.sql(r"SELECT substring(subconninfo FROM 'password=(\S+)') FROM pg_subscription");
    }
    assert!(it.cluster.path("pointed").exists());
    assert_eq!(it.new.sql("SELECT count(*), max(id) FROM orders"), "104|104");
    [&it.old, &it.new].into_iter().for_each(Database::assert_no_link);
    let of_cluster = format!("{:?}{}", it.cluster.keys(), it.cluster.log(0));
    assert!(
        of_cluster.contains("CREATE PUBLICATION") && !of_cluster.contains("seen'") && !of_cluster.contains(r"seen\")
    );
    assert!(!(of_cluster + &it.cluster.log_of("postgres")).contains(&secret));
}

/// All code of `app` calls this. It fails with a superuser's rights, also if it has to take them back first.
pub(super) const WATCHFUL: &str = "CREATE OR REPLACE FUNCTION checked(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
    IF current_setting('application_name') <> 'psql' THEN \
      BEGIN PERFORM set_config('role', 'none', true); EXCEPTION WHEN insufficient_privilege THEN END; \
      IF (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN RAISE 'run by a superuser'; END IF; \
    END IF; RETURN $1; END $$";

async fn move_many_objects(major: u32) {
    let objects =
        include_str!("../../../fixtures/many_objects.sql").replace("PROVIDER = icu, LOCALE = 'de'", "LOCALE = 'C'");
    let objects = format!("CREATE ROLE hr; CREATE ROLE analyst; CREATE ROLE temp; {objects}; {WATCHFUL}");
    let Some(mut it) = Move::start(major, 1, "SUPERUSER", &objects).await else { return };
    it.cluster.shadow(&it.old.0, &[MEANINGS.as_slice(), &["role = OWNER", "client_encoding = latin1"]].concat());
    let plain = [it.old.clone(), it.new.clone()];
    [it.old, it.new] = plain.each_ref().map(|side| side.with(UNAFFECTED));
    it.old.sql(
        "ALTER DATABASE shop SET search_path = shadows, public, pg_catalog, \"A, b\"; \
         ALTER DATABASE shop CONNECTION LIMIT 9",
    );
    let refused = it.link("create shop SOURCE --yes", 1, &["would garble", "audit.amounts can run the code"]);
    advised(&refused).iter().for_each(|statement| drop(it.old.sql(statement)));
    let named =
        ["large objects (1)", "unlogged table public.cache", "table audit.amounts", "ALTER ROLE admin SUPERUSER"];
    it.link("create shop SOURCE --yes --exclude audit.amounts --accept large-objects", 0, &named);
    let careless = it.new.with("application_name=careless").attempt("SELECT count(*) FROM orders");
    assert!(careless.unwrap_err().contains("run by a superuser"));
    it.new.sql("UPDATE customers SET name = NULL WHERE id = 7; UPDATE orders SET parts = '{2}' WHERE id = 8");
    it.new.sql("INSERT INTO logs_1 VALUES (1); DELETE FROM hr.salary");
    it.link(
        "compare shop",
        1,
        &["(id)=(7) differs", "(id)=(8) differs", "public.logs_1: 1 different", "missing on demo"],
    );
    it.link(&format!("repair shop --keep {OLD} --yes"), 0, &["Repaired 4 rows"]);
    if major < 16 {
        it.link("cutover shop --yes", 1, &["public.orders can run the code", "--no-way-back"]);
    } else {
        let refused = it.link("cutover shop --yes", 1, &["with the setting role = app", "--no-way-back"]);
        advised(&refused).iter().for_each(|statement| drop(it.old.sql(statement)));
    }
    it.link(&format!("cutover shop --yes {}", if major < 16 { "--no-way-back" } else { "" }), 0, &["4 sequences"]);
    it.old.sql(super::opening(&it.link("drop shop --yes", 0, &["CONNECTION LIMIT 9"])));
    it.old.sql("SELECT lo_unlink(4711); TRUNCATE audit.amounts; ALTER ROLE admin IN DATABASE shop RESET role");
    let dump = |side: &Database| dump_of(&programs(18).unwrap(), &side.0);
    assert_eq!(differences(&dump(&it.old), &dump(&it.new)), [""; 0]);
    let rest = "SELECT nextval('numbers'), nextval('cache_i_seq'), sum, current_setting('search_path') FROM sums";
    it.cluster.assert_no_shadow_ran();
    assert_eq!(plain[1].with("user=app").sql(rest), plain[0].sql(rest));
    [&it.old, &it.new].into_iter().for_each(Database::assert_no_link);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_object_arrives_or_was_named_and_no_superuser_runs_its_code() {
    move_many_objects(15).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_objects_of_other_versions_arrive_too() {
    for major in [13, 18] {
        move_many_objects(major).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advised_rights_suffice_in_each_version() {
    for major in [13, 14, 15, 17, 18] {
        let Some(it) = Move::start(major, 1, "", ORDERS).await else { return };
        let cutover = if major < 16 { "cutover shop --yes --no-way-back" } else { "cutover shop --yes" };
        for command in ["create shop SOURCE --yes", cutover] {
            advised(&it.link(command, 1, &[])).iter().for_each(|statement| drop(it.old.sql(statement)));
            it.link(command, 0, &[]);
            it.new.with("dbname=postgres").sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
            it.link("compare shop", i32::from(command.ends_with("back")), &[]);
        }
        it.link("drop shop --yes", 0, &[]);
        assert_eq!(it.old.sql("SELECT rolsuper FROM pg_roles WHERE rolname = 'admin'"), "f");
        assert_eq!(it.old.digest("orders"), it.new.digest("orders"));
        [&it.old, &it.new].into_iter().for_each(Database::assert_no_link);
    }
}
