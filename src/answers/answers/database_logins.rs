//! The finding of `doctor` about logins that the leader would refuse to its standbys.

use crate::documents::{HealthFinding, Severity};
use crate::view::Runbook;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::MemberName;

use super::all_of;

/// Reports the first user that is refused; `None` if none is known. Other topics report a leader that is not reached.
pub fn refused(cluster: &str, logins: &[(MemberName, DatabaseUser, LoginResult)]) -> Option<HealthFinding> {
    let of_user = |user: DatabaseUser, causes: &[&str], effect: &str| {
        let refusals = logins.iter().filter(|(_, tried, _)| *tried == user).filter_map(|(member, _, result)| {
            let why = result.problem.as_ref().filter(|why| causes.iter().any(|cause| why.contains(cause)))?;
            Some((member.as_str(), (&result.login, why)))
        });
        let (members, refusals): (Vec<&str>, Vec<_>) = refusals.unzip();
        let (role, why) = refusals.first()?;
        let text = format!("the leader refuses new logins of {role} from {}, so {effect}: {why}", all_of(&members));
        let next = match why.contains(PASSWORD) {
            true => format!("give {role} the password of the members' files again, with ALTER ROLE"),
            false => {
                format!(
                    "correct postgresql.pg_hba, or pg_hba_primary; if it was the last change: pgherdctl edit-config \
                     {cluster} --undo"
                )
            }
        };
        Some(
            HealthFinding::new("passwords", Severity::Warning, text).next(next).caused_by(Some(Runbook::ReplicaBehind)),
        )
    };
    // Where nothing is rewound, no rule has to admit that user.
    of_user(DatabaseUser::Replication, &[PASSWORD, "pg_hba.conf"], "replication ends with its connection")
        .or_else(|| of_user(DatabaseUser::Rewind, &[PASSWORD], "pg_rewind would fail"))
}

const PASSWORD: &str = "password authentication failed";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_that_would_stop_a_standby_is_reported() {
        use DatabaseUser::{Replication, Rewind};
        for (user, problem, advice) in [
            (Replication, Some("password authentication failed for user \"r\""), Some("ALTER ROLE")),
            (Replication, Some("no pg_hba.conf entry for replication connection"), Some("--undo")),
            (Rewind, Some("password authentication failed for user \"r\""), Some("ALTER ROLE")),
            (Rewind, Some("no pg_hba.conf entry for host"), None),
            (Replication, Some("Connection refused"), None),
            (Replication, None, None),
        ] {
            let result =
                LoginResult { login: "r".into(), problem: problem.map(str::to_owned), host: None, group: None };
            let finding = refused("demo", &[("b".into(), user, result)]).map(|it| serde_json::to_string(&it).unwrap());
            assert_eq!(finding.is_some(), advice.is_some(), "{user:?}, {problem:?}");
            assert!(finding.zip(advice).is_none_or(|(it, advice)| it.contains(advice) && it.contains("from b")));
        }
    }
}
