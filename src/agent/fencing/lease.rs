//! The leader lease as this agent knows it, and the deadline at which the server is stopped without the loop.
//!
//! The agent *leads* until the lease ends by its own clock. The lease is counted from before the renewal was sent, so
//! it ends no later here than in the DCS. The *deadline* is earlier: if the agent has not renewed the lease by then, it
//! stops the server at once, even if its loop hangs. So writes stop before another member can be elected.
//!
//! Both include the time for which the machine was suspended, because the DCS includes it too.
//!
//! In failsafe mode the members' acceptance takes the place of the renewal. It goes through [`LeaderLease::extend`] as
//! well, so that lease, deadline, guard and watchdog follow the same rules.

use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use pgherd_cluster::Version;
use pgherd_config::dynamic::lease_margin;
use pgherd_io::alarm::Alarm;
use pgherd_io::clock::{since_boot, suspended};

use super::guard;

/// The leader lease. The loop, the deadline thread and the guard's thread share it.
#[derive(Debug, Default)]
pub struct LeaderLease {
    state: Mutex<LeaseState>,
    /// Wakes the thread that watches the deadline.
    alarm: OnceLock<Alarm>,
    /// Wakes the thread that sends the deadline to the guard.
    guard_alarm: OnceLock<Alarm>,
    guard: guard::GuardStatus,
}

#[derive(Debug, Default)]
struct LeaseState {
    /// The end of the lease, and for how long the machine had been suspended when it was calculated.
    leads_until: Option<(Instant, Duration)>,
    /// The deadline on the monotonic clock, and as time since boot, suspension included.
    deadline: Option<(Instant, Duration)>,
    /// The deadline that belongs to `leads_until`, also while it is disarmed.
    last_deadline: Option<(Instant, Duration)>,
    /// The time until which the deadline thread sleeps; `None` if that is not known.
    sleeps_until: Option<Duration>,
    deadline_state: DeadlineState,
    /// The deadline has passed, and the lease was not extended since.
    is_missed: bool,
    /// The last task that may make the server a primary.
    new_primary: Option<CancellationToken>,
    is_closed: bool,
    freeze: Option<FreezeDeadline>,
    /// The epoch whose deadline the guard has confirmed.
    guarded: Option<Version>,
}

/// When the server of a leader with witnesses must stand still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreezeDeadline {
    /// The version of the leader key.
    pub epoch: Version,
    /// The time on the monotonic clock.
    pub at: Instant,
    /// The same as time since boot, suspension included.
    pub since_boot: Duration,
}

/// The time just before a request is sent, on two clocks, because the machine may be suspended before the answer is
/// read.
#[derive(Clone, Copy, Debug)]
pub struct RequestInstant {
    at: Instant,
    since_boot: Duration,
    suspended: Duration,
}

impl RequestInstant {
    /// The current time.
    pub fn now() -> Self {
        Self { at: Instant::now(), since_boot: since_boot(), suspended: suspended() }
    }

    /// Converts a time since boot that another process has stored. `None`: it lies in the future.
    pub(crate) fn from_boot_time(time: Duration) -> Option<Self> {
        let now = Self::now();
        // The difference already includes the time for which the machine was suspended.
        let at = now.at.checked_sub(now.since_boot.checked_sub(time)?)?;
        Some(Self { at, since_boot: time, ..now })
    }

    /// The time on the monotonic clock, which stops while the machine is suspended.
    pub(crate) fn at(&self) -> Instant {
        self.at
    }

    /// The time since boot, suspension included.
    pub(crate) fn since_boot(&self) -> Duration {
        self.since_boot
    }
}

/// The deadline as the guard must know it. Unlike the deadline itself, it stays set after it has passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadlineState {
    /// Not set yet: the deadline that a previous agent set stays in force.
    #[default]
    Unknown,
    /// The server need not be stopped.
    Disarmed,
    /// The server must be stopped at this time since boot.
    Armed(Duration),
}

/// Returns the end of a lease on the monotonic clock, given as in [`LeaseState`].
fn end_of((until, suspended_then): (Instant, Duration)) -> Instant {
    without_suspension(until, suspended().saturating_sub(suspended_then))
}

/// Subtracts the time for which the machine was suspended: the monotonic clock did not advance then.
fn without_suspension(until: Instant, suspended_for: Duration) -> Instant {
    if suspended_for.is_zero() { until } else { until.checked_sub(suspended_for).unwrap_or_else(Instant::now) }
}

impl LeaderLease {
    /// Creates a lease that is not held.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Changes the state and wakes the threads that need to know. The deadline thread is not woken for a later
    /// deadline: it finds it when the earlier one is reached.
    fn change(&self, change: impl FnOnce(&mut LeaseState)) {
        let mut state = self.state.lock();
        let before = state.deadline_state;
        change(&mut state);
        let is_earlier = |(_, at): (Instant, Duration)| state.sleeps_until.is_none_or(|until| at < until);
        let wakes_deadline_thread = state.is_closed || state.deadline.is_some_and(is_earlier);
        let wakes_guard_thread = state.is_closed || state.deadline_state != before;
        drop(state);
        if let (true, Some(alarm)) = (wakes_deadline_thread, self.alarm.get()) {
            alarm.wake();
        }
        if wakes_guard_thread {
            self.wake_guard_thread();
        }
    }

    /// Wakes the thread that keeps the guard informed.
    pub(crate) fn wake_guard_thread(&self) {
        if let Some(guard_alarm) = self.guard_alarm.get() {
            guard_alarm.wake();
        }
    }

    /// Extends the lease to `sent + ttl`. Call this when the DCS has renewed the leader key, or in failsafe mode when
    /// every member has promised not to lead during that time. `is_armed`: the server is stopped unless the lease is
    /// extended again in time; `false` in maintenance mode.
    ///
    /// `sent` must be taken **before** the request is sent, and `ttl` must be the value that the other side uses.
    pub fn extend(&self, sent: RequestInstant, ttl: Duration, is_armed: bool) {
        let left = ttl.saturating_sub(lease_margin(ttl));
        self.change(|state| {
            (state.leads_until, state.is_missed) = (Some((sent.at + ttl, sent.suspended)), false);
            state.last_deadline = Some((sent.at + left, sent.since_boot + left));
            state.deadline = state.last_deadline.filter(|_| is_armed);
            state.deadline_state = state.deadline.map_or(DeadlineState::Disarmed, |(_, at)| DeadlineState::Armed(at));
        });
    }

    /// Sets the deadline that the witnesses add to that of the lease; `None`: there are none.
    pub(crate) fn set_freeze_deadline(&self, deadline: Option<FreezeDeadline>) {
        if std::mem::replace(&mut self.state.lock().freeze, deadline) != deadline {
            self.wake_guard_thread();
        }
    }

    /// The deadline that the witnesses add to that of the lease.
    pub fn freeze_deadline(&self) -> Option<FreezeDeadline> {
        self.state.lock().freeze
    }

    /// Whether that deadline has passed.
    pub(crate) fn is_frozen(&self) -> bool {
        self.freeze_deadline().is_some_and(|deadline| since_boot() >= deadline.since_boot)
    }

    /// Notes of which epoch the guard has confirmed a deadline.
    pub fn set_guarded(&self, epoch: Option<Version>) {
        self.state.lock().guarded = epoch;
    }

    /// The epoch of which the guard has confirmed a deadline.
    pub(crate) fn guarded(&self) -> Option<Version> {
        self.state.lock().guarded
    }

    /// Ends the lease, because another member holds the leader key or this one has released it. The deadline stays in
    /// force, because the server may still be a primary.
    pub fn lost(&self) {
        self.state.lock().leads_until = None;
    }

    /// Clears the deadline: the server is no primary, or maintenance mode is on.
    pub fn disarm(&self) {
        self.change(|state| {
            (state.deadline, state.is_missed) = (None, false);
            state.deadline_state = DeadlineState::Disarmed;
        });
    }

    /// Sets the deadline of a lease that is still held again. It was cleared while the server was down, and the next
    /// renewal may never come.
    pub(crate) fn rearm(&self) {
        if self.leads() {
            self.change(|state| {
                state.deadline = state.last_deadline;
                state.deadline_state = state.deadline.map_or(state.deadline_state, |(_, at)| DeadlineState::Armed(at));
            });
        }
    }

    /// Cancels a task that may make the server a primary when the deadline is missed, or at once if it has been missed
    /// already. The deadline stops only a server that runs: without this, a restart would start the next server after
    /// it, and that one would accept writes without a lease.
    pub(crate) fn cancel_at_deadline(&self, task: CancellationToken) {
        let mut state = self.state.lock();
        if state.is_missed || state.deadline.is_some_and(|(at, _)| at <= Instant::now()) {
            drop(state);
            task.cancel();
        } else {
            state.new_primary = Some(task);
        }
    }

    /// Cancels the task that may make the server a primary, because the deadline was missed. Call this before the
    /// server is stopped: a start notices either this or the stop.
    pub fn cancel_new_primary(&self) {
        let task = self.state.lock().new_primary.take();
        task.iter().for_each(CancellationToken::cancel);
    }

    /// Creates the alarm that [`LeaderLease::wait_for_change`] needs.
    pub(crate) fn open_guard_alarm(&self) -> std::io::Result<()> {
        let _ = self.guard_alarm.set(Alarm::new()?);
        Ok(())
    }

    /// Returns the deadline's state and whether the lease is closed, after which the state no longer changes. If the
    /// state is still `known`, first waits for a change, for at most about `limit`, or until `other` is readable or
    /// closed. Only one thread may call this.
    pub(crate) fn wait_for_change(
        &self,
        known: DeadlineState,
        limit: Duration,
        other: Option<BorrowedFd<'_>>,
    ) -> (DeadlineState, bool) {
        let last = || {
            let state = self.state.lock();
            (state.deadline_state, state.is_closed)
        };
        if let (Some(guard_alarm), (deadline_state, false)) = (self.guard_alarm.get(), last())
            && deadline_state == known
        {
            guard_alarm.wait_or(Some(since_boot() + limit), other.as_slice());
        }
        last()
    }

    /// The state of the guard.
    pub fn guard(&self) -> &guard::GuardStatus {
        &self.guard
    }

    /// The deadline as the guard must know it.
    pub fn deadline_state(&self) -> DeadlineState {
        self.state.lock().deadline_state
    }

    /// The end of the lease; `None` if this agent does not lead. A suspension of the machine ends it earlier.
    pub fn leads_until(&self) -> Option<Instant> {
        let lease = self.state.lock().leads_until;
        lease.map(end_of)
    }

    /// Whether this agent holds the lease now.
    pub fn leads(&self) -> bool {
        self.leads_until().is_some_and(|until| Instant::now() < until)
    }

    /// The time at which the server is told to quit; `None` if no deadline is set.
    pub fn deadline(&self) -> Option<Instant> {
        self.state.lock().deadline.map(|(at, _)| at)
    }

    /// Closes the lease, which ends its threads.
    pub fn close(&self) {
        self.change(|state| state.is_closed = true);
    }

    /// Starts a thread that watches the deadline until the lease is closed. No hanging task can delay it. It calls
    /// `fire` once per missed deadline, with that deadline as time since boot; `fire` may block until the server has
    /// stopped.
    pub fn watch(
        self: &Arc<Self>,
        fire: impl Fn(Duration) + Send + 'static,
    ) -> std::io::Result<std::thread::JoinHandle<()>> {
        let lease = Arc::clone(self);
        let _ = lease.alarm.set(Alarm::new()?);
        std::thread::Builder::new().name("lease-deadline".into()).spawn(move || lease.watch_until_closed(&fire))
    }

    fn watch_until_closed(&self, fire: &dyn Fn(Duration)) {
        let Some(alarm) = self.alarm.get() else { return };
        loop {
            let mut state = self.state.lock();
            if state.is_closed {
                return;
            }
            match state.deadline.map(|(_, at)| at) {
                Some(deadline) if since_boot() >= deadline => {
                    (state.deadline, state.leads_until, state.is_missed) = (None, None, true);
                    drop(state);
                    self.cancel_new_primary();
                    fire(deadline);
                }
                deadline => {
                    state.sleeps_until = deadline;
                    drop(state);
                    alarm.wait(deadline);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test(start_paused = true)]
    async fn the_lease_is_counted_from_before_the_renewal_was_sent() {
        let lease = LeaderLease::new();
        let sent = RequestInstant::now();
        tokio::time::advance(Duration::from_secs(5)).await;
        lease.extend(sent, Duration::from_secs(30), true);
        tokio::time::advance(Duration::from_secs(24)).await;
        assert!(lease.leads());
        tokio::time::advance(Duration::from_secs(2)).await;
        assert!(!lease.leads());
    }

    #[tokio::test(start_paused = true)]
    async fn the_lease_includes_the_time_for_which_the_machine_was_suspended() {
        let now = Instant::now();
        let until = now + Duration::from_secs(30);
        assert_eq!(without_suspension(until, Duration::ZERO), until);
        assert_eq!(without_suspension(until, Duration::from_secs(29)), now + Duration::from_secs(1));
        assert!(without_suspension(until, Duration::from_secs(31)) <= Instant::now(), "over");
        assert!(
            without_suspension(until, Duration::from_secs(1 << 40)) <= Instant::now(),
            "longer than the clock's range"
        );
    }

    #[test]
    fn the_deadline_fires_once_and_without_any_runtime() {
        let lease = LeaderLease::new();
        let fired = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&fired);
        let thread = lease
            .watch(move |_| {
                count.fetch_add(1, Ordering::SeqCst);
            })
            .unwrap();
        // This lease is long, so that it has not ended at the first check, even on a busy machine. The one below leaves
        // 50 ms.
        lease.extend(RequestInstant::now(), Duration::from_secs(60), true);
        let (early, late) = (CancellationToken::new(), CancellationToken::new());
        lease.cancel_at_deadline(early.clone());
        assert!(!early.is_cancelled());
        lease.extend(RequestInstant::now(), Duration::from_millis(1_050), true);
        let limit = Instant::now() + Duration::from_secs(10);
        while fired.load(Ordering::SeqCst) == 0 && Instant::now() < limit {
            std::thread::yield_now();
        }
        assert_eq!(fired.load(Ordering::SeqCst), 1);
        assert!(!lease.leads());
        // No task may create a primary after the deadline.
        lease.cancel_at_deadline(late.clone());
        assert!(early.is_cancelled() && late.is_cancelled());
        lease.close();
        thread.join().unwrap();
        assert_eq!(fired.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn a_disarmed_deadline_does_not_fire() {
        let lease = LeaderLease::new();
        lease.extend(RequestInstant::now(), Duration::from_secs(30), true);
        assert!(lease.deadline().is_some());
        lease.disarm();
        assert!(lease.deadline().is_none());
        assert!(lease.leads(), "maintenance mode keeps the lead");
        lease.extend(RequestInstant::now(), Duration::from_secs(30), false);
        assert!(lease.deadline().is_none());
    }
}
