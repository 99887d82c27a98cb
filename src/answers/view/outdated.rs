//! The indexes that may give wrong answers after an upgrade. Pure.

use pgherd_config::backup::shell_quote;

use super::{MembersView, Part};

/// So many indexes are named in a sentence.
const SHOWN: usize = 5;

/// Indexes that may give wrong answers.
pub struct OutdatedIndexes {
    /// A sentence without a full stop.
    pub text: String,
    /// What to do.
    pub next: String,
}

impl MembersView {
    /// `None`: this part of the cluster has none.
    pub fn outdated_indexes(&self, part: &Part) -> Option<OutdatedIndexes> {
        let work = part.later_work.as_ref().filter(|work| !work.outdated.is_empty() || !work.databases.is_empty())?;
        let (cluster, count) = (shell_quote(&self.cluster), work.outdated.len() + work.unnamed);
        let named = work.outdated.iter().take(SHOWN).map(|index| format!("{} in {}", index.name, index.database));
        let more = (count > SHOWN).then(|| format!("and {} more", count - SHOWN));
        let text = match named.chain(more).collect::<Vec<_>>().join(", ").as_str() {
            "" => format!(
                "since the upgrade, it is not known whether the indexes are right in {}",
                work.databases.keys().take(SHOWN).cloned().collect::<Vec<_>>().join(", ")
            ),
            names => format!("since the upgrade, indexes may give wrong answers until they are rebuilt: {names}"),
        };
        let next = match work.given_up().next() {
            Some(index) => {
                format!(
                    "pgherdctl query {cluster} -d {} -c {}",
                    shell_quote(&index.database),
                    shell_quote(&index.reindex())
                )
            }
            None => "the leader does that by itself; its log names what fails".to_owned(),
        };
        Some(OutdatedIndexes { text, next })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::fixtures::{cluster, shown};

    #[test]
    fn only_the_work_on_the_present_data_is_shown() {
        let index = |name: &str| json!({"database": "my shop", "name": name, "file": 1, "is_concurrent": true});
        let many: Vec<_> = ["a", "b", "c", "d", "e", "f"].map(index).into();
        let pending = json!({"my shop": {}});
        for (to_id, later, expected) in [
            ("2", json!({"lacks_statistics": true}), None),
            ("3", json!({"outdated": [index("a")]}), None),
            ("2", json!({"databases": pending}), Some(("are right in my shop", "by itself"))),
            ("2", json!({"databases": pending, "outdated": many, "unnamed": 2}), Some(("and 3 more", "by itself"))),
            ("2", json!({"outdated": [index("a")]}), Some(("a in my shop", "-d 'my shop' -c 'REINDEX INDEX CONC"))),
        ] {
            let id = |last: &str| format!("771026718438591667{last}");
            let record = json!({"from_id": id("1"), "to_id": id(to_id), "version": 18, "later": later});
            let view = shown(cluster(&["a"], json!({"upgrade": record})).with(|view| view.initialize = Some(id("2"))));
            let found = view.outdated_indexes(&view.parts[0]);
            assert_eq!(found.is_some(), expected.is_some(), "{later}");
            for (found, (text, next)) in found.iter().zip(expected) {
                assert!(found.text.ends_with(text) && found.next.contains(next), "{}: {}", found.text, found.next);
            }
        }
    }
}
