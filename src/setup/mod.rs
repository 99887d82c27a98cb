//! `pgherd init` creates a cluster on this host, `pgherd join` adds a host to one. Both write the files of a new member
//! and start its programs. Every step is recognised by the files that it leaves, so that the same command continues
//! after a failure.

mod external_dcs;
mod files;
mod host;
mod identity;
mod init;
mod join;
mod peers;
mod places;
mod services;

use std::path::Path;

use serde_json::{Map, Value};

use crate::agent::cli::HostArgs;
use crate::api::Client;
use crate::api::invitation::{Authority, VALID_SECONDS};
use crate::config::generate::layout;
use crate::config::{CtlConfig, LocalConfig, yaml};
use crate::etcd::settings::EtcdSettings;
use crate::io::clock::{Clock as _, SystemClock};
use crate::io::failure::Failure;
use crate::io::terminal::print_line;

use files::{Access, Writer};
use host::Host;
use identity::KeyedCertificate;
use places::Places;

pub use init::init;
pub use join::join;

/// How long the REST API of this or another member may take to answer.
const API_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

fn say(text: &str) {
    print_line(text);
}

/// The client for the REST APIs of a cluster with this CA.
fn client(ca: &Path) -> Result<Client, Failure> {
    let config = CtlConfig { cacert: Some(ca.display().to_string()), ..CtlConfig::default() };
    Client::new(&config, API_TIMEOUT).map_err(|error| Failure::new("cannot ask members").because(error))
}

/// Makes the certificate of this host with the CA that is already here.
fn write_identity(writer: &Writer, places: &Places, host: &Host) -> Result<(), Failure> {
    let tls = places.tls();
    let read = |name: &str| {
        let path = tls.join(name);
        std::fs::read_to_string(&path)
            .map_err(|error| Failure::new(format!("cannot read {}", path.display())).because(error))
    };
    writer.identity(&tls.join("node.pem"), &tls.join("node.key"), || {
        let ca = KeyedCertificate { certificate: read("ca.pem")?, key: read("ca.key")? };
        identity::for_host(&ca, &host.name, host.address)
    })
}

/// Writes the configuration of the member.
fn write_member(writer: &Writer, places: &Places, cluster: &str, document: &Map<String, Value>) -> Result<(), Failure> {
    let path = places.member(cluster);
    let text = format!(
        "# This member of the cluster {cluster}. `pgherd --validate-config {}` checks changes.\n{}\n",
        path.display(),
        layout(document)
    );
    writer.create(&path, &text, Access::Service)
}

/// Writes the settings of this host's etcd server, and the list of servers from which it starts.
fn write_etcd(writer: &Writer, places: &Places, host: &Host, servers: Option<&[String]>) -> Result<(), Failure> {
    let tls = places.tls();
    let settings = EtcdSettings {
        name: host.name.clone(),
        address: host.address,
        client_port: host.etcd_port,
        peer_port: host.etcd_port + 1,
        directory: places.etcd_data(),
        servers_file: places.servers(),
        ca_file: tls.join("ca.pem"),
        cert_file: tls.join("node.pem"),
        key_file: tls.join("node.key"),
    };
    let servers = servers.map_or_else(|| settings.client_url(), |servers| servers.join("\n"));
    writer.directory(&places.state, Access::Service)?;
    writer.create(&places.servers(), &format!("{servers}\n"), Access::All)?;
    writer.create(&places.etcd(), &settings.to_yaml(), Access::All)
}

/// The configuration that an earlier call has written; `None`: there is none.
fn existing(places: &Places, cluster: &str) -> Result<Option<LocalConfig>, Failure> {
    let path = places.member(cluster);
    let failed = || Failure::new(format!("{} cannot be used", path.display()));
    let text = match std::fs::read_to_string(&path) {
        Ok(text) if !text.is_empty() => text,
        Ok(_) => return Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed().because(error)),
    };
    let document = match yaml::read(&text) {
        Ok(Value::Object(document)) => document,
        Ok(_) => return Err(failed().because("it is not a mapping")),
        Err(error) => return Err(failed().because(error)),
    };
    let (local, _) = LocalConfig::from_document(document).map_err(|error| failed().because(error))?;
    Ok(Some(local))
}

/// Describes the host before anything is changed.
fn introduce(host: &Host, has_etcd: bool, major: u32, data_dir: &Path) {
    say_ports(host, has_etcd);
    say(&format!("PostgreSQL {major}, data in {}", data_dir.display()));
}

fn say_ports(host: &Host, has_etcd: bool) {
    let ports: Vec<String> = host.ports().iter().take(if has_etcd { 4 } else { 2 }).map(u16::to_string).collect();
    say(&format!("This host: {}, {}, ports {}", host.name, host.address, ports.join(", ")));
}

/// The command with which other hosts join, valid from now on.
async fn invitation(
    ca: &Path,
    cluster: &str,
    (client, api_url): (&Client, &str),
    args: &HostArgs,
) -> Result<String, Failure> {
    let failed = || Failure::new("cannot invite other hosts; try `pgherdctl invite`");
    let dynamic = client.get(api_url, Some("/config")).await.map_err(|error| failed().because(error))?.json();
    let authority = Authority::read(ca.to_str(), dynamic.as_ref().and_then(Value::as_object));
    let authority = authority.map_err(|error| failed().because(error))?;
    let token = authority.invite(cluster, SystemClock.now_ms() / 1000 + i64::from(VALID_SECONDS));
    let address = api_url.trim_start_matches("https://").trim_end_matches(":8008");
    let dir = if args.dir.is_some() { " --dir DIR" } else { "" };
    Ok(format!("pgherd join {address}{dir} --token {token}"))
}
