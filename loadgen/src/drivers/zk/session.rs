//! ZooKeeper's framing, and a session that can resume on a new connection. Both the driver and the
//! client pool use them.

pub use loadgen_trace::zk::{put_bytes, put_i32};

use crate::drivers::DecodeError;
use crate::drivers::security::SecurityConfig;

pub const CREATE: i32 = 1;
pub const DELETE: i32 = 2;
pub const EXISTS: i32 = 3;
pub const GET_DATA: i32 = 4;
pub const SET_DATA: i32 = 5;
pub const SYNC: i32 = 9;
pub const PING: i32 = 11;
pub const CREATE2: i32 = 15;
pub const GET_CHILDREN: i32 = 8;
pub const MULTI: i32 = 14;
pub const MULTI_READ: i32 = 22;
const AUTH: i32 = 100;
pub const CLOSE: i32 = -11;

pub const XID_NOTIFICATION: i32 = -1;
pub const XID_PING: i32 = -2;
pub const XID_AUTH: i32 = -4;
pub const PERSISTENT: i32 = 0;
pub const EPHEMERAL: i32 = 1;

const FRAME_MAX: usize = 64 << 20;
const REPLY_HEADER_LEN: usize = 16;

pub struct Session {
    security: SecurityConfig,
    timeout_ms: i32,
    /// The session id, or 0 to request a new session.
    id: i64,
    password: [u8; 16],
    last_zxid: i64,
    is_handshake_done: bool,
    /// Whether the session is open and the user, if any, is authenticated.
    pub is_ready: bool,
}

/// A response or a watch notification from the server.
#[derive(Debug)]
pub struct Reply<'a> {
    pub xid: i32,
    pub err: i32,
    pub body: &'a [u8],
}

impl Session {
    pub fn new(security: &SecurityConfig, timeout_ms: i32) -> Session {
        let security = security.clone();
        Session {
            security,
            timeout_ms,
            id: 0,
            password: [0; 16],
            last_zxid: 0,
            is_handshake_done: false,
            is_ready: false,
        }
    }

    /// Writes the connect request of a new connection. The request resumes the previous session, if
    /// any.
    pub fn handshake(&mut self, out: &mut Vec<u8>) {
        self.is_handshake_done = false;
        self.is_ready = false;

        put_i32(out, 45);
        put_i32(out, 0);
        put_i64(out, self.last_zxid);
        put_i32(out, self.timeout_ms);
        put_i64(out, self.id);
        put_bytes(out, &self.password);
        out.push(0);
        put_auth(out, &self.security);
    }

    pub fn next_reply<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<Reply<'a>>, DecodeError> {
        while let Some(frame) = take_frame(input)? {
            *input = &input[4 + frame.len()..];
            if !self.is_handshake_done {
                self.on_connect(frame)?;
                continue;
            }
            if frame.len() < REPLY_HEADER_LEN {
                let length = frame.len();
                return Err(DecodeError(format!(
                    "a reply of {length} bytes, the header alone has {REPLY_HEADER_LEN}"
                )));
            }

            let xid = i32_at(frame, 0);
            let err = i32_at(frame, 12);
            self.last_zxid = self.last_zxid.max(i64_at(frame, 4));
            match xid {
                XID_AUTH if err == 0 => self.is_ready = true,
                XID_AUTH => {
                    return Err(DecodeError(
                        "the server refuses --user: authentication failed".into(),
                    ));
                }
                _ => return Ok(Some(Reply { xid, err, body: &frame[REPLY_HEADER_LEN..] })),
            }
        }
        Ok(None)
    }

    fn on_connect(&mut self, frame: &[u8]) -> Result<(), DecodeError> {
        if frame.len() < 36 || i32_at(frame, 16) != 16 {
            return Err(DecodeError("the response is not in ZooKeeper's protocol".into()));
        }
        if i32_at(frame, 4) <= 0 {
            // A timeout of 0 or less means that the session has expired. Forget the session, so
            // that the next `handshake` requests a new session.
            self.id = 0;
            self.password = [0; 16];
            return Err(DecodeError("the session has expired".into()));
        }

        self.id = i64_at(frame, 8);
        self.password.copy_from_slice(&frame[20..36]);
        self.is_handshake_done = true;
        self.is_ready = self.security.user.is_none();
        Ok(())
    }
}

/// Returns the body of the first frame in `input`, or `None` if that frame is incomplete.
pub fn take_frame(input: &[u8]) -> Result<Option<&[u8]>, DecodeError> {
    let Some((header, rest)) = input.split_first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_be_bytes(*header) as usize;
    if length > FRAME_MAX {
        return Err(DecodeError(format!(
            "a frame of {length} bytes: this is not ZooKeeper's protocol"
        )));
    }
    Ok(rest.get(..length))
}

/// Writes the header of a request and returns its offset, which `end_frame` needs to fill in the
/// length.
pub fn begin_frame(out: &mut Vec<u8>, xid: i32, kind: i32) -> usize {
    let start = out.len();
    put_i32(out, 0);
    put_i32(out, xid);
    put_i32(out, kind);
    start
}

pub fn end_frame(out: &mut [u8], start: usize) {
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Writes a digest authentication request, if a user was given. It may follow the connect request
/// without waiting for a reply.
fn put_auth(out: &mut Vec<u8>, security: &SecurityConfig) {
    let Some((name, password)) = &security.user else { return };
    let frame = begin_frame(out, XID_AUTH, AUTH);
    put_i32(out, 0);
    put_bytes(out, b"digest");
    put_bytes(out, format!("{name}:{password}").as_bytes());
    end_frame(out, frame);
}

/// Writes the ACL and the flags of a create request. The ACL admits only the authenticated user.
/// Without a user, it admits everyone.
pub fn put_acl(out: &mut Vec<u8>, security: &SecurityConfig, flags: i32) {
    let (scheme, id): (&[u8], &[u8]) =
        if security.user.is_some() { (b"auth", b"") } else { (b"world", b"anyone") };
    put_i32(out, 1);
    put_i32(out, 31);
    put_bytes(out, scheme);
    put_bytes(out, id);
    put_i32(out, flags);
}

pub fn put_i64(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(&value.to_be_bytes());
}

pub fn i32_at(bytes: &[u8], offset: usize) -> i32 {
    i32::from_be_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

pub fn i64_at(bytes: &[u8], offset: usize) -> i64 {
    i64::from_be_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}
