//! `fleet`: creates and shows the record of a fleet, and orders a new generation. The machines do the rest, by the
//! rules in `ha/fleet.rs`. These commands need the fleet's file and its repository, but no member.

use std::path::{Path, PathBuf};

use tokio::time::sleep;

use crate::args::features::{Asks, Completion, Features};
use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit, render};
use pgherd_answers::documents::{Fleet, FleetHost};
use pgherd_cluster::etcd_state::wanted_voters;
use pgherd_cluster::fleet::{FleetRecord, HostPhase, HostReport, MISSED_BEATS};
use pgherd_config::backup::shell_quote;
use pgherd_config::fleet::{FLEET_FILE, FleetConfig};
use pgherd_io::failure::chain;
use pgherd_io::record::{self, FleetStore};

mod create;
mod recover;

/// Subcommands of `fleet`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl fleet create fleet.yml
  pgherdctl fleet status fleet.yml")]
pub enum FleetCommand {
    /// Create the key of a fleet, and its record in the backup repository
    #[command(add = Features { reports: true, dry_run: true, ..Features::ANY }.pgherdctl_only(), after_help = "\
Run it once, on any host that reaches the repository. On a member of a cluster
with this name, the fleet continues that cluster.

Examples:
  pgherdctl fleet create fleet.yml")]
    Create(FileArgs),
    /// Show the machines of a fleet, and what each one waits for
    Status(StatusArgs),
    /// After the loss of most machines, let the others begin again
    #[command(add = Features { reports: true, dry_run: true, ..Features::ANY }.pgherdctl_only().asking(Asks::Questions), after_help = "\
The survivor with the most WAL takes over; without one, a new machine restores
the backups. Commits that only lost hosts have are lost. Make sure first that
these are off: if they run and reach neither the repository nor the others, two
members accept writes.

Examples:
  pgherdctl fleet recover fleet.yml")]
    Recover(FileArgs),
}

/// The fleet that a command means.
#[derive(Clone, Debug, clap::Args)]
pub struct FileArgs {
    /// The file of the fleet
    #[arg(value_name = "FILE", default_value = FLEET_FILE, add = Completion::Files)]
    pub file: PathBuf,
}

/// Arguments of `fleet status`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::ANY.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl fleet status fleet.yml
  pgherdctl fleet status --check      on a machine of the fleet")]
pub struct StatusArgs {
    #[command(flatten)]
    pub fleet: FileArgs,
    /// Fail unless one host leads, `size` hosts are ready, no others are left, and etcd has all its servers;
    /// waits for a new report of each host
    #[arg(long = "check", id = "is_checked")]
    pub check: bool,
}

/// Runs `fleet`.
pub(super) async fn run(context: &Context<'_>, command: &FleetCommand) -> Result<Exit, CtlError> {
    let read = |args: &FileArgs| {
        let config = record::read_config(&args.file).map_err(|error| CtlError::usage(chain(&error)))?;
        context.log.add(CommandEvent::Begins(config.scope.clone()));
        Ok::<_, CtlError>(config)
    };
    match command {
        FleetCommand::Create(args) => create::run(context, &read(args)?, &args.file).await,
        FleetCommand::Status(args) => status(context, &read(&args.fleet)?, args).await,
        FleetCommand::Recover(args) => recover::run(context, &read(args)?, &args.file).await,
    }
}

fn unreadable(why: String) -> CtlError {
    CtlError::new("the record of the fleet cannot be used").because(why).with_exit(Exit::Unreachable)
}

/// Refuses a record that has lost its ID, and names the way out. The rest may lack the latest generation, too, so only
/// a new record is safe. `fleet create` begins no empty cluster on a member, or beside backups.
async fn check_id(config: &FleetConfig, store: &FleetStore, file: &Path) -> Result<(), CtlError> {
    if !store.lacks_id().await.map_err(unreadable)? {
        return Ok(());
    }
    let (place, file) = (store.place(), shell_quote(&file.to_string_lossy()));
    let set_aside = match config.repository.directory() {
        Some(_) => format!("run `mv {0} {0}.damaged`", shell_quote(&place)),
        None => format!("move all objects below {place}/ to {place}.damaged/"),
    };
    Err(CtlError::new(format!("the record of the fleet has lost the file {place}/fleet")).next(format!(
        "put back its last version. Or, while all members run, {set_aside}, and then as root on the leader's host \
         `pgherdctl fleet create {file}`, which continues the cluster. If no member is left, first restore the \
         cluster on one host"
    )))
}

/// Opens a record that exists.
async fn open(config: &FleetConfig, file: &Path) -> Result<FleetStore, CtlError> {
    let mut store = FleetStore::of(config).map_err(|why| unreadable(why).with_exit(Exit::Usage))?;
    check_id(config, &store, file).await.map_err(|error| error.with_exit(Exit::Unreachable))?;
    store.id().await.map(|_| store).map_err(unreadable)
}

async fn status(context: &Context<'_>, config: &FleetConfig, args: &StatusArgs) -> Result<Exit, CtlError> {
    let (store, is_checked) = (open(config, &args.fleet.file).await?, args.check);
    let first = store.read().await.map_err(unreadable)?;
    let now = |record: &FleetRecord| view(config, record, context.ui.timestamp().as_millisecond());
    let (mut fleet, mut is_confirmed) = (now(&first), !is_checked);
    // The last report of a lost host looks like any other until it counts as silent.
    while fleet.is_whole && !is_confirmed {
        sleep(config.policy.beat() / 4).await;
        let record = store.read().await.map_err(unreadable)?;
        let is_new = |(name, report): (&String, &HostReport)| {
            first.hosts.get(name).is_none_or(|earlier| earlier.counter != report.counter)
        };
        (fleet, is_confirmed) = (now(&record), record.hosts.iter().all(is_new));
    }
    let format = context.extended.format.unwrap_or_default();
    context.ui.data_styled(&render::fleet::fleet(&fleet, format, context.ui.stdout_style()))?;
    Ok(if is_checked && !fleet.is_whole { Exit::Failed } else { Exit::Done })
}

/// `now_ms`: since the epoch.
fn view(config: &FleetConfig, record: &FleetRecord, now_ms: i64) -> Fleet {
    let is_silent =
        |report: &HostReport| now_ms.abs_diff(report.at_ms) > report.beat_ms.saturating_mul(MISSED_BEATS.into());
    let ready = || record.hosts.iter().filter(|(_, report)| record.is_ready(report) && !is_silent(report));
    let host = |(name, report): (&String, &HostReport)| FleetHost {
        name: name.clone(),
        api: report.api.clone(),
        phase: report.phase,
        age_seconds: now_ms.saturating_sub(report.at_ms) / 1000,
        is_silent: is_silent(report),
        // That of a silent host is over.
        activity: if is_silent(report) && !report.is_in_place_of_host() {
            String::new()
        } else {
            report.activity.clone()
        },
    };
    let leaders = Vec::from_iter(ready().filter(|(_, report)| report.phase == HostPhase::Leads).map(|(name, _)| name));
    let state = record.state.as_ref().filter(|_| record.is_established());
    let has_servers = state.is_some_and(|state| {
        !config.policy.has_own_etcd || state.voters.len() == wanted_voters(state.hosts.len().max(ready().count()))
    });
    Fleet {
        is_whole: leaders.len() == 1 && has_servers && ready().count() >= config.policy.size.max(record.hosts.len()),
        cluster: config.scope.clone(),
        size: config.policy.size,
        ready: ready().count(),
        generation: record.number(),
        leader: leaders.first().map(|name| (*name).clone()),
        hosts: record.hosts.iter().map(host).collect(),
    }
}
