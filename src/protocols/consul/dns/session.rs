//! A DNS connection over TCP. Its length-prefixed queries are answered in order.

use std::net::IpAddr;

use quorate_api::door::Cx;
use quorate_base::Nanos;
use quorate_base::ports::Listener;

pub const LISTENER: Listener = Listener { door: DOOR_ID, index: 0 };

/// A connection is closed after this time without a complete query.
const IDLE_TIMEOUT: Nanos = Nanos(10_000_000_000);

pub struct Session {
    pub(super) remote_ip: IpAddr,

    pub(super) has_pending_query: bool,
}

impl Session {
    pub fn open(cx: &mut Cx<'_>, remote_ip: IpAddr) -> Session {
        cx.set_alarm(cx.now.plus(IDLE_TIMEOUT));
        Session { remote_ip, has_pending_query: false }
    }

    pub fn respond(&mut self, cx: &mut Cx<'_>, message: &[u8]) {
        let length = u16::try_from(message.len()).expect("the message fits its size limit");
        cx.out().extend_from_slice(&length.to_be_bytes());
        cx.out().extend_from_slice(message);
        self.has_pending_query = false;
        cx.set_alarm(cx.now.plus(IDLE_TIMEOUT));
    }

    pub fn on_alarm(&mut self, cx: &mut Cx<'_>) {
        if self.has_pending_query {
            cx.set_alarm(cx.now.plus(IDLE_TIMEOUT))
        } else {
            cx.close("the connection was idle")
        }
    }
}

/// This door's id, which must be unique among all doors.
pub const DOOR_ID: u32 = 4;
