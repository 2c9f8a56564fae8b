use quorate_wal::test_disk::{DiskRequest, TestDisk};

use super::*;

const CLUSTER: ClusterId = ClusterId(7);
const EXTENT_BYTES: u64 = 4096;
const ROOT_FILE: File = File::Snapshot(Index(7));

struct Harness {
    pages: PageWriter,
    queue: DiskQueue,
    disk: TestDisk,
    now: Nanos,
}

impl Harness {
    fn new() -> Harness {
        let pages = PageWriter::new(CLUSTER, EXTENT_BYTES, PageFiles::default());
        Harness { pages, queue: DiskQueue::default(), disk: TestDisk::default(), now: Nanos(0) }
    }

    /// Starts a checkpoint without extents, whose root has a manifest of this size.
    fn write_root(&mut self, index: u64, manifest_bytes: usize) {
        self.pages.begin(Nanos(0), Base { index: Index(index), ..Base::default() }, None, None);
        self.pages.finish(Vec::new(), vec![1; manifest_bytes]);
        self.poll();
    }

    fn poll(&mut self) -> Nanos {
        let deadline = self.pages.poll(self.now, &mut self.queue);
        self.queue.submit(&mut self.disk);
        deadline
    }

    fn complete_one(&mut self) {
        let Some((Op::Write(step), result)) = self.queue.complete(self.disk.complete(0)) else {
            panic!("not a write")
        };
        self.pages.on_disk(step, result, &mut self.queue);
        self.poll();
    }

    /// Completes all operations. If the checkpoint has ended, returns whether it is sealed.
    fn settle(&mut self) -> Option<bool> {
        self.poll();
        while !self.disk.in_flight.is_empty() {
            self.complete_one();
        }
        self.pages.take_outcome().map(|outcome| matches!(outcome, Outcome::Sealed { .. }))
    }
}

fn read_root(disk: &mut TestDisk, index: u64) -> Option<Root> {
    let mut data = Vec::new();
    quorate_wal::snapshot::read_verified(disk, CLUSTER, Index(index), |bytes| {
        data.extend_from_slice(bytes)
    })
    .ok()?;
    Root::decode(&data)
}

#[test]
fn a_root_is_read_back_before_it_is_sealed() {
    let mut harness = Harness::new();
    for attempt in 0..2 {
        // The second attempt finds the first attempt's file.
        harness.write_root(7, 16_000);
        assert_eq!(harness.settle(), Some(true), "attempt {attempt}");
        assert_eq!(read_root(&mut harness.disk, 7).unwrap().manifest, [1; 16_000]);
    }
    for offset in [5, 9000, 16384 + 3] {
        let mut corrupted = harness.disk.clone();
        corrupted.files.get_mut(&ROOT_FILE).unwrap()[offset] ^= 1;
        assert_eq!(read_root(&mut corrupted, 7), None);
    }
    harness.pages.remove_root(Index(7));
    harness.settle();
    assert!(!harness.disk.files.contains_key(&ROOT_FILE));
    // A shorter root reuses the file and truncates it.
    harness.write_root(9, 100);
    harness.complete_one();
    assert_eq!(
        harness.disk.files[&File::Snapshot(Index(9))].len(),
        2 * 16384 + 3 * 4096,
        "the old file is reused"
    );
    assert_eq!(harness.settle(), Some(true));
    assert!(read_root(&mut harness.disk, 9).is_some());
}

/// The next root may reuse a removed file, so a late write of the discarded root would corrupt it.
#[test]
fn a_discarded_root_is_removed_after_its_write_completes() {
    let mut harness = Harness::new();
    harness.write_root(7, 100);
    harness.complete_one();
    harness.pages.remove_root(Index(7));
    harness.poll();
    assert!(matches!(harness.disk.in_flight[..], [(_, DiskRequest::Write { .. })]));
    harness.complete_one();
    assert!(matches!(harness.disk.in_flight[..], [(_, DiskRequest::Remove { .. })]));
    assert_eq!(harness.settle(), Some(false));
    assert!(!harness.disk.files.contains_key(&ROOT_FILE));
}

#[test]
fn the_disk_counts_as_full_until_a_checkpoint_succeeds() {
    let mut harness = Harness::new();
    harness.disk.files.insert(File::Superblock, vec![0]);
    for capacity in [Some(0), None] {
        harness.disk.capacity = capacity;
        harness.write_root(7, 100);
        assert_eq!(harness.settle(), Some(capacity.is_none()));
    }
    assert!(matches!(
        harness.pages.outbox[..],
        [CheckpointOut::DiskFull(true), CheckpointOut::DiskFull(false)]
    ));
}

#[test]
fn a_corrupt_root_is_detected() {
    let mut harness = Harness::new();
    harness.write_root(7, 8000);
    (0..2).for_each(|_| harness.complete_one());
    harness.disk.files.get_mut(&ROOT_FILE).unwrap()[100] ^= 1;
    assert_eq!(harness.settle(), Some(false));
    assert_eq!(read_root(&mut harness.disk, 7), None);
}

#[test]
fn extents_are_written_at_the_minimum_rate_or_as_the_log_demands() {
    let mut harness = Harness::new();
    let plan = Plan {
        total_bytes: 8 * EXTENT_BYTES,
        log_allowance_bytes: Some(1 << 20),
        verifies_writes: true,
    };
    harness.pages.begin(Nanos(0), Base::default(), None, Some(plan));
    (0..8).for_each(|number| {
        harness.pages.push(number, Block::from_slice(&[1; EXTENT_BYTES as usize]))
    });
    harness.settle();
    assert_eq!(harness.poll(), Nanos::for_bytes(EXTENT_BYTES, FREQUENT_BYTES_PER_SEC));
    harness.pages.set_due_bytes(1, 4 * EXTENT_BYTES);
    harness.settle();
    assert_eq!(harness.pages.written_bytes(), 5 * EXTENT_BYTES);
}

#[test]
fn the_page_files_keep_their_limit() {
    let mut harness = Harness::new();
    for index in 1..=9 {
        let is_sealed = index == 8;
        let slot_count = if index < 8 { 2 } else { 3 };
        harness.pages.volume.page_limit.set((index + slot_count) * EXTENT_BYTES);
        harness
            .pages
            .volume
            .pacer
            .created_bytes
            .fetch_add(EXTENT_BYTES, std::sync::atomic::Ordering::Relaxed);
        harness.pages.begin(Nanos(0), Base { index: Index(index), ..Base::default() }, None, None);
        (0..3).for_each(|number| {
            harness.pages.push(number, Block::from_slice(&[1; EXTENT_BYTES as usize]))
        });
        harness.pages.finish(vec![0, 1, 2], Vec::new());
        if !is_sealed {
            assert_eq!(harness.settle(), None, "the checkpoint waits for space first");
            harness.now = harness.now.plus(SPACE_TIMEOUT);
        }
        assert_eq!(
            (harness.settle(), harness.pages.slots.allocated_count()),
            (Some(is_sealed), slot_count)
        );
        assert_eq!(harness.pages.volume.lacks_page_space.read(), u64::from(!is_sealed));
    }
}

#[test]
fn a_checkpoint_at_the_limit_continues_when_an_older_one_is_removed() {
    let mut harness = Harness::new();
    harness.pages.volume.page_limit.set(EXTENT_BYTES);
    for (index, outcome) in [(1, Some(true)), (2, None)] {
        harness.pages.begin(Nanos(0), Base { index: Index(index), ..Base::default() }, None, None);
        harness.pages.push(0, Block::from_slice(&[1; EXTENT_BYTES as usize]));
        harness.pages.finish(vec![0], Vec::new());
        assert_eq!(harness.settle(), outcome);
        harness.pages.root_files.keep(Index(1));
    }
    assert_eq!(
        (harness.pages.volume.lacks_page_space.read(), harness.pages.is_disk_full),
        (1, false)
    );
    harness.pages.remove_root(Index(1));
    assert_eq!(harness.settle(), Some(true));
}
