//! The event log: what this agent has seen, decided and warned of, as [`Event`]s. `GET /events` returns it.
//!
//! Memory contains the newest events. A thread writes them to a file beside the data directory ([`mod@file`]), so that
//! they survive a restart of the agent and a new copy of the data. The loop never waits for that thread: if the disk
//! hangs, the file lacks events. Memory and files are bounded. The log leaves out an event that repeats often, so that
//! a client which causes it cannot displace the others.

mod file;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

use pgherd_cluster::event::{EventsHead, changes, short};
use pgherd_cluster::{ClusterView, Event, EventKind, MemberName};
use pgherd_ha::{Decision, Observation, Reason, Snapshot};
use pgherd_io::clock::{Clock, SystemClock, since_boot, suspended};

use file::EventFile;
use parking_lot::Mutex;

/// Maximum size of the events in memory, and of each of the two files, in bytes.
const MAX_BYTES: usize = 1 << 19;

/// Number of events that can wait for the thread that writes them.
const QUEUE_LENGTH: usize = 256;

/// How often the same event is recorded within [`REPEAT_PERIOD_MS`].
const MAX_REPEATS: u32 = 10;

/// The period of [`MAX_REPEATS`]: an hour.
const REPEAT_PERIOD_MS: i64 = 3_600_000;

/// Number of different events whose repetitions are counted.
const MAX_COUNTED: usize = 256;

/// Maximum number of reasons of one decision.
const MAX_DETAILS: usize = 30;

/// How long a warning waits for the lock. Short, because the loop logs warnings, too.
const LOCK_WAIT: Duration = Duration::from_millis(10);

/// A change of the clock by less than this is normal correction.
const CLOCK_STEP_MS: i64 = 1_000;

/// The events of one agent. All methods return at once, except [`Self::end`].
#[derive(Default)]
pub(crate) struct EventLog(Mutex<EventLogState>);

#[derive(Default)]
struct EventLogState {
    /// The events as JSON, oldest first. Those of earlier agents come first.
    lines: VecDeque<String>,
    bytes: usize,
    /// The last change of the leader that was removed from `lines`: who led when they begin.
    leader_before: Option<String>,
    /// How many events this agent has recorded.
    added: u64,
    started_ms: i64,
    member: MemberName,
    /// The last snapshot, for the comparison with the next one.
    view: Option<Arc<ClusterView>>,
    /// The last status, and whether maintenance mode was on.
    status: Option<(bool, Reason)>,
    /// The reasons that earlier decisions of the same cycle gave.
    details: Vec<String>,
    /// The clocks when a decision was last recorded.
    clocks: Option<(i64, i64)>,
    counted: VecDeque<CountedEvent>,
    writer: Option<SyncSender<WriterCommand>>,
}

/// How often an event was recorded since `since_ms`.
struct CountedEvent {
    kind: EventKind,
    member: Option<MemberName>,
    /// The text without digits.
    shape: String,
    since_ms: i64,
    count: u32,
}

/// A command for the thread that writes the file.
enum WriterCommand {
    Write(String),
    /// Responds when all events before it are written.
    Flush(Sender<()>),
}

/// Returns the wall clock minus the time since boot, and the total time of suspension, in milliseconds. `None`: the
/// thread was interrupted between the readings.
fn clocks() -> Option<(i64, i64)> {
    let boot = since_boot();
    let offset = SystemClock.now_ms() - whole_ms(boot);
    (since_boot().saturating_sub(boot) < Duration::from_millis(100)).then(|| (offset, whole_ms(suspended())))
}

fn whole_ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl EventLog {
    /// Begins to store the events of this member in `<data_dir>.events`, after those of earlier agents.
    pub(crate) fn store(self: &Arc<Self>, data_dir: &Path, scope: &str, member: &MemberName) {
        let (sender, receiver) = sync_channel(QUEUE_LENGTH);
        let file = EventFile::new(data_dir, scope, member);
        let log = Arc::clone(self);
        let thread = std::thread::Builder::new().name("event-log".into());
        let started = thread.spawn(move || write_events(&log, file, &receiver));
        let mut state = self.0.lock();
        state.started_ms = SystemClock.now_ms();
        state.member.clone_from(member);
        state.writer = Some(sender);
        let text = format!("the agent has started (pgherd {})", pgherd_cluster::VERSION);
        state.add(&Event::new(SystemClock.now_ms(), EventKind::Agent, Some(member), &text));
        drop(state);
        if let Err(error) = started {
            tracing::warn!("events are only kept in memory: {error}");
        }
    }

    /// Records the changes in the DCS since the last call, and the decision if it is news.
    pub(crate) fn record(&self, seen: &Observation, decision: &Decision) {
        let mut state = self.0.lock();
        let (now, me) = (SystemClock.now_ms(), &seen.node.name);
        state.record_clock(now, me);
        if let Snapshot::Read(view) = &seen.view
            && !state.view.as_ref().is_some_and(|last| Arc::ptr_eq(last, view))
        {
            let events = changes(state.view.as_deref(), view, now);
            state.view = Some(Arc::clone(view));
            events.iter().for_each(|event| state.add(event));
        }
        let notes = decision.notes.iter().map(|note| note.text.clone());
        let rejected = decision
            .verdicts
            .iter()
            .filter_map(|verdict| Some(format!("{} cannot lead: {}", verdict.member, verdict.rejection.as_ref()?)));
        for detail in notes.chain(rejected) {
            if state.details.len() < MAX_DETAILS && !state.details.contains(&detail) {
                state.details.push(detail);
            }
        }
        if decision.again {
            return;
        }
        let details = std::mem::take(&mut state.details);
        let is_paused = seen.settings.pause;
        if state.status.as_ref().is_some_and(|(paused, last)| *paused == is_paused && is_same(last, &decision.reason)) {
            return;
        }
        state.status = Some((is_paused, decision.reason.clone()));
        let kind = if decision.reason.is_heartbeat() { EventKind::Idle } else { EventKind::Decision };
        let text = format!("{}{}", if is_paused { "PAUSE: " } else { "" }, decision.reason);
        let details = details.iter().map(|detail| short(detail)).collect();
        state.add(&Event { rule: Some(decision.rule), details, ..Event::new(now, kind, Some(me), &text) });
    }

    /// Records a warning or an error of the log. Gives up after a moment if the lock is held: a panic is logged by the
    /// thread that panics, which may hold it.
    pub(crate) fn warn(&self, text: &str) {
        let Some(mut state) = self.0.try_lock_for(LOCK_WAIT) else { return };
        let event = Event::new(SystemClock.now_ms(), EventKind::Warning, Some(&state.member), text);
        state.add(&event);
    }

    /// Records a request that this member has accepted.
    pub(crate) fn access(&self, text: &str) {
        self.own(EventKind::Access, text);
    }

    /// Records something that this member has done.
    pub(crate) fn own(&self, kind: EventKind, text: &str) {
        let mut state = self.0.lock();
        let event = Event::new(SystemClock.now_ms(), kind, Some(&state.member), text);
        state.add(&event);
    }

    /// Records the end of the agent, and waits until the file contains it, at most for `limit`.
    pub(crate) fn end(&self, limit: Duration) {
        let (sender, written) = channel();
        let mut state = self.0.lock();
        let event = Event::new(SystemClock.now_ms(), EventKind::Agent, Some(&state.member), "the agent ends");
        state.add(&event);
        let writer = state.writer.take();
        drop(state);
        if writer.is_some_and(|writer| writer.try_send(WriterCommand::Flush(sender)).is_ok()) {
            let _ = written.recv_timeout(limit);
        }
    }

    /// The response to `GET /events`: an [`EventsHead`], then one event per line, oldest first. With `from`, only the
    /// events after so many of this agent. If the agent has recorded fewer, it was restarted, and all are returned. All
    /// events begin with the last change of the leader before them, if it is known.
    pub(crate) fn text(&self, from: Option<u64>) -> String {
        let state = self.0.lock();
        let new = from.and_then(|from| state.added.checked_sub(from));
        let count = new.map_or(state.lines.len(), |new| usize::try_from(new).unwrap_or(usize::MAX));
        let head = EventsHead {
            member: state.member.clone(),
            now_ms: SystemClock.now_ms(),
            started_ms: state.started_ms,
            next: state.added,
            problem: None,
        };
        let mut text = serde_json::to_string(&head).unwrap_or_default() + "\n";
        let before = state.leader_before.iter().filter(|_| new.is_none());
        for line in before.chain(state.lines.iter().skip(state.lines.len().saturating_sub(count))) {
            text.push_str(line);
            text.push('\n');
        }
        text
    }

    /// Puts the events of earlier agents before those of this one.
    fn prepend(&self, earlier: Vec<String>) {
        let mut state = self.0.lock();
        let mut earlier = earlier.into_iter().rev().peekable();
        while let Some(line) = earlier.next_if(|line| state.bytes + line.len() <= MAX_BYTES) {
            state.bytes += line.len();
            state.lines.push_front(line);
        }
        if state.leader_before.is_none() {
            state.leader_before = earlier.find(|line| is_leader_change(line));
        }
    }
}

/// Whether this line is a change of the leader. Quotation marks in texts are escaped, so no other event contains this.
fn is_leader_change(line: &str) -> bool {
    line.contains(r#""kind":"leader""#)
}

/// Whether two statuses are the same except for the remaining time.
fn is_same(one: &Reason, other: &Reason) -> bool {
    match (one, other) {
        (Reason::StillStarting { .. }, Reason::StillStarting { .. })
        | (Reason::RaceBackoff { .. }, Reason::RaceBackoff { .. }) => true,
        (one, other) => one == other,
    }
}

/// The thread that reads and writes the file.
fn write_events(log: &EventLog, mut file: EventFile, commands: &Receiver<WriterCommand>) {
    log.prepend(file.read());
    while let Ok(command) = commands.recv() {
        match command {
            WriterCommand::Write(line) => file.write(line),
            WriterCommand::Flush(written) => drop(written.send(())),
        }
    }
}

impl EventLogState {
    fn add(&mut self, event: &Event) {
        if self.is_repeated(event) {
            return;
        }
        let Ok(mut line) = serde_json::to_string(event) else { return };
        line.shrink_to_fit();
        if let Some(writer) = &self.writer {
            // If the queue is full, the disk hangs, and only memory has the event.
            let _ = writer.try_send(WriterCommand::Write(line.clone()));
        }
        self.added += 1;
        self.bytes += line.len();
        self.lines.push_back(line);
        while self.bytes > MAX_BYTES && self.lines.len() > 1 {
            let Some(oldest) = self.lines.pop_front() else { break };
            self.bytes -= oldest.len();
            if is_leader_change(&oldest) {
                self.leader_before = Some(oldest);
            }
        }
    }

    /// Counts an event, and returns whether it was recorded too often. Changes of the leader and accepted
    /// requests are always recorded.
    fn is_repeated(&mut self, event: &Event) -> bool {
        if matches!(event.kind, EventKind::Leader | EventKind::Access) {
            return false;
        }
        let shape: String = event.text.chars().filter(|c| !c.is_ascii_digit()).take(100).collect();
        let is_it = |counted: &&mut CountedEvent| {
            counted.kind == event.kind && counted.member == event.member && counted.shape == shape
        };
        if let Some(counted) = self.counted.iter_mut().find(is_it) {
            if event.at_ms.abs_diff(counted.since_ms) > REPEAT_PERIOD_MS.unsigned_abs() {
                (counted.since_ms, counted.count) = (event.at_ms, 0);
            }
            counted.count += 1;
            return counted.count > MAX_REPEATS;
        }
        if self.counted.len() >= MAX_COUNTED {
            self.counted.pop_front();
        }
        let (kind, member) = (event.kind, event.member.clone());
        self.counted.push_back(CountedEvent { kind, member, shape, since_ms: event.at_ms, count: 1 });
        false
    }

    /// Records that the machine was suspended, or that its clock was set. Both change the times of other events.
    fn record_clock(&mut self, now: i64, me: &MemberName) {
        let Some(clocks) = clocks() else { return };
        let Some(last) = self.clocks.replace(clocks) else { return };
        let (step, pause) = (clocks.0 - last.0, clocks.1 - last.1);
        let seconds = |ms: i64| ms.unsigned_abs() as f64 / 1000.0;
        let mut warn = |text: String| self.add(&Event::new(now, EventKind::Warning, Some(me), &text));
        if pause >= CLOCK_STEP_MS {
            warn(format!("this machine was suspended for {:.1} s", seconds(pause)));
        }
        if step.abs() >= CLOCK_STEP_MS {
            let direction = if step > 0 { "forward" } else { "back" };
            warn(format!("the clock of this machine was set {direction} by {:.1} s", seconds(step)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::journal::tests::observation;
    use pgherd_cluster::builder::ClusterBuilder;
    use pgherd_ha::{Memory, Note, Verdict, decide};

    fn events(log: &EventLog, from: Option<u64>) -> Vec<Event> {
        let text = log.text(from);
        text.lines().skip(1).map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn head(log: &EventLog) -> EventsHead {
        serde_json::from_str(log.text(None).lines().next().unwrap()).unwrap()
    }

    fn decision(reason: Reason, again: bool) -> Decision {
        let seen = observation("demo");
        Decision { reason, again, notes: Vec::new(), verdicts: Vec::new(), ..decide(&seen, &Memory::default()) }
    }

    fn with_view(view: ClusterBuilder) -> Observation {
        Observation { view: Snapshot::Read(Arc::new(view.build())), ..observation("demo") }
    }

    #[test]
    fn a_status_is_recorded_once_with_all_reasons_of_its_cycle() {
        let (log, seen) = (EventLog::default(), with_view(ClusterBuilder::new(&["a", "b"])));
        let note = Note { level: pgherd_ha::Level::Info, text: "password=x is wrong".into() };
        let verdict = Verdict { member: "b".into(), rejection: Some("nofailover".into()) };
        let asked = decision(Reason::Asking { what: "others".into() }, true);
        log.record(&seen, &Decision { notes: vec![note], verdicts: vec![verdict], ..asked });
        for seconds_left in [30, 29, 28] {
            log.record(&seen, &decision(Reason::StillStarting { seconds_left }, false));
        }
        log.record(&seen, &decision(Reason::Alone { me: "a".into() }, false));
        let found = events(&log, None);
        let kinds: Vec<EventKind> = found.iter().map(|event| event.kind).collect();
        use EventKind::{Decision as Decided, Idle, Leader, Member};
        assert_eq!(kinds, [Leader, Member, Member, Decided, Idle]);
        assert!(found[0].is_initial && found[3].text.contains("30 seconds"), "{found:?}");
        assert_eq!(found[3].details, ["password=*** is wrong", "b cannot lead: nofailover"]);
        assert_eq!(events(&log, Some(3)).len(), 2);
        assert_eq!((events(&log, Some(5)).len(), events(&log, Some(6)).len()), (0, 5), "after a restart: all");
    }

    #[test]
    fn changes_in_the_dcs_are_recorded_and_repetitions_are_limited() {
        let log = EventLog::default();
        let idle = decision(Reason::Alone { me: "a".into() }, false);
        for leader in ["a", "b", "a"] {
            let seen = with_view(ClusterBuilder::new(&["a", "b"]).leader(leader));
            log.record(&seen, &idle);
            log.record(&seen, &idle);
        }
        let leaders = events(&log, None).iter().filter(|event| event.kind == EventKind::Leader).count();
        assert_eq!(leaders, 3);
        let before = head(&log).next;
        (0..100).for_each(|n| log.warn(&format!("attempt {n} failed")));
        assert_eq!(head(&log).next - before, u64::from(MAX_REPEATS));
        // The same change of many members is one event for each of them.
        let (log, names) = (EventLog::default(), (0..30).map(|n| format!("n{n}")).collect::<Vec<String>>());
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        log.record(&with_view(ClusterBuilder::new(&names)), &idle);
        assert_eq!(events(&log, None).iter().filter(|event| event.kind == EventKind::Member).count(), names.len());
    }

    #[test]
    fn the_leader_is_known_although_its_event_was_removed() {
        let log = EventLog::default();
        log.record(&with_view(ClusterBuilder::new(&["a"])), &decision(Reason::Alone { me: "a".into() }, false));
        let text = |i: u32| format!("{} {}", char::from_u32(0x4e00 + i).unwrap(), "é".repeat(450));
        (0..1000).for_each(|i| log.warn(&text(i)));
        let first = |log: &EventLog| events(log, None).iter().take(2).map(|event| event.kind).collect::<Vec<_>>();
        assert_eq!(first(&log), [EventKind::Leader, EventKind::Warning]);
        let last = events(&log, Some(head(&log).next - 1));
        assert_eq!(last.iter().map(|event| event.kind).collect::<Vec<_>>(), [EventKind::Warning], "it is not new");

        // After a restart, memory does not have room for all events in the files.
        let mut stored: Vec<String> = log.text(None).lines().skip(1).map(str::to_owned).collect();
        stored.extend_from_within(1..);
        let next = EventLog::default();
        next.prepend(stored);
        assert_eq!(first(&next), [EventKind::Leader, EventKind::Warning]);
    }

    #[test]
    fn a_panic_that_holds_the_lock_can_be_logged() {
        let log = EventLog::default();
        let held = log.0.lock();
        log.warn("a panic");
        drop(held);
        assert!(events(&log, None).is_empty());
        log.warn("a warning");
        assert_eq!(events(&log, None).len(), 1);
    }

    #[test]
    fn memory_is_bounded_and_events_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let log = Arc::new(EventLog::default());
        log.store(&data, "demo", &"a".into());
        log.warn("one");
        log.end(Duration::from_secs(10));

        let next = Arc::new(EventLog::default());
        next.store(&data, "demo", &"a".into());
        next.end(Duration::from_secs(10));
        let texts: Vec<String> = events(&next, None).into_iter().map(|event| event.text).collect();
        let started = format!("the agent has started (pgherd {})", pgherd_cluster::VERSION);
        assert_eq!(texts, [&started, "one", "the agent ends", &started, "the agent ends"]);

        let text = |i: u32| format!("{} {}", char::from_u32(0x4e00 + i).unwrap(), "é".repeat(450));
        (0..1000).for_each(|i| next.warn(&text(i)));
        let length = next.text(None).len();
        assert!((MAX_BYTES / 2..MAX_BYTES + 2000).contains(&length), "{length}");
    }
}
