//! Checks for lost rows and second primaries. They fail with the logs of all members.

use std::fmt::Debug;

use super::Cluster;

impl Cluster {
    /// Fails the test if `is_safe` is false.
    pub fn assert_safe(&self, is_safe: bool, what: &str) {
        assert!(is_safe, "{what}\n{}", self.dump());
    }

    /// Fails the test if a member has other rows than were committed.
    pub fn assert_rows<F: PartialEq<E> + Debug, E: Debug>(&self, found: F, expected: E) {
        self.assert_safe(found == expected, &format!("the rows are {found:?} instead of {expected:?}"));
    }
}
