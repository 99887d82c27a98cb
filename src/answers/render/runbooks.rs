//! Renders `runbook`: the list of symptoms, or one page for a terminal.

use regex_lite::{Captures, Regex};

use super::answers::{header, shown, wrapped};
use super::pgherdctl::{self, Shade};
use super::{Format, TermStyle};
use crate::documents::{RunbookEntry, RunbookList};

/// Renders the names with their symptoms, or the whole page if there is only one.
pub fn list(list: &RunbookList, format: Format, style: TermStyle) -> String {
    let pretty = match list.runbooks.as_slice() {
        [only] => page(&only.text, style),
        all => {
            let line = |it: &RunbookEntry| format!("{:<21}{}\n", it.name.name(), it.title);
            String::from_iter(all.iter().map(line)) + "next: pgherdctl runbook NAME"
        }
    };
    let rows = list.runbooks.iter().map(|it| vec![it.name.name().to_owned(), it.title.clone()]);
    let tsv = std::iter::once(header(["name", "title"])).chain(rows).collect();
    shown(list, format, pretty, tsv, list.runbooks.iter().map(|it| it.name.name()).collect())
}

/// Each paragraph of a runbook is one line. Commands are not wrapped, so that they can be copied.
fn page(markdown: &str, style: TermStyle) -> String {
    let link = Regex::new(r"\[([^\]]*)\]\((\.\./)?([^)]*)\.md[^)]*\)").expect("the pattern is valid");
    let target = |found: &Captures<'_>| match found.get(2) {
        Some(_) => format!("{} (book: {}.html)", &found[1], &found[3]),
        None => format!("{} (runbook {})", &found[1], &found[3]),
    };
    let (mut lines, mut is_code) = (Vec::new(), false);
    for line in markdown.lines() {
        if line.starts_with("```") {
            is_code = !is_code;
        } else if is_code {
            lines.push(format!("    {line}"));
        } else if line.starts_with('#') {
            lines.push(pgherdctl::styled(line, Shade::Strong, style));
        } else {
            let text = link.replace_all(line, target).replace("**", "");
            lines.push(wrapped("", &text, if line.starts_with("* ") { 2 } else { 0 }, style));
        }
    }
    let end = "This page has the names of a cluster `demo` with the hosts `host1` to `host3`: put in yours. Run the \
               commands as root. The book is /usr/share/doc/pgherd/book.";
    format!("{}\n\n{}", lines.join("\n"), wrapped("", end, 0, style))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_keeps_its_commands_whole_and_names_the_targets_of_its_links() {
        let command = format!("echo {}'[a](b.md)' **", "x ".repeat(60));
        let markdown = format!("**Stop.** See [one](disk-full.md#check), [two](../hosts.md).\n```sh\n{command}\n```");
        let shown = page(&markdown, TermStyle { width: Some(80), ..TermStyle::default() });
        let expected = format!("Stop. See one (runbook disk-full), two (book: hosts.html).\n    {command}\n");
        assert!(shown.starts_with(&expected), "{shown}");
    }
}
