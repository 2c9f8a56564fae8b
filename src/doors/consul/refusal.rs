//! The response to a request that is not executed: a status and a plain text.

use std::borrow::Cow;

use quorate_wire::http1;

use crate::config::Guard;

pub const TEXT: &str = "text/plain; charset=utf-8";

/// The error for a write that may or may not have been committed.
pub const LEADERSHIP_LOST: &str = "leadership lost while committing log";
/// The error for a request that was certainly not executed.
pub const NO_LEADER: &str = "No cluster leader";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub status: u16,
    pub text: Cow<'static, str>,
    /// An extra header: name and value.
    pub header: Option<(&'static str, String)>,
    /// The request was rejected before routing, so the response omits the API headers.
    is_early: bool,
}

impl Refused {
    pub fn new(status: u16, text: impl Into<Cow<'static, str>>) -> Refused {
        Refused { status, text: text.into(), header: None, is_early: false }
    }

    /// Rejects a request that has not reached a route.
    pub fn early(status: u16, text: &'static str) -> Refused {
        Refused { is_early: true, ..Refused::new(status, text) }
    }

    /// A 400 that Consul detects only after reading the catalog, and that therefore has a consistency header.
    pub fn after_read(text: &'static str) -> Refused {
        let header = Some(("X-Consul-Effective-Consistency", "leader".into()));
        Refused { header, ..Refused::new(400, text) }
    }

    pub fn options(allowed: String) -> Refused {
        Refused { header: Some(("Allow", allowed)), ..Refused::new(200, "") }
    }

    pub fn method(method: &str, allowed: String) -> Refused {
        let text = format!("method {method} not allowed");
        Refused { header: Some(("Allow", allowed)), ..Refused::new(405, text) }
    }

    /// Points the client to the canonical form of its path.
    pub fn redirect(path: &[u8], query: &str) -> Refused {
        let mut to = http1::encoded(path);
        if !query.is_empty() {
            to = format!("{to}?{query}");
        }
        let shown = to.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
        let text = format!("<a href=\"{shown}\">Temporary Redirect</a>.\n\n").into();
        Refused { text, header: Some(("Location", to)), ..Refused::early(307, "") }
    }

    pub fn write(&self, guard: Guard, out: &mut Vec<u8>) {
        http1::put_status(out, self.status);
        if !self.text.is_empty() {
            let kind = if self.status == 307 { "text/html; charset=utf-8" } else { TEXT };
            http1::put_header(out, "Content-Type", kind.as_bytes());
        }
        if !self.is_early {
            put_api_headers(guard, out);
        }
        if let Some((name, value)) = &self.header {
            http1::put_header(out, name, value.as_bytes());
        }
        http1::put_body(out, self.text.as_bytes());
    }
}

/// Writes the headers that all API responses carry.
pub fn put_api_headers(guard: Guard, out: &mut Vec<u8>) {
    let headers: &[u8] = match guard {
        Guard::Deny => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: deny\r\n",
        _ => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: allow\r\n",
    };
    out.extend_from_slice(headers);
}

/// Consul reports most validation errors with status 500.
pub fn bad(why: impl Into<String>) -> Refused {
    Refused::new(500, why.into())
}

pub fn decode_error(why: String) -> Refused {
    Refused::new(400, format!("Request decode failed: {why}"))
}
