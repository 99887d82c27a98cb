//! `pgherd join`: adds this host to a cluster.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::OptionFuture;
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};

use pgherd_agent::commands::cli::JoinArgs;
use pgherd_agent::service::departure;
use pgherd_api::invitation::{Invitation, JoinAnswer, TOKEN_VARIABLE};
use pgherd_config::backup::BACKUP_METHOD;
use pgherd_config::etcd_servers::ServerList;
use pgherd_config::fleet::FleetConfig;
use pgherd_config::generate::map_at;
use pgherd_config::{LocalConfig, merge};
use pgherd_etcd::settings::{EtcdSettings, forget_removal};
use pgherd_io::failure::{Failure, FailureKind};
use pgherd_io::stop_request::StopRequest;
use pgherd_io::tls::host_files::{CERTIFICATE, KEY};

use super::debian::DebianServer;
use super::files::{Access, Writer, has_content};
use super::host::{self, Host, HostKind, Programs, USUAL_PORT};
use super::inviter::{Inviter, Purpose, invitation};
use super::places::Places;
use super::{
    backups, citus, external_dcs, hand_over, introduce, new_address, peers, say, say_ports, services, write_arbiter,
    write_etcd, write_identity, write_member, written,
};

/// How long three etcd servers may take to work together.
const ETCD_PATIENCE: Duration = Duration::from_secs(60);

/// The pause between two looks at the list of etcd servers, which its service writes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// If the token is among the arguments, where every user of the host can read it, runs this program again with the
/// token in its environment instead. Otherwise, and after a failure, this returns.
pub fn hide_token(token: Option<&str>) {
    let given: Vec<OsString> = std::env::args_os().collect();
    let (Some(token), Ok(program)) = (token, std::env::current_exe()) else { return };
    let others = without_token(&given);
    if let Some((name, rest)) = others.split_first().filter(|_| others.len() < given.len()) {
        let error = std::process::Command::new(program).arg0(name).args(rest).env(TOKEN_VARIABLE, token).exec();
        say(&format!("Warning: other users of this host can see the token: {error}"));
    }
}

fn without_token(args: &[OsString]) -> Vec<&OsString> {
    let is_token = |index: usize| {
        let is_option = |index: usize| args[index] == "--token";
        is_option(index)
            || (index > 0 && is_option(index - 1))
            || args[index].as_encoded_bytes().starts_with(b"--token=")
    };
    args.iter().enumerate().filter(|(index, _)| !is_token(*index)).map(|(_, arg)| arg).collect()
}

/// Adds this host to the cluster, or starts the member that an earlier call has added.
///
/// # Errors
///
/// The error says what to change. The same command then continues.
pub async fn join(args: &JoinArgs) -> Result<(), Failure> {
    let places = Places::new(args.host.dir.as_deref())?;
    let writer = Writer::new(host::user(&places)?, args.host.dry_run);
    let (stop, joining) = (StopRequest::listen()?, Joining { args, places: &places, writer: &writer, fleet: None });
    let is_arbiter = args.arbiter || (has_content(&places.arbiter()) && places.members().is_empty());
    let mut has_moved = false;
    let prepare = async {
        let invitation =
            OptionFuture::from(joining.has_token().then(|| invitation(args, &places))).await.transpose()?;
        has_moved = new_address::follow(&args.host, &places, &writer, Some(args)).await?;
        if is_arbiter { joining.arbiter(invitation).await.map(|()| None) } else { joining.member(invitation).await }
    };
    let local = tokio::select! {
        () = stop.requested() => Err(services::interrupted()),
        prepared = prepare => prepared,
    }?;
    if writer.is_dry_run {
        return Ok(());
    }
    hand_over(&writer, &places)?;
    let report = async || {
        let file = local.as_ref().map_or_else(|| places.arbiter(), |local| places.member(&local.scope));
        if let Some(local) = &local {
            if args.restore {
                citus::warn_of_loss(&places, local);
            }
            citus::wait_for_coordinator(&places, local).await?;
        }
        if !has_moved || new_address::wait_for_etcd(&file).await {
            report_etcd(&places, &file).await?;
        }
        say(&format!("See: pgherdctl -c {} list", file.display()));
        Ok(())
    };
    match &local {
        Some(local) => services::run(&places, local, &stop, report).await,
        None => services::run_arbiter(&places, &stop, report).await,
    }
}

/// Writes the files of a member, or lets one return that was removed. Starts nothing.
pub(super) async fn prepare(
    args: &JoinArgs,
    places: &Places,
    writer: &Writer,
    fleet: &FleetConfig,
) -> Result<(), Failure> {
    Joining { args, places, writer, fleet: Some(fleet) }.member(Some(invitation(args, places).await?)).await.map(drop)
}

/// A call of `pgherd join`.
struct Joining<'a> {
    args: &'a JoinArgs,
    places: &'a Places,
    writer: &'a Writer,
    /// The file of the fleet, if `pgherd up` joins.
    fleet: Option<&'a FleetConfig>,
}

impl Joining<'_> {
    fn has_token(&self) -> bool {
        self.args.token.is_some() || self.args.token_file.is_some()
    }

    /// Connects to the member. Without an invitation, a terminal asks for its token.
    async fn inviter(&self, given: Option<Invitation>) -> Result<Inviter<'_>, Failure> {
        match given {
            Some(invitation) => Inviter::begin(self.args, self.places, invitation).await,
            None => Inviter::begin(self.args, self.places, invitation(self.args, self.places).await?).await,
        }
    }

    /// Writes the files of the member, unless they exist. Returns its configuration; `None`: this is a dry run.
    async fn member(&self, invitation: Option<Invitation>) -> Result<Option<LocalConfig>, Failure> {
        let members = self.places.members();
        let inviter = match (self.has_token(), members.as_slice()) {
            // An earlier call has done everything that needs the token.
            (false, [cluster]) => return self.continue_with(cluster, None).await,
            (true, [cluster]) if self.places.dir.is_some() => {
                return self.continue_with(cluster, Some(self.inviter(invitation).await)).await;
            }
            _ => self.inviter(invitation).await?,
        };
        if let Some(cluster) = inviter.cluster().await.filter(|cluster| members.contains(cluster)) {
            return self.continue_with(&cluster, Some(Ok(inviter))).await;
        }
        let cluster = self.write_member(&inviter).await?;
        (!self.writer.is_dry_run).then(|| written(self.places, &cluster)).transpose()
    }

    /// A member that is set up needs no valid invitation, unless it has left the cluster.
    async fn continue_with(
        &self,
        cluster: &str,
        inviter: Option<Result<Inviter<'_>, Failure>>,
    ) -> Result<Option<LocalConfig>, Failure> {
        let local = written(self.places, cluster)?;
        Host::check_repeated(&self.args.host, &local, self.places)?;
        citus::check_repeated(self.args, &local, self.places)?;
        let note = host::data_dir(&local).join(departure::FILE);
        let has_left = departure::has_left(host::data_dir(&local), &local) || self.places.server_list().is_removed;
        let answer = match (inviter, Host::configured(&local, self.places)) {
            (Some(Ok(inviter)), Some(mut host)) if self.writer.is_dry_run => {
                inviter.ask(&mut host, Purpose::Check).await
            }
            (Some(Ok(inviter)), Some(mut host)) => inviter.enter(&mut host, Purpose::Return, self.writer).await,
            (Some(Err(error)), _) => Err(error),
            (Some(Ok(_)), None) => Err(Failure::new("the addresses in its configuration are no IP addresses")),
            (None, _) => Err(Failure::new("it needs a new line from `pgherdctl invite`")),
        };
        match answer {
            Err(error) if has_left => return Err(Failure::new(format!("this host has left {cluster}")).because(error)),
            Ok(answer) if !self.writer.is_dry_run => {
                if let Some(error) = std::fs::remove_file(&note).err().filter(|_| note.exists()) {
                    return Err(Failure::new(format!("cannot delete {}", note.display())).because(error));
                }
                self.undo_removal(&answer)?;
            }
            Ok(_) | Err(_) => {}
        }
        Ok(Some(local))
    }

    /// Lets the service of etcd add this host to the cluster again, whose servers may be others by now.
    fn undo_removal(&self, answer: &JoinAnswer) -> Result<(), Failure> {
        let Some(servers) = answer.etcd_servers.clone().filter(|_| self.places.etcd().exists()) else { return Ok(()) };
        let failed = || Failure::new("this host cannot return to the cluster");
        let settings = EtcdSettings::read(&self.places.etcd()).map_err(|error| failed().because(error))?;
        forget_removal(&settings).map_err(|error| failed().because(error))?;
        let list = ServerList { servers, is_removed: false, ..self.places.server_list() };
        self.writer.replace_as_user(&self.places.servers(), &list.to_string(), "022")
    }

    /// Checks this host, asks the member for everything that it needs, and writes it. Returns the name of the cluster.
    async fn write_member(&self, inviter: &Inviter<'_>) -> Result<String, Failure> {
        let Self { args, places, writer, fleet } = *self;
        let unused = DebianServer::unused_at(args.host.port.unwrap_or(USUAL_PORT), writer)?;
        let choose = |kind| Host::choose(&args.host, Some(inviter.address), kind, unused.as_ref().map(|it| it.port));
        // An external DCS may have the ports of etcd, and so may the etcd of another cluster on this host.
        let (mut host, no_etcd) = match choose(HostKind::Both) {
            Err(error) => (choose(HostKind::Member)?, Some(error)),
            Ok(host) => (host, None),
        };
        let mut answer = inviter.check(&mut host).await?;
        if let Some(error) = no_etcd.filter(|_| answer.etcd_servers.is_some() && !places.etcd().exists()) {
            return Err(error);
        }
        if has_content(&places.member(&answer.scope)) {
            let file = places.member(&answer.scope);
            return Err(Failure::new(format!("{} describes another member; rename that file", file.display())));
        }
        let programs = Programs::find(answer.server_version.map(|found| found / host::MAJOR))?;
        let data_dir = args.host.data_dir.as_deref().and_then(|dir| std::path::absolute(dir).ok());
        let data_dir = data_dir.unwrap_or_else(|| places.data(&answer.scope, programs.major));
        peers::check_data_dir(&answer, &data_dir)?;
        host::check_writable(&data_dir, writer)?;
        peers::check_etcd(&answer).await?;
        citus::check_group(args, &answer, &programs, &data_dir, writer).await?;
        if !writer.is_dry_run {
            answer = inviter.enter(&mut host, Purpose::Files, writer).await?;
        }
        introduce(&host, answer.etcd_servers.is_some(), programs.major, &data_dir);
        backups::warn_unless_shared(&answer, programs.major, writer).await;
        // The service of etcd writes its list of servers.
        for file in answer.other_files.iter().filter(|file| Path::new(file) != places.servers()) {
            say(&format!("This host needs {file}, too: copy it from {}", answer.name));
        }
        unused.iter().try_for_each(|server| server.give_way(writer))?;
        write_files(&answer, |_| true, writer, places)?;
        write_identity(writer, places, &host)?;
        answer.etcd_servers.as_ref().map_or(Ok(()), |servers| write_etcd(writer, places, &host, Some(servers)))?;
        writer.directory(&places.config.join(Places::secrets(&answer.scope)), Access::All)?;
        let mut document = moved(&answer, places);
        if let Some(fleet) = fleet {
            fleet.use_own_login(&mut document);
            fleet.use_own_declaration(&mut document);
            for name in fleet.not_in_force(&document) {
                say(&format!(
                    "Warning: {name} in the fleet's file is not in force, because a new member copies the leader's \
                     settings; use `pgherdctl edit-config`, or edit the files of the members"
                ));
            }
        }
        if places.dir.is_none() && !places.members().is_empty() {
            say("This host has another member: give each a share of postgresql.memory in its file");
        }
        merge::patch(&mut document, &host.member(&args.host, places, &data_dir, &programs).settings());
        if args.restore {
            map_at(&mut document, &["bootstrap"]).insert("method".to_owned(), BACKUP_METHOD.into());
        }
        write_member(writer, places, &answer.scope, &document)?;
        Ok(answer.scope)
    }

    /// Writes the certificates, the settings of etcd, and those of `pgherdctl`, unless they exist. An arbiter gets
    /// neither passwords nor the key of the authority.
    async fn arbiter(&self, invitation: Option<Invitation>) -> Result<(), Failure> {
        let Self { args, places, writer, .. } = *self;
        let (is_set_up, is_removed) = (has_content(&places.arbiter()), places.server_list().is_removed);
        let member = places.members().first().map(|cluster| written(places, cluster)).transpose()?;
        if self.has_token() && !args.arbiter {
            let name = places.server_list().own_host.filter(|_| !is_removed);
            let leave = name.map(|name| format!("`pgherdctl leave {name}` on a member, and then ")).unwrap_or_default();
            let reset = places.reset_command();
            return Err(Failure::new(format!(
                "this host is an arbiter; add --arbiter. To give it data, first run {leave}`{reset}` here"
            )));
        }
        if is_set_up && !is_removed {
            return Ok(());
        }
        if !is_set_up && member.is_some() && places.server_list().is_registered() {
            return Err(Failure::new("this host has a member with the service for etcd, so it cannot be an arbiter"));
        }
        let inviter = self.inviter(invitation).await?;
        let mut host = match &member {
            Some(local) => Host::beside(&args.host, local, places)?,
            None => Host::choose(&args.host, Some(inviter.address), HostKind::Arbiter, None)?,
        };
        let mut answer = inviter.check(&mut host).await?;
        if answer.etcd_servers.is_none() {
            return Err(Failure::new("the hosts of this cluster run no etcd, so it needs no arbiter"));
        }
        peers::check_etcd(&answer).await?;
        let mut own = None;
        if !writer.is_dry_run {
            (answer, own) = inviter.enter_as_arbiter(&mut host, false, writer).await?;
            self.undo_removal(&answer)?;
        }
        say_ports(&host, true);
        write_files(&answer, |path| path == places.ca(), writer, places)?;
        writer.identity(&places.tls().join(CERTIFICATE), &places.tls().join(KEY), || Ok(own.unwrap_or_default()))?;
        write_etcd(writer, places, &host, answer.etcd_servers.as_deref())?;
        write_arbiter(writer, places, &answer.document)
    }
}

/// Writes the wanted files of the answer.
pub(super) fn write_files(
    answer: &JoinAnswer,
    is_wanted: impl Fn(&Path) -> bool,
    writer: &Writer,
    places: &Places,
) -> Result<(), Failure> {
    writer.directory(&places.config, Access::All)?;
    // The authority comes first: without it, the next call takes the other files for those of an earlier cluster.
    let (first, others): (Vec<_>, Vec<_>) = answer.files.iter().partition(|it| places.ca().ends_with(&it.path));
    for file in first.into_iter().chain(others) {
        let path = below(&places.config, &file.path)?;
        if is_wanted(&path) {
            writer.create(&path, &file.text, Access::of(&path))?;
        }
    }
    Ok(())
}

/// A path that another host sent, below the own directory.
fn below(directory: &Path, path: &str) -> Result<PathBuf, Failure> {
    let is_plain = |part: std::path::Component<'_>| matches!(part, std::path::Component::Normal(_));
    if !path.is_empty() && Path::new(path).components().all(is_plain) {
        return Ok(directory.join(path));
    }
    Err(Failure::new(format!("the cluster sent a file with the path {path:?}, which is not below its directory")))
}

/// The configuration of the other member, with the paths of this host.
pub(super) fn moved(answer: &JoinAnswer, places: &Places) -> Map<String, Value> {
    fn walk(value: &mut Value, from: &str, to: &str) {
        match value {
            Value::String(text) => {
                if let Some(rest) = text.strip_prefix(from).filter(|rest| rest.starts_with('/')) {
                    *text = format!("{to}{rest}");
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| walk(item, from, to)),
            Value::Object(map) => map.values_mut().for_each(|item| walk(item, from, to)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    let mut document = Value::Object(answer.document.clone());
    walk(&mut document, answer.directory.trim_end_matches('/'), &places.config.display().to_string());
    match document {
        Value::Object(document) => document,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => Map::new(),
    }
}

/// Says which loss the cluster survives: that depends on the number of etcd servers. Three servers need some seconds to
/// work together. `file`: the configuration of `pgherdctl`.
async fn report_etcd(places: &Places, file: &Path) -> Result<(), Failure> {
    if !places.etcd().exists() {
        return Ok(());
    }
    // Two hosts have one server.
    let is_complete = |list: ServerList| list.is_registered() && (list.hosts.len() < 3 || list.servers.len() >= 3);
    let began = Instant::now();
    while !is_complete(places.server_list()) && began.elapsed() < ETCD_PATIENCE {
        sleep(POLL_INTERVAL).await;
    }
    let list = places.server_list();
    match list.servers.as_slice() {
        servers @ [_, _, _, ..] => {
            let has_groups = external_dcs::read(&file.to_string_lossy()).is_ok_and(|config| config.citus.is_some());
            let who = if has_groups { "each group with a standby" } else { "the cluster" };
            say(&format!("etcd has {} servers: {who} survives the loss of any one host", servers.len()));
        }
        // Under `--dir`, a failure would stop the member.
        servers if list.hosts.len() >= 3 => {
            let text = format!("etcd has only {} of 3 servers; `pgherdctl list` names the cause", servers.len());
            if places.dir.is_none() {
                return Err(Failure::new(format!("this host runs, but {text}")).of_kind(FailureKind::Unfinished));
            }
            say(&text);
        }
        servers => say(&format!(
            "If {} is lost, nobody takes over, because etcd needs it. Join a third\nhost, with --arbiter if it shall \
             have no data",
            servers.iter().map(|url| list.host_of(url)).collect::<Vec<_>>().join(" or ")
        )),
    }
    Ok(())
}
