//! What an operator can do about a refused certificate. Libraries pass the errors of rustls on as text, so they are
//! recognised by their words.

/// This side has refused the certificate of the server.
const OF_SERVER: &str = "invalid peer certificate: ";

/// The server has ended the handshake.
const OF_CLIENT: &str = "received fatal alert: ";

/// The begin of an error, the words that may follow it, and the advice.
const ADVICE: [(&str, &[&str], &str); 8] = [
    (
        OF_SERVER,
        &["UnknownIssuer", "BadSignature"],
        "no trusted CA has issued it; add its CA to this client's CA file, or let the server send its whole chain",
    ),
    (OF_SERVER, &["certificate expired", "Expired"], "check the clocks, and renew it"),
    (OF_SERVER, &["certificate not valid yet", "NotValidYet"], "check the clocks, or wait until it is valid"),
    (OF_SERVER, &["certificate not valid for name"], "use one of its names, or add this one to it"),
    (
        OF_SERVER,
        &["certificate does not allow", "Other(OtherError(CaUsedAsEndEntity"],
        "issue one for a server, with serverAuth and CA:FALSE",
    ),
    (OF_SERVER, &["UnsupportedSignature"], "issue one that is signed with SHA-256, by RSA or ECDSA"),
    (OF_CLIENT, &["CertificateRequired"], "the server wants a client certificate; configure one"),
    (
        OF_CLIENT,
        &["UnknownCA", "BadCertificate", "CertificateExpired", "CertificateUnknown", "UnsupportedCertificate"],
        "the server wants another client certificate; configure a current one from a CA that it trusts",
    ),
];

/// Adds the next step to the text of an error if it is about a refused certificate, and does not have it yet.
pub fn with_advice(text: String) -> String {
    let found = ADVICE.iter().find(|(begin, causes, _)| {
        text.split_once(begin).is_some_and(|(_, rest)| causes.iter().any(|cause| rest.starts_with(cause)))
    });
    match found {
        Some((.., advice)) if !text.contains(advice) => format!("{text} ({advice})"),
        Some(_) | None => text,
    }
}
