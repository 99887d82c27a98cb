//! `pgherdctl recover`: dropped tables and databases are copied from a backup while the cluster continues to run.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::backup::backups;
use crate::e2e::many_objects::value_in;
use crate::support::harness::{AgentKind, Cluster, Store, stderr};
use crate::support::shadows::MEANINGS;

const LONG: Duration = Duration::from_secs(90);

/// Orders refer to customers, have a trigger and a default that uses a function, and a view reads them. Events are
/// partitioned.
const TABLES: &str = "
    CREATE TABLE customers (id int PRIMARY KEY);
    CREATE FUNCTION note() RETURNS text LANGUAGE sql AS $$ SELECT 'new' $$;
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$;
    CREATE TABLE orders (id serial PRIMARY KEY, customer int REFERENCES customers, note text DEFAULT note(),
                         scan oid, double int GENERATED ALWAYS AS (customer * 2) STORED);
    CREATE INDEX ON orders (customer);
    CREATE TRIGGER touch BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE VIEW large_orders AS SELECT * FROM orders WHERE customer > 50;
    CREATE TABLE events (at int, what text) PARTITION BY RANGE (at);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (50);
    CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM (50) TO (1000);
    INSERT INTO customers SELECT generate_series(1, 100);
    INSERT INTO orders (customer) SELECT generate_series(1, 100);
    INSERT INTO events SELECT i, 'x' FROM generate_series(1, 300) i;";

async fn value(cluster: &Cluster, query: &str) -> String {
    let rows = cluster.sql(0, query).await.unwrap_or_else(|error| panic!("{query}: {error}\n{}", cluster.dump()));
    rows[0][0].clone().unwrap_or_default()
}

fn refusal(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.ctl(&[&["recover", "e2e", "--to-name", "before"], args].concat());
    assert!(!output.status.success(), "{args:?}");
    stderr(&output)
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_tables_come_back_while_the_cluster_runs() {
    let settings = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6});
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], settings);
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    cluster.reconfigure(0, |config| {
        config["backup"] = json!({"engine": "pgbackrest", "repository": repository});
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    cluster.sql(0, TABLES).await.unwrap();
    // `PGHERD_RECOVER_TABLES=3000` measures a larger database.
    let count = std::env::var("PGHERD_RECOVER_TABLES").map_or(20, |text| text.parse().unwrap());
    create_shop(&cluster, count).await;
    cluster.sql(0, TRIGGERS).await.unwrap();
    cluster.shadow(
        &cluster.dsn(0),
        &[MEANINGS.as_slice(), &["role = OWNER", "local_preload_libraries = missing"]].concat(),
    );
    cluster.run_ctl(&["restore-point", "before"]);
    cluster.sql(0, "DROP TABLE orders CASCADE; DROP TABLE events; INSERT INTO customers VALUES (101)").await.unwrap();

    let said = refusal(&cluster, &["--table", "public.order", "--dbname", "postgres"]);
    assert!(
        said.contains("no table public.order in database ") && said.contains("; there were public.orders"),
        "{said}"
    );

    let tables = ["--table", "orders", "--table", "public.events", "--dbname", "postgres"];
    let (out, err) = cluster.run_ctl_with_stderr(&[&["recover", "e2e", "--to-name", "before"], &tables[..]].concat());
    let said = (out + &err).split_whitespace().collect::<Vec<_>>().join(" ");
    for part in [
        "recovered.orders: 100 rows",
        "recovered.events: 300 rows",
        "foreign key orders_customer_fkey of public.orders",
        "trigger touch of public.orders",
        "default of column note of public.orders",
        "large objects of column scan of public.orders",
        "Also gone since then: view public.large_orders;",
        "ALTER TABLE recovered.events SET SCHEMA public",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert_eq!(value(&cluster, "SELECT sum(double) FROM recovered.orders").await, "10100");
    cluster.assert_rows(value(&cluster, "SELECT count(*) FROM recovered.events_2").await, "251");
    cluster.assert_rows(value(&cluster, "SELECT count(*) FROM customers").await, "101");
    // The sequence continues, and the index is there.
    cluster
        .sql(0, "ALTER TABLE recovered.orders SET SCHEMA public; INSERT INTO orders (customer) VALUES (1)")
        .await
        .unwrap();
    assert_eq!(value(&cluster, "SELECT max(id) > 100 FROM orders").await, "t");
    assert_eq!(value(&cluster, "SELECT count(*) FROM pg_indexes WHERE tablename = 'orders'").await, "2");
    assert!(!cluster.path("data-n0.restored").exists());

    let said = refusal(&cluster, &["--table", "orders", "--dbname", "postgres"]);
    assert!(said.contains("has a schema recovered already"), "{said}");
    cluster.sql(0, "DELETE FROM orders WHERE id <= 10").await.unwrap();
    let again =
        ["recover", "e2e", "--schema", "public", "--to-name", "before", "--into", "old", "--dbname", "postgres"];
    let (out, err) = cluster.run_ctl_with_stderr(&again);
    let said = (out + &err).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(said.contains("INSERT INTO public.customers (id) SELECT id FROM old.customers"), "{said}");
    cluster.assert_rows(value(&cluster, "SELECT count(*) FROM old.orders").await, "100");

    added_rows_are_those_of_the_backup(&cluster).await;

    cluster.sql(0, "CREATE PUBLICATION every FOR ALL TABLES").await.unwrap();
    let said = refusal(&cluster, &["--table", "orders", "--dbname", "postgres", "--into", "published"]);
    assert!(said.contains("publication every") && said.contains("--into-database postgres_recovered"), "{said}");

    types_and_databases_come_back(&cluster, count).await;
    a_killed_agent_leaves_nothing(&mut cluster).await;
    cluster.assert_no_shadow_ran();
}

/// Each kind of trigger adds its own amount to all sums.
const TRIGGERS: &str = "
    CREATE SCHEMA s; SET search_path = s;
    CREATE TABLE sums (id int PRIMARY KEY, total int, code int DEFAULT 7 UNIQUE);
    CREATE TABLE items (id int PRIMARY KEY REFERENCES sums INITIALLY DEFERRED) PARTITION BY LIST (id);
    CREATE TABLE part PARTITION OF items DEFAULT;
    INSERT INTO sums VALUES (1, 0); INSERT INTO items VALUES (1);
    CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN UPDATE s.sums SET total = total + TG_ARGV[0]::int; RETURN NEW; END $$;
    CREATE TRIGGER inherited BEFORE INSERT ON items FOR EACH ROW EXECUTE FUNCTION add(1);
    CREATE TRIGGER of_partition AFTER INSERT ON part FOR EACH ROW EXECUTE FUNCTION add(10);
    CREATE TRIGGER of_statement AFTER INSERT ON items EXECUTE FUNCTION add(100);
    CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON sums INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION add(1000);
    CREATE TRIGGER always AFTER INSERT ON sums EXECUTE FUNCTION add(10000);
    CREATE TRIGGER never AFTER INSERT ON sums EXECUTE FUNCTION add(100000);
    ALTER TABLE sums ENABLE ALWAYS TRIGGER always, DISABLE TRIGGER never;
    CREATE TABLE states (id int) PARTITION BY LIST (id);
    CREATE TABLE state PARTITION OF states DEFAULT;
    CREATE TRIGGER a AFTER INSERT ON states FOR EACH ROW EXECUTE FUNCTION add(1);
    CREATE TRIGGER b AFTER INSERT ON states EXECUTE FUNCTION add(1);
    CREATE TRIGGER c AFTER INSERT ON states EXECUTE FUNCTION add(1);
    CREATE RULE d AS ON INSERT TO state DO INSTEAD NOTHING;
    ALTER TABLE states ENABLE ALWAYS TRIGGER b, ENABLE REPLICA TRIGGER c;
    ALTER TABLE state DISABLE TRIGGER a, DISABLE RULE d";

async fn added_rows_are_those_of_the_backup(cluster: &Cluster) {
    const STATE: &str = "SELECT (SELECT total FROM s.sums JOIN s.items USING (id)) || ' ' || \
        string_agg(tgenabled::text, '' ORDER BY oid) FROM pg_trigger WHERE tgrelid::regclass::text LIKE 's.%'";
    cluster.sql(0, "CREATE TRIGGER later AFTER INSERT ON s.sums EXECUTE FUNCTION s.add(1000000)").await.unwrap();
    let before = value(cluster, STATE).await;
    cluster.sql(0, "TRUNCATE s.sums, s.items").await.unwrap();
    let said = recover(cluster, &["--schema", "s", "--into", "old_s", "--dbname", "postgres"]);
    let statements = said.split_once("BEGIN;").unwrap().1.split_once("COMMIT;").unwrap().0;
    let in_the_way = format!("SET CONSTRAINTS ALL IMMEDIATE; INSERT INTO s.sums VALUES (2, 0); {statements}");
    cluster.sql(0, &in_the_way).await.expect_err("a row whose code is taken is not left out silently");
    cluster.sql(0, statements).await.unwrap();
    assert_eq!(value(cluster, STATE).await, before, "{said}");
    assert!(said.contains("fire no trigger of s.sums, s.items"), "{said}");

    cluster.sql(0, "DROP TABLE s.states").await.unwrap();
    let said = recover(cluster, &["--table", "s.states", "--into", "old_states", "--dbname", "postgres"]);
    cluster.sql(0, said.split_once("BEGIN;").unwrap().1.split_once("COMMIT;").unwrap().0).await.unwrap();
    cluster.sql(0, said.split_once("refers to exists:").unwrap().1).await.unwrap();
    let states = "SELECT string_agg(tgenabled::text, '' ORDER BY tgname, tgparentid) || \
        (SELECT ev_enabled::text FROM pg_rewrite WHERE rulename = 'd') FROM pg_trigger WHERE tgname IN ('a', 'b', 'c')";
    assert_eq!(value(cluster, states).await, "ODARD", "{said}");
}

/// The agent is killed while `pg_restore` creates the tables. An event trigger holds it there.
async fn a_killed_agent_leaves_nothing(cluster: &mut Cluster) {
    let hold = "DROP PUBLICATION every;
        CREATE FUNCTION hold() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_catalog.pg_sleep(60); END $$;
        CREATE EVENT TRIGGER hold ON ddl_command_end WHEN TAG IN ('CREATE INDEX') EXECUTE FUNCTION hold();
        ALTER EVENT TRIGGER hold ENABLE ALWAYS";
    cluster.sql(0, hold).await.unwrap();
    let args = "recover e2e --to-name before --table orders --dbname postgres --into killed --no-wait";
    cluster.run_ctl(&args.split(' ').collect::<Vec<_>>());
    let held = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    cluster.until("pg_restore", LONG, async || value(cluster, held).await == "1").await;
    cluster.kill_agent(0);
    cluster.start(0);
    cluster.until("no restored copy", LONG, async || !cluster.path("data-n0.restored").exists()).await;
    cluster.wait_leader(LONG, |_| true).await;
    cluster.sql(0, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'").await.unwrap();
    assert_eq!(value(cluster, "SELECT count(*) FROM pg_namespace WHERE nspname = 'killed'").await, "0");
    let programs = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pg_restore'";
    cluster.until("the end of pg_restore", LONG, async || value(cluster, programs).await == "0").await;
    cluster.sql(0, "DROP EVENT TRIGGER hold").await.unwrap();
    recover(cluster, &["--table", "orders", "--dbname", "postgres", "--into", "killed"]);
    assert_eq!(value(cluster, "SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'pgherd%'").await, "0");
}

async fn in_database(cluster: &Cluster, name: &str, query: &str) -> String {
    value_in(cluster, 0, name, query).await
}

/// A database with an owner and a locale of its own, and so many further tables, each with a foreign key.
async fn create_shop(cluster: &Cluster, count: u32) {
    cluster.sql(0, "CREATE ROLE keeper").await.unwrap();
    let create = "CREATE DATABASE \"My shop\" OWNER keeper TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'de'";
    cluster.sql(0, create).await.unwrap();
    let moods = "CREATE TYPE mood AS ENUM ('good', 'bad');
        CREATE TABLE moods (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, mood mood);
        INSERT INTO moods (mood) VALUES ('good'), ('bad');";
    let many = format!(
        "DO $$ BEGIN FOR i IN 1..{count} LOOP
           EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY, customer int REFERENCES customers)', i); COMMIT;
         END LOOP; END $$"
    );
    in_database(cluster, "My shop", &format!("SET ROLE keeper; {TABLES} {moods}")).await;
    in_database(cluster, "My shop", &many).await;
}

/// Runs `recover`, and prints how long it took. Returns its words.
#[allow(clippy::print_stdout, reason = "the result of the measurement")]
fn recover(cluster: &Cluster, args: &[&str]) -> String {
    let began = Instant::now();
    let (out, err) = cluster.run_ctl_with_stderr(&[&["recover", "e2e", "--to-name", "before"], args].concat());
    println!("{:.1?}: {args:?}", began.elapsed());
    (out + &err).split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn types_and_databases_come_back(cluster: &Cluster, count: u32) {
    in_database(cluster, "My shop", "DROP TABLE moods; DROP TYPE mood").await;
    let said = refusal(cluster, &["--table", "moods"]);
    assert!(said.contains("mood\" does not exist") && said.contains("--into-database also copies"), "{said}");
    let said = recover(cluster, &["--table", "moods", "--into-database", "moods"]);
    assert!(said.contains("1 table copied into database moods") && !said.contains("SET SCHEMA"), "{said}");
    let insert = "INSERT INTO recovered.moods (mood) VALUES ('good') RETURNING id > 2";
    assert_eq!(in_database(cluster, "moods", insert).await, "t");
    assert_eq!(in_database(cluster, "moods", "SELECT count(*) FROM pg_stat_user_tables").await, "1");
    assert!(refusal(cluster, &["--database", "My shop", "--into", "moods"]).contains("a database moods already"));
    if count > 20 {
        for table in ["orders", "events"] {
            recover(cluster, &["--dbname", "My shop", "--table", table, "--into", table]);
        }
    }

    cluster.sql(0, "DROP DATABASE \"My shop\" WITH (FORCE)").await.unwrap();
    // An agent was killed during an earlier attempt.
    cluster.sql(0, "CREATE DATABASE \"My shop_recovered\"").await.unwrap();
    let comment = "COMMENT ON DATABASE \"My shop_recovered\" IS 'incomplete: pgherdctl recover fills this database'";
    cluster.sql(0, comment).await.unwrap();
    let said = recover(cluster, &["--database", "My shop"]);
    let rename = "ALTER DATABASE \"My shop_recovered\" RENAME TO \"My shop\"";
    assert!(said.contains(&format!("{} tables", count + 6)) && said.contains(rename), "{said}");
    cluster.sql(0, rename).await.unwrap();
    let facts = "SELECT concat_ws(' ', (SELECT count(*) FROM large_orders), pg_get_userbyid(datdba), daticulocale, \
                 (SELECT tableowner FROM pg_tables WHERE tablename = 'moods'), shobj_description(oid, 'pg_database')) \
                 FROM pg_database WHERE datname = current_database()";
    assert_eq!(in_database(cluster, "My shop", facts).await, "50 keeper de keeper");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_whose_next_commit_drops_a_database_is_refused() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], json!({"loop_wait": 1}));
    cluster.make_dir("repository");
    let backup = json!({"engine": "pgbackrest", "repository": cluster.path("repository")});
    (0..2).for_each(|i| cluster.reconfigure(i, |config| config["backup"] = backup.clone()));
    cluster.start(0);
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;
    // A target must be a second after the end of the backup.
    cluster.sql(0, "SELECT pg_sleep(2)").await.unwrap();
    cluster.sql(0, "CREATE DATABASE shop").await.unwrap();
    value_in(&cluster, 0, "shop", "CREATE TABLE t AS SELECT 7; TABLE t").await;
    cluster.sql(0, "CREATE TABLE last ()").await.unwrap();
    let quiet = value(&cluster, "SELECT clock_timestamp()").await;
    cluster.sql(0, "DROP DATABASE shop").await.unwrap();
    // A position among the last records before its commit.
    let (position, mut advised) = (value(&cluster, "SELECT pg_current_wal_insert_lsn() - 150").await, String::new());
    for command in [["recover", "e2e", "--database", "shop"], ["restore", "e2e", "--confirm", "e2e"]] {
        for target in [["--to", &quiet], ["--to-lsn", &position]] {
            let output = cluster.ctl(&[&command[..], &target[..]].concat());
            let said = stderr(&output);
            assert!(!output.status.success() && said.contains("the drop of database shop"), "{target:?}: {said}");
            advised = said.split('\'').nth(1).unwrap().to_owned();
        }
    }
    cluster.run_ctl(&["recover", "e2e", "--database", "shop", "--to", &advised]);
    assert_eq!(value_in(&cluster, 0, "shop_recovered", "TABLE t").await, "7");

    let clone_to = |cluster: &mut Cluster, time: &str| {
        cluster.reconfigure(1, |config| {
            (config["scope"], config["bootstrap"]["method"]) = (json!("copy"), json!("backup"));
            config["bootstrap"]["backup"] = json!({"stanza": "e2e", "to": time});
        });
        cluster.start(1);
    };
    clone_to(&mut cluster, &quiet);
    cluster.wait_agent_ended(1, LONG).await;
    assert!(cluster.count_in_log(1, &format!("--to '{advised}'")) > 0, "{}", cluster.dump());
    clone_to(&mut cluster, &advised);
    cluster.until("the clone", LONG, async || cluster.get(1, "/leader").await.is_some_and(|it| it.0 == 200)).await;
    assert_eq!(value_in(&cluster, 1, "shop", "TABLE t").await, "7");
}
