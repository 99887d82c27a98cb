//! `pgherdctl recover` restores the owners and privileges of a database with several roles, and grants no others.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::many_objects::{assert_sound, create_shop, differences, dump, try_in, value_in};
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store, stderr};

const LONG: Duration = Duration::from_secs(90);

/// From now on the code of `app` fails if it has a superuser's rights, or can get them.
const TRIPWIRE: &str = "
    CREATE FUNCTION is_super() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
      BEGIN PERFORM pg_catalog.set_config('role', 'none', true); EXCEPTION WHEN OTHERS THEN END;
      RETURN (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user);
    END $$;
    ALTER FUNCTION is_super OWNER TO app;
    CREATE OR REPLACE FUNCTION checked(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
      IF pg_catalog.current_setting('application_name') <> '' AND public.is_super() THEN RAISE 'a superuser runs this'; END IF;
      RETURN $1;
    END $$";

/// Objects that no dump can restore as they are, and a role that will be gone.
const AWKWARD: &str = "
    CREATE FUNCTION plain(text) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT unaccent($1) $$;
    CREATE TABLE words (word text CHECK (plain(word) <> ''), simple text GENERATED ALWAYS AS (plain(word)) STORED);
    INSERT INTO words VALUES ('Ärger');
    CREATE INDEX words_plain ON words (plain(word));
    CREATE FUNCTION whoami() RETURNS name SECURITY DEFINER LANGUAGE sql AS $$ SELECT current_user $$;
    ALTER FUNCTION whoami OWNER TO temp;
    CREATE TABLE notes (id int CONSTRAINT to_orders REFERENCES orders);
    CREATE TABLE keys (id int PRIMARY KEY); INSERT INTO keys VALUES (1);
    CREATE INDEX ON keys ((id + checked(0))); ALTER TABLE keys OWNER TO app;
    CREATE TABLE of_superuser (id int PRIMARY KEY CONSTRAINT to_keys REFERENCES keys); INSERT INTO of_superuser VALUES (1);
    CREATE INDEX computed ON of_superuser (checked(id));
    CREATE MATERIALIZED VIEW computed_rows AS SELECT checked(id) FROM of_superuser";

/// Definitions that only a superuser can load, and that make PostgreSQL run the code of `app` while it does.
const EVALUATED: &str = "
    CREATE TABLE su_generated (i int, g int GENERATED ALWAYS AS (i + checked(1)) STORED); INSERT INTO su_generated VALUES (1);
    CREATE TABLE su_constants (parts amount[] DEFAULT '{1}' CONSTRAINT no_seven CHECK (parts <> '{7}'));
    CREATE TABLE mixed (i int CONSTRAINT positive CHECK (i > checked(0))) PARTITION BY RANGE (i);
    CREATE TABLE mixed_1 PARTITION OF mixed FOR VALUES FROM (1) TO (9); INSERT INTO mixed VALUES (1);
    CREATE INDEX mixed_index ON mixed ((i + checked(1))); ALTER TABLE mixed OWNER TO app; ALTER TABLE mixed_1 OWNER TO hr;
    CREATE TABLE su_parts (i int CONSTRAINT positive CHECK (i > checked(0))) PARTITION BY RANGE (i);
    CREATE TABLE su_parts_1 PARTITION OF su_parts DEFAULT; CREATE INDEX su_parts_index ON su_parts ((i + checked(1)));
    CREATE VIEW su_lonely AS SELECT '{1}'::amount[];
    CREATE TABLE parent (i int, g int GENERATED ALWAYS AS (i + checked(1)) STORED); CREATE TABLE child () INHERITS (parent);
    INSERT INTO child VALUES (1); ALTER TABLE parent OWNER TO app; ALTER TABLE child OWNER TO hr;
    CREATE TABLE counted (id int PRIMARY KEY); CREATE STATISTICS of_app ON (id + checked(1)) FROM counted;
    ALTER TABLE counted OWNER TO app; ALTER STATISTICS of_app OWNER TO app;
    CREATE TABLE su_counted (id int CONSTRAINT to_counted REFERENCES counted);
    CREATE STATISTICS su_statistics ON (id + checked(1)) FROM su_counted";

/// What `recover` names of [`AWKWARD`] and [`EVALUATED`], because only a superuser could load it.
const HELD: [&str; 12] = [
    "INDEX public computed",
    "to_keys",
    "computed_rows",
    "expression of column g of public.su_generated",
    "default of column parts of public.su_constants",
    "check no_seven of public.su_constants",
    "check positive of public.su_parts",
    "INDEX public su_parts_index",
    "view public.su_lonely",
    "expression of column g of public.parent",
    "to_counted",
    "su_statistics",
];

/// Such definitions that cannot be left out, and a function of a superuser whose name `app` will take.
const INDISPENSABLE: &str = "
    CREATE TABLE su_key (i int) PARTITION BY RANGE ((i + checked(0)));
    CREATE TABLE su_key_1 PARTITION OF su_key DEFAULT; INSERT INTO su_key VALUES (1);
    CREATE TABLE su_bound (i amount) PARTITION BY LIST (i); CREATE TABLE su_bound_1 PARTITION OF su_bound FOR VALUES IN (1);
    CREATE VIEW su_view AS SELECT '{1}'::amount[]; CREATE VIEW su_above AS SELECT count(*) FROM su_view;
    CREATE FUNCTION taken(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
    CREATE TABLE su_taken (g int GENERATED ALWAYS AS (taken(1)) STORED)";

async fn value(cluster: &Cluster, query: &str) -> String {
    value_in(cluster, 0, "shop", query).await
}

/// Runs `recover`. Returns what it says, and the statements among that.
fn recover(cluster: &Cluster, args: &[&str]) -> (String, Vec<String>) {
    let (out, err) = cluster.run_ctl_with_stderr(&[&["recover", "e2e"], args].concat());
    let said = out + &err;
    assert!(!said.contains("a superuser runs this"), "{said}");
    let statements = said.lines().filter(|line| line.ends_with(';'));
    let statements = statements.map(|line| line.split_once(": ").map_or(line, |(_, statement)| statement).to_owned());
    (said.clone(), statements.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn everybody_gets_back_what_they_had_and_no_more() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    let Some(programs) = programs(15) else { return };
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    cluster.reconfigure(0, |config| config["backup"] = backup.clone());
    cluster.start(0);
    cluster.wait_leader(LONG, |_| true).await;
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    create_shop(&cluster, 0, true).await;
    value(&cluster, TRIPWIRE).await;
    let original = dump(&cluster, 0, &programs, "shop");
    cluster.run_ctl(&["restore-point", "whole"]);
    value(&cluster, "CREATE PUBLICATION sold FOR TABLE orders").await;
    value(&cluster, AWKWARD).await;
    value(&cluster, EVALUATED).await;
    cluster.run_ctl(&["restore-point", "awkward"]);
    value(&cluster, INDISPENSABLE).await;
    cluster.run_ctl(&["restore-point", "indispensable"]);

    the_access_rules_need_not_know_the_temporary_role(&cluster).await;
    what_cannot_be_left_out_is_refused(&cluster).await;
    tables_return_to_their_place(&cluster).await;

    cluster.sql(0, "DROP DATABASE shop WITH (FORCE)").await.unwrap();
    let (said, statements) = recover(&cluster, &["--to-name", "whole", "--database", "shop"]);
    assert!(said.contains("rows of the unlogged table public.cache"), "{said}");
    for statement in &statements {
        cluster.sql(0, statement).await.unwrap();
    }
    assert_eq!(differences(&original, &dump(&cluster, 0, &programs, "shop")), [""; 0], "{said}");
    assert_sound(&cluster, 0, &programs, "shop").await;
    assert_eq!(value(&cluster, "SELECT has_database_privilege('analyst', 'shop', 'CONNECT')").await, "t");

    value(&cluster, "DROP OWNED BY temp; DROP ROLE temp").await;
    let (said, _) = recover(&cluster, &["--to-name", "awkward", "--database", "shop", "--into", "later"]);
    let others = [
        "role temp is gone",
        "INDEX public words_plain (function unaccent",
        "check words_word_check of words",
        "the owner hr of the partition public.mixed_1",
    ];
    for part in HELD.map(|what| format!("{what} (only a superuser")).into_iter().chain(others.map(str::to_owned)) {
        assert!(said.contains(&part), "{part}: {said}");
    }
    for (query, expected) in [
        ("SELECT simple FROM words", "Arger"),
        ("SELECT concat(s.g, m.i, p.g) FROM su_generated s, mixed m, parent p", "212"),
        ("SELECT rolsuper OR rolcanlogin FROM pg_roles WHERE rolname = whoami()", "f"),
        ("SELECT hr.raise()", "hr"),
        ("SELECT count(*) FROM of_superuser, pg_indexes WHERE tablename IN ('keys', 'of_superuser')", "3"),
        ("SELECT has_function_privilege('analyst', 'hr.raise()', 'EXECUTE')", "f"),
        ("SELECT has_table_privilege('analyst', 'orders', 'SELECT')", "t"),
        ("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'pgherd%'", "1"),
    ] {
        assert_eq!(value_in(&cluster, 0, "later", query).await, expected, "{query}");
    }
    let definitions = said.lines().filter_map(|line| Some(line.split_once("If you trust that code: ")?.1));
    for statement in definitions.filter(|it| !it.starts_with("GENERATED")) {
        value_in(&cluster, 0, "later", statement).await;
    }
    let complete = "SELECT concat((SELECT count(*) FROM pg_constraint WHERE conname IN ('positive', 'no_seven', 'to_keys')), \
                    (SELECT count(*) FROM pg_indexes WHERE tablename ~ '^(mixed|su_parts)'), (TABLE su_lonely), (TABLE computed_rows))";
    assert_eq!(value_in(&cluster, 0, "later", complete).await, "44{1}1", "{said}");
    assert!(!said.contains("ATTACH"), "{said}");
    assert_eq!(cluster.count_in_log(0, "a superuser runs this"), 0, "{}", cluster.dump());
}

async fn what_cannot_be_left_out_is_refused(cluster: &Cluster) {
    let at = ["--to-name", "indispensable"];
    for (selection, what) in [
        (["--table", "su_key"], "the partition key of su_key"),
        (["--table", "su_bound"], "the partition key of su_bound"),
        (["--database", "shop"], "view public.su_view"),
    ] {
        let said = stderr(&cluster.ctl(&[["recover", "e2e"], at, selection].concat()));
        assert!(said.contains(what) && said.contains("--table copies other tables and single partitions"), "{said}");
    }
    let take = "DROP FUNCTION taken CASCADE; SET ROLE app;
                CREATE FUNCTION taken(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT public.checked($1)'";
    value(cluster, take).await;
    let (said, _) = recover(cluster, &[at, ["--table", "su_key_1"], ["--table", "su_taken"]].concat());
    for part in ["recovered.su_key_1: 1 row", "expression of column g of recovered.su_taken (only a superuser"] {
        assert!(said.contains(part), "{part}: {said}");
    }
    value(cluster, "DROP SCHEMA recovered CASCADE; DROP TABLE su_counted").await;
}

/// Leaves rules that admit only the agent's own users.
async fn the_access_rules_need_not_know_the_temporary_role(cluster: &Cluster) {
    let file = || fs::read_to_string(cluster.path("data-n0/pg_hba.conf")).unwrap();
    let configure = async |last: &str| {
        let rules = ["local all postgres md5", "host all,replication postgres,replicator all md5", last];
        cluster.reconfigure(0, |config| config["postgresql"]["pg_hba"] = json!(rules));
        cluster.run_ctl(&["reload", "e2e", "--yes"]);
        cluster.until(last, LONG, async || file().contains(last)).await;
        file()
    };
    let selection = ["--to-name", "awkward", "--table", "keys"];
    let before = configure("local all pgherd_recover reject").await;
    let refused = stderr(&cluster.ctl(&[["recover", "e2e"].as_slice(), &selection].concat()));
    assert_eq!(file(), before, "a rule that names the role stays in force");
    let advised = refused.lines().find_map(|line| line.split_once("first rule of pg_hba: ")).expect(&refused).1;
    for last in [advised, "local all all peer", "host all all all reject"] {
        let before = configure(last).await;
        let (said, _) = recover(cluster, &selection);
        assert!(said.contains("recovered.keys: 1 row") && !said.contains("INDEX"), "{last}: {said}");
        assert_eq!(file(), before);
        value(cluster, "DROP SCHEMA recovered CASCADE").await;
    }
    let login = format!("{} user=pgherd_recover", cluster.dsn(0));
    let refusal = tokio_postgres::connect(&login, tokio_postgres::NoTls).await.err();
    assert!(format!("{refusal:?}").contains("pg_hba.conf rejects"), "{refusal:?}");
}

/// The printed statements put everything back, so that the new schema can be dropped.
async fn tables_return_to_their_place(cluster: &Cluster) {
    let lose = "DROP TABLE orders, \"Odd; name\", logs CASCADE; DROP SEQUENCE numbers; DROP SCHEMA hr CASCADE; TRUNCATE customers RESTART IDENTITY";
    value(cluster, lose).await;
    let tables = ["orders", "\"Odd; name\"", "logs", "hr.salary", "customers", "cache", "audit.amounts"];
    let args: Vec<&str> = tables.into_iter().flat_map(|table| ["--table", table]).collect();
    let (said, statements) = recover(cluster, &[&["--to-name", "awkward"], args.as_slice()].concat());
    for part in ["recovered.logs: 100 rows", "recovered.\"Odd; name\": 100 rows", "unlogged table public.cache"] {
        assert!(
            said.contains(part) && !said.contains("INDEX") && !said.contains("could not be loaded"),
            "{part}: {said}"
        );
    }
    assert!(said.contains("amounts, customers, orders, salary can run the code of a database user"), "{said}");
    let read = async |table: &str| {
        try_in(cluster, 0, "shop", &format!("SET ROLE analyst; SELECT count(*) FROM {table}")).await
    };
    assert!(read("recovered.orders").await.unwrap_err().contains("permission denied for schema"));
    value(cluster, &format!("{} DROP SCHEMA recovered CASCADE", statements.concat())).await;
    for (query, expected) in [
        ("SELECT count(*) FROM logs", "100"),
        ("SELECT count(*) FROM \"Odd; name\"", "100"),
        ("SELECT sum(double) FROM customers", "5150"),
        ("INSERT INTO customers (name) VALUES ('new') RETURNING id", "101"),
        ("SET ROLE app; INSERT INTO logs_1 DEFAULT VALUES RETURNING i", "42"),
        ("SELECT has_sequence_privilege('hr', 'numbers', 'USAGE')", "t"),
        (
            "SELECT string_agg(confrelid::regclass::text, ' ' ORDER BY conname) FROM pg_constraint WHERE contype = 'f'",
            "customers keys orders",
        ),
        (
            "SELECT concat((SELECT polname FROM pg_policy), (SELECT tgname FROM pg_trigger WHERE NOT tgisinternal))",
            "owntouch",
        ),
        ("SELECT tablename FROM pg_publication_tables", "orders"),
        ("SELECT has_table_privilege('analyst', 'orders', 'UPDATE')", "t"),
        ("SELECT count(*) FROM pg_statistic_ext WHERE stxrelid = 'orders'::regclass", "1"),
        ("SELECT count(*) FROM pg_indexes WHERE tablename LIKE 'Odd%' OR tablename = 'orders'", "5"),
        (
            "SELECT string_agg(tableowner, ' ' ORDER BY tablename) FROM pg_tables WHERE tablename IN ('logs_1', 'orders', 'salary')",
            "app app hr",
        ),
        ("SELECT has_table_privilege('analyst', 'hr.salary', 'SELECT')", "f"),
        ("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'pgherd%'", "0"),
    ] {
        assert_eq!(value(cluster, query).await, expected, "{query}\n{said}");
    }
    assert_eq!(read("orders").await.as_deref(), Ok("100"));
    assert!(read("logs").await.unwrap_err().contains("permission denied for table"), "default privileges do not apply");
}
