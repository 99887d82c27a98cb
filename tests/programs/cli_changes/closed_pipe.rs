//! A reader that has ended changes neither what a command does nor its exit code.

use std::fs::File;
use std::process::Stdio;

use tokio::process::Command;

use super::terminal::TerminalFixture;
use super::unreachable::TIME_LIMIT;
use crate::support::harness::program_path;
use crate::support::prerequisites::free_port;
use crate::support::wait::Wait;

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

fn full_disk() -> Stdio {
    File::create("/dev/full").unwrap().into()
}

async fn exit_code(command: &mut Command) -> i32 {
    let status = tokio::time::timeout(TIME_LIMIT, command.kill_on_drop(true).status()).await;
    status.unwrap_or_else(|_| panic!("{command:?} does not end")).unwrap().code().unwrap()
}

/// What a command has done in a new cluster.
#[derive(Debug, PartialEq)]
struct Effect {
    exit_code: i32,
    config: Option<String>,
    /// The requests to the members that change something.
    requests: Vec<String>,
}

/// `line` begins with the name of the program. Each question is answered with yes.
async fn effect(line: &str, stdout: Stdio, stderr: Stdio) -> Effect {
    let (fixture, (program, args)) = (TerminalFixture::new().await, line.split_once(' ').unwrap());
    let answers = fixture.home.path().join("answers");
    std::fs::write(&answers, "y\n").unwrap();
    let mut command = Command::new(program_path("pgherdctl"));
    command.args(["-d", &format!("etcd3://{}", fixture.store.address())]).args(args.split(' '));
    command.env_clear().env("HOME", fixture.home.path()).env("PGHERDCTL_PERSONA", program);
    let exit_code = exit_code(command.stdin(File::open(answers).unwrap()).stdout(stdout).stderr(stderr)).await;
    let mut client = etcd_client::Client::connect([fixture.store.address()], None).await.unwrap();
    let config = client.get("/service/tiny/config", None).await.unwrap();
    let requests = fixture.members.iter().flat_map(|member| member.request_lines());
    Effect {
        exit_code,
        config: config.kvs().first().map(|key| key.value_str().unwrap().to_owned()),
        requests: requests.filter(|line| !line.starts_with("GET")).collect(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_does_the_same_without_a_reader() {
    type Check = fn(&Effect) -> bool;
    let is_edited: Check = |it| it.exit_code == 0 && it.config.as_ref().unwrap().contains("31");
    let cases: [(&str, Check); 10] = [
        ("pgherdctl version", |it| it.exit_code == 0),
        ("pgherdctl edit-config tiny -s ttl=31 --yes", is_edited),
        ("patronictl edit-config tiny -s ttl=31 --force", is_edited),
        ("pgherdctl remove tiny --confirm tiny", |it| it.config.is_none()),
        ("pgherdctl reload demo --yes", |it| it.requests.len() == 2),
        ("patronictl reload demo --force", |it| it.requests.len() == 2),
        ("pgherdctl restart demo nosuch --yes -f json", |it| it.exit_code == 3),
        ("pgherdctl list tiny --check", |it| it.exit_code == 1),
        ("pgherdctl doctor tiny", |it| it.exit_code == 1),
        ("pgherdctl check tiny", |it| it.exit_code == 2),
    ];
    let mut wrong = Vec::new();
    for (line, is_expected) in cases {
        let usual = effect(line, Stdio::null(), Stdio::null()).await;
        assert!(is_expected(&usual), "{line}: {usual:?}");
        let mut streams = vec![("stdout", closed_pipe(), Stdio::null()), ("stderr", Stdio::null(), closed_pipe())];
        let is_change = ["--yes", "--force", "--confirm"].iter().any(|option| line.contains(option));
        streams.push(("space", if is_change { full_disk() } else { Stdio::null() }, full_disk()));
        for (closed, stdout, stderr) in streams {
            let found = effect(line, stdout, stderr).await;
            wrong.extend((found != usual).then(|| format!("{line}, without {closed}: {found:?} instead of {usual:?}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_command_ends_and_an_unseen_question_fails() {
    for (line, code) in [
        ("pgherdctl list demo -W", 0),
        ("pgherdctl list tiny -W --check", 1),
        ("patronictl list demo -W", 0),
        ("patronictl reload demo", 1),
    ] {
        let found = effect(line, closed_pipe(), Stdio::null()).await;
        assert!(found.exit_code == code && found.requests.is_empty(), "{line}: {found:?}");
    }
}

#[tokio::test]
async fn a_result_that_a_full_disk_has_lost_is_a_failure() {
    for (program, argument) in [("pgherd", "--generate-sample-config"), ("pgherd", "rules"), ("pgherdctl", "version")] {
        for (stdout, code) in [(closed_pipe(), 0), (full_disk(), 1)] {
            let mut command = Command::new(program_path(program));
            assert_eq!(exit_code(command.arg(argument).stdout(stdout)).await, code, "{program} {argument}");
        }
    }
}

#[tokio::test]
async fn pgherd_needs_no_reader_of_its_messages() {
    let dir = tempfile::tempdir().unwrap();
    let pgherd = |line: &str| {
        let mut command = Command::new(program_path("pgherd"));
        command.args(line.split(' ')).current_dir(&dir).env_clear().stdout(Stdio::null()).stderr(closed_pipe());
        command
    };
    for line in ["replay missing", "--validate-config missing.yml"] {
        assert_eq!(exit_code(&mut pgherd(line)).await, 1, "{line}");
    }
    let address = format!("127.0.0.1:{}", free_port());
    let mut store = pgherd(&format!("dcs --data-dir store --listen {address}")).kill_on_drop(true).spawn().unwrap();
    let write = async || etcd_client::Client::connect([&address], None).await?.put("a", "b", None).await;
    let mut wait = Wait::at_most(TIME_LIMIT);
    while let Err(error) = write().await {
        assert!(wait.pause().await, "{error}: {:?}", store.try_wait());
    }
}
