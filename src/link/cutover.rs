//! `link cutover`: closes the writer, and opens the other side when it has all changes.

use std::time::Duration;

use tokio::time::timeout;

use super::database::LinkDatabase;
use super::ends;
use super::error::{LinkError, Look};
use super::large_objects::ObjectsSeen;
use super::obstacles::LinkObstacle;
use super::ports::{Clients, Operator};
use super::record::{self, FORCED_TURN, LinkSideRow, Reopening, Risk};
use super::schema::ViewRows;
use super::write_lock::WriteLock;
use super::{Link, cancellable};
use pgherd_answers::exit::Exit;
use pgherd_answers::view::counted;
use pgherd_cluster::link::LinkSide::{self, Source, Target};
use pgherd_cluster::link::{LinkPhase, LinkTurn, object_name};
use pgherd_cluster::operations::order::Order;
use pgherd_operations::link::LinkPorts;
use pgherd_operations::link::cutover::{Cutover, CutoverPhase, CutoverSeen};
use pgherd_operations::link::switch::{SwitchPorts, change_sides};
use pgherd_operations::link::turns::{self, TurnStore as _};
use pgherd_operations::record::RunRecord;
use pgherd_operations::waiter::Waiter;

/// The largest lag with which the writer is closed, and how long the command waits for it.
const MAX_LAG: Duration = Duration::from_secs(1);
const LAG_LIMIT: Duration = Duration::from_secs(60);

/// The time limit while clients wait for the decision.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);

/// The beginning of the error for obstacles.
const REFUSED: &str = "there was no cut-over";

/// What the operator asks of a cut-over.
pub struct CutoverTerms<'a> {
    /// The side that is to write.
    pub to: LinkSide,
    /// The closed side is not to follow.
    pub no_way_back: bool,
    /// The risks that the operator takes.
    pub accept: &'a [Risk],
    /// Open a side although the other does not answer.
    pub force: bool,
}

struct Switching<'a> {
    link: &'a Link<'a>,
    terms: &'a CutoverTerms<'a>,
    clients: &'a dyn Clients,
    to: LinkSide,
    /// That from which the present phase was chosen. The phase fails if another process has changed it.
    turn: LinkTurn,
    /// The writer's [`Link::catalog_version`] before the last check.
    checked: String,
    /// The writer's large objects before the pause.
    objects: Option<ObjectsSeen>,
    /// Why clients may not reach the new side: `--then` has failed, or a PgBouncer is still paused.
    then_failure: Option<String>,
    /// How long clients have waited, and the number of sequences.
    switched: Option<(Duration, usize)>,
}

impl Switching<'_> {
    async fn check_comparison(&self) -> Result<(), LinkError> {
        let why = match self.link.settings().compared {
            _ if self.terms.accept.contains(&Risk::Rows) => return Ok(()),
            Some(_) if self.link.is_publication_altered().await? => {
                "the publication has changed since the last comparison"
            }
            Some(basis) if basis == self.link.basis().await? => return Ok(()),
            Some(_) => "a side has changed its leader, a column or the rights on one since the last comparison",
            None => "the sides are not known to be equal",
        };
        Err(LinkError::new(why).next(self.link.command("compare")))
    }

    /// Changes nothing.
    async fn obstacles(&self) -> Result<Vec<LinkObstacle>, LinkError> {
        let (link, to, from) = (self.link, self.to, self.to.other());
        link.streaming().await?;
        link.check_stream(from).await?;
        let tables = link.both_tables().await?;
        let failures = [link.check_limits(&self.turn).await, link.check_tables(&tables, from).await];
        let mut found = Vec::from_iter(failures.into_iter().filter_map(Result::err).map(LinkObstacle::from));
        let rows = async {
            link.check_history().await?;
            link.check_closed(&self.turn).await?;
            self.check_comparison().await
        };
        found.extend(rows.await.err().map(|error| LinkObstacle::from(error).unless_accepted(Risk::Rows)));
        if to == Target {
            found.extend(link.check_members().await.err().map(LinkObstacle::from));
        }
        let unequal =
            |text| LinkObstacle::new(text, "make the same change on both sides").unless_accepted(Risk::Schema);
        found.extend(link.schema_differences().await?.into_iter().map(unequal));
        found.extend(link.access_obstacles(from).await?);
        found.extend(link.table_obstacles(from, &tables[from]).await?);
        found.extend(link.large_object_obstacles(to).await?);
        found.extend(link.session_obstacles(from).await?);
        found.extend(link.right_obstacles(to == Target && !self.terms.no_way_back).await?);
        if !self.terms.no_way_back {
            let back = link.server_obstacles(to).await?.into_iter().chain(link.table_obstacles(to, &tables[to]).await?);
            found.extend(back.map(|obstacle| obstacle.or("--no-way-back")));
        }
        Ok(found)
    }

    /// The checks before the operator's answer. A dry run also tries what only the preparation would find.
    async fn check_first(&self) -> Result<(), LinkError> {
        let (link, to, obstacles) = (self.link, self.to, Box::pin(self.obstacles()).await?);
        link.warn_of_accepted(&obstacles)?;
        let note = (link.on(to).lock().await? == WriteLock::On)
            .then(|| format!("; {} is read-only unless you begin with BEGIN READ WRITE", link.label(to)));
        let way_in = link.on(to).way_in().await?;
        link.refuse(REFUSED, obstacles).map_err(|error| {
            let next = error.hint.clone().unwrap_or_default() + &note.unwrap_or_default() + way_in;
            error.next(next)
        })?;
        if link.operator.is_dry_run() {
            link.refresh_views(to, ViewRows::Discarded).await?;
            if to == Target && !self.terms.no_way_back {
                let failure = link.try_way_back().await.err();
                link.refuse(REFUSED, Vec::from_iter(failure.map(|it| LinkObstacle::from(it).or("--no-way-back"))))?;
            }
        }
        self.clients.check(&link.target.end.view).await?;
        link.warn_of_leftovers(to.other()).await?;
        link.warn_of_access(to.other()).await?;
        if to == Target {
            link.warn_of_lent_rights().await?;
        }
        if self.terms.no_way_back { Ok(()) } else { link.warn_of_restarts(to).await }
    }

    async fn prepare(&mut self) -> Result<(), LinkError> {
        let (link, to, from) = (self.link, self.to, self.to.other());
        link.remove_stream(to).await?;
        if !self.terms.no_way_back {
            link.operator.message("Preparing the way back; its slot may need a minute to reach the standbys")?;
            link.publish(to, &Vec::from_iter(link.tables(to).await?.values())).await?;
            link.subscribe(to, false).await.map_err(|error| {
                let next = format!("{}; or --no-way-back", error.hint.clone().unwrap_or_default());
                error.next(next)
            })?;
            link.create_slot(to).await?;
            link.await_slot_copies(to, true).await?;
        }
        link.carry_extension_rows(to, self.turn.number).await?;
        self.objects = link.carry_large_objects(to, self.turn.number, None).await?;
        link.catch_up(&[from]).await?;
        link.refresh_views(to, ViewRows::Kept).await?;
        // A missing right shows now, and the caches are warm when clients wait.
        link.copy_sequences(to, self.turn.number).await?;
        // The operator's answer and the work above may have taken long.
        self.checked = link.catalog_version(from).await?;
        link.carry_passwords(from).await?;
        link.refuse(REFUSED, Box::pin(self.obstacles()).await?)?;
        let slow = || {
            let next = format!("repeat the command when less is written, or first: {} --fast", link.command("refresh"));
            LinkError::new(format!("the lag has not fallen below {} s", MAX_LAG.as_secs())).next(next)
        };
        let look = async || Ok(link.lag(from, MAX_LAG).await?.map_or_else(|| Look::NotYet(Err(slow())), Look::Done));
        Waiter::default().until(LAG_LIMIT, look).await.map(drop)
    }

    async fn switch(&mut self) -> Result<(), LinkError> {
        let (link, turn) = (self.link, self.turn.clone());
        self.clients.pause(&link.target.end.view, Reopening::after(&link.pair, &turn)).await?;
        let late = |_| Err(LinkError::new(format!("the sides have not changed within {} s", DRAIN_LIMIT.as_secs())));
        let changed = timeout(DRAIN_LIMIT, Box::pin(change_sides(&link.pair, self, &turn))).await.unwrap_or_else(late);
        if changed.is_ok() {
            self.then_failure = self.clients.redirect().await.err();
        } else {
            // If this fails, the second process keeps trying.
            let _ = timeout(DRAIN_LIMIT, turns::reopen(&link.pair, turn.number + 1)).await;
        }
        let (waited, resumed) = self.clients.resume().await;
        if let (Err(_), Err(why)) = (&changed, &resumed) {
            link.operator.warn(why)?;
        }
        self.then_failure = self.then_failure.take().or(resumed.err());
        self.switched = Some((waited, changed?));
        Ok(())
    }

    async fn open(&mut self) -> Result<(), LinkError> {
        let link = self.link;
        // The source may have been opened by force while the target was away.
        match link.check_source().await {
            Err(error) if error.exit != Exit::Unreachable || self.to == Source => return Err(error),
            Err(error) if !self.terms.force => {
                return Err(error.next(format!("if it is down for good: {} --force", link.command("cutover"))));
            }
            Ok(_) | Err(_) => {}
        }
        turns::open(&link.pair, &self.turn).await?;
        self.then_failure = self.clients.redirect().await.err();
        Ok(())
    }

    async fn follow(&mut self) -> Result<(), LinkError> {
        let (link, to, turn) = (self.link, self.to, self.turn.clone());
        // The old direction ends first, or it would send the changes back.
        link.remove_stream(to.other()).await?;
        if self.terms.no_way_back || link.subscription(to).await?.is_none() {
            link.remove_stream(to).await?;
            link.save(|settings| settings.has_no_way_back = true).await?;
            link.count_changes(to.other()).await?;
        } else {
            link.enable(to, turn.position.as_deref()).await?;
            link.catch_up(&[to]).await.map_err(|error| {
                let without = format!("{} --no-way-back", link.cutover_command(to));
                let next = format!("correct that, and repeat the command; or: {without}");
                LinkError::new("the way back does not work").because(error).next(next)
            })?;
        }
        if let Some(why) = self.then_failure.take() {
            let next = format!("repeat the command; or do that by hand, and then: {}", link.cutover_command(to));
            return Err(LinkError::new(format!("the clients may not reach {}", link.label(to)))
                .because(why)
                .next(next));
        }
        turns::complete(&link.pair, &turn).await
    }

    /// By side; `None`: it does not answer.
    async fn open_sides(&self) -> [Option<bool>; 2] {
        let is_open =
            async |side| LinkSideRow::read(self.link.on(side)).await.ok().flatten().map(|found| found.is_open);
        tokio::join!(is_open(Source), is_open(Target)).into()
    }

    /// Adds the state of both sides to an error. Removes the way back of a cut-over that has not happened.
    async fn explained(&self, error: LinkError) -> LinkError {
        let (link, is_open) = (self.link, self.open_sides().await);
        let state = LinkSide::BOTH.map(|side| {
            let state = is_open[side].map_or("is in an unknown state", |it| if it { "is open" } else { "is closed" });
            format!("{} {state}", link.label(side))
        });
        let exit = match link.pair.read().await.ok() {
            Some(turn) if turn.phase == LinkPhase::Streaming && turn.writer != self.to => {
                // If this fails, `link list` names what is left.
                let _ = link.remove_stream(self.to).await;
                Exit::Failed
            }
            Some(_) if !is_open.contains(&None) => Exit::Partly,
            Some(_) | None => Exit::Unknown,
        };
        let text = format!("the cut-over is not complete: {}", state.join(", and "));
        let next = error.hint.clone().unwrap_or_else(|| "repeat the command".to_owned());
        LinkError::new(text).because(error).with_exit(exit).next(next)
    }
}

impl SwitchPorts for Switching<'_> {
    type Error = LinkError;

    async fn end_sessions(&self, side: LinkSide) -> Result<(), LinkError> {
        self.link.end_sessions(side).await
    }

    async fn check_silence(&self, side: LinkSide) -> Result<(), LinkError> {
        self.link.check_silence(side).await
    }

    async fn await_changes(&self, from: LinkSide) -> Result<(), LinkError> {
        self.link.lag(from, Duration::MAX).await.map(drop)
    }

    async fn position(&self, side: LinkSide) -> Result<String, LinkError> {
        self.link.on(side).value("pg_current_wal_insert_lsn()").await
    }

    async fn copy_sequences(&self, to: LinkSide, turn: &LinkTurn) -> Result<usize, LinkError> {
        self.link.carry_extension_rows(to, turn.number).await?;
        self.link.carry_large_objects(to, turn.number, self.objects.as_ref()).await?;
        self.link.copy_sequences(to, turn.number).await
    }

    async fn check_unchanged(&self, from: LinkSide) -> Result<(), LinkError> {
        if self.link.catalog_version(from).await? != self.checked {
            return Err(LinkError::new(format!(
                "the tables or the roles of {} have just changed",
                self.link.label(from)
            )));
        }
        self.check_comparison().await
    }
}

impl LinkPorts<CutoverPhase, CutoverSeen> for Switching<'_> {
    type Error = LinkError;

    async fn look(&mut self) -> Result<CutoverSeen, LinkError> {
        let is_open = self.open_sides().await;
        self.turn = self.link.pair.read().await?;
        Ok(CutoverSeen { turn: self.turn.clone(), is_open })
    }

    async fn take(&mut self, phase: CutoverPhase, record: &RunRecord) -> Result<(), LinkError> {
        match phase {
            CutoverPhase::Reopen => turns::reopen(&self.link.pair, u64::MAX).await,
            CutoverPhase::Prepare => cancellable(record, self.prepare()).await,
            CutoverPhase::Switch => Box::pin(self.switch()).await,
            CutoverPhase::Open => Box::pin(self.open()).await,
            CutoverPhase::Follow => cancellable(record, self.follow()).await,
        }
    }
}

/// Runs `link cutover`.
pub async fn run<'a>(
    link: &'a Link<'a>,
    terms: &'a CutoverTerms<'a>,
    clients: &'a dyn Clients,
) -> Result<Exit, LinkError> {
    let (operator, turn, to) = (link.operator, link.pair.read().await?, terms.to);
    if link.settings().is_both_ways {
        let next = format!("send all clients to one side; then: {}", link.command("drop"));
        return Err(LinkError::new("both sides of this link accept writes").next(next));
    }
    link.settings.borrow_mut().accepted.extend(terms.accept);
    let mut ports = Switching {
        link,
        terms,
        to,
        turn: turn.clone(),
        checked: String::new(),
        objects: None,
        clients,
        then_failure: None,
        switched: None,
    };
    match turn.phase {
        LinkPhase::CutOver if turn.writer == to => {}
        LinkPhase::Creating | LinkPhase::Copying | LinkPhase::CutOver => link.unfinished(&turn).map_or(Ok(()), Err)?,
        LinkPhase::Streaming if turn.writer != to => {
            operator.check_claims(terms.force).await?;
            Box::pin(ports.check_first()).await?;
        }
        LinkPhase::Streaming | LinkPhase::Closing | LinkPhase::Reopening => drop(link.check_source().await?),
    }
    let end = if terms.no_way_back { ", with no way back" } else { "" };
    let (new, old) = (link.label(to), link.label(to.other()));
    if !link
        .confirm(&format!("close database {} on {old}, end its sessions, and open it on {new}{end}", link.dbname))
        .await?
    {
        return Ok(Exit::Done);
    }
    let run = link.begin(&Order::CutOver { link: link.dbname.clone() }).await?;
    let labels = LinkSide::BOTH.map(|side| link.label(side));
    if let Err(error) = link.carry_out(&run, Cutover { ports: &mut ports, to, labels }).await {
        return Err(Box::pin(ports.explained(error)).await);
    }
    operator.result(&match ports.switched {
        Some((pause, sequences)) => {
            operator.report_pause(pause);
            let (seconds, sequences) = (pause.as_secs_f64(), counted(sequences, "sequence"));
            format!("{new} accepts writes after a pause of {seconds:.1} s, with the values of {sequences}.")
        }
        None => format!("{new} accepts writes."),
    })?;
    operator.result(&match link.settings().has_no_way_back {
        true => format!("{old} is closed. To remove what is left of the link: {}", link.command("drop")),
        false if ports.switched.is_none() => format!("{old} is closed."),
        false => format!("{old} is closed, and follows {new}. To return: {}", link.cutover_command(to.other())),
    })?;
    Ok(Exit::Done)
}

/// Runs `link cutover --back --force`: opens the source without the target, which ends the link.
pub async fn force_back(
    operator: &dyn Operator,
    cluster: &str,
    dbname: &str,
    clients: &dyn Clients,
) -> Result<Exit, LinkError> {
    let Some(given) = operator.source(dbname).await? else {
        let error = LinkError::usage(format!("only {cluster} knows the source, and it does not answer"));
        return Err(error.next("name the source with --from or --from-context"));
    };
    let named = (given.context.as_deref(), &given.keywords);
    let source = LinkDatabase::new(ends::source(operator, named, cluster, dbname).await?.0);
    let label = source.label();
    let side = LinkSideRow::read(&source).await?.filter(|side| side.cluster == cluster && !side.is_target);
    let side =
        side.ok_or_else(|| LinkError::new(format!("{label} has no link to {cluster}")).with_exit(Exit::NotFound))?;
    if side.is_open {
        return operator.result(&format!("{label} is open already.")).map(|()| Exit::Done);
    }
    operator.warn(&format!(
        "{cluster} may be open, too: keep all clients away from it. {label} may lack its last changes. Sequences that \
         a column uses continue after its highest value; set all others yourself"
    ))?;
    if operator.is_dry_run() {
        return operator.result(&format!("Would open {label}")).map(|()| Exit::Done);
    }
    let name = object_name(dbname);
    source.run(&record::fence(&side.id, FORCED_TURN)).await?;
    if source.has(&format!("SELECT FROM pg_subscription WHERE subname = '{name}'")).await? {
        source.define(&format!("ALTER SUBSCRIPTION {name} DISABLE")).await?;
    }
    super::sequences::pass_columns(&source).await?;
    record::set_open(&source, &side.id, true, FORCED_TURN).await?;
    operator.result(&format!("{label} accepts writes. The link has ended; drop it when {cluster} answers again."))?;
    let failed =
        |why| LinkError::new(format!("the clients may not reach {label}")).because(why).with_exit(Exit::Partly);
    clients.redirect().await.map(|()| Exit::Done).map_err(failed)
}
