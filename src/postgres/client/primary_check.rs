//! Checks whether the server at another member's address may be a primary of this cluster.

use std::io::ErrorKind;

use bytes::BytesMut;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use pgherd_cluster::Upstream;

use super::connection::CONNECT_LIMIT;
use crate::installation::Installation;

/// Whether a primary of this cluster may be running at this address. A server that refuses the login counts as one: it
/// may accept writes soon, or still accept them from connected clients, as during a smart shutdown. `if_silent` is the
/// result if nothing responds within the time limit: the server may run on an isolated host.
pub async fn may_be_primary(installation: &Installation, upstream: &Upstream, if_silent: bool) -> bool {
    match responds((upstream.host.as_deref().unwrap_or_default(), upstream.port.unwrap_or(5432))).await {
        Some(true) => is_other_server(installation, upstream).await != Some(true),
        Some(false) => false,
        None => if_silent,
    }
}

/// Whether a PostgreSQL server responds. In every state, it answers a request for TLS before it checks anything else.
/// `None`: the host cannot be reached.
pub async fn responds(address: (&str, u16)) -> Option<bool> {
    let asked = async {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(&request).await?;
        stream.read_u8().await
    };
    match timeout(CONNECT_LIMIT, asked).await.ok()? {
        Ok(_) => Some(true),
        Err(error) => {
            let is_down = matches!(
                error.kind(),
                ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof
            );
            is_down.then_some(false)
        }
    }
}

/// Whether the server is a standby or belongs to another cluster. `None`: it is not known.
async fn is_other_server(installation: &Installation, upstream: &Upstream) -> Option<bool> {
    let session = installation.connect(&installation.rewind_params(upstream)).await.ok()?;
    let query = "SELECT pg_catalog.pg_is_in_recovery(), system_identifier FROM pg_catalog.pg_control_system()";
    let row = timeout(CONNECT_LIMIT, session.query_one(query, &[])).await.ok()?.ok()?;
    let (in_recovery, system_id): (bool, i64) = (row.try_get(0).ok()?, row.try_get(1).ok()?);
    let own = installation.control_data().await.ok()?.system_id?;
    Some(in_recovery || own.as_str() != system_id.cast_unsigned().to_string())
}
