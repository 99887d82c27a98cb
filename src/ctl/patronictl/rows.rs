//! The result of a query in patronictl's formats.

use std::cell::RefCell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value as Json};

use super::python;
use pgherd_answers::render::rows::{Value, pretty, tsv};
use pgherd_answers::render::yaml;
use pgherd_config::yaml::float_repr;

/// Renders without the final newline. `None`: `patronictl` prints nothing for an unknown format.
/// If `columns` is empty, `rows` are messages and not data.
///
/// # Errors
///
/// Fails, with Python's error message, if a value has no counterpart in the format.
pub(super) fn render(
    columns: &[String],
    rows: &[Vec<Value>],
    format: &str,
    delimiter: &str,
) -> Result<Option<String>, String> {
    Ok(match format {
        "tsv" => (!(columns.is_empty() && rows.is_empty())).then(|| tsv(columns, rows, delimiter)),
        "pretty" => {
            if rows.first().is_some_and(Vec::is_empty) {
                return Err("max() arg is an empty sequence".to_owned());
            }
            Some(pretty(columns, rows))
        }
        "json" => {
            let failed = |class| format!("Object of type {class} is not JSON serializable");
            let placeholders = Placeholders::default();
            let document = objects(columns, rows, |value| placeholders.json(value)).map_err(failed)?;
            Some(placeholders.in_json(python::json(&document)))
        }
        "yaml" | "yml" => Some(as_yaml(columns, rows)?),
        _ => None,
    })
}

fn objects<E>(columns: &[String], rows: &[Vec<Value>], read: impl Fn(&Value) -> Result<Json, E>) -> Result<Json, E> {
    let object = |row: &Vec<Value>| {
        let pairs = columns.iter().zip(row).map(|(name, value)| Ok((name.clone(), read(value)?)));
        Ok(Json::Object(pairs.collect::<Result<Map<_, _>, E>>()?))
    };
    rows.iter().map(object).collect::<Result<Vec<_>, E>>().map(Json::Array)
}

fn as_yaml(columns: &[String], rows: &[Vec<Value>]) -> Result<String, String> {
    let failed = |value: &Value| format!("('cannot represent an object', {})", value.repr());
    let placeholders = Placeholders::default();
    let document = objects(columns, rows, |value| placeholders.yaml(value).map_err(failed))?;
    Ok(placeholders.in_yaml(yaml::block(&document)))
}

/// Placeholders for values that [`Json`] cannot represent but Python prints: dates, binary data, and numbers that are
/// not finite. The document contains a unique word for each of them, which is replaced in the rendered text.
#[derive(Default)]
struct Placeholders(RefCell<Vec<(String, Replacement)>>);

/// The text that replaces a placeholder.
enum Replacement {
    /// A text without quotes.
    Bare(String),
    /// Binary data, in YAML only.
    Bytes(Vec<u8>),
}

impl Placeholders {
    fn insert(&self, replacement: Replacement) -> Json {
        let word = format!("herdbareword{}x", self.0.borrow().len());
        self.0.borrow_mut().push((word.clone(), replacement));
        Json::String(word)
    }

    fn json(&self, value: &Value) -> Result<Json, &'static str> {
        match value {
            Value::Float(number) if !number.is_finite() => Ok(self.insert(Replacement::Bare(
                match () {
                    () if number.is_nan() => "NaN",
                    () if *number > 0.0 => "Infinity",
                    () => "-Infinity",
                }
                .to_owned(),
            ))),
            Value::List(items) | Value::Tuple(items) => {
                items.iter().map(|item| self.json(item)).collect::<Result<Vec<_>, _>>().map(Json::Array)
            }
            other => other.json(true),
        }
    }

    /// Converts a value for YAML. The error is the value that YAML cannot represent.
    fn yaml<'v>(&self, value: &'v Value) -> Result<Json, &'v Value> {
        match value {
            Value::Object(object) if object.is_in_yaml => Ok(self.insert(Replacement::Bare(object.shown.clone()))),
            Value::Bytes(bytes) => Ok(self.insert(Replacement::Bytes(bytes.clone()))),
            Value::Float(number) if !number.is_finite() => {
                let shown = float_repr(*number);
                let shown = shown.strip_prefix('-').map_or(format!(".{shown}"), |shown| format!("-.{shown}"));
                Ok(self.insert(Replacement::Bare(shown)))
            }
            Value::List(items) | Value::Tuple(items) => {
                items.iter().map(|item| self.yaml(item)).collect::<Result<Vec<_>, _>>().map(Json::Array)
            }
            other => other.json(true).map_err(|_| other),
        }
    }

    fn in_json(self, mut text: String) -> String {
        for (word, replacement) in self.0.into_inner() {
            if let Replacement::Bare(shown) = replacement {
                text = text.replacen(&format!("\"{word}\""), &shown, 1);
            }
        }
        text
    }

    fn in_yaml(self, mut text: String) -> String {
        for (word, replacement) in self.0.into_inner() {
            let Some(at) = text.find(&word) else { continue };
            let line = &text[text[..at].rfind('\n').map_or(0, |end| end + 1)..at];
            let shown = match replacement {
                Replacement::Bare(shown) => shown,
                Replacement::Bytes(bytes) => binary(&bytes, indent(line)),
            };
            text.replace_range(at..at + word.len(), &shown);
        }
        text
    }
}

/// Indentation of a block scalar, given the text before it on its first line: two columns more than the key, or that of
/// the list item.
fn indent(before: &str) -> usize {
    let start = before.find(|c| c != ' ' && c != '-').unwrap_or(before.len());
    if start == before.len() { start } else { start + 2 }
}

/// Binary data as a YAML block scalar.
fn binary(bytes: &[u8], indent: usize) -> String {
    const LINE: usize = 57;
    if bytes.is_empty() {
        return "!!binary \"\"".to_owned();
    }
    let lines = bytes.chunks(LINE).map(|line| format!("\n{}{}", " ".repeat(indent), BASE64.encode(line)));
    format!("!!binary |{}", lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_postgres::types::Type;

    fn value(kind: &Type, text: &str) -> Value {
        Value::read(kind.oid(), Some(text), "UTC")
    }

    fn render(columns: &[&str], rows: &[Vec<Value>], format: &str) -> Result<Option<String>, String> {
        let columns: Vec<String> = columns.iter().map(|name| (*name).to_owned()).collect();
        super::render(&columns, rows, format, "\t")
    }

    #[test]
    fn all_formats() {
        let rows = vec![vec![value(&Type::INT4, "1"), value(&Type::DATE, "2026-11-20")]];
        assert_eq!(render(&["n", "d"], &rows, "tsv").unwrap().unwrap(), "n\td\n1\t2026-11-20");
        let failed = render(&["n", "d"], &rows, "json").unwrap_err();
        assert_eq!(failed, "Object of type date is not JSON serializable");
        assert_eq!(render(&["n", "d"], &rows, "yaml").unwrap().unwrap(), "- d: 2026-11-20\n  n: 1\n");
        let table =
            "+---+------------+\n| n | d          |\n+---+------------+\n| 1 | 2026-11-20 |\n+---+------------+";
        assert_eq!(render(&["n", "d"], &rows, "pretty").unwrap().unwrap(), table);
        assert_eq!(render(&["n", "n"], &rows, "bogus"), Ok(None));
    }

    #[test]
    fn messages_have_no_header() {
        let rows = vec![vec![Value::Text("2026".to_owned()), Value::Text("No".to_owned())]];
        assert_eq!(render(&[], &rows, "tsv").unwrap().unwrap(), "2026\tNo");
        assert_eq!(render(&[], &rows, "json").unwrap().unwrap(), "[{}]");
        assert_eq!(render(&[], &rows, "yaml").unwrap().unwrap(), "- {}\n");
        assert!(render(&[], &rows, "pretty").unwrap().unwrap().contains("| Field 1 | Field 2 |"));
    }

    #[test]
    fn special_values_are_written_as_in_python() {
        let rows = vec![vec![
            value(&Type::FLOAT8, "NaN"),
            value(&Type::FLOAT8_ARRAY, "{1,-Infinity}"),
            value(&Type::BYTEA, "\\x00ff41"),
            value(&Type::BYTEA_ARRAY, "{\"\\\\x41\",\"\\\\x\"}"),
        ]];
        assert_eq!(render(&["f", "g"], &rows, "json").unwrap().unwrap(), r#"[{"f": NaN, "g": [1.0, -Infinity]}]"#);
        let text = "- a: .nan\n  b:\n  - 1.0\n  - -.inf\n  c: !!binary |\n    AP9B\n  d:\n  - !!binary |\n    QQ==\n  \
                    - !!binary \"\"\n";
        assert_eq!(render(&["a", "b", "c", "d"], &rows, "yaml").unwrap().unwrap(), text);
        let failed = render(&["f", "g", "h"], &rows, "json").unwrap_err();
        assert_eq!(failed, "Object of type bytes is not JSON serializable");
    }
}
