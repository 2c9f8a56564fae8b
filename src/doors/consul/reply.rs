//! The response that a handler builds, and its encoding as HTTP.

use std::borrow::Cow;

use quorate_base::Nanos;
use quorate_door::Standing;
use quorate_realms::catalog::topics::Notice;
use quorate_wire::chunks::{END, put_chunk};
use quorate_wire::gzip::{Gzip, Press};
use quorate_wire::http1;

use super::Scene;
use super::agent::monitor::Monitor;
use super::archive::Saving;
use super::json::{Indent, put_number};
use super::lists::Course;
use super::request::Asked;
use super::rights::Guard;
use super::routes::Action;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Writes the headers that all API responses carry.
fn put_api_headers(guard: Guard, out: &mut Vec<u8>) {
    let headers: &[u8] = match guard {
        Guard::Deny => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: deny\r\n",
        _ => b"Vary: Accept-Encoding\r\nX-Consul-Default-Acl-Policy: allow\r\n",
    };
    out.extend_from_slice(headers);
}

const HIDDEN: &str = "X-Consul-Results-Filtered-By-Acls";

/// Shorter bodies are not compressed.
const PACKED_MIN: usize = 1400;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub status: u16,
    pub text: Cow<'static, str>,
    /// An extra header: name and value.
    header: Option<(&'static str, String)>,
    /// The request was rejected before routing, so the response omits the API headers.
    is_early: bool,
}

/// Why a route does not answer.
#[derive(Debug)]
pub enum Stopped {
    Refused(Refused),
    /// Its client knows what there is: one of these (see `Notice`) may bring news.
    Waits(Vec<u8>),
    /// The turn is over: the route is called again with the same reply. See `lists`.
    Again,
    /// All is said already.
    Said(Box<Reply>),
    /// It is a sign of life for this timer of the catalog, and is asked again when the leader has heard of it.
    Touches(u64),
    /// It goes on and on.
    Follows(Monitor),
    /// So does this, with as much again after each of these spans.
    Repeats(Nanos),
    /// It goes on as if its route had this action.
    Goes(Action),
}

impl Refused {
    pub fn new(status: u16, text: impl Into<Cow<'static, str>>) -> Refused {
        Refused { status, text: text.into(), header: None, is_early: false }
    }

    /// Rejects a request that has not reached a route.
    pub fn early(status: u16, text: &'static str) -> Refused {
        Refused { is_early: true, ..Refused::new(status, text) }
    }

    /// A 400 that Consul detects only after reading the catalog, and that therefore has a consistency header.
    pub fn looked(text: &'static str) -> Refused {
        let header = Some(("X-Consul-Effective-Consistency", "leader".into()));
        Refused { header, ..Refused::new(400, text) }
    }

    pub fn options(allowed: String) -> Refused {
        Refused { header: Some(("Allow", allowed)), ..Refused::new(200, "") }
    }

    pub fn method(method: &str, allowed: String) -> Refused {
        let text = format!("method {method} not allowed");
        Refused { header: Some(("Allow", allowed)), ..Refused::new(405, text) }
    }

    /// Points the client to the canonical form of its path.
    pub fn elsewhere(path: &[u8], query: &str) -> Refused {
        let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/-_.~$&+,:;=@!'()*".contains(byte);
        let mut to: String = path
            .iter()
            .map(|byte| if plain(byte) { (*byte as char).to_string() } else { format!("%{byte:02X}") })
            .collect();
        if !query.is_empty() {
            to = format!("{to}?{query}");
        }
        let shown = to.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;");
        let text = format!("<a href=\"{shown}\">Temporary Redirect</a>.\n\n").into();
        Refused { text, header: Some(("Location", to)), ..Refused::early(307, "") }
    }
}

impl From<Refused> for Stopped {
    fn from(refused: Refused) -> Stopped {
        Stopped::Refused(refused)
    }
}

impl Stopped {
    /// What is known before anybody is asked.
    pub fn json(text: &str) -> Stopped {
        Stopped::Said(Reply { body: text.into(), ..Reply::default() }.into())
    }
}

/// A response under construction.
#[derive(Debug, Default)]
pub struct Reply {
    /// The HTTP status. 0 means 200.
    pub status: u16,
    /// The content type. Empty means JSON, if there is a body.
    pub kind: &'static str,
    pub body: Vec<u8>,
    /// The value of `X-Consul-Index`. Only reads have one.
    index: Option<u64>,
    is_unordered: bool,
    /// The requested record does not exist.
    pub is_missing: bool,
    headers: Vec<(&'static str, Cow<'static, str>)>,
    pub(super) course: Course,
    saving: Option<Box<Saving>>,
}

/// The transformations applied to a body: indentation and compression.
#[derive(Default)]
pub struct Form {
    indent: Option<Indent>,
    gzip: Option<Gzip>,
}

impl Form {
    fn of(asked: &Asked, reply: &Reply, is_whole: bool) -> Form {
        let is_json = reply.kind.is_empty() && !reply.body.is_empty();
        let packs =
            asked.accepts_gzip && reply.saving.is_none() && (!is_whole || reply.body.len() >= PACKED_MIN);
        Form {
            indent: (is_json && asked.has("pretty")).then(Indent::default),
            gzip: packs.then(Gzip::default),
        }
    }

    fn bring<'a>(&mut self, press: &mut Press, part: &'a [u8], is_last: bool) -> Cow<'a, [u8]> {
        let mut part = Cow::Borrowed(part);
        if let Some(indent) = &mut self.indent {
            let mut lines = Vec::with_capacity(part.len() * 2);
            indent.put(&part, is_last, &mut lines);
            part = lines.into();
        }
        if let Some(gzip) = &mut self.gzip {
            let mut packed = Vec::new();
            gzip.put(press, &part, is_last, &mut packed);
            part = packed.into();
        }
        part
    }
}

/// The node's state that goes into response headers.
#[derive(Clone, Copy)]
pub struct Moment<'a> {
    pub standing: &'a Standing,
    pub now: Nanos,
    pub guard: Guard,
}

impl Reply {
    /// Sets the index of the data's last change. If a blocking query has already seen it, waits for one of `notices`.
    pub fn since(&mut self, asked: &Asked, index: u64, news: &[Notice<'_>]) -> Result<(), Stopped> {
        let index = index.max(1); // A client that received 0 would never block.
        self.index = Some(index);
        if asked.index == 0 || asked.is_due || index > asked.index {
            return Ok(());
        }
        let mut waits = Vec::new();
        news.iter().for_each(|notice| notice.write(&mut waits));
        Err(Stopped::Waits(waits))
    }

    /// Like `block_on`, for indexes that are not monotonic: any different index counts as a change.
    pub fn since_other(&mut self, asked: &Asked, index: u64, news: &[Notice<'_>]) -> Result<(), Stopped> {
        self.is_unordered = true;
        let is_news = index != asked.index;
        self.since(&Asked { index: if is_news { 0 } else { asked.index }, ..asked.clone() }, index, news)
    }

    /// Writes the next part of a snapshot with `step`, which returns true after the last part.
    pub fn write_archive(
        &mut self,
        mut step: impl FnMut(&mut Saving, &mut Vec<u8>) -> bool,
    ) -> Result<(), Stopped> {
        let is_last = step(self.saving.get_or_insert_default(), &mut self.body);
        if !self.body.is_empty() {
            self.course.begin();
        }
        if is_last { Ok(()) } else { Err(Stopped::Again) }
    }

    /// Sets the index without blocking.
    pub fn shows(&mut self, index: u64) {
        self.index = Some(index);
    }

    /// Like `block_on`, for a record that does not exist. A query that waits for its creation keeps waiting.
    pub fn since_missing(&mut self, asked: &Asked, index: u64, news: &[Notice<'_>]) -> Result<(), Stopped> {
        self.is_missing = true;
        let index = if asked.was_missing && !asked.is_due { asked.index.min(index) } else { index };
        self.since(asked, index, news)
    }

    /// Replaces the status and body with an error. The headers set so far are kept.
    pub fn refuse(&mut self, refused: Refused) {
        (self.status, self.kind) = (refused.status, TEXT);
        self.headers.extend(refused.header.map(|(name, value)| (name, value.into())));
        self.body = refused.text.into_owned().into_bytes();
    }

    /// Blocking queries with a lower index receive this response. With `None`, all of them do.
    pub fn index(&self) -> Option<u64> {
        self.index.filter(|_| !self.is_unordered)
    }

    pub fn header(&mut self, name: &'static str, value: impl Into<Cow<'static, str>>) {
        self.headers.push((name, value.into()));
    }

    /// Adds the header that reports rows hidden by ACLs. Anonymous callers do not get it.
    pub fn tell_hidden(&mut self, asked: &Asked, scene: &Scene<'_>) {
        let is_told = self.headers.iter().any(|(name, _)| *name == HIDDEN);
        // A transaction reports this in its body.
        if scene.rights.has_hidden() && !asked.token.is_empty() && !is_told && asked.route.path != "/v1/txn" {
            self.header(HIDDEN, "true");
        }
    }

    /// Appends `true` or `false` to the body.
    pub fn say(&mut self, yes: bool) {
        self.body.extend_from_slice(if yes { b"true" } else { b"false" });
    }

    /// Appends the head of a chunked response.
    pub fn begin_stream(&self, guard: Guard, out: &mut Vec<u8>) {
        http1::put_status(out, 200);
        put_api_headers(guard, out);
        http1::put_header(out, "Transfer-Encoding", b"chunked");
        out.extend_from_slice(b"\r\n");
    }

    /// Appends the complete response to `out`.
    pub fn write(&self, asked: &Asked, at: Moment<'_>, press: &mut Press, out: &mut Vec<u8>) {
        let mut form = Form::of(asked, self, true);
        let body = form.bring(press, &self.body, true);
        self.put_head(asked, at, &form, out);
        http1::put_body(out, &body);
    }

    /// Appends the body written so far to `out` and clears it. The first call also writes the head and initializes `form`.
    pub fn write_part(
        &mut self,
        asked: &Asked,
        at: Moment<'_>,
        form: &mut Option<Form>,
        is_last: bool,
        press: &mut Press,
        out: &mut Vec<u8>,
    ) {
        let form = form.get_or_insert_with(|| {
            let form = Form::of(asked, self, false);
            self.put_head(asked, at, &form, out);
            let how: &[u8] = if asked.is_old { b"\r\n" } else { b"Transfer-Encoding: chunked\r\n\r\n" };
            out.extend_from_slice(how);
            form
        });
        let part = form.bring(press, &self.body, is_last);
        match asked.is_old {
            true => out.extend_from_slice(&part),
            false if part.is_empty() => {} // An empty chunk would end the body.
            false => put_chunk(out, &part),
        }
        if is_last && !asked.is_old {
            out.extend_from_slice(END);
        }
        self.body.clear();
    }

    fn put_head(&self, asked: &Asked, at: Moment<'_>, form: &Form, out: &mut Vec<u8>) {
        http1::put_status(out, if self.status == 0 { 200 } else { self.status });
        if form.gzip.is_some() {
            out.extend_from_slice(b"Content-Encoding: gzip\r\n");
        }
        // A raw value keeps its content type even if it is empty.
        if !self.body.is_empty() || !self.kind.is_empty() && self.kind != TEXT {
            let kind = if self.kind.is_empty() { JSON } else { self.kind };
            http1::put_header(out, "Content-Type", kind.as_bytes());
        }
        put_api_headers(at.guard, out);
        match self.index {
            Some(index) if self.is_unordered => {
                http1::put_header(out, "X-Consul-Index", index.to_string().as_bytes())
            }
            Some(index) => self.put_meta(asked, at, index, out),
            None => {}
        }
        for (name, value) in &self.headers {
            http1::put_header(out, name, value.as_bytes());
        }
    }

    /// Writes the headers that report a read's index, consistency and staleness.
    fn put_meta(
        &self,
        asked: &Asked,
        Moment { standing, now, .. }: Moment<'_>,
        index: u64,
        out: &mut Vec<u8>,
    ) {
        let is_refused = self.kind == TEXT;
        if !is_refused
            && ["/v1/catalog/", "/v1/health/", "/v1/query/"]
                .iter()
                .any(|start| asked.route.path.starts_with(start))
        {
            let level = match () {
                () if asked.is_cached() => "leader",
                () if asked.is_stale => "stale",
                () if asked.has("consistent") => "consistent",
                () => "leader",
            };
            http1::put_header(out, "X-Consul-Effective-Consistency", level.as_bytes());
        }
        out.extend_from_slice(b"X-Consul-Index: ");
        put_number(out, index);
        let known: &[u8] = if standing.leader.is_some() { b"true" } else { b"false" };
        out.extend_from_slice(b"\r\nX-Consul-Knownleader: ");
        out.extend_from_slice(known);
        out.extend_from_slice(b"\r\nX-Consul-Lastcontact: ");
        put_number(out, if asked.is_stale { standing.silence(now).0 / 1_000_000 } else { 0 });
        out.extend_from_slice(b"\r\nX-Consul-Query-Backend: blocking-query\r\n");
        if asked.is_cached() {
            out.extend_from_slice(b"X-Cache: HIT\r\nAge: 0\r\n");
        }
    }
}

impl Refused {
    pub fn write(&self, guard: Guard, out: &mut Vec<u8>) {
        http1::put_status(out, self.status);
        if !self.text.is_empty() {
            let kind = if self.status == 307 { "text/html; charset=utf-8" } else { TEXT };
            http1::put_header(out, "Content-Type", kind.as_bytes());
        }
        if !self.is_early {
            put_api_headers(guard, out);
        }
        if let Some((name, value)) = &self.header {
            http1::put_header(out, name, value.as_bytes());
        }
        http1::put_body(out, self.text.as_bytes());
    }
}
