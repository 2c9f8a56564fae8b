//! A null etcd server with constant responses. It ignores the method's path, and tells range
//! requests from puts by their fields.

use quorate_codecs::etcd::{
    AuthenticateResponse, KeyValue, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
    TxnResponse,
};

use super::responder::Responder;
use crate::drivers::http2::{
    Frame, INITIAL_WINDOW, PREFACE, WINDOW_MAX, frame, parse_frame, put_frame_header, put_settings,
    put_window_update, setting,
};
use crate::drivers::protobuf::{Message, Value, fields, put_field};

/// The HPACK encoding of `:status: 200` and `content-type: application/grpc`.
const RESPONSE_HEADERS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
const WINDOW_REFILL_BYTES: u32 = 1 << 29;

pub struct EtcdResponder {
    is_handshake_done: bool,
    has_seen_op: bool,
    received_bytes: u32,
    put_response: Vec<u8>,
    range_response: Vec<u8>,
}

impl Responder for EtcdResponder {
    fn new(value_size: usize) -> EtcdResponder {
        let header =
            Some(ResponseHeader { cluster_id: 1, member_id: 2, revision: 3, raft_term: 4 });

        // One message serves as the response to puts, transactions and authentications. `succeeded`
        // and `token` have the same field number, but a client ignores the field with the wrong
        // wire type. A client that sent a put ignores both fields.
        let mut put_response =
            TxnResponse { header, succeeded: true, responses: Vec::new() }.encode_to_vec();
        put_field(&mut put_response, AuthenticateResponse::TOKEN, b"t");

        let value = vec![b'v'; value_size];
        let record = KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 1,
            value,
            lease: 0,
        };
        let range_response =
            RangeResponse { header, kvs: vec![record], more: false, count: 1 }.encode_to_vec();

        EtcdResponder {
            is_handshake_done: false,
            has_seen_op: false,
            received_bytes: 0,
            put_response: grpc_frame(&put_response),
            range_response: grpc_frame(&range_response),
        }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut consumed_bytes = 0;
        if !self.is_handshake_done {
            if input.len() < PREFACE.len() {
                return Some(0);
            }
            if !input.starts_with(PREFACE) {
                return None;
            }

            consumed_bytes = PREFACE.len();
            self.is_handshake_done = true;
            put_settings(
                out,
                &[(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX), (setting::HEADER_TABLE_SIZE, 4096)],
            );
            put_window_update(out, 0, WINDOW_MAX - INITIAL_WINDOW);
        }

        while let Some(frame) = parse_frame(&input[consumed_bytes..]).ok()? {
            consumed_bytes += frame::HEADER_BYTES + frame.body.len();
            self.on_frame(&frame, out)?;
        }
        Some(consumed_bytes)
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}

impl EtcdResponder {
    fn on_frame(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Option<()> {
        match frame.kind {
            frame::DATA => {
                self.received_bytes += frame.body.len() as u32;
                if self.received_bytes > WINDOW_REFILL_BYTES {
                    put_window_update(out, 0, self.received_bytes);
                    self.received_bytes = 0;
                }
                if frame.flags & frame::END_STREAM != 0 {
                    self.write_response(frame.stream, frame.content().ok()?, out);
                }
            }
            frame::SETTINGS if frame.flags & frame::ACK == 0 => {
                put_frame_header(out, 0, frame::SETTINGS, frame::ACK, 0)
            }
            frame::PING if frame.flags & frame::ACK == 0 => {
                put_frame_header(out, frame.body.len(), frame::PING, frame::ACK, 0);
                out.extend_from_slice(frame.body);
            }
            _ => {}
        }
        Some(())
    }

    fn write_response(&mut self, stream: u32, message: &[u8], out: &mut Vec<u8>) {
        self.has_seen_op = true;

        // A range request has a key and no value. `message` is only the request's last frame. The
        // last frame of a long put does not begin with a key, so such a put is not mistaken for a
        // range request.
        let mut request_fields = fields(message.get(5..).unwrap_or_default());
        let is_range = matches!(request_fields.next(), Some((RangeRequest::KEY, Value::Bytes(_))))
            && !matches!(request_fields.next(), Some((PutRequest::VALUE, _)));

        // A count of the keys finds none, so that a replay can claim its root.
        let is_count = request_fields.eq([(RangeRequest::COUNT_ONLY, Value::Varint(1))]);
        let message = match (is_count, is_range) {
            (true, _) => &[0; 5][..],
            (_, true) => &self.range_response,
            _ => &self.put_response,
        };

        put_frame_header(out, RESPONSE_HEADERS.len(), frame::HEADERS, frame::END_HEADERS, stream);
        out.extend_from_slice(RESPONSE_HEADERS);
        for chunk in message.chunks(frame::SIZE_MAX) {
            put_frame_header(out, chunk.len(), frame::DATA, 0, stream);
            out.extend_from_slice(chunk);
        }
        let flags = frame::END_HEADERS | frame::END_STREAM;
        put_frame_header(out, TRAILERS.len(), frame::HEADERS, flags, stream);
        out.extend_from_slice(TRAILERS);
    }
}

fn grpc_frame(message: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&(message.len() as u32).to_be_bytes());
    out.extend_from_slice(message);
    out
}
