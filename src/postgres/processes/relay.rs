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

use super::process_tree::processes;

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

/// Copies all output. `tee` gives the copy up at 64 MB (blocks of 512 bytes), and goes on with the output.
const TEE_SCRIPT: &str = r"trap '' HUP INT TERM PIPE TTOU XFSZ
exec 3<&0 4>&1
{ ulimit -f 131072 && tee -a /proc/self/fd/4; exec cat; } <&3 >&2 &";

/// The name of the copy in `/proc`.
const COPY_NAME: &str = "pgherd-output";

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
    /// The reader must empty the copy from time to time. The agent's output must be no file, because the limit for the
    /// size of the copy would apply to that file, too.
    All,
}

/// The copy that a relay makes.
pub(crate) struct RelayedOutput(File);

impl RelayedOutput {
    /// Starts a relay, and returns the stream for the program. `None`: the program must write directly.
    pub(crate) async fn start(kept: KeptLines) -> Option<(Self, Stdio)> {
        let copy = File::from(memfd_create(COPY_NAME, MemfdFlags::CLOEXEC).ok()?);
        let (reader, writer) = io::pipe().ok()?;
        let (script, count) = match kept {
            KeptLines::First(count) => (SCRIPT, i32::from(count)),
            KeptLines::Last => (SCRIPT, -1),
            KeptLines::All => (TEE_SCRIPT, -1),
        };
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script, "pgherd-relay", &count.to_string()]).current_dir("/").process_group(0);
        shell.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        shell.stdin(reader).stdout(copy.try_clone().ok()?).kill_on_drop(true);
        timeout(START_LIMIT, shell.status()).await.ok()?.ok()?.success().then(|| (Self(copy), writer.into()))
    }

    /// Finds the relay with [`KeptLines::All`] that an earlier agent has started for this process.
    pub(crate) fn of_process(pid: i32) -> Option<Self> {
        let target = |pid: i32, descriptor: u8| std::fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).ok();
        let pipe = target(pid, 2)?;
        let has_copy = |pid| target(pid, 4).is_some_and(|path| path.to_string_lossy().contains(COPY_NAME));
        let relay = processes().into_iter().find(|it| target(it.pid, 3).as_ref() == Some(&pipe) && has_copy(it.pid))?;
        File::options().read(true).write(true).open(format!("/proc/{}/fd/4", relay.pid)).ok().map(Self)
    }

    /// The copy.
    pub(crate) fn file(&self) -> &File {
        &self.0
    }

    /// Returns what a program that has ended wrote last. The text may contain secrets.
    pub(crate) async fn text(&self) -> String {
        tokio::time::sleep(DRAIN).await;
        last_lines(&self.0, 0).map(|(text, _)| text).unwrap_or_default()
    }
}

/// Reads the end of a file after the offset `after`, from the beginning of a line. Also returns the file's length.
pub(crate) fn last_lines(file: &File, after: u64) -> io::Result<(String, u64)> {
    let length = file.metadata()?.len();
    let after = if after > length { 0 } else { after };
    let start = length.saturating_sub(TAIL_BYTES).max(after);
    let mut bytes = vec![0; usize::try_from(length - start).unwrap_or_default()];
    file.read_exact_at(&mut bytes, start)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok((if start == after { &*text } else { text.split_once('\n').unwrap_or_default().1 }.to_owned(), length))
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

    #[tokio::test]
    async fn a_later_agent_finds_the_copy_and_may_empty_it() {
        use tokio::io::AsyncWriteExt as _;

        let (_, stream) = RelayedOutput::start(KeptLines::All).await.unwrap();
        let mut program = Command::new("/bin/sh");
        let mut program = program.args(["-c", "cat >&2"]).stdin(Stdio::piped()).stderr(stream).spawn().unwrap();
        let output = RelayedOutput::of_process(program.id().unwrap().cast_signed()).unwrap();
        for line in [
            "a long line
",
            "short
",
        ] {
            program.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
            timeout(Duration::from_secs(30), async { while output.text().await != line {} }).await.unwrap();
            output.file().set_len(0).unwrap();
        }
        assert!(program.wait().await.unwrap().success());
    }
}
