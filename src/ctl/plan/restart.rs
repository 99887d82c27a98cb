//! The plan of `restart`: which members to restart, when, and under which conditions. Pure. The command in
//! `ctl/commands/restart.rs` executes it.

use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_answers::view::{ClusterTiming, RoleFilter, find, parts, pending_reasons};
use pgherd_cluster::{ClusterView, MemberName, Role};
use pgherd_config::duration;
use pgherd_config::parameters::NOT_LOWER_ON_STANDBYS;
use pgherd_config::parameters::units;

use super::schedule::Schedule;
use super::targets::{self, MemberAction, Selection, listed};
use super::{NotReady, PlanInput, PromptAnswers, Refusal};

/// The options of the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RestartOptions {
    /// The names of members; empty means all.
    pub names: Vec<String>,
    /// `--role`.
    pub role: RoleFilter,
    /// `--any`: restart only one of the members. The random number selects it.
    pub any: Option<u64>,
    /// `--scheduled`.
    pub scheduled: Option<String>,
    /// `--pg-version`.
    pub pg_version: Option<String>,
    /// `--pending`.
    pub is_pending: bool,
    /// `--timeout` as typed. The member checks it.
    pub timeout: Option<String>,
}

/// The request for a restart, and the members that get it one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestartPlan {
    /// The members in order.
    pub members: Vec<MemberName>,
    /// What determines the order.
    pub order: RestartOrder,
    /// The time; `None` means at once.
    pub scheduled: Option<Schedule>,
    /// The body of the request, including `schedule`.
    pub body: Map<String, Value>,
    /// The members whose scheduled restart must be cancelled first, because a member can have only one.
    pub replaced: Vec<MemberName>,
}

/// The order of the restarts. Some settings must not be lower on a standby than on its primary: the standby would not
/// start, or would replay no more WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RestartOrder {
    /// As the DCS lists the members.
    Listed,
    /// The leader last, so that settings with which a server does not start interrupt no writes.
    ReplicasFirst,
    /// The leader last, because these settings are raised.
    LeaderLast(Vec<String>),
    /// The leader first, because these settings are lowered. A standby that is restarted before keeps the old values.
    LeaderFirst(Vec<String>),
}

impl RestartOrder {
    /// The order that the waiting settings of the leaders among these members require. If some settings are raised and
    /// others are lowered, the members need two restarts, and the first one is for the raised settings.
    fn required(view: &ClusterView, members: &[MemberName]) -> Self {
        let leaders = parts(view).filter_map(ClusterView::leader_member);
        let leaders = leaders.filter(|leader| members.len() > 1 && members.contains(&leader.name));
        let (mut raised, mut lowered) = (Vec::new(), Vec::new());
        for (name, old, new) in leaders.flat_map(|leader| pending_reasons(&leader.data)) {
            let (Ok(old), Ok(new)) = (old.parse::<u64>(), new.parse::<u64>()) else { continue };
            if NOT_LOWER_ON_STANDBYS.contains(&name.as_str()) && old != new {
                if new > old { raised.push(name) } else { lowered.push(name) }
            }
        }
        match (raised.is_empty(), lowered.is_empty()) {
            (false, _) => Self::LeaderLast(raised),
            (true, false) => Self::LeaderFirst(lowered),
            (true, true) => Self::ReplicasFirst,
        }
    }

    fn sort(&self, view: &ClusterView, members: &mut [MemberName]) {
        let leads = |name: &MemberName| parts(view).any(|part| part.leader_name() == Some(name));
        match self {
            Self::Listed => {}
            Self::ReplicasFirst | Self::LeaderLast(_) => members.sort_by_key(leads),
            Self::LeaderFirst(_) => members.sort_by_key(|name| !leads(name)),
        }
    }

    /// Explains an order that is not the usual one, in one sentence.
    pub(crate) fn explanation(&self) -> Option<String> {
        match self {
            Self::Listed | Self::ReplicasFirst => None,
            Self::LeaderLast(settings) => {
                Some(format!("Standbys first, then the leader: {} is raised", settings.join(", ")))
            }
            Self::LeaderFirst(settings) => {
                Some(format!("The leader first, then standbys: {} is lowered", settings.join(", ")))
            }
        }
    }
}

/// Selects members, asks and checks in the same order as patronictl.
///
/// # Errors
///
/// A question has no answer yet, or the restart is refused.
pub(crate) fn plan(
    input: &PlanInput<'_>,
    asked: &RestartOptions,
    answers: &mut PromptAnswers<'_>,
) -> Result<RestartPlan, NotReady> {
    let wanted = targets::MemberSelector::of(input.cluster, MemberAction::Restart, &asked.names, asked.role);
    let wanted = targets::MemberSelector { is_strict: input.is_strict, ..wanted };
    let mut members = match targets::choose(input.view, &wanted, None).map_err(|error| error.refusal(input.view))? {
        Selection::Members(members) | Selection::AskWhich(members) => members,
    };
    let question = |example: &str| format!("When should the restart take place (e.g. {example}) ");
    let scheduled = input.select_time(asked.scheduled.as_deref(), question, answers)?;
    if asked.is_pending && scheduled.is_none() {
        let is_pending = |name: &MemberName| find(input.view, name).is_some_and(|member| member.pending_restart());
        members.retain(is_pending);
    }
    if let Some(number) = asked.any.filter(|_| !members.is_empty()) {
        let index = usize::try_from(number % members.len() as u64).unwrap_or(0);
        members = vec![members.swap_remove(index)];
    }
    let order = match input.is_strict && scheduled.is_none() {
        true => RestartOrder::required(input.view, &members),
        false => RestartOrder::Listed,
    };
    order.sort(input.view, &mut members);
    confirm(input, asked.is_pending, scheduled.as_ref(), &members, answers)?;
    let version = match &asked.pg_version {
        Some(version) => version.as_str(),
        // In pgherdctl, only the option sets this condition.
        None if input.is_confirmed || input.is_strict => "",
        None => {
            let question = "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2) ";
            answers.text(question, "", "--pg-version, or with --yes for any")?
        }
    };
    check_version(version)?;
    if scheduled.is_some() && input.mode.is_paused {
        let refusal = Refusal::new("Can't schedule restart in the paused state");
        return Err(refusal.advise("resume the cluster first, or restart at once").into());
    }
    let has_schedule = |name: &&MemberName| {
        find(input.view, name).is_some_and(|member| member.data.get("scheduled_restart").is_some_and(Value::is_object))
    };
    let replaces = scheduled.is_some() && input.is_forced;
    let replaced = members.iter().filter(|name| replaces && has_schedule(name)).cloned().collect();
    let mut body = body(asked, version, scheduled.as_ref());
    // Members read only PostgreSQL's spelling of a duration.
    let respelt = asked.timeout.as_deref().filter(|text| input.is_strict && units::integer(text, Some("s")).is_none());
    body.extend(respelt.and_then(seconds).map(|seconds| ("timeout".to_owned(), seconds.to_string().into())));
    if input.is_strict && are_replicas(input.view, asked.role, &members) {
        // A member that becomes the leader before its turn refuses the request.
        body.insert("role".to_owned(), Role::Replica.as_str().into());
    }
    Ok(RestartPlan { body, members, order, scheduled, replaced })
}

/// Whether only replicas are to be restarted, and all of these members publish this role. For example, a former primary
/// without an upstream has another one.
fn are_replicas(view: &ClusterView, wanted: RoleFilter, members: &[MemberName]) -> bool {
    let is_replica = |name: &MemberName| find(view, name).is_some_and(|member| member.role() == Some(Role::Replica));
    matches!(wanted, RoleFilter::Replica | RoleFilter::Standby) && members.iter().all(is_replica)
}

fn confirm(
    input: &PlanInput<'_>,
    is_pending: bool,
    scheduled: Option<&Schedule>,
    members: &[MemberName],
    answers: &mut PromptAnswers<'_>,
) -> Result<(), NotReady> {
    // patronictl asks even if no member needs a restart.
    if input.is_confirmed || (input.is_strict && members.is_empty()) {
        return Ok(());
    }
    let names = listed(members);
    let time = scheduled.map(Schedule::iso_with_blank);
    let question = match (&time, is_pending, input.is_strict) {
        (None, _, true) => MemberAction::Restart.question(&names),
        (None, _, false) => format!("Are you sure you want to restart members {names}?"),
        (Some(at), true, true) => format!("At {at}, restart PostgreSQL on those of {names} that need it then?"),
        (Some(_), true, false) => "The nodes needing a restart will be identified at the scheduled time, and might be \
                                   different from the ones showing pending restart right now. Is this fine?"
            .to_owned(),
        (Some(at), false, true) => format!("Restart PostgreSQL on {names} at {at}?"),
        (Some(at), false, false) => format!("Are you sure you want to schedule restart of members {names} at {at}?"),
    };
    answers.confirm(question, if time.is_some() { "Aborted scheduled restart" } else { "Aborted restart" })
}

/// Checks a version: `X.Y` since PostgreSQL 10, `X.Y.Z` before. Empty means no condition.
fn check_version(version: &str) -> Result<(), Refusal> {
    if version.is_empty() {
        return Ok(());
    }
    let parts: Result<Vec<u32>, _> = version.split('.').map(|part| part.trim().parse::<u32>()).collect();
    let parts = parts.map_err(|_| Refusal::new(format!("Invalid PostgreSQL version: {version}")))?;
    match parts.as_slice() {
        [major, _] if *major >= 10 => Ok(()),
        [_, _, _] => Ok(()),
        _ => {
            let reason = format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {version}");
            Err(Refusal::new(reason))
        }
    }
}

fn body(asked: &RestartOptions, version: &str, scheduled: Option<&Schedule>) -> Map<String, Value> {
    let mut body = Map::new();
    if asked.is_pending {
        body.insert("restart_pending".to_owned(), true.into());
    }
    if !version.is_empty() {
        body.insert("postgres_version".to_owned(), version.into());
    }
    if let Some(at) = scheduled {
        body.insert("schedule".to_owned(), at.iso().into());
    }
    if let Some(timeout) = &asked.timeout {
        body.insert("timeout".to_owned(), timeout.clone().into());
    }
    body
}

/// Time limit for the response to an immediate restart. A member answers when PostgreSQL runs again. The start may take
/// `primary_start_timeout` or the given `--timeout`, and the stop before it has no limit. Liveness checks detect a dead
/// member earlier.
pub(crate) fn response_limit(timing: ClusterTiming, timeout: Option<&str>) -> Duration {
    let start = timeout.and_then(seconds).map_or(timing.start_timeout, Duration::from_secs);
    start * 2 + Duration::from_secs(300)
}

/// Parses a duration; `None` if it is wrong or longer than 7 days.
fn seconds(text: &str) -> Option<u64> {
    duration::or_seconds(text).map(|time| time.as_secs()).filter(|seconds| *seconds <= 604_800)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_answers::view::Mode;
    use pgherd_cluster::Member;
    use pgherd_cluster::builder::ClusterBuilder;
    use serde_json::json;

    fn cluster() -> ClusterView {
        let member = |name: &str, data: Value| {
            let data = data.as_object().unwrap().clone();
            Member { data, ..Member::unknown(name.into()) }
        };
        let members = vec![
            member("pg1", json!({"pending_restart": true})),
            member("pg2", json!({"scheduled_restart": {"schedule": "2030-01-01T00:00:00+00:00"}})),
            member("pg3", json!({"pending_restart": true})),
        ];
        ClusterView { members, ..ClusterView::default() }
    }

    fn planned(asked: &RestartOptions, is_paused: bool) -> Result<RestartPlan, String> {
        let now = "2026-11-20T15:08:00+00:00[UTC]".parse().unwrap();
        let mode = Mode { is_paused, ..Mode::default() };
        let view = cluster();
        let (is_confirmed, is_forced, is_strict) = (true, true, false);
        let input = PlanInput { cluster: "demo", view: &view, mode, now: &now, is_confirmed, is_forced, is_strict };
        plan(&input, asked, &mut PromptAnswers::new(&[])).map_err(|stop| match stop {
            NotReady::Refuse(refusal) | NotReady::AskAgain(refusal) => refusal.reason,
            NotReady::Ask(question) => panic!("asked {question:?}"),
        })
    }

    fn asked() -> RestartOptions {
        RestartOptions::default()
    }

    #[test]
    fn pending_members_are_selected_only_for_an_immediate_restart() {
        let now = planned(&RestartOptions { is_pending: true, ..asked() }, false).unwrap();
        assert_eq!(listed(&now.members), "pg1, pg3");
        assert_eq!(Value::Object(now.body), json!({"restart_pending": true}));
        let at = Some("2030-05-05T05:05Z".to_owned());
        let later = planned(&RestartOptions { is_pending: true, scheduled: at, ..asked() }, false).unwrap();
        assert_eq!(listed(&later.members), "pg1, pg2, pg3");
        assert_eq!(listed(&later.replaced), "pg2");
        let body = json!({"restart_pending": true, "schedule": "2030-05-05T05:05:00+00:00"});
        assert_eq!(Value::Object(later.body), body);
    }

    #[test]
    fn the_leader_is_restarted_first_if_settings_are_lowered() {
        let order = |old: &str, new: &str, name: &str, members: &[&str]| {
            let reasons = json!({name: {"old_value": old, "new_value": new}, "work_mem": {}});
            let view =
                ClusterBuilder::new(&["a", "b", "c"]).leader("b").member_field("b", "pending_restart_reason", reasons);
            let (view, mut members) =
                (view.build(), members.iter().map(|name| (*name).into()).collect::<Vec<MemberName>>());
            let order = RestartOrder::required(&view, &members);
            order.sort(&view, &mut members);
            (listed(&members), order.explanation().unwrap_or_default())
        };
        let all = ["a", "b", "c"];
        let (members, why) = order("60", "50", "max_connections", &all);
        assert_eq!(
            (members.as_str(), why.as_str()),
            ("b, a, c", "The leader first, then standbys: max_connections is lowered")
        );
        let (members, why) = order("9", "10", "max_wal_senders", &all);
        assert_eq!(
            (members.as_str(), why.as_str()),
            ("a, c, b", "Standbys first, then the leader: max_wal_senders is raised")
        );
        assert_eq!(order("9", "10", "max_files_per_process", &all), ("a, c, b".to_owned(), String::new()));
        assert_eq!(order("60", "50", "max_connections", &["a", "c"]), ("a, c".to_owned(), String::new()));
    }

    #[test]
    fn any_selects_one_of_the_remaining_members() {
        for number in 0..9 {
            let one = planned(&RestartOptions { any: Some(number), is_pending: true, ..asked() }, false).unwrap();
            assert!(["pg1", "pg3"].contains(&listed(&one.members).as_str()));
        }
    }

    #[test]
    fn the_version_is_checked_and_the_timeout_is_not() {
        let version = |text: &str| planned(&RestartOptions { pg_version: Some(text.to_owned()), ..asked() }, false);
        assert_eq!(Value::Object(version("15.2").unwrap().body), json!({"postgres_version": "15.2"}));
        assert!(version("9.5.2").is_ok());
        assert_eq!(version("9.5").unwrap_err(), "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: 9.5");
        assert_eq!(version("1.x").unwrap_err(), "Invalid PostgreSQL version: 1.x");
        let timeout = planned(&RestartOptions { timeout: Some("abc".to_owned()), ..asked() }, false).unwrap();
        assert_eq!(Value::Object(timeout.body), json!({"timeout": "abc"}));
    }

    #[test]
    fn nothing_is_scheduled_in_maintenance_mode() {
        let later = RestartOptions { scheduled: Some("2030-05-05T05:05Z".to_owned()), ..asked() };
        assert_eq!(planned(&later, true).unwrap_err(), "Can't schedule restart in the paused state");
        assert!(planned(&asked(), true).is_ok());
    }

    #[test]
    fn the_response_limit_follows_the_start_timeout() {
        let timing = ClusterTiming::of(&cluster());
        assert_eq!(response_limit(timing, None), Duration::from_secs(900));
        assert_eq!(response_limit(timing, Some("5min")), Duration::from_secs(900));
        assert_eq!(response_limit(timing, Some("30")), Duration::from_secs(360));
        assert_eq!(response_limit(timing, Some("nonsense")), Duration::from_secs(900));
    }
}
