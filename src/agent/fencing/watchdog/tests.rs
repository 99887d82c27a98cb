//! Tests with a FIFO in place of the device.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;

use super::*;

struct Fixture {
    _dir: tempfile::TempDir,
    reader: Option<File>,
    config: Arc<Mutex<WatchdogConfig>>,
    settings: Dynamic,
    watchdog: Watchdog,
}

fn fixture(mode: WatchdogMode) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let reader = OpenOptions::new().read(true).custom_flags(nix::fcntl::OFlag::O_NONBLOCK.bits()).open(&path).unwrap();
    let config = Arc::new(Mutex::new(WatchdogConfig {
        mode,
        device: path.display().to_string(),
        safety_margin: 5,
        driver: "testing".into(),
        guard: pgherd_config::GuardMode::On,
    }));
    let shared = Arc::clone(&config);
    let watchdog = Watchdog::new(move || shared.lock().clone());
    let mut settings = Dynamic::default();
    (settings.ttl, settings.loop_wait) = (Duration::from_secs(21), Duration::from_secs(10));
    Fixture { _dir: dir, reader: Some(reader), config, settings, watchdog }
}

impl Fixture {
    /// Returns everything that was written since the last call.
    fn written(&mut self) -> String {
        let mut bytes = Vec::new();
        // The read ends if there is no writer, and with an error if it would block.
        let _ = self.reader.as_mut().unwrap().read_to_end(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    fn configure(&self, change: impl FnOnce(&mut WatchdogConfig)) {
        change(&mut self.config.lock());
    }

    fn status(&self) -> ha::Watchdog {
        self.watchdog.status(&self.settings)
    }

    fn activate(&self) -> bool {
        self.watchdog.activate(&self.settings)
    }
}

#[test]
fn the_device_is_activated_kept_alive_adjusted_and_disarmed() {
    let mut fixture = fixture(WatchdogMode::Automatic);
    assert_eq!(fixture.status(), ha::Watchdog::Idle);
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "", "an inactive device gets no keepalive");
    assert!(fixture.activate() && fixture.activate());
    assert_eq!((fixture.status(), fixture.written().as_str()), (ha::Watchdog::Settled, "Ctimeout=16\n"));
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "1");
    fixture.settings.ttl = Duration::from_secs(20);
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "1Ctimeout=15\n");
    fixture.configure(|config| config.safety_margin = -1);
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "1Ctimeout=10\n");
    fixture.watchdog.disarm();
    fixture.watchdog.disarm();
    assert_eq!((fixture.written().as_str(), fixture.watchdog.is_active()), ("V", false));
    assert!(fixture.activate());
    assert_eq!(fixture.written(), "Ctimeout=10\n");
}

#[test]
fn a_timeout_that_the_device_did_not_accept_is_set_later() {
    let mut fixture = fixture(WatchdogMode::Automatic);
    assert!(fixture.activate());
    fixture.written();
    // Fill the FIFO except for a few bytes of its last page: a keepalive still fits, the longer command does not.
    let (path, flags) = (fixture.config.lock().device.clone(), nix::fcntl::OFlag::O_NONBLOCK.bits());
    let mut writer = OpenOptions::new().write(true).custom_flags(flags).open(path).unwrap();
    let page_size = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).unwrap().unwrap();
    let mut page = vec![b' '; usize::try_from(page_size).unwrap()];
    while matches!(writer.write(&page), Ok(written) if written > 0) {}
    fixture.reader.as_mut().unwrap().read_exact(&mut page).unwrap();
    writer.write_all(&page[5..]).unwrap();
    fixture.settings.ttl = Duration::from_secs(20);
    fixture.watchdog.keep_alive(&fixture.settings);
    assert!(fixture.written().ends_with(" 1"));
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "1Ctimeout=15\n");
}

#[test]
fn turning_it_off_does_not_wait_for_the_next_confirmation() {
    let mut fixture = fixture(WatchdogMode::Required);
    assert!(fixture.activate());
    fixture.configure(|config| config.mode = WatchdogMode::Off);
    assert_eq!(fixture.status(), ha::Watchdog::Settled);
    assert!(fixture.written().ends_with('V'));
    assert!(fixture.activate() && !fixture.watchdog.is_active());
}

#[test]
fn another_device_is_opened_at_the_next_confirmation() {
    let mut fixture = fixture(WatchdogMode::Required);
    assert!(fixture.activate());
    let before = fixture.config.lock().device.clone();
    let other = format!("{before}2");
    nix::unistd::mkfifo(other.as_str(), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut reader =
        OpenOptions::new().read(true).custom_flags(nix::fcntl::OFlag::O_NONBLOCK.bits()).open(&other).unwrap();
    fixture.configure(|config| config.device = other);
    fixture.watchdog.keep_alive(&fixture.settings);
    assert_eq!(fixture.written(), "Ctimeout=16\n1V");
    let mut bytes = [0; 64];
    let n = reader.read(&mut bytes).unwrap();
    assert_eq!(&bytes[..n], b"Ctimeout=16\n");
}

#[test]
fn a_required_device_that_is_missing_prevents_leading() {
    let mut fixture = fixture(WatchdogMode::Required);
    let path = fixture.config.lock().device.clone();
    fixture.configure(|config| config.device = "/nowhere/watchdog".into());
    assert_eq!((fixture.status(), fixture.activate()), (ha::Watchdog::Unusable, false));
    fixture.configure(|config| config.mode = WatchdogMode::Automatic);
    assert_eq!(fixture.status(), ha::Watchdog::Idle);
    assert!(fixture.activate());
    assert_eq!(fixture.status(), ha::Watchdog::Settled, "it was tried");
    // A regular file accepts no `ioctl`.
    let file = format!("{path}.txt");
    std::fs::write(&file, "").unwrap();
    fixture.configure(|config| (config.device, config.driver) = (file, "default".into()));
    assert!(fixture.activate() && !fixture.watchdog.is_active());
    fixture.configure(|config| config.mode = WatchdogMode::Required);
    assert!(!fixture.activate() && !fixture.activate());
    // A changed configuration is tried again.
    fixture.configure(|config| (config.device, config.driver) = (path, "testing".into()));
    assert!(fixture.activate() && fixture.watchdog.is_active());
    assert_eq!(fixture.written(), "Ctimeout=16\n");
}

#[test]
fn the_log_says_why_a_required_device_cannot_be_used() {
    let mut fixture = fixture(WatchdogMode::Required);
    let logged = |fixture: &Fixture| {
        fixture.status();
        fixture.watchdog.state.lock().logged_obstacle.clone().unwrap_or_default()
    };
    assert_eq!(logged(&fixture), "");
    fixture.settings.loop_wait = Duration::from_secs(17);
    let text = logged(&fixture);
    assert!(text.ends_with("with a ttl of 21 s its timeout is 16 s, and loop_wait is 17 s"), "{text}");
    fixture.settings.loop_wait = Duration::from_secs(10);
    fixture.configure(|config| config.device = "/nowhere/watchdog".into());
    let text = logged(&fixture);
    assert!(text.contains("/nowhere/watchdog: No such file or directory"), "{text}");
    fixture.configure(|config| config.mode = WatchdogMode::Automatic);
    assert_eq!(logged(&fixture), "");
}

#[test]
fn a_timeout_shorter_than_loop_wait_is_not_used() {
    let mut fixture = fixture(WatchdogMode::Required);
    fixture.settings.loop_wait = Duration::from_secs(17);
    assert_eq!((fixture.status(), fixture.activate()), (ha::Watchdog::Unusable, false));
    fixture.configure(|config| config.mode = WatchdogMode::Automatic);
    assert!(fixture.activate() && !fixture.watchdog.is_active());
    assert_eq!(fixture.written(), "");
    fixture.settings.loop_wait = Duration::from_secs(16);
    assert!(fixture.activate() && fixture.watchdog.is_active());
}

/// The timing of generated configurations. A renewal may fail for `retry_timeout`, and then the members have a sixth of
/// `ttl` to agree in failsafe mode.
#[test]
fn a_short_dcs_outage_does_not_reset_the_machine() {
    let config = fixture(WatchdogMode::Automatic).config.lock().clone();
    for (ttl, loop_wait, retry_timeout, expected) in [(10, 2, 4, 9), (15, 3, 6, 13), (20, 5, 5, 15)] {
        let [ttl, loop_wait] = [ttl, loop_wait].map(Duration::from_secs);
        let timeout = DevicePlan::new(&config, &Dynamic { ttl, loop_wait, ..Dynamic::default() }).timeout;
        assert_eq!(timeout, expected);
        let confirmed_after = loop_wait + Duration::from_secs(retry_timeout) + ttl / 6;
        assert!(confirmed_after < Duration::from_secs(timeout.unsigned_abs()), "{ttl:?}");
    }
}

#[test]
fn activation_is_retried_until_the_fifo_has_a_reader() {
    let mut fixture = fixture(WatchdogMode::Required);
    fixture.reader = None;
    assert!(!fixture.activate());
    let path = fixture.config.lock().device.clone();
    fixture.reader =
        Some(OpenOptions::new().read(true).custom_flags(nix::fcntl::OFlag::O_NONBLOCK.bits()).open(path).unwrap());
    assert!(fixture.activate());
    assert_eq!(fixture.written(), "Ctimeout=16\n");
}

#[test]
fn a_device_that_is_not_armed_on_the_leader_does_not_work() {
    let fixture = fixture(WatchdogMode::Automatic);
    let works = |is_needed| fixture.watchdog.works(&fixture.settings, is_needed);
    assert_eq!((works(false), works(true)), (Some(true), Some(false)));
    assert!(fixture.activate());
    assert_eq!(works(true), Some(true));
    fixture.watchdog.disarm();
    fixture.configure(|config| config.device = "/nowhere/watchdog".into());
    assert_eq!((works(false), works(true)), (None, None), "the host has none");
    fixture.configure(|config| config.mode = WatchdogMode::Required);
    assert_eq!((works(false), works(true)), (Some(false), Some(false)));
    fixture.configure(|config| config.mode = WatchdogMode::Off);
    assert_eq!(works(true), None);
}
