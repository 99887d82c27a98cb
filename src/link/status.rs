//! `link list`: whether changes arrive, and why they do not.

use std::collections::BTreeMap;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::Instant;

use super::error::{LinkError, Look};
use super::record::{LinkSideRow, Risk};
use super::tables::{LinkTables, relations, shown_name, uncarried};
use super::write_lock::WriteLock;
use super::{Link, TargetCluster};
use pgherd_answers::documents::{LinkEntry, LinkList, LinkRemark, LinkSideEntry, LinkStateWord};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::bytes;
use pgherd_cluster::MemberReport;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_cluster::link::{LinkPhase, LinkTurn};
use pgherd_cluster::symptoms::{FailingStep, StepError};
use pgherd_config::backup::shell_quote;
use pgherd_operations::link::turns::TurnStore as _;
use pgherd_operations::waiter::Waiter;

/// How long a mark may take before the cause is looked for.
const MARK_LIMIT: Duration = Duration::from_secs(2);

/// How long a subscription may be without a lasting process. It has a new one by then after a failover.
const START_LIMIT: Duration = Duration::from_secs(20);

/// How long a subscription with a process may confirm nothing, as it does during a large transaction.
const APPLY_LIMIT: Duration = Duration::from_secs(300);

/// How long an agent may take to report a subscription that fails, and the time between two looks for that.
pub(super) const REPORT_LIMIT: Duration = Duration::from_secs(50);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The first names of a list.
pub(super) fn some_of(names: &[impl AsRef<str>]) -> String {
    const MOST: usize = 5;
    let first = Vec::from_iter(names.iter().take(MOST).map(AsRef::as_ref)).join(", ");
    if names.len() > MOST { format!("{first} and {} more", names.len() - MOST) } else { first }
}

fn remark(error: &LinkError) -> LinkRemark {
    LinkRemark { text: error.to_string(), next: error.hint.clone() }
}

impl Link<'_> {
    /// By table, in bytes. A table that is locked counts with its last estimate.
    pub(super) async fn sizes(&self, side: LinkSide) -> Result<BTreeMap<String, u64>, LinkError> {
        let query = format!(
            "ARRAY(SELECT json_build_array(nspname, relname, CASE WHEN oid IN (SELECT relation FROM pg_locks \
             WHERE mode = 'AccessExclusiveLock') THEN relpages * 8192::int8 ELSE coalesce(pg_table_size(oid), 0) END) \
             FROM ({}) r WHERE relkind = 'r')",
            relations()
        );
        let found: Vec<(String, String, u64)> = self.on(side).value(&query).await?;
        Ok(found.into_iter().map(|(schema, name, bytes)| (shown_name(&schema, &name), bytes)).collect())
    }

    pub(super) fn repair_advice(&self, publishers: &[LinkSide]) -> String {
        let options = publishers.iter().map(|side| format!("--keep {}", shell_quote(self.label(*side))));
        format!("{} {}", self.command("repair"), Vec::from_iter(options).join("   # or "))
    }

    /// Fails unless the link carries all tables of this publisher.
    pub(super) async fn check_tables(&self, tables: &[LinkTables; 2], from: LinkSide) -> Result<(), LinkError> {
        let (missing, label) = (uncarried(tables, from), self.label(from));
        let text = match self.subscription(from).await?.map(|found| found.unready) {
            None => return self.check_stream(from).await,
            Some(_) if !missing.is_empty() => format!("the rows of {} on {label} are not carried", some_of(&missing)),
            Some(unready) if !unready.is_empty() => format!("the copy of {} is not complete", some_of(&unready)),
            Some(_) => return self.check_actions(from).await,
        };
        Err(LinkError::new(text).next(self.command("refresh")))
    }

    /// Fails unless the publication publishes inserts, updates, deletes and truncations.
    async fn check_actions(&self, from: LinkSide) -> Result<(), LinkError> {
        let (name, all) = (&self.object, "pubinsert AND pubupdate AND pubdelete AND pubtruncate");
        if !self.on(from).has(&format!("SELECT FROM pg_publication WHERE pubname = '{name}' AND NOT ({all})")).await? {
            return Ok(());
        }
        self.record_comparison(None).await?;
        let error = LinkError::new(format!("the publication on {} leaves out some kinds of changes", self.label(from)));
        Err(error.next(format!("ALTER PUBLICATION {name} SET (publish = 'insert, update, delete, truncate')")))
    }

    /// Fails if a part of this direction is missing or switched off.
    pub(super) async fn check_stream(&self, from: LinkSide) -> Result<(), LinkError> {
        self.lost_part(&[from]).await?.map_or(Ok(()), Err)?;
        if self.subscription(from).await?.is_none_or(|found| found.is_enabled) {
            return Ok(());
        }
        self.doubt().await?;
        let error = LinkError::new(format!("the subscription on {} is disabled", self.label(from.other())));
        Err(error.next(format!("{} && {}", self.command("refresh"), self.command("compare"))))
    }

    /// The first part that is missing for these publishers, and without which the link cannot go on.
    pub(super) async fn lost_part(&self, publishers: &[LinkSide]) -> Result<Option<LinkError>, LinkError> {
        for from in publishers.iter().copied() {
            let (publisher, subscriber) = (self.label(from), self.label(from.other()));
            let lost = match (self.subscription(from).await?, self.slot(from).await?) {
                (None, _) => format!("{subscriber} has lost the subscription"),
                (_, None) => format!("{publisher} has lost the slot"),
                (_, Some(slot)) if slot.is_lost => format!("{publisher} has removed WAL that the link needs"),
                _ if !self.has_publication(from).await? => format!("{publisher} has lost the publication"),
                (Some(_), Some(_)) => continue,
            };
            return self.give_up(lost).await.map(Some);
        }
        Ok(None)
    }

    async fn give_up(&self, lost: String) -> Result<LinkError, LinkError> {
        // A part that is made again by hand skips changes.
        self.record_comparison(None).await?;
        // After a cut-over, the closed side may have rows of its own.
        let next = match self.settings().is_both_ways || self.pair.read().await?.position.is_some() {
            true => {
                format!("the link cannot go on, and each side keeps its own rows: {} --force", self.command("drop"))
            }
            false => format!("the link cannot go on: {}", self.command("drop")),
        };
        Ok(LinkError::new(lost).next(next))
    }

    /// Fails with the cause if it is known why the changes of this side cannot be applied.
    async fn check_causes(&self, from: LinkSide, publishers: &[LinkSide]) -> Result<(), LinkError> {
        self.check_stream(from).await?;
        let (tables, subscriber) = (self.both_tables().await?, self.label(from.other()));
        if self.on(from.other()).value("current_setting('max_logical_replication_workers') = '0'").await? {
            let error =
                LinkError::new(format!("{subscriber} runs no subscription: max_logical_replication_workers is 0"));
            return Err(error.next(self.setting_advice(from.other(), "max_logical_replication_workers", "4")));
        }
        for (name, table) in tables[from].iter().filter(|(_, table)| table.is_published) {
            let Some(other) = tables[from.other()].get(name) else {
                return Err(
                    LinkError::new(format!("{subscriber} lacks table {name}")).next("create or rename it there")
                );
            };
            if let Some(new) = table.columns.iter().find(|it| other.columns.iter().all(|own| own.name != it.name)) {
                let add = format!("ALTER TABLE {} ADD {} {}", table.sql(), escape_identifier(&new.name), new.type_name);
                let add = self.on(from.other()).lock().await?.passed_by(&add);
                let way_in = self.on(from.other()).way_in().await?;
                let error = LinkError::new(format!("{subscriber} lacks column {} of table {name}{way_in}", new.name));
                return Err(error.next(format!(
                    "change the table there in the same way and with the same default, such as: {add}"
                )));
            }
        }
        // The search needs a free slot. Without one, the cause stays unknown.
        let blockers = Box::pin(self.blockers(from)).await.unwrap_or_default();
        let first = blockers.iter().find_map(|(name, keys)| Some((tables[from.other()].get(name)?, keys.first()?)));
        let Some((table, key)) = first else { return Ok(()) };
        let (name, key, publisher) = (table.shown(), table.shown_key(key), self.label(from));
        let text = format!("the row {key} of table {name} on {subscriber} has a unique value that {publisher} sends");
        let next = match self.pair.read().await?.phase == LinkPhase::Copying {
            // A repair needs a complete link.
            true => format!("delete that row on {subscriber}; then: {}", self.command("create")),
            false => self.repair_advice(publishers),
        };
        Err(LinkError::new(text).next(next))
    }

    /// PostgreSQL's last error of the subscription to this side, which the agent of a cluster finds in the log. Waits
    /// for it within the limit.
    pub(super) async fn last_error(&self, from: LinkSide, limit: Duration) -> Option<String> {
        let cluster = self.cluster(from.other())?;
        let is_own = |it: &StepError| it.step == FailingStep::Subscription && it.object.as_ref() == Some(&self.object);
        let look = async || {
            let view = cluster.access.view().await?;
            let Some(leader) = view.leader_member().filter(|it| it.runs_pgherd()) else { return Ok(Look::Done(None)) };
            let found = MemberReport::of(&leader.data).last_errors.into_iter().find(is_own);
            Ok(found.map_or(Look::NotYet(Ok(None)), |it| Look::Done(Some(it.message))))
        };
        Waiter::every(REPORT_INTERVAL).until(limit, look).await.ok()?
    }

    /// The error for changes that do not arrive for another cause than those that a link knows.
    async fn unexplained(&self, from: LinkSide, limit: Duration) -> LinkError {
        let (publisher, subscriber) = (self.label(from), self.label(from.other()));
        let error = LinkError::new(format!("the changes of {publisher} do not arrive on {subscriber}"));
        match self.last_error(from, limit).await {
            Some(message) => {
                error.because(message).next(format!("correct that on {subscriber}; the link then goes on"))
            }
            None => error.next(format!(
                "see the log of PostgreSQL on the primary of {subscriber}, at subscription {}",
                self.object
            )),
        }
    }

    /// Waits for a mark for a short time. `None`: it has arrived; otherwise, whether one process worked all that time.
    async fn is_working(&self, from: LinkSide, mark: u64) -> Result<Option<bool>, LinkError> {
        let worker = async || Ok::<_, LinkError>(self.subscription(from).await?.and_then(|found| found.worker));
        let before = worker().await?;
        if self.arrives(from, mark, MARK_LIMIT).await? {
            return Ok(None);
        }
        Ok(Some(before.is_some() && before == worker().await?))
    }

    /// Waits until all changes so far have arrived, for as long as the link gets further.
    pub(super) async fn catch_up(&self, publishers: &[LinkSide]) -> Result<(), LinkError> {
        let position =
            format!("SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{}'", self.object);
        for from in publishers.iter().copied() {
            let (mark, mut confirmed, mut since) = (self.mark(from).await?, None::<String>, Instant::now());
            let mut progress = None;
            while let Some(is_working) = self.is_working(from, mark).await? {
                progress.get_or_insert_with(|| self.operator.progress("waiting until the link has caught up"));
                if !is_working {
                    Box::pin(self.check_causes(from, publishers)).await?;
                }
                if std::mem::replace(&mut confirmed, self.on(from).value(&position).await?) != confirmed {
                    since = Instant::now();
                } else if since.elapsed() > if is_working { APPLY_LIMIT } else { START_LIMIT } {
                    return Err(self.unexplained(from, REPORT_LIMIT).await);
                }
            }
        }
        Ok(())
    }

    /// Fails unless exactly the sides that write are open.
    pub(super) async fn check_limits(&self, turn: &LinkTurn) -> Result<(), LinkError> {
        for side in LinkSide::BOTH {
            let writes = side == turn.writer || self.settings().is_both_ways;
            let (database, lock) = (self.on(side), self.on(side).lock().await?);
            let Some(found) = LinkSideRow::read(database).await? else { continue };
            let (why, next) = match (writes, found.is_open) {
                (true, true) if lock == WriteLock::Off => continue,
                (false, false) => continue,
                (true, _) => (
                    "is closed, although it is to accept writes",
                    lock.opening(&database.address.dbname, found.open_limit),
                ),
                (false, true) => {
                    let name = &database.address.dbname;
                    let close = format!(
                        "BEGIN READ WRITE; ALTER DATABASE {} CONNECTION LIMIT 0; COMMIT; \
                         SELECT pg_terminate_backend(pid) FROM pg_stat_activity JOIN pg_user USING (usesysid) \
                         WHERE datname = {} AND backend_type = 'client backend' AND NOT usesuper AND pid <> pg_backend_pid()",
                        escape_identifier(name),
                        escape_literal(name)
                    );
                    ("is open, although the link does not carry its writes", close)
                }
            };
            self.record_comparison(None).await?;
            return Err(LinkError::new(format!("{} {why}", self.label(side))).next(next));
        }
        Ok(())
    }

    /// Adds whether the changes of each publisher arrive.
    async fn examine_streams(&self, publishers: &[LinkSide], entry: &mut LinkEntry) -> Result<(), LinkError> {
        let (tables, mut state, mut lag) = (self.both_tables().await?, LinkStateWord::Streaming, Duration::ZERO);
        for from in publishers.iter().copied() {
            let (mark, began) = (self.mark(from).await?, Instant::now());
            let is_working = self.is_working(from, mark).await?;
            lag = lag.max(began.elapsed());
            entry.lag_bytes = entry.lag_bytes.max(self.slot(from).await?.map(|slot| slot.behind_bytes));
            let problem = match is_working {
                None => self.check_tables(&tables, from).await.err(),
                Some(true) => {
                    state = state.max(LinkStateWord::Behind);
                    let behind = bytes(entry.lag_bytes.unwrap_or(0));
                    let fast =
                        format!("if that grows, and a failover may lose rows: {} --fast", self.command("refresh"));
                    let text = format!("{} is {behind} of WAL behind", self.label(from.other()));
                    entry.remarks.push(LinkRemark { text, next: (!self.settings().is_fast).then_some(fast) });
                    self.check_tables(&tables, from).await.err()
                }
                Some(false) => {
                    state = LinkStateWord::Stopped;
                    Some(match self.check_causes(from, publishers).await {
                        Err(error) => error,
                        Ok(()) => self.unexplained(from, Duration::ZERO).await,
                    })
                }
            };
            entry.problems.extend(problem.iter().map(remark));
        }
        (entry.state, entry.lag_seconds) = (state, (state == LinkStateWord::Streaming).then_some(lag.as_secs_f64()));
        Ok(())
    }

    async fn examine(&self, turn: &LinkTurn, entry: &mut LinkEntry) -> Result<(), LinkError> {
        if !self.is_overtaken().await.unwrap_or(false) {
            self.unfinished(turn).map_or(Ok(()), Err)?;
        }
        self.check_source().await?;
        entry.problems.extend(self.check_limits(turn).await.err().iter().map(remark));
        if entry.problems.is_empty() {
            entry.problems.extend(self.check_closed(turn).await.err().iter().map(remark));
        }
        let (publishers, settings) = (self.publishers(turn), self.settings());
        let to_do = |text: String, next: String| LinkRemark { text, next: Some(next) };
        if publishers.is_empty() {
            entry.state = LinkStateWord::Ended;
            entry.remarks.push(to_do("there is no way back".to_owned(), self.command("drop")));
            return Ok(());
        }
        // No other advice would work.
        if let Some(lost) = self.lost_part(&publishers).await? {
            entry.state = LinkStateWord::Stopped;
            return Err(lost);
        }
        Box::pin(self.examine_streams(&publishers, entry)).await?;
        Box::pin(self.examine_conflicts(entry)).await?;
        for from in publishers.iter().filter(|_| !settings.accepted.contains(&Risk::Code)) {
            let code = Box::pin(self.limited_owner(*from)).await?.into_iter().flat_map(|(_, code)| code);
            let accept = format!("{} --accept code", self.command("refresh"));
            entry.problems.extend(code.map(|it| to_do(it.text, format!("{}; or: {accept}", it.next))));
        }
        if !self.secrets.kept.is_empty() {
            entry
                .problems
                .push(to_do("a repair still has to put rows back".to_owned(), self.repair_advice(&publishers)));
        }
        if settings.is_both_ways {
            let names = Vec::from_iter(self.undivided_sequences().await?.into_iter().map(|(name, _)| name));
            let text = format!("both sides may take the same values from {}", some_of(&names));
            entry.problems.extend((!names.is_empty()).then(|| to_do(text, self.command("refresh"))));
        } else if self.slot(turn.writer.other()).await?.is_some() {
            let text = format!("{} keeps WAL for a cut-over that has not happened", self.label(turn.writer.other()));
            entry.problems.push(to_do(text, self.command("refresh")));
        }
        for (side, end) in LinkSide::BOTH.into_iter().filter_map(|side| Some((side, self.cluster(side)?))) {
            let weakness = self.weakness((side, end), &publishers).await?;
            [&mut entry.source, &mut entry.target][side].survives_failover = Some(weakness.is_none());
            let text = |why| format!("the link may not survive a failover of {}: {why}", self.label(side));
            entry.remarks.extend(weakness.map(|(why, next)| to_do(text(why), next)));
        }
        if let Err(error) = self.check_members().await {
            entry.target.survives_failover = Some(false);
            entry.problems.push(remark(&error));
        }
        let has_file = |(name, value): &(&String, &String)| {
            name.starts_with("ssl") && value.contains(['/', '.']) && !name.ends_with("version")
        };
        for (_, file) in self.secrets.source.iter().filter(has_file).filter(|_| publishers.contains(&Source)) {
            entry.target.survives_failover.take_if(|survives| *survives);
            entry
                .remarks
                .push(LinkRemark { text: format!("every member needs {file}, which is not checked"), next: None });
        }
        Ok(())
    }

    pub(super) async fn entry(&self) -> Result<LinkEntry, LinkError> {
        let turn = self.pair.read().await?;
        let side = |side| LinkSideEntry {
            name: self.label(side).to_owned(),
            is_writer: side == turn.writer || self.publishers(&turn).contains(&side),
            survives_failover: None,
            conflicts: None,
        };
        let mut entry = LinkEntry {
            link: self.dbname.clone(),
            source: side(Source),
            target: side(Target),
            state: match turn.phase {
                LinkPhase::Creating | LinkPhase::Copying => LinkStateWord::Copying,
                LinkPhase::Closing | LinkPhase::Reopening => LinkStateWord::Closing,
                LinkPhase::CutOver => LinkStateWord::CutOver,
                LinkPhase::Streaming => LinkStateWord::Unknown,
            },
            lag_seconds: None,
            lag_bytes: None,
            excluded: self.settings().excluded.into_iter().collect(),
            problems: Vec::new(),
            remarks: Vec::new(),
        };
        if let Err(error) = Box::pin(self.examine(&turn, &mut entry)).await {
            entry.problems.push(remark(&error));
        }
        Ok(entry)
    }
}

/// Runs `link list`.
pub async fn list<'a>(target: &'a TargetCluster<'a>) -> Result<(LinkList, Exit), LinkError> {
    let mut list = LinkList { cluster: target.end.name.clone(), links: Vec::new(), remarks: Vec::new() };
    let mut unread = Vec::new();
    // The limit of a database whose drop was interrupted is -2.
    let databases =
        "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
    for name in target.server.texts(&format!("{databases} ORDER BY 1")).await? {
        let found = LinkSideRow::read(&target.server.beside(&name)).await;
        unread.extend(found.as_ref().err().map(|error| format!("A link may be missing here: {error}")));
        match found.unwrap_or_default() {
            Some(side) if side.is_target => {
                let link = target.link(&name).await?;
                let mut entry = link.entry().await?;
                let can_compare = match entry.state {
                    LinkStateWord::Stopped => {
                        matches!(link.lost_part(&link.publishers(&link.pair.read().await?)).await, Ok(None))
                    }
                    state => [LinkStateWord::Streaming, LinkStateWord::Behind].contains(&state),
                };
                if can_compare {
                    entry.problems.extend(link.check_history().await.err().iter().map(remark));
                }
                list.links.push(entry);
            }
            Some(side) => {
                list.remarks.push(format!("Database {name} is the source of a link of cluster {}.", side.cluster))
            }
            None => {}
        }
    }
    let exit = if unread.is_empty() && list.links.iter().all(|link| link.problems.is_empty()) {
        Exit::Done
    } else {
        Exit::Failed
    };
    list.remarks.extend(unread);
    Ok((list, exit))
}
