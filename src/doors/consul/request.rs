//! A parsed request: its route, path, parameters and body.

use std::borrow::Cow;
use std::net::IpAddr;

use quorate_base::{Nanos, span_or_none};
use quorate_door::Level;
use quorate_door::probe::CHECK;
use quorate_realms::catalog::rules::{Access, On};
use quorate_wire::http1::{self, Headers, accepts_gzip, decoded};

use crate::datacenters::FORWARDED;
use crate::refusal::Refused;

/// The maximum and the default of the `wait` parameter.
const WAIT_MAX: Nanos = Nanos(600_000_000_000);
const WAIT: Nanos = Nanos(300_000_000_000);

/// The routes that support `?cached` in Consul.
const CACHED: &[&str] =
    &["/v1/catalog/services", "/v1/catalog/service/", "/v1/health/service/", "/v1/query/"];

/// The permission that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Right(pub On, pub Access);

/// The route that a request has matched. It omits the handler, so that this module does not depend on the handlers.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint {
    /// The route's position in `ROUTES`.
    pub index: usize,
    pub method: &'static str,
    pub path: &'static str,
    pub right: Right,
}

/// The client's address. Handlers must read it through `Request::from`.
#[derive(Clone, Copy, Debug)]
pub struct Caller(IpAddr);

/// The header in which a client agent names its node.
pub const AGENT: &str = "X-Quorate-Agent";
/// Carries the server's admin token beside an ACL token.
pub const ADMIN_TOKEN: &str = "X-Quorate-Admin-Token";

/// How a request has reached this server. Clients can forge this, so it must never widen their permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Via {
    Direct,
    /// Through the client agent of this node.
    Agent(String),
    /// Through a server of another datacenter.
    Datacenter,
    /// From a health check.
    Check,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub route: Endpoint,
    /// Set once the route's handler has turned out to need the state. See `routes::action`.
    pub needs_state: bool,
    pub via: Via,
    /// The percent-decoded path. The route's argument starts at `at`.
    pub(super) path: Vec<u8>,
    pub(super) at: usize,
    pub(super) query: String,
    /// Offsets into `query` for each parameter: its start, the end of its name and the end of its value.
    pub(super) params: Vec<[u32; 3]>,
    pub body: Vec<u8>,
    pub accepts_gzip: bool,
    /// The client uses HTTP/1.0.
    pub is_old: bool,
    /// The secret of the caller's token. Empty for anonymous callers.
    pub token: String,
    /// The value of the header `ADMIN_TOKEN`.
    pub admin_token: String,
    /// The local state was not sufficient, so the request is being retried with a linearizable read.
    pub is_retry: bool,
    pub(super) host: Caller,
    /// The time of arrival.
    pub since: Nanos,
    /// The index that a blocking query has already seen. 0 for other requests.
    pub index: u64,
    /// The record did not exist when the wait began, so its continued absence is not a change.
    pub was_missing: bool,
    /// The wait has ended: respond even if nothing has changed.
    pub is_due: bool,
    /// The request is served from this server's state, however stale.
    pub is_stale: bool,
    /// The client prefers plain text to JSON.
    pub accepts_text: bool,
    /// The timer that this request has already reset, or 0. See `Plan::Touch`.
    pub touched: u64,
}

/// Whether `cleaned` would leave the path unchanged.
fn is_clean(path: &[u8]) -> bool {
    let Some(rest) = path.strip_prefix(b"/") else { return false };
    let mut parts = rest.strip_suffix(b"/").unwrap_or(rest).split(|byte| *byte == b'/');
    rest.is_empty() || !parts.any(|part| matches!(part, b"" | b"." | b".."))
}

/// Resolves empty segments, `.` and `..`. A trailing slash is kept.
fn cleaned(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean: Vec<u8> = parts.iter().flat_map(|part| [b"/", *part].concat()).collect();
    if clean.is_empty() || path.ends_with(b"/") {
        clean.push(b'/');
    }
    clean
}

fn split(query: &str) -> Vec<[u32; 3]> {
    let (mut params, mut start) = (Vec::new(), 0);
    while start < query.len() {
        let length = query[start..].find('&').unwrap_or(query.len() - start);
        let part = &query[start..start + length];
        if !part.is_empty() {
            let name = part.find('=').unwrap_or(length);
            params.push([start, start + name, start + length].map(|at| at as u32));
        }
        start += length + 1;
    }
    params
}

/// Rejects namespaces and partitions, which only Consul Enterprise has.
fn check_enterprise(route: &Endpoint, query: &str, headers: Headers<'_, '_>) -> Result<(), Refused> {
    if ["/v1/agent/", "/v1/status/"].iter().any(|start| route.path.starts_with(start)) {
        return Ok(());
    }
    for (param, header, what) in
        [("ns=", "X-Consul-Namespace", "Namespaces"), ("partition=", "X-Consul-Partition", "Partitions")]
    {
        let is_set = |part: &str| part.strip_prefix(param).is_some_and(|value| !value.is_empty());
        let kind = match () {
            () if !query.is_empty() && query.split('&').any(is_set) => {
                format!("query parameter: {:?}", param.trim_end_matches('='))
            }
            () if !headers.first(header).is_empty() => format!("header: {header:?}"),
            () => continue,
        };
        return Err(Refused::new(400, format!("Invalid {kind} - {what} are a Consul Enterprise feature")));
    }
    Ok(())
}

/// Strips the scheme and host, which clients include when they talk to a proxy.
pub fn origin_form(target: &str) -> &str {
    let behind = ["http://", "https://"].iter().find_map(|scheme| target.strip_prefix(scheme));
    behind.map_or(target, |rest| rest.find(['/', '?']).map_or("/", |at| &rest[at..]))
}

/// Whether the request comes from a web page of another host. A browser on the server's host could send it without the user's
/// knowledge, across origins or through DNS rebinding.
pub fn is_cross_site(headers: Headers<'_, '_>) -> bool {
    let host = |name| {
        let place = String::from_utf8_lossy(headers.first(name));
        let host = place.split_once("://").map_or(&*place, |(_, host)| host);
        let port = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        port.map_or(host, |(host, _)| host).to_ascii_lowercase()
    };
    let (host, origin) = (host("host"), host("origin"));
    let is_here = host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_page = !origin.is_empty() || headers.first("user-agent").starts_with(b"Mozilla/");
    is_page && (!is_here || !origin.is_empty() && origin != host)
}

/// Reads the token from `X-Consul-Token` or `Authorization: Bearer`.
pub fn token<'a>(headers: Headers<'a, '_>) -> Cow<'a, str> {
    let bearer = headers.first("authorization").split_at_checked(7);
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    match headers.first("x-consul-token") {
        b"" => String::from_utf8_lossy(bearer.map_or(b"", |(_, token)| token.trim_ascii())),
        token => String::from_utf8_lossy(token),
    }
}

impl Request {
    /// The bytes that this request holds.
    pub fn memory(&self) -> usize {
        let agent = if let Via::Agent(name) = &self.via { name.len() } else { 0 };
        let texts = self.path.len() + self.query.len() + self.token.len() + self.admin_token.len() + agent;
        size_of::<Request>() + texts + self.params.capacity() * size_of::<[u32; 3]>() + self.body.capacity()
    }

    pub fn new(
        http: http1::Request<'_, '_>,
        from: IpAddr,
        now: Nanos,
        find_route: impl FnOnce(&str, &[u8]) -> Result<Endpoint, Refused>,
    ) -> Result<Request, Refused> {
        let target = origin_form(http.target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = decoded(path.as_bytes(), false).ok_or_else(|| Refused::early(400, "400 Bad Request"))?;
        if path.iter().any(|byte| *byte < b' ' || *byte == 0x7f) {
            return Err(Refused::early(400, ""));
        }
        if !is_clean(&path) {
            return Err(Refused::redirect(&cleaned(&path), query));
        }
        let route = find_route(http.method, &path)?;
        let at = route.path.len();
        let accepts_gzip = accepts_gzip(http.headers);
        check_enterprise(&route, query, http.headers)?;
        let accepts_text = http.headers.first("accept").starts_with(b"text/plain");
        let (query, body) = (query.to_owned(), http.body.into_owned());
        let mut request = Request {
            route,
            needs_state: false,
            via: match http.headers.first(AGENT) {
                _ if !http.headers.first(FORWARDED).is_empty() => Via::Datacenter,
                b"" if !http.headers.first(CHECK).is_empty() => Via::Check,
                b"" => Via::Direct,
                node => Via::Agent(String::from_utf8_lossy(node).into()),
            },
            path,
            at,
            params: split(&query),
            query,
            body,
            accepts_gzip,
            is_old: http.is_old,
            token: String::new(),
            admin_token: String::from_utf8_lossy(http.headers.first(ADMIN_TOKEN)).into(),
            is_retry: false,
            host: Caller(from),
            since: now,
            index: 0,
            was_missing: false,
            is_due: false,
            is_stale: false,
            accepts_text,
            touched: 0,
        };
        let shown = request.param("token").filter(|token| !token.is_empty()).map(Cow::into_owned);
        request.token = shown.unwrap_or_else(|| token(http.headers).into_owned());
        request.index = request.number("index").map_err(|_| Refused::new(400, "Invalid index"))?.unwrap_or(0);
        Ok(request)
    }

    /// The route's argument: the rest of the path after the route's prefix.
    pub fn key(&self) -> &[u8] {
        &self.path[self.at..]
    }

    /// The method and the target, for passing the request on.
    pub fn line(&self) -> String {
        format!("{} {}?{}", self.route.method, http1::encoded(&self.path), self.query)
    }

    /// The route's argument as a string. `missing` is the error text if it is empty.
    pub fn name(&self, missing: &'static str) -> Result<&str, Refused> {
        match std::str::from_utf8(self.key()) {
            Ok("") => Err(Refused::new(400, missing)),
            Ok(name) => Ok(name),
            Err(_) => Err(Refused::new(400, "a name must be UTF-8")),
        }
    }

    fn params(&self) -> impl Iterator<Item = (&str, &str)> {
        self.params.iter().map(|param| {
            let [start, name, end] = param.map(|at| at as usize);
            (&self.query[start..name], self.query[name..end].strip_prefix('=').unwrap_or(""))
        })
    }

    /// Whether the parameter is present, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.params().any(|(given, _)| given == name)
    }

    /// The parameter's first value.
    pub fn param(&self, name: &str) -> Option<Cow<'_, str>> {
        self.all(name).next()
    }

    pub fn all(&self, name: &str) -> impl Iterator<Item = Cow<'_, str>> {
        self.params().filter(move |(given, _)| *given == name).map(|(_, value)| {
            let is_plain = !value.bytes().any(|byte| matches!(byte, b'%' | b'+'));
            let decoded = if is_plain { None } else { decoded(value.as_bytes(), true) };
            decoded.map_or(value.into(), |bytes| String::from_utf8_lossy(&bytes).into_owned().into())
        })
    }

    /// Parses an optional numeric parameter. The error text is Go's.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Refused> {
        let Some(text) = self.param(name) else { return Ok(None) };
        if text.is_empty() && name == "index" {
            return Ok(None);
        }
        let bad = |_| Refused::new(500, format!("strconv.ParseUint: parsing {text:?}: invalid syntax"));
        text.parse().map(Some).map_err(bad)
    }

    /// Fails if more than one of these mutually exclusive parameters is present.
    pub fn conflict(&self, names: &[&str]) -> Result<(), Refused> {
        if names.iter().filter(|name| self.has(name)).count() < 2 {
            return Ok(());
        }
        let mut all: Vec<_> = self.params().collect();
        all.sort_by_key(|(name, _)| *name);
        let all: Vec<String> = all.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Err(Refused::new(400, format!("Conflicting flags: {}", all.join("&"))))
    }

    /// The consistency level that the request needs. `age` is how stale this server's state may be.
    pub fn level(&self, age: Nanos) -> Result<Level, Refused> {
        if self.query.is_empty() {
            return Ok(Level::Linearizable);
        }
        let bad = |text: String| Refused::new(400, text);
        let mut most = Nanos(0);
        if let Some(text) = self.param("max_stale").filter(|text| !text.is_empty()) {
            most = span_or_none(&text).map_err(|_| bad(format!("Invalid max_stale value {text:?}")))?;
        }
        let says_stale = self.has("stale") || most > Nanos(0);
        for (given, name) in [(says_stale, "stale"), (self.has("cached"), "cached")] {
            if given && self.has("consistent") {
                return Err(bad(format!("Cannot specify ?{name} with ?consistent, conflicting semantics.")));
            }
        }
        self.wait()?;
        let is_fresh_enough = most == Nanos(0) || age <= most;
        Ok(if says_stale && is_fresh_enough || self.is_cached() { Level::Local } else { Level::Linearizable })
    }

    /// Whether the client accepts a response from an agent's cache. The server's local state serves as that cache.
    pub fn is_cached(&self) -> bool {
        self.has("cached") && CACHED.contains(&self.route.path)
    }

    /// The timeout of a blocking query.
    pub fn wait(&self) -> Result<Nanos, Refused> {
        let Some(text) = self.param("wait").filter(|text| !text.is_empty()) else { return Ok(WAIT) };
        let text = text.strip_prefix('-').map_or(&*text, |_| "0");
        let wait = span_or_none(text).map_err(|_| Refused::new(400, "Invalid wait time"))?;
        Ok(if wait == Nanos(0) { WAIT } else { wait.min(WAIT_MAX) })
    }

    /// The client's address. A blocking query may use it only if `is_by_host` is true, because other responses are shared between
    /// hosts.
    pub fn from(&self) -> IpAddr {
        let waits = self.route.method == "GET" && self.index > 0;
        debug_assert!(!waits || self.is_by_host(), "{} is shared between hosts", self.route.path);
        self.host.0
    }

    /// Whether the response depends on the client's host.
    fn is_by_host(&self) -> bool {
        ["/v1/agent/", "/v1/event/list", "/v1/query/"].iter().any(|path| self.route.path.starts_with(path))
            || self.param("near").is_some_and(|near| near == "_agent")
    }

    /// Blocking queries with equal keys share one response. The key therefore covers everything that the response depends on:
    /// caller, path, parameters and encoding. It omits `index` and `wait`.
    pub fn group_key(&self) -> Vec<u8> {
        let encoding = [self.accepts_gzip, self.accepts_text, self.is_old, self.was_missing].map(u8::from);
        let host = if self.is_by_host() { format!("{} {:?}", self.host.0, self.via) } else { String::new() };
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
        let of = |query: &str| {
            let cut = |at: [u32; 3]| at.map(|at| at as usize);
            split(query)
                .into_iter()
                .map(cut)
                .map(|[a, b, c]| format!("{}|{}", &query[a..b], &query[b..c]))
                .collect::<Vec<_>>()
        };
        assert_eq!(of("stale&&index=7&a=b=c&=x&"), ["stale|", "index|=7", "a|=b=c", "|=x"]);
        assert_eq!(of(""), [""; 0]);
    }

    #[test]
    fn paths_are_cleaned_as_go_does_it() {
        for (path, clean) in
            [("/v1//kv/a", "/v1/kv/a"), ("/a/./b/../c/", "/a/c/"), ("/..", "/"), ("", "/"), ("/a/", "/a/")]
        {
            assert_eq!(cleaned(path.as_bytes()), clean.as_bytes(), "{path}");
            assert_eq!(is_clean(path.as_bytes()), path == clean, "{path}");
            assert!(is_clean(clean.as_bytes()), "{clean}");
        }
        for (target, path) in
            [("http://x:8500/v1/kv/a?b", "/v1/kv/a?b"), ("https://x", "/"), ("/http://x/", "/http://x/")]
        {
            assert_eq!(origin_form(target), path);
        }
    }
}
