//! `pgherd init`: creates a cluster on this host.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use pgherd_agent::commands::cli::{HostArgs, InitArgs};
use pgherd_api::invitation::{Authority, join_command};
use pgherd_cluster::citus::COORDINATOR;
use pgherd_cluster::operations::invitations::{USUAL_SECONDS, USUAL_USES};
use pgherd_cluster::sites::SITES;
use pgherd_cluster::{Operation, Operations};
use pgherd_config::LocalConfig;
use pgherd_config::backup::{ACCEPT_LOSS, BACKUP_METHOD, shell_quote};
use pgherd_config::citus::new_member::make_coordinator;
use pgherd_config::citus::stanza_of;
use pgherd_config::generate::{allow_usual_locks, map_at, protect_consumers};
use pgherd_config::new_member::{
    ARBITER_SETTINGS, ETCD_SETTINGS, PASSWORDS, inherit, new_member, replace_dcs, use_own_roles,
};
use pgherd_dcs::update_operations;
use pgherd_etcd as etcd;
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::stop_request::StopRequest;
use pgherd_io::tls::authority::{KeyedCertificate, SigningAuthority};
use pgherd_io::{files, random};
use pgherd_postgres::version;

use super::backups::{BackupPlace, Backups, check_program};
use super::debian::DebianServer;
use super::existing_server::ExistingServer;
use super::files::{Access, Writer};
use super::host::{self, Host, HostKind, MAJOR, Programs, USUAL_PORT, check_name};
use super::places::Places;
use super::{
    citus, existing, external_dcs, hand_over, introduce, leftovers, member_text, new_address, peers, read_member, say,
    say_ports, second_site, services, write_arbiter, write_etcd, write_identity, write_member, written,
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
    let writer = Writer::new(host::user(&places)?, args.host.dry_run);
    check_file_name(&places, cluster)?;
    let has_moved = new_address::follow(&args.host, &places, &writer, None).await?;
    if args.arbiter {
        return init_arbiter(args, &places, &writer).await;
    }
    match existing(&places, cluster)? {
        Some(local) => check_repeated(args, &local, &places)?,
        None if let Some(member) = &args.standby_of => second_site::write(args, member, &places, &writer).await?,
        None => write(args, &places, &writer, |_| {}).await?,
    }
    if writer.is_dry_run {
        return Ok(());
    }
    hand_over(&writer, &places)?;
    if args.accept_loss {
        accept_loss(&file, cluster)?;
    }
    let local = written(&places, cluster)?;
    services::run(&places, &local, &StopRequest::listen()?, async || {
        citus::wait_for_coordinator(&places, &local).await?;
        say(&format!("See: pgherdctl -c {} list", file.display()));
        if args.backup.is_some() && !args.restore && args.standby_of.is_none() {
            say("The first backup runs in the background; `list` shows whether it has succeeded.");
        }
        if has_moved {
            new_address::wait_for_etcd(&file).await;
        } else if args.restore {
            let end = if args.accept_loss { "the first gap in their archive" } else { "the end of their archive" };
            say(&format!("\nThe data are those of the backups, up to {end}."));
            say("The dynamic configuration is that of the last backup: repeat later changes, such as rules in pg_hba");
            say(&format!("Applications keep their passwords, and need the new {}", places.ca().display()));
            if local.citus.is_some() {
                citus::warn_of_loss(&places, &local);
                say("Bring each worker back with the line below, its number, and --restore");
            }
        } else if args.standby_of.is_some() {
            say("Applications need the addresses of both sites. When all hosts have joined:");
            say(&format!("{} dsn --uri", places.ctl(cluster)));
        } else {
            say_next_steps(&places, &local);
        }
        let Some(own) = &local.citus else { return invite(&places, &local, "").await };
        // A host that is set up knows its group.
        invite(&places, &local, if has_moved || !own.is_coordinator() { "" } else { " --group 1" }).await?;
        say("Each new number of --group makes a worker. With the number of a group, also 0,\na host becomes a standby in it");
        Ok(())
    })
    .await
}

/// Refuses a cluster whose configuration would have the name of another file.
pub(super) fn check_file_name(places: &Places, cluster: &str) -> Result<(), Failure> {
    let file = places.member(cluster);
    let is_reserved = [ETCD_SETTINGS, ARBITER_SETTINGS].iter().any(|name| file.ends_with(name));
    if is_reserved || (super::files::has_content(&file) && !places.members().iter().any(|it| it == cluster)) {
        let text = format!("the cluster cannot have the name {cluster}, because {} has another use", file.display());
        return Err(Failure::new(text));
    }
    Ok(())
}

/// Refuses options that differ from the configuration of an earlier call, because they would have no effect.
fn check_repeated(args: &InitArgs, local: &LocalConfig, places: &Places) -> Result<(), Failure> {
    Host::check_repeated(&args.host, local, places)?;
    let document = Value::Object(local.document.clone());
    let locale = document["bootstrap"]["initdb"].as_array().into_iter().flatten().find_map(|it| it["locale"].as_str());
    let major = version::of_data_dir(host::data_dir(local)).map(|version| version / MAJOR);
    let is_other_dcs = |source: &str| {
        let config = external_dcs::read(source).ok();
        config.is_none_or(|it| it.document.get(it.dcs.section()) != local.document.get(it.dcs.section()))
    };
    let (file, reset) = (places.member(&local.scope).display().to_string(), places.reset_command());
    let options = [
        (
            "--backup",
            args.backup.as_ref().is_some_and(|option| !BackupPlace::is_same(option, &document["backup"]["repository"])),
            format!("add the section `backup` to {file} on each host"),
        ),
        ("--dcs", args.dcs.as_deref().is_some_and(is_other_dcs), "see: pgherdctl dcs migrate --help".to_owned()),
        (
            "--pg-version",
            args.pg_version.zip(major).is_some_and(|(new, old)| new != old),
            "see: pgherdctl upgrade --help".to_owned(),
        ),
        (
            "--citus",
            args.citus.iter().any(|name| local.citus.as_ref().is_none_or(|it| !it.databases.contains(name))),
            match local.citus {
                Some(_) => format!("add the database to `citus.databases` in {file} on each host"),
                None => format!("start over: {reset}"),
            },
        ),
        (
            "--standby-of",
            args.standby_of.is_some() && document["bootstrap"]["dcs"][SITES].is_null(),
            format!("start over: {reset}"),
        ),
        ("--locale", args.locale.is_some() && args.locale.as_deref() != locale, format!("start over: {reset}")),
        ("--restore", args.restore && document["bootstrap"]["method"] != BACKUP_METHOD, format!("start over: {reset}")),
    ];
    let Some((option, _, way)) = options.into_iter().find(|(_, differs, _)| *differs) else { return Ok(()) };
    let text = format!("this host is set up without this {option}; leave the option out, or {way}");
    Err(Failure::new(text).of_kind(FailureKind::Usage))
}

/// Lets the restore end at a gap. An agent that has refused that ends, and reads its file again at its next start.
fn accept_loss(path: &Path, cluster: &str) -> Result<(), Failure> {
    let Some(mut document) = read_member(path)? else { return Ok(()) };
    let before = map_at(&mut document, &["bootstrap", BACKUP_METHOD]).insert(ACCEPT_LOSS.to_owned(), true.into());
    if before == Some(Value::Bool(true)) {
        return Ok(());
    }
    let written = files::replace_content(path, member_text(path, cluster, &document).as_bytes());
    written.map_err(|error| Failure::new(format!("cannot write {}", path.display())).because(error))
}

/// The way to an application's first query.
fn say_next_steps(places: &Places, local: &LocalConfig) {
    let ctl = places.ctl(&local.scope);
    let steps = match &local.citus {
        Some(config) => citus::first_steps(config, &ctl),
        None => [
            format!("{ctl} psql -- -c 'CREATE USER app' -c '\\password app'"),
            format!("{ctl} psql -- -c 'CREATE DATABASE app OWNER app'"),
            format!("{ctl} dsn --uri --user app --database app"),
        ],
    };
    say("\nA user with a database, and when all hosts have joined, its URI:");
    say(&steps.join("\n"));
    say(&format!(
        "Applications verify the servers with {};\n`dsn --driver` prints a URI that does",
        places.ca().display()
    ));
}

/// Starts the first etcd server for a cluster that runs with another DCS.
async fn init_arbiter(args: &InitArgs, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let local = existing(places, &args.cluster)?.ok_or_else(|| {
        let text = format!(
            "this host has no member of {}; to add it as an arbiter, use `pgherd join --arbiter`",
            args.cluster
        );
        Failure::new(text).of_kind(FailureKind::Usage)
    })?;
    if !places.etcd().exists() {
        let host = Host::beside(&args.host, &local, places)?;
        etcd::check_program(None).await.map_err(Failure::new)?;
        say_ports(&host, true);
        write_etcd(writer, places, &host, None)?;
    }
    write_arbiter(writer, places, &local.document)?;
    if writer.is_dry_run {
        return Ok(());
    }
    services::run_arbiter(places, &StopRequest::listen()?, async || {
        say("When all hosts have joined, pause the cluster, and move it:");
        say(&format!("pgherdctl dcs migrate {} --to {}", args.cluster, places.arbiter().display()));
        say("Then copy the section etcd3 of that file into each member's, and restart its agent");
        invite(places, &local, " --arbiter").await
    })
    .await
}

/// Records an invitation, and prints the command with which other hosts join.
async fn invite(places: &Places, local: &LocalConfig, option: &str) -> Result<(), Failure> {
    let token = new_token(places, local, "init", USUAL_SECONDS.into(), USUAL_USES).await?;
    let address = shell_quote(local.restapi.connect_address.trim_end_matches(":8008"));
    let dir = if places.dir.is_some() { " --dir DIR" } else { "" };
    say(&format!("\nRun this on up to {USUAL_USES} other hosts within an hour. Keep it secret until then:"));
    say(&join_command(&token, &format!("{address}{option}{dir}"), !std::io::stdout().is_terminal()));
    Ok(())
}

/// Records an invitation in the name of this `command` of `pgherd`, and returns its token.
pub(super) async fn new_token(
    places: &Places,
    local: &LocalConfig,
    command: &str,
    seconds: u64,
    uses: u8,
) -> Result<String, Failure> {
    let failed = || Failure::new("cannot invite other hosts; try `pgherdctl invite`");
    let authority = Authority::read(places.ca().to_str()).map_err(|error| failed().because(error))?;
    let config = external_dcs::read(&places.member(&local.scope).display().to_string());
    let dcs = external_dcs::connect(&config.map_err(|error| failed().because(error))?, &local.scope);
    let operation = Operation {
        id: random::short_id(),
        at_ms: SystemClock.now_ms(),
        command: "invite".to_owned(),
        actor: Some(format!("pgherd {command} on {}", local.name)),
        ..Operation::default()
    };
    let record = |operations: &mut Operations| operations.invite(&operation, seconds, uses);
    let until = update_operations(&*dcs.map_err(|error| failed().because(error))?, record).await;
    Ok(authority.invite(&local.scope, until.map_err(|error| failed().because(error))?).to_string())
}

/// Checks this host, and then writes all files of the first member. `adapt` has the last word on its configuration.
pub(super) async fn write(
    args: &InitArgs,
    places: &Places,
    writer: &Writer,
    adapt: impl FnOnce(&mut Map<String, Value>),
) -> Result<(), Failure> {
    citus::check_options(args)?;
    leftovers::check_without_ca(places)?;
    let dcs = match &args.dcs {
        Some(source) => Some(external_dcs::settings(source, &args.cluster).await?),
        None => etcd::check_program(None).await.map(|()| None).map_err(Failure::new)?,
    };
    let place = BackupPlace::check(args, writer).await?;
    let has_groups = !args.citus.is_empty();
    let stanza = if has_groups { stanza_of(&args.cluster, COORDINATOR) } else { args.cluster.clone() };
    let backups = match &place {
        Some(BackupPlace { repository, .. }) => {
            citus::check_restored(args, repository, writer).await?;
            Some(Backups::read(repository, &stanza, writer).await?)
        }
        None => None,
    };
    let restored = backups.as_ref().filter(|_| args.restore).map(Backups::major).transpose()?;
    let FirstMember { host, programs, data_dir, server, unused } =
        FirstMember::find(args, restored.or(args.pg_version), places, writer)?;
    if has_groups {
        citus::check_installed(&programs, None)?;
    }
    if let Some(backups) = &backups {
        check_backups(args, backups, programs.major, &data_dir, writer).await?;
    }
    let has_own_roles = backups.is_some_and(|backups| backups.has_own_roles());
    introduce(&host, dcs.is_none(), programs.major, &data_dir);
    server.iter().try_for_each(|server| server.confirm(args.yes))?;
    unused.iter().try_for_each(|server| server.give_way(writer))?;
    let (tls, secrets) = (places.tls(), Places::secrets(&args.cluster));
    writer.directory(&places.config, Access::All)?;
    writer.identity(&tls.join("ca.pem"), &tls.join("ca.key"), || {
        SigningAuthority::new(&args.cluster).map(|new| KeyedCertificate { certificate: new.certificate, key: new.key })
    })?;
    write_identity(writer, places, &host)?;
    PASSWORDS.iter().try_for_each(|name| writer.password(&places.config.join(&secrets).join(name)))?;
    let servers = ("hosts_file", Value::from(places.servers().display().to_string()));
    let mut member = host.member(&args.host, places, &data_dir, &programs);
    // The clients of an existing server find its socket where it was.
    member.socket_dir.take_if(|_| server.is_some());
    let mut document =
        new_member(&args.cluster, &member, &tls.display().to_string(), &secrets.display().to_string(), servers);
    match dcs {
        Some(settings) => replace_dcs(&mut document, settings),
        None => write_etcd(writer, places, &host, None)?,
    }
    if let Some(place) = place {
        place.add_to(&mut document, args, places, writer)?;
    }
    allow_usual_locks(&mut document, programs.major * MAJOR);
    let is_new = server.is_none();
    match server {
        Some(server) => inherit(&mut document, &server.take_over(&places.config.join(secrets))?),
        None => adapt_new_server(&mut document, args, has_own_roles),
    }
    // Under `--dir`, the host has other work. Restored data bring their own settings.
    if is_new && !args.restore && places.dir.is_none() && places.members().is_empty() {
        map_at(&mut document, &["bootstrap", "dcs", "postgresql"]).insert("memory".to_owned(), "100%".into());
    }
    // An existing server keeps its `wal_level`.
    let level = document["bootstrap"]["dcs"]["postgresql"]["parameters"]["wal_level"].as_str();
    if is_new || level == Some("logical") {
        protect_consumers(&mut document, programs.major * MAJOR);
    }
    if has_groups {
        make_coordinator(&mut document, &args.citus, &places.ca().display().to_string());
    }
    adapt(&mut document);
    write_member(writer, places, &args.cluster, &document)
}

/// Refuses backups that the server of this major version, with its data in `data_dir`, cannot continue.
async fn check_backups(
    args: &InitArgs,
    backups: &Backups<'_>,
    major: u32,
    data_dir: &Path,
    writer: &Writer,
) -> Result<(), Failure> {
    check_program(major).map_err(Failure::new)?;
    if args.restore { backups.check_abandoned(writer).await } else { backups.check_owner(peers::system_id(data_dir)) }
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
    fn find(args: &InitArgs, major: Option<u32>, places: &Places, writer: &'a Writer) -> Result<Self, Failure> {
        let kind = if args.dcs.is_some() { HostKind::Member } else { HostKind::Both };
        let named = args.host.data_dir.as_deref().map(std::path::absolute).transpose();
        let named = named.map_err(|error| Failure::new("--data-dir is no usable path").because(error))?;
        let server = named.as_deref().map(|dir| ExistingServer::find(dir, writer)).transpose()?.flatten();
        if let (Some(server), Some(data_dir)) = (server, named.clone()) {
            let programs = server.programs.clone();
            if args.restore {
                let text = format!("--restore needs an empty directory, and {} has a server", data_dir.display());
                return Err(Failure::new(text).of_kind(FailureKind::Usage));
            }
            if args.locale.is_some() || args.pg_version.is_some_and(|major| major != programs.major) {
                let text = "an existing server keeps its locale and version; leave out --locale and --pg-version";
                return Err(Failure::new(text).of_kind(FailureKind::Usage));
            }
            let options = HostArgs { port: args.host.port.or(Some(server.port)), ..args.host.clone() };
            let host = Host::choose(&options, None, kind, server.is_running.then_some(server.port))?;
            return Ok(Self { host, programs, data_dir, server: Some(server), unused: None });
        }
        let programs = Programs::find(major)?;
        let data_dir = named.unwrap_or_else(|| places.data(&args.cluster, programs.major));
        if std::fs::read_dir(&data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
            let dir = data_dir.display();
            return Err(Failure::new(format!("{dir} is not empty; name it with --data-dir to take its server over")));
        }
        host::check_writable(&data_dir, writer)?;
        args.locale.iter().try_for_each(|name| peers::check_locale(name))?;
        let unused = DebianServer::unused_at(args.host.port.unwrap_or(USUAL_PORT), writer)?;
        let host = Host::choose(&args.host, None, kind, unused.as_ref().map(|server| server.port))?;
        Ok(Self { host, programs, data_dir, server: None, unused })
    }
}

/// Applies the options that concern a server that the agent creates.
fn adapt_new_server(document: &mut Map<String, Value>, args: &InitArgs, has_own_roles: bool) {
    // The restored access rules admit only these roles, and `postgres` belongs to the operator.
    if args.restore && has_own_roles {
        use_own_roles(document);
    }
    if args.host.dir.is_some() {
        // The agent is not the user postgres here, so it needs its password also at the socket.
        let rules =
            map_at(document, &["bootstrap", "dcs", "postgresql"]).get_mut("pg_hba").and_then(Value::as_array_mut);
        rules
            .into_iter()
            .for_each(|rules| rules.retain(|rule| !rule.as_str().is_some_and(|rule| rule.ends_with(" peer"))));
    }
    if args.restore {
        map_at(document, &["bootstrap"]).insert("method".to_owned(), BACKUP_METHOD.into());
    }
    if let Some(locale) = &args.locale {
        let initdb = map_at(document, &["bootstrap"]).get_mut("initdb").and_then(Value::as_array_mut);
        let found = initdb.into_iter().flatten().find_map(|option| option.get_mut("locale"));
        found.into_iter().for_each(|value| *value = locale.as_str().into());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn accepting_a_loss_keeps_all_other_settings() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("demo.yml");
        let member = |is_accepted: bool| {
            json!({
                "postgresql": {"authentication": {"superuser": {"password_file": "demo/superuser"}}},
                "bootstrap": {"method": "backup", "backup": {"accept_loss": is_accepted}},
            })
        };
        std::fs::write(&path, member(false).to_string()).unwrap();
        accept_loss(&path, "demo").unwrap();
        assert_eq!(read_member(&path).unwrap().map(Value::Object), Some(member(true)));
    }
}
