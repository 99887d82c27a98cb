//! A repeated `init` or `join` with another `--address` moves the host, with its data.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep};

use pgherd_agent::commands::cli::{HostArgs, JoinArgs};
use pgherd_api::invitation::{ArbiterProof, JoinAnswer};
use pgherd_cluster::member::parse_conn_url;
use pgherd_config::address::{join_host_port, split_host_port};
use pgherd_config::{LocalConfig, yaml};
use pgherd_etcd::OwnEtcd;
use pgherd_etcd::settings::{EtcdSettings, forget_removal};
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::files;
use pgherd_io::interfaces::is_own;
use pgherd_io::reach::reach;
use pgherd_io::tls::authority::{self, KeyedCertificate};
use pgherd_io::tls::host_files::{CA_KEY, CERTIFICATE, HostFiles, KEY};

use super::files::Writer;
use super::host::{self, Host, HostKind, listen_address};
use super::inviter::{API_PORT, Inviter, invitation, member_address};
use super::places::Places;
use super::{certify, client, external_dcs, hand_over, say, services, written};

/// How long the other hosts may take to replace a server.
const ETCD_PATIENCE: Duration = Duration::from_secs(40);

/// Writes the address of `--address` into all files of a host that is set up. An interrupted call can be repeated.
/// Returns whether the host has moved. `join`: the command, if it names a member.
///
/// # Errors
///
/// Without the option, the host has lost its address.
pub(super) async fn follow(
    args: &HostArgs,
    places: &Places,
    writer: &Writer,
    join: Option<&JoinArgs>,
) -> Result<bool, Failure> {
    let members = places.members().iter().map(|cluster| written(places, cluster)).collect::<Result<Vec<_>, _>>()?;
    let etcd = EtcdSettings::read(&places.etcd()).ok();
    // A `connect_address` may be that of a router, so only etcd's shows that the host has lost its address.
    let of_members = members.iter().filter(|_| args.address.is_some()).filter_map(|it| Host::configured(it, places));
    let mut known =
        etcd.iter().map(|it| (it.name.clone(), it.address)).chain(of_members.map(|it| (it.name, it.address)));
    let Some((name, old)) = known.find(|(_, old)| args.address.map_or(!is_own(*old), |new| new != *old)) else {
        return Ok(false);
    };
    let Some(new) = args.address else {
        let text = format!("this host no longer has its address {old}; to move it, add --address with the new one");
        return Err(Failure::new(text).of_kind(FailureKind::Usage));
    };
    host::check_address(new, places.dir.is_some())?;
    for local in &members {
        check_original(local, places, old).await?;
    }
    if writer.is_dry_run {
        say(&format!("would move {name} from {old} to {new}"));
        return Ok(false);
    }
    let identity = match join.zip(etcd.as_ref()).filter(|_| !places.tls().join(CA_KEY).exists()) {
        Some((join, etcd)) => certify_arbiter(join, etcd, new, places, writer).await?,
        None => certify(places, &name, new)?,
    };
    services::stop(places, &members, "stop")?;
    hand_over(writer, places)?;
    writer.replace_as_user(&places.tls().join(KEY), &identity.key, "077")?;
    writer.replace_as_user(&places.tls().join(CERTIFICATE), &identity.certificate, "022")?;
    if let Some(etcd) = etcd {
        move_etcd(etcd, new, places, writer)?;
    }
    for local in &members {
        let path = places.member(&local.scope);
        let text = std::fs::read_to_string(&path);
        let text = text.map_err(|error| Failure::new(format!("cannot read {}", path.display())).because(error))?;
        replace(&path, &with_address(&text, old, new))?;
    }
    say(&format!("{name} has moved from {old} to {new}"));
    say_if_alone(places, new).await;
    Ok(true)
}

/// An arbiter has no key of the authority, so a member signs its new address: for its present key or an invitation.
async fn certify_arbiter(
    join: &JoinArgs,
    etcd: &EtcdSettings,
    address: IpAddr,
    places: &Places,
    writer: &Writer,
) -> Result<KeyedCertificate, Failure> {
    if join.token.is_none() && join.token_file.is_none() {
        return ask_members(&join.member, &etcd.name, address, places).await;
    }
    let join = JoinArgs { arbiter: true, ..join.clone() };
    let inviter = Inviter::begin(&join, places, invitation(&join, places).await?).await?;
    let (name, etcd_port) = (etcd.name.clone(), etcd.client_port);
    let mut host = Host { name, address, port: 0, api_port: 0, etcd_port, kind: HostKind::Arbiter, group: None };
    Ok(inviter.enter_as_arbiter(&mut host, true, writer).await?.1.unwrap_or_default())
}

/// Asks the `given` member, and then the hosts of etcd at the same port.
async fn ask_members(given: &str, name: &str, address: IpAddr, places: &Places) -> Result<KeyedCertificate, Failure> {
    let files = HostFiles::beside(&places.ca());
    let (certificate, key) = (files.read(CERTIFICATE).map_err(Failure::new)?, files.read(KEY).map_err(Failure::new)?);
    let proof = ArbiterProof { certificate, request: authority::request(&key, address)? };
    let body = json!({"token": "", "name": name, "address": address, "is_witness": true, "moves": proof});
    let (given, client) = (member_address(given), client(&places.ca())?);
    let port = given.as_ref().map_or(API_PORT, |(_, port)| *port);
    let others = places.server_list().hosts.into_values().filter_map(|url| Some((parse_conn_url(&url)?.0, port)));
    let mut failures = Vec::new();
    for member in given.into_iter().chain(others).map(|(host, port)| join_host_port(&host, port)) {
        match client.post(&format!("https://{member}"), "/join", Some(&body)).await {
            Ok(answer) => match serde_json::from_str(&answer.text) {
                Ok(JoinAnswer { certificate: Some(certificate), .. }) => {
                    return Ok(KeyedCertificate { certificate, key });
                }
                Ok(_) | Err(_) => failures.push(format!("{member}: {:.200}", answer.text)),
            },
            Err(error) => failures.push(error.to_string()),
        }
    }
    let text = format!(
        "no member has signed the new address ({}). Name one that runs, or run the line of `pgherdctl invite` with \
         --arbiter and this --address",
        failures.join("; ")
    );
    Err(Failure::new(text).of_kind(FailureKind::Unreachable))
}

/// Names the way for a cluster whose other etcd servers are not at their addresses either.
async fn say_if_alone(places: &Places, own: IpAddr) {
    let servers = places.server_list().servers.into_iter().filter_map(|url| parse_conn_url(&url));
    let others = Vec::from_iter(servers.filter(|(host, ..)| host.parse() != Ok(own)));
    let attempts = join_all(others.iter().map(|(host, port, _)| reach(host, *port))).await;
    if !attempts.is_empty() && attempts.iter().all(Result::is_err) {
        say("No other etcd server answers. If all hosts have new addresses, move only one in this way, and run there:");
        say("  pgherdctl dcs recover   (the others count as off; do not fail over)\n  pgherdctl invite");
        say("Then run that line on each other host, with its --address.");
    }
}

/// Waits until etcd is whole again after a move, or says what is missing. `file`: the configuration of `pgherdctl`.
/// Returns whether it is.
pub(super) async fn wait_for_etcd(file: &Path) -> bool {
    let Ok(config) = external_dcs::read(&file.display().to_string()) else { return true };
    let Ok(Some(etcd)) = OwnEtcd::open(&config.dcs) else { return true };
    let cluster = config.scope.unwrap_or_default();
    let began = Instant::now();
    while let Ok(state) = etcd.state().await
        && let Some(problem) = state.outage(&cluster).or_else(|| state.problems(&cluster).into_iter().next())
    {
        if began.elapsed() > ETCD_PATIENCE {
            say(&format!("Warning: {}; {}", problem.text, problem.next.join("; ")));
            return false;
        }
        sleep(ETCD_PATIENCE / 100).await;
    }
    true
}

/// Refuses if the member still runs at its old address on another host: this one is then a copy of it.
async fn check_original(local: &LocalConfig, places: &Places, old: IpAddr) -> Result<(), Failure> {
    const LIMIT: Duration = Duration::from_secs(3);
    let (client, url) =
        (client(&places.ca())?.with_timeout(LIMIT), format!("https://{}", local.restapi.connect_address));
    let status = client.get(&url, Some("/patroni")).await.ok().and_then(|answer| answer.json());
    if is_own(old) || status.is_none_or(|status| status["patroni"]["name"] != local.name.as_str()) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{} runs at {old}, so this host is a copy of it. To make it another member, run this, and then join: {} --force",
        local.name,
        places.reset_command()
    )))
}

fn move_etcd(old: EtcdSettings, address: IpAddr, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let (new, mut list) = (EtcdSettings { address, ..old.clone() }, places.server_list());
    // Otherwise the service would take itself for removed, because the list of hosts has the old address.
    if !list.is_removed {
        forget_removal(&old).map_err(|error| Failure::new("this host cannot move").because(error))?;
    }
    let urls = list.servers.iter_mut().chain(list.hosts.values_mut());
    urls.filter(|url| **url == old.client_url()).for_each(|url| *url = new.client_url());
    writer.replace_as_user(&places.servers(), &list.to_string(), "022")?;
    replace(&places.etcd(), &new.to_yaml())
}

fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let replaced = files::replace_content(path, text.as_bytes());
    replaced.map_err(|error| Failure::new(format!("cannot write {}", path.display())).because(error))
}

/// A member's configuration with another address. Comments and all other lines stay.
fn with_address(text: &str, old: IpAddr, new: IpAddr) -> String {
    let moved = |line: &str| {
        let setting = yaml::read(line.trim_start()).ok()?;
        let (key, value) = setting.as_object()?.iter().next()?;
        let (host, port) = split_host_port(value.as_str()?, 0)?;
        let host: IpAddr = host.parse().ok()?;
        let address = match key.as_str() {
            "listen" if host == listen_address(old) => listen_address(new),
            "listen" | "connect_address" if host == old => new,
            _ => return None,
        };
        let setting = yaml::write(&json!({key: join_host_port(&address.to_string(), port)}), false);
        Some(format!("{}{setting}", &line[..line.len() - line.trim_start().len()]))
    };
    text.split_inclusive('\n').map(|line| moved(line).unwrap_or_else(|| line.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_this_host_change() {
        let text = "# 10.0.0.1\nrestapi:\n  listen: 0.0.0.0:8008\n  connect_address: '10.0.0.1:8008'\r\netcd3:\n  \
                    host: 10.0.0.1:2379\npostgresql:\n    listen: 10.0.0.1:5432\n    connect_address: 10.0.0.10:5432\n";
        let moved = with_address(text, [10, 0, 0, 1].into(), "fd00::1".parse().unwrap());
        let expected = json!({
            "restapi": {"listen": "[::]:8008", "connect_address": "[fd00::1]:8008"},
            "etcd3": {"host": "10.0.0.1:2379"},
            "postgresql": {"listen": "[fd00::1]:5432", "connect_address": "10.0.0.10:5432"},
        });
        assert!(moved.starts_with("# 10.0.0.1\n"), "{moved}");
        assert_eq!(yaml::read(&moved).unwrap(), expected);
    }
}
