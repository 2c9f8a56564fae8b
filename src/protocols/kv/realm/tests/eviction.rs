//! Searches for commands and queries that read many leaves without prefetching them. Each such read
//! blocks the apply stage.

use std::sync::Arc;

use quorate_api::testing::MemoryDisk;

use super::*;

const KEY_COUNT: u64 = 6_000;
const LEASE: u64 = 7;
/// A few blocking reads are allowed, because a scan may read the leaf after the end of its range.
const BLOCKING_READS_MAX: usize = 8;

/// A realm with one key in each leaf, and all of these leaves on disk.
struct EvictedKv {
    kv: Kv,
    disk: Arc<MemoryDisk>,
}

fn key(n: u64) -> Vec<u8> {
    format!("k{n:05}").into_bytes()
}

impl EvictedKv {
    fn new() -> EvictedKv {
        EvictedKv::with_keys(KEY_COUNT, 1_100)
    }

    fn resident_kv(count: u64, value_bytes: usize) -> Kv {
        let mut kv = Kv::new();
        let grant = Op::Grant(Grant { lease: LEASE, ttl_s: 60 });
        let put = |n| {
            Op::Put(Put {
                key: key(n),
                value: vec![1; value_bytes],
                lease: n % 2 * LEASE,
                ..Put::default()
            })
        };
        for op in [grant].into_iter().chain((0..count).map(put)) {
            apply(&mut kv, &op);
        }
        kv
    }

    fn with_keys(count: u64, value_bytes: usize) -> EvictedKv {
        let mut kv = EvictedKv::resident_kv(count, value_bytes);
        let disk = MemoryDisk::evict(&mut kv.store.tables[KEYS.position()]);
        assert_eq!(kv.store.tables[KEYS].evicted_count(), count);
        EvictedKv { kv, disk }
    }

    /// Loads the leaves that `request_leaves` lists, calls `run` for one turn, and asserts that the
    /// turn made few blocking reads.
    fn run_turn<R>(
        &mut self,
        label: &str,
        request_leaves: impl Fn(&Kv, &mut PrefetchSet),
        run: impl FnOnce(&mut Kv) -> R,
    ) -> R {
        let mut prefetch = PrefetchSet::new();
        request_leaves(&self.kv, &mut prefetch);
        self.disk.load_leaves(&mut self.kv.store.tables[KEYS.position()], prefetch);
        self.kv.store.tables[KEYS].clear_read_cache();
        let result = run(&mut self.kv);
        let blocking_reads = self.kv.store.tables[KEYS].cached_pages();
        assert!(
            blocking_reads <= BLOCKING_READS_MAX,
            "{blocking_reads} blocking reads in one turn of {label}"
        );
        result
    }

    fn query(&mut self, query: &Query) {
        let label = format!("{query:?}");
        let query = query.encode();
        let meter = Meter::unlimited();
        let request_leaves = |kv: &Kv, prefetch: &mut PrefetchSet| {
            _ = kv.request_query_leaves(&quorate_api::Query::new(&query, &meter), prefetch)
        };
        self.run_turn(&label, request_leaves, |kv| {
            kv.read(&query, &mut Vec::new(), &meter).unwrap()
        });
    }
}

fn random_bounds(rng: &mut Rng) -> (Vec<u8>, Vec<u8>) {
    let from = rng.below(KEY_COUNT / 2);
    let end = from + *rng.pick(&[3, 400, 2_500, 2_500]);
    (key(from), if rng.chance(0.2) { vec![0] } else { key(end) })
}

fn random_range(rng: &mut Rng) -> Range {
    let (key, end) = random_bounds(rng);
    let limit = *rng.pick(&[0, 0, 10, 500]);
    let flags =
        flag::KEYS_ONLY | *rng.pick(&[0, flag::DESCEND, flag::COUNT, flag::DESCEND | flag::COUNT]);
    let sort = *rng.pick(&[Sort::Key, Sort::Key, Sort::Mod]);
    let min_mod = *rng.pick(&[0, 0, KEY_COUNT]);
    Range { key, end, limit, flags, sort, min_mod, ..Range::default() }
}

fn random_delete(rng: &mut Rng) -> Delete {
    let (key, end) = random_bounds(rng);
    Delete { key, end, flags: 0 }
}

fn random_op(rng: &mut Rng) -> Op {
    match rng.below(6) {
        0 => Op::Delete(random_delete(rng)),
        1 => Op::Revoke { lease: LEASE },
        _ => {
            let (key, end) = random_bounds(rng);
            let compare = exists(key, end);
            let random_step = |_| {
                if rng.chance(0.7) {
                    Step::Range(random_range(rng))
                } else {
                    Step::Delete(random_delete(rng))
                }
            };
            let then = (0..3).map(random_step).collect();
            txn(rng.chance(0.4).then_some(compare).into_iter().collect(), then)
        }
    }
}

#[test]
fn every_turn_of_a_long_command_prefetches_its_leaves() {
    check_prefetching_of_commands(0..6);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn every_turn_of_a_long_command_prefetches_its_leaves_with_more_seeds() {
    check_prefetching_of_commands(6..100);
}

fn check_prefetching_of_commands(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut node = EvictedKv::new();
        let op = random_op(&mut Rng::new(seed));
        let label = format!("{op:?}");
        let payload = op.encode();
        let mut effects = Effects::default();
        let command = command(WRITE, &payload);
        let request_leaves = |kv: &Kv, prefetch: &mut PrefetchSet| {
            _ = kv.request_leaves(&command, prefetch, &Meter::unlimited())
        };
        let mut run = |kv: &mut Kv| apply_turn(kv, &command, &mut effects);
        while node.run_turn(&label, request_leaves, &mut run) == Progress::Pending {}
    }
}

#[test]
fn query_prefetches_its_leaves() {
    check_prefetching_of_queries(0..4);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn query_prefetches_its_leaves_with_more_seeds() {
    check_prefetching_of_queries(4..40);
}

fn check_prefetching_of_queries(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut node = EvictedKv::new();
        let mut rng = Rng::new(seed);
        let lease = Query::Lease { lease: LEASE, keys: true, from: key(2_000) };
        node.query(&if seed == 0 { lease } else { Query::Range(random_range(&mut rng)) });
    }
}

/// Runs one step of a scan that starts at the key `from`. Returns the number of visited keys and
/// the continuation key.
fn scan_step(view: &ReadView, from: &[u8]) -> (u64, Option<Vec<u8>>) {
    let params = RangeParams { revision: u64::MAX, ..Default::default() };
    let mut key_count = 0;
    let next_key = view
        .scan((from, &[0]), &params, &Meter::unlimited(), |_, _| {
            key_count += 1;
            true
        })
        .unwrap();
    (key_count, next_key)
}

#[test]
fn read_view_scans_in_short_steps_and_retains_no_leaf() {
    let view = EvictedKv::new().kv.read_view();
    let mut next = Some(Vec::new());
    let mut key_count = 0;
    while let Some(from) = next {
        let (step_count, next_key) = scan_step(&view, &from);
        assert!(step_count < SCAN_RECORDS_MAX as u64 / 10);
        key_count += step_count;
        next = next_key;
    }
    let mut cursor = HistoryCursor::default();
    let mut count_key =
        |change: &KeyChange<'_>| key_count += u64::from(change.is_current_at(u64::MAX));
    while !view.walk(&mut cursor, SCAN_RECORDS_MAX, &Meter::unlimited(), &mut count_key).unwrap() {}
    assert_eq!((key_count, view.store.tables[KEYS].cached_pages()), (2 * KEY_COUNT, 0));
}

#[test]
fn scan_step_loads_few_large_values() {
    let mut node = EvictedKv::with_keys(40, 1 << 20);
    let view = node.kv.read_view();
    assert_eq!(scan_step(&view, &[]).0, 2);
    for flags in [0, flag::KEYS_ONLY, flag::COUNT_ONLY, flag::DESCEND | flag::KEYS_ONLY] {
        node.query(&Query::Range(Range { key: key(0), end: vec![0], flags, ..Range::default() }));
    }
    assert!(node.kv.store.tables[KEYS].evicted_count() >= 30);
}

#[test]
fn denied_write_prefetches_no_leaves() {
    let mut kv = EvictedKv::with_keys(10, 1_100).kv;
    kv.auth_mut(&Meter::unlimited())
        .replace(ops::AuthSnapshot { enabled: true, ..Default::default() }, [1; 32])
        .unwrap();
    let mut prefetch = PrefetchSet::new();
    kv.request_leaves(
        &command(WRITE, &Op::Delete(delete_all()).encode()),
        &mut prefetch,
        &Meter::unlimited(),
    );
    assert!(prefetch.is_empty());
}

/// Applies `op` to a realm whose leaves are on disk and to one whose leaves are in memory, and
/// asserts that the results are equal. Both realms hold `count` keys. With `should_prefetch`, loads
/// the requested leaves before each turn.
fn compare_with_resident(count: u64, value_bytes: usize, op: &Op, should_prefetch: bool) {
    let EvictedKv { kv, disk } = EvictedKv::with_keys(count, value_bytes);
    let payload = op.clone().encode();
    let ctx = at_level(quorate_api::level::FEATURE_LEVEL);
    let command = command(WRITE, &payload);
    let results = [kv, EvictedKv::resident_kv(count, value_bytes)].map(|mut kv| {
        let mut effects = Effects::new(true);
        let mut progress = Progress::Pending;
        while progress == Progress::Pending {
            let mut requests = PrefetchSet::new();
            if should_prefetch {
                kv.request_leaves(&command, &mut requests, &Meter::unlimited());
            }
            disk.load_leaves(&mut kv.store.tables[KEYS.position()], requests);
            progress = kv.apply(&ctx, &command, &mut effects, &Meter::for_turn(TURN_BUDGET));
            disk.end_turn();
        }
        (
            effects.reply,
            kv.store.tables.each_ref().map(|table| table.digest()),
            kv.store.history.digest(),
        )
    });
    assert!(results[0] == results[1], "{op:?}");
}

fn exists(key: Vec<u8>, end: Vec<u8>) -> Compare {
    Compare { key, end, op: CompareOp::Greater, target: Target::Version(0) }
}

#[test]
#[ignore = "extended: builds ten states of 20 MiB"]
fn a_turn_of_a_write_reads_few_large_records() {
    let read =
        |key, end| Step::Range(Range { key, end, flags: flag::KEYS_ONLY, ..Range::default() });
    let keep_value = |n| Step::Put(Put { key: key(n), flags: flag::KEEP_VALUE, ..Put::default() });
    for op in [
        Op::Delete(Delete { key: key(0), end: vec![0], flags: 0 }),
        txn(vec![exists(key(0), vec![0])], vec![read(key(0), vec![0])]),
        txn(
            (0..20).map(|n| exists(key(n), vec![])).collect(),
            (0..20).map(|n| read(key(n), vec![])).collect(),
        ),
        txn(vec![], (0..20).map(keep_value).collect()),
        txn(vec![exists(key(0), vec![0])], vec![keep_value(0)]),
    ] {
        compare_with_resident(20, 1 << 20, &op, true);
    }
}

#[test]
#[ignore = "extended: builds 28 large states"]
fn pauses_for_the_disk_do_not_change_the_result_of_a_write() {
    let limit = (SCAN_RECORDS_MAX + ops::TXN_STEPS_MAX) as u64;
    let boundary_txns = [limit, limit + 1].map(|end| txn(vec![exists(key(0), key(end))], vec![]));
    for op in (0..12).map(|seed| random_op(&mut Rng::new(seed))).chain(boundary_txns) {
        compare_with_resident(limit + 10, 1_100, &op, false);
    }
}
