//! The frames between a client and the door of a state machine.
//!
//! The server begins each connection with [`GREETING`]. After that, requests and responses have the
//! same layout, with little-endian numbers:
//!
//! ```text
//! 0 length of the body u32 | 4 code u8 | 5 id u64 | 13 body
//! ```
//! The code is a [`Kind`] in a request, and a [`Status`] in a response. A response has the id of
//! its request.

/// The name and the version of this format. A client that waits for these bytes sends no command
/// to a wrong port, to a server that hangs, or to one that rejects its certificate.
pub const GREETING: [u8; 4] = *b"QSM1";

pub const HEADER_BYTES: usize = 13;

/// The maximum size of a command or a query, in bytes.
pub const REQUEST_MAX: usize = 1 << 20;

/// The maximum size of the reply to a command, in bytes.
pub const REPLY_MAX: usize = quorate_base::meter::TURN_MEMORY;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Command = 1,
    /// A query that sees every command that was acknowledged before it was sent.
    Query = 2,
    /// A query on the server's own state, which may be old. It needs no quorum.
    LocalQuery = 3,
}

impl Kind {
    pub fn from_code(code: u8) -> Option<Kind> {
        [Kind::Command, Kind::Query, Kind::LocalQuery].into_iter().find(|kind| *kind as u8 == code)
    }
}

/// What has become of a request. Only a response with `Done` has a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The request was executed, and the body is the state machine's reply.
    Done = 0,
    /// Not executed: the command adds data, and no majority of the members has space for it.
    DiskFull = 1,
    /// Not executed: the body exceeds `REQUEST_MAX`. The server closes the connection.
    TooLarge = 2,
    /// Not executed: the server is not in contact with a majority. Another server may be.
    NoQuorum = 3,
    /// Not executed: the code of the request is not a `Kind`.
    UnknownKind = 4,
    /// The server cannot tell whether the command was executed.
    OutcomeUnknown = 5,
    /// The query needs more work or memory than the server allows, or the server is too busy.
    TooExpensive = 6,
    /// The command was executed, but its reply exceeds `REPLY_MAX` and is discarded.
    ReplyTooLarge = 7,
    /// Not executed: the client has used up its share of a busy server for a second.
    Overloaded = 8,
}

impl Status {
    pub fn from_code(code: u8) -> Option<Status> {
        let all = [
            Status::Done,
            Status::DiskFull,
            Status::TooLarge,
            Status::NoQuorum,
            Status::UnknownKind,
            Status::OutcomeUnknown,
            Status::TooExpensive,
            Status::ReplyTooLarge,
            Status::Overloaded,
        ];
        all.into_iter().find(|status| *status as u8 == code)
    }
}

/// The first bytes of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub body_len: usize,
    pub code: u8,
    pub id: u64,
}

impl Header {
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Header {
        let [a, b, c, d, code, id @ ..] = *bytes;
        let body_len = u32::from_le_bytes([a, b, c, d]) as usize;
        Header { body_len, code, id: u64::from_le_bytes(id) }
    }
}

pub fn write_request(out: &mut Vec<u8>, kind: Kind, id: u64, body: &[u8]) {
    write_frame(out, kind as u8, id, body);
}

pub(crate) fn write_response(out: &mut Vec<u8>, status: Status, id: u64, body: &[u8]) {
    write_frame(out, status as u8, id, body);
}

fn write_frame(out: &mut Vec<u8>, code: u8, id: u64, body: &[u8]) {
    let body_len = u32::try_from(body.len()).expect("a body is smaller than 4 GiB");

    out.extend_from_slice(&body_len.to_le_bytes());
    out.push(code);
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(body);
}
