//! Commands that repeat their output (`-W`, `-w`) on a terminal.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::cli_changes::terminal::TerminalFixture;
use crate::support::screen::Terminal;

/// The terminal shows again what it showed before, and what the user types.
fn assert_restored(terminal: &Terminal) {
    terminal.wait_for("ended with 0");
    let screen = terminal.wait_for(" icanon");
    assert!(screen.contains("before") && screen.contains(" echo ") && !screen.contains("quits"), "{screen}");
    assert!(!terminal.is_second_screen());
    assert!(terminal.output().contains("\u{1b}[?25h"), "the cursor is hidden");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_list_marks_what_has_changed_until_q_ends_it() {
    let fixture = TerminalFixture::new().await;
    let mut terminal = fixture.start("echo before; @ctl list demo -w 0.5; echo ended with $?; stty -a");
    let screen = terminal.wait_for("q quits");
    assert!(screen.starts_with("list  every 0.5 s  20") && screen.contains("pg2"), "{screen}");
    assert!(!screen.contains("before") && terminal.is_second_screen(), "{screen}");

    let data = json!({"api_url": fixture.members[1].api_url(), "role": "replica", "state": "stopped"});
    let mut client = etcd_client::Client::connect([fixture.store.address()], None).await.unwrap();
    client.put("/service/demo/members/pg2", data.to_string(), None).await.unwrap();
    terminal.wait_for("stopped");
    let is_marked = |part: &str| part.split("\u{1b}[27m").next().is_some_and(|marked| marked.contains("stopped"));
    assert!(terminal.output().split("\u{1b}[7m").skip(1).any(is_marked), "{:?}", terminal.output());

    terminal.press("xq");
    assert_restored(&terminal);
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_restore_the_terminal() {
    let fixture = TerminalFixture::new().await;
    let mut terminal = fixture.start("trap : INT; echo before; @ctl topology demo -W; echo ended with $?; stty -a");
    terminal.wait_for("q quits");
    terminal.press("\u{3}");
    assert_restored(&terminal);

    let line = "echo before; sh -c 'echo $$ > ~/pid; exec @ctl list demo -W'; echo ended with $?; stty -a";
    let terminal = fixture.start(line);
    terminal.wait_for("q quits");
    let pid = std::fs::read_to_string(fixture.home.path().join("pid")).unwrap();
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGTERM).unwrap();
    assert_restored(&terminal);
}

/// The members publish no address of PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_at_the_start_appears_on_the_normal_screen() {
    let fixture = TerminalFixture::new().await;
    let terminal = fixture.start("@ctl query demo -c 'SELECT 1' -W; echo ended with $?");
    let screen = terminal.wait_for("ended with ");
    assert!(screen.contains("error: ") && !screen.contains("ended with 0"), "{screen}");
    assert!(!terminal.output().contains("\u{1b}[?1049h"), "{screen}");
}

/// A later error is shown, and the command continues.
#[tokio::test(flavor = "multi_thread")]
async fn the_command_continues_after_an_error() {
    let fixture = TerminalFixture::new().await;
    let mut terminal = fixture.start("echo before; @ctl list demo -w 0.5 --timeout 0.5; echo ended with $?; stty -a");
    assert!(!terminal.wait_for("q quits").contains("DCS"));
    fixture.store.freeze();
    terminal.wait_for("DCS");
    assert!(terminal.is_second_screen());
    terminal.press("q");
    assert_restored(&terminal);
}
