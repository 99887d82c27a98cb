//! Decides whose settings are in force: those of a primary, a replica or a standby leader. The role is settled before
//! the files are written for a start, a promotion or a running server, so that no server has those of another role.

use std::sync::atomic::Ordering;

use crate::data::{data_dir, promotion};
use crate::{Recovery, StartPlan};
use pgherd_cluster::Role;

use super::ServerInner;

/// Settles the role of a server that is about to be started.
pub(super) fn settle_for_start(inner: &ServerInner, plan: &StartPlan) {
    let is_standby = match plan.recovery {
        Recovery::None => false,
        Recovery::Standby(_) => true,
        Recovery::Keep => data_dir::is_recovery_configured(&inner.installation.data_dir()),
    };
    let mut known = inner.known.lock();
    (known.is_standby_leader, known.is_to_be_promoted) = (Some(plan.role == Role::StandbyLeader), false);
    known.settings_role(is_standby, false).into_iter().for_each(|role| inner.installation.set_role(role));
}

/// Settles the role of the running server. `false`: it matters, and is not known yet.
pub(super) fn settle(inner: &ServerInner) -> bool {
    let (config, directory) = (inner.installation.config(), inner.installation.data_dir());
    if config.roles.is_empty() {
        return true;
    }
    let postmaster = inner.installation.postmaster.living();
    let is_promoted = postmaster.is_some_and(|server| promotion::is_requested(&directory, server));
    let is_standby = !is_promoted && data_dir::is_recovery_configured(&directory);
    let found = inner.known.lock().settings_role(is_standby, config.standby_methods.is_some());
    found.map(|role| inner.installation.set_role(role)).is_some()
}

/// Notes who leads, and has the settings applied if the role has changed without a start or a promotion by this agent.
pub(super) fn note_leader(inner: &ServerInner, has_lock: Option<bool>) {
    let config = inner.installation.config();
    let in_standby_cluster = config.standby_methods.is_some();
    let mut known = inner.known.lock();
    let was_leader = known.is_standby_leader == Some(true);
    // A standby leader whose cluster is promoted keeps its settings until it gets those of a primary.
    known.is_standby_leader = Some(has_lock.map_or(was_leader, |leads| leads && (in_standby_cluster || was_leader)));
    let Some(files) = known.files.as_ref().filter(|_| !config.roles.is_empty() && !inner.is_job_running()) else {
        return;
    };
    let found = known.settings_role(files.is_standby(), in_standby_cluster);
    if found != inner.installation.role() && inner.installation.postmaster.living().is_some() {
        inner.must_apply_settings.store(true, Ordering::Release);
        inner.watcher.notify_one();
    }
}
