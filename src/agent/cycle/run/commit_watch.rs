//! Looks at a primary's commits between the cycles. No event reports a standby that confirms nothing, and a cycle may
//! be `loop_wait` away, or wait for the DCS.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::ports::Ports;
use crate::shared_state::{AgentState, SharedState};
use pgherd_cluster::{Commits, Monitor, PostgresState, Role, StandbyNames, as_ms};
use pgherd_ha::{CommitWatch, Look};
use pgherd_postgres::Probe;

/// Time between two looks. Each costs the server one query.
const PERIOD: Duration = Duration::from_secs(1);

const PROBE: Probe = Probe { slots: false, senders: true, standby_timeline: false, budget: Duration::from_secs(2) };

/// Watches until the task is dropped. Starts a cycle when the result changes, or who may confirm commits.
pub(super) async fn watch(shared: Arc<SharedState>, ports: Ports) {
    let origin = Instant::now();
    let (mut watch, mut confirmers) = (CommitWatch::default(), None);
    loop {
        sleep(PERIOD).await;
        let mut is_changed = false;
        let commits = if shared.read(may_commits_wait) {
            let began_ms = as_ms(origin.elapsed());
            let instance = ports.postgres.probe(&PROBE).await;
            let (settings, is_overridden) = shared.read(|it| (Arc::clone(&it.settings), it.are_names_overridden));
            if let Some(now) = instance.monitor.as_ref().map(confirmers_of) {
                is_changed = confirmers.as_ref() != Some(&now);
                confirmers = Some(now);
            }
            let (between_ms, wall_ms) = ((began_ms, as_ms(origin.elapsed())), ports.clock.now_ms());
            let members = shared.read(|it| it.member_urls.members().map(|member| member.name.to_lowercase()).collect());
            let (instance, settings, members) = (&instance, &*settings, &members);
            watch.observe(&Look { between_ms, wall_ms, instance, settings, members, is_overridden })
        } else {
            watch = CommitWatch::default();
            Commits::default()
        };
        let before = shared.read(|state| state.commits.clone());
        if commits != before {
            log(&before, &commits);
            is_changed |= !commits.has_same_effect(&before, shared.read(|it| it.settings.synchronous_mode_strict));
            shared.update(|state| state.commits = commits);
        }
        if is_changed {
            shared.wake_loop();
        }
    }
}

/// Whether the server is a primary that has synchronous standbys, or should have.
fn may_commits_wait(state: &AgentState) -> bool {
    let has_names = state.instance.monitor.as_ref().is_none_or(|it| !it.synchronous_standby_names.is_empty());
    let is_running = state.role == Role::Primary && state.instance.state == Some(PostgresState::Running);
    is_running && (state.settings.is_synchronous() || has_names)
}

/// `synchronous_standby_names`, and the processes of the WAL senders that it names.
fn confirmers_of(monitor: &Monitor) -> (String, Vec<Option<i32>>) {
    let names = StandbyNames::parse(&monitor.synchronous_standby_names).names;
    let named = monitor.senders.iter().filter(|sender| names.contains(&sender.application_name.to_lowercase()));
    (monitor.synchronous_standby_names.clone(), named.map(|sender| sender.pid).collect())
}

fn log(before: &Commits, now: &Commits) {
    match (&before.wait, &now.wait) {
        (_, Some(wait)) if before.wait != now.wait => warn!("Commits wait: {wait}"),
        (Some(_), None) => info!("Commits no longer wait"),
        (_, Some(_)) | (None, None) => {}
    }
    for name in now.left_out().difference(&before.left_out()) {
        warn!("{name} is connected, but does not confirm WAL in time; check its host, its disk and its replay");
    }
}
