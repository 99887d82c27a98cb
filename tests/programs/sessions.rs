//! pgherd's statements trust nothing that a database user controls. These tests find each place that opens a session,
//! sends a statement on, or advises one, in another way than the guarded one.

use std::collections::BTreeSet;
use std::fs;

use regex_lite::Regex;

use crate::architecture::{is_test, sources};

/// The words of an unguarded way, the guarded one, and the files that may use the former.
const WAYS: [(&str, &str, &[&str]); 7] = [
    (
        "connect_raw(|NoTls)|tokio_postgres::connect",
        "connection::open",
        // The demo acts as an application, in a cluster of its own.
        &["demo/observer.rs", "postgres/client/connection.rs"],
    ),
    // A physical replication connection has no database.
    ("WireConnection::connect", "connection::open", &["postgres/client/replication.rs", "sql/lib.rs"]),
    // A pooler refuses options; it gets its own commands, and one query with a schema.
    ("QueryConnection::open(", "open_guarded", &["ctl/change/pooler.rs", "ctl/commands/query.rs"]),
    (r"run_on_worker|run_command_on_|dblink|postgres_fdw|\connect", "Carried", &["postgres/citus/carried.rs"]),
    ("-c search_path", "lifting_options", &["postgres/client/limits.rs"]),
    // This mode ignores the settings of the database. The first file runs no statement, the second sets the path.
    (r#""--single""#, "adoption::script", &["postgres/data/crash_recovery.rs", "setup/existing_server.rs"]),
    (
        r#".ctl("psql"|.ctl("query""#,
        "sql_on",
        // The conditions advise `ALTER ROLE`.
        &["answers/view/advice.rs", "answers/conditions/rejoining.rs"],
    ),
];

/// As the first argument of a call, these start a program that logs in to a database, or set its options.
const PROGRAMS: &str = "PGOPTIONS psql pg_dump pg_dumpall pg_restore pg_rewind pg_upgrade pg_amcheck pg_recvlogical \
                        vacuumdb reindexdb clusterdb createdb dropdb pgbench";

/// The files that do so without the guarded options.
const OTHER_PROGRAMS: [&str; 10] = [
    // The operator's own statements and scripts.
    "ctl/commands/psql.rs",
    "postgres/create/bootstrap.rs",
    // These only name a program or a variable.
    "answers/conditions/rejoining.rs",
    "answers/view/advice.rs",
    "config/local.rs",
    "config/schema/table.rs",
    "demo/live.rs",
    "postgres/client/libpq.rs",
    "postgres/server/probe.rs",
    "postgres/staging/major_upgrade/programs.rs",
];

fn code() -> Vec<(String, String)> {
    sources().into_iter().filter(|(file, _)| !is_test(file)).collect()
}

#[track_caller]
fn assert_only(code: &[(String, String)], is_found: impl Fn(&str) -> bool, allowed: &[&str], instead: &str) {
    let found = BTreeSet::from_iter(code.iter().filter(|(_, text)| is_found(text)).map(|(file, _)| file.as_str()));
    assert_eq!(found, BTreeSet::from_iter(allowed.iter().copied()), "use {instead}");
}

#[test]
fn every_session_is_opened_in_the_guarded_way() {
    let code = code();
    for (way, instead, allowed) in WAYS {
        assert_only(&code, |text| way.split('|').any(|word| text.contains(word)), allowed, instead);
    }
    let starts_program = |text: &str| PROGRAMS.split(' ').any(|name| text.contains(&format!("(\"{name}\"")));
    let guard = Regex::new(r"(lifting|unlimited)_options\(").unwrap();
    let is_guarded = |text: &str| text.lines().any(|line| line.contains("PGOPTIONS") && guard.is_match(line));
    assert_only(&code, |text| starts_program(text) && !is_guarded(text), &OTHER_PROGRAMS, "lifting_options");
}

#[test]
fn no_advised_query_follows_the_search_path() {
    let command = Regex::new(r#"-(At)?c \\?["']SELECT |"\\"SELECT "#).unwrap();
    let runbooks = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/runbooks")).unwrap();
    let runbooks = runbooks.map(|it| it.unwrap().path());
    let runbooks = runbooks.map(|path| (path.display().to_string(), fs::read_to_string(path).unwrap()));
    // The help of these commands has examples of the operator's own statements.
    let code =
        code().into_iter().filter(|(file, _)| !["ctl/commands/psql.rs", "ctl/commands/query.rs"].contains(&&**file));
    let mut count = 0;
    for (file, text) in code.chain(runbooks) {
        for line in text.lines().filter(|line| line.contains("SELECT") && command.is_match(line)) {
            let is_one_call = line.contains("SELECT pg_catalog.") && !line.contains(" FROM ");
            assert!(is_one_call || line.contains("-c 'SET search_path = pg_catalog' -c"), "{file}: {line}");
            count += 1;
        }
    }
    assert!(count > 5, "the advice was not found");
}
