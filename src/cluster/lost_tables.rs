//! Lost tables that are copied from a backup into the running cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::printable::is_control_code;

/// The longest name of PostgreSQL, in bytes.
const LONGEST_NAME: usize = 63;

/// The free space that must remain after the copy, in bytes.
const RESERVE: u64 = 1 << 30;

/// Which tables to copy, and where to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableSelection {
    /// The tables, written as in a statement: `orders`, `shop.orders`, `"Odd name"`.
    #[serde(default)]
    pub tables: Vec<String>,
    /// All tables of this schema instead.
    #[serde(default)]
    pub schema: Option<String>,
    /// Their database. `None`: the only one, apart from `postgres`.
    #[serde(default)]
    pub dbname: Option<String>,
    /// Copy the whole database `dbname` instead. This needs `into_database`.
    #[serde(default)]
    pub whole: bool,
    /// The new schema for the tables.
    pub into: String,
    /// A new database for the copy. `None`: it goes into the database of the tables.
    #[serde(default)]
    pub into_database: Option<String>,
    /// The replica with the least free space, and that space in bytes. `None`: no replica has reported it.
    #[serde(default)]
    pub fullest_replica: Option<(String, u64)>,
}

impl TableSelection {
    /// Checks what can be checked without the cluster.
    ///
    /// # Errors
    ///
    /// Fails if nothing is selected, or if the new schema or database cannot have this name.
    pub fn check(&self) -> Result<(), String> {
        if [!self.tables.is_empty(), self.schema.is_some(), self.whole].into_iter().filter(|is| *is).count() != 1 {
            return Err("name either tables or a schema or a database".to_owned());
        }
        if self.whole && (self.dbname.is_none() || self.into_database.is_none()) {
            return Err("a whole database needs its name, and one for the copy".to_owned());
        }
        if let Some((one, other)) = self.namesakes() {
            return Err(format!(
                "{one} and {other} cannot be in one schema; recover them one by one, each with its own --into"
            ));
        }
        let is_name = |name: &str| (1..=LONGEST_NAME).contains(&name.len()) && !name.contains(is_control_code);
        if !is_name(&self.into) || self.into.starts_with("pg_") {
            return Err(format!("'{}' is not a valid name for the new schema", self.into));
        }
        match self.into_database.as_deref().filter(|name| !is_name(name)) {
            Some(name) => Err(format!("'{name}' is not a valid name for the new database")),
            None => Ok(()),
        }
    }

    /// Two tables with the same name in different schemas. Names with quotes are compared in the restored copy.
    fn namesakes(&self) -> Option<(&str, &str)> {
        let mut plain = self.tables.iter().filter(|name| !name.contains('"'));
        let mut seen = BTreeMap::new();
        plain.find_map(|name| {
            let (schema, table) = name.rsplit_once('.').unwrap_or(("public", name));
            let (other_schema, other) = *seen.entry(table.to_ascii_lowercase()).or_insert((schema, name.as_str()));
            (!other_schema.eq_ignore_ascii_case(schema)).then_some((other, name.as_str()))
        })
    }

    /// Checks the room for tables of this size in bytes. The leader also holds the file of `pg_dump`, and a replica
    /// some of the WAL.
    pub fn check_room(&self, bytes: u64, free_on_leader: Option<u64>) -> Result<(), String> {
        let leader = free_on_leader.map(|free| ("beside the restored copy".to_owned(), free, bytes.saturating_mul(2)));
        let replica = self.fullest_replica.as_ref();
        let replica = replica.map(|(name, free)| (format!("on {name}"), *free, bytes.saturating_add(bytes / 2)));
        for (place, free, needed) in leader.into_iter().chain(replica) {
            let needed = needed.saturating_add(RESERVE);
            if free < needed {
                let [needed, free, reserve] = [needed, free, RESERVE].map(|bytes| bytes >> 20);
                return Err(format!(
                    "the tables and a reserve of {reserve} MB need {needed} MB {place}, and {free} MB are free"
                ));
            }
        }
        Ok(())
    }
}

/// The tables that were copied into the running cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredTables {
    /// Their database.
    pub dbname: String,
    /// Each table, without its partitions.
    pub tables: Vec<RecoveredTable>,
    /// What depends on objects outside of these tables, and was not copied: `trigger t of shop.orders`.
    pub left_out: Vec<String>,
    /// What depended on these tables and is not in the cluster any more either: `view shop.large_orders`.
    #[serde(default)]
    pub also_gone: Vec<String>,
    /// The statements that create what is left out again, for the tables that are put back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub definitions: Vec<String>,
    /// What the operator must know besides, each as a sentence.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// A whole database was copied. `tables` is empty then.
    #[serde(default)]
    pub database: Option<RecoveredDatabase>,
}

/// A database that was copied into the running cluster. Both names are quoted if a statement needs that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredDatabase {
    /// The original.
    pub original: String,
    /// The copy.
    pub copy: String,
    /// Number of tables.
    pub tables: i64,
    /// Size in bytes.
    pub bytes: i64,
    /// The cluster still has a database with the name of the original.
    pub exists: bool,
    /// The roles that it names and the cluster lacks. Their permissions were not copied.
    pub missing_roles: Vec<String>,
    /// The statements that let those into the copy who could connect to the original.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<String>,
}

/// A table that was copied into the running cluster. All names are quoted if a statement needs that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredTable {
    /// The original, with its schema.
    pub original: String,
    /// The copy, with its schema.
    pub copy: String,
    /// The schema of the original.
    pub schema: String,
    /// Number of rows that have arrived, with those of its partitions and children.
    pub rows: i64,
    /// Size with indexes, in bytes.
    pub bytes: i64,
    /// The cluster still has a table with the name of the original.
    pub exists: bool,
    /// The statements that add the rows which the original lacks, or that put the copy in its place if it is gone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub statements: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_and_each_replica_need_room() {
        const GB: u64 = 1 << 30;
        let with = |free| TableSelection { fullest_replica: Some(("n2".to_owned(), free)), ..Default::default() };
        assert_eq!(with(4 * GB).check_room(2 * GB, Some(5 * GB)), Ok(()));
        assert_eq!(TableSelection::default().check_room(2 * GB, None), Ok(()));
        assert_eq!(
            with(4 * GB).check_room(2 * GB, Some(4 * GB)).unwrap_err(),
            "the tables and a reserve of 1024 MB need 5120 MB beside the restored copy, and 4096 MB are free"
        );
        assert_eq!(
            with(3 * GB).check_room(2 * GB, Some(5 * GB)).unwrap_err(),
            "the tables and a reserve of 1024 MB need 4096 MB on n2, and 3072 MB are free"
        );
    }

    #[test]
    fn tables_or_a_schema_are_selected() {
        let selected = |tables: &[&str], schema: Option<&str>, into: &str| {
            let tables = tables.iter().map(|name| (*name).to_owned()).collect();
            TableSelection { tables, schema: schema.map(str::to_owned), into: into.to_owned(), ..Default::default() }
                .check()
        };
        assert_eq!((selected(&["a"], None, "new"), selected(&[], Some("s"), "new")), (Ok(()), Ok(())));
        for wrong in [selected(&[], None, "new"), selected(&["a"], Some("s"), "new")] {
            assert!(wrong.unwrap_err().contains("either tables or a schema"));
        }
        assert!(selected(&["a.t", "B.T"], None, "new").unwrap_err().starts_with("a.t and B.T cannot be in one schema"));
        assert_eq!(selected(&["t", "public.t", "a.u"], None, "new"), Ok(()));
        for into in ["", "pg_new", "a\nb", &"x".repeat(64)] {
            assert!(selected(&["a"], None, into).unwrap_err().contains("not a valid name"), "{into}");
        }
    }
}
