//! Parses connection strings, both keywords and URIs (PostgreSQL manual, "Connection Strings").

use std::collections::BTreeMap;

use crate::conf::recovery::parse_conninfo;

/// Parses `host=h port=5432 …` or `postgresql://user:password@host:port/database?key=value` into keywords. `None`: the
/// text is neither.
pub fn parse(text: &str) -> Option<BTreeMap<String, String>> {
    let rest = text.strip_prefix("postgresql://").or_else(|| text.strip_prefix("postgres://"));
    let keywords = match rest {
        Some(rest) => parse_uri(rest)?,
        None => parse_conninfo(text)?,
    };
    (!keywords.is_empty()).then_some(keywords)
}

fn parse_uri(rest: &str) -> Option<BTreeMap<String, String>> {
    let mut keywords = BTreeMap::new();
    let mut set = |name: &str, value: String| {
        if !value.is_empty() {
            keywords.insert(name.to_owned(), value);
        }
    };
    let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = place.split_once('/').unwrap_or((place, ""));
    let (user, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = user.split_once(':').unwrap_or((user, ""));
    set("user", decode(user)?);
    set("password", decode(password)?);
    set("dbname", decode(database)?);
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    for server in servers.split(',') {
        let (host, port) = match server.rfind(']') {
            Some(end) => (&server[..=end], server[end + 1..].strip_prefix(':').unwrap_or_default()),
            None => server.rsplit_once(':').unwrap_or((server, "")),
        };
        hosts.push(decode(host.trim_matches(['[', ']']))?);
        ports.push(decode(port)?);
    }
    set("host", hosts.join(","));
    // Equal ports become one, which then applies to all hosts.
    ports.dedup();
    set("port", ports.join(","));
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=')?;
        set(&decode(name)?, decode(value)?);
    }
    Some(keywords)
}

/// Decodes percent-encoded characters.
fn decode(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte == b'%' {
            let hex = [rest.next()?, rest.next()?];
            bytes.push(u8::from_str_radix(std::str::from_utf8(&hex).ok()?, 16).ok()?);
        } else {
            bytes.push(byte);
        }
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn keywords(text: &str) -> Vec<(String, String)> {
        parse(text).unwrap_or_default().into_iter().collect()
    }

    fn expect(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn keywords_and_uris() {
        assert_eq!(keywords("host=h password='a b'"), expect(&[("host", "h"), ("password", "a b")]));
        let uri = "postgresql://u:p%40@[::1]:5433/db?sslmode=require";
        let expected = [
            ("dbname", "db"),
            ("host", "::1"),
            ("password", "p@"),
            ("port", "5433"),
            ("sslmode", "require"),
            ("user", "u"),
        ];
        assert_eq!(keywords(uri), expect(&expected));
        assert_eq!(keywords("postgres:///db?host=/tmp"), expect(&[("dbname", "db"), ("host", "/tmp")]));
        assert_eq!(keywords("postgres://a:1,b:1/"), expect(&[("host", "a,b"), ("port", "1")]));
        for broken in ["", "nonsense", "postgresql://%zz@h", "postgresql://h?x", "host='h"] {
            assert_eq!(parse(broken), None, "{broken}");
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in ".{0,20}", uri in "[a-zé%:/@\\[\\]0-9?&=,]{0,20}") {
            let _ = (parse(&text), parse(&format!("postgres://{uri}")));
        }
    }

    #[test]
    fn fuzz_connection_strings() {
        let examples = [
            "postgresql://me:p%20w@a:5432,[::1]:5433/db?target_session_attrs=primary&sslmode=require",
            "host=a,b port=5432 user='o\\'neil' password = 'x y' options='-c a=b'",
        ];
        pgherd_testing::fuzz::run("connection_strings", examples, |input| {
            format!("{:?}", parse(&String::from_utf8_lossy(input)))
        });
    }
}
