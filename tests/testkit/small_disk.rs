//! A small loop-mounted file system for one node, which a test can fill without affecting other tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::poll_until;

/// The size of the file system that `mount_over` creates. It holds two snapshots and the log between them. A long test would fill
/// a smaller disk even without a `Ballast` file. The image file is sparse.
const MEGABYTES: u64 = 3_000;
const FREE_MEGABYTES: u64 = 8;

const TIMEOUT: Duration = Duration::from_secs(30);

pub struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Mounts an empty file system of this many megabytes at `mount_point`. Returns `None` without the necessary privileges or kernel
    /// support.
    pub fn new(mount_point: &Path, image: &Path, megabytes: u64) -> Option<SmallDisk> {
        std::fs::create_dir_all(mount_point).unwrap();
        std::fs::File::create(image).unwrap().set_len(megabytes << 20).unwrap();
        let is_mounted = run("mkfs.ext4", &["-q", "-m", "0", "-O", "^has_journal", path_str(image)])
            && run("mount", &["-o", "loop", path_str(image), path_str(mount_point)]);
        is_mounted.then(|| SmallDisk { mount_point: mount_point.into() })
    }

    /// Mounts a file system over `mount_point`, and copies the files from there into it. Returns `None` without the necessary privileges
    /// or kernel support.
    pub fn mount_over(mount_point: &Path, image: &Path) -> Option<SmallDisk> {
        let file = std::fs::File::create(image).unwrap();
        file.set_len(MEGABYTES << 20).unwrap();
        let backup = mount_point.with_extension("aside");
        let is_mounted = run("mkfs.ext4", &["-q", "-m", "0", "-O", "^has_journal", path_str(image)])
            && run("cp", &["-a", path_str(mount_point), path_str(&backup)])
            && run("mount", &["-o", "loop", path_str(image), path_str(mount_point)]);
        if !is_mounted {
            return None;
        }
        let disk = SmallDisk { mount_point: mount_point.into() };
        std::fs::remove_dir(mount_point.join("lost+found")).unwrap();
        assert!(run("cp", &["-a", path_str(&backup.join(".")), path_str(mount_point)]), "copied onto the small disk");
        std::fs::remove_dir_all(backup).unwrap();
        Some(disk)
    }

    pub fn ballast(&self) -> Ballast {
        Ballast(self.mount_point.join("ballast"))
    }
}

/// A file beside the node's own files that uses up the free space.
pub struct Ballast(PathBuf);

impl Ballast {
    /// Allocates nearly all free space. Retries with less if the node takes some of the space concurrently.
    pub fn allocate(&self) {
        poll_until(TIMEOUT, || {
            let bytes = (self.free_kilobytes().saturating_sub(FREE_MEGABYTES << 10).max(1) << 10).to_string();
            run("fallocate", &["-l", &bytes, path_str(&self.0)]).then_some(())
        })
        .expect("ballast that fits");
    }

    fn free_kilobytes(&self) -> u64 {
        let dir = self.0.parent().expect("a file in the disk's root");
        let output = Command::new("df").args(["-k", "--output=avail", path_str(dir)]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().last().and_then(|line| line.trim().parse().ok()).expect("df's number")
    }

    pub fn remove(&self) {
        std::fs::remove_file(&self.0).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Does not panic, so that the test's own failure is reported. Unmounts lazily if files are still open.
        if !run("umount", &[path_str(&self.mount_point)]) && !run("umount", &["-l", path_str(&self.mount_point)]) {
            eprintln!("{} stays mounted", self.mount_point.display());
        }
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("paths of tests are text")
}

/// Runs a program with the test's stdout and stderr. Returns whether it succeeded.
fn run(program: &str, args: &[&str]) -> bool {
    Command::new(program).args(args).status().is_ok_and(|status| status.success())
}
