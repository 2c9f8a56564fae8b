//! Checks that clients cannot tell a range tombstone from a deletion key by key.

use quorate_api::level::{LOCKS_LEVEL, STORAGE_LEVEL};

use super::*;

fn run(kv: &mut Kv, tombstone_keys: u32, kind: u8, payload: &[u8]) -> Vec<u8> {
    let ctx = ApplyContext {
        limits: WorkLimits { tombstone_keys, ..WorkLimits::default() },
        ..at_level(FEATURE_LEVEL)
    };
    apply_all_turns(kv, ctx, command(kind, payload)).0.reply
}

/// Reads all events of a range, with as many queries as a watch would need.
fn watch(kv: &Kv, mut query: HistoryQuery) -> Vec<(ModelRecord, Option<ModelRecord>)> {
    let mut events = Vec::new();
    loop {
        let bytes = read(kv, &Query::HistoryQuery(query.clone()));
        let reply = decode_reply(&bytes);
        let (records, previous_versions) = decode_events(&reply.body[16..]);
        events.extend(records.into_iter().zip(previous_versions));
        if reply.flags & reply_flag::PARTIAL == 0 {
            return events;
        }
        query.revision = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        query.sub_revision = u32::from_le_bytes(reply.body[8..12].try_into().unwrap());
    }
}

fn export(kv: &Kv) -> Vec<String> {
    let view = kv.read_view();
    let mut cursor = HistoryCursor::default();
    let mut changes = Vec::new();
    while !view
        .walk(&mut cursor, 7, &Meter::unlimited(), |change| {
            changes.push(format!("{:?} {:?}", change.revision, change.record))
        })
        .unwrap()
    {}
    changes
}

#[test]
fn random_operations_have_the_same_results() {
    compare_random_operations(0..9);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn random_operations_have_the_same_results_with_more_seeds() {
    compare_random_operations(9..100);
}

fn compare_random_operations(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let threshold = seed as u32 % 3;
        let mut kv = Kv::new();
        let mut plain_kv = Kv::new();
        let mut model = Model::new();
        let mut has_had_tombstones = false;
        for step in 0..300 {
            let op = random_op(&mut rng, &model);
            let label = format!("seed {seed}, step {step}: {op:?}");
            let payload = op.clone().encode();
            // Only the etcd door lets a transaction change a key twice, which `check_history` does
            // not expect.
            let write = Write::open(&payload).unwrap();
            let is_native = seed % 2 == 0;
            if write.check_for_etcd().is_err() || is_native && write.check().is_err() {
                continue;
            }
            model.apply(&op);
            assert_eq!(
                run(&mut kv, threshold, WRITE, &payload),
                run(&mut plain_kv, u32::MAX, WRITE, &payload),
                "{label}"
            );
            assert_eq!(kv.revision(), model.revision, "{label}");
            has_had_tombstones |= kv.tombstone_count() > 0;
            match rng.below(30) {
                0 => kv = reload(&mut kv),
                1 if is_native => check_history(&kv, &model),
                2 => assert_eq!(export(&kv), export(&plain_kv), "{label}"),
                3..15 => _ = run(&mut kv, threshold, COMPACT_STEP, &[]),
                _ => {}
            }
            let range = op_generator(&mut rng, &model).range();
            let revision = rng.between(model.compacted, model.revision);
            let history = HistoryQuery {
                key: range.key.clone(),
                end: range.end.clone(),
                revision,
                sub_revision: 0,
                flags: PREV_KV,
            };
            for query in [
                Query::Range(range),
                Query::HistoryQuery(history),
                Query::Lease { lease: rng.between(1, 4), keys: true, from: vec![] },
            ] {
                assert_eq!(read(&kv, &query), read(&plain_kv, &query), "{label}, {query:?}");
            }
        }
        let sizes = [kv, plain_kv].map(|mut kv| {
            for op in [put("last", ""), Op::Compact { revision: model.revision + 1 }] {
                run(&mut kv, threshold, WRITE, &op.encode());
            }
            while kv.is_freeing_history {
                run(&mut kv, threshold, COMPACT_STEP, &[]);
            }
            kv.flush(&Meter::unlimited());
            (
                kv.store.live_keys,
                kv.store.live_bytes,
                kv.store.tables.each_ref().map(Table::size_bytes),
            )
        });
        assert_eq!(sizes[0], sizes[1], "seed {seed}");
        assert!(has_had_tombstones || threshold > 0, "seed {seed}");
    }
}

#[test]
fn watches_read_a_large_deletion_in_several_replies() {
    let key = |number: u32| number.to_be_bytes().to_vec();
    let [with_tombstones, without] = [100, u32::MAX].map(|threshold| {
        let mut kv = Kv::new();
        let delete = |from, end| Step::Delete(Delete { key: key(from), end: key(end), flags: 0 });
        let write = Step::Put(Put { key: key(50_000), ..Put::default() });
        let ops = (0..20_000).map(|number| put(key(number), [1; 300]));
        let ops = ops.chain([txn(vec![], vec![delete(3_000, 11_000), write, delete(9, 19_000)])]);
        for op in ops.chain((0..20_000).step_by(77).map(|number| put(key(number), "again"))) {
            run(&mut kv, threshold, WRITE, &op.encode());
        }
        assert_eq!(kv.tombstone_count(), if threshold == 100 { 2 } else { 0 });
        [(key(18_000), vec![]), (key(0), vec![0]), (key(10_000), key(17_000))].map(|(key, end)| {
            watch(&kv, HistoryQuery { key, end, revision: 19_000, sub_revision: 0, flags: PREV_KV })
        })
    });
    assert!(with_tombstones == without);
}

#[test]
fn many_tombstones_are_compacted_after_a_delay() {
    let mut kv = Kv::new();
    for op in (0..100).flat_map(|_| [put("key", ""), Op::Delete(delete_all())]) {
        run(&mut kv, 0, WRITE, &op.encode());
    }
    assert_eq!((due_commands(&mut kv, 9_000).len(), kv.next_deadline().as_millis()), (0, 10_000));
    while kv.next_deadline() < Nanos::MAX {
        due_commands(&mut kv, 10_000)
            .iter()
            .for_each(|(kind, payload)| _ = run(&mut kv, 0, *kind, payload));
    }
    assert_eq!(kv.tombstone_count(), 64);
}

fn put_keys(kv: &mut Kv, count: usize) {
    for index in 0..count {
        run(kv, u32::MAX, WRITE, &put(format!("k{index:05}"), "").encode());
    }
}

/// The last key decides each compare, so a compare that stops early has the wrong result.
#[test]
fn a_compare_may_span_many_keys_from_the_level_of_locks_on() {
    let compare_at = |kv: &mut Kv, level: u16| {
        let compare = Compare {
            key: b"k".to_vec(),
            end: b"l".to_vec(),
            op: CompareOp::Less,
            target: Target::Version(2),
        };
        let payload = txn(vec![compare], Vec::new()).encode();
        let bytes = apply_all_turns(kv, at_level(level), command(WRITE, &payload)).0.reply;
        let reply = decode_reply(&bytes);
        (reply.status, reply.flags & reply_flag::SUCCEEDED != 0)
    };
    let mut kv = Kv::new();
    put_keys(&mut kv, 10_000);
    assert_eq!(compare_at(&mut kv, STORAGE_LEVEL), (Status::RangeTooLarge, false));
    assert_eq!(compare_at(&mut kv, LOCKS_LEVEL), (Status::Ok, true));

    run(&mut kv, u32::MAX, WRITE, &put("k09999", "again").encode());
    assert_eq!(compare_at(&mut kv, LOCKS_LEVEL), (Status::Ok, false));

    run(&mut kv, u32::MAX, WRITE, &Op::Delete(delete_all()).encode());
    assert_eq!(compare_at(&mut kv, STORAGE_LEVEL), (Status::RangeTooLarge, false));
    assert_eq!(compare_at(&mut kv, LOCKS_LEVEL), (Status::Ok, true));
}

#[test]
fn a_live_watch_reads_a_large_deletion_after_its_compaction() {
    let mut kv = Kv::new();
    put_keys(&mut kv, 3_000);
    let new_watch =
        HistoryQuery { key: b"k".to_vec(), end: b"l".to_vec(), ..HistoryQuery::default() };
    assert_eq!(watch(&kv, new_watch.clone()), []);

    let late_watch = HistoryQuery { revision: kv.revision() + 1, ..new_watch };
    let live_watch = HistoryQuery { flags: ops::WAS_LIVE, ..late_watch.clone() };
    run(&mut kv, 100, WRITE, &Op::Delete(delete_all()).encode());
    run(&mut kv, 100, WRITE, &put("k", "").encode());
    let compaction = Op::Compact { revision: kv.revision() };
    run(&mut kv, 100, WRITE, &compaction.encode());
    while kv.tombstone_count() > 0 {
        run(&mut kv, 100, COMPACT_STEP, &[]);
    }

    let status_of = |kv: &Kv, query: &HistoryQuery| {
        decode_reply(&read(kv, &Query::HistoryQuery(query.clone()))).status
    };
    assert_eq!(status_of(&kv, &late_watch), Status::Compacted);
    assert_eq!(watch(&kv, live_watch.clone()).len(), 3_001);

    kv.release_history(Nanos(0));
    kv.release_history(Nanos::from_millis(5_000));
    assert_eq!(status_of(&kv, &live_watch), Status::Compacted);
}
