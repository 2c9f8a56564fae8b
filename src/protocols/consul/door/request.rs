//! A parsed request: its route, path, parameters and body.

use std::borrow::Cow;
use std::net::IpAddr;

use quorate_api::door::Consistency;
use quorate_base::meter::{Meter, Rate};
use quorate_base::{Nanos, parse_duration_or_zero};
use quorate_codecs::http1::{self, Headers, accepts_gzip, percent_decode};

use crate::door::datacenters::FORWARDED_HEADER;
use crate::door::error::{ApiError, bad_request, server_error};
use crate::probe::CHECK_HEADER;
use crate::realm::rules::{Access, Resource};

/// The upper limit for the `?wait` parameter of a blocking query.
const WAIT_MAX: Nanos = Nanos(600_000_000_000);
const DEFAULT_WAIT: Nanos = Nanos(300_000_000_000);

/// The work for each decoded byte of a parameter, whose escape can have three bytes.
const VALUE_BYTE: Rate = Rate::units(6);

/// The routes that support `?cached` in Consul.
const CACHED_ROUTES: &[&str] =
    &["/v1/catalog/services", "/v1/catalog/service/", "/v1/health/service/", "/v1/query/"];

/// The permission that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permission(pub Resource, pub Access);

/// The route that a request has matched. Unlike `routes::Route`, this type omits the handler, so
/// that this module does not depend on the handlers.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    /// The route's position in `ROUTES`.
    pub index: usize,
    pub method: &'static str,
    pub path: &'static str,
    pub permission: Permission,
}

/// The client's address. The wrapper is opaque, which forces handlers to read the address through
/// `Request::client_ip`.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(IpAddr);

/// The header in which a client agent sends its node name.
pub const AGENT_HEADER: &str = "X-Quorate-Agent";
/// The header for the server's admin token, which a request may carry in addition to an ACL token.
pub const ADMIN_TOKEN_HEADER: &str = "X-Quorate-Admin-Token";

/// How a request has reached this server. Clients can forge this value, so it must never widen
/// their permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Via {
    Direct,
    /// Through the client agent with this node name.
    Agent(String),
    /// Through a server of another datacenter.
    Datacenter,
    /// From an HTTP health check that a server or an agent runs.
    Check,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub route: Endpoint,
    /// Set after the route's handler has returned `WritePlan::NeedsState`. See `routes::action`.
    pub needs_state: bool,
    pub via: Via,
    /// The percent-decoded path. The route's argument starts at `key_offset`.
    pub(super) path: Vec<u8>,
    pub(super) key_offset: usize,
    pub(super) query: String,
    /// Three offsets into `query` for each parameter: its start, the end of its name, and the end
    /// of its value.
    pub(super) params: Vec<[u32; 3]>,
    pub body: Vec<u8>,
    pub accepts_gzip: bool,
    pub is_http10: bool,
    /// The secret of the caller's token. Empty for anonymous callers.
    pub token: String,
    /// The value of the header `ADMIN_TOKEN_HEADER`.
    pub admin_token: String,
    /// Whether the request is being retried with a linearizable read, because the local state may
    /// be stale.
    pub is_retry: bool,
    pub(super) client_address: ClientAddress,
    pub received_at: Nanos,
    /// The value of `?index`, which is the index that the client of a blocking query has already
    /// seen. It is 0 for other requests.
    pub index: u64,
    /// Whether the requested record was missing when the blocking query began to wait. If so, its
    /// continued absence does not end the wait.
    pub was_missing: bool,
    /// Whether the blocking query's wait has ended. If so, the handler responds even if nothing has
    /// changed.
    pub is_wait_over: bool,
    /// Whether the request is served from this server's state without a quorum check, so that the
    /// response may be stale.
    pub is_stale: bool,
    /// Whether the client prefers plain text to JSON.
    pub accepts_text: bool,
    /// The id of the TTL timer that this request has already reset, or 0. See
    /// `WritePlan::ResetTimer`.
    pub reset_timer: u64,
}

/// Whether `clean_path` would leave the path unchanged.
fn is_clean(path: &[u8]) -> bool {
    let Some(rest) = path.strip_prefix(b"/") else { return false };
    let mut parts = rest.strip_suffix(b"/").unwrap_or(rest).split(|byte| *byte == b'/');
    rest.is_empty() || !parts.any(|part| matches!(part, b"" | b"." | b".."))
}

/// Resolves empty segments, `.` and `..`. A trailing slash is kept.
fn clean_path(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut cleaned_path: Vec<u8> = parts.iter().flat_map(|part| [b"/", *part].concat()).collect();
    if cleaned_path.is_empty() || path.ends_with(b"/") {
        cleaned_path.push(b'/');
    }
    cleaned_path
}

fn split_query(query: &str) -> Vec<[u32; 3]> {
    let mut params = Vec::new();
    let mut start = 0;
    while start < query.len() {
        let length = query[start..].find('&').unwrap_or(query.len() - start);
        let part = &query[start..start + length];
        if !part.is_empty() {
            let name_len = part.find('=').unwrap_or(length);
            params.push([start, start + name_len, start + length].map(|offset| offset as u32));
        }
        start += length + 1;
    }
    params
}

/// Rejects namespaces and partitions, which only Consul Enterprise has.
fn check_enterprise(
    route: &Endpoint,
    query: &str,
    headers: Headers<'_, '_>,
) -> Result<(), ApiError> {
    if ["/v1/agent/", "/v1/status/"].iter().any(|start| route.path.starts_with(start)) {
        return Ok(());
    }
    for (param, header, feature) in [
        ("ns=", "X-Consul-Namespace", "Namespaces"),
        ("partition=", "X-Consul-Partition", "Partitions"),
    ] {
        let is_set = |part: &str| part.strip_prefix(param).is_some_and(|value| !value.is_empty());
        let kind = match () {
            () if !query.is_empty() && query.split('&').any(is_set) => {
                format!("query parameter: {:?}", param.trim_end_matches('='))
            }
            () if !headers.get(header).is_empty() => format!("header: {header:?}"),
            () => continue,
        };
        return Err(bad_request(format!(
            "Invalid {kind} - {feature} are a Consul Enterprise feature"
        )));
    }
    Ok(())
}

/// Strips the scheme and the host from a request target. Clients include them when they talk to a
/// proxy.
pub fn origin_form(target: &str) -> &str {
    let after_scheme =
        ["http://", "https://"].iter().find_map(|scheme| target.strip_prefix(scheme));
    after_scheme.map_or(target, |rest| rest.find(['/', '?']).map_or("/", |offset| &rest[offset..]))
}

/// Whether the request comes from a web page of another host. A browser on the server's host could
/// send such a request without the user's knowledge, across origins or through DNS rebinding.
pub fn is_cross_site(headers: Headers<'_, '_>) -> bool {
    let header_host = |name| {
        let value = String::from_utf8_lossy(headers.get(name));
        let host = value.split_once("://").map_or(&*value, |(_, host)| host);
        let port = host
            .rsplit_once(':')
            .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        port.map_or(host, |(host, _)| host).to_ascii_lowercase()
    };
    let host = header_host("host");
    let origin = header_host("origin");
    let is_literal_host =
        host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_browser = !origin.is_empty() || headers.get("user-agent").starts_with(b"Mozilla/");
    is_browser && (!is_literal_host || !origin.is_empty() && origin != host)
}

/// Reads the token from `X-Consul-Token` or `Authorization: Bearer`.
pub fn token_from_headers<'a>(headers: Headers<'a, '_>) -> Cow<'a, str> {
    let bearer = headers.get("authorization").split_at_checked(7);
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    match headers.get("x-consul-token") {
        b"" => String::from_utf8_lossy(bearer.map_or(b"", |(_, token)| token.trim_ascii())),
        token => String::from_utf8_lossy(token),
    }
}

impl Request {
    pub fn memory_bytes(&self) -> usize {
        let agent_bytes = if let Via::Agent(name) = &self.via { name.len() } else { 0 };
        let string_bytes = self.path.len()
            + self.query.len()
            + self.token.len()
            + self.admin_token.len()
            + agent_bytes;
        size_of::<Request>()
            + string_bytes
            + self.params.capacity() * size_of::<[u32; 3]>()
            + self.body.capacity()
    }

    pub fn new(
        http: http1::Request<'_, '_>,
        client_ip: IpAddr,
        now: Nanos,
        find_route: impl FnOnce(&str, &[u8]) -> Result<Endpoint, ApiError>,
    ) -> Result<Request, ApiError> {
        let target = origin_form(http.target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = percent_decode(path.as_bytes(), false)
            .ok_or_else(|| ApiError::unrouted(400, "400 Bad Request"))?;
        if path.iter().any(|byte| *byte < b' ' || *byte == 0x7f) {
            return Err(ApiError::unrouted(400, ""));
        }
        if !is_clean(&path) {
            return Err(ApiError::redirect(&clean_path(&path), query));
        }

        let route = find_route(http.method, &path)?;
        let key_offset = route.path.len();
        let accepts_gzip = accepts_gzip(http.headers);
        check_enterprise(&route, query, http.headers)?;
        let accepts_text = http.headers.get("accept").starts_with(b"text/plain");
        let query = query.to_owned();
        let body = http.body.into_owned();

        let mut request = Request {
            route,
            needs_state: false,
            via: match http.headers.get(AGENT_HEADER) {
                _ if !http.headers.get(FORWARDED_HEADER).is_empty() => Via::Datacenter,
                b"" if !http.headers.get(CHECK_HEADER).is_empty() => Via::Check,
                b"" => Via::Direct,
                node => Via::Agent(String::from_utf8_lossy(node).into()),
            },
            path,
            key_offset,
            params: split_query(&query),
            query,
            body,
            accepts_gzip,
            is_http10: http.is_http10,
            token: String::new(),
            admin_token: String::from_utf8_lossy(http.headers.get(ADMIN_TOKEN_HEADER)).into(),
            is_retry: false,
            client_address: ClientAddress(client_ip),
            received_at: now,
            index: 0,
            was_missing: false,
            is_wait_over: false,
            is_stale: false,
            accepts_text,
            reset_timer: 0,
        };

        let query_token = request.non_empty_param("token").map(Cow::into_owned);
        request.token =
            query_token.unwrap_or_else(|| token_from_headers(http.headers).into_owned());
        request.index =
            request.number_param("index").map_err(|_| bad_request("Invalid index"))?.unwrap_or(0);
        Ok(request)
    }

    /// The route's argument: the rest of the path after the route's prefix.
    pub fn key(&self) -> &[u8] {
        &self.path[self.key_offset..]
    }

    /// Like `key`, but as text. Invalid UTF-8 is replaced.
    pub fn key_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.key())
    }

    /// Returns the method and the target in the form of an HTTP request line without the version,
    /// for forwarding the request.
    pub fn request_line(&self) -> String {
        format!("{} {}?{}", self.route.method, http1::percent_encode(&self.path), self.query)
    }

    /// Returns the route's argument as a string. Fails with the text `missing_message` if the
    /// argument is empty.
    pub fn required_name(&self, missing_message: &'static str) -> Result<&str, ApiError> {
        match std::str::from_utf8(self.key()) {
            Ok("") => Err(bad_request(missing_message)),
            Ok(name) => Ok(name),
            Err(_) => Err(bad_request("a name must be UTF-8")),
        }
    }

    fn params(&self) -> impl Iterator<Item = (&str, &str)> {
        self.params.iter().map(|param| {
            let [start, name_end, end] = param.map(|offset| offset as usize);
            (
                &self.query[start..name_end],
                self.query[name_end..end].strip_prefix('=').unwrap_or(""),
            )
        })
    }

    /// Whether the parameter is present, with or without a value.
    pub fn has_param(&self, name: &str) -> bool {
        self.params().any(|(key, _)| key == name)
    }

    /// The parameter's first value.
    pub fn param(&self, name: &str) -> Option<Cow<'_, str>> {
        self.param_values(name).next()
    }

    /// The parameter's first value, unless that value is empty.
    pub fn non_empty_param(&self, name: &str) -> Option<Cow<'_, str>> {
        self.param(name).filter(|value| !value.is_empty())
    }

    pub fn param_values(&self, name: &str) -> impl Iterator<Item = Cow<'_, str>> {
        self.params().filter(move |(key, _)| *key == name).map(|(_, value)| {
            let is_unescaped = !value.bytes().any(|byte| matches!(byte, b'%' | b'+'));
            let decoded_value =
                if is_unescaped { None } else { percent_decode(value.as_bytes(), true) };
            decoded_value
                .map_or(value.into(), |bytes| String::from_utf8_lossy(&bytes).into_owned().into())
        })
    }

    /// Like `param_values`, for a handler that decodes them again for each record.
    pub fn charged_values<'a>(
        &'a self,
        name: &'a str,
        meter: &'a Meter,
    ) -> impl Iterator<Item = Cow<'a, str>> {
        self.param_values(name)
            .inspect(move |value| meter.charge(Rate::ITEM.cost(2) + VALUE_BYTE.cost(value.len())))
    }

    /// Parses an optional numeric parameter. The error message matches Go's.
    pub fn number_param(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.param(name) else { return Ok(None) };
        if text.is_empty() && name == "index" {
            return Ok(None);
        }
        let syntax_error =
            |_| server_error(format!("strconv.ParseUint: parsing {text:?}: invalid syntax"));
        text.parse().map(Some).map_err(syntax_error)
    }

    /// Fails if more than one of these mutually exclusive parameters is present.
    pub fn check_exclusive(&self, names: &[&str]) -> Result<(), ApiError> {
        if names.iter().filter(|name| self.has_param(name)).count() < 2 {
            return Ok(());
        }
        let mut pairs: Vec<_> = self.params().collect();
        pairs.sort_by_key(|(name, _)| *name);
        let pairs: Vec<String> =
            pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Err(bad_request(format!("Conflicting flags: {}", pairs.join("&"))))
    }

    /// Returns the consistency level that the request needs. `time_since_contact` is the time since
    /// this server last heard from the leader. If it exceeds `?max_stale`, even a stale read must
    /// be linearizable.
    pub fn consistency_level(&self, time_since_contact: Nanos) -> Result<Consistency, ApiError> {
        if self.query.is_empty() {
            return Ok(Consistency::Linearizable);
        }
        let mut max_stale = Nanos(0);
        if let Some(text) = self.non_empty_param("max_stale") {
            max_stale = parse_duration_or_zero(&text)
                .map_err(|_| bad_request(format!("Invalid max_stale value {text:?}")))?;
        }
        let allows_stale = self.has_param("stale") || max_stale > Nanos(0);
        for (is_set, name) in [(allows_stale, "stale"), (self.has_param("cached"), "cached")] {
            if is_set && self.has_param("consistent") {
                return Err(bad_request(format!(
                    "Cannot specify ?{name} with ?consistent, conflicting semantics."
                )));
            }
        }
        self.wait_timeout()?;
        let is_fresh_enough = max_stale == Nanos(0) || time_since_contact <= max_stale;
        let is_local = allows_stale && is_fresh_enough || self.is_cached();
        Ok(if is_local { Consistency::Local } else { Consistency::Linearizable })
    }

    /// Whether the client accepts a response from an agent's cache. The server's local state serves
    /// as that cache.
    pub fn is_cached(&self) -> bool {
        self.has_param("cached") && CACHED_ROUTES.contains(&self.route.path)
    }

    /// The timeout of a blocking query.
    pub fn wait_timeout(&self) -> Result<Nanos, ApiError> {
        let Some(text) = self.non_empty_param("wait") else { return Ok(DEFAULT_WAIT) };
        let text = text.strip_prefix('-').map_or(&*text, |_| "0");
        let wait = parse_duration_or_zero(text).map_err(|_| bad_request("Invalid wait time"))?;
        Ok(if wait == Nanos(0) { DEFAULT_WAIT } else { wait.min(WAIT_MAX) })
    }

    /// The client's address. A blocking query may use it only if `depends_on_host` is true, because
    /// otherwise its response is shared with clients on other hosts.
    pub fn client_ip(&self) -> IpAddr {
        let is_blocking = self.route.method == "GET" && self.index > 0;
        debug_assert!(
            !is_blocking || self.depends_on_host(),
            "{} is shared between hosts",
            self.route.path
        );
        self.client_address.0
    }

    /// The address of the client that has created a group of blocking queries. Only the scheduling
    /// of jobs may use it.
    pub fn first_client_ip(&self) -> IpAddr {
        self.client_address.0
    }

    /// Whether the response depends on the client's host.
    fn depends_on_host(&self) -> bool {
        ["/v1/agent/", "/v1/event/list", "/v1/query/"]
            .iter()
            .any(|path| self.route.path.starts_with(path))
            || self.param("near").is_some_and(|near| near == "_agent")
    }

    /// Returns the key by which blocking queries are grouped. Queries with equal keys share one
    /// response, so the key covers everything that the response depends on: caller, path,
    /// parameters and encoding. It omits `?index` and `?wait`.
    pub fn group_key(&self) -> Vec<u8> {
        let encoding =
            [self.accepts_gzip, self.accepts_text, self.is_http10, self.was_missing].map(u8::from);
        let host = if self.depends_on_host() {
            format!("{} {:?}", self.client_address.0, self.via)
        } else {
            String::new()
        };
        let params = self.params().filter(|(name, _)| !matches!(*name, "index" | "wait"));
        let params = params.flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let mut group_key = encoding.to_vec();
        for part in [self.token.as_bytes(), host.as_bytes(), &self.path].into_iter().chain(params) {
            group_key.extend_from_slice(&(part.len() as u32).to_le_bytes());
            group_key.extend_from_slice(part);
        }
        group_key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_parsed() {
        let parse = |query: &str| {
            let offsets =
                split_query(query).into_iter().map(|param| param.map(|offset| offset as usize));
            Vec::from_iter(offsets.map(|[start, name_end, end]| {
                format!("{}|{}", &query[start..name_end], &query[name_end..end])
            }))
        };
        assert_eq!(parse("stale&&index=7&a=b=c&=x&"), ["stale|", "index|=7", "a|=b=c", "|=x"]);
        assert_eq!(parse(""), [""; 0]);
    }

    #[test]
    fn paths_are_cleaned_like_go() {
        for (path, expected_path) in [
            ("/v1//kv/a", "/v1/kv/a"),
            ("/a/./b/../c/", "/a/c/"),
            ("/..", "/"),
            ("", "/"),
            ("/a/", "/a/"),
        ] {
            assert_eq!(clean_path(path.as_bytes()), expected_path.as_bytes(), "{path}");
            assert_eq!(is_clean(path.as_bytes()), path == expected_path, "{path}");
            assert!(is_clean(expected_path.as_bytes()), "{expected_path}");
        }
        for (target, path) in [
            ("http://x:8500/v1/kv/a?b", "/v1/kv/a?b"),
            ("https://x", "/"),
            ("/http://x/", "/http://x/"),
        ] {
            assert_eq!(origin_form(target), path);
        }
    }
}
