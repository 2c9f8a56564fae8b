//! The layout of the files in a data directory: sizes, zones, slots.
//!
//! A segment consists of a header zone of 4 KiB frames and a body zone. The first two slots hold
//! *state* frames, which are written alternately so that a torn write leaves one intact. Slot
//! `2 + (index - first_index)` always belongs to batch `index`, even after a truncation.

use quorate_base::{Index, PAGE};

use crate::batch::BATCH_MAX;

/// The number of state frames in a header zone.
pub const STATE_SLOTS: u32 = 2;

/// Sizes and limits of a log. `segment_bytes` and `header_slots` are fixed when a directory is
/// formatted; the rest can change with each run. Recovery still uses the `window_batches` of the
/// previous run, which the superblock records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Params {
    /// The size of a segment file, which is a multiple of the page size.
    pub segment_bytes: u64,
    /// The number of frames in a segment's header zone, including the two state frames.
    pub header_slots: u32,
    /// The maximum number of batches whose writes are in flight. Recovery may therefore discard at
    /// most this many as torn writes.
    pub window_batches: u32,
    /// The maximum number of bytes whose writes are in flight. A single batch may exceed it.
    pub window_bytes: usize,
    /// The number of segment files in a new directory. All except the first start as spares.
    pub segments: u32,
    /// The maximum number of segment files: the log's quota on the disk.
    pub segments_max: u32,
    /// The number of segment files allowed beyond `segments_max`, for writes that arrive while a
    /// large snapshot is being written. They do not count towards `log_bytes`.
    pub extra_segments: u32,
    /// The number of free segments that are held back for batches whose commands free disk space.
    /// The reserve applies only once no more segment files can be created.
    pub reserved_segments: u32,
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
            extra_segments: 0,
            reserved_segments: 1,
        }
    }
}

impl Params {
    /// Sizes for tests. They are so small that segment files are reused often: a segment holds at
    /// most four batches, in ten pages.
    pub fn tiny() -> Params {
        Params {
            segment_bytes: 64 << 10,
            header_slots: 6,
            window_batches: 4,
            window_bytes: 64 << 10,
            segments: 2,
            segments_max: 32,
            ..Params::default()
        }
    }

    /// Checks that the sizes are consistent.
    pub fn validate(&self) -> Result<(), &'static str> {
        let page_bytes = PAGE as u64;
        if !self.segment_bytes.is_multiple_of(page_bytes) || self.segment_bytes > 1 << 32 {
            return Err("segment_bytes must be whole pages of 4096 bytes, and at most 4 GiB");
        }

        if self.header_slots <= STATE_SLOTS
            || u64::from(self.header_slots) * page_bytes >= self.segment_bytes
        {
            return Err(
                "header_slots must leave space for a batch in the header zone and in the body zone",
            );
        }

        if self.window_batches == 0 || self.segments < 2 || self.segments_max < self.segments {
            return Err(
                "window_batches must be at least 1, segments at least 2, segments_max at least \
                 segments",
            );
        }
        Ok(())
    }

    /// The size in bytes of the largest batch that fits into a segment.
    pub fn batch_max(&self) -> usize {
        BATCH_MAX.min(self.body_bytes())
    }

    /// The size of a segment's body zone.
    pub fn body_bytes(&self) -> usize {
        (self.segment_pages() - self.header_slots) as usize * PAGE
    }

    pub fn segment_pages(&self) -> u32 {
        (self.segment_bytes / PAGE as u64) as u32
    }

    /// The log's quota on the disk, in bytes, without `extra_segments`.
    pub fn log_bytes(&self) -> u64 {
        self.segment_bytes * u64::from(self.segments_max)
    }

    /// The part of `log_bytes` that ordinary batches can rely on. It excludes the reserved
    /// segments, and one more segment because a snapshot may make only part of a segment obsolete.
    pub fn usable_bytes(&self) -> u64 {
        self.segment_bytes
            * u64::from(self.segments_max.saturating_sub(self.reserved_segments + 1).max(1))
    }

    /// The maximum number of segment files, including the extra ones.
    pub fn files_max(&self) -> u32 {
        self.segments_max + self.extra_segments
    }

    /// The maximum number of batches in a segment.
    pub fn slots(&self) -> u32 {
        self.header_slots - STATE_SLOTS
    }
}

/// The location of a batch in the segment file `file`. The batch starts at page `page`, and its
/// frame is in slot `slot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchLocation {
    pub file: u32,
    pub slot: u32,
    pub page: u32,
}

impl BatchLocation {
    /// The location of the first batch in the segment file `file`.
    pub(crate) fn first_in(file: u32, params: &Params) -> BatchLocation {
        BatchLocation { file, slot: STATE_SLOTS, page: params.header_slots }
    }

    pub fn body_offset(self) -> u64 {
        u64::from(self.page) * PAGE as u64
    }

    pub fn frame_offset(self) -> u64 {
        u64::from(self.slot) * PAGE as u64
    }

    /// Whether `slot` is a batch's slot in the header zone, and `page` lies in the body zone, of a
    /// segment with these `params`.
    pub fn is_within(self, params: &Params) -> bool {
        (STATE_SLOTS..params.header_slots).contains(&self.slot)
            && (params.header_slots..params.segment_pages()).contains(&self.page)
    }
}

/// The number of pages that a batch of `length` bytes takes.
pub fn page_count(length: u32) -> u32 {
    length.div_ceil(PAGE as u32)
}

/// A segment file in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    pub file: u32,
    /// Each new segment gets a higher sequence number. The number distinguishes current frames from
    /// those that remain from earlier uses of the file.
    pub sequence: u64,
    /// The index of the batch whose frame is in the first slot after the state frames.
    pub first_index: Index,
    /// The state slot (0 or 1) to write next. The other slot holds the newest state frame.
    pub state_slot: u32,
}

impl Segment {
    /// The slot for the frame of batch `index`, or `None` if that index is outside the range that
    /// this segment can hold.
    pub fn slot_of(&self, index: Index, params: &Params) -> Option<u32> {
        let offset = index.0.checked_sub(self.first_index.0)?;
        (offset < u64::from(params.slots())).then(|| STATE_SLOTS + offset as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_checked() {
        assert_eq!(Params::default().validate(), Ok(()));
        assert_eq!(Params::tiny().validate(), Ok(()));
        assert!(Params { header_slots: 2, ..Params::tiny() }.validate().is_err());
        assert!(Params { header_slots: 16, ..Params::tiny() }.validate().is_err());
        assert!(Params { segment_bytes: 65_000, ..Params::tiny() }.validate().is_err());
        assert_eq!(Params::tiny().batch_max(), 40 << 10);
    }
}
