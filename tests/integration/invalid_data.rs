//! Tests of invalid data directories. The binary must report the file, the offset and the remedy, and must change nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_base::checksum;

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

/// Runs `quorate COMMAND`, which must exit within two minutes. Returns whether it failed, and its stderr.
fn run(command: &str, dir: &Path, extra_args: &[&str]) -> (bool, String) {
    let stderr_path = dir.with_extension("out");
    let file = std::fs::File::create(&stderr_path).unwrap();
    let mut child = Command::new(QUORATE)
        .args([command, "--data"])
        .arg(dir)
        .args(["--native", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--cores", "1"])
        .args(extra_args)
        .stdout(Stdio::null())
        .stderr(file)
        .spawn()
        .unwrap();
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if start.elapsed() > Duration::from_secs(120) {
            let _ = child.kill();
            let _ = child.wait();
            panic!("`quorate {command}` runs in a directory that it must refuse ({extra_args:?})");
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    (!status.success(), std::fs::read_to_string(stderr_path).unwrap())
}

/// The length and hash of every file except the lock and the admin token.
fn contents(dir: &Path) -> BTreeMap<PathBuf, (usize, u128)> {
    let files = std::fs::read_dir(dir).unwrap().map(|item| item.unwrap().path());
    let files = files.filter(|path| path.file_name().is_some_and(|name| name != "lock" && name != "admin-token"));
    files
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .map(|(p, b)| (p, (b.len(), checksum::hash128(&b))))
        .collect()
}

fn assert_rejected(dir: &Path, extra_args: &[&str], fragments: &[&str]) {
    let before = contents(dir);
    let (failed, output) = run("serve", dir, extra_args);
    assert!(failed, "{output}");
    for fragment in fragments {
        assert!(output.contains(fragment), "no {fragment:?} in: {output}");
    }
    assert!(!output.contains("panicked"), "{output}");
    assert_eq!(before, contents(dir), "something was written: {output}");
}

#[test]
fn foreign_or_invalid_directory_is_rejected_unchanged() {
    let tmp = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let dir = tmp.path().join("data");
    std::fs::create_dir(&dir).unwrap();
    assert_rejected(&dir, &[], &["`super`) is missing", "quorate format"]);

    std::fs::write(dir.join("super"), vec![0x5a; 32 << 10]).unwrap();
    assert_rejected(&dir, &[], &["super at offset 0", "not written by quorate", "pass the directory"]);
    let (failed, output) = run("format", &dir, &["--cluster", CLUSTER]);
    assert!(failed && output.contains("exists already"), "{output}");
    std::fs::remove_file(dir.join("super")).unwrap();

    let (failed, output) = run("format", &dir, &["--cluster", CLUSTER]);
    assert!(!failed, "{output}");
    let second_run = run("format", &dir, &["--cluster", CLUSTER]);
    assert!(second_run.0 && second_run.1.contains("exists already"), "{}", second_run.1);
    let before = contents(&dir);
    let (failed, output) = run("format", &dir, &["--ignore-formatted", "--cluster", CLUSTER]);
    assert!(!failed && before == contents(&dir), "{output}");
    let other_cluster = "ffffffffffffffffffffffffffffffff";
    assert_rejected(
        &dir,
        &["--cluster", other_cluster],
        &["super at offset 0 belongs to cluster", CLUSTER, "of this cluster"],
    );
    assert_rejected(&dir, &["--node", "2"], &["super at offset 0 belongs to node 1", "of this node"]);

    let original = std::fs::read(dir.join("super")).unwrap();
    let copy_len = original.len() / 4;
    let mut newer = original.clone();
    for start in (0..4).map(|n| n * copy_len) {
        newer[start + 8] = 9;
        let crc = checksum::crc32c(&newer[start + 8..start + copy_len]);
        newer[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    }
    std::fs::write(dir.join("super"), &newer).unwrap();
    let restart_hint = concat!("start quorate ", env!("CARGO_PKG_VERSION"), " again");
    assert_rejected(&dir, &[], &["super at offset 0 has format 9", restart_hint]);

    std::fs::write(dir.join("super"), &original[..copy_len]).unwrap();
    assert_rejected(&dir, &[], &["super ends at offset 8192", "32768 bytes", "restore it"]);

    let mut corrupted = original.clone();
    (0..4).for_each(|n| corrupted[n * copy_len + 100] ^= 1);
    std::fs::write(dir.join("super"), &corrupted).unwrap();
    assert_rejected(&dir, &[], &["the superblock is damaged at offset", "replace this member"]);
    std::fs::write(dir.join("super"), &original).unwrap();

    let segment = dir.join("segment-00001");
    let length = std::fs::metadata(&segment).unwrap().len();
    std::fs::OpenOptions::new().write(true).open(&segment).unwrap().set_len(length / 2).unwrap();
    assert_rejected(&dir, &[], &["segment-00001 ends at offset", "truncated"]);
    std::fs::remove_file(&segment).unwrap();
    assert_rejected(&dir, &[], &["segment-00001 is missing", "replace this member"]);
}

/// On a read-only file system, `serve` must fail with a clear message and change nothing. The test is skipped if this user may
/// not mount file systems.
#[test]
fn read_only_file_system_is_reported() {
    let tmp = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let dir = tmp.path().join("data");
    let (failed, output) = run("format", &dir, &["--cluster", CLUSTER]);
    assert!(!failed, "{output}");
    let mount = |args: &[&str]| Command::new("mount").args(args).arg(&dir).status().is_ok_and(|s| s.success());
    let mount_point = dir.to_str().unwrap();
    if !mount(&["--bind", mount_point]) {
        return println!("not run: this user may not mount");
    }
    let unmount = || drop(Command::new("umount").arg(&dir).status());
    if !mount(&["-o", "remount,ro,bind"]) {
        unmount();
        return println!("not run: no read-only bind mounts here");
    }
    let before = contents(&dir);
    let (failed, output) = run("serve", &dir, &[]);
    let after = contents(&dir);
    unmount();
    assert!(failed && output.to_lowercase().contains("read-only") && output.contains("--data"), "{output}");
    assert_eq!(before, after);
}
