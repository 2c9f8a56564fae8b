//! Error responses: an HTTP status and a plain text message.

use std::borrow::Cow;
use std::fmt::Display;

use quorate_api::ReadError;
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
    /// Set if a key was unreadable. The request may then be repeated after a repair.
    pub read_error: Option<ReadError>,
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> ApiError {
        let text = error.clone().for_client(true).to_string();
        ApiError { read_error: Some(error), ..ApiError::new(500, text) }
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
