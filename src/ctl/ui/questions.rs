//! Questions to the operator, and what is read from stdin.

use std::io::BufRead;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::sys::termios::LocalFlags;

use super::Ui;
use crate::error::CtlError;
use pgherd_io::spawn;
use pgherd_io::terminal::EchoOff;

/// What to do with an edited text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EditedAnswer {
    /// Apply it.
    Apply,
    /// Edit it again.
    Edit,
    /// Neither.
    Discard,
}

impl Ui {
    /// Whether the operator can answer questions. patronictl also reads answers from a pipe.
    pub fn can_ask(&self) -> bool {
        self.terminals.input || self.personality.asks_without_terminal()
    }

    /// Whether the program waits for the answer to a question.
    pub fn is_asking(&self) -> bool {
        self.asking.load(Ordering::Relaxed)
    }

    /// Asks for a line of text. An empty answer means the default; without a default, the question is repeated.
    /// `option` is the command-line option that answers the question, for the error message.
    pub async fn prompt(&self, text: &str, default: Option<&str>, option: &str) -> Result<String, CtlError> {
        let question = match default {
            // patronictl prints the question unchanged, even if it ends in a blank, and also an empty default.
            Some(default) if self.personality.has_python_messages() => format!("{text} [{default}]: "),
            Some("") => format!("{}: ", text.trim_end()),
            Some(default) => format!("{} [{default}]: ", text.trim_end()),
            None => format!("{text}: "),
        };
        loop {
            let answer = self.ask(&question, option).await?;
            match (answer.is_empty(), default) {
                (false, _) => return Ok(answer),
                (true, Some(default)) => return Ok(default.to_owned()),
                (true, None) => {}
            }
        }
    }

    /// Asks for a secret without showing the typed text. Repeats the question after an empty answer. `option` would
    /// have answered it.
    pub async fn prompt_hidden(&self, text: &str, option: &str) -> Result<String, CtlError> {
        loop {
            let echo_off = if self.terminals.input { EchoOff::new(LocalFlags::empty()) } else { None };
            if !self.can_ask() {
                return Err(CtlError::cannot_ask(text, option));
            }
            // patronictl asks for a secret on stderr, too.
            self.deliver(&self.err, &[&self.escape(text), ": "]).map_err(|_| CtlError::cannot_ask(text, option))?;
            let answer = self.answer().await;
            if echo_off.is_some() {
                drop(echo_off);
                // The typed newline was not shown either.
                self.error_message("")?;
            }
            if answer.is_err() && !self.terminals.input {
                self.message("")?;
            }
            let answer = answer?;
            if !answer.is_empty() {
                return Ok(answer);
            }
        }
    }

    /// Asks for an integer until the answer is one.
    pub async fn prompt_integer(&self, text: &str, option: &str) -> Result<i64, CtlError> {
        loop {
            let answer = self.prompt(text, None, option).await?;
            match answer.trim().parse() {
                Ok(number) => return Ok(number),
                Err(_) => self.message(&format!("Error: '{answer}' is not a valid integer."))?,
            }
        }
    }

    /// Asks a yes-or-no question. The default is no.
    pub async fn confirm(&self, text: &str) -> Result<bool, CtlError> {
        let question = format!("{text} [y/N]: ");
        loop {
            match self.ask(&question, "--yes").await?.trim().to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "n" | "no" | "" => return Ok(false),
                _ if self.personality.has_python_messages() => self.message("Error: invalid input")?,
                _ => self.message("Please answer y or n.")?,
            }
        }
    }

    /// Asks what to do with a text that the operator can edit again. The default is to discard it. `is_valid`: the text
    /// can be applied.
    pub async fn ask_about_edited(&self, text: &str, is_valid: bool) -> Result<EditedAnswer, CtlError> {
        let (letters, words) = if is_valid { ("y/N/e", "y, n, or e to edit") } else { ("e/N", "e to edit, or n") };
        let question = format!("{text} [{letters}]: ");
        loop {
            match self.ask(&question, "--yes").await?.trim().to_lowercase().as_str() {
                "y" | "yes" if is_valid => return Ok(EditedAnswer::Apply),
                "e" | "edit" => return Ok(EditedAnswer::Edit),
                "n" | "no" | "" => return Ok(EditedAnswer::Discard),
                _ => self.message(&format!("Please answer {words}."))?,
            }
        }
    }

    async fn ask(&self, question: &str, option: &str) -> Result<String, CtlError> {
        if !self.can_ask() {
            return Err(CtlError::cannot_ask(question, option));
        }
        self.deliver(self.messages(), &[&self.folded(&self.escape(question), self.message_width())])
            .map_err(|_| CtlError::cannot_ask(question, option))?;
        self.answer().await
    }

    async fn answer(&self) -> Result<String, CtlError> {
        self.asking.store(true, Ordering::Relaxed);
        let answer = self.read(|input| {
            let mut line = String::new();
            input.read_line(&mut line).map(|_| line)
        });
        let line = answer.await?;
        self.asking.store(false, Ordering::Relaxed);
        if line.is_empty() {
            return Err(CtlError::aborted());
        }
        Ok(line.strip_suffix('\n').map(|l| l.strip_suffix('\r').unwrap_or(l)).unwrap_or(&line).to_owned())
    }

    /// Reads stdin to its end.
    pub async fn read_all(&self) -> Result<String, CtlError> {
        self.read(|input| {
            let mut text = String::new();
            input.read_to_string(&mut text).map(|_| text)
        })
        .await
    }

    /// Reads in a thread, so that Ctrl-C still works.
    pub(super) async fn read<F>(&self, reader: F) -> Result<String, CtlError>
    where
        F: FnOnce(&mut dyn BufRead) -> std::io::Result<String> + Send + 'static,
    {
        let input = Arc::clone(&self.input);
        let read = move || reader(&mut **input.lock());
        let failed = |error: std::io::Error| CtlError::new("could not read the standard input").because(error);
        match spawn::blocking(read).await {
            Ok(result) => result.map_err(failed),
            Err(error) => Err(failed(std::io::Error::other(error))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ErrorKind, Personality};

    #[tokio::test]
    async fn questions_repeat_until_they_are_answered() {
        let (ui, seen) = Ui::captured(Personality::Patronictl, "maybe\nYES\n\nx\n7\n\n");
        assert!(ui.confirm("Apply?").await.unwrap());
        assert_eq!(seen.stdout(), "Apply? [y/N]: Error: invalid input\nApply? [y/N]: ");
        assert_eq!(ui.prompt_integer("Citus group", "--group").await.unwrap(), 7);
        assert_eq!(ui.prompt("Candidate", Some(""), "--candidate").await.unwrap(), "");
        assert!(seen.stdout().ends_with("Error: 'x' is not a valid integer.\nCitus group: Candidate []: "));
        let end = ui.confirm("Again?").await.unwrap_err();
        assert_eq!(end.kind, ErrorKind::Aborted);
    }

    #[tokio::test]
    async fn pgherdctl_asks_on_stderr() {
        let (ui, seen) = Ui::captured(Personality::Pgherdctl, "n\n");
        assert!(!ui.confirm("Apply?").await.unwrap());
        assert_eq!((seen.stdout().as_str(), seen.stderr().as_str()), ("", "Apply? [y/N]: "));
    }

    #[tokio::test]
    async fn an_invalid_text_cannot_be_applied() {
        let (ui, seen) = Ui::captured(Personality::Pgherdctl, "y\ny\nE\n\n");
        assert_eq!(ui.ask_about_edited("Apply?", true).await.unwrap(), EditedAnswer::Apply);
        assert_eq!(ui.ask_about_edited("Again?", false).await.unwrap(), EditedAnswer::Edit);
        assert_eq!(ui.ask_about_edited("Again?", false).await.unwrap(), EditedAnswer::Discard);
        assert!(seen.stderr().starts_with("Apply? [y/N/e]: Again? [e/N]: Please answer e to edit, or n.\n"));
    }
}
