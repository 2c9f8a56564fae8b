mod costs;
mod deleted_keys;
mod eviction;
mod large;
mod machine;
mod maintenance;
mod moves;
mod permissions;
mod tombstones;
mod walks;

use std::rc::Rc;

use quorate_api::level::{FEATURE_LEVEL, LIMITS_LEVEL, OLDEST_LEVEL};
use quorate_api::testing::{apply_all_turns, command, copy_tables, due_commands};
use quorate_base::Rng;
use quorate_base::work::{RECORD_COST, TURN_BUDGET};
use quorate_frames::reply::Reply;
use quorate_tables::Envelope;

use super::model::decode::{self, to_model_record};
use super::model::generator::OpGenerator;
use super::model::{Model, ModelRecord, OpResult};
use super::ops::Query;
use super::ops::*;
use super::*;
use crate::decode_reply;

fn at_level(level: u16) -> ApplyContext {
    ApplyContext { level, ..ApplyContext::default() }
}

/// Runs all turns of a command with the default `ApplyContext`.
fn apply_kind(kv: &mut Kv, kind: u8, payload: &[u8]) -> Effects {
    apply_all_turns(kv, ApplyContext::default(), command(kind, payload)).0
}

fn apply(kv: &mut Kv, op: &Op) -> Effects {
    apply_kind(kv, WRITE, &op.clone().encode())
}

/// Runs one turn of a command with the default `ApplyContext`.
fn apply_turn(kv: &mut Kv, command: &Command<'_>, effects: &mut Effects) -> Progress {
    kv.apply(&ApplyContext::default(), command, effects, &Meter::for_turn(TURN_BUDGET))
}

/// What a command has cost.
struct Measurement {
    effects: Effects,
    turns: usize,
    work: usize,
    largest_turn: usize,
}

/// Runs all turns of a command, and gives each of them `slice` units of work.
fn measure(kv: &mut Kv, ctx: ApplyContext, command: Command<'_>, slice: usize) -> Measurement {
    let mut result =
        Measurement { effects: Effects::new(true), turns: 0, work: 0, largest_turn: 0 };
    let mut meter = Meter::for_turn(slice);
    let mut progress = Progress::Pending;
    while progress == Progress::Pending {
        meter.begin_turn(slice);
        progress = kv.apply(&ctx, &command, &mut result.effects, &meter);

        result.turns += 1;
        result.largest_turn = result.largest_turn.max(meter.work() - result.work);
        result.work = meter.work();
    }
    result
}

fn work_of(kv: &mut Kv, command: Command<'_>) -> usize {
    measure(kv, ApplyContext::default(), command, TURN_BUDGET).work
}

/// Applies a command as a replica without a waiting client does.
fn apply_without_reply(kv: &mut Kv, kind: u8, payload: &[u8]) -> Effects {
    apply_without_reply_at(kv, ApplyContext::default(), command(kind, payload))
}

fn apply_without_reply_at(kv: &mut Kv, ctx: ApplyContext, command: Command<'_>) -> Effects {
    let mut effects = Effects::default();
    let meter = || Meter::for_turn(TURN_BUDGET);
    while kv.apply(&ctx, &command, &mut effects, &meter()) == Progress::Pending {}
    effects
}

fn status(kv: &mut Kv, op: &Op) -> Status {
    decode_reply(&apply(kv, op).reply).status
}

fn txn(compares: Vec<Compare>, then: Vec<Step>) -> Op {
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise: Vec::new() }] })
}

fn delete(key: impl Into<Vec<u8>>) -> Delete {
    Delete { key: key.into(), ..Delete::default() }
}

fn delete_all() -> Delete {
    Delete { key: vec![0], end: vec![0], flags: 0 }
}

/// Returns the revision and the number of events of each event group in `changes`.
fn event_groups(changes: &[u8]) -> Vec<(u64, u32)> {
    EventGroup::decode_all(changes).map(|group| (group.revision, group.event_count)).collect()
}

fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Op {
    Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
}

fn read(kv: &Kv, query: &Query) -> Vec<u8> {
    let mut out = Vec::new();
    kv.read(&query.encode(), &mut out, &Meter::for_turn(TURN_BUDGET)).unwrap();
    out
}

fn decode_result(op: &Op, bytes: &[u8]) -> (OpResult, u64) {
    let mut rest = bytes;
    let reply = Reply::decode(&mut rest).unwrap();
    assert!(rest.is_empty(), "one reply for one operation");
    decode::operation(op, &reply).unwrap()
}

fn decode_range(reply: &Reply<'_>) -> OpResult {
    let (result, next) = decode::range(reply).unwrap();
    assert!(next.is_empty());
    result
}

fn op_generator<'a>(rng: &'a mut Rng, model: &Model) -> OpGenerator<'a> {
    OpGenerator {
        rng,
        compacted: model.compacted,
        revision: model.revision,
        open_end: &[0],
        leases: &[0, 1, 2, 3, 4],
    }
}

fn random_op(rng: &mut Rng, model: &Model) -> Op {
    match rng.below(20) {
        0..8 => Op::Put(op_generator(rng, model).put()),
        8..11 => Op::Delete(op_generator(rng, model).delete()),
        11..16 => Op::Txn(op_generator(rng, model).txn()),
        16..18 => Op::Grant(Grant { lease: rng.between(1, 4), ttl_s: rng.below(100) }),
        18 => Op::Revoke { lease: rng.between(1, 5) },
        _ => Op::Compact { revision: rng.between(model.compacted, model.revision + 1) },
    }
}

/// Whether a door rejects the operation because it changes a key twice. The realm does not check
/// that.
fn has_duplicate_keys(op: &Op) -> bool {
    let payload = op.clone().encode();
    let write = Write::open(&payload).unwrap();
    [write.check(), write.check_for_etcd()].contains(&Err(Status::DuplicateKey))
}

/// Sorts by revision and key, so that comparisons ignore the order within a revision.
fn sort_by_revision(mut events: Vec<ModelRecord>) -> Vec<ModelRecord> {
    events.sort_by(|a, b| (a.mod_revision, &a.key).cmp(&(b.mod_revision, &b.key)));
    events
}

fn clone_records(events: &[Rc<ModelRecord>]) -> Vec<ModelRecord> {
    events.iter().map(|record| ModelRecord::clone(record)).collect()
}

/// Decodes event groups. Returns the events, and the previous version of the key for each event.
fn decode_events(bytes: &[u8]) -> (Vec<ModelRecord>, Vec<Option<ModelRecord>>) {
    let mut events = Vec::new();
    let mut previous_versions = Vec::new();
    for group in EventGroup::decode_all(bytes) {
        let start_len = events.len();
        for record in Record::decode_all(group.bytes) {
            if record.flags & PREV_KV != 0 {
                *previous_versions.last_mut().unwrap() = Some(to_model_record(record));
            } else {
                assert_eq!(record.mod_revision, group.revision);
                events.push(to_model_record(record));
                previous_versions.push(None);
            }
        }
        assert!(group.event_count > 0 && events.len() == start_len + group.event_count as usize);
    }
    (events, previous_versions)
}

fn query_history(kv: &Kv, revision: u64) -> Vec<u8> {
    let query =
        HistoryQuery { key: vec![0], end: vec![0], revision, sub_revision: 0, flags: PREV_KV };
    read(kv, &Query::HistoryQuery(query))
}

fn reload(kv: &mut Kv) -> Kv {
    kv.flush(&Meter::unlimited());
    let mut loaded_kv = Kv::new();
    copy_tables(kv, &mut loaded_kv);
    for block in kv.store.history.freeze() {
        loaded_kv.store.history.load(block.first, &block.ends, &block.bytes).unwrap();
    }
    loaded_kv.rebuild(&Meter::unlimited()).unwrap();
    loaded_kv
}

fn digests(kv: &mut Kv) -> Vec<u128> {
    kv.flush(&Meter::unlimited());
    kv.tables().iter().map(Table::digest).chain([kv.store.history.digest()]).collect()
}

#[test]
fn realm_matches_model() {
    compare_with_model(0..15);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn realm_matches_model_with_more_seeds() {
    compare_with_model(15..60);
}

fn compare_with_model(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut kv = Kv::new();
        let mut model = Model::new();
        query_history(&kv, 0);
        // A second replica, which has no clients and is reloaded from snapshots. Its state must
        // stay identical.
        let mut replica = Kv::new();
        for step in 0..400 {
            let op = random_op(&mut rng, &model);
            if has_duplicate_keys(&op) {
                continue;
            }
            let revision = model.revision;
            let old_model = model.clone();
            let expected = model.apply(&op);

            // The feature level rises at the start, in the middle, or never.
            let ctx = at_level(if step >= seed % 3 * 200 { FEATURE_LEVEL } else { 0 });
            let payload = op.clone().encode();
            let (effects, _) = apply_all_turns(&mut kv, ctx, command(WRITE, &payload));
            let (result, reply_revision) = decode_result(&op, &effects.reply);
            assert_eq!(result, expected, "seed {seed}, step {step}: {op:?}");
            assert_eq!(
                (kv.revision(), reply_revision),
                (model.revision, model.revision),
                "seed {seed}, {op:?}"
            );
            // The events for watchers must equal the changes that the model has recorded.
            let (events, previous_versions) = decode_events(&effects.changes);
            let expected_events = sort_by_revision(clone_records(model.events(revision + 1)));
            assert_eq!(sort_by_revision(events.clone()), expected_events, "seed {seed}");
            for (event, old) in events.iter().zip(previous_versions) {
                assert_eq!(
                    old.as_ref(),
                    old_model.get_at(&event.key, revision).map(Rc::as_ref),
                    "seed {seed}"
                );
            }
            assert!(
                apply_without_reply_at(&mut replica, ctx, command(WRITE, &payload))
                    .changes
                    .is_empty()
            );
            if rng.chance(0.02) {
                replica = reload(&mut replica);
            }
            if rng.chance(0.1) {
                apply_kind(&mut kv, COMPACT_STEP, &[]);
                apply_without_reply(&mut replica, COMPACT_STEP, &[]);
            }
            let range = op_generator(&mut rng, &model).range();
            let bytes = read(&kv, &Query::Range(range.clone()));
            let reply = decode_reply(&bytes);
            match model.check_revision(range.revision) {
                Ok(()) if range.sort == Sort::Mod => {
                    assert_eq_unordered(&decode_range(&reply), &model, &range)
                }
                Ok(()) => {
                    assert_eq!(decode_range(&reply), model.range(&range), "seed {seed}: {range:?}")
                }
                Err(status) => assert_eq!(reply.status, status, "seed {seed}: {range:?}"),
            }
        }
        assert_eq!(digests(&mut kv), digests(&mut replica), "seed {seed}");
        check_history(&kv, &model);
        // Freeing must eventually remove all compacted history and nothing else.
        while kv.is_freeing_history {
            apply_kind(&mut kv, COMPACT_STEP, &[]);
        }
        let is_retained = |versions: &&Vec<Rc<ModelRecord>>| {
            versions
                .last()
                .is_some_and(|record| record.version > 0 || record.mod_revision >= model.compacted)
        };
        let keys = model.keys.values().filter(is_retained).count();
        assert_eq!(kv.store.tables[store::KEYS].len(), keys as u64, "seed {seed}");
        let changes = model
            .keys
            .values()
            .flatten()
            .filter(|record| record.mod_revision >= model.compacted)
            .count();
        assert_eq!(
            kv.store.history.end() - kv.store.first_unfreed_change,
            changes as u64,
            "seed {seed}"
        );
        let live_records = model.records_in(b"\0", b"\0", u64::MAX);
        assert_eq!(kv.store.live_keys, live_records.len() as u64, "seed {seed}");
        let leased_count = live_records.iter().filter(|record| record.lease > 0).count();
        assert_eq!(kv.store.tables[store::LEASE_KEYS].len(), leased_count as u64, "seed {seed}");
        check_history(&kv, &model);
        for record in live_records {
            apply(&mut kv, &Op::Delete(delete(record.key.clone())));
        }
        assert_eq!((kv.store.live_keys, kv.store.live_bytes), (0, 0), "seed {seed}");
    }
}

/// Compares a range result with the model's, ignoring the order of records within a revision.
fn assert_eq_unordered(result: &OpResult, model: &Model, range: &Range) {
    let summarize = |result: &OpResult| {
        let OpResult::Range { count, records, more, .. } = result else { panic!("not a range") };
        (*count, *more, records.iter().map(|record| record.mod_revision).collect::<Vec<_>>())
    };
    assert_eq!(summarize(result), summarize(&model.range(range)));
}

fn check_history(kv: &Kv, model: &Model) {
    walks::check_walk(kv, model);
    let first_revision = model.compacted.max(1);
    for from in
        [first_revision, model.revision.max(first_revision), (first_revision + model.revision) / 2]
    {
        let bytes = query_history(kv, from);
        let reply = decode_reply(&bytes);
        assert_eq!((reply.status, reply.flags), (Status::Ok, 0));
        let next_revision = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        assert_eq!(next_revision, model.revision + 1);
        let (events, previous_versions) = decode_events(&reply.body[16..]);
        assert_eq!(
            sort_by_revision(events.clone()),
            sort_by_revision(clone_records(model.events(from)))
        );
        for (event, old) in events.iter().zip(previous_versions) {
            if event.mod_revision > model.compacted {
                assert_eq!(
                    old.as_ref(),
                    model.get_at(&event.key, event.mod_revision - 1).map(Rc::as_ref)
                );
            }
        }
    }
    let status_at = |revision| decode_reply(&query_history(kv, revision)).status;
    assert_eq!(status_at(model.revision + 1), Status::Ok);
    assert_eq!(status_at(model.revision + 2), Status::FutureRevision);
    if model.compacted > 1 {
        assert_eq!(status_at(model.compacted - 1), Status::Compacted);
    }
}

#[test]
fn each_op_in_a_command_is_a_separate_transaction() {
    let mut kv = Kv::new();
    query_history(&kv, 0);
    let ops = vec![put("a", "1"), put("", "2"), put("a", "3"), Op::Revoke { lease: 9 }];
    let effects = apply_kind(&mut kv, WRITE, &Write { ops }.encode());
    let mut rest = &effects.reply[..];
    let replies: Vec<_> =
        std::iter::from_fn(|| Reply::decode(&mut rest)).map(|r| (r.status, r.revision)).collect();
    let expected =
        [(Status::Ok, 2), (Status::KeyLength, 2), (Status::Ok, 3), (Status::LeaseNotFound, 3)];
    assert_eq!(replies, expected);
    assert_eq!(event_groups(&effects.changes), [(2, 1), (3, 1)]);
}

#[test]
fn garbage_is_rejected_and_changes_nothing() {
    let mut kv = Kv::new();
    apply(&mut kv, &put("a", "1"));
    let old_digests = digests(&mut kv);
    let mut rng = Rng::new(1);
    for kind in [WRITE, EXPIRE, SET_BUDGET, MAINTAIN] {
        for _ in 0..200 {
            let garbage: Vec<u8> = (0..rng.below(7)).map(|_| rng.next_u64() as u8).collect();
            assert_ne!(decode_reply(&apply_kind(&mut kv, kind, &garbage).reply).status, Status::Ok);
            let mut out = Vec::new();
            kv.read(&garbage, &mut out, &Meter::unlimited()).unwrap();
            assert_eq!(decode_reply(&out).status, Status::Malformed);
        }
    }
    assert_eq!(digests(&mut kv), old_digests);
}

#[test]
fn lease_expiry_deletes_attached_keys() {
    let mut kv = Kv::new();
    let grant = |kv: &mut Kv, lease, ttl_s| {
        let reply = apply(kv, &Op::Grant(Grant { lease, ttl_s })).reply;
        let body = decode_reply(&reply).body.to_vec();
        (
            u64::from_le_bytes(body[..8].try_into().unwrap()),
            u64::from_le_bytes(body[8..].try_into().unwrap()),
        )
    };
    assert_eq!(grant(&mut kv, 7, 10), (7, 10));
    assert_eq!(grant(&mut kv, 8, 0), (8, TTL_S_MIN));
    let (generated_id, _) = grant(&mut kv, 0, 10);
    assert!(generated_id > 8 && generated_id <= i64::MAX as u64);
    apply(&mut kv, &Op::Put(Put { key: b"k".into(), lease: 7, ..Put::default() }));
    let mut kv = reload(&mut kv);
    query_history(&kv, 0);
    let one_second = Nanos::from_millis(1_000);
    kv.on_become_leader(one_second, &Meter::unlimited());
    assert!(kv.keep_alive(7, Nanos::from_millis(5_000)) && !kv.keep_alive(99, one_second));
    let lease_of =
        |(_, payload): &(u8, Vec<u8>)| u64::from_le_bytes(payload[..8].try_into().unwrap());
    assert_eq!(
        due_commands(&mut kv, 14_999).iter().map(lease_of).collect::<Vec<_>>(),
        [8, generated_id]
    );
    let expiry = due_commands(&mut kv, 15_000).remove(0);
    assert_eq!((expiry.0, lease_of(&expiry)), (EXPIRE, 7));
    assert!(!kv.keep_alive(7, Nanos::from_millis(15_000)), "too late");
    let effects = apply_kind(&mut kv, EXPIRE, &expiry.1);
    assert_eq!((kv.revision(), event_groups(&effects.changes)), (3, vec![(3, 1)]));
    let bytes = read(&kv, &Query::Lease { lease: 7, keys: true, from: vec![] });
    assert_eq!(decode_reply(&bytes).status, Status::LeaseNotFound);
    let bytes = read(&kv, &Query::Leases { after: 0 });
    assert_eq!(decode_reply(&bytes).body[..16], [2u64.to_le_bytes(), 8u64.to_le_bytes()].concat());
}

/// The leader proposes an expiry while a renewal is still in flight. The expiry follows the renewal
/// in the log and must have no effect.
#[test]
fn renewal_cancels_a_proposed_expiry() {
    let mut kv = Kv::new();
    let run = |kv: &mut Kv, seconds: u64, kind, payload: &[u8]| {
        let ctx =
            ApplyContext { ticks: Nanos::from_millis(1_000 * seconds), ..ApplyContext::default() };
        assert_eq!(apply_all_turns(kv, ctx, command(kind, payload)).1, 1);
    };
    run(&mut kv, 0, WRITE, &Op::Grant(Grant { lease: 7, ttl_s: 10 }).encode());
    let expiries = due_commands(&mut kv, 11_000);
    let [(EXPIRE, expire_payload)] = &expiries[..] else { panic!("{expiries:?}") };
    run(&mut kv, 11, RENEW, &[7u64.to_le_bytes(), 0u64.to_le_bytes()].concat());
    run(&mut kv, 11, EXPIRE, expire_payload);
    assert_eq!(kv.lease_ttl(7, &Meter::unlimited()), Some(10));
    assert_eq!(due_commands(&mut kv, 20_900), []);
    assert_eq!(due_commands(&mut kv, 21_100).len(), 1, "ten seconds after the renewal");
}

/// Applies the commands that are due at `now_ms`, and returns their number.
fn apply_due_commands(kv: &mut Kv, now_ms: u64) -> usize {
    let commands = due_commands(kv, now_ms);
    for (kind, payload) in &commands {
        apply_kind(kv, *kind, payload);
    }
    commands.len()
}

#[test]
fn over_budget_realm_compacts_or_rejects_writes() {
    let mut kv = Kv::new();
    apply_kind(&mut kv, SET_BUDGET, &20_000u64.to_le_bytes());
    kv.on_become_leader(Nanos(0), &Meter::unlimited());
    kv.set_auto_compact_limit(None);
    let is_put_rejected = |kv: &mut Kv| status(kv, &put("hot", vec![0; 100])) == Status::NoSpace;
    let mut write_count = 0;
    while !is_put_rejected(&mut kv) {
        write_count += 1;
        assert!(write_count < 1_000, "the budget is not kept");
    }
    // Deletions and compaction still work.
    assert_eq!(status(&mut kv, &Op::Delete(delete("hot"))), Status::Ok);
    assert!(is_put_rejected(&mut kv));
    assert_eq!(kv.next_deadline(), Nanos::MAX);
    kv.set_auto_compact_limit(Some(u64::MAX));
    let mut command_count = 0;
    for _ in 0..2_000 {
        is_put_rejected(&mut kv);
        if kv.next_deadline() == Nanos(0) {
            command_count += apply_due_commands(&mut kv, 0);
        }
    }
    assert!(!is_put_rejected(&mut kv) && kv.history_bytes().0 < 20_000, "{:?}", kv.history_bytes());
    assert!(command_count > 10, "{command_count}");
}

/// A few `COMPACT_STEP` commands free a long history of small writes.
/// Slower freeing would let the history fill up, and writes would be rejected.
#[test]
fn history_is_freed_faster_than_it_grows_and_identically_on_all_replicas() {
    let mut kv = Kv::new();
    (0..20_000).for_each(|n| drop(apply(&mut kv, &put(format!("{n:0100}"), "new"))));
    (0..500).for_each(|n| drop(apply(&mut kv, &Op::Delete(delete(format!("{n:0100}"))))));
    let revision = kv.revision();
    apply(&mut kv, &Op::Compact { revision });

    // A reloaded replica does not know which history blocks it could skip. It must still free the
    // same changes in each step.
    let mut replica = reload(&mut kv);
    let mut steps = 0;
    while kv.is_freeing_history {
        apply_kind(&mut kv, COMPACT_STEP, &[]);
        apply_kind(&mut replica, COMPACT_STEP, &[]);
        assert_eq!(digests(&mut kv), digests(&mut replica));
        steps += 1;
    }
    assert!(steps < 10, "{steps}");
}

/// A view must not show a lease that was granted later, even though a grant does not change the
/// revision.
#[test]
fn read_view_shows_the_state_at_its_creation() {
    let mut kv = Kv::new();
    let old_view = kv.read_view();
    apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 60 }));
    assert_eq!((old_view.lease_count(), kv.read_view().lease_count()), (0, 1));
}

/// An `UPDATE` command produces the same reply, events and state as the equivalent transaction.
#[test]
fn a_guarded_put_equals_its_transaction() {
    let mut rng = Rng::new(11);
    let mut outcome_counts = [0; 2];
    let [mut update_kv, mut txn_kv] = [Kv::new(), Kv::new()];
    let run = |kv: &mut Kv, kind, payload: &[u8]| {
        let (effects, turns) = apply_all_turns(kv, at_level(OLDEST_LEVEL), command(kind, payload));
        assert_eq!(turns, 1);
        (effects.reply, effects.changes)
    };
    for step in 0..3_000 {
        let key = rng.pick(&["a", "b", "c", "dd", ""]).as_bytes();
        let extra_op = match rng.below(20) {
            _ if step == 0 => Some(Op::Grant(Grant { lease: 1, ttl_s: 9 })),
            0 => Some(Op::Delete(delete(key))),
            _ => None,
        };
        if let Some(op) = extra_op {
            assert_eq!(
                run(&mut update_kv, WRITE, &op.clone().encode()),
                run(&mut txn_kv, WRITE, &op.encode())
            );
        }
        if step == 1_000 {
            // The history query enables watch events.
            assert_eq!(query_history(&update_kv, 0), query_history(&txn_kv, 0));
        }
        let value = vec![7; rng.below(3) as usize * 50];
        let flags = *rng.pick(&[0, 0, flag::PREV_KV, flag::KEEP_VALUE, flag::KEEP_LEASE]);
        let put = PutRef { key, value: &value, lease: *rng.pick(&[0, 0, 0, 1, 9]), flags };
        let mod_revision = update_kv
            .store
            .get_at(key, store::LATEST, Fallible::wait(&Meter::unlimited()))
            .unwrap()
            .map_or(0, |version| version.mod_revision());
        let revision = if rng.chance(0.7) { mod_revision } else { rng.below(9) };
        let guarded_put = GuardedPut { put, revision, get_on_failure: rng.chance(0.5) };
        let mut update = Vec::new();
        guarded_put.write(&mut update);
        let output = run(&mut update_kv, UPDATE, &update);
        assert_eq!(
            output,
            run(&mut txn_kv, WRITE, &guarded_put.to_op().encode()),
            "step {step}: {guarded_put:?}"
        );
        outcome_counts[usize::from(decode_reply(&output.0).flags & reply_flag::SUCCEEDED != 0)] +=
            1;
    }
    assert_eq!(digests(&mut update_kv), digests(&mut txn_kv));
    assert!(outcome_counts.iter().all(|count| *count > 500), "{outcome_counts:?}");
}

#[test]
fn a_renewal_needs_the_log_while_any_expiry_is_proposed() {
    let mut kv = Kv::new();
    let now = Nanos::from_millis(30_000);
    let request = [&[lease_requests::RENEW][..], &7u64.to_le_bytes(), &[0; 8]].concat();
    let renew = |kv: &mut Kv| {
        decode_reply(&kv.answer_lease_request(&request, now, &Meter::unlimited())).status
    };
    let log_renewal = |kv: &mut Kv, ticks| {
        apply_all_turns(
            kv,
            ApplyContext { ticks, ..ApplyContext::default() },
            command(RENEW, &request[1..]),
        )
    };
    apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 10 }));
    let first_expiry = due_commands(&mut kv, 30_000).remove(0).1;
    log_renewal(&mut kv, Nanos(1));
    let second_expiry = due_commands(&mut kv, 30_000).remove(0).1;
    apply_kind(&mut kv, EXPIRE, &first_expiry);
    assert_eq!(renew(&mut kv), Status::Stale);
    log_renewal(&mut kv, now);
    apply_kind(&mut kv, EXPIRE, &second_expiry);
    assert_eq!(renew(&mut kv), Status::Ok);
}
