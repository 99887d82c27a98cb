//! Snapshots of the output of `pgherdctl`. `INSTA_UPDATE=always` rewrites them.

use insta::assert_snapshot;
use pgherd::dcs::Leadership;

use crate::cli::in_process::InProcessCli;

/// Command line, output and exit code as one text for a snapshot.
async fn output_of(cli: &InProcessCli, command: &str, stdin: &str, environment: &[(&str, &str)]) -> String {
    let words: Vec<String> = command.split(' ').map(|word| word.trim_matches('\'').to_owned()).collect();
    let environment: Vec<(String, String)> =
        environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let output = cli.run(&words, &environment, stdin).await;
    let mut text = format!("$ {command}\n{}", output.stdout);
    if !output.stderr.is_empty() {
        text.push_str(&format!("[stderr]\n{}", output.stderr));
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    format!("{text}[exit] {}\n", output.exit)
}

async fn all(fixtures: &[&str], commands: &[&str]) -> String {
    let cli = InProcessCli::new();
    fixtures.iter().for_each(|fixture| cli.import(fixture));
    let mut text = String::new();
    for command in commands {
        text.push_str(&output_of(&cli, command, "", &[]).await);
        text.push('\n');
    }
    text
}

#[tokio::test]
async fn list_in_every_format() {
    let commands = [
        "pgherdctl -c ctl.yml list",
        "pgherdctl -c ctl.yml list -f tsv",
        "pgherdctl -c ctl.yml list -f json",
        "pgherdctl -c ctl.yml list -f yaml",
    ];
    assert_snapshot!(all(&["healthy"], &commands).await);
}

#[tokio::test]
async fn list_of_clusters_with_something_to_say() {
    let fixtures =
        ["syn_reasons", "syn_lags", "syn_noconn", "syn_syncpause", "syn_initializing", "syn_cit", "stopped_member"];
    let commands = [
        "pgherdctl -c ctl.yml list reasons",
        "pgherdctl -c ctl.yml list reasons -f tsv",
        "pgherdctl -c ctl.yml list lags",
        "pgherdctl -c ctl.yml list noconn",
        "pgherdctl -c ctl.yml list syncpause",
        "pgherdctl -c ctl.yml list syncpause -f json",
        "pgherdctl -c ctl.yml list initializing",
        "pgherdctl -c ctl.yml list",
        "pgherdctl -c citus.yml list",
        "pgherdctl -c citus.yml list --group 1 -f json",
        "pgherdctl -c ctl.yml list demo nosuch",
    ];
    assert_snapshot!(all(&fixtures, &commands).await);
}

#[tokio::test]
async fn topology() {
    let commands = ["pgherdctl -c ctl.yml topology topo", "pgherdctl -c ctl.yml topology topo -e -f tsv"];
    assert_snapshot!(all(&["syn_topo"], &commands).await);
}

/// The keys of an agent stay until its lease ends. `list -e` shows that the leader does not renew it.
#[tokio::test(start_paused = true)]
async fn a_leader_that_does_not_renew_its_lease_is_shown() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    let value: serde_json::Value = serde_json::from_str(&cli.store.get("/service/demo/members/pg1").unwrap()).unwrap();
    cli.store.delete("/service/demo/leader");
    let agent = cli.store.handle("demo", Some("pg1"));
    agent.touch_member(value.as_object().unwrap()).await.unwrap();
    assert!(agent.acquire_leader(None).await.unwrap());
    let fresh = output_of(&cli, "pgherdctl -c ctl.yml list -e", "", &[]).await;
    assert!(!fresh.contains("lease"), "{fresh}");
    tokio::time::advance(std::time::Duration::from_secs(20)).await;
    let old = output_of(&cli, "pgherdctl -c ctl.yml list -e", "", &[]).await;
    let left = old.split(" running, lease ").nth(1).and_then(|rest| rest.split(" s ").next()?.parse::<u64>().ok());
    assert!(left.is_some_and(|left| (1..=10).contains(&left)), "{old}");
    let plain = output_of(&cli, "pgherdctl -c ctl.yml list", "", &[]).await;
    assert!(!plain.contains("lease"), "a healthy cluster is read with one request: {plain}");
    let theirs = output_of(&cli, "patronictl -c ctl.yml list -e", "", &[]).await;
    assert!(theirs.contains("| running ") && !theirs.contains("lease"), "{theirs}");
}

#[tokio::test]
async fn history() {
    let commands = [
        "pgherdctl -c ctl.yml history",
        "pgherdctl -c ctl.yml history -f json",
        "pgherdctl -c ctl.yml history hist -f tsv",
        "pgherdctl -c ctl.yml history nosuch",
    ];
    assert_snapshot!(all(&["history", "syn_hist"], &commands).await);
}

#[tokio::test]
async fn configuration() {
    let commands = [
        "pgherdctl -c ctl.yml show-config gl",
        "pgherdctl -c ctl.yml show-config gl -f json",
        "pgherdctl -c ctl.yml show-config nosuch",
        "pgherdctl -c ctl.yml edit-config gl -s ttl=31 --dry-run",
        "pgherdctl -c ctl.yml edit-config gl -s ttl=30",
        "pgherdctl -c ctl.yml edit-config gl -s synchronous_mod=on --dry-run",
        "pgherdctl -c ctl.yml edit-config gl -s ttl=abc --yes",
        "pgherdctl -c ctl.yml edit-config gl -p work_men=1MB -p max_connections=0 --yes",
        "pgherdctl -c ctl.yml edit-config gl -s =5 --force",
        "pgherdctl -c ctl.yml edit-config gl -s ttl --force",
        "pgherdctl -c ctl.yml edit-config gl -s x=[1 --force",
        "pgherdctl -c ctl.yml edit-config gl --apply list.yml --force",
        "pgherdctl -c ctl.yml edit-config gl --apply apply.yml --force",
        "pgherdctl -c ctl.yml edit-config gl -s ttl=30",
    ];
    assert_snapshot!(all(&["syn_gl"], &commands).await);
}

#[tokio::test]
async fn edited_text_is_kept_when_it_cannot_be_applied() {
    let mut cli = InProcessCli::new();
    cli.import("healthy");
    let command = "pgherdctl -c ctl.yml edit-config";
    let declined = output_of(&cli, command, "n\n", &[("EDITOR", "./ed_ttl")]).await;
    assert!(declined.ends_with("[exit] 1\n"), "{declined}");
    let empty = output_of(&cli, command, "y\n", &[("EDITOR", "./ed_empty")]).await;
    assert!(empty.contains("not a YAML mapping") && empty.ends_with("[exit] 1\n"), "{empty}");
    // The second input ends before the question is answered.
    for answer in ["n\n", "y\n"] {
        let broken = output_of(&cli, command, answer, &[("EDITOR", "./ed_bad")]).await;
        assert_eq!(take_kept_text(&broken), "a: [b\n");
    }
    cli.concurrent_change_at = Some(2);
    let raced = output_of(&cli, command, "y\n", &[("EDITOR", "./ed_race")]).await;
    assert!(raced.contains("the configuration of cluster demo was changed at the same time"), "{raced}");
    assert!(take_kept_text(&raced).contains("ttl: 28"));
    assert_eq!(cli.store.get("/service/demo/config").unwrap(), r#"{"ttl": 99}"#);
}

/// The text in the file that the message names. The file is removed.
fn take_kept_text(message: &str) -> String {
    let path = message.split("your text is kept in ").nth(1).unwrap_or_else(|| panic!("{message}"));
    let path = path.split(';').next().unwrap();
    let text = std::fs::read_to_string(path).unwrap();
    std::fs::remove_file(path).unwrap();
    text
}

#[tokio::test]
async fn usage_errors_exit_with_2() {
    let cli = InProcessCli::new();
    for command in
        ["pgherdctl", "pgherdctl list -f xml", "pgherdctl nosuch", "pgherdctl list --nosuch", "pgherdctl history"]
    {
        let output = output_of(&cli, command, "", &[]).await;
        assert!(output.ends_with("[exit] 2\n"), "{output}");
        assert!(output.contains("[stderr]"), "{output}");
    }
    for command in ["pgherdctl --help", "pgherdctl list -h", "pgherdctl --version"] {
        let output = output_of(&cli, command, "", &[]).await;
        assert!(output.ends_with("[exit] 0\n") && !output.contains("[stderr]"), "{output}");
    }
}

/// Without a response from the DCS every command fails within five seconds.
#[tokio::test(start_paused = true)]
async fn commands_fail_in_time_when_the_dcs_does_not_respond() {
    for reach in [pgherd::dcs::memory::Connectivity::Unresponsive, pgherd::dcs::memory::Connectivity::Refused] {
        let mut cli = InProcessCli::new();
        cli.reach = reach;
        for program in ["pgherdctl", "patronictl"] {
            for command in
                ["list", "topology", "history", "show-config", "edit-config -s ttl=1 --force", "version demo"]
            {
                let started = tokio::time::Instant::now();
                let output = output_of(&cli, &format!("{program} -c ctl.yml {command}"), "", &[]).await;
                assert!(started.elapsed() < std::time::Duration::from_secs(5), "{:?}: {output}", started.elapsed());
                let exit = if program == "pgherdctl" { 7 } else { 1 };
                assert!(
                    output.ends_with(&format!("[exit] {exit}\n")) && output.contains("could not read cluster demo"),
                    "{output}"
                );
            }
        }
    }
}

/// An empty option probably comes from an unset variable of a script. It must not select the default configuration.
#[tokio::test]
async fn empty_options_are_not_ignored() {
    let cli = InProcessCli::new();
    cli.import("syn_gl");
    let environment = [("XDG_CONFIG_HOME", "./xdg")];
    for option in ["-c", "-d", "--context"] {
        let output = output_of(&cli, &format!("pgherdctl {option} '' list"), "", &environment).await;
        let error = format!("the value of {option} is empty");
        assert!(output.contains(&error) && output.ends_with("[exit] 2\n"), "{output}");
    }
    let theirs = output_of(&cli, "patronictl -c '' list", "", &environment).await;
    let error = "Error: Provided config file  not existing or no read rights. Check the -c/--config-file parameter\n";
    assert!(theirs.ends_with(&format!("{error}[exit] 1\n")), "{theirs}");
}

/// `patronictl` prints its version and the time before it reads the DCS.
#[tokio::test]
async fn patronictl_begins_its_output_without_the_dcs() {
    let mut cli = InProcessCli::new();
    cli.reach = pgherd::dcs::memory::Connectivity::Refused;
    let version = output_of(&cli, "patronictl -c ctl.yml version demo", "", &[]).await;
    assert!(version.contains("\npatronictl version 4.1.6\n\n[stderr]\nError: "), "{version}");
    let list = output_of(&cli, "patronictl -c ctl.yml list -t", "", &[]).await;
    assert!(list.lines().nth(1).is_some_and(|line| line.starts_with("20")), "{list}");
}

/// Without a cluster name the only cluster of the namespace is used.
#[tokio::test]
async fn the_only_cluster_need_not_be_named() {
    let cli = InProcessCli::new();
    let none = output_of(&cli, "pgherdctl -d 127.0.0.1:2379 list", "", &[]).await;
    assert!(none.contains("there is no cluster in namespace service") && none.ends_with("[exit] 3\n"), "{none}");
    cli.import("healthy");
    for command in ["list", "history", "show-config", "dsn", "topology"] {
        let output = output_of(&cli, &format!("pgherdctl -d 127.0.0.1:2379 {command}"), "", &[]).await;
        assert!(output.ends_with("[exit] 0\n"), "{output}");
    }
    cli.import("syn_gl");
    let status = output_of(&cli, "pgherdctl status -d http://127.0.0.1:2379", "", &[]).await;
    assert!(status.contains("Cluster demo (") && status.ends_with("[exit] 0\n"), "{status}");
    let several = output_of(&cli, "pgherdctl -d 127.0.0.1:2379 history", "", &[]).await;
    assert!(several.contains("name one of: demo, gl") && several.ends_with("[exit] 2\n"), "{several}");
    let theirs = output_of(&cli, "patronictl -d etcd3://127.0.0.1:2379 list", "", &[]).await;
    assert!(theirs.contains("No cluster names were provided"), "{theirs}");
}

/// `list` without a name shows all clusters. With many names the clusters are read together and shown in the order of
/// the names.
#[tokio::test]
async fn all_clusters_of_a_namespace() {
    let cli = InProcessCli::new();
    ["syn_gl", "healthy", "syn_cit"].iter().for_each(|fixture| cli.import(fixture));
    let all = output_of(&cli, "pgherdctl -d 127.0.0.1:2379 list", "", &[]).await;
    assert!(all.find("Cluster demo (") < all.find("Cluster gl (") && all.ends_with("[exit] 0\n"), "{all}");
    assert!(all.contains("warning: not shown, because they have other keys (Citus?): cit"), "{all}");
    let tree = output_of(&cli, "pgherdctl -d 127.0.0.1:2379 topology -f json", "", &[]).await;
    assert!(tree.contains(r#""name": "demo""#) && tree.contains(r#""name": "gl""#), "{tree}");
    let names = ["nosuch", "gl"].iter().chain(&["demo"; 16]).copied().collect::<Vec<_>>().join(" ");
    let theirs = output_of(&cli, &format!("patronictl -c ctl.yml list {names}"), "", &[]).await;
    let mut one_by_one = String::new();
    for name in names.split(' ') {
        let output = output_of(&cli, &format!("patronictl -c ctl.yml list {name}"), "", &[]).await;
        one_by_one += output.split_once('\n').unwrap().1.trim_end_matches("[exit] 0\n");
    }
    assert_eq!(theirs.split_once('\n').unwrap().1, format!("{one_by_one}[exit] 0\n"));
    let coordinators = output_of(&cli, "pgherdctl -c citus.yml list cit -f json", "", &[]).await;
    assert!(coordinators.contains(r#""group": 2"#), "{coordinators}");
}

/// `list` with filters for roles and names, and `list --check`.
#[tokio::test]
async fn members_are_filtered_by_role_and_name_and_checked() {
    let cli = InProcessCli::new();
    ["healthy", "syn_lags"].iter().for_each(|fixture| cli.import(fixture));
    let run = async |args: &str| output_of(&cli, &format!("pgherdctl -c ctl.yml {args}"), "", &[]).await;
    let leader = run("list -r leader -f tsv").await;
    assert!(leader.contains("\tpg1\t") && !leader.contains("\tpg2\t"), "{leader}");
    let replicas = run("topology --role replica").await;
    assert!(!replicas.contains("pg1 ") && replicas.contains("+ pg2"), "{replicas}");
    let named = run("list --member pg3 -m pg2 -f json").await;
    assert!(!named.contains(r#""name": "pg1""#) && named.contains(r#""name": "pg2""#), "{named}");
    assert!(named.contains(r#""leader": "pg1""#), "the filter does not change the cluster's fields: {named}");
    let nobody = run("list -m pg9").await;
    assert!(nobody.contains("has a member pg9") && nobody.ends_with("[exit] 3\n"), "{nobody}");

    let well = run("list --check").await;
    assert!(well.ends_with("[exit] 0\n") && !well.contains("error: "), "{well}");
    let ill = run("list lags --check -m r00").await;
    assert!(ill.contains("error: cluster lags: r05 is") || ill.contains("error: cluster lags: r06 is more"), "{ill}");
    assert!(ill.contains("error: cluster lags: x3 is starting") && ill.ends_with("[exit] 1\n"), "{ill}");
    let theirs = output_of(&cli, "patronictl -c ctl.yml list --check", "", &[]).await;
    assert!(theirs.ends_with("[exit] 2\n"), "{theirs}");

    // The key of a lost member disappears.
    cli.store.delete("/service/demo/members/pg3");
    let lacks = run("list --check").await;
    assert!(lacks.contains("error: cluster demo: pg3 is missing") && lacks.ends_with("[exit] 1\n"), "{lacks}");
    // The leader has dropped its slot, so only the earlier lists name it.
    cli.store.put("/service/demo/status", r#"{"optime": 67515464}"#);
    let removed = run("list --check").await;
    assert!(removed.contains("pg3 is missing (") && removed.ends_with("[exit] 0\n"), "{removed}");
}

#[tokio::test]
async fn contexts() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    cli.import("syn_gl");
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("pgherd/pgherdctl.yaml");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let text =
        "current-context: one\netcd3: {host: '127.0.0.1:2379'}\ncontexts:\n  one: {scope: demo}\n  two: {scope: gl}\n";
    std::fs::write(&file, text).unwrap();
    let environment = [("XDG_CONFIG_HOME", home.path().to_str().unwrap())];
    let current = output_of(&cli, "pgherdctl list", "", &environment).await;
    assert!(current.contains("Cluster demo") && current.ends_with("[exit] 0\n"), "{current}");
    let other = output_of(&cli, "pgherdctl list --context two", "", &environment).await;
    assert!(other.contains("Cluster gl"), "{other}");
    let wrong = output_of(&cli, "pgherdctl --context tow list", "", &environment).await;
    assert!(wrong.contains("did you mean two?") && wrong.ends_with("[exit] 2\n"), "{wrong}");
    // `pgherdctl` reads patronictl's file if its own does not exist. `patronictl` never reads the file of `pgherdctl`.
    let theirs = output_of(&cli, "patronictl list", "", &environment).await;
    assert!(!theirs.contains("demo"), "{theirs}");
    let fallback = output_of(&cli, "pgherdctl list", "", &[("XDG_CONFIG_HOME", "./xdg")]).await;
    assert!(fallback.contains("Cluster gl"), "{fallback}");
}

#[tokio::test]
async fn colour_is_used_only_when_requested() {
    let cli = InProcessCli::new();
    cli.import("healthy");
    assert!(!output_of(&cli, "pgherdctl -c ctl.yml list", "", &[]).await.contains('\u{1b}'));
    assert!(output_of(&cli, "pgherdctl -c ctl.yml list --color always", "", &[]).await.contains("\u{1b}["));
    let error = output_of(&cli, "pgherdctl -c ctl.yml --color always history nosuch", "", &[]).await;
    assert!(error.contains("\u{1b}["), "{error}");
    assert!(!output_of(&cli, "pgherdctl -c ctl.yml --color never list", "", &[]).await.contains('\u{1b}'));
}
