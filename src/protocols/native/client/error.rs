//! The errors of a request.

use std::time::Duration;

use quorate_frames::reply::Status;
use quorate_frames::wire::{ERROR_CODE_BASE, ErrorCode};

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The state machine rejected the request. Nothing was changed.
    #[error("refused: {0}")]
    Rejected(Status),
    /// A read needs keys of which no member has an intact copy. The text names them.
    #[error("{0}")]
    Lost(String),
    /// The server rejected the request before it reached the state machine. Nothing was changed.
    #[error("the server rejected the request: {0}")]
    Door(ErrorCode),
    /// The write may or may not have been applied.
    #[error("the outcome is unknown: the connection or the server failed after the write was sent")]
    Unknown,
    /// No response arrived in time. As with `Unknown`, a write may or may not have been applied.
    #[error("no response within {0:?}; a write may still take effect")]
    TimedOut(Duration),
    #[error(
        "no server of {servers:?} accepted a connection within {waited:?}; the last error: \
         {last_error}"
    )]
    Unreachable { servers: Vec<String>, waited: Duration, last_error: String },
    /// The exactly-once session expired before the outcome of this write was known. The next write
    /// opens a new session.
    #[error("the exactly-once session has expired; the outcome of this write is unknown")]
    SessionExpired,
    /// The lease of a lock or of a leadership was lost before the call could finish.
    #[error(transparent)]
    LeaseLost(#[from] Loss),
    #[error("the request has {length} bytes, and the limit is {max}; split it")]
    TooLong { length: usize, max: usize },
    #[error("the server sent an invalid response: {0}")]
    Protocol(&'static str),
    /// The background thread of an async client could not be started, or has panicked.
    #[error("the client's thread is not running: {0}; connect again")]
    Thread(String),
}

/// Why a client can no longer rely on a lease, a lock or a leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// No renewal was acknowledged in time. Unless this process was paused, the lease lasts for
    /// another quarter of its TTL.
    #[error("no server has confirmed a renewal of the lease in time")]
    NotRenewed,
    /// The lease has ended, or the key of the lock was deleted. Another client may already hold the
    /// lock.
    #[error("the lease was revoked, or its key was deleted")]
    Revoked,
}

impl Error {
    /// Converts the error code of an `Error` or `WatchEnded` frame.
    pub(super) fn from_code(code: u16) -> Error {
        if code >= ERROR_CODE_BASE {
            return match ErrorCode::from_code(code) {
                Some(ErrorCode::UnknownOutcome) => Error::Unknown,
                Some(error_code) => Error::Door(error_code),
                None => Error::Protocol("unknown fault code"),
            };
        }
        match Status::from_code(code) {
            Some(Status::SessionExpired) => Error::SessionExpired,
            Some(status) => Error::Rejected(status),
            None => Error::Protocol("unknown status code"),
        }
    }

    /// Whether the request may have been applied despite the error.
    pub fn is_ambiguous(&self) -> bool {
        matches!(
            self,
            Error::Unknown
                | Error::TimedOut(_)
                | Error::SessionExpired
                | Error::Unreachable { .. }
                | Error::Thread(_)
        )
    }

    /// Whether the same request may succeed once the client has found a server with a quorum.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Error::Thread(_) => false,
            Error::Door(code) => *code == ErrorCode::Unconfirmed,
            _ => self.is_ambiguous(),
        }
    }
}
