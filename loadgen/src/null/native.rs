//! A null server for the native protocol, with constant responses.

use quorate_frames::ops::reply_flag;
use quorate_frames::wire::{
    self, BODY_MAX, Hello, ParseResult, RequestKind, ResponseKind, Welcome,
};

use super::responder::Responder;
use crate::drivers::native::{put_reply, range_body};

pub struct NativeResponder {
    has_seen_op: bool,
    revision: u64,
    /// The body of the response to every read.
    range_body: Vec<u8>,
}

impl Responder for NativeResponder {
    fn new(value_size: usize) -> NativeResponder {
        NativeResponder {
            has_seen_op: false,
            revision: 1,
            range_body: range_body(1, &vec![b'v'; value_size]),
        }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut rest = input;
        loop {
            let (header, body) = match wire::take_frame(&mut rest, BODY_MAX).ok()? {
                ParseResult::Incomplete(_) => return Some(input.len() - rest.len()),
                ParseResult::Frame(header, body) => (header, body),
            };
            self.on_request(RequestKind::from_byte(header.kind)?, header.request_id, body, out)?;
        }
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}

impl NativeResponder {
    fn on_request(
        &mut self,
        kind: RequestKind,
        id: u64,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<()> {
        match kind {
            RequestKind::Hello => {
                Hello::decode(body)?;
                let welcome = Welcome { body_max: BODY_MAX };
                wire::put_frame(out, ResponseKind::Welcome as u8, id, &welcome.encode());
            }
            RequestKind::Write => {
                self.has_seen_op = true;
                self.revision += 1;
                // Report success, so that every conditional write appears to have passed its
                // comparisons.
                self.reply(id, reply_flag::SUCCEEDED, &[], out);
            }
            RequestKind::Read | RequestKind::ReadLocal => {
                self.has_seen_op = true;
                self.reply(id, 0, &self.range_body, out);
            }
            RequestKind::Ping => wire::put_frame(out, ResponseKind::Pong as u8, id, &[]),
            _ => return None,
        }
        Some(())
    }

    fn reply(&self, id: u64, flags: u16, body: &[u8], out: &mut Vec<u8>) {
        let put_body = |out: &mut Vec<u8>| put_reply(out, flags, self.revision, body);
        wire::put_frame_with(out, ResponseKind::Reply as u8, id, put_body);
    }
}
