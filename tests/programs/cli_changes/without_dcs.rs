//! `list` while the DCS hangs: the state comes from the members, and the output says so.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli_changes::fake_member::{FakeMember, FakeResponse};
use crate::support::etcd::Server;

/// An embedded store with one cluster, two reachable members and one that is not reachable, and a home directory for
/// the cache.
struct DcsOutageFixture {
    store: Server,
    home: tempfile::TempDir,
    members: [FakeMember; 2],
}

impl DcsOutageFixture {
    async fn new() -> Self {
        let store = Server::embedded(env!("CARGO_BIN_EXE_pgherd"));
        let members = [FakeMember::start().await, FakeMember::start().await];
        let mut client = etcd_client::Client::connect([store.address()], None).await.unwrap();
        let urls = [members[0].api_url(), members[1].api_url(), "http://127.0.0.1:1/patroni".to_owned()];
        for (number, url) in (1..).zip(&urls) {
            let (role, state) = if number == 1 { ("primary", "running") } else { ("replica", "streaming") };
            let data = json!({
                "conn_url": format!("postgres://10.0.0.{number}:5432/postgres"), "api_url": url, "role": role,
                "state": "running", "replication_state": state, "timeline": 1, "xlog_location": 100
            });
            client.put(format!("/service/demo/members/pg{number}"), data.to_string(), None).await.unwrap();
        }
        client.put("/service/demo/leader", "pg1", None).await.unwrap();
        client.put("/service/demo/initialize", "42", None).await.unwrap();
        Self { store, home: tempfile::tempdir().unwrap(), members }
    }

    /// Both reachable members respond to the next request for their own status. They do not respond to requests for the
    /// whole cluster.
    fn set_member_responses(&self) {
        for (index, (role, wal)) in
            [("primary", json!({"location": 100})), ("replica", json!({"received_location": 90}))].iter().enumerate()
        {
            let status = json!({
                "state": "running", "role": role, "timeline": 1, "xlog": wal, "database_system_identifier": "42",
                "patroni": {"name": format!("pg{}", index + 1), "scope": "demo"}
            });
            self.members[index].respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
            self.members[index].respond_to("GET /cluster", FakeResponse::Hang);
        }
    }

    async fn run(&self, args: &[&str]) -> CommandOutput {
        run(self.home.path(), &self.store.address(), args).await
    }
}

#[derive(Debug)]
struct CommandOutput {
    stdout: String,
    stderr: String,
    exit: Option<i32>,
}

async fn run(home: &Path, dcs: &str, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgherdctl"));
    command.args(["-d", &format!("etcd3://{dcs}")]).args(args).env_clear().env("HOME", home).stdin(Stdio::null());
    let output: Output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    CommandOutput { stdout: text(output.stdout), stderr: text(output.stderr), exit: output.status.code() }
}

#[tokio::test]
async fn list_reads_the_members_while_the_dcs_hangs() {
    let fixture = DcsOutageFixture::new().await;
    let output = fixture.run(&["list", "demo", "-f", "json"]).await;
    assert_eq!(output.exit, Some(0), "{output:?}");
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(document["clusters"][0]["source"], "dcs");
    assert_eq!(document["clusters"][0]["members"].as_array().unwrap().len(), 3);

    fixture.store.freeze();
    fixture.set_member_responses();
    let output = fixture.run(&["list", "demo", "-f", "json"]).await;
    assert_eq!(output.exit, Some(0), "{output:?}");
    assert!(output.stderr.contains("warning: the DCS does not answer"), "{output:?}");
    assert!(output.stderr.contains("2 of 3 answered"), "{output:?}");
    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    let cluster = &document["clusters"][0];
    assert_eq!((&cluster["source"], &cluster["leader"]), (&json!("members"), &json!("pg1")));
    let states: Vec<&str> = (0..3).map(|i| cluster["members"][i]["state"].as_str().unwrap()).collect();
    assert_eq!(states, ["running", "running", "no answer"]);
    let second = &cluster["members"][1];
    assert_eq!((&second["receive_lsn"], &second["receive_lag_bytes"]), (&json!("0/5A"), &json!(10)));
    assert_eq!(cluster["members"][2]["host"], "10.0.0.3", "known from the cache");

    // `topology` names the source as well.
    fixture.set_member_responses();
    let output = fixture.run(&["topology", "demo"]).await;
    assert!(
        output.exit == Some(0) && output.stdout.starts_with("Cluster demo (system 42), as its members say"),
        "{output:?}"
    );

    // After the DCS has recovered there is no warning.
    fixture.store.thaw();
    let mut client = etcd_client::Client::connect([fixture.store.address()], None).await.unwrap();
    client.get("x", None).await.unwrap();
    let output = fixture.run(&["list", "demo"]).await;
    assert!(output.exit == Some(0) && output.stderr.is_empty(), "{output:?}");
}

#[tokio::test]
async fn one_silent_server_is_no_outage_of_the_dcs() {
    let (fixture, silent) = (DcsOutageFixture::new().await, Server::embedded(env!("CARGO_BIN_EXE_pgherd")));
    let file = fixture.home.path().join("ctl.yml");
    std::fs::write(&file, json!({"etcd3": {"hosts": [silent.address(), fixture.store.address()]}}).to_string())
        .unwrap();
    fixture.run(&["list", "demo"]).await;
    silent.freeze();
    fixture.set_member_responses();
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgherdctl"));
    command.arg("-c").arg(&file).args(["list", "demo", "-f", "json"]).env_clear().env("HOME", fixture.home.path());
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let document: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(document["clusters"][0]["source"], "dcs", "{output:?}");
    silent.thaw();
}

/// With any kind of store, the next server may answer later than the members. And a DCS that is slow for the members,
/// too, is no reason for a check to fail.
#[tokio::test]
async fn the_dcs_is_awaited_while_the_members_reach_it_and_for_a_check() {
    for (option, members_take_ms) in [(None, 0), (Some("--check"), 1000)] {
        let fixture = DcsOutageFixture::new().await;
        fixture.run(&["list", "demo"]).await;
        fixture.store.freeze();
        let list = FakeResponse::Status(200, json!({"members": []}).to_string());
        match option {
            None => fixture.members[0].respond_to("GET /cluster", list),
            Some(_) => fixture.set_member_responses(),
        }
        let thaw = async {
            while !fixture.members[0].request_lines().contains(&"GET /cluster".to_owned()) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            // A command that does not wait has ended by then.
            tokio::time::sleep(Duration::from_millis(members_take_ms + 500)).await;
            fixture.store.thaw();
        };
        let args = Vec::from_iter(["list", "demo", "-f", "json"].into_iter().chain(option));
        let (output, ()) = tokio::join!(fixture.run(&args), thaw);
        let document: Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(document["clusters"][0]["source"], "dcs", "{option:?}: {output:?}");
    }
}

#[tokio::test]
async fn wait_accepts_only_what_the_members_confirm() {
    let fixture = DcsOutageFixture::new().await;
    fixture.run(&["list", "demo"]).await;
    fixture.store.freeze();
    let wait = async |options: &str| {
        fixture.set_member_responses();
        fixture.run(&Vec::from_iter("wait demo --timeout 1".split(' ').chain(options.split(' ')))).await
    };
    for options in ["--for leader", "--for role=replica --for no-pending-restart --member pg2"] {
        let output = wait(options).await;
        assert!(output.exit == Some(0) && output.stderr.contains("warning: the DCS does not answer"), "{output:?}");
    }
    for (options, why) in [
        ("--for healthy --member pg1", "the DCS does not answer\n"),
        ("--for no-pending-restart", "the DCS does not answer, nor does pg3"),
        ("--for role=replica --member pg3", "the DCS does not answer, nor does pg3"),
    ] {
        let output = wait(options).await;
        assert!(output.exit == Some(7) && output.stderr.contains(why), "{options}: {output:?}");
    }
}

/// The cache still contains the old name of the member.
#[tokio::test]
async fn a_renamed_member_is_asked_once_for_its_events() {
    let fixture = DcsOutageFixture::new().await;
    assert_eq!(fixture.run(&["list", "demo"]).await.exit, Some(0));
    let mut client = etcd_client::Client::connect([fixture.store.address()], None).await.unwrap();
    client.delete("/service/demo/members/pg2", None).await.unwrap();
    let renamed = json!({
        "conn_url": "postgres://10.0.0.2:5432/postgres", "api_url": fixture.members[1].api_url(), "role": "replica",
        "state": "running", "pgherd": "0.1.0"
    });
    client.put("/service/demo/members/node2", renamed.to_string(), None).await.unwrap();
    let output = fixture.run(&["events", "demo"]).await;
    let requests = fixture.members[1].request_lines();
    assert_eq!(requests.iter().filter(|line| *line == "GET /events").count(), 1, "{requests:?} {output:?}");
}

#[tokio::test]
async fn explain_asks_the_members_if_the_dcs_does_not_answer() {
    let home = tempfile::tempdir().unwrap();
    let output = run(home.path(), "127.0.0.1:1", &["explain", "demo"]).await;
    assert!(output.exit == Some(7) && output.stderr.contains("`list CLUSTER --member-url URL`"), "{output:?}");

    let fixture = DcsOutageFixture::new().await;
    assert_eq!(fixture.run(&["list", "demo"]).await.exit, Some(0));
    fixture.store.freeze();
    let head = json!({"member": "pg1", "now_ms": 2_000, "started_ms": 1, "next": 0});
    let event = json!({"at_ms": 1_000, "kind": "leader", "member": "pg1", "text": "leads", "after": "pg1"});
    let events = FakeResponse::Status(200, format!("{head}\n{event}\n"));
    fixture.members[0].respond_to("GET /events", events);
    let output = fixture.run(&["explain", "demo", "--timeout", "1"]).await;
    assert!(output.exit == Some(7) && output.stdout.contains("pg1"), "{output:?}");
    assert!(output.stderr.contains("the DCS does not answer"), "{output:?}");
}

#[tokio::test]
async fn without_a_cache_the_user_names_a_member() {
    let fixture = DcsOutageFixture::new().await;
    fixture.store.freeze();
    let output = fixture.run(&["list", "demo", "--timeout", "0.5"]).await;
    assert!(output.exit == Some(7) && output.stderr.contains("--member-url"), "{output:?}");

    let cluster = json!({"scope": "demo", "members": [
        {"name": "pg1", "role": "leader", "state": "running", "host": "10.0.0.1", "port": 5432, "timeline": 1}
    ]});
    fixture.members[1].respond_to("GET /cluster", FakeResponse::Status(200, cluster.to_string()));
    let url = format!("127.0.0.1:{}", fixture.members[1].port);
    let output = fixture.run(&["list", "demo", "--member-url", &url]).await;
    assert!(output.exit == Some(0) && output.stdout.contains("10.0.0.1"), "{output:?}");
    assert!(output.stderr.contains("sees it"), "{output:?}");

    // No member responds: the error names the URLs that were tried.
    let output = fixture.run(&["list", "demo", "--timeout", "0.9", "--member-url", "127.0.0.1:1"]).await;
    assert!(output.exit == Some(7) && output.stdout.is_empty(), "{output:?}");
    assert!(output.stderr.contains("its members do not answer either (http://127.0.0.1:1/patroni"), "{output:?}");
    // The response of a member of another cluster is not shown.
    let other_cluster = json!({"scope": "other", "members": []});
    fixture.members[1].respond_to("GET /cluster", FakeResponse::Status(200, other_cluster.to_string()));
    let output = fixture.run(&["list", "demo", "--timeout", "0.9", "--member-url", &url]).await;
    assert_eq!(output.exit, Some(7), "{output:?}");
}

#[tokio::test]
async fn waiting_commits_are_reported_without_the_dcs() {
    let fixture = DcsOutageFixture::new().await;
    assert_eq!(fixture.run(&["list", "demo"]).await.exit, Some(0));
    fixture.store.freeze();
    let status = json!({
        "state": "running", "role": "primary", "xlog": {"location": 100}, "patroni": {"name": "pg1", "scope": "demo"},
        "commit_wait": {"since": 7, "cause": "absent", "standbys": ["pg3"]}
    });
    // This member still reaches the DCS, and lists the cluster with Patroni's fields.
    let listed = json!({"scope": "demo", "members": [{"name": "pg1", "role": "leader", "state": "running"}]});
    for (command, has_list) in
        [("list", false), ("list", true), ("check", false), ("doctor", false), ("explain", false)]
    {
        fixture.members[0].respond_to("GET /patroni", FakeResponse::Status(200, status.to_string()));
        if has_list {
            fixture.members[1].respond_to("GET /cluster", FakeResponse::Status(200, listed.to_string()));
        }
        let output = fixture.run(&[command, "demo", "--timeout", "2"]).await;
        let text = format!("{}{}", output.stdout, output.stderr);
        assert!(text.contains("ommits wait on pg1") && text.contains("pg3 is not connected"), "{command}: {output:?}");
    }
}
