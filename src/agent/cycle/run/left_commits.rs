//! Reports the commits that a promotion has left in the archive, because that did not deliver them in time. The old
//! leader counts its lost commits, too, but only if it returns.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::ports::Ports;
use pgherd_answers::view::counted;
use pgherd_cluster::{Cause, History, HistoryLine, LeaderChange, MemberName, PROMOTED, Timeline};
use pgherd_dcs::update_operations;
use pgherd_ha::Observation;
use pgherd_io::failure::chain;
use pgherd_io::spawn;

/// The pause before the first search, in which the change of the leader is recorded. It doubles after each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// So many promotions are looked at: the archive may have been silent for as long as an earlier leader has led.
const PROMOTIONS: usize = 10;

/// Searches the archive once for each timeline on which this member leads.
#[derive(Default)]
pub(super) struct LeftCommits(Option<(Timeline, AbortOnDropHandle<()>)>);

impl LeftCommits {
    pub(super) fn observe(&mut self, seen: &Observation, ports: &Ports) {
        self.0.take_if(|_| !seen.leads());
        let primary = seen.instance.monitor.as_ref().filter(|it| it.is_archiving && !it.in_recovery && seen.leads());
        let Some(present) = primary.and_then(|monitor| monitor.timeline) else { return };
        if self.0.as_ref().is_none_or(|(searched, _)| *searched != present) {
            let known = seen.view().and_then(|view| view.history.clone()).unwrap_or_default();
            let search = Search { ports: ports.clone(), me: seen.node.name.clone(), present, known };
            self.0 = Some((present, AbortOnDropHandle::new(spawn::task_on(&ports.helpers, search.run()))));
        }
    }
}

struct Search {
    ports: Ports,
    me: MemberName,
    present: Timeline,
    /// Names the earlier leaders.
    known: History,
}

impl Search {
    async fn run(self) {
        let mut pause = FIRST_PAUSE;
        loop {
            sleep(pause).await;
            match self.attempt().await {
                Ok(()) => return,
                Err(why) => debug!("it is not known whether a promotion has left commits in the archive: {why}"),
            }
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    }

    async fn attempt(&self) -> Result<(), String> {
        let (dcs, postgres) = (Arc::clone(&self.ports.dcs), &self.ports.postgres);
        let (mut forks, _) = postgres.timeline_history(self.present).await?;
        let (operations, _) = dcs.read_operations().await.map_err(|error| chain(&error))?;
        let mut next = self.present;
        for _ in 0..PROMOTIONS {
            let Some(fork) = forks.pop_if(|fork| fork.reason.trim() == PROMOTED) else { break };
            let next = std::mem::replace(&mut next, fork.timeline);
            // A timeline that no leader has recorded may be that of a promoted copy.
            let skipped = (fork.timeline.0 + 1..next.0).map(Timeline);
            let skipped = Vec::from_iter(skipped.filter(|timeline| operations.leader_change_to(*timeline).is_some()));
            let is_settled =
                |it: &LeaderChange| it.left_commits > Some(0) || (it.left_bytes == Some(0) && skipped.is_empty());
            if operations.leader_change_to(next).is_some_and(is_settled) {
                continue;
            }
            let commits = postgres.commits_left_in_archive(&fork, &skipped, self.present).await?;
            if commits == 0 {
                continue;
            }
            let HistoryLine { timeline, switch, .. } = fork;
            let count = counted(commits, "commit");
            warn!(
                "timeline {next} lacks {count} that the archive has after {switch} of timeline {timeline}; \
                 `pgherdctl clone` with `--timeline {timeline} --to-end` prints the settings for a cluster with them"
            );
            let recorded = update_operations(&*dcs, |operations| {
                let change = operations.leader_change_to(next).cloned().unwrap_or_else(|| self.unrecorded(&fork, next));
                operations.put_leader_change(&LeaderChange { left_commits: Some(commits), ..change });
            });
            recorded.await.map_err(|error| chain(&error))?;
        }
        Ok(())
    }

    /// What `/history` says about a promotion without a record.
    fn unrecorded(&self, fork: &HistoryLine, next: Timeline) -> LeaderChange {
        let line = self.known.lines().into_iter().find(|it| (it.timeline, it.switch) == (fork.timeline, fork.switch));
        let (leader, time) = line.map(|line| (line.new_leader, line.timestamp)).unwrap_or_default();
        let time = time.and_then(|time| time.parse::<jiff::Timestamp>().ok());
        LeaderChange {
            timeline: next,
            from: None,
            to: leader.map_or_else(|| self.me.clone(), |name| name.as_str().into()),
            cause: Cause::Unknown,
            at_ms: time.map_or_else(|| self.ports.clock.now_ms(), jiff::Timestamp::as_millisecond),
            pause_ms: None,
            is_pause_estimated: false,
            left_bytes: None,
            left_commits: None,
        }
    }
}
