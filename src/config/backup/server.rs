//! `backup.server`: how the leader reaches this member's files for a backup.

use crate::address::split_one_host_port;
use crate::reader::Section;

/// pgBackRest's default port.
const PORT: u16 = 8432;

/// Addresses on which a server can listen, but at which no other host can reach it.
const WILDCARDS: [&str; 3] = ["*", "0.0.0.0", "::"];

/// The settings of pgBackRest's TLS server. The leader also uses the certificate as a client of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupServerConfig {
    /// Address and port to listen on.
    pub listen: (String, u16),
    /// Host and port at which the leader reaches the server. The certificate must be valid for this host.
    pub connect_address: (String, u16),
    /// The certificate of this member.
    pub certfile: String,
    /// Its key. pgBackRest refuses a file that others can read.
    pub keyfile: String,
    /// The CA of the members' certificates.
    pub cafile: String,
    /// Common names of the certificates with which clients are accepted. Empty: only the name in the own certificate.
    pub clients: Vec<String>,
}

impl BackupServerConfig {
    /// `None` when the section is missing or invalid; in that case a finding describes the problem.
    pub(super) fn read(section: &Section<'_>) -> Option<Self> {
        const EFFECT: &str = "backups do not use other members";
        section.map()?;
        let required = |key: &str| {
            let value = section.text(key);
            if value.is_none() {
                section.warn(key, format!("{} is missing; {EFFECT}", section.path_of(key)));
            }
            value
        };
        // Read all of them first, so that every missing setting is reported.
        let [listen, certfile, keyfile, cafile] = ["listen", "certfile", "keyfile", "cafile"].map(required);
        let address = |key: &str, text: &str| {
            let address = split_one_host_port(text, PORT);
            if address.is_none() {
                section.reject_value(key, &format!("is not host:port; {EFFECT}"));
            }
            address
        };
        let listen = address("listen", &listen?)?;
        let connect_address = match section.text("connect_address") {
            Some(text) => address("connect_address", &text)?,
            None => listen.clone(),
        };
        if WILDCARDS.contains(&connect_address.0.as_str()) {
            let message = "is not an address of one host; set backup.server.connect_address to this node's host name";
            section.warn("connect_address", format!("'{}' {message}; {EFFECT}", connect_address.0));
            return None;
        }
        let clients = section.texts("clients").unwrap_or_default();
        Some(Self { listen, connect_address, certfile: certfile?, keyfile: keyfile?, cafile: cafile?, clients })
    }
}
