//! The findings of `doctor` about the members' servers and hosts, from `GET /server_health`. Members that run Patroni
//! have no such answer.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::documents::{Explanation, HealthFinding, Severity};
use crate::view::{Mode, Runbook, ServerReport, ServerReports, Survey, bytes, counted, span};
use pgherd_api::server_health::WalSlot;
use pgherd_cluster::MemberName;
use pgherd_cluster::tags::as_boolish;
use pgherd_config::backup::shell_quote;
use pgherd_config::by_role::SettingsRole;
use pgherd_config::parameters::skips_standbys;

use super::consumers::Consumers;
use super::doctor::is_watchdog_missing;
use super::{all_of, any_of, balancers, logical, roles};

/// Clocks may differ by this much, in milliseconds.
const CLOCK_TOLERANCE_MS: i64 = 500;

/// From this age of the oldest transaction on, vacuum is behind: a warning, and critical. PostgreSQL refuses writes
/// after about 2.1 billion transactions.
const OLD_TRANSACTIONS: (u64, u64) = (1_000_000_000, 1_600_000_000);

/// PostgreSQL keeps this much WAL for itself, by the default of `max_wal_size`.
const USUAL_WAL_BYTES: u64 = 1 << 30;

/// Less free space than this is a warning: 16 segments of WAL.
const LEAST_FREE_BYTES: u64 = 256 << 20;

/// If a slot fills the disk within this time, that is critical, in seconds.
const CRITICAL_SECONDS: u64 = 24 * 3_600;

/// After this time, hardly anybody returns to the data from before an upgrade, in seconds.
const OLD_DATA_SECONDS: i64 = 7 * 24 * 3_600;

/// Number of settings that are named.
const NAMED_SETTINGS: usize = 6;

type Known<'a> = BTreeMap<&'a MemberName, &'a ServerReport>;

/// All findings. If no member has answered, there is only one, which says so.
pub fn findings(survey: &Survey, reports: &ServerReports) -> Vec<HealthFinding> {
    let known: Known<'_> = reports.iter().filter_map(|(name, report)| Some((name, report.as_ref().ok()?))).collect();
    let mut findings: Vec<HealthFinding> = missing(survey, reports).into_iter().collect();
    if known.is_empty() {
        return findings;
    }
    let cluster = &survey.cluster;
    findings.extend([clocks(&known), settings(&known), wal(&known, cluster), transactions(&known), checksums(&known)]);
    findings.extend(Consumers::of(&survey.view, reports).map(|consumers| consumers.finding(&survey.view)));
    findings.extend(logical::findings(survey, reports));
    findings.extend(logical::stopped(&survey.cluster, &survey.view, reports));
    findings.extend(permanent_slots(survey, &known));
    findings.extend(hints(&known, cluster));
    findings.extend(open_hosts(&known));
    findings.extend(rotation(&known, cluster));
    findings.extend(trusting_rules(&known, cluster));
    findings.extend(watchdogs(survey, &known));
    findings.extend(old_data(survey, &known));
    findings.extend(collations(&known));
    findings.extend(free_space(&known));
    findings.extend(unreached(cluster, survey.view.leader_name(), reports));
    findings.extend(rejected_settings(cluster, reports));
    findings.extend(unconfirmed_commits(survey, &known));
    findings.extend(read_only_by_default(survey, &known));
    findings
}

/// The finding of `check` about settings that differ between the members; `None` if fewer than two have answered.
pub fn different_settings(reports: &ServerReports) -> Option<HealthFinding> {
    let known: Known<'_> = reports.iter().filter_map(|(name, report)| Some((name, report.as_ref().ok()?))).collect();
    (known.len() > 1).then(|| settings(&known))
}

/// Names the members whose servers were not checked.
fn missing(survey: &Survey, reports: &ServerReports) -> Option<HealthFinding> {
    let failed = reports.iter().filter_map(|(name, report)| Some(format!("{name} ({})", report.as_ref().err()?)));
    let patroni = survey.view.members.iter().filter(|member| !member.runs_pgherd());
    let all: Vec<String> = failed.chain(patroni.map(|member| format!("{} (Patroni member)", member.name))).collect();
    (!all.is_empty()).then(|| {
        let text = format!("clock, settings, WAL and checksums are not known of {}", all_of(&all));
        HealthFinding::new("servers", Severity::Unknown, text).next("check these members yourself")
    })
}

/// Reports a setting with which a server would not start again; `None` if none is known.
pub fn rejected_settings(cluster: &str, reports: &ServerReports) -> Option<HealthFinding> {
    wrong_access_rules(cluster, reports).or_else(|| wrong_parameters(cluster, reports, |_| true))
}

/// Reports the first of the `selected` parameters that a server rejects; `None` if none is known.
pub fn wrong_parameters(
    cluster: &str,
    reports: &ServerReports,
    selected: impl Fn(&str) -> bool,
) -> Option<HealthFinding> {
    let known = || reports.iter().filter_map(|(name, report)| Some((name.as_str(), &report.as_ref().ok()?.health)));
    let mut all =
        known().flat_map(|(member, health)| health.rejected_parameters.iter().map(move |one| (member, health, one)));
    let (member, health, (name, (value, file))) = all.find(|(.., (name, _))| selected(name))?;
    let members = known().filter(|(_, health)| health.rejected_parameters.contains_key(name));
    let members = all_of(&members.map(|(member, _)| member).collect::<Vec<_>>());
    let text = format!("PostgreSQL of {members} rejects {name} = '{value}', and would not start with it");
    let own = health.overrides.iter().find(|it| it.setting.strip_prefix("postgresql.parameters.") == Some(name));
    let is_agents = health.loaded_parameters.as_ref().is_none_or(|loaded| loaded.get(name) == Some(value));
    let next = match own.filter(|it| it.removal.is_none()) {
        _ if !is_agents => removal_from_file(member, name, file),
        Some(own) => format!("correct it in {}, and run: pgherdctl reload {cluster}", own.origin),
        None => format!("correct it; if it was the last change: pgherdctl edit-config {cluster} --undo"),
    };
    Some(HealthFinding::new("settings", Severity::Critical, text).next(next))
}

/// The step that removes a parameter from a file of PostgreSQL on a member.
pub(super) fn removal_from_file(member: &str, name: &str, file: &str) -> String {
    // The name comes from another host, and becomes part of a command.
    match name.chars().all(|it| it.is_ascii_alphanumeric() || "_.".contains(it)) {
        true => format!("on {member}: sed -i 's/^\\s*{name}\\b/# &/I' {}   (removes {name} there)", shell_quote(file)),
        false => format!("correct it in {file} on {member}"),
    }
}

/// Reports the first error in a `pg_hba.conf`; `None` if none is known.
pub fn wrong_access_rules(cluster: &str, reports: &ServerReports) -> Option<HealthFinding> {
    let errors =
        reports.iter().filter_map(|(name, it)| Some((name.as_str(), it.as_ref().ok()?.health.access_errors.first()?)));
    let (names, errors): (Vec<&str>, Vec<&String>) = errors.unzip();
    let text = format!(
        "the access rules of {} are not in force, and PostgreSQL would not start with them: pg_hba.conf, {}",
        all_of(&names),
        errors.first()?
    );
    let overrides = reports.get(*names.first()?)?.iter().flat_map(|report| &report.health.overrides);
    let own = Vec::from_iter(overrides.filter(|it| it.setting.starts_with("postgresql.pg_hba")));
    let next = match own.first() {
        Some(first) => {
            let settings = any_of(&Vec::from_iter(own.iter().map(|it| it.setting.as_str())));
            format!("correct {settings} in {}, and run: pgherdctl reload {cluster}", first.origin)
        }
        None => format!(
            "correct postgresql.pg_hba, or its variant for the role; if it was the last change: pgherdctl edit-config \
             {cluster} --undo"
        ),
    };
    Some(HealthFinding::new("settings", Severity::Critical, text).next(next))
}

/// An update of the system's libraries may change the order of texts.
fn collations(known: &Known<'_>) -> Option<HealthFinding> {
    let changed = known.iter().filter(|(_, report)| !report.health.changed_collations.is_empty());
    let changed = changed.map(|(name, report)| format!("{} on {name}", report.health.changed_collations.join(", ")));
    let changed = Some(changed.collect::<Vec<_>>()).filter(|changed| !changed.is_empty())?.join("; ");
    let text = format!("indexes may give wrong answers, because the collation has another version now: {changed}");
    let next =
        "give all hosts the same libraries; then run REINDEX DATABASE and ALTER DATABASE … REFRESH COLLATION VERSION";
    Some(HealthFinding::new("collation", Severity::Warning, text).next(next))
}

/// In synchronous mode, `synchronous_commit` still decides whether a commit waits.
fn unconfirmed_commits(survey: &Survey, known: &Known<'_>) -> Option<HealthFinding> {
    let value = |report: &ServerReport| report.health.settings.get("synchronous_commit").cloned().unwrap_or_default();
    let members = known.iter().filter(|(_, report)| skips_standbys(&value(report).into()));
    let members: Vec<&str> = members.map(|(name, _)| name.as_str()).collect();
    (survey.settings.is_synchronous() && !members.is_empty()).then(|| {
        let text = format!(
            "by synchronous_commit, commits on {} wait for no standby: a failover loses rows",
            all_of(&members)
        );
        let next = roles::change(survey, SettingsRole::Primary, &[("synchronous_commit", "on")]);
        HealthFinding::new("sync", Severity::Warning, text).next(next).caused_by(Some(Runbook::Settings))
    })
}

fn read_only_by_default(survey: &Survey, known: &Known<'_>) -> Option<HealthFinding> {
    const NAME: &str = "default_transaction_read_only";
    let is_on = |value: &String| as_boolish(&value.as_str().into()) == Some(true);
    let members = known.iter().filter(|(_, report)| report.health.settings.get(NAME).is_some_and(is_on));
    let members = Vec::from_iter(members.map(|(name, _)| name.as_str()));
    (!members.is_empty()).then(|| {
        let text = format!("by {NAME}, clients cannot write on {}, not even while it leads", all_of(&members));
        HealthFinding::new("settings", Severity::Warning, text).next(roles::change(
            survey,
            SettingsRole::Primary,
            &[(NAME, "off")],
        ))
    })
}

/// The number of members that do not reach the server of this one, and that as the end of a sentence.
fn not_reached(name: &MemberName, reports: &ServerReports) -> Option<(usize, String)> {
    let cause = |report: &'_ ServerReport| report.health.unreached.get(name.as_str()).cloned();
    let failed = reports.iter().filter_map(|(from, report)| Some((from.as_str(), cause(report.as_ref().ok()?)?)));
    let (from, causes): (Vec<&str>, Vec<String>) = failed.unzip();
    Some((from.len(), format!("is not reached from {} ({})", all_of(&from), causes.first()?)))
}

/// Corrects the explanation of a leader that works, if no standby reaches its server: then clients hardly do.
pub fn add_unreached_leader(explanation: &mut Explanation, leader: &MemberName, reports: &ServerReports) {
    let known = reports.values().filter(|report| report.is_ok()).count();
    let Some((_, how)) = not_reached(leader, reports).filter(|(count, _)| *count == known) else { return };
    explanation.answer = format!("{leader} leads cluster {}, but its PostgreSQL {how}", explanation.cluster);
    explanation.next.insert(0, reach_advice(&explanation.cluster, leader));
    explanation.runbook = Some(Runbook::NoLeader);
}

/// Reports a member whose server works, and is not reached by another one or by a load balancer; the leader first.
pub fn unreached(cluster: &str, leader: Option<&MemberName>, reports: &ServerReports) -> Option<HealthFinding> {
    let known = || reports.iter().filter(|(_, report)| report.is_ok());
    let finding = |name: &MemberName| {
        let (count, how) = not_reached(name, reports)?;
        let text = format!("PostgreSQL of {name} {how}");
        let is_outage = leader == Some(name) && count + 1 == known().count();
        let severity = if is_outage { Severity::Critical } else { Severity::Warning };
        Some(HealthFinding::new("addresses", severity, text).next(reach_advice(cluster, name)))
    };
    let left_out = balancers::finding(cluster, leader, reports);
    left_out.into_iter().chain(known().filter_map(|(name, _)| finding(name))).max_by_key(|finding| finding.severity)
}

/// What helps if the server of a member is not reached.
pub fn reach_advice(cluster: &str, member: &str) -> String {
    format!(
        "open the firewall of {member}; only if postgresql.listen or connect_address in its file is wrong, correct it, \
         and run: pgherdctl reload {cluster} {0} && pgherdctl restart {cluster} {0}",
        shell_quote(member)
    )
}

fn free_space(known: &Known<'_>) -> Option<HealthFinding> {
    let (free, name) = known.iter().filter_map(|(name, report)| Some((report.health.free_bytes?, name))).min()?;
    (free < LEAST_FREE_BYTES).then(|| {
        let text = format!("only {} are free for the WAL of {name}; without space, PostgreSQL stops", bytes(free));
        let finding = HealthFinding::new("disk", Severity::Warning, text).next(format!("free space on {name}"));
        finding.value(free as f64).limit(LEAST_FREE_BYTES as f64)
    })
}

fn clocks(known: &Known<'_>) -> HealthFinding {
    let ahead = known.iter().max_by_key(|(_, report)| report.ahead_ms.0);
    let behind = known.iter().min_by_key(|(_, report)| report.ahead_ms.1);
    let difference = ahead.zip(behind).map_or(0, |((_, ahead), (_, behind))| ahead.ahead_ms.0 - behind.ahead_ms.1);
    let finding = match ahead.zip(behind).filter(|_| difference > CLOCK_TOLERANCE_MS) {
        None => HealthFinding::new("clock", Severity::Ok, "the clocks of the members agree"),
        Some(((ahead, _), (behind, _))) => {
            let seconds = |ms: i64| ms as f64 / 1e3;
            let (difference, limit) = (seconds(difference), seconds(CLOCK_TOLERANCE_MS));
            let text =
                format!("the clock of {ahead} is {difference:.1} s ahead of that of {behind}, more than {limit:.1} s");
            HealthFinding::new("clock", Severity::Warning, text)
        }
    };
    let next = "synchronise the clocks (NTP): schedules and the times in `history` depend on them";
    finding.value(difference.max(0) as f64).limit(CLOCK_TOLERANCE_MS as f64).next(next)
}

fn settings(known: &Known<'_>) -> HealthFinding {
    let names: BTreeSet<&String> = known.values().flat_map(|report| report.health.settings.keys()).collect();
    let differs = |name: &&String| {
        let values: BTreeSet<_> = known.values().map(|report| report.health.settings.get(*name)).collect();
        values.len() > 1
    };
    let different: Vec<&str> = names.into_iter().filter(differs).map(String::as_str).collect();
    if different.is_empty() {
        return HealthFinding::new("settings", Severity::Ok, "the members have the same PostgreSQL settings")
            .value(0.0);
    }
    let more = different.len().saturating_sub(NAMED_SETTINGS);
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    let named = different.iter().take(NAMED_SETTINGS).copied().collect::<Vec<_>>().join(", ");
    HealthFinding::new("settings", Severity::Warning, format!("settings differ between the members: {named}{more}"))
        .value(different.len() as f64)
        .next("set them with `pgherdctl edit-config`, which names the file or ALTER SYSTEM that overrides them")
}

/// Reports the slot that keeps the most WAL, if that is more than usual. One that will soon fill its disk goes first.
fn wal(known: &Known<'_>, cluster: &str) -> HealthFinding {
    let slots =
        known.iter().flat_map(|(name, report)| report.health.slots.iter().map(move |slot| (*name, *report, slot)));
    let Some((name, report, slot)) = slots.max_by_key(|(_, report, slot)| (is_urgent(report, slot), slot.kept_bytes))
    else {
        return HealthFinding::new("wal", Severity::Ok, "no replication slot keeps WAL");
    };
    let kept = slot.kept_bytes;
    let finding = if kept < USUAL_WAL_BYTES {
        HealthFinding::new("wal", Severity::Ok, format!("replication slots keep up to {} of WAL", bytes(kept)))
    } else {
        let left = seconds_until_full(report, slot);
        let client = if slot.is_active { "" } else { ", which has no client," };
        let mut text = format!("slot {} of {name}{client} keeps {} of WAL", slot.name, bytes(kept));
        text.extend(report.health.free_bytes.map(|free| format!("; {} are free", bytes(free))));
        text.extend(left.map(|left| format!(", enough for about {}", span(i64::try_from(left).unwrap_or(i64::MAX)))));
        let severity = if is_urgent(report, slot) { Severity::Critical } else { Severity::Warning };
        HealthFinding::new("wal", severity, text)
    };
    let next = match slot.is_active {
        true => "see why its client reads slowly; max_slot_wal_keep_size limits what all slots keep".to_owned(),
        false => format!(
            "start its client, or drop the slot if there is none: pgherdctl query {cluster} -m {name} -c \"SELECT \
             pg_drop_replication_slot('{}')\"",
            slot.name
        ),
    };
    finding.value(kept as f64).limit(USUAL_WAL_BYTES as f64).next(next)
}

/// Reports the leader's permanent physical slots that are inactive. The agent replaces a slot that has lost its
/// WAL by a new one, which its client cannot use: afterwards, only the missing client shows the loss.
fn permanent_slots(survey: &Survey, known: &Known<'_>) -> Option<HealthFinding> {
    let leader = survey.view.leader_name().filter(|_| survey.settings.use_slots)?;
    let slots = &known.get(leader)?.health.slots;
    let cluster_type = if Mode::of(survey.view.config_document()).is_standby_cluster { "standby" } else { "primary" };
    let is_idle = |(name, entry): &(&String, &Value)| {
        let is_physical = entry["type"] != "logical" && entry["plugin"].is_null();
        let is_kept_here = entry["cluster_type"].as_str().is_none_or(|wanted| wanted == cluster_type);
        // Other topics report the members.
        let is_of_member = survey.view.members.iter().any(|member| member.name.slot_name() == **name);
        let is_read = slots.iter().any(|slot| slot.name == **name && slot.is_active);
        is_physical && is_kept_here && !is_of_member && !is_read
    };
    let idle: Vec<&str> = survey.settings.slots.iter().filter(is_idle).map(|(name, _)| name.as_str()).collect();
    let next = format!(
        "start its client, which needs a new copy if the slot has lost its WAL; if there is none: pgherdctl edit-config \
         {} -s slots.{}=",
        survey.cluster,
        idle.first()?
    );
    let text = format!("permanent slots of {leader} have no client: {}", all_of(&idle));
    Some(HealthFinding::new("slots", Severity::Warning, text).next(next))
}

/// How long the free space lasts, if WAL is written as fast as since the slot's oldest WAL.
fn seconds_until_full(report: &ServerReport, slot: &WalSlot) -> Option<u64> {
    let seconds = slot.kept_seconds.filter(|seconds| *seconds > 0)?;
    report.health.free_bytes?.saturating_mul(seconds).checked_div(slot.kept_bytes)
}

/// Whether the slot keeps more WAL than usual and will soon fill the disk.
fn is_urgent(report: &ServerReport, slot: &WalSlot) -> bool {
    let left = seconds_until_full(report, slot).filter(|_| slot.kept_bytes >= USUAL_WAL_BYTES);
    left.is_some_and(|left| left < CRITICAL_SECONDS)
}

fn transactions(known: &Known<'_>) -> HealthFinding {
    let age = known.values().map(|report| report.health.xid_age.max(report.health.multixact_age)).max().unwrap_or(0);
    let severity = match age {
        _ if age >= OLD_TRANSACTIONS.1 => Severity::Critical,
        _ if age >= OLD_TRANSACTIONS.0 => Severity::Warning,
        _ => Severity::Ok,
    };
    let text = format!(
        "the oldest transaction that is not frozen was {} million transactions ago; PostgreSQL refuses writes after \
         2100 million",
        age / 1_000_000
    );
    let next = "run `vacuumdb --all` on the leader; open transactions, prepared ones and slots can prevent its effect";
    let finding = HealthFinding::new("wraparound", severity, text);
    finding.value(age as f64).limit(OLD_TRANSACTIONS.0 as f64).next(next)
}

fn checksums(known: &Known<'_>) -> HealthFinding {
    let damaged = known.iter().filter(|(_, report)| report.health.checksum_failures > 0);
    let pages = |report: &ServerReport| counted(report.health.checksum_failures, "page");
    let damaged: Vec<String> = damaged.map(|(name, report)| format!("{name} ({})", pages(report))).collect();
    let unchecked = known.iter().filter(|(_, report)| !report.health.has_checksums).map(|(name, _)| name.as_str());
    let unchecked: Vec<&str> = unchecked.collect();
    match (damaged.is_empty(), unchecked.is_empty()) {
        (false, _) => {
            let text = format!("PostgreSQL has read pages with wrong checksums on {}", all_of(&damaged));
            HealthFinding::new("checksums", Severity::Critical, text).next(
                "test the disk; clone a damaged replica with `reinit`, and switch over from a damaged leader first",
            )
        }
        (true, false) => {
            let text = format!("pages have no checksums on {}, so damage is not noticed", all_of(&unchecked));
            HealthFinding::new("checksums", Severity::Unknown, text)
                .next("pg_checksums --enable adds them while a server is stopped; replicas first")
        }
        (true, true) => HealthFinding::new("checksums", Severity::Ok, "no page with a wrong checksum was read"),
    }
}

/// Reports the way back from the last upgrade; `None` if no member keeps one.
fn old_data(survey: &Survey, known: &Known<'_>) -> Option<HealthFinding> {
    let mut all = known.iter().filter_map(|(name, report)| Some((name, report, report.health.old_data.as_ref()?)));
    let (name, report, old) = all.find(|(.., old)| old.is_kept)?;
    let end = survey.settings.upgrade.as_ref().and_then(|upgrade| upgrade.old_end);
    let age = end.map(|end| report.health.now_ms.saturating_sub(end.at_ms) / 1000);
    let severity = if age.is_some_and(|age| age > OLD_DATA_SECONDS) { Severity::Warning } else { Severity::Ok };
    let since = age.map(|age| format!(" for {}", span(age))).unwrap_or_default();
    let text = format!("{name} has kept the data from before the last upgrade{since}, in {}", old.path);
    Some(HealthFinding::new("upgrade", severity, text).next(format!("pgherdctl upgrade {} --finish", survey.cluster)))
}

/// Reports members on which `pg_rewind` cannot work; `None` if there are none.
fn hints(known: &Known<'_>, cluster: &str) -> Option<HealthFinding> {
    let lacks = |report: &ServerReport| !report.health.has_checksums && !report.health.logs_hints;
    let unfit: Vec<&str> = known.iter().filter(|(_, it)| lacks(it)).map(|(name, _)| name.as_str()).collect();
    (!unfit.is_empty()).then(|| {
        let text = format!("pg_rewind cannot work on {}: it needs checksums or wal_log_hints", all_of(&unfit));
        HealthFinding::new("hints", Severity::Warning, text)
            .next(format!("pgherdctl edit-config {cluster} -p wal_log_hints=on; then pgherdctl roll {cluster}"))
    })
}

/// Reports members whose REST API takes commands from every user of the host; `None` if there are none.
fn open_hosts(known: &Known<'_>) -> Option<HealthFinding> {
    let open = known.iter().filter(|(_, report)| report.health.is_api_open_to_host).map(|(name, _)| name.as_str());
    let open: Vec<&str> = open.collect();
    (!open.is_empty()).then(|| {
        let text = format!("every user of the host of {} may send commands to its REST API", all_of(&open));
        HealthFinding::new("access", Severity::Warning, text).next("set restapi.authentication in the members' files")
    })
}

/// Reports a `rotate authority` that is not complete.
fn rotation(known: &Known<'_>, cluster: &str) -> Option<HealthFinding> {
    known.iter().any(|(_, report)| report.health.is_rotating).then(|| {
        let text = "`rotate authority` is not complete: old files still open the cluster, and no host can join";
        HealthFinding::new("rotation", Severity::Warning, text).next(format!("pgherdctl rotate authority {cluster}"))
    })
}

/// Reports access rules that let users in without a password; `None` if none is known.
fn trusting_rules(known: &Known<'_>, cluster: &str) -> Option<HealthFinding> {
    let first = |report: &ServerReport| report.health.trusting_rules.as_ref()?.first().cloned();
    let open = known.iter().filter_map(|(name, report)| Some((name.as_str(), first(report)?)));
    let open: Vec<(&str, String)> = open.collect();
    let (_, rule) = open.first()?;
    let names: Vec<&str> = open.iter().map(|(name, _)| *name).collect();
    let text = format!("PostgreSQL of {} lets users in without a password: `{rule}`", all_of(&names));
    Some(HealthFinding::new("passwords", Severity::Warning, text).next(format!(
        "let postgresql.pg_hba require scram-sha-256, or peer for `local`, in the members' files or by `pgherdctl \
         edit-config {cluster}`"
    )))
}

/// Reports watchdog devices that do not protect their member; `None` if no host has one. A member whose watchdog is
/// required reports that itself.
fn watchdogs(survey: &Survey, known: &Known<'_>) -> Option<HealthFinding> {
    let with = |works: bool| -> Vec<&str> {
        let members = known.iter().filter(|(_, report)| report.health.watchdog == Some(works));
        members.map(|(name, _)| name.as_str()).filter(|name| !is_watchdog_missing(survey, name)).collect()
    };
    let (working, idle) = (with(true), with(false));
    if !idle.is_empty() {
        let text = format!("the agent cannot arm the watchdog device of {}", all_of(&idle));
        let next = "let the agent's user write to the device (watchdog.device), or set watchdog.mode to off";
        return Some(HealthFinding::new("watchdog", Severity::Warning, text).next(next));
    }
    let text = format!("the watchdog device of {} works", all_of(&working));
    (!working.is_empty()).then(|| HealthFinding::new("watchdog", Severity::Ok, text))
}

#[cfg(test)]
mod tests {
    use super::super::forecast::tests::{pgherd_cluster, survey};
    use super::super::tests::assert_next_step;
    use super::*;
    use pgherd_api::server_health::ServerHealth;
    use pgherd_cluster::builder::ClusterBuilder;

    fn report(change: impl Fn(&mut ServerReport)) -> ServerReport {
        let settings = BTreeMap::from([("work_mem".to_owned(), "4096".to_owned())]);
        let health = ServerHealth { has_checksums: true, logs_hints: true, settings, ..ServerHealth::default() };
        let mut report = ServerReport { health, ahead_ms: (-5, 5) };
        change(&mut report);
        report
    }

    /// The findings if the server of `b` differs from those of `a` and `c`.
    fn with_b(change: impl Fn(&mut ServerReport)) -> Vec<HealthFinding> {
        let reports = [("a", report(|_| {})), ("b", report(change)), ("c", report(|_| {}))];
        let reports = reports.into_iter().map(|(name, report)| (name.into(), Ok(report))).collect();
        findings(&survey([("b", 1000), ("c", 1000)], pgherd_cluster()), &reports)
    }

    #[test]
    fn healthy_servers_have_only_ok_findings() {
        let found = with_b(|_| {});
        assert!(found.len() == 5 && found.iter().all(|finding| finding.severity == Severity::Ok), "{found:?}");
    }

    #[test]
    fn a_permanent_slot_without_a_client_is_reported() {
        use serde_json::json;

        for (slots, is_active, is_reported) in [
            (json!({"site": {"type": "physical"}}), Some(true), false),
            (json!({"site": {"type": "physical"}}), Some(false), true),
            // A lost slot keeps no WAL, so the leader does not list it.
            (json!({"site": null}), None, true),
            (json!({"site": {"cluster_type": "primary"}}), None, true),
            (json!({"site": {"cluster_type": "standby"}}), None, false),
            (json!({"site": {"database": "app", "plugin": "pgoutput"}}), None, false),
            (json!({"a": {"type": "physical"}}), None, false),
        ] {
            let cluster = pgherd_cluster().with(|view| {
                view.config.as_mut().unwrap().document.as_mut().unwrap().insert("slots".to_owned(), slots.clone());
            });
            let slot = is_active.map(|is_active| WalSlot { name: "site".to_owned(), is_active, ..WalSlot::default() });
            let reports = [("a".into(), Ok(report(|it| it.health.slots = Vec::from_iter(slot.clone()))))].into();
            let found = findings(&survey([("b", 1000), ("c", 1000)], cluster), &reports);
            let finding = found.iter().find(|finding| finding.topic == "slots");
            assert_eq!(finding.is_some(), is_reported, "{slots} {is_active:?}");
            finding.into_iter().for_each(assert_next_step);
        }
    }

    #[test]
    fn each_topic_reports_its_problem() {
        let slot =
            |kept_bytes| WalSlot { name: "s".to_owned(), kept_bytes, kept_seconds: Some(3_600), ..WalSlot::default() };
        let gigabytes = |count: u64| count << 30;
        type Change<'a> = &'a dyn Fn(&mut ServerReport);
        let cases: [(Change<'_>, &str, Severity, &str); 15] = [
            (&|it| it.health.free_bytes = Some(60 << 20), "disk", Severity::Warning, "are free for the WAL of b"),
            (&|it| it.health.is_rotating = true, "rotation", Severity::Warning, "old files still open"),
            (&|it| it.health.is_api_open_to_host = true, "access", Severity::Warning, "user of the host of b may"),
            (
                &|it| it.health.trusting_rules = Some(vec!["local all all trust".to_owned()]),
                "passwords",
                Severity::Warning,
                "of b lets users in without a password: `local all all trust`",
            ),
            (&|it| it.ahead_ms = (2_000, 2_010), "clock", Severity::Warning, "b is 2.0 s ahead of that of"),
            (&|it| it.health.settings.clear(), "settings", Severity::Warning, "members: work_mem"),
            (&|it| it.health.slots = vec![slot(gigabytes(2))], "wal", Severity::Warning, "has no client, keeps 2.0 GB"),
            (
                &|it| (it.health.slots, it.health.free_bytes) = (vec![slot(gigabytes(2))], Some(gigabytes(4))),
                "wal",
                Severity::Critical,
                "enough for about 2 h",
            ),
            (
                &|it| (it.health.slots, it.health.free_bytes) = (vec![slot(gigabytes(2))], Some(gigabytes(400))),
                "wal",
                Severity::Warning,
                "enough for about 8 days",
            ),
            (&|it| it.health.xid_age = 1_100_000_000, "wraparound", Severity::Warning, "1100 million"),
            (&|it| it.health.multixact_age = 1_700_000_000, "wraparound", Severity::Critical, "1700 million"),
            (&|it| it.health.checksum_failures = 3, "checksums", Severity::Critical, "b (3 pages)"),
            (&|it| it.health.has_checksums = false, "checksums", Severity::Unknown, "no checksums on b"),
            (
                &|it| (it.health.has_checksums, it.health.logs_hints) = (false, false),
                "hints",
                Severity::Warning,
                "cannot work on b",
            ),
            (&|it| it.health.watchdog = Some(false), "watchdog", Severity::Warning, "watchdog device of b"),
        ];
        for (change, topic, severity, text) in cases {
            let found = with_b(change);
            let finding = found.iter().find(|finding| finding.topic == topic).unwrap();
            assert!(finding.severity == severity && finding.text.contains(text), "{finding:?}");
            assert_next_step(finding);
        }
    }

    #[test]
    fn the_disk_that_will_be_full_first_is_reported() {
        let with = |kept_bytes: u64, free_bytes: u64| {
            let slot = WalSlot { name: "s".to_owned(), kept_bytes, kept_seconds: Some(3_600), ..WalSlot::default() };
            Ok(report(|it| (it.health.slots, it.health.free_bytes) = (vec![slot.clone()], Some(free_bytes))))
        };
        let reports = [("a", with(9 << 30, 4 << 40)), ("b", with(2 << 30, 4 << 30))];
        let reports = reports.into_iter().map(|(name, report)| (name.into(), report)).collect();
        let found = findings(&survey([("b", 1000), ("c", 1000)], pgherd_cluster()), &reports);
        let finding = found.iter().find(|finding| finding.topic == "wal").unwrap();
        assert!(finding.severity == Severity::Critical && finding.text.starts_with("slot s of b"), "{finding:?}");
    }

    #[test]
    fn settings_are_compared_if_two_members_answer() {
        let other = |it: &mut ServerReport| drop(it.health.settings.insert("work_mem".to_owned(), "64".to_owned()));
        let mut reports = ServerReports::from([("a".into(), Ok(report(|_| {}))), ("b".into(), Err("x".to_owned()))]);
        assert_eq!(different_settings(&reports), None);
        reports.insert("c".into(), Ok(report(|_| {})));
        assert_eq!(different_settings(&reports).unwrap().severity, Severity::Ok);
        reports.insert("b".into(), Ok(report(other)));
        let found = different_settings(&reports).unwrap();
        assert!(found.severity == Severity::Warning && found.text.ends_with(": work_mem"), "{found:?}");
    }

    #[test]
    fn members_without_an_answer_are_named() {
        let patroni = survey([("b", 1000), ("c", 1000)], ClusterBuilder::new(&["a", "b", "c"]));
        let [only] = <[_; 1]>::try_from(findings(&patroni, &ServerReports::new())).unwrap();
        assert!(only.severity == Severity::Unknown && only.text.contains("b (Patroni member)"), "{only:?}");
        let ours = survey([("b", 1000), ("c", 1000)], pgherd_cluster());
        let reports =
            ServerReports::from([("a".into(), Ok(report(|_| {}))), ("b".into(), Err("no answer".to_owned()))]);
        let found = findings(&ours, &reports);
        assert!(found[0].text.ends_with("not known of b (no answer)") && found.len() == 6, "{found:?}");
    }
}
