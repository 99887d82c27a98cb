//! `link repair`: overwrites the rows of one side. It writes under a replication origin, so nothing is sent back.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, json};

use super::blockers::Blockers;
use super::compare::WorkMeter;
use super::database::{LinkDatabase, filled};
use super::error::{LinkError, Look};
use super::record::{KeptRow, LinkSecrets};
use super::rows::RowValues;
use super::tables::{LinkTable, LinkTables, oids};
use super::{Link, cancellable};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::counted;
use pgherd_cluster::link::LinkSide;
use pgherd_cluster::operations::order::Order;
use pgherd_io::files;
use pgherd_operations::link::LinkPorts;
use pgherd_operations::link::repair::{RepairPhase, RowRepair};
use pgherd_operations::record::RunRecord;
use pgherd_operations::waiter::Waiter;

/// The rows that are held in memory at once.
const BATCH: usize = 500;

/// How long a mark may take before the link is searched for rows that stop it.
const MARK_LIMIT: Duration = Duration::from_secs(1);

/// How long a link may stand still without such a row. A subscription may wait 5 s before its next attempt.
const PATIENCE: Duration = Duration::from_secs(12);

/// The file with the removed rows, one JSON object in each line. The first row creates it.
struct SavedRows {
    path: PathBuf,
    count: usize,
    /// The names of their tables.
    tables: BTreeSet<String>,
}

impl SavedRows {
    fn add(&mut self, side: &str, table: &LinkTable, rows: &[RowValues]) -> std::io::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        if self.count == 0 {
            files::create_private(&self.path, b"")?;
            files::sync_parent(&self.path)?;
        }
        let line = |row: &RowValues| {
            let row = Map::from_iter(table.columns.iter().zip(row).map(|(it, value)| (it.name.clone(), json!(value))));
            format!("{}\n", json!({"side": side, "table": table.shown(), "row": row}))
        };
        let mut file = files::open_own(&self.path, File::options().append(true))?;
        file.write_all(String::from_iter(rows.iter().map(line)).as_bytes())?;
        self.count += rows.len();
        self.tables.insert(table.shown());
        file.sync_all()
    }
}

struct Repairing<'a> {
    link: &'a Link<'a>,
    keep: LinkSide,
    publishers: Vec<LinkSide>,
    saved: SavedRows,
    secrets: LinkSecrets,
    /// The connections with the origin.
    writers: [LinkDatabase; 2],
    repaired: usize,
    undecided: usize,
    is_equal: bool,
}

impl Repairing<'_> {
    /// Begins a transaction that deletes these rows, and saves them. The caller commits it.
    async fn remove(&mut self, side: LinkSide, table: &LinkTable, keys: &[String]) -> Result<(), LinkError> {
        let (writer, origin) = (&self.writers[side], &self.link.object);
        let create = format!(
            "SELECT pg_replication_origin_create('{origin}') WHERE pg_replication_origin_oid('{origin}') IS NULL"
        );
        writer.run(&create).await?;
        let set_up = format!("SELECT pg_replication_origin_session_setup('{origin}')");
        writer.run(&format!("BEGIN; {set_up} WHERE NOT pg_replication_origin_session_is_setup()")).await?;
        writer.run("SELECT pg_replication_origin_xact_setup('0/0', now())").await?;
        for keys in keys.chunks(BATCH) {
            let rows = writer.delete(table, keys).await?;
            self.saved.add(writer.label(), table, &rows).map_err(|error| {
                let text = format!("cannot save rows in {}, so they stay", self.saved.path.display());
                LinkError::new(text).because(error).next("name another file with --save")
            })?;
        }
        Ok(())
    }

    /// In a two-way link, the kept side's row makes room for the other's, and must return afterwards. The target stores
    /// it until then.
    async fn remember(&mut self, tables: &LinkTables, blockers: &Blockers) -> Result<(), LinkError> {
        let kept = &mut self.secrets.kept;
        let known = BTreeSet::from_iter(kept.iter().map(|row| (row.table.clone(), row.key.clone())));
        for (name, table) in tables {
            for key in
                blockers.get(name).into_iter().flatten().filter(|it| !known.contains(&(name.clone(), (*it).clone())))
            {
                let values = self.link.on(self.keep).rows_with(table, std::slice::from_ref(key)).await?;
                kept.push(KeptRow { table: name.clone(), key: key.clone(), values });
            }
        }
        self.link.on(LinkSide::Target).define_quietly(&self.secrets.statement()).await
    }

    async fn put_back(&mut self, tables: &[LinkTables; 2]) -> Result<(), LinkError> {
        let kept = std::mem::take(&mut self.secrets.kept);
        for side in [self.keep, self.keep.other()] {
            for (name, table) in &tables[side] {
                let own = kept.iter().filter(|row| row.table == *name);
                let (keys, rows): (Vec<_>, Vec<_>) = own.map(|row| (row.key.clone(), row.values.clone())).unzip();
                if !keys.is_empty() {
                    self.remove(side, table, &keys).await?;
                    self.writers[side].insert(table, &rows.concat()).await?;
                    self.writers[side].run("COMMIT").await?;
                }
            }
        }
        self.repaired += kept.len();
        self.link.on(LinkSide::Target).define_quietly(&self.secrets.statement()).await
    }

    async fn unblock(&mut self) -> Result<(), LinkError> {
        let (link, tables, publishers) = (self.link, self.link.both_tables().await?, self.publishers.clone());
        link.pairs(&tables, &publishers).await?;
        // The kept side's changes come first, so that its rows are absent for the shortest time.
        for from in [self.keep, self.keep.other()].into_iter().filter(|side| publishers.contains(side)) {
            link.check_stream(from).await?;
            let (mark, mut applied) = (link.mark(from).await?, None);
            let look = async || {
                if link.arrives(from, mark, MARK_LIMIT).await? {
                    return Ok(Look::Done(()));
                }
                let blockers = Box::pin(link.blockers(from)).await?;
                if publishers.len() > 1 {
                    self.remember(&tables[self.keep], &blockers).await?;
                } else {
                    self.repaired += blockers.values().map(Vec::len).sum::<usize>();
                }
                for (table, keys) in
                    tables[from.other()].iter().filter_map(|(name, it)| Some((it, blockers.get(name)?)))
                {
                    self.remove(from.other(), table, keys).await?;
                    self.writers[from.other()].run("COMMIT").await?;
                }
                let before = std::mem::replace(&mut applied, link.applied(from).await?);
                Ok(if before != applied || !blockers.is_empty() { Look::Progress } else { Look::NotYet(Ok(())) })
            };
            Waiter::default().until(PATIENCE, look).await?;
        }
        link.catch_up(&publishers).await?;
        self.put_back(&tables).await
    }

    /// Names the foreign keys that removed rows may have broken: the other rows of a transaction arrive without them.
    /// Returns whether there is one.
    async fn warn_of_orphans(&self) -> Result<bool, LinkError> {
        let (side, tables, mut is_found) = (self.link.on(self.keep), self.link.tables(self.keep).await?, false);
        let changed = oids(self.saved.tables.iter().filter_map(|name| tables.get(name)));
        let keys: Vec<(u32, String, String)> = side.value(&filled(include_str!("orphans.sql"), &[&changed])).await?;
        for (oid, name, query) in keys {
            let Some(table) = tables.values().find(|table| table.oid == oid) else { continue };
            let state = match side.read::<u64>(table, &query).await.ok().and_then(|mut counts| counts.pop()) {
                Some(0) => continue,
                Some(count) => format!("is violated by {}; correct them on one side", counted(count, "row")),
                None => "could not be checked".to_owned(),
            };
            is_found = true;
            self.link.operator.warn(&format!("foreign key {name} of table {} {state}", table.shown()))?;
        }
        Ok(is_found)
    }

    async fn overwrite(&mut self, record: &RunRecord) -> Result<(), LinkError> {
        let (link, other) = (self.link, self.keep.other());
        let (start, tables) = (link.starting_point().await?, link.both_tables().await?);
        let pairs = link.pairs(&tables, &self.publishers).await?;
        let (mut meter, mut done, total) = (WorkMeter::new(), 0, pairs.iter().map(|(_, bytes)| bytes).sum());
        (self.is_equal, self.undecided) = (true, 0);
        for (pair, bytes) in pairs {
            let _progress = link.operator.progress(&meter.tell(link, "Comparing", done, total)?);
            done += bytes;
            loop {
                let found = link.compare_table(pair, bytes, &self.publishers).await?;
                let keys = Vec::from_iter(found.different.into_keys());
                self.is_equal &= keys.is_empty() && !found.is_incomplete;
                self.undecided += found.undecided;
                if keys.is_empty() {
                    break;
                }
                // All go first, because a new row may need the unique value of another old one.
                self.remove(other, pair[other], &keys).await?;
                for keys in keys.chunks(BATCH) {
                    let rows = link.on(self.keep).rows_with(pair[self.keep], keys).await?;
                    self.writers[other].insert(pair[other], &rows).await?;
                }
                self.writers[other].run("COMMIT").await?;
                self.repaired += keys.len();
                record.step(format!("{} of {} repaired", counted(keys.len(), "row"), pair[other].shown()));
                if !found.is_incomplete {
                    break;
                }
            }
        }
        link.record_comparison(self.is_equal.then_some(start)).await
    }
}

impl LinkPorts<RepairPhase, bool> for Repairing<'_> {
    type Error = LinkError;

    async fn look(&mut self) -> Result<bool, LinkError> {
        Ok(self.is_equal)
    }

    async fn take(&mut self, phase: RepairPhase, record: &RunRecord) -> Result<(), LinkError> {
        match phase {
            RepairPhase::Unblock => cancellable(record, self.unblock()).await,
            RepairPhase::Overwrite => cancellable(record, self.overwrite(record)).await,
        }
    }
}

/// Runs `link repair`.
pub async fn run(link: &Link<'_>, keep: &str, save: Option<&Path>) -> Result<Exit, LinkError> {
    let publishers = link.streaming().await?;
    let Some(keep) = publishers.iter().copied().find(|side| link.label(*side) == keep) else {
        let error = LinkError::usage(format!("--keep: {keep} is no side of the link that accepts writes"));
        return Err(error.next(link.repair_advice(&publishers)));
    };
    let (kept, other) = (link.label(keep), link.label(keep.other()));
    if !link.on(keep.other()).facts().await?.is_superuser {
        let error = LinkError::new(format!("only a superuser can write rows on {other} without firing its triggers"));
        return Err(error
            .with_exit(Exit::Denied)
            .next(format!("{} --from URI_OF_A_SUPERUSER", link.command("refresh"))));
    }
    let usual = || format!("{}-{}.jsonl", link.object, link.operator.now().strftime("%Y%m%d-%H%M%S")).into();
    let path = save.map_or_else(usual, Path::to_owned);
    if path.symlink_metadata().is_ok() {
        return Err(LinkError::usage(format!("{} exists already", path.display())).next("name a new file with --save"));
    }
    if link.settings().is_both_ways && !link.settings().is_last_wins {
        link.operator
            .warn(&format!("changes of {other} that are on their way reach {kept} first, and are then kept"))?;
    }
    if !link.confirm(&format!("replace the differing rows of {other} by those of {kept}")).await? {
        return Ok(Exit::Done);
    }
    let (saved, writers) =
        (SavedRows { path, count: 0, tables: BTreeSet::new() }, link.pair.sides.each_ref().map(LinkDatabase::second));
    let mut ports = Repairing {
        link,
        keep,
        publishers,
        saved,
        secrets: link.secrets.clone(),
        writers,
        repaired: 0,
        undecided: 0,
        is_equal: false,
    };
    let run = link.begin(&Order::RepairLink { link: link.dbname.clone() }).await?;
    let end = link.carry_out(&run, RowRepair(&mut ports)).await;
    if ports.saved.count > 0 {
        link.operator.result(&format!("The removed rows are in {}.", ports.saved.path.display()))?;
    }
    let end = end?;
    link.operator.result(&format!("Repaired {}. No row differs now.", counted(ports.repaired, "row")))?;
    if ports.undecided > 0 {
        link.operator.warn(&format!("{} changed too often to be compared", counted(ports.undecided, "row")))?;
    }
    Ok(if ports.publishers.len() > 1 && ports.warn_of_orphans().await? { Exit::Warning } else { end })
}
