//! Shows long output through a pager.
//!
//! A pager is only used when stdin and stdout are terminals and the text is longer than the screen. If the pager cannot
//! be started, the text is printed without it.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::{Context, CtlError};
use pgherd_cluster::printable;

/// The environment variables that name the pager; the first one that is set applies.
const VARIABLES: [&str; 2] = ["PGHERDCTL_PAGER", "PAGER"];

/// Default options of `less`: quit if the text fits on one screen (F), keep colours (R), do not clear the screen (X).
const LESS_OPTIONS: &str = "FRX";

/// The program that shows a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pager {
    /// No pager: the text is printed.
    None,
    /// A program with its arguments.
    Program(Vec<String>),
}

/// Prints data and a newline, through a pager if the text is longer than the screen. Control characters are escaped.
pub(crate) fn data(context: &Context<'_>, text: &str) -> Result<(), CtlError> {
    styled(context, &printable::lines(text))
}

/// Like [`data`], for text that contains colours.
pub(crate) fn styled(context: &Context<'_>, text: &str) -> Result<(), CtlError> {
    paged(context, text, &chosen(context))
}

/// Like [`styled`], for a text whose end is the newest part: `less` begins there.
pub(crate) fn from_end(context: &Context<'_>, text: &str) -> Result<(), CtlError> {
    paged(context, text, &at_end(chosen(context)))
}

fn at_end(pager: Pager) -> Pager {
    match pager {
        Pager::Program(words) if words[0].rsplit('/').next() == Some("less") => {
            Pager::Program(words.into_iter().chain(["+G".to_owned()]).collect())
        }
        other => other,
    }
}

fn paged(context: &Context<'_>, text: &str, pager: &Pager) -> Result<(), CtlError> {
    let ui = context.ui;
    let is_wanted = !context.extended.no_pager && ui.terminals().input;
    match ui.screen().filter(|screen| is_wanted && !fits(text, *screen)) {
        Some(_) => through(context, pager, &format!("{text}\n")),
        None => ui.data_styled(text),
    }
}

/// The pager that the environment names, else `less`.
fn chosen(context: &Context<'_>) -> Pager {
    let named = VARIABLES.iter().find_map(|name| context.environment.get(*name));
    match named {
        Some(words) => parsed(words),
        None if context.program("less").is_some() => parsed("less"),
        None => Pager::None,
    }
}

/// Splits the command into words. An empty command or `cat` means no pager.
fn parsed(words: &str) -> Pager {
    let words: Vec<String> = words.split_whitespace().map(str::to_owned).collect();
    match words.as_slice() {
        [] => Pager::None,
        [only] if only == "cat" => Pager::None,
        _ => Pager::Program(words),
    }
}

/// Whether a text fits on a screen of this size, with one row left for the shell's prompt.
fn fits(text: &str, (rows, columns): (u16, u16)) -> bool {
    let columns = usize::from(columns).max(1);
    let height = |line: &str| console::measure_text_width(line).div_ceil(columns).max(1);
    text.lines().map(height).sum::<usize>() < usize::from(rows).max(1)
}

/// Shows a text, which ends with a newline.
pub(crate) fn through(context: &Context<'_>, pager: &Pager, text: &str) -> Result<(), CtlError> {
    let as_data = || context.ui.data_styled(text.strip_suffix('\n').unwrap_or(text));
    let Pager::Program(words) = pager else { return as_data() };
    // While the pager runs, Ctrl-C must not end this process. A registered handler replaces the default action.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt());
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdin(Stdio::piped());
    if !context.environment.contains_key("LESS") {
        command.env("LESS", LESS_OPTIONS);
    }
    let Ok(mut child) = command.spawn() else { return as_data() };
    if let Some(mut input) = child.stdin.take() {
        // Fails if the user closes the pager before the end of the text.
        // Versions of `less` before 566 show the addresses of links.
        let _ = input.write_all(printable::coloured(&printable::without_links(text)).as_bytes());
    }
    let _ = child.wait();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_wide_texts_do_not_fit() {
        assert!(fits("", (1, 80)));
        assert!(fits("a\nb\nc", (4, 80)));
        assert!(!fits("a\nb\nc\nd", (4, 80)));
        assert!(!fits("aaaaaaaaaa\nb", (3, 5)), "a wrapped line takes two rows");
        assert!(fits("\u{1b}[31maaaaa\u{1b}[0m\nb", (3, 5)), "colours take no room");
        assert!(!fits("a", (0, 0)), "a terminal without a size shows nothing");
    }

    #[test]
    fn an_empty_variable_or_cat_means_no_pager() {
        assert_eq!(parsed(""), Pager::None);
        assert_eq!(parsed("cat"), Pager::None);
        assert_eq!(parsed("less -S"), Pager::Program(vec!["less".to_owned(), "-S".to_owned()]));
        let words = |text: &str| match at_end(parsed(text)) {
            Pager::Program(words) => words.join(" "),
            Pager::None => String::new(),
        };
        assert_eq!((words("/usr/bin/less -S"), words("more")), ("/usr/bin/less -S +G".to_owned(), "more".to_owned()));
    }
}
