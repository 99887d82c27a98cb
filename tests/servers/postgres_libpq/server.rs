//! A PostgreSQL server whose certificate and rules change between cases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pgherd::config::Credentials;
use pgherd::postgres::client::connection::{OPTIONS, PgSession, open};
use pgherd::postgres::client::pgpass::ConnParams;

use crate::postgres_libpq::certificates::Certificates;
use crate::support::prerequisites::{free_port, postgres_programs};

/// The user that the cases connect as, and its password.
pub(crate) const USER: &str = "tester";
pub(crate) const PASSWORD: &str = "correct horse";

/// The SCRAM verifier of the password. It has a single iteration, because the password is checked several thousand
/// times.
const VERIFIER: &str = "SCRAM-SHA-256$1:c2FsdCBvZiBhIG1hdHJpeA==$6O42u9Fxai5/WWlBW4RB9A1rL6+mhIKbJYqAU5X7ypw=:/chxRZMdzhYqvpzssy2BMxRX2DHcmyLfML2M891dOuY=";

/// Removes the agent's limit of two seconds for a query: a busy machine may stand still for longer.
pub(crate) fn without_time_limit() -> Vec<(String, String)> {
    vec![(OPTIONS.to_owned(), "-c statement_timeout=0".to_owned())]
}

/// The running server. Dropping this stops it.
pub(crate) struct LibpqServer {
    pub(crate) port: u16,
    pub(crate) programs: PathBuf,
    root: PathBuf,
    /// Certificate, settings and rules in use.
    state: String,
}

impl LibpqServer {
    pub(crate) async fn start(root: &Path, certificates: &Certificates) -> Self {
        let server =
            Self { port: free_port(), programs: postgres_programs().unwrap(), root: root.to_owned(), state: "".into() };
        server.run("initdb", &["-U", "postgres", "-A", "trust", "-N", "-E", "UTF8", "--locale=C"]);
        let settings = format!(
            "port = {}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = '{}'\nfsync = off\n\
             max_connections = 50\nssl_ca_file = '{}'\nssl_cert_file = 'server.crt'\nssl_key_file = 'server.key'\n",
            server.port,
            root.display(),
            certificates.path("ca.crt"),
        );
        fs::write(server.data().join("postgresql.auto.conf"), settings).unwrap();
        server.run("pg_ctl", &["start", "-w", "-l", &root.join("log").display().to_string()]);
        let statements = format!(
            "CREATE ROLE {USER} LOGIN REPLICATION PASSWORD '{VERIFIER}'; SET password_encryption = 'md5'; \
             CREATE ROLE old LOGIN REPLICATION PASSWORD '{PASSWORD}'"
        );
        server.superuser_session().await.batch_execute(&statements).await.unwrap();
        server
    }

    fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    fn run(&self, program: &str, args: &[&str]) {
        let mut command = Command::new(self.programs.join(program));
        let command = command.arg("-D").arg(self.data()).args(args).stdin(Stdio::null()).stdout(Stdio::null());
        assert!(command.status().unwrap().success(), "{program} {args:?}: {}", self.log());
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.root.join("log")).unwrap_or_default()
    }

    /// A superuser's connection through the Unix socket, which every configuration accepts.
    async fn superuser_session(&self) -> PgSession {
        let params = ConnParams {
            host: Some(self.root.display().to_string()),
            port: Some(self.port),
            credentials: Credentials { username: Some("postgres".to_owned()), ..Credentials::default() },
            extra: without_time_limit(),
            ..ConnParams::default()
        };
        open(&params, "matrix", Duration::from_secs(60)).await.unwrap()
    }

    /// When the server last loaded its configuration files.
    async fn loaded_at(&self) -> String {
        self.superuser_session().await.query_one("SELECT pg_conf_load_time()::text", &[]).await.unwrap().get(0)
    }

    /// Reconfigures the server, unless it has this configuration already. `certificate` is `None` for a server without
    /// TLS. `rules` apply to connections over TCP.
    pub(crate) async fn reconfigure(
        &mut self,
        certificates: &Certificates,
        certificate: Option<&str>,
        settings: &str,
        rules: &str,
    ) {
        let state = format!("{certificate:?}{settings}{rules}");
        if state == self.state {
            return;
        }
        if let Some(name) = certificate {
            for end in ["crt", "key"] {
                let file = self.data().join(format!("server.{end}"));
                fs::copy(certificates.path(&format!("{name}.{end}")), file).unwrap();
            }
        }
        let ssl = if certificate.is_some() { "on" } else { "off" };
        let file = self.data().join("postgresql.auto.conf");
        let kept: String = fs::read_to_string(&file).unwrap().lines().take(8).map(|line| format!("{line}\n")).collect();
        fs::write(&file, format!("{kept}ssl = {ssl}\n{settings}\n")).unwrap();
        fs::write(self.data().join("pg_hba.conf"), format!("local all postgres trust\n{rules}\n")).unwrap();
        let before = self.loaded_at().await;
        self.superuser_session().await.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        while self.loaded_at().await == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let log = self.log();
        assert!(!log.contains("was not reloaded") && !log.contains("contains errors"), "{log}");
        self.state = state;
    }
}

impl Drop for LibpqServer {
    fn drop(&mut self) {
        self.run("pg_ctl", &["stop", "-w", "-m", "immediate"]);
    }
}
