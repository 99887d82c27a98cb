//! Commits that only this server has are counted and kept before `pg_rewind` or a new clone removes them.
//!
//! Two things are kept: the WAL with these commits, which is small, and the whole data if there is room. One of them is
//! enough for a rewind, so that a large server becomes a standby again. Without either, only an operator can go on.
//! The former leader of a site that was taken over needs the data: it may have written alone for hours.
//!
//! With a backup to replay the WAL on, only small data are copied, so the size of a database does not delay a member.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::data::data_dir_removal::{self, CopyNeed, RetentionLimits, copy_aside, lost_wal};
use crate::data::unfinished;
use crate::installation::Installation;
use crate::wal::archive::ready_segments;
use crate::wal::waldump::Transactions;
use crate::{PgError, blocking};
use pgherd_cluster::{LostCommits, RewindOutcome, Upstream};
use pgherd_config::PostgresConfig;
use pgherd_config::backup::shell_quote;

use super::missing;
use super::own_wal::{self, OwnWal};

/// Where something is kept, or why it is not.
type Place = Result<PathBuf, String>;

/// Why nothing is kept if the operator wants no copies.
const NO_COPIES: &str = "postgresql.keep_failed_copies is 0";

/// How the rows of lost commits are read without a copy of the data. The options for `recover` follow.
const REPLAY: &str = "To read their rows, follow the manual's page Lost commits, with";

/// Counts and keeps what `pg_rewind` is about to remove. An error is the outcome of a rewind that must not begin.
pub(super) async fn before_rewind(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<(), RewindOutcome> {
    let lost = |error: PgError| RewindOutcome::SourceLost(error.to_string());
    let restore = missing::restore_command(installation, leader, cancel).await.map_err(lost)?;
    let own = match own_wal::find(installation, leader, restore.as_deref(), cancel).await {
        Ok(own) => own,
        Err(PgError::Refused(why)) => return Err(RewindOutcome::Failed(why)),
        Err(error) => return Err(lost(error)),
    };
    if let (true, Err(why)) = (own.is_unlike, &own.count) {
        return Err(RewindOutcome::Failed(format!("{why}, but pg_rewind cannot see that: reinitialize this member")));
    }
    if own.is_empty() {
        publish(installation, &own, None);
        return Ok(());
    }
    let wal = keep_wal(installation, &own, cancel).await;
    let is_wal_enough = wal.is_ok() && own.is_complete && !leader.has_taken_over;
    let can_replay = is_wal_enough && leader.has_older_backup && ready_segments(&installation.wal_dir()).is_empty();
    let target = own.last_record.filter(|_| can_replay && !own.is_discarded);
    let need = if target.is_some() { CopyNeed::Convenience } else { CopyNeed::OnlyWay };
    let data = keep_data(installation, &own, &wal, need, cancel).await;
    if cancel.is_cancelled() {
        return Err(lost(PgError::Cancelled));
    }
    let (config, text) = (installation.config(), describe(&own, leader, &data, &wal));
    let is_ordered = own.is_discarded || config.failed_copies.count == 0;
    if is_ordered || data.is_ok() || is_wal_enough {
        publish(installation, &own, data.as_ref().ok());
        let replay = target
            .filter(|_| data.is_err())
            .map(|lsn| format!(". {REPLAY} --timeline {} --to-lsn {lsn}", own.timeline));
        let is_ordinary = is_wal_enough && leader.is_synchronous && may_have_waited(installation, &own).await;
        let action = match &wal {
            Ok(wal) if is_ordinary => limit_wal(installation, wal, &own).await,
            Ok(_) | Err(_) => advice(&data, &wal).to_owned(),
        };
        tracing::warn!("{text}{}{action}", replay.unwrap_or_default());
        return Ok(());
    }
    let reinit = format!("pgherdctl reinit {} {}", shell_quote(&config.scope), shell_quote(&config.name));
    Err(match own.is_complete {
        true => RewindOutcome::Postponed(format!(
            "the data stay as they are until they can be kept, or until `{reinit}` gives them up: {text}"
        )),
        // `pg_rewind` needs the same WAL.
        false => RewindOutcome::Failed(format!("the data stay as they are, until `{reinit}` replaces them: {text}")),
    })
}

/// Whether all these commits can have been waiting for a standby. Each session has at most one such commit.
async fn may_have_waited(installation: &Installation, own: &OwnWal) -> bool {
    let (Ok(count), Ok(report)) = (&own.count, installation.control_report().await) else { return false };
    let sessions = report.get("max_connections setting").and_then(|text| text.parse().ok());
    count.prepared == 0 && sessions.is_some_and(|sessions: u64| count.commits <= sessions)
}

/// Lets later WAL of unconfirmed commits displace this one. Returns the end of the message for the operator.
async fn limit_wal(installation: &Installation, wal: &Path, own: &OwnWal) -> String {
    let (data_dir, wal, id) = (installation.data_dir(), wal.to_owned(), own.id.clone());
    if let Err(error) = blocking(move || lost_wal::mark_unconfirmed(&data_dir, &wal, &id)).await {
        tracing::warn!("the WAL of earlier lost commits was not deleted: {error}");
    }
    format!(
        ". Unless the failover was forced, no client that waited for a standby was told that these commits had \
         succeeded, and you need not act. The agent keeps the last {} such directories with WAL",
        lost_wal::MAX_UNCONFIRMED
    )
}

/// Counts and keeps what a new clone replaces: data that the agent has set aside, or data that `reinit` is about to
/// delete. That is an order, so it goes on even if nothing can be kept. `may_move`: no method needs the old data.
pub(crate) async fn before_clone(
    installation: &Installation,
    source: &Upstream,
    may_move: bool,
    cancel: &CancellationToken,
) {
    let data_dir = installation.data_dir();
    let look = move || {
        // Half-rewound data were kept before, and a clone that has never run has nothing of its own.
        let has_run = |data: &PathBuf| data.join("PG_VERSION").exists() && !data.join("backup_label").exists();
        let is_whole = has_run(&data_dir) && unfinished::read_marker(&data_dir).is_none();
        let is_empty = !data_dir.join("PG_VERSION").exists();
        Ok((is_whole, data_dir_removal::failed_copies(&data_dir).pop().filter(|copy| is_empty && has_run(copy))))
    };
    match blocking(look).await {
        Ok((true, _)) => before_deletion(installation, source, may_move, cancel).await,
        Ok((false, Some(copy))) => {
            if let Err(error) = examine_copy(installation, copy.clone(), source, cancel).await {
                tracing::info!("{} was not compared with {}: {error}", copy.display(), source.name());
            }
        }
        Ok((false, None)) | Err(_) => {}
    }
}

async fn before_deletion(installation: &Installation, source: &Upstream, may_move: bool, cancel: &CancellationToken) {
    let found = own_wal::find(installation, source, None, cancel).await;
    if let Ok(own) = &found {
        publish(installation, own, None);
    }
    if cancel.is_cancelled() || found.as_ref().is_ok_and(OwnWal::is_empty) {
        return;
    }
    let own = match found {
        Ok(own) => own,
        Err(error) => {
            let data = whereabouts("The data are", &move_aside(installation, may_move).await);
            return tracing::warn!("the data could not be compared with those of {}: {error}. {data}", source.name());
        }
    };
    let wal = keep_wal(installation, &own, cancel).await;
    let data = if may_move && kept_copy(installation, &own).await.is_none() {
        let moved = move_aside(installation, may_move).await;
        mark(&moved, &own, &wal).await;
        moved
    } else {
        keep_data(installation, &own, &wal, CopyNeed::OnlyWay, cancel).await
    };
    publish(installation, &own, data.as_ref().ok());
    tracing::warn!("{}{}", describe(&own, source, &data, &wal), advice(&data, &wal));
}

/// Counts the commits in data that were set aside, and protects them from the limits on such copies.
async fn examine_copy(
    installation: &Installation,
    copy: PathBuf,
    source: &Upstream,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let config =
        PostgresConfig { data_dir: copy.display().to_string(), ..PostgresConfig::clone(&installation.config()) };
    let own = own_wal::find(&Installation::new(Arc::new(config)), source, None, cancel).await?;
    // After a failed rewind, the commits are kept already, and the WAL may no longer be the server's own.
    if kept_copy(installation, &own).await.is_some() {
        return Ok(());
    }
    publish(installation, &own, Some(&copy));
    if !own.is_empty() {
        let (wal, data) = (keep_wal(installation, &own, cancel).await, Ok(copy));
        mark(&data, &own, &wal).await;
        tracing::warn!("{}{}", describe(&own, source, &data, &wal), advice(&data, &wal));
    }
    Ok(())
}

fn publish(installation: &Installation, own: &OwnWal, copy: Option<&PathBuf>) {
    let place = copy.map(|copy| copy.display().to_string());
    let lost =
        own.count.as_ref().ok().map(|count| LostCommits { timeline: own.timeline, commits: count.commits, place });
    installation.set_lost_commits(lost);
}

fn limits(installation: &Installation) -> RetentionLimits {
    let kept = installation.config().failed_copies;
    RetentionLimits { copies: kept.count, bytes: kept.bytes, is_optional: false }
}

async fn keep_wal(installation: &Installation, own: &OwnWal, cancel: &CancellationToken) -> Place {
    if limits(installation).copies == 0 {
        return Err(NO_COPIES.to_owned());
    }
    if own.is_discarded {
        return Err("a restore has discarded it".to_owned());
    }
    if own.segments.is_empty() {
        return Err("no segment was found".to_owned());
    }
    let (data_dir, id, segments, cancel) =
        (installation.data_dir(), own.id.clone(), own.segments.clone(), cancel.clone());
    blocking(move || lost_wal::save(&data_dir, &id, &segments, &cancel)).await.map_err(|error| error.to_string())
}

/// The copy that an earlier attempt has made of the same data. Another one would displace older copies.
async fn kept_copy(installation: &Installation, own: &OwnWal) -> Option<PathBuf> {
    let (data_dir, id) = (installation.data_dir(), own.id.clone());
    let find =
        move || Ok(data_dir_removal::failed_copies(&data_dir).into_iter().find(|copy| lost_wal::is_of(copy, &id)));
    blocking(find).await.ok()?
}

async fn keep_data(
    installation: &Installation,
    own: &OwnWal,
    wal: &Place,
    need: CopyNeed,
    cancel: &CancellationToken,
) -> Place {
    if let Some(copy) = kept_copy(installation, own).await {
        return Ok(copy);
    }
    let (data_dir, limits, cancel) = (installation.data_dir(), limits(installation), cancel.clone());
    let copied = blocking(move || copy_aside(&data_dir, limits, need, &cancel)).await;
    let copied = copied.unwrap_or_else(|error| Err(error.to_string()));
    mark(&copied, own, wal).await;
    copied
}

/// Renames the data directory if that leaves room for the new clone.
async fn move_aside(installation: &Installation, may_move: bool) -> Place {
    let (data_dir, limits) = (installation.data_dir(), limits(installation));
    let work = move || {
        if limits.copies == 0 {
            return Ok(Err(NO_COPIES.to_owned()));
        }
        if !may_move {
            return Ok(Err("the new clone is made from them (keep_data)".to_owned()));
        }
        if let Some(why) = data_dir_removal::obstacle_to_keeping(&data_dir) {
            return Ok(Err(why));
        }
        data_dir_removal::set_aside(&data_dir, limits)?;
        Ok(data_dir_removal::failed_copies(&data_dir).pop().ok_or_else(|| "they are gone".to_owned()))
    };
    blocking(work).await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Notes in a copy of the data what it contains.
async fn mark(data: &Place, own: &OwnWal, wal: &Place) {
    let Ok(copy) = data.clone() else { return };
    let (id, is_only_copy) = (own.id.clone(), !(own.is_discarded || (wal.is_ok() && own.is_complete)));
    if let Err(error) = blocking(move || lost_wal::mark(&copy, &id, is_only_copy)).await {
        tracing::warn!("newer copies of the data may displace this one: {error}");
    }
}

/// The message for the operator.
fn describe(own: &OwnWal, other: &Upstream, data: &Place, wal: &Place) -> String {
    let name = other.name();
    let plural = |number: &u64| if *number == 1 { "" } else { "s" };
    let count = match &own.count {
        Ok(Transactions { commits, prepared }) => {
            let prepared = (*prepared > 0).then(|| format!(" and {prepared} prepared transaction{}", plural(prepared)));
            format!("{name} lacks {commits} commit{}{} of this server", plural(commits), prepared.unwrap_or_default())
        }
        Err(why) => format!("{name} may lack commits of this server, which could not be counted: {why}"),
    };
    let part = if own.is_complete || wal.is_err() { "Their WAL is" } else { "A part of their WAL is" };
    format!("{count}. {}. {}", whereabouts("The data with them are", data), whereabouts(part, wal))
}

fn advice(data: &Place, wal: &Place) -> &'static str {
    match data.is_ok() || wal.is_ok() {
        true => {
            ". Clients may have been told that these commits had succeeded: the manual's page Lost commits says how to \
             read their rows. Then delete what is no longer needed"
        }
        false => "",
    }
}

fn whereabouts(subject: &str, place: &Place) -> String {
    match place {
        Ok(path) => format!("{subject} kept in {}", path.display()),
        Err(why) => format!("{subject} not kept: {why}"),
    }
}
