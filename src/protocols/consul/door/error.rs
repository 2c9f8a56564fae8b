//! Error responses: an HTTP status and a plain text message.

use std::borrow::Cow;
use std::fmt::Display;

use quorate_api::{Exhausted, ReadError};
use quorate_codecs::http1;

use crate::door::config::AclMode;

pub const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The error for a write that may or may not have been committed.
pub const LEADERSHIP_LOST: &str = "leadership lost while committing log";
/// The error for a request that was certainly not executed.
pub const NO_LEADER: &str = "No cluster leader";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    pub status: u16,
    pub text: Cow<'static, str>,
    /// The name and the value of an additional response header.
    pub header: Option<(&'static str, String)>,
    /// Whether the request was rejected before it reached a route. The response then omits the
    /// headers of `put_api_headers`.
    is_unrouted: bool,
    /// Set if a key was unreadable or the meter is exhausted. The request may then be repeated
    /// after a repair, or on a worker.
    pub read_error: Option<ReadError>,
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> ApiError {
        let text = error.clone().for_client(true).to_string();
        let status = if error == ReadError::Exhausted(Exhausted::Cancelled) { 429 } else { 500 };
        ApiError { read_error: Some(error), ..ApiError::new(status, text) }
    }
}

impl From<Exhausted> for ApiError {
    fn from(error: Exhausted) -> ApiError {
        ReadError::Exhausted(error).into()
    }
}

/// Validation functions return their errors as text. Consul reports most of them with status 500.
impl From<String> for ApiError {
    fn from(text: String) -> ApiError {
        ApiError::new(500, text)
    }
}

/// Separates an exhausted meter from the errors that the caller may ignore.
pub fn ok_unless_exhausted<T>(result: Result<T, ApiError>) -> Result<Option<T>, Exhausted> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) => error.exhaustion().map_or(Ok(None), Err),
    }
}

impl ApiError {
    pub fn new(status: u16, text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError { status, text: text.into(), header: None, is_unrouted: false, read_error: None }
    }

    /// Creates the error for a request that is rejected before it reaches a route.
    pub fn unrouted(status: u16, text: &'static str) -> ApiError {
        ApiError { is_unrouted: true, ..ApiError::new(status, text) }
    }

    /// Creates a 400 error with a consistency header, for errors that Consul detects only after
    /// reading the catalog.
    pub fn after_read(text: &'static str) -> ApiError {
        let header = Some(("X-Consul-Effective-Consistency", "leader".into()));
        ApiError { header, ..ApiError::new(400, text) }
    }

    /// Creates the error for a job that has not run.
    pub fn busy() -> ApiError {
        ApiError::new(429, "the server has too many expensive requests; try again later")
    }

    pub fn exhaustion(&self) -> Option<Exhausted> {
        if let Some(ReadError::Exhausted(error)) = self.read_error { Some(error) } else { None }
    }

    /// Whether the request must continue on a worker.
    pub fn needs_worker(&self) -> bool {
        self.exhaustion() == Some(Exhausted::Turn)
    }

    #[must_use]
    pub fn with_prefix(self, prefix: &str) -> ApiError {
        ApiError { text: format!("{prefix}{}", self.text).into(), ..self }
    }

    pub fn options(allowed_methods: String) -> ApiError {
        ApiError { header: Some(("Allow", allowed_methods)), ..ApiError::new(200, "") }
    }

    pub fn method_not_allowed(method: &str, allowed_methods: String) -> ApiError {
        let text = format!("method {method} not allowed");
        ApiError { header: Some(("Allow", allowed_methods)), ..ApiError::new(405, text) }
    }

    /// Redirects the client to the canonical form of its path.
    pub fn redirect(path: &[u8], query: &str) -> ApiError {
        let mut location = http1::percent_encode(path);
        if !query.is_empty() {
            location = format!("{location}?{query}");
        }
        let escaped_location = location
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;");
        let text = format!("<a href=\"{escaped_location}\">Temporary Redirect</a>.\n\n").into();
        ApiError { text, header: Some(("Location", location)), ..ApiError::unrouted(307, "") }
    }

    pub fn write(&self, acl_mode: AclMode, out: &mut Vec<u8>) {
        http1::put_status(out, self.status);
        if !self.text.is_empty() {
            let content_type =
                if self.status == 307 { "text/html; charset=utf-8" } else { PLAIN_TEXT };
            http1::put_header(out, "Content-Type", content_type.as_bytes());
        }
        if !self.is_unrouted {
            put_api_headers(acl_mode, out);
        }
        if let Some((name, value)) = &self.header {
            http1::put_header(out, name, value.as_bytes());
        }
        http1::put_body(out, self.text.as_bytes());
    }
}

/// Writes the headers that all API responses carry.
pub fn put_api_headers(acl_mode: AclMode, out: &mut Vec<u8>) {
    let headers: &[u8] = match acl_mode {
        AclMode::Deny => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: deny\r\n",
        _ => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: allow\r\n",
    };
    out.extend_from_slice(headers);
}

/// Creates an error with status 500, which Consul also uses for most validation errors.
pub fn server_error(message: impl Display) -> ApiError {
    ApiError::new(500, message.to_string())
}

pub fn bad_request(message: impl Display) -> ApiError {
    ApiError::new(400, message.to_string())
}

/// Creates the error for a request body that does not match its schema.
pub fn decode_error(message: impl Display) -> ApiError {
    bad_request(format!("Request decode failed: {message}"))
}
