//! Finds access rules (`pg_hba`) that a cluster cannot work with, before `edit-config` stores them. Pure.

use core::net::IpAddr;

use serde_json::Value;

use pgherd_config::access_rules::{NeededLogin, refuse};
use pgherd_config::by_role::SettingsRole;

/// The users of the members, as far as they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberUsers {
    /// The user for replication.
    pub replication: Option<String>,
    /// The superuser, as which an agent logs in to its own server.
    pub superuser: Option<String>,
    /// The host or the directory of the socket through which it does so.
    pub superuser_host: Option<String>,
}

/// A member's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberHost {
    /// The member's name.
    pub member: String,
    /// Its addresses. Empty: not known.
    pub addresses: Vec<IpAddr>,
    /// The database that its agent uses.
    pub database: String,
}

/// Whether a change concerns the access rules, so that it has to be checked.
pub(crate) fn changes_rules(before: &Value, after: &Value) -> bool {
    SettingsRole::ALL.into_iter().any(|role| {
        rules(&role.applied_to(after)).is_some_and(|new| rules(&role.applied_to(before)).as_ref() != Some(&new))
    })
}

/// The common rules of a document. `None`: the agents leave the file as it is.
pub(crate) fn rules(document: &Value) -> Option<Vec<String>> {
    match document.pointer("/postgresql/pg_hba")? {
        Value::Array(lines) if lines.is_empty() => None,
        Value::Array(lines) => Some(lines.iter().filter_map(|line| line.as_str().map(str::to_owned)).collect()),
        line => line.as_str().filter(|line| !line.is_empty()).map(|line| vec![line.to_owned()]),
    }
}

/// The logins that the new rules refuse although the cluster needs them, as messages. Those that the rules before
/// refused, too, are left out: then other rules apply on the members.
pub(crate) fn refused_logins(before: &Value, after: &Value, hosts: &[MemberHost], users: &MemberUsers) -> Vec<String> {
    let mut found = Vec::new();
    for role in SettingsRole::ALL {
        let key = role.lines_key(after["postgresql"].as_object(), "pg_hba");
        for login in refused(&role.applied_to(before), &role.applied_to(after), hosts, users) {
            let message = format!("`postgresql.{key}` refuses {login}");
            if !found.contains(&message) {
                found.push(message);
            }
        }
    }
    found
}

/// The same for the documents of one role: who is refused from where. A replica needs the rule for replication, too:
/// its agent asks for the timeline over such a connection.
fn refused(before: &Value, after: &Value, hosts: &[MemberHost], users: &MemberUsers) -> Vec<String> {
    let (Some(new), old) = (rules(after), rules(before)) else { return Vec::new() };
    let has_changed =
        |is_refused: &dyn Fn(&[String]) -> bool| is_refused(&new) && !old.as_deref().is_some_and(is_refused);
    let mut found = Vec::new();
    let user = users.replication.as_deref();
    let is_cut_off = |host: &&MemberHost| {
        let login = |from: &IpAddr| NeededLogin { user, database: None, from: Some(*from) };
        has_changed(&|rules| !host.addresses.is_empty() && host.addresses.iter().all(|from| refuse(rules, login(from))))
    };
    let refused = hosts.iter().filter(|_| hosts.len() > 1).filter(is_cut_off);
    let refused: Vec<String> = refused.map(|host| format!("{} ({})", listed(&host.addresses), host.member)).collect();
    if !refused.is_empty() {
        let user = user.unwrap_or("every user");
        found.push(format!("{user} for replication from {}", refused.join(", ")));
    }
    let user = users.superuser.as_deref();
    let local = [None, Some([127, 0, 0, 1].into()), Some(IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1_u16]))];
    let is_locked_out = |host: &&MemberHost| {
        let own = Vec::from_iter(host.addresses.iter().copied().map(Some));
        let ways = match users.superuser_host.as_deref() {
            Some(directory) if directory.starts_with('/') => local[..1].to_vec(),
            Some("localhost" | "127.0.0.1") => local[1..].to_vec(),
            Some(_) | None => [&local[..], &own].concat(),
        };
        let login = |from| NeededLogin { user, database: Some(&host.database), from };
        has_changed(&|rules| ways.iter().all(|from| refuse(rules, login(*from))))
    };
    let refused: Vec<&str> = hosts.iter().filter(is_locked_out).map(|host| host.member.as_str()).collect();
    if !refused.is_empty() {
        let user = user.unwrap_or("every user");
        let names = refused.join(", ");
        found.push(format!("{user} from the own host of {names}, whose agents log in so"));
    }
    found
}

fn listed(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_lockout_names_the_user_and_the_host() {
        let host = |member: &str, address: &str| MemberHost {
            member: member.to_owned(),
            addresses: address.parse().into_iter().collect(),
            database: "postgres".to_owned(),
        };
        let hosts = [host("a", "10.0.0.1"), host("b", "10.0.1.2"), host("c", "a name")];
        let (replication, superuser) = (Some("rep".to_owned()), Some("postgres".to_owned()));
        let users = MemberUsers { replication, superuser, superuser_host: None };
        let rules = |lines: &[&str]| json!({"postgresql": {"pg_hba": lines}});
        let found = |before: &Value, after: &Value| refused_logins(before, after, &hosts, &users);
        let good = rules(&["local all all peer", "host replication rep 10.0.0.0/16 md5"]);
        assert_eq!(found(&json!({}), &good), [""; 0]);
        let partly = rules(&["local all all peer", "host replication rep 10.0.0.0/24 md5"]);
        let expected = "`postgresql.pg_hba` refuses rep for replication from 10.0.1.2 (b)";
        assert_eq!(found(&good, &partly), [expected]);
        assert_eq!(found(&partly, &partly), [""; 0], "it was so before");
        let nobody = rules(&["host app app 10.0.0.0/8 md5"]);
        let expected = "`postgresql.pg_hba` refuses postgres from the own host of a, b, c, whose agents log in so";
        assert_eq!(found(&good, &nobody)[1], expected);
        let one_line = json!({"postgresql": {"pg_hba": "host app app 10.0.0.0/8 md5"}});
        assert_eq!(found(&good, &one_line), found(&good, &nobody));
        let all = rules(&["local all all peer", "host all all all md5", "host replication rep all md5"]);
        let remote = rules(&["host all all 10.0.0.0/8 md5", "host replication rep all md5"]);
        for (through, is_refused) in [("localhost", true), ("/run/postgresql", true), ("10.0.0.1", false)] {
            let users = MemberUsers { superuser_host: Some(through.to_owned()), ..users.clone() };
            assert_eq!(refused_logins(&all, &remote, &hosts[..2], &users).len(), usize::from(is_refused), "{through}");
        }
        assert!(changes_rules(&good, &nobody) && !changes_rules(&good, &good) && !changes_rules(&good, &json!({})));
    }

    #[test]
    fn the_rules_of_each_role_are_checked() {
        let host = |member: &str| MemberHost {
            member: member.to_owned(),
            addresses: vec![[10, 0, 0, 1].into()],
            database: "postgres".to_owned(),
        };
        let before = json!({"postgresql": {"pg_hba": ["host all all all md5", "host replication all all md5"]}});
        for (key, rule, count) in [
            ("pg_hba_primary", "host all all all md5", 1),
            ("pg_hba_standby_leader", "host all all all md5", 1),
            ("pg_hba_replica", "host all all all md5", 1),
            ("pg_hba_replica", "host app app all md5", 2),
        ] {
            let mut after = before.clone();
            after["postgresql"][key] = json!([rule]);
            let found = refused_logins(&before, &after, &[host("a"), host("b")], &MemberUsers::default());
            assert!(changes_rules(&before, &after));
            assert!(found.len() == count && found.iter().all(|it| it.contains(key)), "{key}: {found:?}");
        }
    }
}
