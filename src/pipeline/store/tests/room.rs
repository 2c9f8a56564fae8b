//! Tests how much room the log reports as taken and as left.

use super::*;

#[test]
fn the_logs_room_is_counted_in_slots_and_in_pages() {
    let params = Params::tiny(); // Four slots or ten pages to a segment of 64 KiB.
    let mut rig = Rig::new(new_disk(3, &params), &params);
    let room = |rig: &Rig| (rig.store.log().taken(), rig.store.log().left(true));
    let (taken, left) = room(&rig);
    rig.append(1, 100);
    rig.settle();
    let slot = 16 << 10;
    assert_eq!(room(&rig), (taken + slot, left - slot), "a lone small batch takes its slot");
    rig.append(1, 24 << 10);
    rig.settle();
    let pages = (64 << 10) * 8 / 10;
    assert_eq!(room(&rig), (taken + pages, left - pages), "seven pages and one");
    assert!(rig.store.log().left(false) < rig.store.log().left(true));
}

/// Regression: log below a snapshot stays for members that lag. It once counted as log written since that snapshot, so a node
/// that was started and became the leader ordered another snapshot at once.
#[test]
fn log_below_the_base_does_not_call_for_a_snapshot() {
    let params = Params::tiny();
    let mut rig = Rig::new(new_disk(3, &params), &params);
    let batches: Vec<Batch> = (0..20).map(|_| rig.append(1, 100)).collect();
    rig.settle();
    let before = rig.store.log().taken();
    let base = Base::of(batches[17].head());
    rig.to.send(StoreIn::Mark(Marks { commit: base.index, base, ..rig.marks.clone() }));
    rig.settle();
    let again = Rig::new(rig.disk, &params);
    assert_eq!(before, 5 * params.segment_bytes);
    assert_eq!(again.store.log().taken(), params.segment_bytes);
}

/// Regression: a leader whose log filled up before the snapshot finished accepted no writes for 25 seconds.
#[test]
fn the_log_lasts_until_the_snapshot_is_finished() {
    write_beside_a_snapshot(0);
    // Much of the log is recycled right after the snapshot has begun.
    write_beside_a_snapshot(100);
}

/// `before`: batches that the log holds when the snapshot begins, and that are recycled soon after.
fn write_beside_a_snapshot(before: usize) {
    const CHUNK: usize = 64 << 10;
    const CHUNKS: u64 = 32;
    const LENGTH: u64 = CHUNKS * CHUNK as u64;
    let params = Params::tiny();
    let mut rig = Rig::new(new_disk(3, &params), &params);
    let append = |_| {
        let batch = rig.append(1, 100);
        rig.settle();
        batch
    };
    let batches: Vec<Batch> = (0..before).map(append).collect();
    rig.settle();
    let (index, mut full, mut waited, mut longest) = (Index(200), false, 0, 0);
    for round in 0.. {
        // A leader has a few batches in flight, and none while the log is full.
        while !full && rig.next.0 - rig.durable.0 <= 4 {
            rig.append(1, 100);
        }
        if round < CHUNKS {
            let (offset, block) = (round * CHUNK as u64, quorate_base::Block::copy_of(&[1; CHUNK]));
            rig.to.send(StoreIn::SnapshotChunk { index, offset, block, whole: LENGTH });
        } else if round == CHUNKS {
            let seal = quorate_base::Block::copy_of(b"seal");
            rig.to.send(StoreIn::SnapshotSeal { index, length: LENGTH, seal });
        }
        if let Some(last) = batches.last().filter(|_| round == 2) {
            let base = Base::of(last.head());
            rig.to.send(StoreIn::Mark(Marks { commit: base.index, base, ..rig.marks.clone() }));
            rig.to.send(StoreIn::Recycle { below: base.index.next() });
        }
        rig.turn();
        // The disk completes all operations of the log, and one of the snapshot.
        let durable = rig.durable;
        let of_log = |ask: &(u64, Ask)| match ask.1 {
            Ask::Write { file, .. } | Ask::Create { file, .. } => file.snapshot().is_none(),
            _ => false,
        };
        while let Some(nth) = rig.disk.asked.iter().position(of_log) {
            rig.complete(nth);
        }
        if !rig.disk.asked.is_empty() {
            rig.complete(0);
        }
        waited = if rig.durable > durable { 0 } else { waited + 1 };
        longest = longest.max(waited);
        let says = |out: &StoreOut| if let StoreOut::Full(full) = out { Some(*full) } else { None };
        full = rig.heard.iter().rev().find_map(says) == Some(true);
        if sealed(&rig).is_some() {
            assert!(round > 40, "the snapshot took {round} rounds");
            break;
        }
    }
    assert_eq!((sealed(&rig), full), (Some(true), false));
    assert!(longest <= 3, "no batch was written for {longest} rounds");
    assert!(rig.durable.0 > 80, "the log's room is used: {}", rig.durable);
}
