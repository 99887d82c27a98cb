//! Finds the members whose key has outlived their host. On Kubernetes, the key of a member has no lease, and says
//! `running` for as long as the pod of a lost node exists.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use pgherd_cluster::{Member, MemberName};

/// After a longer time without a request, the member may have answered in between.
const MAX_GAP: Duration = super::PERIOD.saturating_mul(2);

/// For each member whose last request got no answer: from the first such request to the last one.
#[derive(Default)]
pub(crate) struct SilentMembers(BTreeMap<MemberName, Range<Instant>>);

impl SilentMembers {
    pub(super) fn note(&mut self, name: &MemberName, has_answered: bool, now: Instant) {
        let earlier = self.0.remove(name).filter(|silence| now - silence.end <= MAX_GAP);
        if !has_answered {
            self.0.insert(name.clone(), earlier.map_or(now, |silence| silence.start)..now);
        }
    }

    /// Whether a key with a lease would have ended by the last request.
    pub(super) fn is_lost(&self, member: &Member, ttl: Duration) -> bool {
        member.session.is_none() && self.0.get(&member.name).is_some_and(|silence| silence.end - silence.start >= ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_without_a_lease_is_lost_after_ttl_of_unbroken_silence() {
        let (member, began) = (Member::unknown("a".into()), Instant::now());
        for (requests, is_lost) in [
            (&[(0, false), (14, false)][..], false),
            (&[(0, false), (8, false), (15, false)], true),
            (&[(0, false), (8, true), (15, false)], false),
            (&[(0, false), (15, false), (16, true)], false),
            (&[(0, false), (600, false)], false),
        ] {
            let mut silent = SilentMembers::default();
            for (second, has_answered) in requests {
                silent.note(&member.name, *has_answered, began + Duration::from_secs(*second));
            }
            assert_eq!(silent.is_lost(&member, Duration::from_secs(15)), is_lost, "{requests:?}");
        }
    }
}
