//! Whether the members have valid and equal settings, software and clocks.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::repairs::removal_from_file;
use crate::answers::{all_of, any_of};
use crate::view::unusable::{has_loaded, is_of_other_version, postgres_parameters, unusable_settings};
use crate::view::{Part, Step, Survey, agent, server_version, sql_name};
use pgherd_cluster::tags::as_boolish;
use pgherd_config::by_role::{PARAMETERS, SettingsRole, keys_in, pending_after_role_change, split_parameter};
use pgherd_config::{Finding, merge};

pub(super) const READ_ONLY_PARAMETER: &str = "default_transaction_read_only";
/// Clocks may differ by this much, in milliseconds.
const CLOCK_TOLERANCE_MS: i64 = 500;
/// Number of settings that are named.
const NAMED_SETTINGS: usize = 6;
/// The first version of Patroni that knows settings by role.
const ROLES_SINCE: [u32; 2] = [4, 2];

kinds! {
    /// A server has not loaded its `pg_hba.conf`, and would not start with it.
    ACCESS_RULES_REJECTED = Kind::notice("settings").critical();
    /// A server rejects a parameter in its files, or lacks a library or certificate, and would not start again.
    PARAMETER_REJECTED = Kind::notice("settings").critical();
    /// The configuration file of a member has an error, so that its agent would not start again.
    FILE_INVALID = Kind::risk("settings");
    /// The members ignore or adjust a setting of the dynamic configuration, or of `ALTER SYSTEM`.
    SETTING_UNUSABLE = Kind::risk("settings");
    /// PostgreSQL settings differ between the members.
    SETTINGS_DIFFER = Kind::notice("settings").metric(false);
    /// `default_transaction_read_only` would be on if this member were to lead.
    READ_ONLY_AFTER_FAILOVER = Kind::risk("settings").metric(true);
    /// A member that may lead has less than three quarters of the leader's `postgresql.memory`.
    CANDIDATE_SMALLER = Kind::risk("settings");
    /// A member ignores the settings of its role, or would need a restart for them.
    ROLE_SETTINGS_UNUSED = Kind::risk("roles");
    /// The members run different versions of PostgreSQL, or of one agent.
    VERSIONS_DIFFER = Kind::risk("versions");
    /// The clocks of the members differ by more than half a second.
    CLOCKS_DIFFER = Kind::risk("clock");
    /// The server of a member could not be checked.
    SERVER_UNKNOWN = Kind::doubt("servers");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    access_rules(facts, found);
    parameters(facts, found);
    for name in facts.servers_with(|health| health.is_file_invalid).unwrap_or_default() {
        let text = format!("the configuration file of {name} has an error, and its agent would not start again");
        found.raise(FILE_INVALID, text).say(format!("correct what `pgherd --validate-config FILE` names on {name}"));
    }
    ignored(facts, found);
    differences(facts, found);
    read_only(facts, found);
    clocks(facts, found);
    let Some(survey) = facts.survey else { return };
    memory(facts, survey, found);
    unusable(facts, survey, found);
    roles(facts, survey, found);
    versions(facts, survey, found);
    let Some(reports) = facts.servers else { return };
    let failed = reports.iter().filter_map(|(name, report)| Some(format!("{name} ({})", report.as_ref().err()?)));
    let patroni = survey.view.members.iter().filter(|member| !member.runs_pgherd());
    if let Some(all) = some(failed.chain(patroni.map(|member| format!("{} (Patroni member)", member.name)))) {
        let text = format!("clock, settings, WAL and checksums are not known of {}", all_of(&all));
        found.raise(SERVER_UNKNOWN, text).say("check these members yourself");
    }
}

/// Gives parameters these values in a role. Where the role has values of its own, the step changes those.
pub(super) fn change(facts: &Facts<'_>, part: &Part, role: SettingsRole, parameters: &[(&str, &str)]) -> Step {
    let key = role.key(PARAMETERS);
    let own = part.config.get("postgresql").and_then(|section| section.get(&key));
    let options = Vec::from_iter(parameters.iter().map(|(name, value)| match own.and_then(|own| own.get(name)) {
        Some(_) => ("-s", format!("postgresql.{key}.{name}={value}")),
        None => ("-p", format!("{name}={value}")),
    }));
    facts.view.target(part).ctl("edit-config", &Vec::from_iter(options.iter().flat_map(|(option, it)| [*option, it])))
}

fn access_rules(facts: &Facts<'_>, found: &mut Found) {
    let Some(names) = facts.servers_with(|health| !health.access_errors.is_empty()) else { return };
    let Some(health) = facts.health(names[0]) else { return };
    let text = format!(
        "the access rules of {} are not in force, and PostgreSQL would not start with them: pg_hba.conf, {}",
        all_of(&names),
        health.access_errors[0]
    );
    let step = match some(health.overrides.iter().filter(|it| it.setting.starts_with("postgresql.pg_hba"))) {
        Some(own) => {
            let settings = any_of(&Vec::from_iter(own.iter().map(|it| it.setting.as_str())));
            facts.target().ctl("reload", &[]).lead(format!("correct {settings} in {}, and run", own[0].origin))
        }
        None => facts
            .target()
            .undo()
            .lead("correct postgresql.pg_hba, or its variant for the role; if it was the last change"),
    };
    found.raise(ACCESS_RULES_REJECTED, text).next(step);
}

fn parameters(facts: &Facts<'_>, found: &mut Found) {
    let mut seen = BTreeSet::new();
    for (member, health) in facts.healths() {
        for (name, (value, file)) in health.rejected_parameters.iter().filter(|(name, _)| seen.insert(*name)) {
            let members =
                all_of(&facts.servers_with(|it| it.rejected_parameters.contains_key(name)).unwrap_or_default());
            let text = format!("PostgreSQL of {members} rejects {name} = '{value}', and would not start with it");
            let own =
                health.overrides.iter().find(|it| it.setting.strip_prefix("postgresql.parameters.") == Some(name));
            let is_agents = health.loaded_parameters.as_ref().is_none_or(|loaded| loaded.get(name) == Some(value));
            found.raise(PARAMETER_REJECTED, text).next(match own.filter(|it| it.removal.is_none()) {
                _ if !is_agents => removal_from_file(member, name, file),
                Some(own) => facts.target().ctl("reload", &[]).lead(format!("correct it in {}, and run", own.origin)),
                None => facts.target().undo().lead("correct it; if it was the last change"),
            });
        }
    }
}

fn ignored(facts: &Facts<'_>, found: &mut Found) {
    let mut seen = BTreeSet::new();
    for (member, health) in facts.healths() {
        for (name, value) in health.ignored_parameters.iter().filter(|(name, _)| seen.insert(*name)) {
            let text = format!("ALTER SYSTEM SET {name} has no effect on {member}: all members need the same value");
            let step = facts.target().ctl("edit-config", &["-p", &format!("{name}={value}")]);
            let reset = facts.target().sql_on(member, &[&format!("ALTER SYSTEM RESET {}", sql_name(name))]);
            found.raise(SETTING_UNUSABLE, text).next(step).next(reset.lead("if that value is not wanted"));
        }
    }
}

fn differences(facts: &Facts<'_>, found: &mut Found) {
    let names = BTreeSet::from_iter(facts.healths().flat_map(|(_, health)| health.settings.keys()));
    let differs = |name: &&String| BTreeSet::from_iter(facts.healths().map(|(_, it)| it.settings.get(*name))).len() > 1;
    let different = Vec::from_iter(names.into_iter().filter(differs).map(String::as_str));
    let text = "the members have the same PostgreSQL settings";
    match facts.healths().count() {
        0 => return,
        1 => found.setup("settings", text).value(0.0),
        _ => found.state("settings", text).value(different.len() as f64),
    };
    if !different.is_empty() {
        let (named, more) = different.split_at(different.len().min(NAMED_SETTINGS));
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        let step = facts.target().ctl("edit-config", &[]).lead("set them for all members");
        let text = format!("settings differ between the members: {}{more}", named.join(", "));
        found
            .raise(SETTINGS_DIFFER, text)
            .next(step.remark("it warns of each file or ALTER SYSTEM that overrides them"));
    }
}

fn read_only(facts: &Facts<'_>, found: &mut Found) {
    let Some(part) = facts.home() else { return };
    let tried = part.primary().filter(|row| row.report.write_obstacles.is_some()).map(|row| row.name.as_str());
    let is_on = |value: &String| as_boolish(&value.as_str().into()) == Some(true);
    let names = facts.servers_with(|it| it.settings.get(READ_ONLY_PARAMETER).is_some_and(is_on)).unwrap_or_default();
    let Some(names) = some(names.into_iter().filter(|name| tried != Some(name))) else { return };
    let mut overrides = facts.health(names[0]).into_iter().flat_map(|health| &health.overrides);
    let own = overrides.find(|it| it.setting.strip_prefix("postgresql.parameters.") == Some(READ_ONLY_PARAMETER));
    let text = format!("by {READ_ONLY_PARAMETER}, clients cannot write on {}, not even while it leads", all_of(&names));
    found.raise(READ_ONLY_AFTER_FAILOVER, text).next(match own.map(|own| (&own.removal, &own.origin)) {
        Some((Some(removal), _)) => facts.target().sql_on(names[0], &[removal, "SELECT pg_reload_conf()"]),
        Some((None, file)) => facts.target().ctl("reload", &[]).lead(format!("remove it from {file}, and run")),
        None => change(facts, part, SettingsRole::Primary, &[(READ_ONLY_PARAMETER, "off")]),
    });
}

fn clocks(facts: &Facts<'_>, found: &mut Found) {
    let known =
        || facts.servers.into_iter().flatten().filter_map(|(name, it)| Some((it.as_ref().ok()?.ahead_ms, name)));
    let ahead = known().map(|((least, _), name)| (least, name)).max();
    let behind = known().map(|((_, most), name)| (most, name)).min();
    let Some(((ahead_ms, ahead), (behind_ms, behind))) = ahead.zip(behind) else { return };
    let difference = ahead_ms.saturating_sub(behind_ms).max(0);
    found.setup("clock", "the clocks of the members agree").value(difference as f64).limit(CLOCK_TOLERANCE_MS as f64);
    if difference > CLOCK_TOLERANCE_MS {
        let [difference, limit] = [difference, CLOCK_TOLERANCE_MS].map(|ms| ms as f64 / 1e3);
        let text =
            format!("the clock of {ahead} is {difference:.1} s ahead of that of {behind}, more than {limit:.1} s");
        found
            .raise(CLOCKS_DIFFER, text)
            .say("synchronise the clocks (NTP): schedules and the times in `history` depend on them");
    }
}

fn memory(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let budget = |member: &str| facts.health(member)?.memory_budget;
    let Some(of_leader) = facts.leader().and_then(budget) else { return };
    for name in survey.view.members.iter().filter(|it| !it.tags().nofailover()).map(|it| it.name.as_str()) {
        if let Some(own) = budget(name).filter(|own| *own < of_leader - of_leader / 4) {
            let text = format!("{name} would lead with {own} MB of memory, and the leader has {of_leader} MB");
            found
                .raise(CANDIDATE_SMALLER, text)
                .on(name)
                .say(format!("give {name} more memory, or the tag nofailover"));
        }
    }
}

/// Like Patroni's, the REST API stores values that `edit-config` warns of.
fn unusable(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let Some(document) = survey.view.config_document().cloned().map(Value::Object) else { return };
    // A server may have a parameter that pgherd does not know. `LEASE_TOO_SHORT` reports the rule for `ttl`.
    let is_wrong = |finding: &Finding| match split_parameter(&finding.path) {
        Some((_, name)) => !facts.healths().any(|(_, health)| has_loaded(health, name) == Some(true)),
        None => finding.path != "ttl" || !document["ttl"].is_u64(),
    };
    let wrong = unusable_settings(&json!({}), &document, survey.settings.limits).into_iter().filter(is_wrong);
    let foreign = postgres_parameters(&document, PARAMETERS).into_iter().filter_map(|(name, value)| {
        let members = facts.servers_with(|health| is_of_other_version(health, &name, &merge::text(&value)))?;
        Some(format!("PostgreSQL of {} has no parameter {name}", all_of(&members)))
    });
    for text in wrong.map(|finding| finding.message).chain(foreign).take(NAMED_SETTINGS) {
        found.raise(SETTING_UNUSABLE, text).next(facts.target().ctl("edit-config", &[]).lead("correct or remove it"));
    }
}

fn roles(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let document = &survey.settings.document;
    let Some(keys) = some(keys_in(document)).map(|keys| all_of(&keys)) else { return };
    found.setup("roles", format!("roles have their own settings: {keys}"));
    let is_old = |version: Vec<u32>| version.as_slice() < ROLES_SINCE.as_slice();
    let old = survey.view.members.iter().filter(|it| !it.runs_pgherd() && it.agent_version().is_some_and(is_old));
    if let Some(old) = some(old.map(|member| member.name.as_str())) {
        let text = format!("Patroni before 4.2 ignores {keys} on {}", all_of(&old));
        found.raise(ROLE_SETTINGS_UNUSED, text).say("run these members with pgherd, or a later Patroni");
    }
    for (path, text) in pending_after_role_change(&document.clone().into()) {
        found.raise(ROLE_SETTINGS_UNUSED, text).next(facts.target().set(&format!("{path}=")));
    }
}

/// Members may run either agent.
fn versions(facts: &Facts<'_>, survey: &Survey, found: &mut Found) {
    let members = &survey.view.members;
    let servers = BTreeSet::from_iter(survey.statuses.values().flatten().filter_map(|status| status.server_version));
    let agents = BTreeSet::from_iter(members.iter().map(|member| agent(&member.data)));
    let mut programs = BTreeMap::from([("PostgreSQL", Vec::from_iter(servers.into_iter().map(server_version)))]);
    for (program, version) in agents.iter().filter_map(|text| text.split_once(' ')) {
        programs.entry(program).or_default().push(version.to_owned());
    }
    let mixed = programs.iter().filter(|(_, versions)| versions.len() > 1);
    if let Some(mixed) = some(mixed.map(|(program, versions)| format!("{program} ({})", versions.join(", ")))) {
        let step = facts.target().ctl("version", &[]).remark("update them all, replicas first, the leader last");
        found.raise(VERSIONS_DIFFER, format!("members run different versions of {}", all_of(&mixed))).next(step);
    }
    let text = match members.iter().filter(|member| !member.runs_pgherd()).count() {
        0 => "all members run the same software".to_owned(),
        patroni if patroni == members.len() => "all members run Patroni".to_owned(),
        patroni => format!("{patroni} of {} members run Patroni", members.len()),
    };
    found.setup("versions", text);
}
