//! Removes a host from the cluster's own etcd: the services of the other hosts then remove its server.

use std::path::PathBuf;

use super::client::{ClientFiles, Connections};
use crate::config::Etcd3Config;

/// Deletes the key of a host. Does nothing if the members find etcd in another way than by `etcd3.hosts_file`.
pub async fn remove_host(config: &Etcd3Config, name: &str) -> Result<(), String> {
    let Some(servers_file) = &config.hosts_file else { return Ok(()) };
    let servers = std::fs::read_to_string(servers_file);
    let servers = servers.map_err(|error| format!("{servers_file}: {error}"))?;
    let file = |path: &Option<String>| path.as_ref().map(PathBuf::from).unwrap_or_default();
    let connections =
        Connections::new(ClientFiles { ca: file(&config.cacert), cert: file(&config.cert), key: file(&config.key) });
    let mut problem = "no server is known".to_owned();
    for url in Etcd3Config::read_hosts(&servers) {
        match connections.forget(&url, name).await {
            Ok(()) => return Ok(()),
            Err(error) => problem = error,
        }
    }
    Err(problem)
}
