//! Fuzz targets for the ZooKeeper door and importer. The inputs are corrupted copies of captured frames and files.

use std::sync::{Arc, OnceLock};

use quorate_base::Rng;
use quorate_base::ports::CloseReason;
use quorate_doors::Doors;
use quorate_doors::zk::{Config, ServerStats, Zk, wire};
use quorate_pipeline::edge::harness::conn;
use quorate_realms::tree::import::{log::LogReader, snapshot};

use super::world::{World, origin};
use super::{corrupt, edge_case_u64};

/// Frames captured between ZooKeeper's own client and server.
const TRANSCRIPT: &str = include_str!("../../../src/doors/zk/golden/talk.txt");

fn requests() -> &'static Vec<Vec<u8>> {
    static REQUESTS: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    REQUESTS.get_or_init(|| {
        let lines = TRANSCRIPT.lines().filter_map(|line| line.strip_prefix("> "));
        lines.map(|hex| hex::decode(hex).expect("hex")).collect()
    })
}

/// Consumes the output of a connection and returns the number of frames. Each frame must be complete and have a header.
fn count_frames(world: &mut World, slot: u32) -> usize {
    let bytes = world.output.remove(&slot).unwrap_or_default();
    let (mut rest, mut count) = (&bytes[..], 0);
    while let Some((body, size)) = wire::take_frame(rest, u32::MAX >> 1).expect("a frame's length") {
        assert!(body.len() >= 16, "a frame without a head");
        rest = &rest[size..];
        count += 1;
    }
    assert!(rest.is_empty(), "half a frame was sent");
    count
}

/// Sends corrupted requests in random chunks on one connection, and checks that a second connection is still served.
pub fn fuzz_session(rng: &mut Rng) -> bool {
    let captured = requests();
    let stats = Arc::new(ServerStats::new(1));
    let config = Config { allowed_words: vec!["*".into()], ..Config::default() };
    let zk = Zk::new(origin(), Arc::new(config), stats.clone());
    let mut world = World::new(Doors { zk: Some(zk), ..Doors::default() });
    world.harness.connect(conn(0), quorate_doors::zk::PLAIN_LISTENER);
    world.send_bytes(0, &captured[0]);
    world.harness.connect(conn(1), quorate_doors::zk::PLAIN_LISTENER);
    let mut stream = if rng.chance(0.9) { captured[0].clone() } else { Vec::new() };
    for _ in 0..rng.below(8) {
        let mut frame = rng.pick(&captured[1..]).clone();
        if rng.chance(0.6) {
            let length = frame.len();
            let mut body = frame.split_off(4);
            corrupt(rng, &mut body);
            // Usually declare the correct length, so that the corrupted body reaches the later checks.
            let declared_len = if rng.chance(0.9) { body.len() as i32 } else { edge_case_u64(rng) as i32 };
            frame = [&declared_len.to_be_bytes()[..], &body].concat();
            assert!(frame.len() < length + 200);
        }
        stream.extend_from_slice(&frame);
    }
    let is_four_letter_word = stream.len() >= 4 && stream[..4].is_ascii() && stream[0] != 0;
    let mut offset = 0;
    while offset < stream.len() {
        let end = (offset + rng.between(1, 200) as usize).min(stream.len());
        world.send_bytes(1, &stream[offset..end]);
        offset = end;
        if rng.chance(0.3) {
            world.run_until_idle();
        }
    }
    world.run_until_idle();
    let is_open = !world.harness.net.closed.contains(&1);
    if !is_four_letter_word {
        count_frames(&mut world, 1);
    }
    count_frames(&mut world, 0);
    // The healthy connection sends a ping and a read.
    world.send_bytes(0, b"\0\0\0\x08\xff\xff\xff\xfe\0\0\0\x0b");
    world.send_bytes(0, b"\0\0\0\x0e\0\0\0\x01\0\0\0\x03\0\0\0\x01/\0");
    world.run_until_idle();
    assert_eq!(count_frames(&mut world, 0), 2, "the other connection is served");
    for slot in [0, 1] {
        if !world.harness.net.closed.contains(&slot) {
            world.harness.close(slot, CloseReason::Closed);
        }
    }
    world.run_until_idle();
    let edge_stats = stats.edge(0);
    assert_eq!((edge_stats.watches.get(), edge_stats.connections.get(), stats.conns().len()), (0, 0, 0));
    is_open
}

const SNAPSHOT: &[u8] = include_bytes!("../../../src/tools/import/zookeeper/captured/version-2/snapshot.f");
const LOG: &[u8] = include_bytes!("../../../src/tools/import/zookeeper/captured/version-2/log.11");

/// Parses a corrupted copy of a real ZooKeeper snapshot or transaction log. The parsers require valid checksums.
pub fn fuzz_import(rng: &mut Rng) -> bool {
    let mut bytes = if rng.chance(0.5) { SNAPSHOT.to_vec() } else { LOG.to_vec() };
    corrupt(rng, &mut bytes);
    if bytes.starts_with(b"ZKSN") {
        return snapshot::read(&bytes, 1).is_ok_and(|state| state.into_tree().is_ok());
    }
    let Ok(Some(mut log)) = LogReader::open(&bytes) else { return false };
    let mut last_offset = 0;
    while let Ok(quorate_realms::tree::import::log::LogItem::Entry(_)) = log.next_item() {
        assert!(log.offset() > last_offset && log.offset() <= bytes.len() as u64);
        last_offset = log.offset();
    }
    last_offset > 0
}
