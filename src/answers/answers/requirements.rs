//! Every requirement for a takeover, for each member: the table of `explain`. The rules of the agents decide which ones
//! are met ([`ForecastInput::meets`]).

use crate::documents::{RequirementCheck, RequirementVerdict, RequirementWord};
use crate::view::{Survey, bytes, span};
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{Member, PeerAnswer};
use pgherd_config::SynchronousMode;
use pgherd_ha::forecast::{ForecastInput, Requirement, is_guarded};

/// Whether a member has promised a primary without the DCS to let it lead. That primary reports failsafe mode, too.
pub(crate) fn has_promised(survey: &Survey, member: &str) -> bool {
    let status = survey.status(member).filter(|_| !survey.view.has_lock(member));
    status.is_some_and(|status| {
        let is_standby = matches!(status.as_peer(), PeerAnswer::Answered { in_recovery: true, .. });
        is_standby && status.data.get("failsafe_mode_is_active").is_some_and(is_truthy)
    })
}

/// The requirements for a takeover by this member; for the leader, only those that concern it. `now` is in seconds
/// since the epoch.
pub(super) fn requirements(
    survey: &Survey,
    situation: &ForecastInput<'_>,
    member: &Member,
    now: i64,
) -> Vec<RequirementCheck> {
    let leads = survey.view.has_lock(&member.name);
    let concerns_leader = |requirement: &Requirement| {
        matches!(requirement, Requirement::Reachable | Requirement::Watchdog | Requirement::NoPause)
    };
    let all = Requirement::ALL.into_iter().filter(|requirement| !leads || concerns_leader(requirement));
    let has_sites = !survey.view.sites().is_empty();
    let mut checks: Vec<RequirementCheck> = all
        .filter(|requirement| has_sites || *requirement != Requirement::Site)
        .map(|requirement| {
            let is_met = match leads {
                true => leader_meets(survey, member, requirement),
                false => situation.meets(&member.name, requirement, has_promised(survey, &member.name)),
            };
            check(survey, member, situation.kept_answer(&member.name), requirement, is_met)
        })
        .collect();
    checks.push(guard(member));
    checks.push(lease(survey, now));
    checks
}

fn leader_meets(survey: &Survey, leader: &Member, requirement: Requirement) -> Option<bool> {
    let answer = survey.status(&leader.name).map(pgherd_api::NodeStatus::as_peer);
    match requirement {
        Requirement::Reachable => Some(answer.is_some()),
        Requirement::NoPause => Some(!survey.settings.pause),
        Requirement::Watchdog => match answer? {
            PeerAnswer::Answered { watchdog_failed, .. } => Some(!watchdog_failed),
            PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_) => None,
        },
        Requirement::Lag
        | Requirement::MostWal
        | Requirement::Timeline
        | Requirement::Synchronous
        | Requirement::Tags
        | Requirement::Site
        | Requirement::Priority
        | Requirement::FailsafeMember
        | Requirement::NoPromise => None,
    }
}

/// The requirement with its value. `is_met`: as the rules say.
fn check(
    survey: &Survey,
    member: &Member,
    answer: Option<PeerAnswer>,
    requirement: Requirement,
    is_met: Option<bool>,
) -> RequirementCheck {
    let (settings, view) = (&survey.settings, &survey.view);
    let (position, timeline, tags) = match answer {
        Some(PeerAnswer::Answered { position, timeline, tags, .. }) => (Some(position), timeline, tags),
        Some(PeerAnswer::Returning { .. } | PeerAnswer::Unverified(_) | PeerAnswer::Unreachable(_)) | None => {
            (None, None, member.tags())
        }
    };
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let either = |met: &str, unmet: &str| is_met.map_or("", |yes| if yes { met } else { unmet }).to_owned();
    let (word, text, value, limit) = match requirement {
        Requirement::Reachable => {
            // An answer without the position of the server does not count.
            let unmet = survey.status(&member.name).map(|status| format!("server {}", status.state));
            (RequirementWord::Rest, either("", unmet.as_deref().unwrap_or("no answer")), None, None)
        }
        Requirement::Lag => {
            let lag = position.map(|position| view.last_lsn().bytes_since(position));
            let limit = Some(number(settings.maximum_lag_on_failover_bytes));
            (RequirementWord::Lag, lag.map(bytes).unwrap_or_default(), lag.map(number), limit)
        }
        Requirement::MostWal => {
            let text = position.map(|position| position.to_string()).unwrap_or_default();
            (RequirementWord::Wal, text, position.map(|position| number(position.0)), None)
        }
        Requirement::Timeline => {
            let limit = view.timeline().filter(|_| settings.check_timeline).map(|timeline| i64::from(timeline.0));
            let text = timeline.map(|timeline| timeline.to_string()).unwrap_or_default();
            (RequirementWord::Timeline, text, timeline.map(|timeline| i64::from(timeline.0)), limit)
        }
        Requirement::Synchronous => {
            let met = match settings.synchronous_mode {
                SynchronousMode::Off => "not needed",
                SynchronousMode::Priority => "synchronous",
                SynchronousMode::Quorum => "in the quorum",
            };
            (RequirementWord::Sync, either(met, "not named"), None, None)
        }
        Requirement::Tags => (RequirementWord::Tags, either("", "nofailover"), None, None),
        Requirement::Site => (RequirementWord::Site, member.site().unwrap_or("none").to_owned(), None, None),
        Requirement::Priority => {
            let priority = tags.failover_priority();
            (RequirementWord::Priority, priority.to_string(), Some(priority), None)
        }
        Requirement::Watchdog => (RequirementWord::Watchdog, either("", "does not work"), None, None),
        Requirement::FailsafeMember => {
            let met = if settings.failsafe_mode { "named" } else { "not needed" };
            (RequirementWord::Failsafe, either(met, "not named"), None, None)
        }
        Requirement::NoPromise => (RequirementWord::Promise, either("none", "given"), None, None),
        Requirement::NoPause => (RequirementWord::Pause, either("off", "on"), None, None),
    };
    let is_relative = matches!(requirement, Requirement::MostWal | Requirement::Site | Requirement::Priority);
    let verdict = match is_met {
        Some(true) => RequirementVerdict::Met,
        // The member can take over, but only after those that meet the requirement.
        Some(false) if is_relative => RequirementVerdict::Warning,
        Some(false) => RequirementVerdict::Unmet,
        None => RequirementVerdict::Unknown,
    };
    RequirementCheck { requirement: word, verdict, text, value, limit }
}

fn guard(member: &Member) -> RequirementCheck {
    let (verdict, text) = match is_guarded(member) {
        Some(true) => (RequirementVerdict::Met, ""),
        Some(false) => (RequirementVerdict::Warning, "missing"),
        None => (RequirementVerdict::Unknown, "Patroni member"),
    };
    let requirement = RequirementWord::Guard;
    RequirementCheck { requirement, verdict, text: text.to_owned(), value: None, limit: None }
}

/// The time until the leader's lease ends. The leader renews it whenever it reaches the DCS, and publishes when that
/// was. The clocks of its host and of this one may differ.
fn lease(survey: &Survey, now: i64) -> RequirementCheck {
    let ttl = i64::try_from(survey.settings.ttl.as_secs()).unwrap_or(i64::MAX);
    let last_seen = |leader: &str| survey.status(leader)?.data.get("dcs_last_seen")?.as_i64();
    let (verdict, text, value) = match survey.view.leader_name().map(|leader| last_seen(leader.as_str())) {
        None => (RequirementVerdict::Met, "no leader".to_owned(), None),
        Some(None) => (RequirementVerdict::Unknown, String::new(), None),
        Some(Some(seen)) => {
            let left = ttl.saturating_sub(now.saturating_sub(seen)).clamp(0, ttl);
            (RequirementVerdict::Met, format!("{} left", span(left)), Some(left))
        }
    };
    RequirementCheck { requirement: RequirementWord::Lease, verdict, text, value, limit: Some(ttl) }
}
