use quorate_base::Rng;

use super::*;

/// A reference model of a history, which keeps every entry with its predecessor.
#[derive(Default)]
struct Model {
    first: u64,
    entries: Vec<(Option<u64>, Vec<u8>)>,
    /// The numbers of the entries that create or delete a key.
    lifecycle_entries: Vec<u64>,
}

impl Model {
    fn get(&self, number: u64) -> (Option<u64>, &[u8]) {
        let (previous, body) = &self.entries[number as usize];
        (*previous, body)
    }

    fn check(&self, history: &History) {
        assert_eq!(
            (history.end(), history.first() <= self.first),
            (self.entries.len() as u64, true)
        );
        let actual = history
            .entries_from(self.first, REQUIRED)
            .into_items()
            .map(|entry| (entry.number, (entry.previous, entry.body)));
        assert!(actual.eq((self.first..history.end()).map(|number| (number, self.get(number)))));
        let bytes = |from: u64| {
            history
                .entries_from(from, REQUIRED)
                .into_items()
                .map(|entry| entry.bytes as u64)
                .sum::<u64>()
        };
        assert_eq!(
            (history.size_bytes(), history.bytes_from(self.first)),
            (bytes(0), bytes(self.first))
        );
    }

    /// Compares the history's chains with the chains that a brute-force search finds.
    fn check_chains(&self, history: &History, rng: &mut Rng) {
        let end = self.entries.len() as u64;
        let mut successors = vec![None; self.entries.len()];
        for n in 0..end {
            if let Some(previous) = self.get(n).0 {
                successors[previous as usize] = Some(n);
            }
        }
        (self.first..end).for_each(|n| assert_eq!(history.successor(n), successors[n as usize]));
        for _ in 0..300 {
            let from = rng.between(self.first, end - 1);
            let limit = rng.between(self.first, from);
            let mut expected = from;
            let mut length = 0u32;
            while let Some(previous) = self.get(expected).0.filter(|previous| *previous >= limit) {
                expected = previous;
                length += 1;
            }
            let mut steps = 0;
            assert_eq!(
                history.raw_walk_back(from, limit, &mut steps),
                expected,
                "from {from} to {limit}"
            );
            let max_steps =
                links::UNLINKED_MAX as usize + 3 * (33 - length.leading_zeros() as usize);
            assert!(steps <= max_steps, "{steps} steps over {length}");
        }
    }
}

/// Appends `count` entries to random chains, with about half or more going to the first chain.
/// `chain_heads` holds the number of each chain's newest entry.
fn append_random(
    history: &mut History,
    model: &mut Model,
    chain_heads: &mut [Option<u64>],
    rng: &mut Rng,
    count: u64,
) {
    for _ in 0..count {
        let chain = if rng.chance(0.5) { 0 } else { rng.below(chain_heads.len() as u64) as usize };
        let size = if rng.chance(0.001) { 300_000 } else { rng.below(200) };
        let body = vec![rng.next_u64() as u8; size as usize];
        let previous = chain_heads[chain].filter(|_| rng.chance(0.99));
        chain_heads[chain] = Some(history.end());
        let split = body.len() / 3;
        let kind = *rng.pick(&[
            ChangeKind::Created,
            ChangeKind::Updated,
            ChangeKind::Updated,
            ChangeKind::Deleted,
        ]);
        if kind != ChangeKind::Updated {
            model.lifecycle_entries.push(history.end());
        }
        let bytes = history.raw_push(previous, kind, &[&body[..split], &body[split..]]);
        assert!(bytes > body.len() && bytes <= body.len() + 4);
        model.entries.push((previous, body));
    }
}

fn copy_via_blocks(history: &History) -> History {
    let frozen = history.freeze();
    let mut loaded = History::default();
    loaded.start_at(history.first());
    frozen.for_each(|block| loaded.load(block.first, &block.ends, &block.bytes).unwrap());
    loaded
}

#[test]
fn history_behaves_like_list() {
    compare_with_list(0..2);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn history_behaves_like_list_with_more_seeds() {
    compare_with_list(2..12);
}

fn compare_with_list(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut history = History::default();
        let mut model = Model::default();
        let mut chain_heads = vec![None; *rng.pick(&[1, 3, 5_000])];
        for _ in 0..8 {
            let count = rng.below(6_000);
            append_random(&mut history, &mut model, &mut chain_heads, &mut rng, count + 1);
            model.first = rng.between(model.first, history.end() - 1);
            history.truncate_front(model.first);
            model.check(&history);
            model.check_chains(&history, &mut rng);
            // A copy has the same block boundaries, so it can replace the original for the rest of
            // the test.
            let loaded = copy_via_blocks(&history);
            assert_eq!(
                (loaded.digest(), loaded.size_bytes()),
                (history.digest(), history.size_bytes()),
                "seed {seed}"
            );
            model.check_chains(&loaded, &mut rng);
            if rng.chance(0.5) {
                history = loaded;
            }
            for _ in 0..20 {
                let target = rng.between(history.first(), history.end());
                let lifecycle_entries: Vec<u64> = history
                    .lifecycle_entries(target, REQUIRED)
                    .into_items()
                    .map(|entry| entry.number)
                    .collect();
                let expected = model.lifecycle_entries.iter().filter(|number| **number >= target);
                assert!(lifecycle_entries.is_sorted());
                assert!(
                    expected.clone().all(|number| lifecycle_entries.binary_search(number).is_ok())
                );
                if !history.blocks.iter().any(|block| block.lifecycle_entries.is_none()) {
                    assert_eq!(
                        lifecycle_entries.len(),
                        expected.count(),
                        "the list is exact without loaded blocks"
                    );
                }
                let is_before = |body: &[u8]| {
                    history
                        .entries_from(0, REQUIRED)
                        .into_items()
                        .any(|entry| entry.number < target && std::ptr::eq(entry.body, body))
                };
                assert_eq!(history.partition_point(REQUIRED, is_before).always_ok(), target);
            }
        }
    }
}

#[test]
fn frozen_history_ignores_later_writes() {
    let mut rng = Rng::new(4);
    let mut history = History::default();
    let mut model = Model::default();
    let mut chain_heads = vec![None; 10];
    append_random(&mut history, &mut model, &mut chain_heads, &mut rng, 30_000);
    let first = history.first();
    let end = history.end();
    let digest = history.digest();
    let mut frozen = history.freeze();
    let mut number = first;
    while number < end {
        append_random(&mut history, &mut model, &mut chain_heads, &mut rng, 10_000);
        history.truncate_front(history.end() - 3_000);
        let block = frozen.next().unwrap();
        assert_eq!(block.first, number);
        for index in 0..block.ends.len() {
            let (previous, body) = model.get(number);
            let entry = block.entry(index);
            assert_eq!((entry.number, entry.previous, entry.body), (number, previous, body));
            number += 1;
        }
    }
    assert!(number == end && frozen.next().is_none() && frozen.digest == digest);
    assert!(history.first() > first && history.digest() != digest);
}

#[test]
fn load_rejects_invalid_blocks() {
    let ends = |offsets: &[u32]| offsets.iter().map(|end| end.to_le_bytes()).collect::<Vec<_>>();
    let mut history = History::default();
    for (first, end_offsets, bytes, case) in [
        (7, &[][..], &[][..], "no entries"),
        (7, &[0], &[], "no distance"),
        (7, &[1], &[8], "a predecessor before entry 0"),
        (7, &[1], &[0, 0], "bytes behind the last entry"),
        (7, &[2], &[0], "bytes that are not there"),
        (7, &[2, 1], &[0, 0], "an entry that ends before it begins"),
    ] {
        assert!(History::default().load(first, &ends(end_offsets), bytes).is_err(), "{case}");
    }
    let full_block = vec![0; BLOCK_BYTES];
    let overfull_ends = ends(&[BLOCK_BYTES as u32, BLOCK_BYTES as u32 + 1]);
    let result = History::default().load(7, &overfull_ends, &[&full_block[..], &[0]].concat());
    assert!(result.is_err(), "an entry in a block that was already full");
    history.load(7, &ends(&[BLOCK_BYTES as u32]), &full_block).unwrap();
    assert!(history.load(9, &ends(&[1]), &[0]).is_err(), "a gap");
    assert!(history.load(7, &ends(&[1]), &[0]).is_err(), "a repeated block");
    history.load(8, &ends(&[3]), &[1, 5, 5]).unwrap();
    assert_eq!(
        (
            history.len(),
            history.successor(7),
            history.entry(8, REQUIRED).always_ok().unwrap().previous
        ),
        (2, Some(8), Some(7))
    );
    assert!(history.load(9, &ends(&[1]), &[0]).is_err(), "the previous block is not full");
}

/// With a single deletion in the history, only the block that contains it has to be read.
#[test]
fn blocks_without_deletes_are_skipped_unread() {
    let mut history = History::default();
    for number in 0..20_000_u64 {
        let kind = if number == 15_000 { ChangeKind::Deleted } else { ChangeKind::Created };
        history.raw_push(None, kind, &[&number.to_le_bytes(), &[0; 92]]);
    }
    let first_block_end = history.blocks[0].end();
    let delete_block = history.block_index(15_000).unwrap();
    let is_old = |body: &[u8]| u64::from_le_bytes(*body.first_chunk().unwrap()) < 19_000;
    assert_eq!(history.skip_entries(5, 10, is_old), Some((10, 1_010)));
    assert_eq!(
        history.skip_entries(first_block_end - 3, 10, is_old),
        Some((3, 303)),
        "no further than the block"
    );
    assert_eq!(
        history.skip_entries(history.blocks[delete_block].first, 10, is_old),
        None,
        "it has a deletion"
    );
    assert_eq!(history.skip_entries(19_990, 10, is_old), None, "the last entry must be retained");
    assert_eq!(history.skip_entries(20_000, 10, is_old), None);
}
