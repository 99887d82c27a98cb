//! Draws the screen of `top`. Every line is useful at 80 columns and 24 rows; what does not fit is cut off at the end.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, HighlightSpacing, Padding, Paragraph, Row, Table, TableState, Wrap};

use super::{Top, pause_command};
use crate::live::{LiveEvent, LiveMember, LiveView};
use pgherd_answers::documents::Severity;
use pgherd_answers::render::tree::indented;
use pgherd_answers::view::{bytes, span};
use pgherd_cluster::printable;

/// The full height of the curve of the write rate is at least this number of bytes per second.
const MIN_WRITE_SCALE: u64 = 1 << 16;

/// A healthy cluster shows only the events of this time, in milliseconds.
const RECENT_MS: i64 = 120_000;

/// Maximum number of lines for problems.
const MAX_PROBLEMS: usize = 3;

/// From this number of columns on, the screen also shows the members' agents and the last change of the leader.
const WIDE: u16 = 140;

/// Whether the terminal shows UTF-8, as far as the environment says.
pub(crate) fn is_utf8(environment: &BTreeMap<String, String>) -> bool {
    let value = |name: &str| environment.get(name).filter(|value| !value.is_empty());
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(value).map(|locale| locale.to_lowercase());
    locale.is_none_or(|locale| locale.contains("utf-8") || locale.contains("utf8"))
}

/// What the terminal supports.
#[derive(Clone, Debug)]
pub(crate) struct ScreenStyle {
    /// Whether colours may be used.
    pub styled: bool,
    /// Whether it shows characters other than ASCII.
    pub is_utf8: bool,
    /// The time zone of the operator.
    pub zone: TimeZone,
}

impl ScreenStyle {
    fn colour(&self, severity: Severity) -> Style {
        match severity {
            _ if !self.styled => Style::new(),
            Severity::Ok => Style::new().fg(Color::Green),
            Severity::Unknown | Severity::Warning => Style::new().fg(Color::Yellow),
            Severity::Critical => Style::new().fg(Color::Red).add_modifier(Modifier::BOLD),
        }
    }

    fn modifier(&self, modifier: Modifier) -> Style {
        if self.styled { Style::new().add_modifier(modifier) } else { Style::new() }
    }

    fn time(&self, time_ms: i64) -> String {
        let time = Timestamp::from_millisecond(time_ms).unwrap_or(Timestamp::UNIX_EPOCH);
        time.to_zoned_datetime(self.zone.clone()).strftime("%H:%M:%S").to_string()
    }

    /// A curve of the last values, one character each. `full`: the value of the full height.
    fn curve(&self, values: &[Option<u64>], width: usize, full: u64) -> String {
        let levels: &[char] = if self.is_utf8 {
            &['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█']
        } else {
            &['_', '.', '-', '=', '#']
        };
        let character = |value: &Option<u64>| match value {
            None => ' ',
            Some(value) => {
                // The lowest level is zero, so that a small value can be told from none.
                let top = levels.len() as u64 - 1;
                let level = u128::from(*value) * u128::from(top);
                levels[level.div_ceil(u128::from(full.max(1))).min(u128::from(top)) as usize]
            }
        };
        values[values.len().saturating_sub(width)..].iter().map(character).collect()
    }
}

/// Draws the screen.
pub(crate) fn draw(frame: &mut Frame<'_>, view: &LiveView, top: &Top, style: &ScreenStyle) {
    let width = usize::from(frame.area().width).max(1);
    let text = text(view, style);
    // Words are wrapped as a whole, so that a line can take some columns less than the screen has.
    let rows = |line: &Line<'_>| line.width().div_ceil(width.saturating_sub(8).max(1)).max(1);
    let text_height = text.iter().map(rows).sum::<usize>();
    let members_height = (view.members.len() + 2).min((usize::from(frame.area().height) / 2).max(4));
    let height = |rows: usize| Constraint::Length(u16::try_from(rows).unwrap_or(u16::MAX));
    let areas = [height(1), height(1), height(members_height), height(text_height), Constraint::Fill(1), height(1)];
    let [head, writes, members, middle, events, foot] = Layout::vertical(areas).areas(frame.area());
    draw_head(frame, head, view, style);
    frame.render_widget(writes_line(view, width, style), writes);
    draw_members(frame, members, view, top, style);
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), middle);
    draw_past(frame, events, view, top, style);
    frame.render_widget(foot_line(view, top, style), foot);
}

/// The events and, on a wide screen, the last change of the leader with the decisions that led to it.
fn draw_past(frame: &mut Frame<'_>, area: Rect, view: &LiveView, top: &Top, style: &ScreenStyle) {
    let change = view.last_change.as_ref().filter(|_| area.width >= WIDE);
    let side = Constraint::Percentage(if change.is_some() { 45 } else { 0 });
    let [left, right] = Layout::horizontal([Constraint::Fill(1), side]).areas(area);
    let is_calm = view.conditions.is_empty() && !top.has_scrolled;
    let all = top.events(view);
    let shown = all.iter().take_while(|it| !is_calm || view.time_ms.saturating_sub(it.time_ms) < RECENT_MS).count();
    let older =
        (shown < all.len()).then(|| Line::styled("Page Down shows older events.", style.modifier(Modifier::DIM)));
    let events = all[..shown].iter().take(usize::from(area.height)).map(|event| event_line(event, style)).chain(older);
    frame.render_widget(Paragraph::new(events.collect::<Vec<_>>()), left);
    let Some(change) = change else { return };
    let age = span(view.time_ms.saturating_sub(change.time_ms).max(0) / 1000);
    let heading = Line::styled(format!("Last change of the leader, {age} ago"), style.modifier(Modifier::BOLD));
    let sentences = change.sentences.iter().map(|sentence| Line::raw(printable::line(sentence).into_owned()));
    let decisions = change.decisions.iter().map(|event| event_line(event, style));
    let lines: Vec<_> = [heading].into_iter().chain(sentences).chain([Line::default()]).chain(decisions).collect();
    let margin = Block::new().padding(Padding::left(3));
    frame.render_widget(Paragraph::new(lines).block(margin).wrap(Wrap { trim: true }), right);
}

fn event_line(event: &LiveEvent, style: &ScreenStyle) -> Line<'static> {
    let colour = if event.severity == Severity::Ok { Style::new() } else { style.colour(event.severity) };
    let text = Span::styled(printable::line(&event.text).into_owned(), colour);
    Line::from(vec![Span::raw(style.time(event.time_ms) + "  "), text])
}

fn draw_head(frame: &mut Frame<'_>, area: Rect, view: &LiveView, style: &ScreenStyle) {
    let [left, right] = Layout::horizontal([Constraint::Fill(1), Constraint::Length(8)]).areas(area);
    let mut parts = vec![(view.cluster.clone(), style.modifier(Modifier::BOLD))];
    match (&view.leader, view.leaderless_seconds) {
        (Some(leader), _) if view.commits_wait => {
            parts.push((format!("commits wait on {leader}"), style.colour(Severity::Critical)));
        }
        (Some(leader), _) => parts.push((format!("{leader} leads"), style.colour(Severity::Ok))),
        (None, time) => {
            let time = time.map(|time| format!(" for {}", span(i64::try_from(time).unwrap_or(i64::MAX))));
            parts.push((format!("no leader{}", time.unwrap_or_default()), style.colour(Severity::Critical)));
        }
    }
    if let Some(seconds) = view.lease_seconds {
        let severity = if view.is_lease_late { style.colour(Severity::Critical) } else { Style::new() };
        parts.push((format!("lease {seconds} s"), severity));
    }
    parts.push((view.replication.to_owned(), Style::new()));
    if view.paused {
        parts.push(("maintenance mode".to_owned(), style.colour(Severity::Warning)));
    }
    let spans = parts.into_iter().map(|(text, style)| Span::styled(printable::line(&text).into_owned() + "  ", style));
    frame.render_widget(Line::from(spans.collect::<Vec<_>>()), left);
    frame.render_widget(Line::raw(style.time(view.time_ms)), right);
}

fn writes_line(view: &LiveView, width: usize, style: &ScreenStyle) -> Line<'static> {
    let rate = view.writes.last().copied().flatten();
    let label =
        rate.map_or_else(|| "WAL written: unknown".to_owned(), |rate| format!("WAL written: {}/s", bytes(rate)));
    let label = format!("{label:<24}");
    let full = view.writes.iter().flatten().copied().max().unwrap_or(0).max(MIN_WRITE_SCALE);
    let curve = style.curve(&view.writes, width.saturating_sub(label.len()), full);
    Line::from(vec![Span::raw(label), Span::raw(curve)])
}

fn draw_members(frame: &mut Frame<'_>, area: Rect, view: &LiveView, top: &Top, style: &ScreenStyle) {
    let name = |member: &LiveMember| printable::line(&indented(&member.name, member.depth)).into_owned();
    let names: Vec<String> = view.members.iter().map(name).collect();
    let timeline = |member: &LiveMember| member.timeline.map_or_else(String::new, |timeline| timeline.to_string());
    let state_width = view.members.iter().map(|member| member.state.len()).max().unwrap_or(0).clamp(9, 20);
    let timeline_width = view.members.iter().map(|member| timeline(member).len()).max().unwrap_or(0).clamp(3, 10);
    let agent = |member: &LiveMember| printable::line(&member.agent).into_owned();
    let agent_width = view.members.iter().map(|member| member.agent.len()).max().unwrap_or(0).clamp(5, 20);
    let agent_width = (area.width >= WIDE).then_some(agent_width);
    // Two columns for the mark of the selected member, and one after each other column.
    let room = usize::from(area.width).saturating_sub(14 + state_width + timeline_width + 8 + 7);
    let room = room.saturating_sub(agent_width.map_or(0, |width| width + 1));
    // Names have precedence over the curve: often, only their ends differ.
    let name_width = names.iter().map(|name| Span::raw(name).width()).max().unwrap_or(0).clamp(6, room.max(6));
    let curve_width = room.saturating_sub(name_width);
    let lags = view.members.iter().flat_map(|member| member.lags.iter().flatten());
    let full = lags.copied().max().unwrap_or(0).max(view.lag_limit);
    let row = |(member, name): (&LiveMember, &String)| {
        let lag = match member.lags.last() {
            Some(Some(lag)) => format!("{:>8}", bytes(*lag)),
            Some(None) => format!("{:>8}", "unknown"),
            None => String::new(),
        };
        let is_far = member.lags.last().copied().flatten().is_some_and(|lag| lag > view.lag_limit);
        let severity = if member.healthy { Severity::Ok } else { Severity::Critical };
        let lag_style = if is_far { style.colour(Severity::Warning) } else { Style::new() };
        let cells = [
            Span::raw(name.clone()),
            Span::raw(member.role.title()),
            Span::styled(printable::line(&member.state).into_owned(), style.colour(severity)),
            Span::raw(format!("{:>timeline_width$}", timeline(member))),
            Span::styled(lag, lag_style),
            Span::styled(style.curve(&member.lags, curve_width, full), lag_style),
        ];
        Row::new(cells.into_iter().chain(agent_width.map(|_| Span::raw(agent(member)))))
    };
    let past = span((curve_width as f64 * view.step_seconds) as i64);
    let timeline_title = format!("{:>timeline_width$}", "TL");
    let header = ["Member", "Role", "State", &timeline_title, "     Lag"].map(str::to_owned).into_iter();
    let header =
        Row::new(header.chain([format!("Lag in the last {past}")]).chain(agent_width.map(|_| "Agent".to_owned())));
    let length = |width: usize| Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX));
    let widths = [name_width, 14, state_width, timeline_width, 8].map(length).into_iter();
    let widths = widths.chain([Constraint::Fill(1)]).chain(agent_width.map(length));
    let table = Table::new(view.members.iter().zip(&names).map(row), widths)
        .header(header.style(style.modifier(Modifier::DIM)))
        .highlight_symbol("> ")
        .highlight_spacing(HighlightSpacing::Always)
        .row_highlight_style(style.modifier(Modifier::BOLD));
    let mut state = TableState::new().with_selected(top.selected(view).map(|(index, _)| index));
    // The last row stays empty.
    frame.render_stateful_widget(table, Rect { height: area.height.saturating_sub(1), ..area }, &mut state);
}

/// The verdict, the problems, and what happens if the leader is lost.
fn text(view: &LiveView, style: &ScreenStyle) -> Vec<Line<'static>> {
    let line = |text: &str, severity| Line::styled(printable::line(text).into_owned(), severity);
    let mut lines = vec![line(&format!("{}.", view.summary), style.colour(view.severity))];
    if let Some((seconds, why)) = &view.dcs_problem {
        let time = span(i64::try_from(*seconds).unwrap_or(i64::MAX));
        let text = format!("The DCS has not answered for {time}, so its data are old: {why}");
        lines.push(line(&text, style.colour(Severity::Critical)));
    }
    let problems = view.problems.iter().take(MAX_PROBLEMS);
    lines.extend(problems.map(|problem| line(&format!("! {problem}"), style.colour(Severity::Warning))));
    if let Some(more) = view.problems.len().checked_sub(MAX_PROBLEMS).filter(|more| *more > 0) {
        lines.push(line(&format!("! and {more} more: `explain` shows all"), style.colour(Severity::Warning)));
    }
    lines.extend(view.next.iter().map(|step| line(&format!("next: {step}"), Style::new())));
    for member in &view.members {
        if let Some(seconds) = member.catch_up_seconds {
            let time = span(i64::try_from(seconds).unwrap_or(i64::MAX));
            lines.push(line(&format!("{} catches up in about {time}.", member.name), Style::new()));
        }
    }
    let severity = if view.outlook.is_safe { Style::new() } else { style.colour(Severity::Critical) };
    lines.extend(view.outlook.sentences.iter().map(|sentence| line(sentence, severity)));
    lines.push(Line::default());
    lines
}

fn foot_line(view: &LiveView, top: &Top, style: &ScreenStyle) -> Line<'static> {
    let text = match (&top.unconfirmed, top.selected(view)) {
        (Some(command), _) => format!("Run `pgherdctl {}`? y/n", command.join(" ")),
        (None, Some((_, member))) => {
            let to = if member.role.is_leader() { String::new() } else { format!(" to {}", member.name) };
            format!("s switchover{to}  r restart {}  p {}  ? why  j/k select  q quit", member.name, pause_command(view))
        }
        (None, None) => format!("p {}  ? why  q quit", pause_command(view)),
    };
    Line::styled(printable::line(&text).into_owned(), style.modifier(Modifier::REVERSED))
}
