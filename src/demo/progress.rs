//! Starts the cluster and shows the progress.

use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use pgherd_cluster::{ClusterView, printable};

use super::cluster::DemoCluster;
use pgherd_io::failure::Failure;

/// Time limit for the start. It allows for `initdb` and two clones on a slow machine, and for the lease of a leader
/// that was killed in an earlier run.
const LIMIT: Duration = Duration::from_secs(120);

/// Interval between two checks of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts all programs and waits until one member leads and the others stream from it. Returns the leader's index.
pub(super) async fn bring_up(cluster: &mut DemoCluster) -> Result<usize, Failure> {
    let spinners = Spinners::new(cluster);
    spinners.set(0, "starting");
    cluster.start_store().await?;
    spinners.done(0, &format!("answers on 127.0.0.1:{}", cluster.plan.store_port));
    cluster.start_agents()?;
    let deadline = Instant::now() + LIMIT;
    let all: Vec<usize> = (0..cluster.plan.members.len()).collect();
    loop {
        cluster.check()?;
        let why = match cluster.observer.healthy_leader(&all).await {
            Ok(leader) => {
                cluster.plan.mark_as_run(&cluster.workspace)?;
                return Ok(leader);
            }
            Err(why) => why,
        };
        if let Ok(view) = cluster.observer.view().await {
            for (i, member) in cluster.plan.members.iter().enumerate() {
                spinners.set(i + 1, &member_status(&view, &member.name));
            }
        }
        if Instant::now() > deadline {
            let limit = LIMIT.as_secs();
            return Err(Failure::new(format!("not ready after {limit} s: {why}\n{}", cluster.tails(10))));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Current state of a member, in a few words.
fn member_status(view: &ClusterView, name: &str) -> String {
    let Some(member) = view.member(name) else { return "the agent starts".to_owned() };
    let state = member.replication_state().unwrap_or(member.state_text());
    if view.has_lock(name) { format!("{state}, leads") } else { state.to_owned() }
}

/// One spinner each for the store and the members. Invisible if stderr is not a terminal.
struct Spinners {
    bars: Vec<ProgressBar>,
    _all: MultiProgress,
}

impl Spinners {
    fn new(cluster: &DemoCluster) -> Self {
        let all = MultiProgress::new();
        let style = style();
        let names = ["store"].into_iter().chain(cluster.plan.members.iter().map(|member| member.name.as_str()));
        let bar = |name: &str| {
            let bar = all.add(ProgressBar::new_spinner().with_style(style.clone()).with_prefix(name.to_owned()));
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        };
        Self { bars: names.map(bar).collect(), _all: all }
    }

    fn set(&self, i: usize, status: &str) {
        self.bars[i].set_message(printable::line(status).into_owned());
    }

    fn done(&self, i: usize, status: &str) {
        self.bars[i].finish_with_message(status.to_owned());
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        self.bars.iter().for_each(ProgressBar::finish_and_clear);
    }
}

/// Uses only characters that a terminal without UTF-8 shows, too.
fn style() -> ProgressStyle {
    let style = ProgressStyle::with_template("{spinner} {prefix:<6} {msg}");
    style.unwrap_or_else(|_| ProgressStyle::default_spinner()).tick_chars("-\\|/ ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spinner_needs_no_utf8() {
        assert!((0..30).all(|tick| style().get_tick_str(tick).is_ascii()));
    }
}
