//! What keeps etcd from running on this host, apart from its data.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, TcpListener};

use super::settings::EtcdSettings;
use pgherd_io::files;
use pgherd_io::interfaces::is_own;

/// etcd allocates its current and its next WAL file in full, with 64 MB each.
const NEEDED_BYTES: u64 = 128 << 20;

/// Why etcd cannot run here.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "the address {0} is not on this host, so this service changes nothing until it is. If this host is a copy of \
         another one, stop the service here; if its address has changed, repeat its `pgherd init` or `pgherd join` \
         with --address"
    )]
    ForeignAddress(IpAddr),
    #[error("etcd cannot listen at {0}: {1}. This service changes nothing until the program that uses it has ended")]
    UsedPort(SocketAddr, String),
    #[error("etcd cannot write to {0}: {1}. Its server is not replaced; repair that file system, or free space on it")]
    Disk(String, String),
    #[error("the program etcd does not run. Its server is not replaced; see what `etcd --version` prints")]
    Program,
    #[error("{0}")]
    Version(String),
}

impl Obstacle {
    /// Whether the server of this host may be running elsewhere, so that a start could make it a second one.
    pub(super) fn forbids_start(&self) -> bool {
        match self {
            Self::ForeignAddress(_) | Self::UsedPort(..) => true,
            Self::Disk(..) | Self::Program | Self::Version(_) => false,
        }
    }
}

/// Checks address, ports and disk. Only meaningful while this service runs no etcd.
pub(super) fn find(settings: &EtcdSettings) -> Option<Obstacle> {
    if !is_own(settings.address) {
        return Some(Obstacle::ForeignAddress(settings.address));
    }
    for port in [settings.client_port, settings.peer_port] {
        let address = SocketAddr::new(settings.address, port);
        match TcpListener::bind(address) {
            Ok(_) => {}
            // An interface has an IPv6 address some time before it can be used.
            Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
                return Some(Obstacle::ForeignAddress(settings.address));
            }
            Err(error) => return Some(Obstacle::UsedPort(address, error.to_string())),
        }
    }
    let directory = &settings.directory;
    let problem = match tempfile::tempfile_in(directory).and_then(|mut file| file.write_all(b"test")) {
        Err(error) => error.kind().to_string(),
        Ok(()) if files::free_bytes(directory)? < NEEDED_BYTES => {
            format!("less than {} MB are free", NEEDED_BYTES >> 20)
        }
        Ok(()) => return None,
    };
    Some(Obstacle::Disk(directory.display().to_string(), problem))
}
