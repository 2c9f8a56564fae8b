//! Consul's key-value store. Several requests may be outstanding on one connection.

pub mod agent;

use std::io::Write;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};

use agent::Agent;

use super::{Done, Driver, Kind, Malformed, Op, Rmw, STAMPED, Shape, Verdict, stamp_of};
use crate::words::ReadMode;

/// Errors of an agent that has no leader to forward a request to: none is known, it cannot be reached, it is no longer
/// the leader.
const NO_LEADER: [&[u8]; 4] =
    [b"No cluster leader", b"leader not found", b"failed to get conn", b"is not the leader"];

pub struct Consul {
    shape: Arc<Shape>,
    agent: Agent<(u32, Kind)>,
    rmws: Vec<Rmw>,
}

impl Driver for Consul {
    fn new(shape: &Arc<Shape>, depth: usize) -> Consul {
        Consul { shape: shape.clone(), agent: Agent::new(&shape.access), rmws: vec![Rmw::default(); depth] }
    }

    fn roots(_shape: &Shape) -> u64 {
        0
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        self.agent.hello(out);
    }

    fn ready(&self) -> bool {
        self.agent.ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        if op.kind == Kind::Rmw {
            self.rmws[tag as usize] = Rmw { key: op.key, stamp: op.stamp, ..Rmw::default() };
        }
        if !op.kind.is_read() && op.kind != Kind::Rmw {
            return self.put(op, None, tag, out);
        }
        out.extend_from_slice(b"GET /v1/kv/");
        self.shape.push_key(op.key, out);
        if op.kind == Kind::Scan {
            // Consul has no limit: this reads the hundred keys with the same prefix.
            out.truncate(out.len() - self.shape.digits.min(2));
            out.extend_from_slice(b"?recurse");
        }
        out.extend_from_slice(match (op.kind, self.shape.read_mode) {
            (Kind::Scan, ReadMode::Linearizable) => b"&consistent",
            (Kind::Scan, ReadMode::Local) => b"&stale",
            (Kind::Audit, _) | (_, ReadMode::Linearizable) => b"?consistent",
            (_, ReadMode::Local) => b"?stale",
            (_, ReadMode::Leased) => b"",
        });
        self.agent.ask((tag, op.kind), None, out);
    }

    fn decode(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<Done>) -> Result<usize, Malformed> {
        let mut rest = input;
        while let Some(((tag, kind), answer)) = self.agent.take(&mut rest)? {
            if kind != Kind::Rmw {
                done.push(self.end(tag, kind, answer.status, &answer.body));
            } else if answer.status != 200 || self.on_rmw(tag, &answer.body, out) {
                let stamp = self.rmws[tag as usize].again;
                done.push(Done { stamp, ..self.end(tag, Kind::Root, answer.status, &answer.body) });
            }
            if answer.closes() {
                let status = answer.status;
                return Err(Malformed(format!("the server closes the connection after status {status}")));
            }
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, _out: &mut Vec<u8>) {}
}

impl Consul {
    /// `index`: write only if the key has not changed since.
    fn put(&mut self, op: &Op, index: Option<u64>, tag: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PUT /v1/kv/");
        self.shape.push_key(op.key, out);
        if let Some(index) = index {
            let _ = write!(out, "?cas={index}");
        }
        self.agent.ask((tag, op.kind), Some(self.shape.value.len()), out);
        self.shape.push_value(op.stamp, out);
    }

    /// Sends the next request of a read-modify-write. Returns true once the key is written.
    fn on_rmw(&mut self, tag: u32, body: &[u8], out: &mut Vec<u8>) -> bool {
        let rmw = self.rmws[tag as usize];
        let op = Op { kind: Kind::Rmw, key: rmw.key, stamp: rmw.stamp };
        if !rmw.writing {
            let index = number_after(body, b"\"ModifyIndex\":").unwrap_or(0);
            self.put(&op, Some(index), tag, out);
            self.rmws[tag as usize].writing = true;
            return false;
        }
        if body.starts_with(b"true") {
            return true;
        }
        self.encode(&op, tag, out);
        self.rmws[tag as usize].again = rmw.again + 1;
        false
    }

    fn end(&self, tag: u32, kind: Kind, status: u16, body: &[u8]) -> Done {
        let code = i32::from(status);
        let verdict = match status {
            200 => Verdict::Ok,
            404 if kind.is_read() => Verdict::Ok, // A missing key is a valid answer.
            500..=599 if NO_LEADER.iter().any(|words| find(body, words).is_some()) => Verdict::Later(code),
            500..=599 => Verdict::Unknown(code),
            _ => Verdict::Failed(code),
        };
        let mut end = Done { tag, verdict, revision: 0, stamp: 0 };
        if status == 200 && self.shape.checked {
            if kind.is_read() {
                end.revision = number_after(body, b"\"ModifyIndex\":").unwrap_or(0);
                end.stamp = stamp_after(body, b"\"Value\":\"").unwrap_or(0);
            } else if body.starts_with(b"false") {
                end.verdict = Verdict::Failed(0);
            }
        }
        end
    }
}

pub fn find(input: &[u8], what: &[u8]) -> Option<usize> {
    // Heads are short, so a plain scan for the first byte is fast enough.
    let mut from = 0;
    while let Some(at) = input[from..].iter().position(|&byte| byte == what[0]) {
        if input[from + at..].starts_with(what) {
            return Some(from + at);
        }
        from += at + 1;
    }
    None
}

fn number_after(body: &[u8], name: &[u8]) -> Option<u64> {
    let rest = &body[find(body, name)? + name.len()..];
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()
}

/// The stamp lies in the first eight bytes, so in the first twelve characters of base64.
fn stamp_after(body: &[u8], name: &[u8]) -> Option<u64> {
    let rest = &body[find(body, name)? + name.len()..];
    let mut value = [0; STAMPED + 1];
    // A shorter value has no stamp. Its closing quote makes the decoding fail.
    let length = rest.get(..12).and_then(|text| BASE64_STANDARD.decode_slice(text, &mut value).ok());
    Some(stamp_of(&value[..length.unwrap_or(0)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::access::Access;
    use crate::words::Protocol;

    fn driver() -> Consul {
        let shape = Shape {
            protocol: Protocol::Consul,
            prefix: "k".into(),
            digits: 3,
            keys: 100,
            value: vec![b'v'; 10],
            read_mode: ReadMode::Leased,
            record: Default::default(),
            checked: true,
            batch: 1,
            seen: Default::default(),
            access: Access::default(),
        };
        let mut consul = Consul::new(&Arc::new(shape), 4);
        consul.agent.ready = true;
        consul
    }

    #[test]
    fn an_agent_is_distinguished_from_other_http_servers() {
        let mut consul = driver();
        consul.hello(&mut Vec::new());
        assert!(!consul.ready());
        let answer = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
        assert!(consul.decode(answer, &mut Vec::new(), &mut Vec::new()).unwrap_err().0.contains("no Consul"));
        let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n\"\"";
        assert!(consul.decode(answer, &mut Vec::new(), &mut Vec::new()).is_ok() && consul.ready());
    }

    #[test]
    fn a_no_leader_refusal_is_not_a_failure_and_other_500s_have_unknown_outcomes() {
        for (words, wanted) in [
            ("No cluster leader", Verdict::Later(500)),
            ("rpc error getting client: failed to get conn: dial tcp 127.0.0.1:1", Verdict::Later(500)),
            ("leadership lost while committing log", Verdict::Unknown(500)),
            ("rpc error making call: stream closed", Verdict::Unknown(500)),
        ] {
            let (mut consul, mut done) = (driver(), Vec::new());
            consul.shape = Arc::new(Shape { checked: false, ..(*consul.shape).clone() });
            consul.encode(&Op { kind: Kind::Write, key: 7, stamp: 1 }, 0, &mut Vec::new());
            let length = words.len();
            let answer =
                format!("HTTP/1.1 500 Internal Server Error\r\nContent-Length: {length}\r\n\r\n{words}");
            consul.decode(answer.as_bytes(), &mut Vec::new(), &mut done).expect("an answer");
            assert_eq!(done[0].verdict, wanted, "{words}");
        }
    }

    #[test]
    fn requests_match_the_api() {
        let mut consul = driver();
        let mut out = Vec::new();
        consul.encode(&Op { kind: Kind::Write, key: 7, stamp: 0x4141_4141_4141_4141 }, 0, &mut out);
        consul.encode(&Op { kind: Kind::Audit, key: 7, stamp: 0 }, 1, &mut out);
        let want = "PUT /v1/kv/k007 HTTP/1.1\r\nHost: loadgen\r\nContent-Length: 10\r\n\r\nAAAAAAAAvv\
                    GET /v1/kv/k007?consistent HTTP/1.1\r\nHost: loadgen\r\n\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), want);
    }

    #[test]
    fn answers_are_matched_in_order_whole_or_in_chunks() {
        let mut consul = driver();
        let (mut out, mut done) = (Vec::new(), Vec::new());
        let asked = [(3, Kind::Write), (1, Kind::Read), (2, Kind::Read), (0, Kind::Write)];
        for (tag, kind) in asked {
            consul.encode(&Op { kind, key: 1, stamp: 5 }, tag, &mut out);
        }
        let json = r#"[{"LockIndex":0,"Key":"k001","Flags":0,"Value":"TQAAAAAAAAB2dg==","CreateIndex":9,"ModifyIndex":31}]"#;
        let (first, second) = json.split_at(20);
        let answers = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ntrue\
             HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{first}\r\n{:x}\r\n{second}\r\n0\r\n\r\n\
             HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n\
             HTTP/1.1 500 Internal Server Error\r\nContent-Length: 17\r\n\r\nNo cluster leader",
            first.len(),
            second.len()
        );
        let bytes = answers.as_bytes();
        for cut in 0..bytes.len() {
            let mut part = driver();
            for (tag, kind) in asked {
                part.encode(&Op { kind, key: 1, stamp: 5 }, tag, &mut out);
            }
            assert!(part.decode(&bytes[..cut], &mut out, &mut Vec::new()).is_ok(), "cut at {cut}");
        }
        assert_eq!(consul.decode(bytes, &mut out, &mut done), Ok(bytes.len()));
        let ends: Vec<_> = done.iter().map(|end| (end.tag, end.verdict, end.revision, end.stamp)).collect();
        let want = [
            (3, Verdict::Ok, 0, 0),
            (1, Verdict::Ok, 31, 0x4d),
            (2, Verdict::Ok, 0, 0),
            (0, Verdict::Later(500), 0, 0),
        ];
        assert_eq!(ends, want);
    }

    #[test]
    fn another_protocol_is_refused_with_a_reason() {
        let error = driver().decode(&[0, 0, 0, 4, 1, 2], &mut Vec::new(), &mut Vec::new()).unwrap_err();
        assert!(error.0.contains("HTTP/1.1"), "{error}");
    }
}
