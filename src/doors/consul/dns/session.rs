//! A DNS connection over TCP. Its length-prefixed queries are answered in order.

use std::net::IpAddr;

use quorate_base::Nanos;
use quorate_base::ports::Listener;
use quorate_door::{Cx, Numbered};

use super::question::Question;

pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };

/// A connection is closed after this time without a complete query.
const IDLE: Nanos = Nanos(10_000_000_000);

pub struct Session {
    pub(super) from: IpAddr,
    /// The query that is waiting for the catalog.
    pub(super) question: Option<Question>,
    pub(super) is_busy: bool,
}

impl Session {
    pub fn open(cx: &mut Cx<'_>, from: IpAddr) -> Session {
        cx.alarm(cx.now.plus(IDLE));
        Session { from, question: None, is_busy: false }
    }

    pub fn respond(&mut self, cx: &mut Cx<'_>, message: &[u8]) {
        let length = u16::try_from(message.len()).expect("the message fits its size limit");
        cx.out().extend_from_slice(&length.to_be_bytes());
        cx.out().extend_from_slice(message);
        self.is_busy = false;
        cx.alarm(cx.now.plus(IDLE));
    }

    pub fn on_alarm(&mut self, cx: &mut Cx<'_>) {
        if self.is_busy { cx.alarm(cx.now.plus(IDLE)) } else { cx.hang_up("the connection was idle") }
    }
}

impl Numbered for Session {
    const DOOR: u32 = 4;
}
