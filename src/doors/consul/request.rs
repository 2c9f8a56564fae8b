//! A request, as the routes see it: its path, its parameters, its body.

use std::borrow::Cow;
use std::net::IpAddr;

use quorate_base::{Nanos, span_or_none};
use quorate_door::Level;
use quorate_wire::http1::{Headers, Request, accepts_gzip, decoded};

use super::reply::{Refused, Stopped};
use super::routes::{self, Action, Route};

/// What `wait` may be, and what it is where nobody says it.
const WAIT_MAX: Nanos = Nanos(600_000_000_000);
const WAIT: Nanos = Nanos(300_000_000_000);

/// What Consul's agents keep in their caches.
const CACHED: &[&str] =
    &["/v1/catalog/services", "/v1/catalog/service/", "/v1/health/service/", "/v1/query/"];

/// The address that asks. `Asked::from` gives it.
#[derive(Clone, Copy, Debug)]
pub struct Caller(IpAddr);

#[derive(Clone, Debug)]
pub struct Asked {
    pub route: &'static Route,
    /// What answers it: the route's, unless that has said otherwise.
    pub action: Action,
    /// Decoded; what a route calls its argument begins at `at`.
    pub(super) path: Vec<u8>,
    pub(super) at: usize,
    pub(super) query: String,
    /// Where each parameter begins in it, where its name ends, and where its value does.
    pub(super) params: Vec<[u32; 3]>,
    pub body: Vec<u8>,
    pub accepts_gzip: bool,
    /// It speaks HTTP/1.0.
    pub is_old: bool,
    /// The secret of a token; empty: it shows none.
    pub token: String,
    /// What no quorum has confirmed was not enough.
    pub is_again: bool,
    pub(super) host: Caller,
    /// When it came.
    pub since: Nanos,
    /// Its client has what was there at this index, and waits for news: 0 if not.
    pub index: u64,
    /// What it waits for was not there when it began to wait: that it still is not is no news.
    pub was_missing: bool,
    /// It is answered whatever there is.
    pub is_due: bool,
    /// It is answered from what this server has, however old that is.
    pub is_stale: bool,
    /// Its client would rather have text than JSON.
    pub accepts_text: bool,
    /// The timer that was told of a sign of life: see `Stopped::Touches`. 0: none yet.
    pub touched: u64,
}

/// Whether `cleaned` would leave it as it is.
fn is_clean(path: &[u8]) -> bool {
    let Some(rest) = path.strip_prefix(b"/") else { return false };
    let mut parts = rest.strip_suffix(b"/").unwrap_or(rest).split(|byte| *byte == b'/');
    rest.is_empty() || !parts.any(|part| matches!(part, b"" | b"." | b".."))
}

/// Without empty parts, `.` and `..`; what ends with a slash still does.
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

/// What only Consul's other edition has is refused where it is asked for.
fn check_enterprise(route: &Route, query: &str, headers: Headers<'_, '_>) -> Result<(), Refused> {
    if ["/v1/agent/", "/v1/status/"].iter().any(|start| route.path.starts_with(start)) {
        return Ok(());
    }
    for (param, header, what) in
        [("ns=", "X-Consul-Namespace", "Namespaces"), ("partition=", "X-Consul-Partition", "Partitions")]
    {
        let is_said = |part: &str| part.strip_prefix(param).is_some_and(|value| !value.is_empty());
        let kind = match () {
            () if !query.is_empty() && query.split('&').any(is_said) => {
                format!("query parameter: {:?}", param.trim_end_matches('='))
            }
            () if !headers.first(header).is_empty() => format!("header: {header:?}"),
            () => continue,
        };
        return Err(Refused::new(400, format!("Invalid {kind} - {what} are a Consul Enterprise feature")));
    }
    Ok(())
}

/// A request's target without scheme and host, which clients say to a proxy.
fn origin_form(target: &str) -> &str {
    let behind = ["http://", "https://"].iter().find_map(|scheme| target.strip_prefix(scheme));
    behind.map_or(target, |rest| rest.find(['/', '?']).map_or("/", |at| &rest[at..]))
}

/// Whether a web page asks that is not from this host. Its name may lead here all the same (DNS rebinding), and whoever looks at
/// it in a browser on a server's own host does not know that it asks.
pub fn is_of_foreign_page(headers: Headers<'_, '_>) -> bool {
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

/// The token that a request's headers show.
fn token<'a>(headers: Headers<'a, '_>) -> Cow<'a, str> {
    let bearer = headers.first("authorization").split_at_checked(7);
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    match headers.first("x-consul-token") {
        b"" => String::from_utf8_lossy(bearer.map_or(b"", |(_, token)| token.trim_ascii())),
        token => String::from_utf8_lossy(token),
    }
}

impl Asked {
    pub fn new(request: Request<'_, '_>, from: IpAddr, now: Nanos) -> Result<Asked, Refused> {
        let target = origin_form(request.target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = decoded(path.as_bytes(), false).ok_or_else(|| Refused::early(400, "400 Bad Request"))?;
        if path.iter().any(|byte| *byte < b' ' || *byte == 0x7f) {
            return Err(Refused::early(400, ""));
        }
        if !is_clean(&path) {
            return Err(Refused::elsewhere(&cleaned(&path), query));
        }
        let (route, at) = routes::find(request.method, &path)?;
        let accepts_gzip = accepts_gzip(request.headers);
        check_enterprise(route, query, request.headers)?;
        let accepts_text = request.headers.first("accept").starts_with(b"text/plain");
        let (query, body) = (query.to_owned(), request.body.into_owned());
        let mut asked = Asked {
            route,
            action: route.action,
            path,
            at,
            params: split(&query),
            query,
            body,
            accepts_gzip,
            is_old: request.is_old,
            token: String::new(),
            is_again: false,
            host: Caller(from),
            since: now,
            index: 0,
            was_missing: false,
            is_due: false,
            is_stale: false,
            accepts_text,
            touched: 0,
        };
        if asked.param("dc").is_some_and(|dc| !dc.is_empty() && dc != super::DATACENTER) {
            return Err(Refused::new(500, "No path to datacenter"));
        }
        let shown = asked.param("token").filter(|token| !token.is_empty()).map(Cow::into_owned);
        asked.token = shown.unwrap_or_else(|| token(request.headers).into_owned());
        asked.index = asked.number("index").map_err(|_| Refused::new(400, "Invalid index"))?.unwrap_or(0);
        Ok(asked)
    }

    /// What stands in the path behind its route.
    pub fn key(&self) -> &[u8] {
        &self.path[self.at..]
    }

    /// The same where it is a name; `missing`: what to say if there is none.
    pub fn name(&self, missing: &'static str) -> Result<&str, Stopped> {
        match std::str::from_utf8(self.key()) {
            Ok("") => Err(Refused::new(400, missing).into()),
            Ok(name) => Ok(name),
            Err(_) => Err(Refused::new(400, "a name must be UTF-8").into()),
        }
    }

    fn params(&self) -> impl Iterator<Item = (&str, &str)> {
        self.params.iter().map(|param| {
            let [start, name, end] = param.map(|at| at as usize);
            (&self.query[start..name], self.query[name..end].strip_prefix('=').unwrap_or(""))
        })
    }

    /// The parameter is there, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.params().any(|(said, _)| said == name)
    }

    /// Its first value.
    pub fn param(&self, name: &str) -> Option<Cow<'_, str>> {
        self.all(name).next()
    }

    pub fn all(&self, name: &str) -> impl Iterator<Item = Cow<'_, str>> {
        self.params().filter(move |(said, _)| *said == name).map(|(_, value)| {
            let is_plain = !value.bytes().any(|byte| matches!(byte, b'%' | b'+'));
            let decoded = if is_plain { None } else { decoded(value.as_bytes(), true) };
            decoded.map_or(value.into(), |bytes| String::from_utf8_lossy(&bytes).into_owned().into())
        })
    }

    /// A number, if it is given. `Err`: Go's words for what is none.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Refused> {
        let Some(text) = self.param(name) else { return Ok(None) };
        if text.is_empty() && name == "index" {
            return Ok(None);
        }
        let bad = |_| Refused::new(500, format!("strconv.ParseUint: parsing {text:?}: invalid syntax"));
        text.parse().map(Some).map_err(bad)
    }

    /// Of these, more than one is given: they mean different things.
    pub fn conflict(&self, names: &[&str]) -> Result<(), Refused> {
        if names.iter().filter(|name| self.has(name)).count() < 2 {
            return Ok(());
        }
        let mut all: Vec<_> = self.params().collect();
        all.sort_by_key(|(name, _)| *name);
        let all: Vec<String> = all.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Err(Refused::new(400, format!("Conflicting flags: {}", all.join("&"))))
    }

    /// How fresh the answer must be. `age`: what this server has may be so old.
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
        for (said, name) in [(says_stale, "stale"), (self.has("cached"), "cached")] {
            if said && self.has("consistent") {
                return Err(bad(format!("Cannot specify ?{name} with ?consistent, conflicting semantics.")));
            }
        }
        self.wait()?;
        let is_fresh_enough = most == Nanos(0) || age <= most;
        Ok(if says_stale && is_fresh_enough || self.is_cached() { Level::Local } else { Level::Linearizable })
    }

    /// Its client takes what an agent would have in its cache: here that is the server's own state.
    pub fn is_cached(&self) -> bool {
        self.has("cached") && CACHED.contains(&self.route.path)
    }

    /// How long it waits for news.
    pub fn wait(&self) -> Result<Nanos, Refused> {
        let Some(text) = self.param("wait").filter(|text| !text.is_empty()) else { return Ok(WAIT) };
        let text = text.strip_prefix('-').map_or(&*text, |_| "0");
        let wait = span_or_none(text).map_err(|_| Refused::new(400, "Invalid wait time"))?;
        Ok(if wait == Nanos(0) { WAIT } else { wait.min(WAIT_MAX) })
    }

    /// The address that asks. An answer may depend on it only if `is_by_host` says so: others are shared between hosts.
    pub fn from(&self) -> IpAddr {
        let waits = self.route.method == "GET" && self.index > 0;
        debug_assert!(!waits || self.is_by_host(), "{} is shared between hosts", self.route.path);
        self.host.0
    }

    /// Each host gets an answer of its own.
    fn is_by_host(&self) -> bool {
        ["/v1/agent/", "/v1/event/list", "/v1/query/"].iter().any(|path| self.route.path.starts_with(path))
            || self.param("near").is_some_and(|near| near == "_agent")
    }

    /// Clients that wait for the same question get one answer. So it has all that an answer depends on: who asks, for what, and
    /// in which form. It leaves out what the client has seen and how long it waits.
    pub fn question(&self) -> Vec<u8> {
        let form = [self.accepts_gzip, self.accepts_text, self.is_old, self.was_missing].map(u8::from);
        let host = if self.is_by_host() { self.host.0.to_string() } else { String::new() };
        let params = self.params().filter(|(name, _)| !matches!(*name, "index" | "wait"));
        let params = params.flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        let mut question = form.to_vec();
        for part in [self.token.as_bytes(), host.as_bytes(), &self.path].into_iter().chain(params) {
            question.extend_from_slice(&(part.len() as u32).to_le_bytes());
            question.extend_from_slice(part);
        }
        question
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_told_apart() {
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
