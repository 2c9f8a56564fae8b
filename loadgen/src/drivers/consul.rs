//! The driver for Consul's key-value API. It pipelines requests on one connection.

pub mod agent;

use std::io::Write;
use std::sync::Arc;

use agent::AgentConnection;
use base64::prelude::{BASE64_STANDARD, Engine};

use super::{
    Completion, DecodeError, DecodeResult, Driver, Op, OpKind, RequestSpec, RmwState, STAMP_LEN,
    Verdict, stamp_of,
};
use crate::types::ReadMode;

/// The errors that an agent returns if the leader is unknown, is unreachable, or has lost its
/// leadership.
const NO_LEADER_ERRORS: [&[u8]; 4] =
    [b"No cluster leader", b"leader not found", b"failed to get conn", b"is not the leader"];

pub struct ConsulDriver {
    spec: Arc<RequestSpec>,
    agent: AgentConnection<(u32, OpKind)>,
    rmw_states: Vec<RmwState>,
}

impl Driver for ConsulDriver {
    fn new(spec: &Arc<RequestSpec>, depth: usize) -> ConsulDriver {
        ConsulDriver {
            spec: spec.clone(),
            agent: AgentConnection::new(&spec.security),
            rmw_states: vec![RmwState::default(); depth],
        }
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.agent.handshake(out);
    }

    fn is_ready(&self) -> bool {
        self.agent.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        if op.kind == OpKind::Rmw {
            self.rmw_states[tag as usize] = RmwState::new(op);
        }
        if !op.kind.is_read() && op.kind != OpKind::Rmw {
            return self.put(op, None, tag, out);
        }

        out.extend_from_slice(b"GET /v1/kv/");
        self.spec.push_key(op.key, out);
        if op.kind == OpKind::Scan {
            // Consul cannot limit a range, so drop the key's last two digits and read all 100 keys
            // with the remaining prefix.
            out.truncate(out.len() - self.spec.key_digits.min(2));
            out.extend_from_slice(b"?recurse");
        }
        out.extend_from_slice(match (op.kind, self.spec.read_mode) {
            (OpKind::Scan, ReadMode::Linearizable) => b"&consistent",
            (OpKind::Scan, ReadMode::Local) => b"&stale",
            (OpKind::VerifyRead, _) | (_, ReadMode::Linearizable) => b"?consistent",
            (_, ReadMode::Local) => b"?stale",
            (_, ReadMode::Leased) => b"",
        });

        self.agent.finish_request((tag, op.kind), None, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some(((tag, kind), response)) = self.agent.next_response(&mut rest)? {
            if kind != OpKind::Rmw {
                completions.push(self.to_completion(tag, kind, response.status, &response.body));
            } else if response.status != 200 || self.on_rmw(tag, &response.body, out) {
                let completion = self.to_completion(tag, kind, response.status, &response.body);
                completions.push(Completion {
                    stamp: self.rmw_states[tag as usize].retries,
                    ..completion
                });
            }

            if response.should_close() {
                let status = response.status;
                return Err(DecodeError(format!(
                    "the server closed the connection after status {status}"
                )));
            }
        }
        Ok(input.len() - rest.len())
    }
}

impl ConsulDriver {
    /// Encodes a put. If `cas_index` is given, the put succeeds only if it equals the key's
    /// `ModifyIndex`.
    fn put(&mut self, op: &Op, cas_index: Option<u64>, tag: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PUT /v1/kv/");
        self.spec.push_key(op.key, out);
        if let Some(cas_index) = cas_index {
            let _ = write!(out, "?cas={cas_index}");
        }
        let value_len = self.spec.value_len(op.key, op.stamp);
        self.agent.finish_request((tag, op.kind), Some(value_len), out);
        self.spec.push_value(op.key, op.stamp, out);
    }

    /// Handles a response within a read-modify-write. Returns true if the key is now written, and
    /// otherwise sends the next request.
    fn on_rmw(&mut self, tag: u32, body: &[u8], out: &mut Vec<u8>) -> bool {
        let rmw = self.rmw_states[tag as usize];
        let op = rmw.op(OpKind::Rmw);
        if !rmw.is_writing {
            let index = number_after(body, b"\"ModifyIndex\":").unwrap_or(0);
            self.put(&op, Some(index), tag, out);
            self.rmw_states[tag as usize].is_writing = true;
            return false;
        }

        if body.starts_with(b"true") {
            return true;
        }
        self.encode(&op, tag, out);
        self.rmw_states[tag as usize].retries = rmw.retries + 1;
        false
    }

    fn to_completion(&self, tag: u32, kind: OpKind, status: u16, body: &[u8]) -> Completion {
        let code = i32::from(status);
        let verdict = match status {
            200 => Verdict::Ok,
            404 if kind.is_read() => Verdict::Ok, // A read of a missing key succeeds.
            500..=599
                if NO_LEADER_ERRORS.iter().any(|message| find_bytes(body, message).is_some()) =>
            {
                Verdict::Retry(code)
            }
            500..=599 => Verdict::Unknown(code),
            _ => Verdict::Failed(code),
        };

        let mut completion = Completion::new(tag, verdict);
        if status == 200 && self.spec.records_history {
            if kind.is_read() {
                completion.revision = number_after(body, b"\"ModifyIndex\":").unwrap_or(0);
                completion.stamp = stamp_after(body, b"\"Value\":\"").unwrap_or(0);
            } else if body.starts_with(b"false") {
                completion.verdict = Verdict::Failed(0);
            }
        }
        completion
    }
}

pub fn find_bytes(input: &[u8], needle: &[u8]) -> Option<usize> {
    // The inputs are short, so a plain scan for the first byte is fast enough.
    let mut start = 0;
    while let Some(offset) = input[start..].iter().position(|&byte| byte == needle[0]) {
        if input[start + offset..].starts_with(needle) {
            return Some(start + offset);
        }
        start += offset + 1;
    }
    None
}

fn number_after(body: &[u8], name: &[u8]) -> Option<u64> {
    let rest = &body[find_bytes(body, name)? + name.len()..];
    let digit_count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    std::str::from_utf8(&rest[..digit_count]).ok()?.parse().ok()
}

/// Finds the base64-encoded value that follows `name`, and returns its stamp. The first twelve
/// characters cover the stamp's eight bytes.
fn stamp_after(body: &[u8], name: &[u8]) -> Option<u64> {
    let rest = &body[find_bytes(body, name)? + name.len()..];
    let mut value = [0; STAMP_LEN + 1];
    // A value that is too short for a stamp yields 0, because its closing quote makes the decoding
    // fail.
    let length =
        rest.get(..12).and_then(|text| BASE64_STANDARD.decode_slice(text, &mut value).ok());
    Some(stamp_of(&value[..length.unwrap_or(0)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::tests::outcomes;
    use crate::types::Protocol;

    fn driver() -> ConsulDriver {
        let spec = RequestSpec::for_test(Protocol::Consul, "k", 3, 10);
        let mut consul = ConsulDriver::new(&Arc::new(spec), 4);
        consul.agent.is_ready = true;
        consul
    }

    #[test]
    fn an_agent_is_distinguished_from_other_http_servers() {
        let mut consul = driver();
        consul.handshake(&mut Vec::new());
        assert!(!consul.is_ready());
        let response = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
        let error = consul.decode(response, &mut Vec::new(), &mut Vec::new()).unwrap_err();
        assert!(error.0.contains("not a Consul agent"), "{error}");
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n\"\"";
        assert!(
            consul.decode(response, &mut Vec::new(), &mut Vec::new()).is_ok() && consul.is_ready()
        );
    }

    #[test]
    fn no_leader_is_retried_and_other_500s_have_unknown_outcomes() {
        for (message, expected) in [
            ("No cluster leader", Verdict::Retry(500)),
            (
                "rpc error getting client: failed to get conn: dial tcp 127.0.0.1:1",
                Verdict::Retry(500),
            ),
            ("leadership lost while committing log", Verdict::Unknown(500)),
            ("rpc error making call: stream closed", Verdict::Unknown(500)),
        ] {
            let mut consul = driver();
            let mut completions = Vec::new();
            consul.spec =
                Arc::new(RequestSpec { records_history: false, ..(*consul.spec).clone() });
            consul.encode(&Op { kind: OpKind::Write, key: 7, stamp: 1 }, 0, &mut Vec::new());
            let length = message.len();
            let response = format!(
                "HTTP/1.1 500 Internal Server Error\r\nContent-Length: {length}\r\n\r\n{message}"
            );
            consul
                .decode(response.as_bytes(), &mut Vec::new(), &mut completions)
                .expect("an answer");
            assert_eq!(completions[0].verdict, expected, "{message}");
        }
    }

    #[test]
    fn requests_match_the_api() {
        let mut consul = driver();
        let mut out = Vec::new();
        consul.encode(
            &Op { kind: OpKind::Write, key: 7, stamp: 0x4141_4141_4141_4141 },
            0,
            &mut out,
        );
        consul.encode(&Op { kind: OpKind::VerifyRead, key: 7, stamp: 0 }, 1, &mut out);
        let expected = "PUT /v1/kv/k007 HTTP/1.1\r\nHost: loadgen\r\nContent-Length: 10\r\n\r\n\
            AAAAAAAAvvGET /v1/kv/k007?consistent HTTP/1.1\r\nHost: loadgen\r\n\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn plain_and_chunked_responses_are_matched_in_order() {
        let mut consul = driver();
        let mut out = Vec::new();
        let mut completions = Vec::new();
        let requests =
            [(3, OpKind::Write), (1, OpKind::Read), (2, OpKind::Read), (0, OpKind::Write)];
        for (tag, kind) in requests {
            consul.encode(&Op { kind, key: 1, stamp: 5 }, tag, &mut out);
        }
        let json = concat!(
            r#"[{"LockIndex":0,"Key":"k001","Flags":0,"Value":"TQAAAAAAAAB2dg==","#,
            r#""CreateIndex":9,"ModifyIndex":31}]"#
        );
        let (first_chunk, second_chunk) = json.split_at(20);
        let responses = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ntrueHTTP/1.1 200 OK\r\nTransfer-Encoding: \
             chunked\r\n\r\n{:x}\r\n{first_chunk}\r\n{:x}\r\n{second_chunk}\r\n0\r\n\r\n\
             HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n\
             HTTP/1.1 500 Internal Server Error\r\nContent-Length: 17\r\n\r\nNo cluster leader",
            first_chunk.len(),
            second_chunk.len()
        );
        let bytes = responses.as_bytes();
        for split in 0..bytes.len() {
            let mut partial_driver = driver();
            for (tag, kind) in requests {
                partial_driver.encode(&Op { kind, key: 1, stamp: 5 }, tag, &mut out);
            }
            assert!(
                partial_driver.decode(&bytes[..split], &mut out, &mut Vec::new()).is_ok(),
                "cut at {split}"
            );
        }
        assert_eq!(consul.decode(bytes, &mut out, &mut completions), Ok(bytes.len()));
        let outcomes = outcomes(&completions);
        let expected_outcomes = [
            (3, Verdict::Ok, 0, 0),
            (1, Verdict::Ok, 31, 0x4d),
            (2, Verdict::Ok, 0, 0),
            (0, Verdict::Retry(500), 0, 0),
        ];
        assert_eq!(outcomes, expected_outcomes);
    }

    #[test]
    fn wrong_protocol_is_rejected_with_a_reason() {
        let error =
            driver().decode(&[0, 0, 0, 4, 1, 2], &mut Vec::new(), &mut Vec::new()).unwrap_err();
        assert!(error.0.contains("HTTP/1.1"), "{error}");
    }
}
