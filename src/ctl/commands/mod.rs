//! The commands. Each has its own file; a command and its reverse share one, as do related commands. A command file
//! does not import another.

use super::Exit;
use super::args::omitted_cluster::TargetWords;
use super::context::Context;
use super::error::CtlError;
use crate::citus::GroupSubject;

mod backup;
mod check;
mod dcs;
pub(super) mod demote_cluster;
mod doctor;
mod dsn;
pub(super) mod edit_config;
mod events;
mod explain;
mod fleet;
pub(super) mod flush;
mod forecast;
mod generate;
mod group;
pub(super) mod history;
mod invite;
mod leave;
mod link;
pub(super) mod list;
mod login;
mod migrate;
mod op;
pub(super) mod pause;
mod psql;
pub(super) mod query;
mod recover;
pub(super) mod reinit;
mod reload;
pub(super) mod remove;
pub(super) mod restart;
mod restore;
mod roll;
mod rotate;
mod runbook;
pub(super) mod show_config;
mod switchover;
mod top;
mod upgrade;
pub(super) mod version;
mod wait;
mod web;

/// All commands. The doc comments are the help texts.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Make backups, list them, check them
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Check the health of a cluster, as a plugin for monitoring systems
    Check(check::CheckArgs),
    /// Print the settings that start a new cluster from another one's backup
    Clone(restore::CloneArgs),
    /// Check or repair the DCS, or move a cluster to another one
    #[command(subcommand)]
    Dcs(dcs::DcsCommand),
    /// Turn a cluster into a standby cluster, which follows a host or an archive
    DemoteCluster(demote_cluster::DemoteClusterArgs),
    /// Find problems in the setup of a cluster
    Doctor(doctor::DoctorArgs),
    /// Print the connection parameters of the leader or another member
    Dsn(dsn::DsnArgs),
    /// Edit the cluster's dynamic configuration
    EditConfig(edit_config::EditConfigArgs),
    /// Show what has happened in a cluster, one line per event
    Events(events::EventsArgs),
    /// Explain the leader, a member or a failover
    #[command(visible_alias = "why")]
    Explain(explain::ExplainArgs),
    /// Make a named member the leader, even if there is no leader now
    Failover(switchover::FailoverArgs),
    /// Create, show and recover a group of machines that joins and forgets its hosts by itself
    #[command(subcommand)]
    Fleet(fleet::FleetCommand),
    /// Cancel scheduled restarts or a scheduled switchover
    Flush(flush::FlushArgs),
    /// Predict a failover: the next leader, the downtime and the data loss
    Forecast(forecast::ForecastArgs),
    /// Remove a member whose host is gone for good
    Forget(leave::ForgetArgs),
    /// Print configuration files for load balancers, systemd and monitoring
    #[command(subcommand)]
    Generate(generate::GenerateCommand),
    /// Show the groups of a Citus cluster, and move shards between them
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Show when the cluster changed its timeline and its leader
    History(history::HistoryArgs),
    /// Report everything that has happened in a time span, with PostgreSQL's log
    Incident(events::IncidentArgs),
    /// Print the command with which another host joins the cluster
    Invite(invite::InviteArgs),
    /// Stop a member and remove it from its cluster
    Leave(leave::LeaveArgs),
    /// Move a database in from another server, or write to it in two clusters
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Show the members of a cluster
    #[command(visible_alias = "status")]
    List(list::ListArgs),
    /// Issue, list and revoke logins that may look, operate or administer
    #[command(subcommand)]
    Login(login::LoginCommand),
    /// Prepare the change from Patroni to pgherd, or back
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Show, follow and cancel operations
    #[command(subcommand)]
    Op(op::OpCommand),
    /// Begin maintenance mode: the members leave PostgreSQL alone
    Pause(pause::PauseArgs),
    /// Turn a standby cluster into a standalone one
    PromoteCluster(demote_cluster::PromoteClusterArgs),
    /// Run psql, connected to the leader or another member
    Psql(psql::PsqlArgs),
    /// Run SQL on a member
    Query(query::QueryArgs),
    /// Delete a replica's data and clone it again
    Reinit(reinit::ReinitArgs),
    /// Let members read their configuration file again
    Reload(reload::ReloadArgs),
    /// Delete all keys of a cluster from the DCS
    Remove(remove::RemoveArgs),
    /// Restart PostgreSQL of some members, now or later
    Restart(restart::RestartArgs),
    /// Apply updates and settings, one member after the other
    Roll(roll::RollArgs),
    /// Copy lost tables or a database from a backup into the running cluster
    Recover(recover::RecoverArgs),
    /// Restore a running cluster to an earlier point in time
    Restore(restore::RestoreArgs),
    /// Create a named restore point, as a target for `restore`
    RestorePoint(restore::RestorePointArgs),
    /// End maintenance mode
    #[command(after_help = "Examples:\n  pgherdctl resume demo --wait")]
    Resume(pause::ResumeArgs),
    /// Replace a password, or the certificate authority with all passwords
    Rotate(rotate::RotateArgs),
    /// Show what to do in an emergency, step by step
    Runbook(runbook::RunbookArgs),
    /// Show the cluster's dynamic configuration
    ShowConfig(show_config::ShowConfigArgs),
    /// Hand the leadership over to another member, now or later
    Switchover(switchover::SwitchoverArgs),
    /// Show a cluster live, with keys for the common commands
    Top(top::TopArgs),
    /// Show the members of a cluster as a tree
    Topology(list::TopologyArgs),
    /// Upgrade to another major version of PostgreSQL, or rehearse that
    Upgrade(upgrade::UpgradeArgs),
    /// Show the version of this program, or of a cluster's members
    Version(version::VersionArgs),
    /// Wait until the cluster meets a condition
    Wait(wait::WaitArgs),
    /// Serve a read-only page that shows a cluster live
    Web(web::WebArgs),
}

impl Command {
    /// The cluster and the members, if the command takes both and the first word may be either.
    pub(super) fn targets(&mut self) -> Option<TargetWords<'_>> {
        let (cluster, others) = match self {
            Self::Flush(args) => (&mut args.cluster.name, &mut args.members_and_event),
            Self::Reinit(args) => (&mut args.cluster.name, &mut args.members),
            Self::Reload(args) => (&mut args.cluster.name, &mut args.members),
            Self::Restart(args) => (&mut args.cluster.name, &mut args.members),
            Self::Roll(args) => (&mut args.cluster.name, &mut args.members),
            Self::Backup(_)
            | Self::Check(_)
            | Self::Clone(_)
            | Self::Dcs(_)
            | Self::DemoteCluster(_)
            | Self::Doctor(_)
            | Self::Dsn(_)
            | Self::EditConfig(_)
            | Self::Events(_)
            | Self::Explain(_)
            | Self::Failover(_)
            | Self::Fleet(_)
            | Self::Forecast(_)
            | Self::Forget(_)
            | Self::Generate(_)
            | Self::Group(_)
            | Self::History(_)
            | Self::Incident(_)
            | Self::Invite(_)
            | Self::Leave(_)
            | Self::Link(_)
            | Self::List(_)
            | Self::Login(_)
            | Self::Migrate(_)
            | Self::Op(_)
            | Self::Pause(_)
            | Self::PromoteCluster(_)
            | Self::Psql(_)
            | Self::Query(_)
            | Self::Recover(_)
            | Self::Remove(_)
            | Self::Restore(_)
            | Self::RestorePoint(_)
            | Self::Resume(_)
            | Self::Rotate(_)
            | Self::Runbook(_)
            | Self::ShowConfig(_)
            | Self::Switchover(_)
            | Self::Top(_)
            | Self::Topology(_)
            | Self::Upgrade(_)
            | Self::Version(_)
            | Self::Wait(_)
            | Self::Web(_) => return None,
        };
        Some(TargetWords { cluster, others })
    }

    /// The option that makes the command another operation, with a blank before it; for its record and role.
    pub(super) fn mode(&self) -> String {
        if let Self::Login(login::LoginCommand::Create(args)) = self {
            return format!(" --role {}", args.role);
        }
        if matches!(self, Self::Rotate(args) if args.password == rotate::SharedPassword::Authority) {
            return " authority".to_owned();
        }
        if matches!(self, Self::Invite(args) if args.list) {
            return " --list".to_owned();
        }
        if let Self::Upgrade(args) = self { args.mode().to_owned() } else { String::new() }
    }

    /// How the command treats the groups of a Citus cluster.
    pub(super) fn in_groups(&self) -> InGroups {
        let kinds = [
            (matches!(self, Self::Rotate(_)), InGroups::Together),
            (
                matches!(self, Self::Roll(args) if args.members.is_empty() && args.candidate.is_none()),
                InGroups::EachByDefault,
            ),
            (matches!(self, Self::EditConfig(args) if !args.uses_editor() && !args.reads_stdin()), InGroups::Each),
            (
                matches!(self, Self::Pause(_) | Self::Resume(_) | Self::Backup(backup::BackupCommand::Create(_))),
                InGroups::Each,
            ),
            (matches!(self, Self::List(_) | Self::Topology(_) | Self::Check(_) | Self::Reload(_)), InGroups::Together),
            (matches!(self, Self::Restore(_) | Self::RestorePoint(_) | Self::Clone(_)), InGroups::Together),
            (matches!(self, Self::Restart(_) | Self::Dcs(dcs::DcsCommand::Migrate(_))), InGroups::Together),
        ];
        kinds.into_iter().find(|(is_it, _)| *is_it).map_or(InGroups::One, |(_, kind)| kind)
    }

    /// What decides the group of this command, beside `--group`.
    pub(super) fn group_subject(&self) -> GroupSubject<'_> {
        use generate::GenerateCommand::{Haproxy, Pgbouncer};
        if let Self::Leave(leave::LeaveArgs { member: Some(member), site: None, .. })
        | Self::Forget(leave::ForgetArgs { member: Some(member), site: None, .. }) = self
        {
            return GroupSubject::Host(member);
        }
        if let Self::Op(command) = self {
            return command.id().map_or(GroupSubject::State, GroupSubject::Operation);
        }
        if let Self::Wait(args) = self
            && let [pgherd_answers::answers::condition::Condition::Operation(id)] = args.conditions.as_slice()
        {
            return GroupSubject::Operation(id);
        }
        if matches!(self, Self::Doctor(_) | Self::Explain(_) | Self::Forecast(_) | Self::Incident(_))
            || matches!(self, Self::Events(args) if args.report || args.html.is_some())
            || matches!(self, Self::Backup(command) if !matches!(command, backup::BackupCommand::Create(_)))
        {
            return GroupSubject::State;
        }
        let is_for_clients = matches!(self, Self::Dsn(args) if args.member.is_none())
            || matches!(self, Self::Psql(args) if args.member.is_none())
            || matches!(self, Self::Generate(Haproxy(_) | Pgbouncer(_)) | Self::Top(_) | Self::Web(_));
        if is_for_clients { GroupSubject::Clients } else { GroupSubject::Other }
    }

    /// Checks arguments that the parser cannot check.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::Flush(args) => args.check(),
            Self::Query(args) => args.check(),
            _ => Ok(()),
        }
    }
}

/// What `--group all` means for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InGroups {
    /// It is refused.
    One,
    /// The command works on all groups at once.
    Together,
    /// It is run for one group after the other.
    Each,
    /// The same, also without the option.
    EachByDefault,
}

/// The command line with some of its commands.
pub(super) fn subset(root: clap::Command, wanted: impl Fn(&clap::Command) -> bool) -> clap::Command {
    let commands = root.get_subcommands().filter(|command| wanted(command)).cloned();
    clap::Command::new("pgherdctl")
        .about(root.get_about().cloned().unwrap_or_default())
        .args(root.get_arguments().cloned())
        .subcommands(commands)
        .subcommand_required(true)
        .arg_required_else_help(true)
}

/// Runs a command and returns its exit code.
///
/// # Errors
///
/// The command has failed. The error contains the exit code and the next step for the user.
pub(super) async fn run(context: &Context<'_>, command: &Command) -> Result<Exit, CtlError> {
    match command {
        Command::Backup(args) => backup::run(context, args).await,
        Command::Check(args) => check::run(context, args).await,
        Command::Clone(args) => restore::clone(context, args).await,
        Command::Dcs(args) => dcs::run(context, args).await,
        Command::DemoteCluster(args) => demote_cluster::run(context, args).await,
        Command::Doctor(args) => doctor::run(context, args).await,
        Command::Dsn(args) => dsn::run(context, args).await,
        Command::EditConfig(args) => edit_config::run(context, args).await,
        Command::Events(args) => events::run(context, args).await,
        Command::Explain(args) => explain::run(context, args).await,
        Command::Failover(args) => switchover::failover(context, args).await,
        Command::Fleet(args) => fleet::run(context, args).await,
        Command::Flush(args) => flush::run(context, args).await,
        Command::Forecast(args) => forecast::run(context, args).await,
        Command::Forget(args) => leave::forget(context, args).await,
        Command::Generate(args) => generate::run(context, args).await,
        Command::Group(args) => group::run(context, args).await,
        Command::History(args) => history::run(context, args).await,
        Command::Incident(args) => events::incident(context, args).await,
        Command::Invite(args) => invite::run(context, args).await,
        Command::Leave(args) => leave::run(context, args).await,
        Command::Link(args) => Box::pin(link::run(context, args)).await,
        Command::List(args) => list::run(context, args).await,
        Command::Login(args) => login::run(context, args).await,
        Command::Migrate(args) => migrate::run(context, args),
        Command::Op(args) => op::run(context, args).await,
        Command::Pause(args) => pause::run(context, args).await,
        Command::PromoteCluster(args) => demote_cluster::promote(context, args).await,
        Command::Psql(args) => psql::run(context, args).await,
        Command::Query(args) => query::run(context, args).await,
        Command::Reinit(args) => reinit::run(context, args).await,
        Command::Reload(args) => reload::run(context, args).await,
        Command::Remove(args) => remove::run(context, args).await,
        Command::Restart(args) => restart::run(context, args).await,
        Command::Roll(args) => roll::run(context, args).await,
        Command::Recover(args) => recover::run(context, args).await,
        Command::Restore(args) => restore::run(context, args).await,
        Command::RestorePoint(args) => restore::restore_point(context, args).await,
        Command::Resume(args) => pause::resume(context, args).await,
        Command::Rotate(args) => rotate::run(context, args).await,
        Command::Runbook(args) => runbook::run(context, args),
        Command::ShowConfig(args) => show_config::run(context, args).await,
        Command::Switchover(args) => switchover::run(context, args).await,
        Command::Top(args) => top::run(context, args).await,
        Command::Topology(args) => list::topology(context, args).await,
        Command::Upgrade(args) => upgrade::run(context, args).await,
        Command::Version(args) => version::run(context, args).await,
        Command::Wait(args) => wait::run(context, args).await,
        Command::Web(args) => web::run(context, args).await,
    }
}
