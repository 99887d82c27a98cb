//! Checks for lost rows and second primaries, whose failure a second attempt does not excuse.

use std::fmt::Debug;

use super::{Cluster, violations};

impl Cluster {
    /// Fails the test for good if `is_safe` is false.
    pub fn assert_safe(&self, is_safe: bool, what: &str) {
        if !is_safe {
            violations::note(what);
            panic!("{what}\n{}", self.dump());
        }
    }

    /// Fails the test for good if a member has other rows than were committed.
    pub fn assert_rows<F: PartialEq<E> + Debug, E: Debug>(&self, found: F, expected: E) {
        self.assert_safe(found == expected, &format!("the rows are {found:?} instead of {expected:?}"));
    }
}
