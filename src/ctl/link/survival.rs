//! Whether a link stays exact through a failover of one side.

use std::time::Duration;

use super::Link;
use super::ends::ClusterEnd;
use super::obstacles::LinkObstacle;
use super::stream::SYNCHRONISES_SLOTS;
use crate::api::server_health::LogicalSlot;
use crate::cluster::Member;
use crate::cluster::link::LinkSide;
use crate::ctl::CtlError;
use crate::ctl::change::waiter::{Look, Waiter};
use crate::ctl::gather::server_health;

/// How long a new slot may take to reach the standbys. They look for one at least every 30 s.
const SLOT_LIMIT: Duration = Duration::from_secs(120);

const SLOT_INTERVAL: Duration = Duration::from_millis(500);

/// Why a failover could lose or add rows, and what helps.
pub(super) type Weakness = (String, String);

fn candidates<'e>(end: &'e ClusterEnd<'_>) -> impl Iterator<Item = &'e Member> {
    end.view.members.iter().filter(|member| !end.view.has_lock(&member.name) && !member.tags().nofailover())
}

/// The weakness that a cluster has whatever its links are.
async fn of_cluster(end: &ClusterEnd<'_>, publishes: bool) -> Result<Option<Weakness>, CtlError> {
    let weakness = |why: &str, words: &str| {
        let (verb, options) = words.split_once(' ').unwrap_or((words, ""));
        Ok(Some((why.to_owned(), end.command(format!("{verb} {} {options}", end.name).trim_end()))))
    };
    if candidates(end).next().is_none() {
        return weakness("no standby of it runs", "forecast");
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
    let reports = server_health::ask(&end.context, &end.view).await?;
    let is_idle = |it: &Member| matches!(reports.get(&it.name), Some(Ok(it)) if it.health.syncs_slots == Some(false));
    if !end.view.sync.voters.iter().all(|name| is_awaited(name.slot_name())) || candidates(end).any(is_idle) {
        let settings =
            "-s manage_synchronized_standby_slots=true -p sync_replication_slots=on -p hot_standby_feedback=on";
        return weakness("its standbys do not protect logical slots", &format!("edit-config {settings}"));
    }
    Ok(None)
}

impl Link<'_> {
    /// A standby that does not report a usable copy of the slot.
    async fn standby_without_slot(&self, end: &ClusterEnd<'_>) -> Result<Option<String>, CtlError> {
        let reports = server_health::ask(&end.context, &end.view).await?;
        let is_usable = |it: &LogicalSlot| it.name == self.object && !it.is_temporary && it.invalidation.is_none();
        let has_slot = |member: &&Member| matches!(reports.get(&member.name), Some(Ok(it)) if it.health.logical_slots.iter().flatten().any(is_usable));
        Ok(candidates(end).find(|member| !has_slot(member)).map(|member| member.name.to_string()))
    }

    /// `None`: the side survives a failover.
    pub(super) async fn weakness(
        &self,
        (side, end): (LinkSide, &ClusterEnd<'_>),
        publishers: &[LinkSide],
    ) -> Result<Option<Weakness>, CtlError> {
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
        Ok(self.standby_without_slot(end).await?.map(|name| (format!("{name} does not have the slot yet"), refresh)))
    }

    /// Writes on both sides need two clusters that survive a failover.
    pub(super) async fn survival_obstacles(&self) -> Result<Vec<LinkObstacle>, CtlError> {
        let mut found = Vec::new();
        for (side, end) in LinkSide::BOTH.into_iter().filter_map(|side| Some((side, self.cluster(side)?))) {
            if let Some((why, next)) = of_cluster(end, true).await? {
                found
                    .push(LinkObstacle::new(format!("{} would not survive a failover: {why}", self.label(side)), next));
            }
        }
        Ok(found)
    }

    /// Waits until the standbys of a publisher have its slot, if they are to get it. They take it only after it has
    /// advanced. `is_unused`: no change so far is needed, and no subscriber advances it.
    pub(super) async fn await_slot_copies(&self, from: LinkSide, is_unused: bool) -> Result<(), CtlError> {
        let Some(end) = self.cluster(from) else { return Ok(()) };
        // The members may have changed during a long copy.
        let end = &ClusterEnd::load(end.context.clone(), &end.name).await?;
        if of_cluster(end, true).await?.is_some() {
            return Ok(());
        }
        let _progress = self.session.progress(&format!("waiting until the standbys of {} have the slot", end.name));
        let look = async || {
            let Some(name) = self.standby_without_slot(end).await? else { return Ok(Look::Done(())) };
            self.on(from).run("SELECT pg_log_standby_snapshot()").await?;
            if is_unused {
                self.skip_changes(from).await?;
            }
            let error = CtlError::new(format!("{name} has not got the link's slot within {} s", SLOT_LIMIT.as_secs()));
            let doctor = end.command(&format!("doctor {}", end.name));
            Ok(Look::NotYet(
                Err(error.next(format!("end long transactions, and repeat the command; or see: {doctor}"))),
            ))
        };
        Waiter::every(SLOT_INTERVAL).until(SLOT_LIMIT, look).await
    }

    async fn skip_changes(&self, from: LinkSide) -> Result<(), CtlError> {
        let advance = format!("SELECT FROM pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())", self.object);
        self.on(from).run(&advance).await
    }
}
