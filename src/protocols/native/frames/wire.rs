//! The frames of the native protocol, each a fixed header followed by a body. All numbers are
//! little-endian.
//!
//! ```text
//! 0 length u32 (of the body) | 4 version u8 | 5 kind u8 | 6 flags u16 | 8 request u64 | 16 body
//! ```
//!
//! | `RequestKind` | body | response |
//! |---|---|---|
//! | `Hello` | `Hello` | `Welcome` |
//! | `Write` | `ops::Write`, an archive | `Reply`: one reply for each operation |
//! | `Read`, `ReadLocal` | `ops::Query`, an archive | `Reply`, or `Found` (see `ARCHIVED`) |
//! | `OpenSession` | `OpenSession` | `Reply` with the session's id |
//! | `CloseSession` | session u64 | `Reply` |
//! | `Watch` | `ops::HistoryQuery`, an archive; revision 0: now | an empty `Reply`, then `Event`s |
//! | `CancelWatch` | request id of the `Watch`, u64 | `WatchEnded` with that id |
//! | `KeepAlive` | lease u64 | `Reply` to a query for that lease (see `CONFIRMED`) |
//! | `Ping` | anything | `Pong` |
//!
//! The server may respond to any request with `Error`. The client gives each request an id below
//! `REQUEST_MAX`, and the response carries the same id. Responses may arrive in any order, so a
//! read does not wait for an earlier write. Within an exactly-once session, writes have consecutive
//! ids starting at 1 or above, and a retried write keeps its id. No other request may use these
//! ids.

/// The length of a frame header.
pub const HEADER_BYTES: usize = 16;

/// The offset of the `kind` byte in a frame header.
pub const KIND_OFFSET: usize = 5;

/// The flag with which a range read asks for a `Found` response. A failed read still gets a
/// `Reply`. Other requests and servers up to 0.3 ignore the flag.
pub const ARCHIVED: u16 = 1;

/// The flag with which a `KeepAlive` asks for a response only after the leader has renewed the
/// lease. Without it, the renewal may be lost although the response reports success. Servers up to
/// 0.4.0 ignore the flag.
pub const CONFIRMED: u16 = 2;

/// The flag with which a read of `Query::Totals` asks for the progress of the connection's watches.
/// The `Reply` has the same flag if all of them have been sent their events up to its revision.
/// Servers up to 0.4.0 ignore the flag.
pub const PROGRESS: u16 = 4;

/// The protocol version.
pub const VERSION: u8 = 1;

/// The maximum length of a frame's body, in bytes. A body of this length still fits into one batch
/// of the log, together with its command's envelope.
pub const BODY_MAX: u32 = (1 << 20) - 1024;

/// The exclusive upper bound of request ids.
pub const REQUEST_MAX: u64 = 1 << 62;

/// The kinds of frames that a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestKind {
    /// The first frame of every connection.
    Hello = 1,
    /// A write of one or more operations. The body becomes the payload of a command in the log,
    /// without being re-encoded.
    Write = 2,
    /// A linearizable query. It is answered only after a quorum has confirmed that the node's state
    /// is current.
    Read = 3,
    /// A query served from this node's state, which may be stale.
    ReadLocal = 4,
    /// Opens an exactly-once session, which is recorded in the log. After the reply, all writes on
    /// this connection belong to that session.
    OpenSession = 5,
    /// Ends the connection's session.
    CloseSession = 6,
    /// Starts a watch on a range of keys, beginning at a given revision.
    Watch = 7,
    CancelWatch = 8,
    /// Renews a lease.
    KeepAlive = 9,
    /// A liveness check, to which the node responds immediately without contacting its peers.
    Ping = 10,
}

/// The kinds of frames that a server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ResponseKind {
    Welcome = 64,
    /// The replies to a request, exactly as the realm has encoded them. See the module `reply`.
    Reply = 65,
    /// The request has failed, and had no effect unless the code is `ErrorCode::UnknownOutcome`.
    /// Body: `code u16 | text`. A code below `ERROR_CODE_BASE` is a `reply::Status`, and any other
    /// is an `ErrorCode`.
    Error = 66,
    /// Events of the watch that `request_id` opened, encoded as `ops::EventGroup`s.
    Event = 67,
    /// The watch that `request_id` opened has ended. Body: `code u16 | zero u16 | zero u32 |
    /// revision u64`. All events before `revision` have been sent, so a new watch can resume there.
    /// Code 0 means that the watch was cancelled.
    WatchEnded = 68,
    Pong = 69,
    /// A lease that was renewed through this connection has ended or is being expired. Body: lease
    /// u64.
    LeaseExpired = 70,
    /// The result of a range read, as an archive of `found::Found`.
    Found = 71,
}

/// The lowest `ErrorCode`. Lower codes are values of `reply::Status`, which come from the realm.
pub const ERROR_CODE_BASE: u16 = 1024;

/// An error that the native door reports itself, as opposed to a `reply::Status` from the realm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u16)]
pub enum ErrorCode {
    #[error("the frame's body does not match its request kind")]
    Malformed = ERROR_CODE_BASE,
    #[error("this server does not support this kind of request")]
    UnknownKind = ERROR_CODE_BASE + 1,
    #[error("the outcome is unknown; retry the request in its session, or read the data")]
    UnknownOutcome = ERROR_CODE_BASE + 2,
    #[error("no quorum confirmed the request in time, and it had no effect; try again")]
    Unconfirmed = ERROR_CODE_BASE + 3,
    #[error("too many watches on this server; cancel some")]
    TooManyWatches = ERROR_CODE_BASE + 4,
    /// Only servers up to 0.2.0 send this code.
    #[error(
        "the watch's events were not read fast enough; open it again from the returned revision"
    )]
    WatchTooSlow = ERROR_CODE_BASE + 5,
    #[error("the request id is in use by a watch, or out of range")]
    BadRequestId = ERROR_CODE_BASE + 6,
    #[error("this connection has no such session")]
    NoSession = ERROR_CODE_BASE + 7,
    #[error(
        "this server's state is older than what the client has seen; use a linearizable read, or \
         another server"
    )]
    ServerBehind = ERROR_CODE_BASE + 8,
    #[error(
        "too many connections from this address; close some, or raise \
         --native-max-conns-per-address of the server"
    )]
    TooManyConnections = ERROR_CODE_BASE + 9,
    #[error("the server is overloaded, and the request had no effect; send fewer requests")]
    Overloaded = ERROR_CODE_BASE + 10,
}

/// A frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The length of the body.
    pub length: u32,
    pub kind: u8,
    pub flags: u16,
    pub request_id: u64,
}

/// The body of the first frame that a client sends.
///
/// ```text
/// 0 magic "quorate\0" | 8 session u64 | 16 ttl_ms u32 | 20 zero u32 | 24 seen u64
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    /// The id of the exactly-once session to which writes on this connection belong, or 0 if there
    /// is none.
    pub session: u64,
    /// The session's time to live, as the server granted it.
    pub ttl_ms: u32,
    /// The highest revision that this client has seen. The server rejects local reads while its own
    /// state is older.
    pub last_seen_revision: u64,
}

/// The server's response to `Hello`.
///
/// ```text
/// 0 body_max u32 | 4 zero u32 | 8 zero u64
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The maximum body length that this server accepts.
    pub body_max: u32,
}

/// An invalid frame header. The connection must be closed, because the start of the next frame
/// cannot be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("frame version {0}, this build supports {VERSION}")]
    Version(u8),
    #[error("frame body of {length} bytes, the limit is {max}; split the batch")]
    TooLong { length: u32, max: u32 },
}

/// The result of parsing the start of a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParseResult<'a> {
    Frame(Header, &'a [u8]),
    /// The frame is incomplete. It needs at least this many bytes in total.
    Incomplete(usize),
}

const MAGIC: [u8; 8] = *b"quorate\0";

impl RequestKind {
    pub fn from_byte(byte: u8) -> Option<RequestKind> {
        use RequestKind::*;
        const ALL: [RequestKind; 10] = [
            Hello,
            Write,
            Read,
            ReadLocal,
            OpenSession,
            CloseSession,
            Watch,
            CancelWatch,
            KeepAlive,
            Ping,
        ];
        ALL.get(usize::from(byte).checked_sub(1)?).copied()
    }
}

impl ResponseKind {
    pub fn from_byte(byte: u8) -> Option<ResponseKind> {
        use ResponseKind::*;
        const ALL: [ResponseKind; 8] =
            [Welcome, Reply, Error, Event, WatchEnded, Pong, LeaseExpired, Found];
        ALL.get(usize::from(byte).checked_sub(64)?).copied()
    }
}

impl ErrorCode {
    pub fn from_code(code: u16) -> Option<ErrorCode> {
        use ErrorCode::*;
        const ALL: [ErrorCode; 11] = [
            Malformed,
            UnknownKind,
            UnknownOutcome,
            Unconfirmed,
            TooManyWatches,
            WatchTooSlow,
            BadRequestId,
            NoSession,
            ServerBehind,
            TooManyConnections,
            Overloaded,
        ];
        ALL.get(usize::from(code.checked_sub(ERROR_CODE_BASE)?)).copied()
    }
}

impl Hello {
    pub fn encode(&self) -> [u8; 32] {
        let mut body = [0; 32];
        body[..8].copy_from_slice(&MAGIC);
        body[8..16].copy_from_slice(&self.session.to_le_bytes());
        body[16..20].copy_from_slice(&self.ttl_ms.to_le_bytes());
        body[24..].copy_from_slice(&self.last_seen_revision.to_le_bytes());
        body
    }

    /// Returns `None` if the body is not a `Hello`. Ignores extra bytes, which a newer client may
    /// send.
    pub fn decode(body: &[u8]) -> Option<Hello> {
        let body = body.first_chunk::<32>().filter(|body| body[..8] == MAGIC)?;
        let session = u64::from_le_bytes(body[8..16].try_into().ok()?);
        let ttl_ms = u32::from_le_bytes(body[16..20].try_into().ok()?);
        Some(Hello {
            session,
            ttl_ms,
            last_seen_revision: u64::from_le_bytes(body[24..].try_into().ok()?),
        })
    }
}

impl Welcome {
    pub fn encode(&self) -> [u8; 16] {
        let mut body = [0; 16];
        body[..4].copy_from_slice(&self.body_max.to_le_bytes());
        body
    }

    pub fn decode(body: &[u8]) -> Option<Welcome> {
        let body = body.first_chunk::<16>()?;
        Some(Welcome { body_max: u32::from_le_bytes(body[..4].try_into().ok()?) })
    }
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&self.length.to_le_bytes());
        header[4] = VERSION;
        header[5] = self.kind;
        header[6..8].copy_from_slice(&self.flags.to_le_bytes());
        header[8..].copy_from_slice(&self.request_id.to_le_bytes());
        header
    }

    #[inline]
    fn decode(header: &[u8; HEADER_BYTES], max: u32) -> Result<Header, FrameError> {
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        if header[4] != VERSION {
            return Err(FrameError::Version(header[4]));
        }
        if length > max {
            // Checked before anything is allocated.
            return Err(FrameError::TooLong { length, max });
        }
        let flags = u16::from_le_bytes([header[6], header[7]]);
        let request_id = u64::from_le_bytes(header[8..].try_into().expect("eight bytes"));
        Ok(Header { length, kind: header[5], flags, request_id })
    }
}

/// Parses the first frame of `input`, and advances `input` past it if it is complete. `max` limits
/// the length of the body. After an error, the caller must close the connection.
#[inline]
pub fn take_frame<'a>(input: &mut &'a [u8], max: u32) -> Result<ParseResult<'a>, FrameError> {
    let Some((header, rest)) = input.split_first_chunk::<HEADER_BYTES>() else {
        return Ok(ParseResult::Incomplete(HEADER_BYTES));
    };
    let header = Header::decode(header, max)?;
    let Some((body, tail)) = rest.split_at_checked(header.length as usize) else {
        return Ok(ParseResult::Incomplete(HEADER_BYTES + header.length as usize));
    };
    *input = tail;
    Ok(ParseResult::Frame(header, body))
}

/// Appends a frame.
#[inline]
pub fn put_frame(out: &mut Vec<u8>, kind: u8, request_id: u64, body: &[u8]) {
    put_flagged_frame(out, kind, 0, request_id, body);
}

/// Appends a frame with flags, such as `ARCHIVED`.
#[inline]
pub fn put_flagged_frame(out: &mut Vec<u8>, kind: u8, flags: u16, request_id: u64, body: &[u8]) {
    out.extend_from_slice(&Header { length: body.len() as u32, kind, flags, request_id }.encode());
    out.extend_from_slice(body);
}

/// Appends a frame, and calls `write` to append its body.
pub fn put_frame_with(
    out: &mut Vec<u8>,
    kind: u8,
    request_id: u64,
    write: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&Header { length: 0, kind, flags: 0, request_id }.encode());
    write(out);
    let length = (out.len() - start - HEADER_BYTES) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes a body that consists of exactly one little-endian `u64`.
pub fn decode_u64(body: &[u8]) -> Option<u64> {
    body.try_into().ok().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_bad_headers_are_rejected() {
        let mut out = Vec::new();
        put_frame(&mut out, RequestKind::Write as u8, 7, b"abc");
        put_frame_with(&mut out, RequestKind::Ping as u8, 8, |_| {});
        let mut rest = &out[..];
        let Ok(ParseResult::Frame(header, body)) = take_frame(&mut rest, 3) else {
            panic!("no frame")
        };
        assert_eq!((header.kind, header.request_id, body), (2, 7, &b"abc"[..]));
        assert!(matches!(
            take_frame(&mut rest, 0),
            Ok(ParseResult::Frame(Header { kind: 10, .. }, []))
        ));
        assert_eq!(take_frame(&mut &out[..15], 3), Ok(ParseResult::Incomplete(16)));
        assert_eq!(take_frame(&mut &out[..16], 3), Ok(ParseResult::Incomplete(19)));
        assert_eq!(take_frame(&mut &out[..16], 2), Err(FrameError::TooLong { length: 3, max: 2 }));
        out[4] = 9;
        assert_eq!(take_frame(&mut &out[..], 3), Err(FrameError::Version(9)));
    }

    #[test]
    fn every_code_round_trips() {
        (0..=255)
            .filter_map(RequestKind::from_byte)
            .enumerate()
            .for_each(|(n, kind)| assert_eq!(kind as usize, n + 1));
        assert_eq!((0..=255).filter_map(RequestKind::from_byte).count(), 10);
        let response_kinds: Vec<u8> = (0..=255)
            .filter(|b| ResponseKind::from_byte(*b).is_some_and(|s| s as u8 == *b))
            .collect();
        assert_eq!(response_kinds, [64, 65, 66, 67, 68, 69, 70, 71]);
        let error_code_count =
            (0..2000).filter(|c| ErrorCode::from_code(*c).is_some_and(|f| f as u16 == *c)).count();
        assert_eq!(error_code_count, 11);
    }

    #[test]
    fn hello_and_welcome_round_trip() {
        let hello = Hello { session: 5, ttl_ms: 9000, last_seen_revision: 77 };
        assert_eq!(Hello::decode(&hello.encode()), Some(hello));
        assert_eq!(Hello::decode(&[0; 32]), None);
        assert_eq!(Hello::decode(&hello.encode()[..31]), None);
        assert_eq!(
            Welcome::decode(&Welcome { body_max: 6 }.encode()),
            Some(Welcome { body_max: 6 })
        );
    }
}
