mod eviction;
mod large;
mod maintenance;
mod moves;
mod permissions;
mod walks;

use std::rc::Rc;

use quorate_base::Rng;
use quorate_state::{Envelope, RealmId};

use super::model::decode::{self, to_model_record};
use super::model::generator::OpGenerator;
use super::model::{Model, ModelRecord, OpResult};
use super::ops::*;
use super::*;
use crate::reply::Reply;

/// Applies a command completely. Returns the number of turns.
fn apply_kind(kv: &mut Kv, kind: u8, payload: &[u8], effects: &mut Effects) -> u32 {
    let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
    let mut turns = 1;
    while kv.apply(&ApplyContext::default(), &Command { envelope, payload }, effects) == Progress::Pending {
        turns += 1;
    }
    turns
}

fn apply(kv: &mut Kv, op: &Op) -> Effects {
    let mut effects = Effects::new(true);
    apply_kind(kv, WRITE, &op.clone().encode(), &mut effects);
    effects
}

fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Op {
    Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
}

fn read(kv: &Kv, query: &Query) -> Vec<u8> {
    let mut out = Vec::new();
    kv.read(&query.encode(), &mut out);
    out
}

fn decode_result(op: &Op, bytes: &[u8]) -> (OpResult, u64) {
    let mut rest = bytes;
    let reply = Reply::decode(&mut rest).unwrap();
    assert!(rest.is_empty(), "one reply for one operation");
    decode::operation(op, &reply).unwrap()
}

fn decode_range(reply: &Reply<'_>) -> OpResult {
    let (out, next) = decode::range(reply).unwrap();
    assert!(next.is_empty());
    out
}

fn op_generator<'a>(rng: &'a mut Rng, model: &Model) -> OpGenerator<'a> {
    OpGenerator { rng, compacted: model.compacted, revision: model.revision, open_end: &[0], leases: &[0, 1, 2, 3, 4] }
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

/// Sorts by revision and key, so that comparisons ignore the order within a revision.
fn sort_by_revision(mut events: Vec<ModelRecord>) -> Vec<ModelRecord> {
    events.sort_by(|a, b| (a.mod_revision, &a.key).cmp(&(b.mod_revision, &b.key)));
    events
}

fn clone_records(events: &[Rc<ModelRecord>]) -> Vec<ModelRecord> {
    events.iter().map(|record| ModelRecord::clone(record)).collect()
}

/// Decodes changes into events and their previous versions.
fn decode_events(bytes: &[u8]) -> (Vec<ModelRecord>, Vec<Option<ModelRecord>>) {
    let (mut events, mut previous_versions) = (Vec::new(), Vec::new());
    for group in EventGroup::decode_all(bytes) {
        let (start_len, mut count) = (events.len(), 0);
        for record in Record::decode_all(group.bytes) {
            if record.flags & PREV_KV != 0 {
                *previous_versions.last_mut().unwrap() = Some(to_model_record(record));
            } else {
                assert_eq!(record.mod_revision, group.revision);
                events.push(to_model_record(record));
                previous_versions.push(None);
                count += 1;
            }
        }
        assert!(count == group.event_count && events.len() > start_len, "a group with the wrong number of events");
    }
    (events, previous_versions)
}

fn query_history(kv: &Kv, revision: u64) -> Vec<u8> {
    read(
        kv,
        &Query::HistoryQuery(HistoryQuery { key: vec![0], end: vec![0], revision, sub_revision: 0, flags: PREV_KV }),
    )
}

fn reload(kv: &mut Kv) -> Kv {
    kv.flush();
    let mut loaded = Kv::new();
    for (from, to) in kv.tables().iter().zip(loaded.tables_mut()) {
        let mut builder = quorate_state::table::Builder::new();
        let mut frozen = from.freeze();
        while let Some((key, value)) = frozen.next() {
            builder.push(&key.to_vec(), value).unwrap();
        }
        *to = builder.finish();
    }
    for block in kv.store.history.freeze() {
        loaded.store.history.load(block.first, &block.ends, &block.bytes).unwrap();
    }
    loaded.rebuild().unwrap();
    loaded
}

fn digests(kv: &mut Kv) -> Vec<u128> {
    kv.flush();
    kv.tables().iter().map(Table::digest).chain([kv.store.history.digest()]).collect()
}

#[test]
fn realm_matches_model() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let (mut kv, mut model) = (Kv::new(), Model::new());
        query_history(&kv, 0);
        // A second replica, which has no clients and is reloaded from snapshots. Its state must stay identical.
        let mut replica = Kv::new();
        for step in 0..400 {
            let op = random_op(&mut rng, &model);
            let (revision, before) = (model.revision, model.clone());
            let expected = model.apply(&op);
            let effects = apply(&mut kv, &op);
            let (out, reply_revision) = decode_result(&op, &effects.reply);
            assert_eq!(out, expected, "seed {seed}, step {step}: {op:?}");
            assert_eq!((kv.revision(), reply_revision), (model.revision, model.revision), "seed {seed}, {op:?}");
            // The events for watchers must equal the changes that the model has recorded.
            let (events, previous_versions) = decode_events(&effects.changes);
            assert_eq!(
                sort_by_revision(events.clone()),
                sort_by_revision(clone_records(model.events(revision + 1))),
                "seed {seed}"
            );
            for (event, old) in events.iter().zip(previous_versions) {
                assert_eq!(old.as_ref(), before.get_at(&event.key, revision).map(Rc::as_ref), "seed {seed}");
            }
            let mut replica_effects = Effects::default();
            apply_kind(&mut replica, WRITE, &op.clone().encode(), &mut replica_effects);
            assert!(replica_effects.changes.is_empty());
            if rng.chance(0.02) {
                replica = reload(&mut replica);
            }
            if rng.chance(0.1) {
                for kv in [&mut kv, &mut replica] {
                    apply_kind(kv, COMPACT_STEP, &[], &mut Effects::default());
                }
            }
            let range = op_generator(&mut rng, &model).range();
            let bytes = read(&kv, &Query::Range(range.clone()));
            let reply = Reply::decode(&mut &bytes[..]).unwrap();
            match model.check_revision(range.revision) {
                Ok(()) if range.sort == Sort::Mod => assert_eq_unordered(&decode_range(&reply), &model, &range),
                Ok(()) => assert_eq!(decode_range(&reply), model.range(&range), "seed {seed}: {range:?}"),
                Err(status) => assert_eq!(reply.status, status, "seed {seed}: {range:?}"),
            }
        }
        assert_eq!(digests(&mut kv), digests(&mut replica), "seed {seed}");
        check_history(&kv, &model);
        // Freeing eventually removes all compacted history and nothing else.
        while kv.is_freeing {
            apply_kind(&mut kv, COMPACT_STEP, &[], &mut Effects::default());
        }
        let is_retained = |versions: &&Vec<Rc<ModelRecord>>| {
            versions.last().is_some_and(|record| record.version > 0 || record.mod_revision >= model.compacted)
        };
        let keys = model.keys.values().filter(is_retained).count();
        assert_eq!(kv.store.tables[store::KEYS].len(), keys as u64, "seed {seed}");
        let changes = model.keys.values().flatten().filter(|record| record.mod_revision >= model.compacted).count();
        assert_eq!(kv.store.history.end() - kv.store.freed_changes, changes as u64, "seed {seed}");
        let live = model.records_in(b"\0", b"\0", u64::MAX);
        assert_eq!(kv.store.live_keys, live.len() as u64, "seed {seed}");
        assert_eq!(
            kv.store.tables[store::LEASE_KEYS].len(),
            live.iter().filter(|record| record.lease > 0).count() as u64
        );
        check_history(&kv, &model);
        let live_keys = live.iter().map(|record| record.key.clone()).collect::<Vec<_>>();
        for key in live_keys {
            apply(&mut kv, &Op::Delete(Delete { key, ..Delete::default() }));
        }
        assert_eq!((kv.store.live_keys, kv.store.live_bytes), (0, 0), "seed {seed}");
    }
}

/// Compares a range result with the model's, ignoring the order of records within a revision.
fn assert_eq_unordered(out: &OpResult, model: &Model, range: &Range) {
    let (
        OpResult::Range { count, records, more, .. },
        OpResult::Range { count: expected_count, records: expected_records, more: expected_more, .. },
    ) = (out, model.range(range))
    else {
        panic!("not a range");
    };
    assert_eq!((*count, records.len(), *more), (expected_count, expected_records.len(), expected_more));
    let revisions = |records: &[Rc<ModelRecord>]| records.iter().map(|record| record.mod_revision).collect::<Vec<_>>();
    assert_eq!(revisions(records), revisions(&expected_records));
}

fn check_history(kv: &Kv, model: &Model) {
    walks::check_walk(kv, model);
    let first = model.compacted.max(1);
    for from in [first, model.revision.max(first), (first + model.revision) / 2] {
        let bytes = query_history(kv, from);
        let reply = Reply::decode(&mut &bytes[..]).unwrap();
        assert_eq!((reply.status, reply.flags), (Status::Ok, 0));
        let next = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        assert_eq!(next, model.revision + 1);
        let (events, previous_versions) = decode_events(&reply.body[16..]);
        assert_eq!(sort_by_revision(events.clone()), sort_by_revision(clone_records(model.events(from))));
        for (event, old) in events.iter().zip(previous_versions) {
            if event.mod_revision > model.compacted {
                assert_eq!(old.as_ref(), model.get_at(&event.key, event.mod_revision - 1).map(Rc::as_ref));
            }
        }
    }
    let status = |revision| Reply::decode(&mut &query_history(kv, revision)[..]).map(|reply| reply.status);
    assert_eq!(status(model.revision + 1), Some(Status::Ok));
    assert_eq!(status(model.revision + 2), Some(Status::FutureRevision));
    if model.compacted > 1 {
        let bytes = query_history(kv, model.compacted - 1);
        assert_eq!(Reply::decode(&mut &bytes[..]).unwrap().status, Status::Compacted);
    }
}

#[test]
fn each_op_in_a_command_is_a_separate_transaction() {
    let mut kv = Kv::new();
    query_history(&kv, 0);
    let ops = vec![put("a", "1"), put("", "2"), put("a", "3"), Op::Revoke { lease: 9 }];
    let mut effects = Effects::new(true);
    apply_kind(&mut kv, WRITE, &Write { ops }.encode(), &mut effects);
    let mut rest = &effects.reply[..];
    let replies: Vec<_> = std::iter::from_fn(|| Reply::decode(&mut rest)).map(|r| (r.status, r.revision)).collect();
    let expected = [(Status::Ok, 2), (Status::KeyLength, 2), (Status::Ok, 3), (Status::LeaseNotFound, 3)];
    assert_eq!(replies, expected);
    let groups: Vec<_> =
        EventGroup::decode_all(&effects.changes).map(|group| (group.revision, group.event_count)).collect();
    assert_eq!(groups, [(2, 1), (3, 1)]);
}

#[test]
fn garbage_is_rejected_and_changes_nothing() {
    let mut kv = Kv::new();
    apply(&mut kv, &put("a", "1"));
    let before = digests(&mut kv);
    let mut rng = Rng::new(1);
    for kind in [WRITE, EXPIRE, SET_BUDGET, MAINTAIN] {
        for _ in 0..200 {
            let garbage: Vec<u8> = (0..rng.below(7)).map(|_| rng.next_u64() as u8).collect();
            let mut effects = Effects::new(true);
            apply_kind(&mut kv, kind, &garbage, &mut effects);
            assert_ne!(Reply::decode(&mut &effects.reply[..]).unwrap().status, Status::Ok);
            let mut out = Vec::new();
            kv.read(&garbage, &mut out);
            assert_eq!(Reply::decode(&mut &out[..]).unwrap().status, Status::Malformed);
        }
    }
    assert_eq!(digests(&mut kv), before);
}

#[test]
fn lease_expiry_deletes_attached_keys() {
    let mut kv = Kv::new();
    let grant = |kv: &mut Kv, lease, ttl_s| {
        let reply = apply(kv, &Op::Grant(Grant { lease, ttl_s })).reply;
        let body = Reply::decode(&mut &reply[..]).unwrap().body.to_vec();
        (u64::from_le_bytes(body[..8].try_into().unwrap()), u64::from_le_bytes(body[8..].try_into().unwrap()))
    };
    assert_eq!(grant(&mut kv, 7, 10), (7, 10));
    assert_eq!(grant(&mut kv, 8, 0), (8, TTL_S_MIN));
    let (generated_id, _) = grant(&mut kv, 0, 10);
    assert!(generated_id > 8 && generated_id <= i64::MAX as u64);
    apply(&mut kv, &Op::Put(Put { key: b"k".into(), lease: 7, ..Put::default() }));
    let mut kv = reload(&mut kv);
    query_history(&kv, 0);
    let second = Nanos::from_millis(1_000);
    kv.on_become_leader(second);
    assert!(kv.keep_alive(7, Nanos::from_millis(5_000)) && !kv.keep_alive(99, second));
    let mut due_commands = Vec::new();
    kv.poll_due_commands(Nanos::from_millis(14_999), 10, &mut due_commands);
    let expiring: Vec<u64> =
        due_commands.iter().map(|(_, payload)| u64::from_le_bytes(payload[..8].try_into().unwrap())).collect();
    assert_eq!(expiring, [8, generated_id]);
    kv.poll_due_commands(Nanos::from_millis(15_000), 10, &mut due_commands);
    assert_eq!((due_commands[2].0, &due_commands[2].1[..8]), (EXPIRE, &7u64.to_le_bytes()[..]));
    assert!(!kv.keep_alive(7, Nanos::from_millis(15_000)), "too late");
    let mut effects = Effects::new(true);
    apply_kind(&mut kv, EXPIRE, &due_commands[2].1, &mut effects);
    assert_eq!(kv.revision(), 3);
    assert_eq!(
        EventGroup::decode_all(&effects.changes).map(|group| (group.revision, group.event_count)).collect::<Vec<_>>(),
        [(3, 1)]
    );
    let bytes = read(&kv, &Query::Lease { lease: 7, keys: true, from: vec![] });
    assert_eq!(Reply::decode(&mut &bytes[..]).unwrap().status, Status::LeaseNotFound);
    let bytes = read(&kv, &Query::Leases { after: 0 });
    assert_eq!(Reply::decode(&mut &bytes[..]).unwrap().body[..16], [2u64.to_le_bytes(), 8u64.to_le_bytes()].concat());
}

/// The expiry was proposed while a renewal was pending, and follows the renewal in the log.
#[test]
fn renewal_cancels_a_proposed_expiry() {
    let mut kv = Kv::new();
    let run = |kv: &mut Kv, seconds: u64, kind, payload: &[u8]| {
        let ctx = ApplyContext { ticks: Nanos::from_millis(1_000 * seconds), level: 2, ..ApplyContext::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
        assert!(kv.apply(&ctx, &Command { envelope, payload }, &mut Effects::new(true)) == Progress::Done);
    };
    run(&mut kv, 0, WRITE, &Op::Grant(Grant { lease: 7, ttl_s: 10 }).encode());
    let mut due_commands = Vec::new();
    kv.poll_due_commands(Nanos::from_millis(11_000), 10, &mut due_commands);
    let [(EXPIRE, expire_payload)] = &due_commands[..] else { panic!("{due_commands:?}") };
    run(&mut kv, 11, RENEW, &[7u64.to_le_bytes(), 0u64.to_le_bytes()].concat());
    run(&mut kv, 11, EXPIRE, expire_payload);
    assert_eq!(kv.lease_ttl(7), Some(10));
    due_commands.clear();
    kv.poll_due_commands(Nanos::from_millis(20_900), 10, &mut due_commands);
    assert_eq!(due_commands, []);
    kv.poll_due_commands(Nanos::from_millis(21_100), 10, &mut due_commands);
    assert_eq!(due_commands.len(), 1, "ten seconds after it was renewed");
}

#[test]
fn over_budget_realm_compacts_or_rejects_writes() {
    let mut kv = Kv::new();
    apply_kind(&mut kv, SET_BUDGET, &20_000u64.to_le_bytes(), &mut Effects::default());
    kv.on_become_leader(Nanos(0));
    kv.set_auto_compact_limit(None);
    let is_put_rejected = |kv: &mut Kv| {
        let reply = apply(kv, &put("hot", vec![0; 100])).reply;
        Reply::decode(&mut &reply[..]).unwrap().status == Status::NoSpace
    };
    let mut writes = 0;
    while !is_put_rejected(&mut kv) {
        writes += 1;
        assert!(writes < 1_000, "the budget is not kept");
    }
    // Deletions and compaction still work.
    let reply = apply(&mut kv, &Op::Delete(Delete { key: b"hot".into(), ..Delete::default() })).reply;
    assert_eq!(Reply::decode(&mut &reply[..]).unwrap().status, Status::Ok);
    assert!(is_put_rejected(&mut kv));
    assert_eq!(kv.next_deadline(), Nanos::MAX);
    kv.set_auto_compact_limit(Some(u64::MAX));
    let mut commands = 0;
    for _ in 0..2_000 {
        is_put_rejected(&mut kv);
        let mut due_commands = Vec::new();
        if kv.next_deadline() == Nanos(0) {
            kv.poll_due_commands(Nanos(0), 10, &mut due_commands);
        }
        for (kind, payload) in due_commands {
            commands += 1;
            apply_kind(&mut kv, kind, &payload, &mut Effects::default());
        }
    }
    assert!(!is_put_rejected(&mut kv) && kv.history_bytes().0 < 20_000, "{:?}", kv.history_bytes());
    assert!(commands > 10, "{commands}");
}

/// Regression: after four million small writes, a node rejected writes for six seconds as if its disk were full.
#[test]
fn history_is_freed_faster_than_it_grows_and_identically_on_all_replicas() {
    let free = |level, kv: &mut Kv| {
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: COMPACT_STEP, ..Envelope::default() };
        let ctx = ApplyContext { level, ..ApplyContext::default() };
        let _ = kv.apply(&ctx, &Command { envelope, payload: &[] }, &mut Effects::default());
    };
    let steps = [1, 2].map(|level| {
        let mut kv = Kv::new();
        (0..20_000).for_each(|n| drop(apply(&mut kv, &put(format!("{n:0100}"), "new"))));
        (0..500).for_each(|n| {
            drop(apply(&mut kv, &Op::Delete(Delete { key: format!("{n:0100}").into(), ..Delete::default() })))
        });
        let revision = kv.revision();
        apply(&mut kv, &Op::Compact { revision });
        // A reloaded replica does not know which history blocks it could skip. It must still free the same changes in each step.
        let mut replica = reload(&mut kv);
        let mut steps = 0;
        while kv.is_freeing {
            free(level, &mut kv);
            free(level, &mut replica);
            assert_eq!(digests(&mut kv), digests(&mut replica));
            steps += 1;
        }
        steps
    });
    assert!(steps[0] >= 80 && steps[1] < 10, "{steps:?}");
}

/// Leases and permissions change without a new revision, and snapshots for etcd must include them.
#[test]
fn read_view_shows_the_state_at_its_creation() {
    let mut kv = Kv::new();
    let before = kv.read_view();
    apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 60 }));
    assert_eq!((before.all_leases().count(), kv.read_view().all_leases().count()), (0, 1));
}

/// An `UPDATE` command produces the same reply, events and state as the equivalent transaction.
#[test]
fn a_guarded_put_equals_its_transaction() {
    let (mut rng, mut outcome_counts) = (Rng::new(11), [0; 2]);
    let [mut update_kv, mut txn_kv] = [Kv::new(), Kv::new()];
    let run = |kv: &mut Kv, kind, payload: &[u8]| {
        let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
        let (ctx, mut effects) =
            (ApplyContext { level: crate::machine::OLDEST_LEVEL, ..ApplyContext::default() }, Effects::new(true));
        assert!(kv.apply(&ctx, &Command { envelope, payload }, &mut effects) == Progress::Done);
        (effects.reply, effects.changes)
    };
    for step in 0..3_000 {
        let key = rng.pick(&["a", "b", "c", "dd", ""]).as_bytes();
        let extra_op = match rng.below(20) {
            _ if step == 0 => Some(Op::Grant(Grant { lease: 1, ttl_s: 9 })),
            0 => Some(Op::Delete(Delete { key: key.to_vec(), ..Delete::default() })),
            _ => None,
        };
        if let Some(op) = extra_op {
            assert_eq!(run(&mut update_kv, WRITE, &op.clone().encode()), run(&mut txn_kv, WRITE, &op.encode()));
        }
        if step == 1_000 {
            assert_eq!(query_history(&update_kv, 0), query_history(&txn_kv, 0)); // The history query enables watch events.
        }
        let value = vec![7; rng.below(3) as usize * 50];
        let flags = *rng.pick(&[0, 0, flag::PREV_KV, flag::KEEP_VALUE, flag::KEEP_LEASE]);
        let put = PutRef { key, value: &value, lease: *rng.pick(&[0, 0, 0, 1, 9]), flags };
        let mod_revision = update_kv.store.get_at(key, store::LATEST).map_or(0, |version| version.mod_revision());
        let revision = if rng.chance(0.7) { mod_revision } else { rng.below(9) };
        let guarded = GuardedPut { put, revision, get_on_failure: rng.chance(0.5) };
        let mut update = Vec::new();
        guarded.write(&mut update);
        let output = run(&mut update_kv, UPDATE, &update);
        assert_eq!(output, run(&mut txn_kv, WRITE, &guarded.to_op().encode()), "step {step}: {guarded:?}");
        outcome_counts[usize::from(Reply::decode(&mut &output.0[..]).unwrap().flags & reply_flag::SUCCEEDED != 0)] += 1;
    }
    assert_eq!(digests(&mut update_kv), digests(&mut txn_kv));
    assert!(outcome_counts.iter().all(|count| *count > 500), "{outcome_counts:?}");
}
