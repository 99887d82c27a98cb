//! `doctor` with members of different minor versions of PostgreSQL, of which a machine has only one.

use pgherd::ctl::Personality::Pgherdctl;
use serde_json::{Value, json};

use crate::cli_changes::fake_cluster::FakeCluster;
use crate::cli_changes::fake_member::FakeResponse;

#[tokio::test]
async fn different_versions_of_postgresql_are_found() {
    let cluster = FakeCluster::healthy().await;
    for (name, version) in [("pg1", 150_017), ("pg2", 150_018), ("pg3", 150_018)] {
        let status = json!({"state": "running", "role": "replica", "server_version": version});
        cluster.member(name).respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
    }
    let output = cluster.run(Pgherdctl, &["doctor", "-f", "json"], "").await;
    let diagnosis: Value = serde_json::from_str(&output.stdout).unwrap();
    let found = diagnosis["findings"].as_array().unwrap().iter().find(|finding| finding["topic"] == "versions");
    let found = found.unwrap();
    assert_eq!(found["severity"], "warning", "{diagnosis:#}");
    assert_eq!(found["text"], "members run different versions of PostgreSQL (15.17, 15.18)");
}

/// As after a copy of another member's file in which only the name was changed.
#[tokio::test]
async fn addresses_that_lead_to_another_member_are_found() {
    let cluster = FakeCluster::healthy().await;
    let found = async || {
        let output = cluster.run(Pgherdctl, &["doctor", "-f", "json"], "").await;
        let diagnosis: Value = serde_json::from_str(&output.stdout).unwrap();
        let findings = diagnosis["findings"].as_array().unwrap().clone();
        findings.into_iter().find(|finding| finding["topic"] == "addresses")
    };
    assert_eq!(found().await, None, "members on one machine have different ports");
    cluster.edit("members/pg2", "conn_url", json!("postgres://127.0.0.1:22432/postgres"));
    let finding = found().await.unwrap();
    assert_eq!(finding["severity"], "critical", "{finding}");
    assert!(
        finding["text"].as_str().unwrap().contains("pg2 has the same address as pg1: 127.0.0.1:22432"),
        "{finding}"
    );
}
