//! Where a backup repository is, for the files that pgherd keeps there beside those of pgBackRest.

use std::time::Duration;

use serde_json::{Map, Value};

use super::address::{join_host_port, split_host_port};
use super::backup::{PRESENCE_INTERVAL, PgBackRestConfig};
use super::finding::{ConfigError, invalid};
use super::reader::{Findings, Section};
use super::{BackupConfig, Secret};

/// A repository of pgBackRest whose files pgherd can read and write itself.
#[derive(Clone, Debug, PartialEq)]
pub enum Repository {
    /// A directory that all machines have mounted.
    Directory(String),
    /// A bucket.
    S3(Box<Bucket>),
}

/// A place in an object store with the API of S3.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    /// S3 addresses the bucket by this name.
    pub name: String,
    /// The prefix of the repository.
    pub path: String,
    /// The URL of the store, with the bucket's name in its host unless `is_in_path`.
    pub url: String,
    /// The bucket is named in the path of each request.
    pub is_in_path: bool,
    /// For the signature of requests.
    pub region: String,
    /// ID, secret and token. `None`: `key_type: auto`, with which the machine's role is used.
    pub keys: Option<(Secret, Secret, Option<Secret>)>,
    /// The CA of the store, if the system does not know it.
    pub ca_file: Option<String>,
    /// A directory with the certificates of such CAs.
    pub ca_path: Option<String>,
    /// The store's certificate is checked.
    pub verifies_tls: bool,
    /// The store encrypts new files with this key of KMS.
    pub kms_key_id: Option<String>,
    /// The bucket's owner lets the sender of each request pay.
    pub requester_pays: bool,
    /// The options of pgBackRest in these settings that change how a store is reached, and that pgherd cannot follow.
    pub unsupported: Vec<&'static str>,
}

/// See [`Bucket::unsupported`].
const UNSUPPORTED: [&str; 2] = ["repo1-storage-host", "repo1-s3-sse-customer-key"];

impl Repository {
    /// The first repository of this engine.
    ///
    /// # Errors
    ///
    /// It is of another kind, or a setting is missing.
    pub fn of(engine: &PgBackRestConfig) -> Result<Self, ConfigError> {
        const SETTING: &str = "backup.repository";
        if let Some(directory) = engine.directory() {
            return match directory.starts_with('/') {
                true => Ok(Self::Directory(directory.to_owned())),
                false => Err(invalid(SETTING, "write the whole path of the directory")),
            };
        }
        let secret = |name: &str| engine.options.get(&format!("repo1-{name}"));
        let option = |name: &str| secret(name).map(Secret::reveal);
        if option("type") != Some("s3") || option("host").is_some() {
            return Err(invalid(SETTING, "a fleet keeps its record in a directory, or in a store with `type: s3`"));
        }
        let missing = |name: &str| invalid(SETTING, format!("`{}` is missing", name.replace('-', "_")));
        let needed = |name: &str| secret(&format!("s3-{name}")).cloned().ok_or_else(|| missing(name));
        let keys = match option("s3-key-type").unwrap_or("shared") {
            "shared" => Some((needed("key")?, needed("key-secret")?, secret("s3-token").cloned())),
            "auto" => None,
            _ => return Err(invalid(SETTING, "a fleet needs `key` and `key_secret`, or `key_type: auto`")),
        };
        let (name, endpoint) = (needed("bucket")?.reveal().to_owned(), needed("endpoint")?);
        let port = option("storage-port").map_or(Ok(443), str::parse).ok();
        let endpoint = endpoint.reveal().trim_start_matches("https://").trim_end_matches('/');
        let address = port.filter(|_| !endpoint.contains('/')).and_then(|port| split_host_port(endpoint, port));
        let (host, port) =
            address.ok_or_else(|| invalid(SETTING, "`endpoint` and `port` must name a host with TLS"))?;
        let is_in_path = option("s3-uri-style") == Some("path");
        let host = if is_in_path { host } else { format!("{name}.{host}") };
        let ca_file = option("storage-ca-file").map(str::to_owned);
        if ca_file.as_ref().is_some_and(|path| !path.starts_with('/')) {
            return Err(invalid(SETTING, "write the whole path of `ca_file`"));
        }
        Ok(Self::S3(Box::new(Bucket {
            path: option("path").ok_or_else(|| missing("path"))?.to_owned(),
            url: format!("https://{}", join_host_port(&host, port).trim_end_matches(":443")),
            region: needed("region")?.reveal().to_owned(),
            verifies_tls: !matches!(option("storage-verify-tls"), Some("n" | "false" | "False")),
            name,
            is_in_path,
            keys,
            ca_file,
            ca_path: option("storage-ca-path").map(str::to_owned),
            kms_key_id: option("s3-kms-key-id").map(str::to_owned),
            requester_pays: matches!(option("s3-requester-pays"), Some("y" | "true" | "True")),
            unsupported: UNSUPPORTED.into_iter().filter(|name| engine.options.contains_key(*name)).collect(),
        })))
    }

    /// Reads the place of the repository from a section `backup` that contains its secrets.
    ///
    /// # Errors
    ///
    /// The section is not for pgBackRest, or names no usable directory or bucket.
    pub fn of_section(section: &Map<String, Value>) -> Result<Self, ConfigError> {
        let backup = BackupConfig::read(&Section::top(section, &Findings::default()), "");
        let engine = backup.as_ref().and_then(BackupConfig::pgbackrest);
        Self::of(engine.ok_or_else(|| invalid("backup", "names no repository of pgBackRest"))?)
    }

    /// How often each agent rewrites the [`presence_file`](super::backup::presence_file). A store bills each request.
    pub fn presence_interval(&self) -> Duration {
        match self {
            Self::Directory(_) => PRESENCE_INTERVAL,
            Self::S3(_) => Duration::from_secs(60),
        }
    }

    /// `None`: it is a bucket.
    pub fn directory(&self) -> Option<&str> {
        match self {
            Self::Directory(path) => Some(path),
            Self::S3(_) => None,
        }
    }
}

impl std::fmt::Display for Repository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Directory(path) => f.write_str(path),
            Self::S3(bucket) => write!(f, "s3://{}/{}", bucket.name, bucket.path.trim_matches('/')),
        }
    }
}
