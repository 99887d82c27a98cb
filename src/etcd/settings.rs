//! The settings file of `pgherd etcd`: `pgherd init` and `pgherd join` write it, the service reads it.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use pgherd_config::yaml::{self, YamlError};
use pgherd_io::files;

/// What `pgherd etcd` needs to know about this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdSettings {
    /// The name of the host, also that of its etcd server.
    pub name: String,
    /// The address of this host that the other hosts reach.
    pub address: IpAddr,
    /// The port for clients.
    pub client_port: u16,
    /// The port for the other etcd servers.
    pub peer_port: u16,
    /// The directory of etcd's data, and of what the service remembers. Only its user may read it.
    pub directory: PathBuf,
    /// The file with the client URLs of the voting servers, one per line. The service keeps it up to date.
    pub servers_file: PathBuf,
    /// The CA's certificate.
    pub ca_file: PathBuf,
    /// This host's certificate, with which it is a server and a client.
    pub cert_file: PathBuf,
    /// The key of `cert_file`.
    pub key_file: PathBuf,
}

/// Why a settings file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// It cannot be read.
    #[error("{}: {cause}. `pgherd init` and `pgherd join` write this file", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The reason.
        cause: io::Error,
    },
    /// It is not valid YAML.
    #[error("{}: {cause}", path.display())]
    Yaml {
        /// The file.
        path: PathBuf,
        /// The error with its position.
        cause: YamlError,
    },
    /// A setting is missing, unknown or invalid.
    #[error("{}: {cause}. Correct this setting", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        cause: serde_json::Error,
    },
}

/// The comment above each setting in the written file.
const COMMENTS: [(&str, &str); 9] = [
    ("name", "The name of this host, also that of its etcd server"),
    ("address", "The address of this host that the other hosts reach"),
    ("client_port", "etcd's port for clients"),
    ("peer_port", "etcd's port for the other etcd servers"),
    ("directory", "etcd's data"),
    ("servers_file", "The addresses of all etcd servers; the service keeps this file up to date"),
    ("ca_file", "The certificates: both ports accept only clients with a certificate of this CA"),
    ("cert_file", ""),
    ("key_file", ""),
];

impl EtcdSettings {
    /// The settings file, with comments.
    pub fn to_yaml(&self) -> String {
        let mut text = "# The etcd server of this host, which `pgherd etcd` runs.\n".to_owned();
        let document = serde_json::to_value(self).unwrap_or_default();
        for (key, comment) in COMMENTS {
            if !comment.is_empty() {
                text += &format!("\n# {comment}\n");
            }
            text += &yaml::write(&serde_json::json!({key: document[key]}), false);
        }
        text
    }

    /// Reads a settings file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or if a setting is missing, unknown or invalid.
    pub fn read(path: &Path) -> Result<Self, SettingsError> {
        let name = || path.to_owned();
        let text = files::read_small(path).map_err(|cause| SettingsError::Unreadable { path: name(), cause })?;
        let document = yaml::read(&text).map_err(|cause| SettingsError::Yaml { path: name(), cause })?;
        // A name such as `1234` is a number in YAML.
        let document = match document {
            Value::Object(mut settings) => {
                if let Some(number @ Value::Number(_)) = settings.get("name") {
                    let text = number.to_string();
                    settings.insert("name".to_owned(), Value::String(text));
                }
                Value::Object(settings)
            }
            other => other,
        };
        serde_json::from_value(document).map_err(|cause| SettingsError::Invalid { path: name(), cause })
    }

    /// The URL for clients, as this host's server announces it.
    pub fn client_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address, self.client_port))
    }

    /// The URL for the other etcd servers.
    pub fn peer_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.address, self.peer_port))
    }

    /// The file that exists since this host was added to the list of hosts. If the list then lacks the host, it was
    /// removed from the cluster.
    pub fn registration_file(&self) -> PathBuf {
        self.directory.join("registered")
    }

    /// The file with the version of etcd that has last worked on this host.
    pub(super) fn version_file(&self) -> PathBuf {
        self.directory.join("version")
    }

    /// The copy of that version's program.
    pub(super) fn kept_program(&self) -> PathBuf {
        self.directory.join("program")
    }
}

/// The file beside the list of servers with which `pgherdctl dcs recover` makes its request.
pub(super) fn recovery_file(servers_file: &Path) -> PathBuf {
    servers_file.with_extension("recover")
}

/// Lets a host that was removed from a cluster join one again: the service adds it to the list of hosts at its next
/// start.
pub fn forget_removal(settings: &EtcdSettings) -> io::Result<()> {
    match fs::remove_file(settings.registration_file()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}
