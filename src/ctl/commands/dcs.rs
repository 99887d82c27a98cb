//! `dcs`: checks the DCS, copies the keys of a cluster to another one, or repairs the cluster's own etcd.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::gather::latency::measure;
use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::doctor;
use pgherd_answers::view::Groups;
use pgherd_cluster::citus::is_removed;
use pgherd_cluster::{ClusterView, Operations};
use pgherd_config::secret_files::FileSetting;
use pgherd_config::{Dynamic, OperatorConfig};
use pgherd_dcs::{Dcs, DcsError, StoreHealth, update_logins, update_operations, update_points};
use pgherd_io::secret_file;

mod own_etcd;

/// Maximum number of requests of each kind that measure the latency.
const SAMPLES: usize = 100;

/// Subcommands of `dcs`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl dcs check demo                   whether the DCS answers, and how fast
  pgherdctl dcs migrate demo --to NEW.yml    copy the keys of the paused cluster
  pgherdctl dcs recover demo                 most etcd servers are lost for good")]
pub enum DcsCommand {
    /// Check the DCS: servers, permissions, lifetime of the leader key, latency
    Check(CheckStoreArgs),
    /// Copy a paused cluster's keys to another DCS
    Migrate(MigrateArgs),
    /// Begin again with an etcd server on this host, when most servers are lost for good
    Recover(own_etcd::RecoverStoreArgs),
    /// Give a host a new etcd server with empty data
    Replace(own_etcd::ReplaceArgs),
}

/// Arguments of `dcs check`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl dcs check demo")]
pub struct CheckStoreArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `dcs migrate`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
To move a cluster to another DCS without stopping PostgreSQL:
  pgherdctl pause --wait
  pgherdctl dcs migrate --to NEW.yml
  then, on each member: enter the new DCS in its configuration, and restart its agent
  pgherdctl -c NEW.yml resume --wait
In a Citus cluster, add `--group all` to `pause` and `resume`.
The old keys are not changed. Until you remove them, you can move back with the same steps.
Examples:
  pgherdctl dcs migrate demo --to NEW.yml")]
pub struct MigrateArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Configuration file of the present DCS; the same as -c
    #[arg(id = "migrate_from", long = "from", value_name = "FILE", add = Completion::Files)]
    pub from: Option<String>,
    /// Configuration file of the new DCS
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub to: PathBuf,
}

/// Runs `dcs`.
pub(super) async fn run(context: &Context<'_>, command: &DcsCommand) -> Result<Exit, CtlError> {
    match command {
        DcsCommand::Check(args) => check(context, context.cluster_name(args.cluster.given())?).await,
        DcsCommand::Migrate(args) => migrate(context, context.cluster_name(args.cluster.given())?, &args.to).await,
        DcsCommand::Recover(args) => own_etcd::recover(context, args).await,
        DcsCommand::Replace(args) => own_etcd::replace(context, args).await,
    }
}

async fn check(context: &Context<'_>, name: &str) -> Result<Exit, CtlError> {
    let groups = context.default_group();
    let view = context.load(name, groups).await?;
    let ttl = Dynamic::from_document(&view.config_document().cloned().unwrap_or_default()).0.ttl;
    let health = context.check_health(name, groups, ttl).await?;
    if let Some((text, next)) = doctor::divergence(&health) {
        return Err(CtlError::new(text).next(next));
    }
    let section = format!("section `{}`", context.settings.dcs.section());
    let section = if context.gateways().is_empty() { section.as_str() } else { "as a member sees it" };
    context.report(&format!("The DCS ({section}) answers, and a majority of its servers agrees."))?;
    for line in health_lines(&health, ttl) {
        context.report(&line)?;
    }
    let missing: Vec<&str> = health.permissions.iter().filter(|it| !it.is_granted).map(|it| it.what.as_str()).collect();
    if !missing.is_empty() {
        let error = CtlError::new(format!("members lack rights in the DCS: {}", missing.join(", ")));
        return Err(error.with_exit(Exit::Denied).next("grant them to the user that the configuration names"));
    }
    let (reads, writes) = measure(context, name, groups, SAMPLES).await?;
    context.report(&latency_line("Reading the cluster", &reads))?;
    context.report(&latency_line("A conditional write", &writes))?;
    if view == ClusterView::default() {
        context.report(&format!("There is no cluster {name} in it."))?;
    }
    Ok(Exit::Done)
}

/// Describes the results of the check, one line each.
fn health_lines(health: &StoreHealth, ttl: Duration) -> Vec<String> {
    let answering = health.servers.iter().filter(|server| server.state.is_ok()).count();
    let mut lines = vec![match health.servers.len() {
        1 => "It has one server:".to_owned(),
        all => format!("It has {all} servers, of which {answering} answer; {} must agree:", all / 2 + 1),
    }];
    lines.extend(health.servers.iter().map(|server| match &server.state {
        Ok(state) => format!("  {}: {state}", server.address),
        Err(problem) => format!("  {}: does not answer ({problem})", server.address),
    }));
    let granted: Vec<&str> = health.permissions.iter().filter(|it| it.is_granted).map(|it| it.what.as_str()).collect();
    if !granted.is_empty() {
        lines.push(format!("Members need these rights, and have them: {}.", granted.join(", ")));
    }
    let (wanted, held) = (ttl.as_secs(), health.lease_duration.as_secs());
    lines.push(match held {
        _ if held == wanted => format!("It holds the leader key for {wanted} s, as `ttl` says."),
        _ if held < wanted => {
            format!("It holds the leader key for {held} s only: this is the effective value of `ttl`, not {wanted} s.")
        }
        _ => format!(
            "It holds the leader key for {held} s at least: a failover from a lost host takes so long, not {wanted} s."
        ),
    });
    lines.extend(health.remarks.iter().cloned());
    lines
}

/// `times` are sorted.
fn latency_line(what: &str, times: &[Duration]) -> String {
    let percentile = |percent: usize| {
        let rank = (times.len() * percent).div_ceil(100).max(1);
        times.get(rank - 1).map_or(0.0, |time| time.as_secs_f64() * 1e3)
    };
    let (p50, p99) = (percentile(50), percentile(99));
    format!("{what} took {p50:.1} ms (p50 of {}), and {p99:.1} ms (p99).", times.len())
}

async fn migrate(context: &Context<'_>, name: &str, to: &Path) -> Result<Exit, CtlError> {
    let is_plain = context.groups() == Groups::Plain;
    let mut view = context.load(name, if is_plain { Groups::Plain } else { Groups::All }).await?;
    context.check_known(name, &view)?;
    // The coordinator finds the workers in its own DCS, so all groups move.
    let workers = std::mem::take(&mut view.workers).into_iter().map(|(group, view)| (Groups::One(group.into()), view));
    let parts = Vec::from_iter(workers.chain([(if is_plain { Groups::Plain } else { Groups::One(0) }, view)]));
    let is_paused = |view: &ClusterView| view.config_document().is_some_and(|it| Dynamic::from_document(it).0.pause);
    if !parts.iter().all(|(_, view)| is_paused(view) || is_removed(view)) {
        let error = CtlError::new(format!("cluster {name} is not in maintenance mode"));
        let all = if is_plain { "" } else { " --group all" };
        return Err(error.next(format!(
            "run `pgherdctl pause{all} --wait`, so that members that find no leader key do not stop PostgreSQL"
        )));
    }
    let settings = read_config(to)?;
    if !context.gateways().is_empty() {
        return Err(CtlError::usage("a login does not reach the DCS itself").next("run this on a member, as root"));
    }
    let mut targets = Vec::new();
    for (groups, view) in &parts {
        let new = context.dcs_of(&settings, name, *groups)?;
        let current = context.call_dcs(format!("could not read {}", to.display()), new.load()).await?;
        check_unused(name, to, view, &groups.part(Arc::unwrap_or_clone(current)))?;
        targets.push(new);
    }
    let section = settings.dcs.section();
    if context.extended.dry_run {
        context.report(&format!("Would copy the keys of cluster {name} to section `{section}` of {}", to.display()))?;
        return Ok(Exit::Done);
    }
    context.log.add(CommandEvent::Requested(format!("copying the keys of cluster {name}")));
    for ((groups, view), new) in parts.iter().zip(targets) {
        copy_group(context, name, *groups, view, new.as_ref()).await?;
    }
    context.report(&format!("Copied the keys of cluster {name} to section `{section}` of {}", to.display()))?;
    context.report(
        "Now name the new DCS in each member's configuration and restart its agent; PostgreSQL continues to run",
    )?;
    context.report(&format!(
        "When all members are in `pgherdctl -c {0} list`, run `pgherdctl -c {0} resume{1}`",
        to.display(),
        if is_plain { "" } else { " --group all" }
    ))?;
    Ok(Exit::Done)
}

/// Fails if the `current` keys in the new DCS are others than a copy of `view`.
fn check_unused(name: &str, to: &Path, view: &ClusterView, current: &ClusterView) -> Result<(), CtlError> {
    if !current.members.is_empty() || current.leader_name().is_some() {
        let error = CtlError::new(format!("members of cluster {name} already use that DCS"));
        return Err(
            error.next("it is the cluster's current DCS, or some members have moved already: compare both with `list`")
        );
    }
    if *current != ClusterView::default() && !has_same_keys(view, current) {
        let error = CtlError::new(format!("there are other keys of a cluster {name} in the new DCS"));
        let next = format!("look at them with `pgherdctl -c {0} list`, and remove them with `remove`", to.display());
        return Err(error.next(next));
    }
    Ok(())
}

/// Copies a cluster, or one of its groups, and reads the copy.
async fn copy_group(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    view: &ClusterView,
    new: &dyn Dcs,
) -> Result<(), CtlError> {
    context.write_dcs(format!("could not copy the keys of cluster {name}"), copy_keys(view, new)).await?;
    let old = context.dcs(name, groups)?;
    let copy_operations = async {
        let (known, _) = old.read_operations().await?;
        let add = |all: &mut Operations| known.iter().for_each(|operation| all.put(operation.clone()));
        update_operations(new, add).await?;
        if groups != Groups::Plain {
            let points = update_points(&*old, |all| all.clone()).await?;
            update_points(new, |all| all.clone_from(&points)).await?;
        }
        let logins = old.read_logins().await?;
        update_logins(new, |all| all.clone_from(&logins)).await
    };
    context.write_dcs(format!("could not copy the operations and logins of cluster {name}"), copy_operations).await?;
    let current = context.call_dcs("could not read the new keys".to_owned(), new.load()).await?;
    if !has_same_keys(view, &current) {
        let error = CtlError::new("the new DCS does not contain the keys that were written to it");
        return Err(error.next("another program may be writing there; stop it, remove the new keys, and try again"));
    }
    Ok(())
}

/// Writes all keys that do not belong to a member's session; the members write those themselves. The key `initialize`
/// is written last, as in a bootstrap: an agent that finds it must find the other keys, too.
async fn copy_keys(view: &ClusterView, new: &dyn Dcs) -> Result<(), DcsError> {
    if let Some(config) = view.config_document() {
        new.write_config(config, None).await?;
    }
    if let Some(history) = &view.history {
        new.write_history(&history.raw).await?;
    }
    if view.status.optime.is_some() {
        new.write_status(&view.status).await?;
    }
    if view.sync.version.is_some() {
        new.write_sync(&view.sync, None).await?;
    }
    if let Some(failsafe) = &view.failsafe {
        new.write_failsafe(failsafe).await?;
    }
    match &view.initialize {
        Some(initialize) => new.set_initialize(initialize).await,
        None => Ok(()),
    }
}

/// Whether both contain the same cluster. Compares only keys that do not belong to a member's session.
fn has_same_keys(a: &ClusterView, b: &ClusterView) -> bool {
    let persistent_keys = |view: &ClusterView| {
        let sync = (view.sync.leader.clone(), view.sync.quorum, view.sync.voters.clone());
        (view.initialize.clone(), view.config_document().cloned(), sync, view.history.as_ref().map(|it| it.raw.clone()))
    };
    persistent_keys(a) == persistent_keys(b)
}

/// Reads a configuration file, without environment variables.
fn read_config(path: &Path) -> Result<OperatorConfig, CtlError> {
    let shown = path.display();
    let cannot = |error: Box<dyn std::error::Error + Send + Sync>| {
        CtlError::usage(format!("{shown} cannot be used")).because(error).next("correct it, or name another file")
    };
    let text = std::fs::read_to_string(path).map_err(|error| cannot(error.into()))?;
    let mut read = |file: &FileSetting| {
        let secret = secret_file::read(Path::new(&file.path));
        secret.map(|secret| Some(secret.text)).map_err(|problem| format!("{} {problem}", file.path))
    };
    let built = OperatorConfig::build(&[(shown.to_string(), text)], &Default::default(), None, &mut read);
    Ok(built.map_err(|error| cannot(error.into()))?.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_dcs::{RequiredPermission, StoreServer};

    #[test]
    fn check_results_are_described() {
        let server = |address: &str, state: Result<&str, &str>| StoreServer {
            address: address.to_owned(),
            state: state.map(str::to_owned).map_err(str::to_owned),
        };
        let second = Duration::from_secs(1);
        let right = |what: &str, is_granted| RequiredPermission { what: what.to_owned(), is_granted };
        let health = StoreHealth {
            servers: vec![server("a", Ok("etcd 3.4.23")), server("b", Err("refused")), server("c", Ok("etcd 3.4.23"))],
            permissions: vec![right("read", true), right("write", false)],
            lease_duration: 40 * second,
            remarks: vec!["Mind the gap.".to_owned()],
            ..StoreHealth::default()
        };
        let lines = health_lines(&health, 30 * second);
        assert_eq!(lines[0], "It has 3 servers, of which 2 answer; 2 must agree:");
        assert_eq!(lines[2], "  b: does not answer (refused)");
        assert!(lines[4].ends_with("have them: read."), "{lines:#?}");
        assert!(lines[5].contains("40 s at least") && lines[6] == "Mind the gap.", "{lines:#?}");
        let short = StoreHealth { lease_duration: 20 * second, ..StoreHealth::default() };
        assert!(health_lines(&short, 30 * second)[1].contains("20 s only"));
    }

    #[test]
    fn latency_has_two_percentiles() {
        let times: Vec<Duration> = (1..=200).map(Duration::from_millis).collect();
        assert_eq!(latency_line("It", &times), "It took 100.0 ms (p50 of 200), and 198.0 ms (p99).");
        assert_eq!(latency_line("It", &times[..1]), "It took 1.0 ms (p50 of 1), and 1.0 ms (p99).");
    }
}
