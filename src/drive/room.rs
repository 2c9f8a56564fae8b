//! Measures how much space a data directory may take: the configured bound, or what its file system has. Repeated every few
//! seconds, since other programs use the file system too.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::ports::Media;
use quorate_journal::{Params, Room, TooSmall, superblock};
use quorate_pipeline::volume::Volume;

use crate::config::Config;
use crate::start::StartError;

/// Reserved for other programs and the file system itself: a 32nd of its size, within these bounds.
const RESERVE: std::ops::RangeInclusive<u64> = 4 << 20..=1 << 30;

/// Time between two measurements.
const AGAIN: Duration = Duration::from_secs(2);

/// The space for each of `nodes` directories in `dir`.
pub fn shared(dir: &Path, nodes: u64) -> io::Result<u64> {
    let taken = std::fs::read_dir(dir)?.flatten().map(|node| taken(&node.path()));
    Ok(available(dir, taken.sum())? / nodes)
}

/// The directory's present size and the free space, less the reserve.
fn available(dir: &Path, taken: u64) -> io::Result<u64> {
    let path = CString::new(dir.as_os_str().as_bytes())?;
    // SAFETY: all zeros are a valid `statvfs`, which the call fills; the path ends with a zero byte.
    let stat = unsafe {
        let mut stat: libc::statvfs = std::mem::zeroed();
        if libc::statvfs(path.as_ptr(), &mut stat) != 0 {
            return Err(io::Error::last_os_error());
        }
        stat
    };
    let (free, all) = (stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize);
    Ok((free + taken).saturating_sub((all / 32).clamp(*RESERVE.start(), *RESERVE.end())))
}

/// The size of a node's own files. Other files there count as those of other programs.
fn taken(dir: &Path) -> u64 {
    let own = |name: &[u8]| {
        ["segment-", "pages-", "snapshot-", "twin-", "super", "spare", "lock", "key"]
            .iter()
            .any(|own| name.starts_with(own.as_bytes()))
    };
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = files.filter(|file| own(file.file_name().as_bytes()));
    files.filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
}

/// Returns how much the directory may take, and how much it has taken.
pub fn measure(dir: &Path, said: Option<u64>) -> io::Result<(u64, u64)> {
    let taken = taken(dir);
    let available = available(dir, taken)?;
    Ok((said.unwrap_or(u64::MAX).min(available), taken))
}

/// The room of a directory that is to be formatted.
pub fn of_new(config: &Config) -> Result<Room, StartError> {
    let (bound, _) = measure(&config.data, config.disk).map_err(|why| no_measure(config, why))?;
    Room::of_new(bound).map_err(|small| too_small(config, bound, small))
}

/// The room of an existing directory. A node starts even if its file system is full; only a configured bound can be too small.
pub fn of_old(config: &Config, media: &mut impl Media) -> Result<Room, StartError> {
    let (bound, _) = measure(&config.data, config.disk).map_err(|why| no_measure(config, why))?;
    // A directory without a superblock fails to open later, with its own error.
    let segment_bytes =
        superblock::choose(&superblock::read(media)).map_or(journal_default(), |sup| sup.segment_bytes);
    let least = Room::least(segment_bytes);
    if let Some(said) = config.disk.filter(|said| *said < least) {
        return Err(too_small(config, said, TooSmall { needs: least }));
    }
    Room::of(bound.max(least), segment_bytes).map_err(|small| too_small(config, bound, small))
}

/// Keeps the volume up to date: the space that the directory may take and has taken, and how large the state may become.
pub fn watch(config: &Config, params: Params, volume: Arc<Volume>) -> io::Result<()> {
    let (dir, said) = (config.data.clone(), config.disk);
    let look = move || {
        // If this fails, the last measurement stays.
        let Ok((bound, taken)) = measure(&dir, said) else { return };
        volume.bound.set(bound);
        volume.taken.set(taken);
        volume.state.set(Room::state_within(bound, &params));
        volume.state_alone.set(Room::state_alone(
            bound,
            &params,
            volume.checkpoints.memory_budget_bytes.read(),
        ));
    };
    look();
    std::thread::Builder::new().name("room".into()).spawn(move || {
        loop {
            std::thread::sleep(AGAIN);
            look();
            crate::budget::age();
        }
    })?;
    Ok(())
}

fn journal_default() -> u64 {
    Params::default().segment_bytes
}

pub fn no_measure(config: &Config, why: io::Error) -> StartError {
    StartError::Volume { dir: config.data.display().to_string(), why }
}

fn too_small(config: &Config, have: u64, TooSmall { needs }: TooSmall) -> StartError {
    let (have, needs) = (have >> 20, needs.div_ceil(1 << 20));
    StartError::TooSmall { dir: config.data.display().to_string(), have, needs }
}
