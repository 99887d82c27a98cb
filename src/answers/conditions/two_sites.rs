//! Whether one of two sites writes, and the other one follows it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use super::replication::UPSTREAM_LOST;
use crate::view::{Runbook, Step, Target, Topic, bytes, site_summary, span};
use pgherd_cluster::sites::contact::{Closed, SiteReport};
use pgherd_cluster::sites::{SITES, SLOT_KEYS};
use pgherd_cluster::upgrade::UPGRADE;
use pgherd_config::PAUSE_UNTIL;

const OUTAGE: Kind = Kind::outage("other_site").explains(&[UPSTREAM_LOST]);
const NOTICE: Kind = Kind::notice("other_site");

/// From this lag on, the standby site is behind.
const BEHIND_MS: u64 = 60_000;
/// Settings that each site has for itself, beside its slots.
const OWN_SETTINGS: [&str; 7] = [SITES, UPGRADE, "standby_cluster", "pause", PAUSE_UNTIL, "poolers", "backup"];

kinds! {
    /// The other site has removed this one, so both may accept writes.
    SITE_DISOWNED = OUTAGE.see(Runbook::DataCentreReturns).explains(&[UPSTREAM_LOST, SITE_CLOSED]);
    /// This site is to write, but serves only reads until it knows that the other one does not write.
    SITE_CLOSED = Kind::outage("leader")
        .see(Runbook::DataCentreReturns)
        .holds_up(Topic::Leader)
        .may_pass()
        .explains(&[NO_WRITING_SITE]);
    /// The site that is to write has no primary.
    NO_WRITING_SITE = OUTAGE.see(Runbook::NoLeader).may_pass();
    /// The standby site does not hear the site that writes.
    WRITING_SITE_SILENT = OUTAGE.see(Runbook::DataCentreLost);
    /// The site that writes does not hear the standby site.
    STANDBY_SITE_SILENT = NOTICE;
    /// The WAL for the standby site was given up, to keep the leader's disk from filling.
    SITE_WAL_GIVEN_UP = NOTICE;
    /// The standby site receives no WAL, or the agents of two living sites do not reach each other.
    SITE_CUT_OFF = NOTICE.may_pass();
    /// The standby site is more than a minute behind.
    SITE_BEHIND = NOTICE.see(Runbook::ReplicaBehind);
    /// The agent of a member does not know the rules for two sites.
    SITE_RULES_UNKNOWN = NOTICE.see(Runbook::Settings);
    /// The dynamic configurations of the sites differ, so applications get other settings after a switch.
    SITE_SETTINGS_DIFFER = Kind::risk("settings");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    let own = facts.survey.and_then(|survey| Some((survey.settings.sites.as_ref()?, &survey.settings.document)));
    if let Some(((record, own), theirs)) = own.zip(facts.other_site)
        && let Some((text, step)) = different_settings(facts.target(), &record.other.name, [own, theirs])
    {
        found.raise(SITE_SETTINGS_DIFFER, text).next(step);
    }
    let Some(report) = facts.view.site_report() else { return };
    found.state("other_site", site_summary(report)).value(report.lag_bytes.map(|lag| lag as f64));
    let SiteReport { here, other, .. } = report;
    if let Some(closed) = report.closed {
        let force = (closed == Closed::LacksWal).then_some("--force");
        let open = facts.target().ctl("failover", &Vec::from_iter(["--site", here].into_iter().chain(force)));
        let condition = found.raise(SITE_CLOSED, closed.text(here, other)).detail(report.failure.clone());
        condition.next(match report.life_sign {
            Some(_) => reach_agent(report),
            None => open.lead(format!("only if site {other} accepts no writes")),
        });
        condition.member = facts.leader().map(str::to_owned);
    }
    if let Some((kind, text, step)) = trouble(facts, report) {
        let closed = report.closed.map(|_| Runbook::DataCentreReturns);
        found.raise(kind, text).next(step).see(closed);
    }
}

fn reach_agent(report: &SiteReport) -> Step {
    Step::say(format!("open the port of the REST API between the sites, or start the agent of {}", report.leader))
}

/// The most urgent trouble. The others would be its consequences.
fn trouble(facts: &Facts<'_>, report: &SiteReport) -> Option<(&'static Kind, String, Step)> {
    let SiteReport { here, other, writer, .. } = report;
    let (writes, standby, target) = (writer == here, report.standby(), facts.target());
    let explain_in = |site: &str| target.ctl("explain", &[]).lead(format!("in site {site}"));
    let forget = target.ctl("forget", &["--site", other]);
    let failure = report.failure.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
    let no_primary = || (NO_WRITING_SITE, format!("site {writer} has no primary"), explain_in(writer));
    Some(if report.is_disowned {
        let step = match writes && report.has_primary {
            true => forget.lead("keep applications away from one site; to keep this one"),
            false => Runbook::DataCentreReturns.step(),
        };
        (SITE_DISOWNED, format!("site {other} has removed site {here}, and may accept writes"), step)
    } else if let Some(sign) = report.life_sign {
        (SITE_CUT_OFF, sign.text(other) + &failure, reach_agent(report))
    } else if report.closed.is_some() {
        no_primary()
    } else if report.is_wal_given_up {
        let text = format!("the WAL for site {other} was given up, because the disk of the leader was nearly full");
        let step =
            target.ctl("reinit", &["MEMBER"]).lead(format!("in site {other}, for each member, its leader first"));
        (SITE_WAL_GIVEN_UP, text, step)
    } else if let Some(since) = report.silent_since {
        let text = format!("site {other} has been silent for {}{failure}", span(facts.now.saturating_sub(since)));
        let kept = report.retained_bytes.map(|kept| format!("; {} of WAL are kept for it", bytes(kept)));
        let take_over = target.ctl("failover", &["--site", here]).lead(format!("only if site {other} is lost"));
        match writes {
            true => (STANDBY_SITE_SILENT, text + &kept.unwrap_or_default(), forget.lead("if it does not return")),
            false => (WRITING_SITE_SILENT, text, take_over),
        }
    } else if !report.has_primary && !writes {
        no_primary()
    } else if let Some(row) = facts.view.rows().find(|row| !row.report.knows_sites && row.serves()) {
        let text = format!("the agent of {} does not obey the rules for two sites", row.name);
        (SITE_RULES_UNKNOWN, text, Step::say(format!("install this version of pgherd on {}", row.name)))
    } else if report.failure.is_some() {
        (SITE_CUT_OFF, format!("site {other} is heard, but does not answer{failure}"), explain_in(standby))
    } else if !report.is_streaming {
        (SITE_CUT_OFF, format!("site {standby} receives no WAL"), explain_in(standby))
    } else if report.lag_ms >= BEHIND_MS {
        (SITE_BEHIND, format!("site {standby} is far behind"), explain_in(standby))
    } else {
        return None;
    })
}

/// Compares the dynamic configurations of two sites. `None`: they agree.
pub(crate) fn different_settings(
    target: Target<'_>,
    other: &str,
    documents: [&Map<String, Value>; 2],
) -> Option<(String, Step)> {
    let [own, theirs] = documents.map(|document| {
        let is_shared = |key: &str| !OWN_SETTINGS.contains(&key) && !SLOT_KEYS.contains(&key);
        let settings = document.iter().filter(|(key, _)| is_shared(key)).flat_map(|(key, it)| leaves(key, it));
        // `init --backup` writes what an agent with backups uses anyway.
        let is_default = |name: &str, value: &Value| name == "postgresql.parameters.archive_timeout" && *value == 60;
        BTreeMap::from_iter(settings.filter(|(name, value)| !is_default(name, value)))
    });
    let all = BTreeSet::from_iter(own.keys().chain(theirs.keys()).map(String::as_str));
    let names = some(all.into_iter().filter(|name| own.get(*name) != theirs.get(*name)))?;
    let text = format!("these settings differ from those of site {other}: {}", names.join(", "));
    Some((text, target.ctl("edit-config", &[]).lead("make them equal in one of the sites")))
}

/// The settings in a section, by their dotted names.
fn leaves<'a>(name: &str, value: &'a Value) -> Vec<(String, &'a Value)> {
    let Some(section) = value.as_object() else { return vec![(name.to_owned(), value)] };
    section.iter().flat_map(|(key, value)| leaves(&format!("{name}.{key}"), value)).collect()
}
