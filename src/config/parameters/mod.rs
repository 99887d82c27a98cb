//! PostgreSQL parameters: those that must be the same on every member, and the values that each server version accepts.
//!
//! `table.txt` contains the names, types, bounds and versions, taken from the chapter "Server Configuration" in the
//! manual of each PostgreSQL release. Whether a parameter exists, the server's program decides where it can be asked.

mod controlled;
mod effect;
mod problem;
mod table;
pub mod units;

use pgherd_cluster::tags::as_boolish;

pub use controlled::{CONTROLLED, ControlledParameter, controlled, for_version, is_controlled, with_defaults};
pub(crate) use controlled::{derived, parameter_text};
pub use effect::{NOT_LOWER_ON_STANDBYS, ParameterEffect, effect};
pub use problem::{problem, problems_in_file, problems_with_server};
pub use table::{ParameterCheck, canonical_name, check, check_recovery, is_recovery_parameter, known};

/// The major versions of PostgreSQL for which a parameter may be valid.
pub const MAJOR_VERSIONS: std::ops::RangeInclusive<u32> = 12..=19;

/// Some parameters exist only since a minor version. This one is newer than all of them.
pub const NEWEST_MINOR: u32 = 98;

/// Parses the value of an option that names a major version.
///
/// # Errors
///
/// The text is something else; the error says what to write.
pub fn major_of_option(text: &str) -> Result<u32, String> {
    let number = text.trim().trim_start_matches(['v', 'V']).parse().ok().filter(|major| *major < 100);
    number.ok_or_else(|| "write only the major version, such as 17".to_owned())
}

/// Whether commits wait for no standby with this value of `synchronous_commit`.
pub fn skips_standbys(value: &serde_json::Value) -> bool {
    as_boolish(value) == Some(false) || value.as_str().is_some_and(|text| text.eq_ignore_ascii_case("local"))
}
