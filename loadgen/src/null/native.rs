//! A null server for the native protocol, with constant responses.

use quorate_protocol::ops::reply_flag;
use quorate_protocol::reply::{self, Status};
use quorate_protocol::wire::{self, BODY_MAX, Hello, ParseResult, RequestKind, ResponseKind, Welcome};

use super::Responder;

pub struct NativeResponder {
    has_seen_op: bool,
    revision: u64,
    /// The body of a range response with one record.
    range_body: Vec<u8>,
}

impl Responder for NativeResponder {
    fn new(value_size: usize) -> NativeResponder {
        let mut range_body = Vec::new();
        range_body.extend_from_slice(&1u64.to_le_bytes());
        range_body.extend_from_slice(&1u32.to_le_bytes());
        range_body.extend_from_slice(&0u32.to_le_bytes());
        let key = b"k";
        for word in [1u64, 1, 1, 0] {
            range_body.extend_from_slice(&word.to_le_bytes());
        }
        range_body.extend_from_slice(&(key.len() as u16).to_le_bytes());
        range_body.extend_from_slice(&0u16.to_le_bytes());
        range_body.extend_from_slice(&(value_size as u32).to_le_bytes());
        range_body.extend_from_slice(key);
        range_body.resize(range_body.len() + value_size, b'v');
        range_body.resize(16 + (range_body.len() - 16).next_multiple_of(8), 0);
        NativeResponder { has_seen_op: false, revision: 1, range_body }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut rest = input;
        loop {
            let (header, body) = match wire::take_frame(&mut rest, BODY_MAX).ok()? {
                ParseResult::Incomplete(_) => return Some(input.len() - rest.len()),
                ParseResult::Frame(header, body) => (header, body),
            };
            match RequestKind::from_byte(header.kind)? {
                RequestKind::Hello => {
                    Hello::decode(body)?;
                    let welcome = Welcome { body_max: BODY_MAX };
                    wire::put_frame(out, ResponseKind::Welcome as u8, header.request_id, &welcome.encode());
                }
                RequestKind::Write => {
                    self.has_seen_op = true;
                    self.revision += 1;
                    wire::put_frame_with(out, ResponseKind::Reply as u8, header.request_id, |out| {
                        let start = reply::begin(out);
                        // All comparisons of a transaction succeed.
                        reply::finish(out, start, Status::Ok, reply_flag::SUCCEEDED, self.revision);
                    });
                }
                RequestKind::Read | RequestKind::ReadLocal => {
                    self.has_seen_op = true;
                    wire::put_frame_with(out, ResponseKind::Reply as u8, header.request_id, |out| {
                        let start = reply::begin(out);
                        out.extend_from_slice(&self.range_body);
                        reply::finish(out, start, Status::Ok, 0, self.revision);
                    });
                }
                RequestKind::Ping => wire::put_frame(out, ResponseKind::Pong as u8, header.request_id, &[]),
                _ => return None,
            }
        }
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}
