//! Looks at the certificates that a server presents, without trusting it and without sending anything else.

use std::io;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Trust, client_config};

/// The server's certificate and its issuers. `host`: the name to ask for.
pub async fn certificates(stream: TcpStream, host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let config = client_config(Trust::Insecure, None).map_err(io::Error::other)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let session = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    let chain = session.get_ref().1.peer_certificates().unwrap_or_default();
    Ok(chain.iter().map(|certificate| certificate.clone().into_owned()).collect())
}
