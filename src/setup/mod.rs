//! `pgherd init` creates a cluster on this host, `pgherd join` adds a host to one. Both write the files of a new member
//! and start its programs. Every step is recognised by the files that it leaves, so that the same command continues
//! after a failure. `pgherd reset` sets these files aside. `pgherd up` does all that by the rules of a fleet.

mod backups;
mod bucket;
mod citus;
mod debian;
mod existing_server;
mod external_dcs;
mod files;
mod host;
mod init;
mod inviter;
mod join;
mod leftovers;
mod mounts;
mod new_address;
mod peers;
mod places;
mod reset;
mod second_site;
mod services;
mod up;

use std::io::{IsTerminal as _, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Map, Value, json};

use pgherd_api::Client;
use pgherd_config::generate::layout;
use pgherd_config::new_member::{HEADING, etcd_section};
use pgherd_config::{CtlConfig, LocalConfig, yaml};
use pgherd_etcd::settings::EtcdSettings;
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::terminal::print_line;
use pgherd_io::tls::authority::KeyedCertificate;
use pgherd_io::tls::host_files::HostFiles;

use files::{Access, Writer};
use host::Host;
use places::Places;

pub use init::init;
pub use join::{hide_token, join};
pub use reset::reset;
pub use up::up;

/// How long the REST API of this or another member may take to answer.
const API_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

fn say(text: &str) {
    print_line(text);
}

/// Asks a question, unless `is_confirmed`. `purpose`: of `--yes`, for a call without a terminal.
fn confirm(is_confirmed: bool, question: &str, purpose: &str) -> Result<(), Failure> {
    if is_confirmed {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::new(format!("nothing was changed; {purpose}, add --yes")).of_kind(FailureKind::Usage));
    }
    say(&format!("{question} [y/N]"));
    let answer = std::io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new("not confirmed: nothing was changed")),
    }
}

/// Runs a program with this input, which must fit into a pipe, and returns what it prints. The error contains its
/// messages.
fn output(command: &mut Command, input: &str) -> Result<String, Failure> {
    let words = std::iter::once(command.get_program()).chain(command.get_args()).map(|word| word.to_string_lossy());
    // `env` or `setpriv` may come first.
    let is_program =
        |word: &str| !["env", "setpriv"].contains(&word) && !word.starts_with('-') && word.parse::<u32>().is_err();
    let name = words.into_iter().find(|word| is_program(word)).unwrap_or_default().into_owned();
    let failed = |error| Failure::new(format!("cannot run {name}")).because(error);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?;
    // A program that does not read its input says why.
    let _ = child.stdin.take().map(|mut pipe| pipe.write_all(input.as_bytes()));
    let ended = child.wait_with_output().map_err(failed)?;
    if !ended.status.success() {
        return Err(Failure::new(format!("{name} failed: {}", String::from_utf8_lossy(&ended.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
}

/// The client for the REST APIs of a cluster with this CA.
fn client(ca: &Path) -> Result<Client, Failure> {
    let config = CtlConfig { cacert: Some(ca.display().to_string()), ..CtlConfig::default() };
    Client::new(&config, API_TIMEOUT).map_err(|error| Failure::new("cannot ask members").because(error))
}

/// Makes a certificate for this host with the CA that is already here.
fn certify(places: &Places, name: &str, address: IpAddr) -> Result<KeyedCertificate, Failure> {
    HostFiles::beside(&places.ca()).authority().map_err(Failure::new)?.for_host(name, address)
}

/// Lets the services replace the certificates and the passwords, for `rotate authority`. They can read them anyway.
fn hand_over(writer: &Writer, places: &Places) -> Result<(), Failure> {
    let secrets = places.members().into_iter().map(|cluster| places.config.join(Places::secrets(&cluster)));
    secrets.chain([places.tls()]).try_for_each(|directory| writer.give_directory(&directory))
}

/// Writes that certificate, unless the host has one.
fn write_identity(writer: &Writer, places: &Places, host: &Host) -> Result<(), Failure> {
    let tls = places.tls();
    writer.identity(&tls.join("node.pem"), &tls.join("node.key"), || certify(places, &host.name, host.address))
}

/// Writes the configuration of the member.
fn write_member(writer: &Writer, places: &Places, cluster: &str, document: &Map<String, Value>) -> Result<(), Failure> {
    let path = places.member(cluster);
    writer.create(&path, &member_text(&path, cluster, document), Access::Service)
}

fn member_text(path: &Path, cluster: &str, document: &Map<String, Value>) -> String {
    format!(
        "{HEADING} {cluster}. `pgherd --validate-config -i {}` checks changes.\n{}\n",
        path.display(),
        layout(document)
    )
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

/// Writes the configuration with which `pgherdctl` reaches the cluster in its own etcd. `member`: that of any member.
fn write_arbiter(writer: &Writer, places: &Places, member: &Map<String, Value>) -> Result<(), Failure> {
    let mut document = member.clone();
    document.retain(|key, _| ["scope", "namespace", "citus"].contains(&key.as_str()));
    let servers = ("hosts_file", places.servers().display().to_string().into());
    document.insert("etcd3".to_owned(), etcd_section(&places.tls().display().to_string(), servers));
    document.insert("ctl".to_owned(), json!({"cacert": places.ca().display().to_string()}));
    let text = format!("# For pgherdctl: the cluster in its own etcd.\n{}\n", layout(&document));
    writer.create(&places.arbiter(), &text, Access::Service)
}

/// The configuration that this call or an earlier one has written.
fn written(places: &Places, cluster: &str) -> Result<LocalConfig, Failure> {
    existing(places, cluster)?
        .ok_or_else(|| Failure::new(format!("{} has disappeared", places.member(cluster).display())))
}

/// The configuration that an earlier call has written; `None`: there is none.
fn existing(places: &Places, cluster: &str) -> Result<Option<LocalConfig>, Failure> {
    let path = places.member(cluster);
    let Some(document) = read_member(&path)? else { return Ok(None) };
    let (local, _) = LocalConfig::from_document(document).map_err(|error| unusable(&path).because(error))?;
    Ok(Some(local))
}

fn unusable(path: &Path) -> Failure {
    Failure::new(format!("{} cannot be used", path.display()))
}

/// The settings as the file has them. [`LocalConfig::document`] lacks some, such as `password_file`.
fn read_member(path: &Path) -> Result<Option<Map<String, Value>>, Failure> {
    let failed = || unusable(path);
    let text = match std::fs::read_to_string(path) {
        Ok(text) if !text.is_empty() => text,
        Ok(_) => return Ok(None),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed().because(error)),
    };
    match yaml::read(&text) {
        Ok(Value::Object(document)) => Ok(Some(document)),
        Ok(_) => Err(failed().because("it is not a mapping")),
        Err(error) => Err(failed().because(error)),
    }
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
