//! What happens to a release without Helm: to its nodes, and to its Secret.

use std::collections::BTreeSet;

use super::nodes::{self, control, sh, try_sh, until};
use super::release::{Release, put_secret};

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn a_drained_node_and_a_lost_one_lose_no_row() {
    nodes::run(|| {
        let (mut release, _) = Release::install("");
        release.step("the leader's node is drained", 1, |release| {
            let node = release.on_leader("field .spec.nodeName");
            sh(&format!("kubectl drain {node} --delete-emptydir-data --timeout 4m"));
            release.application.wait_for_writes();
            sh(&format!("kubectl uncordon {node}"));
        });
        let used = release.on_each("field .spec.nodeName");
        assert_eq!(BTreeSet::from_iter(&used).len(), 3, "members share a node: {used:?}");
        release.step("the leader's node is lost, and returns", 1, |release| {
            let node = release.on_leader("field .spec.nodeName").replace("node", "");
            control(&["crash", &node]);
            release.application.wait_for_writes();
            release.application.assert_nothing_lost();
            control(&["boot", &node]);
        });
    });
}

/// Waits until the users have the passwords of this version of the Secret, and no longer those of the one before.
pub(super) fn wait_for_passwords(version: u32) {
    let users = [("postgres", "superuser"), ("replicator", "replication"), ("rewind_user", "rewind"), ("app", "app")];
    for (user, key) in users {
        let server = format!("host=shop.databases user={user} dbname=postgres connect_timeout=5");
        let log_in = |version: u32| try_sh(&format!("psql -X '{server} password={key}-{version}' -c ''"));
        until(&format!("{user} has its new password"), || log_in(version));
        let refusal = log_in(version - 1).expect_err("the old password is refused");
        assert!(refusal.contains("password authentication failed"), "{refusal}");
    }
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_passwords_follow_a_changed_secret() {
    nodes::run(|| {
        let (mut release, mut helm) = Release::install("");
        // The new pods have the new files at once, while the others may still have the old ones.
        release.step("the Secret changes, and two leaders are deleted", 2, |release| {
            put_secret("passwords", 2);
            release.on_leader("kubectl delete pod $pod");
            release.on_leader("kubectl delete pod $pod");
            wait_for_passwords(2);
            release.application.use_password("app-2");
        });
        release.step("the Secret changes, without any other step", 0, |release| {
            put_secret("passwords", 3);
            wait_for_passwords(3);
            release.application.use_password("app-3");
        });
        release.step("the Secret changes before an upgrade", 0, |release| {
            put_secret("passwords", 4);
            helm.upgrade("{}");
            release.application.use_password("app-4");
            sh(&format!("PGPASSWORD=app-4 psql -X '{}' -c ''", release.application.uri));
            wait_for_passwords(4);
        });
        release.delete_leader();
    });
}
