//! `rotate` with members that report which password they have. PostgreSQL's part is tested with a real cluster.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use pgherd::ctl::Personality::Pgherdctl;
use serde_json::json;

use crate::cli_changes::fake_cluster::{CliOutput, FakeCluster};
use crate::cli_changes::fake_member::FakeResponse;

const EVENTS: &str = "GET /events?from=18446744073709551615";
const LOGIN: &str = "ctl: {authentication: {username: admin, password: old}}";

async fn rotate(cluster: &FakeCluster, password: &str, more: &[&str]) -> CliOutput {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    writeln!(file, "next-secret").unwrap();
    let args = ["rotate", password, "demo", "--yes", "--new-password-file", file.path().to_str().unwrap()];
    let output = cluster.run_with(Pgherdctl, &[&args, more].concat(), "", LOGIN).await;
    assert!(!format!("{output:?}").contains("next-secret"), "{output:?}");
    output
}

async fn pgherd_cluster() -> FakeCluster {
    let cluster = FakeCluster::healthy().await;
    for name in ["pg1", "pg2", "pg3"] {
        cluster.edit(&format!("members/{name}"), "pgherd", json!("0.1.0"));
    }
    cluster
}

#[tokio::test]
async fn all_members_must_accept_the_new_password_of_the_rest_api() {
    let denied = || FakeResponse::Status(401, "not authenticated".to_owned());
    let accepted = || FakeResponse::Status(200, String::new());
    let cluster = pgherd_cluster().await;
    // pg2 accepts the old password, and the new one a second later than the others.
    for response in [accepted(), denied()] {
        cluster.member("pg2").respond_to(EVENTS, response);
    }
    let output = rotate(&cluster, "restapi", &[]).await;
    assert!(output.exit == 0 && output.stdout.contains("All members accept the new password"), "{output:?}");
    let last = cluster.member("pg2").requests().pop().unwrap();
    // admin:next-secret
    assert_eq!(last.authorization.as_deref(), Some("Basic YWRtaW46bmV4dC1zZWNyZXQ="));

    for response in [accepted(), denied()] {
        cluster.member("pg3").respond_to(EVENTS, response);
    }
    let output = rotate(&cluster, "restapi", &["--within", "0"]).await;
    assert!(output.exit == 9 && output.stderr.contains("pg3: status code 401"), "{output:?}");
    cluster.member("pg1").respond_to(EVENTS, denied());
    let output = rotate(&cluster, "restapi", &[]).await;
    assert!(output.exit == 4 && output.stderr.contains("pg1 does not accept the present password"), "{output:?}");

    cluster.edit("status", "retain_slots", json!(["pg1", "pg2", "pg3", "stopped"]));
    let output = rotate(&cluster, "restapi", &[]).await;
    assert!(output.exit == 9 && output.stderr.contains("could not be checked: stopped"), "{output:?}");
}

/// The password of the REST API that a member has received, decoded from its last request.
fn received_password(cluster: &FakeCluster) -> String {
    let header = cluster.member("pg1").requests().pop().unwrap().authorization.unwrap();
    let login = BASE64.decode(header.strip_prefix("Basic ").unwrap()).unwrap();
    String::from_utf8(login).unwrap().strip_prefix("admin:").unwrap().to_owned()
}

#[tokio::test]
async fn a_generated_password_is_only_in_its_file() {
    let (cluster, dir) = (pgherd_cluster().await, tempfile::tempdir().unwrap());
    let path = dir.path().join("new");
    let run = async |option: &str, more: &[&str]| {
        let args = ["rotate", "restapi", "demo", "--yes", option, path.to_str().unwrap()];
        cluster.run_with(Pgherdctl, &[&args, more].concat(), "", LOGIN).await
    };
    let read = || fs::read_to_string(&path).unwrap();
    let output = run("--generate", &["--dry-run"]).await;
    assert!(output.exit == 0 && !path.exists(), "{output:?}");

    let output = run("--generate", &[]).await;
    let first = read();
    assert!(output.exit == 0 && first.trim_end().len() >= 32, "{output:?}");
    assert_eq!(received_password(&cluster), first.trim_end());
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!format!("{output:?}").contains(first.trim_end()), "{output:?}");

    let output = run("--generate", &[]).await;
    assert!(output.exit == 2 && output.stderr.contains("exists already") && read() == first, "{output:?}");
    let output = run("--generate-into", &[]).await;
    assert!(output.exit == 0 && read() != first, "{output:?}");
    assert_eq!(received_password(&cluster), read().trim_end());
    let output = cluster.run_with(Pgherdctl, &["rotate", "restapi", "demo", "--yes"], "", LOGIN).await;
    assert!(output.exit == 2 && output.stderr.contains("use --generate FILE"), "{output:?}");
}

#[tokio::test]
async fn nothing_changes_if_a_member_cannot_be_checked() {
    let cluster = pgherd_cluster().await;
    let login =
        |problem: Option<&str>| FakeResponse::Status(200, json!({"login": "bob", "problem": problem}).to_string());
    cluster.member("pg1").respond_to("GET /login?user=rewind", login(None));
    cluster.member("pg2").respond_to("GET /login?user=rewind", login(Some("password authentication failed")));
    let output = rotate(&cluster, "rewind", &[]).await;
    assert!(output.exit == 1 && output.stderr.contains("pg2 cannot log in as its rewind user"), "{output:?}");
    assert!(output.stderr.contains("because: password authentication failed"), "{output:?}");

    for name in ["pg1", "pg2", "pg3"] {
        cluster.member(name).respond_to("GET /login?user=replication", login(None));
    }
    let output = rotate(&cluster, "replication", &["--dry-run"]).await;
    assert!(output.exit == 0 && output.stdout.contains("Would set the new password of role bob"), "{output:?}");

    // A member that has failed must not prevent the change of a stolen password.
    for name in ["pg1", "pg3"] {
        cluster.member(name).respond_to("GET /login?user=replication", login(None));
    }
    cluster.member("pg2").respond_to("GET /login?user=replication", FakeResponse::Status(503, "down".to_owned()));
    let output = rotate(&cluster, "replication", &["--dry-run", "--force"]).await;
    assert!(output.exit == 0 && output.stdout.contains("Would set the new password of role bob"), "{output:?}");
    assert!(output.stderr.contains("pg2 cannot be checked: status code 503"), "{output:?}");

    let output = rotate(&FakeCluster::healthy().await, "replication", &[]).await;
    assert!(output.exit == 1 && output.stderr.contains("pg1 does not run pgherd"), "{output:?}");
}
