//! `version` with members that respond, members without a server version, and members that hang.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::cli::in_process::{CliOutput, InProcessCli};

/// Starts a member that responds to each request with this body. `None`: it never responds. Returns its URL.
async fn member(body: Option<&'static str>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 2048];
            let _ = stream.read(&mut request).await;
            match body {
                Some(body) => {
                    let length = body.len();
                    let answer = format!("HTTP/1.0 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
                None => open.push(stream),
            }
        }
    });
    format!("http://{address}/patroni")
}

async fn cli() -> InProcessCli {
    let cli = InProcessCli::new();
    let status = Some(
        r#"{"state": "running", "server_version": 150018, "postmaster_start_time": "2020-01-31 12:00:00.123456+01:00",
            "patroni": {"version": "4.1.5"}}"#,
    );
    let starting = Some(r#"{"state": "starting", "patroni": {"version": "4.0.2"}}"#);
    for (name, api_url) in [("pg1", member(status).await), ("pg2", member(starting).await), ("pg3", member(None).await)]
    {
        let value = format!(r#"{{"api_url": "{api_url}", "state": "running", "role": "replica"}}"#);
        cli.store.put(&format!("/service/demo/members/{name}"), value);
    }
    cli
}

/// The member key.
fn value(cli: &InProcessCli, name: &str) -> String {
    cli.store.get(&format!("/service/demo/members/{name}")).unwrap()
}

async fn run(cli: &InProcessCli, command: &str) -> CliOutput {
    let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
    cli.run(&words, &[], "").await
}

#[tokio::test]
async fn as_patronictl() {
    let cli = cli().await;
    let output = run(&cli, "patronictl -c ctl.yml version demo pg1 pg2 pg9").await;
    let expected = "patronictl version 4.1.6\n\npg1: Patroni 4.1.5 PostgreSQL 15.18\npg2: Patroni 4.0.2\n";
    assert_eq!((output.stdout.as_str(), output.exit), (expected, 0));
}

#[tokio::test]
async fn a_member_that_hangs_does_not_hide_the_others() {
    let cli = cli().await;
    let output = run(&cli, "pgherdctl -c ctl.yml version demo").await;
    let lines: Vec<&str> = output.stdout.lines().collect();
    let (versions, uptime) = lines[1].split_once(", up ").unwrap();
    assert_eq!([versions, lines[2]], ["pg1: Patroni 4.1.5, PostgreSQL 15.18", "pg2: Patroni 4.0.2"]);
    assert!(uptime.ends_with(" days"), "{uptime}");
    assert!(lines[3].starts_with("pg3: no answer ("), "{}", output.stdout);
    assert_eq!(output.exit, 9);
    let output = run(&cli, "pgherdctl -c ctl.yml version demo pg1 pg9 -f json").await;
    assert!(output.stderr.contains("member pg9"), "{}", output.stderr);
    let document: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((&document["apiVersion"], &document["kind"]), (&"pgherd/v1".into(), &"Version".into()));
    assert_eq!(document["members"][0]["postgresql"], "15.18");
    assert_eq!(document["members"][0]["started_at"], "2020-01-31T11:00:00.123456Z");
    assert_eq!(output.exit, 9);
    cli.store.put("/service/demo/members/pg2", value(&cli, "pg2").replace('{', r#"{"pgherd": "0.1.0", "#));
    let migrating = run(&cli, "pgherdctl -c ctl.yml version demo pg1 pg2").await;
    assert!(migrating.stdout.ends_with("pg2: pgherd 0.1.0\nAgents: 1 pgherd, 1 Patroni\n"), "{}", migrating.stdout);
}
