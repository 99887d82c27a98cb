//! Runs the compiled program as a process, under the name `patronictl`, with recorded keys in an embedded store.

use std::io::Read as _;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use etcd_client::{Client, DeleteOptions};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgherd::dcs::layout::keys_from_dump;
use pgherd::store::access::StoreAccess;
use pgherd::store::{self, StoreError};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::cli::in_process::{CliOutput, fixtures, write_files};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgherdctl");

/// The address of the store in the recordings.
const RECORDED: &str = "127.0.0.1:22379";

/// An embedded store, and a directory with the files that command lines refer to.
pub(crate) struct CliProcess {
    directory: tempfile::TempDir,
    address: String,
    client: Client,
    _stop: oneshot::Sender<()>,
    _served: JoinHandle<Result<(), StoreError>>,
}

impl CliProcess {
    pub(crate) async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (stop, stopped) = oneshot::channel::<()>();
        let data = directory.path().join("store");
        let served = tokio::spawn(async move {
            let stopped = async {
                let _ = stopped.await;
            };
            store::serve(listener, &data, StoreAccess::default(), stopped).await
        });
        write_files(directory.path(), &address);
        symlink(PROGRAM, directory.path().join("patronictl")).unwrap();
        let client = Client::connect([address.as_str()], None).await.unwrap();
        Self { directory, address, client, _stop: stop, _served: served }
    }

    /// Replaces the keys of a cluster in the store by recorded ones.
    pub(crate) async fn import(&mut self, fixture: &str) {
        let path = fixtures().join(format!("{fixture}.etcd.json"));
        let (prefix, keys) = keys_from_dump(&std::fs::read_to_string(path).unwrap()).unwrap();
        self.client.delete(prefix, Some(DeleteOptions::new().with_prefix())).await.unwrap();
        for kv in keys {
            self.client.put(kv.key, kv.value, None).await.unwrap();
        }
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) {
        self.client.put(key, value, None).await.unwrap();
    }

    pub(crate) async fn delete(&mut self, key: &str) {
        self.client.delete(key, None).await.unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// `pgherdctl` through a shell on a terminal, for a minute at most. Its stdout is what the terminal shows.
    fn terminal(&self, words: &str, environment: &[(&str, &str)]) -> Command {
        let mut command = Command::new("timeout");
        command
            .args(["60", "script", "-qec", &format!("{PROGRAM} -c ctl.yml {words}"), "/dev/null"])
            .current_dir(self.directory.path());
        command.env_clear().env("HOME", self.directory.path()).env("TZ", "UTC").env("SHELL", "/bin/sh");
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin").envs(environment.iter().copied());
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command that does not end by itself, until the terminal shows all of these texts. Returns what it shows.
    pub(crate) async fn on_terminal_until(&self, words: &str, texts: &'static [&'static str]) -> String {
        let mut command = self.terminal(words, &[("TERM", "xterm")]);
        let shown = move || {
            let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
            let (mut output, mut all, mut bytes) = (child.stdout.take().unwrap(), Vec::new(), [0; 4096]);
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                all.extend_from_slice(&bytes[..count]);
                let text = String::from_utf8_lossy(&all);
                if texts.iter().all(|wanted| text.contains(wanted)) {
                    break;
                }
            }
            // `timeout` passes the signal on to `script`, whose end closes the terminal. This ends the command.
            kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
            child.wait().unwrap();
            String::from_utf8_lossy(&all).into_owned()
        };
        tokio::task::spawn_blocking(shown).await.unwrap()
    }

    /// Runs `pgherdctl` through a shell on a terminal and returns what the terminal shows.
    pub(crate) async fn on_terminal(&self, words: &str, environment: &[(&str, &str)]) -> String {
        let mut command = self.terminal(words, environment);
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a recorded command line as `patronictl`.
    pub(crate) async fn run(&self, words: &[String], environment: &[(String, String)], stdin: &str) -> CliOutput {
        let with_address = |text: &str| text.replace(RECORDED, &self.address);
        let input = self.path("input");
        std::fs::write(&input, stdin).unwrap();
        let mut command = Command::new(self.path("patronictl"));
        command.args(words[1..].iter().map(|word| with_address(word))).current_dir(self.directory.path());
        command.env_clear().env("HOME", self.directory.path()).env("TZ", "UTC");
        command.envs(environment.iter().map(|(name, value)| (name, with_address(value))));
        command.stdin(Stdio::from(std::fs::File::open(input).unwrap()));
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let exit = output.status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(255);
        CliOutput { stdout: text(&output.stdout), stderr: text(&output.stderr), exit }
    }
}
