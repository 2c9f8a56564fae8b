//! The ZooKeeper door: frames of a captured conversation, damaged, through an edge with a state machine behind it.

use std::sync::{Arc, OnceLock};

use quorate_base::Rng;
use quorate_base::ports::Ended;
use quorate_doors::Doors;
use quorate_doors::zk::{Board, Config, Zk, wire};
use quorate_pipeline::edge::rig::conn;
use quorate_realms::tree::import::{log::Log, snapshot};

use super::world::{World, origin};
use super::{number, spoil};

/// Frames that ZooKeeper's own client sent, and its server accepted.
const TALK: &str = include_str!("../../../src/doors/zk/golden/talk.txt");

fn requests() -> &'static Vec<Vec<u8>> {
    static REQUESTS: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    REQUESTS.get_or_init(|| {
        let lines = TALK.lines().filter_map(|line| line.strip_prefix("> "));
        lines.map(|hex| hex::decode(hex).expect("hex")).collect()
    })
}

/// The number of frames received. Each must be complete, and have a head.
fn frames(world: &mut World, slot: u32) -> usize {
    let bytes = world.heard.remove(&slot).unwrap_or_default();
    let (mut rest, mut count) = (&bytes[..], 0);
    while let Some((body, size)) = wire::take_frame(rest, u32::MAX >> 1).expect("a frame's length") {
        assert!(body.len() >= 16, "a frame without a head");
        rest = &rest[size..];
        count += 1;
    }
    assert!(rest.is_empty(), "half a frame was sent");
    count
}

/// One connection sends damaged requests in pieces of any size; the other must be served as usual.
pub fn session(rng: &mut Rng) -> bool {
    let all = requests();
    let board = Arc::new(Board::new(1));
    let config = Config { words: vec!["*".into()], ..Config::default() };
    let zk = Zk::new(origin(), Arc::new(config), board.clone());
    let mut world = World::new(Doors { zk: Some(zk), ..Doors::default() });
    world.rig.connect(conn(0), quorate_doors::zk::PLAIN);
    world.bytes(0, &all[0]);
    world.rig.connect(conn(1), quorate_doors::zk::PLAIN);
    let mut stream = if rng.chance(0.9) { all[0].clone() } else { Vec::new() };
    for _ in 0..rng.below(8) {
        let mut frame = rng.pick(&all[1..]).clone();
        if rng.chance(0.6) {
            let length = frame.len();
            let mut body = frame.split_off(4);
            spoil(rng, &mut body);
            // Mostly the length is right and the contents are damaged, so that the checks after the length are reached.
            let said = if rng.chance(0.9) { body.len() as i32 } else { number(rng) as i32 };
            frame = [&said.to_be_bytes()[..], &body].concat();
            assert!(frame.len() < length + 200);
        }
        stream.extend_from_slice(&frame);
    }
    let is_word = stream.len() >= 4 && stream[..4].is_ascii() && stream[0] != 0;
    let mut at = 0;
    while at < stream.len() {
        let end = (at + rng.between(1, 200) as usize).min(stream.len());
        world.bytes(1, &stream[at..end]);
        at = end;
        if rng.chance(0.3) {
            world.settle();
        }
    }
    world.settle();
    let lives = !world.rig.net.closed.contains(&1);
    if !is_word {
        frames(&mut world, 1);
    }
    frames(&mut world, 0);
    // The other connection pings and reads.
    world.bytes(0, b"\0\0\0\x08\xff\xff\xff\xfe\0\0\0\x0b");
    world.bytes(0, b"\0\0\0\x0e\0\0\0\x01\0\0\0\x03\0\0\0\x01/\0");
    world.settle();
    assert_eq!(frames(&mut world, 0), 2, "the other connection is served");
    for slot in [0, 1] {
        if !world.rig.net.closed.contains(&slot) {
            world.rig.end(slot, Ended::Closed);
        }
    }
    world.settle();
    let lane = board.lane(0);
    assert_eq!((lane.watches.get(), lane.connections.get(), board.conns().len()), (0, 0, 0));
    lives
}

const SNAPSHOT: &[u8] = include_bytes!("../../../src/tools/import/zookeeper/captured/version-2/snapshot.f");
const LOG: &[u8] = include_bytes!("../../../src/tools/import/zookeeper/captured/version-2/log.11");

/// Files of ZooKeeper itself: they are accepted only with valid checksums.
pub fn import(rng: &mut Rng) -> bool {
    let mut bytes = if rng.chance(0.5) { SNAPSHOT.to_vec() } else { LOG.to_vec() };
    spoil(rng, &mut bytes);
    if bytes.starts_with(b"ZKSN") {
        return snapshot::read(&bytes, 1).is_ok_and(|state| state.into_tree().is_ok());
    }
    let Ok(Some(mut log)) = Log::open(&bytes) else { return false };
    let mut last = 0;
    while let Ok(quorate_realms::tree::import::log::Next::Entry(_)) = log.step() {
        assert!(log.offset() > last && log.offset() <= bytes.len() as u64);
        last = log.offset();
    }
    last > 0
}
