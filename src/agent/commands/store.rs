//! `pgherd dcs`: runs the embedded store.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::Identity;

use crate::commands::cli::DcsArgs;
use pgherd_config::Secret;
use pgherd_store::access::{StoreAccess, StoreUser};
use pgherd_store::{self as store, StoreError};

/// Why the store ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Anyone on the network could write to the store.
    #[error(
        "refusing to listen on {0} without access control: anyone who can write to the store controls its clusters; \
         give --cert-file, --key-file and --credentials-file, or --insecure on a trusted network"
    )]
    Open(SocketAddr),
    /// A file from the command line cannot be read.
    #[error("cannot read {path}, given as {option}")]
    File {
        /// The file.
        path: PathBuf,
        /// The option that names it.
        option: &'static str,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The file contains no name or no password.
    #[error("{0}, given as --credentials-file, has no line NAME:PASSWORD")]
    Credentials(PathBuf),
    /// The address is in use, or does not belong to this host.
    #[error("cannot listen on {address}; choose another --listen address")]
    Listen {
        /// The address on the command line.
        address: SocketAddr,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The signal handlers cannot be installed.
    #[error("cannot handle signals")]
    Signals(#[source] io::Error),
    /// An error of the store.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Serves the store until SIGTERM or SIGINT.
///
/// # Errors
///
/// Fails if the directory or the address cannot be used, or if the store would be open to the network without access
/// control.
pub async fn run(args: &DcsArgs) -> Result<(), RunError> {
    let access = access(args)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(RunError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(RunError::Signals)?;
    let listen = |source| RunError::Listen { address: args.listen, source };
    let listener = TcpListener::bind(args.listen).await.map_err(listen)?;
    let stop = async move {
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    Ok(store::serve(listener, &args.data_dir, access, stop).await?)
}

fn access(args: &DcsArgs) -> Result<StoreAccess, RunError> {
    let identity = match (&args.cert_file, &args.key_file) {
        (Some(certificate), Some(key)) => {
            Some(Identity::from_pem(read(certificate, "--cert-file")?, read(key, "--key-file")?))
        }
        _ => None,
    };
    let login = args.credentials_file.as_deref().map(login).transpose()?;
    let is_closed = identity.is_some() && login.is_some();
    if !is_closed && !args.insecure && !args.listen.ip().to_canonical().is_loopback() {
        return Err(RunError::Open(args.listen));
    }
    Ok(StoreAccess { identity, login })
}

fn login(path: &Path) -> Result<StoreUser, RunError> {
    let text = read(path, "--credentials-file")?;
    let (name, password) = text.lines().next().and_then(|line| line.split_once(':')).unwrap_or_default();
    if name.is_empty() || password.is_empty() {
        return Err(RunError::Credentials(path.to_owned()));
    }
    Ok(StoreUser { name: name.to_owned(), password: Secret::new(password) })
}

fn read(path: &Path, option: &'static str) -> Result<String, RunError> {
    std::fs::read_to_string(path).map_err(|source| RunError::File { path: path.to_owned(), option, source })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;

    use super::*;
    use crate::commands::cli::{Cli, Command};

    fn access_of(options: &str) -> Result<StoreAccess, RunError> {
        let line = format!("pgherd dcs --data-dir /d {options}");
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            Some(Command::Dcs(args)) => access(&args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn on_other_than_loopback_addresses_the_store_needs_access_control() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        };
        let (pem, login) = (file("pem", "x"), file("login", "root:a:b\n"));
        let tls = format!("--cert-file {pem} --key-file {pem}");
        for (listen, is_loopback) in [("127.0.0.1:1", true), ("[::1]:1", true), ("0.0.0.0:1", false), ("[::]:1", false)]
        {
            let is_open = |options: &str| match access_of(&format!("--listen {listen} {options}")) {
                Ok(_) => true,
                Err(RunError::Open(_)) => false,
                Err(other) => panic!("{other}"),
            };
            assert_eq!(is_open(""), is_loopback, "{listen}");
            assert_eq!(is_open(&tls), is_loopback, "{listen}");
            assert_eq!(is_open(&format!("--credentials-file {login}")), is_loopback, "{listen}");
            assert!(is_open("--insecure") && is_open(&format!("{tls} --credentials-file {login}")), "{listen}");
        }
        let login = access_of(&format!("--credentials-file {login}")).unwrap().login.unwrap();
        assert_eq!((login.name.as_str(), login.password.reveal()), ("root", "a:b"));
        for text in ["", "root", "root:\n", ":x\n"] {
            let refused = access_of(&format!("--credentials-file {}", file("wrong", text)));
            assert!(matches!(refused, Err(RunError::Credentials(_))), "{text:?}");
        }
        assert!(matches!(access_of("--credentials-file /nowhere"), Err(RunError::File { .. })));
    }
}
