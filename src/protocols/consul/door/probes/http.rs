//! HTTP checks: builds the request, and maps the response to a health status. Redirects are
//! followed as in Go's client. Each redirect needs a new `Step::Connect`, so the runtime checks
//! every address against the probe's `AddressPolicy`.

use crate::door::definitions::OUTPUT_MAX;
use crate::probe::{
    CHECK_HEADER, Endpoint, Event, HttpRequest, HttpResponse, ProbeProtocol, Step, TlsOptions,
};
use crate::realm::records::{CRITICAL, PASSING};

/// The headers that a check may not set. By changing the framing, a check could make the target
/// parse the body as a second request, which would lack `CHECK_HEADER`. `Host` is listed because it
/// is sent as `HttpRequest::host`.
const RESERVED_HEADERS: [&str; 5] =
    ["Host", "Connection", "Content-Length", "Transfer-Encoding", "Expect"];
/// The headers that are not sent on after a redirect to another host.
const HOST_BOUND_HEADERS: [&str; 5] =
    ["Host", "Authorization", "Proxy-Authorization", "Cookie", "Cookie2"];
const REDIRECTS_MAX: u32 = 10;

#[derive(Clone, Debug, Default)]
pub struct HttpProbe {
    pub method: String,
    /// The URL from the check's definition.
    pub url: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    pub disable_redirects: bool,
    /// The name that the TLS certificate must have, unless `skip_verify` is set. If it is empty,
    /// the URL's host is used.
    pub server_name: String,
    pub skip_verify: bool,
    /// The address of the check's node, if the first request must connect to it instead of the
    /// `localhost` (or equivalent) in the URL.
    pub host_override: Option<String>,
    /// The current URL, after redirects.
    pub current_url: Url,
    pub redirect_count: u32,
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
        let (host, port) =
            split_host_port(authority.rsplit('@').next()?, if is_tls { 443 } else { 80 })?;
        let path = path.split('#').next()?;
        let path = if path.starts_with('/') { path.into() } else { format!("/{path}") };
        Some(Url { is_tls, host, port, path })
    }

    /// Resolves a redirect's `Location` against this URL.
    fn join(&self, target: &str) -> Option<Url> {
        let target = target.split('#').next()?;
        if target.split(['/', '?']).next()?.contains(':') {
            return Url::parse(target);
        }
        if target.starts_with("//") {
            return Url::parse(&format!("{}:{target}", if self.is_tls { "https" } else { "http" }));
        }
        let base_path = self.path.split('?').next()?;
        let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
        let path = match path {
            "" => base_path.into(),
            _ if path.starts_with('/') => remove_dot_segments(path),
            _ => remove_dot_segments(&format!("{}/{path}", base_path.rsplit_once('/')?.0)),
        };
        Some(Url { path: path + query, ..self.clone() })
    }

    /// The path and the query, with percent escapes for the bytes that a request line may not
    /// contain.
    fn target(&self) -> String {
        let escape = |byte: u8| match byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        self.path.bytes().map(escape).collect()
    }

    fn authority(&self) -> String {
        let host =
            if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == if self.is_tls { 443 } else { 80 } {
            host
        } else {
            format!("{host}:{}", self.port)
        }
    }
}

/// Resolves `.` and `..` in an absolute path.
fn remove_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    segments.extend((path.ends_with("/.") || path.ends_with("/..")).then_some(""));
    format!("/{}", segments.join("/"))
}

/// Splits an address into host and port. `default_port` applies if the address has no port.
pub fn split_host_port(address: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, port.parse().ok()?),
        _ => (address, default_port),
    };
    Some((host.trim_matches(['[', ']']).into(), port))
}

impl HttpProbe {
    fn connect(&self) -> Step {
        let Url { is_tls, host, port, .. } = &self.current_url;
        let is_first_request = self.redirect_count == 0;
        let host = self.host_override.as_ref().filter(|_| is_first_request).unwrap_or(host).clone();
        let server_name =
            if self.server_name.is_empty() { &self.current_url.host } else { &self.server_name };
        let tls = tls_settings(*is_tls, server_name, self.skip_verify, false);
        Step::Connect(Endpoint { host, port: *port, is_udp: false, tls })
    }

    fn request(&self) -> HttpRequest {
        let header =
            |name: &str| self.headers.iter().find(|(header, _)| header.eq_ignore_ascii_case(name));
        let mut headers = vec![(CHECK_HEADER.into(), "1".into())];
        for (name, default) in
            [("User-Agent", "Consul Health Check"), ("Accept", "text/plain, text/*, */*")]
        {
            if header(name).is_none() {
                headers.push((name.into(), default.into()));
            }
        }
        let is_reserved = |name: &str| {
            RESERVED_HEADERS.iter().any(|reserved| reserved.eq_ignore_ascii_case(name))
        };
        headers.extend(self.headers.iter().filter(|(name, _)| !is_reserved(name)).cloned());
        HttpRequest {
            method: self.method.clone(),
            host: header("Host")
                .map_or_else(|| self.current_url.authority(), |(_, host)| host.clone()),
            target: self.current_url.target(),
            headers,
            body: self.body.clone().into(),
        }
    }

    fn on_response(
        &mut self,
        HttpResponse { status: code, reason, location, body }: HttpResponse<'_>,
    ) -> Step {
        if let (301 | 302 | 303 | 307 | 308, false, Some(target)) =
            (code, self.disable_redirects, location)
        {
            let Some(url) = self.current_url.join(target) else {
                return self.fail("invalid redirect location");
            };
            if self.redirect_count == REDIRECTS_MAX {
                return self.fail("stopped after 10 redirects");
            }
            if code < 307 && self.method != "HEAD" {
                self.method = "GET".into();
                self.body.clear();
            }
            if !url.host.eq_ignore_ascii_case(&self.current_url.host) {
                self.headers.retain(|(name, _)| {
                    !HOST_BOUND_HEADERS.iter().any(|bound| bound.eq_ignore_ascii_case(name))
                });
            }
            self.current_url = url;
            self.redirect_count += 1;
            return self.connect();
        }
        let status = match code {
            200..300 => PASSING,
            429 => "warning",
            _ => CRITICAL,
        };
        Step::Done(
            status,
            format!("HTTP {} {}: {code} {reason} Output: {}", self.method, self.url, tail(body)),
        )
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
            Event::Started
                if !self
                    .method
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') =>
            {
                Step::Done(CRITICAL, format!("net/http: invalid method {:?}", self.method))
            }
            Event::Started => match Url::parse(&self.url) {
                Some(url) => {
                    self.current_url = url;
                    self.connect()
                }
                None => {
                    let scheme = self.url.split_once("://").map_or("", |(scheme, _)| scheme);
                    self.fail(&format!("unsupported protocol scheme {scheme:?}"))
                }
            },
            Event::Connected => Step::Http(self.request()),
            Event::Response(response) => self.on_response(response),
            Event::Closed => self.fail("EOF"),
            Event::Failed { reason: error, .. } => self.fail(&error),
            _ => self
                .fail("context deadline exceeded (Client.Timeout exceeded while awaiting headers)"),
        }
    }
}

/// Returns the last `OUTPUT_MAX` bytes of an output as text.
pub fn tail(output: &[u8]) -> String {
    let start = output.len().saturating_sub(OUTPUT_MAX);
    String::from_utf8_lossy(&output[start..]).into_owned()
}

/// The TLS settings of a probe, if it uses TLS.
pub fn tls_settings(
    is_enabled: bool,
    server_name: &str,
    skip_verify: bool,
    is_http2: bool,
) -> Option<TlsOptions> {
    is_enabled.then(|| TlsOptions { server_name: server_name.into(), skip_verify, is_http2 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http_probe(url: &str) -> HttpProbe {
        HttpProbe { method: "GET".into(), url: url.into(), ..HttpProbe::default() }
    }

    fn connect_target(step: Step) -> (String, u16, bool) {
        let Step::Connect(target) = step else { panic!("{step:?}") };
        (target.host, target.port, target.tls.is_some())
    }

    fn redirect(location: &str) -> Event<'_> {
        Event::Response(HttpResponse {
            status: 302,
            location: Some(location),
            ..HttpResponse::default()
        })
    }

    #[test]
    fn the_status_code_decides_the_result() {
        let mut probe = http_probe("http://a/x?y=<1>");
        assert_eq!(connect_target(probe.on_event(Event::Started)), ("a".into(), 80, false));
        let Step::Http(request) = probe.on_event(Event::Connected) else { panic!() };
        assert_eq!([request.method, request.host, request.target], ["GET", "a", "/x?y=%3C1%3E"]);
        assert!(request.headers.contains(&("User-Agent".into(), "Consul Health Check".into())));
        for (code, expected) in [(204, "passing"), (429, "warning"), (500, "critical")] {
            let response =
                HttpResponse { status: code, reason: "Reason", location: None, body: b"text" };
            let Step::Done(status, output) = probe.on_event(Event::Response(response)) else {
                panic!()
            };
            assert_eq!(
                (status, output),
                (expected, format!("HTTP GET http://a/x?y=<1>: {code} Reason Output: text"))
            );
        }
    }

    #[test]
    fn a_check_cannot_inject_http_lines_through_its_url_or_method() {
        let line = " HTTP/1.1\r\nX: y";
        for mut probe in [
            http_probe(&format!("http://a/{line}")),
            HttpProbe { method: format!("GET /{line}"), ..http_probe("http://a/") },
        ] {
            assert!(
                matches!(probe.on_event(Event::Started), Step::Done("critical", _)),
                "{probe:?}"
            );
        }
    }

    #[test]
    fn relative_locations_are_resolved() {
        let base = Url::parse("https://a/b/c?x=/y").unwrap();
        for (location, expected) in [
            ("/login?next=http://z/", "https://a/login?next=http://z/"),
            ("//d:8/e", "https://d:8/e"),
            ("../../f/./g/..", "https://a/f/"),
            ("h#i", "https://a/b/h"),
            ("?j", "https://a/b/c?j"),
        ] {
            assert_eq!(base.join(location), Url::parse(expected), "{location}");
        }
    }

    #[test]
    fn credentials_do_not_follow_a_redirect_to_another_host() {
        let credentials = ("authorization".to_owned(), "secret".to_owned());
        let mut probe = HttpProbe { headers: vec![credentials.clone()], ..http_probe("http://a/") };
        probe.on_event(Event::Started);
        for (location, is_sent) in [("https://A/b", true), ("http://other/", false)] {
            probe.on_event(redirect(location));
            assert_eq!(probe.request().headers.contains(&credentials), is_sent, "{location}");
        }
    }

    #[test]
    fn redirects_are_followed_up_to_a_limit() {
        let mut probe = HttpProbe {
            host_override: Some("10.0.0.7".into()),
            ..http_probe("http://localhost/a/b")
        };
        assert_eq!(connect_target(probe.on_event(Event::Started)).0, "10.0.0.7");
        let location = "https://localhost:9/c";
        assert_eq!(
            connect_target(probe.on_event(redirect(location))),
            ("localhost".into(), 9, true)
        );
        for _ in 1..10 {
            connect_target(probe.on_event(redirect("d")));
        }
        let Step::Done(status, output) = probe.on_event(redirect(location)) else { panic!() };
        assert_eq!(status, "critical");
        assert_eq!(output, "Get \"http://localhost/a/b\": stopped after 10 redirects");
    }
}
