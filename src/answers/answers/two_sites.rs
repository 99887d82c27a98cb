//! What `check`, `doctor`, `explain` and `forecast` say about a site with another DCS.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::documents::{Explanation, HealthFinding, Severity};
use crate::view::{MembersView, Runbook, site_summary};
use pgherd_cluster::sites::{SITES, SLOT_KEYS};
use pgherd_cluster::upgrade::UPGRADE;
use pgherd_config::PAUSE_UNTIL;

const TOPIC: &str = "other_site";

/// Settings that each site has for itself, beside its slots.
const OWN_SETTINGS: [&str; 7] = [SITES, UPGRADE, "standby_cluster", "pause", PAUSE_UNTIL, "poolers", "backup"];

/// Its value is the lag in bytes. `now` is in seconds since the epoch.
pub fn finding(view: &MembersView, now: i64) -> Option<HealthFinding> {
    let report = view.site_report()?;
    let finding = match view.site_trouble(now) {
        None => HealthFinding::new(TOPIC, Severity::Ok, site_summary(report)),
        Some(trouble) => {
            let severity = if trouble.is_outage { Severity::Critical } else { Severity::Warning };
            let text = format!("{}; {}", trouble.text, site_summary(report));
            HealthFinding::new(TOPIC, severity, text).next(trouble.next).caused_by(Some(trouble.runbook))
        }
    };
    Some(report.lag_bytes.into_iter().fold(finding, |finding, lag| finding.value(lag as f64)))
}

/// Compares the dynamic configurations. After a change of the writer, applications get that of the other site.
pub fn settings(cluster: &str, other: &str, documents: [&Map<String, Value>; 2]) -> Option<HealthFinding> {
    let [own, theirs] = documents.map(|document| {
        let is_shared = |key: &str| !OWN_SETTINGS.contains(&key) && !SLOT_KEYS.contains(&key);
        BTreeMap::from_iter(document.iter().filter(|(key, _)| is_shared(key)).flat_map(|(key, it)| leaves(key, it)))
    });
    let all = BTreeSet::from_iter(own.keys().chain(theirs.keys()).map(String::as_str));
    let names = Vec::from_iter(all.into_iter().filter(|name| own.get(*name) != theirs.get(*name)));
    let text = format!("these settings differ from those of site {other}: {}", names.join(", "));
    let next = format!("make them equal with `pgherdctl edit-config {cluster}` in one of the sites");
    (!names.is_empty()).then(|| HealthFinding::new("settings", Severity::Warning, text).next(next))
}

/// The settings in a section, by their dotted names.
fn leaves<'a>(name: &str, value: &'a Value) -> Vec<(String, &'a Value)> {
    let Some(section) = value.as_object() else { return vec![(name.to_owned(), value)] };
    section.iter().flat_map(|(key, value)| leaves(&format!("{name}.{key}"), value)).collect()
}

/// Adds the other site to the answer about the leader.
pub fn add_to(explanation: &mut Explanation, view: &MembersView, now: i64) {
    explanation.reasons.extend(view.site_report().map(site_summary));
    let Some(trouble) = view.site_trouble(now) else { return };
    let is_minor = matches!(explanation.runbook, None | Some(Runbook::NoFailover | Runbook::DataCentreLost));
    if trouble.is_outage || is_minor || view.site_report().is_some_and(|it| !it.is_streaming) {
        explanation.runbook = Some(trouble.runbook);
    }
    if !explanation.reasons.iter().any(|reason| reason.contains("is closed")) {
        explanation.reasons.insert(0, trouble.text);
    }
    let here = view.site_report().map(|report| format!("in site {}: pgherdctl explain", report.here));
    explanation.next.extend(Some(trouble.next).filter(|next| here.is_some_and(|here| !next.starts_with(&here))));
}

/// What follows if the writing site is lost, as a sentence without a full stop.
pub fn loss(view: &MembersView) -> Option<String> {
    let report = view.site_report()?;
    Some(format!(
        "{}. If site {} is lost, nothing takes over until `pgherdctl failover {} --site {standby}` is run in site \
         {standby}, which loses what it lacks then",
        site_summary(report),
        report.writer,
        view.cluster,
        standby = report.standby(),
    ))
}
