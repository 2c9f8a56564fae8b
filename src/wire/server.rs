//! The server side of an HTTP/2 connection: streams, flow control and buffered output.
//!
//! Input is processed even while output is blocked, so PING and WINDOW_UPDATE frames are never delayed. Output that exceeds the
//! client's windows is buffered in its stream.

mod memory;

use std::borrow::Cow;

pub use memory::Memory;
use memory::Meter;
use quorate_base::planted::{self, Bug};

use super::Malformed;
use super::hpack::Decoder;
use super::http2::{
    Frame, PREFACE, WINDOW_FIRST, WINDOW_MAX, error, frame, head, put_goaway, put_head, put_reset,
    put_settings, put_window_update, setting, take_frame,
};

/// The receive windows of a stream and of the connection.
const STREAM_WINDOW: u32 = 4 << 20;
const WINDOW: u32 = 16 << 20;
/// A window update is sent after this many bytes.
const REFILL: i64 = 1 << 20;
/// The maximum number of concurrent streams. Some clients keep hundreds open permanently.
pub const STREAMS_MAX: usize = 10_000;
/// The maximum size of a header block that spans several frames.
const BLOCK_MAX: usize = 64 << 10;
/// The largest frame written, even if the client accepts larger ones.
const FRAME_MAX: usize = 64 << 10;
/// How often a client may force a scan of all streams in `Server::set_windows`. Ordinary clients never cause one.
const SEARCHES_MAX: u32 = 100;

/// Collects the headers of a request.
pub trait Head: Default {
    fn take(&mut self, name: &[u8], value: &[u8]);
}

/// An event that [`Server::next`] reports to its caller.
#[derive(Debug)]
pub enum Event<'a, H> {
    /// The next frame is incomplete and needs at least this many bytes of input.
    Need(usize),
    /// A new stream: call [`Server::open`]. `end` is true if the request has no body.
    Request { stream: u32, head: H, end: bool },
    /// Data on an open stream.
    Content { stream: u32, bytes: &'a [u8], end: bool },
    /// The client has reset a stream: call [`Server::close`].
    Reset { stream: u32 },
    /// A send window may have grown: call [`Server::pump`].
    Window,
    /// A stream was refused because of [`Server::streams_max`].
    Refused,
}

/// A connection error. The connection must close.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    code: u32,
    pub why: Cow<'static, str>,
}

fn fault(code: u32, why: &'static str) -> Fault {
    Fault { code, why: why.into() }
}

const TOO_WIDE: Fault =
    Fault { code: error::FLOW_CONTROL_ERROR, why: Cow::Borrowed("a window exceeds 2 GiB") };

impl From<Malformed> for Fault {
    fn from(Malformed(why): Malformed) -> Fault {
        Fault { code: error::PROTOCOL_ERROR, why: why.into() }
    }
}

pub struct Server<C> {
    /// The most open streams. Set it before the first frame.
    pub streams_max: usize,
    decoder: Decoder,
    /// Sorted by id. A closed stream leaves a tombstone, which is removed later.
    streams: Vec<Stream<C>>,
    closed: usize,
    newest: u32,
    greeted: bool,
    /// A header block that awaits CONTINUATION frames.
    block: Option<Block>,
    /// The connection's send window, and the initial send window of a stream.
    window: i64,
    stream_window: i64,
    /// An upper bound on the `extra` of all streams.
    extra_max: i64,
    searches: u32,
    frame_max: usize,
    /// The connection's receive window, and the credit not yet returned to the client.
    allowed: i64,
    taken: i64,
    /// The number of streams with buffered output, the total size of that output, and the stream to serve next.
    waiting: usize,
    unsent: usize,
    next: u32,
    meter: Meter,
}

struct Block {
    stream: u32,
    end: bool,
    bytes: Vec<u8>,
}

struct Stream<C> {
    id: u32,
    /// `None` in a tombstone.
    call: Option<C>,
    /// The stream's send window minus `Server::stream_window`. Storing the difference lets a new initial window size apply to all
    /// streams in constant time.
    extra: i64,
    /// Buffered output. The first `sent` bytes have been written.
    content: Vec<u8>,
    sent: usize,
    /// The trailers to send after the buffered output.
    last: Option<Vec<u8>>,
    /// Whether the client has half-closed the stream.
    heard: bool,
    taken: i64,
    measured: Option<Memory>,
}

impl<C> Stream<C> {
    fn new(id: u32, call: Option<C>, heard: bool) -> Stream<C> {
        Stream {
            id,
            call,
            extra: 0,
            content: Vec::new(),
            sent: 0,
            last: None,
            heard,
            taken: 0,
            measured: None,
        }
    }

    fn unsent(&self) -> usize {
        self.content.len() - self.sent
    }
}

impl<C> Default for Server<C> {
    fn default() -> Server<C> {
        Server {
            streams_max: STREAMS_MAX,
            decoder: Decoder::default(),
            streams: Vec::new(),
            closed: 0,
            newest: 0,
            greeted: false,
            block: None,
            window: i64::from(WINDOW_FIRST),
            stream_window: i64::from(WINDOW_FIRST),
            extra_max: 0,
            searches: 0,
            frame_max: frame::SIZE_MAX,
            allowed: i64::from(WINDOW),
            taken: 0,
            waiting: 0,
            unsent: 0,
            next: 0,
            meter: Meter::default(),
        }
    }
}

impl<C> Server<C> {
    /// Consumes frames from `input` until one yields an event. Writes acknowledgements and window updates to `out`.
    pub fn next<'a, H: Head>(
        &mut self,
        input: &mut &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<Event<'a, H>, Fault> {
        if !self.greeted {
            let known = input.len().min(PREFACE.len());
            if input[..known] != PREFACE[..known] {
                return Err(fault(error::PROTOCOL_ERROR, "invalid HTTP/2 connection preface"));
            }
            if known < PREFACE.len() {
                return Ok(Event::Need(PREFACE.len()));
            }
            *input = &input[known..];
            self.greeted = true;
            let streams = (setting::MAX_CONCURRENT_STREAMS, self.streams_max as u32);
            put_settings(out, &[(setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW), streams]);
            put_window_update(out, 0, WINDOW - WINDOW_FIRST);
        }
        loop {
            let Some(found) = take_frame(input)? else {
                let length =
                    input.first_chunk::<3>().map_or(0, |l| u32::from_be_bytes([0, l[0], l[1], l[2]]));
                return Ok(Event::Need(frame::HEAD + length as usize));
            };
            *input = &input[frame::HEAD + found.body.len()..];
            if let Some(event) = self.on_frame(found, out)? {
                return Ok(event);
            }
        }
    }

    fn on_frame<'a, H: Head>(
        &mut self,
        found: Frame<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Event<'a, H>>, Fault> {
        let Frame { kind, flags, stream, body } = found;
        if self.block.is_some() && kind != frame::CONTINUATION {
            return Err(fault(error::PROTOCOL_ERROR, "a header block is interrupted"));
        }
        match kind {
            frame::HEADERS => {
                if stream % 2 == 0 {
                    return Err(fault(error::PROTOCOL_ERROR, "client stream ids must be odd"));
                }
                let (end, bytes) = (flags & frame::END_STREAM != 0, found.content()?);
                if flags & frame::END_HEADERS != 0 {
                    return self.on_headers(stream, end, bytes, out);
                }
                self.block = Some(Block { stream, end, bytes: bytes.to_vec() });
            }
            frame::CONTINUATION => {
                let block = self.block.as_mut().filter(|block| block.stream == stream);
                let block = block.ok_or_else(|| fault(error::PROTOCOL_ERROR, "unexpected CONTINUATION"))?;
                if block.bytes.len() + body.len() > BLOCK_MAX {
                    return Err(fault(error::ENHANCE_YOUR_CALM, "the headers are too large"));
                }
                block.bytes.extend_from_slice(body);
                if flags & frame::END_HEADERS != 0 {
                    let Block { stream, end, bytes } = self.block.take().expect("just looked");
                    return self.on_headers(stream, end, &bytes, out);
                }
            }
            frame::DATA => return self.on_content(found, out),
            frame::RST_STREAM => {
                found.word(0)?;
                return Ok(self.at(stream).map(|_| Event::Reset { stream }));
            }
            frame::SETTINGS if flags & frame::ACK == 0 => {
                self.on_settings(body)?;
                put_head(out, 0, frame::SETTINGS, frame::ACK, 0);
                return Ok(Some(Event::Window));
            }
            frame::PING if body.len() != 8 => {
                return Err(fault(error::FRAME_SIZE_ERROR, "a PING must have eight bytes"));
            }
            frame::PING if flags & frame::ACK == 0 => {
                put_head(out, 8, frame::PING, frame::ACK, 0);
                out.extend_from_slice(body);
            }
            frame::WINDOW_UPDATE => {
                let more = i64::from(found.word(0)? & WINDOW_MAX);
                let window = match self.at(stream) {
                    _ if stream == 0 => {
                        self.window += more;
                        self.window
                    }
                    Some(at) => {
                        self.streams[at].extra += more;
                        self.extra_max = self.extra_max.max(self.streams[at].extra);
                        self.stream_window + self.streams[at].extra
                    }
                    None => return Ok(None),
                };
                if window > i64::from(WINDOW_MAX) {
                    return Err(TOO_WIDE);
                }
                return Ok((self.waiting > 0).then_some(Event::Window));
            }
            _ => {} // Ignore acknowledgements, PRIORITY, GOAWAY and unknown frame types.
        }
        Ok(None)
    }

    fn on_headers<'a, H: Head>(
        &mut self,
        stream: u32,
        end: bool,
        block: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Event<'a, H>>, Fault> {
        let mut head = H::default();
        let read = self.decoder.decode(block, |name, value| head.take(name, value));
        read.map_err(|Malformed(why)| Fault { code: error::COMPRESSION_ERROR, why: why.into() })?;
        if stream > self.newest {
            self.newest = stream;
            if self.streams.len() - self.closed >= self.streams_max {
                put_reset(out, stream, error::REFUSED_STREAM);
                return Ok(Some(Event::Refused));
            }
            return Ok(Some(Event::Request { stream, head, end }));
        }
        // Request trailers. They matter only because they end the stream.
        Ok(self.at(stream).filter(|_| end).map(|at| {
            self.streams[at].heard = true;
            Event::Content { stream, bytes: &[], end: true }
        }))
    }

    fn on_content<'a, H>(
        &mut self,
        found: Frame<'a>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Event<'a, H>>, Fault> {
        let length = found.body.len() as i64;
        self.allowed -= length;
        if self.allowed < 0 {
            return Err(fault(error::FLOW_CONTROL_ERROR, "DATA exceeds the flow-control window"));
        }
        self.give(length, out);
        let (stream, end) = (found.stream, found.flags & frame::END_STREAM != 0);
        if stream == 0 || stream > self.newest {
            return Err(fault(error::PROTOCOL_ERROR, "DATA on a stream that was never opened"));
        }
        let bytes = match (found.flags & frame::PADDED, found.body) {
            (0, body) => body,
            (_, body) => {
                let pad = body.first().map_or(0, |pad| usize::from(*pad));
                let end = body.len().checked_sub(pad).filter(|end| *end > 0);
                &body[1..end.ok_or_else(|| fault(error::PROTOCOL_ERROR, "padding exceeds the frame"))?]
            }
        };
        let Some(at) = self.at(stream) else { return Ok(None) }; // The data was in flight when the stream closed.
        let its = &mut self.streams[at];
        if std::mem::replace(&mut its.heard, end) {
            return Err(fault(error::STREAM_CLOSED, "DATA after the end of a stream"));
        }
        its.taken += length;
        if its.taken > REFILL && !end {
            put_window_update(out, stream, std::mem::take(&mut its.taken) as u32);
        }
        Ok(Some(Event::Content { stream, bytes, end }))
    }

    fn on_settings(&mut self, body: &[u8]) -> Result<(), Fault> {
        let (all, []) = body.as_chunks::<6>() else {
            return Err(fault(error::FRAME_SIZE_ERROR, "invalid length of SETTINGS"));
        };
        for [a, b, value @ ..] in all {
            let value = u32::from_be_bytes(*value);
            match u16::from_be_bytes([*a, *b]) {
                setting::INITIAL_WINDOW_SIZE => self.set_windows(i64::from(value))?,
                setting::MAX_FRAME_SIZE if (value as usize) < frame::SIZE_MAX => {
                    return Err(fault(error::PROTOCOL_ERROR, "MAX_FRAME_SIZE is below 16384"));
                }
                setting::MAX_FRAME_SIZE => self.frame_max = (value as usize).min(FRAME_MAX),
                _ => {} // The table size is irrelevant: the encoder uses no dynamic table.
            }
        }
        Ok(())
    }

    /// Sets the initial window size, unless a stream's window would overflow. Scans the streams only if `extra_max` cannot rule
    /// that out.
    fn set_windows(&mut self, value: i64) -> Result<(), Fault> {
        if planted::is(Bug::WindowPerStream) {
            self.extra_max = self.streams.iter().fold(0, |most, stream| most.max(stream.extra));
        }
        let most = i64::from(WINDOW_MAX);
        if value <= most && value + self.extra_max > most {
            self.searches += 1;
            if self.searches > SEARCHES_MAX {
                return Err(fault(error::ENHANCE_YOUR_CALM, "too many changes of the initial window size"));
            }
            self.extra_max = self.streams.iter().map(|stream| stream.extra).max().unwrap_or(0).max(0);
        }
        if value + self.extra_max > most {
            return Err(TOO_WIDE);
        }
        self.stream_window = value;
        Ok(())
    }

    /// Returns flow-control credit for processed data.
    fn give(&mut self, bytes: i64, out: &mut Vec<u8>) {
        self.taken += bytes;
        if self.taken > REFILL {
            self.allowed += self.taken;
            put_window_update(out, 0, std::mem::take(&mut self.taken) as u32);
        }
    }

    /// Applies backpressure: withholds the credit for `bytes` of data until [`Server::release`] returns it.
    pub fn withhold(&mut self, bytes: usize) {
        self.taken -= bytes as i64;
    }

    pub fn release(&mut self, bytes: usize, out: &mut Vec<u8>) {
        self.give(bytes as i64, out);
    }

    fn at(&self, stream: u32) -> Option<usize> {
        let found = self.streams.binary_search_by_key(&stream, |stream| stream.id).ok();
        found.filter(|at| self.streams[*at].call.is_some())
    }

    /// Replaces a stream with a tombstone. Shifting the later streams would make mass resets take quadratic time.
    fn take_out(&mut self, at: usize) -> Stream<C> {
        self.meter.touch(&mut self.streams[at]);
        let closed = Stream::new(self.streams[at].id, None, true);
        let stream = std::mem::replace(&mut self.streams[at], closed);
        self.closed += 1;
        while self.streams.pop_if(|last| last.call.is_none()).is_some() {
            self.closed -= 1;
        }
        stream
    }

    /// Accepts the stream of an [`Event::Request`] and attaches the caller's state to it.
    pub fn open(&mut self, id: u32, end: bool, call: C) {
        if self.closed > self.streams.len() / 2 {
            self.streams.retain(|stream| stream.call.is_some());
            self.closed = 0;
        }
        self.streams.push(Stream::new(id, Some(call), end));
        self.meter.changed.push(id);
    }

    pub fn call(&mut self, stream: u32) -> Option<&mut C> {
        let at = self.at(stream)?;
        self.meter.touch(&mut self.streams[at]);
        self.streams[at].call.as_mut()
    }

    /// All calls. [`Server::memory`] does not notice changes that are made this way.
    pub fn calls(&mut self) -> impl Iterator<Item = (u32, &mut C)> {
        self.streams.iter_mut().filter_map(|stream| Some((stream.id, stream.call.as_mut()?)))
    }

    /// Removes a stream and discards its buffered output.
    pub fn close(&mut self, stream: u32) -> Option<C> {
        let stream = self.take_out(self.at(stream)?);
        if stream.unsent() > 0 {
            (self.waiting, self.unsent) = (self.waiting - 1, self.unsent - stream.unsent());
        }
        stream.call
    }

    /// Removes a stream and tells the client that its response is cancelled.
    pub fn cancel(&mut self, stream: u32, out: &mut Vec<u8>) {
        if self.close(stream).is_some() {
            put_reset(out, stream, error::CANCEL);
        }
    }

    /// The size of a stream's buffered output.
    pub fn unsent_of(&self, stream: u32) -> usize {
        self.at(stream).map_or(0, |at| self.streams[at].unsent())
    }

    pub fn unsent(&self) -> usize {
        self.unsent
    }

    /// Whether the stream's response is complete but still buffered.
    pub fn is_answered(&self, stream: u32) -> bool {
        self.at(stream).is_some_and(|at| self.streams[at].last.is_some())
    }

    /// Writes the headers of a response.
    pub fn begin(&mut self, stream: u32, headers: &[u8], out: &mut Vec<u8>) {
        put_head(out, headers.len(), frame::HEADERS, frame::END_HEADERS, stream);
        out.extend_from_slice(headers);
    }

    /// Sends the data that `write` appends on an open stream. Data beyond the send windows or beyond `room` bytes is buffered.
    pub fn send(&mut self, stream: u32, room: usize, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let Some(at) = self.at(stream) else { return };
        let its = &mut self.streams[at];
        self.meter.touch(its);
        if its.unsent() > 0 {
            let before = its.content.len();
            write(&mut its.content);
            self.unsent += its.content.len() - before;
            return;
        }
        let start = out.len();
        put_head(out, 0, frame::DATA, 0, stream);
        write(out);
        let length = out.len() - start - frame::HEAD;
        let open = (self.window.min(self.stream_window + its.extra).max(0) as usize).min(room);
        if length <= open {
            split(out, start, self.frame_max, stream);
            (self.window, its.extra) = (self.window - length as i64, its.extra - length as i64);
            return;
        }
        its.content.extend_from_slice(&out[start + frame::HEAD..]);
        out.truncate(start);
        (self.waiting, self.unsent) = (self.waiting + 1, self.unsent + length);
        self.pump_one(at, room, out);
    }

    /// Ends a stream after its buffered output, with `trailers` unless they are empty.
    pub fn finish(&mut self, stream: u32, trailers: &[u8], out: &mut Vec<u8>) {
        let Some(at) = self.at(stream) else { return };
        if self.streams[at].unsent() > 0 {
            self.streams[at].last = Some(trailers.to_vec());
        } else {
            self.end(at, trailers, out);
        }
    }

    fn end(&mut self, at: usize, trailers: &[u8], out: &mut Vec<u8>) {
        let stream = self.take_out(at);
        match trailers {
            [] => put_head(out, 0, frame::DATA, frame::END_STREAM, stream.id),
            _ => {
                let flags = frame::END_HEADERS | frame::END_STREAM;
                put_head(out, trailers.len(), frame::HEADERS, flags, stream.id);
                out.extend_from_slice(trailers);
            }
        }
        if !stream.heard {
            put_reset(out, stream.id, error::NO_ERROR); // Stops the rest of the request.
        }
    }

    /// Sends buffered output in round-robin order, within the send windows and `room`. Returns true if `room` was the limit.
    pub fn pump(&mut self, room: usize, out: &mut Vec<u8>) -> bool {
        let most = out.len().saturating_add(room);
        let mut at = self.streams.partition_point(|stream| stream.id < self.next);
        for _ in 0..self.streams.len() {
            if self.waiting == 0 || self.window <= 0 {
                return false;
            }
            at = if at < self.streams.len() { at } else { 0 };
            if self.streams[at].unsent() > 0 {
                if out.len() >= most {
                    self.next = self.streams[at].id;
                    return true;
                }
                self.pump_one(at, most - out.len(), out);
            }
            at += 1;
        }
        self.waiting > 0 && out.len() >= most
    }

    fn pump_one(&mut self, at: usize, mut room: usize, out: &mut Vec<u8>) {
        let its = &mut self.streams[at];
        while its.unsent() > 0 {
            let window = self.window.min(self.stream_window + its.extra).max(0) as usize;
            let length = its.unsent().min(window).min(self.frame_max).min(room);
            if length == 0 {
                break;
            }
            put_head(out, length, frame::DATA, 0, its.id);
            out.extend_from_slice(&its.content[its.sent..its.sent + length]);
            its.sent += length;
            self.unsent -= length;
            room -= length;
            (self.window, its.extra) = (self.window - length as i64, its.extra - length as i64);
        }
        if its.unsent() > 0 {
            if its.sent > its.content.len() / 2 {
                its.content.drain(..std::mem::take(&mut its.sent));
            }
            return;
        }
        self.meter.touch(its);
        (its.content, its.sent) = (Vec::new(), 0);
        self.waiting -= 1;
        if let Some(trailers) = its.last.take() {
            self.end(at, &trailers, out);
        }
    }

    /// Writes the GOAWAY frame for a connection error.
    pub fn say_goodbye(&self, fault: &Fault, out: &mut Vec<u8>) {
        put_goaway(out, self.newest, fault.code, fault.why.as_bytes());
    }
}

/// Splits the DATA frame at `out[start..]` in place into frames of at most `most` bytes.
fn split(out: &mut Vec<u8>, start: usize, most: usize, stream: u32) {
    let content = start + frame::HEAD;
    let length = out.len() - content;
    let others = length.saturating_sub(1) / most;
    out.resize(out.len() + others * frame::HEAD, 0);
    for nth in (0..=others).rev() {
        let (from, size) = (content + nth * most, most.min(length - nth * most));
        let to = from + nth * frame::HEAD;
        out.copy_within(from..from + size, to);
        out[to - frame::HEAD..to].copy_from_slice(&head(size, frame::DATA, 0, stream));
    }
}

#[cfg(test)]
mod tests;
