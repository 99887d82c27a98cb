//! `-f` with every command of `pgherdctl`. JSON and YAML documents are validated against their schemas whenever a test
//! runs a command.

use pgherd::dcs::memory::Connectivity;
use serde_json::{Value, json};

use crate::cli::in_process::{CliOutput, InProcessCli};

async fn run(cli: &InProcessCli, command: &str) -> CliOutput {
    let words: Vec<String> = format!("pgherdctl -c ctl.yml {command}").split(' ').map(str::to_owned).collect();
    cli.run(&words, &[], "").await
}

async fn document(cli: &InProcessCli, command: &str) -> Value {
    let output = run(cli, command).await;
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{command}: {error}: {output:?}"))
}

#[tokio::test]
async fn commands_that_show_data_support_every_format() {
    let cli = InProcessCli::new();
    cli.import("history");
    for command in ["list", "topology", "history", "show-config", "dsn", "version"] {
        for format in ["pretty", "tsv", "json", "yaml", "name"] {
            let output = run(&cli, &format!("{command} -f {format}")).await;
            assert!(output.exit == 0 && !output.stdout.trim().is_empty(), "{command} {format}: {output:?}");
        }
    }
    assert_eq!(run(&cli, "list -f name").await.stdout, "pg1\npg2\npg3\n");
    assert_eq!(run(&cli, "history -f name").await.stdout, "demo\n");
    assert_eq!(run(&cli, "show-config -f name").await.stdout, "demo\n");
    assert_eq!(run(&cli, "dsn -m pg2 -f name").await.stdout, "pg2\n");
    assert_eq!(run(&cli, "version -f name").await.stdout, "pgherdctl\n");
    cli.import("syn_gl");
    let both = run(&cli, "list demo gl -f name").await.stdout;
    assert_eq!(both, "demo/pg1\ndemo/pg2\ndemo/pg3\ngl/a\n");
    let settings = run(&cli, "show-config -f tsv").await.stdout;
    assert!(settings.contains("\npostgresql.use_slots\ttrue\n"), "{settings}");
    let uri = run(&cli, "dsn --uri -r replica").await.stdout;
    let is_uri = uri.starts_with("postgresql://") && uri.contains("prefer-standby") && uri.matches(',').count() == 2;
    assert!(is_uri, "{uri}");
    cli.store.put("/service/demo/members/pg3", r#"{"conn_kwargs": {"host": "x/db?options=-c", "port": 1}}"#);
    let uri = run(&cli, "dsn --uri").await.stdout;
    assert!(uri.matches(',').count() == 1 && !uri.contains("options"), "{uri}");
    for (options, expected) in [
        ("node-postgres --user a&b --database c/d", "postgresql://a%26b@127.0.0.1:5000/c%2Fd"),
        ("jdbc --user a&b -r replica", "jdbc:postgresql://127.0.0.1:5001/postgres?sslResponseTimeout=35000&user=a%26b"),
        ("libpq --via [::1]:6000", "postgresql://[::1]:6000/postgres?target_session_attrs=read-write"),
    ] {
        let output = run(&cli, &format!("dsn --driver {options}")).await;
        assert_eq!(output.stdout.trim(), expected);
        assert!(
            output.stderr.contains("generate haproxy") && output.stderr.contains("not verified"),
            "{}",
            output.stderr
        );
    }
    let dsn = document(&cli, "dsn -r leader -f json").await;
    assert_eq!((&dsn["role"], &dsn["host"]), (&json!("leader"), &json!("127.0.0.1")), "{dsn}");
}

#[tokio::test]
async fn list_draws_what_topology_draws() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    let tree = run(&cli, "list --tree").await.stdout;
    assert_eq!(tree, run(&cli, "topology").await.stdout);
    assert_ne!(tree, run(&cli, "list").await.stdout);
    for (format, start) in [("svg", "<svg "), ("dot", "digraph "), ("mermaid", "flowchart ")] {
        let drawn = run(&cli, &format!("topology -f {format}")).await;
        assert!(drawn.exit == 0 && drawn.stdout.starts_with(start), "{drawn:?}");
        assert!(["pg1", "pg2", "pg3"].iter().all(|name| drawn.stdout.contains(name)), "{drawn:?}");
        assert_eq!(run(&cli, &format!("list --graph {format}")).await.stdout, drawn.stdout);
        let refused = run(&cli, &format!("list -f {format}")).await;
        assert!(refused.exit == 2 && refused.stdout.is_empty() && refused.stderr.contains(format), "{refused:?}");
        let words = ["patronictl", "-c", "ctl.yml", "topology", "-f", format].map(str::to_owned);
        assert_eq!(cli.run(&words, &[], "").await.exit, 2);
    }
}

#[tokio::test]
async fn migrate_check_reads_only_files() {
    let mut cli = InProcessCli::new();
    cli.reach = Connectivity::Refused;
    let output = run(&cli, "migrate check bad.yml missing.yml -f json").await;
    let check: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((output.exit, &check["severity"]), (1, &json!("critical")), "{check}");
    for (file, cause) in [(0, "line "), (1, "No such file")] {
        let finding = &check["files"][file]["findings"][0];
        let text = finding["text"].as_str().unwrap();
        assert!(text.contains(cause) && finding["next"].is_string(), "{finding}");
    }
    let pretty = run(&cli, "migrate check bad.yml").await;
    assert!(pretty.stdout.starts_with("Not ready for pgherd: 1 critical"), "{pretty:?}");
}

#[tokio::test]
async fn the_name_format_prints_only_what_succeeded() {
    let cli = InProcessCli::new();
    cli.import("syn_gl");
    let changed = run(&cli, "edit-config gl -s ttl=31 --force -f name").await;
    assert_eq!((changed.stdout.as_str(), changed.exit), ("gl\n", 0), "{changed:?}");
    let failed = run(&cli, "history nosuch -f name").await;
    assert!(failed.stdout.is_empty() && failed.stderr.contains("nothing is known"), "{failed:?}");
    let failed = run(&cli, "history nosuch -f tsv").await;
    assert!(failed.stdout.is_empty() && failed.stderr.contains("nothing is known"), "{failed:?}");
    let failed = run(&cli, "edit-config gl -s =5 --force -f name").await;
    assert!(failed.stdout.is_empty() && failed.exit == 2, "{failed:?}");
}

#[tokio::test]
async fn usage_errors_are_documents_too() {
    let cli = InProcessCli::new();
    for (command, word, next) in [
        ("list --nosuch -f json", json!("list"), "see `pgherdctl list --help`"),
        ("lst -f json", Value::Null, "'list'"),
        ("-f json", Value::Null, "see `pgherdctl --help`"),
        ("restore-point -f json", json!("restore-point"), "see `pgherdctl restore-point --help`"),
        ("switchover demo --schedule now -f json", json!("switchover"), "--scheduled"),
        ("list --color=alway -f json", json!("list"), "always"),
        ("query --format json --nosuch", json!("query"), "see `pgherdctl query --help`"),
    ] {
        let output = run(&cli, command).await;
        let seen: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{command}: {e}: {output:?}"));
        let head = json!([seen["kind"], seen["command"], seen["result"], seen["exit"]]);
        assert_eq!((output.exit, head), (2, json!(["Error", word, "usage", 2])), "{command}: {output:?}");
        assert!(seen["next"].as_str().unwrap().contains(next), "{command}: {seen}");
        assert!(!seen["message"].as_str().unwrap().contains("Usage:"), "{command}: {seen}");
        assert!(output.stderr.contains("error: ") || output.stderr.contains("Usage:"), "{command}: {output:?}");
    }
    let output = run(&cli, "list --nosuch -f tsv").await;
    assert!(output.stdout.is_empty() && output.exit == 2, "{output:?}");
    let help = run(&cli, "list --help -f json").await;
    assert!(help.exit == 0 && help.stdout.contains("Usage:"), "{help:?}");
}

#[tokio::test]
async fn missing_members_are_reported() {
    let cli = InProcessCli::new();
    cli.import("quorum");
    let before = document(&cli, "list -f json").await;
    let cluster = &before["clusters"][0];
    assert_eq!((&cluster["missing_members"], &cluster["synchronous_mode"]), (&json!([]), &json!("quorum")));
    assert!(!cluster["sync"]["standbys"].as_array().unwrap().is_empty(), "{cluster}");
    let gone = cluster["sync"]["standbys"][0].as_str().unwrap().to_owned();
    cli.store.delete(&format!("/service/demo/members/{gone}"));
    let after = document(&cli, "list -f json").await;
    let missing = &after["clusters"][0]["missing_members"];
    assert_eq!(json!([missing[0]["name"], missing[0]["known_from"], missing[1]]), json!([gone, "sync", null]));

    // Without synchronous replication the leader's slot shows that the member is missing. Without a slot the earlier
    // output of `list` does.
    cli.import("healthy");
    assert_eq!(document(&cli, "list -f json").await["clusters"][0]["missing_members"], json!([]));
    cli.store.delete("/service/demo/members/pg3");
    let after = document(&cli, "list -f json").await;
    let missing = &after["clusters"][0]["missing_members"];
    assert_eq!(json!([missing[0]["name"], missing[0]["known_from"], missing[1]]), json!(["pg3", "slot", null]));
    cli.store.put("/service/demo/status", r#"{"optime": 67509320}"#);
    for _ in 0..2 {
        let after = document(&cli, "list -f json").await;
        let missing = &after["clusters"][0]["missing_members"][0];
        assert_eq!((&missing["name"], &missing["known_from"]), (&json!("pg3"), &json!("earlier_list")), "{after}");
        assert!(missing["since"].as_str().unwrap().ends_with('Z'), "{after}");
    }
    let pretty = run(&cli, "list").await.stdout;
    assert!(pretty.contains("pg3 is missing (") && pretty.contains("it was there earlier)"), "{pretty}");
    cli.import("healthy");
    assert!(!run(&cli, "list").await.stdout.contains("Missing"));
}

#[tokio::test]
async fn remove_prints_one_document() {
    let cli = InProcessCli::new();
    cli.import("syn_gone");
    let refused = document(&cli, "remove gone --confirm=gnoe -f json").await;
    assert_eq!(json!([refused["kind"], refused["exit"]]), json!(["Error", 2]), "{refused}");
    let removed = document(&cli, "remove gone --confirm=gone --force -f json").await;
    let head = json!([removed["kind"], removed["command"], removed["cluster"], removed["result"]]);
    assert_eq!(head, json!(["Outcome", "remove", "gone", "done"]), "{removed}");
}

#[tokio::test]
async fn misspelled_names_get_a_suggestion() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    for (command, exit, hint) in [
        ("query -c select -m pgg2", 3, "did you mean pg2?"),
        ("query -c select --format jsn", 2, "'json'"),
        ("dsn -m pgg2", 3, "did you mean pg2?"),
        ("dsn -r replca", 2, "'replica'"),
        ("edit-config -s postgresql.use_slot=off --dry-run", 0, "did you mean `postgresql.use_slots`?"),
        ("edit-config -s postgresql.use_slot=off --dry-run --yes", 1, "nothing was changed"),
        ("edit-config -s tll= --dry-run", 0, "did you mean `ttl`?"),
        ("list -f jsno", 2, "'json'"),
    ] {
        let output = run(&cli, command).await;
        assert!(output.exit == exit && output.stderr.contains(hint), "{command}: {output:?}");
    }
}
