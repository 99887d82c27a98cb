//! The program on a terminal: colours, and progress messages while it waits.

use tokio::net::TcpListener;

use crate::cli::process::CliProcess;

async fn program() -> CliProcess {
    let mut program = CliProcess::new().await;
    program.import("healthy").await;
    program
}

const COLOUR: &str = "\u{1b}[";

#[tokio::test(flavor = "multi_thread")]
async fn colour_is_decided_for_each_stream() {
    let program = program().await;
    let xterm = ("TERM", "xterm");
    for (command, environment, is_coloured) in [
        ("list", vec![xterm], true),
        ("list", vec![xterm, ("NO_COLOR", "1")], false),
        ("list", vec![("TERM", "dumb")], false),
        ("list --color never", vec![xterm], false),
        ("list --color always", vec![xterm, ("NO_COLOR", "1")], true),
        ("list > out 2> /dev/null; cat out", vec![xterm], false),
        // Only stderr is a terminal here, and in the last case.
        ("list > out; cat out", vec![xterm, ("CLICOLOR_FORCE", "1")], true),
        ("list --color always > out; cat out", vec![xterm], true),
        ("history nosuch > out", vec![xterm], true),
        ("history nosuch 2> out; cat out", vec![xterm], false),
        ("lst", vec![xterm], true),
        ("lst --color never", vec![xterm], false),
        ("lst 2> out; cat out", vec![xterm], false),
        ("edit-config -s ttl=31 --dry-run", vec![xterm], true),
        ("edit-config -s ttl=31 --dry-run --color never", vec![xterm], false),
        ("edit-config -s ttl=31 --dry-run > out; cat out", vec![xterm], false),
    ] {
        let seen = program.on_terminal(command, &environment).await;
        assert_eq!(seen.contains(COLOUR), is_coloured, "{command} {environment:?}: {seen:?}");
        assert!(
            seen.contains("pg1") || seen.contains("nosuch") || seen.contains("lst") || seen.contains("ttl"),
            "{seen:?}"
        );
    }
}

/// Names of members are links to their REST APIs, where a terminal can show them.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_terminal_gets_links() {
    const LINK: &str = "\u{1b}]8;;http://";
    let program = program().await;
    let (xterm, patronictl) = (("TERM", "xterm"), ("PGHERDCTL_PERSONA", "patronictl"));
    for (command, environment, links) in [
        ("list", vec![xterm], 3),
        ("topology", vec![xterm], 3),
        ("list", vec![xterm, ("NO_COLOR", "1")], 0),
        ("list", vec![("TERM", "dumb")], 0),
        ("list --color always | cat", vec![xterm], 0),
        ("list", vec![xterm, patronictl], 0),
    ] {
        let seen = program.on_terminal(command, &environment).await;
        assert!(seen.contains("pg1") && seen.matches(LINK).count() == links, "{command} {environment:?}: {seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_shown_only_on_a_terminal() {
    let mut program = program().await;
    // This member accepts connections and never responds.
    let silent = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = silent.local_addr().unwrap();
    let member = format!(r#"{{"api_url": "http://{address}/patroni", "state": "running", "role": "replica"}}"#);
    program.put("/service/demo/members/pg2", &member).await;
    let xterm = [("TERM", "xterm")];
    let seen = program.on_terminal("version demo pg2", &xterm).await;
    assert!(seen.contains("asking 1 member") && seen.contains("pg2: no answer") && seen.is_ascii(), "{seen:?}");
    for (command, environment) in
        [("version demo pg2 2> out; cat out", xterm), ("version demo pg2", [("TERM", "dumb")])]
    {
        let seen = program.on_terminal(command, &environment).await;
        assert!(!seen.contains("asking") && seen.contains("pg2: no answer"), "{command}: {seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_list_shows_the_last_events() {
    let mut program = program().await;
    let history = r#"[[1, 50331976, "no recovery target specified", "2026-12-21T16:02:11.5+00:00", "pg1"]]"#;
    program.put("/service/demo/history", history).await;
    let wanted = &["Last events:", "timeline 2 began at 0/3000148: promotion"];
    let seen = program.on_terminal_until("list demo -w 0.3 < /dev/null", wanted).await;
    assert!(wanted.iter().all(|text| seen.contains(text)), "{seen:?}");
}
