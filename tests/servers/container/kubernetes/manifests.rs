//! Plain manifests, which have no hooks: Kubernetes alone replaces and removes the pods.

use super::nodes::{self, sh, try_sh};
use super::release::{Helm, Release, put_secret};
use crate::container::image::{IMAGE, programs};

/// Kubernetes does not know the leader, which may thus change with each of the three pods.
const CHANGES_OF_A_ROLLING_UPDATE: u32 = 3;

const ROLLED_OUT: &str = "kubectl rollout status statefulset --timeout 6m";

/// Only the first pod stays, and the leader is one of those that stop together.
fn shrink(release: &mut Release, command: &str) {
    release.lead_from_last_pod();
    release.step("replicas 3-1", 2, |release| {
        sh(command);
        release.size = 1;
        release.wait_for_end_of_pods(1);
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_generated_manifests_replace_and_remove_pods() {
    nodes::run(|| {
        put_secret("pgherd", 1);
        sh(&format!("{:?} generate kubernetes --image {IMAGE} | kubectl apply -f -", programs().join("pgherdctl")));
        let mut release = Release::watch_as_superuser("pgherd");
        // Every new copy of the data creates this file again.
        let identity = "inside stat -c '%i %w' /home/postgres/pgdata/data/PG_VERSION";
        let data = release.on_each(identity);
        release.delete_leader();
        release.step("a rolling update", CHANGES_OF_A_ROLLING_UPDATE, |_| {
            sh(&format!("kubectl rollout restart statefulset pgherd; {ROLLED_OUT}"));
        });
        assert_eq!(release.on_each(identity), data, "a member has lost its volume or copied its data again");
        release.assert_each("field .status.containerStatuses[0].restartCount", "0");
        sh("kubectl wait pdb/pgherd --for 'jsonpath={.status.disruptionsAllowed}=1' --timeout 2m");
        shrink(&mut release, "kubectl scale statefulset pgherd --replicas 1");
    });
}

#[test]
#[ignore = "release: needs nodes of Kubernetes"]
fn the_rendered_chart_is_safe_without_hooks() {
    nodes::run(|| {
        let apply = |values: &[&str]| format!("{} | kubectl apply -f -", Helm::new(values).command("template"));
        put_secret("shop", 1);
        sh(&apply(&[]));
        let mut release = Release::watch_as_superuser("shop");
        // Without a cluster to ask, the chart cannot know the old selector, so Kubernetes may refuse the StatefulSet.
        release.step("one more common label", CHANGES_OF_A_ROLLING_UPDATE, |_| {
            if let Err(refusal) = try_sh(&apply(&["labels: {common: {team: shop}}"])) {
                assert!(refusal.contains(r#"StatefulSet "shop" is invalid"#), "{refusal}");
            }
            sh(ROLLED_OUT);
        });
        release.delete_leader();
        let label = "podLabels: {tier: data}";
        release.step("a rolling update for a label of the pods", CHANGES_OF_A_ROLLING_UPDATE, |release| {
            sh(&format!("{}; {ROLLED_OUT}", apply(&[label])));
            release.assert_each("field .metadata.labels.tier", "data");
        });
        shrink(&mut release, &apply(&[label, "replicas: 1"]));
    });
}
