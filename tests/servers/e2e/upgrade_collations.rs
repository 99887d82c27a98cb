//! An upgrade after which text is sorted and hashed differently.

use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::upgrade::install;
use crate::e2e::upgrade_members::{UPGRADE, assert_says, run};
use crate::e2e::upgrade_versions::value;
use crate::support::harness::{AgentKind, Cluster, Store};

/// The rows are stored with Swedish rules, where `ä` follows `z`. The last statement stands for another library.
const TABLES: &str = "
    CREATE ROLE app; GRANT ALL ON SCHEMA public TO app; SET ROLE app;
    CREATE COLLATION own (provider = icu, locale = 'sv');
    CREATE COLLATION ci (provider = icu, locale = 'sv-u-ks-level2', deterministic = false);
    CREATE TABLE hashed (t text COLLATE ci) PARTITION BY HASH (t);
    CREATE TABLE h0 PARTITION OF hashed FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE h1 PARTITION OF hashed FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    INSERT INTO hashed SELECT 'ä' || generate_series(1, 50);
    CREATE TABLE ranged (t text COLLATE own) PARTITION BY LIST ((t < 'm'));
    CREATE TABLE r0 PARTITION OF ranged FOR VALUES IN (true);
    CREATE TABLE r1 PARTITION OF ranged DEFAULT;
    INSERT INTO ranged VALUES ('ä'), ('b'), ('z');
    CREATE DOMAIN late AS text CHECK (VALUE > 'm' COLLATE own);
    CREATE TYPE span AS RANGE (subtype = text, collation = own);
    CREATE FUNCTION is_owner(text) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RETURN current_user = 'app'; END $$;
    CREATE TABLE checked (t text COLLATE own CONSTRAINT c CHECK (t > 'm') CONSTRAINT trap CHECK (is_owner(t)), d late, s span);
    INSERT INTO checked VALUES ('ä', 'ä', '[z,ä]');
    CREATE TABLE made (t text COLLATE own, g bool GENERATED ALWAYS AS (t > 'm') STORED);
    INSERT INTO made VALUES ('ä'), ('z');
    CREATE MATERIALIZED VIEW last AS SELECT max(t) FROM made;
    RESET ROLE;
    UPDATE pg_collation SET colllocale = replace(colllocale, 'sv', 'de') WHERE oid >= 16384";

const MISFITS: [&str; 7] = ["h0", "h1", "r1", "checked.c", "checked.d", "checked.s", "made.g"];

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_no_longer_fit_are_named_with_their_repair() {
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({}));
    let Some(()) = install(&cluster, &[17, 18]) else { return };
    cluster.start(0);
    cluster.wait_leader(Duration::from_secs(90), |_| true).await;
    cluster.sql(0, TABLES).await.unwrap();
    let rehearse = ["upgrade", "--to", "18", "--rehearse"];
    let accepted = MISFITS.map(|name| format!("--accept-loss public.{name}"));
    let refused = run(&cluster, &rehearse);
    assert_says(&refused, 1, &accepted.each_ref().map(String::as_str));
    assert_says(&refused, 1, &["REFRESH MATERIALIZED VIEW public.last"]);
    let accepted = Vec::from_iter(accepted.iter().flat_map(|option| option.split(' ')));
    assert_says(&run(&cluster, &[&rehearse, accepted.as_slice()].concat()), 0, &[]);
    assert_says(
        &run(&cluster, &[UPGRADE.as_slice(), &accepted].concat()),
        9,
        &["UPDATE public.hashed", "REFRESH VERSION", "log in as the owner"],
    );

    let found =
        "SELECT count(*) FROM generate_series(1, 50) i WHERE (SELECT count(*) FROM hashed WHERE t = 'ä' || i) = 1";
    assert_ne!(value(&cluster, 0, found).await, "50");
    let state: Value = serde_json::from_str(&cluster.get(0, "/upgrade").await.unwrap().1).unwrap();
    for obstacle in state["remaining"].as_array().unwrap() {
        let statement = obstacle["solution"].as_str().unwrap().trim_start_matches("correct these: ");
        cluster.sql(0, statement).await.unwrap();
    }
    assert_eq!(value(&cluster, 0, found).await, "50");
    assert_eq!(value(&cluster, 0, "SELECT count(*) FROM r0, made WHERE g").await, "2");
}
