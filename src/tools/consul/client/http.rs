//! The agent's HTTP port. It passes requests to a server, unless `own` handles them.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use quorate_doors::consul::datacenters::FORWARDED;
use quorate_doors::consul::local::{self, AGENT, BODY_MAX, CROSS_SITE};
use quorate_doors::probe::CHECK;
use quorate_wire::chunks::{END, put_chunk};
use quorate_wire::http1::{self, EMPTY_HEADERS, Front, Requests, decoded, put_close, put_header, put_status};

use super::connections::Connection;
use super::link::{Whole, is_over};
use super::servers::{Failure, Request, Response};
use super::{Agent, own};

/// How long a client may take to send the rest of a request, or to read a part of a response.
const PATIENCE: Duration = Duration::from_secs(30);
/// Consul's error, which clients know.
pub const NO_SERVERS: &str = "No known Consul servers";
/// Headers that the agent sets itself.
const OWN_HEADERS: [&str; 5] = ["host", "x-consul-token", "authorization", AGENT, FORWARDED];
/// Writes that may be repeated if their response is lost.
const REPEATABLE: [&str; 3] = ["/v1/session/renew/", "/v1/agent/check/", "/v1/agent/service/"];

/// A client's request.
pub struct Asked<'a> {
    pub method: &'a str,
    /// The decoded path.
    pub path: String,
    pub query: &'a str,
    pub body: &'a [u8],
    pub token: String,
    accepts_gzip: bool,
    request: Request,
    client: &'a TcpStream,
}

impl Asked<'_> {
    pub fn param(&self, name: &str) -> Option<&str> {
        param(self.query, name)
    }

    pub fn forward(&self, agent: &Agent) -> Result<Response, Failure> {
        agent.servers.ask(&self.request, &|| is_over(self.client, false))
    }

    /// The key in the cache, if the client accepts a stale answer. Consul's agents answer `/v1/agent/` from their own state.
    fn key(&self) -> Option<String> {
        let is_stale = ["stale", "cached"].iter().any(|name| self.param(name).is_some())
            && self.param("max_stale").is_none();
        let may = self.method == "GET"
            && (is_stale || self.path.starts_with("/v1/agent/"))
            && !self.path.starts_with("/v1/acl/");
        let params =
            self.query.split('&').filter(|part| !part.starts_with("index=") && !part.starts_with("wait="));
        may.then(|| format!("{:?}", (&self.token, self.accepts_gzip, &self.path, params.collect::<Vec<_>>())))
    }
}

fn param<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query
        .split('&')
        .map(|part| part.split_once('=').unwrap_or((part, "")))
        .find(|(given, _)| *given == name)
        .map(|(_, value)| value)
}

pub fn serve(agent: &Agent, connection: &Connection) -> io::Result<()> {
    let mut client = connection.stream();
    client.set_nodelay(true)?;
    client.set_read_timeout(Some(PATIENCE))?;
    client.set_write_timeout(Some(PATIENCE))?;
    let (mut requests, mut inbox, mut buffer) = (Requests::default(), Vec::new(), vec![0; 4 << 10]);
    loop {
        connection.set_buffered(inbox.capacity())?;
        let (mut rest, mut headers, mut out) = (&inbox[..], EMPTY_HEADERS, Vec::new());
        match requests.take(&mut rest, &mut headers, BODY_MAX, &mut out) {
            Front::Need(_) => {
                client.write_all(&out)?;
                match client.read(&mut buffer) {
                    Ok(0) => return Ok(()),
                    Ok(length) => inbox.extend_from_slice(&buffer[..length]),
                    Err(why)
                        if why.kind() == ErrorKind::Interrupted
                            || why.kind() == ErrorKind::WouldBlock && inbox.is_empty() => {}
                    Err(why) => return Err(why),
                }
            }
            Front::Bad(status, text) => return send(client, (Whole::text(status, text), None), true, false),
            Front::Whole(request) => {
                connection.on_request();
                let closes = request.closes || request.is_old;
                client.write_all(&out)?;
                send(client, respond(agent, client, &request), closes, request.is_old)?;
                own::end_if_left(agent, request.target.contains("/leave"));
                if closes {
                    return Ok(());
                }
                inbox = rest.to_vec();
            }
        }
    }
}

/// `is_old` is set for HTTP/1.0, which has no chunks.
fn send(mut client: &TcpStream, (whole, rest): Response, closes: bool, is_old: bool) -> io::Result<()> {
    let mut out = Vec::new();
    if rest.is_none() {
        whole.put(&mut out);
    } else {
        put_status(&mut out, whole.status);
        out.extend_from_slice(&whole.headers);
        out.extend_from_slice(if is_old { b"\r\n" } else { b"Transfer-Encoding: chunked\r\n\r\n" });
    }
    if closes {
        put_close(&mut out, 0);
    }
    let Some(mut link) = rest else { return client.write_all(&out) };
    let mut part = Some(whole.body);
    while let Some(bytes) = part {
        if is_old || bytes.is_empty() {
            out.extend(bytes)
        } else {
            put_chunk(&mut out, &bytes)
        }
        client.write_all(&std::mem::take(&mut out))?;
        part = link.chunk(&|| is_over(client, false))?;
    }
    client.write_all(if is_old { b"" } else { END })
}

fn respond(agent: &Agent, client: &TcpStream, http: &http1::Request<'_, '_>) -> Response {
    let target = local::origin_form(http.target);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let text = |raw: &str, plus| {
        String::from_utf8_lossy(&decoded(raw.as_bytes(), plus).unwrap_or(raw.into())).into_owned()
    };
    let shown = [text(param(query, "token").unwrap_or_default(), true), local::token(http.headers).into()];
    let shown = shown.into_iter().find(|token| !token.is_empty());
    // A web page cannot know a token, but it would get the default one.
    if (shown.is_none() || !agent.plan.has_acl) && local::is_cross_site(http.headers) {
        return (Whole::text(403, CROSS_SITE), None);
    }
    // A client that cannot reach this port may still register a check that does.
    let is_check = !http.headers.first(CHECK).is_empty();
    if is_check && !matches!(http.method, "GET" | "HEAD") {
        return (Whole::text(403, "Permission denied: a health check may only read from an agent"), None);
    }
    let token = shown.or_else(|| (!is_check).then(|| agent.default_token.get())).unwrap_or_default();
    let path = text(path, false);
    let mut headers = Vec::new();
    http.headers.put_end_to_end(&mut headers, &OWN_HEADERS);
    let mut request =
        agent.servers.request(&format!("{} {target}", http.method), &headers, &token, &http.body);
    request.is_repeatable = http.method == "GET" || REPEATABLE.iter().any(|start| path.starts_with(start));
    request.is_endless = matches!(&*path, "/v1/agent/monitor" | "/v1/agent/metrics/stream");
    let accepts_gzip = http1::accepts_gzip(http.headers);
    let asked =
        Asked { method: http.method, path, query, body: &http.body, token, accepts_gzip, request, client };
    match own::respond(agent, &asked) {
        Ok(None) => forward(agent, &asked),
        Ok(Some(whole)) => (whole, None),
        Err(refused) => (Whole::text(refused.status, &refused.text), None),
    }
}

fn forward(agent: &Agent, asked: &Asked<'_>) -> Response {
    // A server closes the connection after an upload, and the agent would have to hold all of it.
    if (asked.method, &*asked.path) == ("PUT", "/v1/snapshot") {
        return (Whole::text(400, "restore a snapshot at a server, not through an agent"), None);
    }
    let failure = match asked.forward(agent) {
        Ok((whole, None)) => {
            // A refusal also replaces the entry, so that a revoked token does not get the old answer later.
            if let Some(key) = asked.key().filter(|_| whole.status != 500) {
                agent.responses.put(key, whole.clone(), whole.headers.len() + whole.body.len());
            }
            return (whole, None);
        }
        Ok(stream) => return stream,
        Err(failure) => failure,
    };
    let Some((mut whole, age)) = asked.key().and_then(|key| agent.responses.get(&key)) else {
        return (failed(&failure), None);
    };
    // Otherwise a client with a blocking query would spin.
    if asked.param("index").is_some_and(|index| index != "0") {
        std::thread::sleep(Duration::from_secs(1));
    }
    let age = age.as_secs();
    let replaced = [
        ("X-Cache", "HIT".into()),
        ("Age", age.to_string()),
        ("X-Consul-Knownleader", "false".into()),
        ("X-Consul-Lastcontact", (age * 1000).to_string()),
    ];
    let lines = whole.headers.split_inclusive(|byte| *byte == b'\n');
    whole.headers = lines
        .filter(|line| !replaced.iter().any(|(name, _)| line.starts_with(name.as_bytes())))
        .flatten()
        .copied()
        .collect();
    replaced.iter().for_each(|(name, value)| put_header(&mut whole.headers, name, value.as_bytes()));
    (whole, None)
}

pub fn failed(failure: &Failure) -> Whole {
    match failure {
        Failure::Unreachable => Whole::text(500, NO_SERVERS),
        Failure::Unknown(why) => {
            Whole::text(500, &format!("rpc error making call: {why}; the request may have been executed"))
        }
    }
}
