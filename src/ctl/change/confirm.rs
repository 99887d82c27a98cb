//! The confirmation of a command that affects all data of a cluster: its name, typed again.

use crate::{Context, CtlError, Exit};

/// Asks for the cluster's name, unless it was given. `what`: the command, as a verb and as a noun.
///
/// # Errors
///
/// Fails if the operator types another name, or if no name was given and there is no terminal to ask on.
pub(crate) async fn confirm_by_name(
    context: &Context<'_>,
    cluster: &str,
    confirmed: Option<&str>,
    what: &str,
) -> Result<(), CtlError> {
    let typed = match confirmed {
        Some(name) => name.to_owned(),
        None if context.ui.terminals().input => {
            let question = format!("To {what} cluster {cluster}, type its name");
            context.ui.prompt(&question, None, "--confirm").await?
        }
        None => {
            let error = CtlError::new(format!("the {what} of cluster {cluster} has not been confirmed"));
            return Err(error.with_exit(Exit::Usage).next(format!("add --confirm={cluster}")));
        }
    };
    if typed == cluster {
        return Ok(());
    }
    let error = CtlError::new(format!("'{typed}' is not the cluster's name, {cluster}")).with_exit(Exit::Usage);
    Err(error.next("nothing was done"))
}
