//! The layout of the files in a data directory: sizes, zones, slots.
//!
//! A segment consists of a header zone of 4 KiB frames and a body zone. The first two frames are the segment's *state* frames.
//! They are written alternately, so that a torn write leaves the other one intact. The other slots follow the index: slot
//! `2 + (index - first)` belongs to batch `index`, even if batches were cut and written anew in between.

use quorate_base::{Index, PAGE};

use crate::BATCH_MAX;

/// The state frames of a header zone.
pub const STATE_SLOTS: u32 = 2;

/// Sizes and limits of a log. `segment_bytes` and `header_slots` are fixed when a directory is formatted; the rest can change
/// with each run. Recovery still uses the `window_batches` of the previous run, which the superblock records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Params {
    /// Size of a segment file in bytes; a multiple of the page size.
    pub segment_bytes: u64,
    /// Frames in a segment's header zone, including the two state frames.
    pub header_slots: u32,
    /// The maximum number of batches in flight. Recovery never cuts more.
    pub window_batches: u32,
    /// The maximum number of bytes in flight; a single batch may be larger.
    pub window_bytes: usize,
    /// Segment files of a new directory: the first is written to, the rest are spare.
    pub segments: u32,
    /// The maximum number of segment files: the log's quota on the disk.
    pub segments_max: u32,
    /// Extra files, made when `segments_max` are in use: for writes that arrive while a large snapshot is written. The planned
    /// sizes do not rely on them.
    pub segments_more: u32,
    /// Free segments held in reserve when no more files can be made: only for batches that help to free space.
    pub kept: u32,
}

impl Default for Params {
    fn default() -> Params {
        Params {
            segment_bytes: 32 << 20,
            header_slots: 2050,
            window_batches: 128,
            window_bytes: 8 << 20,
            segments: 3,
            segments_max: 128,
            segments_more: 0,
            kept: 1,
        }
    }
}

impl Params {
    /// A log so small that tests reuse its files many times: a segment has room for four batches or ten pages.
    pub fn tiny() -> Params {
        Params {
            segment_bytes: 64 << 10,
            header_slots: 6,
            window_batches: 4,
            window_bytes: 64 << 10,
            segments: 2,
            segments_max: 32,
            segments_more: 0,
            kept: 1,
        }
    }

    /// Checks these sizes, and says what is wrong with them.
    pub fn check(&self) -> Result<(), &'static str> {
        let page = PAGE as u64;
        if !self.segment_bytes.is_multiple_of(page) || self.segment_bytes > 1 << 32 {
            return Err("segment_bytes must be whole pages of 4096 bytes, and at most 4 GiB");
        }
        if self.header_slots <= STATE_SLOTS || u64::from(self.header_slots) * page >= self.segment_bytes {
            return Err("header_slots must leave room for a batch in the header zone and in the body zone");
        }
        if self.window_batches == 0 || self.segments < 2 || self.segments_max < self.segments {
            return Err(
                "window_batches must be at least 1, segments at least 2, segments_max at least segments",
            );
        }
        Ok(())
    }

    /// The largest batch that fits a segment.
    pub fn batch_max(&self) -> usize {
        BATCH_MAX.min(self.body_bytes())
    }

    /// Size of a segment's body zone.
    pub fn body_bytes(&self) -> usize {
        (self.segment_pages() - self.header_slots) as usize * PAGE
    }

    pub fn segment_pages(&self) -> u32 {
        (self.segment_bytes / PAGE as u64) as u32
    }

    /// The log's quota, without `segments_more`.
    pub fn log_bytes(&self) -> u64 {
        self.segment_bytes * u64::from(self.segments_max)
    }

    /// The quota without the reserve, and without the segment that a snapshot frees only in part.
    pub fn usable_bytes(&self) -> u64 {
        self.segment_bytes * u64::from(self.segments_max.saturating_sub(self.kept + 1).max(1))
    }

    /// The maximum number of segment files, including the extra ones.
    pub fn files_max(&self) -> u32 {
        self.segments_max + self.segments_more
    }

    /// The maximum number of batches in a segment.
    pub fn slots(&self) -> u32 {
        self.header_slots - STATE_SLOTS
    }
}

/// The place of a batch: its body starts at `page`, its frame is in `slot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub file: u32,
    pub slot: u32,
    pub page: u32,
}

impl Place {
    pub fn body_offset(self) -> u64 {
        u64::from(self.page) * PAGE as u64
    }

    pub fn frame_offset(self) -> u64 {
        u64::from(self.slot) * PAGE as u64
    }
}

impl Place {
    /// Whether this place exists in a segment of these sizes.
    pub fn is_within(self, params: &Params) -> bool {
        (STATE_SLOTS..params.header_slots).contains(&self.slot)
            && (params.header_slots..params.segment_pages()).contains(&self.page)
    }
}

/// The number of pages that a batch of `length` bytes takes.
pub fn pages(length: u32) -> u32 {
    length.div_ceil(PAGE as u32)
}

/// A segment file in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub file: u32,
    /// Increases with every use of any file: distinguishes frames of this use from those of earlier ones.
    pub sequence: u64,
    /// The index of the batch whose frame is in the first slot after the state frames.
    pub first: Index,
    /// The state frame to write next, 0 or 1: never the one that holds the newest state.
    pub state_slot: u32,
}

impl Segment {
    /// The slot of `index`, or `None` if this segment's header zone ends before it.
    pub fn slot_of(&self, index: Index, params: &Params) -> Option<u32> {
        let nth = index.0.checked_sub(self.first.0)?;
        (nth < u64::from(params.slots())).then(|| STATE_SLOTS + nth as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_checked() {
        assert_eq!(Params::default().check(), Ok(()));
        assert_eq!(Params::tiny().check(), Ok(()));
        assert!(Params { header_slots: 2, ..Params::tiny() }.check().is_err());
        assert!(Params { header_slots: 16, ..Params::tiny() }.check().is_err());
        assert!(Params { segment_bytes: 65_000, ..Params::tiny() }.check().is_err());
        assert_eq!(Params::tiny().batch_max(), 40 << 10);
    }
}
