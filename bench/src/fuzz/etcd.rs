//! Input of the etcd door and the import: header blocks, JSON and data files of real clients and servers, damaged.

use std::io::Read;
use std::sync::OnceLock;

use quorate_base::Rng;
use quorate_bolt::{Database, Error};
use quorate_wire::{hpack, json};

use super::spoil;

/// Header blocks of etcdctl, curl and etcd; each line has those of one direction of a connection.
const BLOCKS: &str = include_str!("captured/hpack.txt");

/// Headers that are accepted mean the same when they are encoded without compression. Their total size is bounded.
pub fn headers(rng: &mut Rng) -> bool {
    let lines: Vec<&str> = BLOCKS.lines().collect();
    let mut decoder = hpack::Decoder::default();
    // The table belongs to the connection, so entries of one line are seen by the next.
    let blocks: Vec<&str> = (0..3).flat_map(|_| rng.pick(&lines).split(' ')).collect();
    for block in blocks {
        let mut block: Vec<u8> = hex::decode(block).expect("hex");
        if rng.chance(0.4) {
            spoil(rng, &mut block);
        }
        let (mut found, mut size) = (Vec::new(), 0);
        let decoded = decoder.decode(&block, |name, value| {
            size += name.len() + value.len();
            found.push((name.to_vec(), value.to_vec()));
        });
        assert!(size <= (256 << 10) + 2 * block.len().max(4096), "{size} bytes of headers");
        if decoded.is_err() {
            return false;
        }
        let (mut plain, mut again) = (Vec::new(), Vec::new());
        found.iter().for_each(|(name, value)| hpack::put(&mut plain, (0, name), value));
        let mut other = hpack::Decoder::default();
        let read = other.decode(&plain, |name, value| again.push((name.to_vec(), value.to_vec())));
        assert!(read.is_ok() && again == found);
    }
    true
}

/// Requests to etcd's gateway, and its responses.
const TEXTS: &str = include_str!("captured/json.txt");

quorate_wire::messages! {
    HEADER { 1 cluster_id u64, 2 member_id u64, 3 revision i64, 4 raft_term u64 }
    PAIR { 1 key bytes, 2 create_revision i64, 3 mod_revision i64, 4 version i64, 5 value bytes, 6 lease i64 }
    RANGE {
        1 key bytes, 2 range_end bytes, 3 limit i64, 5 sort_order (NONE ASCEND DESCEND),
        6 sort_target (KEY VERSION CREATE MOD VALUE), 8 prev_kv bool
    }
    COMPARE { 1 result (EQUAL GREATER LESS NOT_EQUAL), 2 target (VERSION CREATE MOD VALUE LEASE), 3 key bytes, 7 value bytes }
    OP { 1 request_range RANGE, 2 request_put PAIR, 3 request_delete_range RANGE, 4 request_txn ALL }
    ALL {
        1 header HEADER, 2 kvs [PAIR], 3 compare [COMPARE], 4 success [OP], 5 failure [OP], 6 error text, 7 keys [bytes],
        8 count i64, 9 prev_kv PAIR, 10 more bool, 11 key bytes, 12 value bytes, 13 range_end bytes, 14 limit [i64]
    }
}

/// Text that is accepted gives a valid message, which stays the same when it is written and read again.
pub fn text(rng: &mut Rng) -> bool {
    let lines: Vec<&str> = TEXTS.lines().collect();
    let mut text = rng.pick(&lines).as_bytes().to_vec();
    match rng.below(4) {
        0 => {}
        // Another value in place of one: this is still JSON.
        1 => {
            let (from, to) =
                (rng.pick(&lines).as_bytes(), text.iter().position(|byte| *byte == b':').unwrap_or(0));
            text.splice(to + 1..text.len() - 1, from.iter().copied());
        }
        _ => spoil(rng, &mut text),
    }
    let mut accepted = false;
    for value in json::values(&text) {
        let mut message = Vec::new();
        let Ok(Ok(())) = value.map(|value| json::read(&ALL, &value, &mut message)) else { return false };
        assert_eq!(json::check(&ALL, &message), Ok(()));
        let written = json::write(&ALL, &message);
        let mut again = Vec::new();
        json::read(&ALL, &written.parse().expect("it is JSON"), &mut again).expect("it was written here");
        assert_eq!(json::write(&ALL, &again), written);
        accepted = true;
    }
    accepted
}

const FILES: [&[u8]; 4] = [
    include_bytes!("../../../src/bolt/captured/fresh.db.gz"),
    include_bytes!("../../../src/bolt/captured/once.db.gz"),
    include_bytes!("../../../src/bolt/captured/twice.db.gz"),
    include_bytes!("../../../src/bolt/captured/nested.db.gz"),
];

/// Corrects the checksum of a meta page, so that the checks after it are reached.
fn mend(file: &mut [u8], page: usize) {
    if let Some(meta) = file.get_mut(page + 16..page + 80) {
        let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let sum = meta[..56].iter().fold(0xcbf2_9ce4_8422_2325, step);
        meta[56..].copy_from_slice(&sum.to_le_bytes());
    }
}

/// A file that `check` accepts can be read completely.
pub fn data_file(rng: &mut Rng) -> bool {
    static WHOLE: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    let files = WHOLE.get_or_init(|| {
        let unpack = |file: &&[u8]| {
            let mut bytes = Vec::new();
            flate2::read::GzDecoder::new(*file).read_to_end(&mut bytes).expect("a captured file");
            bytes.truncate(bytes.len() / 1024 * 1024); // Without its checksum, which would reveal every change.
            bytes
        };
        FILES.iter().map(unpack).collect()
    });
    let mut file = rng.pick(files).clone();
    for _ in 0..rng.below(4) {
        // Damage to the heads of pages and their elements finds more than damage to the data between them.
        let page = rng.below(file.len() as u64 / 1024) as usize * 1024;
        let near = if rng.chance(0.7) { 96 } else { 1024 };
        let at = page + rng.below(near) as usize;
        match rng.below(3) {
            0 => file[at] ^= 1 << rng.below(8),
            1 => file[at] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            _ => {
                let from = rng.below(file.len() as u64 / 1024) as usize * 1024;
                file.copy_within(from..from + 1024, page);
            }
        }
    }
    if rng.chance(0.5) {
        [0, 1024, 4096].into_iter().for_each(|page| mend(&mut file, page));
    }
    let walk = || -> Result<u64, Error> {
        let mut database = Database::open(&file[..])?;
        let keys = database.check()?;
        let (mut names, mut count) = (Vec::new(), 0);
        let mut root = database.root().expect("it was checked");
        while let Some(entry) = root.next().expect("it was checked") {
            names.extend(entry.is_bucket.then(|| String::from_utf8(entry.key.to_vec()).ok()).flatten());
        }
        for name in names {
            let mut bucket = database.bucket(&name).expect("it was checked").expect("it was there");
            while bucket.next().expect("it was checked").is_some() {
                count += 1;
            }
        }
        assert!(count <= keys + file.len() as u64 / 16);
        Ok(keys)
    };
    walk().is_ok()
}
