//! Divides the disk space that a data directory may use between the log and the snapshots. The
//! space for snapshots in turn limits the size of the state. The log gives up most of its share as
//! the state grows.

use crate::layout::Params;

/// The space set aside for the superblock, the lock file, directory entries, and the file system's
/// overhead for each file.
const OVERHEAD_BYTES: u64 = 2 << 20;

/// The possible segment sizes, largest first. Small directories get small segments, so that their
/// log still has enough segments to reuse them one at a time.
const SEGMENT_SIZES: [u64; 3] = [32 << 20, 16 << 20, 8 << 20];

/// The minimum number of segments in the log. With fewer, the log would fill up before the next
/// snapshot.
const SEGMENTS_MIN: u32 = 7;

/// The upper bound on the log's share of the disk, in bytes. A snapshot is taken before the log has
/// used up its share.
const LOG_MAX: u64 = 4 << 30;

/// The number of bytes by which the log may exceed its share while a large snapshot is being
/// written. Without this allowance, the log could fill up before the snapshot is complete. The
/// allowance is also limited to a tenth of the space outside the log.
const LOG_EXTRA_MAX: u64 = 8 << 30;

/// The log keeps at least the disk limit divided by this number.
const LOG_MIN_DIVISOR: u64 = 14;

/// Below this disk limit, the writes in flight need too much of the space for `dense_state_limit`.
const DENSE_LIMIT_MIN: u64 = 900 << 20;

/// The minimum space for the state, enough for sessions, an empty tree and a few keys.
const STATE_MIN: u64 = 8 << 20;

/// How the disk space of a data directory is divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The maximum number of bytes that the directory may take.
    pub disk_limit: u64,
    pub segment_bytes: u64,
    pub segments_max: u32,
}

/// The error for a disk limit that is too small even for an empty node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitTooSmall {
    /// The smallest sufficient limit.
    pub required_bytes: u64,
}

impl DiskSpace {
    /// Chooses the segment size for a directory that is about to be formatted, and divides
    /// `disk_limit`.
    pub fn for_new_directory(disk_limit: u64) -> Result<DiskSpace, LimitTooSmall> {
        let fits = |size: &&u64| disk_limit / LOG_MIN_DIVISOR >= u64::from(SEGMENTS_MIN) * **size;
        let size =
            SEGMENT_SIZES.iter().find(fits).unwrap_or(&SEGMENT_SIZES[SEGMENT_SIZES.len() - 1]);
        DiskSpace::new(disk_limit, *size)
    }

    /// Divides `disk_limit` for a directory whose segments have `segment_bytes` each.
    pub fn new(disk_limit: u64, segment_bytes: u64) -> Result<DiskSpace, LimitTooSmall> {
        let required_bytes = DiskSpace::min_disk_limit(segment_bytes);
        if disk_limit < required_bytes {
            return Err(LimitTooSmall { required_bytes });
        }
        let segments_max =
            (log_share(disk_limit) / segment_bytes).max(u64::from(SEGMENTS_MIN)) as u32;
        Ok(DiskSpace { disk_limit, segment_bytes, segments_max })
    }

    /// The size to which client writes may grow the state, for a log with these `params`. It leaves
    /// room for a checkpoint with its garbage, and for a whole second state that deletions have
    /// enlarged by half.
    pub fn state_limit_for(disk_limit: u64, params: &Params) -> u64 {
        page_file_bytes(disk_limit, params) / 20 * 7
    }

    /// Like `state_limit_for`, but without the room for deletions. Use this only if the file system
    /// has that room beyond the limit.
    pub fn dense_state_limit(disk_limit: u64, params: &Params) -> u64 {
        match disk_limit {
            DENSE_LIMIT_MIN.. => page_file_bytes(disk_limit, params) / 25 * 11,
            _ => DiskSpace::state_limit_for(disk_limit, params),
        }
    }

    /// Returns `params` with as many segments as fit beside a state of `state_bytes`. The margin is
    /// wide, because the log needs several checkpoints to shrink, and the state may grow meanwhile.
    pub fn fit_log(disk_limit: u64, params: &Params, state_bytes: u64) -> Params {
        let spare_bytes = disk_limit.saturating_sub(state_bytes.saturating_mul(4));
        let log_bytes = spare_bytes.max(disk_limit / LOG_MIN_DIVISOR);

        let fitting_files = (log_bytes / params.segment_bytes).max(SEGMENTS_MIN.into());
        let file_count = fitting_files.min(params.files_max().into()) as u32;
        let segments_max = params.segments_max.min(file_count);
        Params { segments_max, extra_segments: file_count - segments_max, ..*params }
    }

    /// The space for the page files, while all other files take `other_bytes`.
    pub fn page_limit(disk_limit: u64, params: &Params, other_bytes: u64) -> u64 {
        page_file_bytes(disk_limit, params).min(disk_limit.saturating_sub(other_bytes))
    }

    /// The smallest disk limit that is sufficient for a log with segments of `segment_bytes`.
    pub fn min_disk_limit(segment_bytes: u64) -> u64 {
        OVERHEAD_BYTES + u64::from(SEGMENTS_MIN) * segment_bytes + STATE_MIN * 5 / 2
    }

    pub fn params(&self) -> Params {
        // A segment gets one batch frame for each 16 KiB of its size, plus two state frames.
        let header_slots = (self.segment_bytes >> 14) as u32 + 2;
        let DiskSpace { segment_bytes, segments_max, .. } = *self;
        let params = Params { segment_bytes, header_slots, segments_max, ..Params::default() };

        // The reserved segments must be able to hold the batches that are in flight when the log
        // fills up.
        let reserved_segments =
            (params.window_bytes + params.batch_max()).div_ceil(params.body_bytes()) as u32;
        let non_log_bytes = self.disk_limit.saturating_sub(OVERHEAD_BYTES + params.log_bytes());
        let extra_segments = ((non_log_bytes / 10).min(LOG_EXTRA_MAX) / self.segment_bytes) as u32;

        // Preallocate two segments in addition to the reserved ones, so that the log can reuse its
        // segments even if the disk has no room for another file.
        Params { reserved_segments, segments: reserved_segments + 2, extra_segments, ..params }
    }
}

/// The space beside the smallest log.
fn page_file_bytes(disk_limit: u64, params: &Params) -> u64 {
    let file_count = DiskSpace::fit_log(disk_limit, params, disk_limit).files_max();
    disk_limit.saturating_sub(OVERHEAD_BYTES + u64::from(file_count) * params.segment_bytes)
}

fn log_share(disk_limit: u64) -> u64 {
    (disk_limit.saturating_sub(OVERHEAD_BYTES) / 3).min(LOG_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For disk limits of all sizes, the log and two snapshots must fit within the limit, and the
    /// log must have enough segments to reuse them.
    #[test]
    fn plans_of_all_sizes_fit() {
        let mut disk_limit = 1 << 20;
        let mut previous_limit = 0;
        while disk_limit < 1 << 44 {
            match DiskSpace::for_new_directory(disk_limit) {
                Err(LimitTooSmall { required_bytes }) => {
                    assert!(disk_limit < required_bytes && required_bytes < 100 << 20);
                    assert!(DiskSpace::for_new_directory(required_bytes).is_ok());
                }
                Ok(space) => {
                    let state_limit = DiskSpace::dense_state_limit(disk_limit, &space.params());
                    for state_bytes in [0, state_limit / 2, state_limit] {
                        let params = DiskSpace::fit_log(disk_limit, &space.params(), state_bytes);
                        assert_eq!(params.validate(), Ok(()), "{disk_limit}");
                        let log_bytes = u64::from(params.files_max()) * params.segment_bytes;
                        assert!(
                            log_bytes + state_bytes / 4 * 9 + OVERHEAD_BYTES <= disk_limit,
                            "{space:?}"
                        );
                        assert!(params.segments_max >= params.reserved_segments + 4, "{params:?}");
                    }
                    assert!(
                        state_limit
                            >= if disk_limit < 1_000_000_000 {
                                STATE_MIN / 8 * 7
                            } else {
                                disk_limit / 5 * 2
                            }
                    );
                    assert!(
                        state_limit * 5 / 4 >= previous_limit,
                        "a larger disk has less state: {space:?}"
                    );
                    previous_limit = state_limit;
                }
            }
            disk_limit += disk_limit / 37 + 4096;
        }
        assert!(previous_limit > 1 << 40);
    }

    #[test]
    fn large_disk_uses_defaults_and_existing_directory_keeps_segment_size() {
        let space = DiskSpace::for_new_directory(1 << 40).unwrap();
        assert_eq!(space.params(), Params { extra_segments: 256, ..Params::default() });
        let existing_space = DiskSpace::new(512 << 20, 32 << 20).unwrap();
        assert_eq!((existing_space.segment_bytes, existing_space.segments_max), (32 << 20, 7));
        let required_bytes = DiskSpace::min_disk_limit(32 << 20);
        assert_eq!(DiskSpace::new(200 << 20, 32 << 20), Err(LimitTooSmall { required_bytes }));
    }
}
