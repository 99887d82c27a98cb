//! The terminal's second screen, on which a repeated command shows its output. Afterwards, the terminal shows what it
//! showed before, with its scrollback.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::sys::termios::LocalFlags;

use super::{Output, Tone, Ui, write};
use crate::error::CtlError;
use pgherd_answers::render::page::page;
use pgherd_io::terminal::EchoOff;

/// Switches to the second screen, hides the cursor, and lets the terminal cut long lines.
const OPEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";

/// Reverses [`OPEN`].
const CLOSE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// What the program has written to the terminal since the last page.
#[derive(Default)]
pub(super) struct PageOutput {
    text: String,
    /// Whether the second screen is shown.
    is_open: bool,
}

/// The second screen. The first page opens it. When dropped, also after a panic, the terminal is as before.
pub struct SecondScreen<'u> {
    ui: &'u Ui,
    /// The text of the last page with a result.
    before: String,
    /// Typed keys are not shown, and q can be read without Enter.
    _keys: Option<EchoOff>,
}

impl Ui {
    /// From now on, keeps what is written to the terminal for the pages of the second screen. `None`: stdout is not a
    /// terminal, or one without cursor movement; patronictl never uses it.
    pub fn second_screen(&self) -> Option<SecondScreen<'_>> {
        let has_screen = self.terminals.output && !self.is_dumb.load(Ordering::Relaxed);
        if !has_screen || !self.personality.has_terminal_features() {
            return None;
        }
        *self.page_output.lock() = Some(PageOutput::default());
        Some(SecondScreen { ui: self, before: String::new(), _keys: None })
    }

    /// Keeps a text for the next page. `false`: there is no second screen, or the text does not go to the terminal.
    pub(super) fn keep_for_page(&self, output: &Output, parts: &[&str]) -> bool {
        let is_stdout = Arc::ptr_eq(output, &self.out);
        let is_terminal = if is_stdout { self.terminals.output } else { self.terminals.errors };
        let mut page_output = self.page_output.lock();
        let Some(kept) = page_output.as_mut().filter(|_| is_terminal) else { return false };
        kept.text.extend(parts.iter().copied());
        true
    }

    /// Whether the second screen is shown.
    pub(super) fn shows_page(&self) -> bool {
        self.page_output.lock().as_ref().is_some_and(|kept| kept.is_open)
    }

    /// Waits until the operator presses q on the second screen. Does not return if stdin is not a terminal.
    pub async fn wait_for_quit_key(&self) {
        if !self.terminals.input {
            std::future::pending::<()>().await;
        }
        loop {
            let key = self.read(|input| {
                let mut key = [0_u8];
                let count = input.read(&mut key)?;
                Ok(String::from_utf8_lossy(&key[..count]).into_owned())
            });
            match key.await.as_deref() {
                // Without a key, the terminal was closed.
                Ok("q" | "Q" | "") | Err(_) => return,
                Ok(_) => {}
            }
        }
    }
}

impl SecondScreen<'_> {
    /// Shows what was written since the last page, and marks what has changed. `has_failed`: it is an error, with which
    /// the next page is not compared.
    pub fn show(&mut self, heading: &str, has_failed: bool) -> Result<(), CtlError> {
        let ui = self.ui;
        let Some(kept) = ui.page_output.lock().replace(PageOutput { text: String::new(), is_open: true }) else {
            return Ok(());
        };
        if !kept.is_open {
            self._keys = ui.terminals.input.then(|| EchoOff::new(LocalFlags::ICANON)).flatten();
            write(&ui.out, &[OPEN])?;
        }
        let size = ui.screen().unwrap_or((u16::MAX, u16::MAX));
        let lines = page(&ui.paint(Tone::Quiet, heading), &kept.text, &self.before, size, ui.stdout_style().styled);
        // One write for all lines, and each is cleared right before it is written, so that nothing flickers.
        let rest = if lines.len() < usize::from(size.0) { "\n\x1b[J" } else { "" };
        write(&ui.out, &["\x1b[H\x1b[K", &lines.join("\n\x1b[K"), rest])?;
        if !has_failed {
            self.before = kept.text;
        }
        Ok(())
    }
}

impl Drop for SecondScreen<'_> {
    fn drop(&mut self) {
        let Some(kept) = self.ui.page_output.lock().take() else { return };
        // Without a page, the text contains the warnings of a command that has failed at once.
        let _ = if kept.is_open { write(&self.ui.out, &[CLOSE]) } else { write(&self.ui.out, &[&kept.text]) };
    }
}
