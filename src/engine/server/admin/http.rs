//! The admin port's requests and replies. This module performs no I/O.

use std::borrow::Cow;

use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use quorate_api::door::CHECK_HEADER;
use quorate_pipeline::message::AdminResponse;
use serde_json::json;

use crate::admin::node_client::NodeError;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub query: String,
    /// The `Host` header. The module `csrf` uses it with `origin` and `fetch_site` to detect
    /// cross-site requests.
    pub host: Option<String>,
    pub origin: Option<String>,
    pub fetch_site: Option<String>,
    /// Whether the request has the dashboard script's `X-Quorate` header. Links, forms and
    /// cross-site scripts cannot add it.
    pub is_from_dashboard: bool,
    /// Whether a Consul health check sent the request. Any client that can register a check can
    /// cause such a request.
    pub is_health_check: bool,
    /// The admin token that the client presents. Empty if there is none.
    pub token: String,
}

impl Request {
    pub fn from_head(head: &Parts) -> Request {
        let header = |name: &str| {
            head.headers
                .get(name)
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        };

        // A download link cannot set a header, so the token may be a parameter. Remove that
        // parameter, because the query is logged.
        let parameters = head.uri.query().unwrap_or_default().split('&');
        let (tokens, parameters): (Vec<_>, Vec<_>) =
            parameters.partition(|part| part.starts_with("token="));
        let token = match tokens.first() {
            Some(part) => part.strip_prefix("token=").map(str::to_owned),
            None => header("authorization")
                .and_then(|value| value.strip_prefix("Bearer ").map(str::to_owned)),
        };

        Request {
            method: head.method.to_string(),
            path: head.uri.path().to_owned(),
            query: parameters.join("&"),
            token: token.unwrap_or_default(),
            is_health_check: head.headers.contains_key(CHECK_HEADER),
            host: header("host"),
            origin: header("origin"),
            fetch_site: header("sec-fetch-site"),
            is_from_dashboard: head.headers.contains_key("x-quorate"),
        }
    }

    /// Creates a request without headers. `target` is the path, followed by an optional query.
    pub fn new(method: &str, target: &str) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Request {
            method: method.into(),
            path: path.into(),
            query: query.into(),
            ..Request::default()
        }
    }

    /// The method and the target, such as `GET /trace?select=last`.
    pub fn line(&self) -> String {
        let separator = if self.query.is_empty() { "" } else { "?" };
        format!("{} {}{separator}{}", self.method, self.path, self.query)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Reply {
    pub code: u16,
    pub content_type: &'static str,
    pub body: String,
    /// The content security policy, which limits what a browser may load and run.
    pub csp: Cow<'static, str>,
}

/// A content security policy that lets the page load and run nothing.
pub const CSP_DENY_ALL: Cow<'static, str> =
    Cow::Borrowed("default-src 'none'; frame-ancestors 'none'");

impl Reply {
    pub fn text(code: u16, body: impl Into<String>) -> Reply {
        Reply {
            code,
            content_type: "text/plain; version=0.0.4",
            body: body.into(),
            csp: CSP_DENY_ALL,
        }
    }

    pub fn json(code: u16, value: serde_json::Value) -> Reply {
        Reply {
            code,
            content_type: "application/json",
            body: format!("{value}\n"),
            csp: CSP_DENY_ALL,
        }
    }

    pub fn error(code: u16, reason: impl Into<String>) -> Reply {
        Reply::json(code, json!({ "error": reason.into() }))
    }

    /// Returns the error message in the body, or an empty string if the body has none.
    pub fn error_text(&self) -> String {
        let value: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        value["error"].as_str().unwrap_or_default().to_owned()
    }

    pub fn into_response(self) -> hyper::Response<String> {
        let response = hyper::Response::builder()
            .status(self.code)
            .header(CONTENT_TYPE, self.content_type)
            .header(CACHE_CONTROL, "no-store")
            .header(CONTENT_SECURITY_POLICY, &*self.csp)
            .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(REFERRER_POLICY, "no-referrer")
            .body(self.body);

        // Building can fail, because other members supply the status code of a forwarded request
        // and the URLs in the policy.
        response.unwrap_or_else(|error| {
            Reply::error(503, format!("cannot build the response: {error}")).into_response()
        })
    }
}

impl From<NodeError> for Reply {
    fn from(error: NodeError) -> Reply {
        Reply::error(503, error.to_string())
    }
}

/// An invalid argument of a request. The text says what was expected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadRequest(pub String);

impl From<&str> for BadRequest {
    fn from(text: &str) -> BadRequest {
        BadRequest(text.to_owned())
    }
}

impl From<BadRequest> for Reply {
    fn from(BadRequest(text): BadRequest) -> Reply {
        Reply::error(400, text)
    }
}

pub fn command_reply(response: Result<AdminResponse, NodeError>) -> Reply {
    match response {
        Ok(AdminResponse::Done) => Reply::json(200, json!({ "done": true })),
        Ok(AdminResponse::ProposedAt(index)) => {
            Reply::json(200, json!({ "done": true, "index": index.0 }))
        }
        Ok(AdminResponse::Rejected(reason)) => Reply::error(409, reason),
        Ok(_) => NodeError::UnexpectedResponse.into(),
        Err(error) => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_removed_from_the_query() {
        let (head, ()) =
            hyper::Request::get("/snapshot?a=1&token=secret&b").body(()).unwrap().into_parts();
        let expected = Request { token: "secret".into(), ..Request::new("GET", "/snapshot?a=1&b") };
        assert_eq!(Request::from_head(&head), expected);
    }
}
