//! An HTTP request that a door or a command sends to another host.

#[derive(Clone, Debug, Default)]
pub struct HttpRequest {
    pub method: String,
    /// The value of the `Host` header.
    pub host: String,
    /// The path and the query.
    pub target: String,
    /// The sender adds `Host`, `Connection` and `Content-Length`, so these must not appear here.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpRequest {
    pub fn new(method: &str, host: &str, target: &str) -> HttpRequest {
        HttpRequest {
            method: method.into(),
            host: host.into(),
            target: target.into(),
            ..HttpRequest::default()
        }
    }
}
