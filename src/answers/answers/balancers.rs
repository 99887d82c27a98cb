//! Members that a load balancer does not know, because its file is older than they are, or does not reach.

use std::collections::BTreeMap;

use crate::view::{Groups, ServerReports, Step, Target};
use pgherd_cluster::{MemberName, printable};

/// Each member that a load balancer leaves out, with the address of one such load balancer.
pub fn left_out(reports: &ServerReports) -> BTreeMap<&MemberName, String> {
    let known =
        || reports.iter().filter_map(|(name, it)| Some((name, it.as_ref().ok()?.health.load_balancers.as_ref()?)));
    let missing = |own: &BTreeMap<String, bool>| {
        // Members in other networks may see other addresses of the same load balancers, so the number decides.
        let mut of_others = known().filter(|(_, theirs)| theirs.len() > own.len()).flat_map(|(_, theirs)| theirs);
        let (address, _) = of_others.find(|(address, keeps_asking)| **keeps_asking && !own.contains_key(*address))?;
        Some(printable::line(address).to_string())
    };
    known().filter_map(|(name, own)| Some((name, missing(own)?))).collect()
}

/// What it means that a member is [`left_out`].
pub fn problem(name: &MemberName, address: &str) -> String {
    format!("the load balancer at {address} does not check {name}, so its clients cannot write while {name} leads")
}

/// What helps if a member is [`left_out`].
pub fn step(target: Target<'_>) -> Step {
    let lead = "let HAProxy reach that member's ports; if its file lacks the member, repeat for each HAProxy";
    target.ctl("generate haproxy", &[]).lead(lead).remark("with the same options; then restart HAProxy")
}

/// Returns the advice of `step` as text for a message.
pub fn advice(cluster: &str) -> String {
    step(Target { cluster, groups: Groups::Plain }).inline()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::Severity;
    use crate::view::ServerReport;
    use pgherd_api::server_health::ServerHealth;

    #[test]
    fn only_a_load_balancer_that_keeps_asking_another_member_is_missed() {
        // A capital letter is an address that keeps asking.
        let report = |letters: Option<&str>| {
            let entry = |letter: char| (letter.to_ascii_lowercase().to_string(), letter.is_uppercase());
            let load_balancers = letters.map(|letters| letters.chars().map(entry).collect());
            Ok(ServerReport { health: ServerHealth { load_balancers, ..ServerHealth::default() }, ahead_ms: (0, 0) })
        };
        for (of_leader, of_replica, expected) in [
            ("A", Some(""), Some(Severity::Warning)),
            ("AB", Some("A"), Some(Severity::Warning)),
            ("", Some("A"), Some(Severity::Critical)),
            ("A", Some("a"), None),
            ("A", Some("B"), None),
            ("Ab", Some("A"), None),
            ("A", None, None),
        ] {
            let reports =
                ServerReports::from([("n0".into(), report(Some(of_leader))), ("n1".into(), report(of_replica))]);
            let found = crate::answers::servers::unreached("demo", Some(&"n0".into()), &reports);
            assert_eq!(found.map(|it| it.severity), expected, "{of_leader} {of_replica:?}");
        }
    }
}
