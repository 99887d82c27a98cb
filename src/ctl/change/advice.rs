//! Suggests the next step after a member has refused a request, by its status code and text. Pure.

use pgherd_api::client::PASSWORD_WITHHELD;
use pgherd_api::identity::NEEDS_ROLE;

/// What the operator can do next; `None` if nothing obvious helps.
pub(crate) fn next_step(status: u16, body: &str) -> Option<&'static str> {
    const BY_TEXT: [(&str, &str); 23] = [
        ("could not start again", "correct that with `edit-config`, or in the member's file if it is set there"),
        ("there is no backup yet", "make one with `backup create`, or wait for the first one"),
        ("status unknown", "see `list`: it may still be running"),
        ("no good candidates", "see in `list` which members are running, and which of them have the tag nofailover"),
        ("does not match with sync_standby", "name the synchronous standby, or use failover to give up commits"),
        ("can not find sync_standby", "wait until `list` shows a synchronous standby"),
        ("can not find members in site", "the agents there have ended, or do not reach the DCS: see `list`"),
        ("leader name does not match", "the leader has changed: see `list` and try again"),
        ("only to a specific candidate", "name one with --candidate"),
        ("end of maintenance mode in the past", "compare the clocks of this machine and of the members"),
        ("in the past", "give a time in the future, with its UTC offset: 2030-01-31T04:00+01:00"),
        ("in the paused state", "resume the cluster first"),
        ("already in progress", "wait for it to end, or cancel it with --force where the command has it"),
        ("Cluster has no leader", "a replica is copied from the leader: see `list`"),
        ("I am the leader", "switch over to another member first"),
        ("would start as a primary", "see in `list` who leads; after maintenance mode, this member follows it"),
        ("restart conditions", "its role, version or pending restart is not what was asked for"),
        (PASSWORD_WITHHELD, "give the member's REST API a certificate, or send the password all the same with -k"),
        ("in maintenance mode", "resume the cluster first"),
        ("key is still in the DCS", "if it runs, use `leave`; otherwise try again when its lease has ended"),
        ("still replicates from this one", "it runs without an agent: stop its PostgreSQL on its host"),
        ("only the leader forgets", "the leader has changed: repeat the command"),
        ("already scheduled", "repeat with --force to replace it"),
    ];
    let by_text = BY_TEXT.iter().find(|(words, _)| contains(body, words)).map(|(_, next)| *next);
    by_text.or(match status {
        401 if body.contains("not authenticated") => Some(
            "check ctl.authentication (or restapi.authentication); Patroni and an earlier pgherd know no named logins",
        ),
        401 => Some("set ctl.authentication (or restapi.authentication) to the REST API's user name and password"),
        403 if body.contains(NEEDS_ROLE) => Some("use a login with that role; `pgherdctl login list` shows them"),
        403 if body.contains("certificate") => Some("set ctl.certfile and ctl.keyfile to one that the member accepts"),
        403 => Some("add this host to restapi.allowlist of the member, or run the command on a member"),
        // A refusal with a reason of its own is no conflict of two writers.
        409 if body.is_empty() || body.starts_with('<') => {
            Some("another client changed it at the same time: try again")
        }
        500.. => Some("see the log of the member's agent"),
        _ => None,
    })
}

/// What helps after a member was not restarted.
pub(crate) fn after_failed_restart(cluster: &str, member: &str) -> String {
    format!(
        "pgherdctl explain {cluster} {member}; if the last change of the cluster's settings is the cause: pgherdctl \
         edit-config {cluster} --undo"
    )
}

fn contains(body: &str, words: &str) -> bool {
    body.to_lowercase().contains(&words.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_matched_before_the_status_code() {
        assert!(next_step(503, "Switchover status unknown").unwrap().contains("`list`"));
        assert!(next_step(503, "Switchover failed").unwrap().contains("log"));
        assert!(next_step(401, "no auth header received").unwrap().contains("ctl.authentication"));
        assert!(next_step(401, &format!("no auth header received: {PASSWORD_WITHHELD}")).unwrap().ends_with("-k"));
        assert!(next_step(409, "there is no backup yet, so nothing").unwrap().contains("`backup create`"));
        assert_eq!(next_step(404, "whatever"), None);
    }
}
