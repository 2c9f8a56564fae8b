//! Converts between protocol requests and the bodies of fuzz records. A body is a request without
//! its length fields.

use quorate_base::meter::Meter;
use quorate_base::{Rng, tar};
use quorate_calls::{Dictionary, etcd};
use quorate_codecs::etcd::PutRequest;
use quorate_codecs::gzip::{Compressor, GzipStream};
use quorate_codecs::hpack;
use quorate_codecs::http2::{frame, put_frame_header};
use quorate_codecs::protobuf::put_fields;
use quorate_etcd::door::methods::METHODS;
use quorate_frames::ops::{Op, Put, Write};
use quorate_frames::wire::{HEADER_BYTES, RequestKind, put_frame};
use quorate_zookeeper::door as zk;
use ring::digest::{SHA256, digest};

use super::split_once;
use crate::Protocol;
use crate::fixture::{LEASE, TOKEN, consul_put};
use crate::keys::zk_create;

/// The harness replaces this text and the digit after it with a UUID that the node has sent. The
/// digit selects one of the most recent UUIDs.
pub const ID_PLACEHOLDER: &str = "ffffffff-ffff-ffff-ffff-fffffffffff";

const HTTP2_FRAME_BYTES: usize = 16 << 10;
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const CONTENT_LENGTH: &[u8] = b"\r\nContent-Length: ";

/// Turns a record's body into a request by adding the protocol's framing. For gRPC, `index`
/// determines the stream id.
pub fn frame(protocol: Protocol, index: u32, body: &[u8]) -> Vec<u8> {
    match protocol {
        Protocol::Native => {
            [&((body.len() + 4).saturating_sub(HEADER_BYTES) as u32).to_le_bytes(), body].concat()
        }
        Protocol::Zk => [&(body.len() as u32).to_be_bytes(), body].concat(),
        Protocol::Dns => [&(body.len() as u16).to_be_bytes(), body].concat(),
        Protocol::Etcd | Protocol::Http2 => grpc_frames(index, b"", body),
        Protocol::Gateway | Protocol::Consul => {
            let (head, content) = split_once(body, END_OF_HEAD).unwrap_or((body, b""));
            [head, CONTENT_LENGTH, content.len().to_string().as_bytes(), END_OF_HEAD, content]
                .concat()
        }
    }
}

/// Encodes a gRPC message as HTTP/2 frames. The first byte of `body` is an index into `METHODS`,
/// and starts a new call. If the index is out of range, the message goes to the stream of an
/// earlier request. `headers` has lines of the form `name value`.
pub fn grpc_frames(index: u32, headers: &[u8], body: &[u8]) -> Vec<u8> {
    let (&selector, message) = body.split_first().unwrap_or((&0, &[]));
    let mut out = Vec::new();
    let mut stream = 2 * index - 1;
    let mut flags = 0;
    if let Some((method, service, name)) = METHODS.get(usize::from(selector)) {
        let default_headers = format!(
            ":method POST\n:scheme http\n:path /{service}/{name}\ncontent-type application/grpc\n"
        );
        out = http2_headers(stream, &[default_headers.as_bytes(), headers].concat());
        flags = if method.is_bidi_stream() { 0 } else { frame::END_STREAM };
    } else {
        stream = 2 * (u32::from(selector) % index) + 1;
    }
    let is_compressed = headers.ends_with(b"gzip");
    let message = if is_compressed { &gzip(message) } else { message };
    let content =
        [&[is_compressed.into()][..], &(message.len() as u32).to_be_bytes(), message].concat();
    put_data(&mut out, &content, flags, stream);
    out
}

/// Encodes an HTTP/2 request that has only the given headers.
pub fn http2_frames(sequence: u32, headers: &[u8], content: &[u8]) -> Vec<u8> {
    let mut out = http2_headers(2 * sequence - 1, headers);
    put_data(&mut out, content, frame::END_STREAM, 2 * sequence - 1);
    out
}

fn http2_headers(stream: u32, lines: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut block = Vec::new();
    for (name, value) in
        lines.split(|byte| *byte == b'\n').filter_map(|line| split_once(line, b" "))
    {
        hpack::put_header(&mut block, (0, name), value);
    }
    put_frame_header(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, stream);
    [out, block].concat()
}

fn put_data(out: &mut Vec<u8>, mut content: &[u8], flags: u8, stream: u32) {
    while let Some(part) = content.split_off(..HTTP2_FRAME_BYTES) {
        put_frame_header(out, part.len(), frame::DATA, 0, stream);
        out.extend(part);
    }
    put_frame_header(out, content.len(), frame::DATA, flags, stream);
    out.extend(content);
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    GzipStream::default().put(
        &mut Compressor::default(),
        bytes,
        true,
        &mut out,
        &Meter::unlimited(),
    );
    out
}

/// Encodes a client's WebSocket frame. The masking key is zero, so the content stays unchanged.
pub fn websocket_frame(opcode: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = (content.len() as u16).to_be_bytes();
    let length: &[u8] = if content.len() < 126 { &[0x80 | low] } else { &[0x80 | 126, high, low] };
    [&[opcode], length, &[0; 4], content].concat()
}

/// Encodes a request that restores a Consul snapshot with these records.
pub fn restore_request(records: &[u8]) -> Vec<u8> {
    let files = [("meta.json", &b"{}"[..]), ("state.bin", records)];
    let checksums = files
        .map(|(name, bytes)| format!("{}  {name}\n", hex::encode(digest(&SHA256, bytes))))
        .concat();
    let mut archive = Vec::new();
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS", checksums.as_bytes())]) {
        tar::put_header(&mut archive, name, bytes.len() as u64);
        archive.extend(bytes);
        archive.resize(archive.len().next_multiple_of(tar::BLOCK_BYTES), 0);
    }
    archive.extend(tar::END_MARKER);
    let head =
        format!("PUT /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {TOKEN}\r\n\r\n");
    frame(Protocol::Consul, 0, &[head.into(), gzip(&archive)].concat())
}

/// Encodes a request that writes a value of `size` bytes to the key `a/{sequence}`. The gateway and
/// DNS get an empty request.
pub fn large_write(protocol: Protocol, sequence: u32, size: usize) -> Vec<u8> {
    let key = format!("a/{sequence}");
    let value = "v".repeat(size);
    let mut out = Vec::new();
    match protocol {
        Protocol::Native => {
            let ops =
                vec![Op::Put(Put { key: key.into(), value: value.into(), lease: 0, flags: 0 })];
            put_frame(&mut out, RequestKind::Write as u8, sequence.into(), &Write { ops }.encode());
        }
        Protocol::Zk => {
            zk::wire::write_frame(&mut out, |out| zk_create(&key, value.as_bytes(), out))
        }
        Protocol::Etcd | Protocol::Http2 => {
            out.extend(
                METHODS.iter().position(|(.., name)| *name == "Put").map(|index| index as u8),
            );
            put_fields(
                &mut out,
                &PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() },
            );
            out = grpc_frames(sequence, b"", &out);
        }
        Protocol::Gateway | Protocol::Dns => {}
        Protocol::Consul => out = consul_put(&format!("kv/{key}"), &value),
    }
    out
}

fn random_dictionary(is_consul: bool, rng: &mut Rng) -> Dictionary {
    let id = if is_consul { format!("{ID_PLACEHOLDER}{}", rng.below(4)) } else { "a".into() };
    Dictionary {
        texts: ["a", "a", "a/a", "b", *rng.pick(&["", "ann", "root"]), &id].map(Vec::from).into(),
        numbers: vec![0, 1, 2, LEASE],
        is_compressed: is_consul && rng.chance(0.05),
        depth: rng.below(3) as usize,
        ..Dictionary::default()
    }
}

pub fn random_request(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    let dict = random_dictionary(protocol == Protocol::Consul, rng);
    let mut out = Vec::new();
    protocol.client(rng.chance(0.2)).write_call(rng, &dict, &mut out);
    out
}

pub fn random_body(protocol: Protocol, rng: &mut Rng) -> Vec<u8> {
    match protocol {
        Protocol::Native | Protocol::Zk => random_request(protocol, rng).split_off(4),
        Protocol::Dns => random_request(protocol, rng).split_off(2),
        Protocol::Etcd | Protocol::Http2 => {
            let dict = random_dictionary(false, rng);
            let index = rng.below(METHODS.len() as u64) as usize;
            [vec![index as u8], etcd::random_message(etcd::layout_of(METHODS[index].0), rng, &dict)]
                .concat()
        }
        Protocol::Gateway | Protocol::Consul => {
            let request = random_request(protocol, rng);
            let (head, rest) =
                split_once(&request, CONTENT_LENGTH).expect("the length is the last header");
            [head, END_OF_HEAD, split_once(rest, END_OF_HEAD).expect("a complete head").1].concat()
        }
    }
}
