use serde_json::{Value, json};

use crate::fixtures::{cluster, named, shown, strict, with_senders};
use crate::view::Groups;
use crate::view::members;

#[test]
fn waiting_commits_are_derived_for_a_leader_that_does_not_report_them() {
    for mode in [json!(true), json!("quorum")] {
        let two = || cluster(&["a", "b"], strict(&mode));
        let idle = || two().member_field("b", "replication_state", json!(null));
        let lost = || shown(two().with(|view| view.members.truncate(1)));
        let archive = two().member_field("b", "replication_state", json!("in archive recovery"));
        for (case, view, waits) in [
            ("healthy", shown(two()), false),
            ("alone", shown(cluster(&["a"], strict(&mode))), true),
            ("the key of the standby has expired", lost(), true),
            ("its server streams without an agent", with_senders(lost(), &["b"]), false),
            ("its key is still there", with_senders(shown(two()), &[]), true),
            ("it does not stream", shown(idle()), true),
            ("it reads the archive", shown(archive), true),
            ("it has nosync", shown(two().member_field("b", "tags", json!({"nosync": true}))), true),
            ("an old Patroni does not say it", shown(idle().member_field("b", "version", json!("2.1.7"))), false),
            ("there is no leader", shown(idle().unlocked()), false),
            ("the leader is down", shown(idle().member_field("a", "state", json!("stopped"))), false),
            ("not strict", shown(cluster(&["a"], json!({"synchronous_mode": mode}))), false),
        ] {
            assert_eq!(view.first_waiting_commits().is_some(), waits, "{case}, {mode}");
        }
        assert!(lost().parts[0].needs_senders() && !shown(two()).parts[0].needs_senders());
    }
}

#[test]
fn the_remedy_fits_the_cause() {
    let next = |config: Value, cause: &str, standby: &str| {
        let wait = json!({"since": 7, "cause": cause, "standbys": [standby]});
        let view = shown(cluster(&["a", "b"], config).member_field("a", "commit_wait", wait));
        let commands = view.first_waiting_commits().unwrap().next;
        commands.iter().map(|step| step.split_once("pgherdctl ").unwrap().1).collect::<Vec<_>>().join("; ")
    };
    let (on, lenient) = (strict(&json!(true)), json!({"synchronous_mode": true}));
    assert_eq!(next(on.clone(), "silent", "B"), "explain demo b; edit-config demo -s synchronous_mode_strict=false");
    assert_eq!(next(lenient.clone(), "absent", "b"), "explain demo b");
    assert_eq!(next(on, "foreign_names", "old"), "restart demo a");
    assert_eq!(next(json!({}), "foreign_names", "old"), "reload demo a");
    assert_eq!(next(named("old"), "foreign_names", "old"), "edit-config demo -p synchronous_standby_names=");
    assert_eq!(next(lenient, "of a newer version", "old"), "events demo --since 10min");

    let citus = members("demo", Groups::One(2), &cluster(&["a"], strict(&json!(true))).build(), false);
    assert!(citus.first_waiting_commits().unwrap().next[0].contains("edit-config demo --group 2 -s"));
}
