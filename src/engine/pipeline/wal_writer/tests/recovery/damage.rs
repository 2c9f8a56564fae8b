//! Tests recovery after a closed log is damaged: flipped bytes, a lost body or frame, lost ranges
//! of pages, and truncated files. Every acknowledged batch must be intact or known to be lost,
//! unless opening the directory fails.

use super::*;

/// Flips the bits `mask` of one byte after the other, `stride` bytes apart. Calls `check` with the
/// damaged disk and the place of the damage.
fn flip_bytes(
    disk: &TestDisk,
    stride: usize,
    mask: u8,
    mut check: impl FnMut(&mut TestDisk, &str),
) {
    let mut corrupted_disk = disk.clone();
    for (&file, bytes) in &disk.files {
        for offset in (0..bytes.len()).step_by(stride) {
            corrupted_disk.files.get_mut(&file).unwrap()[offset] ^= mask;
            check(&mut corrupted_disk, &format!("{file} byte {offset}"));
            corrupted_disk.files.get_mut(&file).unwrap()[offset] ^= mask;
        }
    }
}

#[test]
fn no_flipped_byte_causes_silent_loss() {
    check_flips_in_a_cluster(17);
}

#[test]
#[ignore = "extended: flips every byte"]
fn no_flipped_byte_causes_silent_loss_at_any_offset() {
    check_flips_in_a_cluster(1);
}

fn check_flips_in_a_cluster(stride: usize) {
    let params = smallest_params();
    let (disk, batches) = durable_log(3, &params, 5, 1500);
    let mut unknown_count = 0;
    flip_bytes(&disk, stride, 0x20, |disk, context| {
        unknown_count += assert_no_silent_loss(disk, &params, &batches, context)
    });
    assert!(
        unknown_count > 5 * (1500 / stride),
        "flips in bodies make their slots unknown: {unknown_count}"
    );
}

#[test]
fn a_single_node_never_loses_data_silently_to_a_flipped_byte() {
    check_flips_in_a_single_node(17);
}

#[test]
#[ignore = "extended: flips every byte"]
fn a_single_node_never_loses_data_silently_to_a_flipped_byte_at_any_offset() {
    check_flips_in_a_single_node(1);
}

fn check_flips_in_a_single_node(stride: usize) {
    let params = smallest_params();
    let (disk, batches) = durable_log(1, &params, 4, 300);
    let mut failed_open_count = 0;
    flip_bytes(&disk, stride, 1, |disk, context| {
        match examine(disk, &params, ExpectedOwner::default()) {
            Ok(recovered) => {
                assert_eq!(recovered.log.last_index(), Index(4), "{context}");
                assert!(
                    recovered
                        .log
                        .slots()
                        .zip(&batches)
                        .all(|(slot, batch)| slot.header == Some(*batch.header()))
                );
            }
            Err(OpenError::BatchLost { .. }) => failed_open_count += 1,
            Err(error) => panic!("{context}: {error}"),
        }
    });
    assert!(failed_open_count > 4 * (300 / stride), "{failed_open_count}");
}

#[test]
fn short_or_missing_file_is_reported() {
    let params = smallest_params();
    let (disk, _) = durable_log(3, &params, 5, 1500);
    for (&file, bytes) in &disk.files {
        for len in (0..bytes.len()).step_by(512) {
            let mut truncated_disk = disk.clone();
            truncated_disk.files.get_mut(&file).unwrap().truncate(len);
            let expected_len = bytes.len() as u64;
            let expected =
                OpenError::Truncated { file, actual: len as u64, expected: expected_len };
            assert_eq!(
                examine(&mut truncated_disk, &params, ExpectedOwner::default()).unwrap_err(),
                expected
            );
        }
        let mut incomplete_disk = disk.clone();
        incomplete_disk.files.remove(&file);
        let error = examine(&mut incomplete_disk, &params, ExpectedOwner::default()).unwrap_err();
        assert!(
            matches!(error, OpenError::Missing { .. } | OpenError::SuperblockMissing { .. }),
            "{error}"
        );
    }
}

/// Overwrites a page with zeros or random bytes, or flips one of its bits.
pub(super) fn corrupt_page(disk: &mut TestDisk, file: u32, offset: u64, rng: &mut Rng) {
    let bytes = &mut disk.files.get_mut(&File::Segment(file)).unwrap()[offset as usize..][..PAGE];
    match rng.below(3) {
        0 => bytes.fill(0),
        1 => bytes.iter_mut().for_each(|byte| *byte = rng.next_u64() as u8),
        _ => bytes[rng.below(100) as usize] ^= 1 << rng.below(8),
    }
}

/// Damages either the body or the frame of every batch. No batch may be reported absent, and copies
/// from peers must restore the log in any order.
#[test]
fn any_one_copy_of_every_batch_may_be_damaged() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let params = Params::tiny();
        let bytes = rng.between(100, 9000) as usize;
        let (mut disk, batches) = durable_log(3, &params, 20, bytes);
        let log = examine(&mut disk, &params, ExpectedOwner::default()).unwrap().log;
        let locations: Vec<_> =
            batches.iter().map(|batch| log.location(batch.index()).unwrap()).collect();
        let mut corrupt_bodies = 0;
        for location in &locations {
            let disk_before = disk.clone();
            let corrupts_body = rng.chance(0.5);
            corrupt_bodies += usize::from(corrupts_body);
            let offset =
                if corrupts_body { location.body_offset() } else { location.frame_offset() };
            if rng.chance(0.3) {
                // Simulate a misdirected write, which puts an intact page in the wrong place.
                let other = locations[rng.below(locations.len() as u64) as usize];
                let source_offset =
                    if corrupts_body { other.body_offset() } else { other.frame_offset() };
                let page = disk.files[&File::Segment(other.file)][source_offset as usize..][..PAGE]
                    .to_vec();
                disk.files.get_mut(&File::Segment(location.file)).unwrap()[offset as usize..]
                    [..PAGE]
                    .copy_from_slice(&page);
            }
            if disk.files == disk_before.files {
                corrupt_page(&mut disk, location.file, offset, &mut rng);
            }
        }
        assert_eq!(
            assert_no_silent_loss(&mut disk, &params, &batches, &format!("seed {seed}")),
            corrupt_bodies
        );
        let (mut harness, report) = Harness::open(disk, &params);
        let mut missing_indexes = harness.find_damage();
        assert!(
            report.unknown_slots.iter().all(|index| missing_indexes.contains(index)),
            "seed {seed}"
        );
        while !missing_indexes.is_empty() {
            let index =
                missing_indexes.swap_remove(rng.below(missing_indexes.len() as u64) as usize);
            // A different batch of the same index is not accepted.
            let wrong_batch = batch(index, Chain(9), 1, 10);
            harness.tx.send(WalIn::Repair { batch: wrong_batch });
            harness.execute(WalIn::Repair { batch: batches[index.0 as usize - 1].clone() });
        }
        assert_eq!(harness.durable, Index(20), "seed {seed}");
        let (mut reopened, report) = harness.reopen();
        assert_eq!((report.present_slots, report.bad_frames), (20, 0), "seed {seed}");
        let read_batches =
            reopened.wal.log().read(&mut reopened.disk, Index(1), usize::MAX).unwrap();
        assert!(read_batches.iter().zip(&batches).all(|(a, b)| a.header() == b.header()));
    }
}

/// Destroys ranges of pages, which can hit the bodies of many adjacent batches and all frames that
/// refer to them. No acknowledged batch may be reported absent, and every lost batch must be
/// repairable.
#[test]
fn lost_page_ranges_can_be_repaired() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let params = Params::tiny();
        let (mut disk, batches) =
            durable_log(3, &params, 40, rng.clone().between(100, 9000) as usize);
        // Reopen the log, which records the watermark (the durable index) in the superblock.
        // Recovery then detects even the loss of the whole last segment.
        let (mut harness, _) = Harness::open(disk, &params);
        harness.settle();
        disk = harness.disk;
        for _ in 0..rng.between(1, 3) {
            let file = rng.below(disk.files.len() as u64 - 1) as u32;
            let page_count = params.segment_pages() as u64;
            let first_page = rng.below(page_count);
            for page in first_page..rng.between(first_page, page_count) {
                corrupt_page(&mut disk, file, page * PAGE as u64, &mut rng);
            }
        }
        assert_no_silent_loss(&mut disk, &params, &batches, &format!("seed {seed}"));
        let (mut harness, report) = Harness::open(disk, &params);
        let mut missing_indexes = report.unknown_slots.clone();
        while !missing_indexes.is_empty() {
            let index =
                missing_indexes.swap_remove(rng.below(missing_indexes.len() as u64) as usize);
            harness.execute(WalIn::Repair { batch: batches[index.0 as usize - 1].clone() });
        }
        assert_eq!(harness.durable, Index(40), "seed {seed}");
        harness.continue_after(Index(40), batches[39].chain());
        harness.append(2, 700);
        harness.settle();
        assert_eq!(harness.durable, Index(41), "seed {seed}");
        let (_, report) = harness.reopen();
        assert_eq!((report.present_slots, report.unknown_slots.len()), (41, 0), "seed {seed}");
    }
}
