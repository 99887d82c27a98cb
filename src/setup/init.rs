//! `pgherd init`: creates a cluster on this host.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::agent::cli::{HostArgs, InitArgs};
use crate::api::invitation::Authority;
use crate::cluster::operations::invitations::{USUAL_SECONDS, USUAL_USES};
use crate::cluster::{Operation, Operations};
use crate::config::LocalConfig;
use crate::config::generate::{allow_usual_locks, map_at};
use crate::config::new_member::{
    ETCD_SETTINGS, PASSWORDS, WITNESS_SETTINGS, add_backups, inherit, new_member, replace_dcs,
};
use crate::dcs::update_operations;
use crate::etcd;
use crate::io::clock::{Clock as _, SystemClock};
use crate::io::failure::{Failure, FailureKind};
use crate::io::random;
use crate::io::stop_request::StopRequest;

use super::debian::DebianServer;
use super::existing_server::ExistingServer;
use super::files::{Access, Writer};
use super::host::{self, Host, HostKind, MAJOR, Programs, USUAL_PORT, check_name};
use super::places::Places;
use super::{
    existing, external_dcs, identity, introduce, peers, say, say_ports, services, write_etcd, write_identity,
    write_member, write_witness, written,
};

/// Creates a cluster, or starts the member that an earlier call has created.
///
/// # Errors
///
/// The error says what to change. The same command then continues.
pub async fn init(args: &InitArgs) -> Result<(), Failure> {
    check_name("name of the cluster", &args.cluster)?;
    let places = Places::new(args.host.dir.as_deref())?;
    let (cluster, file) = (&args.cluster, places.member(&args.cluster));
    let writer = Writer { user: host::user(&places)?, is_dry_run: args.host.dry_run };
    let is_reserved = [ETCD_SETTINGS, WITNESS_SETTINGS].iter().any(|name| file.ends_with(name));
    if is_reserved || (super::files::has_content(&file) && !places.members().contains(cluster)) {
        let text = format!("the cluster cannot have the name {cluster}, because {} has another use", file.display());
        return Err(Failure::new(text));
    }
    if args.witness {
        return init_witness(args, &places, &writer).await;
    }
    match existing(&places, cluster)? {
        Some(local) => Host::check_repeated(&args.host, &local, &places)?,
        None => write(args, &places, &writer).await?,
    }
    if writer.is_dry_run {
        return Ok(());
    }
    let local = written(&places, cluster)?;
    services::run(&places, &local, &StopRequest::listen()?, async || {
        say(&format!("See: pgherdctl -c {} list", file.display()));
        invite(&places, &local, "").await
    })
    .await
}

/// Starts the first etcd server for a cluster that runs with another DCS.
async fn init_witness(args: &InitArgs, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let local = existing(places, &args.cluster)?.ok_or_else(|| {
        let text =
            format!("this host has no member of {}; to add it as a witness, use `pgherd join --witness`", args.cluster);
        Failure::new(text).of_kind(FailureKind::Usage)
    })?;
    if !places.etcd().exists() {
        let host = Host::beside(&args.host, &local, places)?;
        etcd::check_program(&[], &places.tls()).await.map_err(Failure::new)?;
        say_ports(&host, true);
        write_etcd(writer, places, &host, None)?;
    }
    write_witness(writer, places, &local.document)?;
    if writer.is_dry_run {
        return Ok(());
    }
    services::run_witness(places, &StopRequest::listen()?, async || {
        say("When all hosts have joined, pause the cluster, and move it:");
        say(&format!("pgherdctl dcs migrate {} --to {}", args.cluster, places.witness().display()));
        say("Then copy the section etcd3 of that file into each member's, and restart its agent");
        invite(places, &local, " --witness").await
    })
    .await
}

/// Records an invitation, and prints the command with which other hosts join.
async fn invite(places: &Places, local: &LocalConfig, option: &str) -> Result<(), Failure> {
    let failed = || Failure::new("cannot invite other hosts; try `pgherdctl invite`");
    let authority = Authority::read(places.ca().to_str()).map_err(|error| failed().because(error))?;
    let config = external_dcs::read(&places.member(&local.scope).display().to_string());
    let dcs = external_dcs::connect(&config.map_err(|error| failed().because(error))?, &local.scope);
    let operation = Operation {
        id: random::short_id(),
        at_ms: SystemClock.now_ms(),
        command: "invite".to_owned(),
        actor: Some(format!("pgherd init on {}", local.name)),
        ..Operation::default()
    };
    let record = |operations: &mut Operations| operations.invite(&operation, USUAL_SECONDS.into(), USUAL_USES);
    let until = update_operations(&*dcs.map_err(|error| failed().because(error))?, record).await;
    let token = authority.invite(&local.scope, until.map_err(|error| failed().because(error))?);
    let address = local.restapi.connect_address.trim_end_matches(":8008");
    let dir = if places.dir.is_some() { " --dir DIR" } else { "" };
    say(&format!("\nRun this on up to {USUAL_USES} other hosts within an hour. Keep it secret until then:"));
    say(&format!("pgherd join {address}{option}{dir} --token {token}"));
    Ok(())
}

/// Checks this host, and then writes all files of the first member.
async fn write(args: &InitArgs, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let dcs = match &args.dcs {
        Some(source) => Some(external_dcs::settings(source, &args.cluster).await?),
        None => etcd::check_program(&[], &places.tls()).await.map(|()| None).map_err(Failure::new)?,
    };
    let repository = args.backup.as_deref().map(repository).transpose()?;
    let FirstMember { host, programs, data_dir, server, unused } = FirstMember::find(args, places, writer)?;
    introduce(&host, dcs.is_none(), programs.major, &data_dir);
    server.iter().try_for_each(|server| server.confirm(args.yes))?;
    unused.iter().try_for_each(|server| server.give_way(writer))?;
    let (tls, secrets) = (places.tls(), Places::secrets(&args.cluster));
    writer.directory(&places.config, Access::All)?;
    writer.identity(&tls.join("ca.pem"), &tls.join("ca.key"), || identity::authority(&args.cluster))?;
    write_identity(writer, places, &host)?;
    PASSWORDS.iter().try_for_each(|name| writer.password(&places.config.join(&secrets).join(name)))?;
    let servers = ("hosts_file", Value::from(places.servers().display().to_string()));
    let mut member = host.member(places, &data_dir, &programs);
    // The clients of an existing server find its socket where it was.
    member.socket_dir.take_if(|_| server.is_some());
    let mut document =
        new_member(&args.cluster, &member, &tls.display().to_string(), &secrets.display().to_string(), servers);
    match dcs {
        Some(settings) => replace_dcs(&mut document, settings),
        None => write_etcd(writer, places, &host, None)?,
    }
    if let Some(directory) = repository {
        add_backups(&mut document, &directory.display().to_string());
    }
    allow_usual_locks(&mut document, programs.major * MAJOR);
    match server {
        Some(server) => inherit(&mut document, &server.take_over(&places.config.join(secrets))?),
        None => adapt_new_server(&mut document, args),
    }
    write_member(writer, places, &args.cluster, &document)
}

/// What is known of the first member before anything is changed.
struct FirstMember<'a> {
    host: Host,
    programs: Programs,
    data_dir: PathBuf,
    /// The server that has its data there.
    server: Option<ExistingServer<'a>>,
    /// An empty server that has the member's port.
    unused: Option<DebianServer>,
}

impl<'a> FirstMember<'a> {
    fn find(args: &InitArgs, places: &Places, writer: &'a Writer) -> Result<Self, Failure> {
        let kind = if args.dcs.is_some() { HostKind::Member } else { HostKind::Both };
        let named = args.host.data_dir.as_deref().map(std::path::absolute).transpose();
        let named = named.map_err(|error| Failure::new("--data-dir is no usable path").because(error))?;
        let server = named.as_deref().map(|dir| ExistingServer::find(dir, writer)).transpose()?.flatten();
        if let (Some(server), Some(data_dir)) = (server, named.clone()) {
            let programs = server.programs.clone();
            if args.locale.is_some() || args.pg_version.is_some_and(|major| major != programs.major) {
                let text = "an existing server keeps its locale and version; leave out --locale and --pg-version";
                return Err(Failure::new(text).of_kind(FailureKind::Usage));
            }
            let options = HostArgs { port: args.host.port.or(Some(server.port)), ..args.host.clone() };
            let host = Host::choose(&options, None, kind, server.is_running.then_some(server.port))?;
            return Ok(Self { host, programs, data_dir, server: Some(server), unused: None });
        }
        let programs = Programs::find(args.pg_version)?;
        let data_dir = named.unwrap_or_else(|| places.data(&args.cluster, programs.major));
        if std::fs::read_dir(&data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
            let dir = data_dir.display();
            return Err(Failure::new(format!("{dir} is not empty; name it with --data-dir to take its server over")));
        }
        args.locale.iter().try_for_each(|name| peers::check_locale(name))?;
        let unused = DebianServer::unused_at(args.host.port.unwrap_or(USUAL_PORT), writer)?;
        let host = Host::choose(&args.host, None, kind, unused.as_ref().map(|server| server.port))?;
        Ok(Self { host, programs, data_dir, server: None, unused })
    }
}

/// Applies the options that concern a server that the agent creates.
fn adapt_new_server(document: &mut Map<String, Value>, args: &InitArgs) {
    if args.host.dir.is_some() {
        // The agent is not the user postgres here, so it needs its password also at the socket.
        let rules = map_at(document, &["postgresql"]).get_mut("pg_hba").and_then(Value::as_array_mut);
        rules
            .into_iter()
            .for_each(|rules| rules.retain(|rule| !rule.as_str().is_some_and(|rule| rule.ends_with(" peer"))));
    }
    if let Some(locale) = &args.locale {
        let initdb = map_at(document, &["bootstrap"]).get_mut("initdb").and_then(Value::as_array_mut);
        let found = initdb.into_iter().flatten().find_map(|option| option.get_mut("locale"));
        found.into_iter().for_each(|value| *value = locale.as_str().into());
    }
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
