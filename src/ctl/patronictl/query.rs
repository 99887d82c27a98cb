//! The output of `query`.

use super::rows;
use crate::commands::query::{QueryFailure, QueryJob, QueryReply};
use crate::database::sql::SqlOutput;
use crate::{CtlError, Exit};
use pgherd_answers::render::rows::Value;

/// Errors are rows without a header, and the exit code is 0.
pub(super) fn report(job: &QueryJob<'_>, result: Result<QueryReply, QueryFailure>) -> Result<Exit, CtlError> {
    let failed = |what: &str| format!("ERROR, SQLSTATE: {what}");
    let no_records = |tag: &str| {
        let status =
            if tag.is_empty() { "result status: EMPTY_QUERY".to_owned() } else { format!("command status: {tag}") };
        failed(&format!("the last operation didn't produce records ({status})"))
    };
    let text = match result {
        Err(QueryFailure::Error(error)) => return Err(error),
        Err(QueryFailure::Login(error)) => failed(&format!("connection is bad: {}", innermost_cause(&error))),
        Err(QueryFailure::NoMember(text)) => text,
        Err(QueryFailure::SqlError(_, sql_error)) => failed(&sql_error.as_patronictl()),
        Ok(reply) => match reply.answers.first() {
            None => no_records(""),
            Some(SqlOutput::Command(tag)) => no_records(tag),
            Some(SqlOutput::Copy) => failed("COPY cannot be used with this method; use copy() instead"),
            Some(SqlOutput::Rows { columns, rows }) => {
                match rows.iter().flatten().find_map(|value| value.error_message()) {
                    Some(why) => failed(&why.replace('\n', " ")),
                    None => return print(job, columns, rows),
                }
            }
        },
    };
    let row = vec![Value::Text(job.context.ui.now_text()), Value::Text(text)];
    print(job, &[], &[row])
}

/// The innermost cause of an error, on one line.
fn innermost_cause(error: &CtlError) -> String {
    error.causes().last().cloned().unwrap_or_else(|| error.to_string()).replace('\n', " ")
}

fn print(job: &QueryJob<'_>, columns: &[String], values: &[Vec<Value>]) -> Result<Exit, CtlError> {
    let delimiter = job.args.delimiter.as_deref().unwrap_or("\t");
    if let Some(text) = rows::render(columns, values, &job.args.format, delimiter).map_err(CtlError::new)? {
        job.context.ui.data(&text)?;
    }
    Ok(Exit::Done)
}
