//! What released programs have stored.
//!
//! A line of `tests/fixtures/released/RELEASE/stored.txt` has the name of a key or a file, a space, and its content.
//! Content that is no JSON is written as a JSON string. `tests/released/stored.rs` opens what has a public reader; the
//! rest is opened beside its reader.

use std::fs;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// This file or directory of each release that has it. There is at least one.
pub fn files(path: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(format!("{}/tests/fixtures/released", crate::ROOT)).unwrap();
    let found = Vec::from_iter(releases.map(|it| it.unwrap().path().join(path)).filter(|path| path.exists()));
    assert!(!found.is_empty(), "no release has {path}");
    found
}

/// The documents with this name. There is at least one.
pub fn documents(name: &str) -> Vec<Value> {
    let all = String::from_iter(files("stored.txt").iter().map(|file| fs::read_to_string(file).unwrap()));
    let contents = all.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let found = Vec::from_iter(contents.map(|content| serde_json::from_str(content).unwrap()));
    assert!(!found.is_empty(), "no release has stored {name}");
    found
}

/// Like [`documents`], for content that is no JSON.
pub fn texts(name: &str) -> Vec<String> {
    documents(name).iter().map(|text| text.as_str().unwrap().to_owned()).collect()
}

/// Asserts that each document with this name opens as a `T`, and loses nothing when it is written again.
pub fn assert_opens_as<T: Serialize + DeserializeOwned>(name: &str) {
    for stored in documents(name) {
        let opened = T::deserialize(&stored).unwrap_or_else(|error| panic!("{name} does not open: {error}: {stored}"));
        assert_whole(name, &stored, &json!(opened));
    }
}

/// Asserts that `opened` has every value of `stored` in the same place. It may have further fields.
pub fn assert_whole(name: &str, stored: &Value, opened: &Value) {
    let lost = losses(name, stored, opened);
    assert!(lost.is_empty(), "what a release has stored is lost:\n{}", lost.join("\n"));
}

fn losses(path: &str, stored: &Value, opened: &Value) -> Vec<String> {
    match (stored, opened) {
        (Value::Object(fields), Value::Object(_)) => {
            fields.iter().flat_map(|(name, field)| losses(&format!("{path}.{name}"), field, &opened[name])).collect()
        }
        (Value::Array(stored), Value::Array(opened)) if stored.len() == opened.len() => stored
            .iter()
            .zip(opened)
            .flat_map(|(stored, opened)| losses(&format!("{path}[]"), stored, opened))
            .collect(),
        _ => Vec::from_iter((stored != opened).then(|| format!("{path}: {stored} has become {opened}"))),
    }
}
