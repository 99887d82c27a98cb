//! Whether commits are confirmed by standbys as the settings demand.

use super::facts::Facts;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::settings::change;
use crate::answers::all_of;
use crate::view::{Part, Row, Runbook, ShownRole, Topic, span};
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::skips_standbys;

kinds! {
    /// The leader acknowledges no commits, because no standby confirms them.
    COMMITS_WAIT = Kind::outage("leader")
        .see(Runbook::CommitsHang)
        .holds_up(Topic::Leader)
        .alert("PgherdCommitsWait")
        .explains(&[NO_SYNC_STANDBY]);
    /// Replication is to be synchronous, and no standby is. It is critical while commits wait.
    NO_SYNC_STANDBY = Kind::fault("sync").see(Runbook::ReplicaBehind).holds_up(Topic::Sync).may_pass();
    /// Another WAL receiver uses the name of a member, which therefore is no synchronous standby.
    NAMESAKE = Kind::fault("sync")
        .holds_up(Topic::Sync)
        .alert("PgherdNamesake")
        .explains(&[COMMITS_WAIT, NO_SYNC_STANDBY]);
    /// The cluster is in a synchronous mode, but `synchronous_commit` lets no commit wait.
    COMMITS_UNCONFIRMED = Kind::risk("sync").see(Runbook::Settings);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let view = facts.view;
    if view.parts.iter().any(|part| part.mode.is_synchronous) {
        found.state("sync", "replication is synchronous");
    } else if view.source.is_dcs() {
        // Without the DCS, only a synchronous standby shows the mode.
        found.state("sync", "replication is asynchronous");
    }
    view.parts.iter().for_each(|part| of_part(facts, part, found));
    let skips = |value: &String| skips_standbys(&value.as_str().into());
    if let Some(part) = facts.home().filter(|part| part.mode.is_synchronous)
        && let Some(names) = facts.servers_with(|it| it.settings.get("synchronous_commit").is_some_and(skips))
    {
        let text =
            format!("by synchronous_commit, commits on {} wait for no standby: a failover loses rows", all_of(&names));
        let step = change(facts, part, SettingsRole::Primary, &[("synchronous_commit", "on")]);
        found.raise(COMMITS_UNCONFIRMED, text).next(step);
    }
}

fn of_part(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let is_synchronous = |row: &Row| matches!(row.role, ShownRole::SyncStandby | ShownRole::QuorumStandby);
    let prompt = || part.rows.iter().filter(|row| !row.is_delayed());
    if let Some(commits) = facts.view.waiting_commits(part) {
        let waited = commits.since_epoch_seconds.map(|since| facts.now.saturating_sub(since)).filter(|it| *it > 0);
        let steps = facts.view.remedies(part, &commits);
        let condition = found.raise(COMMITS_WAIT, commits.text()).on(&commits.leader).steps(steps.clone());
        condition.detail(waited.map(|waited| format!("for {}", span(waited))));
        let condition = found.raise(NO_SYNC_STANDBY, "no standby confirms commits").within(part).steps(steps);
        condition.critical_if(true).see(Some(Runbook::CommitsHang));
    } else if part.mode.is_synchronous && !part.rows.iter().any(is_synchronous) && prompt().count() > 1 {
        let condition = found.raise(NO_SYNC_STANDBY, "replication is to be synchronous, and no standby is");
        condition
            .within(part)
            .say("a standby that streams and has no tag `nosync` becomes synchronous; a long checkpoint delays that");
        condition.expected_if(prompt().all(|row| row.role.is_leader() || row.is_joining()));
    }
    for text in part.namesake_texts() {
        found.raise(NAMESAKE, text).within(part).say("stop that receiver, or give it another application_name");
    }
}
