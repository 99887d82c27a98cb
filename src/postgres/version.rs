//! PostgreSQL version numbers: 150018 for 15.18, 90624 for 9.6.24. A major version alone is 150000 or 90600.

use std::path::Path;

use pgherd_io::files;

use super::PgError;

/// The oldest supported major version. Since this one, recovery settings are ordinary parameters.
const OLDEST: u32 = 120_000;

/// The newest tested major version. Newer ones are used with a warning.
const NEWEST: u32 = 190_000;

/// The major version of a version number.
pub fn major(version: u32) -> u32 {
    if version >= 100_000 { version / 10_000 * 10_000 } else { version / 100 * 100 }
}

/// The version of an extension that is installed for the programs of this `pg_config`, such as `1.10`. Blocks.
pub fn of_extension(pg_config: &Path, name: &str) -> Result<String, String> {
    let ran = std::process::Command::new(pg_config).arg("--sharedir").output();
    let directory = ran.map_err(|error| format!("{}: {error}", pg_config.display()))?.stdout;
    let file = format!("{}/extension/{name}.control", String::from_utf8_lossy(&directory).trim());
    let text = files::read_small(Path::new(&file)).map_err(|error| format!("{file}: {error}"))?;
    let version = text.lines().find_map(|line| line.trim().strip_prefix("default_version")?.split('\'').nth(1));
    version.map(str::to_owned).ok_or_else(|| format!("{file} has no default_version"))
}

/// Parses the first version in a text: `postgres (PostgreSQL) 15.18 (Debian …)`, `9.6.24`, `19devel`.
pub fn parse(text: &str) -> Option<u32> {
    let number = text.split_whitespace().find(|word| word.starts_with(|c: char| c.is_ascii_digit()))?;
    let mut parts = number.split('.').map(|part| {
        let end = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
        part[..end].parse::<u32>().unwrap_or(0)
    });
    let mut next = || parts.next().unwrap_or(0).min(9_999);
    let (first, second, third) = (next(), next(), next());
    match first {
        0 => None,
        1..10 => Some(first * 10_000 + second.min(99) * 100 + third.min(99)),
        _ => Some(first.checked_mul(10_000)? + second),
    }
}

/// Formats a version: `15` or `9.6` for a major version, otherwise `15.18`.
pub fn show(version: u32) -> String {
    match version {
        0..100_000 if version.is_multiple_of(100) => format!("{}.{}", version / 10_000, version / 100 % 100),
        0..100_000 => format!("{}.{}.{}", version / 10_000, version / 100 % 100, version % 100),
        _ if version.is_multiple_of(10_000) => (version / 10_000).to_string(),
        _ => format!("{}.{}", version / 10_000, version % 10_000),
    }
}

/// The major version of a data directory. `None`: `PG_VERSION` cannot be read.
pub fn of_data_dir(data_dir: &Path) -> Option<u32> {
    // `pgherdctl migrate check` also reads the directory that another person's configuration names.
    parse(&files::read_small(&data_dir.join("PG_VERSION")).ok()?)
}

/// Checks that the version is supported.
///
/// # Errors
///
/// Fails if the version is too old. The message contains the supported range.
pub fn check(version: u32) -> Result<(), PgError> {
    if major(version) >= OLDEST {
        return Ok(());
    }
    let (found, oldest, newest) = (show(version), show(OLDEST), show(NEWEST));
    Err(PgError::Refused(format!(
        "PostgreSQL {found} is not supported: versions {oldest} to {newest} are; upgrade the cluster first"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_and_formatted() {
        let cases = [
            ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)", 150_018, "15.18"),
            ("postgres (PostgreSQL) 9.6.24", 90_624, "9.6.24"),
            ("9.6\n", 90_600, "9.6"),
            ("15\n", 150_000, "15"),
            ("postgres (PostgreSQL) 19devel", 190_000, "19"),
        ];
        for (text, number, shown) in cases {
            assert_eq!(parse(text), Some(number), "{text}");
            assert_eq!(show(number), shown);
        }
        for text in ["", "nonsense", "999999999999999999", "postgres"] {
            assert!(parse(text).is_none_or(|version| version < 100_000_000), "{text}");
        }
    }

    #[test]
    fn major_versions() {
        assert_eq!(major(150_018), 150_000);
        assert_eq!(major(90_624), 90_600);
    }

    #[test]
    fn old_versions_are_rejected_with_the_supported_range() {
        assert!(check(120_000).is_ok() && check(190_000).is_ok());
        let error = check(110_000).unwrap_err().to_string();
        assert!(error.contains("11") && error.contains("12") && error.contains("19"), "{error}");
    }
}
