//! Replaces passwords in texts and documents that others may read: journals, events, logs.

use std::borrow::Cow;

use serde_json::Value;

/// Replaces each secret.
const REDACTED: &str = "***";

/// The text without passwords of connection strings and URLs.
pub fn text(text: &str) -> Cow<'_, str> {
    without_secrets(text).map_or(Cow::Borrowed(text), Cow::Owned)
}

/// Hides passwords in configurations and connection strings. Decisions do not depend on them.
pub fn document(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                let key = key.to_lowercase();
                if ["password", "passwd", "passphrase", "secret", "token"].iter().any(|word| key.contains(word)) {
                    let is_path =
                        key.ends_with("password_file") && value.as_str().is_some_and(|it| it.starts_with('/'));
                    if !value.is_null() && !is_path {
                        *value = REDACTED.into();
                    }
                } else {
                    document(value);
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(document),
        Value::String(text) => {
            if let Some(hidden) = without_secrets(text) {
                *text = hidden;
            }
        }
        _ => {}
    }
}

/// The ends of words whose value is a secret, in small letters: also `repo1-cipher-pass` and `AWS_SECRET_ACCESS_KEY`.
const SECRETS: [&str; 7] = ["password", "passwd", "passphrase", "pass", "secret", "token", "key"];

/// Hides the value after `password =` or `PASSWORD '` (SQL) and the password in a URL; `None` if there is none of them.
/// Not a regular expression, because a compiled one would use more memory than the journal.
fn without_secrets(text: &str) -> Option<String> {
    if !text.contains(['=', '@', '\'']) {
        return None;
    }
    let (mut hidden, mut copied, mut at) = (String::new(), 0, 0);
    // A match starts with one of these bytes. Checking them first matters, because values from the DCS may be a
    // megabyte long.
    let begins = |byte: &u8| matches!(byte, b':' | b'p' | b'P' | b's' | b'S' | b't' | b'T' | b'k' | b'K');
    while let Some(skipped) = text.as_bytes()[at..].iter().position(begins) {
        at += skipped;
        match secret_at(text, at) {
            Some((from, to)) => {
                hidden += &text[copied..from];
                hidden += REDACTED;
                (copied, at) = (to, to);
            }
            None => at += 1,
        }
    }
    (copied > 0).then(|| hidden + &text[copied..])
}

/// Returns the range of the secret if a keyword or a URL starts at `at`.
fn secret_at(text: &str, at: usize) -> Option<(usize, usize)> {
    let rest = &text[at..];
    if let Some(address) = rest.strip_prefix("://") {
        let user = address.find(|c: char| matches!(c, '/' | ':' | '@') || c.is_whitespace())?;
        let password = address[user..].strip_prefix(':')?;
        let length = password.find(|c: char| matches!(c, '/' | '@') || c.is_whitespace())?;
        let from = text.len() - password.len();
        return (length > 0 && password[length..].starts_with('@')).then_some((from, from + length));
    }
    let is_word = |word: &&str| rest.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    let word = SECRETS.into_iter().find(is_word)?;
    let value = rest[word.len()..].trim_start();
    let value = match value.strip_prefix('=') {
        // The path of a key's file is no secret.
        Some(path) if word == "key" && path.trim_start_matches([' ', '\'']).starts_with('/') => return None,
        Some(value) => value.trim_start(),
        None if value.starts_with('\'') && word == "password" => value,
        None => return None,
    };
    let from = text.len() - value.len();
    let length = match value.strip_prefix('\'') {
        Some(quoted) => 1 + closing_quote(quoted),
        None => value.find(|c: char| matches!(c, '\'' | '&') || c.is_whitespace()).unwrap_or(value.len()),
    };
    (length > 0).then_some((from, from + length))
}

/// Returns the length of a quoted value with its closing quote, or of the rest of the text if there is none.
fn closing_quote(quoted: &str) -> usize {
    let mut is_escaped = false;
    for (i, byte) in quoted.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            // SQL doubles a quote that is part of the value.
            b'\'' if quoted.as_bytes().get(i + 1) == Some(&b'\'') => is_escaped = true,
            b'\'' => return i + 1,
            _ => {}
        }
    }
    quoted.len()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_hidden_in_every_position() {
        let mut value = json!({
            "authentication": {"superuser": {"username": "postgres", "password": "one"}},
            "primary_conninfo": "host=a password=two user=b passfile=/x",
            "quoted": "password = 'th ree' host=c",
            "url": "postgres://me:four@host:5432/db",
            "token_file": null,
            "list": [{"sslpassword": "five"}, "plain host:5432"],
        });
        document(&mut value);
        assert_eq!(
            value,
            json!({
                "authentication": {"superuser": {"username": "postgres", "password": "***"}},
                "primary_conninfo": "host=a password=*** user=b passfile=/x",
                "quoted": "password = *** host=c",
                "url": "postgres://me:***@host:5432/db",
                "token_file": null,
                "list": [{"sslpassword": "***"}, "plain host:5432"],
            })
        );
    }

    #[test]
    fn secrets_are_found_in_the_middle_of_a_text() {
        for (text, hidden) in [
            ("PASSWD=a&x=1 passphrase =  b", Some("PASSWD=***&x=1 passphrase =  ***")),
            (r"password='it\'s' user=me", Some("password=*** user=me")),
            ("password='open end", Some("password=***")),
            ("häns password=ü sslpassword=ß", Some("häns password=*** sslpassword=***")),
            ("http://u:p@h, http://:q@i/x", Some("http://u:***@h, http://:***@i/x")),
            ("ALTER ROLE a PASSWORD 'b c' LOGIN", Some("ALTER ROLE a PASSWORD *** LOGIN")),
            ("ALTER ROLE a PASSWORD 'it''s' LOGIN", Some("ALTER ROLE a PASSWORD *** LOGIN")),
            ("password='' user='x'", Some("password=*** user='x'")),
            ("password= ", None),
            ("the password of user 'x'", None),
            ("passfile=/x user=y", None),
            ("http://h:80/a@b", None),
            ("://:@", None),
            ("me@host password", None),
            ("secret=TOPKEY", Some("secret=***")),
            ("repo1-s3-key-secret=a repo1-cipher-pass=b", Some("repo1-s3-key-secret=*** repo1-cipher-pass=***")),
            ("AWS_SECRET_ACCESS_KEY=a AWS_SESSION_TOKEN=b", Some("AWS_SECRET_ACCESS_KEY=*** AWS_SESSION_TOKEN=***")),
            ("https://h/b?sig=1&token=a&x=1", Some("https://h/b?sig=1&token=***&x=1")),
            ("sslkey=/etc/key sslkey='/etc/key'", None),
            ("the token 'x' of monkey", None),
        ] {
            assert_eq!(without_secrets(text).as_deref(), hidden, "{text}");
        }
    }
}
