//! Batches that wait for the disk.

use super::*;

/// A disk that falls behind gets all waiting batches at once, and a promise does not wait for any of them.
#[test]
fn batches_queued_for_a_slow_disk_are_written_together() {
    let params = Params {
        header_slots: 100,
        segment_bytes: 1 << 20,
        window_batches: 64,
        window_bytes: 1 << 20,
        ..Params::tiny()
    };
    let mut rig = Rig::new(new_disk(3, &params), &params);
    let append = |rig: &mut Rig, count| {
        for _ in 0..count {
            rig.append(1, 100);
            rig.turn();
        }
    };
    append(&mut rig, APART_MAX);
    let under_way = rig.disk.asked.len();
    append(&mut rig, 40);
    assert_eq!(rig.disk.asked.len(), under_way);
    rig.to.send(StoreIn::Mark(Marks { promised: Epoch(2), ..rig.marks.clone() }));
    rig.turn();
    let super_writes = |rig: &Rig| {
        let writes = |ask: &&(u64, Ask)| matches!(ask.1, Ask::Write { file: File::Super, .. });
        rig.disk.asked.iter().filter(writes).count()
    };
    assert_eq!(super_writes(&rig), 1);
    while rig.durable == Index(0) {
        rig.complete(0);
    }
    assert!(rig.disk.asked.len() >= 2 * 40, "{} writes under way", rig.disk.asked.len());
    rig.settle();
    assert_eq!(rig.durable, Index(56));
}

/// A loop that wakes for the first of a batch's two writes goes to sleep again without a turn.
#[test]
fn a_partly_written_batch_does_not_wake_the_store() {
    let params = Params { segments: 3, ..Params::tiny() };
    let mut rig = Rig::new(new_disk(3, &params), &params);
    rig.append(1, 100);
    rig.settle();
    rig.append(1, 100);
    assert!(rig.store.has_news());
    rig.turn();
    assert!(!rig.store.has_news());
    for is_commit_notice in [false, true] {
        let event = rig.disk.complete(0);
        rig.store.on_disk(rig.now, event, &mut rig.disk);
        assert_eq!(rig.store.has_news(), is_commit_notice);
    }
}
