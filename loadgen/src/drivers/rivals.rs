//! Drivers for the replicated logs in `loadgen/rivals`. They support only writes.

use std::io::Write;
use std::sync::Arc;

use super::{Completion, DecodeError, DecodeResult, Driver, Op, RequestSpec, Verdict};

/// The sizes of the key and the value in a frame.
pub const FRAME_SIZES: (usize, usize) = (16, 100);

fn completion(tag: u32, is_applied: bool) -> Completion {
    Completion::new(tag, if is_applied { Verdict::Ok } else { Verdict::Unknown(1) })
}

/// A request is an id of 8 bytes, a key and a value. A response is the id and one byte, which is 1
/// if the write was applied.
pub struct FrameDriver(Arc<RequestSpec>);

impl Driver for FrameDriver {
    fn new(spec: &Arc<RequestSpec>, _depth: usize) -> FrameDriver {
        FrameDriver(spec.clone())
    }

    fn handshake(&mut self, _out: &mut Vec<u8>) {}

    fn is_ready(&self) -> bool {
        true
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&u64::from(tag).to_le_bytes());
        self.0.push_key(op.key, out);
        self.0.push_value(op.key, op.stamp, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        _out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let (responses, rest) = input.as_chunks::<9>();
        completions.extend(responses.iter().map(|&[a, b, c, d, .., status]| {
            completion(u32::from_le_bytes([a, b, c, d]), status == 1)
        }));
        Ok(input.len() - rest.len())
    }
}

/// Puts keys into the JetStream bucket `loadgen`, as the official clients do.
pub struct NatsDriver {
    spec: Arc<RequestSpec>,
    /// The prefix of the subjects on which this connection receives its acknowledgements.
    inbox: String,
    is_ready: bool,
}

impl Driver for NatsDriver {
    fn new(spec: &Arc<RequestSpec>, _depth: usize) -> NatsDriver {
        NatsDriver { spec: spec.clone(), inbox: String::new(), is_ready: false }
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        let random_id = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0);
        self.inbox = format!("_INBOX.{random_id:x}");
        self.is_ready = false;
        _ = write!(out, "CONNECT {{\"verbose\":false}}\r\nSUB {}.* 1\r\nPING\r\n", self.inbox);
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PUB $KV.loadgen.");
        self.spec.push_key(op.key, out);
        _ = write!(out, " {}.{tag} {}\r\n", self.inbox, self.spec.value_len(op.key, op.stamp));
        self.spec.push_value(op.key, op.stamp, out);
        out.extend_from_slice(b"\r\n");
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line = String::from_utf8_lossy(&rest[..end]);
            let mut tail = &rest[end + 1..];
            let mut words = line.split_ascii_whitespace();
            let error = || DecodeError(format!("NATS sent {:?}", line.trim()));

            match words.next() {
                Some("MSG") => {
                    let tag = words.next().and_then(|subject| subject.rsplit('.').next());
                    let tag = tag.and_then(|tag| tag.parse().ok()).ok_or_else(error)?;
                    let len: u32 =
                        words.last().and_then(|word| word.parse().ok()).ok_or_else(error)?;
                    let Some(body) = tail.split_off(..len as usize + 2) else { break };
                    completions.push(completion(tag, body.starts_with(b"{\"stream\"")));
                }
                Some("PING") => out.extend_from_slice(b"PONG\r\n"),
                Some("PONG") => self.is_ready = true,
                Some("INFO") => {}
                _ => return Err(error()),
            }
            rest = tail;
        }
        Ok(input.len() - rest.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Protocol;

    #[test]
    fn only_a_complete_acknowledgement_of_nats_counts() {
        let mut driver =
            NatsDriver::new(&RequestSpec::for_test(Protocol::Nats, "k", 1, 1).into(), 9);
        let mut out = Vec::new();
        let mut completions = Vec::new();
        let input = b"PING\r\nMSG i.7 1 12\r\n{\"stream\":1}\r\nMSG i.8 1 11\r\n{\"error\":1}\r\n\
            MSG i.2 1 12\r\n{";
        assert_eq!(driver.decode(input, &mut out, &mut completions), Ok(input.len() - 15));
        assert_eq!(
            crate::drivers::tests::outcomes(&completions),
            [(7, Verdict::Ok, 0, 0), (8, Verdict::Unknown(1), 0, 0)]
        );
        assert_eq!(out, b"PONG\r\n");
    }
}
