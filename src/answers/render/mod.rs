//! Renders views as text. No I/O and no clock. Colours are used only if the caller requests them.

use clap::ValueEnum;
use clap::builder::PossibleValue;

pub mod answers;
pub mod citus;
pub mod conditions;
pub mod diff;
pub mod events;
pub mod fleet;
pub mod grid;
pub mod history;
pub mod incident;
pub mod links;
pub mod logins;
pub mod members;
pub mod migration;
pub mod operations;
pub mod page;
pub mod past;
pub mod pgherdctl;
pub mod psycopg;
pub mod python;
pub mod rows;
pub mod runbooks;
pub mod services;
pub mod tree;
pub mod yaml;

/// `--format` of the commands that show tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// A table for humans.
    #[default]
    Pretty,
    /// Tab-separated lines with a header.
    Tsv,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// YAML, another spelling.
    Yml,
    /// Names only, one per line. `patronictl` has no such format.
    #[value(skip)]
    Name,
}

/// The value of `--format` for [`Format::Name`].
const NAME: &str = "name";

impl Format {
    /// Parses a value of `pgherdctl`'s `--format`.
    pub fn of(word: &str) -> Option<Self> {
        if word == NAME { Some(Self::Name) } else { Self::from_str(word, true).ok() }
    }

    /// All values of `pgherdctl`'s `--format`, with their help texts.
    pub fn words() -> Vec<PossibleValue> {
        let shared = Self::value_variants().iter().filter_map(Self::to_possible_value);
        let names = "One name per line: the members that are shown or changed, otherwise the cluster";
        shared.chain([PossibleValue::new(NAME).help(names)]).collect()
    }

    /// Whether the format is a structured document (JSON or YAML).
    pub fn is_document(self) -> bool {
        matches!(self, Self::Json | Self::Yaml | Self::Yml)
    }
}

/// What the terminal supports, and the time to which ages in a table refer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TermStyle {
    /// Width of the terminal in columns. `None`: lines may have any length.
    pub width: Option<u16>,
    /// Whether colours may be used.
    pub styled: bool,
    /// Whether names may be links. Only a terminal hides their addresses.
    pub has_links: bool,
    /// Current time in seconds since the Unix epoch. 0 if unknown.
    pub now: i64,
}
