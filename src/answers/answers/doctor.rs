//! The findings of `doctor`: configuration problems that cause no failure yet, but will at the next fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use crate::documents::{HealthFinding, Severity};
use crate::view::{
    ClusterTiming, MembersView, ShownRole, Survey, agent, counted, fast_failover, is_replication_unknown,
    server_version,
};
use pgherd_api::rest_backend::{CERTIFICATES, UNUSABLE_SECRETS};
use pgherd_cluster::addresses::address_problems;
use pgherd_cluster::tags::is_truthy;
use pgherd_cluster::{Member, WITNESSED};
use pgherd_config::FastFailover;
use pgherd_dcs::StoreHealth;

use super::check::{self, CheckLimits};
use super::{all_of, any_of, forecast, roles, sites};

/// The response times of the DCS, measured from this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    /// The number of requests.
    pub requests: usize,
    /// The median of all requests.
    pub median: Duration,
    /// The longest read of the cluster.
    pub read: Duration,
    /// The longest conditional write.
    pub write: Duration,
}

/// The findings about the cluster as a whole. `now` is in seconds since the epoch.
pub fn findings(survey: &Survey, view: &MembersView, latency: Latency, now: i64) -> Vec<HealthFinding> {
    let mut findings = check::findings(view, &CheckLimits::default(), now);
    // `check` reports only whether the DCS answers. The finding with the response time replaces that.
    findings.retain(|finding| finding.topic != "dcs");
    findings.push(timing(survey));
    findings.push(dcs(survey, latency));
    findings.extend([failsafe(survey), takeover(survey), reachable(survey), versions(survey), guard(survey)]);
    findings.extend([slots(survey), rewind(survey)]);
    findings.extend(addresses(survey));
    findings.extend(certificates(survey, now));
    findings.extend(secrets(survey));
    findings.extend(candidates(survey));
    findings.extend(sites::findings(survey));
    findings.extend(roles::findings(survey));
    findings.extend(watchdog(survey));
    findings.extend(witnesses(survey).filter(|it| it.severity != Severity::Ok || survey.etcd_obstacle().is_none()));
    findings.push(api(view));
    findings.extend(super::citus::settings(view));
    let outdated = view.parts.iter().filter_map(|part| view.outdated_indexes(part));
    findings.extend(outdated.map(|it| HealthFinding::new("indexes", Severity::Warning, it.text).next(it.next)));
    if !findings.iter().any(|finding| finding.topic == "backup") {
        let text = "no member makes backups; whether something else does is not known";
        findings.push(
            HealthFinding::new("backup", Severity::Unknown, text).next("configure section `backup` of the members"),
        );
    }
    findings
}

/// Checks that the lease lasts longer than one cycle and two attempts to renew it (Patroni's rule `loop_wait + 2 *
/// retry_timeout <= ttl`).
fn timing(survey: &Survey) -> HealthFinding {
    let pace = ClusterTiming::of(&survey.view);
    let needed = pace.loop_wait + 2 * pace.retry_timeout;
    let (ttl, least) = (pace.ttl.as_secs(), needed.as_secs());
    let finding = match pace.ttl < needed {
        true => {
            let text = format!(
                "ttl is {ttl} s, and loop_wait + 2 * retry_timeout are {least} s: members use less than is set"
            );
            HealthFinding::new("timing", Severity::Warning, text)
        }
        false => HealthFinding::new("timing", Severity::Ok, format!("ttl leaves {} s to spare", ttl - least)),
    };
    let next = format!("pgherdctl edit-config {} -s ttl={least}", survey.cluster);
    finding.value(ttl as f64).limit(least as f64).next(next)
}

/// Compares the response time of the DCS with `retry_timeout`: more than a tenth is a warning, more than half is
/// critical.
fn dcs(survey: &Survey, latency: Latency) -> HealthFinding {
    let worst = latency.read.max(latency.write);
    let budget = survey.settings.retry_timeout;
    let severity = match worst {
        _ if worst > budget / 2 => Severity::Critical,
        _ if worst > budget / 10 => Severity::Warning,
        _ => Severity::Ok,
    };
    let [median, worst, budget] = [latency.median, worst, budget].map(|time| time.as_secs_f64() * 1e3);
    let text = format!(
        "half of {} requests to the DCS took up to {median:.1} ms, the slowest {worst:.1} ms; members give up after \
         {budget:.0} ms (retry_timeout)",
        latency.requests
    );
    let next = format!(
        "pgherdctl dcs check {}; give the DCS faster disks and a quieter network, or raise retry_timeout and ttl",
        survey.cluster
    );
    HealthFinding::new("dcs", severity, text).value(worst).limit(budget / 10.0).next(next)
}

/// What is wrong and what to do, if a server of the DCS has other keys than the rest.
pub fn divergence(health: &StoreHealth) -> Option<(String, String)> {
    let (first, names) = (health.diverged.first()?, health.diverged.join(", "));
    Some((
        format!("the etcd servers have different keys, so members may see different leaders: {names} against the rest"),
        format!("pgherdctl dcs replace --host {first}; in another etcd, remove this server and add it without data"),
    ))
}

/// Checks that the DCS survives the loss of a server. `None`: the DCS does not name its servers.
pub fn quorum(health: &StoreHealth) -> Option<HealthFinding> {
    if let Some((text, next)) = divergence(health) {
        return Some(HealthFinding::new("quorum", Severity::Critical, text).next(next));
    }
    let all = health.servers.len();
    let silent = health.servers.iter().filter(|server| server.state.is_err()).map(|server| server.address.as_str());
    let silent: Vec<&str> = silent.collect();
    let spare = (all.checked_sub(1)? / 2).saturating_sub(silent.len());
    let finding = match (silent.is_empty(), spare) {
        (false, _) => {
            let text = format!("{} of {all} servers of the DCS do not answer: {}", silent.len(), all_of(&silent));
            HealthFinding::new("quorum", if spare == 0 { Severity::Critical } else { Severity::Warning }, text)
                .next("start them again: the DCS needs a majority of its servers")
        }
        (true, 0) => {
            let text = format!("the DCS does not survive the loss of a server (of {all})");
            HealthFinding::new("quorum", Severity::Warning, text).next("use three servers, on different hosts")
        }
        (true, _) => {
            // The version, without the server's role.
            let states = health.servers.iter().filter_map(|server| server.state.as_deref().ok()?.split(',').next());
            let versions = states.collect::<BTreeSet<&str>>().into_iter().collect::<Vec<_>>().join(", ");
            let text = format!("all {all} servers of the DCS answer ({versions})");
            HealthFinding::new("quorum", Severity::Ok, text)
        }
    };
    Some(finding.value((all - silent.len()) as f64))
}

/// Reports when the token expires with which this program uses the DCS. Members usually have the same one. `None`: the
/// DCS has no tokens, or this one does not expire.
pub fn token(health: &StoreHealth, now: i64) -> Option<HealthFinding> {
    let days = (health.token_expires_at? - now).div_euclid(24 * 3600);
    let severity = match days {
        days if days < EXPIRY_DAYS.1 => Severity::Critical,
        days if days < EXPIRY_DAYS.0 => Severity::Warning,
        _ => Severity::Ok,
    };
    let finding = HealthFinding::new("token", severity, format!("the token for the DCS {}", expires(days)));
    let next = "create another one; without a valid token, members cannot renew the leader key";
    Some(finding.value(days as f64).limit(EXPIRY_DAYS.0 as f64).next(next))
}

fn failsafe(survey: &Survey) -> HealthFinding {
    let next = format!("pgherdctl edit-config {} -s failsafe_mode=true", survey.cluster);
    // The leader writes the key `failsafe` with the members that it would ask. There is none yet if the mode has just
    // been enabled.
    let is_left_out = |name: &&str| survey.view.failsafe.as_ref().is_some_and(|named| !named.contains_key(*name));
    let members = survey.view.members.iter().filter(|member| member.api_url().is_some());
    let left_out: Vec<&str> = members.map(|member| member.name.as_str()).filter(is_left_out).collect();
    match survey.settings.failsafe_mode {
        true if !left_out.is_empty() => {
            let text = format!("without the DCS, the leader would not ask {}", all_of(&left_out));
            HealthFinding::new("failsafe", Severity::Warning, text).next("see the log of the leader's agent")
        }
        true => HealthFinding::new(
            "failsafe",
            Severity::Ok,
            "the leader goes on when the DCS is away and all members agree",
        ),
        false => HealthFinding::new(
            "failsafe",
            Severity::Warning,
            "failsafe mode is off: without the DCS, no member accepts writes",
        )
        .next(next),
    }
}

/// A cluster without witnesses gets a warning only if an operator has set `fast_failover`.
fn witnesses(survey: &Survey) -> Option<HealthFinding> {
    let document = survey.view.config.as_ref().and_then(|key| key.document.as_ref());
    let is_set = document.is_some_and(|it| it.contains_key("fast_failover"));
    let is_asked_for = is_set && survey.settings.fast_failover != FastFailover::Off;
    survey.view.leader_member().filter(|_| is_asked_for || survey.settings.wants_witnesses())?;
    let state = survey.fast_failover().unwrap_or_else(|| match survey.settings.wants_witnesses() {
        true => "the leader's agent does not report it".to_owned(),
        false => "commits wait for no standby".to_owned(),
    });
    let finding =
        |severity| HealthFinding::new("host_loss", severity, format!("fast failover is {}", fast_failover(&state)));
    Some(match state != WITNESSED && is_asked_for {
        true => finding(Severity::Warning).next("remove that cause, or set fast_failover to off"),
        false => finding(Severity::Ok),
    })
}

fn slots(survey: &Survey) -> HealthFinding {
    let next = format!("pgherdctl edit-config {} -s postgresql.use_slots=true", survey.cluster);
    match survey.settings.use_slots {
        true => HealthFinding::new("slots", Severity::Ok, "the leader keeps the WAL that its standbys need"),
        false => {
            let text = "replication slots are off: a standby that was away may need WAL that the leader has removed";
            HealthFinding::new("slots", Severity::Warning, text).next(next)
        }
    }
}

/// Checks whether a former leader can be rewound. A member's file can set this, too, and is not visible here.
fn rewind(survey: &Survey) -> HealthFinding {
    let shared = survey.view.config_document().and_then(|document| document.get("postgresql")?.get("use_pg_rewind"));
    let next = format!("pgherdctl edit-config {} -s postgresql.use_pg_rewind=true", survey.cluster);
    match shared.is_some_and(is_truthy) {
        true => HealthFinding::new("rewind", Severity::Ok, "a former leader follows the new one without a new copy"),
        false => {
            let text = "the cluster's configuration does not enable pg_rewind: unless the members' files do, a former \
                        leader with rows of its own needs a new copy of all data";
            HealthFinding::new("rewind", Severity::Unknown, text).next(next)
        }
    }
}

/// Days before the expiry of a certificate from which on it is a warning, and from which on it is critical.
const EXPIRY_DAYS: (i64, i64) = (30, 7);

/// When something expires, by the whole days until then.
fn expires(days: i64) -> String {
    match days {
        ..0 => "has expired".to_owned(),
        0 => "expires today".to_owned(),
        days => format!("expires in {}", counted(days, "day")),
    }
}

/// Reports the certificate that expires first; `None` if no member reports any.
fn certificates(survey: &Survey, now: i64) -> Option<HealthFinding> {
    let reported = survey.statuses.iter().filter_map(|(name, status)| {
        let certificates = status.as_ref().ok()?.data.get(CERTIFICATES)?.as_object()?;
        let expiry = |(setting, expiry): (&String, &Value)| Some((expiry.as_i64()?, setting.clone(), name.to_string()));
        certificates.iter().filter_map(expiry).min()
    });
    let (expiry, setting, member) = reported.min()?;
    let days = (expiry - now).div_euclid(24 * 3600);
    let (severity, text) = match days {
        days if days < EXPIRY_DAYS.1 => (Severity::Critical, format!("{setting} of {member} {}", expires(days))),
        days if days < EXPIRY_DAYS.0 => (Severity::Warning, format!("{setting} of {member} {}", expires(days))),
        days => (Severity::Ok, format!("the first one to expire does so in {days} days ({setting} of {member})")),
    };
    let finding = HealthFinding::new("certificates", severity, text);
    let next = "replace the file; the agent then uses the new one at once";
    Some(finding.value(days as f64).limit(EXPIRY_DAYS.0 as f64).next(next))
}

/// Reports secret files that the agents cannot use; `None` if there are none.
fn secrets(survey: &Survey) -> Option<HealthFinding> {
    let reported = survey.statuses.iter().flat_map(|(name, status)| {
        let settings = status.as_ref().ok().and_then(|status| status.data.get(UNUSABLE_SECRETS)?.as_array());
        let settings = settings.into_iter().flatten().filter_map(Value::as_str);
        settings.map(move |setting| format!("{setting} of {name}"))
    });
    let reported: Vec<String> = reported.collect();
    (!reported.is_empty()).then(|| {
        let text =
            format!("the file of {} is empty or cannot be read; the agent uses the last secret", all_of(&reported));
        HealthFinding::new("secrets", Severity::Warning, text).next("write the file again; the agent's log names it")
    })
}

/// Checks that a member could take over, by the rules that the agents use.
fn takeover(survey: &Survey) -> HealthFinding {
    let forecast = forecast::forecast(survey);
    let fit =
        survey.view.members.len().saturating_sub(forecast.excluded.len() + usize::from(forecast.leader.is_some()));
    let why: Vec<String> = forecast.excluded.iter().map(|one| format!("{}: {}", one.name, one.why)).collect();
    let finding = match forecast.successors.first() {
        Some(next) => match &forecast.etcd_obstacle {
            Some(why) => {
                let text =
                    format!("{} would take over, but not after the loss of the leader's host: {why}", any_of(next));
                HealthFinding::new("takeover", Severity::Warning, text)
            }
            None => HealthFinding::new(
                "takeover",
                Severity::Ok,
                format!("{} would take over from the leader", any_of(next)),
            ),
        },
        None if why.is_empty() => {
            HealthFinding::new("takeover", Severity::Critical, "there is no other member to take over")
        }
        None => HealthFinding::new(
            "takeover",
            Severity::Critical,
            format!("no member could take over ({})", why.join("; ")),
        ),
    };
    finding.value(fit as f64).next(format!("pgherdctl explain {} failover", survey.cluster))
}

fn reachable(survey: &Survey) -> HealthFinding {
    let members = survey.view.members.iter().filter(|member| survey.status(&member.name).is_none());
    let silent: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    match silent.is_empty() {
        true => HealthFinding::new("rest", Severity::Ok, "the REST API of every member answers"),
        false => {
            HealthFinding::new("rest", Severity::Warning, format!("no answer from the REST API of {}", all_of(&silent)))
                .next("a member that the others cannot ask is not elected: see its agent, address and firewall")
        }
    }
}

/// Reports members that others cannot find by the address that they publish; `None` if there are none.
fn addresses(survey: &Survey) -> Option<HealthFinding> {
    let problems = address_problems(&survey.view.members);
    let first = problems.first()?;
    let texts: Vec<&str> = problems.iter().map(|problem| problem.text.as_str()).collect();
    let next = format!("set {} in the file of {} to an address that every member reaches", first.setting, first.member);
    Some(HealthFinding::new("addresses", Severity::Critical, texts.join("; ")).next(next))
}

/// Checks that all members run the same versions of PostgreSQL, pgherd and Patroni. Members may run either agent.
fn versions(survey: &Survey) -> HealthFinding {
    let statuses = survey.statuses.values().filter_map(|status| status.as_ref().ok());
    let servers: BTreeSet<u32> = statuses.filter_map(|status| status.server_version).collect();
    let servers = servers.into_iter().map(|number| format!("PostgreSQL {}", server_version(number)));
    let agents: BTreeSet<String> = survey.view.members.iter().map(|member| agent(&member.data)).collect();
    let mut programs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for text in servers.chain(agents) {
        if let Some((program, version)) = text.split_once(' ') {
            programs.entry(program.to_owned()).or_default().push(version.to_owned());
        }
    }
    let mixed = programs.iter().filter(|(_, versions)| versions.len() > 1);
    let mixed: Vec<String> = mixed.map(|(program, versions)| format!("{program} ({})", versions.join(", "))).collect();
    if !mixed.is_empty() {
        let text = format!("members run different versions of {}", all_of(&mixed));
        let next = format!("pgherdctl version {}; update them all, replicas first, the leader last", survey.cluster);
        return HealthFinding::new("versions", Severity::Warning, text).next(next);
    }
    let patroni = survey.view.members.iter().filter(|member| !member.runs_pgherd()).count();
    let text = match survey.view.members.len() {
        _ if patroni == 0 => "all members run the same software".to_owned(),
        all if patroni == all => "all members run Patroni".to_owned(),
        all => format!("{patroni} of {all} members run Patroni"),
    };
    HealthFinding::new("versions", Severity::Ok, text)
}

fn guard(survey: &Survey) -> HealthFinding {
    let guarded = |is: Option<bool>| {
        let members = survey.view.members.iter().map(|member| member.name.as_str());
        members.filter(|name| forecast::is_guarded(survey, name) == is).collect::<Vec<&str>>()
    };
    let (missing, unknown) = (guarded(Some(false)), guarded(None));
    if !missing.is_empty() {
        let text = format!("without a guard: {}; a primary there goes on when its agent dies", all_of(&missing));
        return HealthFinding::new("guard", Severity::Critical, text)
            .next("the log of its agent says why there is none");
    }
    match unknown.is_empty() {
        true => HealthFinding::new("guard", Severity::Ok, "every member has a guard"),
        false => HealthFinding::new(
            "guard",
            Severity::Unknown,
            format!("not known of {} (Patroni member)", all_of(&unknown)),
        )
        .next("see that its watchdog works"),
    }
}

/// Checks that enough standbys can be synchronous; `None` if replication is asynchronous.
fn candidates(survey: &Survey) -> Option<HealthFinding> {
    if !survey.settings.is_synchronous() {
        return None;
    }
    let streams = |member: &&Member| {
        let is_unknown = || is_replication_unknown(ShownRole::Replica, member.state_text(), &member.data);
        let leads = survey.view.leader_name() == Some(&member.name);
        let streams = member.replication_state() == Some("streaming") || (!leads && is_unknown());
        streams && !member.tags().nosync()
    };
    let able = survey.view.members.iter().filter(streams).count();
    let wanted = survey.settings.synchronous_node_count;
    let strict = survey.settings.synchronous_mode_strict;
    let (severity, text) = match able {
        0 if strict => (Severity::Critical, "no standby can be synchronous, and strict mode needs one"),
        1 if strict => (Severity::Warning, "the loss of one standby makes commits wait"),
        _ if able < wanted => (Severity::Warning, "too few standbys can be synchronous: commits do not wait for them"),
        1 => (Severity::Warning, "the loss of one standby ends synchronous replication"),
        _ if able == wanted => (Severity::Warning, "after the loss of one standby, commits wait for fewer than wanted"),
        _ => (Severity::Ok, "enough standbys can be synchronous"),
    };
    let finding = HealthFinding::new("candidates", severity, format!("{text} ({able} of {wanted} wanted)"));
    Some(finding.value(able as f64).limit(wanted as f64).next("add a replica, or mend those that do not stream"))
}

/// Whether the member reports that its required watchdog does not work.
pub(super) fn is_watchdog_missing(survey: &Survey, member: &str) -> bool {
    survey.status(member).is_some_and(|status| status.data.get("watchdog_failed").is_some_and(is_truthy))
}

fn watchdog(survey: &Survey) -> Option<HealthFinding> {
    let members = survey.view.members.iter().map(|member| member.name.as_str());
    let failed: Vec<&str> = members.filter(|name| is_watchdog_missing(survey, name)).collect();
    (!failed.is_empty()).then(|| {
        let text = format!("{} cannot lead: the required watchdog or guard does not work", all_of(&failed));
        HealthFinding::new("watchdog", Severity::Critical, text)
            .next("see that the device exists and that the agent may open it; its log has the error")
    })
}

fn api(view: &MembersView) -> HealthFinding {
    let open: Vec<&str> = view.rows().filter(|row| row.report.is_api_open).map(|row| row.name.as_str()).collect();
    match open.is_empty() {
        true => HealthFinding::new("access", Severity::Ok, "no member is known to take commands from everybody"),
        false => {
            let text = format!("everyone who reaches the REST API of {} may send commands", all_of(&open));
            HealthFinding::new("access", Severity::Critical, text)
                .next("set restapi.authentication, restapi.allowlist or restapi.verify_client in the members' files")
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::forecast::tests::{pgherd_cluster, survey};
    use super::super::tests::assert_next_step;
    use super::*;
    use crate::view::{Groups, members};
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_dcs::StoreServer;

    const FAST: Latency = Latency {
        requests: 20,
        median: Duration::from_millis(2),
        read: Duration::from_millis(2),
        write: Duration::from_millis(3),
    };

    fn streaming(cluster: ClusterBuilder) -> ClusterBuilder {
        ["b", "c"]
            .into_iter()
            .fold(cluster, |cluster, name| cluster.member_field(name, "replication_state", json!("streaming")))
    }

    fn set(cluster: ClusterBuilder, settings: &[(&str, Value)]) -> ClusterBuilder {
        let settings: Vec<(String, Value)> =
            settings.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
        cluster.with(move |view| {
            let document = view.config.as_mut().and_then(|config| config.document.as_mut()).unwrap();
            document.extend(settings);
        })
    }

    fn diagnose(cluster: ClusterBuilder, latency: Latency) -> Vec<HealthFinding> {
        let survey = survey([("b", 1000), ("c", 1000)], cluster);
        let view = members("demo", Groups::Plain, &survey.view, false);
        findings(&survey, &view, latency, 1_000_000)
    }

    #[test]
    fn a_healthy_cluster_has_only_ok_findings() {
        let rewind = ("postgresql", json!({"use_pg_rewind": true}));
        let healthy = set(streaming(pgherd_cluster()), &[("failsafe_mode", json!(true)), rewind]);
        let healthy = healthy.member_field("a", "backup", json!({"last": 999_000}));
        let found = diagnose(healthy, FAST);
        assert!(!found.is_empty() && found.iter().all(|finding| finding.severity == Severity::Ok), "{found:?}");
    }

    #[test]
    fn fast_failover_is_reported_if_it_is_set() {
        let cluster = || set(streaming(pgherd_cluster()), &[("fast_failover", json!("auto"))]);
        let severity =
            |cluster| diagnose(cluster, FAST).iter().find(|it| it.topic == "host_loss").map(|it| it.severity);
        assert_eq!(severity(streaming(pgherd_cluster())), None);
        assert_eq!(severity(cluster().member_field("a", "fast_failover", json!("on"))), Some(Severity::Ok));
        assert_eq!(severity(cluster()), Some(Severity::Warning));
        let by_default = set(streaming(pgherd_cluster()), &[("synchronous_mode", json!(true))]);
        assert_eq!(severity(by_default), Some(Severity::Ok));
    }

    #[test]
    fn each_topic_reports_its_problem() {
        let slow = Latency { read: Duration::from_secs(2), ..FAST };
        let frozen = Latency { read: Duration::from_secs(6), ..slow };
        let cluster = || streaming(pgherd_cluster());
        let sync = |more: &[(&str, Value)]| set(set(cluster(), &[("synchronous_mode", json!(true))]), more);
        let (barred, no_slots) = (json!({"nofailover": true}), json!({"use_slots": false}));
        let nobody = cluster().member_field("b", "tags", barred.clone()).member_field("c", "tags", barred);
        let strict = [("synchronous_node_count", json!(3)), ("synchronous_mode_strict", json!(true))];
        let alone = [("synchronous_mode", json!(true)), ("synchronous_mode_strict", json!(true))];
        let named = Some([("a".into(), "http://a:8008/patroni".to_owned())].into());
        let partly_failsafe = set(cluster().with(|view| view.failsafe = named), &[("failsafe_mode", json!(true))]);
        for (cluster, latency, topic, severity, text) in [
            (set(cluster(), &[("ttl", json!(20))]), FAST, "timing", Severity::Warning, "members use less"),
            (cluster(), slow, "dcs", Severity::Warning, "the slowest 2000.0 ms"),
            (cluster(), frozen, "dcs", Severity::Critical, "the slowest 6000.0 ms"),
            (cluster(), FAST, "failsafe", Severity::Warning, "failsafe mode is off"),
            (partly_failsafe, FAST, "failsafe", Severity::Warning, "would not ask b and c"),
            (nobody, FAST, "takeover", Severity::Critical, "b: nofailover"),
            (cluster(), FAST, "rewind", Severity::Unknown, "does not enable pg_rewind"),
            (set(cluster(), &[("postgresql", no_slots)]), FAST, "slots", Severity::Warning, "slots are off"),
            (cluster().member_field("b", "guard_missing", json!(true)), FAST, "guard", Severity::Critical, "guard: b"),
            (streaming(ClusterBuilder::new(&["a", "b", "c"])), FAST, "guard", Severity::Unknown, "Patroni member"),
            (sync(&[("synchronous_node_count", json!(2))]), FAST, "candidates", Severity::Warning, "(2 of 2 wanted)"),
            (sync(&strict), FAST, "candidates", Severity::Warning, "(2 of 3 wanted)"),
            (set(pgherd_cluster(), &alone), FAST, "candidates", Severity::Critical, "strict mode needs one"),
            (cluster().member_field("c", "api_open", json!(true)), FAST, "access", Severity::Critical, "API of c"),
            (cluster(), FAST, "backup", Severity::Unknown, "no member makes backups"),
            (cluster().member_field("c", "pending_restart", json!(true)), FAST, "restart", Severity::Warning, "of c"),
            (
                cluster().member_field("c", "pgherd", json!("0.0.9")),
                FAST,
                "versions",
                Severity::Warning,
                "(0.0.9, 0.1.0)",
            ),
        ] {
            let found = diagnose(cluster, latency);
            let finding = found.iter().find(|finding| finding.topic == topic).unwrap();
            assert!(finding.severity == severity && finding.text.contains(text), "{finding:?}");
            assert_next_step(finding);
        }
    }

    #[test]
    fn the_dcs_needs_a_spare_server() {
        let found = |answering: usize, silent: usize| {
            let server = |state: Result<&str, &str>| StoreServer {
                address: "etcd".to_owned(),
                state: state.map(str::to_owned).map_err(str::to_owned),
            };
            let mut servers = vec![server(Ok("etcd 3.4, leader")); answering];
            servers.extend(vec![server(Err("no answer")); silent]);
            quorum(&StoreHealth { servers, ..StoreHealth::default() })
        };
        assert_eq!(found(0, 0), None);
        for (answering, silent, severity) in [
            (1, 0, Severity::Warning),
            (2, 0, Severity::Warning),
            (3, 0, Severity::Ok),
            (2, 1, Severity::Critical),
            (4, 1, Severity::Warning),
        ] {
            let finding = found(answering, silent).unwrap();
            assert!(finding.severity == severity && finding.value == Some(answering as f64), "{finding:?}");
        }
        assert!(found(3, 0).unwrap().text.ends_with("(etcd 3.4)"));
        let diverged = StoreHealth { diverged: vec!["h2".to_owned()], ..StoreHealth::default() };
        assert_eq!(quorum(&diverged).unwrap().severity, Severity::Critical);
    }

    #[test]
    fn an_expiring_token_is_reported() {
        let found = |token_expires_at| token(&StoreHealth { token_expires_at, ..StoreHealth::default() }, 0);
        assert_eq!(found(None), None);
        let day = 24 * 3600;
        for (days, severity) in [(100, Severity::Ok), (29, Severity::Warning), (6, Severity::Critical)] {
            let finding = found(Some(days * day)).unwrap();
            assert!(finding.severity == severity && finding.text.ends_with(&format!("in {days} days")), "{finding:?}");
        }
    }

    #[test]
    fn certificates_are_reported_before_they_expire() {
        let mut survey = survey([("b", 1000), ("c", 1000)], pgherd_cluster());
        assert_eq!(certificates(&survey, 0), None);
        let mut report = |member: &str, key: &str, value: Value| {
            survey.statuses.get_mut(member).unwrap().as_mut().unwrap().data.insert(key.to_owned(), value);
        };
        let day = 24 * 3600;
        report("b", CERTIFICATES, json!({"restapi.certfile": 100 * day, "etcd3.cacert": 400 * day}));
        report("c", CERTIFICATES, json!({"restapi.certfile": 200 * day}));
        report("c", UNUSABLE_SECRETS, json!(["etcd3.password_file"]));
        for (now, severity, text) in [
            (50, Severity::Ok, "in 50 days (restapi.certfile of b)"),
            (75, Severity::Warning, "restapi.certfile of b expires in 25 days"),
            (95, Severity::Critical, "expires in 5 days"),
            (99, Severity::Critical, "expires in 1 day"),
            (100, Severity::Critical, "expires today"),
            (101, Severity::Critical, "has expired"),
        ] {
            let found = certificates(&survey, now * day).unwrap();
            assert!(found.severity == severity && found.text.contains(text), "{found:?}");
        }
        let found = secrets(&survey).unwrap();
        assert!(found.severity == Severity::Warning && found.text.contains("etcd3.password_file of c"), "{found:?}");
    }

    #[test]
    fn unreachable_members_and_different_versions_are_found() {
        let mut survey = survey([("b", 1000), ("c", 1000)], streaming(pgherd_cluster()));
        survey.statuses.insert("b".into(), Err("connection refused".to_owned()));
        assert_eq!(reachable(&survey).severity, Severity::Warning);
        let versions_of = |survey: &Survey| versions(survey).severity;
        assert_eq!(versions_of(&survey), Severity::Ok);
        for (name, version) in [("a", 150_018), ("c", 150_017)] {
            survey.statuses.get_mut(name).unwrap().as_mut().unwrap().server_version = Some(version);
        }
        assert!(versions(&survey).text.ends_with("PostgreSQL (15.17, 15.18)"));
        survey.statuses.get_mut("c").unwrap().as_mut().unwrap().data.insert("watchdog_failed".to_owned(), true.into());
        assert_eq!(watchdog(&survey).unwrap().severity, Severity::Critical);
    }
}
