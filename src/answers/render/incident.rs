//! Renders `incident`: as lines, as a document, or as one HTML file without scripts or external parts.

use super::answers::{shown, wrapped};
use super::pgherdctl::{Shade, styled};
use super::{Format, TermStyle};
use crate::documents::{Incident, IncidentStep, Topology};
use pgherd_cluster::printable;

/// The page. Its policy forbids scripts and requests, should a text ever be taken for HTML.
const PAGE: &str = include_str!("incident.html");

/// Renders the report in any format. `lines` are its events as text, one per step.
pub fn report(incident: &Incident, lines: &[String], format: Format, style: TermStyle) -> String {
    let mut text = vec![styled(&title(incident), Shade::Strong, style)];
    text.extend(incident.summary.iter().map(|line| wrapped("  ", line, 2, style)));
    text.extend(lines.iter().cloned());
    let fields = |step: &IncidentStep| {
        let event = &step.event;
        vec![event.at.clone(), event.member.clone().unwrap_or_default(), event.event.clone(), event.text.clone()]
    };
    let header = ["at", "member", "event", "text"].map(str::to_owned).into();
    let tsv = std::iter::once(header).chain(incident.steps.iter().map(fields)).collect();
    let mut names: Vec<&str> = incident.steps.iter().filter_map(|step| step.event.member.as_deref()).collect();
    names.sort_unstable();
    names.dedup();
    shown(incident, format, text.join("\n"), tsv, names)
}

fn title(incident: &Incident) -> String {
    format!("Cluster {} from {} to {}", incident.cluster, incident.since, incident.until)
}

/// Renders the report as an HTML page.
pub fn html(incident: &Incident) -> String {
    let list = |heading: &str, items: &[String]| {
        let items: String = items.iter().map(|item| format!("<li>{}</li>\n", escape(item))).collect();
        if items.is_empty() { items } else { format!("<h2>{heading}</h2>\n<ul>\n{items}</ul>\n") }
    };
    let mut body = list("Leadership", &incident.summary) + &list("Missing", &incident.missing);
    body += "<h2>Events</h2>\n<table>\n<tr><th>Time (UTC)</th><th>Member</th><th>Event</th><th>What has happened</th></tr>\n";
    for IncidentStep { event, topology } in &incident.steps {
        let rule = event.rule.map(|rule| format!(" (rule {rule})")).unwrap_or_default();
        let details: String = event.details.iter().map(|detail| format!("<br>{}", escape(detail))).collect();
        let member = escape(event.member.as_deref().unwrap_or_default());
        let (at, kind, text) = (escape(&event.at), escape(&event.event), escape(&event.text));
        body += &format!(
            "<tr class=\"{kind}\"><td>{at}</td><td>{member}</td><td>{kind}</td><td>{text}{rule}{details}</td></tr>\n"
        );
        if let Some(topology) = topology {
            body += &format!("<tr class=\"topology\"><td></td><td colspan=\"3\">{}</td></tr>\n", members(topology));
        }
    }
    body += "</table>";
    // The body is inserted last, because it may contain the other placeholder.
    PAGE.replace("TITLE", &escape(&title(incident))).replacen("\nBODY\n", &format!("\n{body}\n"), 1)
}

fn members(topology: &Topology) -> String {
    let member = |(name, state): (&String, &String)| {
        let class = if topology.leader.as_ref() == Some(name) { "node leads" } else { "node" };
        format!("<span class=\"{class}\">{}: {}</span>", escape(name), escape(state))
    };
    let none = if topology.leader.is_none() { "<span class=\"none\">no leader</span> " } else { "" };
    format!("{none}{}", topology.members.iter().map(member).collect::<String>())
}

fn escape(text: &str) -> String {
    let text = printable::line(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('"', "&quot;").replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::documents::EventRecord;
    use pgherd_cluster::{Event, EventKind};

    #[test]
    fn the_page_is_self_contained_and_escapes_everything() {
        let evil = "<script src='//x'>\u{1b}BODY TITLE";
        let event = EventRecord::new(evil, &Event::new(1, EventKind::Warning, Some(&evil.into()), evil));
        let event = EventRecord { details: vec![evil.to_owned()], ..event };
        let topology = Topology { leader: None, members: BTreeMap::from([(evil.to_owned(), evil.to_owned())]) };
        let incident = Incident {
            cluster: evil.to_owned(),
            since: "a".to_owned(),
            until: "b".to_owned(),
            summary: vec![evil.to_owned()],
            missing: vec![evil.to_owned()],
            steps: vec![IncidentStep { event, topology: Some(topology) }],
        };
        let page = html(&incident);
        for forbidden in ["<script", "\u{1b}", "<img", "<link", "http:", "https:"] {
            assert!(!page.contains(forbidden), "{forbidden}: {page}");
        }
        assert_eq!(page.matches("</html>").count(), 1);
        assert!(page.contains("default-src 'none'") && page.contains("no leader") && page.contains("&lt;script"));
        assert_eq!(page.matches("<h2>Events</h2>").count(), 1);
    }
}
