//! Searches for commands and queries that read many leaves which they have not named. Each such read blocks the apply stage.

use std::sync::Arc;

use super::*;
use crate::disk_tests::Stream;

const KEYS_COUNT: u64 = 6_000;
const LEASE: u64 = 7;
/// A scan may look into the leaf behind its end.
const BLOCKING_MAX: usize = 8;

/// A realm with one key in each leaf, and all of these leaves on disk.
struct Started {
    kv: Kv,
    stream: Arc<Stream>,
}

fn key(n: u64) -> Vec<u8> {
    format!("k{n:05}").into_bytes()
}

impl Started {
    fn new() -> Started {
        Started::with(KEYS_COUNT, 1_100)
    }

    fn resident(count: u64, bytes: usize) -> Kv {
        let mut kv = Kv::new();
        let grant = Op::Grant(Grant { lease: LEASE, ttl_s: 60 });
        let put =
            |n| Op::Put(Put { key: key(n), value: vec![1; bytes], lease: n % 2 * LEASE, ..Put::default() });
        for op in [grant].into_iter().chain((0..count).map(put)) {
            apply_kind(&mut kv, WRITE, &op.encode(), &mut Effects::default());
        }
        kv
    }

    fn with(count: u64, bytes: usize) -> Started {
        let mut kv = Started::resident(count, bytes);
        let stream = Stream::evict(&mut kv.store.tables[KEYS]);
        assert_eq!(kv.store.tables[KEYS].away(), count);
        Started { kv, stream }
    }

    /// Brings in the leaves that `name` lists, and then runs one turn.
    fn turn<R>(&mut self, what: &str, name: impl Fn(&Kv, &mut Wants), run: impl FnOnce(&mut Kv) -> R) -> R {
        let mut wants = Wants::new();
        name(&self.kv, &mut wants);
        self.stream.bring(&mut self.kv.store.tables[KEYS], wants);
        self.kv.store.tables[KEYS].return_loans();
        let result = run(&mut self.kv);
        let blocking = self.kv.store.tables[KEYS].loans();
        assert!(blocking <= BLOCKING_MAX, "{blocking} blocking reads in one turn of {what}");
        result
    }
}

fn bounds(rng: &mut Rng) -> (Vec<u8>, Vec<u8>) {
    let from = rng.below(KEYS_COUNT / 2);
    let end = from + *rng.pick(&[3, 400, 2_500, 2_500]);
    (key(from), if rng.chance(0.2) { vec![0] } else { key(end) })
}

fn range(rng: &mut Rng) -> Range {
    let ((key, end), limit) = (bounds(rng), *rng.pick(&[0, 0, 10, 500]));
    let flags = flag::KEYS_ONLY | *rng.pick(&[0, flag::DESCEND, flag::COUNT, flag::DESCEND | flag::COUNT]);
    let (sort, min_mod) = (*rng.pick(&[Sort::Key, Sort::Key, Sort::Mod]), *rng.pick(&[0, 0, KEYS_COUNT]));
    Range { key, end, limit, flags, sort, min_mod, ..Range::default() }
}

fn delete(rng: &mut Rng) -> Delete {
    let (key, end) = bounds(rng);
    Delete { key, end, flags: 0 }
}

fn op(rng: &mut Rng) -> Op {
    match rng.below(6) {
        0 => Op::Delete(delete(rng)),
        1 => Op::Revoke { lease: LEASE },
        _ => {
            let (key, end) = bounds(rng);
            let compare = Compare { key, end, must_be: Must::Greater, target: Target::Version(0) };
            let step = |_| if rng.chance(0.7) { Step::Range(range(rng)) } else { Step::Delete(delete(rng)) };
            let then = (0..3).map(step).collect();
            let compares = rng.chance(0.4).then_some(compare).into_iter().collect();
            Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise: Vec::new() }] })
        }
    }
}

#[test]
fn every_turn_of_a_long_command_names_its_leaves() {
    for seed in 0..100 {
        let (mut node, op) = (Started::new(), op(&mut Rng::new(seed)));
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: WRITE, ..Envelope::default() };
        let (what, payload, mut effects) = (format!("{op:?}"), op.encode(), Effects::default());
        let command = Command { envelope, payload: &payload };
        let name = |kv: &Kv, wants: &mut Wants| _ = kv.wants(&command, wants);
        while node.turn(&what, name, |kv| kv.apply(&Stamp::default(), &command, &mut effects)) == Flow::Again
        {
        }
    }
}

#[test]
fn a_query_names_its_leaves() {
    for seed in 0..40 {
        let (mut node, mut rng) = (Started::new(), Rng::new(seed));
        let lease = Query::Lease { lease: LEASE, keys: true, from: key(2_000) };
        let query = if seed == 0 { lease } else { Query::Range(range(&mut rng)) };
        let (what, query) = (format!("{query:?}"), query.encode());
        node.turn(
            &what,
            |kv, wants| _ = kv.query_wants(&query, wants),
            |kv| kv.read(&query, &mut Vec::new()),
        );
    }
}

#[test]
fn a_picture_is_read_in_short_slices_and_keeps_no_leaf() {
    let (picture, bounds) =
        (Started::new().kv.picture(), ops::Bounds { revision: u64::MAX, ..Default::default() });
    let (mut next, mut seen) = (Some(Vec::new()), 0);
    while let Some(from) = next {
        let before = seen;
        next = picture.scan((&from, &[0]), &bounds, &mut picture.visits(VISITS), |_, _| (seen += 1, true).1);
        assert!(seen - before < VISITS as u64 / 10);
    }
    let mut walk = crate::kv::Walk::default();
    while !picture.walk(&mut walk, &mut { VISITS }, |past| seen += u64::from(past.is_newest(u64::MAX))) {}
    assert_eq!((seen, picture.store.tables[KEYS].loans()), (2 * KEYS_COUNT, 0));
}

#[test]
fn a_slice_of_large_values_brings_few_of_them_into_memory() {
    let mut node = Started::with(40, 1 << 20);
    let (picture, bounds) = (node.kv.picture(), ops::Bounds { revision: u64::MAX, ..Default::default() });
    let mut seen = 0;
    picture.scan((&[], &[0]), &bounds, &mut picture.visits(VISITS), |_, _| (seen += 1, true).1);
    assert_eq!(seen, 2);
    for flags in [0, flag::KEYS_ONLY, flag::COUNT_ONLY, flag::DESCEND | flag::KEYS_ONLY] {
        let query = Query::Range(Range { key: key(0), end: vec![0], flags, ..Range::default() }).encode();
        node.turn(
            "a range",
            |kv, wants| _ = kv.query_wants(&query, wants),
            |kv| kv.read(&query, &mut Vec::new()),
        );
    }
    assert!(node.kv.store.tables[KEYS].away() >= 30);
}

#[test]
fn a_denied_write_names_no_leaves() {
    let mut kv = Started::with(10, 1_100).kv;
    kv.auth.replace(ops::Users { enabled: true, ..Default::default() }, [1; 32]).unwrap();
    let payload = Op::Delete(Delete { key: vec![0], end: vec![0], flags: 0 }).encode();
    let (envelope, mut wants) = (Envelope { kind: WRITE, ..Envelope::default() }, Wants::new());
    kv.wants(&Command { envelope, payload: &payload }, &mut wants);
    assert!(wants.is_empty());
}

/// Applies `op` to evicted and to resident records, and compares the results. `names`: the leaves are brought in before each turn.
fn compare_with_resident(count: u64, bytes: usize, op: &Op, names: bool) {
    let Started { kv, stream } = Started::with(count, bytes);
    let (payload, envelope) = (op.clone().encode(), Envelope { kind: WRITE, ..Envelope::default() });
    let command = Command { envelope, payload: &payload };
    let at = Stamp { level: crate::machine::LIMITS_LEVEL, ..Stamp::default() };
    let results = [kv, Started::resident(count, bytes)].map(|mut kv| {
        let (mut effects, mut flow) = (Effects::of(true), Flow::Again);
        while flow == Flow::Again {
            let mut wants = Wants::new();
            if names {
                kv.wants(&command, &mut wants);
            }
            stream.bring(&mut kv.store.tables[KEYS], wants);
            flow = kv.apply(&at, &command, &mut effects);
            stream.end_turn();
        }
        (effects.reply, kv.store.tables[KEYS].digest(), kv.store.trail.digest())
    });
    assert!(results[0] == results[1], "{op:?}");
}

fn flat_txn(compares: Vec<Compare>, then: Vec<Step>) -> Op {
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise: Vec::new() }] })
}

fn exists(key: Vec<u8>, end: Vec<u8>) -> Compare {
    Compare { key, end, must_be: Must::Greater, target: Target::Version(0) }
}

#[test]
fn a_turn_of_a_write_reads_few_large_records() {
    let read = |key, end| Step::Range(Range { key, end, flags: flag::KEYS_ONLY, ..Range::default() });
    let keep = |n| Step::Put(Put { key: key(n), flags: flag::KEEP_VALUE, ..Put::default() });
    for op in [
        Op::Delete(Delete { key: key(0), end: vec![0], flags: 0 }),
        flat_txn(vec![exists(key(0), vec![0])], vec![read(key(0), vec![0])]),
        flat_txn(
            (0..20).map(|n| exists(key(n), vec![])).collect(),
            (0..20).map(|n| read(key(n), vec![])).collect(),
        ),
        flat_txn(vec![], (0..20).map(keep).collect()),
    ] {
        compare_with_resident(20, 1 << 20, &op, true);
    }
}

#[test]
fn pauses_for_the_disk_do_not_change_the_result_of_a_write() {
    let most = (VISITS + ops::TXN_STEPS_MAX) as u64;
    let at_limit = [most, most + 1].map(|end| flat_txn(vec![exists(key(0), key(end))], vec![]));
    for op in (0..12).map(|seed| op(&mut Rng::new(seed))).chain(at_limit) {
        compare_with_resident(most + 10, 1_100, &op, false);
    }
}
