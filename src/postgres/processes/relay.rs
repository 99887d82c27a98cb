//! Passes a program's error output on to the agent's, and keeps a copy of some lines in memory. The agent cannot read
//! its own output back from systemd's journal or a container's log.
//!
//! A shell does the work, because the program may outlive the agent. The shell ends when nobody can write to it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;
use tokio::time::timeout;

/// `$1` is the number of lines to copy, or -1. The copy begins again after 1000 lines, which limits its size. `cat` is
/// repeated after a failed write, so that a full disk does not end the program's output for good.
const SCRIPT: &str = r#"trap '' HUP INT TERM PIPE TTOU
exec 3<&0
{
  n=0
  while [ "$n" != "$1" ] && { IFS= read -r line || [ -n "$line" ]; }; do
    n=$((n + 1))
    [ $((n % 1000)) != 0 ] || command exec >/proc/self/fd/1
    printf '%s\n' "$line"
    printf '%s\n' "$line" >&2
  done
  while cat >&2; [ $? = 1 ]; do :; done
} <&3 &"#;

/// Time limit for the start of the shell.
const START_LIMIT: Duration = Duration::from_secs(2);

/// How long the shell may need for the last lines of a program that has ended.
const DRAIN: Duration = Duration::from_millis(200);

/// How much of the end of a file is read, in bytes.
const TAIL_BYTES: u64 = 256 << 10;

/// The lines of which a relay keeps a copy.
#[derive(Clone, Copy)]
pub(crate) enum KeptLines {
    /// This many, fewer than 1000. The later lines pass at full speed.
    First(u16),
    Last,
}

/// The copy that a relay makes.
pub(crate) struct RelayedOutput(File);

impl RelayedOutput {
    /// Starts a relay, and returns the stream for the program. `None`: the program must write directly.
    pub(crate) async fn start(kept: KeptLines) -> Option<(Self, Stdio)> {
        let copy = File::from(memfd_create("pgherd-output", MemfdFlags::CLOEXEC).ok()?);
        let (reader, writer) = io::pipe().ok()?;
        let count = match kept {
            KeptLines::First(count) => i32::from(count),
            KeptLines::Last => -1,
        };
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", SCRIPT, "pgherd-relay", &count.to_string()]).current_dir("/").process_group(0);
        shell.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        shell.stdin(reader).stdout(copy.try_clone().ok()?).kill_on_drop(true);
        timeout(START_LIMIT, shell.status()).await.ok()?.ok()?.success().then(|| (Self(copy), writer.into()))
    }

    /// Returns what a program that has ended wrote last. The text may contain secrets.
    pub(crate) async fn text(&self) -> String {
        tokio::time::sleep(DRAIN).await;
        last_lines(&self.0).unwrap_or_default()
    }
}

/// Reads the end of a file, from the beginning of a line.
pub(crate) fn last_lines(file: &File) -> io::Result<String> {
    let length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut bytes = vec![0; usize::try_from(length - start).unwrap_or_default()];
    file.read_exact_at(&mut bytes, start)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(if start == 0 { &*text } else { text.split_once('\n').unwrap_or_default().1 }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_relay_keeps_the_first_or_the_last_lines() {
        for (kept, expected) in [(KeptLines::First(2), "1\n2\n"), (KeptLines::Last, "1000\n1001\nend\n")] {
            let (output, stream) = RelayedOutput::start(kept).await.unwrap();
            let ended = Command::new("/bin/sh").args(["-c", "seq 1001; printf end"]).stdout(stream).status().await;
            assert!(ended.unwrap().success());
            timeout(Duration::from_secs(30), async { while output.text().await != expected {} }).await.unwrap();
        }
    }
}
