//! The finding about logins that the leader would refuse to its standbys.

use super::released::nothing_of;
use crate::conditions::rejoining::LOGIN_REFUSED;
use crate::conditions::{Facts, Health};
use crate::documents::HealthFinding;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::MemberName;

#[doc(hidden)]
pub fn refused(cluster: &str, logins: &[(MemberName, DatabaseUser, LoginResult)]) -> Option<HealthFinding> {
    Health::of(&Facts { logins, ..Facts::of(&nothing_of(cluster), 0) }).finding_of(&[LOGIN_REFUSED])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_that_would_stop_a_standby_is_reported() {
        use DatabaseUser::{Replication, Rewind};
        for (user, problem, advice) in [
            (Replication, Some("password authentication failed for user \"r\""), Some("ALTER ROLE")),
            (Replication, Some("no pg_hba.conf entry for replication connection"), Some("postgresql.pg_hba")),
            (Rewind, Some("password authentication failed for user \"r\""), Some("ALTER ROLE")),
            (Rewind, Some("no pg_hba.conf entry for host"), None),
            (Replication, Some("Connection refused"), None),
            (Replication, None, None),
        ] {
            let result = serde_json::from_value(serde_json::json!({"login": "r", "problem": problem})).unwrap();
            let finding = refused("demo", &[("b".into(), user, result)]).map(|it| serde_json::to_string(&it).unwrap());
            assert_eq!(finding.is_some(), advice.is_some(), "{user:?}, {problem:?}");
            assert!(finding.zip(advice).is_none_or(|(it, advice)| it.contains(advice) && it.contains("from b")));
        }
    }
}
