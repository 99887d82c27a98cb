//! The table of contents of a dump, as `pg_restore --list` writes it, and its division into runs of `pg_restore`.

use std::collections::{BTreeSet, HashMap};

/// A run has at most so many entries, unless a superuser loads them all or nothing. Handing their objects over locks
/// them all, and `pg_restore` writes some lines for each, of which only the end is kept.
const RUN_LENGTH: usize = 200;

/// Entries of these kinds may fail: they hold no table data and restrict no access. The output names each failure.
const DISPENSABLE: [&str; 7] = [
    "INDEX ",
    "CONSTRAINT ",
    "FK CONSTRAINT ",
    "CHECK CONSTRAINT ",
    "STATISTICS ",
    "MATERIALIZED VIEW DATA ",
    "COMMENT ",
];

/// Kinds that nothing else in their section needs. They follow the others, so that they do not divide a run.
const POSTPONED: [&str; 5] = ["ACL ", "DEFAULT ACL ", "COMMENT ", "SECURITY LABEL ", "SEQUENCE OWNED BY "];

/// A line such as `214; 1259 16385 TABLE public orders app`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TocEntry {
    pub id: u32,
    /// The OIDs of the catalogue and of the object; 0: there is none.
    oids: (u32, u32),
    /// Kind, schema, name and owner, without quotes.
    text: String,
}

impl TocEntry {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (id, rest) = line.split_once("; ")?;
        let mut words = rest.splitn(3, ' ');
        let oids = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some(Self { id: id.parse().ok()?, oids, text: words.next()?.to_owned() })
    }

    pub(super) fn is_permission(&self) -> bool {
        self.text.starts_with("ACL ")
    }

    fn is_one_of(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.text.starts_with(kind))
    }

    /// For the operator: without the owner.
    pub(super) fn name(&self) -> &str {
        self.text.rsplit_once(' ').map_or(&self.text, |(name, _)| name)
    }

    pub(super) fn key(&self) -> String {
        key(&match self.oids {
            (0, table) if self.text.starts_with("TABLE DATA ") => format!("TABLE DATA {table}"),
            (0, _) => self.text.clone(),
            (class, object) => format!("{class} {object}"),
        })
    }
}

/// What is the same in the list and in the result of a query: the list has the encoding of the database, and blanks for
/// line breaks.
pub(super) fn key(text: &str) -> String {
    text.replace(['\n', '\r'], " ").chars().filter(char::is_ascii).collect()
}

/// What an entry needs that a superuser must not load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Delegation {
    /// The role whose rights its code may have. `None`: no role's.
    pub owner: Option<String>,
    /// Permissions as in a `GRANT`: `INSERT ON public.orders`.
    pub grants: BTreeSet<String>,
}

/// The entries for one `pg_restore`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub entries: Vec<TocEntry>,
    /// `None`: a superuser loads them.
    pub delegation: Option<Delegation>,
    /// Entries may fail.
    pub is_dispensable: bool,
}

/// Divides the entries of one section. `is_ordered`: they may need earlier ones.
pub(super) fn runs(mut entries: Vec<TocEntry>, delegated: &HashMap<String, Delegation>, is_ordered: bool) -> Vec<Run> {
    let delegation = |entry: &TocEntry| delegated.get(&entry.key());
    match is_ordered {
        true => entries.sort_by_key(|entry| entry.is_one_of(&POSTPONED)),
        false => entries.sort_by_cached_key(|entry| delegation(entry).map(|it| it.owner.clone())),
    }
    let mut runs: Vec<Run> = Vec::new();
    for entry in entries {
        let (needed, is_dispensable) = (delegation(&entry), entry.is_one_of(&DISPENSABLE));
        let fits = |run: &&mut Run| {
            let has_room = run.entries.len() < RUN_LENGTH || (needed.is_none() && !is_dispensable);
            let is_same = run.delegation.as_ref().map(|it| &it.owner) == needed.map(|it| &it.owner);
            has_room && is_same && run.is_dispensable == is_dispensable
        };
        let Some(run) = runs.last_mut().filter(fits) else {
            runs.push(Run { entries: vec![entry], delegation: needed.cloned(), is_dispensable });
            continue;
        };
        run.entries.push(entry);
        if let Some((all, needed)) = run.delegation.as_mut().zip(needed) {
            all.grants.extend(needed.grants.iter().cloned());
        }
    }
    runs
}

/// The entries that have failed according to the output of `pg_restore --verbose`, with the server's words.
pub(super) fn failures(output: &str) -> Vec<(u32, &str)> {
    let (mut found, mut entry) = (Vec::new(), None);
    for line in output.lines() {
        if let Some(rest) = line.strip_prefix("pg_restore: from TOC entry ") {
            entry = rest.split(';').next().and_then(|id| id.parse().ok());
        } else if let Some(rest) = line.strip_prefix("pg_restore: error: ") {
            let why = rest.split_once("ERROR:").map_or(rest, |(_, why)| why).trim();
            found.extend(entry.take().map(|id| (id, why)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn divided(list: &str, is_ordered: bool) -> Vec<(Vec<u32>, Option<Option<String>>, bool)> {
        let by = |owner: Option<&str>| Delegation { owner: owner.map(str::to_owned), ..Delegation::default() };
        let delegated = HashMap::from([
            (key("1259 20"), by(Some("app"))),
            (key("TABLE ATTACH public Bü\ncher app"), by(Some("app"))),
            (key("TABLE DATA 20"), by(Some("app"))),
            (key("TABLE DATA 22"), by(None)),
        ]);
        let runs = runs(list.lines().filter_map(TocEntry::parse).collect(), &delegated, is_ordered);
        let ids = |run: &Run| run.entries.iter().map(|entry| entry.id).collect();
        runs.into_iter().map(|run| (ids(&run), run.delegation.map(|it| it.owner), run.is_dispensable)).collect()
    }

    #[test]
    fn entries_of_one_owner_share_a_run() {
        let app = || Some(Some("app".to_owned()));
        let definitions = "; Archive created at 1\n1; 2615 5 SCHEMA - s app\n2; 1259 20 TABLE public t app\n\
                           3; 0 0 ACL public TABLE t app\n4; 0 0 TABLE ATTACH public B\u{fffd} cher app\n\
                           5; 1259 21 INDEX public i app";
        assert_eq!(
            divided(definitions, true),
            [(vec![1], None, false), (vec![2, 4], app(), false), (vec![5], None, true), (vec![3], None, false)]
        );
        let data = "1; 0 20 TABLE DATA public t app\n2; 0 21 TABLE DATA public u app\n3; 0 22 TABLE DATA public v dba\n\
                    4; 0 20 ROW SECURITY public t app";
        assert_eq!(
            divided(data, false),
            [(vec![2, 4], None, false), (vec![3], Some(None), false), (vec![1], app(), false)]
        );
    }

    #[test]
    fn failed_entries_are_read_from_the_output() {
        let output = "pg_restore: creating INDEX \"public.i\"\npg_restore: while PROCESSING TOC:\n\
                      pg_restore: from TOC entry 7; 1259 21 INDEX i app\n\
                      pg_restore: error: could not execute query: ERROR:  function f(text) does not exist\nLINE 1: x";
        assert_eq!(failures(output), [(7, "function f(text) does not exist")]);
    }
}
