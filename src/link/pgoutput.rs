//! Reads the first transaction in the output of a slot (PostgreSQL manual, "Logical Replication Message Formats").

use std::collections::BTreeMap;

use bytes::Buf as _;

use super::tables::shown_name;

/// By column. `None`: NULL, or a long value that has not changed.
pub(super) type SentRow = BTreeMap<String, Option<String>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct SentChange {
    pub(super) table: String,
    /// It has at least the key. `None`: the row is inserted.
    pub(super) old: Option<SentRow>,
    /// `None`: the row is deleted.
    pub(super) new: Option<SentRow>,
}

fn name(rest: &mut &[u8]) -> Option<String> {
    let (text, after) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
    *rest = &after[1..];
    String::from_utf8(text.to_vec()).ok()
}

fn relation(mut rest: &[u8]) -> Option<(String, Vec<String>)> {
    let table = shown_name(&name(&mut rest)?, &name(&mut rest)?);
    let (_identity, count) = (rest.try_get_u8().ok()?, rest.try_get_u16().ok()?);
    let column = |_| {
        let (_flags, name, _type) = (rest.try_get_u8().ok()?, name(&mut rest)?, rest.try_get_u64().ok()?);
        Some(name)
    };
    Some((table, (0..count).map(column).collect::<Option<_>>()?))
}

fn row(rest: &mut &[u8], columns: &[String]) -> Option<SentRow> {
    let (_kind, count) = (rest.try_get_u8().ok()?, rest.try_get_u16().ok()?);
    let value = |name: &String| {
        if rest.try_get_u8().ok()? != b't' {
            return Some((name.clone(), None));
        }
        let length = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        Some((name.clone(), Some(String::from_utf8(rest.split_off(..length)?.to_vec()).ok()?)))
    };
    columns.get(..usize::from(count))?.iter().map(value).collect()
}

/// The changes up to the first commit that has some, or up to a `TRUNCATE`. `None`: a message is invalid.
pub(super) fn first_transaction(messages: &[Vec<u8>]) -> Option<Vec<SentChange>> {
    let (mut relations, mut changes) = (BTreeMap::new(), Vec::new());
    for message in messages {
        let (kind, mut rest) = message.split_first()?;
        match kind {
            b'C' if !changes.is_empty() => break,
            b'T' => break,
            b'R' => drop(relations.insert(rest.try_get_u32().ok()?, relation(rest)?)),
            b'I' | b'U' | b'D' => {
                let (table, columns) = relations.get(&rest.try_get_u32().ok()?)?;
                let first = row(&mut rest, columns)?;
                let last = if rest.is_empty() { first.clone() } else { row(&mut rest, columns)? };
                let (old, new) = ((*kind != b'I').then_some(first), (*kind != b'D').then_some(last));
                changes.push(SentChange { table: table.clone(), old, new });
            }
            _ => {}
        }
    }
    Some(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELATION: &[u8] = b"R\0\0\0\x07s\0T\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";
    const INSERT: &[u8] = b"I\0\0\0\x07N\0\x01n";
    const UPDATE: &[u8] = b"U\0\0\0\x07K\0\x01t\0\0\0\x011N\0\x01t\0\0\0\x012";
    const DELETE: &[u8] = b"D\0\0\0\x07O\0\x01u";

    /// An input has `|` between its messages.
    #[test]
    fn fuzz_pgoutput() {
        let examples = [INSERT, UPDATE, DELETE].map(|change| [b"B", RELATION, change, b"C"].join(&b'|'));
        pgherd_testing::fuzz::run("pgoutput", examples, |input| {
            let messages = Vec::from_iter(input.split(|byte| *byte == b'|').map(<[u8]>::to_vec));
            format!("{:?}", first_transaction(&messages))
        });
    }

    #[test]
    fn only_the_first_transaction_with_changes_is_read() {
        let messages = [&b"B"[..], b"C", b"B", RELATION, UPDATE, b"C", INSERT].map(<[u8]>::to_vec);
        let row = |id: &str| Some(SentRow::from([("id".to_owned(), Some(id.to_owned()))]));
        let expected = SentChange { table: "s.\"T\"".to_owned(), old: row("1"), new: row("2") };
        assert_eq!(first_transaction(&messages), Some(vec![expected]));
        for length in 0..RELATION.len() {
            assert_eq!(first_transaction(&[RELATION[..length].to_vec()]), None);
        }
        assert_eq!(first_transaction(&[RELATION.to_vec(), UPDATE[..UPDATE.len() - 1].to_vec()]), None);
    }
}
