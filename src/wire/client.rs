//! A gRPC client without I/O, for the mover, tools, tests and the simulator. Its users consume all input at once, so it grants
//! the server the largest flow-control windows.

use std::collections::{BTreeMap, VecDeque};

use super::hpack::{self, Decoder};
use super::http2::{
    PREFACE, WINDOW_FIRST, WINDOW_MAX, error, frame, put_head, put_reset, put_settings, put_window_update,
    setting, take_frame,
};

#[derive(Debug)]
pub enum Heard {
    /// The server's settings have arrived.
    Ready,
    Message(u32, Vec<u8>),
    /// A call has ended: its stream, status code and status text.
    Ended(u32, u8, String),
}

/// The status code reported for a stream that the server has reset: UNAVAILABLE.
const RESET: u8 = 14;

#[derive(Default)]
struct Call {
    /// The incomplete message, and the bytes received since the last window update.
    input: Vec<u8>,
    taken: u32,
    window: i64,
    /// Framed messages that wait for a window, and whether the stream ends after them.
    output: VecDeque<u8>,
    ends: bool,
}

#[derive(Default)]
pub struct Grpc {
    inbox: Vec<u8>,
    headers: Decoder,
    next: u32,
    calls: BTreeMap<u32, Call>,
    /// The connection's send window, and that of a new stream.
    window: i64,
    first_window: i64,
    /// The streams with queued bytes, in the order in which they are sent.
    queued: VecDeque<u32>,
    /// The server's limit on open calls.
    calls_max: usize,
    /// Whether calls ask to be ended if the server has no leader.
    pub needs_leader: bool,
    /// The bytes received since the last window update for the connection.
    taken: u32,
    /// The auth token to send with each call, unless empty.
    pub token: Vec<u8>,
    /// The `:authority` to send with each call, unless empty.
    pub authority: String,
    /// The `grpc-timeout` to send with each call, unless empty. For example, `500m` is half a second.
    pub timeout: String,
}

/// A window update is sent after this many bytes.
const REFILL: u32 = 1 << 30;

impl Grpc {
    pub fn connect(&mut self) -> Vec<u8> {
        let (token, authority) = (std::mem::take(&mut self.token), std::mem::take(&mut self.authority));
        let window = WINDOW_FIRST.into();
        *self = Grpc {
            next: 1,
            window,
            first_window: window,
            calls_max: usize::MAX,
            token,
            authority,
            ..Grpc::default()
        };
        let mut out = PREFACE.to_vec();
        put_settings(&mut out, &[(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX)]);
        put_window_update(&mut out, 0, WINDOW_MAX - WINDOW_FIRST);
        out
    }

    pub fn has_room(&self, bytes: usize) -> bool {
        self.window > bytes as i64 + 100
    }

    /// Whether the server accepts another call on this connection.
    pub fn may_begin(&self) -> bool {
        self.calls.len() < self.calls_max && self.next < WINDOW_MAX
    }

    /// Starts a call by writing its headers. Returns its stream id.
    pub fn begin(&mut self, out: &mut Vec<u8>, path: &str) -> u32 {
        let stream = self.next;
        self.next += 2;
        let mut block = vec![0x83, 0x86]; // POST over http.
        if !self.authority.is_empty() {
            hpack::put(&mut block, (1, b""), self.authority.as_bytes());
        }
        hpack::put(&mut block, (4, b""), path.as_bytes());
        hpack::put(&mut block, (31, b""), b"application/grpc");
        if !self.token.is_empty() {
            hpack::put(&mut block, (0, b"token"), &self.token);
        }
        if self.needs_leader {
            hpack::put(&mut block, (0, b"hasleader"), b"true");
        }
        if !self.timeout.is_empty() {
            hpack::put(&mut block, (0, b"grpc-timeout"), self.timeout.as_bytes());
        }
        put_head(out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
        out.extend_from_slice(&block);
        self.calls.insert(stream, Call { window: self.first_window, ..Call::default() });
        stream
    }

    /// Writes a message at once. The caller must respect the windows: see `has_room` and `send`.
    pub fn say(&mut self, out: &mut Vec<u8>, stream: u32, message: &[u8], is_last: bool) {
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let count = framed.len().div_ceil(frame::SIZE_MAX);
        self.window -= framed.len() as i64;
        for (at, part) in framed.chunks(frame::SIZE_MAX).enumerate() {
            let ends = is_last && at + 1 == count;
            put_head(out, part.len(), frame::DATA, u8::from(ends) * frame::END_STREAM, stream);
            out.extend_from_slice(part);
        }
    }

    /// Sends all messages of a call as fast as flow control allows. `hear` writes the rest. `ends` closes the sending side.
    pub fn send(&mut self, out: &mut Vec<u8>, stream: u32, messages: &[impl AsRef<[u8]>], ends: bool) {
        let Some(call) = self.calls.get_mut(&stream) else { return };
        for message in messages.iter().map(AsRef::as_ref) {
            call.output.push_back(0);
            call.output.extend((message.len() as u32).to_be_bytes());
            call.output.extend(message);
        }
        call.ends = ends;
        self.queued.push_back(stream);
        self.flush(out);
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        self.queued.retain(|stream| {
            let Some(call) = self.calls.get_mut(stream) else { return false };
            while !call.output.is_empty() && self.window.min(call.window) > 0 {
                let size = call.output.len().min(frame::SIZE_MAX).min(self.window.min(call.window) as usize);
                let ends = call.ends && size == call.output.len();
                put_head(out, size, frame::DATA, u8::from(ends) * frame::END_STREAM, *stream);
                out.extend_from_slice(&call.output.make_contiguous()[..size]);
                call.output.drain(..size);
                self.window -= size as i64;
                call.window -= size as i64;
            }
            !call.output.is_empty()
        });
    }

    /// The received bytes of a call's incomplete message.
    pub fn buffered(&self, stream: u32) -> usize {
        self.calls.get(&stream).map_or(0, |call| call.input.len())
    }

    /// Cancels a call, unless it has ended.
    pub fn cancel(&mut self, out: &mut Vec<u8>, stream: u32) {
        if self.calls.remove(&stream).is_some() {
            put_reset(out, stream, error::CANCEL);
        }
    }

    fn take_settings(&mut self, body: &[u8]) {
        for &[a, b, value @ ..] in body.as_chunks::<6>().0 {
            let value = u32::from_be_bytes(value);
            match u16::from_be_bytes([a, b]) {
                setting::MAX_CONCURRENT_STREAMS => self.calls_max = value as usize,
                setting::INITIAL_WINDOW_SIZE => {
                    let more = i64::from(value) - std::mem::replace(&mut self.first_window, value.into());
                    self.calls.values_mut().for_each(|call| call.window += more);
                }
                _ => {}
            }
        }
    }

    pub fn call(&mut self, out: &mut Vec<u8>, path: &str, message: &[u8]) -> u32 {
        let stream = self.begin(out, path);
        self.say(out, stream, message, true);
        stream
    }

    pub fn hear(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Vec<Heard>, String> {
        self.inbox.extend_from_slice(bytes);
        let (inbox, mut heard) = (std::mem::take(&mut self.inbox), Vec::new());
        let mut rest = &inbox[..];
        while let Some(found) = take_frame(rest).map_err(|why| why.0)? {
            rest = &rest[frame::HEAD + found.body.len()..];
            let (stream, ends) = (found.stream, found.flags & frame::END_STREAM != 0);
            match found.kind {
                frame::SETTINGS if found.flags & frame::ACK == 0 => {
                    put_head(out, 0, frame::SETTINGS, frame::ACK, 0);
                    self.take_settings(found.body);
                    heard.push(Heard::Ready);
                }
                frame::PING if found.flags & frame::ACK == 0 => {
                    put_head(out, found.body.len(), frame::PING, frame::ACK, 0);
                    out.extend_from_slice(found.body);
                }
                frame::WINDOW_UPDATE if stream == 0 => {
                    self.window += i64::from(found.word(0).map_err(|why| why.0)?);
                }
                frame::WINDOW_UPDATE => {
                    let more = i64::from(found.word(0).map_err(|why| why.0)?);
                    self.calls.entry(stream).and_modify(|call| call.window += more);
                }
                frame::RST_STREAM if self.calls.remove(&stream).is_some() => {
                    heard.push(Heard::Ended(stream, RESET, "reset".into()));
                }
                frame::GOAWAY => {
                    return Err(format!("the server sent GOAWAY: {}", found.body.escape_ascii()));
                }
                frame::HEADERS => {
                    let (mut code, mut text) = (None, String::new());
                    let each = |name: &[u8], value: &[u8]| match name {
                        b"grpc-status" => {
                            code = std::str::from_utf8(value).ok().and_then(|code| code.parse().ok())
                        }
                        b"grpc-message" => text = String::from_utf8_lossy(value).into_owned(),
                        _ => {}
                    };
                    let block = found.content().map_err(|why| why.0)?;
                    self.headers.decode(block, each).map_err(|why| why.0)?;
                    if ends && self.calls.remove(&stream).is_some() {
                        let code = code.ok_or("a call ended without grpc-status")?;
                        heard.push(Heard::Ended(stream, code, text));
                    }
                }
                frame::DATA => {
                    refill(out, 0, &mut self.taken, found.body.len());
                    let Some(Call { input: call, taken, .. }) = self.calls.get_mut(&stream) else { continue };
                    refill(out, stream, taken, found.body.len());
                    call.extend_from_slice(found.content().map_err(|why| why.0)?);
                    while let Some((head, body)) = call.split_first_chunk::<5>() {
                        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
                        let Some(message) = body.get(..length) else { break };
                        heard.push(Heard::Message(stream, message.to_vec()));
                        call.drain(..5 + length);
                    }
                }
                _ => {}
            }
        }
        self.inbox = rest.to_vec();
        self.flush(out);
        Ok(heard)
    }
}

/// Accounts for received bytes, and writes a window update if one is due.
fn refill(out: &mut Vec<u8>, stream: u32, taken: &mut u32, bytes: usize) {
    *taken += bytes as u32;
    if *taken >= REFILL {
        put_window_update(out, stream, std::mem::take(taken));
    }
}
