//! Measures the disk limit of a data directory, which is the smaller of the configured limit and
//! the space available on the file system. The measurement repeats every few seconds, because other
//! programs use the file system too.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_base::ports::BlockingDisk;
use quorate_checkpoint::volume::VolumeStats;
use quorate_runtime::dir::DataDir;
use quorate_runtime::dir::usage::{allocated_bytes, allocated_bytes_of};
use quorate_wal::{DiskSpace, LimitTooSmall, Params, superblock};

use crate::config::Config;
use crate::start_error::StartError;

/// The lower and upper bound of the space that a node leaves free for other programs and for the
/// file system itself. Within these bounds, that reserve is 1/32 of the file system's size.
const RESERVE_BYTES: std::ops::RangeInclusive<u64> = 4 << 20..=1 << 30;

/// After each checkpoint, the node reserves space for the next one: a 32nd of its limit, up to this
/// size.
const CHECKPOINT_RESERVE_MAX: u64 = 16 << 20;

/// A node has the roots of its log's base, of the next base, of its newest checkpoint, and of the
/// one in progress. Each file reserves a mebibyte beyond its end.
const ROOT_FILES_MAX: u64 = 4;

/// The time between two measurements of the disk space.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Divides the available space evenly among `node_count` data directories under `dir`. Returns the
/// bytes for each.
pub fn space_per_node(dir: &Path, node_count: u64) -> io::Result<u64> {
    let sizes = std::fs::read_dir(dir)?.flatten().map(|node| allocated_bytes(&node.path()));
    Ok(usable_bytes(dir, sizes.sum())? / node_count)
}

/// Returns `used_bytes` plus the free space of the file system, minus the reserve (see
/// `RESERVE_BYTES`).
fn usable_bytes(dir: &Path, used_bytes: u64) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    let free_bytes = stat.f_bavail * stat.f_frsize;
    let total_bytes = stat.f_blocks * stat.f_frsize;

    let reserve_bytes = (total_bytes / 32).clamp(*RESERVE_BYTES.start(), *RESERVE_BYTES.end());
    Ok((free_bytes + used_bytes).saturating_sub(reserve_bytes))
}

/// The space that the page files must leave to all other files. It includes the root files and
/// segments that the node may yet add.
fn non_page_bytes(dir: &Path, disk_limit: u64, params: &Params) -> u64 {
    let root_bytes = ROOT_FILES_MAX * ((1 << 20) + disk_limit / 1024);

    let smallest_log = DiskSpace::fit_log(disk_limit, params, disk_limit);
    let smallest_log_bytes = u64::from(smallest_log.files_max()) * params.segment_bytes;
    // A full log gets another segment for the batches that it has already accepted. The smallest
    // disks cannot spare one.
    let overflow_bytes =
        if disk_limit >= 16 * params.segment_bytes { params.segment_bytes } else { 0 };

    allocated_bytes_of(dir, &["snapshot-", "twin-"]).max(root_bytes)
        + allocated_bytes_of(dir, &["segment-"]).max(smallest_log_bytes + overflow_bytes)
        + allocated_bytes_of(dir, &["super", "spare", "lock", "key"])
}

/// Returns the directory's disk limit and its current usage, in bytes.
pub fn measure(dir: &Path, configured_limit: Option<u64>) -> io::Result<(u64, u64)> {
    let used_bytes = allocated_bytes(dir);
    let available_bytes = usable_bytes(dir, used_bytes)?;
    Ok((configured_limit.unwrap_or(u64::MAX).min(available_bytes), used_bytes))
}

/// The largest state for a directory with this `disk_limit`. A full file system could keep the node
/// from ever writing another checkpoint, so the margin to its size is wider than that to a
/// configured limit.
pub fn state_limit(dir: &Path, disk_limit: u64, params: &Params) -> u64 {
    let available_bytes = measure(dir, None).map_or(disk_limit, |(bytes, _)| bytes);
    DiskSpace::dense_state_limit(disk_limit, params)
        .min(DiskSpace::state_limit_for(available_bytes, params))
}

/// Returns the `DiskSpace` of a directory that is about to be formatted.
pub fn for_new_directory(config: &Config) -> Result<DiskSpace, StartError> {
    let (limit, _) = measure(&config.data_dir, config.disk_limit)
        .map_err(|error| measure_error(config, error))?;
    DiskSpace::for_new_directory(limit).map_err(|error| too_small_error(config, limit, error))
}

/// Returns the `DiskSpace` of an existing directory. Fails if the configured limit is too small,
/// but not if the file system is full, because a node must be able to start on a full disk.
pub fn for_existing_directory(
    config: &Config,
    disk: &mut impl BlockingDisk,
) -> Result<DiskSpace, StartError> {
    let (limit, _) = measure(&config.data_dir, config.disk_limit)
        .map_err(|error| measure_error(config, error))?;

    // If the superblock is unreadable, the size of the log is unknown. Opening the directory
    // reports that error later.
    let superblock = superblock::choose_newest(&superblock::read(disk)).ok();
    let segment_bytes = superblock
        .as_ref()
        .map_or(Params::default().segment_bytes, |superblock| superblock.segment_bytes);

    let min_limit = DiskSpace::min_disk_limit(segment_bytes);
    if superblock.is_some()
        && let Some(configured_limit) = config.disk_limit
        && configured_limit < min_limit
    {
        let error = LimitTooSmall { required_bytes: min_limit };
        return Err(too_small_error(config, configured_limit, error));
    }

    DiskSpace::new(limit.max(min_limit), segment_bytes)
        .map_err(|error| too_small_error(config, limit, error))
}

/// Starts a thread that periodically updates the disk limit, the disk usage and the state size
/// limits in `volume`.
pub fn watch(
    config: &Config,
    dir: Arc<DataDir>,
    params: Params,
    volume: Arc<VolumeStats>,
) -> io::Result<()> {
    let configured_limit = config.disk_limit;
    if let Some(limit) = configured_limit {
        dir.disk_limit.get_or_init(|| limit);
    }

    let mut watcher = SpaceWatcher { dir, params, volume, configured_limit, reserved_at: None };
    watcher.refresh();
    quorate_runtime::threads::spawn("disk-space", move || {
        loop {
            std::thread::sleep(MEASURE_INTERVAL);
            watcher.refresh();
            quorate_runtime::budget::decay_peak();
        }
    })?;
    Ok(())
}

/// Publishes the measurements of one directory, and reserves space for its next checkpoint.
struct SpaceWatcher {
    dir: Arc<DataDir>,
    params: Params,
    volume: Arc<VolumeStats>,
    configured_limit: Option<u64>,
    /// The number of completed checkpoints when space was last reserved.
    reserved_at: Option<u64>,
}

impl SpaceWatcher {
    fn refresh(&mut self) {
        // On failure, keep the previous measurement.
        let Ok((limit, used_bytes)) = measure(self.dir.path(), self.configured_limit) else {
            return;
        };

        let checkpoint_count = self.volume.checkpoints.completed.read();
        let reserve_bytes = (limit / 32).min(CHECKPOINT_RESERVE_MAX);
        if let Some(configured_limit) = self.configured_limit {
            self.update_page_limit(configured_limit, reserve_bytes);
        }
        if self.reserved_at != Some(checkpoint_count) && self.reserve_pages(reserve_bytes).is_ok() {
            self.reserved_at = Some(checkpoint_count);
        }

        self.volume.disk_limit.set(limit);
        self.volume.used_bytes.set(used_bytes);
        self.volume.state_limit.set(state_limit(self.dir.path(), limit, &self.params));
    }

    fn update_page_limit(&self, disk_limit: u64, reserve_bytes: u64) {
        let created_bytes = self.volume.pacer.created_bytes.load(Ordering::Relaxed);
        // A segment that is being filled has not taken all its space yet.
        let unfinished_bytes = if self.dir.has_temp_file() { self.params.segment_bytes } else { 0 };
        let other_bytes = non_page_bytes(self.dir.path(), disk_limit, &self.params);

        let page_limit =
            DiskSpace::page_limit(disk_limit, &self.params, other_bytes + unfinished_bytes);
        self.volume.page_limit.set(page_limit.saturating_sub(reserve_bytes).max(1) + created_bytes);
    }

    fn reserve_pages(&self, bytes: u64) -> io::Result<()> {
        let extent_bytes = self.params.extent_bytes();
        let slot_count = quorate_wal::pages::slots_per_file(extent_bytes);
        self.dir.reserve_pages(bytes, extent_bytes * u64::from(slot_count))
    }
}

pub fn measure_error(config: &Config, error: io::Error) -> StartError {
    StartError::FreeSpace { dir: config.data_dir.display().to_string(), error }
}

fn too_small_error(config: &Config, available_bytes: u64, error: LimitTooSmall) -> StartError {
    let available_mib = available_bytes >> 20;
    let required_mib = error.required_bytes.div_ceil(1 << 20);
    StartError::DiskTooSmall {
        dir: config.data_dir.display().to_string(),
        available_mib,
        required_mib,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_segment_is_created_beyond_the_limit() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = DataDir::open(temp_dir.path()).unwrap();
        dir.disk_limit.set(5 << 19).unwrap();
        let create =
            |number| dir.create_unthrottled(quorate_base::ports::File::Segment(number), 1 << 20);
        (0..2).try_for_each(create).unwrap();
        assert!(create(2).unwrap_err().to_string().contains("--disk"));
    }

    #[test]
    fn the_space_for_roots_and_segments_is_set_aside_in_advance() {
        let dir = tempfile::tempdir().unwrap();
        let params = DiskSpace::for_new_directory(80 << 20).unwrap().params();
        let planned_bytes = non_page_bytes(dir.path(), 80 << 20, &params);
        for index in 0..4 {
            std::fs::write(dir.path().join(format!("snapshot-{index}")), vec![1; 1044 << 10])
                .unwrap();
        }
        std::fs::write(dir.path().join("segment-0"), [1; 4096]).unwrap();
        assert_eq!(non_page_bytes(dir.path(), 80 << 20, &params), planned_bytes);
    }
}
