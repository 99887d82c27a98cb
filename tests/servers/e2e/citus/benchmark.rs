//! What clients of the coordinator see with pgherd and with Patroni: `make bench-citus`.

use std::time::Duration;

use super::clients::{Experience, Work};
use super::fixture::rounds;
use super::lost_host::{Hosted, with_hosts};
use crate::support::harness::AgentKind;

/// The groups of the members.
const MEMBERS: [u32; 5] = [0, 0, 1, 1, 2];

/// When a lost host returns at the latest, which ends every wait for it.
const ABSENCE: Duration = Duration::from_secs(50);

/// One measured value. Times are in seconds.
#[derive(Clone, Copy)]
enum Figure {
    Time(f64),
    /// It had not ended when the host returned.
    LongerThan(f64),
    Count(f64),
}

impl Figure {
    fn value(self) -> f64 {
        let (Self::Time(value) | Self::LongerThan(value) | Self::Count(value)) = self;
        value
    }

    fn text(self) -> String {
        match self {
            Self::Time(seconds) => format!("{seconds:.2} s"),
            Self::LongerThan(seconds) => format!("> {seconds:.0} s"),
            Self::Count(count) => count.to_string(),
        }
    }

    fn ratio_to(self, ours: Self) -> String {
        match (self, ours) {
            (Self::Time(theirs), Self::Time(ours)) => format!("{:.1}", theirs / ours),
            (Self::LongerThan(theirs), Self::Time(ours)) => format!("> {:.1}", theirs / ours),
            (Self::Count(_), _) | (_, Self::Count(_) | Self::LongerThan(_)) => String::new(),
        }
    }
}

/// The event, what was measured, and the result.
type Row = (&'static str, &'static str, Figure);

fn time(took: Duration) -> Figure {
    if took < ABSENCE { Figure::Time(took.as_secs_f64()) } else { Figure::LongerThan(ABSENCE.as_secs_f64()) }
}

fn rows(event: &'static str, seen: &Experience) -> [Row; 5] {
    let failed = |kind| Figure::Count(seen.failures.iter().filter(|(work, _)| *work == kind).count() as f64);
    [
        (event, "longest pause of the writer", time(seen.write_gap)),
        (event, "longest pause of transfers", time(seen.transfer_gap)),
        (event, "failed writes", failed(Work::Write)),
        (event, "failed reads", failed(Work::Read)),
        (event, "failed transfers", failed(Work::Transfer)),
    ]
}

async fn round(hosted: &mut Hosted) -> Vec<Row> {
    let mut found = Vec::new();
    for (event, group) in [("switchover of a worker", 1), ("switchover of the coordinator", 0)] {
        hosted.groups.switch_over(group).await;
        found.extend(rows(event, &hosted.clients.take(&hosted.groups).await));
    }
    let (event, victim) = ("loss of a worker's host", hosted.victim().await);
    let loss = hosted.lose(victim, ABSENCE).await;
    found.push((event, "first write of a new session", time(loss.outage.unwrap_or(ABSENCE))));
    found.extend(rows(event, &loss.seen));
    found
}

async fn medians(kind: AgentKind) -> Vec<Row> {
    let (mut hosted, mut all) = (Hosted::start(kind, &MEMBERS).await, Vec::new());
    for number in 0..rounds(3) {
        let found = round(&mut hosted).await;
        println!("{kind:?}, round {number}: {}", Vec::from_iter(found.iter().map(|row| row.2.text())).join(", "));
        all.push(found);
    }
    hosted.clients.finish(&hosted.groups).await;
    let median = |index: usize| {
        let mut column = Vec::from_iter(all.iter().map(|found| found[index]));
        column.sort_by(|one, other| one.2.value().total_cmp(&other.2.value()));
        column[column.len() / 2]
    };
    (0..all[0].len()).map(median).collect()
}

#[test]
#[ignore = "tool: a measurement"]
fn beside_patroni() {
    with_hosts(MEMBERS.len(), async {
        let (ours, theirs) = (medians(AgentKind::Pgherd).await, medians(AgentKind::Patroni).await);
        println!("\nMedians of {}. No row is lost, and the sums hold.\n", rounds(3));
        println!("| Event | Figure | pgherd | Patroni | Ratio |\n|---|---|---|---|---|");
        for ((event, what, ours), (.., theirs)) in ours.into_iter().zip(theirs) {
            println!("| {event} | {what} | {} | {} | {} |", ours.text(), theirs.text(), theirs.ratio_to(ours));
        }
    });
}
