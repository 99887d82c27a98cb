//! YAML as PyYAML reads and writes it.
//!
//! Configuration files and values typed by operators were written for Patroni, which reads YAML 1.1 with PyYAML: `on`
//! and `yes` are booleans, `y` is a string, `010` is 8, `10:30` is 630, and the last of two equal keys counts. The
//! output of pgherdctl equals PyYAML's byte for byte. Therefore this module resolves and writes the values itself, and
//! leaves only the syntax to a parser crate.

mod read;
mod scalar;
mod write;

use std::collections::BTreeMap;

use serde_json::Value;

pub use scalar::float_repr;

/// Lines of the settings in a document, and keys whose value depends on the version of PyYAML or on their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceMap {
    /// Line of each key and list item, by its path: keys and indices joined by dots.
    pub lines: BTreeMap<String, usize>,
    /// Keys that occur more than once in a mapping: path, first line, last line. The last value counts. Several `<<`
    /// keys are all merged, and later ones take precedence; PyYAML 6.0.5 merges only the last one.
    pub repeated: Vec<(String, usize, usize)>,
    /// Keys to which the mappings in one merge list (`<<: [*a, *b]`) assign different values: path, line of the `<<`.
    /// The first mapping counts, as in the specification of YAML's merge key (<https://yaml.org/type/merge.html>) and
    /// in PyYAML; in PyYAML 6.0.4 the last one does.
    pub conflicting: Vec<(String, usize)>,
}

/// A syntax error, or a construct that configurations cannot contain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub struct YamlError {
    /// Line, starting at 1.
    pub line: usize,
    /// Column, starting at 1.
    pub column: usize,
    /// What is wrong.
    pub message: String,
}

/// Parses one document, or a single value from the command line (`-s key=TEXT`). An empty text is null.
///
/// The result is JSON. Dates, non-finite numbers and decimal integers of more than 64 bits stay strings; keys that are
/// not strings are converted.
///
/// # Errors
///
/// Fails on invalid syntax, on tags other than the standard ones (`!!str`, `!!int`, …), on a second document, on
/// nesting deeper than 100 levels, and if aliases repeat too much.
pub fn read(text: &str) -> Result<Value, YamlError> {
    read::document(text).map(|(value, _)| value)
}

/// Like [`read()`], but also returns where the settings are.
pub fn read_with_source_map(text: &str) -> Result<(Value, SourceMap), YamlError> {
    read::document(text)
}

/// Writes a value in block style, with lines folded at column 200 and a final newline.
pub fn write(value: &Value, sort_keys: bool) -> String {
    write::document(value, sort_keys, false)
}

/// Writes a value in flow style (`{a: 1, b: [x]}`) with a final newline.
pub fn write_flow(value: &Value, sort_keys: bool) -> String {
    write::document(value, sort_keys, true)
}

#[cfg(test)]
pub(crate) mod tests;
