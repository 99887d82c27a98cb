//! Links: the statements behind `pgherdctl link`. `operations::link` decides on their order, and
//! `ctl/commands/link` has the options, the questions and the terminal, behind the [`ports`].
//!
//! The owners of a database may be hostile. So no statement of a superuser reads or writes their tables directly (see
//! [`rows`]), and their functions are out of action while a superuser creates the schema (see [`schema`]).

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use postgres_protocol::escape::escape_literal;

use pgherd_answers::exit::Exit;
use pgherd_cluster::link::{LinkPhase, LinkSide, LinkTurn, object_name};
use pgherd_cluster::operations::order::Order;
use pgherd_config::backup::shell_quote;
use pgherd_operations::link::turns::TurnStore as _;
use pgherd_operations::procedure::Procedure;
use pgherd_operations::record::RunRecord;
use pgherd_operations::runner;
use pgherd_operations::waiter::Waiter;

mod access;
mod blockers;
mod closed;
pub mod compare;
pub mod copy;
pub mod cutover;
mod database;
pub mod ends;
mod error;
mod extensions;
mod grants;
mod history;
mod indexes;
mod large_objects;
mod last_wins;
mod obstacles;
mod pgoutput;
pub mod ports;
mod record;
pub mod removal;
pub mod repair;
mod roles;
mod rows;
mod schema;
mod sequences;
mod sessions;
pub mod status;
mod stream;
mod survival;
mod tables;
mod trials;
mod write_lock;

use database::{DatabaseAddress, LinkDatabase, json_literal};
use ends::ClusterEnd;
pub use error::LinkError;
use error::Look;
use ports::{ClusterAccess, Operator};
use record::{DatabasePair, FORCED_TURN, LinkSecrets, LinkSettings, LinkSideRow};
pub use record::{Reopening, Risk};

/// How long a server may take to notice that the last command has ended.
const LOCK_LIMIT: std::time::Duration = std::time::Duration::from_secs(3);

/// The cluster in which links are created.
pub struct TargetCluster<'a> {
    operator: &'a dyn Operator,
    end: ClusterEnd<'a>,
    /// The agents' database.
    server: LinkDatabase,
}

impl<'a> TargetCluster<'a> {
    /// Reads the cluster, and logs in to its primary.
    pub async fn open(operator: &'a dyn Operator, cluster: Rc<dyn ClusterAccess + 'a>) -> Result<Self, LinkError> {
        let end = ClusterEnd::load(cluster).await?;
        Ok(Self { operator, server: end.log_in().await?, end })
    }

    /// Keeps other commands from changing a link until the result is dropped, or the leader changes.
    pub async fn lock(&self, dbname: &str) -> Result<impl Sized + use<>, LinkError> {
        let holder = self.server.second();
        let lock = format!("pg_try_advisory_lock(hashtextextended({}, 0))", escape_literal(&object_name(dbname)));
        let busy = || {
            let next = self.end.command(&format!("op list {}", self.end.name));
            LinkError::new(format!("another command is changing link {dbname}")).next(next)
        };
        let look = async || Ok(if holder.value(&lock).await? { Look::Done(()) } else { Look::NotYet(Err(busy())) });
        Waiter::default().until(LOCK_LIMIT, look).await?;
        Ok(holder)
    }

    async fn has_database(&self, dbname: &str) -> Result<bool, LinkError> {
        self.server.has(&format!("SELECT FROM pg_database WHERE datname::text = {}", escape_literal(dbname))).await
    }

    /// Reads a link from the target. The command may name another address of its source.
    async fn find(&'a self, dbname: &str) -> Result<Option<Link<'a>>, LinkError> {
        let target = self.server.beside(dbname);
        let side = if self.has_database(dbname).await? { LinkSideRow::read(&target).await? } else { None };
        let Some(side) = side else { return Ok(None) };
        if !side.is_target {
            let error = LinkError::new(format!("database {dbname} is the source of a link to {}", side.cluster));
            return Err(error.next(format!(
                "give the commands for it to cluster {}. If it is only a restored dump of the source, run in it: \
                 DROP SCHEMA pgherd_link CASCADE",
                side.cluster
            )));
        }
        let mut settings: LinkSettings = target.value("SELECT settings FROM pgherd_link.state").await?;
        let mut secrets = LinkSecrets::read(&target).await?;
        if let Some(given) = self.operator.source(dbname).await? {
            (settings.context, secrets.source) = (given.context, given.keywords);
        }
        let mut link = self.assemble(side.id, target, settings, secrets).await;
        // A clone must not take the slot of the original, nor close its source.
        if side.cluster != self.end.name {
            link.pair.sides[LinkSide::Source].address.servers.clear();
            link.unusable = Some(format!("this is a copy of a link of cluster {}", side.cluster));
            (link.source, link.is_copy) = (None, true);
        }
        Ok(Some(link))
    }

    /// Like [`Self::find`], for a link that must exist.
    pub async fn link(&'a self, dbname: &str) -> Result<Link<'a>, LinkError> {
        self.find(dbname).await?.ok_or_else(|| {
            let error = LinkError::new(format!("cluster {} has no link {dbname}", self.end.name));
            error.with_exit(Exit::NotFound).next(self.end.command(&format!("link list {}", self.end.name)))
        })
    }

    async fn assemble(
        &'a self,
        id: String,
        target: LinkDatabase,
        settings: LinkSettings,
        secrets: LinkSecrets,
    ) -> Link<'a> {
        let (dbname, named) = (target.address.dbname.clone(), (settings.context.as_deref(), &secrets.source));
        let (address, source, unusable) = match ends::source(self.operator, named, &self.end.name, &dbname).await {
            Ok((address, cluster)) => (address, cluster, None),
            Err(error) => {
                let label = settings.context.clone().unwrap_or_default();
                (
                    DatabaseAddress { label, servers: Vec::new(), ..target.address.clone() },
                    None,
                    Some(error.to_string()),
                )
            }
        };
        let pair = DatabasePair { id, sides: [LinkDatabase::new(address), target] };
        let (operator, object, settings) = (self.operator, object_name(&dbname), RefCell::new(settings));
        Link { operator, target: self, source, unusable, is_copy: false, dbname, object, pair, settings, secrets }
    }
}

/// A link, as one command sees it.
pub struct Link<'a> {
    operator: &'a dyn Operator,
    target: &'a TargetCluster<'a>,
    /// `None`: the source is no cluster of a context.
    source: Option<ClusterEnd<'a>>,
    /// Why the source has no address.
    unusable: Option<String>,
    /// The cluster is a clone of the one that has the link.
    is_copy: bool,
    /// The database on the target, and the name of the link.
    dbname: String,
    /// See [`object_name`]. It needs no quotes.
    object: String,
    pair: DatabasePair,
    settings: RefCell<LinkSettings>,
    secrets: LinkSecrets,
}

impl<'a> Link<'a> {
    fn on(&self, side: LinkSide) -> &LinkDatabase {
        &self.pair.sides[side]
    }

    fn label(&self, side: LinkSide) -> &str {
        self.on(side).label()
    }

    fn cluster(&self, side: LinkSide) -> Option<&ClusterEnd<'a>> {
        [self.source.as_ref(), Some(&self.target.end)][side]
    }

    /// A command for this link, as advice.
    fn command(&self, verb: &str) -> String {
        let end = &self.target.end;
        end.command(&format!("link {verb} {} {}", shell_quote(&end.name), shell_quote(&self.dbname)))
    }

    /// The cut-over to this side.
    fn cutover_command(&self, to: LinkSide) -> String {
        match to {
            LinkSide::Source => self.command("cutover") + " --back",
            LinkSide::Target => self.command("cutover"),
        }
    }

    fn settings(&self) -> LinkSettings {
        self.settings.borrow().clone()
    }

    /// Stores only the settings that `change` changes.
    async fn save(&self, change: impl FnOnce(&mut LinkSettings)) -> Result<(), LinkError> {
        let before = serde_json::json!(self.settings());
        change(&mut self.settings.borrow_mut());
        let mut after = serde_json::json!(self.settings()).as_object().cloned().unwrap_or_default();
        after.retain(|name, value| before[name] != *value);
        self.patch(&after).await
    }

    async fn patch(&self, settings: &impl serde::Serialize) -> Result<(), LinkError> {
        let update = format!("UPDATE pgherd_link.state SET settings = settings || {}", json_literal(settings));
        self.on(LinkSide::Target).run(&update).await
    }

    /// The sides whose changes the link carries.
    fn publishers(&self, turn: &LinkTurn) -> Vec<LinkSide> {
        let settings = self.settings.borrow();
        match turn.phase {
            LinkPhase::Creating => Vec::new(),
            LinkPhase::Streaming if settings.is_both_ways => LinkSide::BOTH.into(),
            LinkPhase::Streaming | LinkPhase::CutOver if settings.has_no_way_back => Vec::new(),
            LinkPhase::Copying
            | LinkPhase::Streaming
            | LinkPhase::Closing
            | LinkPhase::Reopening
            | LinkPhase::CutOver => vec![turn.writer],
        }
    }

    /// The source's record, of whichever link.
    async fn source_record(&self) -> Result<Option<LinkSideRow>, LinkError> {
        let Some(why) = &self.unusable else {
            let next = "if its address or password has changed, add --from and --password-file to `link refresh`";
            let is_old = self.source.is_none() && !self.settings.borrow().servers[LinkSide::Source].is_empty();
            return LinkSideRow::read(self.on(LinkSide::Source))
                .await
                .map_err(|error| if is_old { error.next(next) } else { error });
        };
        let error = LinkError::new(format!("the source of link {} cannot be used", self.dbname)).because(why.clone());
        Err(error.with_exit(Exit::Unreachable).next("correct that; `link drop --force` works without the source"))
    }

    /// Fails unless the source answers, and belongs to this link.
    async fn check_source(&self) -> Result<LinkSideRow, LinkError> {
        let (why, first) = match self.source_record().await?.filter(|side| side.id == self.pair.id && !side.is_target) {
            Some(side) if side.turn != FORCED_TURN && !self.is_overtaken().await? => return Ok(side),
            Some(side) if side.turn != FORCED_TURN => (
                "has rows from after a cut-over that a restore has undone in the cluster",
                "end the link, which also corrects the sequences; then open the side that you keep",
            ),
            Some(_) => (
                "was opened by force, so the sides may have different rows",
                "decide which side applications use; then",
            ),
            None => ("does not know this link", "check its address and database; if it has lost its data"),
        };
        let error = LinkError::new(format!("{} {why}", self.label(LinkSide::Source)));
        Err(error.next(format!("{first}: {} --force", self.command("drop"))))
    }

    /// The error for a link whose last change is not complete.
    fn unfinished(&self, turn: &LinkTurn) -> Option<LinkError> {
        let (what, next) = match turn.phase {
            LinkPhase::Streaming => return None,
            LinkPhase::Creating | LinkPhase::Copying => ("the copy", self.command("create")),
            LinkPhase::Closing | LinkPhase::Reopening | LinkPhase::CutOver => {
                ("a cut-over", self.cutover_command(turn.writer))
            }
        };
        Some(LinkError::new(format!("{what} of link {} is not complete", self.dbname)).next(next))
    }

    /// Fails unless the link is meant to stream. Returns its publishers.
    async fn streaming(&self) -> Result<Vec<LinkSide>, LinkError> {
        let turn = self.pair.read().await?;
        self.unfinished(&turn).map_or(Ok(()), Err)?;
        self.check_source().await?;
        let ended = || LinkError::new("the link has ended with --no-way-back").next(self.command("drop"));
        Some(self.publishers(&turn)).filter(|sides| !sides.is_empty()).ok_or_else(ended)
    }

    /// Asks whether to do `what`. `false`: it is a dry run.
    async fn confirm(&self, what: &str) -> Result<bool, LinkError> {
        match self.operator.is_dry_run() {
            true => self.operator.result(&format!("Would {what}")).map(|()| false),
            false => self.operator.confirm(what).await.map(|()| true),
        }
    }

    async fn begin(&self, order: &Order) -> Result<Arc<RunRecord>, LinkError> {
        self.operator.begin(order, &self.target.end.view).await
    }

    /// Returns [`Exit::Done`] only if the procedure's postcondition holds.
    async fn carry_out(
        &self,
        run: &RunRecord,
        mut procedure: impl Procedure<Error = LinkError>,
    ) -> Result<Exit, LinkError> {
        let end = run.renewed_during(Box::pin(runner::run(&mut procedure, run, || true))).await;
        self.operator.end(run, end).await
    }
}

/// Does the work of a phase, unless an operator cancels it.
async fn cancellable(record: &RunRecord, work: impl Future<Output = Result<(), LinkError>>) -> Result<(), LinkError> {
    let ended = record.cancellation().run_until_cancelled(Box::pin(work)).await;
    ended.unwrap_or_else(|| Err(LinkError::new("cancelled")))
}
