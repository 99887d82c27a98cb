//! Failures that a second attempt does not excuse. A failed test is repeated once, because a machine that stands still
//! for seconds can fail any test with real processes. A lost row or a second primary is no such accident: it is noted
//! in a file, and the second attempt fails as well.

use std::path::PathBuf;

/// Notes what the test has found. The caller panics.
pub fn note(what: &str) {
    if let Some(file) = file() {
        std::fs::write(file, what).expect("the directory for temporary files of tests is writable");
    }
}

/// Fails if the first attempt of this test was unsafe.
pub fn assert_first_attempt_was_safe() {
    if let Some(what) = file().and_then(|file| std::fs::read_to_string(file).ok()) {
        panic!("the first attempt of this test found: {what}");
    }
}

/// One file for each run and test. `None`: the test was not started by cargo-nextest, so there is no second attempt.
fn file() -> Option<PathBuf> {
    let (run, test) = (std::env::var("NEXTEST_RUN_ID").ok()?, std::env::var("NEXTEST_TEST_NAME").ok()?);
    Some(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("unsafe-{run}-{}", test.replace("::", "-"))))
}
