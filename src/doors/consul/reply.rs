//! The response that a handler builds, and its encoding as HTTP.

use std::borrow::Cow;

use quorate_base::Nanos;
use quorate_door::Standing;
use quorate_realms::catalog::topics::Notice;
use quorate_wire::chunks::{END, put_chunk};
use quorate_wire::gzip::{Gzip, Press};
use quorate_wire::http1;

use crate::config::Guard;
use crate::context::Context;
use crate::cursor::{ArchiveCursor, ListCursor};
use crate::json::{Indent, put_number};
use crate::progress::Progress;
use crate::refusal::{Refused, TEXT, put_api_headers};
use crate::request::Request;

const JSON: &str = "application/json";

const HIDDEN: &str = "X-Consul-Results-Filtered-By-Acls";

/// Shorter bodies are not compressed.
const GZIP_MIN: usize = 1400;

/// The buffers of a compressor.
const PRESS_BYTES: usize = 320 << 10;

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
    /// Work of the handler that the length of the body does not reflect.
    pub work: usize,
    headers: Vec<(&'static str, Cow<'static, str>)>,
    pub(super) cursor: ListCursor,
    archive: Option<Box<ArchiveCursor>>,
}

/// The transformations applied to a body: indentation and compression.
#[derive(Default)]
pub struct Encoding {
    indent: Option<Indent>,
    gzip: Option<Gzip>,
}

impl Encoding {
    fn of(request: &Request, reply: &Reply, is_whole: bool) -> Encoding {
        let is_json = reply.kind.is_empty() && !reply.body.is_empty();
        let packs =
            request.accepts_gzip && reply.archive.is_none() && (!is_whole || reply.body.len() >= GZIP_MIN);
        Encoding {
            indent: (is_json && request.has("pretty")).then(Indent::default),
            gzip: packs.then(Gzip::default),
        }
    }

    fn encode<'a>(&mut self, press: &mut Press, part: &'a [u8], is_last: bool) -> Cow<'a, [u8]> {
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
pub struct NodeStatus<'a> {
    pub standing: &'a Standing,
    pub now: Nanos,
    pub guard: Guard,
}

impl Reply {
    /// The bytes of the body so far, and of the position in its source.
    pub fn memory(&self) -> usize {
        size_of::<Reply>()
            + self.body.capacity()
            + self.cursor.memory()
            + self.archive.as_ref().map_or(0, |_| PRESS_BYTES)
    }

    /// Sets the index of the data's last change. If a blocking query has already seen it, waits for one of `notices`.
    pub fn block_on(&mut self, request: &Request, index: u64, notices: &[Notice<'_>]) -> Progress {
        let index = index.max(1); // A client that received 0 would never block.
        self.index = Some(index);
        if request.index == 0 || request.is_due || index > request.index {
            return Progress::Done;
        }
        let mut waits = Vec::new();
        notices.iter().for_each(|notice| notice.write(&mut waits));
        Progress::Wait(waits)
    }

    /// Like `block_on`, for indexes that are not monotonic: any different index counts as a change.
    pub fn block_on_unordered(&mut self, request: &Request, index: u64, notices: &[Notice<'_>]) -> Progress {
        self.is_unordered = true;
        let has_changed = index != request.index;
        self.block_on(
            &Request { index: if has_changed { 0 } else { request.index }, ..request.clone() },
            index,
            notices,
        )
    }

    /// Writes the next part of a snapshot with `step`, which returns true after the last part.
    pub fn write_archive(
        &mut self,
        mut step: impl FnMut(&mut ArchiveCursor, &mut Vec<u8>) -> bool,
    ) -> Progress {
        let is_last = step(self.archive.get_or_insert_default(), &mut self.body);
        if !self.body.is_empty() {
            self.cursor.has_begun = true;
        }
        if is_last { Progress::Done } else { Progress::Continue }
    }

    /// Sets the index without blocking.
    pub fn set_index(&mut self, index: u64) {
        self.index = Some(index);
    }

    /// Like `block_on`, for a record that does not exist. A query that waits for its creation keeps waiting.
    pub fn block_on_missing(&mut self, request: &Request, index: u64, notices: &[Notice<'_>]) -> Progress {
        self.is_missing = true;
        let index = if request.was_missing && !request.is_due { request.index.min(index) } else { index };
        self.block_on(request, index, notices)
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
    pub fn report_hidden(&mut self, request: &Request, context: &Context<'_>) {
        let is_reported = self.headers.iter().any(|(name, _)| *name == HIDDEN);
        // A transaction reports this in its body.
        if context.rights.has_hidden()
            && !request.token.is_empty()
            && !is_reported
            && request.route.path != "/v1/txn"
        {
            self.header(HIDDEN, "true");
        }
    }

    /// Appends `true` or `false` to the body.
    pub fn put_bool(&mut self, yes: bool) {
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
    pub fn write(&self, request: &Request, at: NodeStatus<'_>, press: &mut Press, out: &mut Vec<u8>) {
        let mut encoding = Encoding::of(request, self, true);
        let body = encoding.encode(press, &self.body, true);
        self.put_head(request, at, &encoding, out);
        http1::put_body(out, &body);
    }

    /// Appends the body written so far to `out` and clears it. The first call also writes the head and initializes `encoding`.
    pub fn write_part(
        &mut self,
        request: &Request,
        at: NodeStatus<'_>,
        encoding: &mut Option<Encoding>,
        is_last: bool,
        press: &mut Press,
        out: &mut Vec<u8>,
    ) {
        let encoding = encoding.get_or_insert_with(|| {
            let encoding = Encoding::of(request, self, false);
            self.put_head(request, at, &encoding, out);
            let how: &[u8] = if request.is_old { b"\r\n" } else { b"Transfer-Encoding: chunked\r\n\r\n" };
            out.extend_from_slice(how);
            encoding
        });
        let part = encoding.encode(press, &self.body, is_last);
        match request.is_old {
            true => out.extend_from_slice(&part),
            false if part.is_empty() => {} // An empty chunk would end the body.
            false => put_chunk(out, &part),
        }
        if is_last && !request.is_old {
            out.extend_from_slice(END);
        }
        self.body.clear();
    }

    fn put_head(&self, request: &Request, at: NodeStatus<'_>, encoding: &Encoding, out: &mut Vec<u8>) {
        http1::put_status(out, if self.status == 0 { 200 } else { self.status });
        if encoding.gzip.is_some() {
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
            Some(index) => self.put_meta(request, at, index, out),
            None => {}
        }
        for (name, value) in &self.headers {
            http1::put_header(out, name, value.as_bytes());
        }
    }

    /// Writes the headers that report a read's index, consistency and staleness.
    fn put_meta(
        &self,
        request: &Request,
        NodeStatus { standing, now, .. }: NodeStatus<'_>,
        index: u64,
        out: &mut Vec<u8>,
    ) {
        let is_refused = self.kind == TEXT;
        if !is_refused
            && ["/v1/catalog/", "/v1/health/", "/v1/query/"]
                .iter()
                .any(|start| request.route.path.starts_with(start))
        {
            let level = match () {
                () if request.is_cached() => "leader",
                () if request.is_stale => "stale",
                () if request.has("consistent") => "consistent",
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
        put_number(out, if request.is_stale { standing.silence(now).0 / 1_000_000 } else { 0 });
        out.extend_from_slice(b"\r\nX-Consul-Query-Backend: blocking-query\r\n");
        if request.is_cached() {
            out.extend_from_slice(b"X-Cache: HIT\r\nAge: 0\r\n");
        }
    }
}
