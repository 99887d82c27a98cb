//! Probes this host for `--validate-config` and generated configurations: ports, servers, directories, programs,
//! addresses.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pgherd_config::schema::{HostFacts, PathKind};
use pgherd_io::files;
use pgherd_postgres::{installation, version};

/// Timeout for a TCP connection. A server that does not answer within it counts as unreachable.
const CONNECT_LIMIT: Duration = Duration::from_secs(3);

/// The host that the program runs on.
pub(crate) struct HostProbe;

impl HostFacts for HostProbe {
    fn is_taken(&self, hosts: &[&str], port: u16) -> Result<bool, String> {
        let hosts: &[&str] = if hosts.contains(&"*") { &["0.0.0.0", "::"] } else { hosts };
        for host in hosts {
            if resolve(host.trim(), port)?.iter().any(answers) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_reachable(&self, host: &str, port: u16) -> Result<bool, String> {
        Ok(resolve(host, port)?.iter().any(answers))
    }

    fn path_kind(&self, path: &str) -> PathKind {
        let Ok(metadata) = fs::metadata(path) else { return PathKind::Nothing };
        if !metadata.is_dir() {
            return PathKind::File;
        }
        let is_something = |name: &str| !name.starts_with('.') && name != "lost+found";
        let mut entries = fs::read_dir(path).into_iter().flatten().flatten();
        if entries.any(|entry| is_something(&entry.file_name().to_string_lossy())) {
            PathKind::Directory
        } else {
            PathKind::EmptyDirectory
        }
    }

    fn read(&self, path: &str) -> Option<String> {
        files::read_small(Path::new(path)).ok()
    }

    fn has_program(&self, name: &str, dir: Option<&str>) -> bool {
        find_program(name, dir).is_some()
    }

    fn server_version(&self, program: &str, dir: Option<&str>) -> Option<String> {
        server_version(program, dir).ok().map(|found| version::show(version::major(found)))
    }
}

fn answers(address: &SocketAddr) -> bool {
    TcpStream::connect_timeout(address, CONNECT_LIMIT).is_ok()
}

fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    let found = (host, port).to_socket_addrs().map_err(|error| format!("the name '{host}' is unknown: {error}"))?;
    Ok(found.collect())
}

/// The address from which this host sends to `destination`. For an own address, it is the same one.
pub(crate) fn source_address(destination: IpAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    // A UDP socket that is only connected sends nothing.
    socket.connect((destination, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Finds an executable file the way the agent does: in `dir`, or else on `PATH`.
pub(crate) fn find_program(name: &str, dir: Option<&str>) -> Option<PathBuf> {
    let is_executable =
        |path: &PathBuf| fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    match dir.filter(|dir| !dir.is_empty()) {
        Some(dir) => Some(Path::new(dir).join(name)).filter(is_executable),
        None => installation::find_program(name).filter(is_executable),
    }
}

/// Returns the version that `PROGRAM --version` prints, in PostgreSQL's numeric form (150018).
pub fn server_version(program: &str, dir: Option<&str>) -> Result<u32, String> {
    let location = dir.filter(|dir| !dir.is_empty()).unwrap_or("PATH");
    let path = find_program(program, dir).ok_or_else(|| {
        format!("Failed to get postgres version: there is no program '{program}' in {location}; set postgresql.bin_dir")
    })?;
    let output = Command::new(&path).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("Failed to get postgres version: {}: {error}", path.display()))?;
    version::parse(&String::from_utf8_lossy(&output.stdout))
        .ok_or_else(|| format!("Failed to get postgres version: {} --version names none", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_ports_in_use() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(HostProbe.is_taken(&["127.0.0.1"], port), Ok(true));
        assert_eq!(HostProbe.is_taken(&["*"], port), Ok(true));
        assert_eq!(HostProbe.is_reachable("localhost", port), Ok(true));
        // No other program uses this address, so the port stays free.
        let own = "127.0.0.77";
        let port = std::net::TcpListener::bind((own, 0)).unwrap().local_addr().unwrap().port();
        assert_eq!(HostProbe.is_taken(&[own], port), Ok(false));
        assert!(HostProbe.is_taken(&["no such host"], port).unwrap_err().contains("no such host"));
    }

    #[test]
    fn ignores_hidden_files_in_empty_directories() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        assert_eq!(HostProbe.path_kind(&path("none")), PathKind::Nothing);
        fs::create_dir(path("lost+found")).unwrap();
        fs::write(path(".hidden"), "").unwrap();
        assert_eq!(HostProbe.path_kind(&path("")), PathKind::EmptyDirectory);
        fs::write(path("file"), "").unwrap();
        assert_eq!(
            (HostProbe.path_kind(&path("")), HostProbe.path_kind(&path("file"))),
            (PathKind::Directory, PathKind::File)
        );
    }

    #[test]
    fn a_program_must_be_executable() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().display().to_string();
        fs::write(dir.path().join("tool"), "").unwrap();
        assert!(!HostProbe.has_program("tool", Some(&place)));
        fs::set_permissions(dir.path().join("tool"), fs::Permissions::from_mode(0o755)).unwrap();
        assert!(HostProbe.has_program("tool", Some(&place)));
        assert!(server_version("postgres", Some(&place)).unwrap_err().contains("postgresql.bin_dir"));
    }
}
