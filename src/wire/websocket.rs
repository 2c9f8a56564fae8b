//! The server side of WebSocket (RFC 6455).

use base64::Engine;

use super::Malformed;

/// Opcodes.
mod op {
    pub const MORE: u8 = 0;
    pub const TEXT: u8 = 1;
    pub const BINARY: u8 = 2;
    pub const CLOSE: u8 = 8;
    pub const PING: u8 = 9;
    pub const PONG: u8 = 10;
}

/// Marks the last frame of a message.
const FIN: u8 = 0x80;
const MASKED: u8 = 0x80;
/// The maximum payload of a control frame.
const CONTROL_MAX: usize = 125;

/// The status codes of a close frame.
pub mod reason {
    pub const NORMAL: u16 = 1000;
    pub const PROTOCOL: u16 = 1002;
    pub const TOO_BIG: u16 = 1009;
}

/// The result of reading one message.
#[derive(Debug, PartialEq, Eq)]
pub enum Heard {
    /// The next frame is incomplete and needs at least this many bytes of input.
    Need(usize),
    Message(Vec<u8>),
    /// The client has sent a close frame, and the reply has been written.
    Close,
}

/// The reader of one connection. A message may span several frames, with pings between them.
#[derive(Debug, Default)]
pub struct Socket {
    message: Option<Vec<u8>>,
}

impl Socket {
    /// The bytes held for an incomplete message.
    pub fn memory(&self) -> usize {
        self.message.as_ref().map_or(0, Vec::capacity)
    }

    /// Consumes frames until a message of at most `max` bytes is complete. Writes pongs and close frames to `out`, including the
    /// close frame for a protocol error.
    pub fn next(&mut self, input: &mut &[u8], out: &mut Vec<u8>, max: usize) -> Result<Heard, Malformed> {
        loop {
            let heard = self.take(input, out, max).map_err(|(code, why)| {
                put_close(out, code, why.as_bytes());
                Malformed(why.into())
            })?;
            if let Some(heard) = heard {
                return Ok(heard);
            }
        }
    }

    fn take(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        max: usize,
    ) -> Result<Option<Heard>, (u16, &'static str)> {
        let wrong = |why| Err((reason::PROTOCOL, why));
        let Some((&[first, second], rest)) = input.split_first_chunk::<2>() else {
            return Ok(Some(Heard::Need(2)));
        };
        let (kind, fin, length) = (first & 0xf, first & FIN != 0, usize::from(second & !MASKED));
        if first & 0x70 != 0 {
            return wrong("reserved bits are set");
        }
        if second & MASKED == 0 {
            return wrong("client frames must be masked");
        }
        if kind >= op::CLOSE && (!fin || length > CONTROL_MAX) {
            return wrong("a control frame is fragmented or exceeds 125 bytes");
        }
        let wide = if length == 126 { 2 } else { 8 * usize::from(length == 127) };
        let Some((words, rest)) = rest.split_at_checked(wide) else { return Ok(Some(Heard::Need(2 + wide))) };
        let length = match wide {
            0 => length as u64,
            _ => words.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)),
        };
        let before = self.message.as_ref().map_or(0, Vec::len);
        if length > (max - before) as u64 {
            return Err((reason::TOO_BIG, "the message is too long"));
        }
        let (length, head) = (length as usize, 2 + wide + 4);
        let Some((body, rest)) = rest.split_at_checked(4 + length) else {
            return Ok(Some(Heard::Need(head + length)));
        };
        let (mask, body) = body.split_at(4);
        let body = body.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
        *input = rest;
        match (kind, &mut self.message) {
            (op::TEXT | op::BINARY, None) => self.message = Some(body.collect()),
            (op::MORE, Some(message)) => message.extend(body),
            (op::PING, _) => {
                put(out, op::PONG, &body.collect::<Vec<u8>>());
                return Ok(None);
            }
            (op::PONG, _) => return Ok(None),
            (op::CLOSE, _) => {
                let said: Vec<u8> = body.take(2).collect();
                put(out, op::CLOSE, &said);
                return Ok(Some(Heard::Close));
            }
            _ => return wrong("unexpected opcode"),
        }
        Ok(if fin { self.message.take().map(Heard::Message) } else { None })
    }
}

fn put(out: &mut Vec<u8>, kind: u8, body: &[u8]) {
    out.push(FIN | kind);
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
    put(out, op::TEXT, text);
}

/// Writes one part of a text message.
pub fn put_fragment(out: &mut Vec<u8>, text: &[u8], is_first: bool, is_last: bool) {
    let start = out.len();
    put(out, if is_first { op::TEXT } else { op::MORE }, text);
    if !is_last {
        out[start] &= !FIN;
    }
}

pub fn put_close(out: &mut Vec<u8>, code: u16, why: &[u8]) {
    put(out, op::CLOSE, &[&code.to_be_bytes(), why].concat());
}

/// Computes `Sec-WebSocket-Accept` from the client's `Sec-WebSocket-Key`.
pub fn accept(key: &[u8]) -> String {
    let text = [key, b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
    let hash = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &text);
    base64::engine::general_purpose::STANDARD.encode(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 70_000;

    /// A client's frame.
    fn frame(first: u8, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, 0, body);
        out[0] = first;
        out[1] |= MASKED;
        let head = out.len() - body.len();
        out.splice(head..head, *b"mask");
        out[head + 4..].iter_mut().zip(b"mask".iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
        out
    }

    #[test]
    fn a_message_comes_in_frames_of_any_length_with_pings_between() {
        let long = vec![b'x'; 66_000];
        let parts = [frame(1, b"a "), frame(0x89, b"hi"), frame(0, &long[..300]), frame(0x80, &long[300..])];
        let stream = parts.concat();
        let (mut socket, mut out) = (Socket::default(), Vec::new());
        let mut input = &stream[..];
        let heard = socket.next(&mut input, &mut out, MAX).unwrap();
        assert!(heard == Heard::Message([b"a ", &long[..]].concat()) && input.is_empty());
        assert_eq!(out, [0x8a, 2, b'h', b'i']);
        for end in 0..stream.len().min(400) {
            let (mut socket, mut rest) = (Socket::default(), &stream[..end]);
            let heard = socket.next(&mut rest, &mut Vec::new(), MAX).unwrap();
            assert!(matches!(heard, Heard::Need(more) if more > rest.len()), "{end}: {heard:?}");
        }
    }

    #[test]
    fn invalid_client_frames_close_the_connection() {
        let mut bare = frame(0x81, b"x");
        bare[1] &= !MASKED;
        let endless = [&[0x81, 0xff][..], &[0xff; 8]].concat();
        for (bytes, code) in [
            (bare, reason::PROTOCOL),
            (frame(0xc1, b"x"), reason::PROTOCOL),
            (frame(0x80, b"x"), reason::PROTOCOL),
            (frame(0x09, b"x"), reason::PROTOCOL),
            (frame(0x83, b"x"), reason::PROTOCOL),
            ([frame(1, b"x"), frame(1, b"x")].concat(), reason::PROTOCOL),
            (endless, reason::TOO_BIG),
            ([frame(1, &[0; 40_000]), frame(0, &[0; 40_000])].concat(), reason::TOO_BIG),
        ] {
            let mut out = Vec::new();
            assert!(Socket::default().next(&mut &bytes[..], &mut out, MAX).is_err());
            assert_eq!((out[0], &out[2..4]), (0x88, &code.to_be_bytes()[..]));
        }
    }

    /// The example of section 1.3.
    #[test]
    fn the_handshake_follows_the_standard() {
        assert_eq!(accept(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
