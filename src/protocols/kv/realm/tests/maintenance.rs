//! Tests of alarms, the quota and periodic compaction.

use super::*;

fn maintain(kv: &mut Kv, op: &MaintenanceOp) -> (Status, Vec<u64>) {
    let effects = apply_kind(kv, MAINTAIN, &op.encode());
    let reply = decode_reply(&effects.reply);
    (reply.status, reply.body.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

fn single_step_txn(step: Step) -> Op {
    txn(vec![], vec![step])
}

/// A write that exceeds the quota raises the alarm. A second replica, which is reloaded from a
/// snapshot on the way, must reject the same write.
#[test]
fn a_write_over_the_quota_raises_the_alarm() {
    let policy = StoragePolicy { quota: 20_000, member: 77, retention: Retention::All };
    let mut kv = Kv::new();
    let mut replica = Kv::new();
    for kv in [&mut kv, &mut replica] {
        assert_eq!(maintain(kv, &MaintenanceOp::SetPolicy(policy)), (Status::Ok, vec![]));
    }
    let mut write_count = 0;
    loop {
        let put_status = status(&mut kv, &put("hot", vec![0; 100]));
        assert_eq!(status(&mut replica, &put("hot", vec![0; 100])), put_status);
        if put_status == Status::NoSpace {
            break;
        }
        write_count += 1;
        if write_count == 50 {
            replica = reload(&mut replica);
        }
    }
    assert!((130..140).contains(&write_count), "{write_count} records of 145 bytes");
    assert_eq!(digests(&mut kv), digests(&mut replica));
    let mut kv = reload(&mut replica);
    assert_eq!(
        maintain(&mut kv, &MaintenanceOp::ListAlarms { kind: 0 }),
        (Status::Ok, vec![alarm::NO_SPACE, 77])
    );

    // Operations that add no data still work, and there is no automatic compaction.
    let Op::Put(inner_put) = put("a", "1") else { unreachable!() };
    assert_eq!(status(&mut kv, &single_step_txn(Step::Put(inner_put))), Status::NoSpace);
    assert_eq!(status(&mut kv, &Op::Grant(Grant::default())), Status::NoSpace);
    assert_eq!(status(&mut kv, &single_step_txn(Step::Delete(delete("cold")))), Status::Ok);
    assert_eq!(status(&mut kv, &Op::Delete(delete("hot"))), Status::Ok);
    kv.on_become_leader(Nanos(0), &Meter::unlimited());
    assert_eq!(kv.next_deadline(), Nanos::MAX);
    let revision = kv.revision();
    assert_eq!(status(&mut kv, &Op::Compact { revision }), Status::Ok);
    while kv.is_freeing_history {
        apply_kind(&mut kv, COMPACT_STEP, &[]);
    }

    // There is space again, but the alarm stays until an operator clears it.
    assert_eq!(status(&mut kv, &put("a", "1")), Status::NoSpace);
    let no_space_alarm = Alarm { kind: alarm::NO_SPACE, member: 77 };
    assert_eq!(
        maintain(&mut kv, &MaintenanceOp::ClearAlarm(no_space_alarm)),
        (Status::Ok, vec![alarm::NO_SPACE, 77])
    );
    assert_eq!(maintain(&mut kv, &MaintenanceOp::ClearAlarm(no_space_alarm)), (Status::Ok, vec![]));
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
    kv.on_become_leader(Nanos(0), &Meter::unlimited());
    let corruption_alarm = Alarm { kind: alarm::CORRUPT, member: 0 };
    assert_eq!(
        maintain(&mut kv, &MaintenanceOp::RaiseAlarm(corruption_alarm)),
        (Status::Ok, vec![alarm::CORRUPT, 0])
    );
    assert_eq!(
        maintain(&mut kv, &MaintenanceOp::RaiseAlarm(Alarm { kind: 9, member: 0 })),
        (Status::Ok, vec![])
    );
    for op in [
        put("a", "1"),
        Op::Delete(delete("k")),
        single_step_txn(Step::Delete(delete("k"))),
        Op::Grant(Grant::default()),
        Op::Revoke { lease: 7 },
        Op::Compact { revision: 1 },
    ] {
        assert_eq!(status(&mut kv, &op), Status::Corrupt, "{op:?}");
    }
    let range = Range { key: b"k".into(), ..Range::default() };
    assert_eq!(status(&mut kv, &single_step_txn(Step::Range(range))), Status::Ok);

    // The lease survives its expiry while the alarm is active, and the expiry is proposed again
    // later.
    assert_eq!(
        (apply_due_commands(&mut kv, 10_000), apply_due_commands(&mut kv, 19_999), kv.revision()),
        (1, 0, 2)
    );
    maintain(&mut kv, &MaintenanceOp::ClearAlarm(corruption_alarm));
    assert_eq!((apply_due_commands(&mut kv, 20_000), kv.revision()), (1, 3));
}

/// A new leader compacts according to the samples of time and revision that it took as a follower.
/// The schedule itself is tested in `auto_compaction`.
#[test]
fn leader_compacts_periodically() {
    let second = 1_000_000_000;
    let mut kv = Kv::new();
    let policy =
        StoragePolicy { retention: Retention::Period(10 * second), ..StoragePolicy::default() };
    maintain(&mut kv, &MaintenanceOp::SetPolicy(policy));
    for seconds in 1..=15 {
        let ctx = ApplyContext { ticks: Nanos(seconds * second), ..ApplyContext::default() };
        assert_eq!(apply_all_turns(&mut kv, ctx, command(WRITE, &put("k", "v").encode())).1, 1);
    }
    kv.on_become_leader(Nanos(15 * second), &Meter::unlimited());
    assert_eq!(kv.next_deadline(), Nanos(0));
    let commands = due_commands(&mut kv, 15_000);
    // The write made at t = 4 s is now 11 s old, which exceeds the retention period of 10 s.
    assert_eq!(commands, [(WRITE, Op::Compact { revision: 4 }.encode())]);
    assert_eq!(kv.next_deadline(), Nanos(16 * second), "the compaction is proposed once");
    apply_kind(&mut kv, WRITE, &commands[0].1);
    assert_eq!(kv.compact_revision(), 4);
}

#[test]
fn only_one_downgrade_runs_at_a_time() {
    let mut kv = Kv::new();
    let mut downgrade = |minor, validate_only| {
        maintain(&mut kv, &MaintenanceOp::Downgrade { minor, validate_only }).0
    };
    assert_eq!([downgrade(6, true), downgrade(6, false)], [Status::Ok; 2]);
    assert_eq!([downgrade(6, true), downgrade(6, false)], [Status::Downgrading; 2]);
    assert_eq!([downgrade(0, false), downgrade(0, false), downgrade(6, true)], [Status::Ok; 3]);
}

/// A single deletion can make the history exceed its maximum size. After the leader has compacted,
/// puts must succeed again.
#[test]
fn writes_resume_after_a_deletion_that_exceeds_the_budget() {
    let mut kv = Kv::new();
    let run = |kv: &mut Kv, kind, payload: &[u8]| {
        decode_reply(&apply_all_turns(kv, at_level(FEATURE_LEVEL), command(kind, payload)).0.reply)
            .status
    };
    (0..200).for_each(|n| _ = run(&mut kv, WRITE, &put([n], vec![0; 1_000]).encode()));
    run(&mut kv, SET_BUDGET, &100_000u64.to_le_bytes());
    run(&mut kv, WRITE, &Op::Delete(delete_all()).encode());
    assert_eq!(run(&mut kv, WRITE, &put("a", "b").encode()), Status::NoSpace);
    for _ in 0..2 {
        while kv.next_deadline() == Nanos(0) {
            due_commands(&mut kv, 0)
                .into_iter()
                .for_each(|(kind, payload)| _ = run(&mut kv, kind, &payload));
        }
        assert_eq!(run(&mut kv, WRITE, &put("a", "b").encode()), Status::Ok);
    }
    assert!(kv.history_bytes().0 < 1_000, "{:?}", kv.history_bytes());
}

#[test]
fn a_full_cluster_frees_its_last_deletion_without_another_write() {
    for (space_bytes, is_freed) in [(200_000, true), (u64::MAX, false)] {
        let mut kv = Kv::new();
        let run = |kv: &mut Kv, kind, payload: &[u8]| {
            _ = apply_all_turns(kv, at_level(FEATURE_LEVEL), command(kind, payload))
        };
        (0..200).for_each(|n| run(&mut kv, WRITE, &put([n], vec![0; 1_000]).encode()));
        kv.set_history_space(space_bytes);
        run(&mut kv, WRITE, &Op::Delete(delete_all()).encode());
        run(&mut kv, WRITE, &Op::Compact { revision: 202 }.encode());
        for now_ms in [0, 9_000, 10_000, 60_000] {
            while kv.next_deadline() <= Nanos::from_millis(now_ms) {
                due_commands(&mut kv, now_ms)
                    .into_iter()
                    .for_each(|(kind, payload)| run(&mut kv, kind, &payload));
            }
            assert_eq!(kv.history_bytes().0 == 0, is_freed && now_ms >= 10_000);
        }
        assert_eq!(kv.revision(), 202 + u64::from(is_freed));
    }
}
