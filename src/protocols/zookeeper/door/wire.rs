//! Frames, handshakes, headers and events of the ZooKeeper protocol. The tree realm encodes the
//! records of operations.

use crate::realm::jute::{self, Reader, Write};

/// The default limit on a frame's body in bytes, the same as ZooKeeper's.
pub const DEFAULT_FRAME_MAX: u32 = 0xf_ffff;

/// The highest value to which the limit on a frame's body can be set, in bytes. A request of this
/// size still fits into a batch after the server has added its envelope and the client's auth ids.
pub const FRAME_LIMIT: u32 = (2 << 20) - (16 << 10);

/// The reserved values of `xid`, ZooKeeper's request id.
pub mod xid {
    pub const EVENT: i32 = -1;
    pub const PING: i32 = -2;
    pub const AUTH: i32 = -4;
}

/// An invalid frame length. The door closes the connection without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a frame of {length} bytes, the limit is {max}")]
pub struct BadLength {
    pub length: i32,
    pub max: u32,
}

/// Returns the first frame's body and its size including the length field, or `Ok(None)` if the
/// frame is incomplete. `max` is the limit on the body in bytes.
pub fn take_frame(input: &[u8], max: u32) -> Result<Option<(&[u8], usize)>, BadLength> {
    let Some((header, rest)) = input.split_first_chunk::<4>() else { return Ok(None) };
    let length = i32::from_be_bytes(*header);
    if length < 0 || length as u32 > max {
        return Err(BadLength { length, max });
    }
    Ok(rest.get(..length as usize).map(|body| (body, 4 + length as usize)))
}

/// The size of the first frame, or 4 if its length field is incomplete.
pub fn frame_size(input: &[u8]) -> usize {
    4 + input.first_chunk().map_or(0, |header| i32::from_be_bytes(*header).max(0) as usize)
}

/// The header of every request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    pub xid: i32,
    pub opcode: i32,
}

impl RequestHeader {
    /// Splits a frame's body into header and record.
    pub fn split(body: &[u8]) -> jute::Result<(RequestHeader, &[u8])> {
        let mut reader = Reader::new(body);
        let header = RequestHeader { xid: reader.i32()?, opcode: reader.i32()? };
        Ok((header, reader.rest()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectRequest<'a> {
    pub protocol: i32,
    pub last_zxid: i64,
    pub timeout_ms: i32,
    pub session: u64,
    pub password: Option<&'a [u8]>,
    /// Whether the client accepts a read-only server. `None` for an old client, which neither sends
    /// this flag nor expects it in the response.
    pub read_only: Option<bool>,
}

impl<'a> ConnectRequest<'a> {
    pub fn read(body: &'a [u8]) -> jute::Result<ConnectRequest<'a>> {
        let mut reader = Reader::new(body);
        Ok(ConnectRequest {
            protocol: reader.i32()?,
            last_zxid: reader.i64()?,
            timeout_ms: reader.i32()?,
            session: reader.i64()? as u64,
            password: reader.bytes()?,
            read_only: if reader.rest().is_empty() { None } else { Some(reader.bool()?) },
        })
    }
}

/// Writes a handshake response. A response of all zeros means that the session has expired.
pub fn write_connect_response(
    out: &mut Vec<u8>,
    timeout_ms: i32,
    session: u64,
    password: &[u8; 16],
    has_read_only_flag: bool,
) {
    write_frame(out, |out| {
        out.put_i32(0);
        out.put_i32(timeout_ms);
        out.put_i64(session as i64);
        out.put_bytes(password);
        if has_read_only_flag {
            out.put_bool(false);
        }
    });
}

/// Writes a frame: a length prefix, followed by the bytes that `write_body` appends.
pub fn write_frame(out: &mut Vec<u8>, write_body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.put_i32(0);
    write_body(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Writes a response frame. `reply` is the realm's reply: the zxid, the error code and the body.
pub fn write_reply(out: &mut Vec<u8>, xid: i32, reply: &[u8]) {
    out.put_i32(4 + reply.len() as i32);
    out.put_i32(xid);
    out.extend_from_slice(reply);
}

/// Like `write_reply`, but reuses the buffer of `reply` if that is the larger one.
pub fn move_reply(out: &mut Vec<u8>, xid: i32, mut reply: Vec<u8>) {
    if reply.len() <= out.capacity() {
        return write_reply(out, xid, &reply);
    }
    out.put_i32(4 + reply.len() as i32);
    out.put_i32(xid);
    reply.reserve_exact(out.len());
    reply.splice(..0, out.drain(..));
    *out = reply;
}

/// The error code in a reply of the realm.
pub fn error_code(reply: &[u8]) -> i32 {
    reply.get(8..12).map_or(0, |err| i32::from_be_bytes(err.try_into().expect("four bytes")))
}

/// Writes a response frame from its parts, for a response that does not come from the realm.
pub fn write_response(out: &mut Vec<u8>, xid: i32, zxid: i64, err: i32, body: &[u8]) {
    write_frame(out, |out| {
        out.put_i32(xid);
        out.put_i64(zxid);
        out.put_i32(err);
        out.extend_from_slice(body);
    });
}

/// Writes a watch event. `zxid` is -1 for a change that the client missed while it was
/// disconnected.
pub fn write_event(out: &mut Vec<u8>, zxid: i64, kind: u8, path: &[u8]) {
    const CONNECTED: i32 = 3;
    write_frame(out, |out| {
        out.put_i32(xid::EVENT);
        out.put_i64(zxid);
        out.put_i32(0);
        out.put_i32(kind.into());
        out.put_i32(CONNECTED);
        out.put_bytes(path);
    });
}

/// Derives a session's password as ZooKeeper does, so that clients can resume their sessions after
/// an import.
pub fn password(session: u64) -> [u8; 16] {
    // The linear congruential generator of `java.util.Random`.
    const MULTIPLIER: u64 = 0x5_deec_e66d;
    const MASK: u64 = (1 << 48) - 1;
    let mut seed = (session ^ 0xb341_5c00 ^ MULTIPLIER) & MASK;
    let mut password = [0; 16];
    for chunk in password.as_chunks_mut().0 {
        seed = (seed.wrapping_mul(MULTIPLIER).wrapping_add(0xb)) & MASK;
        *chunk = ((seed >> 16) as u32).to_le_bytes();
    }
    password
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(|b| !b.is_ascii_whitespace()).collect();
        hex::decode(digits).unwrap()
    }

    #[test]
    fn passwords_match_zookeeper() {
        assert_eq!(
            password(0x0100_0000_0000_0001).to_vec(),
            hex("054cc74a37327db215e702e20c73f005")
        );
        assert_eq!(
            password(0x0100_08b3_13e4_0000).to_vec(),
            hex("5e65edaa93ce63d36cd29b3e94e897e0")
        );
    }

    #[test]
    fn a_connect_frame_is_read() {
        let bytes = hex("0000002d 00000000 0000000000000000 00007530 0000000000000000
             00000010 00000000000000000000000000000000 00");
        let (body, frame_bytes) = take_frame(&bytes, DEFAULT_FRAME_MAX).unwrap().unwrap();
        assert_eq!(frame_bytes, bytes.len());
        let connect = ConnectRequest::read(body).unwrap();
        assert_eq!(
            (connect.timeout_ms, connect.session, connect.read_only),
            (30_000, 0, Some(false))
        );
        assert_eq!(ConnectRequest::read(&body[..44]).unwrap().read_only, None);
        assert!(ConnectRequest::read(&body[..43]).is_err());
    }

    #[test]
    fn lengths_are_checked_first() {
        assert_eq!(take_frame(&hex("000f"), DEFAULT_FRAME_MAX), Ok(None));
        assert_eq!(take_frame(&hex("0000000201"), DEFAULT_FRAME_MAX), Ok(None));
        assert!(take_frame(&hex("00100000"), DEFAULT_FRAME_MAX).is_err());
        assert!(take_frame(&hex("ffffffff"), DEFAULT_FRAME_MAX).is_err());
    }

    #[test]
    fn a_ping_is_parsed_and_answered() {
        let bytes = hex("00000008 fffffffe 0000000b");
        let (body, _) = take_frame(&bytes, DEFAULT_FRAME_MAX).unwrap().unwrap();
        assert_eq!(
            RequestHeader::split(body),
            Ok((RequestHeader { xid: xid::PING, opcode: 11 }, &[][..]))
        );
        let mut out = Vec::new();
        write_response(&mut out, xid::PING, 7, 0, &[]);
        assert_eq!(out, hex("00000010 fffffffe 0000000000000007 00000000"));
    }
}
