//! The watchdog device: hardware that resets the machine unless the agent keeps it alive.
//!
//! The agent activates it before it becomes the leader, resets its timer after each confirmation of the leader key, and
//! disarms it when the server is no longer a primary and has no clients. Its timeout is shorter than the leader key's
//! `ttl`, so a machine whose agent hangs is reset before another member is promoted. The watchdog works without any
//! process on this machine; the guard works without a device. Both can be active at the same time.
//!
//! The settings and rules are those of Patroni (`patroni/watchdog/`), so that a configuration made for it has the same
//! effect here. Only the safety margin is shorter if `ttl` is lower than Patroni allows.

mod device;
mod ioctl;

use std::fmt;
use std::io;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::{debug, error, info, warn};

use pgherd_config::dynamic::lease_margin;
use pgherd_config::{Dynamic, GuardMode, WatchdogConfig, WatchdogMode};
use pgherd_ha as ha;

use super::guard;

use device::Device;

/// The lowest `ttl` of Patroni, in seconds.
const PATRONI_TTL: i64 = 20;

/// How long to wait for a guard that is starting, and how often to check it. It usually takes a few milliseconds.
const GUARD_LIMIT: Duration = Duration::from_secs(3);
const GUARD_PAUSE: Duration = Duration::from_millis(10);

/// The agent's watchdog. Reads the configuration again for each operation, and owns the device while it is open.
pub struct Watchdog {
    configured: Box<dyn Fn() -> WatchdogConfig + Send + Sync>,
    state: Mutex<WatchdogState>,
}

#[derive(Debug, Default)]
struct WatchdogState {
    /// The settings with which the device was last activated.
    plan: Option<DevicePlan>,
    device: Option<Device>,
    /// Activation failed. It is not retried until the configuration changes.
    is_unavailable: bool,
    /// Why a required device cannot be used, as last logged.
    logged_obstacle: Option<String>,
}

/// The device's settings, as derived from the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DevicePlan {
    mode: WatchdogMode,
    path: String,
    is_test: bool,
    ttl: i64,
    loop_wait: i64,
    /// The device's timeout in seconds: `ttl` minus the safety margin.
    timeout: i64,
}

impl DevicePlan {
    fn new(config: &WatchdogConfig, settings: &Dynamic) -> Self {
        let seconds = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
        let (ttl, loop_wait) = (seconds(settings.ttl), seconds(settings.loop_wait));
        // With the default margin of 5 seconds, the device would reset the machine while the agent still tries to renew
        // the lease. With this one, the deadline stops the server before that.
        let longest = if ttl < PATRONI_TTL { seconds(lease_margin(settings.ttl)) } else { i64::MAX };
        let margin = config.safety_margin.min(longest);
        Self {
            mode: config.mode,
            path: config.device.clone(),
            is_test: config.driver == "testing",
            ttl,
            loop_wait,
            timeout: if config.safety_margin == -1 { ttl / 2 } else { ttl.saturating_sub(margin) },
        }
    }

    /// The time in seconds that remains of the timeout if a cycle takes `loop_wait`. Negative: the device is not
    /// usable.
    fn slack(&self) -> i64 {
        self.timeout - self.loop_wait
    }

    fn is_required(&self) -> bool {
        self.mode == WatchdogMode::Required
    }

    /// Why the device cannot be used, although it is required.
    fn obstacle(&self) -> Option<String> {
        if !self.is_required() {
            return None;
        }
        let Self { path, ttl, loop_wait, timeout, .. } = self;
        let why = if self.slack() < 0 {
            format!("with a ttl of {ttl} s its timeout is {timeout} s, and loop_wait is {loop_wait} s")
        } else {
            format!("{path}: {}", device::access_error(path)?)
        };
        Some(format!(
            "this member does not take over, because the watchdog that watchdog.mode requires is not usable: {why}"
        ))
    }
}

impl fmt::Debug for Watchdog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watchdog").field("state", &self.state).finish_non_exhaustive()
    }
}

impl Watchdog {
    /// Creates a watchdog. `configured` returns the current configuration.
    pub fn new(configured: impl Fn() -> WatchdogConfig + Send + Sync + 'static) -> Self {
        Self { configured: Box::new(configured), state: Mutex::default() }
    }

    /// Creates a watchdog that never uses a device.
    pub fn none() -> Self {
        Self::new(|| WatchdogConfig {
            mode: WatchdogMode::Off,
            device: String::new(),
            safety_margin: 0,
            driver: String::new(),
            guard: GuardMode::Off,
        })
    }

    fn plan(&self, settings: &Dynamic) -> DevicePlan {
        DevicePlan::new(&(self.configured)(), settings)
    }

    /// Whether a device is open and its timer runs.
    pub fn is_active(&self) -> bool {
        self.state.lock().device.is_some()
    }

    /// The timeout of the device, if one is armed.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        let state = self.state.lock();
        let seconds = state.device.as_ref().and(state.plan.as_ref())?.timeout;
        Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
    }

    /// Whether the device is armed, or, unless that `is_needed` now, could be. `None`: none is configured, or the host
    /// has none and needs none.
    pub fn works(&self, settings: &Dynamic, is_needed: bool) -> Option<bool> {
        let plan = self.plan(settings);
        let is_used = plan.is_required() || (plan.mode == WatchdogMode::Automatic && Path::new(&plan.path).exists());
        let could_be_armed = || !is_needed && plan.slack() >= 0 && device::is_usable(&plan.path);
        is_used.then(|| self.is_active() || could_be_armed())
    }

    /// Returns the device's status for the rules.
    pub fn status(&self, settings: &Dynamic) -> ha::Watchdog {
        let plan = self.plan(settings);
        let mut state = self.state.lock();
        if plan.mode == WatchdogMode::Off {
            // If the watchdog is switched off, disarm it at once.
            state.disarm();
            return ha::Watchdog::Settled;
        }
        let obstacle = plan.obstacle();
        if state.logged_obstacle != obstacle {
            if let Some(why) = &obstacle {
                warn!("{why}");
            }
            state.logged_obstacle.clone_from(&obstacle);
        }
        if obstacle.is_some() {
            return ha::Watchdog::Unusable;
        }
        let is_ready = state.device.is_some()
            || (state.is_unavailable && !plan.is_required() && state.plan.as_ref() == Some(&plan));
        if is_ready { ha::Watchdog::Settled } else { ha::Watchdog::Idle }
    }

    /// Returns the status of device and guard: a required guard that is missing counts like a required device that is
    /// missing.
    pub(crate) fn status_with_guard(&self, settings: &Dynamic, guard: &guard::GuardStatus) -> ha::Watchdog {
        match ((self.configured)().guard, guard.get()) {
            (GuardMode::Off | GuardMode::On, _) | (GuardMode::Required, guard::GuardState::Watching) => {
                self.status(settings)
            }
            (GuardMode::Required, guard::GuardState::Starting) => ha::Watchdog::Idle,
            (GuardMode::Required, guard::GuardState::Missing | guard::GuardState::Off) => ha::Watchdog::Unusable,
        }
    }

    /// Waits for the guard if one is required. `false`: it is missing, and this member must not lead.
    pub(crate) async fn wait_for_guard(&self, guard: &guard::GuardStatus) -> bool {
        let deadline = Instant::now() + GUARD_LIMIT;
        while (self.configured)().guard == GuardMode::Required && guard.get() != guard::GuardState::Watching {
            if guard.get() == guard::GuardState::Missing || Instant::now() >= deadline {
                error!("Configuration requires the lease's guard, but there is none.");
                return false;
            }
            sleep(GUARD_PAUSE).await;
        }
        true
    }

    /// Activates the device. `false`: it is required but not available, and this member must not lead.
    pub fn activate(&self, settings: &Dynamic) -> bool {
        let plan = self.plan(settings);
        let mut state = self.state.lock();
        if state.device.is_some() || plan.mode == WatchdogMode::Off {
            return true;
        }
        if state.plan.as_ref() != Some(&plan) {
            state.is_unavailable = false;
        }
        state.plan = Some(plan.clone());
        state.activate(&plan)
    }

    /// Resets the device's timer after the leader key was confirmed, and applies changes of the configuration.
    pub fn keep_alive(&self, settings: &Dynamic) {
        let mut state = self.state.lock();
        if state.device.is_none() {
            return;
        }
        let plan = self.plan(settings);
        if plan.mode == WatchdogMode::Off {
            return state.disarm();
        }
        if let Err(error) = state.keep_alive(plan) {
            error!(%error, "Error while sending keepalive");
        }
    }

    /// Disarms the device: the server is no primary, or maintenance mode is on.
    pub fn disarm(&self) {
        self.state.lock().disarm();
    }
}

impl WatchdogState {
    fn activate(&mut self, plan: &DevicePlan) -> bool {
        let mut actual = None;
        if plan.slack() < 0 {
            if !std::mem::replace(&mut self.is_unavailable, true) {
                let DevicePlan { ttl, loop_wait, .. } = plan;
                warn!("Watchdog not supported because leader TTL {ttl} is less than 2x loop_wait {loop_wait}");
            }
        } else if !self.is_unavailable {
            match self.open(plan) {
                Ok(timeout) => actual = timeout,
                Err(error) => {
                    let name = device::describe(&plan.path);
                    if plan.is_required() {
                        warn!("Could not activate {name}: {error}");
                    } else {
                        debug!("Could not activate {name}: {error}");
                    }
                    self.device = None;
                    // ENXIO: the FIFO of a test has no reader yet. Retry.
                    self.is_unavailable = error.raw_os_error() != Some(nix::errno::Errno::ENXIO as i32);
                }
            }
        }
        let Some(device) = &self.device else {
            if plan.is_required() {
                error!("Configuration requires watchdog, but watchdog could not be configured.");
            }
            return !plan.is_required();
        };
        let actual = actual.unwrap_or(i64::MAX);
        if !device.can_be_disarmed() {
            warn!(
                "Watchdog implementation can't be disabled. Watchdog will trigger after Patroni loses leader key \
                 (the machine is reset then)."
            );
        }
        if actual > plan.timeout {
            let wanted = plan.timeout;
            if plan.is_required() {
                error!(
                    "Configuration requires watchdog, but a safe watchdog timeout {wanted} could not be configured. \
                     Watchdog timeout is {actual}."
                );
                self.disarm();
                self.is_unavailable = true;
                return false;
            }
            warn!("Watchdog timeout {actual} seconds does not ensure safe termination within {wanted} seconds");
        }
        if let Some(device) = &self.device {
            let (name, slack) = (device.describe(), plan.slack());
            info!("{name} activated with {actual} second timeout, timing slack {slack} seconds");
        }
        true
    }

    /// Opens the device, sets its timeout, and returns the timeout that the device reports. `None`: the device was
    /// closed again, because its timeout is too short.
    fn open(&mut self, plan: &DevicePlan) -> io::Result<Option<i64>> {
        let mut device = Device::open(&plan.path, plan.is_test)?;
        let set = if device.can_set_timeout() { device.set_timeout(plan.timeout) } else { Ok(()) };
        let actual = match set.and_then(|()| device.timeout()) {
            Ok(actual) => actual,
            Err(error) => {
                // Disarm it: its timeout is unknown.
                self.device = Some(device);
                self.disarm();
                return Err(error);
            }
        };
        let can_be_disarmed = device.can_be_disarmed();
        self.device = Some(device);
        if actual < plan.loop_wait {
            let loop_wait = plan.loop_wait;
            error!("loop_wait of {loop_wait} seconds is too long for watchdog {actual} second timeout");
            if can_be_disarmed {
                info!("Disabling watchdog due to unsafe timeout.");
                self.disarm();
                self.is_unavailable = true;
                return Ok(None);
            }
        }
        Ok(Some(actual))
    }

    fn keep_alive(&mut self, plan: DevicePlan) -> io::Result<()> {
        let Some(device) = &mut self.device else { return Ok(()) };
        device.keep_alive()?;
        let Some(before) = self.plan.clone().filter(|before| *before != plan) else { return Ok(()) };
        if (&before.path, before.is_test) != (&plan.path, plan.is_test) {
            self.plan = Some(plan.clone());
            self.disarm();
            self.is_unavailable = false;
            self.activate(&plan);
            return Ok(());
        }
        let mut set = Ok(());
        if before.timeout != plan.timeout {
            set = device.set_timeout(plan.timeout);
            if set.is_ok() {
                let (name, timeout, slack) = (device.describe(), plan.timeout, plan.slack());
                info!("{name} updated with {timeout} second timeout, timing slack {slack} seconds");
            }
        }
        // The next call tries again, unless the device has a fixed timeout.
        if set.is_ok() || !device.can_set_timeout() {
            self.plan = Some(plan);
        }
        set
    }

    fn disarm(&mut self) {
        let Some(mut device) = self.device.take() else { return };
        if !device.can_be_disarmed() {
            // Reset the timer once more, so that the administrator has the full timeout.
            let _ = device.keep_alive();
            let timeout = device.timeout().unwrap_or_default();
            warn!(
                "Watchdog implementation can't be disabled. System will reboot after {timeout} seconds when watchdog \
                 times out."
            );
        }
        if let Err(error) = device.disarm() {
            error!(%error, "Error while disabling watchdog");
        }
    }
}

#[cfg(test)]
mod tests;
