//! Whether the standbys whose servers run receive and replay the leader's WAL.

use super::clients::{CLIENTS_FAIL, SOME_CLIENTS_FAIL};
use super::commits::{COMMITS_WAIT, NO_SYNC_STANDBY};
use super::facts::Facts;
use super::failover::{FEW_SYNC_CANDIDATES, NO_SUCCESSOR};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::{self, repairs};
use crate::view::{Part, Row, Runbook, ShownRole, Topic, bytes};
use pgherd_cluster::tags::is_truthy;

const FAULT: Kind = Kind::fault("replication").holds_up(Topic::Replication);

kinds! {
    /// The server of a replica runs, but receives no WAL.
    REPLICA_NOT_STREAMING = FAULT
        .may_pass()
        .alert("PgherdReplicaNotStreaming")
        .explains(&[NO_REPLICA, COMMITS_WAIT, NO_SYNC_STANDBY, NO_SUCCESSOR, FEW_SYNC_CANDIDATES])
        .explains_own(&[REPLICA_BEHIND]);
    /// The leader of a standby cluster receives nothing from the cluster that it follows.
    UPSTREAM_LOST = FAULT.see(Runbook::DataCentreLost).may_pass();
    /// A replica is on another timeline than the leader.
    TIMELINE_DIFFERS = FAULT.may_pass().explains_own(&[REPLICA_BEHIND]);
    /// The server of a replica does not let its agent in.
    REPLICA_REFUSES_CONNECTIONS = FAULT
        .see(Runbook::ConnectionsRefused)
        .alert("PgherdRefusesConnections")
        .explains_own(&[REPLICA_NOT_STREAMING, CLIENTS_FAIL, SOME_CLIENTS_FAIL]);
    /// The cluster has replicas, and none of them replicates.
    NO_REPLICA = Kind::fault("replication").critical().may_pass().alert("PgherdNoFailover");
    /// A replica lags by more than `maximum_lag_on_failover`, or than the limit of `check`.
    REPLICA_BEHIND = Kind::fault("lag").holds_up(Topic::Lag).metric(false).alert("PgherdReplicationLag");
    /// The replay on a replica waits for a query, or does not keep up with the WAL that the replica has.
    REPLAY_HELD = Kind::notice("lag").explains_own(&[REPLICA_BEHIND]);
    /// `pg_wal_replay_pause` has paused the replay on a replica.
    REPLAY_PAUSED = Kind::notice("lag").metric(false).explains_own(&[REPLICA_BEHIND]);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for (part, row) in facts.members().filter(|(_, row)| row.role != ShownRole::Leader && row.is_ordinary()) {
        stream(facts, part, row, found);
        replay(facts, part, row, found);
    }
    let replicas = Vec::from_iter(facts.view.rows().filter(|row| row.is_shown && !row.role.is_leader()));
    let serving = replicas.iter().filter(|row| row.serves()).count();
    let text = match replicas.as_slice() {
        [] => "there is no replica".to_owned(),
        [replica] => format!("{} replicates", replica.name),
        all => format!("{serving} of {} replicas replicate", all.len()),
    };
    found.state("replication", text).value(serving as f64);
    // `check --member` asks whether this very replica works, so its first copy is no excuse.
    let is_selection = facts.view.rows().any(|row| !row.is_shown);
    if let Some(first) = replicas.iter().find(|row| serving == 0 && (is_selection || !row.is_joining())) {
        found.raise(NO_REPLICA, "no replica replicates").next(facts.at(&first.name).ctl("explain", &[&first.name]));
    }
    let worst = replicas.iter().filter_map(|row| Some((row.lag()?, &row.name))).max();
    let text = match worst {
        None => "no replica reports its position".to_owned(),
        Some((0, _)) => "no lag".to_owned(),
        Some((lag, name)) => format!("{name} is {} behind", bytes(lag)),
    };
    let limit = facts.limits.lag.or(facts.view.parts.first().map(|part| part.lag_limit));
    found.state("lag", text).value(worst.map(|(lag, _)| lag as f64)).limit(limit.map(|limit| limit as f64));
}

fn stream(facts: &Facts<'_>, part: &Part, row: &Row, found: &mut Found) {
    let (name, failure) = (row.name.as_str(), row.report.failure.as_deref());
    let mut raise = |kind, text: String, error: Option<&str>| {
        let condition = found.raise(kind, text).on(name).because(error);
        condition.steps(repairs(facts, part, row, error)).see(repairs::runbook(row));
    };
    let is_idle = row.state == "running" && !row.serves();
    let leader = part.rows.iter().find(|it| Some(&it.name) == part.leader.as_ref());
    // A standby that cannot connect may still replay WAL from the archive.
    let is_cut_off =
        row.report.connecting_since.is_some() && matches!(row.state.as_str(), "running" | "in archive recovery");
    if is_idle && row.is_undemoted {
        raise(UPSTREAM_LOST, format!("{name} is to follow another cluster, but is still a primary"), failure);
    } else if (is_idle || is_cut_off) && row.role.is_leader() {
        raise(UPSTREAM_LOST, format!("{name} receives nothing from the cluster that it follows"), failure);
    } else if is_cut_off {
        raise(REPLICA_NOT_STREAMING, format!("{name} cannot connect to its upstream"), failure);
    } else if is_idle {
        raise(REPLICA_NOT_STREAMING, format!("{name} is running, but not replicating from anywhere"), failure);
    } else if let Some((own, theirs)) = row.timeline.as_ref().zip(leader.and_then(|it| it.timeline.as_ref()))
        && own != theirs
        && row.serves()
        && !row.is_delayed()
    {
        raise(TIMELINE_DIFFERS, format!("{name} is on timeline {own}, and the leader on {theirs}"), None);
    }
    if let Some(why) = row.report.turns_away.as_deref().filter(|_| !row.role.is_leader()) {
        raise(REPLICA_REFUSES_CONNECTIONS, format!("{name} refuses connections"), Some(why));
    }
}

fn replay(facts: &Facts<'_>, part: &Part, row: &Row, found: &mut Found) {
    let (name, target) = (row.name.as_str(), facts.view.target(part));
    let limit = facts.limits.lag.unwrap_or(part.lag_limit).min(facts.limits.critical_lag.unwrap_or(u64::MAX));
    let lag = row.lag().filter(|lag| *lag > limit);
    if let Some(lag) = lag {
        // The amount is a detail: a command must know this lag again after its own work.
        let condition = found.raise(REPLICA_BEHIND, format!("{name} is more than {} behind the leader", bytes(limit)));
        condition.on(name).detail(bytes(lag)).critical_if(facts.limits.critical_lag.is_some_and(|it| lag > it));
        condition.next(target.ctl("explain", &[name]).remark("its disk, its network or a query can be the cause"));
    }
    let xlog = |field: &str| facts.status(name)?.data.get("xlog")?.get(field);
    let position = |field| xlog(field)?.as_u64();
    let waiting = position("received_location").zip(position("replayed_location"));
    let waiting = waiting.map(|(received, replayed)| received.saturating_sub(replayed));
    let is_slow = lag.is_some() && !row.is_delayed() && waiting.is_some_and(|waiting| waiting > limit);
    if xlog("paused").is_some_and(is_truthy) {
        let resume = target.sql_on(name, &["SELECT pg_wal_replay_resume()"]);
        found.raise(REPLAY_PAUSED, format!("the replay of WAL is paused on {name}")).on(name).next(resume);
    } else if row.report.is_replay_held || is_slow {
        let cause = match row.report.is_replay_held {
            true => "a query holds that up, which the agent ends if the cluster waits for it",
            false => "a query or its disk may hold that up",
        };
        let amount = waiting.map_or_else(|| "all".to_owned(), bytes);
        let queries = "SELECT pid, xact_start, query FROM pg_stat_activity WHERE backend_xmin IS NOT NULL";
        let condition = found.raise(REPLAY_HELD, format!("{name} has not replayed {amount} of its WAL: {cause}"));
        condition.on(name).next(target.sql_on(name, &[queries]).remark("pg_terminate_backend ends one"));
    }
}
