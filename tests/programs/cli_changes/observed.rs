//! A command ends with 0 only if the members show the promised state, not only their keys or an earlier answer.

use pgherd::ctl::Personality;

use crate::cli_changes::fake_cluster::{FakeCluster, edit};
use crate::cli_changes::fake_member::FakeResponse;

#[tokio::test]
async fn wait_does_not_believe_the_key_of_a_lost_member() {
    for (lost, condition, exit) in [
        ("pg1", "leader", 1),
        ("pg1", "role=leader", 1),
        ("pg1", "healthy", 1),
        ("pg1", "streaming", 1),
        ("pg1", "streaming --member pg2", 1),
        ("pg2", "healthy", 1),
        ("pg2", "streaming", 1),
        ("pg2", "role=replica --member pg2", 1),
        ("pg2", "role=replica", 0),
        ("pg2", "leader", 0),
    ] {
        let mut cluster = FakeCluster::healthy().await;
        let line = format!("wait demo --timeout 1 --for {condition}");
        let words = Vec::from_iter(line.split(' '));
        assert_eq!(cluster.run(Personality::Pgherdctl, &words, "").await.exit, 0, "{line}");
        cluster.members.remove(lost);
        tokio::task::yield_now().await;
        let output = cluster.run(Personality::Pgherdctl, &words, "").await;
        assert!(output.exit == exit && (exit == 0 || output.stderr.contains(lost)), "{lost}, {line}: {output:?}");
    }
}

/// The request succeeds. While the command follows the cluster, the host of the leader is lost.
#[tokio::test]
async fn a_change_that_ends_without_a_leader_fails() {
    let cases = [
        ("switchover demo --force --candidate pg2", None),
        ("switchover demo --force --candidate pg2", Some("pg2")),
        ("failover demo --force --candidate pg2", None),
        ("restart demo pg3 --force", None),
    ];
    let outcomes = cases.map(async |(line, silent_leader)| {
        let cluster = FakeCluster::healthy().await;
        cluster.edit("config", "loop_wait", 1.into());
        for name in ["pg1", "pg2", "pg3"] {
            let store = cluster.store.clone();
            cluster.member(name).before_response(move |request| match silent_leader {
                _ if request.method != "POST" => {}
                Some(leader) => {
                    store.put("/service/demo/leader", leader);
                    edit(&store, &format!("/service/demo/members/{leader}"), "role", "primary".into());
                }
                None => store.delete("/service/demo/leader"),
            });
        }
        silent_leader.into_iter().for_each(|leader| cluster.member(leader).freeze());
        let output = cluster.run(Personality::Pgherdctl, &Vec::from_iter(line.split(' ')), "").await;
        assert!(output.exit == 1 && output.stderr.contains("has lost its leader"), "{line}: {output:?}");
    });
    futures::future::join_all(outcomes).await;
}

/// The leader answers as soon as the key has moved. Here the promotion then fails, and pg1 leads on a new timeline.
#[tokio::test]
async fn a_change_of_the_leader_that_does_not_last_fails() {
    for line in [
        "switchover demo --force",
        "switchover demo --force --candidate pg2",
        "switchover demo --force --candidate pg2 --wait",
        "failover demo --force --candidate pg2",
    ] {
        let (cluster, words) = (FakeCluster::healthy().await, Vec::from_iter(line.split(' ')));
        let (store, success) = (cluster.store.clone(), "Successfully switched over to \"pg2\"".to_owned());
        cluster.member("pg1").respond_to(&format!("POST /{}", words[0]), FakeResponse::Status(200, success));
        cluster.member("pg1").before_response(move |request| {
            for name in ["pg1", "pg2", "pg3"].iter().filter(|_| request.method == "POST") {
                edit(&store, &format!("/service/demo/members/{name}"), "timeline", 2.into());
            }
        });
        let output = cluster.run(Personality::Pgherdctl, &words, "").await;
        assert!(output.exit == 1 && output.stderr.contains("has not lasted: pg1 leads now"), "{line}: {output:?}");
    }
}
