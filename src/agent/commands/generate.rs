//! `--generate-sample-config` and `--generate-config`: a configuration for this host.

mod running;

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::path::Path;

use serde_json::{Map, Value};

use pgherd_config::ConfigError;
use pgherd_config::generate::{FILL_IN, Host, complete_sample, layout, template};
use pgherd_config::overlay::{self, EnvVars};
use pgherd_io::files;

use super::cli::Cli;
use super::host_probe;
use crate::cycle::task::chain;

/// Addresses of other hosts, for the route to them. No host has them, because they are for documentation (RFC 5737 and
/// 3849).
const OTHER_HOSTS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Why no configuration was generated, with the next step.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct GenerateError(String);

/// Writes the requested configuration to the file on the command line, or to stdout.
///
/// # Errors
///
/// Fails if the server to describe cannot be queried, if the file cannot be written, or at Ctrl-C.
pub async fn generate(cli: &Cli) -> Result<(), GenerateError> {
    tokio::select! {
        // First, so that Ctrl-C is handled before a question disables the echo of the terminal.
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {
            // The cursor may be behind the question.
            let _ = writeln!(io::stderr());
            Err(GenerateError("interrupted".to_owned()))
        }
        generated = generate_uninterrupted(cli) => generated,
    }
}

async fn generate_uninterrupted(cli: &Cli) -> Result<(), GenerateError> {
    let environment: EnvVars = std::env::vars().collect();
    let document = if cli.generate_config {
        match template_from_environment(&environment) {
            Ok(template) => running::document(template, &environment, cli.dsn.as_deref()).await,
            Err(error) => Err(error),
        }
    } else {
        sample(&environment)
    };
    write(&layout(&document.map_err(GenerateError)?), cli.config.as_deref())
}

/// Creates the template, with the settings from the environment. `PATRONI_CONFIGURATION` replaces all other variables.
fn template_from_environment(environment: &EnvVars) -> Result<Map<String, Value>, String> {
    match overlay::assemble(&[], environment) {
        Ok(assembled) => Ok(template(&this_host(), &assembled.document)),
        Err(ConfigError::Empty) => Ok(template(&this_host(), &Map::new())),
        Err(error) => Err(chain(&error)),
    }
}

fn sample(environment: &EnvVars) -> Result<Map<String, Value>, String> {
    let mut document = template_from_environment(environment)?;
    let section = document.get("postgresql");
    let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
    let dir = text(section.and_then(|section| section.get("bin_dir")));
    let name = text(section.and_then(|section| section.get("bin_name")?.get("postgres")));
    let version = host_probe::server_version(name.as_deref().unwrap_or("postgres"), dir.as_deref())?;
    complete_sample(&mut document, version);
    Ok(document)
}

/// Returns the host's name, and an address that others can reach.
pub fn this_host() -> Host {
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Host::unknown() };
    let mut own: Vec<SocketAddr> = (name.as_str(), 0).to_socket_addrs().into_iter().flatten().collect();
    own.sort_by_key(SocketAddr::is_ipv6);
    let outgoing = || OTHER_HOSTS.into_iter().find_map(|host| host_probe::source_address(host).ok());
    let address = for_others(own.first().map(SocketAddr::ip), outgoing, pgherd_io::interfaces::addresses);
    Host { name, address: address.map_or_else(|| FILL_IN.to_owned(), |address| address.to_string()) }
}

/// The address of this host for other hosts. `own`: that of its name, which is 127.0.1.1 on many Debian systems, or
/// missing. `outgoing`: the address from which this host sends to others. On a network without a way out, it must have
/// a single address; IPv4 is preferred.
fn for_others(
    own: Option<IpAddr>,
    outgoing: impl FnOnce() -> Option<IpAddr>,
    interfaces: impl FnOnce() -> Vec<IpAddr>,
) -> Option<IpAddr> {
    let single = || {
        let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = interfaces().into_iter().partition(IpAddr::is_ipv4);
        let all = if v4.is_empty() { v6 } else { v4 };
        if let [address] = *all { Some(address) } else { None }
    };
    own.filter(|own| !own.is_loopback()).or_else(outgoing).or_else(single).or(own)
}

fn write(text: &str, path: Option<&Path>) -> Result<(), GenerateError> {
    let Some(path) = path else {
        return pgherd_io::terminal::print_result(text).map_err(|error| GenerateError(error.to_string()));
    };
    let failed = |error: io::Error| GenerateError(format!("{} cannot be written: {error}", path.display()));
    files::create_directory(files::directory_of(path)).map_err(failed)?;
    files::write_private(path, text).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_only_this_host_reaches_is_replaced() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let choose = |own: Option<&str>, outgoing: Option<&str>, interfaces: &[&str]| {
            let interfaces = interfaces.iter().map(|text| address(text)).collect();
            for_others(own.map(address), || outgoing.map(address), || interfaces).map(|found| found.to_string())
        };
        for (own, outgoing, interfaces, expected) in [
            (Some("10.0.0.5"), Some("10.0.0.7"), &["10.0.0.7"][..], Some("10.0.0.5")),
            (Some("127.0.1.1"), Some("10.0.0.7"), &[], Some("10.0.0.7")),
            (None, Some("10.0.0.7"), &[], Some("10.0.0.7")),
            (None, None, &["fd00::7", "10.0.0.7"], Some("10.0.0.7")),
            (None, None, &["fd00::7"], Some("fd00::7")),
            (None, None, &["10.0.0.7", "172.17.0.1"], None),
            (Some("127.0.1.1"), None, &[], Some("127.0.1.1")),
        ] {
            assert_eq!(choose(own, outgoing, interfaces).as_deref(), expected, "{own:?} {outgoing:?} {interfaces:?}");
        }
    }
}
