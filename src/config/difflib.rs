//! Compares sequences with the algorithm of Python's `difflib`, so that diffs have the same hunks as `patronictl`'s.

use std::collections::BTreeMap;

/// A common run of items: its start in the old and in the new sequence, and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Block {
    a: usize,
    b: usize,
    size: usize,
}

/// One change between two sequences, or a run without a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Whether both ranges have the same items.
    pub is_equal: bool,
    /// Range in the old sequence: start and end (exclusive).
    pub old: (usize, usize),
    /// Range in the new sequence: start and end (exclusive).
    pub new: (usize, usize),
}

/// All common runs. Finds the longest one first, the earliest of several, then those to its left and right.
fn blocks<T: Ord>(old: &[T], new: &[T]) -> Vec<Block> {
    let mut positions: BTreeMap<&T, Vec<usize>> = BTreeMap::new();
    for (j, item) in new.iter().enumerate() {
        positions.entry(item).or_default().push(j);
    }
    let mut found = Vec::new();
    let mut todo = vec![((0, old.len()), (0, new.len()))];
    while let Some((a, b)) = todo.pop() {
        let block = longest(old, &positions, a, b);
        if block.size > 0 {
            todo.push(((a.0, block.a), (b.0, block.b)));
            todo.push(((block.a + block.size, a.1), (block.b + block.size, b.1)));
            found.push(block);
        }
    }
    found.sort_by_key(|block| (block.a, block.b));
    found
}

fn longest<T: Ord>(old: &[T], positions: &BTreeMap<&T, Vec<usize>>, a: (usize, usize), b: (usize, usize)) -> Block {
    let mut best = Block { a: a.0, b: b.0, size: 0 };
    // For each position in `new`: length of the common run that ends there and at the previous item of `old`.
    let mut lengths: BTreeMap<usize, usize> = BTreeMap::new();
    for (i, item) in old.iter().enumerate().take(a.1).skip(a.0) {
        let mut next = BTreeMap::new();
        let candidates = positions.get(item).map(Vec::as_slice).unwrap_or_default();
        for &j in candidates.iter().filter(|j| (b.0..b.1).contains(*j)) {
            let size = j.checked_sub(1).and_then(|j| lengths.get(&j)).copied().unwrap_or(0) + 1;
            next.insert(j, size);
            if size > best.size {
                best = Block { a: i + 1 - size, b: j + 1 - size, size };
            }
        }
        lengths = next;
    }
    best
}

/// The changes from `old` to `new`, in order. The ranges cover both sequences.
pub fn changes<T: Ord>(old: &[T], new: &[T]) -> Vec<Change> {
    let mut changes = Vec::new();
    let (mut i, mut j) = (0, 0);
    let end = Block { a: old.len(), b: new.len(), size: 0 };
    for block in blocks(old, new).into_iter().chain([end]) {
        if i < block.a || j < block.b {
            changes.push(Change { is_equal: false, old: (i, block.a), new: (j, block.b) });
        }
        (i, j) = (block.a + block.size, block.b + block.size);
        if block.size > 0 {
            changes.push(Change { is_equal: true, old: (block.a, i), new: (block.b, j) });
        }
    }
    merged(changes)
}

/// Joins adjacent runs without a change.
fn merged(changes: Vec<Change>) -> Vec<Change> {
    let mut result: Vec<Change> = Vec::new();
    for change in changes {
        match result.last_mut() {
            Some(last) if last.is_equal && change.is_equal => {
                (last.old.1, last.new.1) = (change.old.1, change.new.1);
            }
            _ => result.push(change),
        }
    }
    result
}

/// Similarity of two words from 0 to 1, as `SequenceMatcher.ratio`.
fn ratio(a: &str, b: &str) -> f64 {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    let total = a.len() + b.len();
    let common: usize = blocks(&a, &b).iter().map(|block| block.size).sum();
    if total == 0 { 1.0 } else { 2.0 * common as f64 / total as f64 }
}

/// The known word that is most similar to `word`, if its ratio is at least 0.6, the default of
/// `difflib.get_close_matches`.
pub fn close_match<'a>(word: &str, known: &'a [String]) -> Option<&'a str> {
    closest(word, known.iter().map(String::as_str), 0.6)
}

/// The known word that is most similar to `word`, if its ratio is at least `cutoff`.
pub(super) fn closest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>, cutoff: f64) -> Option<&'a str> {
    // Such a word cannot reach the cutoff, and its ratio would take long.
    let is_short = |other: &&str| word.chars().count() as f64 * cutoff <= 2.0 * other.len() as f64;
    let scored = known.into_iter().filter(is_short).map(|other| (ratio(other, word), other));
    scored.filter(|(ratio, _)| *ratio >= cutoff).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, other)| other)
}

/// The most similar known word as a question. `None` if several are equally similar, as `pg1` and `pg2` are to `pg9`.
pub fn did_you_mean(word: &str, known: &[String]) -> Option<String> {
    let meant = close_match(word, known)?;
    let best = ratio(meant, word);
    let is_alone = known.iter().filter(|other| ratio(other, word) >= best).count() == 1;
    is_alone.then(|| format!("did you mean {meant}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_match_needs_a_similar_word() {
        let known = ["topology", "failover", "list"].map(str::to_owned);
        assert_eq!(close_match("topo", &known), Some("topology"));
        assert_eq!(close_match("nosuchcommand", &known), None);
    }

    #[test]
    fn changes_cover_both_sequences() {
        let found = changes(&['a', 'b', 'c', 'd'], &['a', 'x', 'c', 'd', 'e']);
        let change = |is_equal, old, new| Change { is_equal, old, new };
        let expected = [
            change(true, (0, 1), (0, 1)),
            change(false, (1, 2), (1, 2)),
            change(true, (2, 4), (2, 4)),
            change(false, (4, 4), (4, 5)),
        ];
        assert_eq!(found, expected);
    }
}
