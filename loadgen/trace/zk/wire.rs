//! ZooKeeper's encoding, for requests in both directions and for replies.

use std::collections::VecDeque;

use quorate_codecs::DecodeError;

use super::{Layout, Op, OpKind, Request, SESSION_EXPIRED};
use crate::bindings::Bindings;
use crate::client::{Received, Reply};
use crate::mask::{Masker, Names};
use crate::record::Name;

const PING: i32 = 11;
const MULTI: i32 = 14;
const MULTI_READ: i32 = 22;
pub const AUTH: i32 = 100;
const SET_WATCHES: i32 = 101;
const SET_WATCHES2: i32 = 105;
const CLOSE: i32 = -11;
/// The opcode of an error among the results of a multi.
pub const ERROR_RESULT: i32 = -1;

const XID_NOTIFICATION: i32 = -1;
pub const XID_PING: i32 = -2;
pub const XID_AUTH: i32 = -4;

const FRAME_BYTES_MAX: usize = 64 << 20;
/// A session's id, and its password with the length.
pub const SESSION_BYTES: usize = 8 + 4 + 16;
const ALL_PERMISSIONS: i32 = 31;

/// Each method returns `None` if the input is too short.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn flag(&mut self) -> Option<bool> {
        Some(self.take(1)? != [0])
    }

    pub fn i32(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(*self.take(4)?.first_chunk()?))
    }

    fn i64(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(*self.take(8)?.first_chunk()?))
    }

    /// The inner `None` stands for null.
    pub fn bytes(&mut self) -> Option<Option<&'a [u8]>> {
        match usize::try_from(self.i32()?) {
            Ok(len) => self.take(len).map(Some),
            Err(_) => Some(None),
        }
    }

    pub fn strings(&mut self) -> Option<Vec<&'a [u8]>> {
        (0..self.i32()?).map(|_| Some(self.bytes()?.unwrap_or_default())).collect()
    }

    fn skip_acl(&mut self) -> Option<()> {
        (0..self.i32()?).try_for_each(|_| self.i32().and(self.bytes()).and(self.bytes()).map(drop))
    }

    /// The opcode of the next part of a multi. The inner `None` marks the end.
    pub fn multi_header(&mut self) -> Option<Option<i32>> {
        let (opcode, is_done, _error) = (self.i32()?, self.flag()?, self.i32()?);
        Some((!is_done).then_some(opcode))
    }
}

pub struct Stat {
    pub version: i32,
    pub data_len: u32,
}

impl Stat {
    pub fn take(input: &mut Input<'_>) -> Option<Stat> {
        let stat = input.take(68)?;
        let number_at = |offset| Input(&stat[offset..]).i32();
        Some(Stat { version: number_at(32)?, data_len: number_at(52)?.max(0) as u32 })
    }
}

pub fn take_frame<'a>(input: &mut &'a [u8]) -> Result<Option<&'a [u8]>, DecodeError> {
    let Some((len, rest)) = input.split_first_chunk() else { return Ok(None) };
    let len = u32::from_be_bytes(*len) as usize;
    if len > FRAME_BYTES_MAX {
        return Err(malformed());
    }

    let Some((frame, rest)) = rest.split_at_checked(len) else { return Ok(None) };
    *input = rest;
    Ok(Some(frame))
}

pub fn malformed() -> DecodeError {
    DecodeError("the message is not in ZooKeeper's protocol".into())
}

pub fn parse_connect(frame: &[u8], masker: &Masker) -> Option<Request> {
    let input = &mut Input(frame);
    let (_version, _zxid, timeout_ms) = (input.i32()?, input.i64()?, input.i32()?);
    let id = input.take(8)?;
    Some(Request::Connect { timeout_ms, session: (id != [0; 8]).then(|| masker.id(id)) })
}

/// Returns `None` if the request is unknown or malformed.
pub fn parse_request(opcode: i32, input: &mut Input<'_>, masker: &Masker) -> Option<Request> {
    match opcode {
        PING => Some(Request::Ping),
        CLOSE => Some(Request::Close),
        MULTI | MULTI_READ => {
            let mut ops = Vec::new();
            while let Some(opcode) = input.multi_header()? {
                ops.push(parse_op(opcode, input, masker)?);
            }
            Some(Request::Multi { is_read: opcode == MULTI_READ, ops })
        }
        SET_WATCHES | SET_WATCHES2 => {
            let zxid = input.i64()?.max(0) as u64;
            let mut paths: [Vec<Name>; 5] = Default::default();
            for list in paths.iter_mut().take(if opcode == SET_WATCHES { 3 } else { 5 }) {
                list.extend(input.strings()?.into_iter().map(|path| masker.key(path)));
            }
            Some(Request::SetWatches { zxid, paths })
        }
        _ => parse_op(opcode, input, masker).map(Request::Single),
    }
}

fn parse_op(opcode: i32, input: &mut Input<'_>, masker: &Masker) -> Option<Op> {
    let kind = OpKind::from_opcode(opcode)?;
    let layout = kind.layout();
    let mut op = Op::new(kind, masker.key(input.bytes()?.unwrap_or_default()));

    if matches!(layout, Layout::Create | Layout::DataAndVersion) {
        op.data_len = input.bytes()?.map(|data| data.len() as u32);
    }
    if matches!(layout, Layout::Create | Layout::AclAndVersion) {
        input.skip_acl()?;
    }
    op.number = match layout {
        Layout::Nothing => 0,
        Layout::WatchFlag => input.flag()?.into(),
        _ => input.i32()?,
    };
    if kind == OpKind::CreateTtl {
        op.ttl_ms = input.i64()?;
    }
    Some(op)
}

pub fn put_i32(out: &mut Vec<u8>, number: i32) {
    out.extend(number.to_be_bytes());
}

pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_i32(out, bytes.len() as i32);
    out.extend_from_slice(bytes);
}

pub fn put_frame(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    put_i32(out, 0);
    write(out);

    let len = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

/// `session` is empty for a new session.
pub fn put_connect(out: &mut Vec<u8>, zxid: u64, timeout_ms: i32, session: &[u8]) {
    put_i32(out, 0);
    out.extend(zxid.to_be_bytes());
    put_i32(out, timeout_ms);

    if session.len() == SESSION_BYTES {
        out.extend_from_slice(session);
    } else {
        out.extend([0; 8]);
        put_bytes(out, &[0; 16]);
    }
    out.push(0);
}

/// Writes the opcode and the record of any request but `Connect`.
pub fn put_request(out: &mut Vec<u8>, request: &Request, bindings: &Bindings) {
    match request {
        Request::Connect { .. } | Request::Ping => put_i32(out, PING),
        Request::Close => put_i32(out, CLOSE),
        Request::Single(op) => {
            put_i32(out, op.kind as i32);
            put_op(out, op, bindings);
        }
        Request::Multi { is_read, ops } => {
            put_i32(out, if *is_read { MULTI_READ } else { MULTI });
            for op in ops {
                put_multi_header(out, Some(op.kind));
                put_op(out, op, bindings);
            }
            put_multi_header(out, None);
        }
        Request::SetWatches { zxid, paths } => {
            let has_persistent = paths[3..].iter().any(|list| !list.is_empty());
            put_i32(out, if has_persistent { SET_WATCHES2 } else { SET_WATCHES });
            out.extend(bindings.revision(*zxid).to_be_bytes());
            for list in &paths[..if has_persistent { 5 } else { 3 }] {
                put_i32(out, list.len() as i32);
                list.iter().for_each(|path| put_bytes(out, &live_path(path, bindings)));
            }
        }
    }
}

fn put_multi_header(out: &mut Vec<u8>, kind: Option<OpKind>) {
    put_i32(out, kind.map_or(-1, |kind| kind as i32));
    out.push(kind.is_none().into());
    put_i32(out, -1);
}

fn put_op(out: &mut Vec<u8>, op: &Op, bindings: &Bindings) {
    let layout = op.kind.layout();
    let mut path = live_path(&op.path, bindings);
    if op.is_sequential() {
        // The parent's counter restarts in a replay, so the name could be one of the starting state.
        path.extend_from_slice(if op.path == b"/" { b"/_" } else { b"_" });
    }
    put_bytes(out, &path);

    if matches!(layout, Layout::Create | Layout::DataAndVersion) {
        match op.value() {
            Some(value) => put_bytes(out, &value.filler()),
            None => put_i32(out, -1),
        }
    }
    if matches!(layout, Layout::Create | Layout::AclAndVersion) {
        put_i32(out, 1);
        put_i32(out, ALL_PERMISSIONS);
        put_bytes(out, b"world");
        put_bytes(out, b"anyone");
    }

    match layout {
        Layout::Nothing => {}
        Layout::WatchFlag => out.push((op.number != 0).into()),
        Layout::AclAndVersion => put_i32(out, -1),
        Layout::Version | Layout::DataAndVersion if op.number >= 0 => {
            put_i32(out, bindings.counter(&op.path, op.number as u64).min(i32::MAX as u64) as i32);
        }
        _ => put_i32(out, op.number),
    }
    if op.kind == OpKind::CreateTtl {
        out.extend(op.ttl_ms.to_be_bytes());
    }
}

/// The recorded root becomes the znode of the copy.
fn live_path(path: &[u8], bindings: &Bindings) -> Vec<u8> {
    let Some(root) = bindings.key_prefix().strip_suffix(b"/") else { return path.to_vec() };
    match path {
        b"/" => root.to_vec(),
        // An alias lacks the leading slash, because that ends the prefix.
        _ => match &bindings.resolve_aliases(path)[..] {
            [b'/', rest @ ..] | rest => bindings.live_key(rest),
        },
    }
}

/// Matches replies with the tags of their requests.
#[derive(Default)]
pub struct Replies {
    /// The tag of the connect request, until its reply.
    pub connect: Option<u64>,
    /// The xids and tags of the other requests, except for logins. Replies keep this order, but some
    /// servers let the reply to a ping overtake.
    pub pending: VecDeque<(i32, u64)>,
}

impl Replies {
    /// Returns `None` for a reply that no request waits for.
    pub fn on_frame(&mut self, frame: &[u8]) -> Result<Option<Received>, DecodeError> {
        let input = &mut Input(frame);
        let mut reply = Reply { size_bytes: frame.len(), ..Reply::default() };

        if let Some(tag) = self.connect.take() {
            let timeout_ms = input.i32().and(input.i32()).ok_or_else(malformed)?;
            reply.body = input.take(SESSION_BYTES).ok_or_else(malformed)?.to_vec();
            reply.code = if timeout_ms > 0 { 0 } else { SESSION_EXPIRED };
            return Ok(Some(Received::Reply(tag, reply)));
        }

        let (Some(xid), Some(zxid), Some(code)) = (input.i32(), input.i64(), input.i32()) else {
            return Err(malformed());
        };
        if xid == XID_NOTIFICATION {
            return Ok(Some(Received::Events(1)));
        }

        let position = self.pending.iter().position(|(pending, _)| *pending == xid);
        let Some((_, tag)) = position.and_then(|position| self.pending.remove(position)) else {
            return if xid == XID_AUTH { Ok(None) } else { Err(malformed()) };
        };
        let reply = Reply { code, index: zxid.max(0) as u64, body: input.0.to_vec(), ..reply };
        Ok(Some(Received::Reply(tag, reply)))
    }
}
