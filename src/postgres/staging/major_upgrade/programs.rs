//! Finds the programs of another major version, and what they have logged.

use std::fs;
use std::path::{Path, PathBuf};

use crate::installation::Installation;

/// The directory with the programs of this major version (`180000`). `None`: they are not installed, or an agent would
/// not find them after the upgrade.
pub fn find_programs(installation: &Installation, to: u32) -> Option<PathBuf> {
    installation.programs_for(to).filter(|directory| directory.join("pg_upgrade").is_file())
}

/// What the programs have logged that `pg_upgrade` has started, in the files whose names begin with `prefix`.
pub(super) fn logs(directories: &[&Path], prefix: &str) -> String {
    let mut text = String::new();
    for entry in directories.iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten().flatten() {
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with(prefix) && path.extension().is_some_and(|it| it == "log") {
            text += &String::from_utf8_lossy(&fs::read(&path).unwrap_or_default());
        } else if path.components().any(|part| part.as_os_str() == "pg_upgrade_output.d") {
            text += &logs(&[&path], prefix);
        }
    }
    text
}
