//! Builds a JSON value from the events of the YAML parser.

use std::collections::{BTreeMap, BTreeSet};

use granit_parser::{Event, Options, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};
use serde_json::{Map, Value};

use super::scalar::{self, ScalarKind};
use super::{SourceMap, YamlError};

/// Maximum depth of nesting; it limits the recursion below.
const MAX_DEPTH: usize = 100;
/// Maximum size of all copies that anchors and aliases cause: the number of values, plus one for every
/// [`BYTES_PER_VALUE`] of text. Without a limit, a small text could fill the memory.
const MAX_COPIED_VALUES: usize = 200_000;
/// How many bytes of text count as one value.
const BYTES_PER_VALUE: usize = 64;
/// Maximum length of a path whose line is recorded, in bytes. No setting has a longer one, and each value below a very
/// long key would have a copy of it.
const MAX_PATH: usize = 1_000;

const CORE_PREFIX: &str = "tag:yaml.org,2002:";

/// Reads the only document in `text`. An error also names a frequent cause, if its line has one.
pub(super) fn document(text: &str) -> Result<(Value, SourceMap), YamlError> {
    compose(text).map_err(|error| match frequent_cause(text, &error) {
        Some(cause) => YamlError { message: format!("{cause} ({})", error.message), ..error },
        None => error,
    })
}

/// Finds what people often overlook: in this line, or in the one before, whose end the parser may have missed.
fn frequent_cause(text: &str, error: &YamlError) -> Option<String> {
    const INVISIBLE: [char; 7] = ['\u{a0}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{202f}', '\u{2060}', '\u{feff}'];
    let lines: Vec<&str> = text.lines().take(error.line).skip(error.line.saturating_sub(2)).collect();
    // `*` also begins an alias, which is an error only if its anchor is missing.
    let needs_quotes = if error.message.contains("unknown anchor") { "*" } else { "%@`" };
    lines.into_iter().rev().find_map(|line| {
        if let Some(c) = line.chars().find(|c| INVISIBLE.contains(c)) {
            return Some(format!("an invisible character (U+{:04X}); replace it by an ordinary space", u32::from(c)));
        }
        if line.contains("{{") || line.contains("{%") {
            return Some("a template whose placeholders were not replaced".to_owned());
        }
        let value =
            line.split_once(": ").map_or_else(|| line.trim_start().trim_start_matches("- "), |(_, value)| value);
        let first = value.trim_start().chars().next().filter(|c| needs_quotes.contains(*c))?;
        Some(format!("a value that begins with `{first}` needs quotes"))
    })
}

fn compose(text: &str) -> Result<(Value, SourceMap), YamlError> {
    refuse_control_characters(text)?;
    // Another crate in the build may enable the parser's feature for comments.
    let mut options = Options::default();
    options.set_emit_comments(false);
    let events = Parser::new_from_str_with_options(text, options);
    let mut composer = Composer {
        text,
        events,
        anchors: BTreeMap::new(),
        copied: 0,
        position: (1, 1),
        end: 0,
        path: Vec::new(),
        source_map: SourceMap::default(),
    };
    let mut value = None;
    loop {
        match composer.next()? {
            Event::StreamEnd { .. } => return Ok((value.unwrap_or(Value::Null), composer.source_map)),
            Event::DocumentStart { .. } if value.is_some() => {
                return Err(composer.error("a second document starts here, but only one is allowed"));
            }
            Event::DocumentStart { .. } => {
                let first = composer.next()?;
                let node = composer.node(first, 0)?;
                value = Some(composer.finish(node)?);
            }
            _ => {}
        }
    }
}

struct Composer<'a> {
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    /// Complete nodes with an anchor, each with its size.
    anchors: BTreeMap<usize, (YamlNode, usize)>,
    /// The size of all copies so far.
    copied: usize,
    position: (usize, usize),
    /// Byte offset at which the last event ended.
    end: usize,
    /// Keys and indices that lead to the current node.
    path: Vec<String>,
    source_map: SourceMap,
}

/// A value, or one of two plain scalars that are special as keys: `<<` and `=`.
#[derive(Clone)]
enum YamlNode {
    Value(Value),
    Merge,
    Equals,
}

/// The result of all `<<` keys in one mapping.
#[derive(Default)]
struct MergeKeys {
    pairs: Map<String, Value>,
    /// Keys with different values in the mappings of one merge list, each with the line of its `<<`.
    conflicting: BTreeMap<String, usize>,
    /// Line of the last `<<`.
    line: Option<usize>,
}

impl<'a> Composer<'a> {
    fn next(&mut self) -> Result<Event<'a>, YamlError> {
        match self.events.next_event() {
            Some(Ok((event, span))) => {
                self.locate(&span);
                Ok(event)
            }
            Some(Err(error)) => Err(syntax_error(&error)),
            None => Ok(Event::stream_end()),
        }
    }

    fn locate(&mut self, span: &Span) {
        self.position = (span.start.line(), span.start.col() + 1);
        self.end = span.end.byte_offset().unwrap_or(0);
    }

    fn error(&self, message: impl Into<String>) -> YamlError {
        error_at(self.position, message)
    }

    fn node(&mut self, event: Event<'a>, depth: usize) -> Result<YamlNode, YamlError> {
        if depth > MAX_DEPTH {
            return Err(self.error(format!("nested deeper than {MAX_DEPTH} levels")));
        }
        let anchor = event.anchor_id();
        let node = match event {
            Event::Alias { anchor_id, .. } => return self.alias(anchor_id),
            Event::Scalar { value, style, tag, .. } => {
                let text = self.without_added_break(&value, style);
                self.scalar(text, style, tag.as_deref())?
            }
            Event::SequenceStart { tag, .. } => {
                self.expect_tag(tag.as_deref(), "seq")?;
                YamlNode::Value(self.sequence(depth)?)
            }
            Event::MappingStart { tag, .. } => {
                self.expect_tag(tag.as_deref(), "map")?;
                YamlNode::Value(self.mapping(depth)?)
            }
            _ => return Err(self.error("a value is missing here")),
        };
        if let Some(id) = anchor.filter(|id| *id != 0) {
            let size = if let YamlNode::Value(value) = &node { size(value) } else { 1 };
            self.count_copy(size)?;
            self.anchors.insert(id, (node.clone(), size));
        }
        Ok(node)
    }

    /// Removes the line break that the parser adds to a block scalar at the end of a text without a final line break.
    /// PyYAML adds none.
    fn without_added_break<'t>(&self, text: &'t str, style: ScalarStyle) -> &'t str {
        let is_block = matches!(style, ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. });
        let is_last = self.end >= self.text.len()
            && !self.text.rsplit(['\n', '\r']).next().is_none_or(|line| line.trim().is_empty());
        if is_block && is_last { text.strip_suffix('\n').unwrap_or(text) } else { text }
    }

    fn alias(&mut self, id: usize) -> Result<YamlNode, YamlError> {
        let Some(size) = self.anchors.get(&id).map(|(_, size)| *size) else {
            return Err(self.error("this alias refers to a node that contains it"));
        };
        self.count_copy(size)?;
        Ok(self.anchors[&id].0.clone())
    }

    fn count_copy(&mut self, size: usize) -> Result<(), YamlError> {
        self.copied = self.copied.saturating_add(size);
        if self.copied > MAX_COPIED_VALUES { Err(self.error("aliases repeat too many values")) } else { Ok(()) }
    }

    fn sequence(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd { .. } => return Ok(Value::Array(items)),
                Event::StreamEnd { .. } => return Err(self.error("the list does not end")),
                event => {
                    self.enter(items.len().to_string(), self.position.0);
                    let node = self.node(event, depth + 1)?;
                    self.path.pop();
                    items.push(self.finish(node)?);
                }
            }
        }
    }

    /// Adds a step to the path and records its line. Keys that are collections also record lines, but reading then
    /// fails anyway.
    fn enter(&mut self, step: String, line: usize) {
        self.path.push(step);
        if self.has_long_path() {
            return;
        }
        let path = self.path.join(".");
        if let Some(first) = self.source_map.lines.insert(path.clone(), line) {
            self.source_map.repeated.push((path, first, line));
        }
    }

    fn has_long_path(&self) -> bool {
        self.path.iter().map(String::len).sum::<usize>() > MAX_PATH
    }

    /// Reads a mapping. Its own keys override merged ones, before and after `<<`. Of several mappings in one merge
    /// list, the first takes precedence.
    fn mapping(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut merged = MergeKeys::default();
        let mut own = Vec::new();
        loop {
            let event = self.next()?;
            let line = self.position.0;
            let key = match event {
                Event::MappingEnd { .. } => break,
                Event::StreamEnd { .. } => return Err(self.error("the mapping does not end")),
                event => self.node(event, depth + 1)?,
            };
            let key = match key {
                YamlNode::Merge => None,
                YamlNode::Equals => Some("=".to_owned()),
                YamlNode::Value(value) => Some(self.key(value)?),
            };
            let event = self.next()?;
            match &key {
                Some(key) => self.enter(key.clone(), line),
                None => self.path.push("<<".to_owned()),
            }
            let node = self.node(event, depth + 1)?;
            let value = self.finish(node)?;
            self.path.pop();
            match key {
                None => self.merge(&mut merged, value, line)?,
                Some(key) => own.push((key, value)),
            }
        }
        let MergeKeys { mut pairs, conflicting, .. } = merged;
        let is_recorded = !self.has_long_path();
        let names: BTreeSet<&String> = own.iter().map(|(name, _)| name).collect();
        for (key, line) in conflicting.into_iter().filter(|_| is_recorded) {
            if !names.contains(&key) {
                self.source_map.conflicting.push((self.path_of(&key), line));
            }
        }
        pairs.extend(own);
        Ok(Value::Object(pairs))
    }

    /// Merges the value of the `<<` key in `line`.
    fn merge(&mut self, into: &mut MergeKeys, value: Value, line: usize) -> Result<(), YamlError> {
        let maps = match value {
            Value::Array(items) => items.into_iter().rev().collect(),
            single => vec![single],
        };
        let mut given = Map::new();
        for map in maps {
            let Value::Object(map) = map else {
                return Err(self.error("<< takes a mapping or a list of mappings"));
            };
            for (key, value) in map {
                if given.get(&key).is_some_and(|other| *other != value) {
                    into.conflicting.insert(key.clone(), line);
                }
                given.insert(key, value);
            }
        }
        into.pairs.extend(given);
        if let Some(first) = into.line.replace(line)
            && !self.has_long_path()
        {
            self.source_map.repeated.push((self.path_of("<<"), first, line));
        }
        Ok(())
    }

    /// The path of a key in the current mapping.
    fn path_of(&self, key: &str) -> String {
        self.path.iter().map(String::as_str).chain([key]).collect::<Vec<_>>().join(".")
    }

    /// Converts a key to a string, as Python's JSON writer does.
    fn key(&self, value: Value) -> Result<String, YamlError> {
        match value {
            Value::String(text) => Ok(text),
            Value::Null => Ok("null".to_owned()),
            Value::Bool(flag) => Ok(flag.to_string()),
            Value::Number(number) => Ok(match number.as_f64() {
                Some(float) if number.is_f64() => scalar::float_repr(float),
                _ => number.to_string(),
            }),
            Value::Array(_) | Value::Object(_) => Err(self.error("a list or a mapping cannot be a key")),
        }
    }

    fn finish(&self, node: YamlNode) -> Result<Value, YamlError> {
        match node {
            YamlNode::Value(value) => Ok(value),
            YamlNode::Merge => Err(self.error("<< is only possible as a key; quote it if the text is meant")),
            YamlNode::Equals => Err(self.error("= is not possible as a value; quote it if the text is meant")),
        }
    }

    fn expect_tag(&self, tag: Option<&Tag>, wanted: &str) -> Result<(), YamlError> {
        match tag.map(core_suffix) {
            None => Ok(()),
            Some(Some(suffix)) if suffix == wanted || suffix.is_empty() => Ok(()),
            Some(_) => Err(self.error("this tag cannot be used in a configuration")),
        }
    }

    fn scalar(&self, text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<YamlNode, YamlError> {
        let is_plain = matches!(style, ScalarStyle::Plain { .. });
        let kind = match tag.map(core_suffix) {
            None if is_plain => scalar::resolve(text),
            None => ScalarKind::Text,
            Some(Some(suffix)) => match suffix.as_str() {
                "" => scalar::resolve(text),
                "str" => ScalarKind::Text,
                "null" => ScalarKind::Null,
                "bool" => ScalarKind::Bool,
                "int" => ScalarKind::Int,
                "float" => ScalarKind::Float,
                "timestamp" => ScalarKind::Timestamp,
                _ => return Err(self.error(format!("the tag !!{suffix} cannot be used in a configuration"))),
            },
            Some(None) => return Err(self.error("this tag is unknown; only !!str, !!int, !!bool and the like are")),
        };
        let wrong = |wanted: &str| self.error(format!("'{text}' is not {wanted}"));
        Ok(YamlNode::Value(match kind {
            ScalarKind::Merge => return Ok(YamlNode::Merge),
            ScalarKind::Value => return Ok(YamlNode::Equals),
            ScalarKind::Null => Value::Null,
            ScalarKind::Bool => {
                // With a tag `!!bool`, PyYAML accepts any case.
                Value::Bool(scalar::boolean(&text.to_lowercase()).ok_or_else(|| wrong("a boolean"))?)
            }
            ScalarKind::Int => scalar::integer(text).ok_or_else(|| wrong("an integer"))?,
            ScalarKind::Float => match scalar::float(text) {
                Some(number) => number,
                None if scalar::resolve(text) == ScalarKind::Float => Value::String(text.to_owned()),
                None => return Err(wrong("a number")),
            },
            ScalarKind::Timestamp | ScalarKind::Text => Value::String(text.to_owned()),
        }))
    }
}

/// The name of a standard YAML tag. Empty for the tag `!`, `None` for all others.
fn core_suffix(tag: &Tag) -> Option<String> {
    let whole = format!("{}{}", tag.handle(), tag.suffix());
    if whole == "!" {
        return Some(String::new());
    }
    whole.strip_prefix(CORE_PREFIX).map(str::to_owned)
}

/// The number of values, plus one for every [`BYTES_PER_VALUE`] of text.
fn size(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(map) => map.iter().map(|(key, value)| key.len() / BYTES_PER_VALUE + size(value)).sum(),
        Value::String(text) => text.len() / BYTES_PER_VALUE,
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

fn syntax_error(error: &ScanError) -> YamlError {
    error_at((error.marker().line(), error.marker().col() + 1), error.kind().to_string())
}

fn error_at((line, column): (usize, usize), message: impl Into<String>) -> YamlError {
    YamlError { line: line.max(1), column, message: message.into() }
}

fn refuse_control_characters(text: &str) -> Result<(), YamlError> {
    let allowed = |c: char| matches!(c, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{fffd}' | '\u{10000}'..='\u{10ffff}');
    for (index, line) in text.split('\n').enumerate() {
        if let Some(column) = line.chars().position(|c| !allowed(c)) {
            return Err(error_at((index + 1, column + 1), "a control character; quote it and write it as an escape"));
        }
    }
    Ok(())
}
