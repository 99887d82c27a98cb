//! What an operator has begun or planned, and has not finished.

use std::collections::BTreeSet;

use super::facts::{Facts, some};
use super::failover::NO_SUCCESSOR;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::settings::SETTINGS_DIFFER;
use crate::view::{Part, Row, Step, span};

/// After this time, hardly anybody returns to the data from before an upgrade, in seconds.
const OLD_DATA_SECONDS: i64 = 7 * 24 * 3_600;
/// A standby cannot run with lower values of these parameters than its primary has.
const LIMITS_OF_PRIMARY: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

kinds! {
    /// Maintenance mode is on, so there is no automatic failover.
    MAINTENANCE_MODE = Kind::notice("pause").alert("PgherdMaintenanceMode").explains(&[NO_SUCCESSOR]);
    /// Changed settings wait for a restart.
    RESTART_PENDING = Kind::notice("restart").alert("PgherdPendingRestart").explains(&[SETTINGS_DIFFER]);
    /// A switchover or a restart is scheduled. Only `check --only scheduled` reports it.
    CHANGE_SCHEDULED = Kind::notice("scheduled").metric(false);
    /// A member has kept the data from before an upgrade for more than a week.
    OLD_DATA_KEPT = Kind::risk("upgrade");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let view = facts.view;
    let is_paused = view.parts.iter().any(|part| part.mode.is_paused);
    found.state("pause", "maintenance mode is off").value(f64::from(u8::from(is_paused)));
    let pending = view.rows().filter(|row| row.is_shown && row.is_pending_restart).count();
    found.state("restart", "no restart is pending").value(pending as f64);
    for part in &view.parts {
        if part.mode.is_paused {
            let left = part.mode.paused_until.map(|end| format!("for {} more", span(end.as_second() - facts.now)));
            let origin = part.pause_origin.as_ref().map(|origin| format!("requested {origin}"));
            let text = format!("maintenance mode is on{}: no automatic failover", part.mode.pause_end());
            let condition = found.raise(MAINTENANCE_MODE, text).within(part).next(view.target(part).ctl("resume", &[]));
            condition.detail(some(left.into_iter().chain(origin)).map(|parts| parts.join("; ")));
        }
        restart(facts, part, found);
    }
    scheduled(facts, found);
    old_data(facts, found);
}

fn restart(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let Some(rows) = some(part.rows.iter().filter(|row| row.is_shown && row.is_pending_restart)) else { return };
    let names = Vec::from_iter(rows.iter().map(|row| row.name.as_str()));
    let reasons = BTreeSet::from_iter(rows.iter().flat_map(|row| &row.pending_reasons));
    let reasons = some(reasons.iter().map(|(name, old, new)| format!("{name}: {old}->{new}")));
    let target = facts.view.target(part);
    let step = match facts.view.failed_start() {
        Some(row) => facts.at(&row.name).ctl("explain", &[&row.name]).remark("it does not start with the settings"),
        None => kept_limits(facts, part, &rows).unwrap_or_else(|| target.ctl("roll", &[])),
    };
    let condition = found.raise(RESTART_PENDING, format!("settings wait for a restart of {}", names.join(", ")));
    condition.within(part).detail(reasons.map(|reasons| reasons.join(", "))).next(step);
}

/// In a standby cluster, no restart lowers a limit below that of the cluster that it follows.
fn kept_limits(facts: &Facts<'_>, part: &Part, rows: &[&Row]) -> Option<Step> {
    let leader = rows.iter().find(|row| part.mode.is_standby_cluster && row.role.is_leader())?;
    let kept = some(leader.pending_reasons.iter().filter_map(|(name, old, new)| {
        let is_lowered = new.parse::<u32>().ok()? < old.parse().ok()?;
        (is_lowered && LIMITS_OF_PRIMARY.contains(&name.as_str())).then(|| format!("{name}={old}"))
    }))?;
    let step = facts.view.target(part).ctl("edit-config", &Vec::from_iter(kept.iter().flat_map(|it| ["-p", it])));
    Some(step.remark("a restart helps only when the cluster that it follows has the lower value"))
}

fn scheduled(facts: &Facts<'_>, found: &mut Found) {
    let switchovers = facts.view.parts.iter().filter_map(|part| {
        Some((part, "switchover", format!("a switchover is scheduled for {}", part.switchover.as_ref()?.at)))
    });
    let restarts = facts.members().filter(|(_, row)| row.is_shown).filter_map(|(part, row)| {
        let (at, _) = row.scheduled_restart.as_ref()?;
        Some((part, "restart", format!("a restart of {} is scheduled for {at}", row.name)))
    });
    let all = Vec::from_iter(switchovers.chain(restarts));
    let text = some(all.iter().map(|(.., text)| text.as_str())).map(|texts| texts.join("; "));
    found.state("scheduled", text.as_deref().unwrap_or("nothing is scheduled")).value(all.len() as f64);
    for (part, event, text) in all.into_iter().filter(|_| facts.limits.scheduled) {
        let cancel = facts.view.target(part).ctl("flush", &[event]).remark("cancels it");
        found.raise(CHANGE_SCHEDULED, text).within(part).next(cancel);
    }
}

fn old_data(facts: &Facts<'_>, found: &mut Found) {
    let mut all = facts.healths().filter_map(|(name, health)| Some((name, health, health.old_data.as_ref()?)));
    let Some((name, health, old)) = all.find(|(.., old)| old.is_kept) else { return };
    let end = facts.survey.and_then(|survey| survey.settings.upgrade.as_ref()?.old_end);
    let age = end.map(|end| health.now_ms.saturating_sub(end.at_ms) / 1000);
    let since = age.map(|age| format!(" for {}", span(age))).unwrap_or_default();
    let text = format!("{name} has kept the data from before the last upgrade{since}, in {}", old.path);
    found.setup("upgrade", &text);
    if age.is_some_and(|age| age > OLD_DATA_SECONDS) {
        found.raise(OLD_DATA_KEPT, text).next(facts.target().ctl("upgrade", &["--finish"]));
    }
}
