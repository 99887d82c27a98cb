//! Output of the demo. Write errors are ignored: the demo must still stop its processes when the terminal or pipe is
//! closed. Control characters are escaped, because messages contain text from PostgreSQL and the store.

use std::io::{IsTerminal as _, Write as _};

use pgherd_cluster::printable;

/// Prints a status message to stderr.
pub(super) fn note(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "demo: {}", printable::message(text));
}

/// Prints a status message on a new line: after Ctrl-C, the terminal's cursor is behind the echoed `^C`.
pub(super) fn note_on_new_line(text: &str) {
    if std::io::stderr().is_terminal() {
        let _ = writeln!(std::io::stderr().lock());
    }
    note(text);
}
