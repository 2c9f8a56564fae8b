//! HTTP/2 frames.

use super::DecodeError;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Frame types, flags and sizes.
pub mod frame {
    pub const HEADER_BYTES: usize = 9;
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
    pub const ACK: u8 = 1;
    pub const END_STREAM: u8 = 1;
    pub const END_HEADERS: u8 = 4;
    pub const PADDED: u8 = 8;
    pub const PRIORITY: u8 = 32;
    /// The default maximum size of a frame's payload.
    pub const SIZE_MAX: usize = 16_384;
}

pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
}

/// The error codes of RST_STREAM and GOAWAY.
pub mod error {
    pub const NO_ERROR: u32 = 0;
    pub const PROTOCOL_ERROR: u32 = 1;
    pub const FLOW_CONTROL_ERROR: u32 = 3;
    pub const STREAM_CLOSED: u32 = 5;
    pub const FRAME_SIZE_ERROR: u32 = 6;
    pub const REFUSED_STREAM: u32 = 7;
    pub const CANCEL: u32 = 8;
    pub const COMPRESSION_ERROR: u32 = 9;
    pub const ENHANCE_YOUR_CALM: u32 = 11;
}

pub const WINDOW_MAX: u32 = (1 << 31) - 1;
pub const INITIAL_WINDOW: u32 = 65_535;

#[derive(Debug)]
pub struct Frame<'a> {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub body: &'a [u8],
}

impl<'a> Frame<'a> {
    pub fn read_u32(&self, offset: usize) -> Result<u32, DecodeError> {
        let bytes = self.body.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(u32::from_be_bytes)
            .ok_or_else(|| DecodeError("an HTTP/2 frame is too short".into()))
    }

    /// Returns the frame's payload without its padding and its priority fields.
    pub fn content(&self) -> Result<&'a [u8], DecodeError> {
        let padding_error =
            || DecodeError("an HTTP/2 frame's padding is longer than the frame".into());
        let mut body = self.body;
        if self.flags & frame::PADDED != 0 {
            let (&padding_len, rest) = body.split_first().ok_or_else(padding_error)?;
            body = &rest[..rest.len().checked_sub(padding_len.into()).ok_or_else(padding_error)?];
        }
        if self.kind == frame::HEADERS && self.flags & frame::PRIORITY != 0 {
            body = body.get(5..).ok_or_else(padding_error)?;
        }
        Ok(body)
    }
}

/// Parses the frame at the start of `input`. Returns `None` if it is incomplete.
pub fn parse_frame(input: &[u8]) -> Result<Option<Frame<'_>>, DecodeError> {
    let Some((header, rest)) = input.split_first_chunk::<{ frame::HEADER_BYTES }>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
    if length > frame::SIZE_MAX {
        return Err(DecodeError(format!("a frame of {length} bytes: this is not HTTP/2")));
    }
    let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & WINDOW_MAX;
    let body = rest.get(..length);
    Ok(body.map(|body| Frame { kind: header[3], flags: header[4], stream, body }))
}

/// The header of a frame with `length` bytes of payload.
pub fn frame_header(length: usize, kind: u8, flags: u8, stream: u32) -> [u8; frame::HEADER_BYTES] {
    let [_, len0, len1, len2] = (length as u32).to_be_bytes();
    let [id0, id1, id2, id3] = stream.to_be_bytes();
    [len0, len1, len2, kind, flags, id0, id1, id2, id3]
}

pub fn put_frame_header(out: &mut Vec<u8>, length: usize, kind: u8, flags: u8, stream: u32) {
    out.extend_from_slice(&frame_header(length, kind, flags, stream));
}

pub fn put_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    put_frame_header(out, settings.len() * 6, frame::SETTINGS, 0, 0);
    for (id, value) in settings {
        out.extend_from_slice(&id.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

pub fn put_window_update(out: &mut Vec<u8>, stream: u32, increment: u32) {
    put_frame_header(out, 4, frame::WINDOW_UPDATE, 0, stream);
    out.extend_from_slice(&increment.to_be_bytes());
}

pub fn put_reset(out: &mut Vec<u8>, stream: u32, error: u32) {
    put_frame_header(out, 4, frame::RST_STREAM, 0, stream);
    out.extend_from_slice(&error.to_be_bytes());
}

/// Appends a GOAWAY frame, which states that streams above `last_stream` were not processed.
pub fn put_goaway(out: &mut Vec<u8>, last_stream: u32, error: u32, debug_data: &[u8]) {
    put_frame_header(out, 8 + debug_data.len(), frame::GOAWAY, 0, 0);
    out.extend_from_slice(&last_stream.to_be_bytes());
    out.extend_from_slice(&error.to_be_bytes());
    out.extend_from_slice(debug_data);
}
