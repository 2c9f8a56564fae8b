//! A null etcd server with constant responses. It recognizes a put by the value in its message.

use super::Responder;
use crate::wire::http2::{
    INITIAL_WINDOW, PREFACE, WINDOW_MAX, frame, parse_frame, put_frame_header, put_settings, put_window_update, setting,
};
use crate::wire::protobuf::{Value, fields, put_varint};

/// `:status 200`, `content-type: application/grpc`.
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
        let header = [0x08, 1, 0x10, 2, 0x18, 3, 0x20, 4]; // cluster, member, revision, term
        let mut message = vec![0x0a, header.len() as u8];
        message.extend_from_slice(&header);
        // This response also serves transactions and authentications. Field 2 appears twice: as a transaction's `succeeded` and
        // as an authentication's token. Clients that sent a put ignore it.
        let put_response = grpc_frame(&[&message[..], b"\x10\x01\x12\x01t"].concat());
        let mut record = b"\x0a\x01k\x10\x02\x18\x03\x20\x01\x2a".to_vec(); // key, create, mod, version, value
        put_varint(&mut record, value_size as u64);
        record.resize(record.len() + value_size, b'v');
        message.push(0x12);
        put_varint(&mut message, record.len() as u64);
        message.extend_from_slice(&record);
        message.extend_from_slice(&[0x20, 1]); // count
        EtcdResponder {
            is_handshake_done: false,
            has_seen_op: false,
            received_bytes: 0,
            put_response,
            range_response: grpc_frame(&message),
        }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut consumed = 0;
        if !self.is_handshake_done {
            if input.len() < PREFACE.len() {
                return Some(0);
            }
            if !input.starts_with(PREFACE) {
                return None;
            }
            consumed = PREFACE.len();
            self.is_handshake_done = true;
            put_settings(out, &[(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX), (setting::HEADER_TABLE_SIZE, 4096)]);
            put_window_update(out, 0, WINDOW_MAX - INITIAL_WINDOW);
        }
        while let Some(frame) = parse_frame(&input[consumed..]).ok()? {
            consumed += frame::HEADER_BYTES + frame.body.len();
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
        }
        Some(consumed)
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}

impl EtcdResponder {
    fn write_response(&mut self, stream: u32, message: &[u8], out: &mut Vec<u8>) {
        self.has_seen_op = true;
        // A range request has a key (field 1) and no value (field 2). `message` is only the request's last frame. For a put that
        // spans several frames it does not begin with a key, so it is not mistaken for a range.
        let mut request_fields = fields(message.get(5..).unwrap_or_default());
        let is_range = matches!(request_fields.next(), Some((1, Value::Bytes(_))))
            && !matches!(request_fields.next(), Some((2, _)));
        let message = if is_range { &self.range_response } else { &self.put_response };
        put_frame_header(out, RESPONSE_HEADERS.len(), frame::HEADERS, frame::END_HEADERS, stream);
        out.extend_from_slice(RESPONSE_HEADERS);
        for chunk in message.chunks(frame::SIZE_MAX) {
            put_frame_header(out, chunk.len(), frame::DATA, 0, stream);
            out.extend_from_slice(chunk);
        }
        put_frame_header(out, TRAILERS.len(), frame::HEADERS, frame::END_HEADERS | frame::END_STREAM, stream);
        out.extend_from_slice(TRAILERS);
    }
}

fn grpc_frame(message: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&(message.len() as u32).to_be_bytes());
    out.extend_from_slice(message);
    out
}
