//! The table of members in `pgherdctl`'s own output. With usual names, it fits 80 columns. What only some members have
//! is not a column but a sentence below the table.

use crate::render::answers::wrapped;
use crate::render::grid::Column;
use crate::render::pgherdctl::{Shade, StyledCell, styled, table as render_table};
use crate::render::tree::indented;
use crate::render::{TermStyle, yaml};
use crate::view::{Groups, MembersView, NO_ANSWER, Part, Position, Row, ShownRole, bytes, cell_text, span};
use pgherd_cluster::{CONNECTING, Lag, printable};

use super::{TreeRow, host, ordered, rows, scheduled, shows_port};

const COLUMNS: [Column<'static>; 9] = [
    Column::right("Group"),
    Column::left("Member"),
    Column::left("Site"),
    Column::left("Role"),
    Column::left("State"),
    Column::right("TL"),
    Column::right("Lag"),
    Column::left("Host"),
    Column::left("Agent"),
];

/// State of a member. A running standby that cannot connect to its upstream is `connecting`.
pub(super) fn state_word(row: &Row) -> &str {
    if row.report.connecting_since.is_some() && row.state == "running" { CONNECTING } else { &row.state }
}

/// [`state_word`], and how long a standby has been trying to connect to its upstream.
pub(super) fn state_text(row: &Row, now: i64) -> String {
    let word = state_word(row);
    let Some(waited) = row.report.connecting_since.map(|since| now.saturating_sub(since)).filter(|waited| *waited > 0)
    else {
        return word.to_owned();
    };
    let waited = span(waited);
    if word == CONNECTING { format!("{word} for {waited}") } else { format!("{word}, {CONNECTING} for {waited}") }
}

/// How old the row is, if that matters: the data in the DCS stay when an agent stops renewing them. For a leader, the
/// time until its lease ends, if half of it has passed.
fn age_text(view: &MembersView, part: &Part, row: &Row, now: i64) -> Option<String> {
    let age = now.saturating_sub(row.last_seen?);
    // Some stores round to seconds.
    let is_old = u64::try_from(age).is_ok_and(|age| age > 2 * part.loop_wait.as_secs() + 1);
    if !view.source.is_dcs() {
        // The members have just answered, but this leader may have to stop.
        return (is_old && row.role.is_leader()).then(|| format!("no DCS for {}", span(age)));
    }
    match part.lease_end.filter(|_| row.role.is_leader()) {
        Some(end) => {
            let left = end.saturating_sub(now);
            (left < age).then(|| format!("lease {}", span(left)))
        }
        None => is_old.then(|| format!("{} ago", span(age))),
    }
}

/// The colour of a member's state.
pub(super) fn shade_of(row: &Row) -> Shade {
    match state_word(row) {
        "stopped" | "crashed" => Shade::Bad,
        failed if failed.ends_with("failed") => Shade::Bad,
        NO_ANSWER => Shade::Bad,
        "running" if row.role == ShownRole::Leader || row.awaits_delay() => Shade::Good,
        "streaming" => Shade::Good,
        "in archive recovery" if row.role == ShownRole::StandbyLeader => Shade::Good,
        _ => Shade::Warn,
    }
}

/// Renders the table, the leader first. `None`: there are no members to show.
pub(super) fn table(view: &MembersView, is_tree: bool, style: TermStyle) -> Option<String> {
    let mut members = ordered(view, is_tree);
    if !is_tree {
        members.sort_by_key(|member| (member.part.group, !member.row.role.is_leader()));
    }
    let (with_port, has_timelines) = (shows_port(view), common_timeline(view).is_none());
    let cells = |member: &TreeRow<'_>| {
        let row = member.row;
        let group = if view.groups == Groups::Plain { String::new() } else { member.part.group.to_string() };
        let name_shade = if row.role.is_leader() { Shade::Strong } else { Shade::Plain };
        let state = state_text(row, style.now);
        let state = match age_text(view, member.part, row, style.now) {
            Some(age) => StyledCell::shaded(format!("{state}, {age}"), Shade::Warn),
            None => StyledCell::shaded(state, shade_of(row)),
        };
        let timeline = if has_timelines { cell_text(&row.timeline) } else { String::new() };
        vec![
            StyledCell::plain(group),
            StyledCell::shaded(indented(&row.name, member.depth), name_shade),
            StyledCell::plain(row.site.clone().unwrap_or_default()),
            StyledCell::plain(row.role.title()),
            state,
            StyledCell::plain(timeline),
            lag(row, member.part.lag_limit),
            StyledCell::plain(row.address.as_ref().map(|address| host(address, with_port)).unwrap_or_default()),
            StyledCell::plain(&row.agent),
        ]
    };
    let cells: Vec<Vec<StyledCell>> = members.iter().map(cells).collect();
    let table = (!cells.is_empty()).then(|| render_table(&COLUMNS, &cells, style))?;
    Some(if style.has_links { with_links(&table, &members) } else { table })
}

/// Links the name of each member to its REST API.
fn with_links(table: &str, members: &[TreeRow<'_>]) -> String {
    let (heading, rows) = table.split_once('\n').unwrap_or((table, ""));
    // Before this column, there can only be the groups, which have no colour.
    let column = console::strip_ansi_codes(heading).find("Member").unwrap_or_default();
    let mut members = members.iter().peekable();
    let mut linked = |line: &str| {
        let member = *members.peek()?;
        let colour = line.get(column..)?.strip_prefix('\u{1b}').and_then(|rest| rest.find('m'));
        let at = column + colour.map_or(0, |end| end + 2) + indented("", member.depth).len();
        let name = printable::line(&member.row.name);
        // A long state takes several lines, and only the first one contains the name.
        let after = line.get(at..)?.strip_prefix(&*name)?;
        members.next();
        Some(format!("{}{}{after}", &line[..at], printable::link(&name, member.row.api_url.as_ref()?)))
    };
    let rows = rows.lines().map(|line| linked(line).unwrap_or_else(|| line.to_owned()));
    std::iter::once(heading.to_owned()).chain(rows).collect::<Vec<_>>().join("\n")
}

/// One line per member with role, state and lag, the leader first: what an operator needs for a decision.
pub fn summary(view: &MembersView) -> String {
    let mut members = ordered(view, false);
    members.sort_by_key(|member| (member.part.group, !member.row.role.is_leader()));
    let line = |member: &TreeRow<'_>| {
        let row = member.row;
        let lag = row.positions.map_or_else(String::new, |positions| match lag_bytes(positions) {
            Some(lag) => format!(", {} behind", bytes(lag)),
            None => ", lag unknown".to_owned(),
        });
        let state = if row.state.is_empty() { "state unknown" } else { &row.state };
        printable::line(&format!("  {}: {}, {state}{lag}", row.name, row.role.title())).into_owned()
    };
    members.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The timeline of the cluster, if all members that publish one are on the same. Then it is in the heading.
pub(super) fn common_timeline(view: &MembersView) -> Option<String> {
    let mut timelines = rows(view).filter_map(|row| row.timeline.as_ref());
    let first = timelines.next().filter(|_| view.source.is_dcs())?;
    timelines.all(|other| other == first).then(|| cell_text(&Some(first.clone())))
}

/// How far the replay is behind the leader. If the replayed position is unknown, the received one counts.
pub(super) fn lag_bytes((receive, replay): (Position, Position)) -> Option<u64> {
    [replay.lag, receive.lag].into_iter().find_map(|lag| match lag {
        Lag::Bytes(bytes) => Some(bytes),
        Lag::Unknown => None,
    })
}

/// Whether the lag is more than the limit, and not because of a delay.
fn is_far(row: &Row, limit: u64) -> bool {
    let lag = if row.is_delayed() { row.lag() } else { row.positions.and_then(lag_bytes) };
    lag.is_some_and(|lag| lag > limit)
}

/// The lag in bytes and, if known, in seconds.
fn lag(row: &Row, limit: u64) -> StyledCell {
    let Some(positions) = row.positions else { return StyledCell::plain("") };
    let Some(lag) = lag_bytes(positions) else { return StyledCell::shaded("unknown", Shade::Warn) };
    let age = row.replay_age.map(|seconds| format!(", {}", span(i64::try_from(seconds).unwrap_or(i64::MAX))));
    let shade = if is_far(row, limit) { Shade::Warn } else { Shade::Plain };
    StyledCell::shaded(bytes(lag) + &age.unwrap_or_default(), shade)
}

/// A text below the table, wrapped to the width of the terminal.
pub(super) fn sentence(text: &str, shade: Shade, style: TermStyle) -> String {
    wrapped("", text, 2, style).lines().map(|line| styled(line, shade, style)).collect::<Vec<_>>().join("\n")
}

/// The sentences about what few members have.
pub(super) fn sentences(view: &MembersView, part: &Part, style: TermStyle) -> Vec<String> {
    let mut lines = Vec::new();
    for row in part.rows.iter().filter(|row| row.is_shown) {
        if let Some(upstream) = &row.report.streams_from {
            let expected = row.upstream().or(part.leader.as_deref()).unwrap_or("the leader");
            let text = format!("{} streams from {upstream}, and not from {expected}.", row.name);
            lines.push(sentence(&text, Shade::Warn, style));
        }
        lines.extend(row.delay_text().map(|delay| sentence(&format!("{} {delay}.", row.name), Shade::Plain, style)));
        if let Some(time) = row.catch_up {
            let time = span(i64::try_from(time).unwrap_or(i64::MAX));
            lines.push(sentence(&format!("{} catches up in about {time}.", row.name), Shade::Plain, style));
        }
    }
    let restarts = by_text(part, |row| Some(scheduled(row)).filter(|at| !at.is_empty()));
    let restarts = restarts.iter().map(|(at, names)| format!("A restart of {names} is scheduled at {at}."));
    let tags = by_text(part, tags);
    let tags = tags.iter().map(|(tags, names)| format!("Tags of {names}: {tags}"));
    lines.extend(restarts.chain(tags).map(|text| sentence(&text, Shade::Plain, style)));
    if view.is_extended {
        lines.extend(
            part.rows.iter().filter(|row| row.is_shown).map(|row| sentence(&details(row), Shade::Plain, style)),
        );
    }
    lines
}

/// Groups the shown members for which `text` returns the same text: the text, and their names.
fn by_text(part: &Part, text: impl Fn(&Row) -> Option<String>) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = Vec::new();
    for row in part.rows.iter().filter(|row| row.is_shown) {
        let Some(text) = text(row) else { continue };
        match found.iter_mut().find(|(known, _)| *known == text) {
            Some((_, names)) => *names += &format!(", {}", row.name),
            None => found.push((text, row.name.clone())),
        }
    }
    found
}

fn tags(row: &Row) -> Option<String> {
    let tags = row.tags.as_ref().filter(|tags| !tags.is_empty())?;
    let text = yaml::flow(&serde_json::Value::Object(tags.clone()));
    Some(text.trim().trim_matches(['{', '}']).to_owned())
}

/// The positions of a member and the addresses of its programs (`--extended`).
fn details(row: &Row) -> String {
    let position = |what: &str, position: Position| {
        let lag = match position.lag {
            Lag::Bytes(lag) => format!(" ({} behind)", bytes(lag)),
            Lag::Unknown => String::new(),
        };
        Some(format!("{what} {}{lag}", position.lsn?))
    };
    let (receive, replay) = row.positions.unzip();
    let parts = [
        receive.and_then(|it| position("received", it)),
        replay.and_then(|it| position("replayed", it)),
        row.address.as_ref().map(|address| format!("PostgreSQL {}", host(address, true))),
        row.api_url.as_ref().map(|url| format!("REST API {url}")),
        Some(row.agent.clone()).filter(|agent| !agent.is_empty()),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    format!("{}: {}", row.name, if parts.is_empty() { "nothing known".to_owned() } else { parts.join(", ") })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::render::Format;
    use crate::render::members::{MembersLayout, as_pgherdctl};
    use crate::view;
    use pgherd_cluster::builder::ClusterBuilder;

    fn cluster() -> ClusterBuilder {
        let members = ["node1", "node2", "node3"];
        members.iter().enumerate().fold(ClusterBuilder::new(&members), |cluster, (index, name)| {
            let url = format!("postgres://192.168.100.10{index}:15432/postgres");
            let cluster = cluster.member_field(name, "conn_url", json!(url)).member_field(name, "timeline", json!(13));
            cluster.member_field(name, "version", json!("4.1.5"))
        })
    }

    fn shown(cluster: ClusterBuilder, is_extended: bool, style: TermStyle) -> String {
        let view = view::members("demo", Groups::Plain, &cluster.build(), is_extended);
        as_pgherdctl(&[view], MembersLayout { format: Format::Pretty, is_tree: false }, style)
    }

    #[test]
    fn a_migration_can_be_followed_on_80_ascii_columns() {
        let cluster = cluster()
            .member_field("node2", "pgherd", json!("0.1.0"))
            .member_field("node2", "replication_state", json!("in archive recovery"))
            .member_field("node3", "tags", json!({"nofailover": true}));
        let text = shown(cluster, false, TermStyle::default());
        assert!(text.lines().next().unwrap().ends_with(", timeline 13"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 80) && text.is_ascii(), "{text}");
        let line = |name: &str| text.lines().find(|line| line.starts_with(name)).unwrap().to_owned();
        assert!(line("node1").ends_with("Patroni 4.1.5") && line("node2").ends_with("pgherd 0.1.0"), "{text}");
        assert!(text.contains("\nTags of node3: nofailover: true"), "{text}");
    }

    #[test]
    fn problems_are_sentences_with_the_next_command() {
        let reason = json!({"max_connections": {"old_value": "50", "new_value": "60"}});
        let pending = ["node1", "node3"].iter().fold(cluster(), |cluster, name| {
            let cluster = cluster.member_field(name, "pending_restart", json!(true));
            cluster.member_field(name, "pending_restart_reason", reason.clone())
        });
        let text = shown(pending.member_field("node2", "state", json!("stopped")), false, TermStyle::default());
        assert!(text.contains("\nWarning: node2 is stopped.\n  -> pgherdctl explain demo node2\n"), "{text}");
        let pending = "\nWarning: settings wait for a restart of node1, node3 (max_connections: 50->60)";
        assert!(text.contains(pending), "{text}");
    }

    #[test]
    fn rows_with_old_data_have_an_age() {
        let shown = |last_seen: i64, lease_end: Option<i64>| {
            let mut view = view::members("demo", Groups::Plain, &cluster().build(), false);
            view.parts[0].lease_end = lease_end;
            view.parts[0].rows.iter_mut().for_each(|row| row.last_seen = Some(last_seen));
            let layout = MembersLayout { format: Format::Pretty, is_tree: false };
            as_pgherdctl(&[view], layout, TermStyle { now: 1_000, ..TermStyle::default() })
        };
        assert!(!shown(985, Some(1_015)).contains("15 s"), "half of the lease is left");
        let text = shown(982, Some(1_012));
        assert!(text.contains(" running, lease 12 s ") && !text.contains(" ago"), "{text}");
        let text = shown(976, Some(1_006));
        assert!(text.contains(" running, lease 6 s ") && text.matches(" running, 24 s ago ").count() == 2, "{text}");
        assert_eq!(shown(976, None).matches(" 24 s ago ").count(), 3, "the end of the lease is not known");
    }

    #[test]
    fn the_real_upstream_and_the_time_to_catch_up_are_shown() {
        let cluster = cluster().member_field("node3", "tags", json!({"replicatefrom": "node2"})).member_field(
            "node3",
            "streams_from",
            json!("node1"),
        );
        let mut view = view::members("demo", Groups::Plain, &cluster.build(), false);
        view.parts[0].rows[1].catch_up = Some(40);
        let layout = MembersLayout { format: Format::Pretty, is_tree: true };
        let text = as_pgherdctl(std::slice::from_ref(&view), layout, TermStyle::default());
        assert!(text.contains("\n+ node3") && !text.contains("  + node3"), "{text}");
        assert!(text.contains("\nnode3 streams from node1, and not from node2.\n"), "{text}");
        assert!(text.contains("\nnode2 catches up in about 40 s.\n"), "{text}");
    }

    #[test]
    fn on_a_terminal_names_are_links_to_the_rest_api() {
        let cluster = ["m", "1", "[31m"].iter().fold(ClusterBuilder::new(&["m", "1", "[31m"]), |cluster, name| {
            cluster.member_field(name, "api_url", json!("http://10.0.0.1:8008/patroni"))
        });
        let view = view::members("demo", Groups::One(1), &cluster.build(), false);
        let shown = |has_links: bool| {
            let layout = MembersLayout { format: Format::Pretty, is_tree: false };
            let style = TermStyle { styled: true, has_links, ..TermStyle::default() };
            as_pgherdctl(std::slice::from_ref(&view), layout, style)
        };
        let (plain, linked) = (shown(false), shown(true));
        let begin = "\u{1b}]8;;http://10.0.0.1:8008/patroni\u{1b}\\";
        assert_eq!(linked.matches(begin).count(), 3, "{linked:?}");
        assert!(linked.contains(&format!("{begin}m\u{1b}]8;;")), "{linked:?}");
        assert!(linked.contains(&format!(" 1  {begin}1\u{1b}]8;;")), "the group has the same name: {linked:?}");
        assert_eq!(
            (printable::coloured(&linked), printable::without_links(&linked)),
            ((&*linked).into(), plain.into())
        );
    }

    #[test]
    fn a_narrow_terminal_has_fewer_columns() {
        let style = TermStyle { width: Some(60), ..TermStyle::default() };
        let text = shown(cluster(), false, style);
        assert!(!text.contains("Patroni") && text.contains("192.168.100.101"), "{text}");
        assert!(shown(cluster(), true, style).contains("Patroni 4.1.5"), "`-e` shows everything");
    }
}
