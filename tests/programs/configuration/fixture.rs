//! A temporary directory for configuration files, a port that accepts connections, and the programs under test.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;

/// The directory, and the listening port that stands for etcd.
pub(crate) struct ConfigFixture {
    pub(crate) dir: TempDir,
    pub(crate) bin: PathBuf,
    etcd: TcpListener,
}

impl ConfigFixture {
    /// `None`: PostgreSQL is not installed; a message was printed.
    pub(crate) fn new() -> Option<Self> {
        let bin = crate::support::prerequisites::postgres_programs()?;
        Some(Self { dir: tempfile::tempdir().unwrap(), bin, etcd: TcpListener::bind("127.0.0.1:0").unwrap() })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the placeholders in a text: `@ETCD@`, `@BIN@` and `@DIR@`.
    pub(crate) fn fill(&self, text: &str) -> String {
        text.replace("@ETCD@", &self.etcd.local_addr().unwrap().to_string())
            .replace("@BIN@", &self.bin.display().to_string())
            .replace("@DIR@", &self.dir.path().display().to_string())
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, self.fill(text)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    pub(crate) fn write_fixture(&self, name: &str) -> PathBuf {
        self.write(name, &fs::read_to_string(fixture_path(name)).unwrap())
    }

    /// Runs our agent with only these environment variables.
    pub(crate) fn pgherd(&self, args: &[&str], environment: &BTreeMap<String, String>) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgherd"));
        command.args(args).env_clear().env("PATH", &self.bin).envs(environment).stdin(Stdio::null());
        command.output().unwrap()
    }
}

/// The path of a recorded file.
pub(crate) fn fixture_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/configuration").join(name)
}

/// A program of the Python environment that contains Patroni. `None`: it is not installed; a message was printed.
pub(crate) fn venv(program: &str) -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/venv/bin").join(program);
    crate::support::prerequisites::found_or_skip(
        Some(path).filter(|path| path.exists()),
        "Patroni",
        "see .ci/setup test",
    )
}

/// Runs a Python script with a JSON value on stdin and returns the JSON value that it prints.
pub(crate) fn run_python(script: &Path, input: &Value, bin: &Path) -> Option<Value> {
    let mut child = Command::new(venv("python")?)
        .arg(script)
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", bin.display()))
        .env("LC_ALL", "C.UTF-8")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.to_string().as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    Some(serde_json::from_slice(&output.stdout).unwrap())
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}
