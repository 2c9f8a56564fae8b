//! Random DNS queries over TCP, for each kind of name in the server's table. A datagram is a call without its first two bytes.

use quorate_base::Rng;
use quorate_doors::consul_dns::KINDS;

use crate::{Answers, RandomClient, Words};

/// Names that have no kind: reverse lookups, and names outside the server's domain.
const OTHERS: [&str; 2] = ["reverse", "foreign"];
/// A, SRV and ANY twice each, then NS, SOA, PTR, TXT, AAAA and AXFR.
const TYPES: [u16; 12] = [1, 1, 33, 33, 255, 255, 2, 6, 12, 16, 28, 252];
/// An EDNS record that allows datagrams of 4,096 bytes.
const EDNS: [u8; 11] = [0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0];
const LABEL_MAX: usize = 63;
const RESPONSE_CODE: u8 = 0x0f;

/// DNS has no credentials.
#[derive(Default)]
pub struct Dns {
    id: u16,
    inbox: Vec<u8>,
    answers: Answers,
}

impl RandomClient for Dns {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = Dns::default();
        Vec::new()
    }

    fn is_ready(&self) -> bool {
        true
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        let kind = words.pick_call(rng, &self.names()).clone();
        let has_edns = rng.chance(0.5);
        self.id = self.id.wrapping_add(1);
        let mut message = [self.id, 0x100, 1, 0, 0, has_edns.into()].map(u16::to_be_bytes).concat();
        for label in name(&kind, rng, words).split('.').filter(|label| !label.is_empty()) {
            let label = &label.as_bytes()[..label.len().min(LABEL_MAX)];
            message.push(label.len() as u8);
            message.extend_from_slice(label);
        }
        message.push(0);
        message.extend([*rng.pick(&TYPES), 1].map(u16::to_be_bytes).concat());
        if has_edns {
            message.extend(EDNS);
        }
        out.extend((message.len() as u16).to_be_bytes());
        out.extend(message);
        kind
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        told.extend_from_slice(bytes);
        self.inbox.extend_from_slice(bytes);
        while let [high, low, _, _, _, flags, ..] = self.inbox[..]
            && let end = 2 + usize::from(u16::from_be_bytes([high, low]))
            && end <= self.inbox.len()
        {
            self.answers.count(flags & RESPONSE_CODE == 0);
            self.inbox.drain(..end);
        }
        Ok(())
    }

    fn answers(&self) -> Answers {
        self.answers
    }

    fn names(&self) -> Vec<String> {
        KINDS.iter().chain(&OTHERS).map(|kind| kind.to_string()).collect()
    }
}

fn name(kind: &str, rng: &mut Rng, words: &Words) -> String {
    let [word, tag] = [words.text(rng), words.text(rng)]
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
