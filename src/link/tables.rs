//! The tables of a side, and which of them a link carries.

use std::collections::{BTreeMap, BTreeSet};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;

use super::Link;
use super::database::{LinkDatabase, filled, listed};
use super::error::LinkError;
use pgherd_cluster::link::LinkSide;

/// A query for the rows of `pg_class` that belong to applications, with `nspname`.
pub(super) fn relations() -> String {
    filled(include_str!("relations.sql"), &[])
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct LinkColumn {
    pub(super) name: String,
    /// As in a statement.
    pub(super) type_name: String,
    pub(super) is_key: bool,
    /// The schema `pg_catalog` has its operator `=`, and its collation is deterministic.
    pub(super) is_builtin: bool,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct LinkTable {
    pub(super) oid: u32,
    schema: String,
    name: String,
    pub(super) owner: String,
    /// With `FORCE ROW LEVEL SECURITY`, its owner cannot read or write all rows.
    pub(super) forces_row_security: bool,
    /// The rights to read and write that its owner has given up.
    pub(super) owner_lacks: Vec<String>,
    /// A change may arrive that needs one of these rights.
    is_lack_felt: bool,
    /// Its owner may not use its schema.
    pub(super) is_schema_closed: bool,
    /// Schema and name of the partitioned tables above it.
    ancestors: Vec<(String, String)>,
    /// In the order of their names, without generated ones.
    pub(super) columns: Vec<LinkColumn>,
    pub(super) is_published: bool,
    pub(super) is_subscribed: bool,
}

/// By [`shown_name`].
pub(super) type LinkTables = BTreeMap<String, LinkTable>;

/// The name of a table in messages. Unlike that of `quote_ident`, it is the same in all versions.
pub(super) fn shown_name(schema: &str, name: &str) -> String {
    let is_plain = |text: &str| text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    [schema, name].map(|part| if is_plain(part) { part.to_owned() } else { escape_identifier(part) }).join(".")
}

impl LinkTable {
    /// Its name in a statement.
    pub(super) fn sql(&self) -> String {
        format!("{}.{}", self.schema_sql(), escape_identifier(&self.name))
    }

    pub(super) fn shown(&self) -> String {
        shown_name(&self.schema, &self.name)
    }

    pub(super) fn schema_sql(&self) -> String {
        escape_identifier(&self.schema)
    }

    /// Whether its owner lacks a right that a subscription needs.
    pub(super) fn has_unfit_owner(&self) -> bool {
        self.is_lack_felt || self.is_schema_closed
    }

    /// Whether a subscription cannot apply its changes as its owner.
    pub(super) fn limits_owner(&self) -> bool {
        self.forces_row_security || self.has_unfit_owner()
    }

    /// Why it [limits its owner](Self::limits_owner): the words after its name.
    pub(super) fn shown_limit(&self) -> String {
        if self.forces_row_security {
            "forces row security".to_owned()
        } else if self.is_schema_closed {
            "has an owner who may not use its schema".to_owned()
        } else {
            format!("has an owner who has given up {}", self.owner_lacks.join(", "))
        }
    }

    /// Whether `--exclude` means it with this text.
    fn is_named(&self, text: &str) -> bool {
        let names = self.ancestors.iter().map(|(schema, name)| (schema, name)).chain([(&self.schema, &self.name)]);
        names.into_iter().any(|(schema, name)| {
            let forms = [shown_name(schema, name), format!("{schema}.{name}")];
            forms.iter().any(|form| form == text || form.strip_prefix("public.") == Some(text))
        })
    }

    pub(super) fn key_columns(&self) -> impl Iterator<Item = &LinkColumn> {
        self.columns.iter().filter(|column| column.is_key)
    }

    pub(super) fn has_key(&self) -> bool {
        self.key_columns().next().is_some()
    }

    /// Whether the rows of both can be compared.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        self.columns.iter().map(|it| (&it.name, it.is_key)).eq(other.columns.iter().map(|it| (&it.name, it.is_key)))
    }
}

/// A constant of the type `oid[]`.
pub(super) fn oids<'t>(tables: impl IntoIterator<Item = &'t LinkTable>) -> String {
    format!("'{{{}}}'::oid[]", listed(tables.into_iter().map(|table| table.oid.to_string())))
}

/// `object`: the name of the link's publication.
pub(super) async fn all(database: &LinkDatabase, object: &str) -> Result<Vec<LinkTable>, LinkError> {
    among(database, &relations(), object).await
}

/// Like [`all`], for the rows of `pg_class` that a query returns.
pub(super) async fn among(database: &LinkDatabase, query: &str, object: &str) -> Result<Vec<LinkTable>, LinkError> {
    database.rows(&filled(include_str!("tables.sql"), &[query, &escape_literal(object)])).await
}

impl Link<'_> {
    /// A text that changes with a new table, column or sequence, and with the rights of roles. It is quickly read.
    pub(super) async fn catalog_version(&self, side: LinkSide) -> Result<String, LinkError> {
        self.on(side).value(&filled(include_str!("catalog_version.sql"), &[self.on(side).role_table().await?])).await
    }

    pub(super) fn is_excluded(&self, table: &LinkTable) -> bool {
        self.settings.borrow().excluded.iter().any(|text| table.is_named(text))
    }

    /// The tables of a side that are not excluded.
    pub(super) async fn tables(&self, side: LinkSide) -> Result<LinkTables, LinkError> {
        let tables = all(self.on(side), &self.object).await?.into_iter();
        Ok(tables.filter(|it| !self.is_excluded(it)).map(|it| (it.shown(), it)).collect())
    }

    pub(super) async fn both_tables(&self) -> Result<[LinkTables; 2], LinkError> {
        tokio::try_join!(self.tables(LinkSide::Source), self.tables(LinkSide::Target)).map(Into::into)
    }

    /// Fails for a text that names no table on any of these sides.
    pub(super) async fn check_names(&self, sides: &[LinkSide], texts: &[String]) -> Result<(), LinkError> {
        let mut unknown = BTreeSet::from_iter(texts);
        for side in sides {
            let mut tables = all(self.on(*side), &self.object).await?;
            tables.extend(self.on(*side).extension_tables().await?.into_values().map(|it| it.table));
            unknown.retain(|text| !tables.iter().any(|table| table.is_named(text)));
        }
        let Some(text) = unknown.first() else { return Ok(()) };
        let error = LinkError::usage(format!("--exclude: there is no table {text} that could be published"));
        Err(error.next("write it as SCHEMA.TABLE"))
    }
}

/// The tables of a publisher whose changes do not reach the other side.
pub(super) fn uncarried(tables: &[LinkTables; 2], from: LinkSide) -> Vec<&str> {
    let is_subscribed = |name: &str| tables[from.other()].get(name).is_some_and(|table| table.is_subscribed);
    let own = tables[from].iter().filter(|(name, table)| !table.is_published || !is_subscribed(name));
    own.map(|(name, _)| name.as_str()).collect()
}
