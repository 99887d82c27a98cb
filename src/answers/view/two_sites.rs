//! The state of two sites in words, from the report of this site's leader. Pure.

use super::{MembersView, Runbook, bytes, counted, pause, span};
use pgherd_cluster::sites::SiteChange;
use pgherd_cluster::sites::contact::SiteReport;

/// From this lag on, the standby site is behind.
const BEHIND_MS: u64 = 60_000;

/// What is wrong between two sites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteTrouble {
    /// A sentence without a full stop.
    pub text: String,
    /// What the operator can do.
    pub next: String,
    /// The page that leads to its repair.
    pub runbook: Runbook,
    /// No site is known to accept writes.
    pub is_outage: bool,
}

impl MembersView {
    /// `None`: the cluster is not one of two sites, or has no leader.
    pub fn site_report(&self) -> Option<&SiteReport> {
        self.rows().filter(|row| row.role.is_leader()).find_map(|row| row.report.sites.as_deref())
    }

    /// The most urgent trouble. `now` is in seconds since the epoch.
    pub fn site_trouble(&self, now: i64) -> Option<SiteTrouble> {
        let (report, cluster) = (self.site_report()?, &self.cluster);
        let SiteReport { here, other, writer, .. } = report;
        let (writes, standby) = (writer == here, report.standby());
        let found = |text, next, runbook, is_outage| Some(SiteTrouble { text, next, runbook, is_outage });
        let explain_in = |site| format!("in site {site}: pgherdctl explain {cluster}");
        let failure = report.failure.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
        if report.is_disowned {
            let next = match writes && report.has_primary {
                true => format!(
                    "keep applications away from one site; to keep this one: pgherdctl forget {cluster} --site {other}"
                ),
                false => "pgherdctl runbook data-centre-returns".to_owned(),
            };
            let text = format!("site {other} has removed site {here}, and may accept writes");
            return found(text, next, Runbook::DataCentreReturns, true);
        }
        if let Some(closed) = report.closed {
            let next = format!("only if site {other} accepts no writes: {}", closed.command(cluster, here));
            return found(closed.text(here, other) + &failure, next, Runbook::DataCentreReturns, true);
        }
        if report.is_wal_given_up {
            let text = format!("the WAL for site {other} was given up, because the disk of the leader was nearly full");
            let next = format!("in site {other}, for each member, its leader first: pgherdctl reinit {cluster} MEMBER");
            return found(text, next, Runbook::LinkDown, false);
        }
        if let Some(since) = report.silent_since {
            let text = format!("site {other} has been silent for {}{failure}", span(now - since));
            if !writes {
                let next = format!("only if site {other} is lost: pgherdctl failover {cluster} --site {here}");
                return found(text, next, Runbook::DataCentreLost, true);
            }
            let kept = report.retained_bytes.map(|kept| format!("; {} of WAL are kept for it", bytes(kept)));
            let next = format!("if it does not return: pgherdctl forget {cluster} --site {other}");
            return found(text + &kept.unwrap_or_default(), next, Runbook::LinkDown, false);
        }
        if !report.has_primary && !writes {
            return found(format!("site {writer} has no primary"), explain_in(writer), Runbook::NoLeader, true);
        }
        if let Some(row) = self.rows().find(|row| !row.report.knows_sites && row.serves()) {
            let text = format!("the agent of {} does not obey the rules for two sites", row.name);
            return found(text, format!("install this version of pgherd on {}", row.name), Runbook::Settings, false);
        }
        let (text, runbook) = match report.failure {
            Some(_) => (format!("site {other} is heard, but does not answer{failure}"), Runbook::LinkDown),
            None if !report.is_streaming => (format!("site {standby} receives no WAL"), Runbook::LinkDown),
            None if report.lag_ms >= BEHIND_MS => (format!("site {standby} is far behind"), Runbook::ReplicaBehind),
            None => return None,
        };
        found(text, explain_in(standby), runbook, false)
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
