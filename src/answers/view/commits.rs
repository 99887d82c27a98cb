//! Whether commits wait for standbys now, and whether they would after a change. Pure.
//!
//! A leader that runs pgherd reports waiting commits itself. For other leaders, and for changes, they follow from the
//! configuration and from the standbys that could confirm a commit.

use serde::Serialize;

use pgherd_cluster::{CommitWait, Tags, WaitCause};

use super::demand::STANDBY_NAMES;
use super::{Demand, MembersView, Part, Row, Sender, ShownRole, Step};

/// Commits on the leader are not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WaitingCommits {
    /// The leader.
    pub leader: String,
    /// The cause: `strict`, `absent`, `silent`, `foreign_names` or `other`.
    #[cfg_attr(test, schemars(with = "String"))]
    pub cause: WaitCause,
    /// The cause in words.
    pub why: String,
    /// The standbys that commits wait for; empty if none is known.
    pub standbys: Vec<String>,
    /// Since when, in seconds since the epoch; null if the leader does not report it.
    pub since_epoch_seconds: Option<i64>,
    /// What helps. Each step ends with its command.
    pub next: Vec<String>,
}

impl WaitingCommits {
    /// A sentence without a full stop. It does not change with time, so that commands can compare problems.
    pub fn text(&self) -> String {
        format!("commits wait on {}: {}", self.leader, self.why)
    }
}

/// What a command is about to change. The default changes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change<'a> {
    /// The members whose servers will not stream.
    pub away: &'a [&'a str],
    /// The new leader. The old one follows it, unless it is away.
    pub leader: Option<&'a str>,
    /// What the new configuration demands.
    pub demand: Option<&'a Demand>,
}

impl MembersView {
    /// Whether commits wait in this part of the cluster, why, and what helps.
    pub fn waiting_commits(&self, part: &Part) -> Option<WaitingCommits> {
        let leader = part.primary()?;
        let reported = leader.report.commit_wait.as_ref();
        let derived = || {
            let is_unconfirmed = match &part.senders {
                Some(senders) => !senders.iter().any(|sender| sender.is_synchronous),
                None => part.stops_commits(Change::default()).is_some(),
            };
            let wait = CommitWait { since: 0, cause: WaitCause::Strict, standbys: Vec::new() };
            (part.demand.is_strict() && is_unconfirmed).then_some(wait)
        };
        let wait = reported.cloned().or_else(derived)?;
        let commits = WaitingCommits {
            leader: leader.name.clone(),
            cause: wait.cause,
            why: part.cause_in_words(&wait),
            next: Vec::new(),
            since_epoch_seconds: reported.map(|wait| wait.since),
            standbys: wait.standbys,
        };
        Some(WaitingCommits { next: self.remedies(part, &commits).iter().map(Step::to_string).collect(), ..commits })
    }

    /// The waiting commits of the first part that has any.
    pub fn first_waiting_commits(&self) -> Option<WaitingCommits> {
        self.parts.iter().find_map(|part| self.waiting_commits(part))
    }

    /// The step after which commits need no standby any more; `None` if they need none.
    pub fn way_without_standbys(&self, part: &Part, demand: &Demand) -> Option<String> {
        self.step_without_standbys(part, demand).as_ref().map(Step::to_string)
    }

    fn step_without_standbys(&self, part: &Part, demand: &Demand) -> Option<Step> {
        let step = match demand {
            Demand::Nothing => return None,
            Demand::Strict { .. } => self.target(part).set("synchronous_mode_strict=false"),
            Demand::Names { .. } => self.target(part).ctl("edit-config", &["-p", &format!("{STANDBY_NAMES}=")]),
        };
        Some(step.lead("to let commits go on without a standby"))
    }

    /// What ends the wait of these commits.
    pub(crate) fn remedies(&self, part: &Part, wait: &WaitingCommits) -> Vec<Step> {
        let (leader, target) = (wait.leader.as_str(), self.target(part));
        let others = part.rows.iter().filter(|row| row.name != leader);
        let known: Vec<&str> = others.map(|row| row.name.as_str()).chain(part.expected()).collect();
        let is_awaited = |name: &&&str| wait.standbys.iter().any(|it| it.eq_ignore_ascii_case(name));
        let is_down = |name: &&&str| part.rows.iter().all(|row| row.name != ***name || !row.serves());
        let standby = known.iter().find(is_awaited).or_else(|| match wait.cause {
            WaitCause::ForeignNames => None,
            WaitCause::Strict | WaitCause::Absent | WaitCause::Silent | WaitCause::Other => known.iter().find(is_down),
        });
        let mut next = Vec::from_iter(standby.map(|name| {
            target.ctl("explain", &[name]).lead(match wait.cause {
                WaitCause::Silent => format!("check the disk and the network of {name}; its state"),
                WaitCause::Strict | WaitCause::Absent | WaitCause::ForeignNames | WaitCause::Other => {
                    "to bring a standby back".to_owned()
                }
            })
        }));
        let is_configured = matches!(part.demand, Demand::Names { .. });
        if wait.cause == WaitCause::ForeignNames && part.mode.is_synchronous {
            // The agent overrides every other source.
            next.push(
                target.ctl("restart", &[leader]).lead("to start the server without this value on its command line"),
            );
        } else if wait.cause == WaitCause::ForeignNames && !is_configured {
            next.push(target.ctl("reload", &[leader]).lead(format!(
                "remove {STANDBY_NAMES} from the file of {leader}, or run `ALTER SYSTEM RESET {STANDBY_NAMES}` on its \
                 server; then"
            )));
        } else {
            next.extend(self.step_without_standbys(part, &part.demand));
        }
        if next.is_empty() {
            next.push(target.ctl("events", &["--since", "10min"]).lead("to see what the leader does about it"));
        }
        next
    }
}

impl Part {
    /// The leader, if its server runs as a primary.
    pub fn primary(&self) -> Option<&Row> {
        let leader = self.rows.iter().find(|row| Some(&row.name) == self.leader.as_ref())?;
        (leader.role == ShownRole::Leader && leader.serves() && !leader.is_read_only).then_some(leader)
    }

    /// The leader names only strict mode if it would like to leave out a standby that hangs. That one looks healthy.
    fn cause_in_words(&self, wait: &CommitWait) -> String {
        let is_awaited = |row: &&Row| wait.standbys.iter().any(|name| name.eq_ignore_ascii_case(&row.name));
        let streams = |row: &&Row| {
            let leader = self.leader.as_deref().unwrap_or_default();
            row.state == "streaming" && self.may_be_synchronous(row) && self.would_stream(row, leader, &[])
        };
        let standbys: Vec<String> =
            self.rows.iter().filter(is_awaited).filter(streams).map(|row| row.name.clone()).collect();
        if wait.cause != WaitCause::Strict || standbys.is_empty() {
            return wait.to_string();
        }
        format!(
            "synchronous_mode_strict is on, and {}",
            CommitWait { cause: WaitCause::Silent, standbys, since: wait.since }
        )
    }

    /// Whether only the leader's [`Sender`]s can settle if commits wait: the keys show no standby that could confirm
    /// them, but a server streams on when its agent has ended.
    pub fn needs_senders(&self) -> bool {
        let is_unreported = self.primary().is_some_and(|leader| leader.report.commit_wait.is_none());
        is_unreported && self.demand.is_strict() && self.stops_commits(Change::default()).is_some()
    }

    /// Returns why this change would block commits until an operator acts. `None`: it would not, or leaves no leader.
    pub fn stops_commits(&self, change: Change<'_>) -> Option<String> {
        let leader = change.leader.or(self.leader.as_deref()).filter(|leader| !change.away.contains(leader))?;
        let standbys = self.rows.iter().filter(|row| self.would_stream(row, leader, change.away));
        match change.demand.unwrap_or(&self.demand) {
            Demand::Nothing => None,
            Demand::Strict { confirmation } => (standbys
                .filter(|row| confirmation.is_prompt(row.is_delayed()) && self.may_be_synchronous(row))
                .count()
                == 0)
                .then(|| format!("synchronous_mode_strict is on, and {leader} would have no standby to confirm them")),
            Demand::Names { wanted, confirmation } => {
                // Standbys that are no members, such as `pg_receivewal`, are only known to follow the present leader.
                let is_foreign = |name: &&str| self.rows.iter().all(|row| !row.name.eq_ignore_ascii_case(name));
                let senders = self.senders.iter().flatten().map(|sender| sender.name.as_str());
                let standbys = standbys.filter(|row| confirmation.is_prompt(row.is_delayed()));
                let names = standbys.map(|row| row.name.as_str()).chain(senders.filter(is_foreign));
                let found = names.filter(|name| wanted.blocks || wanted.names.contains(&name.to_lowercase())).count();
                let listed: Vec<&str> = wanted.names.iter().map(String::as_str).collect();
                let listed = if wanted.blocks { "all standbys".to_owned() } else { listed.join(", ") };
                (found < wanted.number).then(|| {
                    format!(
                        "{STANDBY_NAMES} asks for {} of {listed}, and {found} would stream from {leader}",
                        wanted.number
                    )
                })
            }
        }
    }

    /// The members whose name another WAL receiver uses, as the leader reports them.
    pub fn namesakes(&self) -> &[String] {
        self.primary().map(|leader| leader.report.namesakes.as_slice()).unwrap_or_default()
    }

    fn may_be_synchronous(&self, row: &Row) -> bool {
        !row.tags().nosync() && !self.namesakes().iter().any(|name| name.eq_ignore_ascii_case(&row.name))
    }

    /// Whether this member would stream directly from `leader`, whose commits only such a standby can confirm.
    fn would_stream(&self, row: &Row, leader: &str, away: &[&str]) -> bool {
        if row.name == leader || away.contains(&row.name.as_str()) || row.tags().nostream() {
            return false;
        }
        // A member whose source is away follows the leader.
        let cascades = row.follows.as_deref().is_some_and(|source| source != leader && !away.contains(&source));
        if row.role.is_leader() {
            return row.serves() && !cascades;
        }
        let is_direct = row.follows.is_none() || row.follows == self.leader;
        // It connects to another upstream only when it has replayed the WAL that it has.
        if row.is_delayed() && !(is_direct && self.leader.as_deref() == Some(leader)) {
            return false;
        }
        // The key of a lost standby stays until its lease ends.
        let is_sender =
            |senders: &Vec<Sender>| senders.iter().any(|sender| sender.name.eq_ignore_ascii_case(&row.name));
        let streams = match self.senders.as_ref().filter(|_| is_direct) {
            Some(senders) => is_sender(senders),
            None => row.state == "streaming" || row.is_replication_unknown,
        };
        streams && !cascades
    }

    /// The members that may lead after a switchover that names no candidate.
    pub fn possible_successors(&self) -> Vec<&str> {
        let may_lead = |row: &&Row| {
            let has_commits = !self.mode.is_synchronous || row.role != ShownRole::Replica;
            !row.role.is_leader() && row.serves() && has_commits && !row.tags().nofailover()
        };
        self.rows.iter().filter(may_lead).map(|row| row.name.as_str()).collect()
    }
}

impl Row {
    fn tags(&self) -> Tags {
        self.tags.clone().map(Tags).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
