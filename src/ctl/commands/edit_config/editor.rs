//! Lets the user edit a text: writes it to a temporary file, runs the editor, and reads the file.

use std::io::Write;
use std::path::PathBuf;

use crate::{Context, CtlError};
use pgherd_cluster::printable;

/// The text after editing.
pub(crate) struct EditedText {
    text: String,
}

impl EditedText {
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Saves the text to a file and adds its path to `error`, so that the user's work is not lost.
    pub(super) fn keep(&self, error: CtlError) -> CtlError {
        let mut kept = tempfile::Builder::new();
        match kept
            .prefix("pgherdctl-edited-")
            .suffix(".yaml")
            .disable_cleanup(true)
            .tempfile()
            .and_then(|mut file| file.write_all(self.text.as_bytes()).map(|()| file))
        {
            Ok(file) => {
                let path = file.path().display().to_string();
                error.next(format!("your text is kept in {path}; correct it and use --replace {path}"))
            }
            Err(_) => error,
        }
    }
}

/// Begins the lines above a text that say why it cannot be stored. They are removed after editing.
const COMMENT: &str = "#! ";

/// The number of these lines.
pub(super) const COMMENT_LINES: usize = 2;

/// Runs the editor with `text` and returns the edited text. `command`: the editor and its arguments, if the user has
/// named one. `problem`: why the text cannot be stored as it is.
pub(crate) async fn edit(
    context: &Context<'_>,
    command: Vec<&str>,
    cluster: &str,
    text: &str,
    problem: Option<&str>,
) -> Result<EditedText, CtlError> {
    let comment = problem.map(|problem| {
        let lines = [printable::line(problem).into_owned(), "Lines that begin with `#!` are removed.".to_owned()];
        lines.map(|line| format!("{COMMENT}{line}\n")).concat()
    });
    let (program, arguments) = match command.split_first() {
        Some((program, arguments)) => (PathBuf::from(program), arguments),
        None => (default_editor(context)?, &[][..]),
    };
    let failed = |what: &str, error: std::io::Error| CtlError::new(what.to_owned()).because(error);
    let mut builder = tempfile::Builder::new();
    let prefix = format!("{}-config-", cluster.replace('/', "_"));
    let mut file = builder
        .prefix(&prefix)
        .suffix(".yaml")
        .tempfile()
        .map_err(|error| failed("cannot create a temporary file", error))?;
    let written = file.write_all((comment.clone().unwrap_or_default() + text).as_bytes());
    written.map_err(|error| failed("cannot write the temporary file", error))?;
    // Ctrl-C is a key of the editor.
    context.ui.lend_terminal(true);
    let status = tokio::process::Command::new(&program).args(arguments).arg(file.path()).status().await;
    context.ui.lend_terminal(false);
    let status = status.map_err(|error| failed(&format!("cannot run the editor {}", program.display()), error))?;
    if !status.success() {
        let code = status.code().map_or_else(|| status.to_string(), |code| code.to_string());
        return Err(CtlError::new(format!("Editor exited with return code {code}"))
            .for_pgherdctl(format!("nothing was changed: {} ended with code {code}", program.display())));
    }
    let text = std::fs::read_to_string(file.path()).map_err(|error| failed("cannot read the edited file", error))?;
    Ok(EditedText { text: if comment.is_some() { without_comment(&text) } else { text } })
}

fn without_comment(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(COMMENT.trim_end())).collect()
}

/// The words of `$EDITOR`.
pub(super) fn words<'a>(context: &Context<'a>) -> Vec<&'a str> {
    context.environment.get("EDITOR").into_iter().flat_map(|editor| editor.split_whitespace()).collect()
}

fn default_editor(context: &Context<'_>) -> Result<PathBuf, CtlError> {
    ["editor", "vi"].into_iter().find_map(|name| context.program(name)).ok_or_else(|| {
        CtlError::new("EDITOR environment variable is not set. editor or vi are not available")
            .for_pgherdctl("no editor was found")
            .next("set EDITOR, or change single values with -s and -p")
    })
}
