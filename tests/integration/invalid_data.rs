//! Tests with invalid data directories. The error must name the file, the offset and the remedy,
//! and no file may be changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_base::checksum;
use testkit::{CLUSTER_ID, Server, assert_contains, run_failing, run_ok, temp_dir};

fn format_command(dir: &Path) -> Command {
    Server::new(dir).command(&["format", "--cluster", CLUSTER_ID, "--disk", "200M"])
}

/// The length and hash of every file in `dir`, except for the lock file and the admin token.
fn file_fingerprints(dir: &Path) -> BTreeMap<PathBuf, (usize, u128)> {
    let files = std::fs::read_dir(dir).unwrap().map(|item| item.unwrap().path());
    let files = files.filter(|path| {
        path.file_name().is_some_and(|name| name != "lock" && name != "admin-token")
    });
    let length_and_hash = |bytes: Vec<u8>| (bytes.len(), checksum::hash128(&bytes));
    files.map(|path| (path.clone(), length_and_hash(std::fs::read(path).unwrap()))).collect()
}

fn assert_rejected(dir: &Path, extra_args: &[&str], fragments: &[&str]) {
    let fingerprints_before = file_fingerprints(dir);
    let output = run_failing(Server::new(dir).command(&["serve"]).args(extra_args));
    assert_contains(&output, fragments);
    assert_eq!(fingerprints_before, file_fingerprints(dir), "something was written: {output}");
}

#[test]
fn foreign_or_invalid_directory_is_rejected_unchanged() {
    let tmp = temp_dir();
    let dir = tmp.join("data");
    std::fs::create_dir(&dir).unwrap();
    assert_rejected(&dir, &[], &["`super`) is missing", "quorate format"]);

    std::fs::write(dir.join("super"), vec![0x5a; 32 << 10]).unwrap();
    assert_rejected(
        &dir,
        &[],
        &["super at offset 0", "not written by quorate", "pass the directory"],
    );
    assert_contains(&run_failing(&mut format_command(&dir)), &["exists already"]);
    std::fs::remove_file(dir.join("super")).unwrap();

    run_ok(&mut format_command(&dir));
    assert_contains(&run_failing(&mut format_command(&dir)), &["exists already"]);
    let fingerprints_before = file_fingerprints(&dir);
    run_ok(format_command(&dir).arg("--ignore-formatted"));
    assert_eq!(fingerprints_before, file_fingerprints(&dir));
    let fragments = ["super at offset 0 belongs to cluster", CLUSTER_ID, "of this cluster"];
    assert_rejected(&dir, &["--cluster", &"f".repeat(32)], &fragments);
    assert_rejected(
        &dir,
        &["--node", "2"],
        &["super at offset 0 belongs to node 1", "of this node"],
    );

    let original_superblock = std::fs::read(dir.join("super")).unwrap();
    let copy_len = original_superblock.len() / 4;
    let mut newer_superblock = original_superblock.clone();
    for start in (0..4).map(|n| n * copy_len) {
        newer_superblock[start + 8] = 9;
        let crc = checksum::crc32c(&newer_superblock[start + 8..start + copy_len]);
        newer_superblock[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }
    std::fs::write(dir.join("super"), &newer_superblock).unwrap();
    let restart_hint = concat!("start quorate ", env!("CARGO_PKG_VERSION"), " again");
    assert_rejected(&dir, &[], &["super at offset 0 has format 9", restart_hint]);

    std::fs::write(dir.join("super"), &original_superblock[..copy_len]).unwrap();
    assert_rejected(&dir, &[], &["super ends at offset 8192", "32768 bytes", "restore it"]);

    let mut corrupted_superblock = original_superblock.clone();
    (0..4).for_each(|n| corrupted_superblock[n * copy_len + 100] ^= 1);
    std::fs::write(dir.join("super"), &corrupted_superblock).unwrap();
    assert_rejected(&dir, &[], &["the superblock is damaged at offset", "replace this member"]);
    std::fs::write(dir.join("super"), &original_superblock).unwrap();

    let segment = dir.join("segment-00001");
    let length = std::fs::metadata(&segment).unwrap().len();
    std::fs::OpenOptions::new().write(true).open(&segment).unwrap().set_len(length / 2).unwrap();
    assert_rejected(&dir, &[], &["segment-00001 ends at offset", "truncated"]);
    std::fs::remove_file(&segment).unwrap();
    assert_rejected(&dir, &[], &["segment-00001 is missing", "replace this member"]);
}

/// On a read-only file system, `serve` must fail with a clear message and change nothing.
#[test]
#[ignore = "needs root"]
fn read_only_file_system_is_reported() {
    let tmp = temp_dir();
    let dir = tmp.join("data");
    run_ok(&mut format_command(&dir));
    let fingerprints_before = file_fingerprints(&dir);
    run_ok(Command::new("mount").args(["--bind", "-o", "ro"]).args([&dir, &dir]));
    let output =
        std::panic::catch_unwind(|| run_failing(&mut Server::new(&dir).command(&["serve"])));
    run_ok(Command::new("umount").arg(&dir));
    assert_contains(&output.unwrap().to_lowercase(), &["read-only", "--data"]);
    assert_eq!(fingerprints_before, file_fingerprints(&dir));
}
