//! The header that all replies of the native protocol share.
//!
//! ```text
//! 0 status u16 | 2 flags u16 | 4 body length u32
//! 8 revision u64: the realm's revision at the time of the reply
//! ```
//! All numbers are little-endian, and the body follows the header. An error reply has no body,
//! except that a `Status::Moved` reply may contain a copy of the request, and a `Status::Lost`
//! reply a text that names the lost keys.

/// The size of a reply's header.
pub const HEADER_BYTES: usize = 16;

/// The result of a request. The numbers are part of the wire format and must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[repr(u16)]
pub enum Status {
    #[error("done")]
    Ok = 0,
    #[error("the request is malformed")]
    Malformed = 1,
    #[error("the session has expired or does not exist; open a new one")]
    SessionExpired = 2,
    #[error("the request is stale: the session has already completed later requests")]
    Stale = 3,
    #[error("the request was executed, but its result was too large to keep for a retry")]
    ResultLost = 4,
    #[error("too many sessions in the cluster, or from this address; close some")]
    TooManySessions = 5,
    #[error("a key must have 1 to 16,000 bytes")]
    KeyLength = 16,
    #[error("the key was not found")]
    KeyNotFound = 17,
    #[error("a value is provided, although the request keeps the old value")]
    ValueProvided = 18,
    #[error("a lease is provided, although the request keeps the old lease")]
    LeaseProvided = 19,
    #[error("a transaction has at most 128 operations per level, and 2,048 in total")]
    TooManyOps = 20,
    #[error("a transaction changes the same key twice")]
    DuplicateKey = 21,
    #[error("the revision has been compacted")]
    Compacted = 22,
    #[error("the revision is a future revision")]
    FutureRevision = 23,
    #[error(
        "the keys or their history are over their quota: compact, then disarm the alarm if there \
         is one"
    )]
    NoSpace = 24,
    #[error("the lease was not found")]
    LeaseNotFound = 25,
    #[error("the lease already exists")]
    LeaseExists = 26,
    #[error("the lease's time to live is too large")]
    LeaseTtlTooLarge = 27,
    #[error("a range within a transaction spans too many records; read it outside the transaction")]
    RangeTooLarge = 28,
    #[error(
        "the cluster has no disk space or memory for more data from this client: delete data, or \
         raise --disk or --memory; reads and deletions still work"
    )]
    DiskFull = 29,
    #[error("authentication is enabled, and the request has no user")]
    UserEmpty = 30,
    #[error("the token is invalid or has expired; authenticate again")]
    BadToken = 31,
    #[error("permission denied")]
    Denied = 32,
    #[error("authentication is not enabled")]
    AuthNotEnabled = 33,
    #[error("authentication failed: unknown user or wrong password")]
    AuthFailed = 34,
    #[error("the change would remove the root user or its root role")]
    BadAuth = 35,
    #[error("the root user does not exist")]
    NoRootUser = 36,
    #[error("the root user does not have the root role")]
    NoRootRole = 37,
    #[error("the user already exists")]
    UserExists = 38,
    #[error("the user was not found")]
    UserNotFound = 39,
    #[error("a role must have a name")]
    RoleEmpty = 40,
    #[error("the role already exists")]
    RoleExists = 41,
    #[error("the role was not found")]
    RoleNotFound = 42,
    #[error("the user does not have the role")]
    RoleNotGranted = 43,
    #[error("no permission is given")]
    NoPermission = 44,
    #[error("the role does not have the permission")]
    PermissionNotGranted = 45,
    #[error("the CORRUPT alarm is active: writes are rejected until it is disarmed")]
    Corrupt = 46,
    #[error("a downgrade is in progress")]
    Downgrading = 47,
    #[error(
        "this cluster follows etcd and cannot serve the request now; see `quorate move status`"
    )]
    Moved = 48,
    #[error("this cluster is loading its keys from etcd; see `quorate move status`")]
    Loading = 49,
    #[error(
        "users and roles cannot be changed here during a move; change them while etcd is the \
         primary, or finish the move"
    )]
    UsersFrozen = 50,
    #[error("the request, or a name in it, is too large; nothing has changed")]
    TooLarge = 51,
    #[error(
        "the request needs keys that are lost, because no member has an intact copy; see `quorate \
         lost`"
    )]
    Lost = 52,
    #[error(
        "puts that keep their old value copy too many bytes per second: try again later, or send \
         the value"
    )]
    TooManyCopies = 53,
    #[error(
        "the request, or the end of its lease, would touch more keys than --max-atomic-records \
         allows; split it, or compact"
    )]
    TooManyRecords = 54,
    #[error(
        "this cluster's copy differs from etcd, so it serves nothing; see `quorate move status`"
    )]
    Diverged = 55,
}

impl Status {
    pub fn from_code(code: u16) -> Option<Status> {
        use Status::*;
        const ALL: [Status; 46] = [
            Ok,
            Malformed,
            SessionExpired,
            Stale,
            ResultLost,
            TooManySessions,
            KeyLength,
            KeyNotFound,
            ValueProvided,
            LeaseProvided,
            TooManyOps,
            DuplicateKey,
            Compacted,
            FutureRevision,
            NoSpace,
            LeaseNotFound,
            LeaseExists,
            LeaseTtlTooLarge,
            RangeTooLarge,
            DiskFull,
            UserEmpty,
            BadToken,
            Denied,
            AuthNotEnabled,
            AuthFailed,
            BadAuth,
            NoRootUser,
            NoRootRole,
            UserExists,
            UserNotFound,
            RoleEmpty,
            RoleExists,
            RoleNotFound,
            RoleNotGranted,
            NoPermission,
            PermissionNotGranted,
            Corrupt,
            Downgrading,
            Moved,
            Loading,
            UsersFrozen,
            TooLarge,
            Lost,
            TooManyCopies,
            TooManyRecords,
            Diverged,
        ];

        ALL.into_iter().find(|status| *status as u16 == code)
    }
}

/// A parsed reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply<'a> {
    pub status: Status,
    pub flags: u16,
    pub revision: u64,
    pub body: &'a [u8],
}

impl<'a> Reply<'a> {
    /// Decodes the first reply of `bytes`.
    pub fn parse(mut bytes: &'a [u8]) -> Option<Reply<'a>> {
        Reply::decode(&mut bytes)
    }

    /// Decodes the first reply of `input`, and advances `input` past it. Returns `None` if the
    /// reply is incomplete or invalid.
    pub fn decode(input: &mut &'a [u8]) -> Option<Reply<'a>> {
        let (header, rest) = input.split_first_chunk::<HEADER_BYTES>()?;
        let status = Status::from_code(u16::from_le_bytes([header[0], header[1]]))?;
        let length = u32::from_le_bytes(header[4..8].try_into().ok()?) as usize;
        let (body, rest) = rest.split_at_checked(length)?;
        *input = rest;
        let revision = u64::from_le_bytes(header[8..16].try_into().ok()?);
        Some(Reply { status, flags: u16::from_le_bytes([header[2], header[3]]), revision, body })
    }
}

/// Appends a reply without a body.
pub fn write_status(out: &mut Vec<u8>, status: Status, revision: u64) {
    let start = begin(out);
    finish(out, start, status, 0, revision);
}

/// Starts a reply by reserving space for its header, and returns the header's offset. Append the
/// body, and then pass the offset to `finish`.
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    start
}

pub fn finish(out: &mut [u8], start: usize, status: Status, flags: u16, revision: u64) {
    let length = (out.len() - start - HEADER_BYTES) as u32;
    let header = &mut out[start..start + HEADER_BYTES];
    header[0..2].copy_from_slice(&(status as u16).to_le_bytes());
    header[2..4].copy_from_slice(&flags.to_le_bytes());
    header[4..8].copy_from_slice(&length.to_le_bytes());
    header[8..16].copy_from_slice(&revision.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_round_trip() {
        let mut out = vec![9; 5];
        let start = begin(&mut out);
        out.extend_from_slice(b"body");
        finish(&mut out, start, Status::NoSpace, 3, 77);
        write_status(&mut out, Status::Ok, 78);
        let mut rest = &out[5..];
        let first = Reply::decode(&mut rest).unwrap();
        assert_eq!(first, Reply { status: Status::NoSpace, flags: 3, revision: 77, body: b"body" });
        assert_eq!(Reply::decode(&mut rest).unwrap().revision, 78);
        assert!(Reply::decode(&mut rest).is_none());
    }

    #[test]
    fn every_status_code_round_trips() {
        let count = (0..100).filter_map(Status::from_code).count();
        assert_eq!(count, 46, "a status is missing in from_code's list");
        assert_eq!(
            Status::from_code(Status::PermissionNotGranted as u16),
            Some(Status::PermissionNotGranted)
        );
    }
}
