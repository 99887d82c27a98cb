//! Notifies systemd of the agent's state: ready, reloading, stopping, and that it still works. Does nothing unless
//! `NOTIFY_SOCKET` names a socket. Never blocks.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use tracing::{debug, warn};

use pgherd_cluster::printable;
use pgherd_config::overlay::EnvVars;

/// Time between two updates of the status.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// The variable with the socket's name. Child processes must not inherit it: systemd expects messages from the agent
/// only.
pub const VARIABLE: &str = "NOTIFY_SOCKET";

/// Returns the socket's name; `None` if there is none.
pub fn socket_name(environment: &EnvVars) -> Option<String> {
    environment.get(VARIABLE).filter(|name| !name.is_empty()).cloned()
}

/// Returns how often systemd must hear from this process: twice within `WatchdogSec=` of the unit. `None`: systemd does
/// not expect it.
pub fn watchdog_interval(environment: &EnvVars) -> Option<Duration> {
    let number = |name: &str| environment.get(name).and_then(|text| text.parse::<u64>().ok());
    // The variables may have been inherited from another service.
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    number("WATCHDOG_USEC").filter(|micros| is_ours && *micros > 0).map(|micros| Duration::from_micros(micros) / 2)
}

/// The connection to systemd.
pub struct Notify {
    socket: Option<UnixDatagram>,
    watchdog_interval: Option<Duration>,
}

impl Notify {
    /// Opens the socket, a path or an abstract name (`@name`). Must be called after the log is started, which reports
    /// errors.
    pub fn new(name: Option<&str>) -> Self {
        let socket = name.and_then(|name| {
            let opened = open(name);
            opened.inspect_err(|error| warn!("systemd cannot be notified: {VARIABLE}={name}: {error}")).ok()
        });
        Self { socket, watchdog_interval: None }
    }

    /// Sets the result of [`watchdog_interval`].
    pub fn with_watchdog(mut self, interval: Option<Duration>) -> Self {
        self.watchdog_interval = interval;
        self
    }

    /// Notifies systemd regularly for as long as the agent `works`. systemd kills an agent that is silent for too long,
    /// and starts it again. Returns at once if systemd does not expect this.
    pub async fn keep_alive(&self, works: impl Fn() -> bool) {
        let Some(interval) = self.watchdog_interval.filter(|_| self.socket.is_some()) else { return };
        loop {
            let is_working = works();
            if is_working {
                self.send("WATCHDOG=1");
            }
            // With the whole interval, one late cycle of the loop would be enough for systemd to kill the agent.
            tokio::time::sleep(if is_working { interval } else { interval / 10 }).await;
        }
    }

    /// Keeps the line of `systemctl status` up to date. Returns at once if there is no systemd.
    pub async fn show_status(&self, status: impl Fn() -> String) {
        while self.socket.is_some() {
            tokio::time::sleep(STATUS_INTERVAL).await;
            self.send(&format!("STATUS={}", printable::line(&status())));
        }
    }

    /// The agent is ready, after the start or a reload.
    pub fn ready(&self) {
        self.send(&format!(
            "READY=1\nMAINPID={}\nSTATUS=pgherd {} is running",
            std::process::id(),
            pgherd_cluster::VERSION
        ));
    }

    /// A reload has started.
    pub fn reloading(&self) {
        // The time tells systemd to which reload the message belongs.
        let micros =
            clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(0, |now| now.tv_sec() * 1_000_000 + now.tv_nsec() / 1000);
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={micros}\nSTATUS=reading the configuration again"));
    }

    /// The agent is shutting down.
    pub fn stopping(&self) {
        self.send("STOPPING=1\nSTATUS=stopping PostgreSQL");
    }

    /// Sends lines such as `READY=1`.
    pub fn send(&self, message: &str) {
        let Some(socket) = &self.socket else { return };
        if let Err(error) = socket.send(message.as_bytes()) {
            debug!("a message to systemd was not sent: {message:?}: {error}");
        }
    }
}

fn open(name: &str) -> io::Result<UnixDatagram> {
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect_addr(&address)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    fn opened(name: &str) -> Notify {
        Notify::new(socket_name(&EnvVars::from([(VARIABLE.to_owned(), name.to_owned())])).as_deref())
    }

    #[test]
    fn sockets_with_a_path_and_abstract_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let by_path = UnixDatagram::bind(&path).unwrap();
        let name = format!("pgherd-test-{}", std::process::id());
        let by_name = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        for (notify, socket) in [(opened(&path.display().to_string()), by_path), (opened(&format!("@{name}")), by_name)]
        {
            notify.ready();
            assert!(received(&socket).starts_with(&format!("READY=1\nMAINPID={}\n", std::process::id())));
            notify.reloading();
            let message = received(&socket);
            let micros = message.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").unwrap().lines().next().unwrap();
            assert!(micros.parse::<u64>().unwrap() > 0, "{message}");
            notify.stopping();
            assert!(received(&socket).starts_with("STOPPING=1\n"));
        }
    }

    #[test]
    fn a_socket_without_a_reader_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify").display().to_string();
        opened(&path).ready();
        let socket = UnixDatagram::bind(&path).unwrap();
        let notify = opened(&path);
        (0..10_000).for_each(|_| notify.ready());
        drop(socket);
        notify.stopping();
        Notify::new(None).ready();
        assert_eq!(socket_name(&EnvVars::from([(VARIABLE.to_owned(), String::new())])), None);
    }

    #[test]
    fn only_the_process_that_systemd_watches_has_an_interval() {
        let interval = |variables: &[(&str, &str)]| {
            let text = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            watchdog_interval(&variables.iter().map(text).collect())
        };
        let (own, minute) = (std::process::id().to_string(), ("WATCHDOG_USEC", "60000000"));
        assert_eq!(interval(&[minute]), Some(Duration::from_secs(30)));
        assert_eq!(interval(&[minute, ("WATCHDOG_PID", &own)]), Some(Duration::from_secs(30)));
        assert_eq!(interval(&[minute, ("WATCHDOG_PID", "1")]), None);
        assert_eq!((interval(&[]), interval(&[("WATCHDOG_USEC", "0")])), (None, None));
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_does_not_work_is_silent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let interval = Duration::from_secs(10);
        let notify = opened(&path.display().to_string()).with_watchdog(Some(interval));
        let works = AtomicBool::new(true);
        let messages = async {
            tokio::time::sleep(interval / 2).await;
            assert_eq!(received(&socket), "WATCHDOG=1");
            tokio::time::sleep(interval).await;
            assert_eq!(received(&socket), "WATCHDOG=1");
            works.store(false, Ordering::SeqCst);
            tokio::time::sleep(interval * 10).await;
            socket.set_nonblocking(true).unwrap();
            assert!(socket.recv(&mut [0; 16]).is_err());
            works.store(true, Ordering::SeqCst);
            tokio::time::sleep(interval / 5).await;
            assert_eq!(received(&socket), "WATCHDOG=1", "it works again");
        };
        tokio::select! {
            () = notify.keep_alive(|| works.load(Ordering::SeqCst)) => panic!("it never ends"),
            () = messages => {}
        }
        Notify::new(None).with_watchdog(Some(interval)).keep_alive(|| true).await;
    }
}
