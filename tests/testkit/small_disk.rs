//! A small loop-mounted file system for one node, which a test can fill without affecting other
//! tests. Needs root.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::{run_ok, wait_for};

/// The size of the file system that `mount_over` creates. It must hold two checkpoints and the log
/// between them, or a long test would fill it before calling `fill`. The image file is sparse, so
/// the size costs little.
const MEGABYTES: u64 = 3_000;

/// The space that `fill` leaves free.
const FREE_BYTES: u64 = 8 << 20;

pub struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Mounts an empty file system of `megabytes` MiB at `mount_point`.
    pub fn new(mount_point: &Path, megabytes: u64) -> SmallDisk {
        let image = mount_point.with_extension("img");
        std::fs::create_dir_all(mount_point).unwrap();
        std::fs::File::create(&image).unwrap().set_len(megabytes << 20).unwrap();
        run_ok(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-O", "^has_journal"]).arg(&image));
        run_ok(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(mount_point));
        SmallDisk { mount_point: mount_point.into() }
    }

    /// Mounts a new file system at `mount_point`, and copies the directory's existing files into
    /// it.
    pub fn mount_over(mount_point: &Path) -> SmallDisk {
        let original_dir = mount_point.with_extension("original");
        std::fs::rename(mount_point, &original_dir).unwrap();
        let disk = SmallDisk::new(mount_point, MEGABYTES);
        std::fs::remove_dir(mount_point.join("lost+found")).unwrap();
        run_ok(Command::new("cp").arg("-a").arg(original_dir.join(".")).arg(mount_point));
        disk
    }

    /// Fills the disk, except for `FREE_BYTES`, with a ballast file. Retries if the node takes some
    /// of the space at the same time.
    pub fn fill(&self) {
        wait_for("a full disk", || {
            let ballast = std::fs::File::create(self.mount_point.join("ballast")).ok()?;
            let space = statvfs(&self.mount_point).unwrap();
            let bytes = (space.f_bavail * space.f_frsize).saturating_sub(FREE_BYTES).max(1);
            fallocate(ballast, FallocateFlags::empty(), 0, bytes).ok()
        });
    }

    /// Undoes `fill`.
    pub fn free(&self) {
        std::fs::remove_file(self.mount_point.join("ballast")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Do not panic here, so that the test's own failure is reported. Unmount lazily, because
        // files may still be open.
        if !Command::new("umount")
            .arg("-l")
            .arg(&self.mount_point)
            .status()
            .is_ok_and(|status| status.success())
        {
            eprintln!("{} stays mounted", self.mount_point.display());
        }
    }
}
