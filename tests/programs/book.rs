//! The book: it contains every page, a browser finds a runbook in it, and alerts and findings lead to their runbooks.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;
use pgherd::ctl::view::Runbook;
use regex_lite::Regex;
use serde_json::json;

use crate::support::browser::Browser;
use crate::support::pages;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(Path::new(REPOSITORY).join(path)).unwrap()
}

/// The files with this extension at and below a directory of the repository.
fn files(directory: impl AsRef<Path>, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(REPOSITORY).join(directory)).unwrap().map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| if path.is_dir() { files(path, extension) } else { vec![path] };
    entries.flat_map(below).filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}

/// The first group of each match.
fn all(pattern: &str, text: &str) -> Vec<String> {
    Regex::new(pattern).unwrap().captures_iter(text).map(|found| found[1].to_owned()).collect()
}

#[test]
fn every_page_is_in_the_contents_under_its_title() {
    let (contents, root) = (read("docs/SUMMARY.md"), Path::new(REPOSITORY).join("docs"));
    for page in files(&root, "md").into_iter().filter(|page| !page.ends_with("SUMMARY.md")) {
        let title = read(&page).lines().next().unwrap().replace("# ", "");
        let entry = format!("- [{title}]({})\n", page.strip_prefix(&root).unwrap().display());
        assert!(contents.contains(&entry), "SUMMARY.md lacks {entry}");
    }
}

/// Builds the book, and starts a browser. Returns the book's address as the packages install it: without a web server.
async fn open_book(dir: &Path) -> (Browser, String) {
    let built = Command::new(Path::new(REPOSITORY).join("deploy/book")).arg(dir.join("book")).output().unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    (Browser::start(&dir.join("profile")).await, format!("file://{}/book/", dir.display()))
}

async fn search(browser: &Browser, book: &str, words: &str) {
    browser.send("/url", json!({"url": format!("{book}index.html")})).await;
    browser.value(&format!("document.querySelector('#mdbook-searchbar').value = {}", json!(words))).await;
    browser.value("document.querySelector('#mdbook-search-toggle').click()").await;
    browser.wait_for(&format!(" for '{words}'")).await;
}

#[tokio::test]
async fn a_search_in_a_browser_finds_the_runbook() {
    let dir = tempfile::tempdir().unwrap();
    let (browser, book) = open_book(dir.path()).await;
    search(&browser, &book, "disk full").await;
    browser.value("document.querySelector('#mdbook-searchresults a').click()").await;
    browser.wait_for("Other files or tables fill the disk").await;
    let page = browser.value("location.pathname").await;
    assert!(page.as_str().unwrap().ends_with("/runbooks/disk-full.html"), "{page}");
}

/// What users of other tools search for, and the page with the answer.
const SEARCHES: [(&str, &str); 10] = [
    ("split brain scenario", "concepts"),
    ("add new node", "questions"),
    ("change pg_hba.conf", "questions"),
    ("JDBC", "applications"),
    ("point in time recovery", "restore"),
    ("backup", "backups"),
    ("Grafana", "monitoring"),
    ("disaster recovery", "questions"),
    ("Patroni slave lags", "runbooks/replica-behind"),
    ("back to Patroni", "migration"),
];

#[tokio::test]
async fn a_search_in_a_browser_has_the_answer_among_its_first_three_results() {
    let dir = tempfile::tempdir().unwrap();
    let (browser, book) = open_book(dir.path()).await;
    let mut missed = Vec::new();
    for (words, page) in SEARCHES {
        search(&browser, &book, words).await;
        let links = "[...document.querySelectorAll('#mdbook-searchresults a')].slice(0, 3).map(a => a.pathname).join()";
        let found = browser.value(links).await.to_string();
        missed.extend((!found.contains(&format!("/book/{page}.html"))).then(|| format!("{words}: {found}")));
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[test]
fn every_runbook_is_listed_and_has_a_check_a_repair_and_a_proof() {
    let known = BTreeSet::from_iter(Runbook::value_variants().iter().map(|it| it.name().to_owned()));
    assert_eq!(BTreeSet::from_iter(all(r"\]\(([\w-]+)\.md\) \|", &read("docs/runbooks/index.md"))), known);
    assert_eq!(files("docs/runbooks", "md").len(), known.len() + 1);
    for name in known {
        let mut sections = pages::sections(&format!("runbooks/{name}"));
        sections.retain(|section| !section.blocks().is_empty());
        let headings = Vec::from_iter(sections.iter().map(|section| section.heading.as_str()));
        assert!(matches!(headings.as_slice(), ["Check", _, .., "Proof"]), "{name}: {headings:?}");
    }
}

#[test]
fn a_runbook_is_shown_without_a_configuration() {
    let shown = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_pgherdctl")).args(args).env_clear().output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        crate::schemas::check(&[&["pgherdctl"], args].concat(), &text);
        (output.status.code().unwrap(), text + &String::from_utf8(output.stderr).unwrap())
    };
    for (args, code, text) in [
        (&["runbook"][..], 0, "disk-full            Disk full\n"),
        (&["runbook", "disk-full"], 0, "\n    apt-get clean\n"),
        (&["runbook", "disk-full", "-f", "json"], 0, "RunbookList"),
        (&["runbook", "disk_full"], 2, "disk-full"),
    ] {
        let said = shown(args);
        assert!(said.0 == code && said.1.contains(text), "{args:?}: {said:?}");
    }
}

#[test]
fn every_alert_links_to_a_runbook_that_names_it() {
    let rules = pgherd::config::yaml::read(&read("deploy/monitoring/alerts.yml")).unwrap();
    for rule in rules["groups"][0]["rules"].as_array().unwrap() {
        let (alert, links) = (rule["alert"].as_str().unwrap(), &rule["annotations"]);
        let runbook = Runbook::value_variants().iter().find(|it| links["runbook"] == it.command());
        let runbook = runbook.unwrap_or_else(|| panic!("{alert} has no runbook"));
        assert!(runbook.page().contains(&format!("`{alert}`")), "{} does not name {alert}", runbook.name());
        let url = format!("file:///usr/share/doc/pgherd/book/runbooks/{}.html", runbook.name());
        assert_eq!(links["runbook_url"], url, "{alert}");
    }
}

#[test]
fn every_topic_of_a_finding_has_a_runbook_that_names_it() {
    let topics = BTreeSet::from_iter(pgherd::ctl::conditions::catalogue().map(|kind| kind.topic));
    assert!(topics.len() > 40, "{topics:?}");
    for topic in topics {
        let runbook = Runbook::of_topic(topic).unwrap_or_else(|| panic!("{topic} has no runbook"));
        assert!(runbook.page().contains(&format!("`{topic}`")), "{} does not name {topic}", runbook.name());
    }
}
