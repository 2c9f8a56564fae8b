//! Tests the etcd driver against responses captured from etcd or modelled on such captures.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::drivers::grpc::GRPC_STATUS_HUFFMAN;
use crate::drivers::http2::{
    INITIAL_WINDOW, frame, parse_frame, put_frame_header, put_settings, setting,
};
use crate::drivers::tests::outcomes;
use crate::types::Protocol;

/// The encoded response to a failed transaction at revision 20. It contains one record, with mod
/// revision 9.
pub const CAS_FAILED: &[u8] = &[0x0a, 2, 0x18, 20, 0x1a, 6, 0x0a, 4, 0x12, 2, 0x18, 9];
/// The encoded response to a successful transaction at revision 21.
pub const CAS_SUCCEEDED: &[u8] = &[0x0a, 2, 0x18, 21, 0x10, 1];

fn spec() -> RequestSpec {
    RequestSpec::for_test(Protocol::Etcd, "k", 7, 16)
}

fn driver() -> EtcdDriver {
    connected_driver(spec())
}

fn connected_driver(spec: RequestSpec) -> EtcdDriver {
    let mut etcd = EtcdDriver::new(&Arc::new(spec), 4);
    let mut out = Vec::new();
    etcd.handshake(&mut out);
    let mut settings = Vec::new();
    put_settings(&mut settings, &[(setting::INITIAL_WINDOW_SIZE, INITIAL_WINDOW)]);
    assert_eq!(etcd.decode(&settings, &mut out, &mut Vec::new()), Ok(settings.len()));
    assert!(etcd.is_ready());
    etcd
}

/// Builds the HEADERS frame that ends a call. `block` is its HPACK-encoded content.
fn trailers(stream: u32, block: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame_header(
        &mut out,
        block.len(),
        frame::HEADERS,
        frame::END_HEADERS | frame::END_STREAM,
        stream,
    );
    out.extend_from_slice(block);
    out
}

pub fn ok_trailers(stream: u32) -> Vec<u8> {
    trailers(stream, b"\x00\x0bgrpc-status\x010")
}

/// Builds a DATA frame that contains one gRPC message.
pub fn data_frame(stream: u32, message: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame_header(&mut out, message.len() + 5, frame::DATA, 0, stream);
    [&out[..], &[0], &(message.len() as u32).to_be_bytes(), message].concat()
}

#[test]
fn later_requests_use_indexed_headers() {
    let mut etcd = driver();
    let put = Op { kind: OpKind::Write, key: 1, stamp: 9 };
    let mut first_request = Vec::new();
    etcd.encode(&put, 0, &mut first_request);
    let mut second_request = Vec::new();
    etcd.encode(&put, 1, &mut second_request);
    let header_frame = parse_frame(&second_request).unwrap().unwrap();
    // The indexes in HPACK's dynamic table are, newest first: `te` 62, `content-type` 63,
    // `:authority` 64, `:path` 65.
    assert_eq!(
        (header_frame.stream, header_frame.body),
        (3, &[0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe][..])
    );
    let mut later_requests = Vec::new();
    etcd.encode(&Op { kind: OpKind::Read, key: 1, stamp: 0 }, 2, &mut later_requests);
    etcd.encode(&put, 3, &mut later_requests);
    let header_frame = parse_frame(&later_requests).unwrap().unwrap();
    assert!(
        header_frame.body.ends_with(&[0xc1, 0xc0, 0xbf]),
        "the range's path pushed them down by one"
    );
}

#[test]
fn response_completes_with_its_revision() {
    let mut etcd = driver();
    let mut out = Vec::new();
    let mut completions = Vec::new();
    etcd.encode(&Op { kind: OpKind::Write, key: 1, stamp: 9 }, 2, &mut out);
    etcd.encode(&Op { kind: OpKind::Read, key: 1, stamp: 0 }, 1, &mut out);
    let header = [0x08, 1, 0x18, 0x85, 0x01]; // cluster 1, revision 133
    let put = [&[0x0a, 5][..], &header].concat();
    // The record has mod revision 7 and a value of 16 bytes with stamp 77.
    let record = [[0x18, 7, 0x2a, 16].as_slice(), &77u64.to_le_bytes(), &[b'v'; 8]].concat();
    let range = [&put[..], &[0x12, record.len() as u8], &record].concat();
    let mut input = Vec::new();
    for (stream, message) in [(1, &put), (3, &range)] {
        put_frame_header(&mut input, 1, frame::HEADERS, frame::END_HEADERS, stream);
        input.push(0x88);
        input.extend(data_frame(stream, message));
    }
    let ok_block = [&[0x40, 0x88][..], &GRPC_STATUS_HUFFMAN, &[1], b"0"].concat();
    input.extend(trailers(3, &ok_block));
    input.extend(trailers(1, &ok_block));
    assert_eq!(etcd.decode(&input, &mut out, &mut completions), Ok(input.len()));
    assert_eq!(outcomes(&completions), [(1, Verdict::Ok, 7, 77), (2, Verdict::Ok, 133, 0)]);
}

#[test]
fn wrong_protocol_is_rejected_with_a_reason() {
    let error = driver()
        .decode(b"HTTP/1.1 400 Bad Request\r\n", &mut Vec::new(), &mut Vec::new())
        .unwrap_err();
    assert!(error.0.contains("not HTTP/2"), "{error}");
}

#[test]
fn cas_uses_the_last_seen_revision_and_retries_on_failure() {
    let spec = RequestSpec {
        records_history: false,
        seen_revisions: (0..3).map(AtomicU64::new).collect(),
        ..spec()
    };
    let mut etcd = connected_driver(spec);
    let mut out = Vec::new();
    let mut completions = Vec::new();
    etcd.encode(&Op { kind: OpKind::CompareAndSwap, key: 2, stamp: 9 }, 1, &mut out);
    let has_revision = |out: &[u8], revision: u8| {
        out.windows(10).any(|part| part == [b"k0000002\x30", &[revision][..]].concat())
    };
    assert!(has_revision(&out, 2), "{out:?}");
    out.clear();
    for (stream, message) in [(1, CAS_FAILED), (3, CAS_SUCCEEDED)] {
        assert!(completions.is_empty());
        let input = [data_frame(stream, message), ok_trailers(stream)].concat();
        assert_eq!(etcd.decode(&input, &mut out, &mut completions), Ok(input.len()));
    }
    assert!(has_revision(&out, 9), "the retry uses the current revision: {out:?}");
    assert_eq!(outcomes(&completions), [(1, Verdict::Ok, 0, 1)], "the write was retried once");
    assert_eq!(etcd.spec.seen_revisions[2].load(Ordering::Relaxed), 21);
}
