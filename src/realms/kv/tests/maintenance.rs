//! Alarms, the quota and periodic compaction.

use super::*;

fn maintain(kv: &mut Kv, asked: &Maintain) -> (Status, Vec<u64>) {
    let mut effects = Effects::of(true);
    apply_kind(kv, MAINTAIN, &asked.encode(), &mut effects);
    let reply = Reply::take(&mut &effects.reply[..]).unwrap();
    (reply.status, reply.body.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

fn status(kv: &mut Kv, op: &Op) -> Status {
    let reply = apply(kv, op).reply;
    Reply::take(&mut &reply[..]).unwrap().status
}

fn txn(step: Step) -> Op {
    Op::Txn(Txn { nodes: vec![Node { then: vec![step], ..Node::default() }] })
}

fn delete(key: &str) -> Delete {
    Delete { key: key.into(), ..Delete::default() }
}

/// Another replica, which was loaded from a snapshot half-way, refuses the same write.
#[test]
fn a_write_over_the_quota_raises_the_alarm() {
    let allowance = Allowance { quota: 20_000, member: 77, keep: Keep::All };
    let (mut kv, mut twin) = (Kv::new(), Kv::new());
    for kv in [&mut kv, &mut twin] {
        assert_eq!(maintain(kv, &Maintain::Allow(allowance)), (Status::Ok, vec![]));
    }
    let mut writes = 0;
    loop {
        let said = status(&mut kv, &put("hot", vec![0; 100]));
        assert_eq!(status(&mut twin, &put("hot", vec![0; 100])), said);
        if said == Status::NoSpace {
            break;
        }
        writes += 1;
        if writes == 50 {
            twin = reload(&mut twin);
        }
    }
    assert!((130..140).contains(&writes), "{writes} records of 145 bytes");
    assert_eq!(digests(&mut kv), digests(&mut twin));
    let mut kv = reload(&mut twin);
    assert_eq!(maintain(&mut kv, &Maintain::Alarms { kind: 0 }), (Status::Ok, vec![alarm::NO_SPACE, 77]));

    // Operations that add no data still work, and there is no automatic compaction.
    let Op::Put(inner) = put("a", "1") else { unreachable!() };
    assert_eq!(status(&mut kv, &txn(Step::Put(inner))), Status::NoSpace);
    assert_eq!(status(&mut kv, &Op::Grant(Grant::default())), Status::NoSpace);
    assert_eq!(status(&mut kv, &txn(Step::Delete(delete("cold")))), Status::Ok);
    assert_eq!(status(&mut kv, &Op::Delete(delete("hot"))), Status::Ok);
    kv.lead(Nanos(0));
    assert_eq!(kv.next_due(), Nanos::MAX);
    let revision = kv.revision();
    assert_eq!(status(&mut kv, &Op::Compact { revision }), Status::Ok);
    while kv.freeing {
        apply_kind(&mut kv, SLICE, &[], &mut Effects::default());
    }

    // There is space again, but the alarm stays until an operator clears it.
    assert_eq!(status(&mut kv, &put("a", "1")), Status::NoSpace);
    let full = Alarm { kind: alarm::NO_SPACE, member: 77 };
    assert_eq!(maintain(&mut kv, &Maintain::Clear(full)), (Status::Ok, vec![alarm::NO_SPACE, 77]));
    assert_eq!(maintain(&mut kv, &Maintain::Clear(full)), (Status::Ok, vec![]));
    assert_eq!(status(&mut kv, &put("a", "1")), Status::Ok);
    assert_eq!(
        status(&mut kv, &put("a", vec![0; 20_000])),
        Status::NoSpace,
        "the size after the write counts"
    );
}

#[test]
fn the_corruption_alarm_blocks_writes() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 10 }));
    apply(&mut kv, &Op::Put(Put { key: b"k".into(), lease: 7, ..Put::default() }));
    kv.lead(Nanos(0));
    let corrupt = Alarm { kind: alarm::CORRUPT, member: 0 };
    assert_eq!(maintain(&mut kv, &Maintain::Raise(corrupt)), (Status::Ok, vec![alarm::CORRUPT, 0]));
    assert_eq!(maintain(&mut kv, &Maintain::Raise(Alarm { kind: 9, member: 0 })), (Status::Ok, vec![]));
    for op in [
        put("a", "1"),
        Op::Delete(delete("k")),
        txn(Step::Delete(delete("k"))),
        Op::Grant(Grant::default()),
        Op::Revoke { lease: 7 },
        Op::Compact { revision: 1 },
    ] {
        assert_eq!(status(&mut kv, &op), Status::Corrupt, "{op:?}");
    }
    let range = Range { key: b"k".into(), ..Range::default() };
    assert_eq!(status(&mut kv, &txn(Step::Range(range))), Status::Ok);

    // An expired lease survives, and its expiry is proposed again.
    let due = |kv: &mut Kv, ms| {
        let mut due = Vec::new();
        kv.due(Nanos::from_millis(ms), 10, &mut due);
        for (kind, payload) in &due {
            apply_kind(kv, *kind, payload, &mut Effects::default());
        }
        due.len()
    };
    assert_eq!((due(&mut kv, 10_000), due(&mut kv, 19_999), kv.revision()), (1, 0, 2));
    maintain(&mut kv, &Maintain::Clear(corrupt));
    assert_eq!((due(&mut kv, 20_000), kv.revision()), (1, 3));
}

/// A new leader uses the samples that it took as a follower. `ageing` tests the schedule itself.
#[test]
fn a_leader_compacts_by_the_clock() {
    let second = 1_000_000_000;
    let mut kv = Kv::new();
    maintain(&mut kv, &Maintain::Allow(Allowance { keep: Keep::Span(10 * second), ..Allowance::default() }));
    let write_at = |kv: &mut Kv, seconds: u64| {
        let at = Stamp { ticks: Nanos(seconds * second), level: 2, ..Stamp::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: WRITE, ..Envelope::default() };
        let payload = &put("k", "v").encode();
        assert_eq!(kv.apply(&at, &Command { envelope, payload }, &mut Effects::default()), Flow::Done);
    };
    (1..=15).for_each(|seconds| write_at(&mut kv, seconds));
    let now = Nanos(15 * second);
    kv.lead(now);
    assert_eq!(kv.next_due(), Nanos(0));
    let mut due = Vec::new();
    kv.due(now, 10, &mut due);
    // The write of second 4 is eleven seconds old.
    assert_eq!(due, [(WRITE, Op::Compact { revision: 4 }.encode())]);
    assert_eq!(kv.next_due(), Nanos(16 * second), "it is asked for once");
    apply_kind(&mut kv, WRITE, &due[0].1, &mut Effects::default());
    assert_eq!(kv.compacted(), 4);
}

#[test]
fn one_downgrade_is_under_way_at_a_time() {
    let mut kv = Kv::new();
    let mut ask = |minor, tries| maintain(&mut kv, &Maintain::Downgrade { minor, tries }).0;
    assert_eq!([ask(6, true), ask(6, false)], [Status::Ok; 2]);
    assert_eq!([ask(6, true), ask(6, false)], [Status::Downgrading; 2]);
    assert_eq!([ask(0, false), ask(0, false), ask(6, true)], [Status::Ok; 3]);
}

/// Regression: after one deletion of more data than the history's budget, every put was refused for good.
#[test]
fn writes_return_after_a_deletion_that_exceeds_the_budget() {
    let mut kv = Kv::new();
    let run = |kv: &mut Kv, kind, payload: &[u8]| {
        let at = Stamp { level: crate::machine::FEATURE, ..Stamp::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind, ..Envelope::default() };
        let mut effects = Effects::of(true);
        while kv.apply(&at, &Command { envelope, payload }, &mut effects) == Flow::Again {}
        Reply::take(&mut &effects.reply[..]).unwrap().status
    };
    (0..200).for_each(|n| _ = run(&mut kv, WRITE, &put([n], vec![0; 1_000]).encode()));
    run(&mut kv, BUDGET, &100_000u64.to_le_bytes());
    run(&mut kv, WRITE, &Op::Delete(Delete { key: vec![0], end: vec![0], flags: 0 }).encode());
    assert_eq!(run(&mut kv, WRITE, &put("a", "b").encode()), Status::NoSpace);
    for _ in 0..2 {
        while kv.next_due() == Nanos(0) {
            let mut due = Vec::new();
            kv.due(Nanos(0), 10, &mut due);
            due.into_iter().for_each(|(kind, payload)| _ = run(&mut kv, kind, &payload));
        }
        assert_eq!(run(&mut kv, WRITE, &put("a", "b").encode()), Status::Ok);
    }
    assert!(kv.history_bytes().0 < 1_000, "{:?}", kv.history_bytes());
}
