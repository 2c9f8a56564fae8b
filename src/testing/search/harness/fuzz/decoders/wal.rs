//! `bench fuzz NAME`: a seeded in-process fuzzer. Each target corrupts encoded data and passes it
//! to a decoder. The decoder must not panic or read past the end, and any data that it accepts must
//! re-encode to the same bytes. The seed of a failing round reproduces the failure.

mod consul;
mod etcd;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_base::{
    Block, BootCount, Build, Chain, ClusterId, Epoch, Index, Membership, Nanos, NodeId, PAGE, Rng,
    checksum,
};
use quorate_wal::message::{Base, HardState};
use quorate_wal::snapshot::Trailer;
use quorate_wal::{
    BATCH_HEADER_BYTES, Batch, BatchBuilder, BatchHeader, Frame, Kind, Superblock, superblock,
};

#[derive(clap::Args)]
pub struct Args {
    /// The decoder to fuzz. `all` runs every decoder, and `list` prints their names.
    name: String,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds for each decoder.
    #[arg(long, default_value_t = 5.0)]
    secs: f64,
}

/// A decoder to fuzz. `round` generates one input, decodes it and returns whether the decoder
/// accepted it.
struct Target {
    name: &'static str,
    round: fn(&mut Rng) -> bool,
}

/// The decoders to fuzz. The doors and the peer port are covered by `tests/fuzz` instead, and the
/// importers for ZooKeeper and etcd by their own tests.
const TARGETS: &[Target] = &[
    Target { name: "batch", round: fuzz_batch },
    Target { name: "batch-header", round: fuzz_batch_header },
    Target { name: "frame", round: fuzz_frame },
    Target { name: "superblock", round: fuzz_superblock },
    Target { name: "snapshot-trailer", round: fuzz_trailer },
    Target { name: "config", round: fuzz_config },
    Target { name: "etcd-headers", round: etcd::fuzz_headers },
    Target { name: "etcd-json", round: etcd::fuzz_json },
    Target { name: "http-head", round: consul::fuzz_request_parser },
    Target { name: "consul-filter", round: consul::fuzz_filter },
    Target { name: "consul-hcl", round: consul::fuzz_rules },
    Target { name: "consul-snapshot", round: consul::fuzz_snapshot },
];

pub fn run(args: Args) -> Result<()> {
    let target_names = || TARGETS.iter().map(|target| target.name).collect::<Vec<_>>().join(", ");
    if args.name == "list" {
        println!("{}", target_names());
        return Ok(());
    }
    let mut targets =
        TARGETS.iter().filter(|target| args.name == "all" || target.name == args.name).peekable();
    if targets.peek().is_none() {
        bail!("there is no decoder `{}`; choose one of: all, {}", args.name, target_names());
    }
    print_seed_on_panic();
    for target in targets {
        let start = Instant::now();
        let mut round_count = 0u64;
        let mut accepted_count = 0u64;
        while round_count == 0 || start.elapsed() < Duration::from_secs_f64(args.secs) {
            for _ in 0..1000 {
                // Each round has its own seed, so that it can be reproduced in isolation.
                let seed = args.seed.wrapping_add(round_count.wrapping_mul(0x9e37_79b9));
                ROUND_SEED.store(seed, Ordering::Relaxed);
                accepted_count += u64::from((target.round)(&mut Rng::new(seed)));
                round_count += 1;
            }
        }
        println!(
            "{:18} {round_count:>10} rounds, {accepted_count} accepted, seed {}",
            target.name, args.seed
        );
        if accepted_count == 0 || accepted_count == round_count {
            bail!(
                "{}: the decoder accepted all inputs or none, so the target is ineffective",
                target.name
            );
        }
    }
    Ok(())
}

/// The seed of the current round. The panic hook prints it, because a panic may abort without
/// unwinding.
static ROUND_SEED: AtomicU64 = AtomicU64::new(0);

fn print_seed_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        previous_hook(info);
        let seed = ROUND_SEED.load(Ordering::Relaxed);
        eprintln!("round seed {seed}: to reproduce, pass --seed {seed} --secs 0");
    }));
}

/// Corrupts `bytes` in the ways that disks and networks do, or sometimes leaves them unchanged.
pub fn corrupt(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.below(4) {
        let offset = rng.below(bytes.len().max(1) as u64) as usize;
        match rng.below(6) {
            _ if bytes.is_empty() => {}
            0 => bytes[offset] ^= 1 << rng.below(8),
            1 => bytes[offset] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            2 => bytes.truncate(offset),
            3 => bytes[offset..].iter_mut().take(512).for_each(|byte| *byte = 0),
            4 => {
                let source = rng.below(bytes.len() as u64) as usize;
                let len = (bytes.len() - offset.max(source)).min(rng.below(600) as usize);
                bytes.copy_within(source..source + len, offset);
            }
            _ => (0..rng.below(20)).for_each(|_| bytes.push(rng.next_u64() as u8)),
        }
    }
}

/// Returns a random number, biased towards boundary values: near zero, near the maximum, or near a
/// power of two.
fn edge_case_u64(rng: &mut Rng) -> u64 {
    match rng.below(4) {
        0 => rng.below(10),
        1 => u64::MAX - rng.below(10),
        2 => (1u64 << rng.below(64)).wrapping_add(rng.below(3)).wrapping_sub(1),
        _ => rng.next_u64(),
    }
}

fn random_batch(rng: &mut Rng) -> Batch {
    let mut builder = BatchBuilder::default();
    for _ in 0..rng.below(5) {
        let len = rng.below(400) as usize * 16;
        builder.push(&vec![rng.next_u64() as u8; len], 1);
    }
    let chain = Chain(u128::from(rng.next_u64()));
    let epoch = Epoch(edge_case_u64(rng));
    let index = Index(edge_case_u64(rng));
    builder.seal(
        ClusterId(7),
        epoch,
        index,
        chain,
        rng.next_u64() as u16,
        edge_case_u64(rng),
        Nanos(edge_case_u64(rng)),
    )
}

fn fuzz_batch(rng: &mut Rng) -> bool {
    let mut bytes = random_batch(rng).block().to_vec();
    corrupt(rng, &mut bytes);
    let verify_result = Batch::verify(&bytes);
    let decode_result = Batch::from_block(Block::from_slice(&bytes));
    assert_eq!(verify_result.is_ok(), decode_result.is_ok());
    decode_result.is_ok_and(|batch| {
        assert_eq!(batch.header().encode()[..], bytes[..BATCH_HEADER_BYTES]);
        assert_eq!(batch.body().len() + BATCH_HEADER_BYTES, bytes.len());
        true
    })
}

fn fuzz_batch_header(rng: &mut Rng) -> bool {
    let mut bytes = random_batch(rng).block()[..BATCH_HEADER_BYTES].to_vec();
    corrupt(rng, &mut bytes);
    if rng.chance(0.5) && bytes.len() >= BATCH_HEADER_BYTES {
        // Recompute the checksum, so that the input reaches the checks of the other fields.
        let crc = checksum::crc32c(&bytes[..100]);
        bytes[100..104].copy_from_slice(&crc.to_le_bytes());
    }
    BatchHeader::decode(&bytes).is_ok_and(|header| {
        assert_eq!(header.encode()[..], bytes[..BATCH_HEADER_BYTES]);
        true
    })
}

/// Corrupts a record. In half of the calls, it then recomputes the checksum in bytes 4..8, which
/// covers all later bytes.
fn corrupt_checksummed(rng: &mut Rng, bytes: &mut Vec<u8>) {
    corrupt(rng, bytes);
    if rng.chance(0.5) && bytes.len() >= 8 {
        let crc = checksum::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}

fn fuzz_frame(rng: &mut Rng) -> bool {
    let kind = *rng.pick(&[Kind::Batch, Kind::State]);
    let frame = Frame {
        cluster: ClusterId(7),
        node: NodeId(3),
        boot: BootCount(edge_case_u64(rng)),
        sequence: edge_case_u64(rng),
        file: edge_case_u64(rng) as u32,
        slot: edge_case_u64(rng) as u32,
        era: edge_case_u64(rng),
        era_start: Index(edge_case_u64(rng)),
        watermark: Index(edge_case_u64(rng)),
        first_index: Index(edge_case_u64(rng)),
        generation: edge_case_u64(rng),
        ..Frame::new(kind, Index(edge_case_u64(rng)))
    };
    let location = quorate_wal::BatchLocation { file: 1, slot: 2, page: 3 };
    let headers = (0..=rng.below(30))
        .map(|_| quorate_wal::FrameEntry::new(random_batch(rng).header(), location));
    let mut bytes = frame.encode(&headers.collect()).to_vec();
    corrupt_checksummed(rng, &mut bytes);
    Frame::decode(&bytes).is_ok_and(|frame| {
        assert!(frame.headers(&bytes).count() <= frame.count as usize);
        true
    })
}

fn fuzz_superblock(rng: &mut Rng) -> bool {
    let voter_count = rng.below(5) as u8;
    let superblock = Superblock {
        cluster: ClusterId(7),
        node: NodeId(2),
        generation: edge_case_u64(rng),
        parent_hash: u128::from(rng.next_u64()),
        era: edge_case_u64(rng),
        era_start: Index(edge_case_u64(rng)),
        older_eras: (0..rng.below(9))
            .map(|_| (edge_case_u64(rng), Index(edge_case_u64(rng))))
            .collect(),
        segment_bytes: edge_case_u64(rng),
        header_slots: edge_case_u64(rng) as u32,
        window_batches: edge_case_u64(rng) as u32,
        recycled_index: Index(edge_case_u64(rng)),
        watermark: Index(edge_case_u64(rng)),
        file_count: edge_case_u64(rng) as u32,
        hard_state: HardState {
            promised: Epoch(edge_case_u64(rng)),
            commit: Index(edge_case_u64(rng)),
            base: Base { index: Index(edge_case_u64(rng)), ..Base::default() },
            config: Membership::with_voters(voter_count),
            ..HardState::default()
        },
        build: Build::current(),
    };
    let mut bytes = superblock.encode(1).to_vec();
    corrupt_checksummed(rng, &mut bytes);
    if bytes.len() == superblock::COPY_BYTES {
        let damaged_copy = Err(superblock::CopyError::Damaged);
        let decoded_copy = Superblock::decode(&bytes, 1);
        let copies = [damaged_copy.clone(), decoded_copy, damaged_copy.clone(), damaged_copy];
        let _ = superblock::choose_newest(&copies);
    }
    Superblock::decode(&bytes, 1).is_ok_and(|superblock| {
        assert_eq!(Superblock::decode(&superblock.encode(1), 1), Ok(superblock));
        true
    })
}

fn fuzz_trailer(rng: &mut Rng) -> bool {
    let trailer = Trailer {
        cluster: ClusterId(7),
        index: Index(edge_case_u64(rng)),
        length: edge_case_u64(rng),
        seal_length: edge_case_u64(rng),
        data_hash: u128::from(rng.next_u64()),
        seal_hash: u128::from(rng.next_u64()),
        build: Build::current(),
    };
    let mut bytes = trailer.encode().to_vec();
    corrupt_checksummed(rng, &mut bytes);
    Trailer::decode(&bytes).is_ok_and(|decoded| {
        decoded.is_some_and(|trailer| {
            // A huge length must not overflow and yield an offset inside the data.
            assert!(
                trailer.offset() >= trailer.length.min(u64::MAX - PAGE as u64)
                    || trailer.length == 0
            );
            true
        })
    })
}

fn fuzz_config(rng: &mut Rng) -> bool {
    let mut bytes = Vec::new();
    Membership::with_voters(rng.below(16) as u8).encode(&mut bytes);
    corrupt(rng, &mut bytes);
    let mut input = &bytes[..];
    Membership::decode(&mut input).is_some_and(|membership| {
        let mut reencoded_bytes = Vec::new();
        membership.encode(&mut reencoded_bytes);
        assert_eq!(reencoded_bytes, bytes[..bytes.len() - input.len()]);
        true
    })
}
