//! `switchover --site` and `failover --site` for a site with a DCS of its own.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::Value;

use super::claims;
use super::cluster_session::ClusterSession;
use super::handover::ConsumerArgs;
use super::operation::{self, FollowedRun};
use super::pooler::{HOLD_LIMIT, PoolerArgs, Poolers};
use super::waiter::{Look, Waiter};
use crate::error::NOTHING_CHANGED;
use crate::gather::other_site::{FarCluster, state_of};
use crate::gather::server_health;
use crate::plan::switchover::{HandoverKind, HandoverOptions};
use crate::{CtlError, Exit};
use pgherd_answers::answers::consumers::Consumers;
use pgherd_answers::answers::{balancers, two_sites};
use pgherd_answers::view::{ClusterTiming, Groups, ServerReports, bytes, span};
use pgherd_cluster::operations::order::{Claim, Order, OrderTerms};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::sites::conditions::Sites;
use pgherd_cluster::sites::contact::{SiteOrderKind, SiteState};
use pgherd_cluster::slots::PermanentSlot;
use pgherd_cluster::{ClusterView, MemberReport};
use pgherd_config::Dynamic;
use pgherd_operations::sites::{NO_SITES, living_writer, refusal, unreadiness};

pub(crate) mod pairing;

/// A writer that is lost just now counts as silent within this time.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);

/// A command that shall make one of two sites the writer.
pub(crate) struct WriterCommand<'a> {
    session: &'a ClusterSession<'a>,
    view: ClusterView,
    record: SiteRecord,
    site: &'a str,
    is_forced: bool,
}

impl<'a> WriterCommand<'a> {
    /// `None`: the options name no site with a DCS of its own.
    pub(crate) async fn find(
        session: &'a ClusterSession<'a>,
        kind: HandoverKind,
        options: &'a HandoverOptions,
        is_forced: bool,
    ) -> Result<Option<Self>, CtlError> {
        let Some(site) = options.site.as_deref().filter(|_| session.groups() == Groups::Plain) else { return Ok(None) };
        let view = session.load_known().await?;
        match SiteRecord::of(&view) {
            Some(record) if site == record.here || site == record.other.name => {
                if options.candidate.is_some() || options.leader.is_some() || options.scheduled.is_some() {
                    let error = CtlError::usage(format!("site {site} has a DCS and a leader of its own"));
                    return Err(error.next("leave out --candidate, --leader and --scheduled, or else --site"));
                }
                return Ok(Some(Self { session, view, record, site, is_forced }));
            }
            _ if view.sites().contains(site) => session.message(&format!(
                "Site {site} shares the cluster's DCS, so this is an ordinary {}",
                match kind {
                    HandoverKind::Switchover => "switchover, which loses no row",
                    HandoverKind::Failover => "failover, which loses the rows that the new leader lacks",
                }
            ))?,
            Some(record) => return Err(unknown_site(site, &record)),
            None => {}
        }
        Ok(None)
    }

    /// What the leader of `site`, which has these keys, knows.
    async fn ask_leader(&self, site: &str, view: &ClusterView) -> Result<SiteState, CtlError> {
        let leader = view.leader_member().ok_or_else(|| {
            let next = format!("in site {site}: pgherdctl explain {}", self.session.cluster);
            CtlError::new(format!("site {site} has no leader")).next(next)
        })?;
        let state = state_of(self.session.context(), leader).await?.filter(|state| state.record.id == self.record.id);
        state.ok_or_else(|| CtlError::new(format!("{} says: {NO_SITES}", leader.name)))
    }

    fn unchanged(why: String) -> CtlError {
        CtlError::new("nothing was changed").because(why)
    }

    /// Whether the leader with this state is the primary of the wanted site. Says so.
    fn is_reached(&self, state: &SiteState) -> Result<bool, CtlError> {
        let is_reached = state.own.is_primary() && state.own.site == self.site && state.own.agreed.writer == self.site;
        if is_reached {
            self.session.result(&format!("Site {} accepts writes already", self.site))?;
        }
        Ok(is_reached)
    }

    /// Lets the writer hand over. Works from either site.
    pub(crate) async fn switch_over(&self, poolers: &PoolerArgs, consumers: &ConsumerArgs) -> Result<Exit, CtlError> {
        let (Self { session, record, site, .. }, context) = (self, self.session.context());
        let far = FarCluster::of(context, record).await;
        let old = &record.agreed.writer;
        let writer = match far {
            _ if record.writes() => &self.view,
            Ok(ref far) => &*far.view,
            Err(error) if error.exit() == Exit::Denied => return Err(error.next(format!("run it in site {old}"))),
            Err(error) => {
                return Err(error.next("a switchover needs both sites; see: pgherdctl runbook data-centre-lost"));
            }
        };
        let state = self.ask_leader(old, writer).await?;
        if self.is_reached(&state)? {
            return Ok(Exit::Done);
        }
        let is_final = context.extended.dry_run || state.report.silent_since.is_some();
        let refused = refusal(&state, site, SiteOrderKind::HandOver, session.cluster);
        if let Some(why) = refused.or_else(|| unreadiness(&state).filter(|_| is_final)) {
            return Err(Self::unchanged(why).next(format!("pgherdctl explain {}", session.cluster)));
        }
        // The writer's leader checks that, too, but a dry run does not reach it.
        claims::check(session, Claim::Passwords, self.is_forced).await?;
        self.check_consumers(writer, consumers).await?;
        let mut addresses = BTreeSet::from_iter(poolers.addresses(&self.view));
        match &far {
            Ok(far) => {
                addresses.extend(poolers.addresses(&far.view));
                self.check_differences(writer, if record.writes() { &far.view } else { &self.view }).await?;
            }
            Err(error) => session.warn(&format!("{error}, so only the PgBouncers that this site names are paused"))?,
        }
        let addresses = Vec::from_iter(addresses);
        if context.extended.dry_run {
            Poolers::find(context, session, writer, &addresses).await?;
        }
        session.message(&format!(
            "Site {site} has a DCS of its own. Site {old} stops its primary and hands over all rows; writes pause \
             meanwhile."
        ))?;
        context.confirm(&format!("Make site {site} the writer?"), self.is_forced).await?;
        session.record_for_site().await?;
        let order = Order::SwitchSite { site: (*site).to_owned() };
        let terms = OrderTerms { hold: !addresses.is_empty(), force: self.is_forced, ..OrderTerms::default() };
        let mut run = match operation::submit(session, writer, &state.own.member, &order, terms).await? {
            ControlFlow::Break(end) => return Ok(end),
            ControlFlow::Continue(run) => run,
        };
        run.through_pause(&addresses, HOLD_LIMIT, Value::is_object).await?;
        let end = self.finish(run).await?;
        self.ask_leader(old, writer)
            .await
            .into_iter()
            .filter_map(|it| it.pause_ms)
            .for_each(|ms| session.report_pause(ms));
        Ok(end)
    }

    /// What applications have in the `old` writer, and will not have in the `new` one.
    async fn check_differences(&self, old: &ClusterView, new: &ClusterView) -> Result<(), CtlError> {
        let Self { session, site, .. } = self;
        let has_backups =
            |view: &ClusterView| view.members.iter().any(|it| MemberReport::of(&it.data).backup.is_some());
        if has_backups(old) && !has_backups(new) {
            session.warn(&format!("site {site} has no section `backup`: while it writes, nothing is backed up"))?;
        }
        let slots = new.config_document().map(|document| Dynamic::from_document(document).0.slots).unwrap_or_default();
        let logical =
            slots.iter().filter(|(_, slot)| matches!(PermanentSlot::read(slot), PermanentSlot::Logical { .. }));
        if let Some(names) = logical.map(|(name, _)| name.clone()).reduce(|all, name| format!("{all}, {name}")) {
            session.warn(&format!(
                "site {site} creates its permanent logical slots {names} anew, so their consumers get no earlier changes"
            ))?;
        }
        let mut reports = ServerReports::new();
        for view in [old, new] {
            reports.extend(
                view.leader_name().cloned().zip(server_health::ask_leader(session.context(), view).await?.map(Ok)),
            );
        }
        if let Some((name, address)) =
            new.leader_name().and_then(|name| balancers::left_out(&reports).remove_entry(name))
        {
            let (problem, advice) = (balancers::problem(name, &address), balancers::advice(session.cluster));
            if !self.is_forced {
                return Err(Self::unchanged(problem).next(format!("{advice}. If each site has its own, add --force")));
            }
            session.warn(&format!("{problem}; {advice}"))?;
        }
        let documents = old.config_document().zip(new.config_document());
        let finding = documents.and_then(|documents| two_sites::settings(session.cluster, site, documents.into()));
        finding.map_or(Ok(()), |finding| session.warn(&finding.text))
    }

    /// No logical slot reaches the other site.
    async fn check_consumers(&self, writer: &ClusterView, args: &ConsumerArgs) -> Result<(), CtlError> {
        let reports = server_health::ask_for_consumers(self.session.context(), writer).await?;
        let is_unknown = writer.leader_name().and_then(|leader| reports.get(leader)).is_some_and(Result::is_err);
        let (text, is_refused) = match Consumers::of(writer, &reports).map(|consumers| consumers.all_slots()) {
            Some((names, is_used)) => (
                format!("site {} lacks the logical slots {names}, so their consumers will miss changes", self.site),
                is_used,
            ),
            None if is_unknown => ("the slots of the logical consumers cannot be checked".to_owned(), true),
            None => return Ok(()),
        };
        if is_refused && !args.ignore_consumers {
            return Err(Self::unchanged(text).next("to accept that, add --ignore-consumers"));
        }
        self.session.warn(&text)
    }

    async fn finish(&self, run: FollowedRun<'_>) -> Result<Exit, CtlError> {
        let (session, outcome) = (self.session, run.until_end().await?.outcome);
        CtlError::unless_done(&outcome)?;
        session.result(&format!("{}.", outcome.message))?;
        if session.has_wait_option() { session.wait_until_healthy(&self.view).await } else { Ok(Exit::Done) }
    }

    /// Lets this site write without the other one.
    pub(crate) async fn take_over(&self) -> Result<Exit, CtlError> {
        let (Self { session, site, .. }, cluster) = (self, self.session.cluster);
        if *site != self.record.here {
            let error = CtlError::usage(format!(
                "this is site {}, and only site {site} itself can take over",
                self.record.here
            ));
            return Err(
                error.next(format!("run it there; while both sites run: pgherdctl switchover {cluster} --site {site}"))
            );
        }
        let (view, state) = self.wait_for_silence().await?;
        if self.is_reached(&state)? {
            return Ok(Exit::Done);
        }
        let at_once = self.is_forced;
        refusal(&state, site, SiteOrderKind::TakeOver { at_once }, cluster)
            .map_or(Ok(()), |why| Err(Self::unchanged(why)))?;
        self.risks(&state).iter().try_for_each(|line| session.message(line))?;
        if !session.is_confirmed(self.is_forced) {
            let typed =
                session.context().ui.prompt("Type the name of the site that shall write", None, "--yes").await?;
            if typed != *site {
                return Err(CtlError::not_confirmed(NOTHING_CHANGED));
            }
        }
        if !at_once && !session.context().extended.dry_run {
            self.count_down(&view).await?;
        }
        session.record_for_site().await?;
        let order = Order::TakeOver { site: (*site).to_owned(), at_once };
        match operation::submit(session, &view, &state.own.member, &order, OrderTerms::default()).await? {
            ControlFlow::Break(end) => Ok(end),
            ControlFlow::Continue(run) => self.finish(run).await,
        }
    }

    /// Waits for a leader that answers. Fails if that goes on hearing a writer which the command may not pass over.
    async fn wait_for_silence(&self) -> Result<(ClusterView, SiteState), CtlError> {
        let _progress = self.session.progress("asking the leader what it has heard of the other site");
        let find_leader = async || {
            let view = self.session.load().await?;
            Ok(match self.ask_leader(self.site, &view).await {
                Ok(_) => Look::Done(view),
                Err(error) if error.exit() == Exit::Denied => return Err(error),
                Err(error) => Look::NotYet(Err(error)),
            })
        };
        let view = Waiter::default().until(2 * ClusterTiming::of(&self.view).ttl, find_leader).await?;
        let listen = async || {
            let state = self.ask_leader(self.site, &view).await?;
            let heard = state.contact.present_leader().filter(|leader| leader.is_primary() || !self.is_forced);
            if state.record.writes() || heard.is_none() {
                return Ok(Look::Done(state));
            }
            let (why, next) = living_writer(&state, self.session.cluster);
            Ok(Look::NotYet(Err(Self::unchanged(why).next(next))))
        };
        let state = Waiter::default().until(SILENCE_LIMIT, listen).await?;
        Ok((view, state))
    }

    /// Waits for the silence that a takeover needs. The leader would, too, but there Ctrl-C could not end the wait.
    async fn count_down(&self, view: &ClusterView) -> Result<(), CtlError> {
        let (cluster, progress) = (self.session.cluster, self.session.progress("waiting"));
        let look = async || {
            let state = self.ask_leader(self.site, view).await?;
            let SiteState { record, contact, own, .. } = &state;
            let missing_ms = Sites { record, contact, ttl: own.ttl }.missing_silence_ms(false);
            if let Some(why) = refusal(&state, self.site, SiteOrderKind::TakeOver { at_once: false }, cluster) {
                return Err(Self::unchanged(why));
            }
            if record.writes() || missing_ms == 0 {
                return Ok(Look::Done(()));
            }
            if contact.present_leader().is_some() {
                let (why, next) = living_writer(&state, cluster);
                return Err(Self::unchanged(why).next(next));
            }
            progress.set(&format!("the takeover begins in {} s; Ctrl-C stops it", missing_ms.div_ceil(1000)));
            Ok(Look::Progress)
        };
        Waiter::default().until(SILENCE_LIMIT, look).await
    }

    /// What a takeover may lose.
    fn risks(&self, state: &SiteState) -> Vec<String> {
        let (SiteState { record, own, contact, report, .. }, now) = (state, self.session.now());
        let (here, other) = (&record.here, &record.other.name);
        let clock =
            |at: jiff::Timestamp, form: &str| at.to_zoned_datetime(now.time_zone().clone()).strftime(form).to_string();
        let since = report.silent_since.and_then(|since| jiff::Timestamp::from_second(since).ok());
        let mut lines = vec![match since {
            Some(since) => format!(
                "Site {other} has a DCS of its own, and has been silent {}since {} ({}).",
                if contact.leader.is_some() { "" } else { "at least " },
                clock(since, "%H:%M:%S"),
                span(now.timestamp().as_second() - since.as_second())
            ),
            None => format!("Site {other} has a DCS of its own. It answers, and has no primary."),
        }];
        lines.extend(contact.life_sign().map(|sign| format!("But {}.", sign.text(other))));
        if record.writes() {
            lines.push(format!(
                "This opens site {here} with the data that it has. If {other} has taken over, both sites will accept \
                 writes, and at their first contact {here} gives up its commits."
            ));
            return lines;
        }
        lines.extend(
            report.lag_bytes.filter(|lag| *lag > 0).map(|lag| format!("Site {here} lacks at least {}.", bytes(lag))),
        );
        lines.push(match own.server.as_ref().and_then(|server| server.last_commit.as_ref()?.parse().ok()) {
            Some(at) => {
                format!("The last commit here is of {}. Later commits are lost.", clock(at, "%Y-%m-%d %H:%M:%S%.1f"))
            }
            None => "The time of the last commit here is not known. Commits that have not arrived are lost.".to_owned(),
        });
        lines.push(format!("If {other} is only cut off, it still accepts writes: keep applications away from it."));
        let seconds = Sites { record, contact, ttl: own.ttl }.missing_silence_ms(false).div_ceil(1000);
        lines.extend((seconds > 0).then(|| match self.is_forced {
            true => format!("With --force, the same holds if {other} was down and returns within {seconds} s."),
            false => format!("The takeover waits another {seconds} s, after which a site that was down stays closed."),
        }));
        lines
    }
}

fn unknown_site(site: &str, record: &SiteRecord) -> CtlError {
    let next = format!("the sites are {} and {}", record.here, record.other.name);
    CtlError::new(format!("there is no site {site}")).with_exit(Exit::NotFound).next(next)
}
