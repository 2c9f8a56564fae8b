//! HTTP checks: sends a request and maps the response to a status. Redirects are followed as in Go's client.

use quorate_door::probe::{CHECK, Event, Place, Step, Talk, Tls};
use quorate_realms::catalog::records::{CRITICAL, PASSING};
use quorate_wire::response::{Body, take_head};

use crate::definitions::OUTPUT_MAX;

/// Reading stops after this many bytes, since the status is known by then.
const RESPONSE_MAX: usize = 1 << 20;
const HEADERS_MAX: usize = 64;
const REDIRECTS_MAX: u32 = 10;

#[derive(Clone, Debug, Default)]
pub struct Http {
    pub method: String,
    /// The URL from the check's definition.
    pub url: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub stays: bool,
    /// The name that the TLS certificate must have, unless `trusts_all` is set.
    pub name: String,
    pub trusts_all: bool,
    /// The node's address, which replaces `localhost` and its equivalents in the URL.
    pub instead: Option<String>,
    /// The current URL, after redirects.
    pub at: Url,
    pub redirects: u32,
    pub inbox: Vec<u8>,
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
        let (host, port) = split(authority.rsplit('@').next()?, if is_tls { 443 } else { 80 })?;
        let path = path.split('#').next()?;
        let path = if path.starts_with('/') { path.into() } else { format!("/{path}") };
        Some(Url { is_tls, host, port, path })
    }

    /// Resolves a redirect's `Location` against this URL.
    fn join(&self, to: &str) -> Option<Url> {
        if to.contains("://") {
            return Url::parse(to);
        }
        let start = &self.path[..self.path.rfind('/')? + 1];
        let path = if to.starts_with('/') { to.into() } else { format!("{start}{to}") };
        Some(Url { path, ..self.clone() })
    }

    fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == if self.is_tls { 443 } else { 80 } { host } else { format!("{host}:{}", self.port) }
    }
}

/// Splits an address into host and port. `default` is the default port.
pub fn split(address: &str, default: u16) -> Option<(String, u16)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()?),
        _ => (address, default),
    };
    Some((host.trim_matches(['[', ']']).into(), port))
}

impl Http {
    fn connect(&self) -> Step {
        let Url { is_tls, host, port, .. } = &self.at;
        let first = self.redirects == 0;
        let host = self.instead.as_ref().filter(|_| first).unwrap_or(host).clone();
        let name = if self.name.is_empty() { &self.at.host } else { &self.name };
        let tls = tls(*is_tls, name, self.trusts_all, false);
        Step::Connect(Place { host, port: *port, is_udp: false, tls })
    }

    fn request(&self) -> Vec<u8> {
        let said = |name: &str| self.headers.iter().find(|(said, _)| said.eq_ignore_ascii_case(name));
        let authority = self.at.authority();
        let host = said("Host").map_or(&authority, |(_, host)| host);
        let mut out = format!("{} {} HTTP/1.1\r\nHost: {host}\r\n", self.method, self.at.path);
        for (name, default) in [("User-Agent", "Consul Health Check"), ("Accept", "text/plain, text/*, */*")]
        {
            if said(name).is_none() {
                out.push_str(&format!("{name}: {default}\r\n"));
            }
        }
        // This precedes the check's own headers, so they cannot override it. `Connection: close` keeps a server from reading the
        // body as a second request without it.
        out.push_str(&format!("{CHECK}: 1\r\n"));
        for (name, value) in self.headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case("Host")) {
            out.push_str(&format!("{name}: {value}\r\n"));
        }
        if !self.body.is_empty() {
            out.push_str(&format!("Content-Length: {}\r\n", self.body.len()));
        }
        (out + "Connection: close\r\n\r\n" + &self.body).into_bytes()
    }

    /// Evaluates the response. Returns `None` if it is incomplete.
    fn answer(&mut self, is_over: bool) -> Option<Step> {
        let (mut rest, is_over) = (&self.inbox[..], is_over || self.inbox.len() > RESPONSE_MAX);
        let mut response = match take_head::<HEADERS_MAX>(&mut rest) {
            Ok(Some(response)) => response,
            Ok(None) if !is_over => return None,
            _ => return Some(self.fail("malformed HTTP response")),
        };
        let code = response.status;
        let location = response.headers().all("location").next().and_then(|to| std::str::from_utf8(to).ok());
        if let (301 | 302 | 303 | 307 | 308, false, Some(to)) = (code, self.stays, location) {
            let Some(at) = self.at.join(to) else { return Some(self.fail("invalid redirect location")) };
            if self.redirects == REDIRECTS_MAX {
                return Some(self.fail("stopped after 10 redirects"));
            }
            if code < 307 && self.method != "HEAD" {
                (self.method, self.body) = ("GET".into(), String::new());
            }
            (self.at, self.redirects) = (at, self.redirects + 1);
            self.inbox.clear();
            return Some(self.connect());
        }
        if self.method != "HEAD" && !matches!(code, 100..200 | 204 | 304) {
            // A malformed chunk ends the body. Without a usable length, the body ends with the connection.
            let is_complete = match response.take_body(&mut rest, RESPONSE_MAX) {
                Ok(body) => body == Body::Complete,
                Err(_) => response.is_chunked(),
            };
            if !is_complete && !is_over {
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

    fn fail(&self, why: &str) -> Step {
        let method = match self.method.split_at_checked(1) {
            Some((first, rest)) => format!("{first}{}", rest.to_ascii_lowercase()),
            None => String::new(),
        };
        Step::Done(CRITICAL, format!("{method} {:?}: {why}", self.url))
    }
}

impl Talk for Http {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Begins
                if !self.method.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') =>
            {
                Step::Done(CRITICAL, format!("net/http: invalid method {:?}", self.method))
            }
            Event::Begins => match Url::parse(&self.url) {
                Some(at) => {
                    self.at = at;
                    self.connect()
                }
                None => {
                    let scheme = self.url.split_once("://").map_or("", |(scheme, _)| scheme);
                    self.fail(&format!("unsupported protocol scheme {scheme:?}"))
                }
            },
            Event::Connected => Step::Say(self.request()),
            Event::Heard(bytes) => {
                self.inbox.extend_from_slice(bytes);
                self.answer(false).unwrap_or(Step::Listen)
            }
            Event::Ended if self.inbox.is_empty() => self.fail("EOF"),
            Event::Ended => self.answer(true).unwrap_or(Step::Listen),
            Event::Failed { why, .. } => self.fail(&why),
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
pub fn tls(is_wanted: bool, name: &str, trusts_all: bool, is_http2: bool) -> Option<Tls> {
    is_wanted.then(|| Tls { name: name.into(), trusts_all, is_http2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http(url: &str) -> Http {
        Http { method: "GET".into(), url: url.into(), ..Http::default() }
    }

    fn place(step: Step) -> (String, u16, bool) {
        let Step::Connect(place) = step else { panic!("{step:?}") };
        (place.host, place.port, place.tls.is_some())
    }

    #[test]
    fn a_response_is_evaluated_once_it_is_complete() {
        let mut talk = http("http://a/x?y=1");
        assert_eq!(place(talk.go_on(Event::Begins)), ("a".into(), 80, false));
        let Step::Say(request) = talk.go_on(Event::Connected) else { panic!() };
        assert!(
            request.starts_with(b"GET /x?y=1 HTTP/1.1\r\nHost: a\r\nUser-Agent: Consul Health Check\r\n")
        );
        let response = b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 4\r\n\r\n";
        assert!(matches!(talk.go_on(Event::Heard(response)), Step::Listen));
        let Step::Done(status, output) = talk.go_on(Event::Heard(b"slow")) else { panic!() };
        assert_eq!(
            (status, &output[..]),
            ("warning", "HTTP GET http://a/x?y=1: 429 Too Many Requests Output: slow")
        );
        let mut talk = http("http://a:81");
        talk.go_on(Event::Begins);
        assert!(matches!(talk.go_on(Event::Heard(b"HTTP/1.0 200 OK\r\n\r\nby")), Step::Listen));
        let Step::Done(status, output) = talk.go_on(Event::Ended) else { panic!() };
        assert!(status == "passing" && output.ends_with("Output: by"), "{output}");
    }

    #[test]
    fn a_check_cannot_inject_http_lines_through_its_url_or_method() {
        let line = " HTTP/1.1\r\nX: y";
        for mut bad in
            [http(&format!("http://a/{line}")), Http { method: format!("GET /{line}"), ..http("http://a/") }]
        {
            assert!(matches!(bad.go_on(Event::Begins), Step::Done("critical", _)), "{bad:?}");
        }
    }

    #[test]
    fn redirects_are_followed_but_not_in_circles() {
        let mut talk = Http { instead: Some("10.0.0.7".into()), ..http("http://localhost/a/b") };
        assert_eq!(place(talk.go_on(Event::Begins)).0, "10.0.0.7");
        let response = b"HTTP/1.1 302 Found\r\nLocation: https://localhost:9/c\r\n\r\n";
        assert_eq!(place(talk.go_on(Event::Heard(response))), ("localhost".into(), 9, true));
        for _ in 1..10 {
            place(talk.go_on(Event::Heard(b"HTTP/1.1 302 Found\r\nLocation: d\r\n\r\n")));
        }
        let Step::Done(status, output) = talk.go_on(Event::Heard(response)) else { panic!() };
        assert_eq!(status, "critical");
        assert_eq!(output, "Get \"http://localhost/a/b\": stopped after 10 redirects");
    }
}
