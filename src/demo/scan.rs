//! Finds the processes that run in the demo's directory. It reads `/proc`, so it also finds processes of a demo that
//! was killed.

use std::fs;
use std::path::{Path, PathBuf};

use super::workspace::{NAMES, Workspace};

/// The part that a process plays in the demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessKind {
    /// A member's agent.
    Agent,
    /// The guard, which stops PostgreSQL when its agent is gone.
    Guard,
    /// The embedded store.
    Store,
    /// PostgreSQL's main process.
    Postmaster,
    /// A child process of a postmaster.
    Backend,
    /// A program that an agent started, such as `initdb` or `pg_basebackup`.
    Tool,
}

/// A running process of the demo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DemoProcess {
    /// Process id.
    pub pid: i32,
    /// Its part in the demo.
    pub kind: ProcessKind,
    /// Name of the member, or `store`.
    pub owner: String,
}

impl DemoProcess {
    /// Whether messages name this process. Backends and guards end together with their postmaster or agent.
    pub(super) fn is_main(&self) -> bool {
        !matches!(self.kind, ProcessKind::Backend | ProcessKind::Guard)
    }

    /// `herd1's agent (pid 42)`.
    pub(super) fn description(&self) -> String {
        let Self { pid, kind, owner } = self;
        match kind {
            ProcessKind::Store => format!("the store (pid {pid})"),
            ProcessKind::Agent => format!("{owner}'s agent (pid {pid})"),
            ProcessKind::Guard => format!("{owner}'s guard (pid {pid})"),
            ProcessKind::Postmaster => format!("{owner}'s PostgreSQL (pid {pid})"),
            ProcessKind::Backend => format!("a process of {owner}'s PostgreSQL (pid {pid})"),
            ProcessKind::Tool => format!("a program of {owner}'s agent (pid {pid})"),
        }
    }
}

/// All running processes of the directory, without zombies.
pub(super) fn scan(workspace: &Workspace) -> Vec<DemoProcess> {
    let own = i32::try_from(std::process::id()).ok();
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| Some(*pid) != own).filter_map(|pid| inspect(workspace, pid)).collect()
}

fn inspect(workspace: &Workspace, pid: i32) -> Option<DemoProcess> {
    let proc = PathBuf::from(format!("/proc/{pid}"));
    let line = fs::read(proc.join("cmdline")).ok()?;
    let args: Vec<String> =
        line.split(|byte| *byte == 0).map(|arg| String::from_utf8_lossy(arg).into_owned()).collect();
    let comm = fs::read_to_string(proc.join("comm")).ok()?;
    let cwd = fs::read_link(proc.join("cwd")).unwrap_or_default();
    if state(pid)? == 'Z' {
        return None;
    }
    let (kind, owner) = classify(workspace, comm.trim_end(), &args, &cwd)?;
    Some(DemoProcess { pid, kind, owner: owner.to_owned() })
}

/// State of a process as in `/proc/PID/stat`: `T` is stopped, `Z` a zombie. `None` if there is no such process.
pub(super) fn state(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Recognises pgherd's and PostgreSQL's programs only. An editor or `tail -f` in the directory belongs to the user.
fn classify(workspace: &Workspace, comm: &str, args: &[String], cwd: &Path) -> Option<(ProcessKind, &'static str)> {
    let is_arg = |path: &Path| args.iter().skip(1).any(|arg| Path::new(arg) == path);
    if comm == "pgherd" || comm == pgherd_io::child::GUARD_NAME {
        if args.get(1).is_some_and(|arg| arg == "dcs") && is_arg(&workspace.store()) {
            return Some((ProcessKind::Store, "store"));
        }
        if args.get(1).is_some_and(|arg| arg == "guard") {
            return NAMES.into_iter().find(|name| is_arg(&workspace.data(name))).map(|name| (ProcessKind::Guard, name));
        }
        return NAMES.into_iter().find(|name| is_arg(&workspace.config(name))).map(|name| (ProcessKind::Agent, name));
    }
    let is_server = comm == "postgres" || comm == "postmaster";
    for name in NAMES {
        let data = workspace.data(name);
        if is_server && (is_arg(&data) || cwd.starts_with(&data)) {
            // A child of the postmaster replaces its command line by a description of its activity.
            let is_child = args.first().is_some_and(|arg| arg.starts_with("postgres: "));
            return Some((if is_child { ProcessKind::Backend } else { ProcessKind::Postmaster }, name));
        }
        let is_tool = comm == "initdb" || (comm.starts_with("pg_") && !comm.starts_with("pgherd"));
        let data = data.display().to_string();
        if is_tool && args.iter().skip(1).any(|arg| arg.split('=').any(|part| part == data)) {
            return Some((ProcessKind::Tool, name));
        }
    }
    None
}

/// Process id of a member's postmaster, if it runs.
pub(super) fn postmaster(workspace: &Workspace, name: &str) -> Option<i32> {
    let text = fs::read_to_string(workspace.data(name).join("postmaster.pid")).ok()?;
    let pid = text.lines().next()?.trim().parse().ok()?;
    // A killed server leaves the file behind, and another process may have its id now.
    inspect(workspace, pid)
        .filter(|process| process.kind == ProcessKind::Postmaster && process.owner == name)
        .map(|process| process.pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_classified() {
        let dir = tempfile::tempdir().unwrap();
        let workspace = Workspace::claim(dir.path()).unwrap();
        let at = |below: &str| workspace.dir().join(below).display().to_string();
        let check = |comm: &str, line: &[&str], cwd: &str| {
            let args: Vec<String> = line.iter().map(ToString::to_string).collect();
            classify(&workspace, comm, &args, Path::new(cwd))
        };
        let data = at("herd2/data");
        assert_eq!(check("pgherd", &["/x/pgherd", &at("herd3.yml")], "/"), Some((ProcessKind::Agent, "herd3")));
        assert_eq!(
            check("pgherd", &["pgherd", "dcs", "--data-dir", &at("store")], "/"),
            Some((ProcessKind::Store, "store"))
        );
        assert_eq!(
            check("lease-guard", &["pgherd", "guard", "--data-dir", &data], "/"),
            Some((ProcessKind::Guard, "herd2"))
        );
        assert_eq!(check("postgres", &["/pg/postgres", "-D", &data], &data), Some((ProcessKind::Postmaster, "herd2")));
        assert_eq!(check("postgres", &["postgres: demo: walsender "], &data), Some((ProcessKind::Backend, "herd2")));
        let clone = format!("--pgdata={data}");
        assert_eq!(check("pg_basebackup", &["pg_basebackup", &clone], "/"), Some((ProcessKind::Tool, "herd2")));
        // The demo must not stop any of these.
        assert_eq!(check("tail", &["tail", "-f", &at("log/herd1.log")], &data), None);
        assert_eq!(check("pgherdctl", &["pgherdctl", "-c", &at("ctl.yml"), "list"], "/"), None);
        assert_eq!(check("psql", &["psql", &at("pgpass")], workspace.dir().to_str().unwrap()), None);
        assert_eq!(check("postgres", &["postgres", "-D", "/var/lib/postgresql/15/main"], "/var/lib"), None);
        assert_eq!(check("pgherd", &["pgherd", "demo", "--dir", workspace.dir().to_str().unwrap()], "/"), None);
    }

    #[test]
    fn state_of_a_process() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(state(own).is_some_and(|state| state != 'Z'));
        assert_eq!(state(i32::MAX), None);
    }
}
