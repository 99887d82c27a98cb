//! `backup info` shows one backup in detail, and `backup show-config` the configuration of the engine.

use jiff::Timestamp;

use super::{entry, known_state, point, test_result, tsv};
use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::change::advice::next_step;
use crate::change::backups::leader;
use crate::change::cluster_session::ClusterSession;
use crate::output::pager;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{BackupDetails, GeneratedFile, RestorePointEntry};
use pgherd_answers::render::{Format, pgherdctl};
use pgherd_answers::view::{find, span};
use pgherd_api::Client;
use pgherd_cluster::ClusterView;
use pgherd_cluster::backup::Backup;

/// Width of the column with the names of the values.
const NAME_WIDTH: usize = 15;

/// Arguments of `backup info`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl backup info 20261221-091753F demo")]
pub struct InfoArgs {
    /// Name of the backup, from `backup list`
    #[arg(value_name = "BACKUP")]
    pub backup: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `backup show-config`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl backup show-config demo")]
pub struct ShowConfigArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Show the configuration on this member; by default on the leader, which makes the backups
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
}

/// Runs `backup info`.
pub(super) async fn info(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    name: &str,
) -> Result<Exit, CtlError> {
    let (member, state) = known_state(session, view, client).await?;
    let Some(backups) = &state.backups else {
        let error = CtlError::new(format!("the backups of cluster {} are not known yet", session.cluster));
        let why = state.problem.unwrap_or_else(|| format!("{member} has not read the repository yet"));
        return Err(error.because(why).next("try again in a minute"));
    };
    let Some(backup) = backups.iter().find(|backup| backup.name == name) else {
        let error = CtlError::new(format!("cluster {} has no backup {name}", session.cluster));
        return Err(error.next("`backup list` shows the names"));
    };
    let details = details(session.cluster, member, backup, backups);
    match context.extended.format.unwrap_or_default() {
        Format::Pretty => pager::data(context, &pretty(&details, context.ui.stdout_style().now))?,
        Format::Tsv => context.ui.data(&tsv(std::iter::once(&details.backup)))?,
        Format::Name => context.ui.data(&pgherdctl::field(name))?,
        format @ (Format::Json | Format::Yaml | Format::Yml) => {
            pager::data(context, &pgherdctl::document(&details, format))?;
        }
    }
    Ok(Exit::Done)
}

fn details(cluster: &str, member: &str, backup: &Backup, all: &[Backup]) -> BackupDetails {
    let needed_by = all.iter().filter(|other| other.needs.contains(&backup.name));
    BackupDetails {
        cluster: cluster.to_owned(),
        member: member.to_owned(),
        backup: entry(backup),
        needs: backup.needs.clone(),
        needed_by: needed_by.map(|other| other.name.clone()).collect(),
        timeline: backup.timeline().map(|timeline| timeline.0),
        end_lsn: backup.end_lsn.to_string(),
        system_id: backup.system_id.as_ref().map(ToString::to_string),
        restore_points: backup.points.iter().map(point).collect(),
    }
}

fn pretty(details: &BackupDetails, now: i64) -> String {
    let backup = &details.backup;
    let time = |seconds: i64| Timestamp::from_second(seconds).map(|at| at.to_string()).unwrap_or_default();
    let took = span(backup.ended_epoch_seconds - backup.started_epoch_seconds);
    let damaged = if backup.damaged { ", damaged: page checksums were wrong" } else { "" };
    let tested = backup.tested_epoch_seconds.map(|at| format!(", {}", time(at))).unwrap_or_default();
    let problem = backup.test_problem.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let timeline = details.timeline.map(|timeline| format!(", timeline {timeline}")).unwrap_or_default();
    let mut values = vec![
        ("Backup", backup.name.clone()),
        ("Type", format!("{}{damaged}", backup.r#type)),
        ("Complete", format!("{}, {} ago", time(backup.ended_epoch_seconds), span(now - backup.ended_epoch_seconds))),
        ("Took", took),
        ("Size", super::sizes(backup)),
        ("WAL", format!("{} to {}, LSN {}{timeline}", backup.first_wal, backup.last_wal, details.end_lsn)),
        ("Test", format!("{}{tested}{problem}", test_result(backup).0)),
    ];
    values.extend(backup.read_from.iter().map(|member| ("Read from", member.clone())));
    values.extend(details.system_id.iter().map(|id| ("System", id.clone())));
    for (name, backups) in [("Needs", &details.needs), ("Needed by", &details.needed_by)] {
        values.extend(backups.iter().map(|backup| (name, backup.clone())));
    }
    let restore_point = |it: &RestorePointEntry| {
        (
            "Restore point",
            format!("{}, {}, LSN {}, timeline {}", it.name, time(it.at_epoch_seconds), it.lsn, it.timeline),
        )
    };
    values.extend(details.restore_points.iter().map(restore_point));
    let line = |(name, value): (&str, String)| format!("{name:NAME_WIDTH$}{}", pgherdctl::field(&value));
    values.into_iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Runs `backup show-config`.
pub(super) async fn show_config(
    context: &Context<'_>,
    session: &ClusterSession<'_>,
    view: &ClusterView,
    client: &Client,
    member: Option<&str>,
) -> Result<Exit, CtlError> {
    let member = match member {
        Some(name) => name,
        None => leader(view)?.as_str(),
    };
    let cannot = |why: String| {
        CtlError::new(format!("the backup configuration of member {member} cannot be shown")).because(why)
    };
    let Some(api_url) = find(view, member).and_then(|member| member.api_url()) else {
        let error = cannot("the DCS does not contain the address of its REST API".to_owned());
        return Err(error.next("`list` shows the members"));
    };
    let answer = client.get_guarded(api_url, "/backup_config").await;
    let answer = answer.map_err(|error| cannot(error.to_string()).with_exit(Exit::Unreachable))?;
    if Exit::of_status(answer.status) == Exit::Denied {
        let next = next_step(&answer).unwrap_or_default();
        return Err(cannot(answer.text).with_exit(Exit::Denied).next(next));
    }
    if !answer.is_success() {
        return Err(cannot(answer.text));
    }
    // Patroni answers every unknown path with its status, which is JSON.
    if answer.text.starts_with('{') {
        return Err(cannot("it is run by Patroni or an older pgherd".to_owned()));
    }
    let text = answer.text.trim_end().to_owned();
    // The operator's commands for WAL are in a shell script.
    let program = if text.contains("\n[global]\n") { "pgbackrest" } else { "sh" };
    let file = GeneratedFile { cluster: Some(session.cluster.to_owned()), program: program.to_owned(), text };
    pager::data(context, &pgherdctl::generated_file(file, context.extended.format))?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::backup::BackupKind;
    use pgherd_cluster::fixtures::backup;

    #[test]
    fn a_backup_is_shown_with_the_backups_that_it_needs() {
        let full = backup(BackupKind::Full, 1_000);
        let wal = ("000000020000000000000003".to_owned(), "000000020000000000000004".to_owned());
        let read_from = Some("b".into());
        let next = Backup { needs: vec![full.name.clone()], wal, read_from, ..backup(BackupKind::Incremental, 2_000) };
        let all = [full, next];
        let shown = |index: usize| pretty(&details("demo", "a", &all[index], &all), 2_060);
        assert!(shown(0).contains("\nNeeded by      2000") && !shown(0).contains("Needs"), "{}", shown(0));
        let text = shown(1);
        for line in [
            "Backup         2000",
            "Type           incremental",
            "Complete       1970-01-01T00:33:20Z, 60 s ago",
            "Took           10 s",
            "WAL            000000020000000000000003 to 000000020000000000000004, LSN 0/0, timeline 2",
            "Test           untested",
            "Read from      b",
            "Needs          1000",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }
}
