//! The parameters and values that each server version accepts, from `table.txt`.
//!
//! A line of the table is `name: rule; rule`. A rule consists of a type and a range of versions without its end:
//! `i[1..600]s@9.3-` (an integer of seconds), `e{escape|hex}@9.3-` (one of these words), `eb{try}@15-` (a boolean or
//! one of these words), `b@17-` (a boolean), `s@9.3-10` (a string).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::units;

const TABLE: &str = include_str!("table.txt");
/// The line before the first recovery parameter.
const RECOVERY_HEADING: &str = "[recovery]";

/// The result of checking a parameter for a server version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParameterCheck {
    /// The value is valid.
    Accepted,
    /// The value is out of range and is replaced by the nearest bound.
    Adjusted {
        /// The bound.
        value: String,
        /// The warning to log.
        warning: String,
    },
    /// The value is invalid, so the parameter is left out.
    Removed {
        /// The warning to log.
        warning: String,
    },
    /// The table does not contain the parameter for this version. The caller asks the server's program.
    Unknown,
}

/// Checks a parameter that is not a recovery parameter; `version` is `server_version_num`. Names with a dot belong to
/// extensions and are accepted if the configuration file can contain them.
pub fn check(name: &str, value: &str, version: u32) -> ParameterCheck {
    check_with(&TABLES.parameters, name, value, version)
}

/// Checks a recovery parameter; only the major part of `version` matters.
pub fn check_recovery(name: &str, value: &str, version: u32) -> ParameterCheck {
    let major = if version >= 100_000 { version / 10_000 * 10_000 } else { version / 100 * 100 };
    check_with(&TABLES.recovery, name, value, major)
}

/// Whether any version has a recovery parameter with this name.
pub fn is_recovery_parameter(name: &str) -> bool {
    TABLES.recovery.contains_key(&name.to_ascii_lowercase())
}

/// The name in PostgreSQL's spelling (`TimeZone` for `timezone`). An unknown name stays as it is.
pub fn canonical_name(name: &str) -> &str {
    TABLES.parameters.get(&name.to_ascii_lowercase()).map_or(name, |entry| entry.name)
}

/// All parameters in the table for a server version (`server_version_num`), including recovery parameters.
pub fn known(version: u32) -> impl Iterator<Item = &'static str> {
    let all = TABLES.parameters.values().chain(TABLES.recovery.values());
    all.filter(move |entry| entry.rules.iter().any(|rule| rule.is_for(version))).map(|entry| entry.name)
}

fn check_with(table: &Table, name: &str, value: &str, version: u32) -> ParameterCheck {
    let Some(entry) = table.get(&name.to_ascii_lowercase()) else {
        return match name.split_once('.') {
            None => ParameterCheck::Unknown,
            Some((extension, parameter)) if is_identifier(extension) && is_identifier(parameter) => {
                ParameterCheck::Accepted
            }
            Some(_) => ParameterCheck::Removed {
                warning: format!("Removing parameter={name:?} from the config: no parameter can have this name"),
            },
        };
    };
    entry
        .rules
        .iter()
        .find(|rule| rule.is_for(version))
        .map_or(ParameterCheck::Unknown, |rule| rule.kind.check(name, value))
}

/// Whether the text is an identifier in `postgresql.conf` (`ID` in PostgreSQL's `guc-file.l`). With any other text, no
/// server starts because of a syntax error, or a further line would set another parameter. SQL also allows `$`, this
/// file does not.
fn is_identifier(text: &str) -> bool {
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == '_' || !c.is_ascii();
    text.starts_with(is_letter) && text.chars().all(|c| is_letter(c) || c.is_ascii_digit())
}

type Table = BTreeMap<String, ParameterEntry>;

struct Tables {
    parameters: Table,
    recovery: Table,
}

static TABLES: LazyLock<Tables> = LazyLock::new(|| {
    let (parameters, recovery) = TABLE.split_once(RECOVERY_HEADING).unwrap_or((TABLE, ""));
    Tables { parameters: parse(parameters), recovery: parse(recovery) }
});

struct ParameterEntry {
    name: &'static str,
    rules: Box<[VersionRule]>,
}

struct VersionRule {
    from: u32,
    until: Option<u32>,
    kind: ParameterType,
}

impl VersionRule {
    fn is_for(&self, version: u32) -> bool {
        self.from <= version && self.until.is_none_or(|until| version < until)
    }
}

enum ParameterType {
    Bool,
    Text,
    /// One of these words; the flag tells whether booleans are valid, too.
    Enum(Vec<&'static str>, bool),
    Number {
        is_integer: bool,
        minimum: &'static str,
        maximum: &'static str,
        unit: Option<&'static str>,
    },
}

impl ParameterType {
    fn check(&self, name: &str, value: &str) -> ParameterCheck {
        let removed = |kind: &str| ParameterCheck::Removed {
            warning: format!("Removing {kind} parameter={name} from the config due to the invalid value={value}"),
        };
        match self {
            Self::Text => ParameterCheck::Accepted,
            Self::Bool if units::boolean(value).is_some() => ParameterCheck::Accepted,
            Self::Bool => removed("bool"),
            Self::Enum(_, true) if units::boolean(value).is_some() => ParameterCheck::Accepted,
            Self::Enum(words, _) if words.iter().any(|word| word.eq_ignore_ascii_case(value)) => {
                ParameterCheck::Accepted
            }
            Self::Enum(..) => removed("enum"),
            Self::Number { is_integer, minimum, maximum, unit } => {
                let number = match is_integer {
                    true => units::integer(value, *unit).map(|number| number as f64),
                    false => units::real(value, *unit),
                };
                let Some(number) = number else { return removed(if *is_integer { "integer" } else { "real" }) };
                let bound = |text: &'static str| text.parse::<f64>().ok();
                let adjusted = |to: &str, what: &str| ParameterCheck::Adjusted {
                    value: to.to_owned(),
                    warning: format!("Value={value} of parameter={name} is too {what} {to}{}", unit.unwrap_or("")),
                };
                if bound(minimum).is_some_and(|minimum| number < minimum) {
                    adjusted(minimum, "low, increasing to")
                } else if bound(maximum).is_some_and(|maximum| number > maximum) {
                    adjusted(maximum, "big, decreasing to")
                } else {
                    ParameterCheck::Accepted
                }
            }
        }
    }
}

fn parse(text: &'static str) -> Table {
    let lines = text.lines().filter_map(|line| line.split_once(": "));
    lines
        .map(|(name, rules)| {
            let rules = rules.split("; ").filter_map(parse_rule).collect();
            (name.to_ascii_lowercase(), ParameterEntry { name, rules })
        })
        .collect()
}

/// Parses a rule. `None` when it is invalid; a test checks that the table contains no such rule.
fn parse_rule(rule: &'static str) -> Option<VersionRule> {
    let (kind, versions) = rule.rsplit_once('@')?;
    let (from, until) = versions.split_once('-')?;
    let until = if until.is_empty() { None } else { Some(parse_version(until)?) };
    Some(VersionRule { from: parse_version(from)?, until, kind: parse_kind(kind)? })
}

fn parse_kind(kind: &'static str) -> Option<ParameterType> {
    let words = |text: &'static str| -> Option<Vec<&'static str>> {
        let inner = text.strip_prefix('{')?.strip_suffix('}')?;
        // `''` in the table is the empty word.
        Some(inner.split('|').map(|word| if word == "''" { "" } else { word }).collect())
    };
    match kind {
        "b" => return Some(ParameterType::Bool),
        "s" => return Some(ParameterType::Text),
        _ => {}
    }
    if let Some(rest) = kind.strip_prefix("eb") {
        return Some(ParameterType::Enum(words(rest)?, true));
    }
    if let Some(rest) = kind.strip_prefix('e') {
        return Some(ParameterType::Enum(words(rest)?, false));
    }
    let (is_integer, rest) = match kind.strip_prefix('i') {
        Some(rest) => (true, rest),
        None => (false, kind.strip_prefix('r')?),
    };
    let (range, unit) = rest.strip_prefix('[')?.split_once(']')?;
    let (minimum, maximum) = range.split_once("..")?;
    Some(ParameterType::Number { is_integer, minimum, maximum, unit: Some(unit).filter(|unit| !unit.is_empty()) })
}

/// Converts a version to `server_version_num`: `9.6` is 90600, `14.5` is 140005, `17` is 170000.
fn parse_version(text: &str) -> Option<u32> {
    let (major, minor) = text.split_once('.').unwrap_or((text, "0"));
    let (major, minor): (u32, u32) = (major.parse().ok()?, minor.parse().ok()?);
    Some(if major < 10 { major * 10_000 + minor * 100 } else { major * 10_000 + minor })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn removed(warning: &str) -> ParameterCheck {
        ParameterCheck::Removed { warning: warning.to_owned() }
    }

    fn adjusted(value: &str, warning: &str) -> ParameterCheck {
        ParameterCheck::Adjusted { value: value.to_owned(), warning: warning.to_owned() }
    }

    #[test]
    fn every_rule_of_the_table_is_valid() {
        let lines: Vec<_> = TABLE.lines().filter(|line| *line != RECOVERY_HEADING).collect();
        assert_eq!(lines.len(), TABLES.parameters.len() + TABLES.recovery.len());
        for line in lines {
            let (_, rules) = line.split_once(": ").unwrap();
            for rule in rules.split("; ") {
                let parsed = parse_rule(rule).unwrap_or_else(|| panic!("{line}: {rule}"));
                assert!(parsed.until.is_none_or(|until| until > parsed.from), "{line}");
                if let ParameterType::Number { minimum, maximum, .. } = parsed.kind {
                    assert!(minimum.parse::<f64>().unwrap() <= maximum.parse::<f64>().unwrap(), "{line}");
                }
            }
        }
    }

    #[test]
    fn values_are_checked_by_type() {
        assert_eq!(check("autovacuum", "on", 150_004), ParameterCheck::Accepted);
        assert_eq!(
            check("autovacuum", "maybe", 150_004),
            removed("Removing bool parameter=autovacuum from the config due to the invalid value=maybe")
        );
        assert_eq!(
            check("work_mem", "1kB", 150_004),
            adjusted("64", "Value=1kB of parameter=work_mem is too low, increasing to 64kB")
        );
        assert_eq!(check("archive_timeout", "100d", 150_004), ParameterCheck::Accepted);
        assert_eq!(
            check("authentication_timeout", "1h", 150_004),
            adjusted("600", "Value=1h of parameter=authentication_timeout is too big, decreasing to 600s")
        );
        assert_eq!(
            check("work_mem", "lots", 150_004),
            removed("Removing integer parameter=work_mem from the config due to the invalid value=lots")
        );
        assert_eq!(check("synchronous_commit", "Remote_Apply", 150_004), ParameterCheck::Accepted);
        assert_eq!(check("synchronous_commit", "off", 150_004), ParameterCheck::Accepted);
        assert_eq!(
            check("synchronous_commit", "remote_apply", 90_500),
            removed("Removing enum parameter=synchronous_commit from the config due to the invalid value=remote_apply")
        );
        assert_eq!(check("log_line_prefix", "%m [%p] ", 150_004), ParameterCheck::Accepted);
        assert_eq!(check("checkpoint_completion_target", "0.9", 150_004), ParameterCheck::Accepted);
        assert_eq!(check("ssl_max_protocol_version", "", 150_004), ParameterCheck::Accepted);
    }

    #[test]
    fn support_depends_on_the_version() {
        assert_eq!(check("wal_keep_segments", "8", 150_004), ParameterCheck::Unknown);
        assert_eq!(check("allow_in_place_tablespaces", "on", 140_004), ParameterCheck::Unknown);
        assert_eq!(check("allow_in_place_tablespaces", "on", 140_005), ParameterCheck::Accepted);
        assert_eq!(check("no_such_parameter", "1", 150_004), ParameterCheck::Unknown);
        assert_eq!(check("my.guc", "1", 150_004), ParameterCheck::Accepted);
        assert_eq!(check("timezone", "UTC", 150_004), ParameterCheck::Accepted);
        assert_eq!(canonical_name("timezone"), "TimeZone");
    }

    /// One wrong name in the dynamic configuration must not stop the servers of all members.
    #[test]
    fn names_that_would_break_the_file_are_removed() {
        for name in ["my.guc", "_a.b1", "größe.x"] {
            assert_eq!(check(name, "1", 150_004), ParameterCheck::Accepted, "{name}");
        }
        for name in ["auto_explain.log min", "a.b.c", "a.", ".b", "1a.b", "a.b$1", "a.b = '1'\narchive_command"] {
            assert!(matches!(check(name, "1", 150_004), ParameterCheck::Removed { .. }), "{name}");
            assert!(matches!(check_recovery(name, "1", 150_004), ParameterCheck::Removed { .. }), "{name}");
        }
    }

    #[test]
    fn recovery_parameters_are_separate() {
        assert!(is_recovery_parameter("Restore_Command"));
        assert!(!is_recovery_parameter("archive_command"));
        assert_eq!(check("restore_command", "x", 150_004), ParameterCheck::Unknown);
        assert_eq!(check_recovery("restore_command", "x", 150_004), ParameterCheck::Accepted);
        assert_eq!(check_recovery("promote_trigger_file", "x", 160_001), ParameterCheck::Unknown);
        assert_eq!(check_recovery("recovery_target", "", 150_004), ParameterCheck::Accepted);
    }
}
