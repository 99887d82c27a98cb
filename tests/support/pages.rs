//! The commands on the book's pages. Tests run the blocks of the language `sh` as they are.

use std::fs;
use std::path::Path;

/// A part of a page that begins with a heading of the second level.
pub struct Section {
    pub heading: String,
    pub text: String,
}

impl Section {
    /// The blocks of commands. One that begins with `# on HOST and HOST` is for these hosts.
    pub fn blocks(&self) -> Vec<&str> {
        self.text.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0).collect()
    }
}

/// `page`: the path in the book, without `.md`.
pub fn sections(page: &str) -> Vec<Section> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("docs/{page}.md"));
    let section = |part: &str| {
        let (heading, text) = part.split_once('\n').unwrap();
        Section { heading: heading.to_owned(), text: text.to_owned() }
    };
    fs::read_to_string(path).unwrap().split("\n## ").skip(1).map(section).collect()
}

pub fn section(page: &str, heading: &str) -> Section {
    let found = sections(page).into_iter().find(|section| section.heading == heading);
    found.unwrap_or_else(|| panic!("{page} has no section {heading:?}"))
}
