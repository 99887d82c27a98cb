//! Compares what the cluster reports about changes of its leader with what the clients have seen.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::clients::Acknowledged;
use crate::report::FaultOutcome;

/// How far a reported time without writes may be from that of the clients, in addition to what they do not know.
const TOLERANCE: Duration = Duration::from_millis(250);

/// The time without writes before the first row on a timeline.
#[derive(Clone, Copy, Debug)]
struct Outage {
    timeline: u64,
    /// The timeline of the last row before it.
    previous: u64,
    /// From the last row on an earlier timeline until the server last refused a row.
    least: Duration,
    /// From when that row began to wait for its commit until the first acknowledged row. Rows within [`TOLERANCE`]
    /// between two outages do not divide them.
    most: Duration,
    /// The rows that were sent in between. The old leader may have committed them without an answer.
    unanswered: u64,
}

/// The outages between these rows, which are in the order of their acknowledgement. What was before the fault `began`
/// belongs to the previous one.
fn outages(rows: &[Acknowledged], began: Instant) -> Vec<Outage> {
    let is_change = |pair: &[Acknowledged]| pair[0].timeline < pair[1].timeline && pair[1].at > began;
    let outage = |(i, pair): (usize, &[Acknowledged])| {
        let first = rows[..i].partition_point(|row| row.at + TOLERANCE < pair[0].at);
        let before = rows[..first].last().filter(|row| row.at + 4 * TOLERANCE < rows[first].at);
        let next = rows.partition_point(|row| row.at <= pair[1].at + TOLERANCE);
        let after =
            rows.get(next).filter(|row| row.timeline == pair[1].timeline && rows[next - 1].at + 2 * TOLERANCE < row.at);
        Outage {
            timeline: pair[1].timeline,
            previous: pair[0].timeline,
            least: pair[1].refused.saturating_duration_since(pair[0].at.max(began)),
            most: after.unwrap_or(&pair[1]).at - before.unwrap_or(&pair[0]).sent,
            unanswered: pair[1].id.abs_diff(pair[0].id).saturating_sub(1),
        }
    };
    rows.windows(2).enumerate().filter(|(_, pair)| is_change(pair)).map(outage).collect()
}

/// The differences between the recorded changes of the leader and the rows of the clients.
/// `has_load`: one more client may have had a commit without an answer.
pub fn differences(outcome: &FaultOutcome, rows: &[Acknowledged], changes: &[Value], has_load: bool) -> Vec<String> {
    let (fault, began, lost) = (outcome.injection.fault, outcome.began, &outcome.lost);
    let mut differences = Vec::new();
    let kept: Vec<Acknowledged> = rows.iter().filter(|row| lost.iter().all(|it| it.id != row.id)).copied().collect();
    for outage in outages(rows, began) {
        let Outage { timeline, previous, least, most, unanswered } = outage;
        let Some(change) = changes.iter().find(|change| change["timeline"] == timeline) else {
            differences.push(format!("timeline {timeline} has no record; no writes for {least:.2?} to {most:.2?}"));
            continue;
        };
        // An estimate begins with the last row that the new leader has.
        let since_kept = outages(&kept, began).into_iter().find(|it| it.timeline == timeline).map(|it| it.most);
        let most = since_kept.filter(|_| change["write_pause_is_estimate"] == true).unwrap_or(most);
        let text = format!("timeline {timeline}, {}", change["cause"].as_str().unwrap_or_default());
        let pause_of = |change: &Value| change["write_pause_seconds"].as_f64().map(Duration::from_secs_f64);
        // A leader in between that acknowledged no row has a record of its own part.
        let is_between = |it: &&Value| it["timeline"].as_u64().is_some_and(|it| previous < it && it < timeline);
        let earlier: Duration = changes.iter().filter(is_between).filter_map(pause_of).sum();
        let is_short = |pause: Duration| earlier + pause + TOLERANCE < least && !fault.hides_server();
        match pause_of(change) {
            Some(pause) if pause > most + TOLERANCE || is_short(pause) => {
                differences.push(format!("{text}: reported {pause:.2?} without writes, not {least:.2?} to {most:.2?}"));
            }
            Some(_) => {}
            None if fault.may_end_new_leaders_agent() => {}
            // An agent that was suspended and leads again has seen nothing of the outage.
            None if change["cause"] == "agent" && change["old_leader"] == change["new_leader"] => {}
            None => differences.push(format!("{text}: no time without writes is reported")),
        }
        let cause = change["cause"].as_str().unwrap_or_default();
        // An election in etcd may outlast the `retry_timeout` of a leader whose own host has no fault.
        let is_by_election = cause == "dcs" && outcome.has_etcd_elected && change["old_leader"] != outcome.host;
        if !fault.causes().contains(&cause) && !is_by_election {
            differences.push(format!("timeline {timeline}: the cause is not `{cause}`"));
        }
        if lost.is_empty()
            && change["left_commits"].as_u64().is_some_and(|commits| commits > unanswered.max(3) + u64::from(has_load))
        {
            differences.push(format!("{text}: reported {} lost commits, not 0", change["left_commits"]));
        }
    }
    differences
}
