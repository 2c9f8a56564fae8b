use quorate_base::ports::BlockingDisk;
use quorate_base::{Chain, ClusterId, Epoch};
use quorate_wal::BatchBuilder;

use super::*;

fn new_disk(seed: u64) -> VirtualDisk {
    let mut disk = VirtualDisk::new(Rng::new(seed), FaultAtlas::none());
    BlockingDisk::create(&mut disk, File::Segment(0), 16 * PAGE as u64).unwrap();
    disk
}

fn page(byte: u8) -> Block {
    Block::from_slice(&[byte; PAGE])
}

#[test]
fn a_write_is_invisible_until_it_completes() {
    let mut disk = new_disk(1);
    Disk::write(&mut disk, 7, File::Segment(0), 0, page(9));
    assert_eq!(disk.contents()[&File::Segment(0)][0], 0);
    let (_, op_id) = disk.take_started_ops().pop().unwrap();
    assert!(matches!(disk.complete(op_id), Some(DiskEvent::Written { token: 7, result: Ok(()) })));
    assert_eq!(disk.contents()[&File::Segment(0)][PAGE - 1], 9);
    assert!(disk.complete(op_id).is_none());
}

#[test]
fn a_crash_tears_writes_only_at_sector_boundaries() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..200 {
        let mut disk = new_disk(seed);
        Disk::write(&mut disk, 1, File::Segment(0), PAGE as u64, page(9));
        disk.crash(true);
        let image = &disk.contents()[&File::Segment(0)];
        let sectors = || image[PAGE..2 * PAGE].chunks(SECTOR);
        assert!(
            sectors().all(|sector| sector == [0; SECTOR] || sector == [9; SECTOR]),
            "seed {seed}: a torn sector"
        );
        outcomes.insert((
            sectors().any(|sector| sector[0] == 0),
            sectors().any(|sector| sector[0] == 9),
        ));
        assert!(image[..PAGE].iter().chain(&image[2 * PAGE..]).all(|&byte| byte == 0));
    }
    assert_eq!(outcomes.len(), 3, "complete, lost and torn writes must all occur");
}

#[test]
fn writes_complete_in_any_order() {
    let mut disk = new_disk(3);
    for token in 0..20 {
        Disk::write(&mut disk, token, File::Segment(0), token % 4 * PAGE as u64, page(token as u8));
    }
    assert!(!disk.take_started_ops().is_sorted_by_key(|(completes_at, _)| *completes_at));
}

#[test]
fn later_writes_overtake_a_delayed_write() {
    let mut disk = new_disk(5);
    let delayed_until = Nanos::from_millis(900);
    disk.options.delay_writes_until = Some(delayed_until);
    (0..20).for_each(|token| {
        Disk::write(&mut disk, token, File::Segment(0), token % 8 * PAGE as u64, page(1))
    });
    let delayed_count = disk
        .take_started_ops()
        .iter()
        .filter(|(completes_at, _)| *completes_at == delayed_until)
        .count();
    assert!((1..20).contains(&delayed_count), "only some writes must be delayed: {delayed_count}");
    Disk::write(&mut disk, 20, File::Superblock, 0, page(2));
    assert!(disk.take_started_ops()[0].0 < delayed_until, "a superblock write is not delayed");
}

#[test]
fn recovery_crashes_at_the_chosen_write() {
    let mut disk = new_disk(4);
    disk.countdown.start(2);
    for page_number in 0..5 {
        let result =
            BlockingDisk::write(&mut disk, File::Segment(0), page_number * PAGE as u64, &page(1));
        assert_eq!(result.is_ok(), page_number < 2);
    }
    assert!(disk.countdown.has_crashed());
    disk.crash(true);
    BlockingDisk::write(&mut disk, File::Segment(0), 0, &page(1)).unwrap();
}

#[test]
fn the_disk_corrupts_data_only_where_the_atlas_allows() {
    let mut disk = new_disk(5);
    disk.options.lost_write_chance = 1.0;
    disk.options.flipped_read_chance = 1.0;
    BlockingDisk::write(&mut disk, File::Segment(0), 0, &page(5)).unwrap();
    let mut read_back = [0; PAGE];
    BlockingDisk::read(&mut disk, File::Segment(0), 0, &mut read_back).unwrap();
    assert_eq!(read_back, [5; PAGE]);
    disk.atlas = FaultAtlas::everything();
    BlockingDisk::write(&mut disk, File::Segment(0), 0, &page(6)).unwrap();
    BlockingDisk::read(&mut disk, File::Segment(0), 0, &mut read_back).unwrap();
    let flipped_bits = read_back.iter().map(|byte| (byte ^ 5).count_ones()).sum::<u32>();
    assert_eq!((flipped_bits, disk.fault_stats.lost_writes, disk.fault_stats.bit_flips), (1, 1, 1));
}

#[test]
fn overlapping_writes_in_flight_are_detected() {
    let mut disk = new_disk(6);
    Disk::write(&mut disk, 1, File::Segment(0), 0, page(1));
    Disk::write(&mut disk, 2, File::Segment(0), PAGE as u64, page(1));
    assert_eq!(disk.write_conflict(), None);
    Disk::write(&mut disk, 3, File::Segment(0), PAGE as u64, page(2));
    assert!(disk.write_conflict().is_some());
}

#[test]
fn a_batch_on_an_unreadable_page_does_not_count_as_a_copy() {
    let mut disk = new_disk(7);
    let mut builder = BatchBuilder::default();
    builder.push(&[7; PAGE], 1);
    let batch = builder.seal(ClusterId(1), Epoch(1), Index(1), Chain::default(), 0, 1, Nanos(2));
    BlockingDisk::write(&mut disk, File::Segment(0), 3 * PAGE as u64, batch.block()).unwrap();
    assert!(disk.has_batch(Index(1), None) && !disk.has_batch(Index(2), None));
    disk.mark_unreadable(File::Segment(0), 4); // The batch's second page.
    assert!(!disk.has_batch(Index(1), None));
    BlockingDisk::write(&mut disk, File::Segment(0), 3 * PAGE as u64, batch.block()).unwrap();
    assert!(disk.has_batch(Index(1), None));
    disk.flip_bit(File::Segment(0), 4 * PAGE as u64, 1);
    assert!(!disk.has_batch(Index(1), None));
}
