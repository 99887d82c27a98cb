//! Invitations: with the token of one, a new host joins a cluster.
//!
//! A token contains the first half of the SHA-256 of the CA's certificate, by which the new host recognises the
//! cluster before it sends anything; the time until which it is valid; and a proof that only the owner of the CA's key
//! can make. Every member has this key, so each can check a token without a request to the DCS. There,
//! [a record](pgherd_cluster::operations::invitations) counts its uses.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use pgherd_cluster::citus::joining::GroupState;
use pgherd_cluster::operations::invitations::InvalidInvitation;
use pgherd_io::tls::{self, TlsError};

/// Length of the CA's fingerprint and of the proof in a token, in bytes.
const HALF: usize = 16;

/// The variable from which `pgherd join` takes its token. Unlike an argument, other users of the host cannot read it.
pub const TOKEN_VARIABLE: &str = "PGHERD_TOKEN";

/// Returns the shell command with which a host joins. Some scripts take the token from the variable and others from
/// `--token`, so a line for a script has both. `pgherd join` removes the option from its arguments at once.
pub fn join_command(token: &str, arguments: &str, is_for_script: bool) -> String {
    let option = if is_for_script { format!(" --token {token}") } else { String::new() };
    format!("{TOKEN_VARIABLE}={token} pgherd join {arguments}{option}")
}

/// The status code for a group or site that is missing or does not fit. The text names the next step.
pub const WRONG_GROUP: u16 = 412;

/// A token that a new host presents. It is a secret, so it has no `Debug`.
pub struct Invitation {
    ca: [u8; HALF],
    /// In seconds since the epoch.
    until: u32,
    proof: [u8; HALF],
}

/// The text is no token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a complete token: a token has 48 letters, digits, `-` and `_`")]
pub struct NoToken;

/// The certificate authority (CA) of a cluster. Its key signs the invitations.
pub struct Authority {
    ca: [u8; HALF],
    key: String,
}

/// Why this host cannot invite others.
#[derive(Debug, thiserror::Error)]
pub enum NoAuthority {
    /// The configuration names no CA.
    #[error("the configuration names no CA (`ctl.cacert`), so no other host can recognise this cluster")]
    NoCa,
    /// The CA's certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// The key cannot be read.
    #[error("the key of the CA cannot be read: {}: {cause}", path.display())]
    Key {
        /// The key's file.
        path: PathBuf,
        /// The reason.
        cause: std::io::Error,
    },
}

impl Authority {
    /// The file with the key of this CA: beside the certificate, with the extension `key`.
    pub fn key_file(cacert: &str) -> PathBuf {
        Path::new(cacert).with_extension("key")
    }

    /// Reads the CA of this configuration (`ctl.cacert`) and its key.
    ///
    /// # Errors
    ///
    /// Fails if there is no CA, or if its key is not on this host.
    pub fn read(cacert: Option<&str>) -> Result<Self, NoAuthority> {
        let cacert = cacert.ok_or(NoAuthority::NoCa)?;
        let certificates = tls::read_certificates(cacert)?;
        let path = Self::key_file(cacert);
        let key = std::fs::read_to_string(&path).map_err(|cause| NoAuthority::Key { path, cause })?;
        let ca = certificates.first().map(|ca| fingerprint(ca)).unwrap_or_default();
        Ok(Self { ca, key: key.trim().to_owned() })
    }

    /// An invitation to this cluster until this time, in seconds since the epoch.
    pub fn invite(&self, scope: &str, until: u32) -> Invitation {
        Invitation { ca: self.ca, until, proof: self.proof(scope, until) }
    }

    /// Checks a token at this time, in seconds since the epoch. Returns its end, by which its record is found.
    ///
    /// # Errors
    ///
    /// The token was not made for this cluster, or its time is over.
    pub fn check(&self, scope: &str, invitation: &Invitation, now: i64) -> Result<u32, InvalidInvitation> {
        let proof = self.proof(scope, invitation.until);
        if invitation.ca != self.ca || !bool::from(proof.ct_eq(&invitation.proof)) {
            return Err(InvalidInvitation::Foreign);
        }
        if now > i64::from(invitation.until) { Err(InvalidInvitation::Expired) } else { Ok(invitation.until) }
    }

    fn proof(&self, scope: &str, until: u32) -> [u8; HALF] {
        // HMAC accepts keys of any length.
        let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(self.key.as_bytes()) else { return [0; HALF] };
        mac.update(b"pgherd invitation\0");
        mac.update(&until.to_be_bytes());
        mac.update(scope.as_bytes());
        first_half(&mac.finalize().into_bytes())
    }
}

/// The part of a certificate's SHA-256 that a token contains.
fn fingerprint(certificate: &[u8]) -> [u8; HALF] {
    first_half(&Sha256::digest(certificate))
}

fn first_half(hash: &[u8]) -> [u8; HALF] {
    let mut half = [0; HALF];
    half.copy_from_slice(&hash[..HALF]);
    half
}

impl Invitation {
    /// Whether the cluster of the token has this CA.
    pub fn is_from(&self, ca: &[u8]) -> bool {
        fingerprint(ca) == self.ca
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.ca[..], &self.until.to_be_bytes(), &self.proof].concat();
        f.write_str(&BASE64.encode(bytes))
    }
}

impl FromStr for Invitation {
    type Err = NoToken;

    fn from_str(text: &str) -> Result<Self, NoToken> {
        let bytes = BASE64.decode(text.trim()).map_err(|_| NoToken)?;
        let (ca, rest) = bytes.split_first_chunk().ok_or(NoToken)?;
        let (until, proof) = rest.split_first_chunk().ok_or(NoToken)?;
        let proof = proof.try_into().map_err(|_| NoToken)?;
        Ok(Self { ca: *ca, until: u32::from_be_bytes(*until), proof })
    }
}

/// The body of `POST /join`.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// The text of the token.
    pub token: String,
    /// The name of the new member.
    pub name: String,
    /// Its address.
    pub address: IpAddr,
    /// Ports on which it listens while it asks, so that the member can check whether it reaches them.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// A random number that the host keeps. With it, a repeated request is the same use of the invitation.
    #[serde(default)]
    pub nonce: Option<String>,
    /// An arbiter gets a certificate for this key, given as PEM. `None`: it has one.
    #[serde(default)]
    pub public_key: Option<String>,
    /// The host returns to the cluster, and needs no secret.
    #[serde(default)]
    pub has_files: bool,
    /// The host only wants to know what it would get. The answer contains no secret.
    #[serde(default)]
    pub is_dry_run: bool,
    /// The host only wants an etcd server. It may have a member with its name already.
    #[serde(default, rename = "is_witness")]
    pub is_arbiter: bool,
    /// Takes the place of the token for an arbiter that only has another address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<ArbiterProof>,
    /// The group of the new member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// The host is the first one of this site, which gets a DCS of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_site: Option<String>,
}

/// Shows that a request comes from a host of the cluster. It needs no DCS, which may depend on that host.
#[derive(Serialize, Deserialize)]
pub struct ArbiterProof {
    /// Its present certificate, as PEM.
    pub certificate: String,
    /// A signing request of the same key for the new address, as PEM.
    pub request: String,
}

/// What a new member needs.
#[derive(Default, Serialize, Deserialize)]
pub struct JoinAnswer {
    /// The member that answers.
    pub name: String,
    /// The cluster.
    pub scope: String,
    /// The major version of PostgreSQL.
    pub server_version: Option<u32>,
    /// The directory of the member's configuration. Paths in `document` may begin with it.
    pub directory: String,
    /// The member's configuration; only the names of the cluster and of its backups if the host gets no secrets.
    pub document: Map<String, Value>,
    /// The files below `directory` that the configuration names, by their paths relative to it. They are empty in a dry
    /// run.
    pub files: Vec<JoinFile>,
    /// The client URLs of the etcd servers that the hosts of the cluster run; `None`: the cluster has another DCS.
    #[serde(default)]
    pub etcd_servers: Option<Vec<String>>,
    /// The oldest version among these servers.
    #[serde(default)]
    pub etcd_version: Option<String>,
    /// The certificate for [`JoinRequest::public_key`], with its issuers.
    #[serde(default)]
    pub certificate: Option<String>,
    /// Files that the configuration names elsewhere. The operator has to copy them.
    #[serde(default)]
    pub other_files: Vec<String>,
    /// What the new host must reach. The member that answers reaches all of them.
    #[serde(default)]
    pub services: Vec<JoinService>,
    /// The time of the member's clock, in milliseconds since the epoch.
    #[serde(default)]
    pub now_ms: Option<i64>,
    /// The system identifier of the cluster's data.
    #[serde(default)]
    pub system_id: Option<String>,
    /// The size of all databases; `None`: unknown.
    #[serde(default)]
    pub data_bytes: Option<u64>,
    /// The locales of the C library that the databases use.
    #[serde(default)]
    pub locales: Vec<String>,
    /// The cluster is a standby cluster, so its repository may have no stanza yet.
    #[serde(default)]
    pub is_standby_cluster: bool,
    /// The answer to [`JoinRequest::group`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<JoinGroup>,
    /// The dynamic configuration of [`JoinRequest::new_site`]; empty in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_settings: Option<Map<String, Value>>,
}

/// The group that a host wants to join.
#[derive(Serialize, Deserialize)]
pub struct JoinGroup {
    /// What there is of it.
    pub state: GroupState,
    /// The version of the extension that all groups need.
    pub version: String,
}

/// The status with which `POST /join` refuses the ports for etcd that another member on the same machine has.
pub const ETCD_PORT_IN_USE: u16 = 424;

/// A program of another host to which the new member connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinService {
    /// What it is, for messages.
    pub name: String,
    /// Its host name or address.
    pub host: String,
    /// Its port.
    pub port: u16,
}

/// A file of the configuration.
#[derive(Serialize, Deserialize)]
pub struct JoinFile {
    /// Relative to the directory of the configuration.
    pub path: String,
    /// The content.
    pub text: String,
}

/// Why a member does not let a host join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRefusal {
    /// The HTTP status code.
    pub status: u16,
    /// The reason.
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authority(ca: &[u8], key: &str) -> Authority {
        Authority { ca: fingerprint(ca), key: key.to_owned() }
    }

    #[test]
    fn a_token_is_valid_for_its_cluster_and_time_only() {
        let ours = authority(b"ca", "key");
        let token = ours.invite("demo", 1_000).to_string();
        assert_eq!(token.len(), 48);
        let invitation: Invitation = format!(" {token}\n").parse().unwrap();
        assert!(invitation.is_from(b"ca") && !invitation.is_from(b"other"));
        assert_eq!(ours.check("demo", &invitation, 1_000), Ok(1_000));
        assert_eq!(ours.check("demo", &invitation, 1_001), Err(InvalidInvitation::Expired));
        assert_eq!(ours.check("other", &invitation, 1_000), Err(InvalidInvitation::Foreign));
        assert_eq!(authority(b"ca", "stolen?").check("demo", &invitation, 0), Err(InvalidInvitation::Foreign));
        let longer = Invitation { until: 5_000, ..invitation };
        assert_eq!(ours.check("demo", &longer, 1_000), Err(InvalidInvitation::Foreign));
    }

    #[test]
    fn an_arbiter_asks_to_join_as_earlier_versions_do() {
        let body = r#"{"token": "", "name": "c", "address": "10.0.0.3", "is_witness": true}"#;
        let request: JoinRequest = serde_json::from_str(body).unwrap();
        assert!(request.is_arbiter);
        assert_eq!(serde_json::to_value(&request).unwrap()["is_witness"], true);
    }

    #[test]
    fn an_incomplete_token_is_recognised() {
        let token = authority(b"ca", "key").invite("demo", 1_000).to_string();
        for text in ["", "x", &token[1..], &token[..47], &format!("{token}AAAA"), "--token"] {
            assert!(text.parse::<Invitation>().is_err(), "{text}");
        }
    }
}
