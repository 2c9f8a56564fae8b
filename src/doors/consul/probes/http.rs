//! HTTP checks: sends a request and maps the response to a status. Redirects are followed as in Go's client.

use quorate_door::probe::{CHECK_HEADER, Endpoint, Event, ProbeProtocol, Step, TlsOptions};
use quorate_realms::catalog::records::{CRITICAL, PASSING};
use quorate_wire::response::{BodyStatus, take_head};

use crate::definitions::OUTPUT_MAX;

/// Reading stops after this many bytes, since the status is known by then.
const RESPONSE_MAX: usize = 1 << 20;
const HEADERS_MAX: usize = 64;
const REDIRECTS_MAX: u32 = 10;

#[derive(Clone, Debug, Default)]
pub struct HttpProbe {
    pub method: String,
    /// The URL from the check's definition.
    pub url: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub disable_redirects: bool,
    /// The name that the TLS certificate must have, unless `skip_verify` is set.
    pub server_name: String,
    pub skip_verify: bool,
    /// The node's address, which replaces `localhost` and its equivalents in the URL.
    pub host_override: Option<String>,
    /// The current URL, after redirects.
    pub current_url: Url,
    pub redirects: u32,
    pub input: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    is_tls: bool,
    pub host: String,
    pub port: u16,
    path: String,
}

impl Url {
    pub fn parse(text: &str) -> Option<Url> {
        if text.bytes().any(|byte| byte <= b' ' || byte == 0x7f) {
            return None; // Such bytes could inject text into the request.
        }
        let (scheme, rest) = text.split_once("://")?;
        let is_tls = match scheme {
            "http" => false,
            "https" => true,
            _ => return None,
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let (host, port) = split_host_port(authority.rsplit('@').next()?, if is_tls { 443 } else { 80 })?;
        let path = path.split('#').next()?;
        let path = if path.starts_with('/') { path.into() } else { format!("/{path}") };
        Some(Url { is_tls, host, port, path })
    }

    /// Resolves a redirect's `Location` against this URL.
    fn join(&self, target: &str) -> Option<Url> {
        if target.contains("://") {
            return Url::parse(target);
        }
        let start = &self.path[..self.path.rfind('/')? + 1];
        let path = if target.starts_with('/') { target.into() } else { format!("{start}{target}") };
        Some(Url { path, ..self.clone() })
    }

    fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == if self.is_tls { 443 } else { 80 } { host } else { format!("{host}:{}", self.port) }
    }
}

/// Splits an address into host and port. `default` is the default port.
pub fn split_host_port(address: &str, default: u16) -> Option<(String, u16)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()?),
        _ => (address, default),
    };
    Some((host.trim_matches(['[', ']']).into(), port))
}

impl HttpProbe {
    fn connect(&self) -> Step {
        let Url { is_tls, host, port, .. } = &self.current_url;
        let is_first_request = self.redirects == 0;
        let host = self.host_override.as_ref().filter(|_| is_first_request).unwrap_or(host).clone();
        let server_name = if self.server_name.is_empty() { &self.current_url.host } else { &self.server_name };
        let tls = tls_settings(*is_tls, server_name, self.skip_verify, false);
        Step::Connect(Endpoint { host, port: *port, is_udp: false, tls })
    }

    fn request(&self) -> Vec<u8> {
        let header = |name: &str| self.headers.iter().find(|(header, _)| header.eq_ignore_ascii_case(name));
        let authority = self.current_url.authority();
        let host = header("Host").map_or(&authority, |(_, host)| host);
        let mut out = format!("{} {} HTTP/1.1\r\nHost: {host}\r\n", self.method, self.current_url.path);
        for (name, default) in [("User-Agent", "Consul Health Check"), ("Accept", "text/plain, text/*, */*")] {
            if header(name).is_none() {
                out.push_str(&format!("{name}: {default}\r\n"));
            }
        }
        // `CHECK_HEADER` marks the request as a health check. It precedes the check's own headers, so they cannot override it.
        // `Connection: close` keeps a server from parsing the body as a second, unmarked request.
        out.push_str(&format!("{CHECK_HEADER}: 1\r\n"));
        for (name, value) in self.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("Host")) {
            out.push_str(&format!("{name}: {value}\r\n"));
        }
        if !self.body.is_empty() {
            out.push_str(&format!("Content-Length: {}\r\n", self.body.len()));
        }
        (out + "Connection: close\r\n\r\n" + &self.body).into_bytes()
    }

    /// Evaluates the response. Returns `None` if it is incomplete.
    fn evaluate(&mut self, is_eof: bool) -> Option<Step> {
        let (mut rest, is_eof) = (&self.input[..], is_eof || self.input.len() > RESPONSE_MAX);
        let mut response = match take_head::<HEADERS_MAX>(&mut rest) {
            Ok(Some(response)) => response,
            Ok(None) if !is_eof => return None,
            _ => return Some(self.fail("malformed HTTP response")),
        };
        let code = response.status;
        let location =
            response.headers().get_all("location").next().and_then(|target| std::str::from_utf8(target).ok());
        if let (301 | 302 | 303 | 307 | 308, false, Some(target)) = (code, self.disable_redirects, location) {
            let Some(current_url) = self.current_url.join(target) else {
                return Some(self.fail("invalid redirect location"));
            };
            if self.redirects == REDIRECTS_MAX {
                return Some(self.fail("stopped after 10 redirects"));
            }
            if code < 307 && self.method != "HEAD" {
                (self.method, self.body) = ("GET".into(), String::new());
            }
            (self.current_url, self.redirects) = (current_url, self.redirects + 1);
            self.input.clear();
            return Some(self.connect());
        }
        if self.method != "HEAD" && !matches!(code, 100..200 | 204 | 304) {
            // A malformed chunk ends the body. Without a usable length, the body ends with the connection.
            let is_complete = match response.take_body(&mut rest, RESPONSE_MAX) {
                Ok(body) => body == BodyStatus::Complete,
                Err(_) => response.is_chunked(),
            };
            if !is_complete && !is_eof {
                return None;
            }
        }
        let status = match code {
            200..300 => PASSING,
            429 => "warning",
            _ => CRITICAL,
        };
        let (reason, body) = (response.reason, response.body);
        let output = format!("HTTP {} {}: {code} {reason} Output: {}", self.method, self.url, tail(&body));
        Some(Step::Done(status, output))
    }

    fn fail(&self, error: &str) -> Step {
        let method = match self.method.split_at_checked(1) {
            Some((first, rest)) => format!("{first}{}", rest.to_ascii_lowercase()),
            None => String::new(),
        };
        Step::Done(CRITICAL, format!("{method} {:?}: {error}", self.url))
    }
}

impl ProbeProtocol for HttpProbe {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Started if !self.method.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') => {
                Step::Done(CRITICAL, format!("net/http: invalid method {:?}", self.method))
            }
            Event::Started => match Url::parse(&self.url) {
                Some(current_url) => {
                    self.current_url = current_url;
                    self.connect()
                }
                None => {
                    let scheme = self.url.split_once("://").map_or("", |(scheme, _)| scheme);
                    self.fail(&format!("unsupported protocol scheme {scheme:?}"))
                }
            },
            Event::Connected => Step::Send(self.request()),
            Event::Received(bytes) => {
                self.input.extend_from_slice(bytes);
                self.evaluate(false).unwrap_or(Step::Receive)
            }
            Event::Closed if self.input.is_empty() => self.fail("EOF"),
            Event::Closed => self.evaluate(true).unwrap_or(Step::Receive),
            Event::Failed { reason: error, .. } => self.fail(&error),
            _ => self.fail("context deadline exceeded (Client.Timeout exceeded while awaiting headers)"),
        }
    }
}

/// The last `OUTPUT_MAX` bytes of an output.
pub fn tail(output: &[u8]) -> String {
    let start = output.len().saturating_sub(OUTPUT_MAX);
    String::from_utf8_lossy(&output[start..]).into_owned()
}

/// The TLS settings of a probe, if it uses TLS.
pub fn tls_settings(is_enabled: bool, server_name: &str, skip_verify: bool, is_http2: bool) -> Option<TlsOptions> {
    is_enabled.then(|| TlsOptions { server_name: server_name.into(), skip_verify, is_http2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http(url: &str) -> HttpProbe {
        HttpProbe { method: "GET".into(), url: url.into(), ..HttpProbe::default() }
    }

    fn connect_target(step: Step) -> (String, u16, bool) {
        let Step::Connect(target) = step else { panic!("{step:?}") };
        (target.host, target.port, target.tls.is_some())
    }

    #[test]
    fn a_response_is_evaluated_once_it_is_complete() {
        let mut probe = http("http://a/x?y=1");
        assert_eq!(connect_target(probe.on_event(Event::Started)), ("a".into(), 80, false));
        let Step::Send(request) = probe.on_event(Event::Connected) else { panic!() };
        assert!(request.starts_with(b"GET /x?y=1 HTTP/1.1\r\nHost: a\r\nUser-Agent: Consul Health Check\r\n"));
        let response = b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 4\r\n\r\n";
        assert!(matches!(probe.on_event(Event::Received(response)), Step::Receive));
        let Step::Done(status, output) = probe.on_event(Event::Received(b"slow")) else { panic!() };
        assert_eq!((status, &output[..]), ("warning", "HTTP GET http://a/x?y=1: 429 Too Many Requests Output: slow"));
        let mut probe = http("http://a:81");
        probe.on_event(Event::Started);
        assert!(matches!(probe.on_event(Event::Received(b"HTTP/1.0 200 OK\r\n\r\nby")), Step::Receive));
        let Step::Done(status, output) = probe.on_event(Event::Closed) else { panic!() };
        assert!(status == "passing" && output.ends_with("Output: by"), "{output}");
    }

    #[test]
    fn a_check_cannot_inject_http_lines_through_its_url_or_method() {
        let line = " HTTP/1.1\r\nX: y";
        for mut probe in
            [http(&format!("http://a/{line}")), HttpProbe { method: format!("GET /{line}"), ..http("http://a/") }]
        {
            assert!(matches!(probe.on_event(Event::Started), Step::Done("critical", _)), "{probe:?}");
        }
    }

    #[test]
    fn redirects_are_followed_up_to_a_limit() {
        let mut probe = HttpProbe { host_override: Some("10.0.0.7".into()), ..http("http://localhost/a/b") };
        assert_eq!(connect_target(probe.on_event(Event::Started)).0, "10.0.0.7");
        let response = b"HTTP/1.1 302 Found\r\nLocation: https://localhost:9/c\r\n\r\n";
        assert_eq!(connect_target(probe.on_event(Event::Received(response))), ("localhost".into(), 9, true));
        for _ in 1..10 {
            connect_target(probe.on_event(Event::Received(b"HTTP/1.1 302 Found\r\nLocation: d\r\n\r\n")));
        }
        let Step::Done(status, output) = probe.on_event(Event::Received(response)) else { panic!() };
        assert_eq!(status, "critical");
        assert_eq!(output, "Get \"http://localhost/a/b\": stopped after 10 redirects");
    }
}
