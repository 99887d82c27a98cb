//! Whether the copies of members get further, for those who wait without a time limit while they do.

use std::collections::BTreeMap;

use super::member::Member;
use super::names::MemberName;
use super::report::MemberReport;

/// How far each member's copy has come at most, in percent and bytes.
#[derive(Clone, Debug, Default)]
pub struct FurthestCopies(BTreeMap<MemberName, Option<(u8, Option<u64>)>>);

impl FurthestCopies {
    /// Whether the member has copied more than at any earlier call. A copy that fails and begins again is no progress.
    pub fn advances(&mut self, member: &Member) -> bool {
        let now = MemberReport::of(&member.data).copying.map(|copy| (copy.percent, copy.bytes));
        let furthest = self.0.entry(member.name.clone()).or_default();
        now > std::mem::replace(furthest, now.max(*furthest))
    }
}
