//! Contract tests for disk requests.

use quorate_base::checksum::crc32c;

use super::*;

#[test]
fn disk_requests_are_executed_and_failures_are_reported() {
    for runtime in RUNTIMES {
        let temp_dir = testkit::temp_dir();
        let dir = Arc::new(DataDir::open(temp_dir.path()).unwrap());
        let segment = File::Segment(1);
        let missing_file = File::Snapshot(Index(9));
        let old_snapshot = File::Snapshot(Index(2));
        let new_snapshot = File::Snapshot(Index(3));
        let blocks: Vec<Block> =
            (0..16).map(|n| Block::from_slice(&random_bytes(n, 60_000))).collect();
        let contents: Vec<u8> = blocks.iter().flat_map(|b| b.padded().to_vec()).collect();
        let writes = (0..).zip(&blocks).map(|(n, b)| (segment, n * 61_440, b.clone())).collect();
        let script = vec![
            DiskOp::Create(segment, 1 << 20),
            DiskOp::Create(segment, 1 << 20),
            DiskOp::Read(segment, 0, 1 << 20),
            DiskOp::Writes(writes),
            DiskOp::Read(segment, 0, contents.len()),
            DiskOp::Read(segment, 1 << 20, 4096),
            DiskOp::Read(missing_file, 0, 4096),
            DiskOp::Write(missing_file, 0, blocks[0].clone()),
            DiskOp::Remove(segment),
            DiskOp::Read(segment, 0, 4096),
            // A new snapshot reuses the file of a removed snapshot, and must be truncated to its
            // own length.
            DiskOp::Create(old_snapshot, 0),
            DiskOp::Write(old_snapshot, 0, blocks[0].clone()),
            DiskOp::Remove(old_snapshot),
            DiskOp::Create(new_snapshot, 0),
            DiskOp::Read(new_snapshot, 4096, 4096),
            DiskOp::Write(new_snapshot, 0, blocks[1].clone()),
            DiskOp::Truncate(new_snapshot, 8192),
            DiskOp::Read(new_snapshot, 4096, 4096),
            DiskOp::Read(new_snapshot, 8192, 4096),
        ];
        let stage = TestStage { script, ..TestStage::default() };
        let waker = LoopWaker::new().unwrap();
        let setup = LoopSetup { dir: Some(dir.clone()), ..LoopSetup::new(waker) };
        let log = run(runtime, setup, stage).unwrap().log.lines();
        let assert_logged = |text: &str| {
            assert!(log.iter().any(|line| line.contains(text)), "no {text:?} in {log:#?}")
        };
        assert_logged("created");
        assert_logged("creation of segment-00001 at offset 0 failed: it exists already");
        assert_logged(&format!("read {} {:x}", 1 << 20, crc32c(&vec![0; 1 << 20])));
        (1..=16).for_each(|token| assert_logged(&format!("written {token}")));
        assert_logged(&format!("read {} {:x}", contents.len(), crc32c(&contents)));
        assert_logged(
            "read of segment-00001 at offset 1048576 failed: only 0 of 4096 bytes were transferred",
        );
        assert_logged("read of snapshot-00000000000000000009 at offset 0 failed");
        assert_logged("write of snapshot-00000000000000000009 at offset 0 failed");
        assert_logged("removed");
        assert_logged("read of segment-00001 at offset 0 failed: No such file");
        let second_page_line =
            |block: &Block| format!("read 4096 {:x}", crc32c(&block.padded()[4096..8192]));
        assert_logged(&second_page_line(&blocks[0]));
        assert_logged(&second_page_line(&blocks[1]));
        assert_logged(
            "read of snapshot-00000000000000000003 at offset 8192 failed: only 0 of 4096 bytes \
             were transferred",
        );
    }
}
