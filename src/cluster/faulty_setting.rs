//! The parameter with which PostgreSQL does not start, found by the words of its message.

use serde::{Deserialize, Serialize};

/// A parameter that keeps a server from starting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultySetting {
    /// Its name.
    pub name: String,
    /// The file of PostgreSQL that sets it; `None`: the agent does, from the member's or the dynamic configuration.
    pub file: Option<String>,
}

/// Words of the messages that have neither the name nor the value of their parameter.
const UNNAMED: [(&str, &str); 4] = [
    ("the cipher list", "ssl_ciphers"),
    ("TLSv1.2 cipher list", "ssl_ciphers"),
    ("TLSv1.3 cipher suites", "ssl_tls13_ciphers"),
    ("SSL protocol version range", "ssl_max_protocol_version"),
];

/// Whether PostgreSQL's message is about this setting: it quotes an item of the value or only the name, or it begins
/// with the name.
pub fn is_named(message: &str, name: &str, value: &str) -> bool {
    let described = UNNAMED.iter().find(|(words, _)| message.contains(words)).map(|(_, name)| *name);
    let first = message.split_once(" (").map(|(word, _)| word.trim_matches('"'));
    if described.or(first).is_some_and(|it| it.eq_ignore_ascii_case(name)) {
        return true;
    }
    // The place of an unknown parameter is no value.
    let message = message.split(" in file \"").next().unwrap_or(message);
    let quoted: Vec<&str> = message.split('"').skip(1).step_by(2).collect();
    let is_about_parameter = message.contains("parameter \"");
    let has_name = quoted.iter().any(|word| word.eq_ignore_ascii_case(name));
    let has_item = |item: &str| quoted.contains(&item.trim().trim_matches('"'));
    let has_value = !value.is_empty() && (has_item(value) || value.split(',').any(has_item));
    if is_about_parameter { has_name && (has_value || quoted.len() == 1) } else { has_value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_names_one_setting() {
        let settings = [
            ("shared_preload_libraries", "auto_explain, pg_typo"),
            ("timezone", "Mars"),
            ("log_timezone", "Mars"),
            ("ssl_cert_file", "/etc/gone.pem"),
            ("work_men", "1MB"),
            ("ssl", "on"),
            ("ssl_ciphers", "foo"),
            ("superuser_reserved_connections", "9"),
            ("ssl_crl_file", ""),
        ];
        for (message, expected) in [
            (r#"could not access file "pg_typo": No such file or directory"#, "shared_preload_libraries"),
            (r#"invalid value for parameter "TimeZone": "Mars""#, "timezone"),
            (r#"invalid value for parameter "TimeZone": "Venus""#, ""),
            (r#"could not load server certificate file "/etc/gone.pem": No such file"#, "ssl_cert_file"),
            (r#"unrecognized configuration parameter "work_men" in file "/d/postgresql.conf" line 3"#, "work_men"),
            (r#"could not write to file "pg_wal/xlogtemp.7": No space left on device"#, ""),
            ("could not set the cipher list (no valid ciphers available)", "ssl_ciphers"),
            (
                r#""superuser_reserved_connections" (9) plus "reserved_connections" (0)"#,
                "superuser_reserved_connections",
            ),
            (r#"could not open file "": No such file"#, ""),
        ] {
            let named = settings.iter().filter(|(name, value)| is_named(message, name, value));
            assert_eq!(named.map(|(name, _)| *name).collect::<String>(), expected, "{message}");
        }
    }
}
