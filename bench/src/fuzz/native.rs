//! Fuzz targets for the native door: frames, operations and sessions.

use quorate_base::{BootCount, ConnId, Nanos, NodeId, Origin, Rng};
use quorate_doors::native::Native;
use quorate_doors::native::wire::{self, Hello, ParseResult, RequestKind};
use quorate_doors::{Cx, Door, Link, PendingRequests, RequestLimits, StopReason};
use quorate_realms::kv::ops::{Compare, CompareOp, Delete, Node, Op, Put, Query, Range, Step, Target, Txn, Write};
use rkyv::rancor::Failure;

use super::{corrupt, edge_case_u64};

/// Checks that an accepted frame re-encodes to the same bytes.
pub fn fuzz_frame(rng: &mut Rng) -> bool {
    let mut bytes = Vec::new();
    let body: Vec<u8> = (0..rng.below(40)).map(|_| rng.next_u64() as u8).collect();
    wire::put_frame(&mut bytes, rng.below(256) as u8, edge_case_u64(rng), &body);
    corrupt(rng, &mut bytes);
    let max = rng.below(60) as u32;
    let mut rest = &bytes[..];
    match wire::take_frame(&mut rest, max) {
        Ok(ParseResult::Frame(header, body)) => {
            assert!(body.len() <= max as usize);
            let consumed = bytes.len() - rest.len();
            assert_eq!(header.encode()[..], bytes[..wire::HEADER_BYTES]);
            assert_eq!(body, &bytes[wire::HEADER_BYTES..consumed]);
            true
        }
        Ok(ParseResult::Incomplete(needed_bytes)) => {
            assert!(needed_bytes > bytes.len() && needed_bytes <= wire::HEADER_BYTES + max as usize);
            assert_eq!(rest.len(), bytes.len(), "nothing is taken of less than a frame");
            false
        }
        Err(_) => false,
    }
}

/// Checks that an accepted rkyv archive deserializes completely and gets the same verdict after re-encoding.
pub fn fuzz_write(rng: &mut Rng) -> bool {
    let mut bytes = random_write(rng).encode();
    corrupt(rng, &mut bytes);
    let Some(archive) = Write::open(&bytes) else { return false };
    let verdict = archive.check();
    let owned: Write = rkyv::deserialize::<Write, Failure>(archive).expect("an archive that was opened");
    let reencoded = owned.encode();
    assert_eq!(Write::open(&reencoded).expect("an encoded write can be decoded").check(), verdict);
    verdict.is_ok()
}

/// Checks that a session accepts input in chunks of any size, respects its limits, and never waits for bytes that it already has.
pub fn fuzz_session(rng: &mut Rng) -> bool {
    let mut stream = Vec::new();
    wire::put_frame(&mut stream, RequestKind::Hello as u8, 0, &Hello::default().encode());
    for n in 1..rng.between(2, 8) {
        let body = match rng.below(3) {
            0 => random_write(rng).encode(),
            1 => Query::Range(Range { key: random_key(rng), ..Range::default() }).encode(),
            _ => edge_case_u64(rng).to_le_bytes().to_vec(),
        };
        wire::put_frame(&mut stream, rng.between(1, 11) as u8, n, &body);
    }
    corrupt(rng, &mut stream);
    let limits = RequestLimits { writes: rng.between(1, 4) as usize, ..RequestLimits::default() };
    let mut pending = PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), limits);
    let (mut link, conn) = (Link::default(), ConnId { slot: 0, generation: 0 });
    let mut door = Native::default();
    let mut cx = Cx::new(Nanos(1), conn, true, &mut link, &mut pending);
    let mut session =
        door.open(&mut cx, quorate_doors::native::LISTENER, "127.0.0.1:1".parse().expect("an address"), None);
    let (mut start, mut end) = (0, 0);
    let stayed_open = loop {
        end += rng.between(1, 64).min((stream.len() - end) as u64) as usize;
        let consumed = door.on_bytes(&mut session, &mut cx, &stream[start..end]);
        assert!(consumed.bytes <= end - start);
        start += consumed.bytes;
        if cx.is_closing() {
            break false;
        }
        match consumed.stop {
            StopReason::NeedBytes(needed_bytes) => {
                assert!(needed_bytes > end - start, "it asks for what is there")
            }
            StopReason::NoPermits => assert!(!cx.can_admit()),
            StopReason::SessionBusy => panic!("this door never waits for itself"),
        }
        if end == stream.len() || consumed.stop == StopReason::NoPermits {
            break true;
        }
    };
    door.on_closed(&mut session, conn);
    assert!(pending.pending_writes().0 <= limits.writes);
    assert_eq!(door.gauges(), (0, 0), "an ended session leaves nothing behind");
    stayed_open
}

fn random_key(rng: &mut Rng) -> Vec<u8> {
    (0..rng.below(4)).map(|_| rng.below(3) as u8).collect()
}

fn random_write(rng: &mut Rng) -> Write {
    let ops = (0..rng.below(4)).map(|_| {
        let put =
            Put { key: random_key(rng), value: vec![1; rng.below(30) as usize], lease: 0, flags: rng.below(8) as u16 };
        match rng.below(4) {
            0 => Op::Put(put),
            1 => Op::Delete(Delete { key: random_key(rng), end: random_key(rng), flags: 0 }),
            2 => Op::Revoke { lease: edge_case_u64(rng) },
            _ => {
                let target = Target::Value(random_key(rng));
                let compare = Compare { key: random_key(rng), end: Vec::new(), op: CompareOp::Less, target };
                let nodes = (0..rng.below(4))
                    .map(|_| Node {
                        compares: vec![compare.clone()],
                        then: vec![Step::Node(rng.below(4) as u32)],
                        otherwise: vec![Step::Put(put.clone())],
                    })
                    .collect();
                Op::Txn(Txn { nodes })
            }
        }
    });
    Write { ops: ops.collect() }
}
