//! Who may read the page.
//!
//! | Threat | Protection |
//! |---|---|
//! | Other hosts | Beyond loopback, the server requires a token. |
//! | A website whose name resolves to 127.0.0.1 (DNS rebinding) | The header `Host` must name loopback, unless there is a token, which the browser sends to no other name. |
//! | A website that requests the data | The browser names the origin of a request (`Sec-Fetch-Site`, `Origin`); requests of other sites are refused, except for links to the page. |
//! | A website that shows the page in a frame | `Content-Security-Policy: frame-ancestors 'none'` |
//!
//! Without a token, every user of this host can read the page. So it then contains only what the REST API of the
//! members returns to everybody, and not the events of their agents.

use std::net::{IpAddr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName};
use hyper::{Method, StatusCode};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use pgherd_config::Secret;
use pgherd_io::web_page;

/// Minimum length of a token in characters. Nothing limits the number of attempts, so it must not be guessable.
const MIN_TOKEN: usize = 16;

/// The conditions for access.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    token: Option<Secret>,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AccessDenied {
    /// The status code.
    pub status: StatusCode,
    /// The reason.
    pub message: &'static str,
}

impl Access {
    /// The conditions for a server with this address.
    ///
    /// # Errors
    ///
    /// The server is reachable from other hosts and there is no token, or the token is too short.
    pub(crate) fn new(address: SocketAddr, token: Option<Secret>) -> Result<Self, String> {
        match &token {
            Some(token) if token.reveal().chars().count() < MIN_TOKEN => {
                Err(format!("the token must have at least {MIN_TOKEN} characters"))
            }
            None if !address.ip().to_canonical().is_loopback() => {
                Err(format!("{address} can be reached from other hosts, so a token is required"))
            }
            Some(_) | None => Ok(Self { token }),
        }
    }

    /// Checks the headers of a request.
    ///
    /// # Errors
    ///
    /// The request is refused.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), AccessDenied> {
        let denied = |status, message| Err(AccessDenied { status, message });
        let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
        let host = text(HOST).unwrap_or_default();
        match &self.token {
            Some(token) if !text(AUTHORIZATION).is_some_and(|value| is_token(value, token.reveal())) => {
                return denied(StatusCode::UNAUTHORIZED, "the token is required as password");
            }
            None if !is_loopback(host) => {
                return denied(StatusCode::MISDIRECTED_REQUEST, "use the address 127.0.0.1 or the name localhost");
            }
            Some(_) | None => {}
        }
        // The server refuses methods that change something.
        if web_page::is_from_other_site(&Method::GET, headers) {
            return denied(StatusCode::FORBIDDEN, "another website has sent this request");
        }
        Ok(())
    }
}

/// Whether the header `Host` names this machine, with any port: the port may be forwarded by SSH.
fn is_loopback(host: &str) -> bool {
    let name = web_page::host_name(host);
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Whether the header `Authorization` contains the token: as a password with any user name, or as a bearer token.
fn is_token(authorization: &str, token: &str) -> bool {
    let (scheme, value) = authorization.split_once(' ').unwrap_or_default();
    let given = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.as_bytes().to_vec(),
        "basic" => {
            let pair = STANDARD.decode(value).unwrap_or_default();
            pair.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default().to_vec()
        }
        _ => return false,
    };
    // Checksums have the same length, so that the duration of the comparison reveals nothing.
    Sha256::digest(given).ct_eq(&Sha256::digest(token)).into()
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn access(address: &str, token: Option<&str>) -> Result<Access, String> {
        Access::new(address.parse().unwrap(), token.map(Secret::new))
    }

    fn status(access: &Access, headers: &[(&'static str, &str)]) -> u16 {
        let headers =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_str(value).unwrap()));
        access.check(&headers.collect()).map_or_else(|denied| denied.status.as_u16(), |()| 200)
    }

    #[test]
    fn other_hosts_need_a_token() {
        for (address, is_open) in [
            ("127.0.0.1:1", true),
            ("127.9.9.9:1", true),
            ("[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", true),
            ("0.0.0.0:1", false),
            ("[::]:1", false),
            ("10.0.0.1:1", false),
        ] {
            assert_eq!(access(address, None).is_ok(), is_open, "{address}");
            assert!(access(address, Some(TOKEN)).is_ok(), "{address}");
        }
        assert!(access("127.0.0.1:1", Some("short")).unwrap_err().contains("at least 16"));
    }

    #[test]
    fn without_a_token_only_names_of_this_machine_are_accepted() {
        let access = access("127.0.0.1:8009", None).unwrap();
        for (host, expected) in [
            ("127.0.0.1:8009", 200),
            ("localhost:9999", 200),
            ("LOCALHOST", 200),
            ("[::1]:8009", 200),
            ("rebound.example:8009", 421),
            ("127.0.0.1.example", 421),
            ("localhost.example:8009", 421),
            ("10.0.0.1:8009", 421),
            ("", 421),
        ] {
            assert_eq!(status(&access, &[("host", host)]), expected, "{host}");
        }
        assert_eq!(status(&access, &[]), 421);
    }

    #[test]
    fn requests_of_other_sites_are_refused() {
        let access = access("127.0.0.1:8009", None).unwrap();
        let with = |more: &[(&'static str, &str)]| status(&access, &[&[("host", "127.0.0.1:8009")], more].concat());
        assert_eq!(with(&[("sec-fetch-site", "same-origin"), ("sec-fetch-mode", "cors")]), 200);
        assert_eq!(with(&[("sec-fetch-site", "none"), ("sec-fetch-mode", "navigate")]), 200);
        assert_eq!(with(&[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")]), 200, "a link");
        assert_eq!(with(&[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")]), 403);
        assert_eq!(with(&[("sec-fetch-site", "same-site"), ("sec-fetch-mode", "cors")]), 403, "another port");
        assert_eq!(with(&[("origin", "http://127.0.0.1:8009")]), 200);
        assert_eq!(with(&[("origin", "http://127.0.0.1:80")]), 403);
        assert_eq!(with(&[("origin", "null")]), 403);
    }

    #[test]
    fn the_token_is_a_password_or_a_bearer_token() {
        let access = access("0.0.0.0:8009", Some(TOKEN)).unwrap();
        let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
        for (value, expected) in [
            (basic(&format!("anyone:{TOKEN}")), 200),
            (basic(&format!(":{TOKEN}")), 200),
            (format!("bearer {TOKEN}"), 200),
            (basic(&format!("{TOKEN}:")), 401),
            (basic("anyone:wrong"), 401),
            ("Basic %%%".to_owned(), 401),
            (format!("Digest {TOKEN}"), 401),
            (String::new(), 401),
        ] {
            let headers = [("host", "dashboard.example"), ("authorization", value.as_str())];
            assert_eq!(status(&access, &headers), expected, "{value}");
        }
    }
}
