//! Renders events, one line each.

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::pgherdctl::{self, Shade};
use super::{Format, TermStyle, python, yaml};
use crate::documents::{EventRecord, Severity, with_header};
use pgherd_cluster::{Event, printable};

/// Minimum width of the column with the members.
const MEMBER_WIDTH: usize = 6;

/// Minimum width of the text beside the other columns.
const MIN_TEXT_WIDTH: usize = 40;

/// Indentation of a text that continues below the other columns.
const TIME_INDENT: usize = 14;

/// How the lines are written. All lines of one output have the same columns.
pub struct EventLines<'a> {
    cluster: &'a str,
    format: Format,
    style: TermStyle,
    /// The time zone of the times, except in documents.
    zone: &'a TimeZone,
    /// Lines have no date if all events are of today.
    has_date: bool,
    member_width: usize,
}

impl<'a> EventLines<'a> {
    /// Chooses the columns for these events.
    pub fn new<'e>(
        cluster: &'a str,
        format: Format,
        style: TermStyle,
        now: &'a ZonedDateTime,
        events: impl Iterator<Item = &'e Event> + Clone,
    ) -> Self {
        let width = events.clone().filter_map(|event| Some(event.member.as_ref()?.chars().count())).max();
        let member_width = width.unwrap_or_default().max(MEMBER_WIDTH);
        let mut lines = Self { cluster, format, style, zone: now.time_zone(), has_date: false, member_width };
        lines.has_date = events.clone().any(|event| lines.local(event).date() != now.date());
        lines
    }

    /// The first line, if the format has one.
    pub fn header(&self) -> Option<String> {
        (self.format == Format::Tsv).then(|| ["at", "member", "event", "rule", "text"].join("\t"))
    }

    fn local(&self, event: &Event) -> jiff::ZonedDateTime {
        Timestamp::from_millisecond(event.at_ms).unwrap_or_default().to_zoned_datetime(self.zone.clone())
    }

    /// The line of an event; for YAML, its document.
    pub fn line(&self, event: &Event) -> String {
        let record = || with_header(&EventRecord::new(self.cluster, event));
        let member = event.member.as_ref().map(|name| name.as_str()).unwrap_or_default();
        match self.format {
            Format::Pretty => self.pretty(event, member),
            Format::Json => record().to_string(),
            Format::Yaml | Format::Yml => format!("---\n{}", yaml::document(&record())),
            Format::Name => pgherdctl::field(member),
            Format::Tsv => {
                let rule = event.rule.map(|rule| rule.to_string()).unwrap_or_default();
                let at = crate::documents::utc(event.at_ms);
                let fields = [at.as_str(), member, event.kind.as_str(), &rule, &event.text];
                fields.map(pgherdctl::field).join("\t")
            }
        }
    }

    fn pretty(&self, event: &Event, member: &str) -> String {
        let format = if self.has_date { "%Y-%m-%d %H:%M:%S.%3f" } else { "%H:%M:%S.%3f" };
        let at = self.local(event).strftime(format);
        let shade = match Severity::of(event) {
            Severity::Ok | Severity::Unknown => Shade::Plain,
            Severity::Warning => Shade::Warn,
            Severity::Critical => Shade::Bad,
        };
        let rule = event.rule.map(|rule| format!(" (rule {rule})")).unwrap_or_default();
        let member = printable::line(member);
        let head = format!("{at}  {member:<width$}  {:<9}  ", event.kind.as_str(), width = self.member_width);
        let text = printable::line(&format!("{}{rule}", event.text)).into_owned();
        let styled = |text: &str| pgherdctl::styled(text, shade, self.style);
        let Some(width) = self.style.width.map(usize::from) else { return head + &styled(&text) };
        // With little room beside the columns, a long text continues below them.
        let beside = head.chars().count();
        let indent = " ".repeat(if width >= beside + MIN_TEXT_WIDTH { beside } else { TIME_INDENT });
        let lines = python::wrap(&text, width, &head, &indent);
        let mut lines = lines.strip_prefix(&head).unwrap_or(&lines).split('\n');
        let first = head + &styled(lines.next().unwrap_or_default());
        lines.fold(first, |shown, line| format!("{shown}\n{indent}{}", styled(line.trim_start())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::EventKind;

    #[test]
    fn a_long_text_is_broken_between_words() {
        let text = "its server has ended: a long reason that PostgreSQL has written to its log";
        let event = Event::new(0, EventKind::Warning, Some(&"pg1".into()), text);
        let lines = |width| {
            let style = TermStyle { width: Some(width), ..TermStyle::default() };
            let zone = &TimeZone::UTC;
            let lines =
                EventLines { cluster: "demo", format: Format::Pretty, style, zone, has_date: false, member_width: 6 };
            lines.line(&event)
        };
        let wide = "00:00:00.000  pg1     warning    its server has ended: a long reason that\n                                 \
                    PostgreSQL has written to its log";
        assert_eq!(lines(80), wide);
        let narrow = "00:00:00.000  pg1     warning    its server has ended: a\n              long reason that PostgreSQL has \
                      written to\n              its log";
        assert_eq!(lines(56), narrow);
    }

    #[test]
    fn one_line_per_event_in_every_format() {
        let text = "promoted self to leader\nby \u{1b}[2Jacquiring session lock";
        let event =
            Event { rule: Some(500), ..Event::new(1_797_868_931_500, EventKind::Decision, Some(&"pg1".into()), text) };
        let line = |format, has_date| {
            let lines = EventLines {
                cluster: "demo",
                format,
                style: TermStyle::default(),
                zone: &TimeZone::fixed(jiff::tz::offset(1)),
                has_date,
                member_width: 5,
            };
            lines.line(&event)
        };
        let shown = "pg1    decision   promoted self to leader\\nby \\x1b[2Jacquiring session lock (rule 500)";
        assert_eq!(line(Format::Pretty, false), format!("17:02:11.500  {shown}"));
        assert_eq!(line(Format::Pretty, true), format!("2026-12-21 17:02:11.500  {shown}"));
        assert_eq!(line(Format::Name, false), "pg1");
        assert!(line(Format::Tsv, false).starts_with("2026-12-21T16:02:11.500Z\tpg1\tdecision\t500\tpromoted self to"));
        let json = line(Format::Json, false);
        assert!(
            json.starts_with(r#"{"apiVersion":"pgherd/v1","kind":"Event","cluster":"demo","#) && !json.contains('\n')
        );
        assert!(line(Format::Yaml, false).starts_with("---\napiVersion: pgherd/v1\nkind: Event\n"));
    }
}
