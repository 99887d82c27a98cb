//! The image of the tests, which `tests/fixtures/nodes/image` builds.

use std::path::{Path, PathBuf};

pub(super) const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
pub(super) const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/nodes");
pub(super) const IMAGE: &str = "localhost/pgherd:test";

/// The directory of the programs for the image. `PROGRAMS` is the variable of `make image`.
pub(super) fn programs() -> PathBuf {
    let named = ["PGHERD_TEST_PROGRAMS", "PROGRAMS"].into_iter().find_map(std::env::var_os);
    Path::new(REPOSITORY).join(named.unwrap_or_else(|| "target/release".into()))
}
