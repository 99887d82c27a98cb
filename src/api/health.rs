//! Health checks for load balancers and Kubernetes: pure functions that return a status code.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;
use tokio::time::Instant;

use pgherd_cluster::{Lsn, PostgresState, Role};
use pgherd_config::SynchronousMode;
use pgherd_config::parameters::units;

use super::rest_backend::NodeFacts;
use super::status::StatusSnapshot;

/// The decoded parameters of a request. Of a repeated one the first counts; empty ones are left out.
pub type Query = BTreeMap<String, String>;

/// Splits and decodes a query string.
pub fn parse_query(text: &str) -> Query {
    let mut query = Query::new();
    for pair in text.split('&') {
        let Some((name, value)) = pair.split_once('=') else { continue };
        let value = percent_decode(value);
        if !value.is_empty() {
            query.entry(percent_decode(name)).or_insert(value);
        }
    }
    query
}

pub(super) fn percent_decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let hex = bytes.get(at + 1..at + 3).and_then(|hex| std::str::from_utf8(hex).ok());
        let escaped = hex.filter(|_| byte == b'%').and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match escaped {
            Some(value) => {
                decoded.push(value);
                at += 3;
            }
            None => {
                decoded.push(if byte == b'+' { b' ' } else { byte });
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

/// The conditions from which the health checks are composed.
#[derive(Clone, Copy, Debug)]
struct RoleChecks {
    leader: bool,
    primary: bool,
    standby_leader: bool,
    replica: bool,
}

fn role_checks(snapshot: &StatusSnapshot<'_>, query: &Query) -> RoleChecks {
    let role = snapshot.role();
    let replica = !snapshot.facts.tags.noloadbalance()
        && role == Role::Replica
        && snapshot.state() == PostgresState::Running.as_str()
        && !is_lagging(snapshot, query)
        && query.get("replication_state").is_none_or(|wanted| snapshot.replication_state() == Some(wanted));
    // Without a snapshot the leader lock cannot be checked. In maintenance mode a primary does not lose its role for
    // that.
    if snapshot.view.is_none() && snapshot.dynamic.pause {
        let (primary, standby_leader) = (role == Role::Primary, role == Role::StandbyLeader);
        return RoleChecks { leader: primary || standby_leader, primary, standby_leader, replica };
    }
    if !snapshot.facts.holds_lock {
        return RoleChecks { leader: false, primary: false, standby_leader: false, replica };
    }
    if snapshot.dynamic.is_standby_cluster() {
        let standby_leader = matches!(role, Role::Replica | Role::StandbyLeader);
        return RoleChecks { leader: true, primary: false, standby_leader, replica: false };
    }
    // A server that is being promoted, or will not return, accepts no writes. One that is restarting or slow to answer
    // keeps its clients.
    let primary = snapshot.live.map_or(!snapshot.facts.is_unable, |live| !live.in_recovery);
    RoleChecks { leader: true, primary, standby_leader: false, replica }
}

/// Returns the `lag` parameter: a number of bytes or a size with a unit. An invalid value is ignored.
fn lag_limit(query: &Query) -> Option<i128> {
    units::integer(query.get("lag")?, Some("B")).map(i128::from)
}

fn is_lagging(snapshot: &StatusSnapshot<'_>, query: &Query) -> bool {
    let Some(limit) = lag_limit(query) else { return false };
    let leader = i128::from(snapshot.leader_lsn().0);
    let replayed = snapshot.live.map_or(0, |live| live.replayed.0);
    leader > 0 && leader > i128::from(replayed) + limit
}

/// Returns the status code of a health check. `path` is the whole path without the query.
pub fn check(snapshot: &StatusSnapshot<'_>, path: &str, query: &Query) -> StatusCode {
    let path = if path == "/" { "/primary" } else { path };
    let (is_good, takes_tags) = evaluate(snapshot, path, query);
    let is_good = is_good && (!takes_tags || tags_match(snapshot.facts, query));
    if is_good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// Returns the result, and whether tag filters apply to it. The first words match anywhere in the path, as with
/// Patroni.
fn evaluate(snapshot: &StatusSnapshot<'_>, path: &str, query: &Query) -> (bool, bool) {
    let is = role_checks(snapshot, query);
    let leads = is.primary || is.standby_leader;
    let has = |word: &str| path.contains(word);
    if has("standby_leader") || has("standby-leader") {
        return (is.standby_leader, false);
    }
    if has("leader") {
        return (is.leader, false);
    }
    if has("master") || has("primary") || has("read-write") {
        return (is.primary, false);
    }
    if has("replica") {
        return (is.replica, true);
    }
    if has("read-only") && !has("sync") && !has("quorum") {
        return (leads || is.replica, true);
    }
    if has("health") {
        return (snapshot.state() == PostgresState::Running.as_str(), true);
    }
    if snapshot.view.is_none() {
        return (false, true);
    }
    let sync = snapshot.is_synchronous(SynchronousMode::Priority);
    let quorum = snapshot.is_synchronous(SynchronousMode::Quorum);
    let is_good = match path {
        "/sync" | "/synchronous" => sync && is.replica,
        "/quorum" => quorum && is.replica,
        "/async" | "/asynchronous" => !sync && !quorum && is.replica,
        "/read-only-sync" | "/read-only-synchronous" => leads || sync && is.replica,
        "/read-only-quorum" => leads || quorum && is.replica,
        _ => false,
    };
    (is_good, true)
}

/// Whether the member has all tags of the `tag_NAME=VALUE` parameters. Values other than text are compared in lower
/// case.
fn tags_match(facts: &NodeFacts, query: &Query) -> bool {
    query.iter().filter_map(|(key, wanted)| Some((key.strip_prefix("tag_")?, wanted))).all(|(name, wanted)| {
        facts.tags.get(name).is_some_and(|value| match value {
            Value::String(text) => text == wanted,
            other => other.to_string().to_lowercase() == *wanted,
        })
    })
}

/// `GET /liveness`: whether the loop is running. Always successful in maintenance mode, when a restart by an
/// orchestrator would only do harm.
pub fn liveness(facts: &NodeFacts, now: Instant) -> StatusCode {
    let is_running_primary = facts.role == Role::Primary && facts.state == Some(PostgresState::Running);
    let ttl: Duration = facts.dynamic.ttl;
    let patience = if is_running_primary { ttl } else { ttl * 2 };
    if facts.dynamic.pause || facts.next_cycle + patience > now {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// `GET /readiness`: whether the member leads, or streams with an acceptable lag.
///
/// # Errors
///
/// Returns the reason why the member is not ready, for the log.
pub fn readiness(snapshot: &StatusSnapshot<'_>, query: &Query) -> Result<(), String> {
    if snapshot.facts.holds_lock {
        return Ok(());
    }
    if snapshot.state() != PostgresState::Running.as_str() {
        return Err(format!("PostgreSQL is {}", snapshot.state()));
    }
    if snapshot.replication_state() != Some("streaming") {
        return Err("PostgreSQL does not stream".to_owned());
    }
    let live = snapshot.live.ok_or("PostgreSQL did not answer")?;
    if snapshot.view.is_none() && live.latest_end_lsn.is_none() {
        if snapshot.facts.is_failsafe_active {
            return Ok(());
        }
        return Err("the leader's position is not known".to_owned());
    }
    let position: Lsn =
        if query.get("mode").is_some_and(|mode| mode == "write") { live.received } else { live.replayed };
    let default = i128::from(snapshot.facts.dynamic.maximum_lag_on_failover_bytes);
    let limit = lag_limit(query).unwrap_or(default);
    let lag = i128::from(snapshot.leader_lsn().0) - i128::from(position.0);
    if lag > limit { Err(format!("{lag} bytes behind the leader, more than {limit}")) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
