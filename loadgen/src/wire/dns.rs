//! Lookups of one service by Consul's DNS interface. Messages are preceded by their length, as in a stream; the pipe
//! sends each as a datagram.

use std::sync::Arc;

use super::{Done, Driver, Kind, Malformed, Op, Shape, Verdict};
use crate::words::Record;

const HEAD: usize = 12;
/// The flags of a question: recursion is desired, as in those of stub resolvers.
const ASKS: [u8; 2] = [1, 0];
const TRUNCATED: u8 = 2;
/// Code for an answer that is empty or was truncated.
pub const INCOMPLETE: i32 = 16;
/// The longest answer that the server may send: ten instances need more than 512 bytes.
pub const ANSWER_MAX: u16 = 4096;
const OPT: u8 = 41;

pub struct Dns {
    /// The whole message; only its id changes.
    question: Vec<u8>,
    depth: usize,
    ready: bool,
}

impl Driver for Dns {
    const DATAGRAMS: bool = true;

    fn new(shape: &Arc<Shape>, depth: usize) -> Dns {
        assert!(depth < usize::from(u16::MAX));
        let mut question = vec![0, 0, 0, 0, ASKS[0], ASKS[1], 0, 1, 0, 0, 0, 0, 0, 1];
        for label in shape.prefix.split('.').chain(["service", "consul"]) {
            question.push(label.len() as u8);
            question.extend_from_slice(label.as_bytes());
        }
        question.extend_from_slice(&[0, 0, shape.record.number(), 0, 1]);
        let [high, low] = ANSWER_MAX.to_be_bytes();
        question.extend_from_slice(&[0, 0, OPT, high, low, 0, 0, 0, 0, 0, 0]);
        let length = question.len() - 2;
        question[..2].copy_from_slice(&(length as u16).to_be_bytes());
        Dns { question, depth, ready: false }
    }

    fn roots(_shape: &Shape) -> u64 {
        0
    }

    /// DNS has no handshake. The answer to a first question shows that the server is there.
    fn hello(&mut self, out: &mut Vec<u8>) {
        self.ready = false;
        self.encode(&Op { kind: Kind::Read, key: 0, stamp: 0 }, self.depth as u32, out);
    }

    fn ready(&self) -> bool {
        self.ready
    }

    fn encode(&mut self, _op: &Op, tag: u32, out: &mut Vec<u8>) {
        self.question[2..4].copy_from_slice(&(tag as u16).to_be_bytes());
        out.extend_from_slice(&self.question);
    }

    fn decode(&mut self, input: &[u8], _out: &mut Vec<u8>, done: &mut Vec<Done>) -> Result<usize, Malformed> {
        let mut rest = input;
        while let Some((length, behind)) = rest.split_first_chunk()
            && let Some((answer, behind)) = behind.split_at_checked(u16::from_be_bytes(*length).into())
        {
            rest = behind;
            let Some(head) = answer.first_chunk::<HEAD>().filter(|head| head[2] & 0x80 != 0) else {
                return Err(Malformed("the server does not answer as a DNS server does".into()));
            };
            let tag = usize::from(u16::from_be_bytes([head[0], head[1]]));
            self.ready = true;
            if tag < self.depth {
                let is_whole = head[2] & TRUNCATED == 0 && head[6..8] != [0, 0];
                let verdict = match i32::from(head[3] & 15) {
                    0 if is_whole => Verdict::Ok,
                    0 => Verdict::Failed(INCOMPLETE),
                    code => Verdict::Failed(code),
                };
                done.push(Done { tag: tag as u32, verdict, revision: 0, stamp: 0 });
            }
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, _out: &mut Vec<u8>) {}
}

impl Record {
    fn number(self) -> u8 {
        match self {
            Record::A => 1,
            Record::Srv => 33,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::access::Access;
    use crate::words::{Protocol, ReadMode};

    #[test]
    fn queries_match_the_specification_and_only_complete_answers_count() {
        let shape = Shape {
            protocol: Protocol::Dns,
            prefix: "web".into(),
            digits: 8,
            keys: 1,
            value: Vec::new(),
            read_mode: ReadMode::Local,
            record: Record::Srv,
            checked: false,
            batch: 1,
            seen: Default::default(),
            access: Access::default(),
        };
        let mut dns = Dns::new(&Arc::new(shape), 4);
        let (mut out, mut done) = (Vec::new(), Vec::new());
        dns.encode(&Op { kind: Kind::Read, key: 0, stamp: 0 }, 3, &mut out);
        let want = b"\0\x2f\0\x03\x01\0\0\x01\0\0\0\0\0\x01\x03web\x07service\x06consul\0\0\x21\0\x01\0\0\x29\x10\0\0\0\0\0\0\0";
        assert_eq!(out, want);
        let answer = |id: u8, flags: [u8; 2], count: u8| {
            [0, 12, 0, id, flags[0], flags[1], 0, 1, 0, count, 0, 0, 0, 0]
        };
        let all = [
            answer(4, [0x81, 0x83], 0),
            answer(0, [0x85, 0x80], 10),
            answer(1, [0x87, 0x80], 3),
            answer(2, [0x81, 0x83], 0),
        ];
        let all = all.concat();
        assert_eq!(dns.decode(&all[..20], &mut out, &mut done), Ok(14));
        assert!(dns.ready() && done.is_empty(), "the first was the greeting's");
        assert_eq!(dns.decode(&all[14..], &mut out, &mut done), Ok(42));
        let verdicts: Vec<_> = done.iter().map(|done| (done.tag, done.verdict)).collect();
        assert_eq!(verdicts, [(0, Verdict::Ok), (1, Verdict::Failed(INCOMPLETE)), (2, Verdict::Failed(3))]);
        assert!(dns.decode(b"\0\x02ab", &mut out, &mut done).is_err());
    }
}
