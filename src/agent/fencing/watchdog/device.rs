//! The watchdog device: the kernel's, or in tests a FIFO that the test reads.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};

use super::ioctl;

/// The default path, which the log does not mention.
const DEFAULT_PATH: &str = "/dev/watchdog";

/// The name of a device in the log while it is closed.
const GENERIC_NAME: &str = "Linux watchdog device";

/// `WDIOF_SETTIMEOUT`: the timeout can be set.
const CAN_SET_TIMEOUT: u32 = 0x80;

/// `WDIOF_MAGICCLOSE`: writing `V` before closing disarms the device.
const CAN_BE_DISARMED: u32 = 0x100;

/// Timeouts that the kernel accepts, in seconds.
const TIMEOUTS: std::ops::RangeInclusive<i64> = 1..=65_534;

/// The initial timeout of a test's FIFO, in seconds.
const TEST_TIMEOUT: i64 = 60;

/// An open device. Its timer starts when it is opened.
#[derive(Debug)]
pub(super) struct Device {
    file: File,
    path: String,
    kind: DeviceKind,
    options: u32,
    identity: String,
    firmware: u32,
}

#[derive(Debug)]
enum DeviceKind {
    Linux,
    Fifo { timeout: i64 },
}

/// Returns the name of a closed device for the log.
pub(super) fn describe(path: &str) -> String {
    format!("{GENERIC_NAME}{}", location(path))
}

fn location(path: &str) -> String {
    if path == DEFAULT_PATH { String::new() } else { format!(" at {path}") }
}

/// Whether the device can be opened. Does not open it, because that would start its timer.
pub(super) fn is_usable(path: &str) -> bool {
    access_error(path).is_none()
}

/// Why the device cannot be opened; `None`: it can.
pub(super) fn access_error(path: &str) -> Option<io::Error> {
    nix::unistd::access(path, nix::unistd::AccessFlags::W_OK).err().map(io::Error::from)
}

impl Device {
    /// Opens the device. No child process inherits the descriptor: an open copy would prevent the device from being
    /// closed.
    pub(super) fn open(path: &str, is_test: bool) -> io::Result<Self> {
        // Do not block on a FIFO without a reader. The standard library always sets close-on-exec.
        let flags = nix::fcntl::OFlag::O_NONBLOCK.bits();
        let file = OpenOptions::new().write(true).custom_flags(flags).open(path)?;
        if !is_test && !file.metadata()?.file_type().is_char_device() {
            return Err(io::Error::other("it is not a character device"));
        }
        let mut device = Self {
            file,
            path: path.to_owned(),
            kind: if is_test { DeviceKind::Fifo { timeout: TEST_TIMEOUT } } else { DeviceKind::Linux },
            options: CAN_SET_TIMEOUT | CAN_BE_DISARMED,
            identity: "Watchdog test reader".to_owned(),
            firmware: 0,
        };
        if !is_test {
            let info = ioctl::support(&device.file).inspect_err(|_| {
                // The timer runs already: disarm it. If this fails too, the device is no watchdog.
                let _ = (&device.file).write_all(b"V");
            })?;
            device.options = info.options;
            device.firmware = info.firmware;
            let end = info.identity.iter().position(|byte| *byte == 0).unwrap_or(info.identity.len());
            device.identity = String::from_utf8_lossy(&info.identity[..end]).into_owned();
        }
        Ok(device)
    }

    pub(super) fn describe(&self) -> String {
        let firmware = if self.firmware == 0 { String::new() } else { format!(" (firmware {})", self.firmware) };
        format!("{}{firmware}{}", self.identity, location(&self.path))
    }

    pub(super) fn can_be_disarmed(&self) -> bool {
        self.options & CAN_BE_DISARMED != 0
    }

    pub(super) fn can_set_timeout(&self) -> bool {
        self.options & CAN_SET_TIMEOUT != 0
    }

    pub(super) fn set_timeout(&mut self, seconds: i64) -> io::Result<()> {
        match &mut self.kind {
            DeviceKind::Fifo { timeout } => {
                self.file.write_all(format!("Ctimeout={seconds}\n").as_bytes())?;
                *timeout = seconds;
                Ok(())
            }
            DeviceKind::Linux => match i32::try_from(seconds) {
                Ok(number) if TIMEOUTS.contains(&seconds) => ioctl::set_timeout(&self.file, number),
                _ => Err(io::Error::other(format!(
                    "Invalid timeout {seconds}. Supported values are between {} and {}",
                    TIMEOUTS.start(),
                    TIMEOUTS.end()
                ))),
            },
        }
    }

    pub(super) fn timeout(&self) -> io::Result<i64> {
        match self.kind {
            DeviceKind::Fifo { timeout } => Ok(timeout),
            DeviceKind::Linux => ioctl::timeout(&self.file).map(i64::from),
        }
    }

    pub(super) fn keep_alive(&mut self) -> io::Result<()> {
        self.file.write_all(b"1")
    }

    /// Closes the device without a reset of the machine, if the device supports that.
    pub(super) fn disarm(mut self) -> io::Result<()> {
        self.file.write_all(b"V")
    }
}
