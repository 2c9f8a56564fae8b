//! Plain HTTP/1.1 and HTTP/2 requests: the JSON gateway, probes and metrics.
//!
//! Each request is an ordinary call, with an additional `Web` that determines how its messages are read and written.

use quorate_base::host_of;
use quorate_door::{Cx, Level, Stop, Taken};
use quorate_realms::kv::ops;
use quorate_wire::hpack;
use quorate_wire::json;
use quorate_wire::websocket::Heard;
use serde_json::{Value, json};

use super::ask::{ask_totals, sound_reply};
use super::calls::{Method, Request};
use super::grpc::{self, Refusal, code, refusal};
use super::metrics::Moment;
use super::passwords::What as Slow;
use super::plain::{Asked, BODY_MAX, Front, allowing};
use super::probes::Probe;
use super::schema::{self, Call};
use super::session::{PROBE, Session};
use super::status::Totals;
use super::v2::V2;
use super::{CALLS, CALLS_CLEAR, Config, Etcd, VERSION, minor};

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// The state of a plain HTTP request.
pub(super) struct Web {
    what: What,
    /// The part of the body received so far.
    body: Vec<u8>,
    /// Whether this is a HEAD request.
    is_bare: bool,
    /// Additional response headers.
    marks: Vec<(&'static str, String)>,
}

enum What {
    /// An immediate response: status, content type and body.
    Say(u16, &'static str, String),
    /// A health check, answered after a read of the totals.
    Probe(Probe),
    /// The metrics page, rendered after a read of the totals.
    Metrics,
    /// A gateway call. `begun` is set once the headers are sent. `said` holds a unary response until the call ends.
    Call { call: Call, begun: bool, said: Option<Value> },
    /// A request of the v2 API.
    V2(Box<V2>),
}

impl Web {
    /// Whether the request maps to a gRPC call.
    pub fn is_call(&self) -> bool {
        matches!(self.what, What::Call { .. })
    }

    pub fn v2(&mut self) -> Option<&mut V2> {
        if let What::V2(v2) = &mut self.what { Some(v2) } else { None }
    }
}

fn no_page() -> What {
    What::Say(404, TEXT, "404 page not found\n".into())
}

fn route(verb: &str, target: &str) -> What {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let error = |status, code: u8, text: &str| {
        What::Say(status, JSON, json!({ "code": code, "message": text }).to_string())
    };
    if verb == "OPTIONS" {
        return What::Say(200, TEXT, String::new());
    }
    if path.starts_with("/v3/") || path.starts_with("/v3beta/") {
        return match schema::call(path) {
            Some(call) if verb == "POST" => What::Call { call, begun: false, said: None },
            Some(_) => error(501, code::UNIMPLEMENTED, "Method Not Allowed"),
            None => error(404, code::NOT_FOUND, "Not Found"),
        };
    }
    if path.starts_with("/v2/") {
        return What::V2(V2::new(verb, target).into());
    }
    let found = match path {
        "/version" => {
            let minor = minor();
            let text = json!({ "etcdserver": VERSION, "etcdcluster": minor, "storage": minor });
            Some(What::Say(200, JSON, text.to_string()))
        }
        "/metrics" => Some(What::Metrics),
        _ => Probe::of(path, query).map(What::Probe),
    };
    match found {
        None => no_page(),
        Some(_) if verb != "GET" => What::Say(405, TEXT, "Method Not Allowed\n".into()),
        Some(found) => found,
    }
}

/// etcd's error text for an unknown `Host`.
fn no_name_of_ours(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\nTo fix this, choose one of the following \
         options:\n- Enable TLS, then any HTTPS request will be allowed.\n- Add the hostname you want to use to the whitelist \
         in settings.\n  - e.g. etcd --host-whitelist {host:?}\n\nThis requirement has been added to help prevent \"DNS \
         Rebinding\" attacks (CVE-2018-5702).\n\n"
    )
}

impl Config {
    /// Whether this `Host` is accepted without TLS.
    fn is_called(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|known| known == host_of(host))
    }

    /// The value of `Access-Control-Allow-Origin` for a request from `origin`. Empty if the origin is not allowed.
    fn allowed(&self, origin: Option<String>) -> String {
        if self.origins.is_empty() {
            return "*".into();
        }
        origin.filter(|origin| self.origins.contains(origin)).unwrap_or_default()
    }
}

impl Session {
    /// Whether this connection's listener serves calls in addition to probes and metrics.
    pub(super) fn has_calls(&self) -> bool {
        matches!(self.at, CALLS | CALLS_CLEAR)
    }

    /// Handles the input of an HTTP/1.1 connection, one request at a time.
    pub(super) fn on_plain(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if cx.is_hanging_up() {
                break Stop::Session;
            }
            let grpc = self.grpc();
            let stream = grpc.last;
            let is_busy = grpc.server.call(stream).is_some();
            let Some(plain) = &mut grpc.plain else { unreachable!("the connection uses HTTP/1.1") };
            if let Some(socket) = &mut plain.socket {
                match socket.next(&mut rest, cx.out(), BODY_MAX) {
                    Ok(Heard::Need(bytes)) => break Stop::Frame(bytes),
                    Ok(Heard::Message(text)) => self.on_body(door, cx, stream, &text, false),
                    Ok(Heard::Close) | Err(_) => {
                        self.forget(door, cx, stream);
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
            match plain.take(&mut rest, cx.out()) {
                Front::Need(bytes) => break Stop::Frame(bytes),
                Front::Whole(mut asked) => {
                    let talks = plain.socket.is_some();
                    grpc.last += 2;
                    let stream = grpc.last;
                    let body = std::mem::take(&mut asked.body);
                    self.on_head(door, cx, stream, asked, !talks);
                    if !talks {
                        self.on_body(door, cx, stream, &body, true);
                    }
                }
                Front::Bad(status, text) => {
                    plain.refuse(cx.out(), status, TEXT, text);
                    cx.hang_up("the client sent an invalid HTTP request");
                }
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    /// Handles a request head. The body may follow later.
    pub(super) fn on_head(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        Asked { verb, target, token, origin, host, .. }: Asked,
        end: bool,
    ) {
        let is_clear = self.at == CALLS_CLEAR;
        let what = match (host.filter(|host| is_clear && !door.config.is_called(host)), route(&verb, &target))
        {
            (Some(host), _) => What::Say(421, TEXT, no_name_of_ours(host_of(&host))),
            (None, What::Call { .. }) if !self.has_calls() => no_page(),
            (None, What::V2(_)) if !self.has_calls() || !door.config.has_v2 => no_page(),
            (None, what) => what,
        };
        let origin = door.config.allowed(origin);
        // Probes need no authentication, so their tokens are ignored.
        let (method, token) = match &what {
            What::Call { call, .. } => (call.0, token),
            What::V2(v2) if v2.is_patient() => (Method::Watch, None),
            _ => (Method::Status, None),
        };
        let question = match &what {
            What::Probe(probe) => Some(probe.is_linearizable()),
            What::Metrics => Some(false),
            _ => None,
        };
        let said = if let What::Say(status, kind, text) = &what {
            Some((*status, *kind, text.clone()))
        } else {
            None
        };
        let web = Web { what, body: Vec::new(), is_bare: verb == "HEAD", marks: allowing(origin) };
        self.grpc().web.insert(stream, web);
        self.on_request(door, cx, stream, Request::of_gateway(method, token), end);
        if let Some((status, kind, text)) = said {
            self.answer(cx, stream, status, kind, &text);
        }
        if let Some(is_linear) = question {
            cx.user = ops::ITSELF;
            ask_totals(
                cx,
                if is_linear { Level::Linearizable } else { Level::Local },
                PROBE | u64::from(stream),
            );
        }
    }

    /// The pending v2 request on a stream.
    pub(super) fn v2(&mut self, stream: u32) -> Option<&mut V2> {
        self.grpc().web.get_mut(&stream).and_then(Web::v2)
    }

    /// Adds headers to a stream's response.
    pub(super) fn mark(&mut self, stream: u32, marks: Vec<(&'static str, String)>) {
        if let Some(web) = self.grpc().web.get_mut(&stream) {
            web.marks.extend(marks);
        }
    }

    /// Handles a part of a request body, or one WebSocket message. `end` marks the last part.
    pub(super) fn on_body(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, bytes: &[u8], end: bool) {
        let grpc = self.grpc();
        let talks = grpc.plain.as_ref().is_some_and(|plain| plain.socket.is_some());
        let Some(Web { what, body, .. }) = grpc.web.get_mut(&stream) else { return };
        let call = match what {
            What::Call { call, .. } => Some(*call),
            What::V2(_) => None,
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
        if !end && !talks {
            return;
        }
        let body = std::mem::take(body);
        let Some((method, request, _)) = call else { return self.ask_v2(door, cx, stream, &body) };
        match messages(request, &body, method.is_stream()) {
            // On a WebSocket, a streaming method stays open for more messages.
            Ok(content) => self.on_content(door, cx, stream, &content, end || !method.is_stream()),
            Err(why) => self.fail(door, cx, stream, &refusal(code::INVALID_ARGUMENT, why)),
        }
    }

    /// Handles the read for a probe or scrape. `found` is `None` if no quorum confirmed the read.
    pub(super) fn on_probed(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, found: Option<&[u8]>) {
        let Some(web) = self.grpc().web.get(&stream) else { return };
        if let What::Metrics = web.what {
            let moment = Moment::new(cx.standing(), cx.applied().0, found.unwrap_or_default());
            let asked = self.ask_passwords(door, cx, stream, Slow::Page(moment.into()));
            return asked.err().into_iter().for_each(|refused| self.refuse_json(cx, stream, &refused));
        }
        let body = found.and_then(|found| sound_reply(found).ok()).map(|reply| reply.body);
        let alarms = body.map(|body| Totals::of(body).names().collect::<Vec<_>>());
        self.answer_probe(cx, stream, alarms.as_deref());
    }

    fn answer_probe(&mut self, cx: &mut Cx<'_>, stream: u32, alarms: Option<&[&str]>) {
        let Some(Web { what: What::Probe(probe), .. }) = self.grpc().web.get(&stream) else { return };
        let (status, kind, text) = probe.answer(alarms, cx.standing());
        self.answer(cx, stream, status, kind, &text);
    }

    /// Sends the rendered metrics page. Returns false if the stream is not a scrape.
    pub(super) fn on_page(&mut self, cx: &mut Cx<'_>, stream: u32, page: Option<&[u8]>) -> bool {
        let waits = matches!(self.grpc().web.get(&stream), Some(Web { what: What::Metrics, .. }));
        if waits {
            let text = String::from_utf8_lossy(page.unwrap_or_default());
            self.answer(cx, stream, 200, "text/plain; version=0.0.4; charset=utf-8", &text);
        }
        waits
    }

    /// Converts a response message to JSON. A streamed message is sent at once, a unary one when the call ends.
    pub(super) fn say_json(&mut self, cx: &mut Cx<'_>, stream: u32, message: &[u8]) {
        let Some(Web { what: What::Call { call, begun, said }, .. }) = self.grpc().web.get_mut(&stream)
        else {
            return;
        };
        let value = json::write(call.2, message);
        if !call.0.is_stream() && !call.0.is_poured() {
            *said = Some(value);
            return;
        }
        if !std::mem::replace(begun, true) {
            self.put_head(cx, stream, 200, JSON, None);
        }
        self.put_part(cx, stream, format!("{}\n", json!({ "result": value })).as_bytes());
    }

    /// Ends a successful gateway call.
    pub(super) fn end_json(&mut self, cx: &mut Cx<'_>, stream: u32) {
        match self.grpc().web.get_mut(&stream) {
            Some(Web { what: What::Call { begun: true, .. }, .. }) => self.put_end(cx, stream),
            Some(Web { what: What::Call { said, .. }, .. }) => {
                let text = said.take().map_or_else(String::new, |said| said.to_string());
                self.answer(cx, stream, 200, JSON, &text);
            }
            _ => {}
        }
    }

    pub(super) fn refuse_json(&mut self, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        let text = &refused.text;
        // Releases before 3.6 call the message `error`.
        let error = json!({ "code": refused.code, "message": text, "error": text, "details": [] });
        match self.grpc().web.get(&stream) {
            Some(Web { what: What::Probe(_), .. }) => self.answer_probe(cx, stream, None),
            Some(Web { what: What::V2(_), .. }) => self.give_up_v2(cx, stream, text),
            Some(Web { what: What::Call { begun: true, .. }, .. }) => {
                self.put_part(cx, stream, format!("{}\n", json!({ "error": error })).as_bytes());
                self.put_end(cx, stream);
            }
            _ => self.answer(cx, stream, refused.http_status(), JSON, &error.to_string()),
        }
    }

    /// Sends a complete HTTP response.
    pub(super) fn answer(&mut self, cx: &mut Cx<'_>, stream: u32, status: u16, kind: &str, text: &str) {
        self.put_head(cx, stream, status, kind, Some(text.len()));
        let is_bare = self.grpc().web.get(&stream).is_some_and(|web| web.is_bare);
        if !is_bare && !text.is_empty() {
            self.put_part(cx, stream, text.as_bytes());
        }
        self.put_end(cx, stream);
    }

    pub(super) fn put_head(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        status: u16,
        kind: &str,
        length: Option<usize>,
    ) {
        let grpc = self.grpc();
        let marks = grpc.web.get_mut(&stream).map(|web| std::mem::take(&mut web.marks)).unwrap_or_default();
        if let Some(plain) = &mut grpc.plain {
            return plain.begin(cx.out(), status, kind, length, &marks);
        }
        let mut block = Vec::new();
        hpack::put(&mut block, (8, b":status"), status.to_string().as_bytes());
        hpack::put(&mut block, (31, b"content-type"), kind.as_bytes());
        if let Some(length) = length {
            hpack::put(&mut block, (28, b"content-length"), length.to_string().as_bytes());
        }
        for (name, value) in marks {
            hpack::put(&mut block, (0, name.to_ascii_lowercase().as_bytes()), value.as_bytes());
        }
        grpc.server.begin(stream, &block, cx.out());
    }

    pub(super) fn put_part(&mut self, cx: &mut Cx<'_>, stream: u32, text: &[u8]) {
        match &self.grpc().plain {
            Some(plain) => plain.part(cx.out(), text),
            None => self.send(cx, stream, |out| out.extend_from_slice(text)),
        }
    }

    pub(super) fn put_end(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let grpc = self.grpc();
        grpc.web.remove(&stream);
        let Some(plain) = &mut grpc.plain else { return grpc.server.finish(stream, &[], cx.out()) };
        grpc.server.close(stream);
        if plain.end(cx.out()) {
            cx.hang_up("the client asked to close the connection");
        }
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
