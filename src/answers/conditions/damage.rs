//! Whether pages, indexes and transaction IDs are sound.

use super::facts::{Facts, some};
use super::found::Found;
use super::kind::{Kind, kinds};
use crate::answers::all_of;
use crate::view::{Part, Step, counted};

/// From this age of the oldest transaction on, vacuum is behind. PostgreSQL refuses writes after about 2.1 billion.
const OLD_TRANSACTIONS: u64 = 1_000_000_000;
const CRITICAL_TRANSACTIONS: u64 = 1_600_000_000;
/// So many indexes are named in a sentence.
const SHOWN: usize = 5;

kinds! {
    /// PostgreSQL has read pages with wrong checksums.
    PAGES_DAMAGED = Kind::risk("checksums").critical().metric(true);
    /// Pages have no checksums, so damage is not noticed.
    NO_CHECKSUMS = Kind::doubt("checksums");
    /// The oldest transaction that is not frozen is a billion transactions old. It is critical from 1.6 billion on.
    WRAPAROUND_NEAR = Kind::risk("wraparound").metric(true);
    /// A collation has another version than when its database or index was created.
    COLLATION_CHANGED = Kind::risk("collation").metric(true);
    /// After an upgrade, indexes may give wrong answers until they are rebuilt.
    INDEXES_OUTDATED = Kind::fault("indexes");
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    facts.view.parts.iter().for_each(|part| indexes(facts, part, found));
    let Some(age) = facts.healths().map(|(_, health)| health.xid_age.max(health.multixact_age)).max() else { return };
    let text = format!(
        "the oldest transaction that is not frozen was {} million transactions ago; PostgreSQL refuses writes after \
         2100 million",
        age / 1_000_000
    );
    found.setup("wraparound", &text).value(age as f64).limit(OLD_TRANSACTIONS as f64);
    if age >= OLD_TRANSACTIONS {
        let vacuum = Step::run(&["vacuumdb", "--all"]).lead("as the superuser, on the leader");
        let condition = found.raise(WRAPAROUND_NEAR, text).critical_if(age >= CRITICAL_TRANSACTIONS);
        condition.next(vacuum.remark("open transactions, prepared ones and slots can prevent its effect"));
    }
    found.setup("checksums", "no page with a wrong checksum was read");
    let damaged = facts.healths().filter(|(_, health)| health.checksum_failures > 0);
    if let Some(damaged) = some(damaged.map(|(name, it)| format!("{name} ({})", counted(it.checksum_failures, "page"))))
    {
        let text = format!("PostgreSQL has read pages with wrong checksums on {}", all_of(&damaged));
        let advice =
            "test the disk; clone a damaged replica with `reinit`, and switch over from a damaged leader first";
        found.raise(PAGES_DAMAGED, text).say(advice);
    } else if let Some(names) = facts.servers_with(|health| !health.has_checksums) {
        let text = format!("pages have no checksums on {}, so damage is not noticed", all_of(&names));
        found
            .raise(NO_CHECKSUMS, text)
            .say("pg_checksums --enable adds them while a server is stopped; replicas first");
    }
    let changed = facts.healths().filter(|(_, health)| !health.changed_collations.is_empty());
    if let Some(changed) = some(changed.map(|(name, it)| format!("{} on {name}", it.changed_collations.join(", ")))) {
        let text = "indexes may give wrong answers, because the collation has another version now";
        found.raise(COLLATION_CHANGED, text).because(Some(&changed.join("; "))).say(
            "give all hosts the same libraries; then run REINDEX DATABASE, ALTER DATABASE … REFRESH COLLATION \
             VERSION, and ALTER COLLATION … REFRESH VERSION for those of columns",
        );
    }
}

fn indexes(facts: &Facts<'_>, part: &Part, found: &mut Found) {
    let Some(work) = part.later_work.as_ref().filter(|it| !it.outdated.is_empty() || !it.databases.is_empty()) else {
        return;
    };
    let count = work.outdated.len() + work.unnamed;
    let named = work.outdated.iter().take(SHOWN).map(|index| format!("{} in {}", index.name, index.database));
    let more = (count > SHOWN).then(|| format!("and {} more", count - SHOWN));
    let text = match some(named.chain(more)) {
        None => format!(
            "since the upgrade, it is not known whether the indexes are right in {}",
            Vec::from_iter(work.databases.keys().take(SHOWN).cloned()).join(", ")
        ),
        Some(names) => {
            format!("since the upgrade, indexes may give wrong answers until they are rebuilt: {}", names.join(", "))
        }
    };
    found.raise(INDEXES_OUTDATED, text).within(part).next(match work.given_up().next() {
        Some(index) => facts.view.target(part).sql_in(&index.database, &[&index.reindex()]),
        None => Step::say("the leader does that by itself; its log names what fails"),
    });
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
            ("2", json!({"outdated": [index("a")]}), Some(("a in my shop", "-d 'my shop' -- -c 'REINDEX INDEX CONC"))),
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
