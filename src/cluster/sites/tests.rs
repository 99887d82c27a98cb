use super::*;
use crate::builder::ClusterBuilder;
use crate::{ConfigKey, Version};

/// The records of the site east, which writes, and of west. Each has one member.
pub(crate) fn records() -> [SiteRecord; 2] {
    let site = |name: &str| {
        let leader = MemberName::from(format!("{name}1").as_str());
        let addresses = SiteAddresses {
            api_url: format!("http://{leader}:8008/patroni"),
            conn_url: format!("postgres://{leader}:5433/postgres"),
        };
        let members = [(leader.clone(), addresses)].into();
        OtherSite { leader, members, ..OtherSite::of(name, &ClusterView::default(), 30) }
    };
    SiteRecord::pair("1a2b3c", site("east"), site("west"))
}

fn object(value: Value) -> Map<String, Value> {
    serde_json::from_value(value).unwrap()
}

#[test]
fn the_removal_of_a_record_leaves_the_other_settings() {
    let [east, west] = records();
    for before in [json!({"ttl": 9}), json!({"slots": {"own": null}}), json!({"permanent_slots": {"own": null}})] {
        let before = object(before);
        let stored = east.applied_to(&before);
        assert_eq!(SiteRecord::read(&stored), Some(east.clone()));
        assert_eq!(stored[slots_key(&before)]["site_west"]["cluster_type"], "primary");
        assert_eq!(east.removed_from(&stored), before);
        assert_eq!(west.removed_from(&west.applied_to(&before))[STANDBY], json!({"host": "east1", "port": 5433}));
    }
}

#[test]
fn an_edit_cannot_change_what_follows_from_the_record() {
    let [east, west] = records().map(|record| record.applied_to(&Map::new()));
    let cases = [
        (&east, json!({"ttl": 20, "slots": {"own": {"type": "physical"}}}), false),
        (&west, json!({"standby_cluster": {"restore_command": "cp"}}), false),
        (&east, json!({"sites": null}), true),
        (&east, json!({"sites": {"term": 9}}), true),
        (&east, json!({"slots": null}), true),
        (&east, json!({"permanent_slots": {"own": {"type": "physical"}}}), true),
        (&east, json!({"standby_cluster": {"host": "x"}}), true),
        (&west, json!({"standby_cluster": null}), true),
        (&west, json!({"standby_cluster": {"host": "x"}}), true),
        (&Map::new(), east.clone().into(), true),
    ];
    for (old, patch, is_refused) in cases {
        let mut new = old.clone();
        for (section, value) in object(patch.clone()) {
            match value {
                Value::Null => drop(new.shift_remove(&section)),
                Value::Object(entries) => entries.into_iter().for_each(|(key, it)| set(&mut new, &section, &key, it)),
                other => drop(new.insert(section, other)),
            }
        }
        assert_eq!(refusal_of_edit(old, &new).is_some(), is_refused, "{patch}");
    }
}

#[test]
fn sites_that_both_take_over_after_a_switchover_get_different_terms_and_timelines() {
    let [SiteRecord { agreed: first, .. }, _] = records();
    let handed = first.after_switchover("west", LastCheckpoint { timeline: Timeline(3), lsn: Lsn(8) }, 0);
    let east = handed.after_takeover("east", Timeline(3), 0);
    for known in [&first, &handed] {
        let west = known.after_takeover("west", Timeline(3), 0);
        assert_eq!((west.term, west.skipped, west.changes.len()), (2, Some(Timeline(103)), 1));
        assert!(west.is_after(&handed) && east.is_after(&west));
    }
    assert_eq!((east.term, east.skipped), (3, Some(Timeline(203))));
}

#[test]
fn pairing_and_separating_open_no_site_for_writes() {
    let [east, west] = records();
    let (plain, standby) = (Map::new(), object(json!({"standby_cluster": {"host": "x"}})));
    let (writes, follows) = (east.applied_to(&plain), west.applied_to(&standby));
    let promoted = west.with_term(SiteTerm { term: 2, writer: "west".to_owned(), ..SiteTerm::default() });
    for (old, role, new, is_step) in [
        (&plain, "primary", writes.clone(), true),
        (&standby, "standby_leader", follows.clone(), true),
        (&writes, "primary", plain.clone(), true),
        (&follows, "standby_leader", west.removed_from(&follows), true),
        (&writes, "standby_leader", plain.clone(), false),
        (&writes, "primary", object(json!({"ttl": 9})), false),
        (&follows, "standby_leader", plain.clone(), false),
        (&follows, "standby_leader", promoted.applied_to(&follows), false),
        (&standby, "standby_leader", east.applied_to(&standby), false),
    ] {
        let mut view = ClusterBuilder::new(&["a"]).member_field("a", "role", role.into()).build();
        view.config = Some(ConfigKey { version: Version::default(), document: Some(old.clone()) });
        assert_eq!(view.is_pairing_step(&new), is_step, "{role}: {old:?} to {new:?}");
    }
}
