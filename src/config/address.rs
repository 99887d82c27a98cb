//! `host:port` strings and URLs in configuration files.

use core::net::Ipv6Addr;

/// Splits a string at its last colon into host and port. Removes the brackets around IPv6 addresses and keeps several
/// hosts (`a,b:5432`, also `a:5432,b:5432`) in one string. `None` when the port or a host is invalid, or there is none.
pub fn split_host_port(text: &str, default_port: u16) -> Option<(String, u16)> {
    let text = text.trim();
    let with_port = text.rsplit_once(':').filter(|_| !text.ends_with(']'));
    let with_port = with_port.and_then(|(hosts, port)| {
        let port = port.trim().parse().ok()?;
        Some((read_hosts(hosts, port)?, port))
    });
    with_port.or_else(|| Some((read_hosts(text, default_port).filter(|_| !has_port(text))?, default_port)))
}

/// The same for one host.
pub fn split_one_host_port(text: &str, default_port: u16) -> Option<(String, u16)> {
    split_host_port(text, default_port).filter(|(host, _)| !host.contains(','))
}

/// The items of a list of addresses, which commas or blanks separate.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty())
}

/// Whether a text that is no IPv6 address ends with a port.
fn has_port(text: &str) -> bool {
    text.rsplit(',').next().is_some_and(|last| last.contains(':') && !is_host(last.trim().trim_matches(['[', ']'])))
}

fn read_hosts(text: &str, port: u16) -> Option<String> {
    let suffix = format!(":{port}");
    let hosts = text.split(',').map(|host| {
        let spellings = [Some(host.trim()), host.trim().strip_suffix(&suffix)].into_iter().flatten();
        spellings.map(|host| host.trim_matches(['[', ']'])).find(|host| is_host(host))
    });
    Some(hosts.collect::<Option<Vec<_>>>()?.join(",")).filter(|hosts| !hosts.is_empty())
}

/// Whether the text can be a host's name or address. An IPv6 address may end with its zone.
fn is_host(text: &str) -> bool {
    let is_name = !text.contains(|c: char| c.is_whitespace() || ":/@".contains(c));
    is_name || text.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}

/// `host:port`, with brackets around an IPv6 address.
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The parts of a URL that locate a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) scheme: String,
    pub(super) username: Option<String>,
    pub(super) password: Option<String>,
    pub(super) host: String,
    pub(super) port: Option<u16>,
    pub(super) path: String,
}

impl Url {
    /// Parses `[scheme://][user[:password]@][host][:port][/path]`; `None` when the port is invalid.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("//").unwrap_or(("", text));
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, tail) = rest.split_at(end);
        let path = tail.split(['?', '#']).next().unwrap_or_default();
        let (user, server) = authority.rsplit_once('@').map_or((None, authority), |(user, rest)| (Some(user), rest));
        let (username, password) = match user.map(|user| user.split_once(':').unwrap_or((user, ""))) {
            Some((name, password)) => (Some(decode(name)), Some(decode(password))),
            None => (None, None),
        };
        let after_address = server.rfind(']').map_or(0, |end| end + 1);
        let (host, port) = match server[after_address..].rfind(':') {
            Some(colon) => (&server[..after_address + colon], &server[after_address + colon + 1..]),
            None => (server, ""),
        };
        let filled = |text: Option<String>| text.filter(|text| !text.is_empty());
        Some(Self {
            scheme: scheme.trim_end_matches(':').to_lowercase(),
            username: filled(username),
            password: filled(password),
            host: host.trim_matches(['[', ']']).to_lowercase(),
            port: if port.is_empty() { None } else { Some(port.parse().ok()?) },
            path: path.to_owned(),
        })
    }
}

/// Decodes percent escapes such as `%41`; invalid ones stay as they are.
fn decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while index < bytes.len() {
        let escaped = bytes.get(index + 1..index + 3).filter(|_| bytes[index] == b'%');
        let byte = escaped.and_then(|hex| u8::from_str_radix(std::str::from_utf8(hex).ok()?, 16).ok());
        decoded.push(byte.unwrap_or(bytes[index]));
        index += if byte.is_some() { 3 } else { 1 };
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hosts_and_ports() {
        let split = |text| split_host_port(text, 5432);
        assert_eq!(split("a,b:5433"), Some(("a,b".into(), 5433)));
        assert_eq!(split("*"), Some(("*".into(), 5432)));
        assert_eq!(split("[::1]:1"), Some(("::1".into(), 1)));
        assert_eq!(split("[::1]"), Some(("::1".into(), 5432)));
        assert_eq!(split("127.0.0.1, [::1]:7"), Some(("127.0.0.1,::1".into(), 7)));
        assert_eq!(split("a:1, [::1]:1,b:1"), Some(("a,::1,b".into(), 1)));
        assert_eq!(split("::1:7"), Some(("::1".into(), 7)));
        assert_eq!(split("fd00::1"), Some(("fd00::1".into(), 5432)));
        assert_eq!(split("[fe80::1%eth0]:7"), Some(("fe80::1%eth0".into(), 7)));
        for wrong in ["a:b", "a:99999", ":1", "a:", "", "a:1,b:2", "a b:1", "a:1 b:1", "http://a:1", "u@a:1", "a/24:1"]
        {
            assert_eq!(split(wrong), None, "{wrong}");
        }
        assert_eq!(join_host_port("::1", 5), "[::1]:5");
    }

    #[test]
    fn urls() {
        let url = Url::parse("https://u:p%40ss@[::1]:2379/x?y").unwrap();
        assert_eq!((url.scheme.as_str(), url.host.as_str(), url.port), ("https", "::1", Some(2379)));
        assert_eq!((url.username.as_deref(), url.password.as_deref()), (Some("u"), Some("p@ss")));
        assert_eq!(url.path, "/x");
        let url = Url::parse("h1").unwrap();
        assert_eq!((url.scheme.as_str(), url.host.as_str(), url.port, url.username), ("", "h1", None, None));
        assert_eq!(Url::parse("//h:x"), None);
    }

    proptest! {
        #[test]
        fn no_text_panics(text in ".{0,20}", url in "[a-zé%:/@\\[\\]0-9?#]{0,20}") {
            for text in [text, url] {
                let _ = (Url::parse(&text), split_host_port(&text, 1));
            }
        }
    }
}
