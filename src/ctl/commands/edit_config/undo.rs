//! `edit-config --undo`: takes back the last change that is recorded among the operations.

use serde_json::{Map, Value};

use crate::{Context, CtlError};
use pgherd_answers::view::{Groups, cause};
use pgherd_cluster::{Operation, config_change};

/// Returns the configuration without the last change, and a line that names the undone operation.
pub(super) async fn without_last_change(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    document: &Map<String, Value>,
) -> Result<(Map<String, Value>, String), CtlError> {
    let dcs = context.dcs(name, groups)?;
    let what = format!("could not read the operations of cluster {name}");
    let (operations, _) = context.call_dcs(what, dcs.read_operations()).await?;
    for operation in operations.config_changes() {
        let Some(changes) = &operation.config else {
            let why = "it was too large to be recorded, contained a password, or was made by another program";
            return Err(not_undone(operation, why));
        };
        match config_change::undo(changes, document) {
            Ok(previous) => {
                let why = cause(operation).map(|why| format!(": {why}")).unwrap_or_default();
                return Ok((previous, format!("Without operation {}{why}", operation.id)));
            }
            // Its command was interrupted before it changed anything.
            Err(_) if operation.outcome.is_none() => {}
            Err(setting) => {
                return Err(not_undone(operation, &format!("`{}` has been changed again since", setting.name())));
            }
        }
    }
    let error = CtlError::new(format!("there is no change of the configuration of cluster {name} to undo"));
    Err(error.next("only the last change by `pgherdctl edit-config` can be undone; `op list` shows what is recorded"))
}

fn not_undone(operation: &Operation, why: &str) -> CtlError {
    let error = CtlError::new(format!("the last change (operation {}) cannot be undone", operation.id));
    error.because(why).next("set the values that you want with -s; `show-config` shows the present ones")
}
