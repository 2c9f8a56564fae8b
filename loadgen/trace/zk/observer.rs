//! Follows a connection to ZooKeeper.

use quorate_codecs::DecodeError;

use super::wire::{self, Input, Replies, XID_AUTH, malformed, take_frame};
use crate::record::Request;
use crate::tap::{Log, Observer};

/// Unknown requests wait for replies too, but the tap does not count them.
const PENDING_MAX: usize = 1 << 17;

#[derive(Default)]
pub struct ZkObserver {
    has_connected: bool,
    replies: Replies,
}

impl Observer for ZkObserver {
    fn on_requests(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        while let Some(frame) = take_frame(input)? {
            if !std::mem::replace(&mut self.has_connected, true) {
                let request = wire::parse_connect(frame, log.masker()).ok_or_else(malformed)?;
                self.replies.connect = Some(log.request(Request::Zk(request)));
                continue;
            }

            let record = &mut Input(frame);
            let (xid, opcode) = record.i32().zip(record.i32()).ok_or_else(malformed)?;
            let request = wire::parse_request(opcode, record, log.masker());
            let id = log.request(request.map_or(Request::Other, Request::Zk));
            if xid != XID_AUTH {
                self.replies.pending.push_back((xid, id));
            }
        }

        if self.replies.pending.len() > PENDING_MAX { Err(malformed()) } else { Ok(()) }
    }

    fn on_replies(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError> {
        while let Some(frame) = take_frame(input)? {
            if let Some(received) = self.replies.on_frame(frame)? {
                log.received(received);
            }
        }
        Ok(())
    }
}
