//! Plain HTTP/1.1 and HTTP/2 requests: the JSON gateway, probes and metrics.
//!
//! Each request is an ordinary call, with an additional `Web` that determines how its messages are read and written.

use quorate_base::host_of;
use quorate_door::{Cx, Level, Stop, Taken};
use quorate_realms::kv::ops;
use quorate_wire::json;
use quorate_wire::websocket::Heard;
use serde_json::json;

use crate::codec::calls::{Method, Request};
use crate::codec::grpc::{self, code, refusal};
use crate::codec::http1::{BODY_MAX, Front, HttpRequest, cors_headers};
use crate::codec::probes::Probe;
use crate::codec::records::{Header, member_id};
use crate::codec::schema;
use crate::config::{CALLS_CLEAR, VERSION, minor};
use crate::metrics::Scrape;
use crate::passwords::Job;
use crate::realm::{PROBE, Totals, ok_reply, read_totals};
use crate::respond::{JSON, TEXT};
use crate::state::lane::Etcd;
use crate::state::session::Session;
use crate::state::web::{Route, V2, Web};

/// The maximum number of JSON values in a body, which is converted in one turn.
const JSON_VALUES_MAX: usize = 10_000;

fn no_page() -> Route {
    Route::Immediate(404, TEXT, "404 page not found\n".into())
}

/// The part of etcd's `/debug/vars` that applies here.
fn variables(cx: &Cx<'_>) -> String {
    let (standing, header) = (cx.standing(), Header::of(cx.standing()));
    let state = if standing.leader == Some(standing.me) { "StateLeader" } else { "StateFollower" };
    let leader = standing.leader.map_or(0, |leader| member_id(header.cluster, leader.0));
    let status = json!({
        "id": format!("{:x}", header.member),
        "term": header.term,
        "lead": format!("{leader:x}"),
        "raftState": state,
        "applied": cx.applied().0,
    });
    json!({ "raft.status": status }).to_string()
}

fn find_route(cx: &Cx<'_>, verb: &str, target: &str) -> Route {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let error = |status, code: u8, text: &str| {
        Route::Immediate(status, JSON, json!({ "code": code, "message": text }).to_string())
    };
    if verb == "OPTIONS" {
        return Route::Immediate(200, TEXT, String::new());
    }
    if path.starts_with("/v3/") || path.starts_with("/v3beta/") {
        return match schema::call(path) {
            Some(call) if verb == "POST" => Route::Call { call, begun: false, response: None },
            Some(_) => error(501, code::UNIMPLEMENTED, "Method Not Allowed"),
            None => error(404, code::NOT_FOUND, "Not Found"),
        };
    }
    if path.starts_with("/v2/") {
        return Route::V2(V2::new(verb, target).into());
    }
    let found = match path {
        "/version" => {
            let minor = minor();
            let text = json!({ "etcdserver": VERSION, "etcdcluster": minor, "storage": minor });
            Some(Route::Immediate(200, JSON, text.to_string()))
        }
        "/debug/vars" => Some(Route::Immediate(200, JSON, variables(cx))),
        "/metrics" => Some(Route::Metrics),
        _ => Probe::of(path, query).map(Route::Probe),
    };
    match found {
        None => no_page(),
        Some(_) if verb != "GET" => Route::Immediate(405, TEXT, "Method Not Allowed\n".into()),
        Some(found) => found,
    }
}

/// etcd's error text for an unknown `Host`.
fn unknown_host(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\nTo fix this, choose one of the following \
         options:\n- Enable TLS, then any HTTPS request will be allowed.\n- Add the hostname you want to use to the whitelist \
         in settings.\n  - e.g. etcd --host-whitelist {host:?}\n\nThis requirement has been added to help prevent \"DNS \
         Rebinding\" attacks (CVE-2018-5702).\n\n"
    )
}

impl Session {
    /// Handles the input of an HTTP/1.1 connection, one request at a time.
    pub(crate) fn on_http1(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if cx.is_hanging_up() {
                break Stop::Session;
            }
            let conn = self.conn();
            if conn.awaits_permit(cx) {
                break Stop::Permits;
            }
            let stream = conn.last;
            let is_busy = conn.server.call(stream).is_some();
            let Some(http1) = &mut conn.http1 else { unreachable!("the connection uses HTTP/1.1") };
            if let Some(socket) = &mut http1.socket {
                match socket.next(&mut rest, cx.out(), BODY_MAX) {
                    Ok(Heard::Need(bytes)) => break Stop::Frame(bytes),
                    Ok(Heard::Message(text)) => self.on_body(door, cx, stream, &text, false),
                    Ok(Heard::Close) | Err(_) => {
                        self.cancel(door, cx, stream);
                        cx.hang_up("the WebSocket was closed");
                    }
                }
                continue;
            }
            if is_busy {
                break Stop::Session;
            }
            if !cx.admits() {
                break Stop::Permits;
            }
            match http1.take(&mut rest, cx.out()) {
                Front::Need(bytes) => break Stop::Frame(bytes),
                Front::Whole(mut request) => {
                    let is_websocket = http1.socket.is_some();
                    conn.last += 2;
                    let stream = conn.last;
                    let body = std::mem::take(&mut request.body);
                    self.on_head(door, cx, stream, request, !is_websocket);
                    if !is_websocket {
                        self.on_body(door, cx, stream, &body, true);
                    }
                }
                Front::Bad(status, text) => {
                    http1.refuse(cx.out(), status, TEXT, &format!("{text}\n"));
                    cx.hang_up("the client sent an invalid HTTP request");
                }
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    /// Handles a request head. The body may follow later.
    pub(crate) fn on_head(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        HttpRequest { verb, target, token, origin, host, .. }: HttpRequest,
        end: bool,
    ) {
        let is_clear = self.at == CALLS_CLEAR;
        let route = match (
            host.filter(|host| is_clear && !door.config.allows_host(host)),
            find_route(cx, &verb, &target),
        ) {
            (Some(host), _) => Route::Immediate(421, TEXT, unknown_host(host_of(&host))),
            (None, Route::Call { .. }) if !self.has_calls() => no_page(),
            (None, Route::V2(_)) if !self.has_calls() || !door.config.has_v2 => no_page(),
            (None, route) => route,
        };
        let origin = door.config.allowed(origin);
        // Probes need no authentication, so their tokens are ignored.
        let (method, token) = match &route {
            Route::Call { call, .. } => (call.0, token),
            Route::V2(v2) if v2.is_patient() => (Method::Watch, None),
            _ => (Method::Status, None),
        };
        let read = match &route {
            Route::Probe(probe) => Some(probe.is_linearizable()),
            Route::Metrics => Some(false),
            _ => None,
        };
        let response = if let Route::Immediate(status, kind, text) = &route {
            Some((*status, *kind, text.clone()))
        } else {
            None
        };
        let web = Web { route, body: Vec::new(), is_head: verb == "HEAD", headers: cors_headers(origin) };
        self.conn().web.insert(stream, web);
        self.on_request(door, cx, stream, Request::of_gateway(method, token), end);
        if let Some((status, kind, text)) = response {
            self.answer(cx, stream, status, kind, &text);
        }
        if let Some(is_linear) = read {
            self.conn().is_overdrawn |= !cx.admits();
            cx.user = ops::ITSELF;
            read_totals(
                cx,
                if is_linear { Level::Linearizable } else { Level::Local },
                PROBE | u64::from(stream),
            );
        }
    }

    /// Handles a part of a request body, or one WebSocket message. `end` marks the last part.
    pub(crate) fn on_body(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, bytes: &[u8], end: bool) {
        let conn = self.conn();
        let is_websocket = conn.http1.as_ref().is_some_and(|http1| http1.socket.is_some());
        // Asking for the call also makes the server measure its memory again.
        if conn.server.call(stream).is_none() {
            return;
        }
        let Some(Web { route, body, .. }) = conn.web.get_mut(&stream) else { return };
        let call = match route {
            Route::Call { call, .. } => Some(*call),
            Route::V2(_) => None,
            _ => return,
        };
        if body.len() + bytes.len() > BODY_MAX {
            return self.refuse(
                cx,
                stream,
                &refusal(code::RESOURCE_EXHAUSTED, "the request body exceeds 4 MiB"),
            );
        }
        body.extend_from_slice(bytes);
        if !end && !is_websocket {
            return;
        }
        let body = std::mem::take(body);
        conn.is_overdrawn |= call.is_none() && !cx.admits();
        let Some((method, request, _)) = call else { return self.execute_v2(door, cx, stream, &body) };
        // Keys and values are in base64, which has none of these characters.
        let values = body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count();
        if values > JSON_VALUES_MAX {
            let text = format!("etcdserver: request is too large: more than {JSON_VALUES_MAX} JSON values");
            return self.fail(door, cx, stream, &refusal(code::INVALID_ARGUMENT, text));
        }
        match messages(request, &body, method.is_stream()) {
            // On a WebSocket, a streaming method stays open for more messages.
            Ok(content) => self.on_content(door, cx, stream, &content, end || !method.is_stream()),
            Err(why) => self.fail(door, cx, stream, &refusal(code::INVALID_ARGUMENT, why)),
        }
    }

    /// Handles the read for a probe or scrape. `found` is `None` if no quorum confirmed the read.
    pub(crate) fn on_probed(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, found: Option<&[u8]>) {
        let Some(web) = self.conn().web.get(&stream) else { return };
        if let Route::Metrics = web.route {
            let scrape = Scrape::new(cx.standing(), cx.applied().0, found.unwrap_or_default());
            let request = self.submit_job(door, cx, stream, Job::Page(scrape.into()));
            return request.err().into_iter().for_each(|refused| self.refuse_json(cx, stream, &refused));
        }
        let body = found.and_then(|found| ok_reply(found).ok()).map(|reply| reply.body);
        let alarms = body.map(|body| Totals::of(body).names().collect::<Vec<_>>());
        self.answer_probe(cx, stream, alarms.as_deref());
    }
}

/// Converts the JSON objects of a body into framed gRPC messages. A unary call uses only the first object, and treats an empty
/// body as an empty message.
fn messages(request: &json::Message, body: &[u8], is_stream: bool) -> Result<Vec<u8>, String> {
    let mut content = Vec::new();
    for value in json::values(body).take(if is_stream { usize::MAX } else { 1 }) {
        let value = value.map_err(|why| format!("the body is not JSON: {why}"))?;
        let mut message = Vec::new();
        json::read(request, &value, &mut message).map_err(|why| why.0)?;
        grpc::put(&mut content, |out| out.extend_from_slice(&message));
    }
    if content.is_empty() && !is_stream {
        grpc::put(&mut content, |_| {});
    }
    Ok(content)
}
