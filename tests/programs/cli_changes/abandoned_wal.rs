//! A failover by hand abandons the WAL of a member that answers only if the operator was told, and has agreed.

use pgherd::ctl::Personality;
use serde_json::{Value, json};

use crate::cli_changes::fake_cluster::FakeCluster;
use crate::cli_changes::fake_member::FakeResponse;

fn standby(timeline: u32, end: u64) -> Value {
    json!({"state": "running", "role": "replica", "timeline": timeline, "xlog": {"received_location": end}})
}

fn primary(timeline: u32, end: u64) -> Value {
    json!({"state": "running", "role": "primary", "timeline": timeline, "xlog": {"location": end}})
}

fn stopped(end: u64, returns: bool) -> Value {
    json!({"state": "stopped", "wal_on_disk": {"end": end, "timeline": 2, "returns": returns}})
}

fn answer(status: &Value) -> FakeResponse {
    FakeResponse::Status(200, status.to_string())
}

/// The leader pg1 has no status, the candidate pg2 has 2048 bytes of timeline 2, and pg3 gives this answer.
async fn cluster(config: &Value, other: FakeResponse) -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    for (key, value) in config.as_object().unwrap() {
        cluster.edit("config", key, value.clone());
    }
    cluster.edit("sync", "leader", "pg1".into());
    cluster.edit("sync", "sync_standby", "pg2,pg3".into());
    cluster.member("pg2").respond_to("GET /patroni", answer(&standby(2, 2_048)));
    cluster.member("pg3").respond_to("GET /patroni", other);
    cluster.member("pg1").respond_to("POST /failover", FakeResponse::Status(412, "sent".to_owned()));
    cluster
}

/// Whether the request was sent, and all that was printed.
async fn fail_over(cluster: &FakeCluster, option: Option<&str>, input: &str) -> (bool, String) {
    let arguments = Vec::from_iter(["failover", "demo", "--candidate", "pg2"].into_iter().chain(option));
    let output = cluster.run(Personality::Pgherdctl, &arguments, input).await;
    (cluster.requests().iter().any(|line| line.contains("POST /failover")), output.stdout + &output.stderr)
}

#[tokio::test]
async fn a_member_that_is_ahead_is_named() {
    let quorum = json!({"synchronous_mode": "quorum"});
    let cases = [
        (&quorum, standby(2, 2_058), Some("pg3 has 10 B more WAL")),
        (&quorum, standby(3, 1_024), Some("pg3 has WAL of the later timeline 3")),
        (&quorum, stopped(2_058, false), Some("pg3 has 10 B more WAL")),
        (&quorum, stopped(1_024, true), Some("pg3 does not run yet")),
        (&quorum, stopped(2_058, true), Some("pg3 has 10 B more WAL")),
        (&quorum, primary(2, 2_058), Some("pg3 has 10 B more WAL")),
        (&json!({}), standby(2, 2_058), Some("pg3 has 10 B more WAL")),
        (&quorum, standby(2, 2_048), None),
        (&quorum, standby(1, 4_096), None),
        (&quorum, stopped(1_024, false), None),
        (&quorum, primary(2, 2_048), None),
        (&quorum, primary(1, 4_096), None),
        (&json!({"synchronous_mode": true}), standby(2, 2_058), None),
        (&json!({"standby_cluster": {"host": "source"}}), standby(2, 2_058), None),
    ];
    for (config, other, named) in cases {
        let (is_sent, said) = fail_over(&cluster(config, answer(&other)).await, Some("--yes"), "").await;
        assert_eq!(is_sent, named.is_none(), "{config} {other}: {said}");
        assert!(named.is_none_or(|text| said.contains(text)), "{config} {other}: {said}");
    }
}

#[tokio::test]
async fn only_force_or_a_second_answer_gives_the_wal_up() {
    let cases =
        [(Some("--yes"), "", false), (Some("--force"), "", true), (None, "y\nn\n", false), (None, "y\ny\n", true)];
    for (option, input, expected) in cases {
        let cluster = cluster(&json!({"synchronous_mode": "quorum"}), answer(&standby(2, 2_058))).await;
        let (is_sent, said) = fail_over(&cluster, option, input).await;
        assert!(is_sent == expected && said.contains("pg3 has 10 B more WAL"), "{option:?} {input:?}: {said}");
    }
}

#[tokio::test]
async fn a_silent_standby_is_named_but_stops_no_failover() {
    // What pg3 answers, the standbys in `/sync`, and the members that are named. pg4 has no key.
    for (other, voters, named) in [
        (answer(&standby(2, 2_048)), "pg2,pg3", None),
        (FakeResponse::Hang, "pg2,pg3", Some("pg3")),
        (FakeResponse::Close, "pg2", Some("pg3")),
        (answer(&standby(2, 2_048)), "pg2,pg3,pg4", Some("pg4")),
    ] {
        let cluster = cluster(&json!({"synchronous_mode": "quorum"}), other).await;
        cluster.edit("sync", "sync_standby", voters.into());
        let (is_sent, said) = fail_over(&cluster, Some("--yes"), "").await;
        let is_named = |name: &&str| said.contains(&format!("{name} does not answer, so it is unknown whether"));
        let found = Vec::from_iter(["pg1", "pg2", "pg3", "pg4"].into_iter().filter(is_named));
        assert_eq!((is_sent, found), (true, Vec::from_iter(named)), "{voters}: {said}");
    }
}

#[tokio::test]
async fn a_candidate_gets_time_to_reach_a_running_primary() {
    let cluster = cluster(&json!({"synchronous_mode": "quorum"}), answer(&primary(2, 4_096))).await;
    [3_000, 4_096].iter().for_each(|end| cluster.member("pg2").respond_to("GET /patroni", answer(&standby(2, *end))));
    let (is_sent, said) = fail_over(&cluster, Some("--yes"), "").await;
    assert!(is_sent && !said.contains("more WAL"), "{said}");
}

#[tokio::test]
async fn a_member_that_returns_before_the_request_is_in_the_dcs_is_named() {
    let mut cluster = cluster(&json!({"synchronous_mode": "quorum"}), FakeResponse::Close).await;
    cluster.members.remove("pg1");
    cluster.member("pg2").respond_to("GET /patroni", answer(&standby(2, 2_048)));
    cluster.member("pg3").respond_to("GET /patroni", answer(&stopped(2_058, true)));
    let (_, said) = fail_over(&cluster, Some("--yes"), "").await;
    assert!(said.contains("pg3 does not answer") && said.contains("pg3 has 10 B more WAL"), "{said}");
    assert_eq!(cluster.key("failover"), None, "{said}");
}
