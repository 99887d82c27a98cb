//! The parts of documents that are about two sites.

use std::collections::BTreeMap;

use serde::Serialize;

use pgherd_cluster::sites::SiteChange;
use pgherd_cluster::sites::contact::SiteReport;

/// Two sites, as the leader of this one sees them.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TwoSites {
    /// The site of these members.
    pub here: String,
    /// The site with the other DCS.
    pub other: String,
    /// The one that may accept writes, as of their last contact.
    pub writer: String,
    /// This site is the writer, and serves only reads until it has heard the other one.
    pub closed: bool,
    /// Since when the other leader is silent, in seconds since the epoch; null if it is not.
    pub silent_since: Option<i64>,
    /// The WAL that the standby site lacks at least; null if that is not known.
    pub lag_bytes: Option<u64>,
    /// The state of each member of the other site.
    pub other_members: BTreeMap<String, String>,
}

impl TwoSites {
    /// Both sites, as a member's report describes them.
    pub fn of(report: &SiteReport) -> Self {
        let SiteReport { here, other, writer, closed, silent_since, lag_bytes, members, .. } = report.clone();
        let other_members = members.into_iter().map(|(name, state)| (name.to_string(), state)).collect();
        Self { here, other, writer, closed: closed.is_some(), silent_since, lag_bytes, other_members }
    }
}

/// A change of the site that writes.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SiteChangeEntry {
    /// In seconds since the epoch.
    pub at: i64,
    /// The old writer.
    pub from: String,
    /// The new one.
    pub to: String,
    /// It was a failover, and not a switchover.
    pub failover: bool,
    /// The commits that only the old writer had; null until a rewind has counted them.
    pub left_commits: Option<u64>,
    /// The member that had them.
    pub kept_by: Option<String>,
    /// The copy of its data with these commits; null if there is none.
    pub kept_in: Option<String>,
}

impl SiteChangeEntry {
    /// A change of the writer, with the site that wrote before.
    pub fn of((from, change): &(String, SiteChange)) -> Self {
        let kept = change.kept.as_ref();
        Self {
            at: change.at_ms / 1000,
            from: from.clone(),
            to: change.to.clone(),
            failover: change.is_takeover,
            left_commits: kept.map(|kept| kept.commits),
            kept_by: kept.map(|kept| kept.member.to_string()),
            kept_in: kept.and_then(|kept| kept.place.clone()),
        }
    }
}
