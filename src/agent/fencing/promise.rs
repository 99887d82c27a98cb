//! Decides which primary's failsafe request this member accepts.
//!
//! `POST /failsafe` needs no credentials unless the REST API is configured to ask for them. After accepting a request,
//! this member does not take over and streams from the primary. So the body of the request must decide neither how long
//! that lasts nor to which server this member connects with its replication password:
//!
//! * only the last leader that the DCS named is accepted, with the addresses that the DCS showed
//!   (`agent::cycle::member_urls`);
//! * the promise lasts for the cluster's `ttl`. A request with a longer `ttl` than this agent has ever seen is refused,
//!   because that primary would lead longer than the promise lasts;
//! * if a leader has released its key, the promise to it ends at once;
//! * if the DCS answers and the leader's key has expired, this member first asks the leader at its known address
//!   whether it is alive and a primary. Otherwise repeated requests could delay a failover forever after the leader has
//!   died.

use pgherd_cluster::{ClusterView, MemberName, Session};

/// The last leader that the DCS named, as far as this agent knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LastLeader {
    /// This agent has not seen a leader yet: it started while the DCS was unreachable or there was no leader.
    #[default]
    Unknown,
    /// The last leader has released its key, or its guard has.
    Released,
    /// This member holds the leader key, or its key has expired.
    Named(KnownLeader),
}

/// A leader as the DCS showed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    /// The member's name.
    name: MemberName,
    /// The session of its leader key.
    session: Option<Session>,
}

impl LastLeader {
    /// Updates the state from a new snapshot.
    pub fn after(self, view: &ClusterView) -> Self {
        if let Some(key) = view.leader.as_ref().filter(|_| !view.is_unlocked()) {
            return Self::Named(KnownLeader { name: key.name.clone(), session: key.session.clone() });
        }
        match self {
            Self::Named(named) if view.was_released_by(&named.name, named.session.as_ref()) => Self::Released,
            other => other,
        }
    }

    /// The last leader, unless it has released its key.
    pub fn name(&self) -> Option<&MemberName> {
        match self {
            Self::Unknown | Self::Released => None,
            Self::Named(named) => Some(&named.name),
        }
    }

    /// Whether this primary may still be the leader, so that a promise to it is valid.
    pub fn may_lead(&self, primary: &MemberName) -> bool {
        match self {
            Self::Unknown => true,
            Self::Released => false,
            Self::Named(named) => named.name == *primary,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::{LeaderKey, Member};

    fn member(name: &str, lease: &str) -> Member {
        let mut member = Member::unknown(name.into());
        member.session = Some(Session(lease.to_owned()));
        member
    }

    fn view(leader: Option<(&str, &str)>, members: &[(&str, &str)]) -> ClusterView {
        let key = |(name, lease): (&str, &str)| LeaderKey {
            name: name.into(),
            version: Default::default(),
            session: Some(Session(lease.to_owned())),
        };
        ClusterView {
            leader: leader.map(key),
            members: members.iter().map(|(name, lease)| member(name, lease)).collect(),
            ..ClusterView::default()
        }
    }

    #[test]
    fn the_last_leader_is_known_until_it_releases_its_key_or_another_one_is_named() {
        let (a, b): (MemberName, MemberName) = ("a".into(), "b".into());
        let last_leader = LastLeader::default().after(&view(Some(("a", "1")), &[("a", "1"), ("b", "2")]));
        assert!(last_leader.may_lead(&a) && !last_leader.may_lead(&b));
        // The member key has expired, too: the leader may continue without the DCS.
        let expired = last_leader.clone().after(&view(None, &[("b", "2")]));
        assert_eq!(expired, last_leader);
        // The member is back with a new session: the old leader key has expired all the same.
        assert_eq!(last_leader.clone().after(&view(None, &[("a", "3"), ("b", "2")])), last_leader);
        let released = last_leader.clone().after(&view(None, &[("a", "1"), ("b", "2")]));
        assert_eq!(released, LastLeader::Released);
        assert!(!released.may_lead(&a));
        let next = last_leader.after(&view(Some(("b", "2")), &[("a", "1"), ("b", "2")]));
        assert!(next.may_lead(&b) && !next.may_lead(&a));
    }
}
