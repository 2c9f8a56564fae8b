//! The agent's HTTP port. It passes requests to a server, unless `agent_api` handles them.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use quorate_api::door::Charge;
use quorate_codecs::chunks::{LAST_CHUNK, put_chunk};
use quorate_codecs::http1::{
    self, EMPTY_HEADERS, ParseResult, RequestReader, insert_close_header, percent_decode,
    put_header, put_status,
};
use quorate_consul::door::datacenters::FORWARDED_HEADER;
use quorate_consul::door::local::{self, AGENT_HEADER, BODY_MAX, CROSS_SITE_ERROR};
use quorate_consul::probe::CHECK_HEADER;

use super::connection::{BufferedResponse, is_closed};
use super::connections::Connection;
use super::servers::{Failure, Request, Response};
use super::{Agent, agent_api};

/// How long a client may take to send the rest of a request, or to read a part of a response.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// A response of up to this size is always buffered, so that the agent can read a server's errors.
const SMALL_RESPONSE_MAX: usize = 16 << 10;
/// A response is buffered up to this size. The rest is streamed to the client.
const BUFFERED_RESPONSE_MAX: usize = 4 << 20;
/// Consul's exact error text, which clients recognise.
pub const NO_SERVERS: &str = "No known Consul servers";
/// The headers that the agent sets itself. They are not copied from the client's request.
const AGENT_HEADERS: [&str; 5] =
    ["host", "x-consul-token", "authorization", AGENT_HEADER, FORWARDED_HEADER];
/// Path prefixes of writes that are safe to retry if their response is lost.
const IDEMPOTENT_PATHS: [&str; 3] =
    ["/v1/session/renew/", "/v1/agent/check/", "/v1/agent/service/"];

pub struct ClientRequest<'a> {
    pub method: &'a str,
    /// The decoded path.
    pub path: String,
    pub query: &'a str,
    pub body: &'a [u8],
    pub token: String,
    accepts_gzip: bool,
    upstream: Request,
    client: &'a TcpStream,
    /// The memory of the response. It stays charged until the response has been sent.
    charge: &'a RefCell<Charge>,
}

impl ClientRequest<'_> {
    pub fn param(&self, name: &str) -> Option<&str> {
        param(self.query, name)
    }

    pub fn forward(&self, agent: &Agent) -> Result<Response, Failure> {
        let should_abort = || is_closed(self.client, false);
        agent.servers.send(&self.upstream, &should_abort, &|bytes| self.may_buffer(bytes))
    }

    /// Charges a body of this size, and the copy that `send` makes. Returns whether they fit.
    fn may_buffer(&self, bytes: usize) -> bool {
        bytes <= SMALL_RESPONSE_MAX
            || bytes < BUFFERED_RESPONSE_MAX && self.charge.borrow_mut().grow_to(2 * bytes)
    }

    /// Returns the key for `Agent::http_cache`, or `None` if this request must not get a stale
    /// response. A stale response is always acceptable for a `GET` under `/v1/agent/`, because
    /// Consul's agents serve those paths from local state.
    fn cache_key(&self) -> Option<String> {
        let allows_stale = ["stale", "cached"].iter().any(|name| self.param(name).is_some())
            && self.param("max_stale").is_none();
        let is_cacheable = self.method == "GET"
            && (allows_stale || self.path.starts_with("/v1/agent/"))
            && !self.path.starts_with("/v1/acl/");
        let params = self
            .query
            .split('&')
            .filter(|part| !part.starts_with("index=") && !part.starts_with("wait="));
        is_cacheable.then(|| {
            format!(
                "{:?}",
                (&self.token, self.accepts_gzip, &self.path, params.collect::<Vec<_>>())
            )
        })
    }
}

fn param<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = query.split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

pub fn serve(agent: &Agent, connection: &Connection) -> io::Result<()> {
    let mut client = connection.stream();
    client.set_nodelay(true)?;
    client.set_read_timeout(Some(IO_TIMEOUT))?;
    client.set_write_timeout(Some(IO_TIMEOUT))?;

    let mut reader = RequestReader::default();
    let mut input = Vec::new();
    let mut buffer = vec![0; 4 << 10];
    loop {
        connection.set_buffered_bytes(input.capacity())?;
        let mut rest = &input[..];
        let mut headers = EMPTY_HEADERS;
        let mut out = Vec::new();

        match reader.take(&mut rest, &mut headers, BODY_MAX, &mut out) {
            ParseResult::Incomplete(_) => {
                client.write_all(&out)?;
                match client.read(&mut buffer) {
                    Ok(0) => return Ok(()),
                    Ok(length) => input.extend_from_slice(&buffer[..length]),
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    // An idle connection may stay open, but an incomplete request times out.
                    Err(error) if error.kind() == ErrorKind::WouldBlock && input.is_empty() => {}
                    Err(error) => return Err(error),
                }
            }
            ParseResult::Invalid(status, text) => {
                return send(client, (BufferedResponse::text(status, text), None), true, false);
            }
            ParseResult::Complete(request) => {
                connection.on_request();
                let should_close = request.should_close || request.is_http10;
                client.write_all(&out)?;

                let charge = RefCell::new(agent.response_budget.charge());
                let response = respond(agent, client, &request, &charge);
                send(client, response, should_close, request.is_http10)?;
                agent_api::exit_if_left(agent, request.target.contains("/leave"));
                if should_close {
                    return Ok(());
                }
                input = rest.to_vec();
            }
        }
    }
}

/// Writes a response to the client. A streamed body uses chunked encoding, except with HTTP/1.0,
/// which lacks that encoding.
fn send(
    mut client: &TcpStream,
    (response, stream): Response,
    should_close: bool,
    is_http10: bool,
) -> io::Result<()> {
    let mut out = Vec::new();
    if stream.is_none() {
        response.encode(&mut out);
    } else {
        put_status(&mut out, response.status);
        out.extend_from_slice(&response.headers);
        out.extend_from_slice(if is_http10 {
            b"\r\n"
        } else {
            b"Transfer-Encoding: chunked\r\n\r\n"
        });
    }
    if should_close {
        insert_close_header(&mut out, 0);
    }
    let Some(mut conn) = stream else { return client.write_all(&out) };
    let mut chunk = Some(response.body);
    while let Some(bytes) = chunk {
        if is_http10 || bytes.is_empty() {
            out.extend(bytes)
        } else {
            put_chunk(&mut out, &bytes)
        }
        client.write_all(&std::mem::take(&mut out))?;
        chunk = conn.next_part(&|| is_closed(client, false))?;
    }
    client.write_all(if is_http10 { b"" } else { LAST_CHUNK })
}

fn respond(
    agent: &Agent,
    client: &TcpStream,
    http_request: &http1::Request<'_, '_>,
    charge: &RefCell<Charge>,
) -> Response {
    let target = local::origin_form(http_request.target);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let decode = |raw: &str, plus_as_space| {
        String::from_utf8_lossy(
            &percent_decode(raw.as_bytes(), plus_as_space).unwrap_or(raw.into()),
        )
        .into_owned()
    };

    let query_token = decode(param(query, "token").unwrap_or_default(), true);
    let header_token = local::token_from_headers(http_request.headers).into();
    let client_token = [query_token, header_token].into_iter().find(|token| !token.is_empty());

    // Prevent cross-site request forgery. A foreign web page cannot know a token, but its request
    // would get the agent's default token.
    if (client_token.is_none() || !agent.config.has_acl)
        && local::is_cross_site(http_request.headers)
    {
        return (BufferedResponse::text(403, CROSS_SITE_ERROR), None);
    }

    // Restrict requests from health checks, because a client could register a check to reach this
    // port indirectly.
    let is_check = !http_request.headers.get(CHECK_HEADER).is_empty();
    if is_check && !matches!(http_request.method, "GET" | "HEAD") {
        return (
            BufferedResponse::text(
                403,
                "Permission denied: a health check may only read from an agent",
            ),
            None,
        );
    }

    let token =
        client_token.or_else(|| (!is_check).then(|| agent.default_token.get())).unwrap_or_default();
    let path = decode(path, false);
    let mut headers = Vec::new();
    http_request.headers.put_end_to_end(&mut headers, &AGENT_HEADERS);
    let method = http_request.method;
    let body = &http_request.body;
    let mut upstream =
        agent.servers.build_request(&format!("{method} {target}"), &headers, &token, body);
    upstream.is_idempotent =
        method == "GET" || IDEMPOTENT_PATHS.iter().any(|prefix| path.starts_with(prefix));
    upstream.is_streaming = matches!(&*path, "/v1/agent/monitor" | "/v1/agent/metrics/stream");

    let accepts_gzip = http1::accepts_gzip(http_request.headers);
    let request =
        ClientRequest { method, path, query, body, token, accepts_gzip, upstream, client, charge };
    match agent_api::respond(agent, &request) {
        Ok(None) => forward(agent, &request),
        Ok(Some(response)) => (response, None),
        Err(error) => (BufferedResponse::text(error.status, &error.text), None),
    }
}

fn forward(agent: &Agent, request: &ClientRequest<'_>) -> Response {
    // Snapshot uploads are not forwarded. The agent would have to buffer the whole upload, and the
    // server closes the connection afterwards.
    if (request.method, &*request.path) == ("PUT", "/v1/snapshot") {
        return (
            BufferedResponse::text(400, "restore a snapshot at a server, not through an agent"),
            None,
        );
    }

    let failure = match request.forward(agent) {
        Ok((response, None)) => {
            // Cache a "permission denied" response too. It replaces the old entry, so that a
            // revoked token cannot get that entry later.
            if let Some(key) = request.cache_key().filter(|_| response.status != 500) {
                agent.http_cache.put(
                    key,
                    response.clone(),
                    response.headers.len() + response.body.len(),
                );
            }
            return (response, None);
        }
        Ok(stream) => return stream,
        Err(failure) => failure,
    };

    let cached = request.cache_key().and_then(|key| agent.http_cache.get(&key));
    let Some((mut response, age)) =
        cached.filter(|(response, _)| request.may_buffer(response.body.len()))
    else {
        return (failure_response(&failure), None);
    };

    // Delay the cached response to a blocking query. Otherwise the client would repeat the query in
    // a tight loop.
    if request.param("index").is_some_and(|index| index != "0") {
        std::thread::sleep(Duration::from_secs(1));
    }

    let age = age.as_secs();
    let overrides = [
        ("X-Cache", "HIT".into()),
        ("Age", age.to_string()),
        ("X-Consul-Knownleader", "false".into()),
        ("X-Consul-Lastcontact", (age * 1000).to_string()),
    ];

    let is_overridden =
        |line: &[u8]| overrides.iter().any(|(name, _)| line.starts_with(name.as_bytes()));
    let lines = response.headers.split_inclusive(|byte| *byte == b'\n');
    response.headers = lines.filter(|line| !is_overridden(line)).flatten().copied().collect();
    overrides
        .iter()
        .for_each(|(name, value)| put_header(&mut response.headers, name, value.as_bytes()));
    (response, None)
}

pub fn failure_response(failure: &Failure) -> BufferedResponse {
    match failure {
        Failure::Unreachable => BufferedResponse::text(500, NO_SERVERS),
        Failure::Unknown(error) => BufferedResponse::text(
            500,
            &format!("rpc error making call: {error}; the request may have been executed"),
        ),
    }
}
