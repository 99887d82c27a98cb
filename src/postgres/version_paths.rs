//! Paths that contain the number of a major version, as distributions have them: `/usr/lib/postgresql/18/bin`.

use std::path::{Path, PathBuf};

use super::version;

/// Numbers in a path that can be major versions.
const MAJORS: std::ops::Range<u32> = 10..60;

/// Where distributions install each major version: a directory, and the beginning of the name before the version.
/// Debian has `/usr/lib/postgresql/17/bin`, PGDG's packages for RHEL `/usr/pgsql-17/bin`, and SUSE
/// `/usr/lib/postgresql17/bin`.
const LAYOUTS: [(&str, &str); 3] = [("usr/lib/postgresql", ""), ("usr", "pgsql-"), ("usr/lib", "postgresql")];

/// The directories of the distributions that contain this program, with their major versions (`180000`), oldest first.
pub fn installed(program: &str) -> Vec<(u32, PathBuf)> {
    installed_below(Path::new("/"), program)
}

pub(super) fn installed_below(root: &Path, program: &str) -> Vec<(u32, PathBuf)> {
    let mut found = Vec::new();
    for (parent, prefix) in LAYOUTS {
        for entry in std::fs::read_dir(root.join(parent)).into_iter().flatten().flatten() {
            let (name, directory) = (entry.file_name(), entry.path().join("bin"));
            let Some(number) = name.to_str().and_then(|name| name.strip_prefix(prefix)) else { continue };
            // SUSE writes 9.6 as `96`.
            let major = version::parse(if number == "96" { "9.6" } else { number });
            found.extend(major.filter(|_| directory.join(program).is_file()).map(|major| (major, directory)));
        }
    }
    found.sort();
    found
}

/// The directory of the programs for this major version (`180000`), if `configured` is that of another version: beside
/// it, or a distribution's. `None`: the path contains this version or none at all, or there is no such directory.
pub(super) fn programs_beside(configured: &Path, major: u32) -> Option<PathBuf> {
    let (number, _) = version_number(configured.to_str()?)?;
    let other = with_version(configured, number * 10_000, major).filter(|_| number * 10_000 != major)?;
    Some(other).filter(|directory| directory.join("postgres").is_file()).or_else(|| usual_programs(major))
}

/// Whether the path has the number of this major version (`180000`).
pub(super) fn names_version(directory: &str, major: u32) -> bool {
    version_number(directory).is_some_and(|(number, _)| number * 10_000 == major)
}

/// A distribution's directory of the programs for this major version.
pub(super) fn usual_programs(major: u32) -> Option<PathBuf> {
    installed("postgres").into_iter().find_map(|(found, directory)| (found == major).then_some(directory))
}

/// The last number in a path that can be a major version, and its position.
fn version_number(path: &str) -> Option<(u32, usize)> {
    let is_digit = |c: char| c.is_ascii_digit();
    let starts = path.char_indices().filter(|(at, c)| is_digit(*c) && !path[..*at].ends_with(is_digit));
    let mut numbers = starts.filter_map(|(at, _)| {
        let digits = path[at..].split(|c| !is_digit(c)).next()?;
        digits.parse().ok().filter(|number| (MAJORS).contains(number)).map(|number| (number, at))
    });
    numbers.next_back()
}

/// The path with the number of another major version: `/usr/pgsql-18/bin` for `/usr/pgsql-15/bin`. `None`: it does not
/// contain the number.
fn with_version(directory: &Path, from: u32, to: u32) -> Option<PathBuf> {
    let text = directory.to_str()?;
    let (number, at) = version_number(text)?;
    let rest = &text[at + number.to_string().len()..];
    (number * 10_000 == from).then(|| PathBuf::from(format!("{}{}{rest}", &text[..at], version::show(to))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_versions_of_all_distributions_are_found() {
        let root = tempfile::tempdir().unwrap();
        let versions = [
            (Some(90_600), "usr/lib/postgresql96"),
            (Some(150_000), "usr/pgsql-15"),
            (Some(160_000), "usr/lib/postgresql/16"),
            (Some(170_000), "usr/lib/postgresql17"),
            (None, "usr/lib/postgresql"),
            (None, "usr/pgsql-old"),
            (None, "usr/18"),
        ]
        .map(|(major, path)| (major, root.path().join(path).join("bin")));
        for (_, directory) in &versions {
            std::fs::create_dir_all(directory).unwrap();
            std::fs::write(directory.join("postgres"), "").unwrap();
        }
        // Only the client of this version is installed.
        std::fs::create_dir_all(root.path().join("usr/pgsql-18/bin")).unwrap();
        let expected: Vec<_> = versions.into_iter().filter_map(|(major, path)| Some((major?, path))).collect();
        assert_eq!(installed_below(root.path(), "postgres"), expected);
    }

    #[test]
    fn the_directory_of_another_version_has_its_number() {
        let other = |path: &str| with_version(Path::new(path), 150_000, 180_000).map(|path| path.display().to_string());
        assert_eq!(other("/usr/lib/postgresql/15/bin").as_deref(), Some("/usr/lib/postgresql/18/bin"));
        assert_eq!(other("/usr/pgsql-15/bin").as_deref(), Some("/usr/pgsql-18/bin"));
        assert_eq!(other("/srv/15/pg15/bin").as_deref(), Some("/srv/15/pg18/bin"));
        assert_eq!(other("/srv/150/bin"), None);
        assert_eq!(other("/usr/bin"), None);
        assert_eq!(version_number("/srv/15/pg17/v2/bin"), Some((17, 10)));
    }
}
