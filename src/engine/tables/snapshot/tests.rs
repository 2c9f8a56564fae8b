use quorate_base::Rng;
use quorate_base::meter::Meter;

use super::*;
use crate::access::{Cursor, REQUIRED};
use crate::history::ChangeKind;

fn random_tables(rng: &mut Rng, sizes: &[u64]) -> Vec<Table> {
    let random_table = |&size: &u64| {
        let mut table = Table::new();
        for _ in 0..size {
            let key = rng.below(1 << 40).to_be_bytes();
            let max_len = if rng.chance(0.001) { 400_000 } else { 200 };
            let key = crate::TableKey::new(&key[..rng.between(3, 8) as usize]).unwrap();
            table.raw_put(key, &vec![rng.next_u64() as u8; rng.below(max_len) as usize]);
        }
        table
    };
    sizes.iter().map(random_table).collect()
}

fn new_encoder(tables: &[Table]) -> SnapshotEncoder {
    let part =
        |(index, table): (usize, &Table)| (index as u8 / 2, index as u8 % 2, table.freeze().into());
    SnapshotEncoder::new(Index(7), tables.iter().enumerate().map(part).collect())
}

fn encode_tables(tables: &[Table], step_records: usize) -> Vec<u8> {
    encode_all(new_encoder(tables), step_records)
}

fn encode_all(encoder: SnapshotEncoder, step_records: usize) -> Vec<u8> {
    encode_chunks(encoder, step_records).concat()
}

fn encode_chunks(mut encoder: SnapshotEncoder, step_records: usize) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    loop {
        match encoder.advance(step_records) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => chunks.push(block.padded().to_vec()),
            EncodeStep::End => return chunks,
        }
    }
}

fn load(bytes: &[u8]) -> Result<Vec<(u8, u8, LoadedPart)>, SnapshotError> {
    let mut loader = Loader::new(Index(7));
    for piece in bytes.chunks(10_000) {
        loader.feed(piece)?;
    }
    loader.finish()
}

#[test]
fn a_history_is_verified_without_keeping_its_blocks() {
    let mut history = History::default();
    for _ in 0..100 {
        history.raw_push(None, ChangeKind::Created, &[&[7; 100_000]]);
    }
    let encoder =
        SnapshotEncoder::new(Index(7), vec![(1, HISTORY_TABLE, Part::History(history.freeze()))]);

    let mut loader = Loader::new(Index(7));
    for chunk in encode_chunks(encoder, usize::MAX) {
        loader.feed(&chunk).unwrap();
        loader.drop_data();
    }

    let [(.., LoadedPart::History(loaded))] = &loader.finish().unwrap()[..] else { panic!() };
    assert_eq!((loaded.size_bytes(), loaded.digest()), (history.size_bytes(), history.digest()));
    assert!(loaded.resident_bytes() < 1 << 20);
}

#[test]
fn history_round_trips_with_numbers_and_chains() {
    let mut rng = Rng::new(9);
    for start in [0, 77] {
        let mut history = History::default();
        history.start_at(start);
        let mut heads = vec![None; 3_000];
        for n in 0..40_000u64 {
            let chain = rng.below(heads.len() as u64) as usize;
            let previous = heads[chain].replace(history.end());
            history.raw_push(
                previous,
                ChangeKind::Updated,
                &[&vec![n as u8; rng.below(60) as usize]],
            );
        }
        history.truncate_front(start + 20_000);
        let frozen_parts = || {
            vec![
                (1, 3, Table::new().freeze().into()),
                (1, HISTORY_TABLE, Part::History(history.freeze())),
            ]
        };
        let bytes = encode_all(SnapshotEncoder::new(Index(7), frozen_parts()), 1_000);
        assert_eq!(bytes, encode_all(SnapshotEncoder::new(Index(7), frozen_parts()), 33));
        let Some((1, HISTORY_TABLE, LoadedPart::History(loaded))) = load(&bytes).unwrap().pop()
        else {
            panic!()
        };
        assert!(
            loaded.first() > start
                && loaded.first() == history.first()
                && loaded.end() == history.end()
        );
        assert!(
            loaded
                .entries_from(0, REQUIRED)
                .into_items()
                .eq(history.entries_from(0, REQUIRED).into_items())
        );
        for n in history.first()..history.end() {
            let links_of =
                |history: &History| (history.successor(n), history.raw_walk_back(n, 0, &mut 0));
            assert_eq!(links_of(&loaded), links_of(&history));
        }
        let mut corrupted = bytes.clone();
        corrupted[5_000] ^= 1;
        assert!(load(&corrupted).is_err());
    }
}

#[test]
fn snapshots_round_trip_regardless_of_slicing() {
    for seed in 0..4 {
        let mut rng = Rng::new(seed);
        let tables = random_tables(&mut rng, &[10_000, 0, 1, 3_000, 0]);
        let bytes = encode_tables(&tables, 1_000);
        assert_eq!(bytes, encode_tables(&tables, 1 + seed as usize * 37));
        let loaded = load(&bytes).unwrap();
        assert_eq!(loaded.len(), tables.len());
        for ((realm, table_number, loaded), (index, table)) in
            loaded.iter().zip(tables.iter().enumerate())
        {
            assert_eq!(
                (usize::from(realm * 2 + table_number), loaded.size_bytes()),
                (index, table.size_bytes())
            );
            assert_eq!(loaded.count_and_digest(), (table.len(), table.digest()));
        }
    }
}

#[test]
fn insertion_order_does_not_affect_the_snapshot() {
    let mut ascending = Table::new();
    let mut descending = Table::new();
    for n in 0..5_000u64 {
        ascending.raw_put(&n.to_be_bytes(), &n.to_le_bytes());
        descending.raw_put(&(4_999 - n).to_be_bytes(), b"an earlier value");
    }
    for n in 0..5_000u64 {
        descending.raw_put(&n.to_be_bytes(), &n.to_le_bytes());
    }
    assert_eq!(encode_tables(&[ascending], 1_000), encode_tables(&[descending], 1_000));
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let mut rng = Rng::new(3);
    let tables = random_tables(&mut rng, &[600, 5]);
    let bytes = encode_tables(&tables, 100);
    for _ in 0..3_000 {
        let mut corrupted = bytes.clone();
        let index = rng.below(bytes.len() as u64) as usize;
        corrupted[index] ^= 1 << rng.below(8);
        assert!(load(&corrupted).is_err(), "a bit at {index} changed");
    }
    for _ in 0..50 {
        assert!(load(&bytes[..rng.below(bytes.len() as u64 - PAGE as u64) as usize]).is_err());
    }
    let mut other_loader = Loader::new(Index(8));
    assert_eq!(other_loader.feed(&bytes), Err(SnapshotError::Misplaced { chunk_number: 0 }));
}

#[test]
fn missing_or_repeated_chunk_is_detected() {
    let chunks = encode_chunks(new_encoder(&random_tables(&mut Rng::new(4), &[9_000])), 5_000);
    assert!(chunks.len() > 3);
    assert!(load(&chunks.concat()).is_ok());
    let missing_chunk: Vec<_> = [&chunks[..1], &chunks[2..]].concat();
    assert!(matches!(
        load(&missing_chunk.concat()),
        Err(SnapshotError::Misplaced { chunk_number: 1 })
    ));
    let repeated_chunk: Vec<_> = [&chunks[..2], &chunks[1..]].concat();
    assert!(matches!(
        load(&repeated_chunk.concat()),
        Err(SnapshotError::Misplaced { chunk_number: 2 })
    ));
}

#[test]
fn the_length_is_known_without_writing() {
    let mut rng = Rng::new(9);
    let tables = random_tables(&mut rng, &[0, 1, 9_000, 4_096, 300]);
    let mut history = History::default();
    (0..3_000).for_each(|n| _ = history.raw_push(None, ChangeKind::Created, &[&vec![7; n % 900]]));
    for history in [history, History::default()] {
        let encoder = || {
            let mut parts: Vec<_> = (0..)
                .zip(&tables)
                .map(|(index, table)| (index / 3, index, table.freeze().into()))
                .collect();
            parts.insert(3, (0, HISTORY_TABLE, Part::History(history.freeze())));
            SnapshotEncoder::new(Index(7), parts)
        };
        let mut calculator = SizeCalculator::new(encoder());
        let length = std::iter::repeat_with(|| {
            calculator.advance(100, crate::access::Fallible::wait(&Meter::unlimited())).unwrap()
        })
        .flatten()
        .next();
        assert_eq!(length, Some(encode_all(encoder(), 100).len() as u64));
    }
}
