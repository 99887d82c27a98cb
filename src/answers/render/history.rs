//! Renders the history of timelines.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::grid::Column;
use super::pgherdctl::{self, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{History, HistoryEntry, SiteChangeEntry};
use crate::view::{HistoryView, bytes, cause, cell_text, counted, pause, site_change};
use pgherd_cluster::{LeaderChange, Lsn, Operation, Operations, PROMOTED};

/// How PostgreSQL's reason for a new timeline begins after a recovery to a target.
const RESTORE_TARGETS: [&str; 4] = ["before ", "after ", "at restore point", "reached consistency"];

/// How long the cluster was on each timeline: from the end of the previous timeline to its own end.
fn durations(view: &HistoryView) -> Vec<Option<SignedDuration>> {
    let ends: Vec<Option<Timestamp>> = view.lines.iter().map(|line| line[3].as_str()?.parse().ok()).collect();
    let before = std::iter::once(None).chain(ends.iter().copied());
    let between = |(end, before): (&Option<Timestamp>, Option<Timestamp>)| Some((*end)?.duration_since(before?));
    ends.iter().zip(before).map(between).map(|time| time.filter(|time| !time.is_negative())).collect()
}

/// One line of the key `history`, with what is derived from it.
struct Line<'a> {
    fields: &'a [Value; 5],
    lasted: Option<SignedDuration>,
    operation: Option<&'a Operation>,
    /// The leader of the timeline that ended, as the line before says.
    old_leader: Option<&'a str>,
}

/// The WAL of the old leader that the new timeline does not contain, and its commits: `1.2 MB, 17 commits`.
fn lost(change: &LeaderChange) -> String {
    let commits = change.left_commits.filter(|commits| *commits > 0).map(|commits| counted(commits, "commit"));
    change.left_bytes.map(bytes).into_iter().chain(commits).collect::<Vec<_>>().join(", ")
}

/// A field of a line as text. The time of a line is null if no agent knows it.
fn text(value: &Value) -> Option<String> {
    Some(cell_text(&Some(value.clone()))).filter(|text| !text.is_empty() && !value.is_null())
}

impl Line<'_> {
    fn change(&self) -> Option<&LeaderChange> {
        self.operation?.leader_change.as_ref()
    }

    /// Time, the new timeline as `list` shows it, leader, cause and cost. Without a record of the new leader, the cause
    /// is PostgreSQL's reason. For a promotion, that one only says that there was no recovery target.
    fn row(&self, next: Option<u64>, zone: &TimeZone) -> Vec<StyledCell> {
        let [ended, _, reason, time, leader] = self.fields.each_ref().map(|value| text(value).unwrap_or_default());
        let time = match time.parse::<Timestamp>() {
            Ok(time) => time.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%d %H:%M").to_string(),
            Err(_) => time,
        };
        let timeline = match (self.change(), self.fields[0].as_u64()) {
            (Some(change), _) => change.timeline.to_string(),
            (None, Some(_)) => next.map_or_else(|| "unknown".to_owned(), |next| next.to_string()),
            (None, None) => ended,
        };
        let from = self.change().and_then(|change| change.from.as_ref()).map(|from| from.as_str()).or(self.old_leader);
        let from = from.filter(|from| !from.is_empty() && !leader.is_empty() && *from != leader);
        let leader = from.map_or(leader.clone(), |from| format!("{from} -> {leader}"));
        let unknown = || "unknown".to_owned();
        let pause = self.change().map(|change| change.pause_text(pause).unwrap_or_else(unknown)).unwrap_or_default();
        let left = self.change().map(lost).unwrap_or_default();
        let reason = match reason.trim() {
            PROMOTED => "promotion".to_owned(),
            target if RESTORE_TARGETS.iter().any(|start| target.starts_with(start)) => format!("restore: {target}"),
            _ => reason,
        };
        let why = self.operation.and_then(cause).unwrap_or(reason);
        [time, timeline, leader, why, pause, left].into_iter().map(StyledCell::plain).collect()
    }

    fn entry(&self) -> HistoryEntry {
        let [timeline, switch, reason, timestamp, leader] = self.fields;
        HistoryEntry {
            timeline: timeline.as_u64(),
            switch_lsn: switch.as_u64().map(|lsn| Lsn(lsn).to_string()),
            switch_lsn_bytes: switch.as_u64(),
            reason: text(reason),
            timestamp: text(timestamp),
            new_leader: text(leader),
            lasted_seconds: self.lasted.as_ref().map(SignedDuration::as_secs_f64),
            old_leader: self.change().and_then(|change| change.from.as_ref()).map(ToString::to_string),
            cause: self.change().map(|change| change.cause.as_str().to_owned()),
            operation: self.operation.map(|operation| operation.id.clone()),
            actor: self.operation.and_then(|operation| operation.actor.clone()),
            comment: self.operation.and_then(|operation| operation.reason.clone()),
            write_pause_seconds: self.change().and_then(|change| change.pause_ms).map(|ms| ms as f64 / 1e3),
            write_pause_is_estimate: self.change().is_some_and(|change| change.is_pause_estimated),
            left_wal_bytes: self.change().and_then(|change| change.left_bytes),
            left_commits: self.change().and_then(|change| change.left_commits),
        }
    }

    fn tsv(&self) -> String {
        let entry = self.entry();
        let number = |number: Option<f64>| number.map(|number| number.to_string());
        let fields = [
            Some(cell_text(&Some(self.fields[0].clone()))),
            entry.switch_lsn.or_else(|| Some(cell_text(&Some(self.fields[1].clone())))),
            entry.reason,
            entry.timestamp,
            entry.new_leader,
            number(entry.lasted_seconds),
            entry.old_leader,
            entry.cause,
            entry.actor,
            entry.comment,
            number(entry.write_pause_seconds),
            entry.left_wal_bytes.map(|bytes| bytes.to_string()),
        ];
        fields.map(|field| pgherdctl::field(&field.unwrap_or_default())).join("\t")
    }
}

/// Renders as `pgherdctl` does, without the final newline: with the causes and costs that the new leaders have
/// recorded. `zone`: for the times of the table.
pub fn as_pgherdctl(
    view: &HistoryView,
    operations: &Operations,
    format: Format,
    zone: &TimeZone,
    style: TermStyle,
) -> String {
    const HEAD: &str = "timeline\tswitch_lsn\treason\ttimestamp\tnew_leader\tlasted_seconds\told_leader\tcause\tactor\t\
                        comment\twrite_pause_seconds\tleft_wal_bytes";
    let found = view.lines.iter().zip(durations(view)).zip(view.leader_changes(operations));
    let leaders = std::iter::once(None).chain(view.lines.iter().map(|line| line[4].as_str()));
    let line = |(((fields, lasted), operation), old_leader)| Line { fields, lasted, operation, old_leader };
    let lines: Vec<Line<'_>> = found.zip(leaders).map(line).collect();
    let of_sites = view.site_changes.iter().map(|(from, change)| {
        let at = Timestamp::from_millisecond(change.at_ms).unwrap_or_default().to_zoned_datetime(zone.clone());
        pgherdctl::field(&format!(
            "{}  site {from} -> {}: {}",
            at.strftime("%Y-%m-%d %H:%M"),
            change.to,
            site_change(change, from)
        ))
    });
    match format {
        Format::Pretty if lines.is_empty() && view.site_changes.is_empty() => {
            format!("Cluster {} has never changed its timeline.", view.cluster)
        }
        Format::Pretty => {
            let columns = [
                Column::left("Time"),
                Column::right("New TL"),
                Column::left("Leader"),
                Column::left("Reason"),
                Column::right("Outage"),
                Column::right("Lost WAL"),
            ];
            let next = view.lines.iter().skip(1).map(|line| line[0].as_u64());
            // A takeover between two sites skips numbers.
            let usual = view.lines.last().and_then(|line| line[0].as_u64()).filter(|_| view.site_changes.is_empty());
            let last = view.present.map(|timeline| timeline.0.into()).or(usual.map(|ended| ended.saturating_add(1)));
            let next = next.chain([last]);
            let rows = Vec::from_iter(lines.iter().zip(next).map(|(line, next)| line.row(next, zone)));
            let table = (!rows.is_empty()).then(|| pgherdctl::table(&columns, &rows, style));
            Vec::from_iter(table.into_iter().chain(of_sites)).join("\n")
        }
        Format::Tsv => {
            std::iter::once(HEAD.to_owned()).chain(lines.iter().map(Line::tsv)).collect::<Vec<_>>().join("\n")
        }
        Format::Name => pgherdctl::field(&view.cluster),
        format => {
            let history = lines.iter().map(Line::entry).collect();
            pgherdctl::document(
                &History {
                    cluster: view.cluster.clone(),
                    history,
                    site_changes: view.site_changes.iter().map(SiteChangeEntry::of).collect(),
                },
                format,
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_time_that_no_agent_knows_is_left_empty() {
        let fields = [json!(1), json!(9), json!(PROMOTED), Value::Null, json!("b")];
        let line = Line { fields: &fields, lasted: None, operation: None, old_leader: None };
        assert_eq!(line.entry().timestamp, None);
        assert_eq!(line.row(Some(2), &TimeZone::UTC)[0], StyledCell::plain(String::new()));
    }
}
