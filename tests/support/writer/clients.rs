//! The two kinds of connections over which a [`Writer`](super::Writer) writes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use tokio_postgres::NoTls;

use super::{Log, Row};
use crate::support::harness::pg_bin;
use crate::support::network::address;

/// The pause of a client between two rows.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// The pause before the next `psql` is started.
const CONNECT_PAUSE: Duration = Duration::from_millis(200);

/// Writes to whichever server the driver chooses. It waits for an acknowledgement for `limit`.
pub(super) async fn write_by_driver(dsn: &str, limit: Duration, log: &Log) {
    let mut client = None;
    while !log.is_over() {
        if client.is_none()
            && let Ok(Ok((fresh, connection))) =
                timeout(Duration::from_secs(2), tokio_postgres::connect(dsn, NoTls)).await
        {
            tokio::spawn(connection);
            client = Some(fresh);
        }
        if let Some(connected) = &client {
            let (id, sent) = (log.next_id(), Instant::now());
            match timeout(limit, connected.batch_execute(&format!("INSERT INTO written VALUES ({id})"))).await {
                Ok(Ok(())) => log.acknowledged.lock().push(Row { id, host: 0, sent, at: Instant::now() }),
                Ok(Err(_)) | Err(_) => {
                    log.note_interruption();
                    client = None;
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Writes over TLS whenever this host has a primary, so that a second primary is found, too.
pub(super) fn write_to_host(host: usize, user: &str, password: &str, pause: Duration, log: &Log) {
    while !log.is_over() {
        write_in_session(host, user, password, pause, log);
        std::thread::sleep(CONNECT_PAUSE.max(pause));
    }
}

pub fn psql(host: usize, password: &str) -> Command {
    psql_as(host, "postgres", password)
}

pub fn psql_as(host: usize, user: &str, password: &str) -> Command {
    let target = format!(
        "host={} user={user} dbname=postgres sslmode=require connect_timeout=2 tcp_user_timeout=3000 \
         keepalives_idle=1 keepalives_interval=1",
        address(host)
    );
    let mut psql = Command::new(pg_bin().join("psql"));
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", &target]).env("PGPASSWORD", password).stderr(Stdio::null());
    psql
}

/// Ends when the connection or a statement fails.
fn write_in_session(host: usize, user: &str, password: &str, pause: Duration, log: &Log) {
    let mut client = psql_as(host, user, password).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut lines) = (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()).lines());
    let mut has_written = false;
    while !log.is_over() {
        let (id, sent) = (log.next_id(), Instant::now());
        let script = format!(
            "SELECT NOT pg_is_in_recovery() AS leads \\gset\n\\if :leads\nINSERT INTO written VALUES ({id});\n\\endif\n\
             \\echo :leads\n"
        );
        let Some(Ok(leads)) = input.write_all(script.as_bytes()).ok().and_then(|()| lines.next()) else { break };
        if leads == "t" {
            has_written = true;
            log.acknowledged.lock().push(Row { id, host, sent, at: Instant::now() });
        }
        std::thread::sleep(pause);
    }
    if has_written {
        log.note_interruption();
    }
    drop(input);
    client.wait().unwrap();
}
