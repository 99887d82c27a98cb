//! Reads a cluster from its members if the DCS does not answer, or has lost the cluster's keys.
//!
//! The DCS is asked first. If it has not answered after a short time, the members are asked, too, and the first
//! response is shown. A member that can still reach the DCS returns the whole cluster (`GET /cluster`). The others
//! return at least their own status (`GET /patroni`), and members that do not answer are shown as such.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;

use crate::{Context, CtlError, ErrorKind, Exit};
use pgherd_answers::view::{self, Groups, MembersView, NO_ANSWER, Part, ViewSource};
use pgherd_api::Client;
use pgherd_cluster::member::parse_conn_url;
use pgherd_cluster::{ClusterView, Lag};
use pgherd_config::address::{join_host_port, split_host_port};
use pgherd_etcd::OwnEtcd;

use super::member_cache::{CachedMember, MemberCache};
use super::member_responses::{FallbackTarget, MemberResponse, drop_outdated_lists, keys, leading_role};
use super::own_agent::OwnMember;

/// If the DCS has not answered within this time, the members are asked, too.
const HEAD_START: Duration = Duration::from_secs(1);

/// If the members reach the DCS, and for a verdict, the DCS gets this much more time: enough to give up one of three
/// servers.
const NEXT_SERVER: Duration = Duration::from_secs(4);

/// Time limit for `GET /patroni`.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time limit for `GET /cluster`, for which the member reads the DCS.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a cluster is read from its members although the DCS answers.
const NO_KEYS: &str = "the DCS has no keys of this cluster";

/// The cluster's name, the groups to read, and whether to show all columns.
type ClusterQuery<'a> = (&'a str, Groups, bool);

/// Returns the view from the DCS (`read`), or from the members if the DCS does not answer in time or has no keys. The
/// members are those in the cache and those of `--member-url`. If there are none, only the DCS is asked.
///
/// # Errors
///
/// Neither the DCS nor a member answers. The error is that of the DCS.
pub(super) async fn read_with_fallback(
    context: &Context<'_>,
    cache: &MemberCache,
    query: ClusterQuery<'_>,
    read: impl Future<Output = Result<MembersView, CtlError>>,
) -> Result<MembersView, CtlError> {
    let view = first_answer(context, cache, query, read).await?;
    if !view.is_unknown {
        return Ok(view);
    }
    let answers = Box::pin(ask_without_keys(context, query.0, query.1)).await;
    let reported = answers.and_then(|answers| assemble(query, &answers, NO_KEYS));
    Ok(reported.map_or(view, |view| MembersView { source: ViewSource::MembersWithoutKeys, ..view }))
}

/// Asks the known members of a cluster of which the DCS has no keys. `None`: the cluster is really unknown.
async fn ask_without_keys(context: &Context<'_>, cluster: &str, groups: Groups) -> Option<Vec<MemberResponse>> {
    let cache = MemberCache::new(context.environment, &context.settings, cluster);
    let is_configured = context.settings.scope.as_deref() == Some(cluster);
    let has_members = is_configured || !cache.load().is_empty() || !context.extended.member_urls.is_empty();
    if !has_members || context.trusts_empty_dcs() {
        return None;
    }
    let mut targets = targets(context, &cache, groups);
    let own = own_target(context, groups).filter(|own| is_configured && targets.iter().all(|it| it.name != own.name));
    targets.extend(own);
    if targets.is_empty() {
        return None;
    }
    confirming_loss(cluster, ask(context, &targets, CLUSTER_TIMEOUT).await.ok()?)
}

/// The member whose file this command uses, if it is in one of these groups.
fn own_target(context: &Context<'_>, groups: Groups) -> Option<FallbackTarget> {
    let OwnMember { name, api_url } = OwnMember::of(&context.settings)?;
    let group = context.settings.citus.as_ref().map(|citus| i64::from(citus.group));
    let target = FallbackTarget { name: Some(name), group: group.unwrap_or(0), api_url: api_url?, address: None };
    (groups == Groups::All || groups == group.map_or(Groups::Plain, Groups::One)).then_some(target)
}

/// Returns the responses without their empty lists if they show that the cluster runs without keys. If a member finds
/// keys, the command has looked in another DCS, namespace or group.
fn confirming_loss(cluster: &str, mut answers: Vec<MemberResponse>) -> Option<Vec<MemberResponse>> {
    let own = || answers.iter().filter(|answer| answer.belongs_to(cluster));
    let finds_keys = own().filter_map(|answer| answer.cluster.as_ref()).any(|list| list["members"].get(0).is_some());
    if finds_keys || own().next().is_none() {
        return None;
    }
    answers.iter_mut().for_each(|answer| answer.cluster = None);
    Some(answers)
}

/// Returns the view from the DCS or from the members, whichever answers first.
async fn first_answer(
    context: &Context<'_>,
    cache: &MemberCache,
    query: ClusterQuery<'_>,
    read: impl Future<Output = Result<MembersView, CtlError>>,
) -> Result<MembersView, CtlError> {
    let targets = targets(context, cache, query.1);
    let mut read = std::pin::pin!(read);
    if targets.is_empty() {
        return read.await.map_err(|error| suggest_member_url(error, query.0));
    }
    let limit = context.extended.timeout.unwrap_or(Duration::MAX);
    let head_start = tokio::time::timeout(HEAD_START.min(limit / 3), &mut read).await;
    let mut asking = std::pin::pin!(ask(context, &targets, limit));
    let error = match head_start {
        Ok(Err(error)) if is_dcs_unreachable(&error, context) => error,
        Ok(done) => return done,
        Err(_) => tokio::select! {
            biased;
            read = &mut read => match read {
                Err(error) if is_dcs_unreachable(&error, context) => error,
                read => return read,
            },
            answers = &mut asking => {
                let answers = answers?;
                // A member has just read the DCS, so one of its servers may be silent, and the next one answers.
                if (context.extended.awaits_dcs || answers.iter().any(|answer| answer.cluster.is_some()))
                    && let Ok(done) = tokio::time::timeout(NEXT_SERVER.min(limit / 3), &mut read).await
                {
                    return done.or_else(|error| from_answers(context, query, &answers, error));
                }
                return match assemble(query, &answers, "no answer in time") {
                    Some(view) => Ok(view),
                    None => read.await.map_err(|error| add_member_errors(error, &answers)),
                };
            }
        },
    };
    from_answers(context, query, &asking.await?, error)
}

/// The view from the members' responses after the DCS has failed with `error`.
fn from_answers(
    context: &Context<'_>,
    query: ClusterQuery<'_>,
    answers: &[MemberResponse],
    error: CtlError,
) -> Result<MembersView, CtlError> {
    if !is_dcs_unreachable(&error, context) {
        return Err(error);
    }
    let why = Some(error.causes().join(": ")).filter(|causes| !causes.is_empty()).unwrap_or_else(|| error.to_string());
    assemble(query, answers, &why).ok_or_else(|| add_member_errors(error, answers))
}

/// Reads the keys of a cluster, for commands that need more than its members. If the DCS does not answer or has none,
/// they are made from the responses of the members in the cache, and the second value says why.
pub(crate) async fn read_keys(
    context: &Context<'_>,
    cluster: &str,
    groups: Groups,
) -> Result<(ClusterView, Option<String>), CtlError> {
    let error = match context.load_known(cluster, groups).await {
        Err(error) if error.exit() == Exit::Unreachable => error,
        Err(error) if error.exit() == Exit::NotFound => {
            let answers = Box::pin(ask_without_keys(context, cluster, groups)).await.ok_or(error)?;
            return Ok((keys_of(cluster, &answers), Some(NO_KEYS.to_owned())));
        }
        read => return Ok((read?, None)),
    };
    let targets = targets(context, &MemberCache::new(context.environment, &context.settings, cluster), groups);
    if targets.is_empty() {
        return Err(error);
    }
    let mut answers = ask(context, &targets, Duration::MAX).await?;
    // The status of a member has more fields than its entry in the list of another one.
    answers.iter_mut().for_each(|answer| answer.cluster = None);
    Ok((keys_of(cluster, &answers), Some(error.causes().join(": "))))
}

fn keys_of(cluster: &str, answers: &[MemberResponse]) -> ClusterView {
    keys(&Vec::from_iter(answers.iter().filter(|answer| answer.may_belong_to(cluster))))
}

/// Reads a cluster from its members only; `None` if none answers.
pub(crate) async fn from_members(context: &Context<'_>, cluster: &str, groups: Groups) -> Option<MembersView> {
    let targets = targets(context, &MemberCache::new(context.environment, &context.settings, cluster), groups);
    let answers = ask(context, &targets, Duration::MAX).await.ok()?;
    assemble((cluster, groups, false), &answers, "it was not asked")
}

/// Whether the DCS does not answer, or none is configured and `--member-url` was given instead.
fn is_dcs_unreachable(error: &CtlError, context: &Context<'_>) -> bool {
    let is_missing =
        context.settings.dcs == pgherd_config::DcsConfig::Missing && !context.extended.member_urls.is_empty();
    error.kind == ErrorKind::Failed(Exit::Unreachable) || is_missing
}

fn suggest_member_url(error: CtlError, cluster: &str) -> CtlError {
    if error.kind != ErrorKind::Failed(Exit::Unreachable) {
        return error;
    }
    let hint = error.hint.clone().unwrap_or_default();
    error.next(format!("{hint}; no address of a member of {cluster} is cached, give one with `list --member-url`"))
}

fn add_member_errors(error: CtlError, answers: &[MemberResponse]) -> CtlError {
    let why = |answer: &MemberResponse| {
        let why = answer.status.as_ref().err().map(String::as_str).unwrap_or_default();
        format!("{}: {why}", answer.target.label())
    };
    let whys: Vec<String> = answers.iter().map(why).collect();
    let hint = error.hint.clone().unwrap_or_default();
    error.next(format!("{hint}; its members do not answer either ({})", whys.join("; ")))
}

fn targets(context: &Context<'_>, cache: &MemberCache, groups: Groups) -> Vec<FallbackTarget> {
    let default_group = if let Groups::One(group) = groups { group } else { 0 };
    let is_wanted = |member: &CachedMember| groups == Groups::All || member.group == default_group;
    let cached = |member: CachedMember| FallbackTarget {
        name: Some(member.name),
        group: member.group,
        api_url: member.api_url,
        address: member.address,
    };
    let mut targets: Vec<FallbackTarget> = cache.load().into_iter().filter(is_wanted).map(cached).collect();
    let mut hosts = on_etcd_hosts(context, default_group).unwrap_or_default();
    // Another host that the cache lacks may be an arbiter.
    let own = context.settings.document.get("name").and_then(Value::as_str);
    let is_new = |host: &FallbackTarget| targets.iter().all(|it| it.api_url != host.api_url && it.name != host.name);
    hosts.retain(|host| targets.is_empty() || (host.name.as_deref() == own && is_new(host)));
    if let Some(group) = context.settings.citus.as_ref().map(|citus| i64::from(citus.group)) {
        // The groups of the other hosts are not known.
        hosts.retain(|host| host.name.as_deref() == own && (groups == Groups::All || group == default_group));
        hosts.iter_mut().for_each(|host| host.group = group);
    }
    targets.extend(hosts);
    for url in context.gateways().iter().chain(&context.extended.member_urls) {
        let api_url = complete_url(url);
        if targets.iter().all(|target| target.api_url != api_url) {
            targets.push(FallbackTarget { name: None, group: default_group, api_url, address: None });
        }
    }
    targets
}

/// The members that the hosts of the cluster's own etcd have, if their REST APIs have the port of this host's.
fn on_etcd_hosts(context: &Context<'_>, group: i64) -> Option<Vec<FallbackTarget>> {
    let etcd = OwnEtcd::open(&context.settings.dcs).ok()??;
    let (_, port) = split_host_port(context.settings.document.get("restapi")?.get("connect_address")?.as_str()?, 8008)?;
    let hosts: BTreeMap<String, &String> =
        etcd.list.hosts.iter().filter_map(|(name, url)| Some((parse_conn_url(url)?.0, name))).collect();
    let target = |(host, name): (String, &String)| {
        let api_url = format!("https://{}/patroni", join_host_port(&host, port));
        FallbackTarget { name: Some(name.clone()), group, api_url, address: None }
    };
    Some(hosts.into_iter().map(target).collect())
}

/// Completes `host:8008` and `http://host:8008` to the form that members publish, `http://host:8008/patroni`.
fn complete_url(url: &str) -> String {
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    let has_path = url.split_once("://").is_some_and(|(_, rest)| rest.trim_end_matches('/').contains('/'));
    if has_path { url } else { format!("{}/patroni", url.trim_end_matches('/')) }
}

async fn ask(
    context: &Context<'_>,
    targets: &[FallbackTarget],
    limit: Duration,
) -> Result<Vec<MemberResponse>, CtlError> {
    let client = context.api(STATUS_TIMEOUT)?;
    let status = client.with_timeout(STATUS_TIMEOUT.min(limit));
    let cluster = client.with_timeout(CLUSTER_TIMEOUT.min(limit));
    let requests = targets.iter().map(|target| async {
        let (status, cluster) = tokio::join!(status.node_status(&target.api_url), cluster_of(&cluster, target));
        MemberResponse { target: target.clone(), status: status.map_err(|error| error.to_string()), cluster }
    });
    let mut answers = join_all(requests).await;
    drop_outdated_lists(&mut answers);
    Ok(answers)
}

async fn cluster_of(client: &Client, target: &FallbackTarget) -> Option<Value> {
    let answer = client.get(&target.api_url, Some("/cluster")).await.ok()?;
    answer.json().filter(|json| answer.status == 200 && json.get("members").is_some_and(Value::is_array))
}

/// Builds the view from the responses; `None` if no member answered. Pure.
fn assemble(
    (cluster, groups, is_extended): ClusterQuery<'_>,
    answers: &[MemberResponse],
    why: &str,
) -> Option<MembersView> {
    let valid: Vec<&MemberResponse> = answers.iter().filter(|answer| answer.may_belong_to(cluster)).collect();
    let answered = valid.iter().filter(|answer| answer.status.is_ok() || answer.cluster.is_some()).count();
    if answered == 0 {
        return None;
    }
    let mut numbers: Vec<i64> = valid.iter().map(|answer| answer.target.group).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let parts = numbers.iter().map(|group| {
        let of_group: Vec<&MemberResponse> =
            valid.iter().filter(|answer| answer.target.group == *group).copied().collect();
        part(*group, &of_group)
    });
    let parts: Vec<Part> = parts.collect();
    let reported_by = valid.iter().find(|answer| answer.cluster.is_some()).map(|answer| answer.name().to_owned());
    let source = ViewSource::Members { why: why.to_owned(), asked: answers.len(), answered, reported_by };
    let (cluster, is_unknown, is_out_of_reach) = (cluster.to_owned(), false, false);
    Some(MembersView {
        cluster,
        groups,
        is_extended,
        is_unknown,
        source,
        is_out_of_reach,
        etcd: None,
        own_agent_error: None,
        parts,
    })
}

/// One group, without what only the DCS knows.
fn part(group: i64, answers: &[&MemberResponse]) -> Part {
    let keys = keys(answers);
    let mut part = Part { sync: None, missing: Vec::new(), ..view::part(group, &keys) };
    for row in &mut part.rows {
        let Some(member) = keys.member(&row.name) else { continue };
        row.last_seen = member.data.get("dcs_last_seen").and_then(Value::as_i64).filter(|seconds| *seconds > 0);
        if !member.data.contains_key("state") {
            NO_ANSWER.clone_into(&mut row.state);
        }
        // Several members may say that they lead.
        if let Some(role) = leading_role(member) {
            (row.role, row.positions) = (role, None);
        }
        if let Some((receive, replay)) = row.positions.as_mut().filter(|_| keys.status.optime.is_none()) {
            (receive.lag, replay.lag) = (Lag::Unknown, Lag::Unknown);
        }
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_api::NodeStatus;
    use pgherd_cluster::Lsn;
    use serde_json::json;

    fn answer(name: &str, status: Option<Value>, cluster: Option<Value>) -> MemberResponse {
        let api_url = format!("http://{name}:8008/patroni");
        let address = Some((name.to_owned(), 5432));
        let target = FallbackTarget { name: Some(name.to_owned()), group: 0, api_url, address };
        let status = status.and_then(|status| NodeStatus::parse(&status.to_string()));
        MemberResponse { target, status: status.ok_or_else(|| "no answer in time".to_owned()), cluster }
    }

    fn primary(name: &str, scope: &str) -> MemberResponse {
        let status = json!({
            "state": "running", "role": "primary", "timeline": 3, "xlog": {"location": 100},
            "database_system_identifier": "42", "patroni": {"name": name, "scope": scope}
        });
        answer(name, Some(status), None)
    }

    fn standby(name: &str) -> MemberResponse {
        let status = json!({
            "state": "running", "role": "replica", "replication_state": "streaming", "timeline": 3,
            "xlog": {"received_location": 90, "replayed_location": 80}, "sync_standby": true,
            "patroni": {"name": name, "scope": "demo"}
        });
        answer(name, Some(status), None)
    }

    fn seen(answers: &[MemberResponse]) -> Option<MembersView> {
        assemble(("demo", Groups::Plain, false), answers, "frozen")
    }

    #[test]
    fn the_statuses_of_members_are_combined() {
        let view = seen(&[primary("pg1", "demo"), standby("pg2"), answer("pg3", None, None)]).unwrap();
        let part = &view.parts[0];
        assert_eq!((part.leader.as_deref(), part.initialize.as_deref()), (Some("pg1"), Some("42")));
        let rows: Vec<(&str, &str, &str)> =
            part.rows.iter().map(|row| (row.name.as_str(), row.role.word(), row.state.as_str())).collect();
        let expected =
            [("pg1", "leader", "running"), ("pg2", "sync_standby", "streaming"), ("pg3", "replica", NO_ANSWER)];
        assert_eq!(rows, expected);
        let (receive, replay) = part.rows[1].positions.unwrap();
        assert_eq!((receive.lag, replay.lag), (Lag::Bytes(10), Lag::Bytes(20)));
        let remark = view.source.remark("demo").unwrap();
        assert!(remark.contains("(frozen)") && remark.contains("2 of 3 answered"), "{remark}");
    }

    #[test]
    fn a_member_that_reaches_the_dcs_returns_the_whole_cluster() {
        let cluster = json!({"scope": "demo", "pause": true, "members": [
            {"name": "pg2", "role": "replica", "state": "streaming", "host": "h2", "port": 6432,
             "receive_lsn": "0/64", "receive_lag": 5, "replay_lsn": "unknown", "replay_lag": "unknown"},
            {"name": "pg1", "role": "leader", "state": "running", "host": "h1", "port": 5432},
        ]});
        let view = seen(&[answer("pg1", None, Some(cluster)), answer("pg9", None, None)]).unwrap();
        let part = &view.parts[0];
        assert!(part.mode.is_paused && part.leader.as_deref() == Some("pg1") && part.rows.len() == 2);
        assert_eq!(part.rows[1].address, Some(("h2".to_owned(), 6432)));
        let (receive, replay) = part.rows[1].positions.unwrap();
        assert_eq!((receive.lsn, receive.lag, replay.lag), (Some(Lsn(100)), Lag::Bytes(5), Lag::Unknown));
        assert!(view.source.remark("demo").unwrap().contains("as pg1 sees it"));
    }

    #[test]
    fn two_primaries_mean_no_leader() {
        let mut view = seen(&[primary("pg1", "demo"), primary("pg2", "demo")]).unwrap();
        assert_eq!(view.problem_texts(), ["several members say that they lead: pg1, pg2"]);
        let part = view.parts.remove(0);
        assert!(part.leader.is_none() && part.rows.iter().all(|row| row.role.is_leader()));
    }

    #[test]
    fn without_a_leader_the_lag_is_unknown() {
        let (receive, replay) = seen(&[standby("pg2")]).unwrap().parts[0].rows[0].positions.unwrap();
        assert_eq!((receive.lsn, receive.lag, replay.lag), (Some(Lsn(90)), Lag::Unknown, Lag::Unknown));
    }

    #[test]
    fn no_response_or_one_of_another_cluster_is_no_view() {
        assert!(seen(&[answer("pg1", None, None)]).is_none());
        assert!(seen(&[primary("pg1", "other")]).is_none());
    }

    #[test]
    fn short_urls_are_completed() {
        assert_eq!(complete_url("h:8008"), "http://h:8008/patroni");
        assert_eq!(complete_url("https://h:8008/"), "https://h:8008/patroni");
        assert_eq!(complete_url("http://h:1/patroni"), "http://h:1/patroni");
    }

    #[test]
    fn keys_are_lost_only_if_a_member_of_the_cluster_runs_and_finds_none() {
        let listing =
            |members: Value| MemberResponse { cluster: Some(json!({"members": members})), ..primary("pg1", "demo") };
        for (case, answers, rows) in [
            ("no answer", vec![answer("pg1", None, None)], None),
            ("another cluster", vec![primary("pg1", "other")], None),
            ("another program", vec![answer("pg1", Some(json!({})), None)], None),
            ("another DCS", vec![listing(json!([{"name": "pg1"}]))], None),
            ("an empty list", vec![listing(json!([])), standby("pg2")], Some(2)),
            ("one of two", vec![answer("pg1", None, None), standby("pg2")], Some(2)),
        ] {
            let view = confirming_loss("demo", answers).and_then(|answers| seen(&answers));
            assert_eq!(view.map(|view| view.rows().count()), rows, "{case}");
        }
    }
}
