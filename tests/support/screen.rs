//! A terminal for tests, with keys and a screen.

use std::io::{Read as _, Write as _};
use std::num::NonZeroU16;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;

use super::wait::Wait;

const ROWS: NonZeroU16 = NonZeroU16::new(24).unwrap();
const COLUMNS: NonZeroU16 = NonZeroU16::new(80).unwrap();

/// A shell command in a terminal, which interprets what the command writes.
pub struct Terminal {
    child: Child,
    input: ChildStdin,
    output: Arc<Mutex<(vt100::Parser, Vec<u8>)>>,
}

impl Terminal {
    /// Runs the shell command with this home directory.
    pub fn start(line: &str, home: &Path) -> Self {
        let line = format!("stty rows {ROWS} cols {COLUMNS}; {line}");
        let mut command = Command::new("timeout");
        command.args(["120", "script", "-qec", &line, "/dev/null"]).env_clear().env("HOME", home);
        command.env("TERM", "xterm").env("PATH", "/usr/bin:/bin").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (input, mut stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let output = Arc::new(Mutex::new((vt100::Parser::new(ROWS, COLUMNS, 0), Vec::new())));
        let shared = Arc::clone(&output);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = stdout.read(&mut bytes) {
                let (parser, all) = &mut *shared.lock();
                parser.process(&bytes[..count]);
                all.extend_from_slice(&bytes[..count]);
            }
        });
        Self { child, input, output }
    }

    pub fn press(&mut self, keys: &str) {
        self.input.write_all(keys.as_bytes()).unwrap();
        self.input.flush().unwrap();
    }

    pub fn screen(&self) -> String {
        self.output.lock().0.screen().contents()
    }

    /// The number of bytes that were written so far, and how often the screen was cleared.
    pub fn written(&self) -> (usize, usize) {
        let (_, all) = &*self.output.lock();
        (all.len(), all.windows(4).filter(|bytes| bytes == b"\x1b[2J").count())
    }

    /// Whether the second screen is shown.
    pub fn is_second_screen(&self) -> bool {
        self.output.lock().0.screen().alternate_screen()
    }

    /// Everything that was written so far.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().1).into_owned()
    }

    /// Waits until the screen contains this text.
    pub fn wait_for(&self, text: &str) -> String {
        self.wait_for_count(text, 1)
    }

    /// Waits until the screen contains this text at least `count` times.
    pub fn wait_for_count(&self, text: &str, count: usize) -> String {
        let mut wait = Wait::at_most(Duration::from_secs(60));
        loop {
            let screen = self.screen();
            if screen.matches(text).count() >= count {
                return screen;
            }
            assert!(wait.pause_thread(), "`{text}` does not appear:\n{screen}");
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // `timeout` passes the signal on to `script`, whose end closes the terminal. This ends the command.
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM);
        let _ = self.child.wait();
    }
}
