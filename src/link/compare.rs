//! `link compare`: finds the rows that differ, while applications write.
//!
//! Each side sums the hashes of a table's rows in buckets, by the hash of the key, so that collations do not matter. A
//! second scan finds the keys behind the buckets that differ. Most of them were only on their way, so they are read
//! again after a mark has arrived.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::Link;
use super::database::LinkDatabase;
use super::error::LinkError;
use super::record::ClosedState;
use super::tables::{LinkTable, LinkTables};
use pgherd_answers::documents::{LinkComparison, RowDifference, TableDifference};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::copied;
use pgherd_cluster::copying::CopyProgress;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_operations::link::turns::TurnStore as _;

/// The most buckets of a table, and the bytes of a smaller table for each.
const MAX_BUCKETS: u64 = 16_384;
const BUCKET_BYTES: u64 = 16_384;

/// The most keys of one table that are held in memory.
const MAX_KEYS: usize = 50_000;

/// The rows that are fetched at once.
const BATCH: usize = 5_000;

/// How often a row that keeps changing is read.
const READINGS: usize = 6;

/// The keys of one table that are printed.
const SHOWN_KEYS: usize = 20;

/// Time between two lines about the progress, without a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A row's hash and the transaction that wrote it; `None`: there is no such row.
type RowVersion = Option<(String, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowVerdict {
    Equal,
    Different,
    Undecided,
}

/// Judges the readings of a row on both sides. Between two readings, marks of all `publishers` have arrived.
fn judge(readings: &[[RowVersion; 2]], publishers: &[LinkSide]) -> RowVerdict {
    let is_same = |one: &RowVersion, other: &RowVersion| one.as_ref().map(|it| &it.0) == other.as_ref().map(|it| &it.0);
    // A change on one side overwrites the row on the other, unless that lacks it.
    let stands = |side: LinkSide| readings.iter().all(|reading| reading[side] == readings[0][side]);
    match (readings, publishers) {
        ([.., last], _) if is_same(&last[Source], &last[Target]) => RowVerdict::Equal,
        ([.., before, last], [from]) if is_same(&before[*from], &last[from.other()]) => RowVerdict::Equal,
        ([.., before, last], _) if before == last => RowVerdict::Different,
        _ if readings.len() == READINGS && (stands(Source) || stands(Target)) => RowVerdict::Different,
        _ => RowVerdict::Undecided,
    }
}

/// How one table differs.
#[derive(Debug, Default)]
pub(super) struct ComparedTable {
    /// By key: the side that lacks the row, if one does.
    pub(super) different: BTreeMap<String, Option<LinkSide>>,
    pub(super) undecided: usize,
    /// More than [`MAX_KEYS`] keys were suspected.
    pub(super) is_incomplete: bool,
}

/// What a comparison that holds vouches for.
pub(super) struct StartingPoint {
    turn: u64,
    basis: [String; 2],
    publications: [Option<(u32, String)>; 2],
    history: [String; 2],
    leader_changes: [i64; 2],
    closed: Option<ClosedState>,
    /// See [`Link::clocks`].
    clocks: Option<[i64; 2]>,
}

/// The hash of a key, the key, and the hash of the row.
type HashedRow = (i64, String, i64);

/// Fetches more rows of the cursor if none is left. A cursor that has ended is not asked again.
async fn refill(side: &LinkDatabase, (rows, has_ended): &mut (VecDeque<HashedRow>, bool)) -> Result<(), LinkError> {
    if rows.is_empty() && !*has_ended {
        rows.extend(side.parsed::<HashedRow>(&side.slowly(&format!("FETCH {BATCH} FROM found")).await?)?);
        *has_ended = rows.len() < BATCH;
    }
    Ok(())
}

/// Tells how far work on the tables has come.
pub(super) struct WorkMeter {
    began: Instant,
    first: Option<u64>,
    reported: Instant,
}

impl WorkMeter {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), first: None, reported: Instant::now() }
    }

    /// Describes the progress in bytes with the time left, and prints that now and then.
    pub(super) fn tell(&mut self, link: &Link<'_>, what: &str, done: u64, total: u64) -> Result<String, LinkError> {
        let progress = CopyProgress::measured(*self.first.get_or_insert(done), done, total, self.began.elapsed(), true);
        let text = format!("{what}: {}", copied(&progress.unwrap_or_default()));
        self.report(link, &text).map(|()| text)
    }

    /// Prints a line about the progress now and then.
    pub(super) fn report(&mut self, link: &Link<'_>, text: &str) -> Result<(), LinkError> {
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.reported = Instant::now();
            link.operator.message(text)?;
        }
        Ok(())
    }
}

impl Link<'_> {
    /// The keys whose rows differed at one time.
    async fn suspects(&self, pair: [&LinkTable; 2], bytes: u64) -> Result<BTreeSet<String>, LinkError> {
        let mask = (bytes / BUCKET_BYTES).next_power_of_two().min(MAX_BUCKETS) - 1;
        let sums = async |side: LinkSide| {
            let (key, row, table) = (pair[side].key_hash(), pair[side].row_hash(), pair[side].aliased());
            // The planner cannot know how few buckets there are, and would sort all rows.
            self.on(side).run("SET enable_sort = off; SET work_mem = '32MB'").await?;
            let query = format!(
                "SELECT json_build_array(bucket, count(*), sum(hash)::text)::text \
                 FROM (SELECT {key} & {mask} AS bucket, {row} AS hash FROM {table} OFFSET 0) s GROUP BY bucket"
            );
            let found = self.on(side).read::<(u64, u64, String)>(pair[side], &query).await?;
            self.on(side).run("RESET enable_sort").await.map(|()| BTreeSet::from_iter(found))
        };
        let (one, other) = tokio::try_join!(sums(Source), sums(Target))?;
        let buckets = BTreeSet::from_iter(one.symmetric_difference(&other).map(|sum| sum.0));
        if buckets.is_empty() {
            return Ok(BTreeSet::new());
        }
        let bits = String::from_iter((0..=mask).map(|bucket| if buckets.contains(&bucket) { '1' } else { '0' }));
        // An error must not leave the link's connections in a transaction.
        let sides = self.pair.sides.each_ref().map(LinkDatabase::second);
        let declare = async |side: LinkSide| {
            let (hash, key, row) = (pair[side].key_hash(), pair[side].key(), pair[side].row_hash());
            let query = format!(
                "SELECT json_build_array({hash}, {key}, {row})::text FROM {} \
                 WHERE get_bit(B'{bits}', ({hash} & {mask})::int) = 1 ORDER BY {hash}",
                pair[side].aliased()
            );
            sides[side].declare(pair[side], &query).await
        };
        tokio::try_join!(declare(Source), declare(Target))?;
        let (mut left, mut right, mut keys) = (Default::default(), Default::default(), BTreeSet::new());
        while keys.len() <= MAX_KEYS {
            tokio::try_join!(refill(&sides[Source], &mut left), refill(&sides[Target], &mut right))?;
            let order = match (left.0.front(), right.0.front()) {
                (None, None) => break,
                (Some(one), Some(other)) => one.cmp(other),
                (one, other) => one.is_none().cmp(&other.is_none()),
            };
            let taken = [order.is_le().then(|| left.0.pop_front()), order.is_ge().then(|| right.0.pop_front())];
            keys.extend(taken.into_iter().flatten().flatten().filter(|_| order != Ordering::Equal).map(|row| row.1));
        }
        Ok(keys)
    }

    /// A difference or a failure ends the last comparison at once: the command may not get further. `bytes`: the size
    /// of the table.
    pub(super) async fn compare_table(
        &self,
        pair: [&LinkTable; 2],
        bytes: u64,
        publishers: &[LinkSide],
    ) -> Result<ComparedTable, LinkError> {
        let found = Box::pin(self.judge_table(pair, bytes, publishers)).await;
        if found.as_ref().is_ok_and(|found| found.different.is_empty() && !found.is_incomplete) {
            return found;
        }
        let recorded = match found.as_ref().is_ok_and(|found| !found.different.is_empty()) {
            true => self.doubt().await.and(self.record_comparison(None).await),
            false => self.record_comparison(None).await,
        };
        found.and_then(|found| recorded.map(|()| found))
    }

    async fn unreadable(&self, table: &LinkTable, error: LinkError) -> LinkError {
        let is_raw = self.on(Source).value("getdatabaseencoding() = 'SQL_ASCII'").await.unwrap_or(false);
        let next = match is_raw && error.exit == Exit::Failed {
            true => "with SQL_ASCII, a row that differs must be valid UTF-8 to be read; if it is not, copy it by hand",
            false => "correct that, and repeat the command",
        };
        let failed = LinkError::new(format!("cannot compare table {}", table.shown())).with_exit(error.exit);
        failed.because(error).next(next)
    }

    async fn judge_table(
        &self,
        pair: [&LinkTable; 2],
        bytes: u64,
        publishers: &[LinkSide],
    ) -> Result<ComparedTable, LinkError> {
        let suspects = match Box::pin(self.suspects(pair, bytes)).await {
            Ok(suspects) => suspects,
            Err(error) => return Err(self.unreadable(pair[Source], error).await),
        };
        let mut found = ComparedTable { is_incomplete: suspects.len() > MAX_KEYS, ..ComparedTable::default() };
        let mut open = BTreeMap::from_iter(suspects.into_iter().map(|key| (key, Vec::new())));
        for _ in 0..READINGS {
            if open.is_empty() {
                break;
            }
            self.catch_up(publishers).await?;
            let keys = Vec::from_iter(open.keys().cloned());
            let read = async |side: LinkSide| {
                let (key, hash, table) = (pair[side].key(), pair[side].row_hash(), pair[side].aliased());
                let query = format!(
                    "SELECT json_build_array({key}, ARRAY[sum({hash}), sum(t.xmin::text::int8)]::text[])::text \
                     FROM {table} WHERE {} GROUP BY {key}",
                    pair[side].is_among(&keys)
                );
                self.on(side).read::<(String, (String, String))>(pair[side], &query).await.map(BTreeMap::from_iter)
            };
            let mut versions: [_; 2] = tokio::try_join!(read(Source), read(Target))?.into();
            open.retain(|key, readings| {
                let reading = versions.each_mut().map(|side| side.remove(key));
                let lacking = LinkSide::BOTH.into_iter().find(|side| reading[*side].is_none());
                readings.push(reading);
                let verdict = judge(readings, publishers);
                found.different.extend((verdict == RowVerdict::Different).then(|| (key.clone(), lacking)));
                verdict == RowVerdict::Undecided
            });
        }
        Ok(ComparedTable { undecided: open.len(), ..found })
    }

    /// The tables of the link on both sides, with their sizes. Fails unless all can be compared.
    pub(super) async fn pairs<'t>(
        &self,
        tables: &'t [LinkTables; 2],
        publishers: &[LinkSide],
    ) -> Result<Vec<([&'t LinkTable; 2], u64)>, LinkError> {
        for from in publishers {
            self.check_tables(tables, *from).await?;
        }
        let sizes = self.sizes(publishers[0]).await?;
        let pair = |name: &String| {
            let pair = LinkSide::BOTH.map(|side| &tables[side][name]);
            let unlike = LinkError::new(format!("table {name} has different columns or keys on the two sides"));
            let size = sizes.get(name).copied().unwrap_or(0);
            if pair[Source].is_like(pair[Target]) { Ok((pair, size)) } else { Err(unlike.next("make them equal")) }
        };
        tables[publishers[0]].keys().map(pair).collect()
    }

    /// By side, what must stay the same for a comparison to hold: the timeline, and the columns of the link's tables.
    /// Each side computes the values of a new or changed column for itself.
    pub(super) async fn basis(&self) -> Result<[String; 2], LinkError> {
        let query = format!(
            "SELECT concat_ws(' ', left(pg_walfile_name(pg_current_wal_lsn()), 8), count(*), sum(xmin::text::int8)) \
             FROM pg_attribute WHERE attnum > 0 AND attrelid IN ( \
               SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = '{0}' \
               UNION SELECT srrelid FROM pg_subscription_rel JOIN pg_stat_subscription ON subid = srsubid \
               WHERE subname = '{0}')",
            self.object
        );
        tokio::try_join!(self.on(Source).value(&query), self.on(Target).value(&query)).map(Into::into)
    }

    /// By side: the OID of the link's publication, and a text that changes with its options and its tables.
    pub(super) async fn publications(&self) -> Result<[Option<(u32, String)>; 2], LinkError> {
        let query = format!(
            "SELECT json_build_array(oid::int8, concat_ws(' ', xmin, \
               (SELECT sum(r.oid::int8) FROM pg_publication_rel r WHERE prpubid = p.oid))) \
             FROM pg_publication p WHERE pubname = '{}'",
            self.object
        );
        tokio::try_join!(self.on(Source).value(&query), self.on(Target).value(&query)).map(Into::into)
    }

    /// Whether a publication that the last comparison has seen was altered since. It may have left out changes.
    pub(super) async fn is_publication_altered(&self) -> Result<bool, LinkError> {
        let mut pairs = self.settings().compared_publications.into_iter().zip(self.publications().await?);
        Ok(pairs.any(|(then, now)| then.zip(now).is_some_and(|(then, now)| then.0 == now.0 && then.1 != now.1)))
    }

    /// The state of both sides at the beginning of a comparison.
    pub(super) async fn starting_point(&self) -> Result<StartingPoint, LinkError> {
        let turn = self.pair.read().await?;
        let closed =
            if self.settings().is_both_ways { None } else { Some(self.closed_state(turn.writer.other()).await?) };
        let (basis, history, clocks) = (self.basis().await?, self.history().await?, self.clocks().await?);
        let (publications, leader_changes) = (self.publications().await?, self.last_leader_changes().await?);
        Ok(StartingPoint { turn: turn.number, basis, publications, history, leader_changes, closed, clocks })
    }

    /// Records the start of a comparison that found no difference. `None`: rows may differ.
    pub(super) async fn record_comparison(&self, start: Option<StartingPoint>) -> Result<(), LinkError> {
        let Some(StartingPoint { turn, basis, publications, history, leader_changes, closed, clocks }) = start else {
            self.settings.borrow_mut().compared = None;
            return self.patch(&json!({"compared": null})).await;
        };
        if let Some(clocks) = clocks {
            self.forget_blocked(clocks).await?;
        }
        // A cut-over may have run beside the comparison, and has then recorded the closed side itself.
        let closed = if self.pair.read().await?.number == turn { closed } else { self.settings().closed };
        self.save(|it| {
            (it.history, it.closed, it.known_leader_changes) = (Some(history), closed, leader_changes);
            it.compared_publications = publications;
        })
        .await?;
        // These two are written even if this command has read the same values, because another may have changed them.
        self.patch(&json!({"compared": basis, "is_in_doubt": false})).await?;
        let mut settings = self.settings.borrow_mut();
        (settings.compared, settings.is_in_doubt) = (Some(basis), false);
        Ok(())
    }
}

/// Runs `link compare`.
pub async fn run(link: &Link<'_>) -> Result<(LinkComparison, Exit), LinkError> {
    let publishers = link.streaming().await?;
    let (start, tables) = (link.starting_point().await?, link.both_tables().await?);
    let pairs = link.pairs(&tables, &publishers).await?;
    link.catch_up(&publishers).await?;
    if let Some(clocks) = start.clocks
        && let Err(error) = link.forget_versions(clocks).await
    {
        link.operator.warn(&format!("the old versions of rows stay until the next comparison: {error}"))?;
    }
    let (mut meter, mut done, mut differences) = (WorkMeter::new(), 0, Vec::new());
    let total = pairs.iter().map(|(_, bytes)| bytes).sum();
    for (pair, bytes) in &pairs {
        let _progress = link.operator.progress(&meter.tell(link, "Comparing", done, total)?);
        let found = link.compare_table(*pair, *bytes, &publishers).await?;
        done += bytes;
        let row = |(key, lacking): (&String, &Option<LinkSide>)| RowDifference {
            key: pair[Source].shown_key(key),
            missing_on: lacking.map(|side| link.label(side).to_owned()),
        };
        if !found.different.is_empty() || found.undecided > 0 || found.is_incomplete {
            differences.push(TableDifference {
                table: pair[Source].shown(),
                different_rows: found.different.len(),
                undecided_rows: found.undecided,
                is_incomplete: found.is_incomplete,
                rows: found.different.iter().take(SHOWN_KEYS).map(row).collect(),
            });
        }
    }
    let (exit, next) = if differences.iter().any(|it| it.different_rows > 0) {
        (Exit::Failed, Some(link.repair_advice(&publishers)))
    } else if differences.iter().any(|it| it.is_incomplete) {
        (Exit::Unknown, Some("repeat the command when fewer rows change".to_owned()))
    } else {
        (if differences.is_empty() { Exit::Done } else { Exit::Warning }, None)
    };
    link.record_comparison(next.is_none().then_some(start)).await?;
    let (cluster, equal_tables) = (link.label(Target).to_owned(), pairs.len() - differences.len());
    let excluded = link.settings().excluded.into_iter().collect();
    Ok((LinkComparison { cluster, link: link.dbname.clone(), equal_tables, differences, excluded, next }, exit))
}

#[cfg(test)]
mod tests {
    use super::RowVerdict::{Different, Equal, Undecided};
    use super::*;

    #[test]
    fn a_row_differs_only_if_no_change_on_its_way_explains_it() {
        // Each reading has the source's and the target's version: a value and a transaction, or `--` for no row.
        for (readings, one_way, both_ways) in [
            ("a1a7", Equal, Equal),
            ("----", Equal, Equal),
            ("a1b7", Undecided, Undecided),
            ("a1b7 a1b7", Different, Different),
            ("a1-- a1--", Different, Different),
            ("a1b7 a3b9", Undecided, Undecided),
            ("a1b7 b2a8", Equal, Undecided),
            ("a1-- b2-- c3-- d4-- e5-- f6--", Different, Different),
            ("a1u1 b2v2 c3w3 d4x4 e5y5 f6z6", Undecided, Undecided),
        ] {
            let version = |text: &str| (text != "--").then(|| (text[..1].to_owned(), text[1..].to_owned()));
            let read = Vec::from_iter(readings.split(' ').map(|it| [version(&it[..2]), version(&it[2..])]));
            assert_eq!([judge(&read, &[Source]), judge(&read, &LinkSide::BOTH)], [one_way, both_ways], "{readings}");
        }
    }
}
