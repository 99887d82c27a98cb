//! The terminal: questions without echo, and lines of output.

use std::io::Write as _;

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};

use super::spawn;

use pgherd_cluster::printable;

/// Disables the echo of typed text until dropped. Ctrl-C ends a process without dropping anything, so the program must
/// wait for it (`tokio::signal::ctrl_c`) and drop this then.
pub struct EchoOff(Termios);

impl EchoOff {
    /// `more`: what else to disable. Without `ICANON`, a key can be read as soon as it is pressed. `None`: stdin is no
    /// terminal.
    pub fn new(more: LocalFlags) -> Option<Self> {
        let before = tcgetattr(std::io::stdin()).ok()?;
        let mut changed = before.clone();
        changed.local_flags.remove(LocalFlags::ECHO | more);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &changed).ok()?;
        Some(Self(before))
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Asks a question on stderr, and reads a line from stdin, on a terminal without echo. A thread reads it, so that
/// Ctrl-C can drop this future.
pub async fn read_password(question: &str) -> std::io::Result<String> {
    let echo_off = EchoOff::new(LocalFlags::empty());
    eprint_now(question)?;
    let read = spawn::blocking(|| {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map(|_| line)
    });
    let line = read.await.map_err(std::io::Error::other)?;
    if echo_off.is_some() {
        // The typed newline was not shown either.
        eprint_now("\n")?;
    }
    Ok(line?.trim_end_matches(['\r', '\n']).to_owned())
}

fn eprint_now(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stderr().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints a line to stdout. Write errors are ignored: a command must still end its processes when the terminal or pipe
/// is closed. Control characters are escaped.
pub fn print_line(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{}", printable::lines(text));
    let _ = out.flush();
}

/// Like [`print_line`], to stderr.
pub fn print_message(text: &str) {
    let _ = eprint_now(&format!("{}\n", printable::lines(text)));
}

/// Prints the result of a command to stdout. A reader that has ended is no error, but a full disk is.
pub fn print_result(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(std::io::Error::new(error.kind(), format!("the output cannot be written: {error}")))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}
