//! Prints errors (what failed, the causes, the next step) and returns the exit code.

use crate::Personality;
use crate::error::{CtlError, ErrorKind};
use crate::ui::{Tone, Ui};
use pgherd_answers::exit::Exit;
use pgherd_cluster::printable;

/// Prints an error to stderr and returns the exit code.
pub(crate) fn report(ui: &Ui, error: &CtlError) -> u8 {
    let (exit, text) = match ui.personality() {
        Personality::Patronictl => (Exit::Failed, as_patronictl(ui, error)),
        Personality::Pgherdctl => (error.exit(), as_pgherdctl(ui, error)),
    };
    // If stderr is closed as well, the error cannot be reported anywhere.
    let _ = ui.error_message_styled(&text);
    exit.code()
}

/// Reports a result to a monitoring system: errors go to stdout, and the exit code is that of a plugin (0 to 3).
pub(crate) fn report_as_plugin(ui: &Ui, result: Result<Exit, CtlError>) -> u8 {
    match result {
        Ok(exit) => exit.plugin_code(),
        Err(error) => {
            let text = error.pgherdctl_message.as_ref().unwrap_or(&error.message);
            let causes: String = error.causes().iter().map(|cause| format!(": {cause}")).collect();
            let text = printable::line(&format!("{text}{causes}")).replace('|', "/");
            // If stdout is closed, the exit code still reports the error.
            let _ = ui.data(&format!("UNKNOWN - {text}"));
            Exit::Unknown.plugin_code()
        }
    }
}

fn as_patronictl(ui: &Ui, error: &CtlError) -> String {
    match error.kind {
        ErrorKind::Aborted => "Aborted!".to_owned(),
        ErrorKind::Interrupted if ui.is_asking() => "Aborted!".to_owned(),
        ErrorKind::Interrupted => "\nAborted!".to_owned(),
        _ => format!("Error: {}", printable::lines(&error.as_patronictl())),
    }
}

fn as_pgherdctl(ui: &Ui, error: &CtlError) -> String {
    if error.kind == ErrorKind::Interrupted {
        return format!("\n{}", printable::message(error.pgherdctl_message.as_ref().unwrap_or(&error.message)));
    }
    let message = printable::message(error.pgherdctl_message.as_ref().unwrap_or(&error.message));
    // The cursor is behind a question or behind `^C`: start on a new line.
    let is_line_open = error.kind == ErrorKind::Aborted || error.follows_interrupt;
    let start = if is_line_open { "\n" } else { "" };
    let mut text = format!("{start}{} {message}", ui.paint(Tone::Bad, "error:"));
    for cause in error.causes() {
        let cause = printable::lines(&cause).replace('\n', "\n    ");
        text.push_str(&format!("\n  {} {cause}", ui.paint(Tone::Quiet, "because:")));
    }
    if let Some(hint) = &error.hint {
        text.push_str(&format!("\n{} {}", ui.paint(Tone::Hint, "next:"), printable::message(hint)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_dcs::DcsError;

    fn reported(personality: Personality, error: &CtlError) -> (String, u8) {
        let (ui, captured) = Ui::captured(personality, "");
        let code = report(&ui, error);
        assert_eq!(captured.stdout(), "", "errors never go to stdout");
        (captured.stderr(), code)
    }

    fn dcs_down() -> CtlError {
        CtlError::dcs("could not read cluster demo", DcsError::unavailable("127.0.0.1:2379 refused"))
    }

    #[test]
    fn pgherdctl_names_object_cause_and_next_step() {
        let (text, code) = reported(Personality::Pgherdctl, &dcs_down());
        assert_eq!(code, Exit::Unreachable.code());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "error: could not read cluster demo");
        assert_eq!(lines[1], "  because: DCS is not accessible: 127.0.0.1:2379 refused");
        assert!(lines[2].starts_with("next: check that the endpoints"), "{text}");
    }

    #[test]
    fn patronictl_prints_one_line() {
        let (text, code) = reported(Personality::Patronictl, &dcs_down());
        assert_eq!(
            (text.as_str(), code),
            ("Error: could not read cluster demo: DCS is not accessible: 127.0.0.1:2379 refused\n", 1)
        );
        assert_eq!(reported(Personality::Patronictl, &CtlError::aborted()).0, "Aborted!\n");
        assert_eq!(reported(Personality::Patronictl, &CtlError::interrupted()).0, "\nAborted!\n");
    }
}
