//! Keeps every task from beginning a primary that the conditions of [`Observation::sites`] forbid.

use pgherd_cluster::{Recovery, Role};

use super::decision::Task;
use super::observation::Observation;

/// Whether this task would begin a primary that the rules for two sites forbid.
pub(super) fn forbids(seen: &Observation, task: &Task) -> bool {
    let Some(sites) = seen.sites() else { return false };
    if matches!(task, Task::Promote { .. }) {
        let is_current = seen.done.sites == Some(true);
        return !(sites.is_open() && is_current) || sites.lacks_end(seen.instance.monitor.as_ref());
    }
    let creates = task.may_create_primary(seen.instance.is_recovery_configured) && *task != Task::PostBootstrap;
    // Data from before the last change of the writer need a promotion, which gives them a new timeline.
    let control = seen.instance.control.as_ref().filter(|_| !seen.instance.is_postmaster_alive);
    let timeline = control.and_then(|it| it.checkpoint_timeline.max(it.min_recovery_timeline));
    let is_earlier = timeline.is_some() && timeline <= sites.record.agreed.last_foreign_timeline();
    creates && (!sites.is_open() || sites.record.handing_over.is_some() || is_earlier)
}

/// Turns the forbidden start of a primary into that of a standby, which is promoted when the rules allow it.
pub(super) fn restrict(seen: &Observation, mut task: Task) -> Task {
    if forbids(seen, &task)
        && let Task::Start { recovery, role, .. } | Task::Restart { recovery, role, .. } = &mut task
    {
        (*recovery, *role) = (Recovery::Standby(None), Role::Replica);
    }
    task
}
