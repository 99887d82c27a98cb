//! Clusters and checks for the tests of this crate and of the CLI.

use std::ffi::OsString;

use serde_json::{Value, json};

use crate::documents::HealthFinding;
use crate::view::{Groups, MembersView, Mode, Sender, members};
use pgherd_cluster::builder::ClusterBuilder;

/// The first member leads, and the others stream. In synchronous mode, all of them are synchronous.
pub fn cluster(names: &[&str], config: Value) -> ClusterBuilder {
    let streams =
        |cluster: ClusterBuilder, name: &&str| cluster.member_field(name, "replication_state", json!("streaming"));
    names[1..].iter().fold(ClusterBuilder::new(names), streams).with(|view| {
        if Mode::of(config.as_object()).is_synchronous {
            view.sync.leader = Some(names[0].into());
            view.sync.voters = names[1..].iter().map(|name| (*name).into()).collect();
        }
        view.config.as_mut().expect("a built cluster has settings").document = config.as_object().cloned();
    })
}

/// The settings of a strict synchronous mode.
pub fn strict(mode: &Value) -> Value {
    json!({"synchronous_mode": mode, "synchronous_mode_strict": true})
}

/// Settings with the operator's own `synchronous_standby_names`.
pub fn named(names: &str) -> Value {
    json!({"postgresql": {"parameters": {"synchronous_standby_names": names}}})
}

/// The view of `list`.
pub fn shown(cluster: ClusterBuilder) -> MembersView {
    members("demo", Groups::Plain, &cluster.build(), false)
}

/// The leader has said that these standbys stream, and that they are synchronous.
pub fn with_senders(mut view: MembersView, names: &[&str]) -> MembersView {
    let sender = |name: &&str| Sender { name: (*name).to_owned(), is_synchronous: true };
    view.parts[0].senders = Some(names.iter().map(sender).collect());
    view
}

/// The words of each command in the next step of a finding, which must have one. A command in the text ends with a
/// semicolon or a backquote.
pub fn advised_commands(finding: &HealthFinding) -> Vec<Vec<OsString>> {
    let next = finding.next.as_deref().unwrap_or_else(|| panic!("no next step: {finding:?}"));
    let words = |at: usize| {
        let command = next[at..].split([';', '`', '&']).next().unwrap_or_default();
        // Only SQL is quoted, at the end.
        let (plain, quoted) = command.split_once('\'').unwrap_or((command, ""));
        let sql = Some(quoted.trim_end_matches('\'')).filter(|sql| !sql.is_empty());
        plain.split_whitespace().chain(sql).map(OsString::from).collect()
    };
    next.match_indices("pgherdctl ").map(|(at, _)| words(at)).collect()
}
