//! Records the running command as an operation in the key `operations`: who changes the cluster, and why.
//!
//! The record is written before the first request is sent, so that it exists even if this program is killed. The
//! outcome is added at the end. A cluster is changed even if its record cannot be written; then a warning says so.
//! patronictl records nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgherd_cluster::{Operation, OperationOutcome, OperationResult};
use pgherd_dcs::{Dcs, update_operations};
use pgherd_io::random;
use pgherd_postgres::client::libpq::os_user_name;

use super::{CommandEvent, CommandLog, Told};
use crate::{Context, CtlError, ErrorKind, Exit};

/// Environment variable with the name to record. By default it is `USER@HOST`.
const ACTOR: &str = "PGHERDCTL_ACTOR";

/// Records that the command begins to change a cluster; called before each request. `change` contains the leader and
/// what is changed. This function adds the ID, the time, the command, the actor and the reason.
pub(crate) async fn begin(context: &Context<'_>, dcs: &Arc<dyn Dcs>, change: Operation) -> Result<(), CtlError> {
    // Cancelling is recorded in the cancelled operation.
    if context.command.starts_with("op ") || !context.personality().keeps_records() {
        return Ok(());
    }
    if context.log.operation_id().is_some() {
        context.log.add(CommandEvent::Affects(change.members));
        return Ok(());
    }
    let Operation { id, at_ms, command, actor, reason, .. } = operation(context);
    let command = if change.command.is_empty() { command } else { change.command };
    let operation = Operation { id, at_ms, command, actor, reason, ..change };
    write(context, dcs, &operation).await?;
    context.log.add(CommandEvent::Recorded(Box::new(operation), Arc::clone(dcs)));
    Ok(())
}

/// The running command as a new operation.
pub(crate) fn operation(context: &Context<'_>) -> Operation {
    // A named login says more than the user of this computer.
    let is_named = !context.gateways().is_empty() && !context.environment.contains_key(ACTOR);
    let login = context.settings.ctl.authentication.as_ref().filter(|_| is_named);
    Operation {
        id: random::short_id(),
        at_ms: context.ui.timestamp().as_millisecond(),
        command: context.command.clone(),
        actor: Some(login.map_or_else(|| actor(context.environment), |(user, _)| user.clone())),
        reason: context.extended.reason.clone(),
        ..Operation::default()
    }
}

/// Adds the outcome of the command. An unknown outcome is left open: it follows from the state of the cluster.
pub(crate) async fn end(context: &Context<'_>, result: &Result<Exit, CtlError>) -> Result<(), CtlError> {
    let Some((mut operation, dcs)) = recorded(&context.log).filter(|_| !context.log.is_delegated()) else {
        return Ok(());
    };
    let failure = match result {
        Ok(Exit::Done) if operation.scheduled_at.is_some() => return write(context, &dcs, &operation).await,
        Ok(Exit::Done) => None,
        Ok(Exit::Unknown) => return Ok(()),
        Ok(exit) => Some(exit.word().to_owned()),
        Err(error) if error.exit() == Exit::Unknown || error.kind == ErrorKind::Interrupted => return Ok(()),
        Err(error) => Some(error.pgherdctl_message.as_ref().unwrap_or(&error.message).clone()),
    };
    // A configuration that the servers reject is stored nevertheless, so `--undo` must find it.
    let is_stored = operation.config.is_some() && result.as_ref().is_err_and(|error| error.exit() == Exit::Partly);
    let result = if failure.is_none() || is_stored { OperationResult::Done } else { OperationResult::Failed };
    let at_ms = context.ui.timestamp().as_millisecond();
    operation.outcome = Some(OperationOutcome { at_ms, result, message: failure });
    write(context, &dcs, &operation).await
}

/// After Ctrl-C, ends the run that the command was carrying out, so that its claims do not delay the next command.
pub(crate) async fn abandon(log: &CommandLog) {
    if let Some(record) = log.own_run() {
        record.close(&record.state().run.abandoned()).await;
    }
}

/// The recorded operation, with the members and the steps that came after its beginning.
fn recorded(log: &CommandLog) -> Option<(Operation, Arc<dyn Dcs>)> {
    let mut events = log.events().into_iter();
    let (mut operation, dcs) =
        events.find_map(|event| if let CommandEvent::Recorded(it, dcs) = event { Some((*it, dcs)) } else { None })?;
    for event in events {
        if let CommandEvent::Affects(mut members) = event {
            members.retain(|name| !operation.members.contains(name));
            operation.members.extend(members);
        } else if let CommandEvent::Tells(Told::Step(elapsed, text)) = event {
            operation.steps.push(format!("{:.1} s: {text}", elapsed.as_secs_f64()));
        }
    }
    Some((operation, dcs))
}

async fn write(context: &Context<'_>, dcs: &Arc<dyn Dcs>, operation: &Operation) -> Result<(), CtlError> {
    let what = "this operation is not recorded".to_owned();
    let write = update_operations(dcs.as_ref(), |operations| operations.put(operation.clone()));
    match context.call_dcs(what, write).await {
        Ok(()) => Ok(()),
        // A role that may not record changes nothing either; the refusal of its request says so.
        Err(error) if error.exit() == Exit::Denied && !context.gateways().is_empty() => Ok(()),
        Err(error) => context.ui.warn(&format!("{error}: {}", error.causes().join(": "))),
    }
}

/// Who runs this program. It is only a claim, and is shown as such.
fn actor(environment: &BTreeMap<String, String>) -> String {
    let variable = |name: &&str| environment.get(*name).filter(|value| !value.is_empty()).cloned();
    if let Some(name) = variable(&ACTOR) {
        return name;
    }
    let user = ["SUDO_USER", "LOGNAME", "USER"].iter().find_map(variable);
    let user = user.or_else(os_user_name).unwrap_or_else(|| format!("uid {}", nix::unistd::getuid()));
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    host.map_or(user.clone(), |host| format!("{user}@{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_actor_is_the_person_behind_sudo() {
        let of = |pairs: &[(&str, &str)]| {
            actor(&pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
        };
        assert!(of(&[("SUDO_USER", "ann"), ("USER", "root")]).starts_with("ann@"));
        assert!(of(&[("USER", "bob")]).starts_with("bob@"));
        let own = os_user_name().unwrap_or_else(|| "uid ".to_owned());
        assert!(of(&[("LOGNAME", "")]).starts_with(&own), "cron sets no variable");
        assert_eq!(of(&[("PGHERDCTL_ACTOR", "deploy 17"), ("USER", "ci")]), "deploy 17");
    }
}
