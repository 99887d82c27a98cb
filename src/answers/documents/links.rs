//! The documents of `link list` and `link compare`.

use serde::Serialize;

use super::Document;

/// The links of a cluster: `link list`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkList {
    /// The cluster.
    pub cluster: String,
    /// In the order of their names.
    pub links: Vec<LinkEntry>,
    /// A sentence for each database that is the source of another cluster's link, or cannot be read.
    pub remarks: Vec<String>,
}

impl Document for LinkList {
    const KIND: &'static str = "LinkList";
}

/// A link.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkEntry {
    /// Its name, which is that of the database in the cluster.
    pub link: String,
    /// The side that had the database first.
    pub source: LinkSideEntry,
    /// The cluster.
    pub target: LinkSideEntry,
    /// With two directions, that of the worse one.
    pub state: LinkStateWord,
    /// How long a change has just taken; null unless the state is `streaming`.
    pub lag_seconds: Option<f64>,
    /// The WAL that a subscriber has not confirmed.
    pub lag_bytes: Option<u64>,
    /// The values of `--exclude`.
    pub excluded: Vec<String>,
    /// What is wrong. With any, the exit code is 1.
    pub problems: Vec<LinkRemark>,
    /// What else there is to know.
    pub remarks: Vec<LinkRemark>,
}

/// A side of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkSideEntry {
    /// A cluster or a host.
    pub name: String,
    /// Whether applications are to write there.
    pub is_writer: bool,
    /// Whether the link loses and adds no row if this side changes its leader.
    pub survives_failover: Option<bool>,
    /// The rows that have lost a conflict, and are kept on this side; null without `--last-wins`.
    pub conflicts: Option<usize>,
}

/// A sentence about a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkRemark {
    /// What was found.
    pub text: String,
    /// What helps.
    pub next: Option<String>,
}

/// What a link does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum LinkStateWord {
    /// A change has arrived within two seconds.
    Streaming,
    /// The subscription runs, and changes take longer.
    Behind,
    /// The subscription does not run.
    Stopped,
    /// `link create` is not complete.
    Copying,
    /// A cut-over has begun, and has not decided.
    Closing,
    /// A cut-over has decided, and is not complete.
    CutOver,
    /// A cut-over has left no way back.
    Ended,
    /// The source cannot be used.
    Unknown,
}

/// How the rows of a link's sides differ: `link compare`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkComparison {
    /// The cluster.
    pub cluster: String,
    /// The name of the link.
    pub link: String,
    /// The number of tables in which all rows are equal.
    pub equal_tables: usize,
    /// The other tables.
    pub differences: Vec<TableDifference>,
    /// The values of `--exclude`. These tables are not compared.
    pub excluded: Vec<String>,
    /// What helps; null if the comparison allows a cut-over.
    pub next: Option<String>,
}

impl Document for LinkComparison {
    const KIND: &'static str = "LinkComparison";
}

/// A table that was not seen to be equal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TableDifference {
    /// With its schema.
    pub table: String,
    /// The number of rows that differ, or that one side lacks.
    pub different_rows: usize,
    /// The number of rows that changed on both sides whenever they were read.
    pub undecided_rows: usize,
    /// Only the first 50,000 suspected rows were examined.
    pub is_incomplete: bool,
    /// Up to 20 of the rows that differ.
    pub rows: Vec<RowDifference>,
}

/// A row that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RowDifference {
    /// Such as `(id)=(7)`.
    pub key: String,
    /// The side that lacks it; null if both have it.
    pub missing_on: Option<String>,
}
