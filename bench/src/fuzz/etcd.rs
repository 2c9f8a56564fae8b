//! Fuzz targets for the etcd door and importer. The inputs are corrupted HPACK blocks, JSON and data files from real clients and
//! servers.

use std::io::Read;
use std::sync::OnceLock;

use quorate_base::Rng;
use quorate_bolt::{Database, Error};
use quorate_wire::{hpack, json};

use super::corrupt;

/// HPACK blocks captured from etcdctl, curl and etcd. Each line holds the blocks of one direction of a connection.
const BLOCKS: &str = include_str!("captured/hpack.txt");

/// Checks that the decoded headers have a bounded size and survive a round trip through an uncompressed encoding.
pub fn fuzz_headers(rng: &mut Rng) -> bool {
    let lines: Vec<&str> = BLOCKS.lines().collect();
    let mut decoder = hpack::Decoder::default();
    // The lines share one decoder, so each line sees the dynamic table entries of the previous lines.
    let blocks: Vec<&str> = (0..3).flat_map(|_| rng.pick(&lines).split(' ')).collect();
    for block in blocks {
        let mut block: Vec<u8> = hex::decode(block).expect("hex");
        if rng.chance(0.4) {
            corrupt(rng, &mut block);
        }
        let (mut headers, mut size) = (Vec::new(), 0);
        let decoded = decoder.decode(&block, |name, value| {
            size += name.len() + value.len();
            headers.push((name.to_vec(), value.to_vec()));
        });
        assert!(size <= (256 << 10) + 2 * block.len().max(4096), "{size} bytes of headers");
        if decoded.is_err() {
            return false;
        }
        let (mut uncompressed, mut roundtrip) = (Vec::new(), Vec::new());
        headers.iter().for_each(|(name, value)| hpack::put_header(&mut uncompressed, (0, name), value));
        let mut fresh_decoder = hpack::Decoder::default();
        let result = fresh_decoder.decode(&uncompressed, |name, value| roundtrip.push((name.to_vec(), value.to_vec())));
        assert!(result.is_ok() && roundtrip == headers);
    }
    true
}

/// Requests to etcd's gateway, and its responses.
const JSON_SAMPLES: &str = include_str!("captured/json.txt");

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

/// Checks that accepted JSON converts to a valid protobuf message, which survives a round trip through JSON.
pub fn fuzz_json(rng: &mut Rng) -> bool {
    let lines: Vec<&str> = JSON_SAMPLES.lines().collect();
    let mut text = rng.pick(&lines).as_bytes().to_vec();
    match rng.below(4) {
        0 => {}
        // Replace the value of the first field with another sample, so that the text remains JSON.
        1 => {
            let (replacement, colon) =
                (rng.pick(&lines).as_bytes(), text.iter().position(|byte| *byte == b':').unwrap_or(0));
            text.splice(colon + 1..text.len() - 1, replacement.iter().copied());
        }
        _ => corrupt(rng, &mut text),
    }
    let mut accepted = false;
    for value in json::parse_values(&text) {
        let mut message = Vec::new();
        let Ok(Ok(())) = value.map(|value| json::to_protobuf(&ALL, &value, &mut message)) else {
            return false;
        };
        assert_eq!(json::validate(&ALL, &message), Ok(()));
        let json_text = json::from_protobuf(&ALL, &message);
        let mut reencoded = Vec::new();
        json::to_protobuf(&ALL, &json_text.parse().expect("it is JSON"), &mut reencoded).expect("it was written here");
        assert_eq!(json::from_protobuf(&ALL, &reencoded), json_text);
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

/// Recomputes the checksum of a meta page, so that the input reaches the later checks.
fn fix_meta_checksum(file: &mut [u8], page: usize) {
    if let Some(meta) = file.get_mut(page + 16..page + 80) {
        let step = |checksum: u64, byte: &u8| (checksum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = meta[..56].iter().fold(0xcbf2_9ce4_8422_2325, step);
        meta[56..].copy_from_slice(&checksum.to_le_bytes());
    }
}

/// Checks that a file that `validate` accepts can be read completely.
pub fn fuzz_data_file(rng: &mut Rng) -> bool {
    static UNPACKED: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    let files = UNPACKED.get_or_init(|| {
        let unpack = |file: &&[u8]| {
            let mut bytes = Vec::new();
            flate2::read::GzDecoder::new(*file).read_to_end(&mut bytes).expect("a captured file");
            bytes.truncate(bytes.len() / 1024 * 1024); // Drop the trailing checksum, which would detect every change.
            bytes
        };
        FILES.iter().map(unpack).collect()
    });
    let mut file = rng.pick(files).clone();
    for _ in 0..rng.below(4) {
        // Corrupting page and element headers finds more bugs than corrupting the data.
        let page = rng.below(file.len() as u64 / 1024) as usize * 1024;
        let max_offset = if rng.chance(0.7) { 96 } else { 1024 };
        let offset = page + rng.below(max_offset) as usize;
        match rng.below(3) {
            0 => file[offset] ^= 1 << rng.below(8),
            1 => file[offset] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            _ => {
                let source = rng.below(file.len() as u64 / 1024) as usize * 1024;
                file.copy_within(source..source + 1024, page);
            }
        }
    }
    if rng.chance(0.5) {
        [0, 1024, 4096].into_iter().for_each(|page| fix_meta_checksum(&mut file, page));
    }
    let walk = || -> Result<u64, Error> {
        let mut database = Database::open(&file[..])?;
        let keys = database.validate()?;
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
