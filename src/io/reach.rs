//! Checks whether a port of another host can be reached.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long to wait for a connection.
const LIMIT: Duration = Duration::from_secs(3);

/// Connects to a port, and closes the connection.
///
/// # Errors
///
/// The reason why there is no connection.
pub async fn reach(host: &str, port: u16) -> Result<(), String> {
    match timeout(LIMIT, TcpStream::connect((host, port))).await {
        Ok(connected) => connected.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err("no answer".to_owned()),
    }
}
