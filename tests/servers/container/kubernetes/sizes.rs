//! Upgrades that change the number of members.

use super::release::Release;
use super::{nodes, selected};

/// Together, these rounds have each step between 0, 1, 2, 3 and 5 members once.
const ROUNDS: [[usize; 6]; 4] = [[3, 5, 0, 1, 2, 3], [3, 0, 2, 5, 1, 3], [3, 1, 5, 2, 0, 3], [3, 2, 1, 0, 5, 3]];

fn name(sizes: &[usize]) -> String {
    Vec::from_iter(sizes.iter().map(usize::to_string)).join("-")
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn every_change_of_the_size_leaves_a_leader() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("separateNodes: false");
        for round in selected(&ROUNDS, |round| name(round)) {
            // Without members there is nothing to check, so the way through 0 is one step with two upgrades.
            for sizes in round[1..].split_inclusive(|&size| size > 0) {
                if sizes[0] < release.size {
                    release.lead_from_last_pod();
                }
                let most_changes = if sizes[0] > release.size { 0 } else { sizes.len().try_into().unwrap() };
                release.step(&format!("replicas {}-{}", release.size, name(sizes)), most_changes, |release| {
                    for &size in sizes {
                        helm.upgrade(&format!("replicas: {size}"));
                        release.size = size;
                        release.assert_each("sql 'SELECT 1'", "1");
                        release.wait_for_end_of_pods(size);
                    }
                });
                let slots = format!(
                    "sql 'SELECT count(*) FROM pg_replication_slots WHERE slot_name >= $$shop_{}$$'",
                    release.size
                );
                // A member that was away when the others were forgotten keeps their slots for `member_slots_ttl`.
                assert_eq!(nodes::sh(&format!("pod=shop-0; {slots}")), "0", "removed members hold WAL back");
            }
        }
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn a_member_returns_to_a_volume_whose_wal_is_gone() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("config: {postgresql: {parameters: {wal_keep_size: 16MB}}}");
        release.step("replicas 3-2-3", 1, |release| {
            helm.upgrade("replicas: 2");
            release.size = 2;
            release.on_leader("for _ in $(seq 8); do sql 'SELECT pg_switch_wal(); CHECKPOINT'; done");
            helm.upgrade("replicas: 3");
            release.size = 3;
        });
        assert!(release.on_leader("inside pgherdctl op list").contains("reinit"), "the member has not needed a copy");
    });
}
