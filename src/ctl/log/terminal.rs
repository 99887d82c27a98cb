//! Prints what a command tells, as it happens.

use super::Told;
use crate::CtlError;
use crate::ui::Ui;

/// Prints a line. `has_document`: the results are written as one document at the end instead.
pub(crate) fn print(ui: &Ui, line: &Told, has_document: bool) -> Result<(), CtlError> {
    match line {
        Told::Step(elapsed, text) => ui.message(&format!("{:>6.1} s  {text}", elapsed.as_secs_f64())),
        Told::Result { .. } | Told::Summary(_) if has_document => Ok(()),
        Told::Result { text, .. } => ui.result(text),
        Told::Summary(text) => ui.message(text),
        Told::Problem { text, .. } if ui.personality().has_python_messages() => ui.result(text),
        Told::Problem { text, next, .. } => {
            ui.error_message(text)?;
            next.as_deref().map_or(Ok(()), |next| ui.hint(next))
        }
    }
}
