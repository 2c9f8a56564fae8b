//! Writes responses and errors in the protocol of the request: gRPC, or plain HTTP/1.1 or HTTP/2.

use quorate_api::Rate;
use quorate_api::door::{Cx, Lane, UNSENT_BYTES_MAX};
use quorate_base::Nanos;
use quorate_codecs::protobuf::{Message, put_fields};
use quorate_codecs::server::prepend;
use quorate_codecs::{hpack, json};
use serde_json::json;

use crate::door::codec::grpc::{self, Rejection, USER_EMPTY, code};
use crate::door::codec::http1::{ExtraHeader, ResponseHead};
use crate::door::codec::methods::Method;
use crate::door::codec::records::Header;
use crate::door::codec::v2_response::{self, V2Error};
use crate::door::jobs::{self, JobResult, new_job};
use crate::door::state::call::Phase;
use crate::door::state::http::{HttpStream, Route, V2Request};
use crate::door::state::session::Session;

pub const TEXT: &str = "text/plain; charset=utf-8";
pub const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
pub const JSON: &str = "application/json";
/// The head of a JSON response whose length is not known in advance.
pub const STREAMED_JSON: ResponseHead<'static> =
    ResponseHead { status: 200, content_type: JSON, length: None };
/// An upper bound for the work of converting one byte of a response message to JSON.
const MESSAGE_BYTE_MAX: Rate = Rate::units(128);

impl Session {
    /// Sends one response message.
    pub(crate) fn send_message(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.count_response(stream);
        if self.is_http(stream) {
            let mut message = Vec::new();
            write(&mut message);
            return self.send_json(cx, stream, message);
        }
        self.send_data(cx, stream, |out| grpc::put_frame(out, write));
    }

    fn count_response(&mut self, stream: u32) {
        let conn = self.conn();
        if let Some(call) = conn.server.call_mut(stream) {
            conn.metrics.on_response(call.method);
        }
    }

    /// Sends framed gRPC messages, or a part of one. Sends the response headers first, unless they
    /// have been sent already.
    pub(crate) fn send_data(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let conn = self.conn();
        let Some(call) = conn.server.call_mut(stream) else { return };
        if !std::mem::replace(&mut call.headers_sent, true) {
            conn.server.send_headers(stream, grpc::RESPONSE_HEADERS, cx.out());
        }
        self.send(cx, stream, write);
    }

    /// Sends the bytes that `write` appends, as part of the response body. The response headers
    /// must have been sent already.
    pub(crate) fn send(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let capacity = output_capacity(cx);
        let conn = self.conn();
        let buffered_before = conn.server.unsent_bytes();
        let mut sent_bytes = 0;
        conn.server.send(stream, capacity, cx.out(), |out| {
            let start_len = out.len();
            write(out);
            sent_bytes = out.len() - start_len;
        });
        conn.metrics.sent_bytes.add(sent_bytes as u64);

        // The edge charges only the output that has left its stream, and checks the memory only
        // between turns.
        let buffered_bytes = conn.server.unsent_bytes().saturating_sub(buffered_before);
        cx.meter().charge_each(Rate::TRANSFER, buffered_bytes);
        if conn.server.unsent_bytes() > 0 {
            cx.alarm_when_drained();
        }
    }

    /// Sends the response of a unary call and ends the call.
    pub(crate) fn respond(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.send_message(cx, stream, write);
        self.finish_call(cx, stream);
    }

    /// Like `respond`, for a message that ends with the encoded fields in `list`. A list can take
    /// all the memory for clients, so this function makes no copy of it.
    pub(crate) fn respond_with_list(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        mut list: Vec<u8>,
        write_head: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut head = Vec::new();
        write_head(&mut head);
        self.count_response(stream);

        if self.is_http(stream) {
            prepend(&mut list, &head);
            self.send_json(cx, stream, list);
        } else {
            self.send_data(cx, stream, |out| {
                grpc::put_prefix(out, head.len() + list.len());
                out.extend_from_slice(&head);
            });
            self.send_buffer(cx, stream, list);
        }
        self.finish_call(cx, stream);
    }

    fn send_buffer(&mut self, cx: &mut Cx<'_>, stream: u32, data: Vec<u8>) {
        let capacity = output_capacity(cx);
        let conn = self.conn();
        conn.metrics.sent_bytes.add(data.len() as u64);
        conn.server.send_buffer(stream, capacity, cx.out(), data);
        if conn.server.unsent_bytes() > 0 {
            cx.alarm_when_drained();
        }
    }

    /// Sends a prost message as the response of a unary call, and ends the call.
    pub(crate) fn respond_with(&mut self, cx: &mut Cx<'_>, stream: u32, response: &impl Message) {
        self.respond(cx, stream, |out| put_fields(out, response));
    }

    pub(crate) fn finish_call(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        if let Some(output) = conn.json_output(stream).filter(|output| output.job.is_some()) {
            output.is_finished = true;
            return;
        }

        conn.record_call_end(Some(cx.now), stream, code::OK);
        match conn.http_streams.contains_key(&stream) {
            true => self.end_json(cx, stream),
            false => conn.server.finish(stream, grpc::OK_TRAILERS, cx.out()),
        }
    }

    pub(crate) fn reject(&mut self, cx: &mut Cx<'_>, stream: u32, rejection: &Rejection) {
        if let Some(cert_user) = self.cert_user.as_mut().filter(|_| *rejection == USER_EMPTY) {
            // The cached user dates from before authentication was enabled.
            cert_user.expires_at = Nanos(0);
        }
        let conn = self.conn();
        if rejection.code == code::PERMISSION_DENIED {
            conn.verified_writers.clear();
        }
        conn.record_call_end(Some(cx.now), stream, rejection.code);
        if conn.http_streams.contains_key(&stream) {
            return self.reject_json(cx, stream, rejection);
        }
        let Some(call) = conn.server.call_mut(stream) else { return };
        // A long range may time out in the middle of its message, so reset the stream. If trailers
        // followed the partial message, the client would report an unexpected EOF instead of a
        // timeout.
        if call.headers_sent
            && call.method == Method::Range
            && rejection.code == code::DEADLINE_EXCEEDED
        {
            return conn.server.cancel(stream, cx.out());
        }
        let trailers = rejection.trailers(call.headers_sent);
        conn.server.finish(stream, &trailers, cx.out());
    }

    /// Adds headers to a stream's response.
    pub(crate) fn add_headers(&mut self, stream: u32, headers: Vec<ExtraHeader>) {
        if let Some(http_stream) = self.conn().http_streams.get_mut(&stream) {
            http_stream.headers.extend(headers);
        }
    }

    pub(crate) fn respond_to_probe(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        alarms: Option<&[&str]>,
    ) {
        let conn = self.conn();
        let Some(HttpStream { route: Route::Probe(probe), .. }) = conn.http_streams.get(&stream)
        else {
            return;
        };
        let record_check =
            |endpoint, check, has_passed| conn.metrics.on_probe(endpoint, check, has_passed);
        let (status, content_type, text) = probe.response(alarms, cx.cluster_view(), record_check);
        self.respond_http(cx, stream, status, content_type, &text);
    }

    /// Converts a response message to JSON, and sends it. A worker converts a large message, and
    /// later messages wait for it.
    fn send_json(&mut self, cx: &mut Cx<'_>, stream: u32, message: Vec<u8>) {
        let Some(HttpStream { route: Route::Call { call, output }, .. }) =
            self.conn().http_streams.get_mut(&stream)
        else {
            return;
        };

        if output.job.is_none() && cx.meter().can_afford(MESSAGE_BYTE_MAX.cost(message.len())) {
            let text = json::from_protobuf(call.response, &message, cx.meter());
            return self.send_json_text(cx, stream, text);
        }

        cx.meter().charge_each(Rate::TRANSFER, message.len());
        output.queued_bytes += message.len();
        output.queued_messages.push(message);
        self.convert_queued_messages(cx, stream);
    }

    /// Gives the queued messages to a worker, unless it still has earlier ones.
    fn convert_queued_messages(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(HttpStream { route: Route::Call { call, output }, .. }) =
            self.conn().http_streams.get_mut(&stream)
        else {
            return;
        };
        if output.job.is_some() || output.queued_messages.is_empty() {
            return;
        }

        let schema = call.response;
        let messages = std::mem::take(&mut output.queued_messages);
        let job = new_job(Lane::Read, std::mem::take(&mut output.queued_bytes), move |meter| {
            let mut texts = Vec::new();
            for message in messages {
                meter.charge_each(Rate::SCAN, message.len());
                meter.reserve(json::object_len_max(schema, &message))?;
                texts.push(json::from_protobuf(schema, &message, meter));
            }
            Ok(JobResult::Json(texts))
        });
        output.job = Some(jobs::submit(cx, stream, job));
    }

    pub(crate) fn on_json_converted(&mut self, cx: &mut Cx<'_>, stream: u32, texts: Vec<String>) {
        let Some(output) = self.conn().json_output(stream) else { return };
        output.job = None;
        let is_finished = output.is_finished;

        texts.into_iter().for_each(|text| self.send_json_text(cx, stream, text));
        self.convert_queued_messages(cx, stream);
        if is_finished {
            self.finish_call(cx, stream);
        }
    }

    /// A streaming call sends its JSON at once, whereas a unary call keeps it until the call ends.
    fn send_json_text(&mut self, cx: &mut Cx<'_>, stream: u32, text: String) {
        let Some(HttpStream { route: Route::Call { call, output }, .. }) =
            self.conn().http_streams.get_mut(&stream)
        else {
            return;
        };
        if !call.method.is_bidi_stream() && !call.method.is_server_stream() {
            output.response = Some(text);
            return;
        }

        if !std::mem::replace(&mut output.headers_sent, true) {
            self.send_http_head(cx, stream, STREAMED_JSON);
        }
        self.send_http_chunk(cx, stream, format!("{{\"result\":{text}}}\n").as_bytes());
    }

    /// Ends a successful gateway call.
    fn end_json(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(output) = self.conn().json_output(stream) else { return };
        if output.headers_sent {
            return self.finish_http(cx, stream);
        }

        let text = output.response.take().unwrap_or_default();
        self.respond_http(cx, stream, 200, JSON, &text);
    }

    pub(crate) fn reject_json(&mut self, cx: &mut Cx<'_>, stream: u32, rejection: &Rejection) {
        let conn = self.conn();
        // An error cannot follow a partly sent JSON object, so reset the stream or close the
        // connection.
        if conn.server.call_mut(stream).is_some_and(|call| call.headers_sent) {
            conn.http_streams.remove(&stream);
            if conn.http1.is_none() {
                return conn.server.cancel(stream, cx.out());
            }
            conn.server.close(stream);
            return cx.close("a long range failed after its response had begun");
        }

        let text = &rejection.text;
        // etcd releases before 3.6 put the message in the `error` field.
        let error =
            json!({ "code": rejection.code, "message": text, "error": text, "details": [] });

        match self.conn().http_streams.get(&stream) {
            Some(HttpStream { route: Route::Probe(_), .. }) => {
                self.respond_to_probe(cx, stream, None)
            }
            Some(HttpStream { route: Route::V2(_), .. }) => self.abort_v2(cx, stream, text),
            Some(HttpStream { route: Route::Call { output, .. }, .. }) if output.headers_sent => {
                self.send_http_chunk(
                    cx,
                    stream,
                    format!("{}\n", json!({ "error": error })).as_bytes(),
                );
                self.finish_http(cx, stream);
            }
            _ => self.respond_http(cx, stream, rejection.http_status(), JSON, &error.to_string()),
        }
    }

    /// Sends a complete HTTP response.
    pub(crate) fn respond_http(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        status: u16,
        content_type: &str,
        text: &str,
    ) {
        self.send_http_head(
            cx,
            stream,
            ResponseHead { status, content_type, length: Some(text.len()) },
        );
        let is_head =
            self.conn().http_streams.get(&stream).is_some_and(|http_stream| http_stream.is_head);
        if !is_head && !text.is_empty() {
            self.send_http_chunk(cx, stream, text.as_bytes());
        }
        self.finish_http(cx, stream);
    }

    pub(crate) fn send_http_head(&mut self, cx: &mut Cx<'_>, stream: u32, head: ResponseHead<'_>) {
        let conn = self.conn();
        let headers = conn
            .http_streams
            .get_mut(&stream)
            .map_or(Vec::new(), |http| std::mem::take(&mut http.headers));
        if let Some(http1) = &mut conn.http1 {
            return http1.begin_response(cx.out(), head, &headers);
        }
        let mut block = Vec::new();
        hpack::put_header(&mut block, (8, b":status"), head.status.to_string().as_bytes());
        hpack::put_header(&mut block, (31, b"content-type"), head.content_type.as_bytes());
        if let Some(length) = head.length {
            hpack::put_header(&mut block, (28, b"content-length"), length.to_string().as_bytes());
        }
        for (name, value) in headers {
            hpack::put_header(
                &mut block,
                (0, name.to_ascii_lowercase().as_bytes()),
                value.as_bytes(),
            );
        }
        conn.server.send_headers(stream, &block, cx.out());
    }

    pub(crate) fn send_http_chunk(&mut self, cx: &mut Cx<'_>, stream: u32, text: &[u8]) {
        match &self.conn().http1 {
            Some(http1) => http1.write_body(cx.out(), text),
            None => self.send(cx, stream, |out| out.extend_from_slice(text)),
        }
    }

    pub(crate) fn finish_http(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        conn.http_streams.remove(&stream);
        // The call stays open until its output is flushed. Move the call out of `Phase::Receiving`,
        // so that further input is not parsed as a gRPC message.
        if let Some(call) =
            conn.server.call_mut(stream).filter(|call| matches!(call.phase, Phase::Receiving))
        {
            call.phase = Phase::Pending;
        }
        let Some(http1) = &mut conn.http1 else { return conn.server.finish(stream, &[], cx.out()) };
        conn.server.close(stream);
        if http1.end_response(cx.out()) {
            cx.close("the client asked to close the connection");
        }
    }

    pub(crate) fn fail_v2(&mut self, cx: &mut Cx<'_>, stream: u32, error: &V2Error) {
        self.add_headers(
            stream,
            vec![("X-Etcd-Index", error.index.to_string()), cluster_header(cx)],
        );
        self.respond_http(cx, stream, error.http_status(), JSON, &error.to_json());
    }

    /// Ends a v2 request that has timed out or cannot be served.
    pub(crate) fn abort_v2(&mut self, cx: &mut Cx<'_>, stream: u32, reason: &str) {
        match self.v2_request(stream) {
            Some(V2Request { watch_start_index: Some(_), .. }) => self.finish_http(cx, stream),
            _ => self.fail_v2(cx, stream, &V2Error::new(v2_response::code::RAFT_INTERNAL, reason)),
        }
    }
}

/// The number of bytes that may still be added to the connection's output.
pub fn output_capacity(cx: &Cx<'_>) -> usize {
    (2 * UNSENT_BYTES_MAX).saturating_sub(cx.out_len())
}

pub fn cluster_header(cx: &Cx<'_>) -> ExtraHeader {
    ("X-Etcd-Cluster-Id", format!("{:x}", Header::new(cx.cluster_view()).cluster))
}
