//! What the commands say about a site with another DCS.

use serde_json::{Map, Value};

use crate::conditions::two_sites::{SITE_SETTINGS_DIFFER, different_settings};
use crate::conditions::{Facts, Health};
use crate::documents::{Explanation, HealthFinding};
use crate::view::{Groups, MembersView, Target, site_summary};

/// Compares the dynamic configurations. After a change of the writer, applications get that of the other site.
pub fn settings(cluster: &str, other: &str, documents: [&Map<String, Value>; 2]) -> Option<HealthFinding> {
    let (text, step) = different_settings(Target { cluster, groups: Groups::Plain }, other, documents)?;
    Some(HealthFinding::new(SITE_SETTINGS_DIFFER.topic, SITE_SETTINGS_DIFFER.severity, text).next(step.inline()))
}

#[doc(hidden)]
pub fn finding(view: &MembersView, now: i64) -> Option<HealthFinding> {
    Health::of(&Facts::of(view, now)).topic("other_site")
}

#[doc(hidden)]
pub fn add_to(explanation: &mut Explanation, view: &MembersView, now: i64) {
    let Some(finding) = finding(view, now) else { return };
    explanation.reasons.insert(0, finding.text);
    explanation.next.extend(finding.next);
    explanation.runbook = finding.runbook.or(explanation.runbook);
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
