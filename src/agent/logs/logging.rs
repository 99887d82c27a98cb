//! The log: Patroni's text format (`2026-01-31 12:00:00,123 INFO: …`) or JSON, to stderr or to a file that rotates by
//! size.
//!
//! A caller only formats its line and puts it into a bounded queue; a separate thread writes. So a blocked reader of
//! stderr or a full disk cannot stop the loop, which renews the lease. For the same reason a reload does not wait for
//! that thread, which applies the new settings itself.

mod file;
mod format;
mod names;
mod queue;

use std::backtrace::Backtrace;
use std::io;
use std::panic;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tracing::{Event, Subscriber, error, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use pgherd_config::LogConfig;
use pgherd_io::clock::local_now;

use super::event_log::EventLog;

use file::Sink;
use format::{Format, LogRecord};
use queue::Queue;

/// How long a panicking thread waits until its lines are written: the process may end after it.
const PANIC_LIMIT: Duration = Duration::from_millis(200);

/// The running log. Clones share one log.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<LogState>,
    filter: reload::Handle<Targets, Registry>,
}

/// State that the `tracing` layer and the writer thread share.
struct LogState {
    format: RwLock<Format>,
    heartbeat: Mutex<Heartbeat>,
    /// The settings with which the writer thread opens the log again before it writes the next line.
    new_config: Mutex<Option<LogConfig>>,
    is_in_file: AtomicBool,
    queue: Queue,
    /// Also gets all warnings and errors.
    events: OnceLock<Arc<EventLog>>,
}

/// Detects repeated status lines ("no action. …"), which `log.deduplicate_heartbeat_logs` leaves out.
#[derive(Default)]
struct Heartbeat {
    is_deduplicated: bool,
    last: Option<String>,
}

/// Starts logging for the rest of the process's life.
pub(crate) fn init(config: &LogConfig) -> io::Result<Log> {
    let (format, warnings) = Format::new(config);
    let mut sink = Sink::open(config)?;
    let shared = Arc::new(LogState {
        format: RwLock::new(format),
        heartbeat: Mutex::new(Heartbeat { is_deduplicated: config.deduplicate_heartbeat_logs, last: None }),
        new_config: Mutex::default(),
        is_in_file: AtomicBool::new(config.dir.is_some()),
        queue: Queue::new(config.max_queue_size),
        events: OnceLock::new(),
    });
    let (filter, handle) = reload::Layer::new(names::targets(config));
    let layer = LogLayer { shared: Arc::clone(&shared) }.with_filter(filter);
    tracing_subscriber::registry().with(layer).try_init().map_err(io::Error::other)?;
    let writer = Arc::clone(&shared);
    std::thread::Builder::new().name("log-writer".into()).spawn(move || {
        while let Some(lines) = writer.queue.take() {
            writer.apply_new_config(&mut sink);
            // Ignore write errors: they must not stop the agent.
            lines.iter().for_each(|line| drop(sink.write_line(line)));
            writer.queue.written();
        }
    })?;
    warnings.iter().for_each(|warning| warn!("{warning}"));
    log_panics(Arc::clone(&shared));
    Ok(Log { shared, filter: handle })
}

impl LogState {
    /// Opens the log again if the settings have changed. Only the writer thread calls this: it may block on the old log
    /// for any time. If the new file cannot be opened any more, the old one stays in use.
    fn apply_new_config(&self, sink: &mut Sink) {
        let config = self.new_config.lock().take();
        if let Some(Ok(new)) = config.as_ref().map(Sink::open) {
            *sink = new;
        }
    }
}

/// Writes panics to the log.
fn log_panics(shared: Arc<LogState>) {
    panic::set_hook(Box::new(move |panic| {
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        let message = panic.payload().downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = message.or_else(|| panic.payload().downcast_ref::<String>().cloned()).unwrap_or_default();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let backtrace = Backtrace::force_capture().to_string();
        error!(error = message, thread, backtrace, "a panic at {location}; please report it as a BUG");
        shared.queue.flush(PANIC_LIMIT);
    }));
}

impl Log {
    /// Applies changed settings. If the new file cannot be opened, returns an error and changes nothing.
    pub(crate) fn apply(&self, config: &LogConfig) -> io::Result<()> {
        Sink::open(config)?;
        *self.shared.new_config.lock() = Some(config.clone());
        self.shared.is_in_file.store(config.dir.is_some(), Ordering::Relaxed);
        let (format, warnings) = Format::new(config);
        *self.shared.format.write() = format;
        self.shared.heartbeat.lock().is_deduplicated = config.deduplicate_heartbeat_logs;
        self.shared.queue.set_limit(config.max_queue_size);
        self.filter.reload(names::targets(config)).map_err(io::Error::other)?;
        warnings.iter().for_each(|warning| warn!("{warning}"));
        Ok(())
    }

    /// From now on, records warnings and errors as events, too.
    pub(crate) fn record_warnings(&self, events: &Arc<EventLog>) {
        let _ = self.shared.events.set(Arc::clone(events));
    }

    /// Waits until all lines so far are written, or until the limit.
    pub(crate) fn flush(&self, limit: Duration) {
        self.shared.queue.flush(limit);
    }

    /// Returns the number of queued lines, and of lines lost since the last report of lost lines.
    pub(crate) fn waiting(&self) -> (usize, usize) {
        self.shared.queue.waiting()
    }

    /// Whether the log goes to a file instead of stderr.
    pub(crate) fn is_in_file(&self) -> bool {
        self.shared.is_in_file.load(Ordering::Relaxed)
    }
}

struct LogLayer {
    shared: Arc<LogState>,
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let record = LogRecord::of(event);
        if let Some(events) = self.shared.events.get().filter(|_| record.is_warning()) {
            events.warn(&record.text());
        }
        if self.shared.heartbeat.lock().is_repeated(&record.message) {
            return;
        }
        let format = self.shared.format.read();
        let line = format.line(&local_now(), &record);
        self.shared.queue.put(line, |lost| {
            let message = format!("QueueHandler has lost {lost} log records");
            format.line(&local_now(), &LogRecord::warning(module_path!(), message))
        });
    }
}

impl Heartbeat {
    /// Whether this line repeats the last heartbeat and is to be left out.
    fn is_repeated(&mut self, message: &str) -> bool {
        if message.starts_with("no action. ") || message.starts_with("PAUSE: no action") {
            let is_same = self.last.as_deref() == Some(message);
            if !is_same {
                self.last = Some(message.to_owned());
            }
            return is_same && self.is_deduplicated;
        }
        // This line introduces a status other than a heartbeat; log the next heartbeat again.
        if message.starts_with("Lock owner: ") {
            self.last = None;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use pgherd_config::LocalConfig;

    fn config(log: &str) -> LogConfig {
        let text = format!(
            "scope: a\nname: b\nrestapi: {{listen: 'a:1'}}\npostgresql: {{listen: 'a:1', data_dir: d}}\nlog: {log}\n"
        );
        LocalConfig::build(&[("node.yml".to_owned(), text)], &BTreeMap::new()).unwrap().0.log
    }

    /// The writer may block for any time, and the loop executes the reload.
    #[test]
    fn a_reload_leaves_the_change_of_the_file_to_the_writer() {
        let (before, dir) = (config("{level: INFO}"), tempfile::tempdir().unwrap());
        let mut sink = Sink::open(&before).unwrap();
        let (_layer, filter) = reload::Layer::new(names::targets(&before));
        let shared = LogState {
            format: RwLock::new(Format::new(&before).0),
            heartbeat: Mutex::default(),
            new_config: Mutex::default(),
            is_in_file: AtomicBool::new(false),
            queue: Queue::new(0),
            events: OnceLock::new(),
        };
        let log = Log { shared: Arc::new(shared), filter };
        log.apply(&config(&format!("{{dir: '{}'}}", dir.path().display()))).unwrap();
        assert!(log.is_in_file() && matches!(sink, Sink::Stderr));
        log.shared.apply_new_config(&mut sink);
        assert!(matches!(sink, Sink::File(_)));
        assert!(log.apply(&config("{dir: /nonexistent}")).is_err() && log.is_in_file());
    }

    #[test]
    fn repeated_heartbeats_are_left_out_when_wanted() {
        let mut heartbeat = Heartbeat::default();
        let line = "no action. I am (n1), the leader with the lock";
        assert!(!heartbeat.is_repeated(line) && !heartbeat.is_repeated(line));
        heartbeat.is_deduplicated = true;
        assert!(heartbeat.is_repeated(line));
        assert!(!heartbeat.is_repeated("other") && !heartbeat.is_repeated("other"));
        assert!(heartbeat.is_repeated(line), "lines in between are no news of the loop");
        assert!(!heartbeat.is_repeated("PAUSE: no action. I am (n1)"));
        assert!(!heartbeat.is_repeated(line));
        assert!(!heartbeat.is_repeated("Lock owner: n2; I am n1"));
        assert!(!heartbeat.is_repeated(line));
    }
}
