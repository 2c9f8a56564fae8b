//! Tests requests whose cost could be the product of two sizes.

use quorate_api::level::METER_LEVEL;

use super::*;
use crate::realm::store::LEASE_KEYS;

const LEASE: u64 = 7;
const VALUE_BYTES: usize = 10_000;

fn key(number: u32) -> Vec<u8> {
    format!("k{number:04}").into_bytes()
}

fn kv_with_values(count: u32, value_bytes: usize) -> Kv {
    let mut kv = Kv::new();
    (0..count).for_each(|number| _ = apply(&mut kv, &put(key(number), vec![1; value_bytes])));
    kv
}

/// A context in which a phase may read about this many values of `VALUE_BYTES`.
fn with_phase_limit(level: u16, value_count: usize) -> ApplyContext {
    let phase_bytes_max = (value_count * VALUE_BYTES) as u32;
    ApplyContext {
        limits: WorkLimits { phase_bytes_max, ..WorkLimits::default() },
        ..at_level(level)
    }
}

fn run(kv: &mut Kv, ctx: ApplyContext, ops: Vec<Op>) -> Measurement {
    measure(kv, ctx, command(WRITE, &Write { ops }.encode()), TURN_BUDGET)
}

fn statuses(mut replies: &[u8]) -> Vec<Status> {
    std::iter::from_fn(|| Reply::decode(&mut replies)).map(|reply| reply.status).collect()
}

fn all_exist(key: Vec<u8>, end: Vec<u8>) -> Compare {
    Compare { key, end, op: CompareOp::Greater, target: Target::Version(0) }
}

#[test]
fn compares_may_read_a_limited_number_of_bytes() {
    let mut kv = kv_with_values(100, VALUE_BYTES);
    let one_range = vec![all_exist(vec![0], vec![0])];
    let single_keys = vec![all_exist(key(0), Vec::new()); 100];

    for compares in [one_range, single_keys] {
        for (level, value_count, expected) in [
            (METER_LEVEL - 1, 50, Status::Ok),
            (METER_LEVEL, 50, Status::RangeTooLarge),
            (METER_LEVEL, 101, Status::Ok),
        ] {
            // The outcome must not depend on where a member yields.
            for compared_records in [1, 7, 1_000] {
                kv.page_sizes.compared_records = compared_records;
                let ctx = with_phase_limit(level, value_count);
                let result = run(&mut kv, ctx, vec![txn(compares.clone(), Vec::new())]);
                assert_eq!(statuses(&result.effects.reply), [expected], "level {level}");
            }
        }
    }
}

#[test]
fn a_grant_skips_the_ids_that_a_client_has_taken_in_advance() {
    let grant = |lease| Op::Grant(Grant { lease, ttl_s: 60 });
    let mut kv = Kv::new();
    (0..1_000).for_each(|_| _ = apply(&mut kv, &grant(0)));

    let ctx = |level| ApplyContext { ticks: Nanos(1_234_567), ..at_level(level) };
    let [old_work, work] = [METER_LEVEL - 1, METER_LEVEL].map(|level| {
        kv.lease_id_counter = 0;
        run(&mut kv, ctx(level), vec![grant(0)]).work
    });
    assert!(10 * work < old_work, "{work} and {old_work}");
}

#[test]
fn a_lease_counts_towards_the_memory_quota_with_its_timer() {
    let mut kv = Kv::new();
    let meter = Meter::unlimited();
    kv.grant(LEASE, 60, Nanos(0), &meter).unwrap();
    assert!(meter.cost().unevictable_bytes > 130);
    assert!(kv.derived_bytes() > 0);

    kv.remove_lease(LEASE, &meter);
    assert_eq!((meter.cost().unevictable_bytes, kv.derived_bytes()), (0, 0));
}

#[test]
fn a_compare_of_large_values_yields() {
    let mut kv = kv_with_values(8, 1 << 20);
    let op = txn(vec![all_exist(vec![0], vec![0]); 128], Vec::new());
    let result = run(&mut kv, at_level(METER_LEVEL), vec![op]);

    assert_eq!(statuses(&result.effects.reply), [Status::RangeTooLarge]);
    assert!(result.turns > 8 && result.largest_turn < 3 * TURN_BUDGET, "{}", result.largest_turn);
}

#[test]
fn puts_that_keep_their_record_count_even_if_they_do_not_run() {
    let mut kv = kv_with_values(100, VALUE_BYTES);
    let keep_lease = |number| Put { key: key(number), flags: flag::KEEP_LEASE, ..Put::default() };
    let otherwise = (0..100).map(keep_lease).map(Step::Put).collect();
    let op = Op::Txn(Txn { nodes: vec![Node { otherwise, ..Node::default() }] });
    let result = run(&mut kv, with_phase_limit(METER_LEVEL, 50), vec![op]);
    assert_eq!(statuses(&result.effects.reply), [Status::TooLarge]);

    let ops = (0..4).map(keep_lease).map(Op::Put).collect();
    let result = run(&mut kv, with_phase_limit(METER_LEVEL, 1), ops);
    let expected = [Status::Ok, Status::Ok, Status::TooLarge, Status::TooLarge];
    assert_eq!(statuses(&result.effects.reply), expected);
}

/// An exactly-once session stores this reply, so it must be the same on all members.
#[test]
fn the_reads_of_a_transaction_are_truncated_at_the_same_record_in_any_turn() {
    let mut kv = kv_with_values(2_500, 100);
    let old_revision = kv.revision();
    (0..20).for_each(|number| _ = apply(&mut kv, &put(key(100 * number), "new")));

    let all_keys = Range { key: vec![0], end: vec![0], flags: flag::KEYS_ONLY, ..Range::default() };
    for range in [
        Range { min_mod: u64::MAX, ..all_keys.clone() },
        Range { revision: old_revision, ..all_keys },
    ] {
        let payload = txn(Vec::new(), vec![Step::Range(range); 128]).encode();
        let [whole, sliced] = [usize::MAX, 1].map(|slice| {
            measure(&mut kv, with_phase_limit(METER_LEVEL, 200), command(WRITE, &payload), slice)
        });
        assert!(whole.effects.reply == sliced.effects.reply);
        assert!(whole.work < 10 * TURN_BUDGET, "{}", whole.work);

        let mut steps = decode_reply(&whole.effects.reply).body;
        let flags: Vec<u16> =
            std::iter::from_fn(|| Reply::decode(&mut steps)).map(|step| step.flags).collect();
        assert_eq!((flags[0], flags[127]), (0, reply_flag::PARTIAL));
    }
}

#[test]
fn continuation_keys_do_not_enlarge_a_full_reply() {
    let mut kv = kv_with_values(4, 1 << 20);
    apply(&mut kv, &put(vec![b'z'; KEY_MAX], ""));

    let read_from =
        |key: &str| Step::Range(Range { key: key.into(), end: vec![0], ..Range::default() });
    let mut steps = vec![read_from("k")];
    steps.resize(100, read_from("z"));
    let reply = run(&mut kv, at_level(METER_LEVEL), vec![txn(Vec::new(), steps)]).effects.reply;
    assert!(reply.len() < (4 << 20) + 2 * KEY_MAX, "{}", reply.len());

    let mut steps = decode_reply(&reply).body;
    let last_step = std::iter::from_fn(|| Reply::decode(&mut steps)).last().unwrap();
    assert_eq!(last_step.flags, reply_flag::PARTIAL);
    assert_eq!(RangeResult::parse(last_step.body).unwrap().next_key, b"z");
}

/// While no tombstone is available, each deletion scans the keys that earlier ones have deleted.
#[test]
fn a_command_cannot_scan_the_same_deleted_keys_without_end() {
    let mut kv = Kv::new();
    let limits =
        WorkLimits { tombstone_keys: 0, phase_records_max: 1_000, ..WorkLimits::default() };
    let ctx = ApplyContext { limits, ..at_level(METER_LEVEL) };
    let delete_range =
        |key: &str, end: &str| Op::Delete(Delete { key: key.into(), end: end.into(), flags: 0 });
    while kv.tombstone_count() < 128 {
        run(&mut kv, ctx, vec![put("a", ""), delete_range("a", "b")]);
    }
    run(&mut kv, ctx, (0..2_000).map(|number| put(key(number), "")).collect());

    let ops = vec![delete_range("k", "l"), put("k9", ""), delete_range("k", "l")];
    let result = run(&mut kv, ctx, ops);
    assert_eq!(statuses(&result.effects.reply), [Status::Ok, Status::Ok, Status::RangeTooLarge]);
}

#[test]
fn small_range_deletions_count_the_deleted_keys_that_they_skip() {
    let mut kv = kv_with_values(400, 0);
    let limits = WorkLimits { phase_records_max: 10_000, ..WorkLimits::default() };
    let delete_below = |number| Op::Delete(Delete { key: key(0), end: key(number), flags: 0 });
    let ops = (1..=400).map(delete_below).collect();
    let result = run(&mut kv, ApplyContext { limits, ..at_level(METER_LEVEL) }, ops);

    let statuses = statuses(&result.effects.reply);
    assert_eq!((statuses[200], statuses[399]), (Status::Ok, Status::RangeTooLarge));
}

#[test]
fn range_deletions_count_the_fragments_that_they_cross() {
    let mut kv = kv_with_values(200, 0);
    let limits =
        WorkLimits { tombstone_keys: 0, phase_records_max: 100_000, ..WorkLimits::default() };
    let ctx = ApplyContext { limits, ..at_level(METER_LEVEL) };
    let delete_range = |from, end| Op::Delete(Delete { key: key(from), end: key(end), flags: 0 });
    run(&mut kv, ctx, (0..100).map(|number| delete_range(2 * number, 2 * number + 1)).collect());

    for (end, expected) in [(1, Status::Ok), (200, Status::RangeTooLarge)] {
        let result = run(&mut kv, ctx, vec![delete_range(0, end); 500]);
        assert_eq!(statuses(&result.effects.reply).last(), Some(&expected));
    }
}

#[test]
fn a_write_does_not_pay_for_its_payload_in_each_of_its_turns() {
    let ops = (0..5_000).map(|number| Op::Delete(delete(key(number)))).collect();
    let payload = Write { ops }.encode();
    let result = measure(&mut Kv::new(), at_level(METER_LEVEL), command(WRITE, &payload), 1);

    assert_eq!(statuses(&result.effects.reply), [Status::Ok; 5_000]);
    assert!(result.work < 5_000 * payload.len() / 16, "{}", result.work);
}

#[test]
fn the_events_of_a_command_are_bounded() {
    let mut kv = kv_with_values(40, 500_000);
    query_history(&kv, 0);
    let ops = (0..40).map(|number| Op::Delete(delete(key(number)))).collect();
    let result = run(&mut kv, at_level(METER_LEVEL), ops);

    let changes = &result.effects.changes;
    assert!(changes.len() < 6 * GROUP_BYTES, "{}", changes.len());
    assert_eq!(event_groups(changes).last(), Some(&(kv.revision(), EVENTS_OMITTED)));
    assert!(result.largest_turn < 2 * TURN_BUDGET, "{}", result.largest_turn);
}

#[test]
fn the_copies_of_users_and_roles_count_as_unevictable() {
    const BYTES: usize = 100_000;
    let run_auth = |kv: &mut Kv, op: ops::AuthOp| {
        let meter = Meter::unlimited();
        let mut effects = Effects::new(true);
        kv.apply_auth(0, &op.encode(), &mut effects, &meter);
        meter.cost().unevictable_bytes as usize
    };

    let mut kv = Kv::new();
    let user = ops::AuthOp::UserAdd { name: b"u".into(), hash: vec![1; BYTES] };
    assert!(run_auth(&mut kv, user) > 2 * BYTES);

    let permission = Some(ops::Permission { key: vec![1; BYTES], end: Vec::new(), kind: 2 });
    run_auth(&mut kv, ops::AuthOp::RoleAdd { name: b"r".into() });
    assert!(
        run_auth(&mut kv, ops::AuthOp::RoleGrant { name: b"r".into(), permission }) > 6 * BYTES
    );
    assert_eq!(reload(&mut kv).auth.size_bytes(), kv.auth.size_bytes());

    run_auth(&mut kv, ops::AuthOp::UserDelete { name: b"u".into() });
    run_auth(&mut kv, ops::AuthOp::RoleDelete { name: b"r".into() });
    assert_eq!(kv.auth.size_bytes(), 0);
}

#[test]
fn many_renewals_yield() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    let payload = [LEASE, 0].map(u64::to_le_bytes).as_flattened().repeat(10_000);
    let result = measure(&mut kv, at_level(METER_LEVEL), command(RENEW, &payload), TURN_BUDGET);

    assert_eq!(decode_reply(&result.effects.reply).body.len(), 10_000 * size_of::<u64>());
    assert!(result.largest_turn < 2 * TURN_BUDGET, "{}", result.largest_turn);
}

#[test]
fn an_expiry_passes_an_attachment_without_a_key() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    kv.store.attach(&key(0), LEASE, false, &Meter::unlimited());
    apply(&mut kv, &Op::Put(Put { key: key(1), lease: LEASE, ..Put::default() }));

    let expiry = LEASE.to_le_bytes();
    let progress = apply_turn(&mut kv, &command(EXPIRE, &expiry), &mut Effects::default());
    assert_eq!((progress, kv.counts()), (Progress::Done, (0, 0)));
}

/// Lists the keys of `LEASE`, page by page.
fn list_lease_keys(kv: &Kv) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    let mut from = Vec::new();
    loop {
        let bytes = read(kv, &Query::Lease { lease: LEASE, keys: true, from });
        assert!(bytes.len() < 2 << 20, "a page has {} bytes", bytes.len());

        let (header, rest) = decode_reply(&bytes).body.split_at(32);
        let next_len = u32::from_le_bytes(header[28..].try_into().unwrap()) as usize;
        let (records, next_key) = rest.split_at(rest.len() - next_len);
        keys.extend(Record::decode_all(records).map(|record| record.key.to_vec()));
        if next_key.is_empty() {
            return keys;
        }
        from = next_key.to_vec();
    }
}

/// Half of the keys are attached before the upgrade, and keep their old layout.
#[test]
fn long_leased_keys_keep_their_order_during_a_move() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    kv.move_state.phase = crate::realm::move_state::Phase::Leading;

    let long_key = |last: u8| [vec![b'x'; 600], vec![last]].concat();
    for last in 0..20 {
        let put = Put { key: long_key(last), lease: LEASE, ..Put::default() };
        run(&mut kv, at_level(METER_LEVEL), vec![Op::Put(put)]);
    }

    let meter = Meter::unlimited();
    assert!(kv.store.lease_keys(LEASE, b"", &meter).eq((0..20).map(long_key)));
}

#[test]
fn a_long_leased_key_gets_a_short_table_key() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    let long_key = |number| [vec![b'x'; KEY_MAX - 5], key(number)].concat();
    for number in 0..200 {
        let level = if number < 100 { METER_LEVEL - 1 } else { METER_LEVEL };
        let put = Put { key: long_key(number), lease: LEASE, ..Put::default() };
        run(&mut kv, at_level(level), vec![Op::Put(put)]);
    }

    let mut short_count = 0;
    let count_short = |key: &[u8], _: &[u8]| short_count += usize::from(key.len() < 600);
    let meter = Meter::unlimited();
    kv.store.tables[LEASE_KEYS].for_each_record(Fallible::retry(&meter), count_short).unwrap();
    assert_eq!(short_count, 100);

    // A put without a lease detaches a key of either layout.
    run(&mut kv, at_level(METER_LEVEL), vec![put(long_key(0), ""), put(long_key(199), "")]);
    let mut kv = reload(&mut kv);
    let mut keys = list_lease_keys(&kv);
    keys.sort();
    assert!(keys == Vec::from_iter((1..199).map(long_key)));

    let expiry = LEASE.to_le_bytes();
    let result = measure(&mut kv, at_level(METER_LEVEL), command(EXPIRE, &expiry), TURN_BUDGET);
    assert_eq!((kv.counts(), kv.store.tables[LEASE_KEYS].len()), ((2, 0), 0));
    assert!(result.largest_turn < 3 * TURN_BUDGET, "{}", result.largest_turn);
}
