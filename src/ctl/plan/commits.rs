//! Decides about commands after which commits would wait for standbys. Pure.

use pgherd_answers::view::{Change, Demand, MembersView, Part};

use super::Refusal;

/// What a command does to the standbys of a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Intent<'a> {
    /// A member leaves. If it leads, it hands over first.
    Leave(&'a str),
    /// These members do not stream for long: they copy all data, or their hosts restart.
    Absence(&'a [&'a str]),
    /// The servers of these members are restarted at the same time.
    Restart(&'a [&'a str]),
    /// This member becomes the leader; `None`: the members choose one.
    Handover(Option<&'a str>),
    /// The configuration demands these standbys.
    Configure(&'a Demand),
}

/// What a command does to commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// They will wait, but they do not succeed now either.
    Warn(String),
    /// The command would stop them, which needs `--force`.
    Stop(Refusal),
}

/// What the command does to the commits of this part of the cluster; `None`: they will not wait.
pub(crate) fn effect(view: &MembersView, part: &Part, intent: Intent<'_>) -> Option<Effect> {
    let after_handover = |candidate: Option<&str>, away: &[&str]| {
        let successors = candidate.map_or_else(|| part.possible_successors(), |name| vec![name]);
        successors.into_iter().find_map(|name| part.stops_commits(Change { away, leader: Some(name), demand: None }))
    };
    let without = |away| part.stops_commits(Change { away, ..Change::default() });
    let (when, why) = match intent {
        Intent::Leave(name) if part.leader.as_deref() == Some(name) => {
            (format!("without {name}"), after_handover(None, &[name])?)
        }
        Intent::Leave(name) => {
            (format!("without {name}"), part.stops_commits(Change { away: &[name], ..Change::default() })?)
        }
        Intent::Absence(names) => (format!("without {}", names.join(", ")), without(names)?),
        // Mostly for seconds, but the server may not start again.
        Intent::Restart(names) => (format!("during the restart of {}", names.join(", ")), without(names)?),
        Intent::Handover(candidate) => ("after the change of the leader".to_owned(), after_handover(candidate, &[])?),
        Intent::Configure(demand) => {
            let change = Change { demand: Some(demand), ..Change::default() };
            ("with this configuration".to_owned(), part.stops_commits(change)?)
        }
    };
    // The command may be the remedy.
    if part.primary().is_none() || view.waiting_commits(part).is_some() || without(&[]).is_some() {
        return Some(Effect::Warn(format!("commits will wait until a standby confirms them: {why}")));
    }
    let other_way = match intent {
        Intent::Configure(_) => None,
        Intent::Leave(_) | Intent::Absence(_) | Intent::Restart(_) | Intent::Handover(_) => {
            view.way_without_standbys(part, &part.demand)
        }
    };
    let advice = ["add a standby first, or let commits wait with --force".to_owned()].into_iter().chain(other_way);
    let refusal = Refusal::new(format!("all commits would wait {when}: {why}"));
    Some(Effect::Stop(refusal.advise(advice.collect::<Vec<_>>().join("; "))))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use pgherd_answers::fixtures::{cluster, named, shown, strict, with_senders};
    use pgherd_cluster::builder::ClusterBuilder;

    fn outcome(view: &MembersView, intent: Intent<'_>) -> &'static str {
        match effect(view, &view.parts[0], intent) {
            None => "runs",
            Some(Effect::Warn(_)) => "warns",
            Some(Effect::Stop(_)) => "refuses",
        }
    }

    fn tagged(cluster: ClusterBuilder, name: &str, tags: Value) -> ClusterBuilder {
        cluster.member_field(name, "tags", tags)
    }

    #[test]
    fn no_command_stops_commits_in_strict_mode() {
        use Intent::*;
        for mode in [json!(true), json!("quorum")] {
            let two = || cluster(&["a", "b"], strict(&mode));
            let three = || cluster(&["a", "b", "c"], strict(&mode));
            let down = |cluster: ClusterBuilder, name| {
                cluster.member_field(name, "state", json!("stopped")).member_field(
                    name,
                    "replication_state",
                    json!(null),
                )
            };
            let only_b = |cluster: ClusterBuilder| cluster.with(|view| view.sync.voters = vec!["b".into()]);
            let nosync = || only_b(tagged(three(), "c", json!({"nosync": true})));
            let cascade = || only_b(tagged(three(), "c", json!({"replicatefrom": "b"})));
            let delayed =
                |cluster: ClusterBuilder, name| cluster.member_field(name, "apply_delay_ms", json!(3_600_000));
            let nosync_leader = || tagged(two(), "a", json!({"nosync": true}));
            let mut by_replay = strict(&mode);
            by_replay["postgresql"] = json!({"parameters": {"synchronous_commit": "remote_apply"}});
            let replay = Demand::of(by_replay.as_object());
            for (case, cluster, intent, expected) in [
                ("the last standby leaves", two(), Leave("b"), "refuses"),
                ("the leader of two leaves", two(), Leave("a"), "refuses"),
                ("one of two standbys leaves", three(), Leave("b"), "runs"),
                ("the leader of three leaves", three(), Leave("a"), "runs"),
                ("the last member leaves", cluster(&["a"], strict(&mode)), Leave("a"), "runs"),
                ("the other standby is down", down(three(), "c"), Leave("b"), "refuses"),
                ("the one that is down leaves", down(three(), "c"), Leave("c"), "runs"),
                ("the other has nosync", nosync(), Leave("b"), "refuses"),
                ("the successor would only have one with nosync", nosync(), Leave("a"), "refuses"),
                ("the other is delayed, and confirms what it receives", delayed(three(), "c"), Leave("b"), "runs"),
                ("it would have to replay", delayed(cluster(&["a", "b", "c"], by_replay), "c"), Leave("b"), "refuses"),
                ("it would have to follow the successor", only_b(delayed(three(), "c")), Leave("a"), "refuses"),
                ("remote_apply is set for a delayed one", delayed(two(), "b"), Configure(&replay), "refuses"),
                ("the other reads the archive", tagged(three(), "c", json!({"nostream": true})), Leave("b"), "refuses"),
                (
                    "the other has a namesake",
                    three().member_field("a", "namesakes", json!(["c"])),
                    Leave("b"),
                    "refuses",
                ),
                ("the other moves to the leader", cascade(), Leave("b"), "runs"),
                ("the only standby is cloned", two(), Absence(&["b"]), "refuses"),
                ("both are cloned", three(), Absence(&["b", "c"]), "refuses"),
                ("one of two is cloned", three(), Absence(&["b"]), "runs"),
                ("the broken standby is cloned", down(two(), "b"), Absence(&["b"]), "warns"),
                ("the only standby restarts", two(), Restart(&["b"]), "refuses"),
                ("the broken standby restarts", down(two(), "b"), Restart(&["b"]), "warns"),
                ("both restart at one time", three(), Restart(&["b", "c"]), "refuses"),
                ("one of two restarts", three(), Restart(&["b"]), "runs"),
                ("the leader restarts", two(), Restart(&["a"]), "runs"),
                ("a delayed only standby restarts", delayed(two(), "b"), Restart(&["b"]), "refuses"),
                ("the old leader confirms", two(), Handover(Some("b")), "runs"),
                ("the old leader has nosync", nosync_leader(), Handover(Some("b")), "refuses"),
                ("so it has without a candidate", nosync_leader(), Handover(None), "refuses"),
                ("the leader is down", down(two(), "a"), Handover(Some("b")), "warns"),
                ("there is no leader", down(two(), "a").unlocked(), Handover(Some("b")), "warns"),
                ("strict mode ends", down(two(), "b"), Configure(&Demand::Nothing), "runs"),
            ] {
                assert_eq!(outcome(&shown(cluster), intent), expected, "{case}, {mode}");
            }
            let lost = with_senders(shown(three()), &["b"]);
            assert_eq!(outcome(&lost, Leave("b")), "refuses", "the key of c has not expired yet");
        }
    }

    #[test]
    fn a_delay_of_all_standbys_stops_commits_that_wait_for_the_replay() {
        let view = shown(cluster(&["a", "b", "c"], json!({})));
        for config in [strict(&json!(true)), strict(&json!("quorum")), named("b")] {
            for (level, delay, expected) in [
                ("remote_apply", json!("1h"), "refuses"),
                ("remote_apply", json!(0), "runs"),
                ("on", json!("1h"), "runs"),
            ] {
                let mut config = config.clone();
                config["postgresql"]["parameters"]["synchronous_commit"] = json!(level);
                config["postgresql"]["recovery_conf"] = json!({"recovery_min_apply_delay": delay});
                assert_eq!(outcome(&view, Intent::Configure(&Demand::of(config.as_object()))), expected, "{config}");
            }
        }
    }

    #[test]
    fn other_modes_need_no_standby() {
        let local = json!({"parameters": {"synchronous_commit": "local"}});
        for config in [
            json!({}),
            json!({"synchronous_mode": true}),
            json!({"synchronous_mode": "quorum", "synchronous_node_count": 3}),
            json!({"synchronous_mode_strict": true}),
            json!({"synchronous_mode": true, "synchronous_mode_strict": true, "standby_cluster": {"host": "x"}}),
            json!({"synchronous_mode": true, "synchronous_mode_strict": true, "postgresql": local}),
            json!({"synchronous_mode": true, "postgresql": named("x")["postgresql"]}),
        ] {
            let view = shown(cluster(&["a", "b"], config.clone()));
            for intent in [Intent::Leave("a"), Intent::Leave("b"), Intent::Absence(&["b"]), Intent::Handover(None)] {
                assert_eq!(outcome(&view, intent), "runs", "{config} {intent:?}");
            }
        }
    }

    #[test]
    fn named_standbys_must_stream() {
        use Intent::*;
        for (names, intent, expected) in [
            ("b", Leave("b"), "refuses"),
            ("B", Leave("c"), "runs"),
            ("b", Handover(Some("b")), "refuses"),
            ("b", Handover(Some("c")), "runs"),
            ("b", Handover(None), "refuses"),
            ("a, b", Handover(Some("b")), "runs"),
            ("ANY 2 (a, b, c)", Absence(&["c"]), "refuses"),
            ("*", Leave("b"), "runs"),
            ("2 (*)", Leave("b"), "refuses"),
        ] {
            let view = shown(cluster(&["a", "b", "c"], named(names)));
            assert_eq!(outcome(&view, intent), expected, "{names} {intent:?}");
        }
    }

    #[test]
    fn a_new_configuration_needs_its_standbys() {
        let counted = json!({"synchronous_mode": true, "synchronous_mode_strict": true, "synchronous_node_count": 5});
        for (members, senders, config, expected) in [
            (&["a"][..], &[][..], strict(&json!(true)), "refuses"),
            (&["a"], &[], strict(&json!("quorum")), "refuses"),
            (&["a"], &["barman"], strict(&json!(true)), "refuses"),
            (&["a"], &[], json!({"synchronous_mode": true}), "runs"),
            (&["a", "b"], &["b"], strict(&json!(true)), "runs"),
            (&["a", "b"], &["b"], counted, "runs"),
            (&["a", "b"], &["b"], named("standby1"), "refuses"),
            (&["a", "b"], &["b"], named("2 (b, c)"), "refuses"),
            (&["a", "b"], &["b"], named("b"), "runs"),
            (&["a", "b"], &["b"], named(""), "runs"),
            (&["a", "b"], &["b", "barman"], named("barman"), "runs"),
        ] {
            let view = with_senders(shown(cluster(members, json!({}))), senders);
            let demand = Demand::of(config.as_object());
            assert_eq!(outcome(&view, Intent::Configure(&demand)), expected, "{members:?} {config}");
        }
    }
}
