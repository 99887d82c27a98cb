//! The files that the configuration names: secrets, certificates and keys.
//!
//! A secret file that is empty or cannot be read changes nothing in a running agent: the last secret stays in force,
//! and the log, `GET /patroni` and the metrics report the file. Messages contain settings and paths, never secrets.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde_json::{Map, Value};

use pgherd_api::FileStatus;
use pgherd_cluster::tags::as_boolish;
use pgherd_config::dcs::DCS_SECTIONS;
use pgherd_config::overlay::{EnvVars, MergedConfig};
use pgherd_config::secret_files::FileSetting;
use pgherd_config::{ConfigError, Finding, LocalConfig, PostgresConfig, Severity};
use pgherd_io::{secret_file, tls};

/// Which secrets a process needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SecretScope {
    /// All: the agent.
    Agent,
    /// Those for the connection to the DCS: the process that deletes a dead leader's key.
    Dcs,
}

/// Identifies a version of a file. A write, a change of permissions, and a file or link that replaces it change this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileVersion {
    inode: (u64, u64),
    changed: (i64, i64),
    /// Two changes within one tick of the kernel's clock have the same time.
    size: u64,
}

/// The versions of files by path; `None`: there is no such file.
pub(crate) type FileVersions = BTreeMap<String, Option<FileVersion>>;

impl FileVersion {
    pub(crate) fn of(path: &str) -> Option<Self> {
        let metadata = std::fs::metadata(path).ok()?;
        Some(Self {
            inode: (metadata.dev(), metadata.ino()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            size: metadata.size(),
        })
    }
}

/// The files that the configuration names, as last read.
#[derive(Debug, Default)]
pub(crate) struct NamedFiles {
    pub(crate) settings: Vec<FileSetting>,
    /// The version of each file when it was last read. A file with another version must be read again.
    pub(crate) versions: FileVersions,
    /// Settings whose file has no usable secret.
    unusable: Vec<String>,
}

impl NamedFiles {
    /// Reads the secrets into the document. `before` is the configuration in force, whose secrets replace those that
    /// cannot be read.
    ///
    /// # Errors
    ///
    /// Fails if a secret cannot be read and there is none in force. Secrets for backups are optional, because a server
    /// without backups is better than no server.
    pub(crate) fn read_secrets(
        merged: &mut MergedConfig,
        environment: &EnvVars,
        scope: SecretScope,
        before: Option<&LocalConfig>,
    ) -> Result<Self, ConfigError> {
        let mut files = Self::default();
        let mut findings = Vec::new();
        files.settings = merged.read_secrets(environment, &mut |file| {
            let FileSetting { setting, path, .. } = file;
            if scope == SecretScope::Dcs && !DCS_SECTIONS.iter().any(|section| is_below(setting, section)) {
                return Ok(None);
            }
            files.versions.insert(path.clone(), FileVersion::of(path));
            let last =
                before.and_then(|before| text_at(&before.document, setting.strip_suffix("_file").unwrap_or(setting)));
            let mut report = |severity, message: String| {
                findings.push(Finding { severity, path: setting.clone(), message: format!("{setting}: {message}") });
            };
            match secret_file::read(Path::new(path)) {
                Ok(secret) => {
                    if let Some(warning) = secret.warning {
                        report(Severity::Warning, format!("{path}: {warning}"));
                    }
                    if last.is_some_and(|last| last != secret.text) {
                        report(Severity::Info, format!("{path} was changed; the new secret is used from now on"));
                    }
                    Ok(Some(secret.text))
                }
                Err(problem) => {
                    let effect = match last {
                        Some(_) => "the last secret stays in force",
                        None if is_below(setting, "backup") => "backups will fail",
                        None => return Err(format!("{path} {problem}")),
                    };
                    report(Severity::Error, format!("{path} {problem}; {effect}"));
                    files.unusable.push(setting.clone());
                    Ok(last.map(str::to_owned))
                }
            }
        })?;
        for file in &files.settings {
            files.versions.entry(file.path.clone()).or_insert_with(|| FileVersion::of(&file.path));
        }
        let located = findings.into_iter().map(|finding| finding.located(&merged.origins));
        merged.findings.extend(located);
        Ok(files)
    }

    /// Adds the server's own certificates, and returns what status documents and metrics show.
    pub(crate) fn status(&mut self, server: Option<&PostgresConfig>) -> FileStatus {
        let mut certificates = BTreeMap::new();
        let server = server.map(server_files).unwrap_or_default();
        for (_, path) in &server {
            self.versions.entry(path.clone()).or_insert_with(|| FileVersion::of(path));
        }
        let settings = self.settings.iter().map(|file| (&file.setting, &file.path));
        for (setting, path) in settings.chain(server.iter().map(|(setting, path)| (setting, path))) {
            let is_chain = ["certfile", ".cert", "sslcert", "ssl_cert_file"].iter().any(|end| setting.ends_with(end));
            let is_ca_list =
                ["cafile", "cacert", "sslrootcert", "ssl_ca_file"].iter().any(|end| setting.ends_with(end));
            // Files without a certificate are reported where they are used.
            if (is_chain || is_ca_list)
                && let Ok(expiry) = tls::expiry(path, is_ca_list)
            {
                certificates.insert(setting.clone(), expiry);
            }
        }
        FileStatus { certificates, unusable_secrets: self.unusable.clone() }
    }
}

fn is_below(setting: &str, section: &str) -> bool {
    setting.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'))
}

fn text_at<'a>(document: &'a Map<String, Value>, setting: &str) -> Option<&'a str> {
    let (section, rest) = setting.split_once('.')?;
    let keys = rest.split('.');
    keys.fold(document.get(section), |value, key| value?.get(key))?.as_str().filter(|text| !text.is_empty())
}

/// The certificates and the key of the PostgreSQL server, if it uses TLS: setting and path.
fn server_files(config: &PostgresConfig) -> Vec<(String, String)> {
    let parameter = |name: &str| config.parameters.get(name).filter(|value| !value.is_empty());
    if parameter("ssl").and_then(|value| as_boolish(&Value::from(value.as_str()))) != Some(true) {
        return Vec::new();
    }
    let files = [("ssl_cert_file", Some("server.crt")), ("ssl_key_file", Some("server.key")), ("ssl_ca_file", None)];
    let files = files.into_iter().filter_map(|(name, default)| {
        let path = parameter(name).map(String::as_str).or(default)?;
        let path = Path::new(&config.data_dir).join(path);
        Some((format!("postgresql.parameters.{name}"), path.display().to_string()))
    });
    files.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    #[test]
    fn certificates_of_the_server_are_found() {
        let fixtures = format!("{}/tests/fixtures/tls", pgherd_testing::ROOT);
        let server = |pairs| PostgresConfig { data_dir: fixtures.clone(), ..config(pairs) };
        let pairs = [("ssl", "on"), ("ssl_cert_file", "cert.pem"), ("ssl_ca_file", "/none")];
        let mut files = NamedFiles::default();
        let status = files.status(Some(&server(&pairs)));
        assert_eq!(status.certificates.keys().collect::<Vec<_>>(), ["postgresql.parameters.ssl_cert_file"]);
        assert!(status.certificates.values().all(|expiry| *expiry > 1_700_000_000));
        let watched: Vec<bool> = files.versions.values().map(Option::is_some).collect();
        assert_eq!(watched.iter().filter(|exists| **exists).count(), 1, "{:?}", files.versions);
        assert_eq!(watched.len(), 3, "a file that is missing is watched, too");
        let off = NamedFiles::default().status(Some(&server(&[("ssl", "off"), ("ssl_cert_file", "cert.pem")])));
        assert_eq!(off, FileStatus::default());
    }
}
