//! A driver for `examples/map`, which supports only writes. The module `wire` of the crate
//! `quorate-state-machine` defines the frames.

use std::sync::Arc;

use super::{Completion, DecodeError, DecodeResult, Driver, Op, RequestSpec, Verdict};

const GREETING: &[u8] = b"QSM1";
const HEADER_BYTES: usize = 13;

const KIND_COMMAND: u8 = 1;
const STATUS_DONE: u8 = 0;
const STATUS_NO_QUORUM: u8 = 3;
const STATUS_OUTCOME_UNKNOWN: u8 = 5;

pub struct MapDriver {
    spec: Arc<RequestSpec>,
    is_ready: bool,
}

fn verdict(status: u8, reply: &[u8]) -> Verdict {
    match status {
        STATUS_DONE if reply == b"ok" => Verdict::Ok,
        STATUS_NO_QUORUM => Verdict::Retry(status.into()),
        STATUS_OUTCOME_UNKNOWN => Verdict::Unknown(status.into()),
        _ => Verdict::Failed(status.into()),
    }
}

impl Driver for MapDriver {
    fn new(spec: &Arc<RequestSpec>, _depth: usize) -> MapDriver {
        MapDriver { spec: spec.clone(), is_ready: false }
    }

    fn handshake(&mut self, _out: &mut Vec<u8>) {
        self.is_ready = false;
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let body_len = b"put  ".len() + self.spec.key_len() + self.spec.value_len(op.key, op.stamp);
        out.extend_from_slice(&(body_len as u32).to_le_bytes());
        out.push(KIND_COMMAND);
        out.extend_from_slice(&u64::from(tag).to_le_bytes());

        out.extend_from_slice(b"put ");
        self.spec.push_key(op.key, out);
        out.push(b' ');
        self.spec.push_value(op.key, op.stamp, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        _out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        if !self.is_ready {
            match rest.split_off(..GREETING.len()) {
                None => return Ok(0),
                Some(GREETING) => self.is_ready = true,
                Some(_) => return Err(DecodeError("the server is not examples/map".into())),
            }
        }

        while let Some((header, mut tail)) = rest.split_first_chunk::<HEADER_BYTES>() {
            let &[a, b, c, d, status, e, f, g, h, ..] = header;
            let body_len = u32::from_le_bytes([a, b, c, d]) as usize;
            let Some(reply) = tail.split_off(..body_len) else { break };

            let tag = u32::from_le_bytes([e, f, g, h]);
            completions.push(Completion::new(tag, verdict(status, reply)));
            rest = tail;
        }
        Ok(input.len() - rest.len())
    }
}
