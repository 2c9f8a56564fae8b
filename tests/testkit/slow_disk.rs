//! Throttles a process's disk writes with cgroups (version 1 or 2).

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub struct SlowDisk(PathBuf);

impl SlowDisk {
    /// Limits the writes per second of the process `pid` on the device that holds `dir`. Returns
    /// `None` if the privileges or the kernel support are missing.
    pub fn throttle(dir: &Path, pid: i32, writes_per_second: u32) -> Option<SlowDisk> {
        let device = std::fs::metadata(dir).ok()?.dev();
        let major = libc::major(device);
        let minor = libc::minor(device);
        // The limit applies to a whole disk, so for a partition, find the disk that contains it.
        let disk = PathBuf::from(format!("/sys/dev/block/{major}:{minor}")).canonicalize().ok()?;
        let disk = if disk.join("partition").exists() { disk.parent()?.to_owned() } else { disk };
        let device_number = std::fs::read_to_string(disk.join("dev")).ok()?.trim().to_owned();
        let name = format!("quorate-test-{pid}");
        let controllers = [
            ("/sys/fs/cgroup/blkio", "blkio.throttle.write_iops_device", ""),
            ("/sys/fs/cgroup", "io.max", "wiops="),
        ];
        controllers.into_iter().find_map(|(root, file, key)| {
            let group = SlowDisk(Path::new(root).join(&name));
            std::fs::create_dir(&group.0).ok()?;
            std::fs::write(group.0.join(file), format!("{device_number} {key}{writes_per_second}"))
                .ok()?;
            std::fs::write(group.0.join("cgroup.procs"), pid.to_string()).ok()?;
            Some(group)
        })
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // Only an empty cgroup can be removed, so move any running process to the parent group.
        for pid in std::fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines()
        {
            let _ = std::fs::write(self.0.with_file_name("cgroup.procs"), pid);
        }
        let _ = std::fs::remove_dir(&self.0);
    }
}
