//! The response that a handler builds, and its encoding as HTTP.

use std::borrow::Cow;

use quorate_api::ReadError;
use quorate_api::door::ClusterView;
use quorate_base::Nanos;
use quorate_base::meter::{Meter, Rate};
use quorate_codecs::chunks::{LAST_CHUNK, put_chunk};
use quorate_codecs::gzip::{Compressor, GzipStream};
use quorate_codecs::http1;

use crate::door::config::AclMode;
use crate::door::context::Context;
use crate::door::cursor::{ArchiveCursor, ListCursor, PART_BYTES, StepLimit, WORKER_PART_BYTES};
use crate::door::error::{ApiError, PLAIN_TEXT, put_api_headers};
use crate::door::json::{Indenter, put_decimal};
use crate::door::progress::Progress;
use crate::door::request::Request;
use crate::realm::Reader;
use crate::realm::topics::{Notification, Topic};

const JSON: &str = "application/json";

const FILTERED_HEADER: &str = "X-Consul-Results-Filtered-By-Acls";

/// A body is compressed only if it has at least this many bytes.
const GZIP_BYTES_MIN: usize = 1400;

/// The estimated memory use of a gzip compressor, in bytes.
const COMPRESSOR_BYTES: usize = 320 << 10;

/// A response under construction.
#[derive(Default)]
pub struct Reply {
    /// The HTTP status. 0 means 200.
    pub status: u16,
    /// The content type. If it is empty and there is a body, JSON is assumed.
    pub content_type: &'static str,
    pub body: Vec<u8>,
    /// The value of the `X-Consul-Index` header. Only the response to a read has an index.
    index: Option<u64>,
    /// Whether `index` can decrease. See `block_on_unordered`.
    is_unordered: bool,
    /// Whether the requested record does not exist, and did not exist at the index that the client
    /// has seen.
    pub is_missing: bool,
    /// Whether the handler runs on a worker.
    pub(super) is_on_worker: bool,
    /// The number of bytes of `body` that `write_part` has sent.
    sent_len: usize,
    headers: Vec<(&'static str, Cow<'static, str>)>,
    pub(super) cursor: ListCursor,
    archive: Option<Box<ArchiveCursor>>,
}

/// The transformations applied to a body: indentation and compression.
#[derive(Default)]
pub struct Encoding {
    indenter: Option<Indenter>,
    gzip: Option<GzipStream>,
}

impl Encoding {
    fn new(request: &Request, reply: &Reply, is_complete: bool) -> Encoding {
        let is_json = reply.content_type.is_empty() && !reply.body.is_empty();
        let should_compress = request.accepts_gzip
            && reply.archive.is_none()
            && (!is_complete || reply.body.len() >= GZIP_BYTES_MIN);
        Encoding {
            indenter: (is_json && request.has_param("pretty")).then(Indenter::default),
            gzip: should_compress.then(GzipStream::default),
        }
    }

    fn encode<'a>(
        &mut self,
        compressor: &mut Compressor,
        part: &'a [u8],
        is_last: bool,
        meter: &Meter,
    ) -> Cow<'a, [u8]> {
        let mut part = Cow::Borrowed(part);
        if let Some(indenter) = &mut self.indenter {
            let mut indented_part = Vec::with_capacity(part.len() * 2);
            indenter.put(&part, is_last, &mut indented_part);
            meter.charge_each(Rate::ENCODE, indented_part.len());
            part = indented_part.into();
        }
        if let Some(gzip) = &mut self.gzip {
            let mut compressed_part = Vec::new();
            gzip.put(compressor, &part, is_last, &mut compressed_part, meter);
            part = compressed_part.into();
        }
        part
    }
}

/// The facts about this node that response headers report, and the meter for the encoding.
#[derive(Clone, Copy)]
pub struct NodeStatus<'a> {
    pub cluster_view: &'a ClusterView,
    pub now: Nanos,
    pub acl_mode: AclMode,
    pub meter: &'a Meter,
}

impl From<ApiError> for Reply {
    fn from(error: ApiError) -> Reply {
        let mut reply = Reply::default();
        reply.set_error(error);
        reply
    }
}

impl Reply {
    /// The memory used by the buffered body and the cursors.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Reply>()
            + self.body.capacity()
            + self.cursor.memory_bytes()
            + self.archive.as_ref().map_or(0, |_| COMPRESSOR_BYTES)
    }

    /// The number of bytes after which a step of the handler ends.
    pub fn part_bytes(&self) -> usize {
        if self.is_on_worker { WORKER_PART_BYTES } else { PART_BYTES }
    }

    /// Begins a loop that appends to the body.
    pub fn step_limit<'a>(&self, state: Reader<'a>) -> StepLimit<'a> {
        StepLimit::new(state, self.body.len() + self.part_bytes())
    }

    /// Discards all progress, so that the handler starts again.
    pub fn restart(&mut self) {
        *self = Reply { is_on_worker: self.is_on_worker, ..Reply::default() };
    }

    /// Sets the response's index to `index`, the index of the data's last change. If the request is
    /// a blocking query that has already seen that index, returns `Progress::Wait` with
    /// `notifications`.
    pub fn block_on(
        &mut self,
        request: &Request,
        index: u64,
        notifications: &[Notification<'_>],
    ) -> Progress {
        let index = index.max(1); // A client that received 0 would never block.
        self.index = Some(index);
        if request.index == 0 || request.is_wait_over || index > request.index {
            return Progress::Done;
        }
        let mut encoded_notifications = Vec::new();
        notifications
            .iter()
            .for_each(|notification| notification.write(&mut encoded_notifications));
        Progress::Wait(encoded_notifications)
    }

    /// Like `block_on`, for data that any change to the topic may affect.
    pub fn block_on_topic(
        &mut self,
        request: &Request,
        state: Reader<'_>,
        topic: Topic,
    ) -> Progress {
        self.block_on(request, state.topic_index(topic), &[Notification::Topic(topic as u8)])
    }

    /// Like `block_on_topic`, for an index that is not monotonic: any different index counts as a
    /// change.
    pub fn block_on_unordered(&mut self, request: &Request, index: u64, topic: Topic) -> Progress {
        self.is_unordered = true;
        let request =
            Request { index: if index == request.index { index } else { 0 }, ..request.clone() };
        self.block_on(&request, index, &[Notification::Topic(topic as u8)])
    }

    /// Calls `step` to write the next part of a snapshot archive. `step` must return true when it
    /// has written the last part.
    pub fn write_archive(
        &mut self,
        step: impl FnOnce(&mut ArchiveCursor, &mut Vec<u8>) -> Result<bool, ReadError>,
    ) -> Result<Progress, ReadError> {
        let is_last = step(self.archive.get_or_insert_default(), &mut self.body)?;
        if !self.body.is_empty() {
            self.cursor.has_started = true;
        }
        Ok(if is_last { Progress::Done } else { Progress::Continue })
    }

    /// Sets the response's index, for a request that never blocks on it.
    pub fn set_index(&mut self, index: u64) {
        self.index = Some(index);
    }

    /// Like `block_on`, for a record of `topic` that does not exist. A query that is waiting for
    /// the record's creation keeps waiting, even if the topic's index has grown.
    pub fn block_on_missing(
        &mut self,
        request: &Request,
        state: Reader<'_>,
        topic: Topic,
        notification: Notification<'_>,
    ) -> Progress {
        // If this node lags behind the client's index, the client may have seen the record, and
        // then waits for its deletion.
        self.is_missing = state.index().max(1) >= request.index;

        let index = state.topic_index(topic);
        let index = if request.was_missing && !request.is_wait_over {
            request.index.min(index)
        } else {
            index
        };
        self.block_on(request, index, &[notification])
    }

    /// Replaces the status and body with an error. The headers set so far are kept.
    pub fn set_error(&mut self, error: ApiError) {
        self.status = error.status;
        self.content_type = PLAIN_TEXT;
        self.headers.extend(error.header.map(|(name, value)| (name, value.into())));
        self.body = error.text.into_owned().into_bytes();
    }

    /// Returns the response's index. The response satisfies the blocking queries whose `?index` is
    /// lower. `None` means that the response has no monotonic index, and then it satisfies all of
    /// them.
    pub fn index(&self) -> Option<u64> {
        self.index.filter(|_| !self.is_unordered)
    }

    pub fn add_header(&mut self, name: &'static str, value: impl Into<Cow<'static, str>>) {
        self.headers.push((name, value.into()));
    }

    /// Adds `FILTERED_HEADER` if ACLs have hidden rows from the caller. Anonymous callers do not
    /// receive this header.
    pub fn report_filtered(&mut self, request: &Request, context: &Context<'_>) {
        let is_reported = self.headers.iter().any(|(name, _)| *name == FILTERED_HEADER);
        // `/v1/txn` gets no header, because a transaction reports hidden rows in its body.
        let is_txn = request.route.path == "/v1/txn";
        if context.authorizer.has_filtered() && !request.token.is_empty() && !is_reported && !is_txn
        {
            self.add_header(FILTERED_HEADER, "true");
        }
    }

    /// Appends `true` or `false` to the body.
    pub fn put_bool(&mut self, value: bool) {
        self.body.extend_from_slice(if value { b"true" } else { b"false" });
    }

    /// Appends the head of a chunked response.
    pub fn begin_stream(acl_mode: AclMode, out: &mut Vec<u8>) {
        http1::put_status(out, 200);
        put_api_headers(acl_mode, out);
        http1::put_header(out, "Transfer-Encoding", b"chunked");
        out.extend_from_slice(b"\r\n");
    }

    /// Whether `write` can indent, compress and copy the body within this turn.
    #[inline]
    pub fn can_write_at_once(&self, request: &Request, meter: &Meter) -> bool {
        if self.has_pending_results() {
            return false;
        }
        if self.body.len() <= PART_BYTES {
            return true;
        }

        // Indentation can triple the size.
        let is_indented = request.has_param("pretty");
        let size_bytes = self.body.len() * if is_indented { 3 } else { 1 };
        let rate = match (request.accepts_gzip, is_indented) {
            (true, _) => Rate::COMPRESS,
            (false, true) => Rate::ENCODE,
            (false, false) => Rate::TRANSFER,
        };
        meter.can_afford(rate.cost(size_bytes))
    }

    /// Whether `txn::put_pending_results` must complete the body.
    pub fn has_pending_results(&self) -> bool {
        !self.cursor.results.is_empty()
    }

    /// Whether `write_part` has left a part of the body for its next call.
    pub fn has_unsent_part(&self) -> bool {
        self.has_started() && !self.body.is_empty()
    }

    /// Appends the complete response to `out`.
    pub fn write(
        &self,
        request: &Request,
        status: NodeStatus<'_>,
        compressor: &mut Compressor,
        out: &mut Vec<u8>,
    ) {
        let mut encoding = Encoding::new(request, self, true);
        let body = encoding.encode(compressor, &self.body, true, status.meter);
        self.put_head(request, status, &encoding, out);
        http1::put_body(out, &body);
    }

    /// Moves the next part of the body to `out`. The first call also writes the head and
    /// initializes `encoding`. Returns true if the part has ended the response.
    pub fn write_part(
        &mut self,
        request: &Request,
        status: NodeStatus<'_>,
        encoding: &mut Option<Encoding>,
        is_complete: bool,
        compressor: &mut Compressor,
        out: &mut Vec<u8>,
    ) -> bool {
        let encoding = encoding.get_or_insert_with(|| {
            let encoding = Encoding::new(request, self, false);
            self.put_head(request, status, &encoding, out);
            let framing: &[u8] =
                if request.is_http10 { b"\r\n" } else { b"Transfer-Encoding: chunked\r\n\r\n" };
            out.extend_from_slice(framing);
            encoding
        });

        // A step exceeds `PART_BYTES` by its last row, which usually fits into the same part.
        let end = self.body.len().min(self.sent_len + 2 * PART_BYTES);
        let is_last = is_complete && end == self.body.len();
        let part =
            encoding.encode(compressor, &self.body[self.sent_len..end], is_last, status.meter);
        match request.is_http10 {
            true => out.extend_from_slice(&part),
            false if part.is_empty() => {} // An empty chunk would end the body.
            false => put_chunk(out, &part),
        }
        if is_last && !request.is_http10 {
            out.extend_from_slice(LAST_CHUNK);
        }

        self.sent_len = end;
        if end == self.body.len() {
            self.body.clear();
            self.body.shrink_to(2 * PART_BYTES);
            self.sent_len = 0;
        }
        is_last
    }

    fn put_head(
        &self,
        request: &Request,
        status: NodeStatus<'_>,
        encoding: &Encoding,
        out: &mut Vec<u8>,
    ) {
        http1::put_status(out, if self.status == 0 { 200 } else { self.status });
        if encoding.gzip.is_some() {
            out.extend_from_slice(b"Content-Encoding: gzip\r\n");
        }
        // Send the content type if there is a body, and also for an empty value that was read with
        // `?raw`.
        if !self.body.is_empty() || !self.content_type.is_empty() && self.content_type != PLAIN_TEXT
        {
            let content_type = if self.content_type.is_empty() { JSON } else { self.content_type };
            http1::put_header(out, "Content-Type", content_type.as_bytes());
        }
        put_api_headers(status.acl_mode, out);
        match self.index {
            Some(index) if self.is_unordered => {
                http1::put_header(out, "X-Consul-Index", index.to_string().as_bytes())
            }
            Some(index) => self.put_read_headers(request, status, index, out),
            None => {}
        }
        for (name, value) in &self.headers {
            http1::put_header(out, name, value.as_bytes());
        }
    }

    /// Writes the headers that report a read's index, consistency and staleness.
    fn put_read_headers(
        &self,
        request: &Request,
        status: NodeStatus<'_>,
        index: u64,
        out: &mut Vec<u8>,
    ) {
        let NodeStatus { cluster_view, now, .. } = status;
        let is_error = self.content_type == PLAIN_TEXT;
        if !is_error
            && ["/v1/catalog/", "/v1/health/", "/v1/query/"]
                .iter()
                .any(|prefix| request.route.path.starts_with(prefix))
        {
            let level = match () {
                () if request.is_cached() => "leader",
                () if request.is_stale => "stale",
                () if request.has_param("consistent") => "consistent",
                () => "leader",
            };
            http1::put_header(out, "X-Consul-Effective-Consistency", level.as_bytes());
        }

        out.extend_from_slice(b"X-Consul-Index: ");
        put_decimal(out, index);
        let known_leader: &[u8] = if cluster_view.leader.is_some() { b"true" } else { b"false" };
        out.extend_from_slice(b"\r\nX-Consul-Knownleader: ");
        out.extend_from_slice(known_leader);
        out.extend_from_slice(b"\r\nX-Consul-Lastcontact: ");
        put_decimal(
            out,
            if request.is_stale {
                cluster_view.time_since_leader_contact(now).0 / 1_000_000
            } else {
                0
            },
        );

        out.extend_from_slice(b"\r\nX-Consul-Query-Backend: blocking-query\r\n");
        if request.is_cached() {
            out.extend_from_slice(b"X-Cache: HIT\r\nAge: 0\r\n");
        }
    }
}
