//! Renders `migrate check`: a summary, the findings about each file, those about several files, and the next step.

use super::answers::{finding_lines, header, optional, severity_word, shade, shown, wrapped};
use super::pgherdctl::{self, Shade};
use super::{Format, TermStyle};
use crate::documents::{CheckedFile, HealthFinding, MigrationCheck, Severity};
use crate::view::counted;
use pgherd_cluster::printable;

/// Renders the findings.
pub fn migration(check: &MigrationCheck, format: Format, style: TermStyle) -> String {
    let target = if check.back { "Patroni" } else { "pgherd" };
    let all = || check.files.iter().flat_map(|file| &file.findings).chain(&check.findings);
    let count = |severity| all().filter(|finding| finding.severity == severity).count();
    let head = match (count(Severity::Critical), count(Severity::Warning)) {
        (0, 0) => format!("Nothing prevents a change to {target}."),
        (0, warnings) => format!("Nothing prevents a change to {target}. Warnings: {warnings}."),
        (critical, warnings) => {
            format!("Not ready for {target}: {critical} critical, {}.", counted(warnings, "warning"))
        }
    };
    let mut lines = vec![pgherdctl::styled(&head, shade(check.severity), style)];
    for file in &check.files {
        lines.push(pgherdctl::styled(&title(file), Shade::Strong, style));
        lines.extend(file.findings.iter().flat_map(|finding| finding_lines(&by_section(finding), style)));
    }
    if !check.findings.is_empty() {
        lines.push(pgherdctl::styled("All files together", Shade::Strong, style));
        lines.extend(check.findings.iter().flat_map(|finding| finding_lines(&by_section(finding), style)));
    }
    if check.severity != Severity::Critical {
        let next =
            format!("next: change the replicas to {target}, one by one; then switch over, and change the last one");
        lines.push(wrapped("", &next, 2, style));
    }
    let row = |path: &str, finding: &HealthFinding| {
        let severity = severity_word(finding.severity).to_owned();
        vec![path.to_owned(), finding.topic.clone(), severity, finding.text.clone(), optional(finding.next.as_ref())]
    };
    let mut table = vec![header(["file", "setting", "severity", "text", "next"])];
    for file in &check.files {
        table.extend(file.findings.iter().map(|finding| row(&file.path, finding)));
    }
    table.extend(check.findings.iter().map(|finding| row("", finding)));
    let is_ready = |file: &&CheckedFile| file.findings.iter().all(|finding| finding.severity != Severity::Critical);
    let ready = check.files.iter().filter(is_ready).filter_map(|file| file.member.as_deref());
    shown(check, format, lines.join("\n"), table, ready.collect())
}

fn title(file: &CheckedFile) -> String {
    let state = if file.findings.is_empty() { ": no problem" } else { "" };
    match (&file.member, &file.cluster) {
        (Some(member), Some(cluster)) => format!("{} ({member} of cluster {cluster}){state}", file.path),
        _ => format!("{}{state}", file.path),
    }
}

/// The finding with only the section of its setting as the topic. The text contains the whole setting.
fn by_section(finding: &HealthFinding) -> HealthFinding {
    let section = finding.topic.split('.').next().unwrap_or_default();
    HealthFinding { topic: printable::line(section).into_owned(), ..finding.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_finding_names_file_setting_cause_and_next_step() {
        let finding = |topic: &str, severity| HealthFinding::new(topic, severity, "it is so").next("change it");
        let file = |path: &str, findings| CheckedFile {
            path: path.to_owned(),
            cluster: Some("demo".to_owned()),
            member: Some(path.replace(".yml", "")),
            this_host: true,
            findings,
        };
        let check = MigrationCheck {
            back: false,
            severity: Severity::Critical,
            files: vec![
                file("n1.yml", vec![finding("postgresql.bin_dir", Severity::Critical)]),
                file("n2\u{1b}.yml", vec![]),
            ],
            findings: vec![finding("scope", Severity::Warning)],
        };
        let pretty = migration(&check, Format::Pretty, TermStyle::default());
        let expected = "\
Not ready for pgherd: 1 critical, 1 warning.
n1.yml (n1 of cluster demo)
critical  postgresql   it is so
                       -> change it
n2\\x1b.yml (n2\\x1b of cluster demo): no problem
All files together
warning   scope        it is so
                       -> change it";
        assert_eq!(pretty, expected);
        assert_eq!(migration(&check, Format::Name, TermStyle::default()), "n2\\x1b");
        let tsv = migration(&check, Format::Tsv, TermStyle::default());
        assert_eq!(tsv.lines().nth(1), Some("n1.yml\tpostgresql.bin_dir\tcritical\tit is so\tchange it"));
    }
}
