//! YAML in the styles of `patronictl` and `pgherdctl`.

use serde_json::Value;

use pgherd_config::yaml;

/// Block style with sorted keys, as PyYAML writes it. Ends with a newline.
pub fn block(value: &Value) -> String {
    yaml::write(value, true)
}

/// Flow style (`{a: 1, b: [2, 3]}`) with sorted keys, as PyYAML writes it. Ends with a newline.
pub fn flow(value: &Value) -> String {
    yaml::write_flow(value, true)
}

/// Block style with the keys in their original order, without the final newline: for `pgherdctl`'s own documents.
pub fn document(value: &Value) -> String {
    yaml::write(value, false).trim_end_matches('\n').to_owned()
}
