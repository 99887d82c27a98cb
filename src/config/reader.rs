//! Typed access to one section of a document. Every value that cannot be used adds a finding.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

use pgherd_cluster::tags::as_boolish;

use super::address::split_list;
use super::duration;
use super::finding::Finding;
use super::merge::text;
use super::parameters::units;
use super::secret::Secret;

/// Findings, collected while several sections are read.
#[derive(Default)]
pub(super) struct Findings(RefCell<Vec<Finding>>);

impl Findings {
    pub(super) fn add(&self, finding: Finding) {
        self.0.borrow_mut().push(finding);
    }

    pub(super) fn into_vec(self) -> Vec<Finding> {
        self.0.into_inner()
    }
}

/// A section of a document. A missing section behaves like an empty one.
#[derive(Clone)]
pub(super) struct Section<'a> {
    map: Option<&'a Map<String, Value>>,
    path: String,
    findings: &'a Findings,
}

impl<'a> Section<'a> {
    pub(super) fn top(map: &'a Map<String, Value>, findings: &'a Findings) -> Self {
        Self { map: Some(map), path: String::new(), findings }
    }

    /// The subsection `key`.
    pub(super) fn section(&self, key: &str) -> Section<'a> {
        let map = match self.value(key) {
            Some(Value::Object(map)) => Some(map),
            Some(_) => {
                self.reject_value(key, "is not a mapping and is ignored");
                None
            }
            None => None,
        };
        Section { map, path: self.path_of(key), findings: self.findings }
    }

    pub(super) fn map(&self) -> Option<&'a Map<String, Value>> {
        self.map
    }

    pub(super) fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// A value; `None` when it is missing, null or an empty string.
    pub(super) fn value(&self, key: &str) -> Option<&'a Value> {
        self.map?.get(key).filter(|value| !value.is_null() && **value != "")
    }

    /// Whether the value is an empty string, for the few settings where that is not the default.
    pub(super) fn is_empty(&self, key: &str) -> bool {
        self.map.and_then(|map| map.get(key)).is_some_and(|value| value == "")
    }

    /// A string. Numbers and booleans are converted.
    pub(super) fn text(&self, key: &str) -> Option<String> {
        match self.value(key)? {
            Value::Array(_) | Value::Object(_) => {
                self.reject(key, "is not a string and is ignored");
                None
            }
            value => Some(text(value)),
        }
    }

    /// A string that must not be printed.
    pub(super) fn secret(&self, key: &str) -> Option<Secret> {
        self.text(key).map(Secret::new)
    }

    /// One of the words, in upper or lower case. The first one is the default.
    pub(super) fn word(&self, key: &str, words: &[&'static str]) -> &'static str {
        let Some(text) = self.text(key) else { return words[0] };
        words.iter().find(|word| word.eq_ignore_ascii_case(text.trim())).copied().unwrap_or_else(|| {
            self.reject_value(key, &format!("is none of {}; {} is used", words.join(", "), words[0]));
            words[0]
        })
    }

    /// A boolean: `on`, `true`, `yes` or `1`, `off`, `false`, `no` or `0`, in upper or lower case.
    pub(super) fn flag(&self, key: &str, default: bool) -> bool {
        let Some(value) = self.value(key) else { return default };
        as_boolish(value).unwrap_or_else(|| {
            self.reject_value(key, &format!("is not a boolean (true or false); {default} is used"));
            default
        })
    }

    /// An integer, also from a string. With a `base_unit`, the string may have a unit.
    pub(super) fn integer(&self, key: &str, base_unit: Option<&str>) -> Option<i64> {
        let value = self.value(key)?;
        let number = units::integer(&text(value), base_unit);
        if number.is_none() {
            let advice = as_plain_number(&text(value), base_unit);
            self.reject(key, &format!("'{}' is not an integer; the default is used{advice}", text(value)));
        }
        number
    }

    /// The same, if it is not negative.
    pub(super) fn amount(&self, key: &str, base_unit: &str) -> Option<u64> {
        let amount = u64::try_from(self.integer(key, Some(base_unit))?).ok();
        if amount.is_none() {
            self.reject_value(key, "is less than 0; the default is used");
        }
        amount
    }

    /// A duration in whole seconds, spelt as in options. Only for settings that Patroni does not read.
    pub(super) fn duration(&self, key: &str) -> Option<Duration> {
        let text = text(self.value(key)?);
        let spelt = duration::with_unit(&text).filter(|_| units::integer(&text, Some("s")).is_none());
        let seconds = spelt.map(|time| time.as_secs()).or_else(|| self.amount(key, "s"));
        seconds.map(Duration::from_secs)
    }

    /// An integer, limited to the range from `min` to `max`.
    pub(super) fn within(&self, key: &str, min: i64, max: i64) -> Option<i64> {
        Some(self.clamped(key, self.integer(key, None)?, min, max))
    }

    /// A TCP port.
    pub(super) fn port(&self, key: &str) -> Option<u16> {
        u16::try_from(self.within(key, 1, i64::from(u16::MAX))?).ok()
    }

    /// The number, which is the value of `key`, limited to the range from `min` to `max`.
    pub(super) fn clamped(&self, key: &str, number: i64, min: i64, max: i64) -> i64 {
        let used = number.clamp(min, max);
        if used != number && max == i64::MAX {
            self.reject_value(key, &format!("is less than {min}; {used} is used"));
        } else if used != number {
            self.reject_value(key, &format!("is not from {min} to {max}; {used} is used"));
        }
        used
    }

    /// A list of strings; a single string is a list with one item.
    pub(super) fn texts(&self, key: &str) -> Option<Vec<String>> {
        match self.value(key)? {
            Value::Array(items) => {
                let is_scalar = |item: &&Value| !item.is_array() && !item.is_object() && !item.is_null();
                if !items.iter().all(|item| is_scalar(&item)) {
                    self.reject(key, "has items that are not strings; they are ignored");
                }
                Some(items.iter().filter(is_scalar).map(text).collect())
            }
            Value::Object(_) => {
                self.reject(key, "is not a list and is ignored");
                None
            }
            value => Some(vec![text(value)]),
        }
    }

    /// A list of addresses: a list, or a string with commas or blanks between them.
    pub(super) fn addresses(&self, key: &str) -> Option<Vec<String>> {
        Some(self.texts(key)?.iter().flat_map(|text| split_list(text)).map(str::to_owned).collect())
    }

    /// A mapping from strings to strings.
    pub(super) fn text_map(&self, key: &str) -> BTreeMap<String, String> {
        self.section(key).text_keys()
    }

    /// This whole section as a mapping from strings to strings.
    pub(super) fn text_keys(&self) -> BTreeMap<String, String> {
        let names = self.map.into_iter().flat_map(Map::keys);
        names.filter_map(|name| Some((name.clone(), self.text(name)?))).collect()
    }

    pub(super) fn warn(&self, key: &str, message: impl Into<String>) {
        self.findings.add(Finding::warning(self.path_of(key), message));
    }

    /// Adds a warning with the value in it, unless the value is a secret or longer than 60 bytes.
    pub(super) fn reject_value(&self, key: &str, message: &str) {
        let shown = self.value(key).filter(|value| !value.is_object() && !value.is_array()).map(text);
        match shown.filter(|text| text.len() <= 60 && key != "authentication" && !self.path.ends_with("authentication"))
        {
            Some(shown) => self.reject(key, &format!("'{shown}' {message}")),
            None => self.reject(key, message),
        }
    }

    fn reject(&self, key: &str, message: &str) {
        self.warn(key, format!("{} {message}", self.path_of(key)));
    }
}

/// Advice for a duration or a size that Patroni would not read in this setting: the number to write instead.
pub(super) fn as_plain_number(text: &str, base_unit: Option<&str>) -> String {
    let seconds = duration::with_unit(text).filter(|_| matches!(base_unit, None | Some("s"))).map(|it| it.as_secs());
    let bytes = || u64::try_from(units::integer(text, Some("B")).filter(|_| base_unit.is_none())?).ok();
    seconds.or_else(bytes).map(|number| format!("; write {number}")).unwrap_or_default()
}
