//! What the work on a link needs from the program that runs it.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Map, Value};

use super::error::LinkError;
use super::record::Reopening;
use pgherd_answers::exit::Exit;
use pgherd_answers::view::ServerReports;
use pgherd_cluster::operations::order::Order;
use pgherd_cluster::{ClusterView, Operations, Version};
use pgherd_operations::record::RunRecord;
use pgherd_operations::runner::RunEnd;
use pgherd_postgres::client::libpq::{Keywords, PgEnvironment};

/// The source, as a command names it.
pub struct GivenSource {
    /// The context of the source's cluster.
    pub context: Option<String>,
    /// Without a context: libpq's keywords, with role, database and password.
    pub keywords: Keywords,
}

/// The operator's command: its options, its terminal, and its record in the target's DCS.
#[async_trait(?Send)]
pub trait Operator {
    /// Prints a result.
    fn result(&self, line: &str) -> Result<(), LinkError>;

    /// Says what the command is doing.
    fn message(&self, line: &str) -> Result<(), LinkError>;

    /// Prints a warning.
    fn warn(&self, line: &str) -> Result<(), LinkError>;

    /// Prints one of several reasons for a refusal.
    fn problem(&self, line: &str) -> Result<(), LinkError>;

    /// Prints a line that can be pasted.
    fn verbatim(&self, line: &str) -> Result<(), LinkError>;

    /// Shows that the command waits, until the result is dropped.
    fn progress(&self, what: &str) -> Box<dyn Any>;

    /// The time in the operator's zone.
    fn now(&self) -> jiff::ZonedDateTime;

    /// The value of an environment variable.
    fn variable(&self, name: &str) -> Option<&String>;

    /// Whether the command must change nothing.
    fn is_dry_run(&self) -> bool;

    /// Whether the command has the option `--exclude`.
    fn can_exclude(&self) -> bool;

    /// The source that the command names, if any. This may ask for a password.
    async fn source(&self, dbname: &str) -> Result<Option<GivenSource>, LinkError>;

    /// The cluster of another context in the configuration file.
    async fn cluster_of<'a>(&'a self, context: &str) -> Result<Rc<dyn ClusterAccess + 'a>, LinkError>;

    /// Fails unless the operator agrees to do `what`.
    async fn confirm(&self, what: &str) -> Result<(), LinkError>;

    /// Fails if another operation needs the target's members as they are. A forced command only warns.
    async fn check_claims(&self, is_forced: bool) -> Result<(), LinkError>;

    /// Records a change that is no long operation.
    async fn record_change(&self, target: &ClusterView) -> Result<(), LinkError>;

    /// Records the beginning of a long operation.
    async fn begin(&self, order: &Order, target: &ClusterView) -> Result<Arc<RunRecord>, LinkError>;

    /// Records the end of that operation, and returns the result of the command.
    async fn end(&self, record: &RunRecord, end: RunEnd<LinkError>) -> Result<Exit, LinkError>;

    /// Records for how long clients could not write.
    fn report_pause(&self, pause: Duration);
}

/// The DCS and the agents of a side that is a cluster.
#[async_trait(?Send)]
pub trait ClusterAccess {
    /// The cluster's name.
    fn name(&self) -> &str;

    /// The command of `pgherdctl` with these words, as advice.
    fn command(&self, words: &str) -> String;

    /// libpq's variables for the login of the superuser.
    fn login(&self) -> Result<PgEnvironment, LinkError>;

    /// Reads the cluster's keys.
    async fn view(&self) -> Result<ClusterView, LinkError>;

    /// Reads the cluster's last operations and changes of its leader.
    async fn operations(&self) -> Result<Operations, LinkError>;

    /// Asks the members about their servers.
    async fn reports(&self, view: &ClusterView) -> Result<ServerReports, LinkError>;

    /// Writes the dynamic configuration. Fails if that has another version by now.
    async fn write_config(&self, document: &Map<String, Value>, version: Version) -> Result<(), LinkError>;
}

/// The applications during a cut-over.
#[async_trait(?Send)]
pub trait Clients {
    /// Fails if their poolers could not be paused.
    async fn check(&self, target: &ClusterView) -> Result<(), LinkError>;

    /// Pauses the poolers. If this process ends before [`Self::resume`], a second one attempts the `reopening`.
    async fn pause(&self, target: &ClusterView, reopening: Reopening) -> Result<(), LinkError>;

    /// Sends the applications to the side that has opened.
    async fn redirect(&self) -> Result<(), String>;

    /// Returns how long the pause has lasted, and why a pooler may still be paused.
    async fn resume(&self) -> (Duration, Result<(), String>);
}
