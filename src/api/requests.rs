//! Parses and checks the bodies of write requests. Pure functions.

use hyper::StatusCode;
use serde_json::{Map, Value};

use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};
use pgherd_cluster::tags::as_boolish;
use pgherd_cluster::{FailoverKey, MemberName, ReinitRequest, RestartRequest, ScheduledRestart};
use pgherd_config::merge;
use pgherd_config::parameters::units;

use super::timestamp::{InvalidTimestamp, Timestamp};
use super::wire::ApiResponse;

/// Parses a body as a JSON object.
///
/// # Errors
///
/// Returns the same error page for every invalid body.
pub fn parse_body(bytes: &[u8]) -> Result<Map<String, Value>, ApiResponse> {
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(body)) => Ok(body),
        _ => Err(ApiResponse::error_page(StatusCode::BAD_REQUEST)),
    }
}

fn bad_request(message: impl Into<RequestRefusal>) -> ApiResponse {
    ApiResponse::refusal(StatusCode::BAD_REQUEST, message.into())
}

/// Parses a scheduled time, which must be in the future. `what`: the name of the event for messages, such as `restart`.
/// `passed`: the code for a time in the past.
pub(super) fn parse_schedule(
    value: &Value,
    what: &str,
    passed: RefusalCode,
    now_ms: i64,
) -> Result<Timestamp, ApiResponse> {
    let parsed = value.as_str().ok_or(InvalidTimestamp::Unreadable).and_then(Timestamp::parse);
    match parsed {
        Ok(timestamp) if timestamp.epoch_ms() < now_ms => Err(ApiResponse::refusal(
            StatusCode::UNPROCESSABLE_ENTITY,
            passed.saying(format!("Cannot schedule {what} in the past")),
        )),
        Ok(timestamp) => Ok(timestamp),
        Err(InvalidTimestamp::NoOffset) => {
            Err(bad_request(format!("Timezone information is mandatory for the scheduled {what}")))
        }
        Err(InvalidTimestamp::Unreadable) => Err(ApiResponse::text(
            StatusCode::UNPROCESSABLE_ENTITY,
            "Unable to parse scheduled timestamp. It should be in an unambiguous format, e.g. ISO 8601",
        )),
    }
}

/// A parsed `POST /restart`.
#[derive(Clone, Debug, PartialEq)]
pub enum RestartOrder {
    /// Restart immediately.
    Now(RestartRequest),
    /// Restart at the scheduled time.
    Later(ScheduledRestart),
}

/// Parses `POST /restart`. The keys are checked in the order of the document; the first invalid one determines the
/// error.
///
/// # Errors
///
/// Fails if a key is unknown or has an invalid value.
pub fn parse_restart(body: &Map<String, Value>, now_ms: i64) -> Result<RestartOrder, ApiResponse> {
    let mut request = RestartRequest::default();
    let mut timestamp = None;
    let mut published = body.clone();
    for (key, value) in body {
        match key.as_str() {
            "schedule" => {
                let at = parse_schedule(value, "restart", RefusalCode::TimePassed, now_ms)?;
                published.insert(key.clone(), at.iso().into());
                timestamp = Some(at);
            }
            "role" => match value.as_str() {
                Some(role @ ("primary" | "standby_leader" | "replica")) => request.role = Some(role.to_owned()),
                _ => {
                    return Err(bad_request("PostgreSQL role should be either primary, standby_leader, or replica"));
                }
            },
            "postgres_version" => request.postgres_version = Some(parse_version(value)?),
            "timeout" => {
                let seconds = parse_timeout(value)
                    .ok_or_else(|| bad_request("Timeout should be a positive number of seconds"))?;
                published.insert(key.clone(), seconds.into());
                request.timeout_seconds = Some(seconds);
            }
            "restart_pending" => request.restart_pending = Some(value.clone()),
            other => return Err(bad_request(format!("Unknown filter for the scheduled restart: {other}"))),
        }
    }
    Ok(match timestamp {
        None => RestartOrder::Now(request),
        Some(timestamp) => RestartOrder::Later(ScheduledRestart {
            at_ms: timestamp.epoch_ms(),
            schedule: timestamp.iso(),
            request,
            postmaster_start_time: None,
            published,
        }),
    })
}

fn parse_version(value: &Value) -> Result<String, ApiResponse> {
    let text = merge::text(value);
    let invalid = || bad_request(format!("Invalid PostgreSQL version: {text}"));
    let Value::String(version) = value else { return Err(invalid()) };
    let parts: Result<Vec<u32>, _> = version.split('.').map(|part| part.trim().parse::<u32>()).collect();
    match parts.map_err(|_| invalid())?[..] {
        [major, _] if major >= 10 => Ok(version.clone()),
        [_, _, _] => Ok(version.clone()),
        _ => Err(bad_request(format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {version}"))),
    }
}

fn parse_timeout(value: &Value) -> Option<u64> {
    let seconds = match value {
        Value::Number(_) | Value::String(_) => units::integer(&merge::text(value), Some("s"))?,
        _ => return None,
    };
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0)
}

/// Parses `POST /reinitialize`.
pub fn parse_reinitialize(body: &Map<String, Value>) -> ReinitRequest {
    let flag = |key: &str| body.get(key).and_then(as_boolish).unwrap_or(false);
    ReinitRequest { force: flag("force"), from_leader: flag("from_leader") }
}

/// The kind of a planned change of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverKind {
    /// From a running leader, without loss of rows.
    Switchover,
    /// To a given candidate, even if the leader has failed.
    Failover,
}

impl HandoverKind {
    /// Returns `switchover` or `failover`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
        }
    }

    /// Returns `Switchover` or `Failover`.
    pub fn title(self) -> &'static str {
        match self {
            Self::Switchover => "Switchover",
            Self::Failover => "Failover",
        }
    }

    /// Returns `switched over` or `failed over`.
    pub fn done(self) -> &'static str {
        match self {
            Self::Switchover => "switched over",
            Self::Failover => "failed over",
        }
    }
}

/// Parses `POST /switchover` and `POST /failover`. A failover that names the leader is executed as a switchover.
///
/// # Errors
///
/// Fails if leader, candidate or `scheduled_at` are missing or invalid for this kind of request.
pub fn parse_handover(
    requested: HandoverKind,
    body: &Map<String, Value>,
    is_paused: bool,
    now_ms: i64,
) -> Result<(HandoverKind, FailoverKey), ApiResponse> {
    let name = |key: &str| name_of(body.get(key)?);
    let (leader, candidate) = (name("leader"), name("candidate").or_else(|| name("member")));
    let scheduled_at = body.get("scheduled_at").filter(|value| pgherd_cluster::tags::is_truthy(value));
    match requested {
        HandoverKind::Failover if candidate.is_none() => {
            return Err(bad_request(
                RefusalCode::NeedsCandidate.saying("Failover could be performed only to a specific candidate"),
            ));
        }
        HandoverKind::Switchover if leader.is_none() => {
            return Err(bad_request("Switchover could be performed only from a specific leader"));
        }
        _ => {}
    }
    let scheduled_at = match scheduled_at {
        None => None,
        Some(_) if requested == HandoverKind::Failover => return Err(bad_request("Failover can't be scheduled")),
        Some(_) if is_paused => {
            return Err(bad_request(RefusalCode::Paused.saying("Can't schedule switchover in the paused state")));
        }
        Some(value) => Some(parse_schedule(value, "switchover", RefusalCode::TimePassed, now_ms)?.iso()),
    };
    if is_paused && candidate.is_none() {
        return Err(bad_request(
            RefusalCode::NeedsCandidate.saying("Switchover is possible only to a specific candidate in a paused state"),
        ));
    }
    if leader.is_some() && leader == candidate {
        return Err(bad_request("Switchover target and source are the same"));
    }
    let kind = if leader.is_some() { HandoverKind::Switchover } else { requested };
    let site = name("site").filter(|_| candidate.is_none()).map(|site| site.to_string());
    Ok((kind, FailoverKey { leader, candidate, scheduled_at, site, ..FailoverKey::default() }))
}

fn name_of(value: &Value) -> Option<MemberName> {
    pgherd_cluster::tags::is_truthy(value).then(|| MemberName::new(merge::text(value)))
}

#[cfg(test)]
mod tests;
