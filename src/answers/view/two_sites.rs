//! The state of two sites in words, from the report of this site's leader. Pure.

use super::{MembersView, bytes, counted, pause};
use pgherd_cluster::sites::SiteChange;
use pgherd_cluster::sites::contact::SiteReport;

impl MembersView {
    /// `None`: the cluster is not one of two sites, or has no leader.
    pub fn site_report(&self) -> Option<&SiteReport> {
        self.rows().filter(|row| row.role.is_leader()).find_map(|row| row.report.sites.as_deref())
    }
}

/// Which site writes, and what the other one lacks, as a sentence without a full stop.
pub fn site_summary(report: &SiteReport) -> String {
    let (writer, standby, is_silent) = (&report.writer, report.standby(), report.silent_since.is_some());
    let role = match report.has_primary {
        _ if is_silent && (*writer != report.here || report.closed.is_some()) => "was the writer at the last contact",
        true => "writes",
        false => "is the writer",
    };
    let lack = match report.lag_bytes {
        Some(lag @ 1..) if is_silent => format!("site {standby} lacks at least {}", bytes(lag)),
        Some(lag @ 1..) if !report.is_streaming => format!("site {standby} lacks {}", bytes(lag)),
        Some(lag @ 1..) => format!("site {standby} lacks {} ({})", bytes(lag), pause(report.lag_ms)),
        Some(0) if !is_silent && report.is_streaming => format!("site {standby} is up to date"),
        Some(0) | None => format!("what site {standby} lacks is not known"),
    };
    format!("site {writer} {role}; {lack}")
}

/// The members of the other site with their states, as a sentence without a full stop.
pub fn site_members(report: &SiteReport) -> String {
    let members = report.members.iter().map(|(name, state)| match report.silent_since {
        Some(_) => name.to_string(),
        None => format!("{name} ({}{state})", if *name == report.leader { "leader, " } else { "" }),
    });
    format!("in site {}: {}", report.other, Vec::from_iter(members).join(", "))
}

/// What a change of the writer has meant for the rows of the site `from`.
pub fn site_change(change: &SiteChange, from: &str) -> String {
    let Some(kept) = &change.kept else {
        return match change.is_takeover {
            true => format!("failover; no rewind in site {from} has counted later commits"),
            false => "switchover; no row was lost".to_owned(),
        };
    };
    let (commits, member) = (counted(kept.commits, "commit"), &kept.member);
    match &kept.place {
        _ if kept.commits == 0 => format!("failover; {member} had no later commit"),
        Some(place) => format!("failover; {member} keeps {commits} in {place}"),
        None => format!("failover; {member} had {commits} more, and no room for a copy of its data"),
    }
}
