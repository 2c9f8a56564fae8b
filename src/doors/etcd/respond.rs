//! Writes responses and errors in the protocol of their request: gRPC, or plain HTTP in either version.

use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_wire::{hpack, json};
use serde_json::json;

use crate::codec::calls::Method;
use crate::codec::grpc::{self, Refusal, USER_EMPTY, code};
use crate::codec::records::Header;
use crate::codec::v2_response::V2Error;
use crate::state::call::Phase;
use crate::state::session::Session;
use crate::state::web::{Route, V2, Web};

pub const TEXT: &str = "text/plain; charset=utf-8";
pub const JSON: &str = "application/json";
/// The work of writing one byte of JSON.
pub const JSON_BYTE: usize = 8;

impl Session {
    /// Sends one response message.
    pub(crate) fn send_message(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let conn = self.conn();
        conn.server.call(stream).into_iter().for_each(|call| conn.counts.on_response(call.method));
        if self.conn().web.contains_key(&stream) {
            let mut message = Vec::new();
            write(&mut message);
            return self.send_json(cx, stream, &message);
        }
        self.send_data(cx, stream, |out| grpc::put(out, write));
    }

    /// Sends framed messages or a part of one, preceded by the response headers if necessary.
    pub(crate) fn send_data(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let conn = self.conn();
        let Some(call) = conn.server.call(stream) else { return };
        if !std::mem::replace(&mut call.begun, true) {
            conn.server.begin(stream, grpc::HEADERS, cx.out());
        }
        self.send(cx, stream, write);
    }

    /// Sends body bytes. The response headers must have been sent.
    pub(crate) fn send(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let (room, conn, mut sent) = (room(cx), self.conn(), 0);
        conn.server.send(stream, room, cx.out(), |out| {
            let before = out.len();
            write(out);
            sent = out.len() - before;
        });
        conn.counts.sent.add(sent as u64);
        if conn.server.unsent() > 0 {
            cx.alarm_when_read();
        }
    }

    /// Sends the response of a unary call and ends the call.
    pub(crate) fn respond(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        self.send_message(cx, stream, write);
        self.end(cx, stream);
    }

    pub(crate) fn end(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        conn.count_end(Some(cx.now), stream, code::OK);
        match conn.web.contains_key(&stream) {
            true => self.end_json(cx, stream),
            false => conn.server.finish(stream, grpc::DONE, cx.out()),
        }
    }

    pub(crate) fn refuse(&mut self, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        if let Some(by) = self.by.as_mut().filter(|_| *refused == USER_EMPTY) {
            by.expire();
        }
        let conn = self.conn();
        if refused.code == code::PERMISSION_DENIED {
            conn.writer = None;
        }
        conn.count_end(Some(cx.now), stream, refused.code);
        if conn.web.contains_key(&stream) {
            return self.refuse_json(cx, stream, refused);
        }
        let Some(call) = conn.server.call(stream) else { return };
        // After a part of a message, a client would report trailers as an unexpected end, not as its own deadline.
        if call.begun && call.method == Method::Range && refused.code == code::DEADLINE_EXCEEDED {
            return conn.server.cancel(stream, cx.out());
        }
        let trailers = refused.trailers(call.begun);
        conn.server.finish(stream, &trailers, cx.out());
    }

    /// Adds headers to a stream's response.
    pub(crate) fn add_headers(&mut self, stream: u32, headers: Vec<(&'static str, String)>) {
        if let Some(web) = self.conn().web.get_mut(&stream) {
            web.headers.extend(headers);
        }
    }

    pub(crate) fn answer_probe(&mut self, cx: &mut Cx<'_>, stream: u32, alarms: Option<&[&str]>) {
        let conn = self.conn();
        let Some(Web { route: Route::Probe(probe), .. }) = conn.web.get(&stream) else { return };
        let count = |page, check, has_passed| conn.counts.on_probe(page, check, has_passed);
        let (status, kind, text) = probe.answer(alarms, cx.standing(), count);
        self.answer(cx, stream, status, kind, &text);
    }

    /// Sends the rendered metrics page. Returns false if the stream is not a scrape.
    pub(crate) fn on_page(&mut self, cx: &mut Cx<'_>, stream: u32, page: Option<&[u8]>) -> bool {
        let waits = matches!(self.conn().web.get(&stream), Some(Web { route: Route::Metrics, .. }));
        if waits {
            let text = String::from_utf8_lossy(page.unwrap_or_default());
            self.answer(cx, stream, 200, "text/plain; version=0.0.4; charset=utf-8", &text);
        }
        waits
    }

    /// Converts a response message to JSON. A streamed message is sent at once, a unary one when the call ends.
    pub(crate) fn send_json(&mut self, cx: &mut Cx<'_>, stream: u32, message: &[u8]) {
        let Some(Web { route: Route::Call { call, begun, response }, .. }) = self.conn().web.get_mut(&stream)
        else {
            return;
        };
        let value = json::write(call.2, message);
        cx.spend(value.len() * JSON_BYTE);
        if !call.0.is_stream() && !call.0.is_poured() {
            *response = Some(value);
            return;
        }
        if !std::mem::replace(begun, true) {
            self.put_head(cx, stream, 200, JSON, None);
        }
        self.put_part(cx, stream, format!("{{\"result\":{value}}}\n").as_bytes());
    }

    /// Ends a successful gateway call.
    pub(crate) fn end_json(&mut self, cx: &mut Cx<'_>, stream: u32) {
        match self.conn().web.get_mut(&stream) {
            Some(Web { route: Route::Call { begun: true, .. }, .. }) => self.put_end(cx, stream),
            Some(Web { route: Route::Call { response, .. }, .. }) => {
                let text = response.take().unwrap_or_default();
                self.answer(cx, stream, 200, JSON, &text);
            }
            _ => {}
        }
    }

    pub(crate) fn refuse_json(&mut self, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        let conn = self.conn();
        // A partly sent object has no place for an error.
        if conn.server.call(stream).is_some_and(|call| call.begun) {
            conn.web.remove(&stream);
            if conn.http1.is_none() {
                return conn.server.cancel(stream, cx.out());
            }
            conn.server.close(stream);
            return cx.hang_up("a long range failed after its response had begun");
        }
        let text = &refused.text;
        // Releases before 3.6 call the message `error`.
        let error = json!({ "code": refused.code, "message": text, "error": text, "details": [] });
        match self.conn().web.get(&stream) {
            Some(Web { route: Route::Probe(_), .. }) => self.answer_probe(cx, stream, None),
            Some(Web { route: Route::V2(_), .. }) => self.abort_v2(cx, stream, text),
            Some(Web { route: Route::Call { begun: true, .. }, .. }) => {
                self.put_part(cx, stream, format!("{}\n", json!({ "error": error })).as_bytes());
                self.put_end(cx, stream);
            }
            _ => self.answer(cx, stream, refused.http_status(), JSON, &error.to_string()),
        }
    }

    /// Sends a complete HTTP response.
    pub(crate) fn answer(&mut self, cx: &mut Cx<'_>, stream: u32, status: u16, kind: &str, text: &str) {
        self.put_head(cx, stream, status, kind, Some(text.len()));
        let is_head = self.conn().web.get(&stream).is_some_and(|web| web.is_head);
        if !is_head && !text.is_empty() {
            self.put_part(cx, stream, text.as_bytes());
        }
        self.put_end(cx, stream);
    }

    pub(crate) fn put_head(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        status: u16,
        kind: &str,
        length: Option<usize>,
    ) {
        let conn = self.conn();
        let headers =
            conn.web.get_mut(&stream).map(|web| std::mem::take(&mut web.headers)).unwrap_or_default();
        if let Some(http1) = &mut conn.http1 {
            return http1.begin(cx.out(), status, kind, length, &headers);
        }
        let mut block = Vec::new();
        hpack::put(&mut block, (8, b":status"), status.to_string().as_bytes());
        hpack::put(&mut block, (31, b"content-type"), kind.as_bytes());
        if let Some(length) = length {
            hpack::put(&mut block, (28, b"content-length"), length.to_string().as_bytes());
        }
        for (name, value) in headers {
            hpack::put(&mut block, (0, name.to_ascii_lowercase().as_bytes()), value.as_bytes());
        }
        conn.server.begin(stream, &block, cx.out());
    }

    pub(crate) fn put_part(&mut self, cx: &mut Cx<'_>, stream: u32, text: &[u8]) {
        match &self.conn().http1 {
            Some(http1) => http1.part(cx.out(), text),
            None => self.send(cx, stream, |out| out.extend_from_slice(text)),
        }
    }

    pub(crate) fn put_end(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        conn.web.remove(&stream);
        // The call lives until its output is sent. It must not take further input for a gRPC message.
        if let Some(call) = conn.server.call(stream).filter(|call| matches!(call.phase, Phase::Receiving)) {
            call.phase = Phase::Pending;
        }
        let Some(http1) = &mut conn.http1 else { return conn.server.finish(stream, &[], cx.out()) };
        conn.server.close(stream);
        if http1.end(cx.out()) {
            cx.hang_up("the client asked to close the connection");
        }
    }

    pub(crate) fn fail_v2(&mut self, cx: &mut Cx<'_>, stream: u32, fault: &V2Error) {
        self.add_headers(stream, vec![("X-Etcd-Index", fault.index.to_string()), cluster_header(cx)]);
        self.answer(cx, stream, fault.status(), JSON, &fault.text());
    }

    /// Ends a request that has timed out or cannot be served.
    pub(crate) fn abort_v2(&mut self, cx: &mut Cx<'_>, stream: u32, why: &str) {
        match self.v2(stream) {
            Some(V2 { live: Some(_), .. }) => self.put_end(cx, stream),
            _ => self.fail_v2(cx, stream, &V2Error::new(300, why)),
        }
    }
}

/// The number of bytes that may still be added to the connection's output.
pub fn room(cx: &Cx<'_>) -> usize {
    (2 * UNREAD_MAX).saturating_sub(cx.out_len())
}

pub type ExtraHeader = (&'static str, String);

pub fn cluster_header(cx: &Cx<'_>) -> ExtraHeader {
    ("X-Etcd-Cluster-Id", format!("{:x}", Header::of(cx.standing()).cluster))
}
