mod away;
mod large;
mod maintenance;
mod moves;
mod rights;
mod walks;

use std::rc::Rc;

use quorate_base::Rng;
use quorate_state::{Envelope, RealmId};

use super::model::draw::Draw;
use super::model::heard::{self, rec};
use super::model::{Model, Out, Rec};
use super::ops::*;
use super::*;
use crate::reply::Reply;

/// Applies a command completely. Returns the number of turns.
fn apply_kind(kv: &mut Kv, kind: u8, payload: &[u8], effects: &mut Effects) -> u32 {
    let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
    let mut turns = 1;
    while kv.apply(&Stamp::default(), &Command { envelope, payload }, effects) == Flow::Again {
        turns += 1;
    }
    turns
}

fn apply(kv: &mut Kv, op: &Op) -> Effects {
    let mut effects = Effects::of(true);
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

fn out_of(op: &Op, bytes: &[u8]) -> (Out, u64) {
    let mut rest = bytes;
    let reply = Reply::take(&mut rest).unwrap();
    assert!(rest.is_empty(), "one reply for one operation");
    heard::operation(op, &reply).unwrap()
}

fn range_out(reply: &Reply<'_>) -> Out {
    let (out, next) = heard::range(reply).unwrap();
    assert!(next.is_empty());
    out
}

fn draw<'a>(rng: &'a mut Rng, model: &Model) -> Draw<'a> {
    Draw { rng, compacted: model.compacted, revision: model.revision, top: &[0], leases: &[0, 1, 2, 3, 4] }
}

fn some_op(rng: &mut Rng, model: &Model) -> Op {
    match rng.below(20) {
        0..8 => Op::Put(draw(rng, model).put()),
        8..11 => Op::Delete(draw(rng, model).delete()),
        11..16 => Op::Txn(draw(rng, model).txn()),
        16..18 => Op::Grant(Grant { lease: rng.between(1, 4), ttl_s: rng.below(100) }),
        18 => Op::Revoke { lease: rng.between(1, 5) },
        _ => Op::Compact { revision: rng.between(model.compacted, model.revision + 1) },
    }
}

/// Sorts by revision and key, so that comparisons ignore the order within a revision.
fn by_revision(mut events: Vec<Rec>) -> Vec<Rec> {
    events.sort_by(|a, b| (a.modified, &a.key).cmp(&(b.modified, &b.key)));
    events
}

fn listed(events: &[Rc<Rec>]) -> Vec<Rec> {
    events.iter().map(|rec| Rec::clone(rec)).collect()
}

/// Decodes changes into events and their previous versions.
fn told(bytes: &[u8]) -> (Vec<Rec>, Vec<Option<Rec>>) {
    let (mut events, mut befores) = (Vec::new(), Vec::new());
    for group in Group::all(bytes) {
        let (had, mut count) = (events.len(), 0);
        for record in Record::all(group.bytes) {
            if record.flags & BEFORE != 0 {
                *befores.last_mut().unwrap() = Some(rec(record));
            } else {
                assert_eq!(record.modified, group.revision);
                events.push(rec(record));
                befores.push(None);
                count += 1;
            }
        }
        assert!(count == group.events && events.len() > had, "a group with the wrong number of events");
    }
    (events, befores)
}

fn history(kv: &Kv, revision: u64) -> Vec<u8> {
    read(kv, &Query::History(History { key: vec![0], end: vec![0], revision, sub: 0, flags: BEFORE }))
}

fn reload(kv: &mut Kv) -> Kv {
    kv.settle();
    let mut loaded = Kv::new();
    for (from, to) in kv.tables().iter().zip(loaded.tables_mut()) {
        let mut builder = quorate_state::table::Builder::new();
        let mut frozen = from.freeze();
        while let Some((key, value)) = frozen.next() {
            builder.push(&key.to_vec(), value).unwrap();
        }
        *to = builder.finish();
    }
    for block in kv.store.trail.freeze() {
        loaded.store.trail.load(block.first, &block.ends, &block.bytes).unwrap();
    }
    loaded.rebuild().unwrap();
    loaded
}

fn digests(kv: &mut Kv) -> Vec<u128> {
    kv.settle();
    kv.tables().iter().map(Table::digest).chain([kv.store.trail.digest()]).collect()
}

#[test]
fn the_realm_does_what_the_model_does() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let (mut kv, mut model) = (Kv::new(), Model::new());
        history(&kv, 0);
        // A second replica, which has no clients and is reloaded from snapshots. Its state must stay identical.
        let mut twin = Kv::new();
        for step in 0..400 {
            let op = some_op(&mut rng, &model);
            let (revision, before) = (model.revision, model.clone());
            let expected = model.apply(&op);
            let effects = apply(&mut kv, &op);
            let (out, answered_at) = out_of(&op, &effects.reply);
            assert_eq!(out, expected, "seed {seed}, step {step}: {op:?}");
            assert_eq!((kv.revision(), answered_at), (model.revision, model.revision), "seed {seed}, {op:?}");
            // Watchers receive exactly the changes.
            let (events, befores) = told(&effects.changes);
            assert_eq!(
                by_revision(events.clone()),
                by_revision(listed(model.events(revision + 1))),
                "seed {seed}"
            );
            for (event, old) in events.iter().zip(befores) {
                assert_eq!(old.as_ref(), before.at(&event.key, revision).map(Rc::as_ref), "seed {seed}");
            }
            let mut quiet = Effects::default();
            apply_kind(&mut twin, WRITE, &op.clone().encode(), &mut quiet);
            assert!(quiet.changes.is_empty());
            if rng.chance(0.02) {
                twin = reload(&mut twin);
            }
            if rng.chance(0.1) {
                for kv in [&mut kv, &mut twin] {
                    apply_kind(kv, SLICE, &[], &mut Effects::default());
                }
            }
            let find = draw(&mut rng, &model).find();
            let bytes = read(&kv, &Query::Range(find.clone()));
            let reply = Reply::take(&mut &bytes[..]).unwrap();
            match model.readable(find.revision) {
                Ok(()) if find.sort == Sort::Mod => assert_same_but_order(&range_out(&reply), &model, &find),
                Ok(()) => assert_eq!(range_out(&reply), model.range(&find), "seed {seed}: {find:?}"),
                Err(status) => assert_eq!(reply.status, status, "seed {seed}: {find:?}"),
            }
        }
        assert_eq!(digests(&mut kv), digests(&mut twin), "seed {seed}");
        check_history(&kv, &model);
        // Exactly the compacted history is freed in the end.
        while kv.freeing {
            apply_kind(&mut kv, SLICE, &[], &mut Effects::default());
        }
        let left = |versions: &&Vec<Rc<Rec>>| {
            versions.last().is_some_and(|rec| rec.version > 0 || rec.modified >= model.compacted)
        };
        let keys = model.keys.values().filter(left).count();
        assert_eq!(kv.store.tables[store::KEYS].len(), keys as u64, "seed {seed}");
        let changes = model.keys.values().flatten().filter(|rec| rec.modified >= model.compacted).count();
        assert_eq!(kv.store.trail.end() - kv.store.freed, changes as u64, "seed {seed}");
        let live = model.span(b"\0", b"\0", u64::MAX);
        assert_eq!(kv.store.live, live.len() as u64, "seed {seed}");
        assert_eq!(
            kv.store.tables[store::ATTACHED].len(),
            live.iter().filter(|rec| rec.lease > 0).count() as u64
        );
        check_history(&kv, &model);
        let all = live.iter().map(|rec| rec.key.clone()).collect::<Vec<_>>();
        for key in all {
            apply(&mut kv, &Op::Delete(Delete { key, ..Delete::default() }));
        }
        assert_eq!((kv.store.live, kv.store.live_bytes), (0, 0), "seed {seed}");
    }
}

/// Records of one revision may come in any order among themselves.
fn assert_same_but_order(out: &Out, model: &Model, find: &Range) {
    let (Out::Range { count, records, more, .. }, Out::Range { count: c, records: r, more: m, .. }) =
        (out, model.range(find))
    else {
        panic!("not a range");
    };
    assert_eq!((*count, records.len(), *more), (c, r.len(), m));
    let revisions = |records: &[Rc<Rec>]| records.iter().map(|rec| rec.modified).collect::<Vec<_>>();
    assert_eq!(revisions(records), revisions(&r));
}

fn check_history(kv: &Kv, model: &Model) {
    walks::check_walk(kv, model);
    let first = model.compacted.max(1);
    for from in [first, model.revision.max(first), (first + model.revision) / 2] {
        let bytes = history(kv, from);
        let reply = Reply::take(&mut &bytes[..]).unwrap();
        assert_eq!((reply.status, reply.flags), (Status::Ok, 0));
        let next = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        assert_eq!(next, model.revision + 1);
        let (events, befores) = told(&reply.body[16..]);
        assert_eq!(by_revision(events.clone()), by_revision(listed(model.events(from))));
        for (event, old) in events.iter().zip(befores) {
            if event.modified > model.compacted {
                assert_eq!(old.as_ref(), model.at(&event.key, event.modified - 1).map(Rc::as_ref));
            }
        }
    }
    let status = |revision| Reply::take(&mut &history(kv, revision)[..]).map(|reply| reply.status);
    assert_eq!(status(model.revision + 1), Some(Status::Ok));
    assert_eq!(status(model.revision + 2), Some(Status::FutureRevision));
    if model.compacted > 1 {
        let bytes = history(kv, model.compacted - 1);
        assert_eq!(Reply::take(&mut &bytes[..]).unwrap().status, Status::Compacted);
    }
}

#[test]
fn operations_of_one_command_are_transactions_of_their_own() {
    let mut kv = Kv::new();
    history(&kv, 0);
    let ops = vec![put("a", "1"), put("", "2"), put("a", "3"), Op::Revoke { lease: 9 }];
    let mut effects = Effects::of(true);
    apply_kind(&mut kv, WRITE, &Write { ops }.encode(), &mut effects);
    let mut rest = &effects.reply[..];
    let replies: Vec<_> =
        std::iter::from_fn(|| Reply::take(&mut rest)).map(|r| (r.status, r.revision)).collect();
    let expected = [(Status::Ok, 2), (Status::KeyLength, 2), (Status::Ok, 3), (Status::LeaseNotFound, 3)];
    assert_eq!(replies, expected);
    let groups: Vec<_> = Group::all(&effects.changes).map(|group| (group.revision, group.events)).collect();
    assert_eq!(groups, [(2, 1), (3, 1)]);
}

#[test]
fn garbage_is_refused_and_changes_nothing() {
    let mut kv = Kv::new();
    apply(&mut kv, &put("a", "1"));
    let before = digests(&mut kv);
    let mut rng = Rng::new(1);
    for kind in [WRITE, EXPIRE, BUDGET, MAINTAIN] {
        for _ in 0..200 {
            let garbage: Vec<u8> = (0..rng.below(7)).map(|_| rng.next_u64() as u8).collect();
            let mut effects = Effects::of(true);
            apply_kind(&mut kv, kind, &garbage, &mut effects);
            assert_ne!(Reply::take(&mut &effects.reply[..]).unwrap().status, Status::Ok);
            let mut out = Vec::new();
            kv.read(&garbage, &mut out);
            assert_eq!(Reply::take(&mut &out[..]).unwrap().status, Status::Malformed);
        }
    }
    assert_eq!(digests(&mut kv), before);
}

#[test]
fn a_lease_expires_by_command_and_takes_its_keys_along() {
    let mut kv = Kv::new();
    let grant = |kv: &mut Kv, lease, ttl_s| {
        let reply = apply(kv, &Op::Grant(Grant { lease, ttl_s })).reply;
        let body = Reply::take(&mut &reply[..]).unwrap().body.to_vec();
        (u64::from_le_bytes(body[..8].try_into().unwrap()), u64::from_le_bytes(body[8..].try_into().unwrap()))
    };
    assert_eq!(grant(&mut kv, 7, 10), (7, 10));
    assert_eq!(grant(&mut kv, 8, 0), (8, TTL_S_MIN));
    let (chosen, _) = grant(&mut kv, 0, 10);
    assert!(chosen > 8 && chosen <= i64::MAX as u64);
    apply(&mut kv, &Op::Put(Put { key: b"k".into(), lease: 7, ..Put::default() }));
    let mut kv = reload(&mut kv);
    history(&kv, 0);
    let second = Nanos::from_millis(1_000);
    kv.lead(second);
    assert!(kv.touch(7, Nanos::from_millis(5_000)) && !kv.touch(99, second));
    let mut due = Vec::new();
    kv.due(Nanos::from_millis(14_999), 10, &mut due);
    let expiring: Vec<u64> =
        due.iter().map(|(_, id)| u64::from_le_bytes(id[..].try_into().unwrap())).collect();
    assert_eq!(expiring, [8, chosen]);
    kv.due(Nanos::from_millis(15_000), 10, &mut due);
    assert_eq!((due[2].0, &due[2].1[..]), (EXPIRE, &7u64.to_le_bytes()[..]));
    assert!(!kv.touch(7, Nanos::from_millis(15_000)), "too late");
    let mut effects = Effects::of(true);
    apply_kind(&mut kv, EXPIRE, &7u64.to_le_bytes(), &mut effects);
    assert_eq!(kv.revision(), 3);
    assert_eq!(
        Group::all(&effects.changes).map(|group| (group.revision, group.events)).collect::<Vec<_>>(),
        [(3, 1)]
    );
    let bytes = read(&kv, &Query::Lease { lease: 7, keys: true, from: vec![] });
    assert_eq!(Reply::take(&mut &bytes[..]).unwrap().status, Status::LeaseNotFound);
    let bytes = read(&kv, &Query::Leases { after: 0 });
    assert_eq!(
        Reply::take(&mut &bytes[..]).unwrap().body[..16],
        [2u64.to_le_bytes(), 8u64.to_le_bytes()].concat()
    );
}

/// The expiry was proposed while a renewal was pending, and follows the renewal in the log.
#[test]
fn a_lease_that_was_renewed_meanwhile_does_not_end() {
    let mut kv = Kv::new();
    let run = |kv: &mut Kv, seconds: u64, kind, payload: &[u8]| {
        let stamp = Stamp { ticks: Nanos::from_millis(1_000 * seconds), level: 2, ..Stamp::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
        assert!(kv.apply(&stamp, &Command { envelope, payload }, &mut Effects::of(true)) == Flow::Done);
    };
    run(&mut kv, 0, WRITE, &Op::Grant(Grant { lease: 7, ttl_s: 10 }).encode());
    let mut due = Vec::new();
    kv.due(Nanos::from_millis(11_000), 10, &mut due);
    let [(EXPIRE, end)] = &due[..] else { panic!("{due:?}") };
    run(&mut kv, 11, RENEW, &[7u64.to_le_bytes(), 0u64.to_le_bytes()].concat());
    run(&mut kv, 11, EXPIRE, end);
    assert_eq!(kv.lease_ttl(7), Some(10));
    due.clear();
    kv.due(Nanos::from_millis(20_900), 10, &mut due);
    assert_eq!(due, []);
    kv.due(Nanos::from_millis(21_100), 10, &mut due);
    assert_eq!(due.len(), 1, "ten seconds after it was renewed");
}

#[test]
fn over_its_budget_the_realm_compacts_or_refuses() {
    let mut kv = Kv::new();
    apply_kind(&mut kv, BUDGET, &20_000u64.to_le_bytes(), &mut Effects::default());
    kv.lead(Nanos(0));
    kv.compact_by_itself(None);
    let refused = |kv: &mut Kv| {
        let reply = apply(kv, &put("hot", vec![0; 100])).reply;
        Reply::take(&mut &reply[..]).unwrap().status == Status::NoSpace
    };
    let mut writes = 0;
    while !refused(&mut kv) {
        writes += 1;
        assert!(writes < 1_000, "the budget is not kept");
    }
    // Deletions and compaction still work.
    let reply = apply(&mut kv, &Op::Delete(Delete { key: b"hot".into(), ..Delete::default() })).reply;
    assert_eq!(Reply::take(&mut &reply[..]).unwrap().status, Status::Ok);
    assert!(refused(&mut kv));
    assert_eq!(kv.next_due(), Nanos::MAX);
    kv.compact_by_itself(Some(u64::MAX));
    let mut commands = 0;
    for _ in 0..2_000 {
        refused(&mut kv);
        let mut due = Vec::new();
        if kv.next_due() == Nanos(0) {
            kv.due(Nanos(0), 10, &mut due);
        }
        for (kind, payload) in due {
            commands += 1;
            apply_kind(&mut kv, kind, &payload, &mut Effects::default());
        }
    }
    assert!(!refused(&mut kv) && kv.history_bytes().0 < 20_000, "{:?}", kv.history_bytes());
    assert!(commands > 10, "{commands}");
}

/// Regression: after four million small writes, a node refused writes for six seconds as if its disk were full.
#[test]
fn history_is_freed_faster_than_it_grows_and_identically_on_all_replicas() {
    let free = |level, kv: &mut Kv| {
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: SLICE, ..Envelope::default() };
        let at = Stamp { level, ..Stamp::default() };
        let _ = kv.apply(&at, &Command { envelope, payload: &[] }, &mut Effects::default());
    };
    let slices = [1, 2].map(|level| {
        let mut kv = Kv::new();
        (0..20_000).for_each(|n| drop(apply(&mut kv, &put(format!("{n:0100}"), "new"))));
        (0..500).for_each(|n| {
            drop(apply(&mut kv, &Op::Delete(Delete { key: format!("{n:0100}").into(), ..Delete::default() })))
        });
        let revision = kv.revision();
        apply(&mut kv, &Op::Compact { revision });
        // A reloaded replica does not know which blocks it could skip.
        let mut twin = reload(&mut kv);
        let mut slices = 0;
        while kv.freeing {
            free(level, &mut kv);
            free(level, &mut twin);
            assert_eq!(digests(&mut kv), digests(&mut twin));
            slices += 1;
        }
        slices
    });
    assert!(slices[0] >= 80 && slices[1] < 10, "{slices:?}");
}

/// Leases and permissions change without a new revision, and snapshots for etcd must include them.
#[test]
fn a_picture_shows_the_state_at_its_creation() {
    let mut kv = Kv::new();
    let before = kv.picture();
    apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 60 }));
    assert_eq!((before.all_leases().count(), kv.picture().all_leases().count()), (0, 1));
}

/// An `UPDATE` command produces the same reply, events and state as the equivalent transaction.
#[test]
fn a_guarded_put_equals_its_transaction() {
    let (mut rng, mut answers) = (Rng::new(11), [0; 2]);
    let [mut one, mut other] = [Kv::new(), Kv::new()];
    let run = |kv: &mut Kv, kind, payload: &[u8]| {
        let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
        let (at, mut effects) = (Stamp { level: LEVEL, ..Stamp::default() }, Effects::of(true));
        assert!(kv.apply(&at, &Command { envelope, payload }, &mut effects) == Flow::Done);
        (effects.reply, effects.changes)
    };
    for step in 0..3_000 {
        let key = rng.pick(&["a", "b", "c", "dd", ""]).as_bytes();
        let aside = match rng.below(20) {
            _ if step == 0 => Some(Op::Grant(Grant { lease: 1, ttl_s: 9 })),
            0 => Some(Op::Delete(Delete { key: key.to_vec(), ..Delete::default() })),
            _ => None,
        };
        if let Some(op) = aside {
            assert_eq!(run(&mut one, WRITE, &op.clone().encode()), run(&mut other, WRITE, &op.encode()));
        }
        if step == 1_000 {
            assert_eq!(history(&one, 0), history(&other, 0)); // From here on there is a watch.
        }
        let value = vec![7; rng.below(3) as usize * 50];
        let flags = *rng.pick(&[0, 0, flag::BEFORE, flag::KEEP_VALUE, flag::KEEP_LEASE]);
        let put = PutRef { key, value: &value, lease: *rng.pick(&[0, 0, 0, 1, 9]), flags };
        let modified = one.store.at(key, store::NOW).map_or(0, |version| version.modified());
        let revision = if rng.chance(0.7) { modified } else { rng.below(9) };
        let guarded = Guarded { put, revision, gets: rng.chance(0.5) };
        let mut update = Vec::new();
        guarded.write(&mut update);
        let said = run(&mut one, UPDATE, &update);
        assert_eq!(said, run(&mut other, WRITE, &guarded.to_op().encode()), "step {step}: {guarded:?}");
        answers[usize::from(Reply::take(&mut &said.0[..]).unwrap().flags & reply_flag::SUCCEEDED != 0)] += 1;
    }
    assert_eq!(digests(&mut one), digests(&mut other));
    assert!(answers.iter().all(|count| *count > 500), "{answers:?}");
}
