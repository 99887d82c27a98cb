//! `query`: runs SQL on a member.

use std::path::Path;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::database::libpq::{self, LoginArgs};
use crate::database::member_login::member_login;
use crate::database::sql::{QueryConnection, SqlError, SqlOutput};
use crate::output::pager;
use crate::output::watch::WatchArgs;
use crate::plan::targets;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{QueryResults, StatementResult};
use pgherd_answers::render::{Format, pgherdctl, rows};
use pgherd_answers::view::RoleFilter;
use pgherd_cluster::ClusterView;

/// Arguments of `query`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::SHOW, after_help = "\
Examples:
  pgherdctl query demo -c 'SELECT pg_is_in_recovery()' -r replica")]
pub struct QueryArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Output format (pretty, tsv, json, yaml)
    #[arg(long, value_name = "TEXT", hide_default_value = true, default_value = "tsv", add = Completion::Formats)]
    pub format: String,
    /// Execute the SQL commands from this file
    #[arg(short = 'f', long, value_name = "FILENAME", add = Completion::Files)]
    pub file: Option<String>,
    /// Ask for the password
    #[arg(long)]
    pub password: bool,
    /// Database user
    #[arg(short = 'U', long, value_name = "TEXT")]
    pub username: Option<String>,
    /// Repetition of the query.
    #[command(flatten)]
    pub watch: WatchArgs,
    /// Ask a member with this role [default: leader]
    #[arg(short = 'r', long, value_enum)]
    pub role: Option<RoleFilter>,
    /// Ask this member
    #[arg(short = 'm', long, value_name = "NAME", add = Completion::Member)]
    pub member: Option<String>,
    /// Separator between the columns of tsv, instead of a tab
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub delimiter: Option<String>,
    /// The SQL commands to execute
    #[arg(short = 'c', long, value_name = "TEXT", allow_hyphen_values = true)]
    pub command: Option<String>,
    /// Database
    #[arg(short = 'd', long, value_name = "TEXT")]
    pub dbname: Option<String>,
}

impl QueryArgs {
    /// Checks that the file can be read.
    pub fn check(&self) -> Result<(), String> {
        let Some(file) = self.file.as_deref().filter(|file| *file != "-") else { return Ok(()) };
        match std::fs::File::open(Path::new(file)).and_then(|file| file.metadata()) {
            Ok(metadata) if metadata.is_dir() => {
                Err(format!("Invalid value for '--file' / '-f': '{file}': Is a directory"))
            }
            Ok(_) => Ok(()),
            Err(error) => {
                let why = error.to_string();
                let why = why.split(" (os error").next().unwrap_or_default();
                Err(format!("Invalid value for '--file' / '-f': '{file}': {why}"))
            }
        }
    }
}

/// The arguments of one execution. `--watch` repeats it.
pub(crate) struct QueryJob<'a> {
    pub context: &'a Context<'a>,
    pub args: &'a QueryArgs,
    cluster: &'a str,
    view: ClusterView,
    sql: String,
    given: LoginArgs,
}

/// The reason why a query has no result.
pub(crate) enum QueryFailure {
    /// No member fits the options.
    NoMember(String),
    /// PostgreSQL cannot be reached or reports an error. Contains the member's name.
    SqlError(String, Box<SqlError>),
    /// The connection parameters from the environment or from files are invalid.
    Login(CtlError),
    /// Any other error before the query.
    Error(CtlError),
}

/// Runs `query`.
pub(super) async fn run(context: &Context<'_>, args: &QueryArgs) -> Result<Exit, CtlError> {
    run_with(context, args, report).await
}

/// Runs the query, and lets `report` print each result.
pub(crate) async fn run_with(
    context: &Context<'_>,
    args: &QueryArgs,
    report: fn(&QueryJob<'_>, Result<QueryReply, QueryFailure>) -> Result<Exit, CtlError>,
) -> Result<Exit, CtlError> {
    let sql = statement(context, args).await?;
    let password = if args.password {
        Some(context.ui.prompt_hidden("Password", "PGPASSWORD or a password file").await?)
    } else {
        None
    };
    let given = LoginArgs { user: args.username.clone(), password, database: args.dbname.clone() };
    let cluster = context.cluster_name(args.cluster.given())?;
    let view = context.load_known(cluster, context.groups()).await?;
    let job = QueryJob { context, args, cluster, view, sql, given };
    args.watch.repeat(context, async || report(&job, ask(&job).await)).await
}

async fn statement(context: &Context<'_>, args: &QueryArgs) -> Result<String, CtlError> {
    match (&args.command, &args.file) {
        (Some(_), Some(_)) => Err(CtlError::usage("--file and --command are mutually exclusive options")),
        (None, None) => Err(CtlError::usage("You need to specify either --command or --file")),
        (Some(command), None) => Ok(command.clone()),
        (None, Some(file)) if file == "-" => context.ui.read_all().await,
        (None, Some(file)) => {
            let failed = |error| CtlError::usage(format!("cannot read {file}")).because(error);
            std::fs::read_to_string(file).map_err(failed)
        }
    }
}

/// The results of the statements, and the member that ran them.
pub(crate) struct QueryReply {
    member: String,
    pub answers: Vec<SqlOutput>,
}

async fn ask(job: &QueryJob<'_>) -> Result<QueryReply, QueryFailure> {
    let args = job.args;
    let found = targets::any_member(&job.view, args.role, args.member.as_deref()).map_err(QueryFailure::Error)?;
    let no_member = || {
        QueryFailure::NoMember(match (&args.member, args.role) {
            (Some(member), _) => format!("No connection to member {member} is available"),
            (None, Some(role)) => format!("No connection to role '{}' is available", role.as_str()),
            (None, None) => "No connection is available".to_owned(),
        })
    };
    let found = found.ok_or_else(no_member)?;
    let (host, port) = found.address.ok_or_else(|| QueryFailure::Error(targets::no_address(&found.name)))?;
    let mut login =
        libpq::login(&host, port, &job.given, &job.context.postgres_environment()).map_err(QueryFailure::Login)?;
    if let Some(warning) = &login.warning {
        job.context.ui.warn(warning).map_err(QueryFailure::Error)?;
    }
    let sql_error = |sql_error| QueryFailure::SqlError(found.name.to_string(), Box::new(sql_error));
    let mut opened = QueryConnection::open(&login).await;
    // A user whom the server lets in without a password stays that user.
    if matches!(&opened, Err(SqlError::Connection { code: Some(code), .. }) if code.starts_with("28"))
        && login.target.password.is_none()
        && let Some(environment) = member_login(job.context, args.username.as_deref()).map_err(QueryFailure::Login)?
    {
        login = libpq::login(&host, port, &job.given, &environment).map_err(QueryFailure::Login)?;
        opened = QueryConnection::open(&login).await;
    }
    let mut session = opened.map_err(sql_error)?;
    if let Some(wanted) = &login.session_attrs {
        session.check(wanted, &login).await.map_err(sql_error)?;
    }
    // The role in the DCS may be outdated, so ask PostgreSQL. Only the DCS defines the leader.
    let in_recovery = match args.role {
        None | Some(RoleFilter::Any | RoleFilter::Leader) => None,
        Some(RoleFilter::Primary) => Some(false),
        Some(RoleFilter::Replica | RoleFilter::Standby | RoleFilter::StandbyLeader) => Some(true),
    };
    if let Some(wanted) = in_recovery
        && session.is_in_recovery().await.map_err(sql_error)? != wanted
    {
        return Err(no_member());
    }
    let answers = session.run(&job.sql).await.map_err(sql_error)?;
    Ok(QueryReply { member: found.name.to_string(), answers })
}

fn report(job: &QueryJob<'_>, result: Result<QueryReply, QueryFailure>) -> Result<Exit, CtlError> {
    let QueryReply { member, answers } = match result {
        Ok(reply) => reply,
        Err(QueryFailure::Error(error) | QueryFailure::Login(error)) => return Err(error),
        Err(QueryFailure::NoMember(text)) => {
            let error = CtlError::new(text).for_pgherdctl(format!("cluster {} has no such member", job.cluster));
            return Err(error.with_exit(Exit::NotFound).next(targets::advice(&job.view, job.args.member.as_deref())));
        }
        Err(QueryFailure::SqlError(member, sql_error)) => return Err(failed(&member, *sql_error)),
    };
    if answers.iter().any(|answer| matches!(answer, SqlOutput::Copy)) {
        let error = CtlError::new("COPY from or to this program is not possible");
        return Err(error.next("use `pgherdctl psql` instead"));
    }
    let format = Format::of(&job.args.format).unwrap_or(Format::Tsv);
    if format.is_document() {
        show(job, &pgherdctl::document(&document(job.cluster, member, &answers), format))?;
        return Ok(Exit::Done);
    }
    for answer in &answers {
        match answer {
            SqlOutput::Copy => {}
            SqlOutput::Command(tag) => job.context.ui.message(tag)?,
            SqlOutput::Rows { .. } if format == Format::Name => {}
            SqlOutput::Rows { columns, rows } => show(
                job,
                &match format {
                    Format::Pretty => rows::pretty(columns, rows),
                    _ => rows::tsv(columns, rows, job.args.delimiter.as_deref().unwrap_or("\t")),
                },
            )?,
        }
    }
    if format == Format::Name {
        job.context.ui.data(&member)?;
    }
    Ok(Exit::Done)
}

fn show(job: &QueryJob<'_>, text: &str) -> Result<(), CtlError> {
    let is_watched = job.args.watch.period().is_some();
    if is_watched { job.context.ui.data(text) } else { pager::data(job.context, text) }
}

/// The results of all statements as one document.
fn document(cluster: &str, member: String, answers: &[SqlOutput]) -> QueryResults {
    let values = |row: &Vec<rows::Value>| row.iter().map(|value| value.json(false).unwrap_or_default()).collect();
    let without_rows =
        |tag: &str| StatementResult { command: Some(tag.to_owned()), columns: Vec::new(), rows: Vec::new() };
    let results = answers.iter().map(|answer| match answer {
        SqlOutput::Rows { columns, rows } => {
            StatementResult { command: None, columns: columns.clone(), rows: rows.iter().map(values).collect() }
        }
        SqlOutput::Command(tag) => without_rows(tag),
        SqlOutput::Copy => without_rows("COPY"),
    });
    QueryResults { cluster: cluster.to_owned(), member, results: results.collect() }
}

fn failed(member: &str, sql_error: SqlError) -> CtlError {
    match sql_error {
        SqlError::Server(complaint) => {
            let (severity, message) = (&complaint.severity, &complaint.message);
            let text = format!("{member}: {severity}: {message} (SQLSTATE {})", complaint.code);
            let text = complaint.detail.iter().fold(text, |text, detail| format!("{text}\n  detail: {detail}"));
            let error = CtlError::new(text);
            match complaint.hint {
                Some(hint) => error.next(hint),
                None => error,
            }
        }
        SqlError::Connection { message, code } => {
            let is_denied = code.as_deref().is_some_and(|code| code.starts_with("28"));
            let message = match &code {
                Some(code) => format!("{message} (SQLSTATE {code})"),
                None => message,
            };
            let error = CtlError::new(format!("cannot connect to PostgreSQL of {member}")).because(message);
            if is_denied {
                return error
                    .with_exit(Exit::Denied)
                    .next("check -U, -d, --password, PGPASSWORD, ~/.pgpass and pg_hba");
            }
            error.with_exit(Exit::Unreachable).next("see `list`, and whether its address can be reached from here")
        }
        SqlError::Lost(message) => {
            let error = CtlError::new(format!("the connection to {member} was lost")).because(message);
            error
                .with_exit(Exit::Unknown)
                .next("it is unknown whether the statement was executed; check that before you repeat it")
        }
    }
}
