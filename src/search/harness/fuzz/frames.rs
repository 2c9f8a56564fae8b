//! Converts between the requests of the doors and the bodies of records, which have no lengths.

use quorate_base::Rng;
use quorate_calls::{Words, etcd};
use quorate_doors::etcd::calls::METHODS;
use quorate_protocol::wire::HEAD;
use quorate_wire::hpack;
use quorate_wire::http2::{frame, put_head};

use super::split_once;
use crate::Protocol;
use crate::fixture::LEASE;

const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const LENGTH: &[u8] = b"\r\nContent-Length: ";

/// Returns the request for the body of the `nth` record.
pub fn frame(protocol: Protocol, nth: u32, body: &[u8]) -> Vec<u8> {
    match protocol {
        Protocol::Native => [&((body.len() + 4).saturating_sub(HEAD) as u32).to_le_bytes(), body].concat(),
        Protocol::Zk => [&(body.len() as u32).to_be_bytes(), body].concat(),
        Protocol::Dns => [&(body.len() as u16).to_be_bytes(), body].concat(),
        Protocol::Etcd | Protocol::Http2 => grpc(nth, body),
        Protocol::Gateway | Protocol::Consul => {
            let (head, content) = split_once(body, END_OF_HEAD).unwrap_or((body, b""));
            [head, LENGTH, content.len().to_string().as_bytes(), END_OF_HEAD, content].concat()
        }
    }
}

/// The first byte selects the method of a new call, or else the stream of an earlier record.
fn grpc(nth: u32, body: &[u8]) -> Vec<u8> {
    let (&selector, message) = body.split_first().unwrap_or((&0, &[]));
    let (mut out, mut stream, mut flags) = (Vec::new(), 2 * nth - 1, 0);
    if let Some((method, service, name)) = METHODS.get(usize::from(selector)) {
        let mut block = vec![0x83, 0x86]; // POST over http.
        hpack::put(&mut block, (4, b""), format!("/{service}/{name}").as_bytes());
        hpack::put(&mut block, (31, b""), b"application/grpc");
        put_head(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
        out.extend(block);
        flags = if method.is_stream() { 0 } else { frame::END_STREAM };
    } else {
        stream = 2 * (u32::from(selector) % nth) + 1;
    }
    put_head(&mut out, 5 + message.len(), frame::DATA, flags, stream);
    [&out, &[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn words(rng: &mut Rng) -> Words {
    Words {
        texts: ["a", "a", "a/a", "b", *rng.pick(&["", "ann", "root"])].map(Vec::from).into(),
        numbers: vec![0, 1, 2, LEASE],
        ..Words::default()
    }
}

pub fn random_request(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    let (words, mut out) = (words(rng), Vec::new());
    protocol.client(rng.chance(0.2)).call(rng, &words, &mut out);
    out
}

pub fn random_body(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    match protocol {
        Protocol::Native | Protocol::Zk => random_request(protocol, rng).split_off(4),
        Protocol::Dns => random_request(protocol, rng).split_off(2),
        Protocol::Etcd | Protocol::Http2 => {
            let (words, nth) = (words(rng), rng.below(METHODS.len() as u64) as usize);
            [vec![nth as u8], etcd::message(etcd::layout_of(METHODS[nth].0), rng, &words)].concat()
        }
        Protocol::Gateway | Protocol::Consul => {
            let request = random_request(protocol, rng);
            let (head, rest) = split_once(&request, LENGTH).expect("the length is the last header");
            [head, END_OF_HEAD, split_once(rest, END_OF_HEAD).expect("a complete head").1].concat()
        }
    }
}
