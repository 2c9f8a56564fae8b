//! The format of the core realm's replies.
//!
//! ```text
//! 0 status u16 | 2 zero u16 | 4 body length u32 | 8 zero u64 | 16 body
//! ```
//! All numbers are little-endian. A realm may use the same header for its own replies, with further
//! statuses, and with data in place of the zeros. Its doors then need only one decoder.

const HEADER_BYTES: usize = 16;

/// The result of a request. The numbers reach clients, and must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum Status {
    Ok = 0,
    Malformed = 1,
    /// The session has expired, or has never existed.
    SessionExpired = 2,
    /// The session has already completed later requests.
    Stale = 3,
    /// The request was executed, but its result was too large to keep for a retry.
    ResultLost = 4,
    TooManySessions = 5,
    /// No majority of the nodes has space for more data.
    DiskFull = 29,
    /// The command does not fit into a batch.
    TooLarge = 51,
    /// The command needs keys of which no member has an intact copy.
    Lost = 52,
}

/// Appends a reply without a body.
pub fn write_status(out: &mut Vec<u8>, status: Status) {
    write(out, status, |_| {});
}

/// Appends a reply. `write_body` must only append to the vector.
pub fn write(out: &mut Vec<u8>, status: Status, write_body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    write_body(out);

    let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
    header[0..2].copy_from_slice(&(status as u16).to_le_bytes());
    header[4..8].copy_from_slice(&(body.len() as u32).to_le_bytes());
}
