//! The page of a repeated command: a heading, and the output with marks where it has changed.

use std::collections::BTreeSet;

use pgherd_config::difflib::changes;

/// The lines of a page, cut to the terminal's `size` in rows and columns. `before`: the output on the last page, empty
/// for the first one. Changed words are in reverse video, or their line has a star if there are no colours.
pub fn page(heading: &str, text: &str, before: &str, size: (u16, u16), is_styled: bool) -> Vec<String> {
    let (rows, columns) = (usize::from(size.0), usize::from(size.1));
    let before = console::strip_ansi_codes(before);
    let before: Vec<&str> = before.lines().collect();
    let (count, room) = (text.lines().count(), rows.saturating_sub(1));
    let shown = if count > room { room.saturating_sub(1) } else { count };
    let cut = |line: &str, columns: usize| console::truncate_str(line, columns, "").into_owned();
    let lines = text.lines().take(shown).map(|line| match changed_words(line, &before) {
        changed if changed.is_empty() => cut(line, columns),
        changed if is_styled => cut(&reversed(line, &changed), columns),
        _ => cut(line, columns.saturating_sub(3)) + "  *",
    });
    let more = (shown < count).then(|| cut(&format!("... {} more lines", count - shown), columns));
    [cut(heading, columns)].into_iter().chain(lines).chain(more).collect()
}

/// The numbers of the words that the line did not have before. The same line begins with the same word, for example
/// with a member's name. In a new line, every word is new.
fn changed_words(line: &str, before: &[&str]) -> BTreeSet<usize> {
    let line = console::strip_ansi_codes(line);
    if before.is_empty() || before.contains(&&*line) {
        return BTreeSet::new();
    }
    let new = words(&line);
    let old = before.iter().map(|old| words(old)).find(|old| old.first() == new.first()).unwrap_or_default();
    changes(&old, &new).iter().filter(|change| !change.is_equal).flat_map(|change| change.new.0..change.new.1).collect()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').filter(|word| !word.is_empty()).collect()
}

/// Shows these words of a coloured line in reverse video.
fn reversed(line: &str, changed: &BTreeSet<usize>) -> String {
    let mut numbers = 0..;
    let shown = line.split(' ').map(|word| {
        let is_word = !console::strip_ansi_codes(word).is_empty();
        let number = if is_word { numbers.next() } else { None };
        match number.filter(|number| changed.contains(number)) {
            // The end of a colour within the word also ends the reverse video.
            Some(_) => format!("\x1b[7m{}\x1b[27m", word.replace("\x1b[0m", "\x1b[0m\x1b[7m")),
            None => word.to_owned(),
        }
    });
    shown.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: (u16, u16) = (24, 80);

    #[test]
    fn changed_words_are_marked() {
        let before = "Cluster demo\npg1  leader   running\npg2  replica  \x1b[32mstreaming\x1b[0m";
        let after = "Cluster demo\npg1  leader   running\npg2  replica  \x1b[31mstopped\x1b[0m\npg3  replica";
        let lines = page("head", after, before, LARGE, true);
        assert_eq!(lines[..3], ["head", "Cluster demo", "pg1  leader   running"]);
        assert_eq!(lines[3], "pg2  replica  \x1b[7m\x1b[31mstopped\x1b[0m\x1b[7m\x1b[27m");
        assert_eq!(lines[4], "\x1b[7mpg3\x1b[27m  \x1b[7mreplica\x1b[27m");
        assert_eq!(page("head", "a b", "a c", LARGE, false), ["head", "a b  *"]);
        assert_eq!(page("head", "a b", "", LARGE, true), ["head", "a b"], "the first page has no marks");
        assert_eq!(page("head", "a   b", "a b", LARGE, true), ["head", "a   b"], "only the width has changed");
    }

    #[test]
    fn a_page_fits_the_terminal() {
        assert_eq!(page("heading", "first\nsecond\nthird", "", (3, 5), true), ["headi", "first", "... 2"]);
        assert_eq!(page("head", "1\n2", "", (3, 80), true), ["head", "1", "2"]);
        assert_eq!(page("head", "1", "2", (2, 4), false), ["head", "1  *"]);
    }
}
