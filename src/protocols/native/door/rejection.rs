//! The error responses of the native protocol.

use std::fmt::Display;
use std::io::Write as _;

use quorate_api::door::Cx;
use quorate_frames::reply::Status;

use crate::door::wire::{self, ErrorCode, ResponseKind};

/// Why the door or the realm rejected a frame.
pub(super) enum Rejection {
    Door(ErrorCode),
    Realm(Status),
    /// It is not the connection's turn. The frame stays in the input until it is overdue.
    Delayed,
}

impl From<ErrorCode> for Rejection {
    fn from(error: ErrorCode) -> Rejection {
        Rejection::Door(error)
    }
}

impl From<Status> for Rejection {
    fn from(status: Status) -> Rejection {
        Rejection::Realm(status)
    }
}

pub(super) fn send_error(cx: &mut Cx<'_>, request_id: u64, rejection: &Rejection) {
    let (code, text): (u16, &dyn Display) = match rejection {
        Rejection::Door(error) => (*error as u16, error),
        Rejection::Realm(status) => (*status as u16, status),
        Rejection::Delayed => {
            cx.count_rejection();
            (ErrorCode::Overloaded as u16, &ErrorCode::Overloaded)
        }
    };
    wire::put_frame_with(cx.out(), ResponseKind::Error as u8, request_id, |out| {
        out.extend_from_slice(&code.to_le_bytes());
        let _ = write!(out, "{text}"); // Writing to a `Vec` cannot fail.
    });
}
