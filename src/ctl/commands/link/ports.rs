//! Gives the work on a link the command's terminal, its record, and its ways to the clusters.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};

use super::options::SourceArgs;
use crate::change::claims;
use crate::change::cluster_session::ClusterSession;
use crate::change::own_run::{self, OwnRun, PhaseError};
use crate::database::member_login::member_login;
use crate::gather::server_health;
use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, ServerReports};
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::{ClusterView, Operations, Version, as_ms};
use pgherd_config::backup::shell_quote;
use pgherd_link::LinkError;
use pgherd_link::ports::{ClusterAccess, GivenSource, Operator};
use pgherd_operations::record::RunRecord;
use pgherd_operations::runner::RunEnd;
use pgherd_postgres::client::libpq::PgEnvironment;

impl From<CtlError> for LinkError {
    fn from(error: CtlError) -> Self {
        let (message, hint) = (error.message.clone(), error.hint.clone());
        Self { exit: error.exit(), message, causes: error.causes(), hint, of_port: Some(error.into()) }
    }
}

/// An error that has come from here keeps its kind, such as Ctrl-C at a question.
impl From<LinkError> for CtlError {
    fn from(LinkError { exit, message, causes, hint, of_port }: LinkError) -> Self {
        let mut error = match of_port.and_then(|error| error.downcast().ok()) {
            Some(own) => *own,
            None if causes.is_empty() => Self::new(message).with_exit(exit),
            None => Self::new(message).with_exit(exit).because(causes.join(": ")),
        };
        error.hint = hint;
        error
    }
}

pub(super) struct LinkOperator<'a> {
    pub(super) session: &'a ClusterSession<'a>,
    pub(super) source: Option<&'a SourceArgs>,
    pub(super) can_exclude: bool,
}

#[async_trait(?Send)]
impl Operator for LinkOperator<'_> {
    fn result(&self, line: &str) -> Result<(), LinkError> {
        Ok(self.session.result(line)?)
    }

    fn message(&self, line: &str) -> Result<(), LinkError> {
        Ok(self.session.message(line)?)
    }

    fn warn(&self, line: &str) -> Result<(), LinkError> {
        Ok(self.session.warn(line)?)
    }

    fn problem(&self, line: &str) -> Result<(), LinkError> {
        Ok(self.session.problem(line, None)?)
    }

    fn verbatim(&self, line: &str) -> Result<(), LinkError> {
        Ok(self.session.verbatim(line)?)
    }

    fn progress(&self, what: &str) -> Box<dyn Any> {
        Box::new(self.session.progress(what))
    }

    fn now(&self) -> jiff::ZonedDateTime {
        self.session.now()
    }

    fn variable(&self, name: &str) -> Option<&String> {
        self.session.context().environment.get(name)
    }

    fn is_dry_run(&self) -> bool {
        self.session.context().extended.dry_run
    }

    fn can_exclude(&self) -> bool {
        self.can_exclude
    }

    async fn source(&self, dbname: &str) -> Result<Option<GivenSource>, LinkError> {
        let Some(args) = self.source.filter(|args| args.is_given()) else { return Ok(None) };
        let keywords = args.keywords(self.session.context(), dbname).await?;
        Ok(Some(GivenSource { context: args.from_context.clone(), keywords }))
    }

    async fn cluster_of<'a>(&'a self, context: &str) -> Result<Rc<dyn ClusterAccess + 'a>, LinkError> {
        let context = self.session.context().of_context(context)?;
        let name = context.only_cluster().await?;
        Ok(Rc::new(LinkedCluster::new(context, name)?))
    }

    async fn confirm(&self, what: &str) -> Result<(), LinkError> {
        let context = self.session.context();
        context.confirm(&format!("This will {what}. Continue?"), false).await?;
        context.log.add(CommandEvent::Repeatable);
        self.session.completed("a part of the work");
        Ok(())
    }

    async fn check_claims(&self, is_forced: bool) -> Result<(), LinkError> {
        Ok(claims::check_members(self.session, is_forced).await?)
    }

    async fn record_change(&self, target: &ClusterView) -> Result<(), LinkError> {
        Ok(self.session.terms(target, Vec::new()).await.map(drop)?)
    }

    async fn begin(&self, order: &Order, target: &ClusterView) -> Result<Arc<RunRecord>, LinkError> {
        let terms = self.session.terms(target, Vec::new()).await?;
        Ok(OwnRun::open(self.session, order, &terms).await?.record)
    }

    async fn end(&self, record: &RunRecord, end: RunEnd<LinkError>) -> Result<Exit, LinkError> {
        let end = RunEnd { outcome: end.outcome, error: end.error.map(|error| PhaseError::Error(error.into())) };
        Ok(own_run::close(self.session.context(), record, end).await?)
    }

    fn report_pause(&self, pause: Duration) {
        self.session.report_pause(as_ms(pause));
    }
}

pub(super) struct LinkedCluster<'a> {
    context: Context<'a>,
    name: String,
}

impl<'a> LinkedCluster<'a> {
    pub(super) fn new(context: Context<'a>, name: String) -> Result<Self, CtlError> {
        if context.groups() != Groups::Plain {
            return Err(CtlError::new("a Citus cluster cannot have a link").next("move the database with pg_dump"));
        }
        Ok(Self { context, name })
    }
}

#[async_trait(?Send)]
impl ClusterAccess for LinkedCluster<'_> {
    fn name(&self) -> &str {
        &self.name
    }

    fn command(&self, words: &str) -> String {
        let context = self.context.global.extended.context.as_deref();
        let option = context.map(|name| format!("--context {} ", shell_quote(name)));
        format!("pgherdctl {}{words}", option.unwrap_or_default())
    }

    fn login(&self) -> Result<PgEnvironment, LinkError> {
        Ok(member_login(&self.context, None)?.unwrap_or_else(|| self.context.postgres_environment()))
    }

    async fn view(&self) -> Result<ClusterView, LinkError> {
        Ok(self.context.load_known(&self.name, Groups::Plain).await?)
    }

    async fn operations(&self) -> Result<Operations, LinkError> {
        let (dcs, what) =
            (self.context.dcs(&self.name, Groups::Plain)?, format!("could not read the history of {}", self.name));
        Ok(self.context.call_dcs(what, dcs.read_operations()).await?.0)
    }

    async fn reports(&self, view: &ClusterView) -> Result<ServerReports, LinkError> {
        Ok(server_health::ask(&self.context, view).await?)
    }

    async fn write_config(&self, document: &Map<String, Value>, version: Version) -> Result<(), LinkError> {
        let Self { context, name } = self;
        let (dcs, failed) = (context.dcs(name, Groups::Plain)?, format!("could not change the settings of {name}"));
        let is_written = context.write_dcs(failed.clone(), dcs.write_config(document, Some(version))).await?;
        if is_written { Ok(()) } else { Err(CtlError::new(failed).next("repeat the command").into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_the_command_returns_from_the_link_as_it_was() {
        let denied = CtlError::new("no").because("why").next("ask").with_exit(Exit::Denied);
        for error in [CtlError::interrupted(), CtlError::aborted(), denied] {
            let before = format!("{error:?}");
            assert_eq!(format!("{:?}", CtlError::from(LinkError::from(error))), before);
        }
    }
}
