//! `top` in a terminal: its screen, and the commands that its keys run.

use std::time::Duration;

use crate::cli_changes::terminal::TerminalFixture;
use crate::support::wait::Wait;

/// The members are those that an earlier `list` has found.
#[tokio::test(flavor = "multi_thread")]
async fn it_starts_while_the_dcs_does_not_answer() {
    let fixture = TerminalFixture::new().await;
    let list = fixture.start("@ctl list demo; echo ended with $?");
    list.wait_for("ended with 0");
    fixture.store.freeze();
    let mut terminal = fixture.start("@ctl top demo; echo ended with $?");
    let screen = terminal.wait_for("The DCS has not answered for");
    assert!(screen.contains("pg1") && screen.contains("pg2"), "{screen}");
    terminal.press("q");
    terminal.wait_for("ended with 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_run_commands_with_their_questions_and_the_screen_comes_back() {
    let fixture = TerminalFixture::new().await;
    let mut terminal = fixture.start("trap : INT; @ctl top demo; echo ended with $?; stty -a");
    let screen = terminal.wait_for("q quit");
    assert!(screen.starts_with("demo  pg1 leads") && screen.contains("> pg1"), "{screen}");

    // Only the clock changes, so little is written, and nothing is cleared.
    let before = terminal.written();
    let clock = screen.lines().next().unwrap().to_owned();
    let mut wait = Wait::at_most(Duration::from_secs(60));
    while terminal.screen().lines().next() == Some(&clock) {
        assert!(wait.pause_thread(), "the clock stands still:\n{}", terminal.screen());
    }
    let after = terminal.written();
    assert!(after.0 - before.0 < 2000 && after.1 == before.1, "{before:?} {after:?}");

    // Ctrl-C at a question ends the command, and neither `top` nor the shell, which has a trap.
    terminal.press("js");
    terminal.wait_for("$ pgherdctl switchover --candidate=pg2 demo");
    terminal.wait_for("When? For example ");
    terminal.press("\u{3}");
    terminal.wait_for("interrupted: nothing was changed");
    terminal.wait_for("Press a key to go back.");
    terminal.press(" ");
    terminal.wait_for("q quit");
    assert_eq!(fixture.members[0].request_lines().iter().filter(|line| line.starts_with("POST")).count(), 0);

    terminal.press("p");
    terminal.wait_for("Run `pgherdctl pause demo`? y/n");
    terminal.press("y");
    terminal.wait_for("Success: cluster management is paused");
    let requests = fixture.members[0].request_lines();
    assert!(requests.contains(&"PATCH /config {\"pause\":true}".to_owned()), "{requests:?}");
    // The normal screen still shows the first command.
    terminal.wait_for_count("Press a key to go back.", 2);
    terminal.press(" ");
    terminal.wait_for("q quit");

    terminal.press("q");
    terminal.wait_for("ended with 0");
    let screen = terminal.wait_for(" icanon");
    assert!(screen.contains(" echo ") && !screen.contains("q quit"), "{screen}");
}
