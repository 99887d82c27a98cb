//! Logs in as every role before and after a cut-over, and tries every object. It reads no catalogue of rights, so it
//! shares no idea of them with the link.

use pgherd_testing::rng::SeededRng;

use super::{Database, Move, advised, shell, text};
use crate::support::harness::PASSWORD;

const LOGINS: [&str; 4] = ["app", "ann", "bob", "eve"];

/// `app` sees only its own rows of `notes`, although it owns the table.
const OBJECTS: &str = "CREATE ROLE team; CREATE ROLE ann LOGIN IN ROLE team; CREATE ROLE bob LOGIN; \
    CREATE EXTENSION pgcrypto; SET ROLE app; CREATE SCHEMA s; GRANT USAGE ON SCHEMA s TO PUBLIC; \
    CREATE TABLE s.items (id serial PRIMARY KEY, name text); INSERT INTO s.items (name) VALUES ('a'); \
    CREATE TABLE s.notes (id int PRIMARY KEY, name text); INSERT INTO s.notes VALUES (1, 'app'), (2, 'ann'), (3, 'bob'); \
    ALTER TABLE s.notes ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
    CREATE POLICY own ON s.notes USING (name IN (current_user, current_setting('shop.tenant', true))); \
    CREATE VIEW s.names AS TABLE s.items; GRANT SELECT ON s.names, s.notes TO PUBLIC; GRANT ALL ON s.items TO team; \
    CREATE FUNCTION s.total() RETURNS int8 LANGUAGE sql AS 'SELECT count(*) FROM s.items'; RESET ROLE";

const TRIALS: [&str; 16] = [
    "SELECT count(id) FROM s.items",
    "SELECT count(name) FROM s.items",
    "INSERT INTO s.items VALUES (-1) RETURNING 1",
    "DELETE FROM s.items",
    "SELECT string_agg(name, ',' ORDER BY id) FROM s.notes",
    "UPDATE s.notes SET name = name RETURNING 1",
    "SELECT count(*) FROM s.names",
    "SELECT s.total()",
    "SELECT last_value FROM s.items_id_seq",
    "SELECT public.digest('a', 'md5')",
    "SELECT count(*) > 0 FROM pg_catalog.pg_stat_database",
    "CREATE TEMPORARY TABLE mine ()",
    "CREATE SCHEMA mine",
    "CREATE TABLE s.mine ()",
    "SET ROLE team",
    "GRANT SELECT ON s.items TO PUBLIC",
];

/// Changes on the writer, in which `WHO` is a random login.
const CHANGES: [&str; 26] = [
    "ALTER ROLE WHO PASSWORD 'second'",
    "CREATE ROLE eve LOGIN PASSWORD 'second' IN ROLE team",
    "GRANT team TO WHO",
    "GRANT pg_read_all_data TO WHO",
    "GRANT pg_write_all_data TO team",
    "REVOKE team FROM ann",
    "ALTER ROLE bob NOLOGIN",
    "ALTER ROLE ann VALID UNTIL '2001-01-01'",
    "ALTER ROLE WHO BYPASSRLS",
    "ALTER ROLE WHO SET shop.tenant = 'ann'",
    "ALTER ROLE WHO IN DATABASE shop SET shop.tenant = 'bob'",
    "REVOKE CONNECT ON DATABASE shop FROM PUBLIC; GRANT CONNECT ON DATABASE shop TO WHO",
    "REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC",
    "GRANT CREATE ON DATABASE shop TO WHO",
    "GRANT CREATE ON SCHEMA s TO WHO",
    "GRANT SELECT (name) ON s.items TO WHO",
    "GRANT SELECT ON s.items TO WHO WITH GRANT OPTION",
    "GRANT SELECT ON SEQUENCE s.items_id_seq TO WHO",
    "REVOKE DELETE ON s.items FROM app, team",
    "REVOKE EXECUTE ON FUNCTION public.digest(text, text) FROM PUBLIC",
    "REVOKE SELECT ON pg_catalog.pg_stat_database FROM PUBLIC",
    "ALTER FUNCTION s.total SECURITY DEFINER",
    "ALTER VIEW s.names SET (security_invoker = true)",
    "CREATE POLICY hidden ON s.notes AS RESTRICTIVE TO WHO USING (false)",
    "ALTER TABLE s.notes NO FORCE ROW LEVEL SECURITY",
    "ALTER TABLE s.items ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
];

/// What each role gets with each password. Nothing is committed.
fn verdicts(database: &Database) -> Vec<String> {
    let verdict = |role: &str, password: &str| {
        let mut psql = database.with(&format!("user={role} password={password}")).psql("\\set VERBOSITY terse");
        for trial in TRIALS {
            psql.args([
                "-c",
                "BEGIN",
                "-c",
                &format!("\\warn {}", trial.replace('\'', "")),
                "-c",
                trial,
                "-c",
                "ROLLBACK",
            ]);
        }
        let output = psql.output().unwrap();
        format!(
            "{role} with {password}: {}",
            if output.status.code() == Some(2) { String::new() } else { text(&output) }
        )
    };
    LOGINS.iter().flat_map(|role| [PASSWORD, "second"].map(|password| verdict(role, password))).collect()
}

/// The operator does nothing that the command has not asked for: only a refusal leads to a change of the follower.
fn cut_over(it: &Move, [writer, follower]: [&Database; 2], option: &str, change: &str) {
    let attempt = || {
        it.link("compare shop", 0, &[]);
        let output = shell(&it.cluster, &format!("pgherdctl link cutover shop --yes {option}")).output().unwrap();
        (!output.status.success()).then(|| text(&output))
    };
    for _ in 0..3 {
        let Some(refusal) = attempt() else { return };
        assert!(refusal.contains("there was no cut-over"), "{change}: {refusal}");
        // The cluster has no other database that the operator would have to consider.
        let statements = advised(&regex_lite::Regex::new("if that may [^:]*: ").unwrap().replace_all(&refusal, ""));
        if refusal.contains("-> pgherdctl link refresh") {
            it.link("refresh shop --yes", 0, &[]);
        } else if refusal.contains("role eve may have another password") {
            // The operator has created this role on both sides, and so with two salts.
            let verifier = writer.sql("SELECT rolpassword FROM pg_authid WHERE rolname = 'eve'");
            follower.sql(&format!("BEGIN READ WRITE; ALTER ROLE eve PASSWORD '{verifier}'; COMMIT"));
        } else if statements.is_empty() {
            follower.attempt(&format!("BEGIN READ WRITE; {change}; COMMIT")).expect(&refusal);
            it.link("refresh shop --yes", 0, &[]);
        }
        statements.iter().for_each(|statement| drop(follower.sql(statement)));
    }
    panic!("{change}: the advice does not help: {:?}", attempt());
}

/// `SEED` chooses the order of the changes, and so their directions, and their roles.
#[tokio::test(flavor = "multi_thread")]
async fn each_role_can_do_what_it_could_before_the_cutover() {
    let passwords = format!("ALTER ROLE ann PASSWORD '{PASSWORD}'; ALTER ROLE bob PASSWORD '{PASSWORD}'");
    let Some(it) = Move::start(17, 1, "SUPERUSER", &format!("{OBJECTS}; {passwords}")).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    let mut rng = SeededRng::new(std::env::var("SEED").map_or(1, |text| text.parse().unwrap()));
    let (mut changes, mut sides) = (CHANGES.to_vec(), [(&it.old, "--back"), (&it.new, "")]);
    let mut effective = 0;
    while !changes.is_empty() {
        let change = changes.swap_remove(usize::try_from(rng.below(changes.len() as u64)).unwrap());
        let change = change.replace("WHO", LOGINS[usize::try_from(rng.below(3)).unwrap()]);
        let [(writer, _), (follower, option)] = sides;
        let unchanged = verdicts(writer);
        writer.sql(&change);
        let before = verdicts(writer);
        effective += usize::from(before != unchanged);
        cut_over(&it, [writer, follower], option, &change);
        assert_eq!(verdicts(follower), before, "after `{change}` and `cutover {option}`");
        sides.reverse();
    }
    assert!(effective > CHANGES.len() / 3, "only {effective} changes have had an effect");
}
