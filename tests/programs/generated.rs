//! The completions and man pages in the repository must equal what the command lines generate, the manifests for
//! Kubernetes what the Helm chart generates, and the table of tested backups the list of their tests. `UPDATE=1`
//! rewrites them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::support::backup_circles::{Engine, Repository, backup_circles};
use pgherd::generated::generated_files;
use serde_json::json;

use crate::support::helm;

/// The beginning of the manifests.
const ABOUT_MANIFESTS: &str = "\
# A PostgreSQL cluster with three members. The guide's page on Kubernetes describes how to use this file.
# `make generated` makes it from the Helm chart in the directory `chart`, with the default values.
";

#[test]
fn generated_files_are_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = generated_files();
    if std::env::var_os("UPDATE").is_some() {
        for directory in ["completions", "man"] {
            let _ = fs::remove_dir_all(root.join(directory));
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        files.iter().for_each(|(path, text)| fs::write(root.join(path), text).unwrap());
    }
    let stale: Vec<&String> = files
        .iter()
        .filter(|(path, text)| fs::read(root.join(path)).ok().as_ref() != Some(text))
        .map(|(p, _)| p)
        .collect();
    assert!(stale.is_empty(), "run this test with UPDATE=1 and commit: {stale:?}");

    let known: BTreeSet<String> = files.into_iter().map(|(path, _)| path).collect();
    for directory in ["completions", "man"] {
        for entry in fs::read_dir(root.join(directory)).unwrap() {
            let path = format!("{directory}/{}", entry.unwrap().file_name().to_string_lossy());
            assert!(known.contains(&path), "{path} is not generated any more: remove it");
        }
    }
}

#[test]
fn man_pages_of_the_cli_have_the_usual_sections() {
    for (path, text) in generated_files().into_iter().filter(|(path, _)| path.starts_with("man/pgherdctl")) {
        let text = String::from_utf8(text).unwrap();
        for section in ["EXAMPLES", "\"EXIT STATUS\"", "ENVIRONMENT", "FILES", "\"SEE ALSO\""] {
            assert_eq!(text.matches(&format!("\n.SH {section}\n")).count(), 1, "{path}: {section}");
        }
    }
}

#[test]
fn the_manifests_for_kubernetes_equal_the_chart() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/kubernetes/cluster.yml");
    let Some(manifests) = helm::render(&json!({})) else { return };
    let text = ABOUT_MANIFESTS.to_owned() + &manifests;
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, &text).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == text,
        "run `make generated` and commit deploy/kubernetes/cluster.yml"
    );
    let image = concat!("image: pgherd:", env!("CARGO_PKG_VERSION"), "\n");
    assert!(text.contains(image), "the chart needs the version of the package: change `appVersion` in Chart.yaml");
}

macro_rules! rows {
    ($($name:ident: $engine:ident, $repository:ident;)*) => {
        [$((Engine::$engine, Repository::$repository)),*]
    };
}

#[test]
fn the_guide_lists_the_tested_backups() {
    const HEAD: &str = "| Engine | Repository | Backup | Damage is found by | Test of the backup | Restore |\n\
                        |---|---|---|---|---|---|\n";
    let row = |(engine, repository): (Engine, Repository)| {
        format!("| {} | {} | yes | `backup {}` | yes | yes |\n", engine.title(), repository.title(), engine.check())
    };
    let table = HEAD.to_owned() + &backup_circles!(rows).map(row).concat();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/restore_details.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(HEAD).expect("the page has the table");
    let old: usize = rest.lines().take_while(|line| line.starts_with('|')).map(|line| line.len() + 1).sum();
    let expected = format!("{before}{table}{}", &rest[old..]);
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == expected, "run `make generated` and commit docs/restore_details.md");
}
