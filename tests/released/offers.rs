//! Each file in `tests/fixtures/released/RELEASE/offers` lists what that release offered. All of it is still offered.
//!
//! An entry is `SUBJECT: NAME=FACT|FACT …`, and continues on indented lines. Subjects, names and facts may be added,
//! except to the name `requires`, which may only lose facts.

mod commands;
mod references;
mod schema;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use pgherd_testing::{ROOT, released};

/// The name for what a caller must supply.
const REQUIRES: &str = "requires";

/// The facts by subject and name.
#[derive(Default)]
struct Offer(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl Offer {
    fn add(&mut self, subject: &str, name: &str, facts: impl IntoIterator<Item = impl ToString>) {
        let known = self.0.entry(subject.to_owned()).or_default().entry(name.replace(' ', "_")).or_default();
        known.extend(facts.into_iter().map(|fact| fact.to_string().replace([' ', '|'], "_")));
    }

    fn read(text: &str) -> Self {
        let mut offer = Self::default();
        for entry in text.replace("\n ", " ").lines() {
            let (subject, words) = entry.split_once(':').unwrap();
            offer.add(subject, REQUIRES, [""; 0]);
            for (name, facts) in words.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, ""))) {
                offer.add(subject, name, facts.split_terminator('|'));
            }
        }
        offer
    }

    fn text(&self) -> String {
        let mut text = String::new();
        for (subject, names) in &self.0 {
            let mut line = format!("{subject}:");
            for (name, facts) in names.iter().filter(|(name, facts)| *name != REQUIRES || !facts.is_empty()) {
                let word = word(name, facts);
                if line.len() + word.len() >= 120 {
                    text += &(std::mem::replace(&mut line, "   ".to_owned()) + "\n");
                }
                line = line + " " + &word;
            }
            text += &(line + "\n");
        }
        text
    }

    /// What a user of this offer misses in a later one.
    fn breaks(&self, later: &Self) -> Vec<String> {
        let mut found = Vec::new();
        for (subject, names) in &self.0 {
            let Some(later) = later.0.get(subject) else {
                found.push(format!("{subject} is gone"));
                continue;
            };
            for (name, facts) in names {
                match later.get(name) {
                    None if name == REQUIRES => {}
                    None => found.push(format!("{subject}: {name} is gone")),
                    Some(now) if (if name == REQUIRES { now.is_subset(facts) } else { facts.is_subset(now) }) => {}
                    Some(now) => found.push(format!("{subject}: {} is now {}", word(name, facts), word(name, now))),
                }
            }
        }
        found
    }
}

fn word(name: &str, facts: &BTreeSet<String>) -> String {
    let facts = Vec::from_iter(facts.iter().map(String::as_str)).join("|");
    if facts.is_empty() { name.to_owned() } else { format!("{name}={facts}") }
}

/// `RECORD=RELEASE` first writes the present offer as that of a release.
#[test]
fn all_that_a_release_offered_is_still_offered() {
    let mut breaks = Vec::new();
    for (kind, present) in [
        ("commands", commands::command_lines()),
        ("exit_codes", commands::exit_codes()),
        ("documents", references::documents()),
        ("routes", references::routes()),
        ("metrics", references::metrics()),
        ("settings", references::settings()),
        ("chart", references::chart()),
    ] {
        if let Ok(release) = std::env::var("RECORD") {
            let directory = format!("{ROOT}/tests/fixtures/released/{release}/offers");
            fs::create_dir_all(&directory).unwrap();
            fs::write(format!("{directory}/{kind}.txt"), present.text()).unwrap();
        }
        for file in released::files(&format!("offers/{kind}.txt")) {
            let released = Offer::read(&fs::read_to_string(&file).unwrap());
            assert!(!released.0.is_empty(), "{} is empty", file.display());
            breaks.extend(released.breaks(&present).into_iter().map(|found| format!("{kind}: {found}")));
        }
    }
    assert!(
        breaks.is_empty(),
        "keep these as they were released, if need be as hidden aliases:\n{}",
        breaks.join("\n")
    );
}

#[test]
fn a_loss_is_a_break_and_an_addition_is_none() {
    let released = Offer::read("list: --format=json|yaml --all\n    requires=1\ntop:");
    for (later, expected) in [
        ("list: --format=json|tsv|yaml --all --new\ntop:\nweb: requires=1", ""),
        ("list: --format=json|yaml --all", "top is gone"),
        ("list: --format=json|yaml\ntop:", "list: --all is gone"),
        ("list: --format=json --all\ntop:", "list: --format=json|yaml is now --format=json"),
        ("list: --format=json|yaml --all\ntop: requires=1", "top: requires is now requires=1"),
    ] {
        assert_eq!(released.breaks(&Offer::read(later)).concat(), expected);
    }
}
