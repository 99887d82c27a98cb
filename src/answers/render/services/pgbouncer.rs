//! PgBouncer in front of HAProxy.

use super::haproxy::HOLD_SECONDS;
use crate::view::identifier;

/// Returns the configuration. `server`: host and port at which HAProxy leads to the leader.
pub fn configuration(cluster: &str, (host, port): (&str, u16), max_connections: u64) -> String {
    // Leave connections for superusers, replication and other clients.
    let pool = (max_connections * 8 / 10).max(1);
    format!(
        "; PgBouncer for the PostgreSQL cluster {cluster}, written by `pgherdctl generate pgbouncer`.
; {host}:{port} leads to the leader, for example with the configuration from `pgherdctl generate haproxy`.

[databases]
* = host={host} port={port}

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = 6432
; No Unix socket: in the default directory /tmp, any user could take its name.
unix_socket_dir =
auth_type = scram-sha-256
; One line per user: \"name\" \"password\"
auth_file = /etc/pgbouncer/userlist.txt
; Users of the console, for example for `pgherdctl switchover --pooler`
; admin_users = postgres

pool_mode = transaction
; Drivers such as JDBC prepare statements. PgBouncer keeps them from version 1.21 on, with this line (from 1.24 on also
; without it). Before 1.21, use pool_mode = session, or switch it off in the driver (JDBC: prepareThreshold=0).
; max_prepared_statements = 200
max_client_conn = 1000
; The cluster accepts {max_connections} connections. Divide this number if there are several PgBouncers or databases.
max_db_connections = {pool}

; After a failed connection, try again soon. The default is 15 s, much longer than a failover.
server_login_retry = 0.1
; HAProxy lets a connection wait for a leader for {HOLD_SECONDS} s.
server_connect_timeout = {connect_seconds}
; JDBC sends this parameter.
ignore_startup_parameters = extra_float_digits",
        cluster = identifier(cluster),
        connect_seconds = HOLD_SECONDS + 5,
    )
}

/// The lines for TLS to the servers, which follow the [`configuration`]. Before 1.20, PgBouncer uses none by default.
pub fn server_tls(ca_file: Option<&str>) -> String {
    match ca_file {
        None => {
            "\n; To verify the servers, set verify-ca and server_tls_ca_file.\nserver_tls_sslmode = prefer".to_owned()
        }
        Some(file) => format!(
            "\nserver_tls_sslmode = verify-ca\n; PgBouncer's host needs this CA certificate.\nserver_tls_ca_file = {file}"
        ),
    }
}
