//! Tests of operations and queries that need more than one turn.

use super::*;

fn key(n: u32) -> Vec<u8> {
    format!("key-{n:06}").into_bytes()
}

fn kv_with_keys(count: u32) -> Kv {
    let mut kv = Kv::new();
    for chunk in (0..count).collect::<Vec<_>>().chunks(100) {
        let ops = chunk.iter().map(|&n| put(key(n), n.to_le_bytes())).collect();
        apply_kind(&mut kv, WRITE, &Write { ops }.encode());
    }
    kv
}

/// Reads a range page by page, as a client would. Returns the records, the total count and the
/// number of pages.
fn read_all_pages(kv: &Kv, mut range: Range) -> (Vec<ModelRecord>, u64, u32) {
    let mut records = Vec::new();
    let mut count = 0;
    let mut page_count = 0;
    loop {
        let bytes = read(kv, &Query::Range(range.clone()));
        let reply = decode_reply(&bytes);
        assert_eq!(reply.status, Status::Ok);
        let result = RangeResult::parse(reply.body).unwrap();
        records.extend(clone_records(&decode::parse_records(result.bytes).unwrap()));
        count += result.count;
        page_count += 1;
        if result.next_key.is_empty() {
            return (records, count, page_count);
        }
        assert!(result.record_count as usize <= SCAN_RECORDS_MAX);
        let range_bound =
            if range.flags & flag::DESCEND != 0 { &mut range.end } else { &mut range.key };
        *range_bound = result.next_key.to_vec();
    }
}

fn full_range(flags: u16) -> Range {
    Range { key: vec![0], end: vec![0], flags, ..Range::default() }
}

#[test]
fn long_ranges_are_paginated_in_both_directions() {
    let kv = kv_with_keys(3_500);
    let (ascending_records, count, page_count) = read_all_pages(&kv, full_range(0));
    assert_eq!((ascending_records.len(), count, page_count), (3_500, 3_500, 4));
    assert!(ascending_records.iter().enumerate().all(|(n, record)| record.key == key(n as u32)));
    let (mut descending_records, count, _) = read_all_pages(&kv, full_range(flag::DESCEND));
    descending_records.reverse();
    assert_eq!((descending_records, count), (ascending_records, 3_500));
    assert_eq!(read_all_pages(&kv, full_range(flag::COUNT_ONLY)).1, 3_500);
}

/// The first page of a range reports the count of the whole range, although the range has more keys
/// than one query may scan.
#[test]
fn a_page_reports_the_total_count_without_a_scan() {
    let mut kv = kv_with_keys(20_000);
    let old_revision = kv.revision();
    for n in (0..3_000).step_by(3) {
        apply(&mut kv, &Op::Delete(delete(key(n))));
    }
    (3..5_000).step_by(300).for_each(|n| drop(apply(&mut kv, &put(key(n), "again"))));
    (30_000..30_500).for_each(|n| drop(apply(&mut kv, &put(key(n), "new"))));
    let current_count = 20_000 - 1_000 + 10 + 500;
    let loaded_kv = reload(&mut kv);
    for kv in [&kv, &loaded_kv] {
        for (revision, count) in [(0, current_count), (old_revision, 20_000)] {
            for flags in [flag::COUNT, flag::COUNT | flag::DESCEND, flag::COUNT_ONLY] {
                let bytes =
                    read(kv, &Query::Range(Range { revision, limit: 10, ..full_range(flags) }));
                let result = RangeResult::parse(decode_reply(&bytes).body).unwrap();
                assert_eq!(
                    (result.count, result.next_key),
                    (count, &[][..]),
                    "at {revision}, {flags}"
                );
            }
        }
    }
}

#[test]
fn response_size_is_limited() {
    let mut kv = Kv::new();
    for n in 0..10 {
        apply(&mut kv, &put(key(n), vec![n as u8; 400_000]));
    }
    for flags in [0, flag::DESCEND] {
        let (records, count, page_count) = read_all_pages(&kv, full_range(flags));
        assert_eq!((records.len(), count), (10, 10));
        assert!(page_count >= 4, "{page_count}");
    }
    let bytes = query_history(&kv, 1);
    let reply = decode_reply(&bytes);
    assert_eq!(reply.flags, reply_flag::PARTIAL);
    assert_eq!(u64::from_le_bytes(reply.body[..8].try_into().unwrap()), 5);
}

#[test]
fn key_with_many_versions_does_not_exhaust_the_scan_budget() {
    let mut kv = kv_with_keys(10);
    for n in 0..5_000u32 {
        apply(&mut kv, &put(key(4), n.to_le_bytes()));
    }
    for revision in [11, 12, 3_000, 0] {
        let (records, _, page_count) = read_all_pages(&kv, Range { revision, ..full_range(0) });
        assert_eq!((records.len(), page_count), (10, 1), "at revision {revision}");
        let (descending_records, _, page_count) =
            read_all_pages(&kv, Range { revision, ..full_range(flag::DESCEND) });
        assert_eq!((descending_records.len(), page_count), (10, 1), "at revision {revision}");
    }
}

#[test]
fn a_long_deletion_takes_several_turns_but_appears_atomic() {
    let mut kv = kv_with_keys(2_600);
    query_history(&kv, 0);
    let op = Op::Delete(Delete { key: key(100), end: key(2_500), flags: flag::PREV_KV });
    let payload = op.clone().encode();
    let revision = kv.revision();
    let mut effects = Effects::new(true);
    let mut turns = 1;
    while apply_turn(&mut kv, &command(WRITE, &payload), &mut effects) == Progress::Pending {
        turns += 1;
        assert_eq!(
            read_all_pages(&kv, full_range(0)).0.len(),
            2_600,
            "a partial deletion is visible"
        );
        assert_eq!(
            read_all_pages(&kv, full_range(flag::DESCEND)).0.len(),
            2_600,
            "a partial deletion is visible"
        );
        let bytes = query_history(&kv, revision + 1);
        assert_eq!(decode_reply(&bytes).body.len(), 16, "a partial deletion is visible");
    }
    assert!(turns >= 10, "{turns}");
    assert_eq!((kv.revision(), read_all_pages(&kv, full_range(0)).0.len()), (revision + 1, 200));
    let records = (100..2_500).map(|n| Rc::new(expected_record(n))).collect();
    assert_eq!(
        decode_result(&op, &effects.reply).0,
        OpResult::Deleted { count: 2_400, records, is_complete: true }
    );
    assert_eq!(event_groups(&effects.changes), [(revision + 1, 2_400)]);
}

fn expected_record(n: u32) -> ModelRecord {
    let mod_revision = u64::from(n) + 2;
    let value = n.to_le_bytes().into();
    ModelRecord {
        key: key(n),
        value,
        mod_revision,
        create_revision: mod_revision,
        version: 1,
        lease: 0,
    }
}

#[test]
fn a_transaction_may_span_more_than_a_turn() {
    let mut kv = kv_with_keys(2_500);
    let range = Range { sort: Sort::Create, limit: 1, flags: flag::DESCEND, ..full_range(0) };
    let then = vec![
        Step::Put(Put { key: b"key-new".into(), ..Put::default() }),
        Step::Range(range),
        Step::Delete(Delete { key: key(0), end: key(1_000), flags: 0 }),
        Step::Range(full_range(flag::COUNT_ONLY)),
    ];
    let op = txn(vec![], then);
    let OpResult::Txn(true, results) = decode_result(&op, &apply(&mut kv, &op).reply).0 else {
        panic!("refused")
    };
    let OpResult::Range { count: 2_501, records, more: true, .. } = &results[1] else {
        panic!("{:?}", results[1])
    };
    assert_eq!((records.len(), &records[0].key[..]), (1, &b"key-new"[..]));
    assert_eq!(results[2], OpResult::Deleted { count: 1_000, records: vec![], is_complete: true });
    assert_eq!(
        results[3],
        OpResult::Range { count: 1_501, records: vec![], more: false, is_complete: true }
    );
    assert_eq!(kv.revision(), 2_502);
}

#[test]
fn a_lease_with_many_keys_ends_in_one_revision() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: 5, ttl_s: 10 }));
    for n in 0..1_500 {
        apply(&mut kv, &Op::Put(Put { key: key(n), lease: 5, ..Put::default() }));
    }
    let revision = kv.revision();
    query_history(&kv, 0);
    let mut effects = Effects::new(true);
    let mut turns = 1;
    while apply_turn(&mut kv, &command(EXPIRE, &5u64.to_le_bytes()), &mut effects)
        == Progress::Pending
    {
        turns += 1;
        // While the expiry is unfinished, the query must not return the remaining keys as a
        // complete list.
        let bytes = read(&kv, &Query::Lease { lease: 5, keys: true, from: vec![] });
        let reply = decode_reply(&bytes);
        assert_eq!(
            (reply.flags, &reply.body[24..]),
            (reply_flag::PARTIAL, &[0, 0, 0, 0, 1, 0, 0, 0, 0][..])
        );
    }
    assert!(turns >= 6, "{turns}");
    assert_eq!(
        (kv.revision(), kv.store.live_keys, kv.store.tables[store::LEASE_KEYS].len()),
        (revision + 1, 0, 0)
    );
    assert_eq!(event_groups(&effects.changes), [(revision + 1, 1_500)]);
}

#[test]
fn deletions_and_large_updates_are_charged() {
    let mut kv = Kv::new();
    for lease in [5, 6] {
        apply(&mut kv, &Op::Grant(Grant { lease, ttl_s: 10 }));
        for n in 0..200 {
            apply(&mut kv, &Op::Put(Put { key: key(n), lease, ..Put::default() }));
        }
        let work = match lease {
            5 => work_of(&mut kv, command(EXPIRE, &lease.to_le_bytes())),
            _ => work_of(&mut kv, command(WRITE, &Op::Revoke { lease }.encode())),
        };
        assert!(work > 200 * RECORD_COST, "lease {lease}: {work}");
    }

    let mut update = |key: &[u8], value: &[u8]| {
        let put = PutRef { key, value, ..PutRef::default() };
        let mut payload = Vec::new();
        GuardedPut { put, revision: 0, get_on_failure: true }.write(&mut payload);
        work_of(&mut kv, command(UPDATE, &payload))
    };
    assert!(update(b"small", b"value") < 10 * RECORD_COST);
    assert!(update(b"large", &vec![0; 1 << 20]) > 400 * RECORD_COST);

    let deletion = Op::Delete(delete("large")).encode();
    assert!(work_of(&mut kv, command(WRITE, &deletion)) > 400 * RECORD_COST);
}

#[test]
fn history_is_returned_in_slices_without_gaps_or_duplicates() {
    let mut kv = kv_with_keys(1_700);
    apply(&mut kv, &Op::Delete(delete_all()));
    apply(&mut kv, &put("last", ""));
    let mut revision = 1;
    let mut sub_revision = 0;
    let mut events = Vec::new();
    let mut steps = 0;
    loop {
        let request = HistoryQuery { key: vec![0], end: vec![0], revision, sub_revision, flags: 0 };
        let bytes = read(&kv, &Query::HistoryQuery(request));
        let reply = decode_reply(&bytes);
        events.extend(
            decode_events(&reply.body[16..])
                .0
                .into_iter()
                .map(|record| (record.mod_revision, record.key)),
        );
        revision = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        sub_revision = u32::from_le_bytes(reply.body[8..12].try_into().unwrap());
        steps += 1;
        if reply.flags & reply_flag::PARTIAL == 0 {
            break;
        }
    }
    assert_eq!((revision, events.len()), (kv.revision() + 1, 3_401));
    assert!(events.is_sorted() && steps >= 4, "{steps}");
    events.dedup();
    assert_eq!(events.len(), 3_401);
}

#[test]
fn compaction_applies_immediately_and_frees_incrementally() {
    let mut kv = kv_with_keys(3_000);
    for n in 0..18_000 {
        apply(&mut kv, &put(key(n % 3_000), "new"));
    }
    let revision = kv.revision();
    apply(&mut kv, &Op::Compact { revision });
    let bytes = read(&kv, &Query::Range(Range { revision: revision - 1, ..full_range(0) }));
    assert_eq!(decode_reply(&bytes).status, Status::Compacted);
    let mut steps = 0;
    while kv.is_freeing_history {
        let freed_before = kv.store.first_unfreed_change;
        apply_kind(&mut kv, COMPACT_STEP, &[]);
        assert!(kv.store.first_unfreed_change - freed_before <= 32 * FREES_PER_STEP as u64);
        steps += 1;
        kv = reload(&mut kv);
    }
    assert!(steps >= 2, "{steps}");
    let remaining_changes = kv.store.history.end() - kv.store.first_unfreed_change;
    assert_eq!((kv.store.tables[store::KEYS].len(), remaining_changes), (3_000, 1));
    assert_eq!(read_all_pages(&kv, full_range(0)).0.len(), 3_000);
}

/// If a node's first watch starts between two turns of a write, the events of the first turn were
/// not recorded. The event group must then be marked as omitted, so that the watch reads the
/// history.
#[test]
fn watch_started_mid_write_resyncs_from_history() {
    let mut kv = kv_with_keys(3_000);
    let payload = Op::Delete(delete_all()).encode();
    let command = command(WRITE, &payload);
    let mut effects = Effects::default();
    assert_eq!(apply_turn(&mut kv, &command, &mut effects), Progress::Pending);
    query_history(&kv, 0);
    while apply_turn(&mut kv, &command, &mut effects) == Progress::Pending {}
    assert_eq!(event_groups(&effects.changes), [(kv.revision(), EVENTS_OMITTED)]);
}

#[test]
fn an_oversized_event_group_is_flagged() {
    let mut kv = Kv::new();
    query_history(&kv, 0);
    let ops = (0..900).map(|n| put([vec![b'x'; 2_000], key(n)].concat(), "")).collect();
    apply_kind(&mut kv, WRITE, &Write { ops }.encode());
    let effects = apply(&mut kv, &Op::Delete(delete_all()));
    let group = EventGroup::decode(&mut &effects.changes[..]).unwrap();
    assert_eq!(
        (group.event_count, group.bytes.len(), group.revision),
        (EVENTS_OMITTED, 0, kv.revision())
    );
    let bytes = query_history(&kv, kv.revision());
    let reply = decode_reply(&bytes);
    assert!(reply.flags == reply_flag::PARTIAL && decode_events(&reply.body[16..]).0.len() > 200);
}

#[test]
fn repeated_scans_in_a_transaction_are_limited() {
    let mut kv = Kv::new();
    for n in 0..10_000u32 {
        apply(&mut kv, &Op::Put(Put { key: n.to_be_bytes().into(), ..Put::default() }));
    }
    let read =
        Step::Range(Range { key: vec![0], end: vec![0], min_mod: u64::MAX, ..Range::default() });
    for step in [read, Step::Delete(delete_all())] {
        let payload = txn(vec![], vec![step; 128]).encode();
        let (_, turns) = apply_all_turns(&mut kv, at_level(LIMITS_LEVEL), command(WRITE, &payload));
        assert!((11..=150).contains(&turns), "{turns}");
    }
}

#[test]
fn the_values_that_a_transaction_keeps_count_towards_its_size() {
    let mut kv = Kv::new();
    (0..6).for_each(|n| _ = apply(&mut kv, &put(key(n), vec![1; 1 << 20])));
    let then = (0..6)
        .map(|n| Step::Put(Put { key: key(n), flags: flag::KEEP_VALUE, ..Put::default() }))
        .collect();
    let (effects, _) = apply_all_turns(
        &mut kv,
        at_level(LIMITS_LEVEL),
        command(WRITE, &txn(vec![], then).encode()),
    );
    assert_eq!(decode_reply(&effects.reply).status, Status::TooLarge);
}

#[test]
fn kept_values_have_a_rate_limit() {
    let mut kv = Kv::new();
    apply(&mut kv, &put(key(0), vec![1; 1 << 20]));
    let payload = Op::Put(Put { key: key(0), flags: flag::KEEP_VALUE, ..Put::default() }).encode();
    for (millis, expected_count) in [(5_000, 8), (5_500, 4), (0, 8)] {
        let ctx = ApplyContext {
            ticks: Nanos::from_millis(millis),
            ..at_level(quorate_api::level::STORAGE_LEVEL)
        };
        let statuses = (0..20).map(|_| {
            decode_reply(&apply_all_turns(&mut kv, ctx, command(WRITE, &payload)).0.reply).status
        });
        assert_eq!(statuses.filter(|status| *status == Status::Ok).count(), expected_count);
    }
}

#[test]
fn sorted_ranges_share_one_limit_from_feature_level_4() {
    let mut kv = Kv::new();
    (0..3).for_each(|n| _ = apply(&mut kv, &put(key(n), vec![1; 600_000])));
    let read = Step::Range(Range { sort: Sort::Value, limit: 1, ..full_range(flag::KEYS_ONLY) });
    let payload = txn(vec![], vec![read; 3]).encode();
    for (level, expected) in [(3, [true; 3]), (4, [false, false, true])] {
        let (effects, _) = apply_all_turns(&mut kv, at_level(level), command(WRITE, &payload));
        let mut steps = decode_reply(&effects.reply).body;
        let is_truncated =
            [(); 3].map(|()| Reply::decode(&mut steps).unwrap().flags & reply_flag::PARTIAL != 0);
        assert_eq!(is_truncated, expected, "level {level}");
    }
}
