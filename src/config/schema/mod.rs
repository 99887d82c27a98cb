//! The keys and values that a member's configuration file may contain, and the check of a file against them.
//!
//! The rules, the order of the problems and their messages are those of Patroni's `--validate-config`
//! (`patroni/validator.py`), so that scripts can go on parsing them. Each problem also names the expected value.
//! Unknown keys are no problem here; [`super::ignored`] finds those that are meant to be settings.

mod checks;
pub mod python;
mod table;
mod walk;

use std::fmt;

use serde_json::{Map, Value};

pub use table::known_dcs;

/// A key or a value that the schema does not allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaProblem {
    /// Keys and list indices, joined by dots.
    pub path: String,
    /// The value as Python prints it, with passwords as `***`. Empty when there is no value.
    pub value: String,
    /// The message, as in Patroni.
    pub message: String,
    /// The expected value with its bounds. Empty when the message contains it.
    pub wanted: String,
}

impl fmt::Display for SchemaProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.path, self.value, self.message)
    }
}

/// What a path in the file system refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    /// The path does not exist.
    Nothing,
    /// A file, or anything else that is not a directory.
    File,
    /// A directory that contains nothing but hidden files and `lost+found`.
    EmptyDirectory,
    /// A directory with other entries.
    Directory,
}

/// Facts about this host that the checks need: ports, servers, directories and programs.
pub trait HostFacts {
    /// Whether a process listens on the port at one of the hosts; `*` means all addresses.
    ///
    /// # Errors
    ///
    /// Fails when a host name cannot be resolved.
    fn is_taken(&self, hosts: &[&str], port: u16) -> Result<bool, String>;

    /// Whether a TCP connection to the server succeeds.
    ///
    /// # Errors
    ///
    /// Fails when the host name cannot be resolved.
    fn is_reachable(&self, host: &str, port: u16) -> Result<bool, String>;

    /// What the path refers to.
    fn path_kind(&self, path: &str) -> PathKind;

    /// The content of a small text file. `None`: it cannot be read.
    fn read(&self, path: &str) -> Option<String>;

    /// Whether the program is in `dir`; without `dir`, whether it is where the agent searches for programs.
    fn has_program(&self, name: &str, dir: Option<&str>) -> bool;

    /// The major version that the server program reports (`15`, `9.6`).
    fn server_version(&self, program: &str, dir: Option<&str>) -> Option<String>;
}

/// Options of the check.
#[derive(Clone, Copy, Debug, Default)]
pub struct Strictness {
    /// Accept ports that are in use, because the agent is running.
    pub ignore_listen_ports: bool,
}

/// Checks a document. Returns all problems, in the order of the schema.
pub fn check(document: &Map<String, Value>, host: &dyn HostFacts, strictness: Strictness) -> Vec<SchemaProblem> {
    let mut walk = walk::Walk::new(document, host, strictness);
    walk.top();
    walk.into_problems()
}

#[cfg(test)]
mod tests;
