//! Random DNS queries for each kind of name that the DNS door serves. They are framed for TCP. To
//! send a query over UDP, drop its two-byte length prefix.

use quorate_base::Rng;
use quorate_consul::dns::KINDS;

use crate::{Dictionary, RandomClient, ReceiveError, ResponseCounts};

/// Queries that `KINDS` does not cover: reverse lookups, and names outside the server's domain.
const OTHER_KINDS: [&str; 2] = ["reverse", "foreign"];
/// The record types from which a query picks. A, SRV and ANY appear twice to make them more likely,
/// and are followed by NS, SOA, PTR, TXT, AAAA and AXFR.
const QUERY_TYPES: [u16; 12] = [1, 1, 33, 33, 255, 255, 2, 6, 12, 16, 28, 252];
/// An EDNS `OPT` record that announces support for UDP responses of up to 4,096 bytes.
const EDNS: [u8; 11] = [0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0];
const LABEL_MAX: usize = 63;
const RCODE_MASK: u8 = 0x0f;

/// A DNS client. It has no `Account`, because DNS has no authentication.
#[derive(Default)]
pub struct DnsClient {
    last_query_id: u16,
    input: Vec<u8>,
    counts: ResponseCounts,
}

impl RandomClient for DnsClient {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = DnsClient::default();
        Vec::new()
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let kind = dict.pick_call(rng, &self.call_names()).clone();
        let has_edns = rng.chance(0.5);
        self.last_query_id = self.last_query_id.wrapping_add(1);
        let mut message =
            [self.last_query_id, 0x100, 1, 0, 0, has_edns.into()].map(u16::to_be_bytes).concat();
        for label in random_name(&kind, rng, dict).split('.').filter(|label| !label.is_empty()) {
            let label = &label.as_bytes()[..label.len().min(LABEL_MAX)];
            message.push(label.len() as u8);
            message.extend_from_slice(label);
        }
        message.push(0);
        message.extend([*rng.pick(&QUERY_TYPES), 1].map(u16::to_be_bytes).concat());
        if has_edns {
            message.extend(EDNS);
        }
        out.extend((message.len() as u16).to_be_bytes());
        out.extend(message);
        kind
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        decoded.extend_from_slice(bytes);
        self.input.extend_from_slice(bytes);
        while let [high, low, _, _, _, flags, ..] = self.input[..]
            && let end = 2 + usize::from(u16::from_be_bytes([high, low]))
            && end <= self.input.len()
        {
            self.counts.record(flags & RCODE_MASK == 0);
            self.input.drain(..end);
        }
        Ok(())
    }

    fn response_counts(&self) -> ResponseCounts {
        self.counts
    }

    fn call_names(&self) -> Vec<String> {
        KINDS.iter().chain(&OTHER_KINDS).map(|kind| kind.to_string()).collect()
    }
}

fn random_name(kind: &str, rng: &mut Rng, dict: &Dictionary) -> String {
    let [word, tag] = [dict.text(rng), dict.text(rng)]
        .map(|text| String::from_utf8_lossy(&text[..text.len().min(LABEL_MAX)]));
    match (kind, rng.below(6)) {
        ("reverse", host) => format!("{host}.0.0.127.in-addr.arpa"),
        ("foreign", _) => format!("{word}.invalid"),
        ("addr", _) => "7f000001.addr.dc1.consul".into(),
        (_, 0) => format!("{tag}.{word}.{kind}.consul"),
        (_, 1) => format!("_{word}._tcp.{kind}.consul"),
        (_, 2) => format!("{word}.{kind}.dc1.consul"),
        _ => format!("{word}.{kind}.consul"),
    }
}
