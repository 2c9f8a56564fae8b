//! The driver for Consul's DNS interface, which looks up one service. Messages in the buffers are
//! length-prefixed as in DNS over TCP, and `BufferedSocket` sends each as one datagram.

use std::sync::Arc;

use super::{Completion, DecodeError, DecodeResult, Driver, Op, OpKind, RequestSpec, Verdict};
use crate::types::DnsRecordType;

const HEADER_LEN: usize = 12;
/// The header flags of a query. As in a stub resolver, only "recursion desired" is set.
const QUERY_FLAGS: [u8; 2] = [1, 0];
const TRUNCATED_FLAG: u8 = 2;
/// loadgen's own error code for a DNS response that is truncated or has no answer records.
pub const INCOMPLETE_RESPONSE: i32 = 16;
/// The maximum response size, which queries advertise through EDNS. The records of ten service
/// instances exceed the default of 512 bytes.
pub const RESPONSE_BYTES_MAX: u16 = 4096;
/// The type of the pseudo-record that carries the EDNS options.
const OPT_RECORD_TYPE: u8 = 41;

pub struct DnsDriver {
    /// The encoded query. Only its id changes between requests.
    query: Vec<u8>,
    depth: usize,
    is_ready: bool,
}

impl Driver for DnsDriver {
    const USES_DATAGRAMS: bool = true;

    fn new(spec: &Arc<RequestSpec>, depth: usize) -> DnsDriver {
        assert!(depth < usize::from(u16::MAX));
        let mut query = vec![0, 0, 0, 0, QUERY_FLAGS[0], QUERY_FLAGS[1], 0, 1, 0, 0, 0, 0, 0, 1];
        for label in spec.prefix.split('.').chain(["service", "consul"]) {
            query.push(label.len() as u8);
            query.extend_from_slice(label.as_bytes());
        }
        query.extend_from_slice(&[0, 0, spec.dns_record_type.type_code(), 0, 1]);

        // The EDNS record has an empty name, and the response size in place of its class. Its TTL
        // and its data are empty.
        query.extend_from_slice(&[0, 0, OPT_RECORD_TYPE]);
        query.extend_from_slice(&RESPONSE_BYTES_MAX.to_be_bytes());
        query.extend_from_slice(&[0; 6]);

        let length = query.len() - 2;
        query[..2].copy_from_slice(&(length as u16).to_be_bytes());
        DnsDriver { query, depth, is_ready: false }
    }

    /// Sends an initial query to check that the server is up, because DNS has no handshake.
    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.is_ready = false;
        self.encode(&Op { kind: OpKind::Read, key: 0, stamp: 0 }, self.depth as u32, out);
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn encode(&mut self, _op: &Op, tag: u32, out: &mut Vec<u8>) {
        self.query[2..4].copy_from_slice(&(tag as u16).to_be_bytes());
        out.extend_from_slice(&self.query);
    }

    fn decode(
        &mut self,
        input: &[u8],
        _out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some((length, tail)) = rest.split_first_chunk()
            && let Some((response, tail)) =
                tail.split_at_checked(u16::from_be_bytes(*length).into())
        {
            rest = tail;
            let Some(header) =
                response.first_chunk::<HEADER_LEN>().filter(|header| header[2] & 0x80 != 0)
            else {
                return Err(DecodeError("the response is not a DNS message".into()));
            };

            let tag = usize::from(u16::from_be_bytes([header[0], header[1]]));
            self.is_ready = true;
            if tag < self.depth {
                completions.push(Completion::new(tag as u32, verdict_of(header)));
            }
        }
        Ok(input.len() - rest.len())
    }
}

fn verdict_of(header: &[u8; HEADER_LEN]) -> Verdict {
    let is_complete = header[2] & TRUNCATED_FLAG == 0 && header[6..8] != [0, 0];
    match i32::from(header[3] & 15) {
        0 if is_complete => Verdict::Ok,
        0 => Verdict::Failed(INCOMPLETE_RESPONSE),
        code => Verdict::Failed(code),
    }
}

impl DnsRecordType {
    fn type_code(self) -> u8 {
        match self {
            DnsRecordType::A => 1,
            DnsRecordType::Srv => 33,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Protocol;

    #[test]
    fn queries_match_the_specification_and_only_complete_answers_count() {
        let spec = RequestSpec {
            dns_record_type: DnsRecordType::Srv,
            ..RequestSpec::for_test(Protocol::Dns, "web", 8, 0)
        };
        let mut dns = DnsDriver::new(&Arc::new(spec), 4);
        let mut out = Vec::new();
        let mut completions = Vec::new();
        dns.encode(&Op { kind: OpKind::Read, key: 0, stamp: 0 }, 3, &mut out);
        let expected = b"\0\x2f\0\x03\x01\0\0\x01\0\0\0\0\0\x01\x03web\x07service\x06consul\
            \0\0\x21\0\x01\0\0\x29\x10\0\0\0\0\0\0\0";
        assert_eq!(out, expected);
        let response = |id: u8, flags: [u8; 2], count: u8| {
            [0, 12, 0, id, flags[0], flags[1], 0, 1, 0, count, 0, 0, 0, 0]
        };
        let input = [
            response(4, [0x81, 0x83], 0),
            response(0, [0x85, 0x80], 10),
            response(1, [0x87, 0x80], 3),
            response(2, [0x81, 0x83], 0),
        ];
        let input = input.concat();
        assert_eq!(dns.decode(&input[..20], &mut out, &mut completions), Ok(14));
        assert!(dns.is_ready() && completions.is_empty(), "the handshake used the first");
        assert_eq!(dns.decode(&input[14..], &mut out, &mut completions), Ok(42));
        let verdicts: Vec<_> =
            completions.iter().map(|completion| (completion.tag, completion.verdict)).collect();
        assert_eq!(
            verdicts,
            [(0, Verdict::Ok), (1, Verdict::Failed(INCOMPLETE_RESPONSE)), (2, Verdict::Failed(3))]
        );
        assert!(dns.decode(b"\0\x02ab", &mut out, &mut completions).is_err());
    }
}
