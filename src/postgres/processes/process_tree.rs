//! Lists processes with their children, reads whether they do anything, and kills them together.
//!
//! A process is identified by its ID and start time, because the kernel reuses IDs.

use std::fs;
use std::io::{self, Read as _};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

/// One process, as `/proc` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The process ID.
    pub pid: i32,
    /// The process ID of the parent.
    pub parent: i32,
    /// The process group ID.
    pub group: i32,
    /// When it started, in clock ticks since boot.
    pub start_ticks: u64,
    /// It has exited, and its parent has not waited for it yet.
    pub is_zombie: bool,
}

/// The state of one process. `None`: there is none, or `/proc` cannot be read.
pub fn process(pid: i32) -> Option<Process> {
    read(pid).ok().flatten()
}

/// Reads the state of one process. Every cycle calls this. The fixed buffer needs one `read`; `/proc` reports a file
/// size of 0, so `read_to_string` would need several.
fn read(pid: i32) -> io::Result<Option<Process>> {
    let mut text = [0; 1024];
    let length = fs::File::open(format!("/proc/{pid}/stat"))?.read(&mut text)?;
    Ok(std::str::from_utf8(&text[..length]).ok().and_then(parse))
}

/// Whether the process that started at this time is running. If this program lacks file descriptors or memory to read
/// `/proc`, any process with this ID counts, because a running server must never be taken for a stopped one.
pub fn is_running(pid: i32, start_ticks: u64) -> bool {
    match read(pid) {
        Ok(process) => process.is_some_and(|process| process.start_ticks == start_ticks && !process.is_zombie),
        Err(error) => is_shortage(&error) && kill(Pid::from_raw(pid), None) != Err(Errno::ESRCH),
    }
}

/// Whether processes can be found now. Without file descriptors or memory, none is found.
pub fn is_readable() -> bool {
    process(std::process::id().cast_signed()).is_some()
}

/// Whether an operation failed because this program or the machine lacks file descriptors or memory.
pub fn is_shortage(error: &io::Error) -> bool {
    let shortages = [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM];
    error.raw_os_error().is_some_and(|code| shortages.contains(&Errno::from_raw(code)))
}

/// All visible processes of the machine.
pub fn processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| process(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Parses `/proc/PID/stat`. The program's name is in parentheses, and may itself contain blanks and parentheses.
fn parse(stat: &str) -> Option<Process> {
    let (pid, rest) = stat.split_once(" (")?;
    let mut fields = rest.rsplit_once(')')?.1.split_ascii_whitespace();
    Some(Process {
        pid: pid.parse().ok()?,
        is_zombie: matches!(fields.next()?, "Z" | "X"),
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        start_ticks: fields.nth(16)?.parse().ok()?,
    })
}

/// The children of a process, their children, and so on.
pub fn descendants(ancestor: i32) -> Vec<Process> {
    let all = processes();
    let mut found: Vec<Process> = Vec::new();
    let mut parents = vec![ancestor];
    while let Some(parent) = parents.pop() {
        for process in all.iter().filter(|process| process.parent == parent) {
            if process.pid != ancestor && !found.contains(process) {
                found.push(*process);
                parents.push(process.pid);
            }
        }
    }
    found
}

/// Sends a signal to one process. `false`: there is no such process, or the agent may not signal it.
pub fn signal(pid: i32, signal: Signal) -> bool {
    pid > 1 && kill(Pid::from_raw(pid), signal).is_ok()
}

/// Whether a signal has stopped the process; `None`: it does not exist.
pub fn is_stopped(pid: i32) -> Option<bool> {
    Some(field(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?, "State:")?.starts_with('T'))
}

/// Whether a process has been killed but still exists. It does not run any more; the kernel holds it, usually because a
/// disk does not answer.
pub fn is_killed(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    has_pending(&status, Signal::SIGKILL)
}

/// Whether a process has handled this signal, if it was sent, and sleeps again. A signal wakes a process at once, also
/// if it has to wait for a processor. `None`: `/proc` does not show that.
pub(crate) fn sleeps_after(pid: i32, signal: Signal) -> Option<bool> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let sleeps = field(&status, "State:")?.starts_with('S') && !has_pending(&status, signal);
    (!sleeps || field(&status, "ShdPnd:").is_some()).then_some(sleeps)
}

/// The number of context switches of a process that is stopped, traced or in uninterruptible sleep. If the number stays
/// the same, the process did not run at all. `None`: it is running, or in normal sleep.
pub fn blocked_context_switches(pid: i32) -> Option<u64> {
    context_switches_if_blocked(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?)
}

fn context_switches_if_blocked(status: &str) -> Option<u64> {
    let is_blocked = field(status, "State:")?.starts_with(['T', 't', 'D']);
    context_switches(status).filter(|_| is_blocked)
}

/// The number of context switches in `/proc/PID/status`.
fn context_switches(status: &str) -> Option<u64> {
    let count = |name: &str| field(status, name)?.parse::<u64>().ok();
    Some(count("voluntary_ctxt_switches:")?.saturating_add(count("nonvoluntary_ctxt_switches:")?))
}

/// A field of `/proc/PID/status`.
fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// How often a process has begun to run, as its number of context switches. 0 if `/proc` does not show it.
pub(crate) fn times_run(pid: i32) -> u64 {
    context_switches(&fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default()).unwrap_or(0)
}

/// The field `cminflt` of `/proc/PID/stat`. It grows with each program that the process has run and waited for.
pub(crate) fn page_faults_of_ended_children(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(8)?.parse().ok()
}

/// The bytes that a process has written to files and pipes. What it sends to a socket does not count.
pub(crate) fn written(pid: i32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("wchar:"))?.trim().parse().ok()
}

/// The bytes that a process and its descendants have written, if all of them sleep. `None`: one of them is running or
/// waits for a disk, or `/proc` does not show it.
pub(crate) fn written_if_asleep(ancestor: i32) -> Option<u64> {
    let written_by = |pid: i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        field(&status, "State:")?.starts_with('S').then(|| written(pid)).flatten()
    };
    let children = descendants(ancestor).into_iter().filter(|process| !process.is_zombie).map(|process| process.pid);
    children.chain([ancestor]).map(written_by).sum()
}

/// Whether `/proc/PID/status` shows a pending signal.
fn has_pending(status: &str, signal: Signal) -> bool {
    let masks = status.lines().filter_map(|line| line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:")));
    let bit = 1_u64 << (signal as i32 - 1);
    masks.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok()).any(|mask| mask & bit != 0)
}

/// Sends a signal to a process group.
pub(crate) fn signal_group(leader: i32, signal: Signal) {
    if leader > 1 {
        let _ = killpg(Pid::from_raw(leader), signal);
    }
}

/// Kills a process and its descendants. Suspends it first, so that it cannot start more processes. `false`:
/// the agent may not kill it.
pub fn kill_tree(pid: i32) -> bool {
    let suspended = signal(pid, Signal::SIGSTOP);
    // A backend that outlives its postmaster stops waiting for the standbys, and Citus then commits in other groups.
    descendants(pid).iter().for_each(kill_if_same);
    let killed = signal(pid, Signal::SIGKILL);
    suspended && killed
}

/// Kills a process and its children as fast as possible, without listing other processes. Misses grandchildren, and all
/// children if the kernel does not list them; [`kill_tree`] finds those. Returns the number of killed processes.
pub fn kill_with_children(pid: i32) -> usize {
    signal(pid, Signal::SIGSTOP);
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let children = children.split_whitespace().filter_map(|child| child.parse().ok());
    // Kill the children first, because they are the ones that answer clients.
    let killed = children.filter(|child| signal(*child, Signal::SIGKILL)).count();
    killed + usize::from(signal(pid, Signal::SIGKILL))
}

/// Kills what remains after the first process of a tree has exited: the members of its group, and the processes in
/// `known`.
pub(crate) fn kill_remaining(leader: i32, known: &[Process]) {
    for process in known {
        kill_if_same(process);
    }
    let all = processes();
    // The kernel does not reuse the ID of a group that has members. A running process with this ID means that the group
    // is gone and the ID was reused.
    if all.iter().any(|process| process.pid == leader && !process.is_zombie) {
        return;
    }
    for process in all.iter().filter(|process| process.group == leader && process.pid != leader) {
        signal(process.pid, Signal::SIGKILL);
    }
}

fn kill_if_same(seen: &Process) {
    if process(seen.pid).is_some_and(|now| now.start_ticks == seen.start_ticks) {
        signal(seen.pid, Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_names_with_parentheses_are_parsed() {
        let line = "42 (a) b (c) S 7 42 42 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 12345 1 2";
        let expected = Process { pid: 42, parent: 7, group: 42, start_ticks: 12345, is_zombie: false };
        assert_eq!(parse(line), Some(expected));
        assert_eq!(parse(""), None);
        assert_eq!(parse("1 (x"), None);
    }

    #[test]
    fn a_running_process_is_identified_by_its_start_time() {
        let me = process(std::process::id().cast_signed()).unwrap();
        assert!(is_running(me.pid, me.start_ticks) && !is_running(me.pid, me.start_ticks + 1));
        assert!(!is_running(i32::MAX, 0));
        let is_short = |errno: Errno| is_shortage(&io::Error::from_raw_os_error(errno as i32));
        assert!(is_short(Errno::EMFILE) && !is_short(Errno::ENOENT) && !is_short(Errno::ESRCH));
    }

    #[test]
    fn suspended_children_are_killed() {
        let mut parent = std::process::Command::new("/bin/sh")
            .args(["-c", "sleep 60 & sleep 60 & wait"])
            .stdin(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let pid = i32::try_from(parent.id()).unwrap();
        let give_up = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
        let mut children = descendants(pid);
        while children.len() < 2 && tokio::time::Instant::now() < give_up {
            std::thread::yield_now();
            children = descendants(pid);
        }
        for child in &children {
            signal(child.pid, Signal::SIGSTOP);
        }
        assert_eq!(kill_with_children(pid), 3);
        parent.wait().unwrap();
        let lives = |child: &Process| process(child.pid).is_some_and(|now| now == *child && !now.is_zombie);
        while children.iter().any(lives) {
            assert!(tokio::time::Instant::now() < give_up, "{children:?}");
        }
    }

    #[test]
    fn descendants_contain_this_process() {
        let me = process(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(descendants(me.parent).contains(&me));
        assert!(descendants(me.pid).iter().all(|process| process.pid != me.pid));
    }

    #[test]
    fn pending_signals_are_detected() {
        let status = "State:\tD (disk sleep)\nSigPnd:\t0000000000000100\nShdPnd:\t0000000000000000\n";
        assert!(has_pending(status, Signal::SIGKILL) && !has_pending(status, Signal::SIGTERM));
        assert!(has_pending("ShdPnd:\t0000000000004100\n", Signal::SIGKILL));
        assert!(!has_pending("", Signal::SIGKILL) && !is_killed(1));
    }

    #[test]
    fn blocked_processes_differ_from_sleeping_ones() {
        let status = |state: &str| {
            format!("Name:\tpostgres\nState:\t{state}\nvoluntary_ctxt_switches:\t40\nnonvoluntary_ctxt_switches:\t2\n")
        };
        for held in ["T (stopped)", "t (tracing stop)", "D (disk sleep)"] {
            assert_eq!(context_switches_if_blocked(&status(held)), Some(42), "{held}");
        }
        assert_eq!(context_switches_if_blocked(&status("S (sleeping)")), None);
        assert_eq!(context_switches_if_blocked(""), None);
        let mut sleeper = std::process::Command::new("/bin/sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(sleeper.id()).unwrap();
        signal(pid, Signal::SIGSTOP);
        let give_up = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
        while blocked_context_switches(pid).is_none() {
            assert!(tokio::time::Instant::now() < give_up);
            std::thread::yield_now();
        }
        assert_eq!(blocked_context_switches(pid), blocked_context_switches(pid));
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
    }

    #[test]
    fn init_is_never_signalled() {
        assert!(!signal(0, Signal::SIGCONT));
        assert!(!signal(1, Signal::SIGCONT));
        assert!(!signal(-1, Signal::SIGCONT));
    }
}
