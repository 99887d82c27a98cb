//! The live view for a terminal: the current topology, commands to try, and events of the demo's processes.

use std::time::Duration;

use console::Term;
use tokio::time::{Instant, sleep};

use pgherd_cluster::{ClusterView, printable};
use pgherd_io::clock::local_now;

use super::cluster::DemoCluster;
use super::observer::topology;
use super::output;
use super::plan::files::{shell_word, uri};
use super::progress;
use pgherd_io::failure::Failure;

/// Interval between two updates of the view.
const PERIOD: Duration = Duration::from_millis(500);

/// Time after which a program that has ended is restarted, as a service manager would do. Longer than `ttl`, so that
/// another member takes over from a killed leader before it is back.
const RESTART_DELAY: Duration = Duration::from_secs(30);

/// Number of events in the view.
const MAX_EVENTS: usize = 4;

/// Starts the cluster and shows it until the future is dropped.
pub(super) async fn run(cluster: &mut DemoCluster, is_resumed: bool) -> Result<(), Failure> {
    let dir = cluster.workspace.dir().display();
    let word = if is_resumed { "resuming" } else { "creating" };
    output::note(&format!("{word} the cluster in {dir}"));
    progress::bring_up(cluster).await?;
    let mut screen = Screen::new();
    let mut events = EventLog::default();
    loop {
        events.update(cluster);
        let width = screen.term.size_checked().map(|(_, columns)| columns);
        let (status, advice) = match cluster.observer.view().await {
            Ok(view) => (topology(&view, width, console::colors_enabled()), advice(cluster, &view)),
            Err(why) => (format!("the store cannot be read: {}", printable::line(&why)), String::new()),
        };
        screen.show(&arranged(&status, &events.lines, &advice, screen.size()));
        sleep(PERIOD).await;
    }
}

/// Commands that the user can try in another terminal.
fn advice(cluster: &DemoCluster, view: &ClusterView) -> String {
    let word = |path: &std::path::Path| shell_word(&path.display().to_string());
    let ctl = format!("{} -c {}", word(&cluster.ctl), word(&cluster.workspace.ctl()));
    let psql = if is_on_path("psql") { "psql".to_owned() } else { word(&cluster.plan.bin_dir.join("psql")) };
    let mut lines = vec![
        "Try in another terminal:".to_owned(),
        format!("  {ctl} top"),
        format!("  {ctl} switchover"),
        format!("  {ctl} explain"),
        format!("  {psql} {}", shell_word(&uri(&cluster.workspace, &cluster.plan))),
    ];
    let leader = cluster.plan.members.iter().position(|member| view.has_lock(&member.name));
    if let Some((i, pid)) = leader.and_then(|i| Some((i, cluster.postmaster(i)?))) {
        let name = &cluster.plan.members[i].name;
        lines.push(format!("  kill -9 {pid}    # the leader's PostgreSQL: {name} is back in a moment"));
        if let Some(agent) = cluster.agent(i).pid() {
            lines.push(format!("  kill -9 {agent} {pid}    # with its agent: another member takes over"));
        }
    }
    lines.push("Ctrl-C stops the cluster; the same command resumes it.".to_owned());
    let logs = cluster.workspace.logs();
    lines.push(format!(
        "Logs and configuration: {}, {}",
        word(&logs),
        word(&cluster.workspace.dir().join("herd1.yml"))
    ));
    lines.join("\n")
}

/// The text for a screen with these rows and columns. If it does not fit, older events are left out. The newest event
/// always stays, because it says why a member is missing and when it returns. The end of the advice may be cut off.
fn arranged(status: &str, events: &[String], advice: &str, (rows, columns): (usize, usize)) -> String {
    let with = |events: &[String]| {
        let parts = [status.to_owned(), events.join("\n"), advice.to_owned()];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n")
    };
    let fits = |text: &str| text.lines().map(|line| height(line, columns)).sum::<usize>() <= rows;
    let first = (0..events.len()).find(|first| fits(&with(&events[*first..])));
    with(&events[first.unwrap_or(events.len().saturating_sub(1))..])
}

fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).exists())
}

/// The latest events, and the programs that wait for their restart.
#[derive(Default)]
struct EventLog {
    lines: Vec<String>,
    due: Vec<(Instant, usize)>,
}

impl EventLog {
    fn update(&mut self, cluster: &mut DemoCluster) {
        for (i, message) in cluster.take_exits() {
            let log = if i == 0 {
                cluster.workspace.log("store")
            } else {
                cluster.workspace.log(&cluster.plan.members[i - 1].name)
            };
            let seconds = RESTART_DELAY.as_secs();
            self.add(&format!("{message}; it is started again in {seconds} s (log: {})", log.display()));
            self.due.push((Instant::now() + RESTART_DELAY, i));
        }
        let (due, later): (Vec<_>, Vec<_>) = self.due.drain(..).partition(|(at, _)| *at <= Instant::now());
        self.due = later;
        for (_, i) in due {
            let name = if i == 0 { "the store" } else { &cluster.plan.members[i - 1].name };
            let name = name.to_owned();
            match cluster.restart(i) {
                Ok(()) => self.add(&format!("{name} is started again")),
                Err(error) => self.add(&pgherd_io::failure::chain(&error)),
            }
        }
    }

    fn add(&mut self, message: &str) {
        self.lines.push(format!("{} {}", local_now().strftime("%H:%M:%S"), printable::line(message)));
        let excess = self.lines.len().saturating_sub(MAX_EVENTS);
        self.lines.drain(..excess);
    }
}

/// A text on the terminal that is updated in place. It stays visible after the end of the demo.
struct Screen {
    term: Term,
    shown: String,
}

impl Screen {
    fn new() -> Self {
        Self { term: Term::stdout(), shown: String::new() }
    }

    /// Rows and columns for the text. The cursor stays in the row below it.
    fn size(&self) -> (usize, usize) {
        let (rows, columns) = self.term.size();
        (usize::from(rows).saturating_sub(1), usize::from(columns))
    }

    /// Shows the text if it has changed. Errors are ignored: a closed terminal ends the demo by SIGHUP.
    fn show(&mut self, text: &str) {
        let (rows, columns) = self.size();
        let text = printable::coloured(text);
        let text = truncate(text.trim_end(), rows, columns);
        if text == self.shown {
            return;
        }
        let old: usize = self.shown.lines().map(|line| height(line, columns)).sum();
        let _ = self.term.clear_last_lines(old);
        let _ = self.term.write_line(&text);
        self.shown = text;
    }
}

/// Number of terminal rows that a line occupies.
fn height(line: &str, columns: usize) -> usize {
    console::measure_text_width(line).div_ceil(columns.max(1)).max(1)
}

/// Truncates the text to the lines that fit on the screen: lines that have scrolled away cannot be updated.
fn truncate(text: &str, rows: usize, columns: usize) -> String {
    let mut left = rows;
    let fits = |line: &&str| {
        let height = height(line, columns);
        let fits = height <= left;
        left = left.saturating_sub(height);
        fits
    };
    text.lines().take_while(fits).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_truncated_to_the_screen() {
        assert_eq!(truncate("a\nb\nc", 2, 80), "a\nb");
        assert_eq!(truncate("a\n123456789012\nc", 3, 10), "a\n123456789012");
        assert_eq!(truncate("a\n123456789012\nc", 2, 10), "a");
        assert_eq!(height("", 10), 1);
        assert_eq!(height("1234567890", 10), 1);
        assert_eq!(height("\x1b[31m1234567890\x1b[0m!", 10), 2);
    }

    #[test]
    fn the_newest_event_is_visible_on_a_small_screen() {
        let events = ["old".to_owned(), "new".to_owned()];
        let on_screen = |rows| arranged("members", &events, "try\nthis", (rows, 80));
        assert_eq!(on_screen(7), "members\n\nold\nnew\n\ntry\nthis");
        assert_eq!(on_screen(6), "members\n\nnew\n\ntry\nthis");
        assert_eq!(truncate(&on_screen(3), 3, 80), "members\n\nnew");
        assert_eq!(arranged("members", &[], "try", (9, 80)), "members\n\ntry");
    }
}
