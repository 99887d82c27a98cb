//! The conditions of a cluster in `list`, and the whole catalogue as a reference and as alert rules.

use super::TermStyle;
use super::answers::{alarm, sentence, severity_word, shade, wrapped};
use super::pgherdctl::{Shade, styled};
use crate::conditions::{Condition, Facts, Health, Impact, Kind, catalogue, dcs, leader, replication};
use crate::documents::Severity;
use crate::view::{MembersView, Step};
use pgherd_cluster::printable;

/// The lines of `list` above and below its table.
#[derive(Default)]
pub(super) struct AroundTable {
    pub(super) above: Vec<String>,
    pub(super) below: Vec<String>,
}

/// An outage stands above the table. Only the most urgent root cause has its steps.
pub(super) fn around_table(view: &MembersView, style: TermStyle) -> AroundTable {
    let health = Health::of(&Facts::of(view, style.now));
    let paragraph = |text: &str, shade| {
        Vec::from_iter(wrapped("", text, 2, style).lines().map(|line| styled(line, shade, style))).join("\n")
    };
    let steps = |condition| Vec::from_iter(health.steps(condition).iter().map(Step::to_string));
    // The heading, the table and the warnings of the command say these.
    let is_new =
        |it: &&Condition| ![leader::CLUSTER_UNKNOWN, dcs::DCS_SILENT, replication::NO_REPLICA].contains(&it.kind);
    let is_hidden = |it: &Condition| view.rows().any(|row| !row.is_shown && it.member.as_ref() == Some(&row.name));
    let (mut lines, outage) = (AroundTable::default(), health.outage().filter(is_new));
    if let Some(outage) = outage {
        lines.above = alarm(&labelled("Outage", outage), &steps(outage), style);
    } else if health.present().next().is_none() && !view.has_untried_primary() && !view.is_out_of_reach {
        lines.below.push(paragraph(&sentence(&health.summary(view, style.now)), Shade::Good));
    }
    let is_shown = |it: &&Condition| match it.kind.impact {
        Impact::Risk => it.severity == Severity::Critical,
        Impact::Notice | Impact::Fault => it.severity != Severity::Ok && !is_hidden(it),
        Impact::Outage => Some(*it) != outage,
    };
    for (index, condition) in health.all().filter(is_new).filter(is_shown).enumerate() {
        let label = if condition.severity == Severity::Critical { "Critical" } else { "Warning" };
        lines.below.push(paragraph(&labelled(label, condition), shade(condition.severity)));
        if index == 0 && outage.is_none() {
            // A step stays on one line, so that its command can be copied.
            lines.below.extend(steps(condition).iter().map(|step| format!("  -> {}", printable::line(step))));
        }
    }
    lines
}

fn labelled(label: &str, condition: &Condition) -> String {
    format!("{label}: {}{}", condition.sentence(), if condition.is_quoting { "" } else { "." })
}

const INTRODUCTION: &str = "\
# All conditions

Everything that pgherd can find wrong with a cluster. This page is generated from the program.
[Conditions](../diagnosis.md#conditions) is the introduction. The agents publish the conditions with the alert
`PgherdCondition` as the metric `pgherd_condition`. Only the commands have the facts for the others.
";

/// The page of all conditions.
pub fn reference() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (impact, title) in
        [(Impact::Outage, "Outages"), (Impact::Fault, "Faults"), (Impact::Notice, "Notices"), (Impact::Risk, "Risks")]
    {
        page += &format!(
            "\n## {title}\n\n| Code | Meaning | Severity | Topic | Alert | Runbook |\n|---|---|---|---|---|---|\n"
        );
        for kind in catalogue().filter(|kind| kind.impact == impact) {
            let Kind { code, meaning, topic, .. } = kind;
            let alerts = kind.alert.into_iter().chain(kind.has_metric.then_some("PgherdCondition"));
            let alerts = Vec::from_iter(alerts.map(|name| format!("`{name}`"))).join(", ");
            let (severity, runbook) = (severity_word(kind.severity), kind.runbook().name());
            page += &format!(
                "| `{code}` |{meaning} | {severity} | `{topic}` | {alerts} | [{runbook}](../runbooks/{runbook}.md) |\n"
            );
        }
    }
    page
}

const GENERATED: &str =
    "# The rest is generated from the catalogue of conditions. A rule is silent while one above reports the same.\n";

/// Replaces the generated end of the file of alert rules.
pub fn with_alerts(file: &str) -> String {
    let written = file.split(GENERATED).next().unwrap_or_default();
    let rules = String::from_iter(catalogue().filter(|kind| kind.has_metric).map(rule));
    format!("{written}{GENERATED}- name: pgherd-conditions\n  rules:\n{rules}")
}

fn rule(kind: &Kind) -> String {
    let (code, runbook) = (kind.code, kind.runbook());
    let unless =
        kind.alert.map(|name| format!(" unless on (scope) ALERTS{{alertname=\"{name}\"}}")).unwrap_or_default();
    let time = match kind.impact {
        Impact::Outage => "30s",
        Impact::Fault => "2m",
        Impact::Notice | Impact::Risk => "5m",
    };
    let subject = "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}";
    let summary = serde_json::Value::from(format!("{subject}:{}", kind.meaning));
    format!(
        "  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{{code=\"{code}\"}}){unless}
    for: {time}
    labels: {{code: {code}}}
    annotations:
      summary: {summary}
      runbook: {}
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/{}.html
",
        runbook.command(),
        runbook.name()
    )
}
