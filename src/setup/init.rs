//! `pgherd init`: creates a cluster on this host.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::agent::cli::InitArgs;
use crate::config::generate::{allow_usual_locks, map_at};
use crate::config::new_member::{ETCD_SETTINGS, PASSWORDS, WITNESS_SETTINGS, add_backups, new_member, replace_dcs};
use crate::io::failure::Failure;
use crate::io::stop_request::StopRequest;

use super::files::{Access, Writer};
use super::host::{self, Host, HostKind, MAJOR, Programs, check_name};
use super::places::Places;
use super::{
    existing, external_dcs, identity, introduce, invitation, say, services, write_etcd, write_identity, write_member,
};

/// Creates a cluster, or starts the member that an earlier call has created.
///
/// # Errors
///
/// The error says what to change. The same command then continues.
pub async fn init(args: &InitArgs) -> Result<(), Failure> {
    check_name("name of the cluster", &args.cluster)?;
    if [ETCD_SETTINGS, WITNESS_SETTINGS].contains(&format!("{}.yml", args.cluster).as_str()) {
        let name = &args.cluster;
        return Err(Failure::new(format!(
            "the cluster cannot have the name {name}, because that of its file is in use"
        )));
    }
    let dir = args.host.dir.as_ref().map(std::path::absolute).transpose();
    let places = Places::new(dir.map_err(|error| Failure::new("--dir is no usable path").because(error))?);
    let user = host::user(&places)?;
    let writer = Writer { user, is_dry_run: args.host.dry_run };
    if existing(&places, &args.cluster)?.is_none() {
        let dcs = match &args.dcs {
            Some(source) => Some(external_dcs::settings(source, &args.cluster).await?),
            None => None,
        };
        write(args, dcs, &places, &writer)?;
    }
    if args.host.dry_run {
        return Ok(());
    }
    let stop = StopRequest::listen()?;
    let Some(local) = existing(&places, &args.cluster)? else {
        return Err(Failure::new(format!("{} has disappeared", places.member(&args.cluster).display())));
    };
    services::run(&places, &args.cluster, &local, &stop, async |client, api_url| {
        say(&format!("See: pgherdctl -c {} list", places.member(&args.cluster).display()));
        say("\nRun this on each other host within an hour. Keep it secret until then:");
        say(&invitation(&places.ca(), &args.cluster, (client, api_url), &args.host).await?);
        Ok(())
    })
    .await
}

/// Writes all files of the first member. `dcs`: the settings of an external DCS.
fn write(args: &InitArgs, dcs: Option<Map<String, Value>>, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let programs = Programs::find(args.pg_version)?;
    let host = Host::choose(&args.host, None, if dcs.is_some() { HostKind::Member } else { HostKind::Both })?;
    let repository = args.backup.as_deref().map(repository).transpose()?;
    let data_dir = args.host.data_dir.clone().unwrap_or_else(|| places.data(&args.cluster, programs.major));
    if std::fs::read_dir(&data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        let dir = data_dir.display();
        return Err(Failure::new(format!("{dir} is not empty; choose another directory with --data-dir")));
    }
    introduce(&host, dcs.is_none(), programs.major, &data_dir);
    let (tls, secrets) = (places.tls(), Places::secrets(&args.cluster));
    writer.directory(&places.config, Access::All)?;
    writer.identity(&tls.join("ca.pem"), &tls.join("ca.key"), || identity::authority(&args.cluster))?;
    write_identity(writer, places, &host)?;
    PASSWORDS.iter().try_for_each(|name| writer.password(&places.config.join(&secrets).join(name)))?;
    let servers = Value::from(places.servers().display().to_string());
    let member = host.member(places, &data_dir, &programs);
    let (tls, secrets) = (tls.display().to_string(), secrets.display().to_string());
    let mut document = new_member(&args.cluster, &member, &tls, &secrets, ("hosts_file", servers));
    match dcs {
        Some(settings) => replace_dcs(&mut document, settings),
        None => write_etcd(writer, places, &host, None)?,
    }
    if let Some(directory) = repository {
        add_backups(&mut document, &directory.display().to_string());
    }
    allow_usual_locks(&mut document, programs.major * MAJOR);
    if places.dir.is_some() {
        // The agent is not the user postgres here, so it needs its password also at the socket.
        let rules = map_at(&mut document, &["postgresql"]).get_mut("pg_hba").and_then(Value::as_array_mut);
        rules
            .into_iter()
            .for_each(|rules| rules.retain(|rule| !rule.as_str().is_some_and(|rule| rule.ends_with(" peer"))));
    }
    if let Some(locale) = &args.locale {
        let initdb = map_at(&mut document, &["bootstrap"]).get_mut("initdb").and_then(Value::as_array_mut);
        let found = initdb.into_iter().flatten().find_map(|option| option.get_mut("locale"));
        found.into_iter().for_each(|value| *value = locale.as_str().into());
    }
    write_member(writer, places, &args.cluster, &document)
}

/// The directory for backups. It is not created: a missing one may be a file system that is not mounted.
fn repository(directory: &Path) -> Result<PathBuf, Failure> {
    let failed = || Failure::new(format!("--backup {} cannot be used", directory.display()));
    let path = std::path::absolute(directory).map_err(|error| failed().because(error))?;
    if !path.is_dir() {
        return Err(failed().because("it is no directory; create or mount it, for the user that runs PostgreSQL"));
    }
    let ran = std::process::Command::new("pgbackrest").arg("version").output();
    ran.map(|_| path).map_err(|error| failed().because(format!("pgbackrest: {error}; install the package pgbackrest")))
}
