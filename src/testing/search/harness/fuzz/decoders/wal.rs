//! The decoders of the WAL's formats. Most checks assert that accepted data survives encoding.

use quorate_base::{
    Block, BootCount, Build, Chain, ClusterId, Epoch, Index, Membership, Nanos, NodeId, PAGE, Rng,
    Step, checksum,
};
use quorate_wal::message::{Base, HardState};
use quorate_wal::snapshot::Trailer;
use quorate_wal::{
    BATCH_HEADER_BYTES, Batch, BatchBuilder, BatchHeader, Frame, Kind, Superblock, superblock,
};

use super::{corrupt, edge_case_u64};

/// With this bit of the argument, a check first repairs the checksum of the data, so that the data
/// reaches the checks of the other fields.
const REPAIR_CHECKSUM: u8 = 1;

fn corrupted(rng: &mut Rng, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    corrupt(rng, &mut bytes);
    bytes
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

pub fn generate_batch(rng: &mut Rng) -> Vec<u8> {
    let batch = random_batch(rng);
    corrupted(rng, batch.block())
}

pub fn check_batch(_: u8, bytes: &[u8]) -> bool {
    let decoded = Batch::from_block(Block::from_slice(bytes));
    assert_eq!(Batch::verify(bytes).is_ok(), decoded.is_ok());

    let Ok(batch) = decoded else { return false };
    assert_eq!(batch.header().encode()[..], bytes[..BATCH_HEADER_BYTES]);
    assert_eq!(batch.body().len() + BATCH_HEADER_BYTES, bytes.len());
    true
}

pub fn generate_batch_header(rng: &mut Rng) -> Vec<u8> {
    let batch = random_batch(rng);
    corrupted(rng, &batch.block()[..BATCH_HEADER_BYTES])
}

pub fn check_batch_header(argument: u8, bytes: &[u8]) -> bool {
    let mut bytes = bytes.to_vec();
    if argument & REPAIR_CHECKSUM != 0 && bytes.len() >= BATCH_HEADER_BYTES {
        let crc = checksum::crc32c(&bytes[..100]);
        bytes[100..104].copy_from_slice(&crc.to_le_bytes());
    }

    let Ok(header) = BatchHeader::decode(&bytes) else { return false };
    assert_eq!(header.encode()[..], bytes[..BATCH_HEADER_BYTES]);
    true
}

/// Copies a record whose checksum lies in bytes 4..8 and covers all later bytes. Repairs that
/// checksum if the argument asks for it.
fn copy_record(argument: u8, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if argument & REPAIR_CHECKSUM != 0 && bytes.len() >= 8 {
        let crc = checksum::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    }
    bytes
}

pub fn generate_frame(rng: &mut Rng) -> Vec<u8> {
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
    let bytes = frame.encode(&headers.collect());
    corrupted(rng, &bytes)
}

pub fn check_frame(argument: u8, bytes: &[u8]) -> bool {
    let bytes = copy_record(argument, bytes);
    let Ok(frame) = Frame::decode(&bytes) else { return false };
    assert!(frame.headers(&bytes).count() <= frame.count as usize);
    true
}

pub fn generate_superblock(rng: &mut Rng) -> Vec<u8> {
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
    corrupted(rng, &superblock.encode(1))
}

pub fn check_superblock(argument: u8, bytes: &[u8]) -> bool {
    let bytes = copy_record(argument, bytes);
    if bytes.len() == superblock::COPY_BYTES {
        let damaged_copy = Err(superblock::CopyError::Damaged);
        let decoded_copy = Superblock::decode(&bytes, 1);
        let copies = [damaged_copy.clone(), decoded_copy, damaged_copy.clone(), damaged_copy];
        let _ = superblock::choose_newest(&copies);
    }

    let Ok(superblock) = Superblock::decode(&bytes, 1) else { return false };
    assert_eq!(Superblock::decode(&superblock.encode(1), 1), Ok(superblock));
    true
}

pub fn generate_trailer(rng: &mut Rng) -> Vec<u8> {
    let trailer = Trailer {
        cluster: ClusterId(7),
        index: Index(edge_case_u64(rng)),
        length: edge_case_u64(rng),
        seal_length: edge_case_u64(rng),
        data_hash: u128::from(rng.next_u64()),
        seal_hash: u128::from(rng.next_u64()),
        build: Build::current(),
    };
    corrupted(rng, &trailer.encode())
}

pub fn check_trailer(argument: u8, bytes: &[u8]) -> bool {
    let Ok(Some(trailer)) = Trailer::decode(&copy_record(argument, bytes)) else { return false };
    // A huge length must not overflow and yield an offset inside the data.
    assert!(trailer.offset() >= trailer.length.min(u64::MAX - PAGE as u64));
    true
}

pub fn generate_membership(rng: &mut Rng) -> Vec<u8> {
    let mut bytes = Vec::new();
    Membership::with_voters(rng.below(16) as u8).encode(&mut bytes);
    corrupted(rng, &bytes)
}

/// The length of the encoding up to the first step that has unused fields.
fn unique_len(membership: &Membership) -> usize {
    let steps = membership.plan.steps.iter();
    let step_count = steps.take_while(|step| matches!(step, Step::AddLearner { .. })).count();
    let mut shortened = membership.without_keys();
    shortened.plan.steps.truncate(step_count);

    let mut bytes = Vec::new();
    shortened.encode(&mut bytes);
    bytes.len()
}

pub fn check_membership(_: u8, bytes: &[u8]) -> bool {
    let Some(membership) = Membership::decode(&mut &bytes[..]) else { return false };

    // The order of the keys is free, and a count of 0 is optional. The decoder also ignores the
    // fields that a step does not use. All bytes before the first such step have one encoding.
    let mut reencoded_bytes = Vec::new();
    membership.without_keys().encode(&mut reencoded_bytes);
    assert!(bytes.starts_with(&reencoded_bytes[..unique_len(&membership)]));

    reencoded_bytes.clear();
    membership.encode(&mut reencoded_bytes);
    assert_eq!(Membership::decode(&mut &reencoded_bytes[..]), Some(membership));
    true
}
