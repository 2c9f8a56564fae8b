//! Follows an HTTP/2 connection to etcd.

use std::collections::BTreeMap;

use quorate_codecs::DecodeError;
use quorate_codecs::hpack::Decoder;
use quorate_codecs::http2::{Frame, PREFACE, WINDOW_MAX, frame};

use super::calls::Calls;
use super::{Request, wire};
use crate::record;
use crate::tap::{BUFFER_BYTES_MAX, Direction, Log, Observer};

const STREAMS_MAX: usize = 1 << 16;
const HEADER_BLOCK_BYTES_MAX: usize = 64 << 10;
const PATH_BYTES_MAX: usize = 128;
/// gRPC's code for a call that has ended without one.
const UNAVAILABLE: i32 = 14;

fn malformed() -> DecodeError {
    DecodeError("the connection does not carry gRPC".into())
}

/// Unlike `http2::parse_frame`, this function accepts any size, because the peers may agree on it.
fn take_frame<'a>(input: &mut &'a [u8]) -> Option<Frame<'a>> {
    let (&[len0, len1, len2, kind, flags, stream @ ..], rest) =
        input.split_first_chunk::<{ frame::HEADER_BYTES }>()?;
    let (body, rest) = rest.split_at_checked(u32::from_be_bytes([0, len0, len1, len2]) as usize)?;

    *input = rest;
    Some(Frame { kind, flags, stream: u32::from_be_bytes(stream) & WINDOW_MAX, body })
}

/// Assembles gRPC messages from the data of one direction of a stream.
#[derive(Default)]
struct MessageReader {
    prefix: Vec<u8>,
    body: Vec<u8>,
    body_len: usize,
}

impl MessageReader {
    /// Returns a complete message and its size. The message is `None` if it is compressed, or if it
    /// did not fit into `room`. `room` is the space that the connection has left for messages.
    fn take(&mut self, data: &mut &[u8], room: &mut usize) -> Option<(Option<Vec<u8>>, usize)> {
        self.prefix.extend(data.split_off(..data.len().min(5 - self.prefix.len()))?);
        let &[is_compressed, len @ ..] = self.prefix.first_chunk::<5>()?;
        let len = u32::from_be_bytes(len) as usize;

        let part = data.split_off(..data.len().min(len - self.body_len))?;
        if self.body.len() == self.body_len && part.len() <= *room {
            self.body.extend_from_slice(part);
            *room -= part.len();
        }
        self.body_len += part.len();
        if self.body_len < len {
            return None;
        }

        let body = std::mem::take(self).body;
        *room += body.len();
        Some(((is_compressed == 0 && body.len() == len).then_some(body), len))
    }
}

#[derive(Default)]
struct Stream {
    path: String,
    /// One for each `Direction`.
    readers: [MessageReader; 2],
    /// Whether it carries watches or renewals.
    is_shared: bool,
}

/// The header blocks of one direction.
#[derive(Default)]
struct HeaderReader {
    decoder: Decoder,
    block: Vec<u8>,
    ends_stream: bool,
}

impl HeaderReader {
    /// Once a block is complete, returns the value of the header `name`, or an empty one.
    fn on_frame(&mut self, frame: &Frame<'_>, name: &[u8]) -> Result<Option<String>, DecodeError> {
        if frame.kind == frame::HEADERS {
            self.ends_stream = frame.flags & frame::END_STREAM != 0;
        }
        self.block.extend_from_slice(frame.content()?);
        if self.block.len() > HEADER_BLOCK_BYTES_MAX {
            return Err(malformed());
        }
        if frame.flags & frame::END_HEADERS == 0 {
            return Ok(None);
        }

        let mut found = String::new();
        self.decoder.decode(&self.block, |header, value| {
            if header == name && value.len() <= PATH_BYTES_MAX {
                found = String::from_utf8_lossy(value).into();
            }
        })?;
        self.block.clear();
        Ok(Some(found))
    }
}

pub struct EtcdObserver {
    has_seen_preface: bool,
    header_readers: [HeaderReader; 2],
    streams: BTreeMap<u32, Stream>,
    /// The bytes that incomplete messages may still take.
    room: usize,
    calls: Calls,
}

impl Default for EtcdObserver {
    fn default() -> EtcdObserver {
        EtcdObserver {
            has_seen_preface: false,
            header_readers: Default::default(),
            streams: BTreeMap::new(),
            room: 4 * BUFFER_BYTES_MAX,
            calls: Calls::default(),
        }
    }
}

impl Observer for EtcdObserver {
    fn on_requests(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        if !self.has_seen_preface {
            match input.strip_prefix(PREFACE) {
                Some(rest) => (*input, self.has_seen_preface) = (rest, true),
                None if PREFACE.starts_with(input) => return Ok(()),
                None => return Err(malformed()),
            }
        }

        while let Some(frame) = take_frame(input) {
            match frame.kind {
                frame::HEADERS | frame::CONTINUATION => self.on_request_headers(&frame)?,
                frame::DATA => self.on_data(Direction::ToServer, &frame, log)?,
                frame::RST_STREAM => self.end_call(frame.stream, None, log),
                _ => {}
            }
        }
        Ok(())
    }

    fn on_replies(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        while let Some(frame) = take_frame(input) {
            match frame.kind {
                frame::HEADERS | frame::CONTINUATION => {
                    let reader = &mut self.header_readers[Direction::ToClient as usize];
                    if let Some(status) = reader.on_frame(&frame, b"grpc-status")?
                        && reader.ends_stream
                    {
                        self.end_call(
                            frame.stream,
                            Some(status.parse().unwrap_or(UNAVAILABLE)),
                            log,
                        );
                    }
                }
                frame::DATA => self.on_data(Direction::ToClient, &frame, log)?,
                frame::RST_STREAM => self.end_call(frame.stream, Some(UNAVAILABLE), log),
                _ => {}
            }
        }
        Ok(())
    }
}

impl EtcdObserver {
    fn on_request_headers(&mut self, frame: &Frame<'_>) -> Result<(), DecodeError> {
        let reader = &mut self.header_readers[Direction::ToServer as usize];
        if let Some(path) = reader.on_frame(frame, b":path")? {
            self.streams.entry(frame.stream).or_insert(Stream { path, ..Stream::default() });
        }
        if self.streams.len() > STREAMS_MAX { Err(malformed()) } else { Ok(()) }
    }

    fn on_data(
        &mut self,
        direction: Direction,
        frame: &Frame<'_>,
        log: &mut Log<'_>,
    ) -> Result<(), DecodeError> {
        let mut data = frame.content()?;
        let Some(stream) = self.streams.get_mut(&frame.stream) else { return Ok(()) };

        while let Some((message, size_bytes)) =
            stream.readers[direction as usize].take(&mut data, &mut self.room)
        {
            if direction == Direction::ToClient {
                let body = message.unwrap_or_default();
                if let Some(received) = self.calls.on_message(frame.stream, body, size_bytes) {
                    log.received(received);
                }
                continue;
            }

            let parse =
                |message: Vec<u8>| wire::parse(&stream.path, frame.stream, &message, log.masker());
            match message.and_then(parse) {
                Some(request) => {
                    stream.is_shared |= request.stream().is_some();
                    self.calls.on_request(frame.stream, log.next_id(), &request);
                    log.request(record::Request::Etcd(request));
                }
                None => _ = log.request(record::Request::Other),
            }
        }

        // A response that is not gRPC ends with its data.
        if direction == Direction::ToClient && frame.flags & frame::END_STREAM != 0 {
            self.end_call(frame.stream, Some(UNAVAILABLE), log);
        }
        Ok(())
    }

    /// `code` is `None` if the client has cancelled the call.
    fn end_call(&mut self, id: u32, code: Option<i32>, log: &mut Log<'_>) {
        for (tag, reply) in self.calls.on_end(id, code.unwrap_or(0)) {
            log.reply(tag, code.map(|_| &reply));
        }

        let Some(stream) = self.streams.remove(&id) else { return };
        self.room += stream.readers.iter().map(|reader| reader.body.len()).sum::<usize>();
        if stream.is_shared {
            log.request(record::Request::Etcd(Request::EndStream { stream: id }));
        }
    }
}
