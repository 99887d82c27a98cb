//! JSON in Patroni's format, and the parts that all responses have.

use std::io;

use hyper::{Method, StatusCode};
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

use super::refusal_codes;
use pgherd_cluster::guards::DocumentRefusal;
use pgherd_cluster::operations::refusal::{RefusalCode, RequestRefusal};

/// Formats JSON like Python's `json.dumps`: one line, `, ` and `: ` as separators, non-ASCII characters escaped.
/// Scripts rely on this format.
pub(super) fn to_text(value: &impl Serialize) -> String {
    let mut bytes = Vec::with_capacity(256);
    let mut serializer = Serializer::with_formatter(&mut bytes, PythonFormatter);
    match value.serialize(&mut serializer) {
        Ok(()) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(_) => "null".to_owned(),
    }
}

struct PythonFormatter;

impl Formatter for PythonFormatter {
    fn begin_array_value<W: ?Sized + io::Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { writer.write_all(b", ") }
    }

    fn begin_object_key<W: ?Sized + io::Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        if first { Ok(()) } else { writer.write_all(b", ") }
    }

    fn begin_object_value<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        writer.write_all(b": ")
    }

    fn write_string_fragment<W: ?Sized + io::Write>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        let mut plain_from = 0;
        for (at, c) in fragment.char_indices().filter(|(_, c)| !c.is_ascii()) {
            writer.write_all(&fragment.as_bytes()[plain_from..at])?;
            plain_from = at + c.len_utf8();
            for unit in c.encode_utf16(&mut [0; 2]) {
                write!(writer, "\\u{unit:04x}")?;
            }
        }
        writer.write_all(&fragment.as_bytes()[plain_from..])
    }
}

/// A response before it is converted to HTTP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The kind of response, with its body.
    pub shape: ResponseShape,
    /// Additional headers of this response.
    pub headers: Vec<(&'static str, String)>,
}

/// The kinds of responses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseShape {
    /// A body with its type. The configured extra headers are added.
    Full {
        /// `Content-Type`.
        content_type: &'static str,
        /// The body.
        body: String,
    },
    /// Only the status line and headers.
    StatusOnly,
    /// The same with another reason phrase, which some clients read.
    StatusLine {
        /// The reason phrase.
        reason: &'static str,
    },
    /// A small HTML page, like the error pages of Python's HTTP server.
    ErrorPage {
        /// The reason phrase, which the page contains, too.
        reason: String,
    },
}

impl From<DocumentRefusal> for ApiResponse {
    fn from(refusal: DocumentRefusal) -> Self {
        let (status, why) = match refusal {
            DocumentRefusal::Invalid(why) => (StatusCode::BAD_REQUEST, why),
            DocumentRefusal::TooLarge(why) => (StatusCode::PAYLOAD_TOO_LARGE, why),
            DocumentRefusal::OfSites(why) => (StatusCode::CONFLICT, why),
        };
        Self::refusal(status, RefusalCode::InvalidDocument.saying(why))
    }
}

impl ApiResponse {
    /// Creates a response with a text for people.
    pub fn text(status: StatusCode, message: impl Into<String>) -> Self {
        Self::full(status, "text/html", message.into())
    }

    /// Creates a response with the text of a refusal, and its code in a header.
    pub(super) fn refusal(status: StatusCode, refusal: RequestRefusal) -> Self {
        let header = refusal.code.map(|code| (refusal_codes::HEADER, refusal_codes::header_value(code)));
        Self { headers: Vec::from_iter(header), ..Self::text(status, refusal.text) }
    }

    /// Returns the code of a [`Self::refusal`].
    pub(super) fn code(&self) -> Option<RefusalCode> {
        refusal_codes::from_header(&self.headers.iter().find(|(name, _)| *name == refusal_codes::HEADER)?.1)
    }

    /// Creates a response with a JSON document.
    pub fn json(status: StatusCode, value: &impl Serialize) -> Self {
        Self::full(status, "application/json", to_text(value))
    }

    /// Creates a response with any body.
    pub fn full(status: StatusCode, content_type: &'static str, body: String) -> Self {
        Self { status, shape: ResponseShape::Full { content_type, body }, headers: Vec::new() }
    }

    /// Creates a response without a body.
    pub fn status_only(status: StatusCode) -> Self {
        Self { status, shape: ResponseShape::StatusOnly, headers: Vec::new() }
    }

    /// Creates a response without a body that has this reason phrase.
    pub fn status_line(status: StatusCode, reason: &'static str) -> Self {
        Self { status, shape: ResponseShape::StatusLine { reason }, headers: Vec::new() }
    }

    /// Creates an error page with the standard reason phrase.
    pub fn error_page(status: StatusCode) -> Self {
        let reason = status.canonical_reason().unwrap_or("Unknown").to_owned();
        Self { status, shape: ResponseShape::ErrorPage { reason }, headers: Vec::new() }
    }

    /// Creates the error page for an unsupported method. Patroni's tools search for the text of this page.
    pub fn unsupported(method: &Method) -> Self {
        let reason = format!("Unsupported method ('{method}')");
        let status = StatusCode::NOT_IMPLEMENTED;
        Self { status, shape: ResponseShape::ErrorPage { reason }, headers: Vec::new() }
    }

    /// Adds a header.
    pub fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Returns `Content-Type` and body; `None` if there is no body.
    pub fn content(&self) -> Option<(&'static str, String)> {
        match &self.shape {
            ResponseShape::Full { content_type, body } => Some((content_type, body.clone())),
            ResponseShape::StatusOnly | ResponseShape::StatusLine { .. } => None,
            ResponseShape::ErrorPage { reason } => Some(("text/html;charset=utf-8", error_page(self.status, reason))),
        }
    }
}

fn error_page(status: StatusCode, reason: &str) -> String {
    let reason = reason.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let explanation = match status.as_u16() {
        400 => "Bad request syntax or unsupported method",
        408 => "The request did not arrive in time",
        409 => "Request conflict",
        411 => "Client must specify Content-Length",
        413 => "The request body is too long",
        501 => "Server does not support this operation",
        502 => "Invalid responses from another server/proxy",
        503 => "The server cannot process the request due to a high load",
        _ => "The server could not answer the request",
    };
    let code = status.as_u16();
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head><meta charset=\"utf-8\"><title>Error response</title></head>\n\
         <body>\n<h1>Error response</h1>\n<p>Error code: {code}</p>\n<p>Message: {reason}.</p>\n\
         <p>Error code explanation: {code} - {explanation}.</p>\n</body>\n</html>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn spacing_and_escapes() {
        let value = json!({"a": [1, "x\"\n"], "ä€𐍈": {"b": null, "c": 1.5}, "e": {}, "f": []});
        assert_eq!(
            to_text(&value),
            r#"{"a": [1, "x\"\n"], "\u00e4\u20ac\ud800\udf48": {"b": null, "c": 1.5}, "e": {}, "f": []}"#
        );
    }

    #[test]
    fn error_pages_contain_the_text_that_tools_search_for() {
        let (kind, page) = ApiResponse::unsupported(&Method::POST).content().unwrap();
        assert_eq!(kind, "text/html;charset=utf-8");
        for text in ["Unsupported method ('POST').", "Server does not support this operation", "Error code: 501"] {
            assert!(page.contains(text), "{page}");
        }
        assert!(error_page(StatusCode::BAD_REQUEST, "<b>").contains("&lt;b&gt;"));
    }

    proptest! {
        #[test]
        fn every_text_survives_as_ascii(text in "\\PC*") {
            let written = to_text(&text);
            prop_assert!(written.is_ascii());
            prop_assert_eq!(serde_json::from_str::<String>(&written).unwrap(), text);
        }
    }
}
