//! What people copy from the project lets nobody into PostgreSQL without a password.

use std::fs;
use std::path::Path;

use pgherd::config::open_access::trusted;

fn examine(directory: &Path, found: &mut Vec<String>, files: &mut usize) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            examine(&path, found, files);
            continue;
        }
        *files += 1;
        let text = fs::read_to_string(&path).unwrap_or_default();
        let rules = text.lines().map(|line| line.trim().trim_start_matches("- "));
        found.extend(rules.filter_map(trusted).map(|problem| format!("{}: {problem}", path.display())));
    }
}

#[test]
fn no_published_file_has_a_rule_with_the_method_trust() {
    let (mut found, mut files) = (Vec::new(), 0);
    for directory in ["deploy", "docs"] {
        examine(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut found, &mut files);
    }
    assert!(found.is_empty() && files > 20, "{files} files: {found:#?}");
}
