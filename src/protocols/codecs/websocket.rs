//! The server side of WebSocket (RFC 6455).

use base64::Engine;

use super::DecodeError;

/// The opcodes of WebSocket frames.
mod op {
    pub const CONTINUATION: u8 = 0;
    pub const TEXT: u8 = 1;
    pub const BINARY: u8 = 2;
    pub const CLOSE: u8 = 8;
    pub const PING: u8 = 9;
    pub const PONG: u8 = 10;
}

/// The bit in a frame's first byte that marks the last frame of a message.
const FIN: u8 = 0x80;
/// The bit in a frame's second byte that marks a masked payload.
const MASKED: u8 = 0x80;
/// The maximum payload size of a control frame, in bytes.
const CONTROL_MAX: usize = 125;

/// The status codes of a close frame.
pub mod close_code {
    pub const NORMAL: u16 = 1000;
    pub const PROTOCOL: u16 = 1002;
    pub const TOO_BIG: u16 = 1009;
}

/// The result of reading one message.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// The next frame is incomplete and needs at least this many bytes of input.
    Incomplete(usize),
    Message(Vec<u8>),
    /// The client has sent a close frame, and the reply has been written.
    Close,
}

/// The reader of one connection. A message may span several frames, with pings between them.
#[derive(Debug, Default)]
pub struct MessageReader {
    message: Option<Vec<u8>>,
}

impl MessageReader {
    /// The memory allocated for an incomplete message, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.message.as_ref().map_or(0, Vec::capacity)
    }

    /// Consumes frames until a message of at most `message_max` bytes is complete. Writes pongs and
    /// close frames to `out`, including the close frame for a protocol error.
    pub fn next_message(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        message_max: usize,
    ) -> Result<ReadResult, DecodeError> {
        loop {
            let result = self.take_frame(input, out, message_max).map_err(|(code, reason)| {
                put_close(out, code, reason.as_bytes());
                DecodeError(reason.into())
            })?;
            if let Some(result) = result {
                return Ok(result);
            }
        }
    }

    fn take_frame(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        message_max: usize,
    ) -> Result<Option<ReadResult>, (u16, &'static str)> {
        let protocol_error = |reason| Err((close_code::PROTOCOL, reason));
        let Some((&[first_byte, second_byte], rest)) = input.split_first_chunk::<2>() else {
            return Ok(Some(ReadResult::Incomplete(2)));
        };
        let opcode = first_byte & 0xf;
        let is_final = first_byte & FIN != 0;
        let length = usize::from(second_byte & !MASKED);

        if first_byte & 0x70 != 0 {
            return protocol_error("reserved bits are set");
        }
        if second_byte & MASKED == 0 {
            return protocol_error("client frames must be masked");
        }
        if opcode >= op::CLOSE && (!is_final || length > CONTROL_MAX) {
            return protocol_error("a control frame is fragmented or exceeds 125 bytes");
        }

        let extended_len = if length == 126 { 2 } else { 8 * usize::from(length == 127) };
        let Some((length_bytes, rest)) = rest.split_at_checked(extended_len) else {
            return Ok(Some(ReadResult::Incomplete(2 + extended_len)));
        };
        let length = match extended_len {
            0 => length as u64,
            _ => length_bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)),
        };

        let buffered_len = self.message.as_ref().map_or(0, Vec::len);
        if length > (message_max - buffered_len) as u64 {
            return Err((close_code::TOO_BIG, "the message is too long"));
        }
        let length = length as usize;
        let header_len = 2 + extended_len + 4;
        let Some((body, rest)) = rest.split_at_checked(4 + length) else {
            return Ok(Some(ReadResult::Incomplete(header_len + length)));
        };

        let (mask, body) = body.split_at(4);
        let body = body.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
        *input = rest;

        self.on_frame(opcode, is_final, body, out)
    }

    fn on_frame(
        &mut self,
        opcode: u8,
        is_final: bool,
        body: impl Iterator<Item = u8>,
        out: &mut Vec<u8>,
    ) -> Result<Option<ReadResult>, (u16, &'static str)> {
        match (opcode, &mut self.message) {
            (op::TEXT | op::BINARY, None) => self.message = Some(body.collect()),
            (op::CONTINUATION, Some(message)) => message.extend(body),
            (op::PING, _) => {
                put_frame(out, op::PONG, &body.collect::<Vec<u8>>());
                return Ok(None);
            }
            (op::PONG, _) => return Ok(None),
            (op::CLOSE, _) => {
                let status_code: Vec<u8> = body.take(2).collect();
                put_frame(out, op::CLOSE, &status_code);
                return Ok(Some(ReadResult::Close));
            }
            _ => return Err((close_code::PROTOCOL, "unexpected opcode")),
        }
        Ok(if is_final { self.message.take().map(ReadResult::Message) } else { None })
    }
}

fn put_frame(out: &mut Vec<u8>, opcode: u8, body: &[u8]) {
    out.push(FIN | opcode);
    match body.len() {
        length @ ..126 => out.push(length as u8),
        length @ ..65_536 => {
            out.push(126);
            out.extend_from_slice(&(length as u16).to_be_bytes());
        }
        length => {
            out.push(127);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(body);
}

pub fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_frame(out, op::TEXT, text);
}

/// Writes one part of a text message.
pub fn put_fragment(out: &mut Vec<u8>, text: &[u8], is_first: bool, is_last: bool) {
    let start = out.len();
    put_frame(out, if is_first { op::TEXT } else { op::CONTINUATION }, text);
    if !is_last {
        out[start] &= !FIN;
    }
}

pub fn put_close(out: &mut Vec<u8>, code: u16, reason: &[u8]) {
    put_frame(out, op::CLOSE, &[&code.to_be_bytes(), reason].concat());
}

/// Computes `Sec-WebSocket-Accept` from the client's `Sec-WebSocket-Key`.
pub fn accept_key(key: &[u8]) -> String {
    let text = [key, b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &text);
    base64::engine::general_purpose::STANDARD.encode(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE_MAX: usize = 70_000;

    /// Encodes a masked client frame. `first_byte` is the byte with the FIN bit and the opcode.
    fn frame(first_byte: u8, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_frame(&mut out, 0, body);
        out[0] = first_byte;
        out[1] |= MASKED;
        let header_len = out.len() - body.len();
        out.splice(header_len..header_len, *b"mask");
        out[header_len + 4..]
            .iter_mut()
            .zip(b"mask".iter().cycle())
            .for_each(|(byte, mask)| *byte ^= mask);
        out
    }

    #[test]
    fn a_message_comes_in_frames_of_any_length_with_pings_between() {
        let payload = vec![b'x'; 66_000];
        let parts = [
            frame(1, b"a "),
            frame(0x89, b"hi"),
            frame(0, &payload[..300]),
            frame(0x80, &payload[300..]),
        ];
        let stream = parts.concat();
        let mut reader = MessageReader::default();
        let mut out = Vec::new();
        let mut input = &stream[..];
        let result = reader.next_message(&mut input, &mut out, MESSAGE_MAX).unwrap();
        assert!(result == ReadResult::Message([b"a ", &payload[..]].concat()) && input.is_empty());
        assert_eq!(out, [0x8a, 2, b'h', b'i']);
        for end in 0..stream.len().min(400) {
            let mut reader = MessageReader::default();
            let mut rest = &stream[..end];
            let result = reader.next_message(&mut rest, &mut Vec::new(), MESSAGE_MAX).unwrap();
            assert!(
                matches!(result, ReadResult::Incomplete(needed) if needed > rest.len()),
                "{end}: {result:?}"
            );
        }
    }

    #[test]
    fn invalid_client_frames_close_the_connection() {
        let mut unmasked_frame = frame(0x81, b"x");
        unmasked_frame[1] &= !MASKED;
        let oversized_frame = [&[0x81, 0xff][..], &[0xff; 8]].concat();
        for (bytes, code) in [
            (unmasked_frame, close_code::PROTOCOL),
            (frame(0xc1, b"x"), close_code::PROTOCOL),
            (frame(0x80, b"x"), close_code::PROTOCOL),
            (frame(0x09, b"x"), close_code::PROTOCOL),
            (frame(0x83, b"x"), close_code::PROTOCOL),
            ([frame(1, b"x"), frame(1, b"x")].concat(), close_code::PROTOCOL),
            (oversized_frame, close_code::TOO_BIG),
            ([frame(1, &[0; 40_000]), frame(0, &[0; 40_000])].concat(), close_code::TOO_BIG),
        ] {
            let mut out = Vec::new();
            assert!(
                MessageReader::default()
                    .next_message(&mut &bytes[..], &mut out, MESSAGE_MAX)
                    .is_err()
            );
            assert_eq!((out[0], &out[2..4]), (0x88, &code.to_be_bytes()[..]));
        }
    }

    /// Checks the example in section 1.3 of RFC 6455.
    #[test]
    fn the_handshake_follows_the_standard() {
        assert_eq!(accept_key(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
