//! Random etcd requests, over gRPC and through the JSON gateway. The methods come from `calls::METHODS`, the gateway's paths
//! and all message layouts from `schema`.

use std::collections::BTreeSet;
use std::io::Read;

use flate2::Compression;
use flate2::bufread::GzEncoder;
use quorate_base::Rng;
use quorate_doors::etcd::calls::{METHODS, Method};
use quorate_doors::etcd::schema;
use quorate_wire::client::{self, Heard};
use quorate_wire::hpack;
use quorate_wire::http2::{frame, put_head};
use quorate_wire::json::{self, Field, Kind, Message};
use quorate_wire::protobuf::{put_field, put_whole_number, within};
use serde_json::{Value, json};

use crate::http2::put_frames;
use crate::responses::{Responses, escaped, request};
use crate::{Account, Answers, RandomClient, Words};

/// Messages are nested no deeper than this.
const DEPTH_MAX: u32 = 5;

/// The HTTP/2 error code with which a client cancels a call.
const CANCEL: u32 = 8;

/// The HTTP requests outside the gateway. The server has no table of them. A final slash is followed by a key.
const PAGES: &[&str] = &[
    "GET /version",
    "GET /metrics",
    "GET /health",
    "GET /livez",
    "GET /readyz",
    "GET /v2/machines",
    "GET /v2/members",
    "GET /v2/stats/self",
    "GET /v2/stats/store",
    "GET /v2/stats/leader",
    "GET /v2/keys/",
    "PUT /v2/keys/",
    "POST /v2/keys/",
    "DELETE /v2/keys/",
];

const SWITCHES: &[&str] = &["verbose", "recursive", "dir", "quorum", "wait", "prevExist", "refresh", "ttl"];

/// Returns a random protobuf message of this layout.
pub fn message(layout: &Message, rng: &mut Rng, words: &Words) -> Vec<u8> {
    Draw { rng, words }.message(layout, 0)
}

/// The layout of a method's requests.
pub fn layout_of(method: Method) -> &'static Message {
    let like = if method == Method::RangeStream { Method::Range } else { method };
    schema::request(like).unwrap_or(&schema::NAME)
}

struct Draw<'a> {
    rng: &'a mut Rng,
    words: &'a Words,
}

impl Draw<'_> {
    fn message(&mut self, Message(fields, [first, last]): &Message, depth: u32) -> Vec<u8> {
        let chosen = self.rng.between((*first).into(), (*last).into());
        let (mut out, mut key) = (Vec::new(), Vec::new());
        for field in *fields {
            let count = match field.kind {
                Kind::Message(_) if depth >= DEPTH_MAX => 0,
                _ if (*first..=*last).contains(&field.number) => u64::from(chosen == u64::from(field.number)),
                _ if field.repeated => {
                    self.words.list(self.rng, 2, |rng, words| {
                        Draw { rng, words }.field(field, &mut key, depth, &mut out)
                    });
                    continue;
                }
                // Without a hash the server computes one, which would take most of a search's time.
                _ if field.name == "hashedPassword" && !self.words.is_hashing_fast => {
                    self.rng.chance(0.97).into()
                }
                // Requests with many options are rarely valid.
                _ if field.number == 1 || field.name == "key" => self.rng.chance(0.95).into(),
                _ if field.number == 2 => self.rng.chance(0.7).into(),
                _ => self.rng.chance(0.2).into(),
            };
            (0..count).for_each(|_| self.field(field, &mut key, depth, &mut out));
        }
        out
    }

    /// `key` holds the key of the message, from which the end of its range is derived.
    fn field(&mut self, field: &Field, key: &mut Vec<u8>, depth: u32, out: &mut Vec<u8>) {
        let tag = field.number;
        match field.kind {
            Kind::Signed | Kind::Unsigned => put_whole_number(out, tag, self.number()),
            Kind::Bool => put_whole_number(out, tag, 1),
            Kind::Enum(names) => put_whole_number(out, tag, self.rng.below(names.len() as u64)),
            Kind::Message(inner) => put_field(out, tag, &self.message(inner, depth + 1)),
            Kind::Bytes if field.name == "range_end" => put_field(out, tag, &self.range_end(key)),
            Kind::Text if field.name.ends_with("URLs") => put_field(out, tag, b"http://127.0.0.1:1"),
            Kind::Bytes if field.name == "key" => {
                *key = self.text();
                put_field(out, tag, key);
            }
            Kind::Bytes | Kind::Text => put_field(out, tag, &self.text()),
        }
    }

    fn number(&mut self) -> u64 {
        match self.rng.below(12) {
            0 => *self.rng.pick(&[u64::MAX, 1 << 63, (1 << 63) - 1, 1 << 32]),
            1..=3 => self.rng.below(8),
            _ => self.words.number(self.rng),
        }
    }

    fn text(&mut self) -> Vec<u8> {
        match self.rng.below(16) {
            0 => vec![0],
            1 => [self.words.text(self.rng), self.words.text(self.rng)].concat(),
            _ => self.words.text(self.rng).to_vec(),
        }
    }

    fn range_end(&mut self, key: &[u8]) -> Vec<u8> {
        match (self.rng.below(4), key.split_last()) {
            (0 | 1, Some((last, front))) => [front, &[last.wrapping_add(1)]].concat(),
            (2, _) => vec![0],
            _ => self.text(),
        }
    }
}

/// A gRPC client. If its account has a name, it logs in on each connection.
#[derive(Default)]
pub struct Grpc {
    account: Account,
    wire: client::Grpc,
    /// The stream of the pending login.
    login: Option<u32>,
    /// The streams without a response so far.
    pending: BTreeSet<u32>,
    /// The latest call, if it has not ended.
    latest: Option<u32>,
    /// The last message that was compressed, and the result.
    compressed: Option<(Vec<u8>, Vec<u8>)>,
    answers: Answers,
}

impl Grpc {
    pub fn new(account: Account) -> Grpc {
        Grpc { account, ..Grpc::default() }
    }

    /// Starts a call, and returns its stream.
    fn begin(&mut self, path: &str, words: &Words, out: &mut Vec<u8>) -> u32 {
        let mut headers = Vec::new();
        let stream = self.wire.begin(&mut headers, path);
        if words.is_compressed {
            hpack::put(&mut headers, (0, b"grpc-encoding"), b"gzip");
        }
        put_frames(
            out,
            &headers[frame::HEAD..],
            [frame::HEADERS, frame::CONTINUATION],
            frame::END_HEADERS,
            stream,
        );
        stream
    }

    /// Returns a message with its prefix.
    fn encode(&mut self, message: Vec<u8>, words: &Words) -> Vec<u8> {
        let mut body = &message;
        if words.is_compressed {
            self.compressed.take_if(|(plain, _)| *plain != message);
            let (_, compressed) = self.compressed.get_or_insert_with(|| {
                let mut compressed = Vec::new();
                GzEncoder::new(&message[..], Compression::default())
                    .read_to_end(&mut compressed)
                    .expect("reading a slice cannot fail");
                (message.clone(), compressed)
            });
            body = compressed;
        }
        let length = body.len() as u32 + u32::from(words.is_unfinished);
        [&[words.is_compressed.into()][..], &length.to_be_bytes(), body].concat()
    }

    fn count(&mut self, stream: u32, is_accepted: bool) {
        if self.pending.remove(&stream) {
            self.answers.count(is_accepted);
        }
    }
}

impl RandomClient for Grpc {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = Grpc::new(std::mem::take(&mut self.account));
        let mut out = self.wire.connect();
        if !self.account.name.is_empty() {
            let mut login = Vec::new();
            put_field(&mut login, 1, self.account.name.as_bytes());
            put_field(&mut login, 2, self.account.secret.as_bytes());
            self.login = Some(self.wire.call(&mut out, "/etcdserverpb.Auth/Authenticate", &login));
        }
        out
    }

    fn is_ready(&self) -> bool {
        self.login.is_none()
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        // The draw comes first, so that the same seed gives the same calls however the server responds.
        if let (true, Some(stream)) = (rng.chance(0.1), self.latest) {
            put_head(out, 4, frame::RST_STREAM, 0, stream);
            out.extend_from_slice(&CANCEL.to_be_bytes());
        }
        let &(method, service, name) = words.pick_call(rng, METHODS);
        self.wire.timeout =
            if rng.chance(0.05) { format!("{}u", rng.between(1, 2000)) } else { String::new() };
        let stream = self.begin(&format!("/{service}/{name}"), words, out);
        let flags = if method.is_stream() || words.is_unfinished { 0 } else { frame::END_STREAM };
        let mut send = |rng: &mut Rng, words: &Words| {
            let content = self.encode(message(layout_of(method), rng, words), words);
            put_frames(out, &content, [frame::DATA; 2], flags, stream);
        };
        send(rng, words);
        if method.is_stream() {
            words.list(rng, 2, send);
        }
        self.pending.insert(stream);
        self.latest = Some(stream);
        format!("{service}/{name}")
    }

    fn hear(&mut self, bytes: &[u8], out: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        for event in self.wire.hear(bytes, out)? {
            match event {
                Heard::Ready => {}
                Heard::Message(stream, body) if self.login == Some(stream) => {
                    self.wire.token = within(&body, 2).to_vec();
                }
                Heard::Message(stream, body) => {
                    self.count(stream, true);
                    told.extend_from_slice(&body);
                }
                Heard::Ended(stream, code, text) => {
                    self.login.take_if(|login| *login == stream);
                    self.latest.take_if(|latest| *latest == stream);
                    self.count(stream, code == 0);
                    told.extend_from_slice(text.as_bytes());
                }
            }
        }
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        METHODS.iter().map(|(_, service, name)| format!("{service}/{name}")).collect()
    }

    fn answers(&self) -> Answers {
        self.answers
    }
}

/// An HTTP/1.1 client of the JSON gateway, the health checks and API version 2.
#[derive(Default)]
pub struct Gateway {
    account: Account,
    is_logging_in: bool,
    /// The header line with the token.
    authorization: String,
    responses: Responses,
}

impl Gateway {
    pub fn new(account: Account) -> Gateway {
        Gateway { account, ..Gateway::default() }
    }

    fn page(&self, page: &str, rng: &mut Rng, words: &Words) -> String {
        let (method, path) = page.split_once(' ').expect("a page has a method and a path");
        let key = if path.ends_with('/') { escaped(words.text(rng)) } else { String::new() };
        let mut target = format!("{path}{key}?value={}", escaped(words.text(rng)));
        for _ in 0..rng.below(3) {
            target += &format!("&{}=1", rng.pick(SWITCHES));
        }
        request(method, &target, &self.authorization, "")
    }
}

impl RandomClient for Gateway {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = Gateway::new(std::mem::take(&mut self.account));
        if self.account.name.is_empty() {
            return Vec::new();
        }
        self.is_logging_in = true;
        let login = json!({ "name": self.account.name, "password": self.account.secret });
        request("POST", "/v3/auth/authenticate", "", &login.to_string()).into_bytes()
    }

    fn is_ready(&self) -> bool {
        !self.is_logging_in
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        if words.call.map_or_else(|| rng.chance(0.2), |nth| nth >= schema::PATHS.len()) {
            let page = words.call.map_or_else(|| *rng.pick(PAGES), |nth| PAGES[nth - schema::PATHS.len()]);
            out.extend_from_slice(self.page(page, rng, words).as_bytes());
            return page.into();
        }
        let path = format!("/v3/{}", words.pick_call(rng, schema::PATHS));
        let (_, layout, _) = schema::call(&path).expect("the path is from the gateway's table");
        let body = json::write(layout, &message(layout, rng, words));
        out.extend_from_slice(request("POST", &path, &self.authorization, &body).as_bytes());
        format!("POST {path}")
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        let start = told.len();
        self.responses.read(bytes, told)?;
        if self.is_logging_in && told.len() > start {
            let login: Value = serde_json::from_slice(&told[start..]).unwrap_or_default();
            if let Some(token) = login["token"].as_str() {
                self.authorization = format!("Authorization: {token}\r\n");
            }
            (self.is_logging_in, self.responses.answers) = (false, Answers::default());
        }
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        let calls = schema::PATHS.iter().map(|path| format!("POST /v3/{path}"));
        calls.chain(PAGES.iter().map(|page| page.to_string())).collect()
    }

    fn answers(&self) -> Answers {
        self.responses.answers
    }
}
