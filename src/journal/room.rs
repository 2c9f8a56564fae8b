//! Divides a data directory's space between the log and snapshots, which also limits the size of the state. These are pure
//! functions of the directory's size limit.

use crate::layout::Params;

/// Superblock, lock file, directory entries, and the file system's overhead for each file.
const OVERHEAD: u64 = 2 << 20;

/// Segment sizes, largest first. Small directories get small segments, so that their log can be recycled in steps.
const SEGMENTS: [u64; 3] = [32 << 20, 16 << 20, 8 << 20];

/// With fewer segments the log would be full before the next snapshot.
const SEGMENTS_MIN: u32 = 7;

/// The planned size of the log: a snapshot is due before it is full.
const LOG_MAX: u64 = 4 << 30;

/// How far the log may grow beyond `LOG_MAX`, but at most by a tenth of the space that is planned for nothing else. It grows
/// while a large snapshot is written: with 4 GiB alone, the log was full before the snapshot was finished.
const LOG_MORE: u64 = 8 << 30;

/// The least room for the state: sessions, an empty tree, some keys.
const STATE_MIN: u64 = 8 << 20;

/// The sizes planned for a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The maximum number of bytes that the directory may take.
    pub bound: u64,
    pub segment_bytes: u64,
    pub segments_max: u32,
    /// The largest snapshot. There is room for two, since the old one is kept while the new one is written. A deletion makes the
    /// state larger before it makes it smaller.
    pub snapshot: u64,
}

/// The bound is too small even for an empty node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooSmall {
    /// The smallest bound that is enough.
    pub needs: u64,
}

impl Room {
    /// Plans a directory that is about to be formatted; the segment size follows from the bound, too.
    pub fn of_new(bound: u64) -> Result<Room, TooSmall> {
        let fits = |size: &&u64| log_share(bound) >= 16 * **size;
        let size = SEGMENTS.iter().find(fits).unwrap_or(&SEGMENTS[SEGMENTS.len() - 1]);
        Room::of(bound, *size)
    }

    /// Plans a directory that has segments of this size.
    pub fn of(bound: u64, segment_bytes: u64) -> Result<Room, TooSmall> {
        let needs = Room::least(segment_bytes);
        if bound < needs {
            return Err(TooSmall { needs });
        }
        let segments_max = (log_share(bound) / segment_bytes).max(u64::from(SEGMENTS_MIN)) as u32;
        Ok(Room {
            bound,
            segment_bytes,
            segments_max,
            snapshot: snapshot_share(bound, u64::from(segments_max) * segment_bytes),
        })
    }

    /// How large writes may make the state if the bound has changed since the log was planned; 0: there is no room.
    pub fn state_within(bound: u64, log: &Params) -> u64 {
        snapshot_share(bound, log.log_bytes()) / 8 * 7
    }

    /// The same for a single voter with checkpoints and this memory budget. It never holds a peer's state beside its own, and one
    /// checkpoint writes no more than was in memory. The cleaner keeps the strips in use below 1.4 times the state.
    pub fn state_alone(bound: u64, log: &Params, memory: u64) -> u64 {
        let pages = bound.saturating_sub(OVERHEAD + log.log_bytes()) / 10 * 9;
        (pages.saturating_sub(memory) / 7 * 5).max(Room::state_within(bound, log))
    }

    /// The smallest bound for segments of this size.
    pub fn least(segment_bytes: u64) -> u64 {
        OVERHEAD + u64::from(SEGMENTS_MIN) * segment_bytes + STATE_MIN * 5 / 2
    }

    /// How large writes may make the state. The rest is for deletions, sessions, and writes already in progress when a leader
    /// begins to refuse them.
    pub fn state(&self) -> u64 {
        self.snapshot / 8 * 7
    }

    pub fn params(&self) -> Params {
        let usual = Params::default();
        // One slot for each 16 KiB, regardless of the segment size.
        let header_slots = (self.segment_bytes >> 14) as u32 + 2;
        let params = Params {
            segment_bytes: self.segment_bytes,
            header_slots,
            segments_max: self.segments_max,
            ..usual
        };
        // The reserve must have room for the batches in flight when the log is all but full.
        let kept = (params.window_bytes + params.batch_max()).div_ceil(params.body_bytes()) as u32;
        let beside = self.bound.saturating_sub(OVERHEAD + u64::from(self.segments_max) * self.segment_bytes);
        let segments_more = ((beside / 10).min(LOG_MORE) / self.segment_bytes) as u32;
        // One segment to write to, and one more to fill: so the log can be recycled on a disk that has no room for more.
        Params { kept, segments: kept + 2, segments_more, ..params }
    }
}

fn snapshot_share(bound: u64, log: u64) -> u64 {
    bound.saturating_sub(OVERHEAD + log) / 5 * 2
}

fn log_share(bound: u64) -> u64 {
    (bound.saturating_sub(OVERHEAD) / 3).min(LOG_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every plan keeps within its bound with two snapshots at once, and its log can be recycled.
    #[test]
    fn plans_of_all_sizes_fit() {
        let mut bound = 1 << 20;
        let mut before = 0;
        while bound < 1 << 44 {
            match Room::of_new(bound) {
                Err(TooSmall { needs }) => {
                    assert!(bound < needs && needs < 100 << 20 && Room::of_new(needs).is_ok());
                }
                Ok(room) => {
                    let params = room.params();
                    assert_eq!(params.check(), Ok(()), "{bound}");
                    let log = u64::from(params.files_max()) * params.segment_bytes;
                    assert!(log + 2 * room.snapshot + OVERHEAD <= bound, "{room:?}");
                    assert!(params.segments_max >= params.kept + 4, "{params:?}");
                    assert!(room.state() >= STATE_MIN / 8 * 7 && room.state() < room.snapshot);
                    assert!(room.state() + room.state() / 4 >= before, "more room, less state: {room:?}");
                    before = room.state();
                }
            }
            bound += bound / 37 + 4096;
        }
        assert!(before > 1 << 40);
    }

    #[test]
    fn a_large_disk_has_the_usual_log_and_an_old_directory_keeps_its_segments() {
        let room = Room::of_new(1 << 40).unwrap();
        assert_eq!(room.params(), Params { segments_more: 256, ..Params::default() });
        let old = Room::of(512 << 20, 32 << 20).unwrap();
        assert_eq!((old.segment_bytes, old.segments_max), (32 << 20, 7));
        assert_eq!(Room::of(200 << 20, 32 << 20), Err(TooSmall { needs: Room::least(32 << 20) }));
    }
}
