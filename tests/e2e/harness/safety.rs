//! Failures that a second attempt does not excuse. A failed test is repeated once, because a machine that stands still
//! for seconds can fail any test with real processes. A lost row or a second primary is no such accident: this module
//! notes it in a file, and the second attempt fails as well.

use std::fmt::Debug;
use std::path::PathBuf;

use super::Cluster;

impl Cluster {
    /// Fails the test for good if `is_safe` is false.
    pub fn assert_safe(&self, is_safe: bool, what: &str) {
        if is_safe {
            return;
        }
        if let Some(file) = violation_file() {
            std::fs::write(file, what).unwrap();
        }
        panic!("{what}\n{}", self.dump());
    }

    /// Fails the test for good if a member has other rows than were committed.
    pub fn assert_rows<F: PartialEq<E> + Debug, E: Debug>(&self, found: F, expected: E) {
        self.assert_safe(found == expected, &format!("the rows are {found:?} instead of {expected:?}"));
    }
}

/// Called for each new cluster. Fails if the first attempt of this test was unsafe.
pub fn assert_first_attempt_was_safe() {
    if let Some(what) = violation_file().and_then(|file| std::fs::read_to_string(file).ok()) {
        panic!("the first attempt of this test found: {what}");
    }
}

/// One file for each run and test. `None`: the test was not started by cargo-nextest, so there is no second attempt.
fn violation_file() -> Option<PathBuf> {
    let (run, test) = (std::env::var("NEXTEST_RUN_ID").ok()?, std::env::var("NEXTEST_TEST_NAME").ok()?);
    Some(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("unsafe-{run}-{}", test.replace("::", "-"))))
}
