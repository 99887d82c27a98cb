//! `link create` and `link refresh`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::compare::WorkMeter;
use super::database::listed;
use super::error::LinkError;
use super::obstacles::LinkObstacle;
use super::record::{LinkSecrets, LinkSettings, Risk, side_objects};
use super::roles::{RoleItem, RolePlan};
use super::schema::ViewRows;
use super::status::{REPORT_LIMIT, some_of};
use super::tables::{LinkTables, oids, uncarried};
use super::write_lock::LIMIT;
use super::{Link, TargetCluster, cancellable};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::{bytes, counted};
use pgherd_cluster::link::LinkPhase;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_cluster::operations::order::Order;
use pgherd_config::backup::shell_quote;
use pgherd_io::random;
use pgherd_operations::link::LinkPorts;
use pgherd_operations::link::copy::{CopyPhase, CopySeen, TableCopy};
use pgherd_operations::link::turns::TurnStore as _;
use pgherd_operations::record::RunRecord;
use pgherd_postgres::queries::COPY_ERRORS;

/// After that many failed attempts to copy a table, or to look at the copy, the command stops waiting. A failover
/// costs fewer.
const MAX_FAILURES: u64 = 10;

/// From this version on, PostgreSQL counts them.
const COUNTS_FAILURES: u32 = 150_000;

/// The longest name of a database, in bytes.
const MAX_NAME: usize = 63;

/// What `link create` and `link refresh` add to the settings of a link.
pub struct CopyTerms<'a> {
    /// The tables whose rows are not carried.
    pub exclude: &'a [String],
    /// The risks that the operator takes.
    pub accept: &'a [Risk],
}

/// Which sides of a link accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkWriters {
    /// One side at a time.
    One,
    /// Both; applications avoid conflicts.
    Both,
    /// Both; the later commit wins a conflict.
    LastWins,
}

/// By table that the link does not carry yet: the side whose rows are copied.
type NewTables = BTreeMap<String, LinkSide>;

struct LinkCopy<'a> {
    link: &'a Link<'a>,
    has_schema: bool,
    is_subscribed: bool,
    meter: WorkMeter,
    /// By side: the sizes of its tables at the beginning.
    sizes: [BTreeMap<String, u64>; 2],
    /// The number of tables that were left at the last look, and their bytes on the subscriber.
    last: (usize, u64),
    /// PostgreSQL's count of failures when that number last changed.
    failures: u64,
    /// The looks in a row in which a server has refused a statement.
    failed_looks: u64,
}

impl Link<'_> {
    /// Fails if a new table cannot be copied.
    async fn new_tables(&self, tables: &[LinkTables; 2], publishers: &[LinkSide]) -> Result<NewTables, LinkError> {
        let (mut found, mut obstacles) = (NewTables::new(), Vec::new());
        for name in BTreeSet::from_iter(publishers.iter().flat_map(|from| uncarried(tables, *from))) {
            let mut refuse = |text: String, next: &str| {
                obstacles.push(LinkObstacle::new(text, next).or(&format!("--exclude {}", shell_quote(name))));
            };
            if let Some(side) = LinkSide::BOTH.into_iter().find(|side| !tables[*side].contains_key(name)) {
                refuse(format!("{} lacks table {name}", self.label(side)), "create it there, with the same owner");
                continue;
            }
            let mut filled = Vec::new();
            for side in LinkSide::BOTH {
                filled.extend(self.on(side).has_rows(&tables[side][name]).await?.then_some(side));
            }
            match publishers.iter().find(|from| !filled.contains(&from.other())) {
                _ if !tables[Source][name].is_like(&tables[Target][name]) => {
                    refuse(format!("table {name} has different columns or keys on the two sides"), "make them equal");
                }
                Some(from) => drop(found.insert(name.to_owned(), *from)),
                None => {
                    let side = publishers[0].other();
                    let (table, sql) = (&tables[side][name], tables[side][name].sql());
                    // Neither the other side nor a table with a foreign key may lose rows.
                    let first =
                        table.is_published.then(|| format!("ALTER PUBLICATION {} DROP TABLE {sql}; ", self.object));
                    let next = format!(
                        "{}BEGIN; SET LOCAL session_replication_role = replica; DELETE FROM ONLY {sql}; COMMIT",
                        first.unwrap_or_default()
                    );
                    refuse(
                        format!(
                            "table {name} has rows on {} already; save them, and remove them there",
                            self.label(side)
                        ),
                        &next,
                    );
                }
            }
        }
        for from in publishers {
            obstacles.extend(self.table_obstacles(*from, &tables[*from]).await?);
        }
        if publishers.len() > 1 {
            obstacles.extend(self.sequence_obstacles().await?);
            obstacles.extend(self.last_wins_obstacles().await?);
        }
        self.refuse("no table is added", obstacles).map(|()| found)
    }

    /// Makes the publications and subscriptions carry the present tables. In a two-way link, a table first gets the
    /// direction that copies nothing, so that its rows do not return.
    async fn carry_tables(&self, publishers: &[LinkSide]) -> Result<(), LinkError> {
        let tables = self.both_tables().await?;
        let new = self.new_tables(&tables, publishers).await?;
        if !new.is_empty() {
            self.record_comparison(None).await?;
            tokio::try_join!(self.set_identities(Source), self.set_identities(Target))?;
        }
        self.stop_deciding(|table| new.contains_key(&table.shown())).await?;
        for copies in [false, true] {
            for from in publishers.iter().copied() {
                let gives = new.values().any(|giver| *giver == from);
                if copies && !gives {
                    continue;
                }
                let wanted = tables[from].iter().filter(|(name, _)| copies || new.get(*name) != Some(&from));
                self.publish(from, &Vec::from_iter(wanted.map(|(_, table)| table))).await?;
                if !copies {
                    let is_unready = self.subscription(from).await?.is_some_and(|found| !found.unready.is_empty());
                    self.subscribe(from, gives || is_unready).await?;
                    self.enable(from, None).await?;
                }
                self.refresh_subscription(from, copies).await?;
            }
        }
        Ok(())
    }

    /// Creates a direction, or completes it. The slot comes last, so that a failure leaves nothing that keeps WAL.
    async fn start_stream(&self, from: LinkSide, copies: bool) -> Result<(), LinkError> {
        if self.subscription(from).await?.is_some_and(|found| found.is_enabled) {
            return self.check_stream(from).await;
        }
        let tables = self.tables(from).await?;
        self.refuse("nothing is published", self.table_obstacles(from, &tables).await?)?;
        self.publish(from, &Vec::from_iter(tables.values())).await?;
        self.subscribe(from, copies).await?;
        self.create_slot(from).await?;
        self.enable(from, None).await
    }

    /// Checks both servers for a new link, and tells what it will not carry. Returns what it will copy.
    async fn plan(&self) -> Result<String, LinkError> {
        let (source, is_both_ways) = (self.on(Source), self.settings().is_both_ways);
        let mut obstacles = self.program_obstacles().await?;
        let (tables, roles) = (self.tables(Source).await?, RolePlan::read(self, None).await?);
        obstacles.extend(self.dump_programs().await.err().map(Into::into));
        obstacles.extend(self.server_obstacles(Source).await?);
        obstacles.extend(self.table_obstacles(Source, &tables).await?);
        obstacles.extend(roles.obstacles(self));
        obstacles.extend(self.owner_obstacles().await?);
        obstacles.extend(self.check_obstacles(&tables).await?);
        obstacles.extend(self.expression_obstacles(&tables).await?);
        if is_both_ways {
            obstacles.extend(self.server_obstacles(Target).await?);
            obstacles.extend(self.survival_obstacles().await?);
            obstacles.extend(self.last_wins_obstacles().await?);
            obstacles.extend(self.sequence_obstacles().await?);
            obstacles.extend(self.subscription_obstacles(Source, "writes rows that would not be carried").await?);
        }
        self.refuse("nothing was changed", obstacles)?;
        self.operator.result("The link will not carry:")?;
        let always = ["later changes of the schema and of permissions, and the settings of the server".to_owned()];
        let left_out = self.left_out(Source, &tables).await?.into_iter().map(|it| it.text);
        for text in always.into_iter().chain(left_out).chain(roles.texts(RoleItem::LeftOut)) {
            self.operator.result(&format!("  {text}"))?;
        }
        if is_both_ways {
            for name in self.extension_tables(Source).await?.keys() {
                self.operator
                    .result(&format!("  later changes of the rows in {name}, which belongs to an extension"))?;
            }
            self.warn_of_constraints(&tables).await?;
            self.warn_of_keyless(&tables).await?;
        }
        self.warn_of_lent_rights().await?;
        self.tell_identities(Source).await?;
        if !roles.texts(RoleItem::Created).is_empty() {
            self.warn_of_open_databases().await?;
        }
        self.warn_of_restarts(Source).await?;
        let size = self.sizes(Source).await?.into_iter().filter(|it| tables.contains_key(&it.0)).map(|it| it.1).sum();
        Ok(format!("copy {} with {} from {}", counted(tables.len(), "table"), bytes(size), source.label()))
    }

    async fn tell_identities(&self, side: LinkSide) -> Result<(), LinkError> {
        let statements = self.new_identities(side).await?;
        if !statements.is_empty() {
            self.operator.result(&format!("For tables without a primary key, it will run on {}:", self.label(side)))?;
        }
        statements.iter().try_for_each(|statement| self.operator.result(&format!("  {statement}")))
    }

    /// Copies the roles that have got rights on the source, and the passwords that have changed on the writer.
    async fn carry_roles(&self, writer: LinkSide) -> Result<(), LinkError> {
        let missing = if writer == Source { self.missing_roles().await? } else { Vec::new() };
        if !missing.is_empty() {
            let left_out = self.copy_roles(Some(&missing)).await?.texts(RoleItem::LeftOut);
            left_out.iter().try_for_each(|text| self.operator.warn(&format!("the link does not carry {text}")))?;
            self.warn_of_open_databases().await?;
        }
        self.carry_passwords(writer).await
    }

    /// Fails unless the source is free for a new link.
    async fn check_free(&self) -> Result<(), LinkError> {
        let (source, other) = (self.on(Source), self.source_record().await?);
        if let Some(cluster) = &self.source {
            cluster.log_in().await?;
        }
        let started = "pg_postmaster_start_time()";
        if source.value::<String>(started).await? == self.target.server.value::<String>(started).await? {
            return Err(LinkError::usage("the source is this cluster").next("name another server"));
        }
        let has_schema: bool = source.value("to_regnamespace('pgherd_link') IS NOT NULL").await?;
        if !has_schema && self.slot(Source).await?.is_none() && !self.has_publication(Source).await? {
            return Ok(());
        }
        let name: Option<String> =
            source.value("SELECT min(pubname) FROM pg_publication WHERE pubname ~ '^pgherd_[a-z0-9_]*$'").await?;
        let whose = other.map(|side| format!(" of cluster {}", side.cluster)).unwrap_or_default();
        let error = LinkError::new(format!("the database on {} has a link{whose} already", source.label()));
        Err(error.next(format!(
            "end it with `link drop`. If its cluster is gone, on the source: {}",
            self.by_hand(name.as_ref().unwrap_or(&self.object))
        )))
    }
}

impl LinkCopy<'_> {
    async fn subscribe(&mut self) -> Result<(), LinkError> {
        let (link, turn) = (self.link, self.link.pair.read().await?);
        let publishers = link.publishers(&turn);
        if link.subscription(Source).await?.is_none() && link.source_record().await?.is_none() {
            link.on(Source).define(&side_objects(&link.pair.id, link.label(Target), -1, None)).await?;
        }
        link.check_source().await?;
        link.on(Target).define_quietly(&link.secrets.statement()).await?;
        let LinkSettings { context, is_fast, is_last_wins, excluded, mut accepted, .. } = link.settings();
        accepted.retain(|risk| risk.lasts());
        link.patch(&json!({
            "context": context, "is_fast": is_fast, "is_last_wins": is_last_wins, "excluded": excluded, "accepted": accepted,
        }))
        .await?;
        // The copy of a table may need these rows, as that of PostGIS's geographies does.
        if publishers.len() == 1 {
            link.carry_extension_rows(turn.writer.other(), turn.number).await?;
        }
        let is_new = link.subscription(turn.writer).await?.is_none();
        if turn.phase == LinkPhase::Copying {
            link.start_stream(Source, true).await?;
        } else if publishers.len() > 1 {
            link.divide_sequences().await?;
        } else {
            link.remove_stream(turn.writer.other()).await?;
        }
        if !is_new {
            link.carry_roles(turn.writer).await?;
            link.carry_tables(&publishers).await?;
        }
        for from in publishers {
            let tables = link.tables(from).await?;
            self.sizes[from] = link.sizes(from).await?;
            self.sizes[from].retain(|name, _| tables.contains_key(name));
        }
        (self.is_subscribed, self.meter) = (true, WorkMeter::new());
        Ok(())
    }

    async fn progress(&mut self) -> Result<CopySeen, LinkError> {
        let link = self.link;
        for from in link.publishers(&link.pair.read().await?) {
            let Some(found) = link.subscription(from).await?.filter(|it| !it.unready.is_empty()) else { continue };
            let (subscriber, arrived) = (link.on(from.other()), link.sizes(from.other()).await?);
            if link.slot(from).await?.is_none_or(|slot| slot.is_lost) {
                return Ok(CopySeen::Failing(format!("{} has lost the slot or its WAL", link.label(from))));
            }
            // A copied table becomes ready with the next change.
            link.mark(from).await?;
            let query = format!("SELECT {COPY_ERRORS} FROM pg_stat_get_subscription_stats({}) e", found.oid);
            let failures =
                if subscriber.facts().await?.version < COUNTS_FAILURES { 0 } else { subscriber.value(&query).await? };
            let now = (found.unready.len(), found.unready.iter().filter_map(|name| arrived.get(name)).sum());
            let before = std::mem::replace(&mut self.last, now);
            if before.0 != now.0 {
                self.failures = failures;
            } else if failures >= self.failures + MAX_FAILURES {
                let cause = link.last_error(from, REPORT_LIMIT).await.map(|it| format!(": {it}")).unwrap_or_default();
                return Ok(CopySeen::Failing(format!("PostgreSQL fails to copy {}{cause}", some_of(&found.unready))));
            }
            let lacking = |name| Some(self.sizes[from].get(name)?.saturating_sub(*arrived.get(name)?));
            let total: u64 = self.sizes[from].values().sum();
            let done = total - found.unready.iter().filter_map(lacking).sum::<u64>();
            let text = self.meter.tell(link, "Copying the rows", done, total)?;
            return Ok(CopySeen::Copying { text, has_advanced: before != now });
        }
        Ok(CopySeen::Copied)
    }

    async fn finish(&self) -> Result<(), LinkError> {
        let (link, turn) = (self.link, self.link.pair.read().await?);
        let streaming = turn.then(LinkPhase::Streaming);
        if turn.phase == LinkPhase::Copying {
            link.build_indexes().await?;
        }
        link.carry_large_objects(turn.writer.other(), turn.number, None).await?;
        for from in link.publishers(&turn) {
            link.subscribe(from, false).await?;
            let (subscriber, tables) = (link.on(from.other()), link.tables(from.other()).await?);
            let unknown = format!(
                "SELECT DISTINCT coalesce(pg_partition_root(it), it)::text FROM unnest({}::regclass[]) it \
                 WHERE pg_stat_get_last_analyze_time(it) IS NULL AND pg_stat_get_last_autoanalyze_time(it) IS NULL",
                oids(tables.values())
            );
            let names = subscriber.texts(&unknown).await?;
            if !names.is_empty() {
                subscriber.slowly(&format!("ANALYZE {}", listed(names))).await?;
            }
        }
        let publishers = link.publishers(&streaming);
        let opens = turn.phase == LinkPhase::Copying && publishers.len() > 1;
        if opens {
            link.divide_sequences().await?;
            link.refresh_views(Target, ViewRows::Kept).await?;
            let obstacles = link.access_obstacles(Source).await?;
            link.warn_of_accepted(&obstacles)?;
            link.refuse(&format!("{} stays closed", link.label(Target)), obstacles)?;
            link.start_stream(Target, false).await?;
        }
        link.decide_conflicts().await?;
        link.catch_up(&publishers).await?;
        futures::future::try_join_all(publishers.iter().map(|from| link.await_slot_copies(*from, false))).await?;
        if opens {
            link.pair.set_open(Target, true, &turn).await?;
        }
        if turn.phase == LinkPhase::Copying { link.pair.store(&streaming).await } else { Ok(()) }
    }
}

impl LinkPorts<CopyPhase, CopySeen> for LinkCopy<'_> {
    type Error = LinkError;

    async fn look(&mut self) -> Result<CopySeen, LinkError> {
        let waiting = |text| CopySeen::Copying { text, has_advanced: false };
        Ok(match (self.has_schema, self.is_subscribed) {
            (false, _) => CopySeen::NoSchema,
            (true, false) => waiting("it has not begun".to_owned()),
            (true, true) => match Box::pin(self.progress()).await {
                Ok(seen) => {
                    self.failed_looks = 0;
                    seen
                }
                Err(error) => {
                    // A side that changes its leader loses connections, but does not keep refusing a statement.
                    self.failed_looks = if error.exit == Exit::Failed { self.failed_looks + 1 } else { 0 };
                    let text = error.to_string();
                    if self.failed_looks < MAX_FAILURES { waiting(text) } else { CopySeen::Failing(text) }
                }
            },
        })
    }

    async fn take(&mut self, phase: CopyPhase, record: &RunRecord) -> Result<(), LinkError> {
        match phase {
            CopyPhase::Schema => {
                self.link.operator.message("Copying the roles and the schema")?;
                cancellable(record, self.link.create_database()).await.map(|()| self.has_schema = true)
            }
            CopyPhase::Subscribe => cancellable(record, self.subscribe()).await,
            CopyPhase::Finish => cancellable(record, self.finish()).await,
        }
    }
}

async fn carry_out(link: &Link<'_>, has_schema: bool, order: Order) -> Result<Exit, LinkError> {
    let (meter, sizes) = (WorkMeter::new(), Default::default());
    let mut ports =
        LinkCopy { link, has_schema, is_subscribed: false, meter, sizes, last: (0, 0), failures: 0, failed_looks: 0 };
    let advice = format!(
        "PostgreSQL keeps trying, and the subscriber's log names errors. Repeat the command, or give up: {}",
        link.command("drop")
    );
    let run = link.begin(&order).await?;
    let end = link.carry_out(&run, TableCopy { ports: &mut ports, advice }).await?;
    let (entry, writer) = (link.entry().await?, link.pair.read().await?.writer);
    let (from, to) = (link.label(writer), link.label(writer.other()));
    link.operator.result(&match link.settings().is_both_ways {
        _ if !entry.problems.is_empty() => format!("All tables are copied, but link {} has problems.", link.dbname),
        true => format!("{from} and {to} accept writes to {}, and follow each other.", link.dbname),
        false => format!("{to} follows {from}, and is closed to applications. Next: {}", link.command("compare")),
    })?;
    for remark in entry.problems.iter().chain(&entry.remarks) {
        link.operator.warn(&remark.text)?;
        remark.next.iter().try_for_each(|next| link.operator.verbatim(&format!("  -> {next}")))?;
    }
    if let Err(doubt) = link.check_history().await {
        link.operator.warn(&doubt.to_string())?;
        doubt.hint.iter().try_for_each(|next| link.operator.verbatim(&format!("  -> {next}")))?;
    }
    Ok(if entry.problems.is_empty() { end } else { Exit::Partly })
}

fn take_options(link: &Link<'_>, terms: &CopyTerms<'_>) {
    let mut settings = link.settings.borrow_mut();
    settings.excluded.extend(terms.exclude.iter().cloned());
    settings.accepted.extend(terms.accept);
}

fn new_password() -> Result<String, LinkError> {
    random::password().map_err(|error| LinkError::new("no random password").because(error))
}

async fn new_link<'a>(target: &'a TargetCluster<'a>, dbname: &str) -> Result<Link<'a>, LinkError> {
    let Some(given) = target.operator.source(dbname).await? else {
        return Err(LinkError::usage("a new link needs a source").next("name it with --from or --from-context"));
    };
    if dbname.is_empty() || dbname.len() > MAX_NAME {
        return Err(LinkError::usage(format!("the name of a database has 1 to {MAX_NAME} bytes")));
    }
    let database = target.server.beside(dbname);
    // A command that was killed right after `CREATE DATABASE` has left one that is closed and empty.
    let is_used = format!(
        "{LIMIT} <> 0 OR EXISTS (SELECT FROM pg_depend WHERE objid >= 16384 UNION ALL SELECT FROM pg_largeobject_metadata)"
    );
    if target.has_database(dbname).await? && database.value(&is_used).await? {
        let error = LinkError::new(format!("cluster {} has a database {dbname} already", target.end.name));
        return Err(error.next("a link creates its database: drop that one, or choose another name"));
    }
    let secrets = LinkSecrets { source: given.keywords, password: new_password()?, kept: Vec::new() };
    let settings = LinkSettings { context: given.context, ..LinkSettings::default() };
    Ok(target.assemble(random::short_id(), database, settings, secrets).await)
}

/// Runs `link create`.
pub async fn create<'a>(
    target: &'a TargetCluster<'a>,
    dbname: &str,
    terms: &CopyTerms<'_>,
    writers: LinkWriters,
) -> Result<Exit, LinkError> {
    let is_both_ways = writers != LinkWriters::One;
    let (phase, link) = match target.find(dbname).await? {
        Some(link) => (link.pair.read().await?.phase, link),
        None => (LinkPhase::Creating, new_link(target, dbname).await?),
    };
    let has_schema = phase != LinkPhase::Creating;
    if has_schema && is_both_ways && !link.settings().is_both_ways {
        let error = LinkError::new(format!("link {dbname} exists, and has one direction"));
        return Err(error.next(format!("{}; then drop the copy, and create the link again", link.command("drop"))));
    }
    link.settings.borrow_mut().is_last_wins |= writers == LinkWriters::LastWins;
    if has_schema && phase != LinkPhase::Copying {
        return refresh(link, terms, None).await;
    }
    take_options(&link, terms);
    link.settings.borrow_mut().is_both_ways |= is_both_ways;
    if !has_schema {
        link.check_free().await?;
    }
    link.check_names(&[Source], terms.exclude).await?;
    let work = if has_schema { "complete the copy".to_owned() } else { Box::pin(link.plan()).await? };
    if !link.confirm(&work).await? {
        return Ok(Exit::Done);
    }
    Box::pin(carry_out(&link, has_schema, Order::CreateLink { link: dbname.to_owned() })).await
}

/// Runs `link refresh`. `is_fast`: `None` leaves that as it is.
pub async fn refresh(mut link: Link<'_>, terms: &CopyTerms<'_>, is_fast: Option<bool>) -> Result<Exit, LinkError> {
    link.secrets.password = new_password()?;
    let link = &link;
    let publishers = link.streaming().await?;
    link.check_names(&publishers, terms.exclude).await?;
    take_options(link, terms);
    for from in &publishers {
        // A disabled subscription is enabled. A lost one is not made again, because it would skip changes.
        if link.subscription(*from).await?.is_none_or(|found| found.is_enabled) {
            link.check_stream(*from).await?;
        } else {
            link.doubt().await?;
        }
    }
    let new = Vec::from_iter(link.new_tables(&link.both_tables().await?, &publishers).await?.into_keys());
    link.tell_identities(publishers[0]).await?;
    let copy = if new.is_empty() { String::new() } else { format!(", and copy {}", some_of(&new)) };
    if !link.confirm(&format!("update the addresses, roles and settings of link {}{copy}", link.dbname)).await? {
        return Ok(Exit::Done);
    }
    if let Some(is_fast) = is_fast {
        // What an earlier failover may have lost depends on the setting that it met.
        link.notice_history().await?;
        link.settings.borrow_mut().is_fast = is_fast;
    }
    Box::pin(carry_out(link, true, Order::RefreshLink { link: link.dbname.clone() })).await
}
