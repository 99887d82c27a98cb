//! Stops processes in the demo's directory that are not children of this demo: those of a demo that was killed, and
//! postmasters whose agent is gone.

use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use super::scan::{DemoProcess, ProcessKind, scan};
use super::workspace::Workspace;
use pgherd_io::child::send;
use pgherd_io::stop_request::StopRequest;

/// Interval between two checks whether the processes have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time that a process gets to end after SIGKILL. Only a process that hangs in the kernel takes longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Kinds of processes that stop together, the signal for them, and the time until they are killed.
type StopPhase = (&'static [ProcessKind], Signal, Duration);

/// The phases in order. Agents stop first, because they would restart their servers. The store stops last, because an
/// agent that stops updates its keys there.
const STOP_PHASES: [StopPhase; 5] = [
    (&[ProcessKind::Agent, ProcessKind::Tool], Signal::SIGTERM, Duration::from_secs(20)),
    (&[ProcessKind::Postmaster], Signal::SIGINT, Duration::from_secs(15)),
    (&[ProcessKind::Backend], Signal::SIGTERM, Duration::from_secs(3)),
    (&[ProcessKind::Guard], Signal::SIGTERM, Duration::from_secs(3)),
    (&[ProcessKind::Store], Signal::SIGTERM, Duration::from_secs(5)),
];

/// Stops all processes. Returns messages about what was running; usually there are none.
pub(super) async fn stop_all(workspace: &Workspace, stop: &StopRequest) -> Vec<String> {
    stop_in_order(workspace, stop, &STOP_PHASES).await
}

/// Stops all processes but the store.
pub(super) async fn stop_servers(workspace: &Workspace, stop: &StopRequest) -> Vec<String> {
    stop_in_order(workspace, stop, &STOP_PHASES[..STOP_PHASES.len() - 1]).await
}

async fn stop_in_order(workspace: &Workspace, stop: &StopRequest, order: &[StopPhase]) -> Vec<String> {
    let kinds: Vec<ProcessKind> = order.iter().flat_map(|(kinds, ..)| *kinds).copied().collect();
    let found = processes(workspace, &kinds);
    let named: Vec<String> = found.iter().filter(|process| process.is_main()).map(DemoProcess::description).collect();
    let mut remarks = Vec::new();
    if !named.is_empty() {
        remarks.push(format!("still running in {}, and stopped now: {}", workspace.dir().display(), named.join(", ")));
    }
    for (kinds, signal, limit) in order {
        if !stop_kinds(workspace, stop, kinds, *signal, *limit).await {
            let left: Vec<String> = processes(workspace, kinds).iter().map(DemoProcess::description).collect();
            remarks.push(format!("cannot be ended, not even by SIGKILL: {}", left.join(", ")));
        }
    }
    remarks
}

/// Stops the processes of these kinds by `signal`, after `limit` by SIGKILL. Returns whether all have ended.
async fn stop_kinds(
    workspace: &Workspace,
    stop: &StopRequest,
    kinds: &[ProcessKind],
    signal: Signal,
    limit: Duration,
) -> bool {
    for (signal, limit) in [(signal, limit), (Signal::SIGKILL, KILL_TIMEOUT)] {
        let give_up = Instant::now() + limit;
        let found = processes(workspace, kinds);
        for process in &found {
            send(process.pid, signal);
            // A process that SIGSTOP has stopped handles no other signal than SIGKILL before SIGCONT.
            send(process.pid, Signal::SIGCONT);
        }
        while !processes(workspace, kinds).is_empty() {
            let is_over = Instant::now() > give_up || (stop.is_forced() && signal != Signal::SIGKILL);
            if is_over {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    processes(workspace, kinds).is_empty()
}

fn processes(workspace: &Workspace, kinds: &[ProcessKind]) -> Vec<DemoProcess> {
    scan(workspace).into_iter().filter(|process| kinds.contains(&process.kind)).collect()
}
