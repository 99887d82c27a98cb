//! Whether a link stays exact through a failover of one side.

use std::time::Duration;

use super::Link;
use super::ends::ClusterEnd;
use super::error::{LinkError, Look};
use super::obstacles::LinkObstacle;
use super::stream::SYNCHRONISES_SLOTS;
use pgherd_api::server_health::LogicalSlot;
use pgherd_cluster::Member;
use pgherd_cluster::link::LinkSide;
use pgherd_operations::waiter::Waiter;

/// How long a new slot may take to reach the standbys. They look for one at least every 30 s.
const SLOT_LIMIT: Duration = Duration::from_secs(120);

const SLOT_INTERVAL: Duration = Duration::from_millis(500);

/// Why a failover could lose or add rows, and what helps.
pub(super) type Weakness = (String, String);

fn candidates<'e>(end: &'e ClusterEnd<'_>) -> impl Iterator<Item = &'e Member> {
    end.view.members.iter().filter(|member| !end.view.has_lock(&member.name) && !member.tags().nofailover())
}

/// Checks the standbys, the synchronous mode and, for a publisher, the synchronisation of slots.
async fn of_cluster(end: &ClusterEnd<'_>, publishes: bool) -> Result<Option<Weakness>, LinkError> {
    let weakness = |why: &str, words: &str| {
        let (verb, options) = words.split_once(' ').unwrap_or((words, ""));
        Ok(Some((why.to_owned(), end.command(format!("{verb} {} {options}", end.name).trim_end()))))
    };
    if candidates(end).next().is_none() {
        return weakness("no standby of it runs", "explain failover");
    }
    if !end.settings().is_synchronous() {
        return weakness("its replication is asynchronous", "edit-config -s synchronous_mode=quorum");
    }
    if end.view.sync.voters.is_empty() {
        return weakness("it has no synchronous standby", "list");
    }
    if !publishes {
        return Ok(None);
    }
    let leader = end.database()?;
    if leader.facts().await?.version < SYNCHRONISES_SLOTS {
        return weakness("before PostgreSQL 17, it can send rows that its standbys lack", "upgrade --help");
    }
    let awaited: String = leader.value("current_setting('synchronized_standby_slots')").await?;
    let is_awaited = |slot: String| awaited.split(',').any(|name| name.trim() == slot);
    let reports = end.access.reports(&end.view).await?;
    let is_idle = |it: &Member| matches!(reports.get(&it.name), Some(Ok(it)) if it.health.syncs_slots == Some(false));
    if !end.view.sync.voters.iter().all(|name| is_awaited(name.slot_name())) || candidates(end).any(is_idle) {
        let settings =
            "-s manage_synchronized_standby_slots=true -p sync_replication_slots=on -p hot_standby_feedback=on";
        return weakness("its standbys do not protect logical slots", &format!("edit-config {settings}"));
    }
    Ok(None)
}

impl Link<'_> {
    /// A standby that `counts`, and does not report a usable copy of the slot.
    async fn standby_without_slot(
        &self,
        end: &ClusterEnd<'_>,
        counts: impl Fn(&Member) -> bool,
    ) -> Result<Option<String>, LinkError> {
        let reports = end.access.reports(&end.view).await?;
        let is_usable = |it: &LogicalSlot| it.name == self.object && !it.is_temporary && it.invalidation.is_none();
        let has_slot = |member: &&Member| matches!(reports.get(&member.name), Some(Ok(it)) if it.health.logical_slots.iter().flatten().any(is_usable));
        Ok(candidates(end).find(|member| counts(member) && !has_slot(member)).map(|member| member.name.to_string()))
    }

    /// `None`: the side survives a failover.
    pub(super) async fn weakness(
        &self,
        (side, end): (LinkSide, &ClusterEnd<'_>),
        publishers: &[LinkSide],
    ) -> Result<Option<Weakness>, LinkError> {
        let (settings, publishes, refresh) = (self.settings(), publishers.contains(&side), self.command("refresh"));
        if let Some(found) = of_cluster(end, publishes).await? {
            return Ok(Some(found));
        }
        if settings.is_fast && publishers.contains(&side.other()) {
            return Ok(Some(("with --fast, it confirms rows that its standbys lack".to_owned(), refresh + " --safe")));
        }
        if !publishes {
            return Ok(None);
        }
        let is_unknown = |member: &&Member| member.address().is_some_and(|it| !settings.servers[side].contains(&it));
        if let Some(member) = end.view.members.iter().find(is_unknown) {
            return Ok(Some((format!("the subscription lacks the address of {}", member.name), refresh)));
        }
        Ok(self
            .standby_without_slot(end, |_| true)
            .await?
            .map(|name| (format!("{name} does not have the slot yet"), refresh)))
    }

    /// Fails if a member of the target could not serve the database after a failover.
    pub(super) async fn check_members(&self) -> Result<(), LinkError> {
        let Some(lack) = self.on(LinkSide::Target).unfit_server().await? else { return Ok(()) };
        let error = LinkError::new(format!("not every member of {} can serve the database", self.target.end.name));
        Err(error.because(lack).next("install that on every member; after a new locale, restart PostgreSQL"))
    }

    /// Tells what a new slot on this side costs.
    pub(super) async fn warn_of_restarts(&self, from: LinkSide) -> Result<(), LinkError> {
        let has_standby = self.cluster(from).is_some_and(|end| candidates(end).next().is_some());
        if !has_standby || self.on(from).facts().await?.version >= SYNCHRONISES_SLOTS {
            return Ok(());
        }
        let label = self.label(from);
        self.operator.warn(&format!("the standbys of {label} will restart to get the slot, one after the other"))
    }

    /// Writes on both sides need two clusters that survive a failover.
    pub(super) async fn survival_obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let mut found = Vec::new();
        for (side, end) in LinkSide::BOTH.into_iter().filter_map(|side| Some((side, self.cluster(side)?))) {
            if let Some((why, next)) = of_cluster(end, true).await? {
                found
                    .push(LinkObstacle::new(format!("{} would not survive a failover: {why}", self.label(side)), next));
            }
        }
        Ok(found)
    }

    /// Waits until the working standbys of a publisher have its slot, if they are to get it, and are synchronous as
    /// before. `is_unused`: no change so far is needed, and no subscriber advances the slot.
    pub(super) async fn await_slot_copies(&self, from: LinkSide, is_unused: bool) -> Result<(), LinkError> {
        let Some(before) = self.cluster(from) else { return Ok(()) };
        let load = async || ClusterEnd::load(before.access.clone()).await;
        // Otherwise the agents copy the slot, and restart the standbys for that.
        let is_synchronised = self.on(from).facts().await?.version >= SYNCHRONISES_SLOTS;
        if !before.settings().use_slots || (is_synchronised && of_cluster(&load().await?, true).await?.is_some()) {
            return Ok(());
        }
        let _progress = self.operator.progress(&format!("waiting until the standbys of {} have the slot", before.name));
        let counts =
            |member: &Member| before.view.member(&member.name).is_some_and(|it| it.runs_pgherd() && it.is_streaming());
        let confirms = "SELECT FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum') AND state = 'streaming'";
        let look = async || {
            let now = load().await?;
            let lacking = self.standby_without_slot(&now, counts).await?;
            let voters = before.view.sync.voters.len().min(candidates(&now).count());
            let is_synchronous =
                now.view.sync.voters.len() >= voters && (voters == 0 || self.on(from).has(confirms).await?);
            let why = match lacking {
                Some(name) => format!("{name} does not have the link's slot"),
                None if !is_synchronous => format!("the standbys of {} are not synchronous again", now.name),
                None => return Ok(Look::Done(())),
            };
            // PostgreSQL synchronises a slot only after it has advanced.
            if is_synchronised {
                self.on(from).run("SELECT pg_log_standby_snapshot()").await?;
            }
            if is_unused {
                self.skip_changes(from).await?;
            }
            let doctor = now.command(&format!("doctor {}", now.name));
            let next = format!("end long transactions, and repeat the command; or see: {doctor}");
            Ok(Look::NotYet(Err(LinkError::new(format!("after {} s, {why}", SLOT_LIMIT.as_secs())).next(next))))
        };
        Waiter::every(SLOT_INTERVAL).until(SLOT_LIMIT, look).await
    }

    async fn skip_changes(&self, from: LinkSide) -> Result<(), LinkError> {
        let advance = format!("SELECT FROM pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())", self.object);
        self.on(from).run(&advance).await
    }
}
