//! The terminal: all output and all questions go through this module.
//!
//! Data goes to stdout, everything else to stderr. patronictl prints messages and prompts to stdout, too, so they go
//! through [`Ui::message`], which selects the stream.
//!
//! Names, states and error texts come from the DCS, from members and from PostgreSQL. Every method here escapes their
//! control characters (see [`printable`]); only those named `…_styled` let colours pass, and their callers escape the
//! text before they colour it.
//!
//! Output for a pipe whose reader has ended is dropped, so that it changes neither what a command does nor its exit
//! code. Only a question fails then, and a command without an end asks [`Ui::has_reader`]. The same holds for a full
//! disk, except for stdout of a command whose output is its purpose.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use parking_lot::Mutex;

use pgherd_cluster::printable;
use pgherd_io::clock::{Clock, SystemClock};

use super::Personality;
use super::error::{CtlError, ErrorKind};
use super::output::colour::{self, ColorChoice};

mod fold;
pub(super) mod questions;
pub(super) mod screen;

type Output = Arc<Mutex<Box<dyn Write + Send>>>;
type Input = Arc<Mutex<Box<dyn BufRead + Send>>>;

/// The meaning of a piece of text; it selects the colour. The text must be clear without colours, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// No problem.
    Good,
    /// A warning.
    Warn,
    /// An error or a critical problem.
    Bad,
    /// Less important text.
    Quiet,
    /// What to do next.
    Hint,
    /// A heading.
    Strong,
}

impl Tone {
    fn style(self) -> console::Style {
        let style = console::Style::new();
        match self {
            Self::Good => style.green(),
            Self::Warn => style.yellow(),
            Self::Bad => style.red().bold(),
            Self::Quiet => style.dim(),
            Self::Hint => style.cyan(),
            Self::Strong => style.bold(),
        }
    }
}

/// Which of the three streams are terminals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terminals {
    /// stdin.
    pub input: bool,
    /// stdout.
    pub output: bool,
    /// stderr.
    pub errors: bool,
}

/// The terminal of the operator.
pub struct Ui {
    personality: Personality,
    out: Output,
    err: Output,
    input: Input,
    terminals: Terminals,
    /// Whether stdout and stderr are coloured.
    colours: [AtomicBool; 2],
    /// Whether the terminal supports no cursor movement.
    is_dumb: AtomicBool,
    /// The local time zone. Most commands do not need it, and to find its name, the library lists all time zones.
    zone: OnceLock<TimeZone>,
    asking: AtomicBool,
    /// Whether this is the terminal of the process, so that Ctrl-C applies; `false` in tests.
    is_real: bool,
    /// Whether another program has the terminal now, so that Ctrl-C is meant for that one.
    is_lent: AtomicBool,
    /// Whether a write to stdout has failed.
    is_unread: AtomicBool,
    /// Whether the command changes something, which matters more than its output.
    is_changing: AtomicBool,
    /// The spinner that is shown now.
    spinner: Mutex<Option<indicatif::WeakProgressBar>>,
    /// What a repeated command writes, if it uses the terminal's second screen.
    page_output: Mutex<Option<screen::PageOutput>>,
}

impl Ui {
    /// The terminal of this process.
    pub fn terminal(personality: Personality) -> Self {
        let (input, out, err) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
        let terminals = Terminals { input: input.is_terminal(), output: out.is_terminal(), errors: err.is_terminal() };
        Self {
            personality,
            out: Arc::new(Mutex::new(Box::new(out))),
            err: Arc::new(Mutex::new(Box::new(err))),
            input: Arc::new(Mutex::new(Box::new(BufReader::new(input)))),
            terminals,
            colours: [false, false].map(AtomicBool::new),
            is_dumb: AtomicBool::new(false),
            zone: OnceLock::new(),
            asking: AtomicBool::new(false),
            is_real: true,
            is_lent: AtomicBool::new(false),
            is_unread: AtomicBool::new(false),
            is_changing: AtomicBool::new(false),
            spinner: Mutex::new(None),
            page_output: Mutex::new(None),
        }
    }

    /// A terminal for tests. `input` contains the text to type; if it is empty, stdin is not a terminal. The output is
    /// captured.
    pub fn captured(personality: Personality, input: &str) -> (Self, Captured) {
        let captured = Captured::default();
        let typed = std::io::Cursor::new(input.to_owned().into_bytes());
        let ui = Self {
            out: Arc::new(Mutex::new(Box::new(captured.out.clone()))),
            err: Arc::new(Mutex::new(Box::new(captured.err.clone()))),
            input: Arc::new(Mutex::new(Box::new(typed))),
            terminals: Terminals { input: !input.is_empty(), ..Terminals::default() },
            is_real: false,
            ..Self::terminal(personality)
        };
        (ui, captured)
    }

    /// Replaces the time zone, for tests.
    pub fn with_zone(self, zone: TimeZone) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// Decides whether stdout and stderr are coloured, each for itself.
    pub fn choose_color(&self, choice: ColorChoice, environment: &BTreeMap<String, String>) {
        let streams = [self.terminals.output, self.terminals.errors];
        for (colour, is_terminal) in self.colours.iter().zip(streams) {
            colour.store(choice.is_used(is_terminal, environment), Ordering::Relaxed);
        }
        self.is_dumb.store(colour::is_dumb(environment), Ordering::Relaxed);
    }

    /// Whether messages on stderr are coloured.
    pub fn colours_messages(&self) -> bool {
        self.colours[1].load(Ordering::Relaxed)
    }

    /// Whether the program behaves as pgherdctl or as patronictl.
    pub fn personality(&self) -> Personality {
        self.personality
    }

    /// Which of the three streams are terminals.
    pub fn terminals(&self) -> Terminals {
        self.terminals
    }

    /// The current time.
    pub fn timestamp(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH.checked_add(SystemClock.since_epoch()).unwrap_or(Timestamp::UNIX_EPOCH)
    }

    /// The current time in the local time zone.
    pub fn now(&self) -> ZonedDateTime {
        self.timestamp().to_zoned_datetime(self.zone.get_or_init(TimeZone::system).clone())
    }

    /// The local time as `2026-01-31 12:00:00`.
    pub fn now_text(&self) -> String {
        self.now().strftime("%Y-%m-%d %H:%M:%S").to_string()
    }

    /// Width of the terminal on stdout in columns; `None` if stdout is not a terminal.
    pub fn width(&self) -> Option<u16> {
        self.screen().map(|(_, columns)| columns)
    }

    /// Rows and columns of the terminal on stdout; `None` if stdout is not a terminal.
    pub fn screen(&self) -> Option<(u16, u16)> {
        self.terminals.output.then(|| console::Term::stdout().size_checked()).flatten()
    }

    /// Waits for Ctrl-C. Ignores it while another program has the terminal.
    pub async fn wait_for_interrupt(&self) {
        loop {
            if !self.is_real || tokio::signal::ctrl_c().await.is_err() {
                std::future::pending().await
            }
            if !self.is_lent.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    /// Notes that another program begins or ends to use the terminal.
    pub fn lend_terminal(&self, is_lent: bool) {
        self.is_lent.store(is_lent, Ordering::Relaxed);
    }

    /// Width and colours of tables on stdout.
    pub fn stdout_style(&self) -> super::render::TermStyle {
        let styled = self.colours[0].load(Ordering::Relaxed);
        let has_links = styled && self.terminals.output;
        super::render::TermStyle { width: self.width(), styled, has_links, now: self.timestamp().as_second() }
    }

    /// Width of the terminal on stderr in columns; `None` if stderr is not a terminal.
    fn message_width(&self) -> Option<u16> {
        let screen = self.terminals.errors.then(|| console::Term::stderr().size_checked()).flatten();
        screen.map(|(_, columns)| columns)
    }

    /// Breaks the lines between words for a terminal of this width. As patronictl, does not break them.
    fn folded<'t>(&self, text: &'t str, width: Option<u16>) -> Cow<'t, str> {
        match width.filter(|_| self.personality.has_terminal_features()) {
            Some(width) => Cow::Owned(fold::fold(text, usize::from(width))),
            None => Cow::Borrowed(text),
        }
    }

    /// Width and colours of tables on stderr.
    pub fn stderr_style(&self) -> super::render::TermStyle {
        let (width, now) = (self.message_width(), self.timestamp().as_second());
        let styled = self.colours_messages();
        super::render::TermStyle { width, styled, has_links: styled && self.terminals.errors, now }
    }

    /// Prints data and a newline to stdout.
    pub fn data(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.out, &[&printable::lines(text), "\n"])
    }

    /// Prints data to stdout without a newline.
    pub fn data_raw(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.out, &[&printable::lines(text)])
    }

    /// Prints coloured data and a newline to stdout.
    pub fn data_styled(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.out, &[&printable::coloured(text), "\n"])
    }

    /// Prints the result of a command to stdout.
    pub fn result(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.out, &[&self.folded(&self.escape(text), self.width()), "\n"])
    }

    /// Prints a message: to stderr, or to stdout as patronictl.
    pub fn message(&self, text: &str) -> Result<(), CtlError> {
        self.put(self.messages(), &[&self.folded(&self.escape(text), self.message_width()), "\n"])
    }

    /// Like [`Ui::message`], for a statement that is to be pasted: a line break could fall into a quoted name.
    pub fn verbatim(&self, text: &str) -> Result<(), CtlError> {
        self.put(self.messages(), &[&self.escape(text), "\n"])
    }

    /// Like [`Ui::message`], for coloured text.
    pub fn message_styled(&self, text: &str) -> Result<(), CtlError> {
        self.put(self.messages(), &[&printable::coloured(text), "\n"])
    }

    /// Escapes the control characters of a text, and indents its further lines, so that none looks like a message of
    /// this program. As patronictl, does not indent them.
    fn escape<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if self.personality.has_python_messages() { printable::lines(text) } else { printable::message(text) }
    }

    /// Prints a warning to stderr.
    pub fn warn(&self, text: &str) -> Result<(), CtlError> {
        if self.personality.has_python_messages() {
            return self.log("WARNING", text);
        }
        self.labelled(Tone::Warn, "warning:", text)
    }

    /// Prints the next step to stderr.
    pub fn hint(&self, text: &str) -> Result<(), CtlError> {
        self.labelled(Tone::Hint, "next:", text)
    }

    /// Prints a log line to stderr in patronictl's format.
    pub fn log(&self, level: &str, text: &str) -> Result<(), CtlError> {
        let time = self.now().strftime("%Y-%m-%d %H:%M:%S,%3f").to_string();
        self.error_message(&format!("{time} - {level} - {text}"))
    }

    /// Prints a message to stderr, also as patronictl.
    pub fn error_message(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.err, &[&self.folded(&self.escape(text), self.message_width()), "\n"])
    }

    /// Prints a message to stderr after a coloured label such as `warning:`.
    pub fn labelled(&self, tone: Tone, label: &str, text: &str) -> Result<(), CtlError> {
        let line = format!("{} {}", self.paint(tone, label), self.escape(text));
        self.put(&self.err, &[&self.folded(&line, self.message_width()), "\n"])
    }

    /// Like [`Ui::error_message`], for coloured text.
    pub fn error_message_styled(&self, text: &str) -> Result<(), CtlError> {
        self.put(&self.err, &[&self.folded(&printable::coloured(text), self.message_width()), "\n"])
    }

    /// Clears the screen if stdout is a terminal, as patronictl does before it repeats a table.
    pub fn clear_screen(&self) -> Result<(), CtlError> {
        if self.terminals.output { self.put(&self.out, &["\x1b[2J\x1b[1;1H"]) } else { Ok(()) }
    }

    /// Colours a text for a message, if messages are coloured.
    pub fn paint(&self, tone: Tone, text: &str) -> String {
        let is_used = self.colours_messages() && self.personality.has_terminal_features();
        if is_used { tone.style().force_styling(true).apply_to(text).to_string() } else { text.to_owned() }
    }

    /// Shows a spinner with this message until the result is dropped. Shows nothing if stderr is not a terminal.
    pub fn progress(&self, message: &str) -> Progress {
        let is_moving = !self.is_dumb.load(Ordering::Relaxed) && !self.shows_page();
        if !self.terminals.errors || !is_moving || !self.personality.has_terminal_features() {
            return Progress(None);
        }
        // The library's default characters are not ASCII, and a serial console does not show them.
        let style = indicatif::ProgressStyle::default_spinner().tick_chars("-\\|/ ");
        let bar = indicatif::ProgressBar::new_spinner().with_style(style);
        bar.set_message(printable::line(message).into_owned());
        bar.enable_steady_tick(std::time::Duration::from_millis(120));
        *self.spinner.lock() = Some(bar.downgrade());
        Progress(Some(bar))
    }

    /// `false`: the reader of stdout has ended, and so should a command that would print for ever.
    pub(crate) fn has_reader(&self) -> bool {
        !self.is_unread.load(Ordering::Relaxed)
    }

    /// From now on, the command goes on if stdout cannot be written.
    pub(crate) fn begin_change(&self) {
        self.is_changing.store(true, Ordering::Relaxed);
    }

    /// Writes escaped text, or drops it.
    fn put(&self, output: &Output, parts: &[&str]) -> Result<(), CtlError> {
        let Some(error) = self.deliver(output, parts).err().filter(|_| Arc::ptr_eq(output, &self.out)) else {
            return Ok(());
        };
        let was_unread = self.is_unread.swap(true, Ordering::Relaxed);
        match error.kind == ErrorKind::ClosedPipe {
            false if !self.is_changing.load(Ordering::Relaxed) => Err(error),
            false if !was_unread => self.warn(&format!("{}: {}", error.message, error.causes().join(": "))),
            true | false => Ok(()),
        }
    }

    /// Writes escaped text, and hides the spinner while it does. With a second screen, keeps it for the next page.
    fn deliver(&self, output: &Output, parts: &[&str]) -> Result<(), CtlError> {
        if self.keep_for_page(output, parts) {
            return Ok(());
        }
        let spinner = self.spinner.lock().as_ref().and_then(|bar| bar.upgrade());
        match spinner {
            Some(bar) => bar.suspend(|| write(output, parts)),
            None => write(output, parts),
        }
    }

    /// The stream for messages and prompts.
    fn messages(&self) -> &Output {
        if self.personality.has_python_messages() { &self.out } else { &self.err }
    }
}

fn write(output: &Output, parts: &[&str]) -> Result<(), CtlError> {
    let mut stream = output.lock();
    let all = parts.iter().try_for_each(|part| stream.write_all(part.as_bytes()));
    all.and_then(|()| stream.flush()).map_err(CtlError::output)
}

/// A spinner. It disappears when dropped.
pub struct Progress(Option<indicatif::ProgressBar>);

impl Progress {
    /// Changes the message.
    pub fn set(&self, message: &str) {
        if let Some(bar) = &self.0 {
            bar.set_message(printable::line(message).into_owned());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// The output of a captured terminal.
#[derive(Clone, Debug, Default)]
pub struct Captured {
    out: Buffer,
    err: Buffer,
}

impl Captured {
    /// Everything on stdout so far.
    pub fn stdout(&self) -> String {
        self.out.text()
    }

    /// Everything on stderr so far.
    pub fn stderr(&self) -> String {
        self.err.text()
    }
}

#[derive(Clone, Debug, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock()).into_owned()
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
