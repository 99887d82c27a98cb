//! Every test has a runner. `.ci/nextest.toml` selects the first tier, the slices have all other tests that are not
//! ignored, and `make test-release` has the ignored ones, except for the tools.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;

const TIERS: &str = include_str!("../../.ci/nextest.toml");

/// The Rust files below these directories of the repository, with their texts.
fn files(directories: &[&str]) -> Vec<(PathBuf, String)> {
    let mut queue = Vec::from_iter(directories.iter().map(|name| Path::new(env!("CARGO_MANIFEST_DIR")).join(name)));
    let mut found = Vec::new();
    while let Some(path) = queue.pop() {
        if path.is_dir() {
            queue.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push((path.clone(), fs::read_to_string(path).unwrap()));
        }
    }
    found
}

/// The names of modules and tests in the filters of a text.
fn filtered_names(text: &str) -> Vec<&str> {
    let (filter, name) = (Regex::new(r"test\(([^/)]+|/[^/]+/)\)").unwrap(), Regex::new(r"\w+").unwrap());
    let patterns = filter.captures_iter(text).map(|found| found.get(1).unwrap().as_str());
    patterns.flat_map(|pattern| name.find_iter(pattern)).map(|found| found.as_str()).collect()
}

#[test]
fn an_ignored_test_is_for_releases_or_is_a_tool() {
    let ignored = Regex::new(r#"(?m)^\s*#\[ignore(?: = "(.*)")?\][^{]*?fn (\w+)"#).unwrap();
    let mut tools = BTreeSet::new();
    for (path, text) in files(&["src", "tests"]).iter().filter(|(_, text)| text.contains("#[ignore")) {
        for found in ignored.captures_iter(text) {
            match found.get(1).and_then(|reason| reason.as_str().split_once(": ")) {
                Some(("release", _)) => {}
                Some(("tool", _)) => drop(tools.insert(found[2].to_owned())),
                _ => panic!("{}: {} is in no tier; see docs/testing.md", path.display(), &found[2]),
            }
        }
    }
    let left_out = filtered_names(TIERS.split_once("[profile.release]").unwrap().1);
    assert_eq!(tools, left_out.into_iter().map(str::to_owned).collect(), "the profile `release` leaves out the tools");
}

/// A story with a new name would silently leave the first tier.
#[test]
fn each_name_in_a_filter_exists() {
    let sources: String = files(&["src", "tests"]).into_iter().map(|(_, text)| text).collect();
    let mut names = filtered_names(TIERS);
    assert!(names.len() > 50, "the filters were not found");
    names.retain(|name| !sources.contains(name));
    assert!(names.is_empty(), ".ci/nextest.toml names what does not exist: {names:?}");
}

#[test]
fn each_crate_with_unit_tests_runs_them() {
    for (path, _) in files(&["src"]).iter().filter(|(_, text)| text.contains("#[cfg(test)]")) {
        let manifest = path.ancestors().find_map(|it| fs::read_to_string(it.join("Cargo.toml")).ok()).unwrap();
        let library = manifest.split("\n\n").find(|section| section.starts_with("[lib]")).unwrap();
        assert!(!library.contains("test = false") && !path.parent().unwrap().ends_with("bin"), "{}", path.display());
    }
}
