//! Converts between the requests of the doors and the bodies of records, which have no lengths.

use quorate_base::Rng;
use quorate_calls::{Words, etcd};
use quorate_doors::etcd::calls::METHODS;
use quorate_doors::zk;
use quorate_protocol::ops::{Op, Put, Write};
use quorate_protocol::wire::{Ask, HEAD, put_frame};
use quorate_wire::gzip::{Gzip, Press};
use quorate_wire::http2::{frame, put_head};
use quorate_wire::protobuf::put_field;
use quorate_wire::{hpack, tar};
use ring::digest::{SHA256, digest};

use super::clients::ID;
use super::split_once;
use crate::Protocol;
use crate::fixture::{LEASE, TOKEN, consul_put};
use crate::keys::zk_create;

const HTTP2_FRAME: usize = 16 << 10;
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const LENGTH: &[u8] = b"\r\nContent-Length: ";

/// Returns the request for the body of the `nth` record.
pub fn frame(protocol: Protocol, nth: u32, body: &[u8]) -> Vec<u8> {
    match protocol {
        Protocol::Native => [&((body.len() + 4).saturating_sub(HEAD) as u32).to_le_bytes(), body].concat(),
        Protocol::Zk => [&(body.len() as u32).to_be_bytes(), body].concat(),
        Protocol::Dns => [&(body.len() as u16).to_be_bytes(), body].concat(),
        Protocol::Etcd | Protocol::Http2 => grpc(nth, b"", body),
        Protocol::Gateway | Protocol::Consul => {
            let (head, content) = split_once(body, END_OF_HEAD).unwrap_or((body, b""));
            [head, LENGTH, content.len().to_string().as_bytes(), END_OF_HEAD, content].concat()
        }
    }
}

/// The first byte selects the method of a new call, or else the stream of an earlier request. `headers` has lines such as `name value`.
pub fn grpc(nth: u32, headers: &[u8], body: &[u8]) -> Vec<u8> {
    let (&selector, message) = body.split_first().unwrap_or((&0, &[]));
    let (mut out, mut stream, mut flags) = (Vec::new(), 2 * nth - 1, 0);
    if let Some((method, service, name)) = METHODS.get(usize::from(selector)) {
        let usual =
            format!(":method POST\n:scheme http\n:path /{service}/{name}\ncontent-type application/grpc\n");
        out = http2_headers(stream, &[usual.as_bytes(), headers].concat());
        flags = if method.is_stream() { 0 } else { frame::END_STREAM };
    } else {
        stream = 2 * (u32::from(selector) % nth) + 1;
    }
    let is_compressed = headers.ends_with(b"gzip");
    let message = if is_compressed { &gzip(message) } else { message };
    let content = [&[is_compressed.into()][..], &(message.len() as u32).to_be_bytes(), message].concat();
    put_data(&mut out, &content, flags, stream);
    out
}

/// An HTTP/2 request with only the given headers.
pub fn http2(nth: u32, headers: &[u8], content: &[u8]) -> Vec<u8> {
    let mut out = http2_headers(2 * nth - 1, headers);
    put_data(&mut out, content, frame::END_STREAM, 2 * nth - 1);
    out
}

fn http2_headers(stream: u32, lines: &[u8]) -> Vec<u8> {
    let (mut out, mut block) = (Vec::new(), Vec::new());
    for (name, value) in lines.split(|byte| *byte == b'\n').filter_map(|line| split_once(line, b" ")) {
        hpack::put(&mut block, (0, name), value);
    }
    put_head(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
    [out, block].concat()
}

fn put_data(out: &mut Vec<u8>, mut content: &[u8], flags: u8, stream: u32) {
    while let Some(part) = content.split_off(..HTTP2_FRAME) {
        put_head(out, part.len(), frame::DATA, 0, stream);
        out.extend(part);
    }
    put_head(out, content.len(), frame::DATA, flags, stream);
    out.extend(content);
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    Gzip::default().put(&mut Press::default(), bytes, true, &mut out);
    out
}

/// A WebSocket frame whose mask is zero.
pub fn websocket(opcode: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = (content.len() as u16).to_be_bytes();
    let length: &[u8] = if content.len() < 126 { &[0x80 | low] } else { &[0x80 | 126, high, low] };
    [&[opcode], length, &[0; 4], content].concat()
}

/// A request that restores a Consul snapshot with these records.
pub fn restore(records: &[u8]) -> Vec<u8> {
    let files = [("meta.json", &b"{}"[..]), ("state.bin", records)];
    let sums =
        files.map(|(name, bytes)| format!("{}  {name}\n", hex::encode(digest(&SHA256, bytes)))).concat();
    let mut archive = Vec::new();
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS", sums.as_bytes())]) {
        tar::put_head(&mut archive, name, bytes.len() as u64);
        archive.extend(bytes);
        archive.resize(archive.len().next_multiple_of(tar::BLOCK), 0);
    }
    archive.extend(tar::END);
    let head = format!("PUT /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {TOKEN}\r\n\r\n");
    frame(Protocol::Consul, 0, &[head.into(), gzip(&archive)].concat())
}

/// A request that writes a value of this size below the key `a`.
pub fn large_write(protocol: Protocol, nth: u32, size: usize) -> Vec<u8> {
    let (key, value, mut out) = (format!("a/{nth}"), "v".repeat(size), Vec::new());
    match protocol {
        Protocol::Native => {
            let ops = vec![Op::Put(Put { key: key.into(), value: value.into(), lease: 0, flags: 0 })];
            put_frame(&mut out, Ask::Write as u8, nth.into(), &Write { ops }.encode());
        }
        Protocol::Zk => zk::wire::framed(&mut out, |out| zk_create(&key, value.as_bytes(), out)),
        Protocol::Etcd | Protocol::Http2 => {
            out.extend(METHODS.iter().position(|(.., name)| *name == "Put").map(|at| at as u8));
            put_field(&mut out, 1, key.as_bytes());
            put_field(&mut out, 2, value.as_bytes());
            out = grpc(nth, b"", &out);
        }
        Protocol::Gateway | Protocol::Dns => {}
        Protocol::Consul => out = consul_put(&format!("kv/{key}"), &value),
    }
    out
}

fn words(is_consul: bool, rng: &mut Rng) -> Words {
    let id = if is_consul { format!("{ID}{}", rng.below(4)) } else { "a".into() };
    Words {
        texts: ["a", "a", "a/a", "b", *rng.pick(&["", "ann", "root"]), &id].map(Vec::from).into(),
        numbers: vec![0, 1, 2, LEASE],
        is_compressed: is_consul && rng.chance(0.05),
        depth: rng.below(3) as usize,
        ..Words::default()
    }
}

pub fn random_request(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    let (words, mut out) = (words(protocol == Protocol::Consul, rng), Vec::new());
    protocol.client(rng.chance(0.2)).call(rng, &words, &mut out);
    out
}

pub fn random_body(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    match protocol {
        Protocol::Native | Protocol::Zk => random_request(protocol, rng).split_off(4),
        Protocol::Dns => random_request(protocol, rng).split_off(2),
        Protocol::Etcd | Protocol::Http2 => {
            let (words, nth) = (words(false, rng), rng.below(METHODS.len() as u64) as usize);
            [vec![nth as u8], etcd::message(etcd::layout_of(METHODS[nth].0), rng, &words)].concat()
        }
        Protocol::Gateway | Protocol::Consul => {
            let request = random_request(protocol, rng);
            let (head, rest) = split_once(&request, LENGTH).expect("the length is the last header");
            [head, END_OF_HEAD, split_once(rest, END_OF_HEAD).expect("a complete head").1].concat()
        }
    }
}
