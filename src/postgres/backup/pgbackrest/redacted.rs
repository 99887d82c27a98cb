//! pgBackRest's configuration without its secrets, for operators.

use crate::backup::backup_job;
use pgherd_cluster::redact;
use pgherd_config::PostgresConfig;
use pgherd_config::backup::BackupConfig;

/// Replaces each secret.
const HIDDEN: &str = "***";

/// The configuration as [`super::write_config`] writes it, without passwords and keys. `None`: pgBackRest is not the
/// configured engine.
pub(crate) fn redacted_config(config: &PostgresConfig) -> Option<String> {
    let (backup, engine) = backup_job::settings(config, BackupConfig::pgbackrest).ok()?;
    let key = engine.encryption_key_file.as_ref().map(|_| HIDDEN);
    let line = |line: &str| match line.split_once('=') {
        Some((name, _)) if is_secret(name) => format!("{name}={HIDDEN}\n"),
        _ => format!("{}\n", redact::text(line)),
    };
    Some(super::text(config, &backup.stanza, engine, key).lines().map(line).collect())
}

/// Whether an option may contain a secret. The names of files, and of the kinds of keys, are none.
fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    let is_word = |word: &str| ["key", "pass", "passphrase", "password", "secret", "token"].contains(&word);
    name.split('-').any(is_word) && !name.ends_with("-file") && !name.ends_with("-type")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::Secret;
    use pgherd_config::backup::{BackupEngine, PgBackRestConfig};
    use pgherd_config::fixtures::config;

    #[test]
    fn secrets_are_hidden() {
        let options = [
            ("repo1-s3-bucket", "shown"),
            ("repo1-s3-key", "hidden"),
            ("repo1-s3-key-secret", "hidden"),
            ("repo1-s3-key-type", "shared"),
            ("repo1-s3-token", "hidden"),
            ("repo1-azure-key", "hidden"),
            ("repo1-sftp-private-key-file", "/shown"),
            ("repo1-sftp-private-key-passphrase", "hidden"),
            ("repo2-cipher-pass", "hidden"),
            ("repo1-storage-host", "https://me:hidden@shown"),
        ];
        let engine = PgBackRestConfig {
            program: "pgbackrest".to_owned(),
            options: options.map(|(name, value)| (name.to_owned(), Secret::new(value))).into(),
            encryption_key_file: Some("/no/such/file".to_owned()),
            server: None,
        };
        let backup = BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) };
        let config = PostgresConfig { data_dir: "/data".to_owned(), backup: Some(backup), ..config(&[]) };
        let text = redacted_config(&config).unwrap();
        assert!(!text.contains("hidden"), "{text}");
        for line in [
            "repo1-s3-bucket=shown",
            "repo1-s3-key=***",
            "repo1-s3-key-type=shared",
            "repo1-sftp-private-key-file=/shown",
            "repo1-storage-host=https://me:***@shown",
            "repo1-cipher-type=aes-256-cbc",
            "repo1-cipher-pass=***",
            "[demo]",
            "pg1-path=/data",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert_eq!(redacted_config(&PostgresConfig { backup: None, ..config }), None);
    }
}
