//! `link drop`: removes all objects of a link. Both databases keep their rows, and a closed one stays closed.

use super::error::LinkError;
use super::record::{FORCED_TURN, LinkSideRow};
use super::status::some_of;
use super::{Link, compare, sequences};
use pgherd_answers::exit::Exit;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_cluster::link::{LinkPhase, LinkTurn};
use pgherd_operations::link::turns::TurnStore as _;

/// What [`sequences::pass_columns`] has done.
const PASSED: &str = "Sequences that a column uses continue after its highest value";

impl Link<'_> {
    /// The statements that remove the link with this `name` from its source.
    pub(super) fn by_hand(&self, name: &str) -> String {
        let role = self.settings().context.map(|_| format!(" DROP OWNED BY {name}; DROP ROLE {name};"));
        format!(
            "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name OPERATOR(pg_catalog.=) '{name}'; \
             DROP PUBLICATION IF EXISTS {name}; DROP SCHEMA IF EXISTS pgherd_link CASCADE;{}",
            role.unwrap_or_default()
        )
    }

    /// Fails if the end of the link would lose rows, or leave a slot or two closed sides.
    async fn check_removal(&self, turn: &LinkTurn, has_source: bool) -> Result<(), LinkError> {
        if !matches!(turn.phase, LinkPhase::Creating | LinkPhase::Copying) {
            self.unfinished(turn).map_or(Ok(()), Err)?;
        }
        // An interrupted command may have removed some parts.
        let (publishers, is_repeated) = (self.publishers(turn), self.settings().is_being_dropped);
        let has_had_one_writer = turn.position.is_none() && publishers.len() == 1;
        if has_source
            && (is_repeated || has_had_one_writer)
            && self.source_record().await?.is_none()
            && self.subscription(Source).await?.is_none()
        {
            return Ok(());
        }
        self.check_source().await?;
        if !self.secrets.kept.is_empty() {
            return Err(LinkError::new("a repair still has to put rows back").next(self.repair_advice(&publishers)));
        }
        match publishers[..] {
            [] => self.check_closed(turn).await,
            _ if is_repeated && self.lost_part(&publishers).await?.is_some() => Ok(()),
            // Only a cut-over stores a position.
            [_] if turn.position.is_some() => self.check_former_writer(turn).await,
            [_] => Ok(()),
            // Changes on their way exist on one side only.
            _ => {
                self.lost_part(&publishers).await?.map_or(Ok(()), Err)?;
                self.catch_up(&publishers).await
            }
        }
    }

    /// Fails if the side that a cut-over has closed has other rows than the writer.
    async fn check_former_writer(&self, turn: &LinkTurn) -> Result<(), LinkError> {
        let closed = self.label(turn.writer.other());
        let found = match Box::pin(compare::run(self)).await {
            Ok((found, _)) => found,
            Err(error) => {
                let unknown = format!("it is unknown whether {closed} has rows of its own");
                let next = error.hint.clone().unwrap_or_else(|| "repeat the command".to_owned());
                return Err(LinkError::new(unknown).because(error).next(next));
            }
        };
        let tables = Vec::from_iter(found.differences.iter().filter(|it| it.different_rows > 0).map(|it| &it.table));
        if tables.is_empty() {
            return Ok(());
        }
        let error = LinkError::new(format!("{closed} is closed, but has other rows in {}", some_of(&tables)));
        Err(error.next(format!("a superuser may have written there. See them with: {}", self.command("compare"))))
    }

    /// Drops the schema of a side. Returns what stays there, and how to open the side if it is closed.
    async fn remove_side(&self, side: LinkSide) -> Result<Vec<String>, LinkError> {
        let (database, name) = (self.on(side), &self.object);
        let closed = LinkSideRow::read(database).await?.filter(|found| !found.is_open);
        if database.facts().await?.is_superuser {
            let origin =
                format!("SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin WHERE roname = '{name}'");
            database.run(&origin).await?;
        }
        let secrets = ["", "DROP FOREIGN DATA WRAPPER pgherd_link CASCADE;"][side];
        database.define(&format!("{secrets} DROP SCHEMA pgherd_link CASCADE")).await?;
        let (label, lock) = (database.label(), database.lock().await?);
        let open = |limit| lock.opening(&database.address.dbname, limit);
        let mut notes = if self.settings().is_last_wins { database.leave_kept_rows().await? } else { Vec::new() };
        notes.extend(
            closed.map(|it| format!("{label} keeps the database, closed. To open it: {}", open(it.open_limit))),
        );
        Ok(notes)
    }
}

/// Runs `link drop`. The target's state goes last, so that the command can be repeated.
pub async fn run(link: &Link<'_>, is_forced: bool) -> Result<Exit, LinkError> {
    let (turn, operator, source) = (link.pair.read().await?, link.operator, link.label(Source));
    let found = link.source_record().await.map(|found| found.filter(|side| side.id == link.pair.id));
    let publishers = link.publishers(&turn);
    let is_unused = matches!(turn.phase, LinkPhase::Creating | LinkPhase::Copying);
    if !is_forced {
        link.check_removal(&turn, found.is_ok()).await.map_err(|error| {
            let (hint, forced) = (error.hint.clone().unwrap_or_default(), link.command("drop") + " --force");
            if hint.ends_with(&forced) { error } else { error.next(format!("{hint}; or: {forced}")) }
        })?;
    }
    let back = if turn.writer == Target && !publishers.is_empty() { ", and with it the way back" } else { "" };
    if !link.confirm(&format!("end link {}{back}", link.dbname)).await? {
        return Ok(Exit::Done);
    }
    operator.record_change(&link.target.end.view).await?;
    if !is_unused {
        link.save(|settings| settings.is_being_dropped = true).await?;
    }
    let mut notes = Vec::new();
    if let Ok(Some(side)) = &found {
        if link.is_overtaken().await? {
            for database in &link.pair.sides {
                sequences::pass_columns(database).await?;
            }
            notes.push(format!("{PASSED}, on both sides; set all others yourself."));
        }
        link.remove_stream(Source).await?;
        link.remove_stream(Target).await?;
        notes.extend(link.remove_side(Source).await?);
        if side.turn == FORCED_TURN {
            notes.push(format!("{source} was opened by force. Make sure that applications use only one side."));
        }
    } else {
        link.unsubscribe(Source).await?;
        link.unpublish(Target).await?;
    }
    // The copy may be all that is left of the database.
    let is_orphan = !matches!(found, Ok(Some(_))) && turn.writer == Source && publishers.len() == 1 && !is_unused;
    if is_orphan {
        sequences::pass_columns(link.on(Target)).await?;
    }
    if turn.phase == LinkPhase::Copying && !link.deferred_indexes().await?.is_empty() {
        notes.push(format!("Some indexes on {} are invalid until REINDEX DATABASE.", link.label(Target)));
    }
    match turn.phase == LinkPhase::Creating {
        true => link.drop_database().await?,
        false => notes.extend(link.remove_side(Target).await?),
    }
    if matches!(found, Ok(Some(_))) && (notes.is_empty() || publishers.len() > 1) {
        notes.push("Both sides are open, and exchange no changes.".to_owned());
    }
    if is_orphan {
        notes.push(format!("{} may lack the last changes. {PASSED}; set all others yourself.", link.label(Target)));
    } else if turn.writer == Source && publishers.len() == 1 {
        let rows = if is_unused { "some rows, and " } else { "" };
        notes.push(format!("The copy on {} lacks {rows}the present values of the sequences.", link.label(Target)));
    }
    if is_forced && publishers.len() > 1 {
        notes.push("Changes that had not arrived are on one side only.".to_owned());
    }
    operator.result(&format!("Link {} is dropped.", link.dbname))?;
    notes.iter().try_for_each(|note| operator.result(note))?;
    let (Err(error), false) = (found, link.is_copy) else { return Ok(Exit::Done) };
    Err(left_on_source(link, &publishers, error))
}

/// The error for a source that did not answer, with the statements that remove its part.
fn left_on_source(link: &Link<'_>, publishers: &[LinkSide], error: LinkError) -> LinkError {
    let (name, source) = (&link.object, link.label(Source));
    let subscription = publishers.contains(&Target).then(|| {
        format!("ALTER SUBSCRIPTION {name} DISABLE; ALTER SUBSCRIPTION {name} SET (slot_name = NONE); DROP SUBSCRIPTION {name}; ")
    });
    let place = match publishers.contains(&Source) {
        true => "there",
        false => {
            "open it from another database with ALTER DATABASE, CONNECTION LIMIT -1 and RESET \
             default_transaction_read_only; then in it"
        }
    };
    let left = LinkError::new(format!("{source} still has its part, which may keep WAL")).because(error);
    left.with_exit(Exit::Partly).next(format!("{place}: {}{}", subscription.unwrap_or_default(), link.by_hand(name)))
}
