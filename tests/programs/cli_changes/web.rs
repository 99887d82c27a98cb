//! `web` with a real browser.

use std::process::{Command, Stdio};

use serde_json::json;

use crate::cli_changes::terminal::{PROGRAM, TerminalFixture};
use crate::support::browser::{Browser, Process};

#[tokio::test(flavor = "multi_thread")]
async fn a_browser_shows_the_cluster_and_follows_its_changes() {
    let fixture = TerminalFixture::new().await;
    let address = format!("etcd3://{}", fixture.store.address());
    let arguments = ["-d", &address, "web", "demo", "--listen", "127.0.0.1:0"];
    let (_web, url) = Process::start(Command::new(PROGRAM).args(arguments).env_clear(), "http://");
    let browser = Browser::start(&fixture.home.path().join("profile")).await;
    browser.send("/url", json!({"url": url})).await;
    let page = browser.wait_for("pg1 leads").await;
    assert!(page.contains("demo") && page.contains("If pg1 is lost now"), "{page}");
    assert_eq!(browser.value("document.title").await, json!("pg1 leads \u{2013} demo"));

    let mut store = etcd_client::Client::connect([fixture.store.address()], None).await.unwrap();
    store.put("/service/demo/leader", "pg2", None).await.unwrap();
    let hostile = "<img src=x onerror=document.title='executed'>";
    let data = json!({"state": hostile, "role": "replica"}).to_string();
    store.put("/service/demo/members/pg3", data, None).await.unwrap();
    browser.wait_for("pg2 leads").await;
    browser.wait_for(hostile).await;
    assert_eq!(browser.value("document.querySelectorAll('img').length").await, json!(0), "text became an element");
    let screenshot = browser.http.get(format!("{}/screenshot", browser.session)).send().await.unwrap();
    assert!(screenshot.text().await.unwrap().len() > 10_000, "the window is empty");

    // After an error status, the browser closes the stream of events for good, and the page has to open another one.
    let closed_stream = "(() => {
        let opened = 0;
        const { setTimeout } = window;
        window.setTimeout = (run) => {
            window.setTimeout = setTimeout;
            run();
        };
        window.EventSource = class {
            static CLOSED = 2;
            readyState = 2;
            constructor() {
                opened += 1;
                if (opened === 1) Promise.resolve().then(() => this.onerror());
                else document.body.append('connected again');
            }
        };
        followEvents();
    })()";
    browser.value(closed_stream).await;
    browser.wait_for("connected again").await;
}

#[test]
fn beyond_this_host_a_token_is_required() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let run = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAM);
        command.args(["-d", "etcd3://127.0.0.1:1", "web", "demo"]).args(arguments).env_clear();
        let output = command.stdin(Stdio::null()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, message) = run(&["--listen", "0.0.0.0:0"]);
    assert!(
        code == Some(2) && message.contains("a token is required") && message.contains("--token-file"),
        "{message}"
    );
    std::fs::write(&file, "short\n").unwrap();
    let with_token = ["--listen", "0.0.0.0:0", "--token-file", file.to_str().unwrap()];
    let (code, message) = run(&with_token);
    assert!(code == Some(2) && message.contains("at least 16 characters"), "{message}");
    // With a good token, the command goes on to the DCS, which does not answer.
    std::fs::write(&file, "0123456789abcdef\n").unwrap();
    assert_eq!(run(&with_token).0, Some(7));
}
