//! A gRPC client connection to etcd over HTTP/2. Requests wait in a queue while the server's
//! flow-control window is exhausted.
//!
//! The client advertises an HPACK table size of 0, so that each response header block can be
//! decoded independently.

use std::collections::VecDeque;

use quorate_codecs::etcd::{AuthenticateRequest, AuthenticateResponse};

use crate::drivers::grpc::grpc_status;
use crate::drivers::headers::{HeaderEncoder, HeaderField};
use crate::drivers::http2::{
    Frame, INITIAL_WINDOW, PREFACE, WINDOW_MAX, frame, parse_frame, put_frame_header, put_settings,
    put_window_update, setting,
};
use crate::drivers::protobuf::{Message, Value, fields};
use crate::drivers::security::SecurityConfig;
use crate::drivers::{DecodeError, codes};
use crate::types::Protocol;

/// The number of received bytes after which the client sends a WINDOW_UPDATE.
const WINDOW_REFILL_BYTES: u32 = 1 << 29;

pub struct GrpcConnection {
    security: SecurityConfig,
    /// The length of the longest request message. It must fit into the server's initial
    /// flow-control window for a stream.
    max_message_len: usize,
    header_encoder: HeaderEncoder,
    /// The stream id for the next call.
    pub next_stream_id: u32,
    pub is_ready: bool,
    /// The stream id and the partial response of the pending Authenticate call.
    auth_call: Option<(u32, Vec<u8>)>,
    /// The number of bytes that the client may still send under the connection's flow-control
    /// window.
    send_window: i64,
    received_bytes: u32,
    /// The messages that wait for the flow-control window, each with its encoded frames and the
    /// number of bytes that count against the window.
    blocked_messages: VecDeque<(Vec<u8>, usize)>,
    message: Vec<u8>,
    /// The encoded trailers of the first successful call. Identical trailers need not be parsed
    /// again.
    success_trailers: Vec<u8>,
}

/// An event of a call. The first field of each variant is the stream id.
#[derive(Debug, PartialEq, Eq)]
pub enum StreamEvent<'a> {
    /// A part of the response body. The body consists of messages, each of which begins with gRPC's
    /// five-byte prefix.
    Data(u32, &'a [u8]),
    /// The call ended with this gRPC status code.
    Ended(u32, i32),
    /// The server reset the stream with this HTTP/2 error code.
    Reset(u32, i32),
}

impl GrpcConnection {
    pub fn new(security: &SecurityConfig, max_message_len: usize) -> GrpcConnection {
        GrpcConnection {
            security: security.clone(),
            max_message_len,
            header_encoder: HeaderEncoder::new(security.tls.is_some()),
            next_stream_id: 1,
            is_ready: false,
            auth_call: None,
            send_window: i64::from(INITIAL_WINDOW),
            received_bytes: 0,
            blocked_messages: VecDeque::new(),
            message: Vec::new(),
            success_trailers: Vec::new(),
        }
    }

    /// Resets the state and writes the HTTP/2 preface and settings of a new connection.
    pub fn handshake(&mut self, out: &mut Vec<u8>) {
        *self = GrpcConnection::new(&self.security, self.max_message_len);

        out.extend_from_slice(PREFACE);
        let settings = [
            (setting::HEADER_TABLE_SIZE, 0),
            (setting::ENABLE_PUSH, 0),
            (setting::INITIAL_WINDOW_SIZE, WINDOW_MAX),
        ];
        put_settings(out, &settings);
        put_window_update(out, 0, WINDOW_MAX - INITIAL_WINDOW);
    }

    /// Starts a call with `message` and returns its stream id. If `is_last` is set, no more
    /// messages can be sent on the stream.
    pub fn call(
        &mut self,
        method: HeaderField,
        message: &[u8],
        is_last: bool,
        out: &mut Vec<u8>,
    ) -> u32 {
        let stream = self.next_stream_id;
        self.next_stream_id += 2;
        self.header_encoder.write(method);
        self.send(stream, true, message, is_last, out);
        stream
    }

    /// Sends another message on an open stream.
    pub fn send_message(&mut self, stream: u32, message: &[u8], out: &mut Vec<u8>) {
        self.send(stream, false, message, false, out);
    }

    fn send(
        &mut self,
        stream: u32,
        opens_stream: bool,
        message: &[u8],
        is_last: bool,
        out: &mut Vec<u8>,
    ) {
        self.message.clear();
        self.message.push(0);
        self.message.extend_from_slice(&(message.len() as u32).to_be_bytes());
        self.message.extend_from_slice(message);
        let flow_bytes = self.message.len();

        // HPACK blocks must reach the server in encoding order, so a blocked message also blocks
        // all later messages.
        let must_wait = !self.blocked_messages.is_empty() || self.send_window < flow_bytes as i64;
        let mut deferred_frames = Vec::new();
        let out = if must_wait { &mut deferred_frames } else { out };

        if opens_stream {
            let block = self.header_encoder.block();
            put_frame_header(out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
            out.extend_from_slice(block);
        }
        let mut chunks = self.message.chunks(frame::SIZE_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let flags = if is_last && chunks.peek().is_none() { frame::END_STREAM } else { 0 };
            put_frame_header(out, chunk.len(), frame::DATA, flags, stream);
            out.extend_from_slice(chunk);
        }

        if must_wait {
            self.blocked_messages.push_back((deferred_frames, flow_bytes));
        } else {
            self.send_window -= flow_bytes as i64;
        }
    }

    pub fn ping(&self, out: &mut Vec<u8>) {
        put_frame_header(out, 8, frame::PING, 0, 0);
        out.extend_from_slice(b"loadgen.");
    }

    /// Takes the next stream event from `input`. Replies to connection-level frames are written to
    /// `out`.
    pub fn next_event<'a>(
        &mut self,
        input: &mut &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<StreamEvent<'a>>, DecodeError> {
        while let Some(frame) = parse_frame(input)? {
            *input = &input[frame::HEADER_BYTES + frame.body.len()..];
            let event = self.on_frame(&frame, out)?;
            if event.is_some() {
                return Ok(event);
            }
        }
        Ok(None)
    }

    fn on_frame<'a>(
        &mut self,
        frame: &Frame<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Option<StreamEvent<'a>>, DecodeError> {
        let continuation_error =
            || DecodeError("header blocks that span several frames are not supported".into());
        match frame.kind {
            frame::DATA => return self.on_data(frame, out),
            frame::HEADERS if frame.flags & frame::END_HEADERS == 0 => {
                return Err(continuation_error());
            }
            // Only the trailers, which have END_STREAM, carry the status. The initial headers are
            // ignored.
            frame::HEADERS if frame.flags & frame::END_STREAM != 0 => {
                return self.on_trailers(frame);
            }
            frame::RST_STREAM => {
                return Ok(Some(StreamEvent::Reset(frame.stream, frame.read_u32(0)? as i32)));
            }
            frame::SETTINGS if frame.flags & frame::ACK == 0 => self.on_settings(frame, out)?,
            frame::PING if frame.flags & frame::ACK == 0 => {
                put_frame_header(out, frame.body.len(), frame::PING, frame::ACK, 0);
                out.extend_from_slice(frame.body);
            }
            frame::GOAWAY => {
                let code = frame.read_u32(4)?;
                let text = String::from_utf8_lossy(frame.body.get(8..).unwrap_or_default());
                return Err(DecodeError(format!(
                    "the server closed the connection with code {code} {text}"
                )));
            }
            frame::WINDOW_UPDATE if frame.stream == 0 => {
                self.on_window_update(frame.read_u32(0)?, out)
            }
            frame::CONTINUATION => return Err(continuation_error()),
            _ => {}
        }
        Ok(None)
    }

    fn on_data<'a>(
        &mut self,
        frame: &Frame<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Option<StreamEvent<'a>>, DecodeError> {
        self.received_bytes += frame.body.len() as u32;
        if self.received_bytes >= WINDOW_REFILL_BYTES {
            put_window_update(out, 0, self.received_bytes);
            self.received_bytes = 0;
        }

        match &mut self.auth_call {
            Some((stream, response)) if *stream == frame.stream => {
                response.extend_from_slice(frame.content()?);
                Ok(None)
            }
            _ => Ok(Some(StreamEvent::Data(frame.stream, frame.content()?))),
        }
    }

    fn on_trailers<'a>(
        &mut self,
        frame: &Frame<'a>,
    ) -> Result<Option<StreamEvent<'a>>, DecodeError> {
        let block = frame.content()?;
        let code = if block == self.success_trailers { 0 } else { grpc_status(block)? };
        if code == 0 && self.success_trailers.is_empty() {
            self.success_trailers.extend_from_slice(block);
        }

        match self.auth_call.take_if(|(stream, _)| *stream == frame.stream) {
            Some((_, response)) => self.on_authenticated(code, &response).map(|()| None),
            None => Ok(Some(StreamEvent::Ended(frame.stream, code))),
        }
    }

    /// Widens the connection's window, and sends the blocked messages that now fit.
    fn on_window_update(&mut self, increment: u32, out: &mut Vec<u8>) {
        self.send_window += i64::from(increment);
        while let Some((frames, flow_bytes)) = self.blocked_messages.front()
            && self.send_window >= *flow_bytes as i64
        {
            self.send_window -= *flow_bytes as i64;
            out.extend_from_slice(frames);
            self.blocked_messages.pop_front();
        }
    }

    fn on_settings(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<(), DecodeError> {
        for entry in frame.body.as_chunks::<6>().0 {
            let value = u32::from_be_bytes([entry[2], entry[3], entry[4], entry[5]]);
            match u16::from_be_bytes([entry[0], entry[1]]) {
                setting::INITIAL_WINDOW_SIZE if self.max_message_len > value as usize => {
                    let max_message_len = self.max_message_len;
                    return Err(DecodeError(format!(
                        "a request of {max_message_len} bytes does not fit the server's stream \
                         window of {value}; lower --value-size"
                    )));
                }
                setting::HEADER_TABLE_SIZE => self.header_encoder.on_table_size(value),
                _ => {}
            }
        }
        put_frame_header(out, 0, frame::SETTINGS, frame::ACK, 0);

        match self.security.user.clone() {
            // Authenticate first. The connection becomes ready only when the response delivers the
            // token.
            Some((name, password)) if !self.is_ready && self.auth_call.is_none() => {
                let request = AuthenticateRequest {
                    name: name.as_str().into(),
                    password: password.as_str().into(),
                };
                let stream =
                    self.call(HeaderField::Authenticate, &request.encode_to_vec(), true, out);
                self.auth_call = Some((stream, Vec::new()));
            }
            Some(_) => {}
            None => self.is_ready = true,
        }
        Ok(())
    }

    fn on_authenticated(&mut self, code: i32, response: &[u8]) -> Result<(), DecodeError> {
        if code != 0 {
            let description = codes::describe(Protocol::Etcd, code).unwrap_or_default();
            return Err(DecodeError(format!(
                "the server refuses --user with code {code} ({description})"
            )));
        }

        let token = parse_token(response).ok_or_else(|| DecodeError("malformed token".into()))?;
        self.header_encoder.set_token(token);
        self.is_ready = true;
        Ok(())
    }
}

/// Extracts the token from an AuthenticateResponse that includes gRPC's five-byte prefix.
fn parse_token(response: &[u8]) -> Option<&[u8]> {
    fields(response.get(5..)?).find_map(|(field, value)| match value {
        Value::Bytes(token) if field == AuthenticateResponse::TOKEN => Some(token),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_wait_until_the_flow_control_window_opens() {
        let mut connection = GrpcConnection::new(&SecurityConfig::default(), 0);
        let mut out = Vec::new();
        let long_message = vec![b'v'; 40_000];
        connection.call(HeaderField::Put, &long_message, true, &mut out);
        out.clear();
        assert_eq!(connection.call(HeaderField::Put, &long_message, true, &mut out), 3);
        // This message would fit, but it must wait because its header block depends on the earlier
        // blocks.
        assert_eq!(connection.call(HeaderField::Put, b"short", true, &mut out), 5);
        assert!(out.is_empty());
        let mut window_update = Vec::new();
        put_window_update(&mut window_update, 0, 20_000);
        assert_eq!(connection.next_event(&mut &window_update[..], &mut out), Ok(None));
        let mut frames = Vec::new();
        let mut rest = &out[..];
        while let Some(frame) = parse_frame(rest).unwrap() {
            rest = &rest[frame::HEADER_BYTES + frame.body.len()..];
            frames.push((frame.stream, frame.kind, frame.flags & frame::END_STREAM != 0));
        }
        let header = frame::HEADERS;
        let data = frame::DATA;
        let long_frames = [(3, header, false), (3, data, false), (3, data, false), (3, data, true)];
        assert_eq!(frames, [&long_frames[..], &[(5, header, false), (5, data, true)]].concat());
    }
}
