use super::*;
use proptest::prelude::*;
use serde_json::json;
use std::path::Path;

fn shell(script: &str) -> Program {
    Program::new("/bin/sh").arg("-c").arg(script)
}

/// Waits until the process has exited. `false`: it is still running.
async fn gone(pid: i32) -> bool {
    for _ in 0..2400 {
        if process_tree::process(pid).is_none_or(|process| process.is_zombie) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    false
}

/// Waits until the file contains a number.
async fn number_in(path: &Path) -> i32 {
    for _ in 0..2400 {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if let Some(number) = text.strip_suffix('\n').and_then(|text| text.parse().ok()) {
            return number;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("{} never held a number", path.display());
}

#[tokio::test]
async fn progress_is_measured_and_not_part_of_the_output() {
    let meter = Arc::new(CopyMeter::default());
    // The pause makes the reader receive half of a line.
    let script = "printf ' 512/1024 kB (50%%), 0/1 tab'; sleep 0.1; printf 'lespace\\nfailed\\nno newline'; exit 1";
    let program = shell(script).measured_by(Arc::clone(&meter));
    let output = program.run(&CancellationToken::new()).await.unwrap();
    assert_eq!((output.code, output.stdout.as_str()), (Some(1), "failed\nno newline"));
    assert_eq!(meter.progress().unwrap().percent, 50);
}

#[tokio::test]
async fn an_error_names_the_program_and_not_its_wrapper() {
    let program = Program::new("nice").args(["-n", "0", "/bin/false"]);
    let error = program.run_ok(&CancellationToken::new()).await.unwrap_err().to_string();
    assert_eq!(error, "false failed: exited with code 1");
}

#[test]
fn commands_are_split_like_in_a_shell() {
    let cases = [
        ("a b  c", vec!["a", "b", "c"]),
        ("a 'b c' \"d e\"", vec!["a", "b c", "d e"]),
        (r#"a\ b "x\"y" "n\n" 'q\'"#, vec!["a b", "x\"y", "n\\n", "q\\"]),
        ("--x='1 2'3 ''", vec!["--x=1 23", ""]),
        ("a # b", vec!["a", "#", "b"]),
        ("", vec![]),
    ];
    for (line, words) in cases {
        assert_eq!(split(line).unwrap(), words, "{line}");
    }
    assert!(split("a 'b").is_err());
    assert!(split("a \"b").is_err());
    assert!(split("a \\").is_err());
}

proptest! {
    #[test]
    fn a_quoted_word_comes_back(word in "[^']{0,20}") {
        prop_assert_eq!(split(&format!("'{word}'")).unwrap(), vec![word]);
    }

    #[test]
    fn no_line_panics(line in ".{0,40}") {
        let _ = split(&line);
    }
}

#[test]
fn option_lists_become_arguments() {
    let list = json!(["data-checksums", {"encoding": "UTF8"}, {"locale": "'C'"}, {"wal-segsize": 16}]);
    let (args, refused) = options("initdb", &list, &["pgdata"]);
    assert_eq!(args, ["--data-checksums", "--encoding=UTF8", "--locale=C", "--wal-segsize=16"]);
    assert!(refused.is_empty());

    let map = json!({"max-rate": "100M", "checkpoint": "fast", "verbose": false, "label": "", "no-sync": true});
    let (args, _) = options("basebackup", &map, &[]);
    assert_eq!(args, ["--max-rate=100M", "--checkpoint=fast", "--no-sync"]);

    let bad = json!([{"pgdata": "/x"}, "pgdata=/x", {"a": "1", "b": "2"}, 7]);
    let (args, refused) = options("initdb", &bad, &["pgdata"]);
    assert!(args.is_empty(), "{args:?}");
    assert_eq!(refused.len(), 4, "{refused:?}");
    assert_eq!(refused[0], "pgdata option for initdb is not allowed");
}

#[tokio::test]
async fn output_and_exit_code_are_returned() {
    let cancel = CancellationToken::new();
    let finished = shell("echo out; echo err >&2; exit 3").run(&cancel).await.unwrap();
    assert_eq!((finished.code, finished.stdout.as_str(), finished.stderr.as_str()), (Some(3), "out\n", "err\n"));
    assert_eq!(finished.detail(), "exited with code 3: err");
    let error = shell("echo why >&2; exit 1").run_ok(&cancel).await.unwrap_err();
    assert_eq!(error.to_string(), "sh failed: exited with code 1: why");
}

/// A failure is shown to everybody who may read the state of the cluster.
#[tokio::test]
async fn errors_contain_no_passwords() {
    let words = "https://backup:S3CRET@store/repo secret=S3CRET repo1-s3-key=S3CRET";
    for stream in ["1", "2"] {
        let failed = shell(&format!("echo '{words}' >&{stream}; exit 3")).run_ok(&CancellationToken::new()).await;
        let text = failed.unwrap_err().to_string();
        assert!(text.contains("store/repo") && !text.contains("S3CRET"), "{text}");
    }
}

#[tokio::test]
async fn the_end_of_a_long_output_is_kept() {
    let finished =
        shell("yes 0123456789 | head -c 5000000; echo; echo end").run(&CancellationToken::new()).await.unwrap();
    assert!(finished.stdout.len() <= KEEP);
    assert!(finished.stdout.ends_with("\nend\n"));
}

#[tokio::test]
async fn a_missing_program_is_reported() {
    let error = Program::new("/nonexistent/tool").run(&CancellationToken::new()).await.unwrap_err();
    assert!(error.to_string().starts_with("/nonexistent/tool failed: cannot be run: "), "{error}");
    assert!(Program::script("  ").is_err());
    assert!(Program::script("x 'y").is_err());
}

#[tokio::test]
async fn a_time_limit_kills_a_program_and_its_children() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let program = shell(&format!("sleep 600 & echo $! > {}; wait", file.display()));
    // On a busy machine, the limit may end the program before it has written the number.
    let mut limit = Duration::from_millis(500);
    while std::fs::read_to_string(&file).unwrap_or_default().is_empty() {
        limit *= 2;
        let error = program.clone().limit(limit).run(&CancellationToken::new()).await.unwrap_err();
        assert!(matches!(error, PgError::Timeout(..)), "{error}");
    }
    assert!(gone(number_in(&file).await).await);
}

#[tokio::test]
async fn cancellation_kills_a_child_in_another_session() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let program = shell(&format!("setsid sleep 600 & echo $! > {}; wait", file.display()));
    let cancel = CancellationToken::new();
    let (result, pid) = tokio::join!(program.run(&cancel), async {
        let pid = number_in(&file).await;
        cancel.cancel();
        pid
    });
    assert!(matches!(result, Err(PgError::Cancelled)));
    assert!(gone(pid).await);
    assert!(matches!(program.run(&cancel).await, Err(PgError::Cancelled)));
}

#[tokio::test]
async fn a_program_that_ignores_sigterm_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let mut child = shell(&format!("trap '' TERM; echo $$ > {}; while :; do sleep 1; done", file.display()))
        .command()
        .spawn()
        .unwrap();
    let pid = number_in(&file).await;
    ProgramTree { leader: Some(pid) }.end(&mut child, Duration::from_millis(200)).await;
    assert!(gone(pid).await);
}

#[tokio::test]
async fn a_dropped_run_kills_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let program = shell(&format!("echo $$ > {}; sleep 600", file.display()));
    let cancel = CancellationToken::new();
    let pid = tokio::select! {
        pid = number_in(&file) => pid,
        result = program.run(&cancel) => panic!("ended early: {result:?}"),
    };
    assert!(gone(pid).await);
}

#[tokio::test]
async fn a_background_process_does_not_delay_the_run() {
    let started = tokio::time::Instant::now();
    let finished = shell("sleep 20 & echo $!").run(&CancellationToken::new()).await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(10));
    process_tree::signal(finished.stdout.trim().parse().unwrap(), Signal::SIGKILL);
}
