//! A timer for one thread that includes suspensions of the machine: if its time passed during a suspension, it fires as
//! soon as the machine resumes. So no thread has to poll the clock.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

/// If setting the timer fails, waits end after this time, and the caller checks the clock itself.
const FALLBACK_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum duration of a wait.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A timer that one thread waits for, and that other threads can interrupt.
#[derive(Debug)]
pub struct Alarm {
    timer: TimerFd,
    wakeup: EventFd,
}

impl Alarm {
    /// Creates an alarm. It needs two file descriptors.
    pub fn new() -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        let wakeup = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Self { timer, wakeup })
    }

    /// Interrupts the current wait, or the next one if no thread is waiting.
    pub fn wake(&self) {
        // Fails only if a wake-up is pending already.
        let _ = self.wakeup.write(1);
    }

    /// Waits until `at`, a time since boot, or until [`Alarm::wake`]. May return earlier.
    pub fn wait(&self, at: Option<Duration>) {
        self.wait_or(at, &[]);
    }

    /// Like [`Alarm::wait`], but also returns when one of these descriptors is readable or closed.
    pub fn wait_or(&self, at: Option<Duration>, others: &[BorrowedFd<'_>]) {
        let set = match at {
            Some(at) => {
                let moment = Expiration::OneShot(TimeSpec::from_duration(at.max(Duration::from_nanos(1))));
                self.timer.set(moment, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
            }
            None => self.timer.unset(),
        };
        let limit = if set.is_ok() { MAX_WAIT } else { FALLBACK_INTERVAL };
        let own = [self.timer.as_fd(), self.wakeup.as_fd()];
        let mut watched: Vec<PollFd<'_>> = own.iter().chain(others).copied().map(readable).collect();
        let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        if poll(&mut watched, limit).is_err() {
            // Interrupted, or out of memory: the pause keeps the caller from spinning.
            std::thread::sleep(Duration::from_millis(1));
        }
        // Fails if no wake-up is pending.
        let _ = self.wakeup.read();
    }
}

fn readable(fd: BorrowedFd<'_>) -> PollFd<'_> {
    PollFd::new(fd, PollFlags::POLLIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::since_boot;

    #[test]
    fn a_wait_ends_at_its_time_or_when_it_is_interrupted() {
        let alarm = Alarm::new().unwrap();
        for _ in 0..3 {
            let at = since_boot() + Duration::from_millis(20);
            let mut waits = 0;
            while since_boot() < at {
                alarm.wait(Some(at));
                waits += 1;
            }
            assert!(waits < 10, "it ended {waits} times within 20 ms");
        }
        let began = since_boot();
        // A wait for a time in the past returns at once.
        alarm.wait(Some(Duration::ZERO));
        alarm.wake();
        alarm.wake();
        alarm.wait(None);
        std::thread::scope(|scope| {
            scope.spawn(|| alarm.wake());
            alarm.wait(None);
        });
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        drop(theirs);
        alarm.wait_or(None, &[ours.as_fd()]);
        assert!(since_boot() - began < MAX_WAIT, "a wait was not interrupted");
    }
}
