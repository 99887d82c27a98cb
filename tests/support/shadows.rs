//! A database whose owner, an ordinary user, has shadowed what pgherd names; see `fixtures/shadows.sql`.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use super::harness::{Cluster, pg_bin, stderr, stdout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The directory of the cluster in which the shadows record their use.
const RECORDS: &str = "shadows";

/// Marks the statements with which the test proves that they do.
const PROOF: &str = "proof of the shadows";

/// What an owner can set so that statements and values mean something else.
pub const MEANINGS: [&str; 5] = [
    "standard_conforming_strings = off",
    "transform_null_equals = on",
    "quote_all_identifiers = on",
    "datestyle = 'SQL, DMY'",
    "intervalstyle = sql_standard",
];

/// The keyword of a connection string that keeps the test's own sessions as they were.
pub const UNAFFECTED: &str = " options='-c search_path=public -c role=none -c standard_conforming_strings=on \
    -c transform_null_equals=off -c quote_all_identifiers=off -c datestyle=ISO,MDY -c intervalstyle=postgres \
    -c statement_timeout=0 -c lock_timeout=0 -c local_preload_libraries='";

/// The words of pgherd's source that may name a table, or with their parenthesis a function.
fn names() -> String {
    let mut search = Command::new("grep");
    search.args(["-rhoE", "--include=*.rs", "--include=*.sql", r"pg_[a-z_]+\(?|[ (][a-z_0-9]+\("]);
    let found = stdout(&search.env("LC_ALL", "C").arg(format!("{ROOT}/src")).output().unwrap());
    Vec::from_iter(BTreeSet::from_iter(found.lines().map(|word| word.trim_start_matches([' ', '('])))).join(" ")
}

fn psql(dsn: &str, args: &[&str]) {
    let mut psql = Command::new(pg_bin().join("psql"));
    let output = psql.args(["-Xqw", "-v", "ON_ERROR_STOP=1", "-d", dsn]).args(args).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
}

impl Cluster {
    /// Creates the shadows in the database of `dsn`. In its new `settings`, `OWNER` stands for its owner.
    pub fn shadow(&mut self, dsn: &str, settings: &[&str]) {
        if self.dsn_suffix.is_empty() {
            self.make_dir(RECORDS);
            self.dsn_suffix = UNAFFECTED;
        }
        let (dsn, script) = (format!("{dsn}{UNAFFECTED}"), self.path("shadows.sql"));
        fs::write(&script, format!("\\set names '{}'\n\\i '{ROOT}/tests/fixtures/shadows.sql'", names())).unwrap();
        let records = format!("--set=records={}", self.path(RECORDS).display());
        psql(&dsn, &[&records, &format!("--set=settings={}", settings.join(";")), "-f", script.to_str().unwrap()]);
        for careless in ["SELECT pg_is_in_recovery()", "SELECT 1 = 1", "SELECT FROM pg_database"] {
            psql(&dsn, &["-c", &format!("SET search_path = shadows, pg_catalog; {careless} -- {PROOF}")]);
        }
        assert_eq!(self.shadow_records().iter().filter(|record| record.contains(PROOF)).count(), 3);
    }

    fn shadow_records(&self) -> Vec<String> {
        fs::read_dir(self.path(RECORDS)).unwrap().map(|it| fs::read_to_string(it.unwrap().path()).unwrap()).collect()
    }

    #[track_caller]
    pub fn assert_no_shadow_ran(&self) {
        let records = String::from_iter(self.shadow_records().into_iter().filter(|record| !record.contains(PROOF)));
        assert!(records.is_empty(), "{records}");
    }
}
