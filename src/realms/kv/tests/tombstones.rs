//! Checks that clients cannot tell a range tombstone from a deletion key by key.

use super::*;

fn run(kv: &mut Kv, tombstone_keys: u32, kind: u8, payload: &[u8]) -> Vec<u8> {
    let ctx =
        ApplyContext { limits: WorkLimits { tombstone_keys, ..WorkLimits::default() }, ..at_level(FEATURE_LEVEL) };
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
    let (view, mut cursor, mut changes) = (kv.read_view(), HistoryCursor::default(), Vec::new());
    while !view.walk(&mut cursor, &mut 7, |change| changes.push(format!("{:?} {:?}", change.revision, change.record))) {
    }
    changes
}

#[test]
fn random_operations_have_the_same_results() {
    for seed in 0..100 {
        let (mut rng, threshold) = (Rng::new(seed), seed as u32 % 3);
        let (mut kv, mut plain_kv, mut model) = (Kv::new(), Kv::new(), Model { level: 2, ..Model::new() });
        let mut has_had_tombstones = false;
        for step in 0..300 {
            let op = random_op(&mut rng, &model);
            let (label, payload) = (format!("seed {seed}, step {step}: {op:?}"), op.clone().encode());
            // Only the etcd door lets a transaction change a key twice, which `check_history` does not expect.
            let (write, is_native) = (Write::open(&payload).unwrap(), seed % 2 == 0);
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
            kv.flush();
            (kv.store.live_keys, kv.store.live_bytes, kv.store.tables.each_ref().map(Table::size_bytes))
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
        [(key(18_000), vec![]), (key(0), vec![0]), (key(10_000), key(17_000))]
            .map(|(key, end)| watch(&kv, HistoryQuery { key, end, revision: 19_000, sub_revision: 0, flags: PREV_KV }))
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
        due_commands(&mut kv, 10_000).iter().for_each(|(kind, payload)| _ = run(&mut kv, 0, *kind, payload));
    }
    assert_eq!(kv.tombstone_count(), 64);
}
