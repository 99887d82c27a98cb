//! The options for the time to which a backup is restored.

use serde_json::{Map, Value};

use pgherd_cluster::restore::{RestoreOrder, RestoreTarget};

use crate::CtlError;
use crate::change::cluster_session::ClusterSession;
use crate::plan::past_time;
use crate::plan::schedule::Schedule;

/// Restore target of `restore`, `recover` and `clone`.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(required = true, multiple = true)]
pub struct TargetArgs {
    /// Restore to this time (2026-01-31 12:00, in local time unless an offset is given; or 10 minutes ago)
    #[arg(long = "to", value_name = "TIME", conflicts_with_all = ["to_name", "to_lsn", "to_xid", "to_end"])]
    pub time: Option<String>,
    /// Restore to this restore point
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to_lsn", "to_xid", "to_end"])]
    pub to_name: Option<String>,
    /// Restore to this position in the WAL
    #[arg(long, value_name = "LSN", conflicts_with_all = ["to_xid", "to_end"])]
    pub to_lsn: Option<String>,
    /// Restore to the end of this transaction. If it ended before the last backup, add --backup
    #[arg(long, value_name = "XID", conflicts_with = "to_end")]
    pub to_xid: Option<String>,
    /// Restore everything that is in the repository, for example after damage to data files
    #[arg(long)]
    pub to_end: bool,
    /// Follow this timeline, for example one that an earlier restore has abandoned
    #[arg(long, value_name = "NUMBER")]
    pub timeline: Option<u32>,
    /// Use this backup instead of the last one before the target
    #[arg(long, value_name = "BACKUP")]
    pub backup: Option<String>,
}

impl TargetArgs {
    /// The target as a part of an order.
    pub(crate) fn order(&self, session: &ClusterSession<'_>) -> Result<RestoreOrder, CtlError> {
        RestoreOrder::try_from(self.body(session)?.0).map_err(CtlError::new)
    }

    /// The target as in the section `bootstrap.backup`, and as text for messages.
    pub(crate) fn body(&self, session: &ClusterSession<'_>) -> Result<(Map<String, Value>, String), CtlError> {
        let mut body = Map::new();
        if let Some(text) = &self.time {
            // Without `ago`, `2h` is a time of day.
            let ago = text.trim_end().ends_with("ago").then(|| past_time::parse(text, &session.now()));
            let ago = ago.transpose().map_err(|why| CtlError::usage(format!("--to: {why}")))?;
            let text = &ago.map_or_else(|| text.clone(), |at| at.strftime("%Y-%m-%d %H:%M:%S+00:00").to_string());
            let at = Schedule::parse(text, &session.now()).ok().flatten();
            let invalid = || CtlError::usage(format!("--to: '{text}' is not a valid time"));
            let at = at.ok_or_else(|| invalid().next("write it like \"2026-01-31 03:10\""))?;
            if let Some(guess) = at.guesses.first() {
                return Err(CtlError::usage(format!("--to {text}: {guess}")));
            }
            body.insert("to".to_owned(), at.iso_with_blank().into());
        }
        for (name, value) in [("to_name", &self.to_name), ("to_lsn", &self.to_lsn), ("to_xid", &self.to_xid)] {
            body.extend(value.iter().map(|value| (name.to_owned(), value.clone().into())));
        }
        let target = RestoreTarget::read(&body).map_err(CtlError::usage)?;
        if target == RestoreTarget::End && !self.to_end {
            return Err(CtlError::usage("choose a target: --to, --to-name, --to-lsn, --to-xid or --to-end"));
        }
        body.extend(self.timeline.map(|timeline| ("timeline".to_owned(), timeline.into())));
        body.extend(self.backup.iter().map(|name| ("backup".to_owned(), name.clone().into())));
        Ok((body, target.description()))
    }
}
