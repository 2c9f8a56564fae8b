//! Measures the disk limit of a data directory, which is the smaller of the configured limit and
//! the space available on the file system. The measurement repeats every few seconds, because other
//! programs use the file system too.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::ports::BlockingDisk;
use quorate_checkpoint::volume::VolumeStats;
use quorate_wal::{DiskSpace, LimitTooSmall, Params, superblock};

use crate::DataDir;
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
    Ok((free_bytes + used_bytes)
        .saturating_sub((total_bytes / 32).clamp(*RESERVE_BYTES.start(), *RESERVE_BYTES.end())))
}

/// Returns the space allocated to the node's own files. Other files in the directory are not
/// counted.
pub(crate) fn allocated_bytes(dir: &Path) -> u64 {
    let prefixes = ["segment-", "pages-", "snapshot-", "twin-", "super", "spare", "lock", "key"];
    allocated_bytes_of(dir, &prefixes)
        + crate::blocking_disk::TEMP_FILE_BYTES.load(std::sync::atomic::Ordering::Relaxed)
}

/// The space that the page files must leave to all other files. It includes the root files and
/// segments that the node may yet add.
fn non_page_bytes(dir: &Path, disk_limit: u64, params: &Params) -> u64 {
    let root_bytes = ROOT_FILES_MAX * ((1 << 20) + disk_limit / 1024);
    let smallest_log_bytes =
        u64::from(DiskSpace::fit_log(disk_limit, params, disk_limit).files_max())
            * params.segment_bytes;
    // A full log gets another segment for the batches that it has already accepted. The smallest
    // disks cannot spare one.
    let overflow_bytes =
        if disk_limit >= 16 * params.segment_bytes { params.segment_bytes } else { 0 };
    allocated_bytes_of(dir, &["snapshot-", "twin-"]).max(root_bytes)
        + allocated_bytes_of(dir, &["segment-"]).max(smallest_log_bytes + overflow_bytes)
        + allocated_bytes_of(dir, &["super", "spare", "lock", "key"])
}

fn allocated_bytes_of(dir: &Path, prefixes: &[&str]) -> u64 {
    let is_node_file =
        |name: &[u8]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = files.filter(|file| is_node_file(file.file_name().as_bytes()));
    files.filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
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
    if let Some(configured_limit) =
        config.disk_limit.filter(|limit| superblock.is_some() && *limit < min_limit)
    {
        return Err(too_small_error(
            config,
            configured_limit,
            LimitTooSmall { required_bytes: min_limit },
        ));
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
    let page_file_bytes = params.extent_bytes()
        * u64::from(quorate_wal::pages::slots_per_file(params.extent_bytes()));
    let configured_limit = config.disk_limit;
    let mut reserved_at = None;
    if let Some(limit) = configured_limit {
        dir.disk_limit.get_or_init(|| limit);
    }
    let mut refresh = move || {
        // On failure, keep the previous measurement.
        let Ok((limit, used_bytes)) = measure(dir.path(), configured_limit) else { return };
        let checkpoint_count = Some(volume.checkpoints.completed.read());
        let reserve_bytes = (limit / 32).min(CHECKPOINT_RESERVE_MAX);
        if let Some(limit) = configured_limit {
            let created_bytes =
                volume.pacer.created_bytes.load(std::sync::atomic::Ordering::Relaxed);
            // A segment that is being filled has not taken all its space yet.
            let unfinished_bytes = if dir.has_temp_file() { params.segment_bytes } else { 0 };
            let page_limit = DiskSpace::page_limit(
                limit,
                &params,
                non_page_bytes(dir.path(), limit, &params) + unfinished_bytes,
            );
            volume.page_limit.set(page_limit.saturating_sub(reserve_bytes).max(1) + created_bytes);
        }
        if reserved_at != checkpoint_count
            && dir.reserve_pages(reserve_bytes, page_file_bytes).is_ok()
        {
            reserved_at = checkpoint_count;
        }
        volume.disk_limit.set(limit);
        volume.used_bytes.set(used_bytes);
        volume.state_limit.set(state_limit(dir.path(), limit, &params));
    };
    refresh();
    crate::threads::spawn("disk-space", move || {
        loop {
            std::thread::sleep(MEASURE_INTERVAL);
            refresh();
            crate::budget::decay_peak();
        }
    })?;
    Ok(())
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
