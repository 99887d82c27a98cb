//! Records a failover for the README: what `pgherdctl top` shows while the leader loses its agent and its PostgreSQL.
//!
//! `make recording` writes `docs/failover.svg`, a picture of the last screen, and `docs/failover.cast`, which
//! `asciinema play` shows. It takes about two minutes.

#![allow(clippy::unwrap_used, reason = "a failed step is a failed run")]
#![allow(clippy::disallowed_methods, reason = "processes use the real clock")]
#![allow(clippy::print_stdout, reason = "the names of the written files")]

mod svg;

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;

/// Rows and columns of the recorded terminal.
const SIZE: (u16, u16) = (18, 80);

/// Rows and columns of the demo's terminal. Its long lines must fit.
const DEMO_SIZE: (u16, u16) = (60, 300);

/// Time limit for a change on a screen.
const LIMIT: Duration = Duration::from_secs(150);

/// Time before the recording, in which `top` collects values for its curves.
const WARM_UP: Duration = Duration::from_secs(65);

/// Recorded time before the fault, and after the failover. The demo starts the killed programs again after 30 s.
const SHOWN: Duration = Duration::from_secs(8);

/// Each written file must be smaller, in bytes.
const MAX_SIZE: usize = 100_000;

/// What a command has written to its terminal.
struct Output {
    parser: vt100::Parser,
    events: Vec<(Instant, Vec<u8>)>,
}

/// A shell command in a terminal. Dropping this presses Ctrl-C and waits for its end.
struct Terminal {
    child: Child,
    input: ChildStdin,
    output: Arc<Mutex<Output>>,
}

impl Terminal {
    fn start(line: &str, (rows, columns): (u16, u16)) -> Self {
        let line = format!("stty rows {rows} cols {columns}; {line}");
        let mut command = Command::new("timeout");
        // `script` provides the terminal. If it is stopped, the terminal is closed, which stops the command.
        command.args(["--kill-after=60", "400", "script", "-qec", &line, "/dev/null"]).env_remove("NO_COLOR");
        command.env("SHELL", "/bin/sh").env("TERM", "xterm-256color").env("LC_ALL", "C.UTF-8").env("TZ", "UTC");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, mut stdout) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let parser = vt100::Parser::new(rows.try_into().unwrap(), columns.try_into().unwrap(), 0);
        let output = Arc::new(Mutex::new(Output { parser, events: Vec::new() }));
        let shared = Arc::clone(&output);
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = stdout.read(&mut bytes) {
                let mut output = shared.lock();
                output.parser.process(&bytes[..count]);
                output.events.push((Instant::now(), bytes[..count].to_vec()));
            }
        });
        Self { child, input, output }
    }

    /// Waits until the screen fulfils the condition, and returns it. `what` names the condition in the panic message.
    fn wait(&self, what: &str, is_so: impl Fn(&str) -> bool) -> String {
        let give_up = Instant::now() + LIMIT;
        loop {
            let screen = self.output.lock().parser.screen().contents();
            if is_so(&screen) {
                return screen;
            }
            assert!(Instant::now() < give_up, "not within {LIMIT:?}: {what}\n{screen}");
            sleep(Duration::from_millis(50));
        }
    }

    /// Begins the recording with the present screen.
    fn record(&self) {
        let mut output = self.output.lock();
        let screen = output.parser.screen().state_formatted();
        output.events = vec![(Instant::now(), screen.into_bytes())];
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.input.write_all(b"\x03").and_then(|()| self.input.flush());
        let _ = self.child.wait();
    }
}

/// The leader that the first line of `top` names.
fn leader(screen: &str) -> Option<&str> {
    screen.lines().next()?.split("  ").find_map(|part| part.strip_suffix(" leads"))
}

/// The recording in version 2 of asciinema's format.
fn asciicast(events: &[(Instant, Vec<u8>)]) -> String {
    let (rows, columns) = SIZE;
    let title = "pgherdctl top: the leader loses its agent and its PostgreSQL";
    let mut text = json!({"version": 2, "width": columns, "height": rows, "title": title}).to_string() + "\n";
    let mut bytes = Vec::new();
    for (time, more) in events {
        bytes.extend_from_slice(more);
        // The last character may be incomplete. Its rest is in the next event.
        let complete = std::str::from_utf8(&bytes).map_or_else(|error| error.valid_up_to(), str::len);
        let data = String::from_utf8(bytes.drain(..complete).collect()).unwrap();
        let seconds = (*time - events[0].0).as_millis() as f64 / 1000.0;
        text += &format!("{}\n", json!([seconds, "o", data]));
    }
    text
}

fn write(name: &str, text: &str) {
    assert!(text.len() < MAX_SIZE, "{name} would have {} bytes, more than {MAX_SIZE}", text.len());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name);
    fs::write(&path, text).unwrap();
    println!("{}: {} bytes", path.display(), text.len());
}

fn main() {
    // PostgreSQL's user must reach it, and the path of a Unix socket may not be long.
    let dir = tempfile::Builder::new().prefix("pgherd-recording-").tempdir_in("/tmp").unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let line = format!("{} demo --dir {}", env!("CARGO_BIN_EXE_pgherd"), dir.path().display());
    let demo = Terminal::start(&line, DEMO_SIZE);
    let screen = demo.wait("the demo shows the cluster", |screen| screen.contains("# with its agent"));

    // The demo prints commands for this cluster.
    let command = |part: &str| screen.lines().map(str::trim).find(|line| line.contains(part)).unwrap();
    let (kill, psql) = (command("# with its agent"), command("postgresql://"));
    let ctl = command("ctl.yml switchover").trim_end_matches("switchover");
    let sql = "SELECT pg_logical_emit_message(false, 'demo', repeat('x', (random() * 200000)::int))";
    let _load = Terminal::start(&format!("trap exit INT; while sleep 0.1; do {psql} -qXtc \"{sql}\"; done"), SIZE);
    let top = Terminal::start(&format!("{ctl} top"), SIZE);
    let before = top.wait("`top` names the leader", |screen| leader(screen).is_some());
    sleep(WARM_UP);

    top.record();
    sleep(SHOWN);
    assert!(Command::new("sh").args(["-c", kill]).status().unwrap().success(), "{kill}");
    top.wait("another member leads", |screen| leader(screen).is_some_and(|name| Some(name) != leader(&before)));
    sleep(SHOWN);
    let output = top.output.lock();
    write("failover.cast", &asciicast(&output.events));
    write("failover.svg", &svg::picture(output.parser.screen()));
}
