//! Renders `check`, `doctor`, `explain` and `forecast`: first the result, then the reasons, then the next steps. Lines
//! are at most 80 columns wide, except for names and texts from outside.

use unicode_width::UnicodeWidthStr;

use super::grid::Column;
use super::pgherdctl::{self, Shade, StyledCell};
use super::{Format, TermStyle, python};
use crate::documents::{
    ChanceWord, Check, Diagnosis, Document, Explanation, FaultCost, FaultWord, Forecast, HealthFinding, MemberChance,
    RequirementCheck, RequirementVerdict, RequirementWord, Severity,
};
use crate::view::{WaitingCommits, bytes, counted, span};
use pgherd_cluster::printable;

/// Name of a severity as in the output of monitoring plugins.
fn plugin_status(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "OK",
        Severity::Unknown => "UNKNOWN",
        Severity::Warning => "WARNING",
        Severity::Critical => "CRITICAL",
    }
}

pub(super) fn shade(severity: Severity) -> Shade {
    match severity {
        Severity::Ok => Shade::Good,
        Severity::Unknown => Shade::Plain,
        Severity::Warning => Shade::Warn,
        Severity::Critical => Shade::Bad,
    }
}

/// Renders a result in any format: `pretty`, `tsv` and `names` are its text forms, `document` its JSON and YAML form.
pub(super) fn shown<D: Document>(
    document: &D,
    format: Format,
    pretty: String,
    tsv: Vec<Vec<String>>,
    names: Vec<&str>,
) -> String {
    match format {
        Format::Pretty => pretty,
        Format::Tsv => {
            let line = |fields: &Vec<String>| {
                fields.iter().map(|field| pgherdctl::field(field)).collect::<Vec<_>>().join("\t")
            };
            tsv.iter().map(line).collect::<Vec<_>>().join("\n")
        }
        Format::Name => names.into_iter().map(pgherdctl::field).collect::<Vec<_>>().join("\n"),
        format => pgherdctl::document(document, format),
    }
}

pub(super) fn header<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).into()
}

pub(super) fn optional<T: ToString>(value: Option<T>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn findings_tsv(findings: &[HealthFinding]) -> Vec<Vec<String>> {
    let line = |it: &HealthFinding| {
        let (value, limit) = (optional(it.value), optional(it.limit));
        vec![
            it.topic.clone(),
            severity_word(it.severity).to_owned(),
            value,
            limit,
            it.text.clone(),
            optional(it.next.as_ref()),
        ]
    };
    let head = header(["topic", "severity", "value", "limit", "text", "next"]);
    std::iter::once(head).chain(findings.iter().map(line)).collect()
}

/// The word in documents and metrics.
pub fn severity_word(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Unknown => "unknown",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Renders `check` as output of a Nagios or Icinga plugin: a status line with performance data after `|`, then one line
/// per problem. Source: the Monitoring Plugins Development Guidelines.
pub fn check(check: &Check, format: Format) -> String {
    let plain = |text: &str| printable::line(text).replace('|', "/");
    let is_bad = |finding: &&HealthFinding| finding.severity != Severity::Ok;
    let bad: Vec<&HealthFinding> = check.findings.iter().filter(is_bad).collect();
    let texts: Vec<&str> = match bad.is_empty() {
        true => check.findings.iter().take(4).map(|finding| finding.text.as_str()).collect(),
        false => bad.iter().map(|finding| finding.text.as_str()).collect(),
    };
    let metric = |finding: &HealthFinding| {
        let unit = match finding.topic.as_str() {
            "lag" => "B",
            "backup" => "s",
            _ => "",
        };
        let limit = finding.limit.filter(|limit| *limit < 1e15).map(|limit| limit.to_string()).unwrap_or_default();
        // `N:` is a range that alerts below N: the problem is too few members, not too many.
        let limit = if finding.topic == "members" && !limit.is_empty() { format!("{limit}:") } else { limit };
        Some(format!("{}={}{unit};{limit};;0", finding.topic, finding.value?))
    };
    let metrics: Vec<String> = check.findings.iter().filter_map(metric).collect();
    let word = plugin_status(check.severity);
    let mut pretty = format!("{word} - {}: {}", plain(&check.cluster), plain(&texts.join("; ")));
    if !metrics.is_empty() {
        pretty += &format!(" | {}", metrics.join(" "));
    }
    for finding in bad {
        let next = finding.next.as_ref().map(|next| format!(" (next: {next})")).unwrap_or_default();
        pretty += &format!("\n{}: {}{}", plugin_status(finding.severity), plain(&finding.text), plain(&next));
    }
    let names = check.findings.iter().filter(is_bad).map(|finding| finding.topic.as_str()).collect();
    shown(check, format, pretty, findings_tsv(&check.findings), names)
}

/// Column where the texts of findings start.
const INDENT: usize = 23;

/// Appends `text` to `before`, wrapped to the width of the terminal. Further lines are indented by `indent` columns.
pub(super) fn wrapped(before: &str, text: &str, indent: usize, style: TermStyle) -> String {
    let text = printable::line(text);
    let Some(width) = style.width else { return format!("{before}{text}") };
    let indent = " ".repeat(indent);
    let lines = python::wrap(&text, usize::from(width), &indent, &indent);
    format!("{before}{}", lines.strip_prefix(&indent).unwrap_or(&lines))
}

/// A finding with its next step and its runbook.
pub(super) fn finding_lines(finding: &HealthFinding, style: TermStyle) -> Vec<String> {
    let word = pgherdctl::styled(&format!("{:<8}", severity_word(finding.severity)), shade(finding.severity), style);
    let next = finding.next.as_ref().map(|next| wrapped(&" ".repeat(INDENT), &format!("-> {next}"), INDENT, style));
    let text = wrapped(&format!("{word}  {:<12} ", finding.topic), &finding.text, INDENT, style);
    let runbook = finding.runbook.map(|it| format!("{:INDENT$}runbook: {}", "", it.command()));
    std::iter::once(text).chain(next).chain(runbook).collect()
}

/// Renders `doctor`: each problem with its next step, then all passed checks in one line.
pub fn diagnosis(diagnosis: &Diagnosis, format: Format, style: TermStyle) -> String {
    let bad: Vec<&HealthFinding> =
        diagnosis.findings.iter().filter(|finding| finding.severity != Severity::Ok).collect();
    let passed = diagnosis.findings.iter().filter(|finding| finding.severity == Severity::Ok);
    let passed: Vec<&str> = passed.map(|finding| finding.topic.as_str()).collect();
    let count = |severity| bad.iter().filter(|finding| finding.severity == severity).count();
    let (critical, warnings) = (count(Severity::Critical), count(Severity::Warning));
    let head = match (critical, warnings) {
        (0, 0) if bad.is_empty() => format!("Cluster {} is set up well.", diagnosis.cluster),
        (0, 0) => format!("Cluster {}: no problem found, {} unknown.", diagnosis.cluster, bad.len()),
        _ => format!("Cluster {}: {critical} critical, {}.", diagnosis.cluster, counted(warnings, "warning")),
    };
    let mut lines = vec![pgherdctl::styled(&head, shade(diagnosis.severity), style)];
    lines.extend(bad.iter().flat_map(|finding| finding_lines(finding, style)));
    if !passed.is_empty() {
        lines.push(wrapped(&pgherdctl::styled("ok        ", Shade::Good, style), &passed.join(", "), 10, style));
    }
    shown(
        diagnosis,
        format,
        lines.join("\n"),
        findings_tsv(&diagnosis.findings),
        bad.iter().map(|it| it.topic.as_str()).collect(),
    )
}

/// Renders `explain`: the answer, its reasons, the members, and the next steps. If the question is not who leads, the
/// table contains every requirement for a takeover.
pub fn explanation(explanation: &Explanation, format: Format, style: TermStyle) -> String {
    let mut lines = vec![pgherdctl::styled(&sentence(&explanation.answer), Shade::Strong, style)];
    lines.extend(explanation.reasons.iter().map(|reason| wrapped("  ", &sentence(reason), 2, style)));
    let is_asked = |member: &&MemberChance| match explanation.about.as_str() {
        "leader" => false,
        "failover" | "switchover" => member.chance != ChanceWord::Leads,
        name => member.name == name,
    };
    let asked: Vec<&MemberChance> = explanation.members.iter().filter(is_asked).collect();
    if !asked.is_empty() {
        lines.extend(requirements_tables(&asked, style));
    } else if !explanation.members.is_empty() {
        lines.push(members_table(&explanation.members, style));
    }
    lines.extend(explanation.forecast.iter().flat_map(|forecast| costs(forecast, &explanation.reasons, style)));
    let labels = std::iter::once("next").chain(std::iter::repeat("else"));
    lines.extend(labels.zip(&explanation.next).map(|(label, step)| format!("{label}: {}", printable::line(step))));
    lines.extend(explanation.runbook.map(|it| format!("runbook: {}", it.command())));
    let line = |it: &MemberChance| {
        let lag = optional(it.lag_bytes);
        let why = optional(it.why.as_ref());
        vec![it.name.clone(), it.role.word().to_owned(), chance_word(it.chance).replace(' ', "_"), lag, why]
    };
    let head = header(["member", "role", "chance", "lag_bytes", "why"]);
    let tsv = std::iter::once(head).chain(explanation.members.iter().map(line)).collect();
    let would = explanation.members.iter().filter(|it| it.chance == ChanceWord::WouldLead).map(|it| it.name.as_str());
    shown(explanation, format, lines.join("\n"), tsv, would.collect())
}

/// The text on one line, with a full stop if it has no final punctuation.
pub(super) fn sentence(text: &str) -> String {
    let text = printable::line(text);
    if text.ends_with(['.', ')', '!', '?']) { text.into_owned() } else { format!("{text}.") }
}

fn chance_word(chance: ChanceWord) -> &'static str {
    match chance {
        ChanceWord::Leads => "leads",
        ChanceWord::WouldLead => "would lead",
        ChanceWord::WouldWait => "would wait",
        ChanceWord::CannotLead => "cannot lead",
    }
}

fn members_table(members: &[MemberChance], style: TermStyle) -> String {
    const COLUMNS: [Column<'static>; 6] = [
        Column::left("Member"),
        Column::left("Failover"),
        Column::right("Lag"),
        Column::right("TL"),
        Column::right("Prio"),
        Column::left("Why not"),
    ];
    let row = |it: &MemberChance| {
        let shade = match it.chance {
            ChanceWord::Leads | ChanceWord::WouldLead => Shade::Good,
            ChanceWord::WouldWait => Shade::Plain,
            ChanceWord::CannotLead => Shade::Warn,
        };
        vec![
            StyledCell::shaded(&it.name, if it.chance == ChanceWord::Leads { Shade::Strong } else { Shade::Plain }),
            StyledCell::shaded(chance_word(it.chance), shade),
            StyledCell::plain(it.lag_bytes.map(bytes).unwrap_or_default()),
            StyledCell::plain(optional(it.timeline)),
            StyledCell::plain(it.priority.to_string()),
            StyledCell::plain(it.why.clone().unwrap_or_default()),
        ]
    };
    pgherdctl::table(&COLUMNS, &members.iter().map(row).collect::<Vec<_>>(), style)
}

/// One column for each member. If they do not fit side by side, there are several tables.
fn requirements_tables(members: &[&MemberChance], style: TermStyle) -> Vec<String> {
    const DEFAULT_WIDTH: u16 = 80;
    const GAP: usize = 2;
    let titles: Vec<String> = members[0].requirements.iter().map(requirement_title).collect();
    let titles_width = titles.iter().map(|title| title.width()).max().unwrap_or(0);
    let room = usize::from(style.width.unwrap_or(DEFAULT_WIDTH)).saturating_sub(titles_width);
    let width = |member: &MemberChance| {
        let cells = member.requirements.iter().map(|check| requirement_text(check).width());
        GAP + cells.chain([printable::line(&member.name).width()]).max().unwrap_or(0)
    };
    let (mut tables, mut rest) = (Vec::new(), members);
    while !rest.is_empty() {
        let mut used = 0;
        let fits = |member: &&&MemberChance| {
            used += width(member);
            used <= room
        };
        let (shown, others) = rest.split_at(rest.iter().take_while(fits).count().max(1));
        tables.push(requirements_table(&titles, shown, style));
        rest = others;
    }
    tables
}

fn requirements_table(titles: &[String], members: &[&MemberChance], style: TermStyle) -> String {
    let names: Vec<String> = members.iter().map(|member| printable::line(&member.name).into_owned()).collect();
    let columns: Vec<Column<'_>> =
        std::iter::once("To take over").chain(names.iter().map(String::as_str)).map(Column::left).collect();
    let cell = |check: &RequirementCheck| {
        let shade = match check.verdict {
            RequirementVerdict::Met => Shade::Plain,
            RequirementVerdict::Warning | RequirementVerdict::Unknown => Shade::Warn,
            RequirementVerdict::Unmet => Shade::Bad,
        };
        StyledCell::shaded(requirement_text(check), shade)
    };
    let row = |(index, title): (usize, &String)| {
        let cells = members.iter().map(|member| member.requirements.get(index).map_or(StyledCell::plain(""), cell));
        std::iter::once(StyledCell::plain(title)).chain(cells).collect::<Vec<StyledCell>>()
    };
    pgherdctl::table(&columns, &titles.iter().enumerate().map(row).collect::<Vec<_>>(), style)
}

fn requirement_title(check: &RequirementCheck) -> String {
    let limit = check.limit.and_then(|limit| u64::try_from(limit).ok());
    match (check.requirement, limit) {
        (RequirementWord::Lag, Some(limit)) => format!("Lag, at most {}", bytes(limit)),
        (RequirementWord::Timeline, Some(limit)) => format!("Timeline, from {limit}"),
        (requirement, _) => match requirement {
            RequirementWord::Rest => "REST API",
            RequirementWord::Lag => "Lag",
            RequirementWord::Wal => "Most WAL",
            RequirementWord::Timeline => "Timeline",
            RequirementWord::Sync => "Synchronous",
            RequirementWord::Tags => "Tags",
            RequirementWord::Site => "Site",
            RequirementWord::Priority => "Priority",
            RequirementWord::Watchdog => "Watchdog",
            RequirementWord::Failsafe => "Failsafe member",
            RequirementWord::Promise => "Failsafe promise",
            RequirementWord::Pause => "Maintenance mode",
            RequirementWord::Guard => "Guard",
            RequirementWord::Lease => "Leader's lease",
            RequirementWord::Consumers => "Logical consumers",
        }
        .to_owned(),
    }
}

/// The verdict and the value: `ok 24 kB`. `!` does not prevent a takeover.
fn requirement_text(check: &RequirementCheck) -> String {
    let mark = match check.verdict {
        RequirementVerdict::Met => "ok",
        RequirementVerdict::Warning => "!",
        RequirementVerdict::Unmet => "NO",
        RequirementVerdict::Unknown => "?",
    };
    format!("{mark:<2} {}", check.text).trim_end().to_owned()
}

/// Says that commits wait, and what helps.
fn waiting_commits(commits: &WaitingCommits, style: TermStyle) -> Vec<String> {
    let waited = commits.since_epoch_seconds.map(|since| style.now.saturating_sub(since)).filter(|waited| *waited > 0);
    let waited = waited.map(|waited| format!(" (for {})", span(waited))).unwrap_or_default();
    alarm(&format!("Commits wait on {}{waited}: {}.", commits.leader, commits.why), &commits.next, style)
}

/// An outage, and what helps. Each step stays on one line, so that its command can be copied.
pub(super) fn alarm(text: &str, next: &[String], style: TermStyle) -> Vec<String> {
    let text = wrapped("", text, 2, style);
    let text = text.lines().map(|line| pgherdctl::styled(line, Shade::Bad, style));
    text.chain(next.iter().map(|step| format!("  -> {}", printable::line(step)))).collect()
}

/// Says who takes over if the leader is lost now.
pub fn successors(forecast: &Forecast) -> String {
    let any_of = |names: &Vec<String>| names.join(" or ");
    if let (Some(leader), Some(why)) = (&forecast.leader, forecast.host_obstacle()) {
        return format!("If the host of {leader} is lost now, no member takes over: {why}.");
    }
    match (&forecast.leader, forecast.successors.as_slice()) {
        (Some(leader), []) => {
            format!(
                "If {leader} is lost now, no member takes over: cluster {} then accepts no writes.",
                forecast.cluster
            )
        }
        (None, []) => format!("Cluster {} has no leader, and no member takes over.", forecast.cluster),
        (leader, [first, others @ ..]) => {
            let lost =
                leader.as_ref().map_or("Without a leader".to_owned(), |leader| format!("If {leader} is lost now"));
            let then = others.iter().map(|names| format!(", then {}", any_of(names))).collect::<String>();
            format!("{lost}, {} takes over{then}.", any_of(first))
        }
    }
}

/// How long the cluster accepts no writes after a fault. `None`: until an operator acts.
pub fn outage(cost: &FaultCost) -> Option<String> {
    let (least, most) = (cost.pause_least_seconds?, cost.pause_most_seconds?);
    Some(match most - least > 2.0 {
        true => format!("{least:.0} to {most:.0} s"),
        false if most < 0.1 => "no time".to_owned(),
        false => format!("about {most:.1} s"),
    })
}

/// Renders `forecast`: the successors of the leader, the cost of each fault, and the members that would not take over.
pub fn forecast(forecast: &Forecast, format: Format, style: TermStyle) -> String {
    let tone = if forecast.has_successor() { Shade::Strong } else { Shade::Bad };
    let mut lines = forecast.commit_wait.as_ref().map(|it| waiting_commits(it, style)).unwrap_or_default();
    lines.push(pgherdctl::styled(&printable::line(&successors(forecast)), tone, style));
    lines.extend(costs(forecast, &[], style));
    let excluded = forecast.excluded.iter().map(|one| format!("{} would not take over: {}.", one.name, one.why));
    lines.extend(excluded.map(|line| wrapped("", &line, 2, style)));
    let line = |it: &FaultCost| {
        let seconds = optional(it.pause_seconds);
        vec![
            fault_word(it.fault).to_lowercase().replace(' ', "_"),
            it.leader.join(","),
            seconds,
            optional(it.lost_bytes),
        ]
    };
    let tsv = std::iter::once(header(["fault", "leader", "pause_seconds", "lost_bytes"]));
    let tsv = tsv.chain(forecast.faults.iter().map(line)).collect();
    let first = forecast.successors.first().into_iter().flatten().map(String::as_str);
    shown(forecast, format, lines.join("\n"), tsv, first.collect())
}

/// The table of the faults, and the remarks on them that are not among the sentences that are `said`.
fn costs(forecast: &Forecast, said: &[String], style: TermStyle) -> Vec<String> {
    let table = (!forecast.faults.is_empty()).then(|| faults_table(&forecast.faults, style));
    let remarks = forecast.faults.iter().filter_map(|cost| Some((fault_word(cost.fault), cost.remark.as_ref()?)));
    let remarks = remarks
        .chain(forecast.needed_hosts.iter().map(|text| ("Note", text)))
        .chain(forecast.double_loss.iter().map(|text| ("Two hosts", text)))
        .chain(forecast.shards.iter().map(|text| ("Citus", text)))
        .chain(forecast.sites.iter().map(|text| ("Sites", text)))
        .chain(forecast.consumers.iter().map(|text| ("Logical consumers", text)));
    let remarks = remarks.filter(|(_, text)| !said.iter().any(|sentence| sentence.contains(*text)));
    table.into_iter().chain(remarks.map(|(label, text)| wrapped("", &format!("{label}: {text}."), 2, style))).collect()
}

/// The part of the leader's system that a fault concerns.
pub fn fault_word(fault: FaultWord) -> &'static str {
    match fault {
        FaultWord::Server => "Its server",
        FaultWord::Agent => "Its agent",
        FaultWord::Host => "Its host",
    }
}

/// The duration of an outage that does not end by itself.
pub const UNTIL_YOU_ACT: &str = "until you act";

fn faults_table(faults: &[FaultCost], style: TermStyle) -> String {
    const COLUMNS: [Column<'static>; 4] =
        [Column::left("Loss of"), Column::left("New leader"), Column::left("No writes for"), Column::right("WAL lost")];
    let row = |it: &FaultCost| {
        let pause = outage(it).map_or_else(|| StyledCell::shaded(UNTIL_YOU_ACT, Shade::Bad), StyledCell::plain);
        let leader = match it.leader.as_slice() {
            [] => StyledCell::shaded("none", Shade::Bad),
            names => StyledCell::plain(names.join(" or ")),
        };
        vec![
            StyledCell::plain(fault_word(it.fault)),
            leader,
            pause,
            StyledCell::plain(it.lost_bytes.map_or("unknown".to_owned(), bytes)),
        ]
    };
    pgherdctl::table(&COLUMNS, &faults.iter().map(row).collect::<Vec<_>>(), style)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::ShownRole;

    fn member(name: &str, chance: ChanceWord) -> MemberChance {
        let check = |requirement, verdict, text: &str, limit| RequirementCheck {
            requirement,
            verdict,
            text: text.to_owned(),
            value: None,
            limit,
        };
        MemberChance {
            name: name.to_owned(),
            role: ShownRole::Replica,
            chance,
            why: None,
            lag_bytes: None,
            timeline: None,
            priority: 1,
            reachable: true,
            guarded: None,
            requirements: vec![
                check(RequirementWord::Lag, RequirementVerdict::Unmet, "2.1 MB", Some(1 << 20)),
                check(RequirementWord::Priority, RequirementVerdict::Warning, "1", None),
                check(RequirementWord::Guard, RequirementVerdict::Unknown, "Patroni member", None),
            ],
        }
    }

    fn shown(about: &str, members: Vec<MemberChance>) -> String {
        let document = Explanation {
            conditions: Vec::new(),
            forecast: None,
            commit_wait: None,
            cluster: "demo".to_owned(),
            about: about.to_owned(),
            answer: "no member could take over".to_owned(),
            reasons: Vec::new(),
            next: Vec::new(),
            runbook: None,
            members,
        };
        explanation(&document, Format::Pretty, TermStyle::default())
    }

    #[test]
    fn the_first_line_of_a_diagnosis_counts_its_problems() {
        let head = |severities: &[Severity]| {
            let findings = severities.iter().map(|severity| HealthFinding::new("lag", *severity, "x")).collect();
            let document = Diagnosis { cluster: "demo".to_owned(), severity: Severity::Ok, findings };
            diagnosis(&document, Format::Pretty, TermStyle::default()).lines().next().unwrap().to_owned()
        };
        assert_eq!(head(&[Severity::Ok]), "Cluster demo is set up well.");
        assert_eq!(head(&[Severity::Ok, Severity::Unknown]), "Cluster demo: no problem found, 1 unknown.");
        assert_eq!(head(&[Severity::Warning]), "Cluster demo: 0 critical, 1 warning.");
        assert_eq!(head(&[Severity::Critical, Severity::Unknown]), "Cluster demo: 1 critical, 0 warnings.");
    }

    #[test]
    fn the_requirements_follow_the_answer() {
        let members = || vec![member("a", ChanceWord::Leads), member("b", ChanceWord::CannotLead)];
        let expected = "no member could take over.\n\
                        To take over         b\n\
                        Lag, at most 1.0 MB  NO 2.1 MB\n\
                        Priority             !  1\n\
                        Guard                ?  Patroni member";
        assert_eq!(shown("failover", members()), expected);
        assert_eq!(shown("b", members()), expected);
        assert!(shown("leader", members()).contains("cannot lead"), "a short table");
    }

    #[test]
    fn many_members_do_not_need_a_wide_terminal() {
        let names = ["node1", "node2", "node3", "node4", "a-long-name-of-a-member", "\u{1b}[2J"];
        let text = shown("switchover", names.map(|name| member(name, ChanceWord::WouldLead)).into());
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(names[..5].iter().all(|name| text.contains(name)) && !text.contains('\u{1b}'), "{text}");
    }
}
