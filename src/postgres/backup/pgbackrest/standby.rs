//! Backups that read the files of a standby, to relieve the leader.
//!
//! The leader runs the backup and stores the files. It reads them through pgBackRest's TLS server on the standby,
//! except the small part that can differ from the primary's, such as `pg_control`. pgBackRest fails if the standby
//! stops, restarts or is promoted before the end.
//!
//! The server accepts only clients whose certificate is signed by the configured CA and has one of the configured
//! names, and only for this cluster's stanza. Such a client can do everything that the server's user can do with files,
//! so the keys need the same protection as the superuser's password. pgBackRest refuses key files that others can read.
//! It starts a process for each connection, even before it has checked the certificate: only members should reach the
//! port.
//!
//! The leader accepts each server whose certificate is signed by the CA and valid for the published host. If the CA
//! also signs certificates of other hosts, a member with a false address in the DCS can give the leader false files.

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

use crate::backup::backup_job;
use crate::installation::Installation;
use crate::processes::leftovers;
use crate::{PgError, blocking};
use pgherd_cluster::backup::BackupStandby;
use pgherd_config::backup::{BackupConfig, BackupServerConfig};
use pgherd_io::tls;

use super::{BackrestCommand, SOURCE};

fn no_server() -> PgError {
    PgError::Refused("section `backup.server` is not configured".to_owned())
}

/// Runs the server until it ends or is cancelled. It also ends with the agent.
pub(crate) async fn serve(installation: &Installation, cancel: &CancellationToken) -> Result<(), PgError> {
    let config = installation.config();
    let (backup, engine) = backup_job::settings(&config, BackupConfig::pgbackrest)?;
    let mut server = engine.server.clone().ok_or_else(no_server)?;
    if server.clients.is_empty() {
        let path = server.certfile.clone();
        server.clients.push(blocking(move || own_name(&path)).await?);
    }
    let file = format!("--config={}", BackupConfig::pgbackrest_file(&config.data_dir));
    let mut words = vec![engine.program.clone(), file];
    words.extend(server_options(&server, &backup.stanza));
    words.push("server".to_owned());
    let call = BackrestCommand::prepare(installation, None, words).await?;
    let directory = PathBuf::from(BackupConfig::directory(&config.data_dir));
    let program = leftovers::marked(call.program, &directory);
    // If only the supervisor of an earlier server was killed, that server is still running and holds the port.
    blocking(move || leftovers::kill_all(&directory, None).map_err(|stuck| PgError::Refused(stuck.why))).await?;
    BackrestCommand { program }.run(cancel).await.map(drop)
}

/// The common name of this member's certificate, by which pgBackRest recognizes clients.
fn own_name(path: &str) -> Result<String, PgError> {
    let name = tls::common_name(path).map_err(|error| PgError::Refused(error.to_string()))?;
    let missing = || {
        let why = "has no common name, by which pgBackRest recognizes the other members";
        PgError::Refused(format!("{path} {why}; use certificates with one"))
    };
    name.ok_or_else(missing)
}

fn server_options(server: &BackupServerConfig, stanza: &str) -> Vec<String> {
    let (address, port) = &server.listen;
    let options = [
        format!("address={address}"),
        format!("port={port}"),
        format!("ca-file={}", server.cafile),
        format!("cert-file={}", server.certfile),
        format!("key-file={}", server.keyfile),
    ];
    let clients = server.clients.iter().map(|client| format!("auth={client}={stanza}"));
    options.into_iter().chain(clients).map(|option| format!("--tls-server-{option}")).collect()
}

/// The options for a backup that reads the files of this standby, with the certificate in `own`. The standby's own
/// configuration file contains port, socket and user of its PostgreSQL server.
pub(super) fn backup_options(
    own: Option<&BackupServerConfig>,
    standby: &BackupStandby,
) -> Result<Vec<String>, PgError> {
    let (own, server) = (own.ok_or_else(no_server)?, &standby.server);
    let options = [
        format!("path={}", server.data_dir),
        format!("host={}", server.host),
        "host-type=tls".to_owned(),
        format!("host-port={}", server.port),
        format!("host-config={}", BackupConfig::pgbackrest_file(&server.data_dir)),
        format!("host-ca-file={}", own.cafile),
        format!("host-cert-file={}", own.certfile),
        format!("host-key-file={}", own.keyfile),
    ];
    let general = ["--backup-standby=y".to_owned(), format!("--annotation={SOURCE}={}", standby.name)];
    Ok(general.into_iter().chain(options.into_iter().map(|option| format!("--pg2-{option}"))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::backup::BackupServer;

    #[test]
    fn options_of_both_sides() {
        let own = BackupServerConfig {
            listen: ("*".to_owned(), 8432),
            connect_address: ("a.example".to_owned(), 8432),
            certfile: "/tls/a.crt".to_owned(),
            keyfile: "/tls/a.key".to_owned(),
            cafile: "/tls/ca.crt".to_owned(),
            clients: vec!["a".to_owned(), "b".to_owned()],
        };
        let options = server_options(&own, "demo").join(" ");
        let expected = "--tls-server-address=* --tls-server-port=8432 --tls-server-ca-file=/tls/ca.crt \
                        --tls-server-cert-file=/tls/a.crt --tls-server-key-file=/tls/a.key --tls-server-auth=a=demo \
                        --tls-server-auth=b=demo";
        assert_eq!(options, expected);
        let server = BackupServer { host: "b.example".to_owned(), port: 7, data_dir: "/data".to_owned() };
        let standby = BackupStandby { name: "b".into(), server };
        let options = backup_options(Some(&own), &standby).unwrap();
        for option in [
            "--backup-standby=y",
            "--annotation=source=b",
            "--pg2-path=/data",
            "--pg2-host=b.example",
            "--pg2-host-port=7",
            "--pg2-host-config=/data.pgbackrest/pgbackrest.conf",
            "--pg2-host-key-file=/tls/a.key",
        ] {
            assert!(options.iter().any(|it| it == option), "{option}\n{options:?}");
        }
        assert!(backup_options(None, &standby).is_err());
    }

    #[test]
    fn a_client_is_recognized_by_its_common_name() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: Option<&str>| {
            let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            params.distinguished_name = rcgen::DistinguishedName::new();
            name.into_iter().for_each(|name| params.distinguished_name.push(rcgen::DnType::CommonName, name));
            let path = directory.path().join("own.crt").display().to_string();
            let key = rcgen::KeyPair::generate().unwrap();
            std::fs::write(&path, params.self_signed(&key).unwrap().pem()).unwrap();
            path
        };
        assert_eq!(own_name(&write(Some("node1"))).unwrap(), "node1");
        assert!(own_name(&write(None)).unwrap_err().to_string().contains("has no common name"));
    }
}
