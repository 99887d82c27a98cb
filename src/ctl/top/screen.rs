//! The terminal of `top`: its second screen, its keys, and the commands that use the normal screen in between.

use std::io::{self, stdout};
use std::path::Path;

use clap::ValueEnum;
use crossterm::event::{Event, EventStream, KeyEvent, KeyEventKind};
use crossterm::execute;
use crossterm::terminal::{BeginSynchronizedUpdate, EndSynchronizedUpdate, EnterAlternateScreen, enable_raw_mode};
use futures::StreamExt;
use ratatui::backend::CrosstermBackend;
use ratatui::{DefaultTerminal, Frame};

use crate::{Context, CtlError};

/// The second screen of the terminal. When dropped, also after a panic, the terminal is as before.
pub(crate) struct Screen {
    terminal: DefaultTerminal,
    /// `None` while a command reads the keys.
    keys: Option<EventStream>,
}

fn failed(error: io::Error) -> CtlError {
    CtlError::new("cannot use the terminal").because(error)
}

impl Screen {
    /// Switches to the second screen.
    pub(crate) fn open() -> Result<Self, CtlError> {
        Ok(Self { terminal: ratatui::try_init().map_err(failed)?, keys: Some(EventStream::new()) })
    }

    /// Shows what `draw` draws. Only the characters that have changed are written, and the terminal shows them
    /// together.
    pub(crate) fn draw(&mut self, draw: impl FnOnce(&mut Frame<'_>)) -> Result<(), CtlError> {
        let begun = execute!(stdout(), BeginSynchronizedUpdate);
        let drawn = begun.and_then(|()| self.terminal.draw(draw).map(drop));
        drawn.and_then(|()| execute!(stdout(), EndSynchronizedUpdate)).map_err(failed)
    }

    /// Waits for a key, or for a new size of the terminal (`Some(None)`). `None`: the terminal was closed.
    pub(crate) async fn next_key(&mut self) -> Option<Option<KeyEvent>> {
        loop {
            match self.keys.as_mut()?.next().await?.ok()? {
                Event::Key(key) if key.kind == KeyEventKind::Press => return Some(Some(key)),
                Event::Resize(..) => return Some(None),
                Event::Key(_) | Event::FocusGained | Event::FocusLost | Event::Mouse(_) | Event::Paste(_) => {}
            }
        }
    }

    /// Runs a command of this program on the normal screen, and waits for a key after it.
    ///
    /// The command is a process of its own: it asks its questions as always, and Ctrl-C ends it alone. It has the
    /// terminal, the environment and the options of this process. If this process is killed, the command continues,
    /// as a request does after Ctrl-C.
    pub(crate) async fn run(&mut self, context: &Context<'_>, words: &[String]) -> Result<(), CtlError> {
        let ui = context.ui;
        self.keys = None;
        self.terminal.show_cursor().map_err(failed)?;
        ratatui::try_restore().map_err(failed)?;
        ui.message(&format!("$ pgherdctl {}", words.join(" ")))?;
        ui.lend_terminal(true);
        let mut command = tokio::process::Command::new(own_program().map_err(failed)?);
        let status = command.arg0("pgherdctl").args(global_options(context)).args(words).status().await;
        if let Err(error) = status {
            ui.warn(&format!("the command cannot be started: {error}"))?;
        }
        ui.message("")?;
        ui.message("Press a key to go back.")?;
        enable_raw_mode().map_err(failed)?;
        self.keys = Some(EventStream::new());
        while let Some(None) = self.next_key().await {}
        ui.lend_terminal(false);
        execute!(stdout(), EnterAlternateScreen).map_err(failed)?;
        // A new terminal draws every character. `clear` would ask the terminal for the cursor, which not every one
        // answers.
        self.terminal = ratatui::Terminal::new(CrosstermBackend::new(stdout())).map_err(failed)?;
        Ok(())
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.terminal.show_cursor();
        ratatui::restore();
    }
}

/// The path of this program. On Linux, it also works after the file was replaced by another version.
fn own_program() -> io::Result<std::path::PathBuf> {
    let running = Path::new("/proc/self/exe");
    if running.exists() { Ok(running.to_owned()) } else { std::env::current_exe() }
}

/// The options before the command's name, so that the command works on the same cluster in the same way.
fn global_options(context: &Context<'_>) -> Vec<String> {
    let global = &context.global;
    let color = global.extended.color.to_possible_value().map(|value| value.get_name().to_owned());
    let timeout = global.extended.timeout.map(|timeout| timeout.as_secs_f64().to_string());
    let options = [
        ("--config-file", global.config_file.clone()),
        ("--dcs-url", global.dcs_url.clone()),
        ("--context", global.extended.context.clone()),
        ("--timeout", timeout),
        ("--color", color),
    ];
    let given = options.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?]));
    given.flatten().chain(global.insecure.then(|| "--insecure".to_owned())).collect()
}
