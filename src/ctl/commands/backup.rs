//! `backup`: sends requests about backups to the leader, which makes and manages them.

use std::ops::ControlFlow;

use jiff::Timestamp;

use crate::args::cluster::ClusterArgs;
use crate::args::features::Features;
use crate::change::backups::leader;
use crate::change::cluster_session::ClusterSession;
use crate::change::member_request::MemberRequest;
use crate::change::operation;
use crate::gather::backups::state;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{BackupEntry, BackupList, RestorePointEntry};
use pgherd_answers::render::grid::Column;
use pgherd_answers::render::pgherdctl::{self, Shade, StyledCell};
use pgherd_answers::render::{Format, TermStyle};
use pgherd_answers::view::{bytes, span};
use pgherd_api::Client;
use pgherd_cluster::backup::{Backup, BackupKind, BackupState, BackupWork, EndedWork};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::restore::RestorePoint;
use pgherd_cluster::{ClusterView, MemberName, SystemId};

mod details;
mod points;

pub(super) use details::{InfoArgs, ShowConfigArgs};

/// Subcommands of `backup`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl backup list demo                  the backups, and whether they were tested
  pgherdctl backup create demo --type full    make a backup now
  pgherdctl backup drill demo                 test whether the last one can be restored")]
pub enum BackupCommand {
    /// Make a backup now
    Create(CreateArgs),
    /// Show the backups
    List(ListArgs),
    /// Show one backup in detail
    Info(InfoArgs),
    /// Show the configuration of pgBackRest or of `backup.commands`, without passwords and keys
    ShowConfig(ShowConfigArgs),
    /// Read the whole repository and compare checksums
    #[command(after_help = "Examples:\n  pgherdctl backup verify demo")]
    Verify(TaskArgs),
    /// Delete the backups and WAL that have expired
    #[command(after_help = "Examples:\n  pgherdctl backup expire demo")]
    Expire(TaskArgs),
    /// Test the last backup: restore it beside the cluster, check it, and delete the copy
    #[command(after_help = "Examples:\n  pgherdctl backup drill demo")]
    Drill(TaskArgs),
    /// Cancel the running backup or other repository task
    #[command(hide = true)]
    Cancel(CancelArgs),
}

/// Arguments of `backup create`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl backup create demo --type full")]
pub struct CreateArgs {
    /// Type of the backup
    #[arg(long = "type", value_enum, value_name = "TYPE", default_value = "incremental")]
    pub kind: BackupType,
    /// Cluster, and whether to wait.
    #[command(flatten)]
    pub work: CommonTaskArgs,
}

/// Arguments of `backup verify`, `backup expire` and `backup drill`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only())]
pub struct TaskArgs {
    /// Cluster, and whether to wait.
    #[command(flatten)]
    pub work: CommonTaskArgs,
}

/// Arguments of all commands that start a task in the repository.
#[derive(Clone, Debug, clap::Args)]
pub struct CommonTaskArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
}

/// Arguments of `backup list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl backup list demo")]
pub struct ListArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `backup cancel`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl backup cancel demo")]
pub struct CancelArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Values of `--type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BackupType {
    /// All data
    Full,
    /// Changes since the last full backup
    Differential,
    /// Changes since the last backup
    Incremental,
}

/// Runs `backup`.
pub(super) async fn run(context: &Context<'_>, command: &BackupCommand) -> Result<Exit, CtlError> {
    let cluster = match command {
        BackupCommand::Create(CreateArgs { work, .. })
        | BackupCommand::Verify(TaskArgs { work })
        | BackupCommand::Expire(TaskArgs { work })
        | BackupCommand::Drill(TaskArgs { work }) => &work.cluster,
        BackupCommand::List(ListArgs { cluster })
        | BackupCommand::Info(InfoArgs { cluster, .. })
        | BackupCommand::ShowConfig(ShowConfigArgs { cluster, .. })
        | BackupCommand::Cancel(CancelArgs { cluster }) => cluster,
    };
    let name = context.cluster_name(cluster.given())?;
    let session = ClusterSession::new(context, name, context.default_group())?;
    let view = session.load_known().await?;
    let client = session.client()?;
    match command {
        BackupCommand::List(_) => list(context, &session, &view, &client).await,
        BackupCommand::Info(args) => details::info(context, &session, &view, &client, &args.backup).await,
        BackupCommand::ShowConfig(args) => {
            details::show_config(context, &session, &view, &client, args.member.as_deref()).await
        }
        BackupCommand::Create(args) => {
            let kind = match args.kind {
                BackupType::Full => BackupKind::Full,
                BackupType::Differential => BackupKind::Differential,
                BackupType::Incremental => BackupKind::Incremental,
            };
            work(&session, &view, &Order::Backup { kind }, &args.work).await
        }
        BackupCommand::Verify(args) => work(&session, &view, &Order::Verify, &args.work).await,
        BackupCommand::Expire(args) => work(&session, &view, &Order::Expire, &args.work).await,
        BackupCommand::Drill(args) => work(&session, &view, &Order::Drill { backup: None }, &args.work).await,
        BackupCommand::Cancel(_) => {
            let is_meant = |order: &Order| order.facts().work.is_some();
            operation::cancel_present(&session, &view, leader(&view)?, is_meant, MemberRequest::CancelBackup).await
        }
    }
}

async fn work(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    order: &Order,
    args: &CommonTaskArgs,
) -> Result<Exit, CtlError> {
    let leader = leader(view)?;
    let client = session.client()?;
    let before = state(&client, view, leader).await.map_err(|why| {
        let error = CtlError::new(format!("member {leader}, which leads, cannot make a backup")).because(why);
        error.next("configure section `backup` on every member, and reload them")
    })?;
    let ended = match operation::submit(session, view, leader, order, OrderTerms::default()).await? {
        ControlFlow::Break(end) => return Ok(end),
        ControlFlow::Continue(run) if args.no_wait => return run.detach(),
        ControlFlow::Continue(run) => run.until_end().await?,
    };
    CtlError::unless_done(&ended.outcome)?;
    let after = state(&client, view, leader).await.unwrap_or_default();
    let details = order.facts().work.and_then(|work| achieved(work, &before, &after));
    session.result(&details.unwrap_or_else(|| format!("Done: {}", ended.outcome.message)))?;
    Ok(Exit::Done)
}

/// What a task in the repository has achieved, if the state `after` it shows that.
fn achieved(what: BackupWork, before: &BackupState, after: &BackupState) -> Option<String> {
    Some(match what {
        BackupWork::Create(_) => {
            let last = entry(after.last().filter(|last| before.last() != Some(last))?);
            let took = last.ended_epoch_seconds - last.started_epoch_seconds;
            format!("Backup {} ({}) is complete: {}, in {took} s", last.name, last.r#type, sizes(&last))
        }
        BackupWork::Drill => {
            let tests = after.backups.iter().flatten().filter_map(|it| Some((&it.name, it.drill.as_ref()?)));
            let (name, drill) = tests.max_by_key(|(_, drill)| drill.at)?;
            let took = span(drill.took);
            format!(
                "Backup {name} can be restored: a copy with all WAL answers queries in every database, after {took}"
            )
        }
        BackupWork::Verify => "No damage was found in the repository".to_owned(),
        BackupWork::Expire => "Backups and WAL that had expired are deleted".to_owned(),
        BackupWork::Restore => return None,
    })
}

async fn list(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
) -> Result<Exit, CtlError> {
    let (member, state) = known_state(session, view, client).await?;
    let format = context.extended.format.unwrap_or_default();
    let system_id = view.system_id();
    let mut document = document(session.cluster, member, &state, system_id.as_ref());
    if session.groups() != pgherd_answers::view::Groups::Plain {
        document.consistent_points = Some(points::read(session, document.restorable_since_epoch_seconds).await?);
    }
    pager::styled(context, &shown(&document, format, context.ui.stdout_style()))?;
    Ok(if state.problem.is_some() { Exit::Failed } else { Exit::Done })
}

/// The state of the backups from the first member that knows it. The leader has the most recent information. The other
/// members read the same repository.
async fn known_state<'a>(
    session: &ClusterSession<'_>,
    view: &'a ClusterView,
    client: &Client,
) -> Result<(&'a MemberName, BackupState), CtlError> {
    let leader = view.leader_name().into_iter();
    let others = view.members.iter().map(|member| &member.name).filter(|name| view.leader_name() != Some(*name));
    let mut failures = Vec::new();
    for member in leader.chain(others) {
        match state(client, view, member).await {
            Ok(state) => return Ok((member, state)),
            Err(why) => failures.push(format!("{member}: {why}")),
        }
    }
    let error = CtlError::new(format!("no member has information about the backups of cluster {}", session.cluster))
        .because(failures.join("; "));
    Err(error.next("configure section `backup` on every member, and reload them"))
}

/// The size of the cluster in this backup, and how much was stored.
fn sizes(backup: &BackupEntry) -> String {
    match (backup.size_bytes, backup.stored_bytes) {
        (Some(size), Some(stored)) => format!("{}, of which {} were stored", bytes(size), bytes(stored)),
        _ => "size unknown".to_owned(),
    }
}

fn entry(backup: &Backup) -> BackupEntry {
    let reported = |bytes| (backup.size_bytes > 0).then_some(bytes);
    BackupEntry {
        name: backup.name.clone(),
        r#type: backup.kind.as_str().to_owned(),
        started_epoch_seconds: backup.started,
        ended_epoch_seconds: backup.ended,
        size_bytes: reported(backup.size_bytes),
        stored_bytes: reported(backup.stored_bytes),
        first_wal: backup.wal.0.clone(),
        last_wal: backup.wal.1.clone(),
        damaged: backup.is_damaged,
        tested_epoch_seconds: backup.drill.as_ref().map(|drill| drill.at),
        test_problem: backup.drill.as_ref().and_then(|drill| drill.problem.clone()),
        read_from: backup.read_from.as_ref().map(ToString::to_string),
    }
}

fn point(point: &RestorePoint) -> RestorePointEntry {
    RestorePointEntry {
        name: point.name.clone(),
        at_epoch_seconds: point.at,
        timeline: point.timeline.0,
        lsn: point.lsn.to_string(),
    }
}

fn document(cluster: &str, member: &str, state: &BackupState, system_id: Option<&SystemId>) -> BackupList {
    let running = state.running.map(|running| running.work.as_str());
    let all = || state.backups.iter().flatten();
    let range = state.restorable(system_id).filter(|_| state.archive_fault.is_none());
    let failed = state.failed.as_ref().map(|failed| &failed.why);
    // If there is a later backup, another member has led since.
    let is_recent = |ended: &&EndedWork| state.last().is_none_or(|last| last.ended <= ended.at);
    let ended = state.ended.as_ref().filter(is_recent);
    let failure = ended.and_then(|it| Some(format!("{} has failed: {}", it.work.description(), it.problem.as_ref()?)));
    BackupList {
        cluster: cluster.to_owned(),
        member: member.to_owned(),
        backups: state.backups.as_ref().map(|backups| backups.iter().map(entry).collect()),
        restorable_since_epoch_seconds: range.as_ref().map(|range| range.start() + 1),
        restorable_until_epoch_seconds: range.map(|range| *range.end()),
        archive_listed: state.is_archive_listed,
        last_gap: state.last_gap.clone(),
        restore_points: all().flat_map(|backup| &backup.points).map(point).collect(),
        consistent_points: None,
        running: running.map(str::to_owned),
        problem: [&state.problem, &state.archive_fault, &failure, &state.damage]
            .into_iter()
            .flatten()
            .chain(failed)
            .next()
            .cloned(),
    }
}

fn shown(list: &BackupList, format: Format, style: TermStyle) -> String {
    let backups = || list.backups.iter().flatten();
    match format {
        Format::Pretty => pretty(list, style),
        Format::Tsv => tsv(backups()),
        Format::Name => backups().map(|backup| pgherdctl::field(&backup.name)).collect::<Vec<_>>().join("\n"),
        Format::Json | Format::Yaml | Format::Yml => pgherdctl::document(list, format),
    }
}

fn tsv<'a>(backups: impl Iterator<Item = &'a BackupEntry>) -> String {
    let head = "name\ttype\tstarted\tended\tsize_bytes\tstored_bytes\tfirst_wal\tlast_wal\ttest".to_owned();
    let line = |it: &BackupEntry| {
        let [name, kind, first, last] =
            [&it.name, &it.r#type, &it.first_wal, &it.last_wal].map(|it| pgherdctl::field(it));
        let (started, ended) = (it.started_epoch_seconds, it.ended_epoch_seconds);
        // Empty: unknown.
        let [size, stored] = [it.size_bytes, it.stored_bytes].map(|size| size.map(|size| size.to_string()));
        let (size, stored, test) = (size.unwrap_or_default(), stored.unwrap_or_default(), test_result(it).0);
        format!("{name}\t{kind}\t{started}\t{ended}\t{size}\t{stored}\t{first}\t{last}\t{test}")
    };
    std::iter::once(head).chain(backups.map(line)).collect::<Vec<_>>().join("\n")
}

/// Result of the last test restore of a backup, with its colour.
fn test_result(backup: &BackupEntry) -> (&'static str, Shade) {
    match (backup.tested_epoch_seconds, &backup.test_problem) {
        (None, _) => ("untested", Shade::Plain),
        (Some(_), None) => ("passed", Shade::Good),
        (Some(_), Some(_)) => ("failed", Shade::Bad),
    }
}

fn pretty(list: &BackupList, style: TermStyle) -> String {
    const COLUMNS: [Column<'static>; 6] = [
        Column::left("Backup"),
        Column::left("Type"),
        Column::right("Age"),
        Column::right("Size"),
        Column::right("Stored"),
        Column::left("Test"),
    ];
    let timestamp = |seconds: i64| Timestamp::from_second(seconds).map(|at| at.to_string()).unwrap_or_default();
    let size = |size: Option<u64>| size.map_or_else(|| "unknown".to_owned(), bytes);
    let row = |backup: &BackupEntry| {
        // `full`, `diff` or `incr`, as pgBackRest writes them.
        let kind = if backup.damaged { "damaged".to_owned() } else { backup.r#type.chars().take(4).collect() };
        vec![
            StyledCell::plain(&backup.name),
            StyledCell::shaded(kind, if backup.damaged { Shade::Bad } else { Shade::Plain }),
            StyledCell::plain(span(style.now - backup.ended_epoch_seconds)),
            StyledCell::plain(size(backup.size_bytes)),
            StyledCell::plain(size(backup.stored_bytes)),
            StyledCell::shaded(test_result(backup).0, test_result(backup).1),
        ]
    };
    let rows: Vec<Vec<StyledCell>> = list.backups.iter().flatten().map(row).collect();
    let mut lines = Vec::new();
    match (&list.backups, rows.is_empty()) {
        (None, _) => lines.push(format!("The backups of cluster {} are not known yet.", list.cluster)),
        (Some(_), true) => lines.push(format!("Cluster {} has no backup.", list.cluster)),
        (Some(_), false) => lines.push(pgherdctl::table(&COLUMNS, &rows, style)),
    }
    let range = list.restorable_since_epoch_seconds.zip(list.restorable_until_epoch_seconds).map(|(since, until)| {
        let range = format!("from {} to {}", timestamp(since), timestamp(until.max(since)));
        match list.archive_listed {
            true => format!("The cluster can be restored to any moment {range}."),
            false => format!("The backups reach {range}; their archive was not searched for gaps."),
        }
    });
    match &list.consistent_points {
        Some(all) => lines.extend(points::lines(all)),
        None => lines.extend(range),
    }
    lines.extend(
        list.last_gap.iter().map(|gap| {
            format!("The archive lacks {}: no earlier backup leads past that segment.", pgherdctl::field(gap))
        }),
    );
    let point = |point: &RestorePointEntry| {
        let (name, at, timeline) = (pgherdctl::field(&point.name), timestamp(point.at_epoch_seconds), point.timeline);
        format!("Restore point {name}: {at}, timeline {timeline}.")
    };
    lines.extend(list.restore_points.iter().map(point));
    lines.extend(list.running.as_ref().map(|work| format!("Going on: {work}.")));
    let problem = |problem: &String| pgherd_cluster::printable::line(problem).into_owned();
    lines.extend(list.problem.as_ref().map(problem));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::fixtures::backup;

    #[test]
    fn a_name_with_blanks_is_one_field() {
        let named = Backup { name: "every monday".to_owned(), ..backup(BackupKind::Full, 20) };
        let text = tsv([entry(&named)].iter());
        assert_eq!(text.lines().nth(1), Some("every monday\tfull\t10\t20\t\t\t\t\tuntested"));
    }

    #[test]
    fn the_list_has_every_format() {
        let monday = Backup { name: "monday".to_owned(), ..backup(BackupKind::Full, 20) };
        let list = document("demo", "a", &BackupState { backups: Some(vec![monday]), ..BackupState::default() }, None);
        for format in [Format::Pretty, Format::Tsv, Format::Json, Format::Yaml, Format::Name] {
            let text = shown(&list, format, TermStyle::default());
            assert!(text.contains("monday"), "{format:?}: {text}");
        }
        assert!(shown(&list, Format::Pretty, TermStyle::default()).contains("untested"));
    }

    /// `restore --no-wait` refers to `backup list`.
    #[test]
    fn the_list_says_why_a_restore_has_failed() {
        let problem = |ended: i64| {
            let restore = EndedWork {
                work: BackupWork::Restore,
                request: None,
                at: 30,
                problem: Some("no WAL".to_owned()),
                way_back: None,
                kept: Vec::new(),
                recovered: None,
            };
            let backups = Some(vec![backup(BackupKind::Full, ended)]);
            document("demo", "a", &BackupState { backups, ended: Some(restore), ..BackupState::default() }, None)
                .problem
        };
        assert_eq!(problem(20).as_deref(), Some("the restore of the cluster has failed: no WAL"));
        assert_eq!(problem(40), None);
    }

    #[test]
    fn the_cluster_is_restorable_since_the_first_intact_backup() {
        let damaged = Backup { is_damaged: true, ..backup(BackupKind::Full, 20) };
        let since = |backups: Vec<Backup>| {
            let state = BackupState { backups: Some(backups), ..BackupState::default() };
            document("demo", "a", &state, None).restorable_since_epoch_seconds
        };
        assert_eq!(since(vec![damaged.clone(), backup(BackupKind::Full, 30)]), Some(31));
        assert_eq!(since(vec![damaged]), None);
    }
}
