//! One connection to etcd: gRPC calls over HTTP/2, as many at a time as the server's window has room for.
//!
//! It asks the server to keep no header table, so that answers can be decoded on their own.

use std::collections::VecDeque;

use crate::wire::access::Access;
use crate::wire::grpc::grpc_status;
use crate::wire::head::{Field, Heads};
use crate::wire::http2::{
    Frame, PREFACE, WINDOW_FIRST, WINDOW_MAX, frame, put_head, put_settings, put_window_update, setting,
    take_frame,
};
use crate::wire::protobuf::{Value, fields, put_field};
use crate::wire::{Malformed, codes};
use crate::words::Protocol;

/// Bytes received before the server's window is extended.
const REFILL_AT: u32 = 1 << 29;

pub struct Calls {
    access: Access,
    /// The length of the longest message.
    largest: usize,
    heads: Heads,
    /// The stream of the next call.
    pub next_stream: u32,
    pub ready: bool,
    /// The call that authenticates this client, and its answer so far.
    proof: Option<(u32, Vec<u8>)>,
    /// Bytes that may still be sent.
    window: i64,
    received: u32,
    /// Messages that wait for the window: their frames, and how many bytes of the window they need.
    waiting: VecDeque<(Vec<u8>, usize)>,
    message: Vec<u8>,
    /// The trailers of a successful call. The same bytes mean success again.
    success: Vec<u8>,
}

/// Input received for a call, with its stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Told<'a> {
    /// A part of its answers, each of which begins with a header of five bytes.
    Part(u32, &'a [u8]),
    /// It has ended, with this gRPC code.
    Ended(u32, i32),
    /// The server has reset it, with this HTTP/2 code.
    Reset(u32, i32),
}

impl Calls {
    pub fn new(access: &Access, largest: usize) -> Calls {
        Calls {
            access: access.clone(),
            largest,
            heads: Heads::new(access.tls.is_some()),
            next_stream: 1,
            ready: false,
            proof: None,
            window: i64::from(WINDOW_FIRST),
            received: 0,
            waiting: VecDeque::new(),
            message: Vec::new(),
            success: Vec::new(),
        }
    }

    /// Starts a new connection.
    pub fn hello(&mut self, out: &mut Vec<u8>) {
        *self = Calls::new(&self.access, self.largest);
        out.extend_from_slice(PREFACE);
        let settings = [
            (setting::HEADER_TABLE_SIZE, 0),
            (setting::ENABLE_PUSH, 0),
            (setting::INITIAL_WINDOW_SIZE, WINDOW_MAX),
        ];
        put_settings(out, &settings);
        put_window_update(out, 0, WINDOW_MAX - WINDOW_FIRST);
    }

    /// Begins a call with a message, and returns its stream. `last`: no more messages will follow.
    pub fn call(&mut self, path: Field, message: &[u8], last: bool, out: &mut Vec<u8>) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.heads.write(path);
        self.send(stream, true, message, last, out);
        stream
    }

    /// One more message on a call that stays open.
    pub fn more(&mut self, stream: u32, message: &[u8], out: &mut Vec<u8>) {
        self.send(stream, false, message, false, out);
    }

    fn send(&mut self, stream: u32, opens: bool, message: &[u8], last: bool, out: &mut Vec<u8>) {
        self.message.clear();
        self.message.push(0);
        self.message.extend_from_slice(&(message.len() as u32).to_be_bytes());
        self.message.extend_from_slice(message);
        let counted = self.message.len();
        // Header blocks must reach the server in the order in which they were encoded: messages behind a waiting one wait
        // as well.
        let waits = !self.waiting.is_empty() || self.window < counted as i64;
        let mut later = Vec::new();
        let out = if waits { &mut later } else { out };
        if opens {
            let block = self.heads.block();
            put_head(out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
            out.extend_from_slice(block);
        }
        let mut chunks = self.message.chunks(frame::SIZE_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let flags = if last && chunks.peek().is_none() { frame::END_STREAM } else { 0 };
            put_head(out, chunk.len(), frame::DATA, flags, stream);
            out.extend_from_slice(chunk);
        }
        if waits {
            self.waiting.push_back((later, counted));
        } else {
            self.window -= counted as i64;
        }
    }

    pub fn ping(&self, out: &mut Vec<u8>) {
        put_head(out, 8, frame::PING, 0, 0);
        out.extend_from_slice(b"loadgen.");
    }

    /// Takes the next event of a call off the front of `input`. Frames that concern the connection itself are answered
    /// into `out`.
    pub fn take<'a>(
        &mut self,
        input: &mut &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Told<'a>>, Malformed> {
        while let Some(frame) = take_frame(input)? {
            *input = &input[frame::HEAD + frame.body.len()..];
            let told = self.on_frame(&frame, out)?;
            if told.is_some() {
                return Ok(told);
            }
        }
        Ok(None)
    }

    fn on_frame<'a>(&mut self, frame: &Frame<'a>, out: &mut Vec<u8>) -> Result<Option<Told<'a>>, Malformed> {
        let broken = || Malformed("header blocks in several frames are not understood".into());
        match frame.kind {
            frame::DATA => {
                self.received += frame.body.len() as u32;
                if self.received >= REFILL_AT {
                    put_window_update(out, 0, self.received);
                    self.received = 0;
                }
                match &mut self.proof {
                    Some((stream, token)) if *stream == frame.stream => {
                        token.extend_from_slice(frame.content()?)
                    }
                    _ => return Ok(Some(Told::Part(frame.stream, frame.content()?))),
                }
            }
            frame::HEADERS if frame.flags & frame::END_HEADERS == 0 => return Err(broken()),
            // Without END_STREAM this is the head of an answer. The status is in the trailers.
            frame::HEADERS if frame.flags & frame::END_STREAM != 0 => {
                let block = frame.content()?;
                let code = if block == self.success { 0 } else { grpc_status(block)? };
                if code == 0 && self.success.is_empty() {
                    self.success.extend_from_slice(block);
                }
                match self.proof.take_if(|(stream, _)| *stream == frame.stream) {
                    Some((_, answer)) => self.on_proven(code, &answer)?,
                    None => return Ok(Some(Told::Ended(frame.stream, code))),
                }
            }
            frame::RST_STREAM => return Ok(Some(Told::Reset(frame.stream, frame.word(0)? as i32))),
            frame::SETTINGS if frame.flags & frame::ACK == 0 => self.on_settings(frame, out)?,
            frame::PING if frame.flags & frame::ACK == 0 => {
                put_head(out, frame.body.len(), frame::PING, frame::ACK, 0);
                out.extend_from_slice(frame.body);
            }
            frame::GOAWAY => {
                let text = String::from_utf8_lossy(frame.body.get(8..).unwrap_or_default()).into_owned();
                return Err(Malformed(format!(
                    "the server ends the connection, code {} {text}",
                    frame.word(4)?
                )));
            }
            frame::WINDOW_UPDATE if frame.stream == 0 => {
                self.window += i64::from(frame.word(0)?);
                while let Some((frames, counted)) = self.waiting.front()
                    && self.window >= *counted as i64
                {
                    self.window -= *counted as i64;
                    out.extend_from_slice(frames);
                    self.waiting.pop_front();
                }
            }
            frame::CONTINUATION => return Err(broken()),
            _ => {}
        }
        Ok(None)
    }

    fn on_settings(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<(), Malformed> {
        for entry in frame.body.chunks_exact(6) {
            let value = u32::from_be_bytes([entry[2], entry[3], entry[4], entry[5]]);
            match u16::from_be_bytes([entry[0], entry[1]]) {
                setting::INITIAL_WINDOW_SIZE if self.largest > value as usize => {
                    let largest = self.largest;
                    return Err(Malformed(format!(
                        "a request of {largest} bytes does not fit the server's stream window of {value}; take smaller values"
                    )));
                }
                setting::HEADER_TABLE_SIZE => self.heads.on_table(value),
                _ => {}
            }
        }
        put_head(out, 0, frame::SETTINGS, frame::ACK, 0);
        match self.access.user.clone() {
            // Requests are sent once the token is there.
            Some((name, password)) if !self.ready && self.proof.is_none() => {
                let stream = self.call(Field::Authenticate, &credentials(&name, &password), true, out);
                self.proof = Some((stream, Vec::new()));
            }
            Some(_) => {}
            None => self.ready = true,
        }
        Ok(())
    }

    fn on_proven(&mut self, code: i32, answer: &[u8]) -> Result<(), Malformed> {
        if code != 0 {
            let word = codes::word(Protocol::Etcd, code).unwrap_or_default();
            return Err(Malformed(format!("the server refuses --user with code {code} ({word})")));
        }
        let token = token_of(answer).ok_or_else(|| Malformed("a token that does not parse".into()))?;
        self.heads.prove(token);
        self.ready = true;
        Ok(())
    }
}

/// The message that asks for a token.
fn credentials(name: &str, password: &str) -> Vec<u8> {
    let mut message = Vec::new();
    put_field(&mut message, 1, name.as_bytes());
    put_field(&mut message, 2, password.as_bytes());
    message
}

/// The token in the answer, behind its five bytes of head.
fn token_of(answer: &[u8]) -> Option<&[u8]> {
    fields(answer.get(5..)?).find_map(|(field, value)| match value {
        Value::Bytes(token) if field == 2 => Some(token),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_window_holds_messages_back_until_it_opens() {
        let (mut calls, mut out) = (Calls::new(&Access::default(), 0), Vec::new());
        let long = vec![b'v'; 40_000];
        calls.call(Field::Put, &long, true, &mut out);
        out.clear();
        assert_eq!(calls.call(Field::Put, &long, true, &mut out), 3);
        // It would fit, but its header block refers to earlier ones.
        assert_eq!(calls.call(Field::Put, b"short", true, &mut out), 5);
        assert!(out.is_empty());
        let mut update = Vec::new();
        put_window_update(&mut update, 0, 20_000);
        assert_eq!(calls.take(&mut &update[..], &mut out), Ok(None));
        let mut streams = Vec::new();
        let mut rest = &out[..];
        while let Some(frame) = take_frame(rest).unwrap() {
            rest = &rest[frame::HEAD + frame.body.len()..];
            streams.push((frame.stream, frame.kind, frame.flags & frame::END_STREAM != 0));
        }
        let (head, data) = (frame::HEADERS, frame::DATA);
        let long = [(3, head, false), (3, data, false), (3, data, false), (3, data, true)];
        assert_eq!(streams, [&long[..], &[(5, head, false), (5, data, true)]].concat());
    }
}
